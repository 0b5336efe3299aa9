//! The write budget. Holders charge all records of a gateway to the gateway's subnet, so the budget
//! limits what the gateway lends of that quota, and divides it among the subnets of its clients.

use std::collections::BTreeMap;
use std::time::Duration;

use kad_core::limits::{Quotas, Source};
use tokio::time::Instant;

/// The least that a record costs, in bytes. It also limits the number of charges in memory.
pub(super) const MIN_COST: u64 = 2048;

/// Charges end at a multiple of this many seconds, so that a subnet's charges can be merged.
const RESOLUTION: u64 = 60;

pub(super) struct Budget {
    pub(super) capacity: u64,
    started: Instant,
    quotas: Quotas,
    /// Bytes, by their end in seconds since `started`, and by subnet.
    charges: BTreeMap<(u64, Source), u64>,
}

/// The cost of one write.
pub(super) struct Charge {
    end: u64,
    client: Source,
    bytes: u64,
}

impl Budget {
    pub(super) fn new(capacity: u64) -> Self {
        Self {
            capacity,
            started: Instant::now(),
            quotas: Quotas::default(),
            charges: BTreeMap::new(),
        }
    }

    /// Charges a subnet for a record until it expires. `None` if that would exceed its quota.
    pub(super) fn charge(&mut self, client: Source, size: usize, ttl: Duration) -> Option<Charge> {
        self.expire();
        let bytes = MIN_COST.max(size as u64);
        if !self.quotas.admits(client, bytes, self.capacity) {
            return None;
        }

        Some(self.add(client, bytes, ttl))
    }

    /// Lets a charge end after `ttl` instead.
    pub(super) fn reschedule(&mut self, charge: Charge, ttl: Duration) {
        let Charge { client, bytes, .. } = charge;
        self.refund(charge);
        self.add(client, bytes, ttl);
    }

    fn add(&mut self, client: Source, bytes: u64, ttl: Duration) -> Charge {
        let end = (self.started.elapsed() + ttl)
            .as_secs()
            .next_multiple_of(RESOLUTION);
        self.quotas.add(client, bytes);
        *self.charges.entry((end, client)).or_default() += bytes;
        Charge { end, client, bytes }
    }

    /// Cancels the charge for a record that was not sent.
    pub(super) fn refund(&mut self, Charge { end, client, bytes }: Charge) {
        // The charge may have ended meanwhile.
        let Some(merged) = self.charges.remove(&(end, client)) else {
            return;
        };
        self.quotas.subtract(client, bytes);
        if merged > bytes {
            self.charges.insert((end, client), merged - bytes);
        }
    }

    /// The bytes that a subnet may still write.
    pub(super) fn available(&mut self, client: Source) -> u64 {
        self.expire();
        self.quotas.available(client, self.capacity)
    }

    /// The bytes that are charged to all subnets.
    pub(super) fn used(&mut self) -> u64 {
        self.expire();
        self.quotas.total()
    }

    fn expire(&mut self) {
        let now = self.started.elapsed().as_secs();
        while let Some(first) = self.charges.first_entry()
            && first.key().0 < now
        {
            let ((_, client), bytes) = first.remove_entry();
            self.quotas.subtract(client, bytes);
        }
    }
}
