//! Reservations at relays, for a node that cannot be dialled: requests and refreshes.

use kad_core::{Instant, NodeId};

use super::{Action, Agent, NoAnswer};
use crate::nat::reservations::Request;
use crate::wire::nat::{NatRefusal, NatRequest, NatResponse};

/// Consecutive lost refreshes after which a reservation counts as lost.
const MAX_MISSED: u32 = 2;

/// The REFRESH requests of one reservation, which keep the NAT mapping open and show the relay a
/// new address.
#[derive(Debug)]
pub(super) struct Refresh {
    /// When the next one is due.
    due: Instant,
    is_pending: bool,
    missed: u32,
}

impl Agent {
    /// Whether this node has a reservation at a relay.
    #[must_use]
    pub fn has_reservation_at(&self, relay: &NodeId) -> bool {
        self.refreshes.contains_key(relay)
    }

    /// Sends the requests that follow from an input to the reservations, and schedules the
    /// refreshes of new ones.
    pub(super) fn update_reservations(&mut self, now: Instant, out: &mut Vec<Action>) {
        for request in self.reservations.poll_requests(now) {
            match request {
                Request::Reserve { relay } => {
                    let addresses = self.reservations.address(relay);
                    out.extend(addresses.map(|(address, _)| Action::Reserve { relay, address }));
                }
                Request::Release { relay } => out.push(Action::Request {
                    peer: relay,
                    request: NatRequest::Release,
                }),
            }
        }
        let held: Vec<NodeId> = self.reservations.held().collect();
        self.refreshes.retain(|relay, _| held.contains(relay));
        for relay in held {
            self.refreshes.entry(relay).or_insert(Refresh {
                due: now + self.config.refresh_interval,
                is_pending: false,
                missed: 0,
            });
        }
    }

    pub(super) fn on_reserve_answer(
        &mut self,
        now: Instant,
        relay: NodeId,
        answer: Result<NatResponse, NoAnswer>,
        out: &mut Vec<Action>,
    ) {
        match answer {
            Ok(NatResponse::Reserved { lifetime, .. }) => {
                self.reservations.on_granted(now, relay, lifetime);
            }
            // A missing answer may be due to a short outage of this node's network.
            Ok(_) | Err(NoAnswer::Refused(NatRefusal::Busy) | NoAnswer::NoResponse) => {
                self.reservations.on_busy(now, relay);
            }
            Err(NoAnswer::Refused(_)) => self.reservations.on_refused(now, relay),
        }
        self.update_reservations(now, out);
    }

    pub(super) fn next_refresh(&self) -> Option<Instant> {
        let waiting = self
            .refreshes
            .values()
            .filter(|refresh| !refresh.is_pending);
        waiting.map(|refresh| refresh.due).min()
    }

    pub(super) fn refresh_reservations(&mut self, now: Instant, out: &mut Vec<Action>) {
        for (&relay, refresh) in &mut self.refreshes {
            if !refresh.is_pending && refresh.due <= now {
                refresh.is_pending = true;
                refresh.due = now + self.config.refresh_interval;
                out.push(Action::Request {
                    peer: relay,
                    request: NatRequest::Refresh,
                });
            }
        }
    }

    /// The address of this node may have changed, which the relays have to learn. A refresh in flight
    /// may have left from the old address, so another one follows its answer.
    pub(super) fn refresh_now(&mut self, now: Instant) {
        for refresh in self.refreshes.values_mut() {
            refresh.due = now;
        }
    }

    pub(super) fn on_refresh_answer(
        &mut self,
        now: Instant,
        relay: NodeId,
        answer: Result<NatResponse, NoAnswer>,
        out: &mut Vec<Action>,
    ) {
        let Some(refresh) = self.refreshes.get_mut(&relay) else {
            return;
        };
        refresh.is_pending = false;
        match answer {
            Ok(NatResponse::Refreshed { observed }) => {
                refresh.missed = 0;
                if let Some((address, _)) = self.reservations.address(relay) {
                    self.vote(now, address, observed, out);
                }
            }
            // The relay has received the refresh.
            Err(NoAnswer::Refused(NatRefusal::Busy)) => refresh.missed = 0,
            // The relay does not know the reservation any more.
            Err(NoAnswer::Refused(_)) => self.drop_reservation(now, relay, out),
            Ok(_) | Err(NoAnswer::NoResponse) => {
                refresh.missed += 1;
                // Repeated immediately, as a single packet may have been lost.
                refresh.due = now;
                if refresh.missed >= MAX_MISSED {
                    out.push(Action::Discard { relay });
                    self.drop_reservation(now, relay, out);
                }
            }
        }
    }

    /// The reservation is lost. The relay is used again after its next HELLO.
    pub(super) fn drop_reservation(&mut self, now: Instant, relay: NodeId, out: &mut Vec<Action>) {
        tracing::debug!(%relay, "the reservation at this relay is lost");
        self.reservations.remove_relay(relay);
        self.update_reservations(now, out);
    }
}
