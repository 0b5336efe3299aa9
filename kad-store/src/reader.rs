//! Reading a store from any thread, while it is written.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kad_core::protocol::Coverage;
use kad_core::record::Slot;
use kad_core::replication::summary::{Fingerprint, MAX_PREFIX_BITS, Position, Prefix, Segment};
use kad_core::{Duration, Key, Kind, UnixTime};
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::index::{Clock, Index};
use crate::meta::{Meta, MetaChanges};
use crate::overflows::Overflows;
use crate::tables::{SlotContent, Tables};
use crate::{Entry, MAX_PAGE_BYTES, Page, Scan, StoreError, StoredRecord, Table};

/// Reads a [`Store`](crate::Store) as of its last flush. Cheap to clone. After the store was
/// dropped, all methods fail with [`StoreError::Closed`].
#[derive(Clone)]
pub struct Reader(pub(crate) Arc<Shared>);

/// A page of slots with the metadata of their records, and the position of the next page, like
/// [`Page::next`].
pub type EntryPage = (Vec<(Slot, Entry)>, Option<Slot>);

/// The state that a store shares with its readers.
pub(crate) struct Shared {
    /// `None` once the store is closed.
    pub(crate) tables: RwLock<Option<Tables>>,
    /// The hashes of all records.
    pub(crate) index: RwLock<Index>,
    pub(crate) overflows: RwLock<Overflows>,
    /// The pairs that the index of names lacks, because they were damaged when it was built.
    pub(crate) unnamed: RwLock<BTreeSet<Key>>,
    /// Whether the store may refuse a new record for lack of space, as of its last flush.
    pub(crate) is_full: AtomicBool,
    /// [`Limits::max_subkeys`](crate::Limits::max_subkeys).
    pub(crate) max_subkeys: u32,
}

impl Reader {
    /// Returns the record in a slot, even if it has expired and waits for its deletion.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`] if the record is damaged, and errors of the backend.
    pub fn get(&self, slot: &Slot) -> Result<Option<StoredRecord>, StoreError> {
        match self.entry(slot)? {
            Some(entry) => self.get_with_entry(*slot, entry),
            None => Ok(None),
        }
    }

    /// As [`get`](Self::get), for a slot whose entry was read.
    pub(crate) fn get_with_entry(
        &self,
        slot: Slot,
        entry: Entry,
    ) -> Result<Option<StoredRecord>, StoreError> {
        let content = self.0.tables()?.bodies(&[(slot, entry)])?.pop().flatten();
        content
            .map(|content| content.into_stored(slot).ok_or_else(|| damaged(&slot)))
            .transpose()
    }

    /// Reads the record of an entry without comparing it with its mark; `None` if it is absent or
    /// cannot be parsed.
    pub(crate) fn get_unchecked(
        &self,
        slot: Slot,
        entry: Entry,
    ) -> Result<Option<StoredRecord>, StoreError> {
        let body = self.0.tables()?.body(&slot)?;
        let raw = body.and_then(|body| entry.parse_unchecked(body));
        Ok(SlotContent { raw, entry }.into_stored(slot))
    }

    /// Returns the metadata of the record in a slot, even if it has expired. Does not read the
    /// record.
    ///
    /// # Errors
    /// Errors of the backend.
    pub fn entry(&self, slot: &Slot) -> Result<Option<Entry>, StoreError> {
        let tables = self.0.tables()?;
        if self.may_hold(slot.key) {
            tables.entry(slot)
        } else {
            Ok(None)
        }
    }

    /// Returns a page of the records that match the scan, in the order of their slots. The page
    /// lists the slots of damaged records separately.
    ///
    /// Records may change between pages: the pages contain a record once if it matches throughout,
    /// and at most once if it is added, removed or changed meanwhile. The cost of a scan by due
    /// time depends on the number of due records, not on that of all records. It may miss a record
    /// whose due time changes during the call; the next scan finds it.
    ///
    /// # Errors
    /// Errors of the backend.
    pub fn scan(&self, scan: &Scan) -> Result<Page, StoreError> {
        let tables = self.0.tables()?;
        let (mut entries, mut next) = self.entries(scan)?;
        let mut bytes = 0;
        let is_enough = |(_, entry): &(Slot, Entry)| {
            bytes += entry.length as usize;
            bytes >= MAX_PAGE_BYTES
        };
        if let Some(last) = entries.iter().position(is_enough)
            && last + 1 < entries.len()
        {
            entries.truncate(last + 1);
            next = Some(entries[last].0);
        }
        let mut page = Page {
            next,
            ..Page::default()
        };
        for ((slot, _), content) in entries.iter().zip(tables.bodies(&entries)?) {
            match content.map(|content| content.into_stored(*slot)) {
                Some(Some(record)) => page.records.push(record),
                Some(None) => page.damaged.push(*slot),
                None => {}
            }
        }
        Ok(page)
    }

    /// Returns the slots of a page with the metadata of their records. Reads no records.
    ///
    /// # Errors
    /// Errors of the backend.
    pub fn entries(&self, scan: &Scan) -> Result<EntryPage, StoreError> {
        let tables = self.0.tables()?;
        if scan.start().is_none() {
            return Ok(Default::default());
        }
        let page_size = scan.page_size();
        let all = tables.entries_in(scan, page_size + 1);
        let is_wanted = |entry: &Entry| scan.matches(entry);
        let Some(until) = scan.due_by else {
            let wanted =
                all.filter(|item| item.as_ref().map_or(true, |(_, entry)| is_wanted(entry)));
            let mut entries: Vec<_> = wanted.take(page_size + 1).collect::<Result<_, _>>()?;
            let next = (entries.len() > page_size).then(|| entries[page_size - 1].0);
            entries.truncate(page_size);
            return Ok((entries, next));
        };
        let due = |first, last| tables.by_time(Table::ByDue, first, last, page_size + 1);
        let ahead = scan
            .or_due_from
            .map(|from| due(from, UnixTime::from_secs(u64::MAX)));
        let by_due = due(UnixTime::default(), until).chain(ahead.into_iter().flatten());
        let by_slot = all.map(|entry| entry.map(|(slot, entry)| (slot, is_wanted(&entry))));
        let mut slots = scan.choose(by_slot, by_due.map(|due| due.map(|(_, slot)| slot)))?;
        let next = (slots.len() > page_size).then(|| slots[page_size - 1]);
        slots.truncate(page_size);
        let entries = slots.iter().zip(tables.entries(&slots)?);
        let entries = entries.filter_map(|(slot, entry)| Some((*slot, entry.filter(is_wanted)?)));
        Ok((entries.collect(), next))
    }

    /// Reads the rows of [`Meta`]. Two reads may see different flushes.
    ///
    /// # Errors
    /// The error of `read`, or [`StoreError::Closed`].
    pub fn read_meta<T>(
        &self,
        read: impl FnOnce(&Meta<'_>) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        read(&Meta {
            tables: &self.0.tables()?,
            unflushed: &MetaChanges::new(),
            cache: None,
            rebuilds: 0,
            now: UnixTime::default(),
            changes: MetaChanges::new(),
        })
    }

    /// The number of records that a read or the scrub has found damaged, and that are not restored
    /// yet. Answered from memory.
    #[must_use]
    pub fn count_damaged(&self) -> usize {
        // The writer flags a suspect before it forgets the suspicion, so this order misses none.
        let tables = self.0.tables();
        let suspects = tables.map(|tables| tables.findings.suspects.lock().clone());
        let index = self.0.index();
        suspects
            .unwrap_or_default()
            .difference(&index.damaged)
            .count()
            + index.damaged.len()
    }

    /// The first `limit` slots after `after` whose records are [flagged](Entry::is_damaged) as
    /// damaged. Answered from memory.
    #[must_use]
    pub fn damaged(&self, after: Option<Slot>, limit: usize) -> Vec<Slot> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let index = self.0.index();
        let slots = index.damaged.range((start, Bound::Unbounded));
        slots.take(limit).copied().collect()
    }

    /// Whether there may be records under a key; if false, there are none. Answered from memory.
    #[must_use]
    pub fn may_hold(&self, key: Key) -> bool {
        self.0.may_hold(key)
    }

    /// Whether the store serves an immutable value whose key begins with these 64 bits, at the
    /// [time](Self::set_time) of the readers. Answered from memory, so damage is not noticed.
    #[must_use]
    pub fn has_value(&self, key_bits: u64) -> bool {
        let prefix = Prefix::new(key_bits, MAX_PREFIX_BITS);
        self.0.index().has_value(prefix)
    }

    /// [`Coverage::Partial`] for a key with an [overflow](Self::has_overflow), and for a pair or a
    /// signed record that a full store lacks. Otherwise [`Coverage::Full`].
    #[must_use]
    pub fn coverage(&self, key: Key, kind: Kind, now: UnixTime) -> Coverage {
        // Repair sends a full store no new records, so it has not refused each record that it lacks.
        let may_lack_record = matches!(kind, Kind::KeyValue | Kind::Signed)
            && self.0.is_full.load(Ordering::Relaxed)
            && !self.may_hold(key);

        if may_lack_record || self.has_overflow(key, kind, now) {
            Coverage::Partial
        } else {
            Coverage::Full
        }
    }

    /// Whether other nodes may hold subkeys or a newer version of a key, for which this store has
    /// had no space. Answered from memory.
    #[must_use]
    pub fn has_overflow(&self, key: Key, kind: Kind, now: UnixTime) -> bool {
        // A store forgets its refusals when it is closed, but a full key still shows.
        self.0.overflows.read().contains(key, kind, now)
            || kind.has_subkeys() && self.0.count_listed(key, kind) >= self.0.max_subkeys
    }

    /// Sets the time for the fingerprints and lists of all readers: expired records are left out,
    /// and expiring records get their [listed mark](kad_core::replication::summary::listed_mark).
    /// The time may go back. `max_ttl` is that of the network.
    pub fn set_time(&self, now: UnixTime, max_ttl: Duration) {
        let clock = Clock::new(now, max_ttl);
        if self.0.index().clock() != clock {
            self.0.index_mut().set_clock(clock);
        }
    }

    /// The [`Fingerprint`] of the records of a segment, with which nodes compare their stores.
    /// Answered from memory.
    ///
    /// # Errors
    /// [`StoreError::Closed`].
    pub fn fingerprint(&self, segment: Segment) -> Result<Fingerprint, StoreError> {
        self.0.tables()?;
        Ok(self.0.index().fingerprint(segment))
    }

    /// The positions of the first `limit` records of a segment, or of its leased records,
    /// ascending. Answered from memory.
    ///
    /// # Errors
    /// [`StoreError::Closed`].
    pub fn list(
        &self,
        segment: Segment,
        leased_only: bool,
        limit: usize,
    ) -> Result<Vec<Position>, StoreError> {
        self.0.tables()?;
        Ok(self.0.index().list(segment, leased_only, limit))
    }

    /// The marks that no record of a segment [`covers`](kad_core::replication::summary::covers).
    /// Answered from memory.
    ///
    /// # Errors
    /// [`StoreError::Closed`].
    pub fn missing(&self, segment: Segment, marks: &[u128]) -> Result<Vec<u128>, StoreError> {
        self.0.tables()?;
        Ok(self.0.index().missing(segment, marks))
    }
}

/// The error for a read of a damaged record.
pub(crate) fn damaged(slot: &Slot) -> StoreError {
    StoreError::Corrupt {
        what: format!("the record under the key {} cannot be read", slot.key),
    }
}

impl Shared {
    pub(crate) fn tables(&self) -> Result<Tables, StoreError> {
        let tables = self.tables.read();
        tables.clone().ok_or(StoreError::Closed)
    }

    pub(crate) fn index(&self) -> RwLockReadGuard<'_, Index> {
        self.index.read()
    }

    pub(crate) fn index_mut(&self) -> RwLockWriteGuard<'_, Index> {
        self.index.write()
    }

    /// The number of listed records in the replica class of a kind whose keys begin like this key.
    pub(crate) fn count_listed(&self, key: Key, kind: Kind) -> u32 {
        let prefix = Prefix::new(key.to_limbs()[0], MAX_PREFIX_BITS);
        self.index().count(Segment::new(kind.replicas(), prefix))
    }

    pub(crate) fn may_hold(&self, key: Key) -> bool {
        self.index()
            .has(Prefix::new(key.to_limbs()[0], MAX_PREFIX_BITS))
    }
}

impl fmt::Debug for Reader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reader").finish_non_exhaustive()
    }
}
