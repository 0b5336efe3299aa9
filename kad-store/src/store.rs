//! The writer of a store, which applies the rules for versions, limits and expiry above any backend.
//!
//! Writes stay in memory until [`Store::flush`] commits them, so that records that arrive together share one commit.
//! Later writes see them at once.

mod eviction;
mod providers;
mod totals;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, PoisonError, RwLock};

use bytes::Bytes;
use kad_core::record::put_status;
use kad_core::{RawRecord, Record, Slot, Source, UnixTime, Verdict};

pub use self::eviction::{MAX_EVICTED, MAX_EXAMINED, MAX_EXAMINED_PER_PUT};
use self::totals::Totals;
use crate::backend::SLOT_BYTES;
use crate::index::Index;
use crate::layout::{slot_to_bytes, timed_to_bytes};
use crate::reader::Shared;
use crate::record::is_pinned;
use crate::scan::LAST_SLOT;
use crate::tables::{SlotContent, Tables};
use crate::{
    Backend, Change, Entry, EvictionStats, Limits, MemoryBackend, Put, Reader, Scan, StoreError, Table, Usage,
};

/// The most slots that may change between two flushes: four times the 256 STOREs of 64 records that a node flushes
/// together.
pub const MAX_BATCH_SLOTS: usize = 65_536;

/// The most bytes of records that may wait for a flush: 64 MiB, or a thousand of the largest records.
pub const MAX_BATCH_BYTES: usize = 64 << 20;

/// Bytes that [`Store::check`] writes: 15 of the largest records, so that a store does not recover and fail again on a
/// disk with space for one or two.
const CHECK_BYTES: usize = 1_000_000;

/// The records of a node in a [`Backend`].
///
/// One thread writes. It should apply all waiting writes, flush once, and then acknowledge them. Any number of threads
/// read with a [`reader`](Self::reader) meanwhile.
///
/// # Expiry
/// The store has no clock: an expired record counts, and supersedes older versions, until [`expire`](Self::expire)
/// removes it. Call that regularly.
///
/// Own immutable values never expire, so that a node still has them after it was off for longer than their lifetime.
/// Their expiry is that of the copies on other nodes, and changes whenever the node republishes them.
pub struct Store {
    tables: Tables,
    shared: Arc<Shared>,
    put_rule: PutRule,
    limits: Limits,
    /// Includes the changes since the last flush.
    totals: Totals,
    eviction_stats: EvictionStats,
    /// The slots that were changed since the last flush.
    changes: BTreeMap<Slot, PendingChange>,
    /// The records in `changes` that expire, by expiry.
    by_expiry: BTreeSet<(UnixTime, Slot)>,
    /// Bytes of the records in `changes`.
    bytes: usize,
    /// Slots of a failed commit with their previous metadata. The next operation reads from the backend whether they
    /// have changed.
    uncertain: BTreeMap<Slot, Option<Entry>>,
}

/// A replacement for [`put_status`], for tests with nodes that break the rules. It receives the stored record, the new
/// one and the expected version.
#[doc(hidden)]
pub type PutRule = Arc<dyn Fn(Option<&RawRecord>, &Record, Option<u64>) -> Verdict + Send + Sync>;

/// A slot that was changed since the last flush.
#[derive(Debug)]
struct PendingChange {
    /// The metadata as of the last flush.
    before: Option<Entry>,
    /// The current record; `None` if it was removed.
    after: Option<(Entry, RawRecord)>,
    /// Whether the bytes of the record have changed too.
    is_rewritten: bool,
}

impl PendingChange {
    fn entry(&self) -> Option<Entry> {
        self.after.as_ref().map(|(entry, _)| *entry)
    }
}

impl Store {
    /// Opens the store in a backend. Reads the metadata of all records, but no record.
    ///
    /// # Errors
    /// Errors of the backend.
    pub fn open(backend: impl Backend, limits: Limits) -> Result<Self, StoreError> {
        let tables = Tables(Arc::new(backend));
        let (mut index, mut totals) = (Index::default(), Totals::new(limits.local_id));
        for item in tables.entries_in(&Scan::all(0), usize::MAX) {
            let (slot, entry) = item?;
            index.insert(slot.key, entry.replicas, entry.mark);
            totals.add(slot.key, &entry);
        }
        let shared = Shared {
            tables: RwLock::new(Some(tables.clone())),
            index: RwLock::new(index),
        };
        Ok(Self {
            tables,
            shared: Arc::new(shared),
            put_rule: Arc::new(put_status),
            limits,
            totals,
            eviction_stats: EvictionStats::default(),
            changes: BTreeMap::new(),
            by_expiry: BTreeSet::new(),
            bytes: 0,
            uncertain: BTreeMap::new(),
        })
    }

    /// An empty store in memory.
    #[must_use]
    pub fn in_memory(limits: Limits) -> Self {
        Self::open(MemoryBackend::default(), limits).expect("reading a memory backend cannot fail")
    }

    /// Replaces [`put_status`] by another rule.
    #[doc(hidden)]
    #[must_use]
    pub fn with_put_rule(mut self, put_rule: PutRule) -> Self {
        self.put_rule = put_rule;
        self
    }

    /// Stores a record if [`put_status`] and the [`Limits`] allow it. Later puts see it at once, readers after the next
    /// flush.
    ///
    /// | verdict | bytes | expiry | due | own lifetime | source |
    /// |---|---|---|---|---|---|
    /// | `Stored` | new | new | new (1) | the longer one | new (2) |
    /// | `Unchanged` | old | the later one | new (1) | the longer one | new (2) |
    /// | `Full`, `Stale`, `Conflict` | old | old | old | old | old |
    ///
    /// 1. A put of another node's copy never delays an own record, which has to be renewed in time.
    /// 2. Own records have no source. The old source stays if the put has none, if the new one has reached its limits,
    ///    or if the bytes are the same and the sender is not their author. Otherwise peers could claim the records of
    ///    others by sending copies, and then evict them with more records of their own.
    ///
    /// # When a limit is reached
    /// - Own records have separate limits, and are never evicted.
    /// - A record from a sender beyond its limit is refused with `Full`.
    /// - A key with the maximum number of providers evicts a withdrawal, or else a provider of the sender that has the
    ///   most there; if that is the new record, it is refused.
    /// - A full store evicts up to [`MAX_EVICTED`] records from the address group with the largest share, those
    ///   farthest from [`Limits::local_id`] first. If the group of the new record has the largest share, only farther
    ///   records are evicted. If that does not suffice, the new record is refused, and nothing is evicted.
    /// - A record that replaces a larger one, or one of the same size, is always accepted.
    ///
    /// # Errors
    /// [`StoreError::BatchFull`] requires a flush first; other errors come from the backend. The slot does not change.
    pub fn put(&mut self, put: Put<'_>) -> Result<Verdict, StoreError> {
        let slot = put.record.slot();
        let old = self.content_of(&slot)?;
        let old_raw = old.as_ref().and_then(|old| old.raw.as_ref());
        let verdict = (self.put_rule)(old_raw, put.record, put.expected);
        let old_own = old.as_ref().and_then(|old| old.entry.own);
        let own = put.own.max(old_own);
        let changes_owner = verdict == Verdict::Unchanged && own.is_some() != old_own.is_some();
        let mut victims = Vec::new();
        if verdict == Verdict::Stored || changes_owner {
            victims = match self.victims_for(&put, old.as_ref(), own.is_some()) {
                Ok(victims) => victims,
                Err(refusal) => return self.refuse(refusal),
            };
        }
        let raw = match (verdict, old_raw) {
            (Verdict::Stored, _) => copy_of(put.record)?,
            (Verdict::Unchanged, Some(old)) => old.clone(),
            _ => return Ok(verdict),
        };
        let is_rewritten = old_raw.is_none_or(|old| old.as_bytes() != raw.as_bytes());
        // Otherwise peers that send copies of an own record could delay its renewal for ever.
        let due = match &old {
            Some(old) if old_own.is_some() && put.own.is_none() => old.entry.due.min(put.due),
            _ => put.due,
        };
        let source = match own {
            Some(_) => Source::UNKNOWN,
            None => self.source_for(&put, old.as_ref()),
        };
        let before = old.map(|old| old.entry);
        let is_same = |old: Entry| (old.due, old.own, old.source) == (due, own, source);
        if verdict != Verdict::Stored && before.is_some_and(is_same) {
            return Ok(verdict);
        }
        let (length, unchanged) = (raw.as_bytes().len(), before.filter(|_| !is_rewritten));
        let entry = Entry {
            expiry: raw.expiry(),
            due,
            own,
            is_tombstone: raw.is_tombstone(),
            replicas: raw.replicas(),
            length: length as u64,
            mark: unchanged.map_or_else(|| raw.mark(), |old| old.mark),
            source,
        };
        self.check_batch(victims.iter().map(|(slot, _)| slot).chain([&slot]), length)?;
        for (victim, entry) in victims {
            match victim.key == slot.key {
                true => self.eviction_stats.displaced += 1,
                false => self.eviction_stats.evicted += 1,
            }
            self.delete(victim, entry);
        }
        self.change(slot, before, Some((entry, raw)), is_rewritten);
        Ok(verdict)
    }

    /// Removes a record; returns false if there was none. Leaves no tombstone, so older versions can be stored again.
    ///
    /// # Errors
    /// As for [`put`](Self::put).
    pub fn remove(&mut self, slot: &Slot) -> Result<bool, StoreError> {
        let Some(old) = self.content_of(slot)? else {
            return Ok(false);
        };
        self.check_batch([slot], 0)?;
        self.delete(*slot, old.entry);
        Ok(true)
    }

    /// Removes a record if it is damaged, that is if [`Reader::get`] fails with [`StoreError::Corrupt`]; returns
    /// whether it was. The next comparison with other nodes then restores it.
    ///
    /// # Errors
    /// As for [`put`](Self::put).
    pub fn remove_damaged(&mut self, slot: &Slot) -> Result<bool, StoreError> {
        match self.content_of(slot)? {
            Some(SlotContent { raw: None, .. }) => self.remove(slot),
            _ => Ok(false),
        }
    }

    /// Removes up to `limit` expired records, those that expired first before others, and returns their number. Own
    /// immutable values stay. The cost depends only on the number of removed records.
    ///
    /// # Errors
    /// As for [`put`](Self::put).
    pub fn expire(&mut self, now: UnixTime, limit: usize) -> Result<usize, StoreError> {
        self.resolve_failed_commit()?;
        let limit = match MAX_BATCH_SLOTS - self.changes.len() {
            0 if limit > 0 => return Err(StoreError::BatchFull),
            left => limit.min(left),
        };
        let mut expired = Vec::new();
        for (_, slot) in self.by_expiry.range(..=(now, LAST_SLOT)).take(limit) {
            let entry = self.changes.get(slot).and_then(PendingChange::entry);
            expired.extend(entry.map(|entry| (*slot, entry)));
        }
        let committed = self
            .tables
            .by_time(Table::ByExpiry, UnixTime::default(), now, limit);
        let committed = committed.map(|item| item.map(|(_, slot)| slot));
        let slots: Vec<Slot> = committed
            .filter(|slot| !slot.as_ref().is_ok_and(|slot| self.changes.contains_key(slot)))
            .take(limit)
            .collect::<Result<_, _>>()?;
        let entries = slots.iter().zip(self.tables.entries(&slots)?);
        expired.extend(entries.filter_map(|(slot, entry)| Some((*slot, entry?))));
        expired.sort_unstable_by_key(|(slot, entry)| (entry.expiry, *slot));
        expired.truncate(limit);
        for &(slot, entry) in &expired {
            self.delete(slot, entry);
        }
        Ok(expired.len())
    }

    /// Commits all changes since the last flush. When it returns, they are durable and visible to readers.
    ///
    /// # Errors
    /// Errors of the backend. All changes since the last flush are dropped. If the backend has applied some of them
    /// nevertheless, the next operation detects that.
    pub fn flush(&mut self) -> Result<(), StoreError> {
        self.resolve_failed_commit()?;
        if self.changes.is_empty() {
            return Ok(());
        }
        let committed = self.tables.0.commit(&self.to_commit());
        self.by_expiry.clear();
        self.bytes = 0;
        let changes = std::mem::take(&mut self.changes);
        if committed.is_ok() {
            let mut index = self.shared.index_mut();
            for (slot, changed) in &changes {
                index.replace(slot.key, changed.before, changed.entry());
            }
        } else {
            for (slot, changed) in changes {
                self.totals.replace(slot.key, changed.entry(), changed.before);
                self.uncertain.insert(slot, changed.before);
            }
        }
        committed
    }

    /// Checks whether the backend works again after an error: writes a megabyte, and removes it.
    ///
    /// # Errors
    /// Errors of the backend.
    pub fn check(&mut self) -> Result<(), StoreError> {
        // No record has this key, as its kind is invalid.
        let write = |value| {
            let (table, key) = (Table::Bodies, Bytes::from_static(&[u8::MAX; SLOT_BYTES]));
            self.tables.0.commit(&[Change { table, key, value }])
        };
        write(Some(vec![0; CHECK_BYTES].into()))?;
        write(None)?;
        self.resolve_failed_commit()
    }

    /// Returns a reader, which always sees the latest flush.
    #[must_use]
    pub fn reader(&self) -> Reader {
        Reader(Arc::clone(&self.shared))
    }

    /// Number and size of the records, including changes since the last flush.
    #[must_use]
    pub fn usage(&self) -> Usage {
        self.totals.usage()
    }

    /// Records refused and evicted because of the limits, since the store was opened. Includes changes that a failed
    /// flush has dropped.
    #[must_use]
    pub const fn eviction_stats(&self) -> EvictionStats {
        self.eviction_stats
    }

    /// The changes to all tables, record by record.
    fn to_commit(&self) -> Vec<Change> {
        let mut all = Vec::with_capacity(4 * self.changes.len());
        for (slot, changed) in &self.changes {
            let key = slot_to_bytes(slot);
            let (before, after) = (changed.before, changed.entry());
            let expiry = |entry: Entry| (!is_pinned(slot.kind, entry.own)).then_some(entry.expiry);
            let due = |entry: Entry| entry.due;
            let times = [
                (Table::ByExpiry, before.and_then(expiry), after.and_then(expiry)),
                (Table::ByDue, before.map(due), after.map(due)),
            ];
            let mut push = |table, key: &[u8], value| {
                let key = Bytes::copy_from_slice(key);
                all.push(Change { table, key, value });
            };
            for (table, before, after) in times.into_iter().filter(|(_, before, after)| before != after) {
                if let Some(time) = before {
                    push(table, &timed_to_bytes(time, &key), None);
                }
                if let Some(time) = after {
                    push(table, &timed_to_bytes(time, &key), Some(Bytes::new()));
                }
            }
            if before.is_none() && after.is_none() {
                continue;
            }
            push(Table::Entries, &key, after.map(Entry::to_bytes));
            if changed.is_rewritten {
                let body = changed.after.as_ref().map(|(_, raw)| raw.as_bytes().clone());
                push(Table::Bodies, &key, body);
            }
        }
        all
    }

    /// Reads which changes of a failed commit were applied.
    fn resolve_failed_commit(&mut self) -> Result<(), StoreError> {
        if self.uncertain.is_empty() {
            return Ok(());
        }
        let slots: Vec<Slot> = self.uncertain.keys().copied().collect();
        let entries = self.tables.entries(&slots)?;
        let mut index = self.shared.index_mut();
        for ((slot, before), after) in std::mem::take(&mut self.uncertain).into_iter().zip(entries) {
            self.totals.replace(slot.key, before, after);
            index.replace(slot.key, before, after);
        }
        Ok(())
    }

    fn content_of(&mut self, slot: &Slot) -> Result<Option<SlotContent>, StoreError> {
        self.resolve_failed_commit()?;
        match self.changes.get(slot) {
            Some(changed) => Ok(changed.after.as_ref().map(|(entry, raw)| SlotContent {
                raw: Some(raw.clone()),
                entry: *entry,
            })),
            None if !self.shared.may_hold(slot.key) => Ok(None),
            None => self.tables.content_of(slot),
        }
    }

    /// The slots in the range of a scan, with the changes since the last flush; `None` for removed records. The limit
    /// of the scan is the number of slots that the caller is likely to need.
    fn entries(&self, scan: Scan) -> impl Iterator<Item = Result<(Slot, Option<Entry>), StoreError>> {
        let mut committed = self.tables.entries_in(&scan, scan.limit).peekable();
        let mut changes = self.changes.range(scan.first..=scan.last).peekable();
        std::iter::from_fn(move || {
            let change = changes.next_if(|(changed, _)| match committed.peek() {
                Some(item) => item.as_ref().is_ok_and(|(slot, _)| *changed <= slot),
                None => true,
            });
            let Some((slot, changed)) = change else {
                return Some(committed.next()?.map(|(slot, entry)| (slot, Some(entry))));
            };
            // The change replaces the committed entry.
            committed.next_if(|item| item.as_ref().is_ok_and(|(replaced, _)| replaced == slot));
            Some(Ok((*slot, changed.entry())))
        })
    }

    fn check_batch<'a>(
        &self,
        slots: impl IntoIterator<Item = &'a Slot>,
        bytes: usize,
    ) -> Result<(), StoreError> {
        let new = slots.into_iter().filter(|slot| !self.changes.contains_key(slot));
        match self.changes.len() + new.count() > MAX_BATCH_SLOTS || self.bytes + bytes > MAX_BATCH_BYTES {
            true => Err(StoreError::BatchFull),
            false => Ok(()),
        }
    }

    /// Changes a slot whose current entry is `old`, until the next flush.
    fn change(
        &mut self,
        slot: Slot,
        old: Option<Entry>,
        new: Option<(Entry, RawRecord)>,
        is_rewritten: bool,
    ) {
        let changed = self.changes.entry(slot).or_insert(PendingChange {
            before: old,
            after: None,
            is_rewritten,
        });
        changed.is_rewritten |= is_rewritten;
        if let Some((entry, raw)) = std::mem::replace(&mut changed.after, new) {
            self.by_expiry.remove(&(entry.expiry, slot));
            self.bytes -= raw.as_bytes().len();
        }
        if let Some((entry, raw)) = &changed.after {
            self.bytes += raw.as_bytes().len();
            if !is_pinned(slot.kind, entry.own) {
                self.by_expiry.insert((entry.expiry, slot));
            }
        }
        self.totals.replace(slot.key, old, changed.entry());
    }

    fn delete(&mut self, slot: Slot, entry: Entry) {
        self.change(slot, Some(entry), None, true);
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        // Remaining readers must not keep the database open.
        *self.shared.tables.write().unwrap_or_else(PoisonError::into_inner) = None;
    }
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store")
            .field("usage", &self.usage())
            .finish_non_exhaustive()
    }
}

/// Copies a record, which would otherwise keep the whole received frame in memory.
fn copy_of(record: &Record) -> Result<RawRecord, StoreError> {
    let bytes = Bytes::copy_from_slice(record.as_bytes());
    RawRecord::parse(bytes, record.expiry()).map_err(StoreError::backend)
}

#[cfg(test)]
mod tests;
