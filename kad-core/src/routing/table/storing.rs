//! Which contacts store records.
//!
//! If most servers only route, they would fill the buckets, and lookups would miss the few holders.
//! So a full bucket prefers a contact that stores. The neighbourhood is not changed, so each server
//! is still found by its id.

use alloc::vec::Vec;

use super::{ClosestScratch, Entry, RoutingTable};
use crate::{Address, Key, NodeId};

impl<A: Address> RoutingTable<A> {
    /// The `n` closest contacts, followed by the next storing contacts until `n` contacts store.
    pub(crate) fn closest_with_storing(
        &self,
        target: Key,
        n: usize,
        scratch: &mut ClosestScratch,
    ) -> Vec<Entry<'_, A>> {
        let mut closest = Vec::from_iter(self.closest(target, n, scratch));
        let storing = closest.iter().filter(|entry| entry.stores).count();
        if storing < closest.len() {
            closest.extend(self.closest_storing(target, n, scratch).skip(storing));
        }
        closest
    }

    /// Records whether a contact or a replacement stores records for others.
    pub(crate) fn set_stores(&mut self, id: NodeId, stores: bool) {
        let Some(index) = self.index(id) else { return };
        for buckets in [&mut self.live, &mut self.replacements] {
            if let Some(position) = buckets.position(index, id) {
                return buckets.bucket_mut(index)[position].set_stores(stores);
            }
        }
    }

    /// Moves a replacement that stores records into its bucket, in place of a contact that does not.
    /// Returns the id of that contact.
    pub(crate) fn promote_storing(&mut self, id: NodeId) -> Option<NodeId> {
        let index = self.index(id)?;
        let routers = self
            .live
            .bucket(index)
            .iter()
            .filter(|entry| !entry.stores());
        let replaced = routers
            .map(|entry| entry.contact.id)
            .find(|&id| !self.is_neighbour(index, id))?;

        let mut entry = self.replacements.remove(index, id)?;
        self.live.remove(index, replaced);
        entry.set_protected(self.protects_newcomers(index));
        self.live.push(index, entry);
        Some(replaced)
    }
}
