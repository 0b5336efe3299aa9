//! The routing table: many contacts near this node's id, few far away (Kademlia paper, sections 2.2
//! and 2.4).
//!
//! Bucket `i` holds contacts whose ids share exactly `i` leading bits with the local one, so bucket
//! 0 is the far half of the key space. All contacts are in one array, bucket after bucket from far
//! to near, and within a bucket the least recently seen first. Replacements are in a second array
//! of the same order.
//!
//! A contact enters only after it has answered this node ([`RoutingTable::on_response`]). A full
//! bucket keeps its live contacts, because nodes with a long uptime tend to stay online (paper,
//! figure 1), and because an attacker could otherwise replace them. There are three exceptions: the
//! contacts closest to this node's id always enter (`table/neighbourhood.rs`), and a share of a far
//! bucket is open to contacts from a part of the key space that the bucket lacks
//! (`table/gap_filling.rs`) and to faster ones (`table/proximity.rs`).
//!
//! A contact that stores records also replaces a contact that does not (`table/storing.rs`). A contact
//! above the limit of its subnet gets only a free slot (`table/surplus.rs`).

mod buckets;
mod closest;
mod entry;
mod gap_filling;
mod neighbourhood;
mod proximity;
mod responsibility;
mod storing;
mod surplus;

use alloc::boxed::Box;

use self::buckets::Buckets;
pub use self::closest::ClosestScratch;
pub use self::entry::Entry;
use self::entry::{FAILURES_MASK, TableEntry};
pub(crate) use self::responsibility::responsibilities_among;
pub use crate::config::table::{SubnetLimits, TableConfig};
use crate::contact::Subnets;
use crate::id::ID_BITS;
use crate::{Address, Contact, Distance, Duration, Instant, NodeId};

/// The contacts of a node.
#[derive(Debug)]
pub struct RoutingTable<A> {
    local: NodeId,
    config: TableConfig,
    /// The contacts.
    live: Buckets<A>,
    /// The replacement caches: contacts that answered when their bucket was full, least recently
    /// seen first.
    replacements: Buckets<A>,
    /// The contacts above the limits of their subnets, least recently seen first. Allocated for the
    /// first such contact.
    surplus: Option<Box<Buckets<A>>>,
}

/// The effect of a response on the table.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub enum InsertResult<A> {
    /// The contact was in the table and is refreshed.
    Updated,
    /// The contact is in the table now.
    Added,
    /// The contact is in the table now. It replaced another contact, which is a replacement from
    /// now on.
    Replaced {
        /// The contact that left the table.
        out: NodeId,
        /// Why it was replaced.
        reason: ReplaceReason,
    },
    /// The bucket is full, so the contact is a replacement now.
    Waiting {
        /// The contact of the bucket that was idle for longest: PING it, unless it has answered
        /// lately.
        probe: Option<Contact<A>>,
    },
    /// The contact is a [surplus contact](RoutingTable::surplus).
    Surplus,
    /// The contact may not enter.
    Refused(RejectReason),
}

/// Why a contact replaced another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ReplaceReason {
    /// The new contact is one of the contacts closest to this node's id.
    Closer,
    /// The new contact answers clearly faster.
    Faster,
    /// The new contact comes from a subrange of the bucket without contacts.
    FillsGap,
}

/// Why a contact may not enter the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum RejectReason {
    /// The contact is this node itself.
    Own,
    /// The table has too many contacts of its subnet, and no slot for it as a surplus contact.
    Diversity,
}

/// The effect of a failed request on the table.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub enum RemoveResult<A> {
    /// The contact was not in the table.
    Unknown,
    /// The contact stays until it fails again.
    Kept,
    /// The contact was removed.
    Removed {
        /// The replacement that entered instead: PING it. If there is none, there may be a
        /// [candidate](RoutingTable::next_replacement).
        promoted: Option<Contact<A>>,
    },
}

impl<A: Address> RoutingTable<A> {
    /// An empty table.
    #[must_use]
    pub const fn new(local: NodeId, config: TableConfig) -> Self {
        Self {
            local,
            config,
            live: Buckets::new(),
            replacements: Buckets::new(),
            surplus: None,
        }
    }

    /// The id from which distances are measured.
    #[must_use]
    pub const fn local(&self) -> NodeId {
        self.local
    }

    /// The number of contacts.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.live.len()
    }

    /// Whether there are no contacts.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.live.len() == 0
    }

    /// The contact with this id.
    #[must_use]
    pub fn get(&self, id: NodeId) -> Option<Entry<'_, A>> {
        self.live.get(self.index(id)?, id).map(TableEntry::entry)
    }

    /// All contacts, from the far half of the space to the near ones.
    pub fn contacts(&self) -> impl Iterator<Item = Entry<'_, A>> {
        self.live.all().iter().map(TableEntry::entry)
    }

    /// Contacts in a bucket. They may exceed its capacity if all of them are neighbours: at most
    /// [`TableConfig::neighbourhood`].
    #[must_use]
    pub fn bucket_len(&self, bucket: u32) -> usize {
        self.live.bucket(bucket).len()
    }

    /// The capacity of each bucket.
    #[must_use]
    pub const fn bucket_capacity(&self) -> usize {
        self.config.bucket_size
    }

    /// Whether a bucket is below its capacity.
    #[must_use]
    pub fn has_capacity(&self, bucket: u32) -> bool {
        self.bucket_len(bucket) < self.bucket_capacity() && !self.live.is_full()
    }

    /// The index of the closest bucket that has a contact.
    #[must_use]
    pub fn closest_bucket(&self) -> Option<u32> {
        self.live.closest_bucket()
    }

    /// Whether to PING a peer that sent a request: it is not known at this address and would enter
    /// the table or become a replacement.
    #[must_use]
    pub fn would_accept(&self, contact: &Contact<A>) -> bool {
        let Some(index) = self.index(contact.id) else {
            return false;
        };
        if let Some(entry) = self.get(contact.id) {
            return entry.contact.address != contact.address
                && self.is_within_subnet_limits(index, contact);
        }
        let is_cache_full = self.replacements.bucket(index).len() >= self.config.replacements;
        let fits = self.has_capacity(index)
            || self.is_neighbour(index, contact.id)
            || self.replaced_by_gap_filler(index, contact.id).is_some()
            || (!is_cache_full && self.replacements.get(index, contact.id).is_none());
        fits && (self.is_within_subnet_limits(index, contact)
            || self.would_accept_surplus(index, contact))
    }

    /// Inserts or refreshes a contact that has answered a request. A new address replaces the known
    /// address, unless that would exceed the limit for its subnet.
    pub fn on_response(
        &mut self,
        now: Instant,
        contact: &Contact<A>,
        rtt: Option<Duration>,
    ) -> InsertResult<A> {
        let Some(index) = self.index(contact.id) else {
            return InsertResult::Refused(RejectReason::Own);
        };
        let bucket = self.live.bucket(index);
        let position = self.live.position(index, contact.id);

        // Subnet limits apply to address changes as well as to new contacts. Otherwise an
        // attacker's contacts could enter from many subnets and then all move to one subnet.
        if position.is_none_or(|position| bucket[position].contact.address != contact.address)
            && !self.is_within_subnet_limits(index, contact)
        {
            if position.is_some() {
                return InsertResult::Refused(RejectReason::Diversity);
            }
            return self.insert_surplus(index, TableEntry::new(now, contact, rtt));
        }

        // Buckets are ordered from least to most recently seen, so a known contact moves to the
        // end.
        if let Some(position) = position {
            let bucket = self.live.bucket_mut(index);
            bucket[position].on_response(now, contact, rtt);
            bucket[position..].rotate_left(1);
            return InsertResult::Updated;
        }

        self.remove_surplus(index, contact.id);
        let entry = match self.replacements.remove(index, contact.id) {
            Some(mut entry) => {
                entry.on_response(now, contact, rtt);
                entry
            }
            None => TableEntry::new(now, contact, rtt),
        };

        if self.has_capacity(index) {
            return self.push(index, entry);
        }

        // The bucket is full. The contact can still enter if it is one of this node's closest
        // neighbours, covers an empty part of the bucket's range, or is faster than an existing
        // contact.
        if self.is_neighbour(index, contact.id) {
            if let Some(position) = self.replaced_by_neighbour(index, contact.id) {
                return self.replace(index, position, entry, ReplaceReason::Closer);
            }
            if !self.live.is_full() {
                return self.push(index, entry);
            }
        }
        if let Some(position) = self.replaced_by_gap_filler(index, contact.id) {
            return self.replace(index, position, entry, ReplaceReason::FillsGap);
        }
        if let Some(position) = self.replaced_by_faster(index, &entry) {
            return self.replace(index, position, entry, ReplaceReason::Faster);
        }

        // Otherwise it waits in the replacement cache, and the caller may ping the least recently
        // seen contact (Kademlia paper, section 4.1).
        self.add_replacement(index, entry);
        let oldest = self.live.bucket(index).first();
        let probe = oldest
            .filter(|oldest| oldest.last_seen < now)
            .map(|oldest| oldest.contact.clone());
        InsertResult::Waiting { probe }
    }

    /// A request to a contact has failed. The contact is removed after the configured number of
    /// consecutive failures. A failure at another address than the known one does not count: that
    /// address is wrong or out of date. `min_last_seen` is as in [`remove`](Self::remove).
    pub fn on_failure(&mut self, min_last_seen: Instant, contact: &Contact<A>) -> RemoveResult<A> {
        let id = contact.id;
        let Some(index) = self.index(id) else {
            return RemoveResult::Unknown;
        };
        for cache in core::iter::once(&mut self.replacements).chain(self.surplus.as_deref_mut()) {
            if cache
                .get(index, id)
                .is_some_and(|entry| entry.contact == *contact)
            {
                cache.remove(index, id);
            }
        }
        let mut bucket = self.live.bucket_mut(index).iter_mut();
        let Some(entry) = bucket.find(|entry| entry.contact == *contact) else {
            return RemoveResult::Unknown;
        };
        entry.fail();
        if entry.failures() >= self.config.failures.min(FAILURES_MASK) {
            self.remove(min_last_seen, id)
        } else {
            RemoveResult::Kept
        }
    }

    /// Removes a contact immediately: it has left or is in client mode. A replacement that has
    /// answered since `min_last_seen` enters instead: the closest if it is a neighbour now, else
    /// the latest seen. Older ones have to answer first: see
    /// [`next_replacement`](Self::next_replacement).
    pub fn remove(&mut self, min_last_seen: Instant, id: NodeId) -> RemoveResult<A> {
        let Some(index) = self.index(id) else {
            return RemoveResult::Unknown;
        };
        self.replacements.remove(index, id);
        self.remove_surplus(index, id);
        if self.live.remove(index, id).is_none() {
            return RemoveResult::Unknown;
        }
        let best = self
            .best_replacement(index, min_last_seen)
            .map(|best| best.contact.id);
        let Some(mut entry) = best.and_then(|id| self.replacements.remove(index, id)) else {
            return RemoveResult::Removed { promoted: None };
        };
        let promoted = Some(entry.contact.clone());
        entry.set_protected(self.protects_newcomers(index));
        self.live.insert_sorted(index, entry);
        RemoveResult::Removed { promoted }
    }

    /// The replacement that would enter the bucket of this id if it answered now.
    #[must_use]
    pub fn next_replacement(&self, id: NodeId) -> Option<&Contact<A>> {
        Some(
            &self
                .best_replacement(self.index(id)?, Instant::ZERO)?
                .contact,
        )
    }

    /// The best replacement for a bucket, among those that have answered since `min_last_seen` and
    /// may still enter: the limits of their subnets may be reached by now.
    fn best_replacement(&self, index: u32, min_last_seen: Instant) -> Option<&TableEntry<A>> {
        let cache = self.replacements.bucket(index);
        let eligible = || {
            let may_enter = |entry: &&TableEntry<A>| {
                entry.last_seen >= min_last_seen
                    && self.is_within_subnet_limits(index, &entry.contact)
            };
            cache.iter().filter(may_enter)
        };
        let closest = eligible().min_by_key(|entry| self.distance(entry.contact.id));
        closest
            .filter(|entry| self.is_neighbour(index, entry.contact.id))
            .or_else(|| eligible().next_back().filter(|_| self.has_capacity(index)))
    }

    /// Adds a contact that has just answered.
    fn push(&mut self, index: u32, mut entry: TableEntry<A>) -> InsertResult<A> {
        entry.set_protected(self.protects_newcomers(index));
        self.live.push(index, entry);
        self.trim_surplus(index);
        InsertResult::Added
    }

    /// Replaces a contact by another one that has just answered. The former is likely alive, so it
    /// becomes a replacement.
    fn replace(
        &mut self,
        index: u32,
        position: usize,
        newcomer: TableEntry<A>,
        reason: ReplaceReason,
    ) -> InsertResult<A> {
        if reason != ReplaceReason::Closer {
            self.begin_protection(index);
        }
        let bucket = self.live.bucket_mut(index);
        let mut out = core::mem::replace(&mut bucket[position], newcomer);
        bucket[position..].rotate_left(1);
        let last = bucket.len() - 1;
        let is_protected = reason == ReplaceReason::Closer && self.protects_newcomers(index);
        self.live.bucket_mut(index)[last].set_protected(is_protected);
        let id = out.contact.id;
        out.set_protected(false);
        self.add_replacement(index, out);
        InsertResult::Replaced { out: id, reason }
    }

    /// Adds a replacement. If there are too many, the one that was idle for longest is dropped.
    fn add_replacement(&mut self, index: u32, entry: TableEntry<A>) {
        if self.config.replacements == 0 || self.replacements.is_full() {
            return;
        }
        self.replacements.insert_sorted(index, entry);
        let cache = self.replacements.bucket(index);
        if cache.len() > self.config.replacements {
            self.replacements.remove(index, cache[0].contact.id);
        }
    }

    /// Changes the limits for the contacts that enter from now on.
    pub(crate) const fn set_subnet_limits(&mut self, limits: SubnetLimits) {
        self.config.subnets = limits;
    }

    /// Whether the limits of its subnets allow a contact in this bucket.
    fn is_within_subnet_limits(&self, index: u32, contact: &Contact<A>) -> bool {
        let Some(subnets) = contact.address.subnets() else {
            return true;
        };
        let count = |entries: &[TableEntry<A>], subnet: fn(&Subnets) -> u64| {
            let others = entries
                .iter()
                .filter(|entry| entry.contact.id != contact.id);
            let others = others.filter_map(|entry| entry.contact.address.subnets());
            others
                .filter(|other| subnet(other) == subnet(&subnets))
                .count()
        };
        let bucket = self.live.bucket(index);
        let table = self.live.all();
        let limits = &self.config.subnets;
        count(bucket, |subnets| subnets.narrow) < limits.narrow_per_bucket
            && count(table, |subnets| subnets.narrow) < limits.narrow_per_table
            && count(bucket, |subnets| subnets.wide) < limits.wide_per_bucket
            && count(table, |subnets| subnets.wide) < limits.wide_per_table
    }

    fn index(&self, id: NodeId) -> Option<u32> {
        let index = self.distance(id).leading_zeros();
        (index < ID_BITS).then_some(index)
    }

    fn distance(&self, id: NodeId) -> Distance {
        self.local.distance(id.to_key())
    }
}

#[cfg(test)]
mod tests;
