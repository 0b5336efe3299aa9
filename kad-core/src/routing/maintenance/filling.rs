//! Filling the buckets of a node that has joined, from the far half of the key space inwards.

use crate::Address;
use crate::routing::table::RoutingTable;

/// A bucket larger than k gets lookups of random points until it is full, or 4 in a row brought few
/// contacts: points fall near to each other by chance, and a third of the bucket may be known.
const UNPRODUCTIVE_LOOKUPS: u32 = 4;

/// The progress of filling the buckets.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Filling {
    /// The bucket of the latest lookup.
    pub(super) bucket: Option<u32>,
    /// Contacts that this bucket had when its lookup began.
    contacts_before: u32,
    /// Consecutive lookups of this bucket that brought few contacts.
    unproductive: u32,
}

impl Filling {
    /// The progress once the next lookup has begun; `None` if no bucket is left. That lookup is for
    /// a bucket that is not full, before the `sparse` ones, which the lookup of this node's id has
    /// filled.
    pub(super) fn next<A: Address>(
        mut self,
        table: &RoutingTable<A>,
        sparse: u32,
        k: usize,
    ) -> Option<Self> {
        let first = self.bucket.map_or(0, |bucket| {
            let added = table
                .bucket_len(bucket)
                .saturating_sub(self.contacts_before as usize);
            self.unproductive = if added > k / 4 {
                0
            } else {
                self.unproductive + 1
            };
            // A lookup finds all nodes of a bucket that has fewer than k.
            let is_done = table.bucket_capacity() <= k
                || table.bucket_len(bucket) < k
                || self.unproductive >= UNPRODUCTIVE_LOOKUPS;
            bucket + u32::from(is_done)
        });
        let bucket = (first..sparse).find(|&bucket| table.has_capacity(bucket))?;
        if self.bucket.replace(bucket) != Some(bucket) {
            self.unproductive = 0;
        }
        self.contacts_before = table.bucket_len(bucket) as u32;
        Some(self)
    }
}
