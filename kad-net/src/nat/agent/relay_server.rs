//! Relays for other nodes: answers their requests within the limits of [`Relay`], and coordinates hole punching.

use kad_core::{Instant, NodeId};

use super::{Action, Agent, Connection};
use crate::nat::coordinator::{IntroductionError, Party};
use crate::nat::reachability::Role;
use crate::nat::relay::{self, Relay, SessionId};
use crate::wire::reach::{ReachAnswer, ReachRefusal, ReachRequest, SessionLimits};

impl Agent {
    /// Whether this node grants reservations now.
    pub(super) fn relays_for_others(&self, relay: &Relay) -> bool {
        relay.config().reservations > 0 && self.role() == Role::Server
    }

    /// Answers a request to the relay of this node. Each request also shows where the peer is now.
    pub(super) fn answer_as_relay(
        &mut self,
        now: Instant,
        relay: &mut Relay,
        from: &Connection,
        request: &ReachRequest,
        out: &mut Vec<Action>,
    ) -> Result<ReachAnswer, ReachRefusal> {
        let (peer, address, relayed) = (from.peer, from.at, from.is_relayed);
        let is_server = self.relays_for_others(relay);
        match *request {
            ReachRequest::Reserve if is_server => {
                let reserve = relay::Event::Reserve {
                    peer,
                    address,
                    relayed,
                };
                match Self::account(now, relay, reserve, out) {
                    Some(relay::Action::Reserved { lifetime, .. }) => {
                        self.record_client(relay, from);
                        let limits = SessionLimits::of(relay.config());
                        Ok(ReachAnswer::Reserved { lifetime, limits })
                    }
                    other => Err(refusal(other)),
                }
            }
            ReachRequest::Keep if is_server && relay.has_reservation(peer) => {
                self.record_client(relay, from);
                Ok(ReachAnswer::Kept { observed: address })
            }
            ReachRequest::Open { to } if is_server => {
                let open = relay::Event::Open {
                    peer,
                    address,
                    relayed,
                    to,
                };
                let session = match Self::account(now, relay, open, out) {
                    Some(relay::Action::Opened { session, .. }) => session,
                    other => return Err(refusal(other)),
                };
                self.record_client(relay, from);
                let other = relay.address_of(to).ok_or(ReachRefusal::NoReservation)?;
                let limits = SessionLimits::of(relay.config());
                let request = ReachRequest::Incoming {
                    session,
                    from: peer,
                    from_host: address.ip(),
                    seen: other,
                    limits,
                };
                out.push(Action::Ask { peer: to, request });
                Ok(ReachAnswer::Opened {
                    session,
                    peer_host: other.ip(),
                    seen: address,
                    limits,
                })
            }
            ReachRequest::Meet { session } => self.coordinate(now, relay, from, session, out),
            ReachRequest::Close { session } => {
                Self::account(now, relay, relay::Event::Close { session, peer }, out);
                Ok(ReachAnswer::Done)
            }
            ReachRequest::Release => {
                Self::account(now, relay, relay::Event::Release { peer }, out);
                Ok(ReachAnswer::Done)
            }
            // In client mode. Open circuits end by themselves.
            ReachRequest::Keep => {
                Self::account(now, relay, relay::Event::Release { peer }, out);
                Err(ReachRefusal::NoReservation)
            }
            ReachRequest::Open { .. } => Err(ReachRefusal::NoReservation),
            _ => Err(ReachRefusal::Unsupported),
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
        let other = match relay.between(session) {
            Some([one, other]) if one == from.peer => other,
            Some([other, one]) if one == from.peer => other,
            _ => return Err(ReachRefusal::NoSession),
        };
        let rtt = *self.clients.get(&other).ok_or(ReachRefusal::NoSession)?;
        let parties = [(from.peer, from.rtt), (other, rtt)].map(|(id, rtt)| Party { id, rtt });
        let [own, theirs] =
            self.coordinator
                .introduce(now, parties[0], parties[1])
                .map_err(|why| match why {
                    IntroductionError::Same => ReachRefusal::Same,
                    IntroductionError::Busy => ReachRefusal::Busy,
                })?;
        out.push(Action::Ask {
            peer: other,
            request: ReachRequest::Go {
                session,
                wait: theirs,
            },
        });
        Ok(ReachAnswer::Meet { wait: own })
    }

    /// Remembers the round-trip time of a peer with a reservation or session here.
    fn record_client(&mut self, relay: &Relay, from: &Connection) {
        self.clients.retain(|peer, _| relay.knows(*peer));
        self.clients.insert(from.peer, from.rtt);
    }

    /// Passes an event to the relay, and notifies the ends of closed sessions. Returns its answer.
    pub(super) fn account(
        now: Instant,
        relay: &mut Relay,
        event: relay::Event,
        out: &mut Vec<Action>,
    ) -> Option<relay::Action> {
        let mut actions = Vec::new();
        relay.handle(now, event, &mut actions);
        let mut answer = None;
        for action in actions {
            let relay::Action::Closed { session, between, .. } = action else {
                answer = Some(action);
                continue;
            };
            // The end that closed it knows.
            let knows = |id: NodeId| matches!(event, relay::Event::Close { peer, .. } | relay::Event::Gone { peer } if peer == id);
            let ends = between.into_iter().filter(|end| !knows(*end));
            out.extend(ends.map(|peer| Action::Ask {
                peer,
                request: ReachRequest::Close { session },
            }));
        }
        answer
    }
}

const fn refusal(answer: Option<relay::Action>) -> ReachRefusal {
    match answer {
        Some(relay::Action::Refused { why, .. }) => match why {
            relay::Refusal::Full => ReachRefusal::Full,
            relay::Refusal::Relayed => ReachRefusal::Relayed,
            relay::Refusal::NoReservation => ReachRefusal::NoReservation,
            relay::Refusal::Same => ReachRefusal::Same,
            relay::Refusal::RateLimited => ReachRefusal::Busy,
        },
        _ => ReachRefusal::Busy,
    }
}
