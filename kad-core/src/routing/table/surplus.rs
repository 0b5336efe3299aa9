//! Surplus contacts: contacts above the limits of their subnets, in the free slots of a bucket.
//!
//! The limits keep one subnet from eclipsing a node. But if all servers of a network are at one
//! hoster, they leave each table with 10 contacts, which are too few to lead to every node.
//!
//! A surplus contact has no other purpose than that. It gives way to any other contact, and leaves
//! at its first failure. Lookups and responses use it only in addition to the other contacts. It has
//! an array of its own, so no estimate, quorum or repair can count it by mistake. It becomes an
//! ordinary contact when it answers while its subnet is below the limits.

use alloc::boxed::Box;

use super::{Buckets, Entry, InsertResult, RejectReason, RoutingTable, TableEntry};
use crate::{Address, Contact, NodeId};

impl<A: Address> RoutingTable<A> {
    /// The contacts that are above the [limits of their subnets](super::SubnetLimits), and use free
    /// slots. They only help to find nodes, so [`contacts`](Self::contacts), [`len`](Self::len),
    /// [`get`](Self::get) and [`closest`](Self::closest) leave them out.
    pub fn surplus(&self) -> impl ExactSizeIterator<Item = Entry<'_, A>> {
        self.all_surplus().iter().map(TableEntry::entry)
    }

    /// The surplus contact with this id.
    pub(crate) fn surplus_entry(&self, id: NodeId) -> Option<Entry<'_, A>> {
        self.surplus
            .as_ref()?
            .get(self.index(id)?, id)
            .map(TableEntry::entry)
    }

    /// Whether a contact above its limit is not known at this address, and would get a slot.
    pub(super) fn would_accept_surplus(&self, index: u32, contact: &Contact<A>) -> bool {
        match self.surplus_entry(contact.id) {
            Some(known) => known.contact.address != contact.address,
            None => self.has_slot_for(index, contact),
        }
    }

    pub(super) fn insert_surplus(&mut self, index: u32, entry: TableEntry<A>) -> InsertResult<A> {
        self.remove_surplus(index, entry.contact.id);
        if !self.has_slot_for(index, &entry.contact) {
            return InsertResult::Refused(RejectReason::Diversity);
        }

        self.replacements.remove(index, entry.contact.id);
        let surplus = self.surplus.get_or_insert_with(|| Box::new(Buckets::new()));
        surplus.push(index, entry);
        self.trim_surplus(index);
        InsertResult::Surplus
    }

    pub(super) fn remove_surplus(&mut self, index: u32, id: NodeId) {
        if let Some(surplus) = &mut self.surplus {
            surplus.remove(index, id);
        }
    }

    /// Removes a surplus contact if a new contact has overfilled the bucket.
    pub(super) fn trim_surplus(&mut self, index: u32) {
        if self.used_slots(index) > self.bucket_capacity()
            && let Some((_, id)) = self.first_to_give_way(index)
        {
            self.remove_surplus(index, id);
        }
    }

    /// Subnets share the free slots evenly, so the first subnet cannot keep them all.
    fn has_slot_for(&self, index: u32, contact: &Contact<A>) -> bool {
        if self.surplus.as_deref().is_some_and(Buckets::is_full) {
            return false;
        }
        self.used_slots(index) < self.bucket_capacity()
            || self
                .first_to_give_way(index)
                .is_some_and(|(most, _)| most > self.slots_of_subnet(index, contact) + 1)
    }

    /// The farthest surplus contact of the subnet with the most slots, and the number of those slots.
    fn first_to_give_way(&self, index: u32) -> Option<(usize, NodeId)> {
        let bucket = self.surplus_bucket(index).iter();
        bucket
            .map(|entry| {
                (
                    self.slots_of_subnet(index, &entry.contact),
                    entry.contact.id,
                )
            })
            .max_by_key(|&(slots, id)| (slots, self.distance(id)))
    }

    fn slots_of_subnet(&self, index: u32, contact: &Contact<A>) -> usize {
        let subnet_of = |contact: &Contact<A>| Some(contact.address.subnets()?.narrow);
        let subnet = subnet_of(contact);
        let bucket = self.surplus_bucket(index).iter();
        bucket
            .filter(|entry| subnet_of(&entry.contact) == subnet)
            .count()
    }

    pub(super) fn all_surplus(&self) -> &[TableEntry<A>] {
        self.surplus.as_deref().map_or(&[], Buckets::all)
    }

    fn surplus_bucket(&self, index: u32) -> &[TableEntry<A>] {
        self.surplus
            .as_ref()
            .map_or(&[], |surplus| surplus.bucket(index))
    }

    fn used_slots(&self, index: u32) -> usize {
        self.bucket_len(index) + self.surplus_bucket(index).len()
    }
}
