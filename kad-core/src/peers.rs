//! Short-lived state of peers, mainly their liveness: alive, suspect or down.

use alloc::collections::BTreeMap;

use crate::lookup::Referrers;
use crate::{Address, Contact, Instant, NodeId};

/// Notes kept at most; beyond, the one that expires first is dropped. Half of the contacts of a large table, as
/// suspects and as many that are down.
const MAX_NOTES: usize = 256;

/// Why a peer is not treated as alive. A peer without such a note is alive, as far as this node knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Liveness {
    /// Its responses are late: queries ask another peer at once.
    Suspect,
    /// It did not answer before the last deadline. Lookups ignore it if other peers name it, which they do until they
    /// notice themselves.
    Down {
        /// The peers that named its address.
        named_by: Referrers,
    },
}

/// One note for each peer, valid for one of its addresses: a peer that spreads a wrong address of another one cannot
/// hide it.
#[derive(Debug)]
pub(crate) struct PeerNotes<A, T>(BTreeMap<NodeId, Note<A, T>>);

#[derive(Debug)]
struct Note<A, T> {
    address: A,
    until: Instant,
    value: T,
}

impl<A: Clone + PartialEq, T> PeerNotes<A, T> {
    pub(crate) const fn new() -> Self {
        Self(BTreeMap::new())
    }

    pub(crate) fn insert(&mut self, contact: &Contact<A>, value: T, until: Instant) {
        if self.0.len() >= MAX_NOTES
            && !self.0.contains_key(&contact.id)
            && let Some((&first, _)) = self.0.iter().min_by_key(|(_, note)| note.until)
        {
            self.0.remove(&first);
        }
        let address = contact.address.clone();
        let note = Note {
            address,
            until,
            value,
        };
        self.0.insert(contact.id, note);
    }

    fn remove(&mut self, id: NodeId) {
        self.0.remove(&id);
    }

    /// The note about a contact at this address.
    pub(crate) fn get(&self, contact: &Contact<A>, now: Instant) -> Option<&T> {
        let (address, value) = self.of(contact.id, now)?;
        (*address == contact.address).then_some(value)
    }

    /// The note about a peer, and for which of its addresses it holds.
    pub(crate) fn of(&self, id: NodeId, now: Instant) -> Option<(&A, &T)> {
        let note = self.0.get(&id).filter(|note| now < note.until)?;
        Some((&note.address, &note.value))
    }

    /// All notes that hold, with their addresses.
    pub(crate) fn iter(&self, now: Instant) -> impl Iterator<Item = (&A, &T)> {
        let current = self.0.values().filter(move |note| now < note.until);
        current.map(|note| (&note.address, &note.value))
    }
}

impl<A: Address> PeerNotes<A, Liveness> {
    pub(crate) fn is_suspect(&self, contact: &Contact<A>, now: Instant) -> bool {
        self.get(contact, now) == Some(&Liveness::Suspect)
    }

    pub(crate) fn is_down(&self, contact: &Contact<A>, now: Instant) -> bool {
        matches!(self.get(contact, now), Some(Liveness::Down { .. }))
    }

    /// The addresses at which peers are down, each with the peers that named it.
    pub(crate) fn down(&self, now: Instant) -> impl Iterator<Item = (&A, Referrers)> {
        self.iter(now).filter_map(|(address, liveness)| match *liveness {
            Liveness::Down { named_by } => Some((address, named_by)),
            Liveness::Suspect => None,
        })
    }

    /// A message of a peer has arrived. A failure at another host still counts against the peers that named that host,
    /// or a liar could clear its failures with the keys of the ids that it made up.
    pub(crate) fn mark_alive(&mut self, peer: &Contact<A>, now: Instant) {
        if let Some((failed, Liveness::Down { named_by })) = self.of(peer.id, now)
            && !named_by.is_empty()
            && !failed.all_groups().contains(&peer.address.groups())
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
    fn a_note_holds_for_a_while_and_for_one_address() {
        let mut notes = PeerNotes::new();
        let contact = |n: u8, address: u32| Contact::new(NodeId::from_bytes([n; 32]), address);
        let at = Instant::from_micros;
        notes.insert(&contact(1, 1), 'a', at(10));
        assert_eq!(notes.get(&contact(1, 1), at(9)), Some(&'a'));
        assert_eq!(notes.get(&contact(1, 1), at(10)), None);
        assert_eq!(notes.get(&contact(1, 2), at(9)), None);
        notes.remove(contact(1, 1).id);
        assert_eq!(notes.get(&contact(1, 1), at(9)), None);
    }

    #[test]
    fn a_full_list_drops_the_note_that_expires_first() {
        let mut notes = PeerNotes::new();
        let contact = |n: usize| Contact::new(NodeId::from_limbs([n as u64, 0, 0, 0]), 0u32);
        for n in 0..=MAX_NOTES {
            notes.insert(&contact(n), n, Instant::from_micros(1000 + n as u64));
        }
        assert_eq!(notes.get(&contact(0), Instant::ZERO), None);
        assert!((1..=MAX_NOTES).all(|n| notes.get(&contact(n), Instant::ZERO) == Some(&n)));
    }
}
