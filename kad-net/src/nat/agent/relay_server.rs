//! Answers requests to the [`Relay`] of this node, and coordinates hole punching between the ends of its sessions.

use kad_core::{Instant, NodeId};

use super::{Action, Agent, Connection, Event};
use crate::nat::reachability::Mode;
use crate::nat::relay::{CircuitId, ClosedSession, Relay};
use crate::wire::nat::{CircuitLimits, NatRefusal, NatRequest, NatResponse};

impl Agent {
    pub(super) fn answer_as_relay(
        &mut self,
        now: Instant,
        relay: &mut Relay,
        from: &Connection,
        request: &NatRequest,
        out: &mut Vec<Action>,
    ) -> Result<NatResponse, NatRefusal> {
        // A peer with a reservation or session may have moved since its last request.
        if request.depends_on_address() && relay.has_client(from.peer) {
            relay.update_address(now, from.peer, from.at);
            notify_closed(relay, None, out);
        }
        let is_serving = relay.config().reservations > 0 && self.mode() == Mode::Server;
        let limits = CircuitLimits::of(relay.config());
        match *request {
            NatRequest::Hello => Ok(self.answer_hello(from, is_serving)),
            NatRequest::Reserve if is_serving => {
                let lifetime = relay.reserve(now, from.peer, from.at, from.is_relayed);
                notify_closed(relay, None, out);
                let lifetime = lifetime?;
                self.record_client(relay, from);
                Ok(NatResponse::Reserved { lifetime, limits })
            }
            NatRequest::Refresh if is_serving && relay.has_reservation(from.peer) => {
                self.record_client(relay, from);
                Ok(NatResponse::Refreshed { observed: from.at })
            }
            NatRequest::Open { to } if is_serving => {
                let session = relay.open(now, from.peer, from.at, from.is_relayed, to);
                notify_closed(relay, None, out);
                let session = session?;
                self.record_client(relay, from);
                let other = relay.address_of(to).ok_or(NatRefusal::NoReservation)?;
                let request = NatRequest::Incoming {
                    session,
                    from: from.peer,
                    from_host: from.at.ip(),
                    observed: other,
                    limits,
                };
                out.push(Action::Request { peer: to, request });
                Ok(NatResponse::Opened {
                    session,
                    peer_host: other.ip(),
                    observed: from.at,
                    limits,
                })
            }
            NatRequest::SyncRequest { session } => self.coordinate(now, relay, from, session, out),
            NatRequest::Close { session } => {
                relay.close(now, session, from.peer);
                notify_closed(relay, Some(from.peer), out);
                Ok(NatResponse::Done)
            }
            // A refused KEEP ends the reservation too: this node may have left server mode.
            NatRequest::Release | NatRequest::Refresh => {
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
        session: CircuitId,
        out: &mut Vec<Action>,
    ) -> Result<NatResponse, NatRefusal> {
        let peer = match relay.peers_of(session) {
            Some([one, other]) if one == from.peer => other,
            Some([other, one]) if one == from.peer => other,
            _ => return Err(NatRefusal::NoSession),
        };
        let rtt = *self.client_rtts.get(&peer).ok_or(NatRefusal::NoSession)?;
        let [own_wait, wait] = self
            .coordinator
            .introduce(now, (from.peer, from.rtt), (peer, rtt))?;
        let request = NatRequest::Sync { session, wait };
        out.push(Action::Request { peer, request });
        Ok(NatResponse::Sync { wait: own_wait })
    }

    fn record_client(&mut self, relay: &Relay, from: &Connection) {
        self.client_rtts.retain(|peer, _| relay.has_client(*peer));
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
            request: NatRequest::Incoming { session, .. },
            ref answer,
        } if *answer != Ok(NatResponse::Done) => {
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
            let request = NatRequest::Close { session };
            out.push(Action::Request { peer, request });
        }
    }
}
