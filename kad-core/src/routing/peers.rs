//! Short-lived state of peers, mainly their liveness: alive, unresponsive or down.

use alloc::collections::BTreeMap;

use crate::routing::referrers::Referrers;
use crate::{Address, Contact, Instant, NodeId};

/// Most peers in a cache: enough for half of the contacts of a large table to be unresponsive, and
/// as many to be down. Beyond, the entry that expires first is dropped.
const MAX_CACHED_PEERS: usize = 256;

/// Why a peer is not treated as alive. A peer without an entry is alive, as far as this node knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Liveness {
    /// Its responses are late: queries ask another peer immediately.
    Unresponsive,
    /// It did not answer before the last deadline. Lookups ignore it if other peers name it, which
    /// they do until they notice themselves.
    Down {
        /// The peers that named its address.
        referrers: Referrers,
    },
}

/// One expiring entry for each peer, valid for one of its addresses: a peer that spreads a wrong
/// address of another one cannot hide it.
#[derive(Debug)]
pub(crate) struct PeerCache<A, T>(BTreeMap<NodeId, CacheEntry<A, T>>);

#[derive(Debug)]
struct CacheEntry<A, T> {
    address: A,
    until: Instant,
    value: T,
}

impl<A: Clone + PartialEq, T> PeerCache<A, T> {
    pub(crate) const fn new() -> Self {
        Self(BTreeMap::new())
    }

    pub(crate) fn insert(&mut self, contact: &Contact<A>, value: T, until: Instant) {
        if self.0.len() >= MAX_CACHED_PEERS
            && !self.0.contains_key(&contact.id)
            && let Some((&first, _)) = self.0.iter().min_by_key(|(_, entry)| entry.until)
        {
            self.0.remove(&first);
        }
        let address = contact.address.clone();
        let entry = CacheEntry {
            address,
            until,
            value,
        };
        self.0.insert(contact.id, entry);
    }

    fn remove(&mut self, id: NodeId) {
        self.0.remove(&id);
    }

    /// The entry of a contact at this address.
    pub(crate) fn get(&self, contact: &Contact<A>, now: Instant) -> Option<&T> {
        let (address, value) = self.of(contact.id, now)?;
        (*address == contact.address).then_some(value)
    }

    /// The entry of a peer, and the address for which it is valid.
    fn of(&self, id: NodeId, now: Instant) -> Option<(&A, &T)> {
        let entry = self.0.get(&id).filter(|entry| now < entry.until)?;
        Some((&entry.address, &entry.value))
    }

    /// All entries that have not expired, with their addresses.
    pub(crate) fn iter(&self, now: Instant) -> impl Iterator<Item = (&A, &T)> {
        let current = self.0.values().filter(move |entry| now < entry.until);
        current.map(|entry| (&entry.address, &entry.value))
    }
}

impl<A: Address> PeerCache<A, Liveness> {
    pub(crate) fn is_unresponsive(&self, contact: &Contact<A>, now: Instant) -> bool {
        self.get(contact, now) == Some(&Liveness::Unresponsive)
    }

    pub(crate) fn is_down(&self, contact: &Contact<A>, now: Instant) -> bool {
        matches!(self.get(contact, now), Some(Liveness::Down { .. }))
    }

    /// The addresses at which peers are down, each with the peers that named it.
    pub(crate) fn down(&self, now: Instant) -> impl Iterator<Item = (&A, Referrers)> {
        self.iter(now)
            .filter_map(|(address, liveness)| match *liveness {
                Liveness::Down { referrers } => Some((address, referrers)),
                Liveness::Unresponsive => None,
            })
    }

    /// Clears the failures that an outage of this node explains. Failures at addresses that peers
    /// have named remain, as they limit the dials that a liar can cause.
    pub(crate) fn clear_failed_contacts(&mut self) {
        self.0.retain(
            |_, entry| matches!(entry.value, Liveness::Down { referrers } if !referrers.is_empty()),
        );
    }

    /// A message of a peer has arrived. A failure at another host still counts against the peers
    /// that named that host, or a liar could clear its failures with the keys of the ids that it
    /// made up.
    pub(crate) fn mark_alive(&mut self, peer: &Contact<A>, now: Instant) {
        if let Some((failed, Liveness::Down { referrers })) = self.of(peer.id, now)
            && !referrers.is_empty()
            && failed.subnets() != peer.address.subnets()
            && !failed.all_subnets().contains(&peer.address.subnets())
        {
            return;
        }
        self.remove(peer.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_is_valid_until_it_expires_and_for_one_address() {
        let mut cache = PeerCache::new();
        let contact = |n: u8, address: u32| Contact::new(NodeId::from_bytes([n; 32]), address);
        let at = Instant::from_micros;
        cache.insert(&contact(1, 1), 'a', at(10));
        assert_eq!(cache.get(&contact(1, 1), at(9)), Some(&'a'));
        assert_eq!(cache.get(&contact(1, 1), at(10)), None);
        assert_eq!(cache.get(&contact(1, 2), at(9)), None);
        cache.remove(contact(1, 1).id);
        assert_eq!(cache.get(&contact(1, 1), at(9)), None);
    }

    #[test]
    fn a_full_cache_drops_the_entry_that_expires_first() {
        let mut cache = PeerCache::new();
        let contact = |n: usize| Contact::new(NodeId::from_limbs([n as u64, 0, 0, 0]), 0u32);
        for n in 0..=MAX_CACHED_PEERS {
            cache.insert(&contact(n), n, Instant::from_micros(1000 + n as u64));
        }
        assert_eq!(cache.get(&contact(0), Instant::ZERO), None);
        assert!((1..=MAX_CACHED_PEERS).all(|n| cache.get(&contact(n), Instant::ZERO) == Some(&n)));
    }
}
