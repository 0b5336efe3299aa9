//! The loop of the store's thread, which applies, flushes and answers writes, and scrubs the store.

mod upkeep;

use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use kad_core::raw::{Content, MAX_RECORD, Origin, RawRecord, Slot, Source, StoreEntry, StoreReply};
use kad_core::{Key, Kind, RecordError, UnixTime, Verdict};
use kad_store::{Prefetch, Put, Reader, Store, StoreError};
use tokio::sync::watch;

use self::upkeep::{FIRST_RETRY_DELAY, MAINTENANCE_INTERVAL};
use super::change_log::ChangeLog;
use super::disk;
use super::health::Health;
use super::policy::Policy;
use crate::files::tables as pins;
use crate::members::shared_set::rows::{self as shared, Applied, SharedState};

/// The most writes that share one flush, which limits how long the first one waits.
const MAX_BATCH: usize = 256;

/// The most damaged records that could not be removed and are not tried again before a restart.
/// Beyond this number the disk is failing, and no further removal is tried.
const MAX_UNDELETABLE: usize = 1024;

/// The interval at which an idle writer updates its statistics, as records expire and other
/// programs fill the disk.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// A message to the store's thread.
pub(super) enum Write {
    /// A change, with a callback that gets its result after the next flush, and the slots that it
    /// reads.
    Change(Change, Callback, Prefetch),
    /// A change that only removes records. It has a flush of its own, and is tried even while the
    /// store fails, because it makes space on a full disk.
    Removal(Change, Callback),
    /// Ask for the space that an address group has. The callback gets it without a flush.
    Space(Source, Callback),
    /// Remove a damaged record.
    Discard(Slot),
    /// Check whether the store works, after a failed read.
    Check,
}

pub(super) type Change = Box<dyn FnOnce(&mut Writer) -> Result<StoreReply, StoreError> + Send>;
pub(super) type Callback = Box<dyn FnOnce(StoreReply) + Send>;

impl Write {
    pub(super) fn new(
        reads: Prefetch,
        change: impl FnOnce(&mut Writer) -> Result<StoreReply, StoreError> + Send + 'static,
        done: impl FnOnce(StoreReply) + Send + 'static,
    ) -> Self {
        Self::Change(Box::new(change), Box::new(done), reads)
    }

    pub(super) fn removal(
        change: impl FnOnce(&mut Writer) -> Result<StoreReply, StoreError> + Send + 'static,
        done: impl FnOnce(StoreReply) + Send + 'static,
    ) -> Self {
        Self::Removal(Box::new(change), Box::new(done))
    }
}

/// The store, and the writes that its next flush completes.
pub(super) struct Writer {
    pub(super) store: Store,
    reader: Reader,
    file: Option<PathBuf>,
    /// Whether the log has said that the store refuses records, and the store has had little space
    /// since.
    has_warned: bool,
    policy: Arc<Policy>,
    health: Arc<Health>,
    shared: Arc<SharedState>,
    /// The entries of the shared set that were stored since the last flush.
    unreported: Vec<Applied>,
    /// Signed records stored since the last flush, which `reader` does not see. The store flushes
    /// after [`MAX_BATCH_SLOTS`](kad_store::store::MAX_BATCH_SLOTS) slots, which limits its size.
    unflushed: HashMap<Slot, RawRecord>,
    pub(super) change_log: watch::Sender<ChangeLog>,
    undeletable: BTreeSet<Slot>,
    /// Writes that are answered after the next flush.
    replies: Vec<(Callback, StoreReply)>,
    /// When a failed store is checked again, and the delay before that check. `None` while the
    /// store works.
    retry: Option<(Instant, Duration)>,
    next_maintenance: Instant,
    next_heartbeat: Instant,
}

impl Writer {
    pub(super) fn new(
        store: Store,
        file: Option<PathBuf>,
        policy: Arc<Policy>,
        health: Arc<Health>,
        shared: Arc<SharedState>,
    ) -> Self {
        let mut writer = Self {
            reader: store.reader(),
            store,
            file,
            has_warned: false,
            policy,
            health,
            shared,
            unreported: Vec::new(),
            unflushed: HashMap::new(),
            change_log: watch::Sender::default(),
            undeletable: BTreeSet::new(),
            replies: Vec::new(),
            retry: None,
            next_heartbeat: Instant::now(),
            next_maintenance: Instant::now() + MAINTENANCE_INTERVAL,
        };
        writer.begin_batch();
        writer.update_stats();
        writer
    }

    /// Runs until all senders are dropped, or another node takes over the store.
    pub(super) fn run(mut self, waiting: &Receiver<Write>) {
        while !self.health.is_fenced() {
            let batch = match waiting.recv_timeout(IDLE_INTERVAL) {
                Ok(first) => std::iter::once(first)
                    .chain(waiting.try_iter().take(MAX_BATCH - 1))
                    .collect(),
                Err(RecvTimeoutError::Timeout) => Vec::new(),
                Err(RecvTimeoutError::Disconnected) => break,
            };
            self.begin_batch();
            self.write_batch(batch);
            self.heartbeat();
            self.works();
            self.maintain();
        }
        if !self.health.is_fenced()
            && let Err(error) = self.store.release()
        {
            tracing::warn!(%error, "the store could not be released, so the next start waits for its takeover");
        }
    }

    fn write_batch(&mut self, batch: Vec<Write>) {
        self.prefetch(&batch);
        for write in batch {
            match write {
                Write::Change(change, done, _) => {
                    let reply = self.apply(change);
                    self.replies.push((done, reply));
                }
                Write::Removal(change, done) => {
                    self.flush();
                    done(self.apply_removal(change));
                }
                Write::Space(source, done) => {
                    let space = if self.works() {
                        self.store.space(source)
                    } else {
                        0
                    };
                    done(StoreReply::Space(space));
                }
                Write::Discard(slot) => {
                    // In a batch of its own: if the removal fails, other writes must not fail with
                    // it.
                    self.flush();
                    self.discard(slot);
                }
                Write::Check => {
                    self.retry
                        .get_or_insert_with(|| (Instant::now(), FIRST_RETRY_DELAY));
                    self.works();
                }
            }
        }
        self.flush();
    }

    fn prefetch(&mut self, batch: &[Write]) {
        let mut all = Prefetch::default();
        for write in batch {
            if let Write::Change(_, _, reads) = write {
                all.merge(reads);
            }
        }
        if self.retry.is_none()
            && let Err(error) = self.store.prefetch(&all)
        {
            self.on_error(&error);
        }
    }

    /// Reads the clock and measures the disk.
    fn begin_batch(&mut self) {
        self.store.set_time(UnixTime::system());
        if let Some(file) = &self.file {
            let budget = disk::budget_of(file);
            self.store.set_disk_budget(budget);
            self.health
                .count(|stats| stats.is_disk_full = budget.data < MAX_RECORD as u64);
        }
    }

    fn apply(&mut self, change: Change) -> StoreReply {
        if !self.works() {
            self.health.count(|stats| stats.failures += 1);
            return StoreReply::Failed;
        }
        change(self).unwrap_or_else(|error| {
            self.on_error(&error);
            StoreReply::Failed
        })
    }

    fn apply_removal(&mut self, change: Change) -> StoreReply {
        let removed = change(self).and_then(|reply| self.store.flush().map(|()| reply));
        // The following writes may use the freed space.
        self.begin_batch();
        self.update_stats();
        removed.unwrap_or_else(|error| {
            self.on_error(&error);
            self.health.count(|stats| stats.failures += 1);
            StoreReply::Failed
        })
    }

    pub(super) fn put(&mut self, entries: Vec<StoreEntry>, origin: Origin) -> StoreReply {
        let mut verdicts = Vec::with_capacity(entries.len());
        for entry in entries {
            let record = match &entry.record {
                Ok(record) => record,
                Err(error) => {
                    verdicts.push(Verdict::Refused(*error));
                    continue;
                }
            };
            let put = Put {
                record,
                expected: entry.expected,
                origin,
            };
            if !self.admits(&put) {
                verdicts.push(Verdict::Refused(RecordError::Denied));
                continue;
            }
            let mut applied = Vec::new();
            if self.write(&mut verdicts, |store| {
                put_and_list(store, put, &mut applied)
            }) == Verdict::Stored
            {
                self.track_change(record.slot(), record.as_raw());
            }
            self.unreported.extend(applied);
        }
        StoreReply::Put(verdicts)
    }

    pub(super) fn renew(&mut self, values: &[(Key, UnixTime)], source: Source) -> StoreReply {
        self.extend(values, |store, key, expiry| {
            store.renew(key, expiry, source)
        })
    }

    pub(super) fn reschedule(&mut self, values: &[(Key, UnixTime)], due: UnixTime) -> StoreReply {
        self.extend(values, |store, key, expiry| {
            store.reschedule(key, expiry, due)
        })
    }

    /// Extends the lifetimes of immutable values that are not denied.
    fn extend(
        &mut self,
        values: &[(Key, UnixTime)],
        extend: impl Fn(&mut Store, Key, UnixTime) -> Result<Verdict, StoreError>,
    ) -> StoreReply {
        let mut verdicts = Vec::with_capacity(values.len());
        for &(key, expiry) in values {
            if self.policy.denies_key(key) {
                verdicts.push(Verdict::Refused(RecordError::Denied));
            } else {
                self.write(&mut verdicts, |store| extend(store, key, expiry));
            }
        }
        StoreReply::Put(verdicts)
    }

    /// Writes one record, and appends its verdict to those of the same operation.
    fn write(
        &mut self,
        verdicts: &mut Vec<Verdict>,
        mut write: impl FnMut(&mut Store) -> Result<Verdict, StoreError>,
    ) -> Verdict {
        // After a failure, each further record of the operation could wait for a timeout.
        if self.retry.is_some() {
            verdicts.push(Verdict::Failed);
            return Verdict::Failed;
        }
        let mut result = write(&mut self.store);
        if matches!(result, Err(StoreError::BatchFull)) {
            if !self.flush() {
                verdicts.fill(Verdict::Failed);
            }
            result = write(&mut self.store);
        }
        let verdict = result.unwrap_or_else(|error| {
            self.on_error(&error);
            self.health.count(|stats| stats.failures += 1);
            Verdict::Failed
        });
        self.health
            .count(|stats| stats.puts += u64::from(verdict != Verdict::Wanted));
        verdicts.push(verdict);
        verdict
    }

    fn admits(&self, put: &Put<'_>) -> bool {
        // The deny list may have changed since the record was accepted, and own records are
        // republished unchecked.
        if self.policy.denied().has_record(put.record) {
            return false;
        }
        let slot = put.record.slot();
        let stored = || match self.unflushed.get(&slot) {
            Some(unflushed) => Some(unflushed.clone()),
            None => self
                .reader
                .get(&slot)
                .ok()
                .flatten()
                .map(|stored| stored.raw),
        };
        // The validator does not apply to the application's own records.
        if matches!(put.origin, Origin::Peer(_))
            && let Err(until) = self
                .policy
                .may_replace(stored, put.record, UnixTime::system())
        {
            // Otherwise each comparison with a holder of this version would fetch it again. If the
            // current record is removed earlier, this version returns with a STORE request or a
            // comparison after `until`.
            self.policy.mark_refused(put.record, until);
            return false;
        }
        true
    }

    fn track_change(&mut self, slot: Slot, record: &RawRecord) {
        // Immutable records have a single version.
        if slot.kind != Kind::Immutable {
            self.unflushed.insert(slot, record.clone());
        }
    }

    pub(super) fn expire(&mut self, now: UnixTime, limit: usize) -> Result<StoreReply, StoreError> {
        self.shared.guard_deletion(&mut self.store)?;
        let more = self.store.expire(now, limit)? >= limit;
        Ok(StoreReply::Expired { more })
    }

    pub(super) fn remove(&mut self, slots: &[Slot]) -> Result<StoreReply, StoreError> {
        for slot in slots {
            match self.store.remove(slot) {
                Err(StoreError::BatchFull) => {
                    self.store.flush().and_then(|()| self.store.remove(slot))?
                }
                removed => removed?,
            };
            self.store.update_meta(|meta| pins::on_lost(meta, slot))?;
        }
        Ok(StoreReply::Expired { more: false })
    }

    /// Removes a damaged record. If this fails, it is not tried again.
    fn discard(&mut self, slot: Slot) {
        if self.undeletable.contains(&slot)
            || self.undeletable.len() >= MAX_UNDELETABLE
            || !self.works()
        {
            return;
        }
        let discarded = self.store.remove_damaged(&slot);
        let discarded = discarded.and_then(|discarded| {
            if discarded {
                self.store.update_meta(|meta| pins::on_lost(meta, &slot))?;
            }
            self.store.flush().map(|()| discarded)
        });
        self.update_stats();
        match discarded {
            Ok(discarded) => self
                .health
                .count(|stats| stats.discarded += u64::from(discarded)),
            Err(error) => {
                tracing::error!(key = %slot.key, %error, "a damaged record could not be removed; check the disk");
                self.health.count(|stats| stats.failures += 1);
                self.undeletable.insert(slot);
            }
        }
    }

    /// Flushes once for all waiting writes, and answers them. If the flush fails, none of them is
    /// acknowledged. Returns whether it succeeded.
    fn flush(&mut self) -> bool {
        let started = Instant::now();
        // If the store has failed, earlier writes of this batch must not be acknowledged either.
        let flushed = self.retry.is_none()
            && self
                .store
                .flush()
                .map_err(|error| self.on_error(&error))
                .is_ok();
        if !flushed {
            self.store.roll_back();
        }
        self.health.count(|stats| {
            stats.flushes += u64::from(!self.replies.is_empty());
            stats.flush_micros += started.elapsed().as_micros() as u64;
            stats.failures += if flushed {
                0
            } else {
                self.replies.len() as u64
            };
        });
        self.update_stats();
        if flushed && !self.unflushed.is_empty() {
            self.change_log
                .send_modify(|log| self.unflushed.keys().for_each(|slot| log.push(*slot)));
        }
        self.unflushed.clear();
        self.unreported
            .drain(..)
            .for_each(|applied| self.shared.report(applied));
        for (done, reply) in self.replies.drain(..) {
            done(if flushed { reply } else { StoreReply::Failed });
        }
        flushed
    }

    /// Copies the counters of the store, and warns when it begins to refuse records.
    fn update_stats(&mut self) {
        let usage = self.store.usage();
        let refusals = self.store.refusals();
        let before = self.health.stats();
        let max_bytes = self.store.limits().max_bytes;
        let free_bytes = self.store.space(Source::UNKNOWN);
        if refusals.full_store > before.full_store || refusals.full_disk > before.full_disk {
            let remedy = if refusals.full_disk > before.full_disk {
                "its disk is nearly full; free some space"
            } else {
                "it has reached its limit; raise its maximum storage"
            };
            if !std::mem::replace(&mut self.has_warned, true) {
                tracing::warn!(
                    used = usage.counted_bytes,
                    limit = max_bytes,
                    "the store refuses new data: {remedy}"
                );
            }
        } else if free_bytes > usage.counted_bytes / 10 + MAX_RECORD as u64 {
            self.has_warned = false;
        }
        let disk_bytes = self.store.disk_bytes();
        let rebuilds = self.store.rebuilds();
        if rebuilds > before.rebuilds {
            tracing::warn!(
                before = before.records,
                records = usage.records,
                "the database has lost commits or applied a commit late; repair restores the \
                 records, but recent pins may be missing"
            );
        }
        self.health.count(|stats| {
            stats.disk_bytes = disk_bytes;
            stats.rebuilds = rebuilds;
            stats.records = usage.records;
            stats.bytes = usage.bytes;
            stats.counted_bytes = usage.counted_bytes;
            stats.pinned_bytes = usage.pinned_bytes;
            stats.max_bytes = max_bytes;
            stats.free_bytes = free_bytes;
            stats.full_store = refusals.full_store;
            stats.full_disk = refusals.full_disk;
            stats.full_source = refusals.full_source;
            stats.full_key = refusals.full_key;
        });
    }
}

/// Stores a record, and updates the tables of pins and of the shared set for it.
fn put_and_list(
    store: &mut Store,
    put: Put<'_>,
    applied: &mut Vec<Applied>,
) -> Result<Verdict, StoreError> {
    let record = put.record;
    let is_member = store.has_shared_set();
    // The rows come first, as a full batch may be flushed in between, and repair fetches only a
    // missing entry.
    if is_member && record.content() == Content::SHARED {
        applied.extend(shared::apply(store, record)?);
    }
    let is_needed = is_member
        && record.kind() == Kind::Immutable
        && store.update_meta(|meta| pins::leases::has_file(meta, record.key()))?;
    let verdict = store.put(put)?;
    if is_needed {
        store.retain(record.key())?;
    }
    if matches!(put.origin, Origin::Pin { .. }) && verdict.is_acknowledgement() {
        store.update_meta(|meta| pins::on_pinned(meta, record))?;
    }
    Ok(verdict)
}
