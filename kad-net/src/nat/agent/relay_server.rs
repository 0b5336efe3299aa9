//! Answers requests to the [`Relay`] of this node, and coordinates hole punching between the ends
//! of its circuits.

use kad_core::{Instant, NodeId};

use super::{Action, Agent, Connection, Event, NoAnswer};
use crate::nat::coordinator::waits;
use crate::nat::reachability::Mode;
use crate::nat::relay::{CircuitId, ClosedCircuit, Relay};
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
        // A peer with a reservation or circuit may have changed its address since its last request.
        if request.depends_on_address() && relay.has_client(from.peer) && !from.is_relayed {
            relay.update_address(now, from.peer, from.address);
            notify_closed(relay, None, out);
        }

        let is_serving = relay.config().reservations > 0 && self.mode() == Mode::Server;
        let limits = CircuitLimits::of(relay.config());
        match *request {
            NatRequest::Hello => Ok(self.answer_hello(from, is_serving)),
            NatRequest::Reserve if is_serving => {
                let lifetime = relay.reserve(now, from.peer, from.address, from.is_relayed);
                // Send the notifications for closed circuits even if the reservation was refused.
                notify_closed(relay, None, out);
                let lifetime = lifetime?;
                self.record_client(relay, from);
                Ok(NatResponse::Reserved { lifetime, limits })
            }
            NatRequest::Refresh if is_serving && relay.has_reservation(from.peer) => {
                self.record_client(relay, from);
                Ok(NatResponse::Refreshed {
                    observed: from.address,
                })
            }
            NatRequest::Open { to } if is_serving => {
                let circuit = relay.open(now, from.peer, from.address, from.is_relayed, to);
                notify_closed(relay, None, out);
                let circuit = circuit?;
                self.record_client(relay, from);
                let other = relay.address_of(to).ok_or(NatRefusal::NoReservation)?;
                let request = NatRequest::Incoming {
                    circuit,
                    from: from.peer,
                    from_host: from.address.ip(),
                    observed: other,
                    limits,
                };
                out.push(Action::Request { peer: to, request });
                Ok(NatResponse::Opened {
                    circuit,
                    peer_host: other.ip(),
                    observed: from.address,
                    limits,
                })
            }
            NatRequest::SyncRequest { circuit } => self.coordinate(now, relay, from, circuit, out),
            NatRequest::Close { circuit } => {
                relay.close(now, circuit, from.peer);
                notify_closed(relay, Some(from.peer), out);
                Ok(NatResponse::Done)
            }
            // A REFRESH that gets here is refused, for example because this node has left server
            // mode. It ends the reservation just like a RELEASE.
            NatRequest::Release | NatRequest::Refresh => {
                relay.release(now, from.peer);
                notify_closed(relay, None, out);
                self.answer_without_relay(from, request)
            }
            _ => self.answer_without_relay(from, request),
        }
    }

    /// Makes both ends of a circuit punch at the same moment.
    fn coordinate(
        &mut self,
        now: Instant,
        relay: &Relay,
        from: &Connection,
        circuit: CircuitId,
        out: &mut Vec<Action>,
    ) -> Result<NatResponse, NatRefusal> {
        let peer = match relay.peers_of(circuit) {
            Some([one, other]) if one == from.peer => other,
            Some([other, one]) if one == from.peer => other,
            _ => return Err(NatRefusal::NoCircuit),
        };
        let rtt = *self.client_rtts.get(&peer).ok_or(NatRefusal::NoCircuit)?;
        let [own_wait, wait] = if self.config.links_peers {
            // A trusted peer that has restarted or moved needs a new round immediately.
            waits(from.rtt, rtt)
        } else {
            self.coordinator
                .introduce(now, (from.peer, from.rtt), (peer, rtt))?
        };
        let request = NatRequest::Sync { circuit, wait };
        out.push(Action::Request { peer, request });
        Ok(NatResponse::Sync { wait: own_wait })
    }

    fn record_client(&mut self, relay: &Relay, from: &Connection) {
        self.client_rtts.retain(|peer, _| relay.has_client(*peer));
        self.client_rtts.insert(from.peer, from.rtt);
    }
}

/// Passes an event to the relay, if it ends circuits.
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
            request: NatRequest::Incoming { circuit, .. },
            ref answer,
        } if *answer != Ok(NatResponse::Done) => {
            if *answer == Err(NoAnswer::Refused(NatRefusal::Full)) {
                relay.refund(circuit);
            }
            relay.close(now, circuit, peer);
            notify_closed(relay, Some(peer), out);
        }
        _ => {}
    }
}

/// Sends CLOSE to the ends of closed circuits, except to the peer that has caused it.
fn notify_closed(relay: &mut Relay, except: Option<NodeId>, out: &mut Vec<Action>) {
    for ClosedCircuit {
        circuit,
        peers,
        reason,
    } in relay.take_closed()
    {
        tracing::debug!(?circuit, ?reason, "a circuit is closed");
        for peer in peers.into_iter().filter(|peer| Some(*peer) != except) {
            let request = NatRequest::Close { circuit };
            out.push(Action::Request { peer, request });
        }
    }
}
