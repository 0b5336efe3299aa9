//! The holders that the latest reads and writes have found. The next lookup of the same key starts
//! at them, and so takes one round trip in a network of any size.
//!
//! They are only seeds: their responses name closer nodes, and the rules for a result are the same.

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use super::Lookup;
use crate::{Address, Contact, Duration, Instant, Key};

/// The most keys. The least recently used key is dropped first.
const MAX_KEYS: usize = 256;

/// How long the holders of a key are remembered: as long as QUIC keeps an idle connection.
const TTL: Duration = Duration::from_secs(300);

#[derive(Debug)]
pub(crate) struct RecentHolders<A> {
    /// In the order of their use, the oldest first.
    entries: VecDeque<Entry<A>>,
}

#[derive(Debug)]
struct Entry<A> {
    key: Key,
    /// At most k.
    holders: Vec<Contact<A>>,
    expires: Instant,
}

impl<A: Address> RecentHolders<A> {
    pub(crate) const fn new() -> Self {
        Self {
            entries: VecDeque::new(),
        }
    }

    pub(crate) fn get(&self, key: Key, now: Instant) -> &[Contact<A>] {
        let mut entries = self.entries.iter();
        let entry = entries.rfind(|entry| entry.key == key && now < entry.expires);
        entry.map_or(&[], |entry| &entry.holders)
    }

    /// Remembers the closest peers of a lookup that have answered, now or in an earlier lookup: a
    /// read asks only some of the holders that a write has found.
    pub(crate) fn insert(&mut self, lookup: &Lookup<A>, k: usize, now: Instant) {
        let key = lookup.target();
        let earlier = self.get(key, now);
        let closest = lookup.candidates().take(k);
        let holders = closest
            .filter(|peer| lookup.has_answered(peer.id) || earlier.contains(peer))
            .collect();

        self.entries
            .retain(|entry| entry.key != key && now < entry.expires);
        if self.entries.len() == MAX_KEYS {
            self.entries.pop_front();
        }
        self.entries.push_back(Entry {
            key,
            holders,
            expires: now + TTL,
        });
    }
}
