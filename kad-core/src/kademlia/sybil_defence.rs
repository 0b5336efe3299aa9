//! The regions of keys for the Sybil defence of `density/region.rs`.

use alloc::vec::Vec;

use super::Kademlia;
use super::lookups::WRITE_PARALLELISM;
use crate::density::Region;
use crate::slab::Handle;
use crate::{Address, Key, NetworkSize, Now};

/// Random points that are drawn to find one in a region: half of them or more are.
const TARGET_ATTEMPTS: usize = 16;

impl<A: Address> Kademlia<A> {
    /// The region around a key that holds a record with this number of replicas, given the estimated network size.
    pub(super) fn region(&self, key: Key, replicas: usize) -> Region {
        Region::new(key, replicas, self.network_size_for_defence())
    }

    /// The size of the network with which Sybil clusters are detected; `None` if the defence is off.
    ///
    /// The samples of the estimate are up to a day old. In a network that has grown since, honest nodes would look like
    /// a cluster, so the density around this node counts as well. An attacker who adds nodes there hides a cluster from
    /// this node alone.
    pub(super) fn network_size_for_defence(&self) -> Option<NetworkSize> {
        let network_size = self.network_size().filter(|_| self.config.tuning.sybil_defence)?;
        let seen = self.table.len() as u64 + 1;
        let around = self.guess().map_or(0, |guess| guess.nodes);
        Some(NetworkSize {
            high: network_size.high.max(around).max(seen),
            ..network_size
        })
    }

    /// Looks up a random point in a part of the region of the key of a query.
    pub(super) fn probe_region(&mut self, now: Now, handle: Handle, bucket: u32) {
        let Some(region) = self
            .queries
            .get_mut(handle)
            .and_then(|query| query.region().copied())
        else {
            return;
        };
        self.stats.sybil_defences += u64::from(region.is_first_part());
        // The first part may reach beyond the region.
        let mut target = region.key();
        for _ in 0..TARGET_ATTEMPTS {
            let distance = self.rng.distance_in_bucket(bucket);
            target = region.key().at(distance);
            if distance <= region.radius() {
                break;
            }
        }
        let far = WRITE_PARALLELISM.min(self.config.alpha);
        let lookup = self.lookup(now, target, (far, self.config.k), Vec::new());
        if let Some(query) = self.queries.get_mut(handle) {
            query.lookup = Some(lookup);
        }
    }
}
