//! The writer of a store, which applies the rules for versions, limits and expiry above any
//! backend.
//!
//! Writes stay in memory until [`Store::flush`] commits them, so that records that arrive together
//! share one commit. Later writes see them immediately.

mod admission;
mod leases;
mod prefetch;
mod recovery;
mod retention;
mod scrub;
mod totals;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use kad_core::driver::Origin;
use kad_core::limits::Source;
use kad_core::record::{
    Content, REDATED_VERSION, RawRecord, Slot, corrects_date, put_status, version_order,
};
use kad_core::{Duration, Key, Kind, Record, RecordError, Rules, UnixTime, Verdict};
use parking_lot::RwLock;

use self::admission::Full;
pub use self::prefetch::Prefetch;
use self::prefetch::Prefetched;
use self::scrub::Scrub;
pub use self::scrub::{SCRUB_PERIOD, Scrubbed};
use self::totals::Totals;
use crate::backend::SLOT_BYTES;
use crate::format::{MIGRATIONS, migrate};
use crate::identity::check_format;
use crate::layout::{slot_to_bytes, timed_to_bytes};
use crate::meta::{MetaChanges, RowCache};
use crate::ownership::Ownership;
use crate::reader::Shared;
use crate::scan::LAST_SLOT;
use crate::tables::{SlotContent, Tables};
use crate::{
    Backend, Change, DiskBudget, Entry, Limits, MemoryBackend, Put, Reader, Refusals, Scan,
    StoreError, Table, Usage,
};

/// The most slots that may change between two flushes: four times the 256 STOREs of 64 records that
/// a node flushes together.
pub const MAX_BATCH_SLOTS: usize = 65_536;

/// The most bytes of records that may wait for a flush: 64 MiB.
pub const MAX_BATCH_BYTES: usize = 64 << 20;

/// [`Store::check`] writes four values of a megabyte, so that a store does not recover and fail
/// again on a disk with space for one or two records.
const CHECK_VALUES: u8 = 4;
const CHECK_VALUE_BYTES: usize = 1_000_000;

/// The records of a node in a [`Backend`].
///
/// One thread writes. It should apply all waiting writes, flush once, and then acknowledge them.
/// Any number of threads read with a [`reader`](Self::reader) meanwhile.
///
/// # Expiry
/// The store has no clock: call [`set_time`](Self::set_time) before writes. A record that has
/// expired at that time is absent for every decision, and returns if the time goes back.
/// Its bytes count towards the [`Limits`] until [`expire`](Self::expire) deletes them; call that
/// regularly.
///
/// Leased records never expire, except for tombstones, so that a node still has them after it was
/// off for longer than their TTL. Their expiry is that of the replicas on other nodes, and
/// changes whenever the node republishes them.
pub struct Store {
    tables: Tables,
    shared: Arc<Shared>,
    put_rule: PutRule,
    rules: Option<Rules>,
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
    /// Bytes of the records in `changes`.
    bytes: usize,
    /// Slots of a failed commit with their previous metadata. The next operation reads from the
    /// backend whether they have changed.
    uncertain: BTreeMap<Slot, Option<Entry>>,
    prefetched: Prefetched,
    rows: RowCache,
    ownership: Ownership,
    /// Whether the database has lost commits or applied a late commit, and the index was not
    /// rebuilt since.
    has_diverged: bool,
    rebuilds: u64,
    scrub: Scrub,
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

/// The record that a write leaves in a slot.
#[derive(Debug, Clone, Copy)]
enum Version<'a> {
    /// A record whose bytes have to be written.
    New(&'a RawRecord),
    /// The stored record with this expiry. The expiry of an immutable value is not a part of its
    /// bytes.
    Stored(Entry, UnixTime),
}

/// A write to one slot.
#[derive(Debug)]
struct SlotWrite<'a> {
    slot: Slot,
    /// The current entry of the slot.
    before: Option<Entry>,
    version: Version<'a>,
    origin: Origin,
    /// The time until which the writer wants the record to last.
    requested: UnixTime,
    /// Whether the write ends a lease of the slot.
    ends_lease: bool,
}

impl SlotWrite<'_> {
    /// A new expiry for a stored immutable value.
    const fn extension(slot: Slot, stored: Entry, origin: Origin, expiry: UnixTime) -> Self {
        Self {
            slot,
            before: Some(stored),
            version: Version::Stored(stored, expiry),
            origin,
            requested: expiry,
            ends_lease: false,
        }
    }
}

impl Store {
    /// Opens the store in a backend. Reads the metadata of all records, but no record. A damaged
    /// entry counts as absent. A store of an earlier release is migrated, and an interrupted
    /// migration continues.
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
        mut ownership: Ownership,
        limits: Limits,
    ) -> Result<Self, StoreError> {
        check_format(&*backend)?;
        migrate(&*backend, &mut ownership, MIGRATIONS)?;
        let tables = Tables(backend);
        let scrub = Scrub::load(&tables)?;
        let shared = Shared {
            tables: RwLock::new(Some(tables.clone())),
            index: RwLock::default(),
            overflows: RwLock::default(),
            max_subkeys: limits.max_subkeys,
        };
        let mut store = Self {
            tables,
            shared: Arc::new(shared),
            put_rule: Arc::new(put_status),
            rules: None,
            limits,
            totals: Totals::default(),
            disk: DiskBudget::UNLIMITED,
            refusals: Refusals::default(),
            changes: BTreeMap::new(),
            meta: MetaChanges::new(),
            by_expiry: BTreeSet::new(),
            bytes: 0,
            uncertain: BTreeMap::new(),
            prefetched: Prefetched::default(),
            rows: RowCache::default(),
            ownership,
            has_diverged: false,
            rebuilds: 0,
            scrub,
            has_shared_set: false,
            meta_updates: 0,
        };
        store.load()?;
        Ok(store)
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

    /// Sets the time by which writes and [`usage`](Self::usage) decide what has expired. Readers have [their own](Reader::set_time).
    pub fn set_time(&mut self, now: UnixTime) {
        self.totals.set_time(now);
    }

    /// Sets the rules by which the store recognises a [postdated](Rules::is_postdated) record.
    /// Without them, such a record blocks its slot until it expires.
    pub fn set_rules(&mut self, rules: Rules) {
        self.rules = Some(rules);
    }

    /// Sets by how much the store may still grow on its disk. Each admitted record reduces the
    /// budget.
    pub const fn set_disk_budget(&mut self, budget: DiskBudget) {
        self.disk = budget;
    }

    /// Stores a record if [`put_status`] and the [`Limits`] allow it. Later puts see it
    /// immediately, readers after the next flush.
    ///
    /// A `Stored` record counts for the subnet that sent it, unless the slot is leased. An
    /// `Unchanged` record stays as it is, but [`Origin::Lease`] leases it, and both that and
    /// [`Origin::Republished`] set its due time. The lease of a key-value pair ends when another
    /// version is stored without a lease.
    ///
    /// # When a limit is reached
    /// The verdict is `Full` or `KeyFull`, and the slot does not change. No unexpired record is deleted for a
    /// new record, except that a withdrawal gives way to an announcement at a full key.
    ///
    /// | record | needs |
    /// |---|---|
    /// | new, or larger than the stored version | free space outside of the [reserve](Limits::reserve), disk space, a [quota](kad_core::limits::Quotas::admits) |
    /// | new, signed, and at most 2 KiB | the same, but it may use the reserve |
    /// | a later expiry, or a version that is not larger | a [quota for republications](kad_core::limits::Quotas::admits_republication) |
    /// | a tombstone for a stored record | nothing; it counts for the subnet of that record, not for its sender |
    /// | an entry of the [shared set](Self::with_shared_set) | nothing |
    ///
    /// Quotas apply only with [`Limits::has_quotas`], and not to this node.
    ///
    /// # Errors
    /// [`StoreError::BatchFull`] requires a flush first; other errors come from the backend. The
    /// slot does not change.
    pub fn put(&mut self, put: Put<'_>) -> Result<Verdict, StoreError> {
        if put.record.content() == Content::SHARED && !self.has_shared_set {
            return Ok(Verdict::Refused(RecordError::Denied));
        }
        let slot = put.record.slot();
        let now = self.totals.now();
        let expiry = put.record.expiry();
        if let (Kind::Immutable, Origin::Republished { due }) = (slot.kind, put.origin) {
            return self.reschedule(slot.key, expiry, due);
        }
        // The stored bytes are read and checked, so that a put replaces a damaged record.
        let stored = self.content_of(&slot)?;
        let old = stored.as_ref().filter(|old| !old.entry.has_expired(now));
        if matches!(put.origin, Origin::Republished { .. })
            && old.is_none_or(|old| old.entry.lease_ttl.is_none())
        {
            return Ok(Verdict::Unchanged);
        }
        // A leased version stops older versions of peers even after its expiry. The application
        // cannot read it any more, so it must not stop the application.
        let is_local = matches!(
            put.origin,
            Origin::Lease { .. } | Origin::Peer(Source::UNKNOWN) | Origin::ReadRepair(_)
        );
        let is_hidden =
            |raw: &&RawRecord| is_local && slot.kind != Kind::Immutable && raw.expiry() <= now;
        let old_raw = old
            .and_then(|old| old.raw.as_ref())
            .filter(|raw| !is_hidden(raw));
        let verdict = self.judge(old_raw, put);
        let is_same = |stored: &&SlotContent| {
            let bytes = stored.raw.as_ref().map(RawRecord::as_bytes);
            bytes == Some(put.record.as_bytes())
        };
        let version = match (verdict, old.filter(|_| old_raw.is_some()), put.origin) {
            (Verdict::Stored, ..) => match stored.as_ref().filter(is_same) {
                Some(same) => Version::Stored(same.entry, expiry),
                None => Version::New(put.record.as_raw()),
            },
            (Verdict::Unchanged, Some(old), Origin::Lease { .. } | Origin::Republished { .. }) => {
                Version::Stored(old.entry, old.entry.expiry)
            }
            (Verdict::Unchanged, Some(_), Origin::Peer(_) | Origin::ReadRepair(_)) => {
                return self.hold(slot).map(|()| verdict);
            }
            _ => return Ok(verdict),
        };
        let old_version = old.and_then(|old| old.raw.as_ref());
        let is_overwritten = slot.kind == Kind::KeyValue
            && matches!(put.origin, Origin::Peer(_) | Origin::ReadRepair(_))
            && old_version.is_some_and(|old| ends_lease(old, put.record));
        let is_read_repair =
            is_local && old_version.and_then(RawRecord::author) != put.record.author();
        let replaces_version = old.is_some() && matches!(slot.kind, Kind::Signed | Kind::KeyValue);
        let change = SlotWrite {
            slot,
            before: stored.map(|stored| stored.entry),
            version,
            origin: put.origin,
            requested: put.record.end(),
            ends_lease: is_overwritten,
        };
        let refusal = self.write(change)?;

        // A peer cannot end a lease with a version that this store refuses. But if this node has
        // read that version at the holders, its lease would revive the old value later.
        if refusal.is_some() && is_overwritten && is_read_repair {
            self.stop_republishing(&slot, true)?;
        }

        // Readers must not rely on a list that lacks a subkey, or on a version that was replaced.
        let adds_subkey = slot.kind.has_subkeys() && !put.record.is_tombstone();
        if refusal.is_some() && (adds_subkey || replaces_version) {
            self.shared
                .overflows
                .write()
                .insert(slot.key, slot.kind, expiry);
        } else if replaces_version && verdict == Verdict::Stored {
            self.shared.overflows.write().remove(slot.key, slot.kind);
        }
        Ok(refusal.unwrap_or(verdict))
    }

    /// Records that a leased immutable value was republished with this expiry, like a
    /// [`put`](Self::put) with [`Origin::Republished`]. The bytes of the value are neither read nor
    /// written.
    ///
    /// # Errors
    /// As for [`put`](Self::put).
    pub fn reschedule(
        &mut self,
        key: Key,
        expiry: UnixTime,
        due: UnixTime,
    ) -> Result<Verdict, StoreError> {
        let slot = Slot::new(key, Kind::Immutable);
        let origin = Origin::Republished { due };
        let Some(old) = self.entry_of(&slot)?.filter(|old| old.lease_ttl.is_some()) else {
            return Ok(Verdict::Unchanged);
        };
        let change = SlotWrite {
            version: Version::Stored(old, old.expiry.max(expiry)),
            ..SlotWrite::extension(slot, old, origin, expiry)
        };
        if let Some(refusal) = self.write(change)? {
            Ok(refusal)
        } else if expiry > old.expiry {
            Ok(Verdict::Stored)
        } else {
            Ok(Verdict::Unchanged)
        }
    }

    /// Extends the TTL of an immutable value, like a [`put`](Self::put) of the value with this
    /// expiry. The verdict is `Wanted` if the value is absent or expired, but `Full` if a large
    /// value would not fit then: a full node should fetch nothing. The bytes of the value are
    /// neither read nor written, so a republication does not detect damage.
    ///
    /// # Errors
    /// As for [`put`](Self::put).
    pub fn extend_ttl(
        &mut self,
        key: Key,
        expiry: UnixTime,
        source: Source,
    ) -> Result<Verdict, StoreError> {
        let slot = Slot::new(key, Kind::Immutable);
        let now = self.totals.now();
        let Some(old) = self.entry_of(&slot)?.filter(|old| !old.has_expired(now)) else {
            let admitted = self
                .admit_large_value(source)
                .inspect_err(|full| self.count_refusal(*full));
            return Ok(admitted.map_or(Verdict::Full, |()| Verdict::Wanted));
        };
        // This node republishes only what it has put before, so its own republication promises
        // nothing new.
        let is_local_lease = source.is_unknown() && !old.is_held;
        if is_local_lease {
            return self.reschedule(key, expiry, old.due);
        }
        if old.expiry >= expiry {
            self.hold(slot)?;
            return Ok(Verdict::Unchanged);
        }
        let refusal = self.write(SlotWrite::extension(
            slot,
            old,
            Origin::Peer(source),
            expiry,
        ))?;
        Ok(refusal.unwrap_or(Verdict::Stored))
    }

    /// Writes a version to a slot. Returns the verdict if a limit prevents that.
    fn write(&mut self, write: SlotWrite<'_>) -> Result<Option<Verdict>, StoreError> {
        let SlotWrite {
            slot,
            before,
            version,
            origin,
            requested,
            ends_lease,
        } = write;
        let now = self.totals.now();
        let old = before.filter(|old| !old.has_expired(now));
        let lease = old
            .filter(|_| !ends_lease)
            .and_then(|old| old.lease_ttl.map(|ttl| (ttl, old)));
        let ttl = Duration::from_secs(requested.secs_since(now).min(u32::MAX.into()));
        let (lease_ttl, due, source) = match (origin, lease) {
            (Origin::Lease { due } | Origin::Republished { due }, _) => {
                let longest = lease.map_or(ttl, |(leased, _)| leased.max(ttl));
                (Some(longest), due, Source::UNKNOWN)
            }
            // A peer never delays the republishing of a lease, and a version that expires sooner
            // advances it.
            (Origin::Peer(_) | Origin::ReadRepair(_), Some((leased, old)))
                if requested < old.expiry =>
            {
                (Some(leased), old.due.min(now + ttl / 2), Source::UNKNOWN)
            }
            (Origin::Peer(_) | Origin::ReadRepair(_), Some((leased, old))) => {
                (Some(leased), old.due, Source::UNKNOWN)
            }
            (Origin::Peer(source) | Origin::ReadRepair(source), None) => {
                (None, UnixTime::default(), source)
            }
        };
        let is_held = matches!(origin, Origin::Peer(_) | Origin::ReadRepair(_))
            || old.is_some_and(|old| old.is_held);
        let is_protected = lease_ttl.is_none() && before.is_some_and(|before| before.is_protected);
        let (mut entry, body) = match version {
            Version::New(raw) => {
                let entry = Entry {
                    expiry: raw.expiry(),
                    due,
                    lease_ttl,
                    is_held,
                    is_retained: raw.content() == Content::SHARED
                        || old.is_some_and(|old| old.is_retained),
                    is_protected,
                    is_unlisted: false,
                    is_tombstone: raw.is_tombstone(),
                    is_index: raw.content() == Content::Index,
                    replicas: raw.replicas(),
                    length: raw.as_bytes().len() as u64,
                    mark: raw.mark(),
                    source,
                };
                (entry, Some(raw.as_bytes().clone()))
            }
            Version::Stored(stored, expiry) => (
                Entry {
                    expiry,
                    due,
                    lease_ttl,
                    is_held,
                    is_protected,
                    is_unlisted: false,
                    source,
                    ..stored
                },
                None,
            ),
        };
        if body.is_none() && before == Some(entry) {
            return Ok(None);
        }

        // A deletion passes no check of its sender's quota, so it must not move the record there.
        if let Some(old) = old
            && entry.deletes(&old)
            && lease_ttl.is_none()
        {
            entry.source = old.source;
        }

        let obsolete = match self.admit(&slot, before, &entry)? {
            Ok(obsolete) => obsolete,
            Err(full) => {
                self.count_refusal(full);
                return Ok(Some(full.verdict()));
            }
        };
        let length = body.as_ref().map_or(0, Bytes::len);
        self.check_batch(obsolete.iter().map(|(slot, _)| slot).chain([&slot]), length)?;
        for (slot, entry) in obsolete {
            self.delete(slot, entry);
        }
        let growth = entry
            .counted_bytes()
            .saturating_sub(before.map_or(0, |old| old.counted_bytes()));
        self.disk.data = self.disk.data.saturating_sub(growth);
        self.disk.small_signed = self.disk.small_signed.saturating_sub(growth);
        self.change(slot, before, Some(entry), body);
        Ok(None)
    }

    const fn count_refusal(&mut self, full: Full) {
        match full {
            Full::Store => self.refusals.full_store += 1,
            Full::Disk => self.refusals.full_disk += 1,
            Full::Quota => self.refusals.full_source += 1,
            Full::Key => self.refusals.full_key += 1,
        }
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

    /// Applies the put rule, with its exception for a postdated record.
    fn judge(&self, old: Option<&RawRecord>, put: Put<'_>) -> Verdict {
        let verdict = (self.put_rule)(old, put.record, put.expected);
        let (Some(old), Some(rules)) = (old, &self.rules) else {
            return verdict;
        };

        // If this clock is behind, the new version would expire before the version that it replaces.
        let may_be_behind = || {
            put.latest_clock != UnixTime::NEVER
                && rules.is_postdated(old, self.totals.now())
                && !rules.is_postdated(old, put.latest_clock)
        };
        if verdict == Verdict::Stored && put.record.expiry() < old.expiry() && may_be_behind() {
            return Verdict::Refused(RecordError::Expired);
        }
        if verdict == Verdict::Stored
            || !corrects_date(old, put.record, rules, self.totals.now(), put.latest_clock)
        {
            return verdict;
        }

        // The postdated pair may hide a permanent version.
        let expiry = old.expiry();
        if expiry == UnixTime::NEVER && put.record.expiry() < expiry && put.expected.is_some() {
            return Verdict::Outlived { expiry };
        }
        Verdict::Stored
    }

    /// Removes a record unless it is leased or retained, or another version than the version with
    /// this [mark](Entry::mark) has replaced it. Returns whether it was removed.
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

    /// Removes a record if it is damaged, that is if [`Reader::get`] fails with
    /// [`StoreError::Corrupt`]; returns whether it was. The next comparison with other nodes then
    /// restores it.
    ///
    /// # Errors
    /// As for [`put`](Self::put).
    pub fn remove_damaged(&mut self, slot: &Slot) -> Result<bool, StoreError> {
        match self.content_of(slot)? {
            Some(SlotContent { raw: None, .. }) => self.remove(slot),
            _ => Ok(false),
        }
    }

    /// Removes up to `limit` expired records, those that expired first before others, and returns
    /// their number. Leased and [protected](Self::protect) records stay. The cost depends only on
    /// the number of removed records.
    ///
    /// # Errors
    /// As for [`put`](Self::put).
    pub fn expire(&mut self, now: UnixTime, limit: usize) -> Result<usize, StoreError> {
        self.recover()?;
        let limit = match MAX_BATCH_SLOTS - self.changes.len() {
            0 if limit > 0 => return Err(StoreError::BatchFull),
            left => limit.min(left),
        };
        let mut expired = Vec::new();
        for (_, slot) in self.by_expiry.range(..=(now, LAST_SLOT)).take(limit) {
            let entry = self.changes.get(slot).and_then(|changed| changed.after);
            expired.extend(entry.map(|entry| (*slot, entry)));
        }
        let committed = self
            .tables
            .by_time(Table::ByExpiry, UnixTime::default(), now, limit);
        let committed: Vec<(UnixTime, Slot)> = committed
            .filter(|item| {
                !item
                    .as_ref()
                    .is_ok_and(|(_, slot)| self.changes.contains_key(slot))
            })
            .take(limit)
            .collect::<Result<_, _>>()?;
        let slots: Vec<Slot> = committed.iter().map(|(_, slot)| *slot).collect();
        let mut orphans = Vec::new();
        for ((time, slot), entry) in committed.into_iter().zip(self.tables.entries(&slots)?) {
            match entry {
                Some(entry) if entry.expiry == time && entry.is_deletable() => {
                    expired.push((slot, entry));
                }
                // The entry was damaged.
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
        let committed = if self.has_changes() {
            self.commit(&self.to_commit())
        } else {
            Ok(())
        };
        let changes = self.take_batch();
        if committed.is_ok() {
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

    /// Whether the backend [may have work](Backend::needs_maintenance) for
    /// [`maintain`](Self::maintain).
    #[must_use]
    pub fn needs_maintenance(&self) -> bool {
        self.tables.0.needs_maintenance()
    }

    /// Lets the backend do its [background work](Backend::maintain). Call it about once a second
    /// while the backend [needs it](Self::needs_maintenance).
    ///
    /// # Errors
    /// Errors of the backend.
    pub fn maintain(&mut self) -> Result<(), StoreError> {
        self.tables.0.maintain()
    }

    /// The bytes that the backend takes on a disk of this machine.
    #[must_use]
    pub fn disk_bytes(&self) -> u64 {
        self.tables.0.disk_bytes()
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

    /// Whether a slot has a record, also an expired record, with the changes since the last flush.
    ///
    /// # Errors
    /// Errors of the backend.
    pub fn contains(&mut self, slot: &Slot) -> Result<bool, StoreError> {
        Ok(self.entry_of(slot)?.is_some())
    }

    /// The limits with which the store was opened.
    #[must_use]
    pub const fn limits(&self) -> Limits {
        self.limits
    }

    /// Records refused because of the limits, since the store was opened.
    #[must_use]
    pub const fn refusals(&self) -> Refusals {
        self.refusals
    }

    /// The changes to all tables, record by record.
    fn to_commit(&self) -> Vec<Change> {
        let mut all = Vec::with_capacity(4 * self.changes.len());
        for (slot, changed) in &self.changes {
            let key = slot_to_bytes(slot);
            let before = changed.before;
            let after = changed.after;
            let expiry = |entry: Entry| entry.is_deletable().then_some(entry.expiry);
            let due = |entry: Entry| {
                (entry.lease_ttl.is_some() || entry.due != UnixTime::default()).then_some(entry.due)
            };
            let times = [
                (
                    Table::ByExpiry,
                    before.and_then(expiry),
                    after.and_then(expiry),
                ),
                (Table::ByDue, before.and_then(due), after.and_then(due)),
            ];
            let mut push = |table, key: &[u8], value| {
                let key = Bytes::copy_from_slice(key);
                all.push(Change { table, key, value });
            };
            for (table, before, after) in times
                .into_iter()
                .filter(|(_, before, after)| before != after)
            {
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
        all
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
            Some(body) => RawRecord::parse(body, entry.expiry).ok(),
            // A republication may have changed the expiry since the prefetch.
            None if let Some(raw) = self.prefetched.records.get(slot) => raw
                .as_ref()
                .and_then(|raw| RawRecord::parse(raw.as_bytes().clone(), entry.expiry).ok()),
            None => self.tables.record(slot, &entry)?,
        };
        Ok(Some(SlotContent { raw, entry }))
    }

    /// The slots in the range of a scan, with the changes since the last flush; `None` for removed
    /// records. The limit of the scan is the number of slots that the caller is likely to need.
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

    /// Changes a slot whose current entry is `old`, until the next flush. A `new` entry without a
    /// `body` keeps the bytes of the record.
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

/// Whether a pair ends the lease of the stored pair. A redated pair takes over the lease of its
/// postdated version, and passes it back to the earlier version of the same writer.
fn ends_lease(old: &RawRecord, new: &RawRecord) -> bool {
    let is_redated = old.version() == REDATED_VERSION || new.version() == REDATED_VERSION;
    version_order(old, new).is_ne() && !(is_redated && old.author() == new.author())
}

#[cfg(test)]
mod tests;
