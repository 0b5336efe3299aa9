//! The write side of a store. It applies the rules for versions, limits and expiry on top of any
//! backend.
//!
//! Each record occupies a *slot* (key, kind and subkey), and is stored as an *entry* (its metadata)
//! and a *body* (its bytes). A record is *leased* if this node republishes it. A write takes four
//! steps, of which `store/writes.rs` has the first two:
//!
//! 1. `put` compares the new record with the stored record and decides which version wins, and for
//!    how long (`store/markers.rs`).
//! 2. `write` builds the new entry, and `admit` (`store/admission.rs`) checks it against the
//!    limits.
//! 3. `change` adds the write to the current batch.
//! 4. `flush` commits the batch to the backend. `store/recovery.rs` handles failed commits.
//!
//! Writes stay in memory until [`Store::flush`] commits them, so that records that arrive together
//! share one commit. Later writes see them immediately.

mod admission;
mod conversion;
mod damage;
mod leases;
mod markers;
mod mend;
mod names;
mod prefetch;
mod recovery;
mod retention;
mod roster;
mod scrub;
mod sweep;
mod totals;
mod writes;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use kad_core::record::{RawRecord, Slot, put_status};
use kad_core::{NodeId, Record, Rules, UnixTime, Verdict};
use parking_lot::RwLock;

pub use self::conversion::SetAside;
use self::damage::Recheck;
pub use self::prefetch::Prefetch;
use self::prefetch::Prefetched;
use self::scrub::Scrub;
pub use self::scrub::{SCRUB_PERIOD, Scrubbed};
use self::totals::Totals;
use crate::backend::SLOT_BYTES;
use crate::format::{self, FORMAT, FORMAT_KEY, MIGRATIONS, migrate};
use crate::identity::check_format;
use crate::layout::{slot_to_bytes, timed_to_bytes};
use crate::meta::{MetaChanges, RowCache};
use crate::names::COMPLETE_KEY;
use crate::ownership::Ownership;
use crate::reader::Shared;
use crate::scan::LAST_SLOT;
use crate::tables::{SlotContent, Tables};
use crate::{
    Backend, Change, DiskBudget, Entry, Limits, MemoryBackend, Reader, Refusals, Scan, StoreError,
    Table, Usage,
};

/// The maximum number of slots that can change between two flushes. A node flushes up to 256 STOREs
/// of 64 records together, and this limit is four times that.
pub const MAX_BATCH_SLOTS: usize = 65_536;

/// The maximum total size of the records waiting for a flush: 64 MiB.
pub const MAX_BATCH_BYTES: usize = 64 << 20;

/// The number of 1 MB values that [`Store::check`] writes. A smaller probe would succeed on a
/// nearly full disk, and the store would fail again after one or two records.
const CHECK_VALUES: u8 = 4;
const CHECK_VALUE_BYTES: usize = 1_000_000;

/// A backend that drops damaged rows makes its next commit conflict. Opening starts again then,
/// and the later attempts find those rows gone.
const OPENING_ATTEMPTS: usize = 3;

/// The records of a node in a [`Backend`].
///
/// One thread writes. It should apply all waiting writes, flush once, and then acknowledge them.
/// Any number of threads read with a [`reader`](Self::reader) meanwhile.
///
/// # Expiry
/// The store has no clock, so call [`set_time`](Self::set_time) before writing. A record that has
/// expired by that time is treated as absent, but reappears if the time goes back. Its bytes count
/// towards the [`Limits`] until [`expire`](Self::expire) deletes them, so call that method
/// regularly.
///
/// Leased records, which this node republishes, never expire locally unless they are tombstones that are not
/// [kept](kad_core::driver::Origin::Keep). A
/// node therefore still has them after being offline for longer than their TTL. Their expiry time
/// applies to the replicas on other nodes, and changes whenever the node republishes them.
pub struct Store {
    tables: Tables,
    shared: Arc<Shared>,
    put_rule: PutRule,
    rules: Option<Rules>,
    /// The ids of the keys with which this node signs.
    authors: Vec<NodeId>,
    limits: Limits,
    /// The sums of all records, including the changes since the last flush.
    totals: Totals,
    disk: DiskBudget,
    refusals: Refusals,
    /// The slots that were changed since the last flush.
    changes: BTreeMap<Slot, PendingChange>,
    /// The rows that were changed since the last flush.
    meta: MetaChanges,
    /// The records in `changes` that expire, by expiry.
    by_expiry: BTreeSet<(UnixTime, Slot)>,
    /// The time before which the index by expiry had no row when it was last read. An LSM engine would
    /// step over all rows that were removed before that time.
    expired_until: UnixTime,
    /// Bytes of the records in `changes`.
    bytes: usize,
    /// The slots of a failed commit, with their previous metadata. The commit may have been applied
    /// despite the error, so the next operation reads these slots back from the backend.
    uncertain: BTreeMap<Slot, Option<Entry>>,
    prefetched: Prefetched,
    rows: RowCache,
    ownership: Ownership,
    /// Whether the database is new, so that its first record has to bring the row with the format.
    lacks_format: bool,
    /// Whether the database has lost commits or rows, or applied a late commit, and the index was
    /// not rebuilt since.
    has_diverged: bool,
    rebuilds: u64,
    scrub: Scrub,
    recheck: Recheck,
    has_shared_set: bool,
    meta_updates: u64,
}

/// A replacement for [`put_status`], for tests with nodes that break the rules. It receives the
/// stored record, the new one and the expected version.
#[doc(hidden)]
pub type PutRule = Arc<dyn Fn(Option<&RawRecord>, &Record, Option<u64>) -> Verdict + Send + Sync>;

/// A slot that was changed since the last flush.
#[derive(Debug)]
struct PendingChange {
    /// The metadata as of the last flush.
    before: Option<Entry>,
    /// The current metadata; `None` if the record was removed.
    after: Option<Entry>,
    /// The bytes to write; `None` if the record was removed, or if only its metadata has changed.
    body: Option<Bytes>,
}

impl Store {
    /// Opens the store in a backend. Reads the metadata of all records, but no record. A damaged
    /// entry is rebuilt from its record. A store of an earlier release is migrated, and an
    /// interrupted migration continues.
    ///
    /// Opening writes nothing else, but the first commit [fences](StoreError::Fenced) any other
    /// store on the same database; [`claim`](Self::claim) respects a running store.
    ///
    /// # Errors
    /// [`StoreError::ObsoleteFormat`], [`StoreError::NewerFormat`],
    /// [`StoreError::IncompleteCopy`], and errors of the backend.
    pub fn open(backend: impl Backend, limits: Limits) -> Result<Self, StoreError> {
        let backend = Arc::new(backend);
        let ownership = Ownership::unclaimed(backend.clone())?;
        Self::with_ownership(backend, ownership, limits)
    }

    fn with_ownership(
        backend: Arc<dyn Backend>,
        ownership: Ownership,
        limits: Limits,
    ) -> Result<Self, StoreError> {
        check_format(&*backend)?;
        let lacks_format = format::is_new(&*backend)?;

        let tables = Tables::new(backend);
        let scrub = Scrub::load(&tables)?;
        let shared = Shared {
            tables: RwLock::new(Some(tables.clone())),
            index: RwLock::default(),
            overflows: RwLock::default(),
            unnamed: RwLock::default(),
            is_full: AtomicBool::new(false),
            max_subkeys: limits.max_subkeys,
        };
        let mut store = Self {
            tables,
            shared: Arc::new(shared),
            put_rule: Arc::new(put_status),
            rules: None,
            authors: Vec::new(),
            limits,
            totals: Totals::default(),
            disk: DiskBudget::UNLIMITED,
            refusals: Refusals::default(),
            changes: BTreeMap::new(),
            meta: MetaChanges::new(),
            by_expiry: BTreeSet::new(),
            expired_until: UnixTime::default(),
            bytes: 0,
            uncertain: BTreeMap::new(),
            prefetched: Prefetched::default(),
            rows: RowCache::default(),
            ownership,
            lacks_format,
            has_diverged: false,
            rebuilds: 0,
            scrub,
            recheck: Recheck::default(),
            has_shared_set: false,
            meta_updates: 0,
        };

        let mut loaded = store.migrate_and_load();
        for _ in 1..OPENING_ATTEMPTS {
            if matches!(loaded, Err(StoreError::Conflict)) {
                store.ownership.resolve()?;
                loaded = store.migrate_and_load();
            }
        }
        loaded?;

        store.publish_fullness();
        Ok(store)
    }

    fn migrate_and_load(&mut self) -> Result<(), StoreError> {
        if !self.lacks_format {
            migrate(&*self.tables.backend, &mut self.ownership, MIGRATIONS)?;
        }
        self.load()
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

    /// Sets the time that writes and [`usage`](Self::usage) use to decide what has expired. Readers
    /// have [their own time](Reader::set_time).
    pub fn set_time(&mut self, now: UnixTime) {
        self.totals.set_time(now);
    }

    /// Sets the rules by which the store recognises a [postdated](Rules::is_postdated) record.
    /// Without them, such a record blocks its slot until it expires.
    pub fn set_rules(&mut self, rules: Rules) {
        self.rules = Some(rules);
    }

    /// Sets the ids of the keys with which this node signs. The lease of a key-value pair passes to a later
    /// version with one of these authors, which a store from a backup has missed.
    pub fn set_authors(&mut self, authors: impl IntoIterator<Item = NodeId>) {
        self.authors = authors.into_iter().collect();
    }

    /// Sets by how much the store may still grow on its disk. Each admitted record reduces the
    /// budget.
    pub fn set_disk_budget(&mut self, budget: DiskBudget) {
        self.disk = budget;
        self.publish_fullness();
    }

    /// Removes a record; returns false if there was none. Leaves no tombstone, so older versions
    /// can be stored again.
    ///
    /// # Errors
    /// As for [`put`](Self::put).
    pub fn remove(&mut self, slot: &Slot) -> Result<bool, StoreError> {
        let Some(old) = self.entry_of(slot)? else {
            return Ok(false);
        };
        self.check_batch([slot], 0)?;
        self.delete(*slot, old);
        Ok(true)
    }

    /// Removes the record in a slot if it still has this [mark](Entry::mark) and is neither leased
    /// nor retained. Returns whether it was removed.
    ///
    /// # Errors
    /// As for [`put`](Self::put).
    pub fn remove_unleased(&mut self, slot: &Slot, mark: u128) -> Result<bool, StoreError> {
        match self.entry_of(slot)? {
            Some(entry)
                if entry.mark == mark && entry.lease_ttl.is_none() && !entry.is_retained =>
            {
                self.remove(slot)
            }
            _ => Ok(false),
        }
    }

    /// Removes up to `limit` expired records, earliest expiry first, and returns how many it
    /// removed. Leased and [protected](Self::protect) records stay. The cost depends only on the
    /// number of removed records.
    ///
    /// # Errors
    /// As for [`put`](Self::put).
    pub fn expire(&mut self, now: UnixTime, limit: usize) -> Result<usize, StoreError> {
        self.recover()?;
        let limit = match MAX_BATCH_SLOTS - self.changes.len() {
            0 if limit > 0 => return Err(StoreError::BatchFull),
            left => limit.min(left),
        };

        // Collect up to `limit` candidates each from the current batch and from the backend. The
        // backend's index is out of date for slots in the batch, so those rows are skipped.
        let mut expired = Vec::new();
        for (_, slot) in self.by_expiry.range(..=(now, LAST_SLOT)).take(limit) {
            let entry = self.changes.get(slot).and_then(|changed| changed.after);
            expired.extend(entry.map(|entry| (*slot, entry)));
        }

        let first = self
            .expired_until
            .min(self.first_expiry().unwrap_or(now))
            .min(now);
        let committed = self.tables.by_time(Table::ByExpiry, first, now, limit);
        let committed: Vec<(UnixTime, Slot)> = committed
            .filter(|item| {
                !item
                    .as_ref()
                    .is_ok_and(|(_, slot)| self.changes.contains_key(slot))
            })
            .take(limit)
            .collect::<Result<_, _>>()?;

        self.expired_until = committed.first().map_or(now, |(time, _)| *time);

        let slots: Vec<Slot> = committed.iter().map(|(_, slot)| *slot).collect();
        let mut orphans = Vec::new();
        for ((time, slot), entry) in committed.into_iter().zip(self.tables.entries(&slots)?) {
            match entry {
                Some(entry) if entry.expiry == time && entry.is_deletable() => {
                    expired.push((slot, entry));
                }
                // The row of the index is damaged, as it matches no entry.
                _ => orphans.push(unindex(Table::ByExpiry, time, &slot)),
            }
        }
        if !orphans.is_empty() {
            self.commit(&orphans)?;
        }

        expired.sort_unstable_by_key(|(slot, entry)| (entry.expiry, *slot));
        expired.truncate(limit);
        for &(slot, entry) in &expired {
            self.delete(slot, entry);
        }
        Ok(expired.len())
    }

    /// Commits all changes since the last flush. When it returns, they are durable and visible to
    /// readers.
    ///
    /// # Errors
    /// [`StoreError::Fenced`], [`StoreError::Conflict`], and errors of the backend. All changes
    /// since the last flush are dropped. If the backend has applied them nevertheless, a later
    /// operation detects that.
    pub fn flush(&mut self) -> Result<(), StoreError> {
        self.recover().inspect_err(|_| self.roll_back())?;
        let records_format = self.lacks_format && !self.changes.is_empty();
        if records_format {
            self.meta
                .insert(FORMAT_KEY.into(), Some(FORMAT.to_string().into()));
            self.meta.insert(COMPLETE_KEY.into(), Some(Bytes::new()));
        }
        let committed = if self.has_changes() {
            self.to_commit().and_then(|changes| self.commit(&changes))
        } else {
            Ok(())
        };

        // The totals already include the batch, but the readers' index does not. On success, update
        // the index. On failure, revert the totals and leave it to `recover` to find out whether
        // the backend applied the commit anyway.
        let changes = self.take_batch();
        if committed.is_ok() {
            self.lacks_format &= !records_format;
            let mut index = self.shared.index_mut();
            for (slot, changed) in &changes {
                index.replace(slot, changed.before, changed.after);
            }
        } else {
            for (slot, changed) in changes {
                self.totals.replace(changed.after, changed.before);
                self.uncertain.insert(slot, changed.before);
            }
        }

        self.publish_fullness();
        committed
    }

    /// Checks whether the backend works again after an error: writes 4 MB, and removes them.
    ///
    /// # Errors
    /// Errors of the backend.
    pub fn check(&mut self) -> Result<(), StoreError> {
        for value in [Some(Bytes::from(vec![0; CHECK_VALUE_BYTES])), None] {
            // No record has these keys, as their kind is invalid.
            let change = |number| Change {
                table: Table::Bodies,
                key: vec![u8::MAX - number; SLOT_BYTES].into(),
                value: value.clone(),
            };
            self.commit(&Vec::from_iter((0..CHECK_VALUES).map(change)))?;
        }
        Ok(())
    }

    /// The earliest expiry of a record that is not deleted yet, which may be in the past.
    #[must_use]
    pub fn first_expiry(&self) -> Option<UnixTime> {
        self.totals.first_expiry()
    }

    /// The next time at which the [`usage`](Self::usage) changes because a record expires.
    #[must_use]
    pub fn next_expiry(&self) -> Option<UnixTime> {
        self.totals.next_expiry()
    }

    /// The earliest time at which a leased record is due to be republished, which may be in the
    /// past.
    #[must_use]
    pub fn first_due(&self) -> Option<UnixTime> {
        self.totals.first_due()
    }

    /// Whether the backend [may have work](Backend::needs_maintenance) for
    /// [`maintain`](Self::maintain).
    #[must_use]
    pub fn needs_maintenance(&self) -> bool {
        self.tables.backend.needs_maintenance()
    }

    /// Lets the backend do its [background work](Backend::maintain). Call it about once a second
    /// while the backend [needs it](Self::needs_maintenance).
    ///
    /// # Errors
    /// Errors of the backend.
    pub fn maintain(&mut self) -> Result<(), StoreError> {
        self.tables.backend.maintain()
    }

    /// The bytes that the backend takes on a disk of this machine.
    #[must_use]
    pub fn disk_bytes(&self) -> u64 {
        self.tables.backend.disk_bytes()
    }

    /// Returns a reader, which always sees the latest flush.
    #[must_use]
    pub fn reader(&self) -> Reader {
        Reader(Arc::clone(&self.shared))
    }

    /// Number and size of the unexpired records, including changes since the last flush.
    #[must_use]
    pub fn usage(&self) -> Usage {
        self.totals.usage()
    }

    /// The counted bytes of all records, including expired records that wait for their deletion.
    #[must_use]
    pub const fn stored_bytes(&self) -> u64 {
        self.totals.quotas().total()
    }

    /// Whether a slot has a record, counting expired records and unflushed changes.
    ///
    /// # Errors
    /// Errors of the backend.
    pub fn contains(&mut self, slot: &Slot) -> Result<bool, StoreError> {
        Ok(self.entry_of(slot)?.is_some())
    }

    /// The limits of the store.
    #[must_use]
    pub const fn limits(&self) -> Limits {
        self.limits
    }

    /// Changes [`Limits::has_quotas`] for the records that arrive from now on.
    pub const fn set_quotas(&mut self, has_quotas: bool) {
        self.limits.has_quotas = has_quotas;
    }

    /// Records refused because of the limits, since the store was opened.
    #[must_use]
    pub const fn refusals(&self) -> Refusals {
        self.refusals
    }

    /// Translates the current batch into changes to the backend's tables.
    fn to_commit(&self) -> Result<Vec<Change>, StoreError> {
        let mut all = self.changes_of_names()?;
        all.reserve(4 * self.changes.len());
        for (slot, changed) in &self.changes {
            let key = slot_to_bytes(slot);
            let before = changed.before;
            let after = changed.after;

            // Update the two time indexes. The time is part of a row's key, so changing it means
            // deleting one row and inserting another.
            let rows_of = |entry: Option<Entry>| {
                let rows = entry.into_iter().flat_map(Entry::indexed_times);
                rows.filter_map(|(table, time)| Some((table, time?)))
            };
            let mut push = |table, key: &[u8], value| {
                let key = Bytes::copy_from_slice(key);
                all.push(Change { table, key, value });
            };
            for (table, time) in rows_of(before).filter(|row| !rows_of(after).any(|it| it == *row))
            {
                push(table, &timed_to_bytes(time, &key), None);
            }
            for (table, time) in rows_of(after).filter(|row| !rows_of(before).any(|it| it == *row))
            {
                push(table, &timed_to_bytes(time, &key), Some(Bytes::new()));
            }

            // A record that was added and removed within this batch never reaches the backend.
            if before.is_none() && after.is_none() {
                continue;
            }
            push(
                Table::Entries,
                &key,
                after.map(|entry| entry.to_bytes(&key)),
            );
            // Leave the body alone if only the metadata has changed.
            if after.is_none() || changed.body.is_some() {
                push(Table::Bodies, &key, changed.body.clone());
            }
        }

        let row = |(key, value)| Change {
            table: Table::Meta,
            key,
            value,
        };
        all.extend(self.meta.clone().into_iter().map(row));
        Ok(all)
    }

    fn has_changes(&self) -> bool {
        !self.changes.is_empty() || !self.meta.is_empty()
    }

    /// Begins a new batch, and returns the changed slots of the old batch.
    fn take_batch(&mut self) -> BTreeMap<Slot, PendingChange> {
        self.meta.clear();
        self.by_expiry.clear();
        self.bytes = 0;
        self.prefetched = Prefetched::default();
        std::mem::take(&mut self.changes)
    }

    /// The metadata of a record, with the changes since the last flush.
    fn entry_of(&mut self, slot: &Slot) -> Result<Option<Entry>, StoreError> {
        self.recover()?;
        match self.changes.get(slot) {
            Some(changed) => Ok(changed.after),
            None if !self.shared.may_hold(slot.key) => Ok(None),
            None if let Some(entry) = self.prefetched.entries.get(slot) => Ok(*entry),
            None => self.tables.entry(slot),
        }
    }

    /// A record with its metadata, with the changes since the last flush.
    fn content_of(&mut self, slot: &Slot) -> Result<Option<SlotContent>, StoreError> {
        let Some(entry) = self.entry_of(slot)? else {
            return Ok(None);
        };

        let raw = match self
            .changes
            .get(slot)
            .and_then(|changed| changed.body.clone())
        {
            Some(body) => entry.parse_unchecked(body),
            // A republication may have changed the expiry since the prefetch.
            None if let Some(raw) = self.prefetched.records.get(slot) => {
                raw.as_ref().map(|raw| raw.with_expiry(entry.expiry))
            }
            None => self.tables.record(slot, &entry)?,
        };
        Ok(Some(SlotContent { raw, entry }))
    }

    /// Iterates over the slots in the range of `scan`, merging committed entries with unflushed
    /// changes. A record removed since the last flush has the entry `None`. The scan's limit is
    /// only a hint of how many slots the caller will need.
    fn entries(
        &self,
        scan: Scan,
    ) -> impl Iterator<Item = Result<(Slot, Option<Entry>), StoreError>> {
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
            Some(Ok((*slot, changed.after)))
        })
    }

    fn check_batch<'a>(
        &self,
        slots: impl IntoIterator<Item = &'a Slot>,
        bytes: usize,
    ) -> Result<(), StoreError> {
        let new = slots
            .into_iter()
            .filter(|slot| !self.changes.contains_key(slot));
        if self.changes.len() + new.count() > MAX_BATCH_SLOTS
            || self.bytes + bytes > MAX_BATCH_BYTES
        {
            Err(StoreError::BatchFull)
        } else {
            Ok(())
        }
    }

    /// Adds a change to the current batch and updates the totals. `old` must be the slot's current
    /// entry. A `new` entry without a `body` keeps the record's existing bytes.
    fn change(&mut self, slot: Slot, old: Option<Entry>, new: Option<Entry>, body: Option<Bytes>) {
        let changed = self.changes.entry(slot).or_insert(PendingChange {
            before: old,
            after: None,
            body: None,
        });

        if let Some(entry) = std::mem::replace(&mut changed.after, new) {
            self.by_expiry.remove(&(entry.expiry, slot));
        }
        if let Some(entry) = new.filter(Entry::is_deletable) {
            self.by_expiry.insert((entry.expiry, slot));
        }

        if new.is_none() || body.is_some() {
            self.bytes -= changed.body.as_ref().map_or(0, Bytes::len);
            self.bytes += body.as_ref().map_or(0, Bytes::len);
            changed.body = body;
        }

        self.totals.replace(old, new);
    }

    fn delete(&mut self, slot: Slot, entry: Entry) {
        self.change(slot, Some(entry), None, None);
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        // Remaining readers must not keep the database open.
        *self.shared.tables.write() = None;
    }
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store")
            .field("usage", &self.usage())
            .finish_non_exhaustive()
    }
}

/// The change that removes a slot from an index by time.
fn unindex(table: Table, time: UnixTime, slot: &Slot) -> Change {
    let key = Bytes::copy_from_slice(&timed_to_bytes(time, &slot_to_bytes(slot)));
    Change {
        table,
        key,
        value: None,
    }
}

#[cfg(test)]
mod tests;
