//! An LRU cache of the newest versions of signed records and key-value pairs that this node has
//! read or written. It keeps reads through this node monotonic.
//!
//! The holders of a key change over time, so a quorum can return an older version than an earlier
//! quorum did. A version only needs to be cached until it expires, because writers make sure that
//! it does not expire before its predecessors.
//!
//! Only their versions, which come from clocks, order two writes that share no holder. So a record that
//! never expires, and that this node has written alone, keeps a *fallback* here: the same record with the smallest
//! version that follows its predecessor. If the clock is set back, the fallback replaces the record in the
//! store, which would otherwise win against later writes of a quorum.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::record::{Slot, precedence};
use crate::{Duration, Instant, Now, Record, UnixTime};

/// The maximum number of cached records.
const MAX_CACHED_VERSIONS: usize = 1024;

/// The maximum total size of the cached records, enough for about 60 records of the largest size.
const MAX_CACHED_BYTES: usize = 4 << 20;

/// Minimum interval between repairs of one record.
const MIN_REPAIR_INTERVAL: Duration = Duration::from_secs(60);

/// The time in which a write or a read repair brings a version from one holder to a quorum.
const SPREAD_TIME: Duration = Duration::from_secs(5);

/// A cache of the newest versions.
#[derive(Debug, Default)]
pub(crate) struct VersionCache {
    records: BTreeMap<Slot, Entry>,
    bytes: usize,
    /// Counts uses, to find the least recently used record.
    uses: u64,
}

#[derive(Debug)]
struct Entry {
    record: Record,
    used: u64,
    /// When this version was last stored again because holders had an older one.
    repaired: Option<Instant>,
    /// Until when this version may be on its way to a quorum; `None` if that is not known.
    spreads_until: Option<Instant>,
    fallback: Option<Record>,
}

impl Entry {
    fn bytes(&self) -> usize {
        let records = self.fallback.iter().chain([&self.record]);
        records.map(|record| record.as_bytes().len()).sum()
    }
}

impl VersionCache {
    /// Caches and returns the newer of `found` and the cached version. A cached version is
    /// discarded if it has expired or is dated in the future.
    pub(crate) fn newest(
        &mut self,
        slot: Slot,
        found: Option<Record>,
        now: UnixTime,
    ) -> Option<Record> {
        let cached = self
            .remove(slot)
            .filter(|entry| entry.record.expiry() > now && !entry.record.is_postdated(now));

        // On a tie, `max_by` returns the last element, so `found` wins.
        let versions = cached.iter().map(|entry| &entry.record).chain(&found);
        let newest = versions.max_by(|one, other| precedence(one.as_raw(), other.as_raw()))?;
        let is_known = |entry: &&Entry| entry.record.version() == newest.version();
        let known = cached.as_ref().filter(is_known);
        self.uses += 1;
        let entry = Entry {
            record: newest.clone(),
            used: self.uses,
            repaired: cached.as_ref().and_then(|entry| entry.repaired),
            spreads_until: known.and_then(|entry| entry.spreads_until),
            fallback: known.and_then(|entry| entry.fallback.clone()),
        };
        self.insert(slot, entry);
        Some(newest.clone())
    }

    /// Notes whether a version that was just seen may be at fewer holders than a quorum. Seeing it again
    /// does not prolong that doubt.
    fn set_spreading(&mut self, record: &Record, is_spreading: bool, now: Instant) {
        let entry = self.records.get_mut(&record.slot());
        let Some(entry) = entry.filter(|entry| entry.record.version() == record.version()) else {
            return;
        };
        if is_spreading {
            entry.spreads_until.get_or_insert(now + SPREAD_TIME);
        } else {
            entry.spreads_until = Some(Instant::ZERO);
        }
    }

    /// Whether a quorum may lack the cached version only because it is still on its way.
    pub(crate) fn is_spreading(&self, slot: Slot, now: Instant) -> bool {
        let until = self
            .records
            .get(&slot)
            .and_then(|entry| entry.spreads_until);
        until.is_some_and(|until| now < until)
    }

    /// Remembers a signed record or a key-value pair, unless a newer version is known.
    pub(crate) fn observe(&mut self, record: &Record, is_spreading: bool, now: Now) {
        if record.kind().has_one_version() {
            self.newest(record.slot(), Some(record.clone()), now.unix);
            self.set_spreading(record, is_spreading, now.monotonic);
        }
    }

    /// Drops versions that are dated in the future. Otherwise a read would restore them once their
    /// date arrives.
    pub(crate) fn forget_postdated(&mut self, now: UnixTime) {
        let postdated = self.records.extract_if(.., |_, entry| {
            entry.fallback.is_none() && entry.record.is_postdated(now)
        });
        self.bytes -= postdated.map(|(_, entry)| entry.bytes()).sum::<usize>();
    }

    /// Returns whether the cached version may be sent to its holders again, and records the attempt
    /// if so. Without this limit, every read would resend a version that the holders refuse.
    pub(crate) fn try_start_repair(&mut self, slot: Slot, now: Instant) -> bool {
        let Some(entry) = self.records.get_mut(&slot) else {
            return false;
        };

        let is_due = entry
            .repaired
            .is_none_or(|last| now >= last + MIN_REPAIR_INTERVAL);
        if is_due {
            entry.repaired = Some(now);
        }
        is_due
    }

    fn insert(&mut self, slot: Slot, entry: Entry) {
        self.bytes += entry.bytes();
        self.records.insert(slot, entry);

        while self.records.len() > MAX_CACHED_VERSIONS || self.bytes > MAX_CACHED_BYTES {
            let oldest = self.records.iter().min_by_key(|(_, entry)| entry.used);
            let Some(oldest) = oldest.map(|(&slot, _)| slot) else {
                return;
            };
            self.remove(oldest);
        }
    }

    /// Drops a version that the node no longer accepts, or that its cluster no longer has.
    pub(crate) fn forget(&mut self, slot: Slot) {
        self.remove(slot);
    }

    /// The version for the fallback of a write that replaces `previous`, which may have a fallback too.
    pub(crate) fn fallback_version(&self, previous: Option<&Record>) -> u64 {
        let version = previous.map_or(0, |previous| {
            let entry = self.records.get(&previous.slot());
            let entry = entry.filter(|entry| entry.record.as_bytes() == previous.as_bytes());
            let fallback = entry.and_then(|entry| entry.fallback.as_ref());
            fallback.unwrap_or(previous).version()
        });
        version.saturating_add(1)
    }

    /// Sets the fallback of the cached version.
    pub(crate) fn set_fallback(&mut self, fallback: Record) {
        let slot = fallback.slot();
        if let Some(mut entry) = self.remove(slot) {
            entry.fallback = Some(fallback);
            self.insert(slot, entry);
        }
    }

    /// Drops the versions that have a fallback, and returns the fallbacks.
    pub(crate) fn take_fallbacks(&mut self) -> Vec<Record> {
        let lone = self
            .records
            .extract_if(.., |_, entry| entry.fallback.is_some());
        let entries = Vec::from_iter(lone.map(|(_, entry)| entry));
        self.bytes -= entries.iter().map(Entry::bytes).sum::<usize>();
        entries
            .into_iter()
            .filter_map(|entry| entry.fallback)
            .collect()
    }

    fn remove(&mut self, slot: Slot) -> Option<Entry> {
        let entry = self.records.remove(&slot)?;
        self.bytes -= entry.bytes();
        Some(entry)
    }
}

#[cfg(test)]
mod tests {
    use alloc::borrow::ToOwned;
    use alloc::string::ToString;
    use alloc::vec;

    use super::*;
    use crate::{Keypair, NetworkId, Parameters, Rules, SignedVersion};

    const NOW: UnixTime = UnixTime::from_secs(1_000_000);
    const HOUR: Duration = Duration::from_secs(3600);

    fn record_at(salt: &[u8], version: u64, bytes: usize) -> Record {
        let parameters = Parameters::default();
        let rules = Rules::new(NetworkId::new("test", &parameters), &parameters);
        let draft = SignedVersion {
            salt,
            version,
            issued: NOW,
            expiry: NOW + HOUR,
            value: Some(&vec![0; bytes]),
        };
        Record::signed(&Keypair::from_secret(&[1; 32]), &draft, &rules, NOW).unwrap()
    }

    fn version_of(record: Option<Record>) -> Option<u64> {
        record.map(|record| record.version())
    }

    #[test]
    fn an_older_version_is_ignored_until_the_newer_version_has_expired() {
        let mut cache = VersionCache::default();
        let old = record_at(b"a", 1, 10);
        let new = record_at(b"a", 2, 10);
        let key = old.slot();
        assert_eq!(version_of(cache.newest(key, None, NOW)), None);
        assert_eq!(
            version_of(cache.newest(key, Some(old.clone()), NOW)),
            Some(1)
        );
        assert_eq!(version_of(cache.newest(key, Some(new), NOW)), Some(2));
        let last = NOW + HOUR - Duration::from_secs(1);
        for now in [NOW, last] {
            assert_eq!(
                version_of(cache.newest(key, Some(old.clone()), now)),
                Some(2)
            );
            assert_eq!(version_of(cache.newest(key, None, now)), Some(2));
        }
        assert_eq!(
            version_of(cache.newest(key, Some(old), NOW + HOUR)),
            Some(1)
        );
    }

    #[test]
    fn a_record_is_repaired_at_most_once_a_minute() {
        let mut cache = VersionCache::default();
        let record = record_at(b"a", 2, 10);
        let key = record.slot();
        let begin = Instant::ZERO;
        assert!(!cache.try_start_repair(key, begin), "the record is unknown");
        cache.newest(key, Some(record), NOW);
        assert!(cache.try_start_repair(key, begin));
        cache.newest(key, Some(record_at(b"a", 1, 10)), NOW);
        let after = |secs| begin + Duration::from_secs(secs);
        assert!(!cache.try_start_repair(key, after(59)) && cache.try_start_repair(key, after(60)));
        assert!(!cache.try_start_repair(key, after(61)));
    }

    #[test]
    fn the_least_recently_used_record_is_dropped_first() {
        let mut cache = VersionCache::default();
        let first = record_at(b"first", 1, 10).slot();
        for number in 0..=MAX_CACHED_VERSIONS {
            let salt = if number == 0 {
                "first".to_owned()
            } else {
                number.to_string()
            };
            let record = record_at(salt.as_bytes(), 1, 10);
            cache.newest(record.slot(), Some(record.clone()), NOW);
            cache.newest(first, None, NOW);
        }
        assert_eq!(cache.records.len(), MAX_CACHED_VERSIONS);
        assert_eq!(version_of(cache.newest(first, None, NOW)), Some(1));
        let second = record_at(b"1", 1, 10).slot();
        assert_eq!(version_of(cache.newest(second, None, NOW)), None);
    }

    #[test]
    fn large_versions_stay_within_the_memory_limit() {
        let mut cache = VersionCache::default();
        for number in 0..200_u32 {
            let record = record_at(&number.to_be_bytes(), 1, 60_000);
            cache.newest(record.slot(), Some(record), NOW);
            assert!(cache.bytes <= MAX_CACHED_BYTES);
        }
        let stored: usize = cache
            .records
            .values()
            .map(|e| e.record.as_bytes().len())
            .sum();
        assert_eq!(cache.bytes, stored);
        assert_eq!(
            cache.records.len(),
            MAX_CACHED_BYTES / record_at(b"0000", 1, 60_000).as_bytes().len()
        );
    }
}
