//! The keys under which a store has refused subkeys or newer versions for lack of space.
//!
//! A writer stores a refused record at a node farther from the key. So readers of such a key have
//! to ask further nodes, and cannot take their list for complete.

use std::collections::{BTreeMap, BTreeSet};

use kad_core::{Key, Kind, UnixTime};

/// The most keys, in about 500 kB. Beyond, the key whose refused records expire first is dropped.
const MAX_KEYS: usize = 4096;

/// The keys with refused records, in memory.
#[derive(Debug, Default)]
pub(crate) struct Overflows {
    /// The latest expiry of a refused record.
    until: BTreeMap<(Key, Kind), UnixTime>,
    by_expiry: BTreeSet<(UnixTime, Key, Kind)>,
}

impl Overflows {
    /// Adds a refused record with this expiry.
    pub(crate) fn insert(&mut self, key: Key, kind: Kind, expiry: UnixTime) {
        let until = self.until.entry((key, kind)).or_insert(expiry);
        self.by_expiry.remove(&(*until, key, kind));
        *until = expiry.max(*until);
        self.by_expiry.insert((*until, key, kind));
        if self.until.len() > MAX_KEYS
            && let Some((_, key, kind)) = self.by_expiry.pop_first()
        {
            self.until.remove(&(key, kind));
        }
    }

    /// The store has accepted a new version of a record without subkeys.
    pub(crate) fn remove(&mut self, key: Key, kind: Kind) {
        if let Some(until) = self.until.remove(&(key, kind)) {
            self.by_expiry.remove(&(until, key, kind));
        }
    }

    /// Whether a refused record of this key has not expired yet.
    pub(crate) fn contains(&self, key: Key, kind: Kind, now: UnixTime) -> bool {
        self.until
            .get(&(key, kind))
            .is_some_and(|until| now < *until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_overflow_lasts_until_its_last_refused_record_expires_or_it_is_evicted() {
        let at = UnixTime::from_secs;
        let key = |number: usize| Key::from_limbs([number as u64, 0, 0, 0]);
        let mut overflows = Overflows::default();
        overflows.insert(key(0), Kind::Provider, at(20));
        overflows.insert(key(0), Kind::Provider, at(10));
        assert!(overflows.contains(key(0), Kind::Provider, at(19)));
        assert!(!overflows.contains(key(0), Kind::Provider, at(20)));

        for number in 1..=MAX_KEYS {
            overflows.insert(key(number), Kind::Provider, at(30));
        }
        assert!(!overflows.contains(key(0), Kind::Provider, at(0)));
        assert_eq!(overflows.until.len(), MAX_KEYS);
        assert_eq!(overflows.by_expiry.len(), MAX_KEYS);
    }
}
