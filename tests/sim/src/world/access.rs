//! The access links of the nodes: a message takes time for its bytes, and queues in each direction.

use kad_core::protocol::Request;
use kad_core::{Duration, Instant};
use kad_net::access_link::{AccessLink, FIRST_FLIGHT, HANDSHAKE_BYTES, Queues};

use super::{SimEvent, World};
use crate::traffic::request_bytes;

/// The access link of one node.
#[derive(Debug, Clone, Copy)]
pub(super) struct Access {
    queues: Queues,
    /// When the node last stopped. Bytes that were unsent then are lost.
    down: Instant,
    /// Bytes that the node has put into the queue of its uplink.
    uploaded: u64,
}

impl Access {
    pub(super) const fn new(link: AccessLink) -> Self {
        Self {
            queues: Queues::new(link),
            down: Instant::ZERO,
            uploaded: 0,
        }
    }
}

/// A message between two access links.
#[derive(Debug)]
pub(super) struct InTransit {
    from: u32,
    to: u32,
    /// How long it takes without the access links.
    transit: Duration,
    bytes: usize,
    /// When it was put into the queue of the sender's uplink, and when its last byte has left.
    sent: Option<(Instant, Instant)>,
    /// The event of its delivery.
    event: SimEvent,
}

impl World {
    /// Transmits a message from one node to another, starting at `at`.
    pub(super) fn transmit(
        &mut self,
        at: Instant,
        (from, to): (u32, u32),
        transit: Duration,
        bytes: usize,
        event: SimEvent,
    ) {
        if self.access.is_empty() {
            self.queue.push(at + transit, event);
            return;
        }
        let message = InTransit {
            from,
            to,
            transit,
            bytes,
            sent: None,
            event,
        };
        if at > self.now {
            self.queue.push(at, SimEvent::InTransit(Box::new(message)));
        } else {
            self.advance_in_transit(message);
        }
    }

    /// Puts a message into the queue of its sender's uplink or, once it has crossed that, of its
    /// receiver's downlink.
    pub(super) fn advance_in_transit(&mut self, mut message: InTransit) {
        let from = message.from as usize;
        let to = message.to as usize;
        let up = *self.access[from].queues.link();
        let Some((queued, left)) = message.sent else {
            let left = self.access[from].queues.send(self.now, message.bytes);
            self.access[from].uploaded += message.bytes as u64;
            let down = self.access[to].queues.link();
            let link_rng = &mut self.link_rng;
            let transit = up.transit(down, message.transit, message.bytes, || link_rng.share());
            message.sent = Some((self.now, left));
            self.queue
                .push(left + transit, SimEvent::InTransit(Box::new(message)));
            return;
        };
        if (queued..left).contains(&self.access[from].down) {
            if let SimEvent::Request { call, .. }
            | SimEvent::Response { call, .. }
            | SimEvent::Failure { call, .. } = message.event
            {
                self.calls.close(call);
            }
            return;
        }
        let queues = &mut self.access[to].queues;
        let received = queues.receive(self.now, message.bytes, up.up);
        if let SimEvent::Request { call, .. } = message.event
            && message.bytes > FIRST_FLIGHT
            && let Some(call) = self.calls.get(call)
        {
            let back = message.transit + self.access_delay_between(message.from, message.to);
            let node = call.by;
            let epoch = call.epoch;
            let id = call.id;
            self.queue
                .push(received + back, SimEvent::Acknowledged { node, epoch, id });
        }
        self.queue.push(received, message.event);
    }

    /// Bytes that a node has sent over its access link; 0 where access links are not modelled.
    #[must_use]
    pub fn uploaded(&self, number: usize) -> u64 {
        self.access.get(number).map_or(0, |access| access.uploaded)
    }

    /// When the first flight of a handshake has left a node.
    pub(super) fn dials(&mut self, number: u32) -> Instant {
        let now = self.now;
        let access = self.access.get_mut(number as usize);
        access.map_or(now, |access| {
            access.uploaded += HANDSHAKE_BYTES as u64;
            access.queues.send(now, HANDSHAKE_BYTES)
        })
    }

    /// The one-way delay that two access links add.
    pub(super) fn access_delay_between(&self, one: u32, other: u32) -> Duration {
        let half = |number: u32| {
            let access = self.access.get(number as usize);
            access.map_or(Duration::ZERO, |access| access.queues.link().round_trip / 2)
        };
        half(one) + half(other)
    }

    /// Whether a request is so large that congestion control holds it back while the uplink is
    /// busy. Its sender is notified when the peer's host has it.
    pub(super) fn waits_for_uplink(&self, request: &Request) -> bool {
        self.bytes(|| request_bytes(request)) > FIRST_FLIGHT
    }

    /// Bytes of a message, which only matter to links that have a rate.
    pub(super) fn bytes(&self, count: impl FnOnce() -> u64) -> usize {
        if self.access.is_empty() {
            0
        } else {
            count() as usize
        }
    }

    /// Empties the queues of a node that has stopped.
    pub(super) fn reset_access_link(&mut self, number: u32) {
        if let Some(access) = self.access.get_mut(number as usize) {
            *access = Access {
                down: self.now,
                uploaded: access.uploaded,
                ..Access::new(*access.queues.link())
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use kad_core::{Config, Record, outcome};

    use super::*;
    use crate::{AccessLinks, Growth, Links, Site};

    /// How long a node waits until all holders have a value of 60 kB, and how many there are.
    fn store_over(access: AccessLinks) -> (f64, usize) {
        let links = Links {
            access,
            ..Links::quick()
        };
        let mut world = World::new(1, links);
        world.grow(
            60,
            Site::Private,
            &Arc::new(Config::default()),
            Growth::default(),
        );
        world.run_for(Duration::from_secs(60));
        let node = world.random_server();
        let now = world.now().unix;
        let expiry = now + Duration::from_secs(3600);
        let record =
            Record::immutable(&[7; 60_000], expiry, world.rules(), now).expect("it is short");
        let store = world.put(record, false);
        let (outcome, query_stats) = world.ask(node, store);
        let Ok(outcome::Written { holders, .. }) = outcome else {
            panic!("{outcome:?}")
        };
        (query_stats.elapsed.as_secs_f64(), holders.len())
    }

    #[test]
    fn a_large_value_leaves_its_publisher_once_and_is_passed_on_by_its_first_holder() {
        let (ideal, holders) = store_over(AccessLinks::Ideal);
        assert!(ideal < 1.0 && holders >= 20, "{ideal} s, {holders} holders");
        // 60 kB take half a second at 1 Mbit/s, and the first holder sends the 19 other replicas.
        let (adsl, holders) = store_over(AccessLinks::Same(AccessLink::ADSL));
        assert!(
            adsl > 1.5 && adsl < 12.0 && holders >= 20,
            "{adsl} s, {holders} holders"
        );
    }
}
