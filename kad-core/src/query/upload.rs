//! The measurements of one upload in an open network (`kademlia/slow_holders.rs`).

use alloc::collections::BTreeMap;

use crate::{Address, Contact, Duration, Instant};

#[derive(Debug)]
pub(crate) struct Upload {
    /// The longest time that the uplink has taken to send a value.
    pub(crate) send_time: Duration,
    /// The straggler that gets no further requests.
    pub(crate) dropped: Option<u64>,
    /// For how long the upload has waited for each subnet alone; at most one entry for each holder.
    waits: BTreeMap<u64, Duration>,
    counted_until: Instant,
}

impl Upload {
    pub(crate) const fn new(now: Instant) -> Self {
        Self {
            send_time: Duration::ZERO,
            dropped: None,
            waits: BTreeMap::new(),
            counted_until: now,
        }
    }

    /// Adds the time since the previous call to the wait for a straggler, and returns that wait.
    /// Time beyond `interval` is a pause of this node.
    pub(crate) fn count_wait(
        &mut self,
        straggler: Option<u64>,
        now: Instant,
        interval: Duration,
    ) -> Duration {
        let previous = core::mem::replace(&mut self.counted_until, now);
        let Some(subnet) = straggler else {
            return Duration::ZERO;
        };

        let wait = self.waits.entry(subnet).or_default();
        *wait += now.since(previous).min(interval);
        *wait
    }

    pub(crate) fn has_dropped<A: Address>(&self, peer: &Contact<A>) -> bool {
        self.dropped.is_some() && self.dropped == peer.subnet()
    }
}
