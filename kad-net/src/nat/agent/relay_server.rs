//! Answers requests to the [`Relay`] of this node, and coordinates hole punching between the ends of its sessions.

use kad_core::{Instant, NodeId};

use super::{Action, Agent, Connection, Event};
use crate::nat::reachability::Role;
use crate::nat::relay::{ClosedSession, Relay, SessionId};
use crate::wire::reach::{ReachAnswer, ReachRefusal, ReachRequest, SessionLimits};

impl Agent {
    pub(super) fn answer_as_relay(
        &mut self,
        now: Instant,
        relay: &mut Relay,
        from: &Connection,
        request: &ReachRequest,
        out: &mut Vec<Action>,
    ) -> Result<ReachAnswer, ReachRefusal> {
        // A peer with a reservation or session may have moved since its last request.
        if request.depends_on_address() && relay.knows(from.peer) {
            relay.update_address(now, from.peer, from.at);
            notify_closed(relay, None, out);
        }
        let is_serving = relay.config().reservations > 0 && self.role() == Role::Server;
        let limits = SessionLimits::of(relay.config());
        match *request {
            ReachRequest::Hello => Ok(self.answer_hello(from, is_serving)),
            ReachRequest::Reserve if is_serving => {
                let lifetime = relay.reserve(now, from.peer, from.at, from.is_relayed);
                notify_closed(relay, None, out);
                let lifetime = lifetime?;
                self.record_client(relay, from);
                Ok(ReachAnswer::Reserved { lifetime, limits })
            }
            ReachRequest::Keep if is_serving && relay.has_reservation(from.peer) => {
                self.record_client(relay, from);
                Ok(ReachAnswer::Kept { observed: from.at })
            }
            ReachRequest::Open { to } if is_serving => {
                let session = relay.open(now, from.peer, from.at, from.is_relayed, to);
                notify_closed(relay, None, out);
                let session = session?;
                self.record_client(relay, from);
                let other = relay.address_of(to).ok_or(ReachRefusal::NoReservation)?;
                let request = ReachRequest::Incoming {
                    session,
                    from: from.peer,
                    from_host: from.at.ip(),
                    seen: other,
                    limits,
                };
                out.push(Action::Ask { peer: to, request });
                Ok(ReachAnswer::Opened {
                    session,
                    peer_host: other.ip(),
                    seen: from.at,
                    limits,
                })
            }
            ReachRequest::Meet { session } => self.coordinate(now, relay, from, session, out),
            ReachRequest::Close { session } => {
                relay.close(now, session, from.peer);
                notify_closed(relay, Some(from.peer), out);
                Ok(ReachAnswer::Done)
            }
            // A refused KEEP ends the reservation too: this node may have left server mode.
            ReachRequest::Release | ReachRequest::Keep => {
                relay.release(now, from.peer);
                notify_closed(relay, None, out);
                self.answer_without_relay(from, request)
            }
            _ => self.answer_without_relay(from, request),
        }
    }

    /// Makes both ends of a session punch at the same moment.
    fn coordinate(
        &mut self,
        now: Instant,
        relay: &Relay,
        from: &Connection,
        session: SessionId,
        out: &mut Vec<Action>,
    ) -> Result<ReachAnswer, ReachRefusal> {
        let peer = match relay.peers_of(session) {
            Some([one, other]) if one == from.peer => other,
            Some([other, one]) if one == from.peer => other,
            _ => return Err(ReachRefusal::NoSession),
        };
        let rtt = *self.client_rtts.get(&peer).ok_or(ReachRefusal::NoSession)?;
        let [own_wait, wait] = self
            .coordinator
            .introduce(now, (from.peer, from.rtt), (peer, rtt))?;
        let request = ReachRequest::Go { session, wait };
        out.push(Action::Ask { peer, request });
        Ok(ReachAnswer::Meet { wait: own_wait })
    }

    fn record_client(&mut self, relay: &Relay, from: &Connection) {
        self.client_rtts.retain(|peer, _| relay.knows(*peer));
        self.client_rtts.insert(from.peer, from.rtt);
    }
}

/// Passes an event to the relay, if it ends sessions.
pub(super) fn handle(now: Instant, relay: &mut Relay, event: &Event, out: &mut Vec<Action>) {
    match *event {
        Event::Timeout => {
            relay.expire(now);
            notify_closed(relay, None, out);
        }
        Event::ClientGone { peer } => {
            relay.remove_peer(now, peer);
            notify_closed(relay, Some(peer), out);
        }
        Event::Answered {
            peer,
            request: ReachRequest::Incoming { session, .. },
            ref answer,
        } if *answer != Ok(ReachAnswer::Done) => {
            relay.close(now, session, peer);
            notify_closed(relay, Some(peer), out);
        }
        _ => {}
    }
}

/// Sends CLOSE to the ends of closed sessions, except to the peer that has caused it.
fn notify_closed(relay: &mut Relay, except: Option<NodeId>, out: &mut Vec<Action>) {
    for ClosedSession { session, peers, why } in relay.take_closed() {
        tracing::debug!(?session, ?why, "a relayed session is closed");
        for peer in peers.into_iter().filter(|peer| Some(*peer) != except) {
            let request = ReachRequest::Close { session };
            out.push(Action::Ask { peer, request });
        }
    }
}
