//! Timing measurements for one upload (a large or bulk write) in an open network.
//! `kademlia/slow_holders.rs` uses them to detect subnets that stall the upload.

use alloc::collections::BTreeMap;

use crate::{Address, Contact, Duration, Instant};

#[derive(Debug)]
pub(crate) struct Upload {
    /// The longest time that the uplink has taken to send a value.
    pub(crate) send_time: Duration,
    /// The subnet that was dropped as a straggler and gets no more requests.
    pub(crate) dropped: Option<u64>,
    /// How long each subnet has been the only one that the upload was waiting for. There is at most
    /// one entry per holder.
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

    /// Charges the time since the previous call to `straggler`, and returns that subnet's total. At
    /// most `interval` is charged, because a longer gap means that this node itself was paused.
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
