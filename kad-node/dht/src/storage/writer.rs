//! The writer task, through which all changes to the store pass.
//!
//! The writer uses group commit. It takes a batch of writes from its queue, prefetches what they
//! will read, applies them in order, and flushes once. Only then does it notify watchers and send
//! the replies, so a write is never acknowledged before it is committed. If the flush fails, all
//! writes since the previous flush are rolled back and fail together.
//!
//! While the store is failing, writes are refused until a periodic check succeeds. Removals are
//! still attempted, because they may free space on a full disk. Between batches, the writer does
//! the periodic work in `upkeep`, such as scrubbing the store for damaged records.
//!
//! Applications keep their own metadata in the store as *rows*, which their hooks update in the
//! same commit as the records.

mod damage;
mod upkeep;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kad_core::driver::Origin;
use kad_core::limits::Source;
use kad_core::protocol::StoreEntry;
use kad_core::record::{MAX_RECORD, Slot};
use kad_core::{ErrorChain, Key, Kind, Record, RecordError, StoreReply, UnixTime, Verdict};
use kad_store::{Prefetch, Put, Reader, Store, StoreError};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until, timeout};

use self::upkeep::MAINTENANCE_INTERVAL;
use super::change_log::ChangeLog;
use super::health::Health;
use super::policy::Policy;
use super::{StorageParts, disk};
use crate::environment::{Environment, run_in_place};
use crate::error::{NodeError, NodeFailure};
use crate::storage::hooks::AllStoreHooks;
use crate::subnet_stats::{TopSubnets, largest_senders};

/// The name of the task in errors.
pub(super) const TASK: &str = "store";

/// The maximum number of writes per batch, which bounds the latency of the first write.
const MAX_BATCH: usize = 256;

/// How long a [`Write::Schedule`] waits to share a flush with another write. Every leased put is
/// followed by a schedule change, and flushing that change alone would delay the caller's next
/// write.
const SCHEDULE_DELAY: Duration = Duration::from_millis(10);

/// A message to the writer.
pub(super) enum Write {
    /// An ordinary change. The callback receives its result after the next flush, and the
    /// `Prefetch` lists the slots that the change will read.
    Change(Change, Callback, Prefetch),
    /// A change of the time at which leased records are republished. It waits for
    /// [`SCHEDULE_DELAY`], to share the flush of another write.
    Schedule(Change, Callback, Prefetch),
    /// A change that removes records, or that leads to their removal. It has a flush of its own, and
    /// is tried even while the store fails, because it makes space on a full disk.
    Removal(Change, Callback),
    /// Ask how much space is left for a subnet. Answered without a flush.
    Space(Source, Callback),
    /// Ask for the subnets with the most counted bytes.
    LargestSenders(oneshot::Sender<TopSubnets>),
    /// Flag the records that reads have found damaged.
    CheckDamage,
    /// Check whether the store works, after a failed read.
    Check,
}

pub(super) type Change = Box<dyn FnOnce(&mut Writer) -> Result<StoreReply, Arc<StoreError>> + Send>;
pub(super) type Callback = Box<dyn FnOnce(StoreReply) + Send>;

impl Write {
    pub(super) fn new(
        reads: Prefetch,
        change: impl FnOnce(&mut Writer) -> Result<StoreReply, Arc<StoreError>> + Send + 'static,
        done: impl FnOnce(StoreReply) + Send + 'static,
    ) -> Self {
        Self::Change(Box::new(change), Box::new(done), reads)
    }

    pub(super) fn removal(
        change: impl FnOnce(&mut Writer) -> Result<StoreReply, Arc<StoreError>> + Send + 'static,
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
    pub(super) is_in_memory: bool,
    /// Whether the warning about a full store was logged. Reset once enough space is free again.
    has_warned: bool,
    policy: Arc<Policy>,
    hooks: AllStoreHooks,
    environment: Environment,
    pub(super) health: Arc<Health>,
    /// The store's counts of row updates and of rebuilds when `report_rows` last ran.
    reported_rows: (u64, u64),
    /// The changed slots to report to watchers after the next flush. The set is bounded, because
    /// the store flushes after [`MAX_BATCH_SLOTS`](kad_store::store::MAX_BATCH_SLOTS) slots.
    unflushed: BTreeSet<Slot>,
    pub(super) change_log: watch::Sender<ChangeLog>,
    /// Writes that are answered after the next flush.
    replies: Vec<(Callback, StoreReply)>,
    /// When a failed store is checked again, and the delay before that check. `None` while the
    /// store works.
    retry: Option<(Instant, Duration)>,
    next_maintenance: Instant,
    next_heartbeat: Instant,
}

impl Writer {
    pub(super) fn new(parts: StorageParts) -> Self {
        let mut writer = Self {
            reader: parts.store.reader(),
            store: parts.store,
            file: parts.file,
            is_in_memory: parts.is_in_memory,
            has_warned: false,
            policy: parts.policy,
            hooks: parts.hooks,
            health: Arc::new(Health::new(parts.calls)),
            reported_rows: (0, 0),
            unflushed: BTreeSet::new(),
            change_log: watch::Sender::new(ChangeLog::new(&parts.environment)),
            environment: parts.environment,
            replies: Vec::new(),
            retry: None,
            next_heartbeat: Instant::now(),
            next_maintenance: Instant::now() + MAINTENANCE_INTERVAL,
        };

        writer.begin_batch();
        writer.update_stats();
        writer
    }

    /// Runs until the store is closed, or its handle is dropped. All calls of a backend are made on
    /// a thread that may block.
    pub(super) async fn run(
        self,
        mut waiting: mpsc::Receiver<Write>,
        mut is_closing: watch::Receiver<bool>,
    ) -> Result<(), NodeFailure> {
        let environment = self.environment.clone();
        let mut writer = Box::new(self);
        let mut deadline = Instant::now() + MAINTENANCE_INTERVAL;

        loop {
            let mut batch = Vec::new();
            let has_ended = tokio::select! {
                biased;
                _ = is_closing.changed(), if !waiting.is_closed() => {
                    // Accept no new writes, but keep going until the queue is drained.
                    waiting.close();
                    continue;
                }
                count = waiting.recv_many(&mut batch, MAX_BATCH) => count == 0,
                () = sleep_until(deadline) => false,
            };
            if has_ended {
                return environment
                    .blocking(|| writer.release())
                    .await
                    .or_else(failure_of);
            }

            if !writer.is_in_memory && matches!(batch[..], [Write::Schedule(..)]) {
                // Wait briefly for another write that can share the flush.
                let _ = timeout(SCHEDULE_DELAY, waiting.recv_many(&mut batch, MAX_BATCH - 1)).await;
            }

            // Run simple in-memory batches in place, because waking a blocking thread would take
            // longer than the writes. Removals and maintenance may visit many records, so they
            // always go to a blocking thread.
            let is_short = writer.is_in_memory
                && Instant::now() < writer.next_maintenance
                && !batch.is_empty()
                && batch
                    .iter()
                    .all(|write| matches!(write, Write::Change(..) | Write::Schedule(..)));
            let turn = move || {
                let deadline = writer.turn(batch);
                (writer, deadline)
            };
            let result = if is_short {
                run_in_place(turn)
            } else {
                environment.blocking(turn).await
            };
            (writer, deadline) = match result {
                Ok(result) => result,
                Err(error) => return failure_of(error),
            };

            if writer.health.is_fenced() {
                return Err(NodeFailure::Store(Arc::new(StoreError::Fenced)));
            }
        }
    }

    /// Writes a batch, which may be empty, and does the upkeep that is due. Returns the time of the
    /// next upkeep.
    fn turn(&mut self, batch: Vec<Write>) -> Instant {
        self.begin_batch();
        self.write_batch(batch);

        self.heartbeat();

        // Called for its side effect: it checks a failed store again if a retry is due.
        self.works();
        self.maintain();
        self.next_upkeep()
    }

    fn release(mut self: Box<Self>) {
        // The next start must not forget damage that a read has just found.
        self.check_damage();
        if let Err(error) = self.store.release() {
            tracing::warn!(error = %ErrorChain(&error), "the store could not be released, so the next start waits for its takeover");
        }
    }

    fn write_batch(&mut self, batch: Vec<Write>) {
        self.prefetch(&batch);

        for write in batch {
            match write {
                Write::Change(change, done, _) | Write::Schedule(change, done, _) => {
                    let reply = self.apply(change);
                    self.replies.push((done, reply));
                }
                Write::Removal(change, done) => {
                    self.flush();
                    done(self.apply_removal(change));
                }
                Write::LargestSenders(answer) => {
                    // The caller may have dropped the future.
                    let _ = answer.send(largest_senders(&self.store));
                }
                Write::Space(source, done) => {
                    let space = if self.works() {
                        self.store.space(source)
                    } else {
                        0
                    };
                    done(StoreReply::Space(space));
                }
                Write::CheckDamage => {
                    self.flush();
                }
                Write::Check => self.check(),
            }
        }

        self.flush();
    }

    /// Loads everything that the writes of a batch will read, in one call to the store.
    fn prefetch(&mut self, batch: &[Write]) {
        let mut all = Prefetch::default();
        for write in batch {
            if let Write::Change(_, _, reads) | Write::Schedule(_, _, reads) = write {
                all.merge(reads);
            }
        }

        if self.retry.is_none()
            && let Err(error) = self.store.prefetch(&all)
        {
            self.on_error(error);
        }
    }

    /// Updates the store's clock and its budget of disk space.
    fn begin_batch(&mut self) {
        self.store.set_time(self.environment.now());
        if let Some(file) = &self.file {
            let budget = disk::budget_of(file, self.store.usage().records, self.store.disk_bytes());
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
            self.on_error(error);
            StoreReply::Failed
        })
    }

    fn apply_removal(&mut self, change: Change) -> StoreReply {
        let removed = change(self).and_then(|reply| {
            self.store.flush()?;
            Ok(reply)
        });

        // Measure the disk again, so that the following writes can use the freed space.
        self.begin_batch();
        self.update_stats();
        self.report_rows();

        removed.unwrap_or_else(|error| {
            self.on_error(error);
            self.health.count(|stats| stats.failures += 1);
            StoreReply::Failed
        })
    }

    pub(super) fn put(
        &mut self,
        entries: Vec<StoreEntry>,
        origin: Origin,
        latest_clock: UnixTime,
    ) -> StoreReply {
        let hooks = self.hooks.clone();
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
                latest_clock,
            };

            // Check the deny list again. It may have changed since the record was accepted, and
            // leased records are republished without validation.
            if self.policy.denied().has_record(record) {
                verdicts.push(Verdict::Refused(RecordError::Denied));
                continue;
            }

            let had_overflow = self.has_overflow(record);
            let verdict = self.write(&mut verdicts, |store| put_with_hooks(store, &hooks, put));

            // Notify watchers of a stored record, and also when the key first overflows, which
            // means that other nodes may hold records for which this store had no space.
            let is_news = verdict == Verdict::Stored || !had_overflow && self.has_overflow(record);
            if is_news && record.kind() != Kind::Immutable {
                self.unflushed.insert(record.slot());
            }
        }

        StoreReply::Put(verdicts)
    }

    /// Stores a locally created record without leasing it.
    pub(super) fn insert(&mut self, record: &Record) -> Result<Verdict, StoreError> {
        put_with_hooks(&mut self.store, &self.hooks, Put::new(record))
    }

    pub(super) fn extend_ttl(&mut self, values: &[(Key, UnixTime)], source: Source) -> StoreReply {
        self.extend(values, |store, key, expiry| {
            store.extend_ttl(key, expiry, source)
        })
    }

    pub(super) fn reschedule(&mut self, values: &[(Key, UnixTime)], due: UnixTime) -> StoreReply {
        self.extend(values, |store, key, expiry| {
            store.reschedule(key, expiry, due)
        })
    }

    /// Extends the TTLs of immutable values that are not denied.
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

    /// Writes one record of an operation, and appends the result to the operation's `verdicts`.
    fn write(
        &mut self,
        verdicts: &mut Vec<Verdict>,
        mut write: impl FnMut(&mut Store) -> Result<Verdict, StoreError>,
    ) -> Verdict {
        // Fail fast while the store is failing, or each remaining record could wait for a timeout.
        if self.retry.is_some() {
            verdicts.push(Verdict::Failed);
            return Verdict::Failed;
        }

        // If the batch is full, flush it and try again. A failed flush rolls back the earlier
        // records of this operation, so their verdicts must be changed too.
        let mut result = write(&mut self.store);
        if matches!(result, Err(StoreError::BatchFull)) {
            if !self.flush() {
                verdicts.fill(Verdict::Failed);
            }
            result = write(&mut self.store);
        }

        let verdict = result.unwrap_or_else(|error| {
            self.on_error(error);
            self.health.count(|stats| stats.failures += 1);
            Verdict::Failed
        });
        self.health
            .count(|stats| stats.puts += u64::from(verdict != Verdict::Wanted));
        verdicts.push(verdict);
        verdict
    }

    fn has_overflow(&self, record: &Record) -> bool {
        self.reader
            .has_overflow(record.key(), record.kind(), self.environment.now())
    }

    pub(super) fn expire(&mut self, now: UnixTime, limit: usize) -> Result<StoreReply, StoreError> {
        for hook in self.hooks.iter() {
            self.store
                .update_meta(|meta| hook.before_expiry(meta, now))?;
        }

        let more = self.may_delete()? && self.store.expire(now, limit)? >= limit;
        Ok(StoreReply::Expired { more })
    }

    /// Whether all applications allow the deletion of expired records.
    pub(super) fn may_delete(&mut self) -> Result<bool, StoreError> {
        for hook in self.hooks.iter() {
            let may_delete = self.store.update_meta(|meta| hook.may_delete(meta))?;
            if !may_delete {
                return Ok(false);
            }
        }
        Ok(true)
    }

    pub(super) fn remove(&mut self, slots: &[Slot]) -> Result<(), StoreError> {
        for slot in slots {
            let was_leased = self.store.is_leased(slot)?;
            match self.store.remove(slot) {
                Err(StoreError::BatchFull) => {
                    self.store.flush().and_then(|()| self.store.remove(slot))?
                }
                removed => removed?,
            };
            self.on_lost(slot, was_leased)?;
        }
        Ok(())
    }

    /// Removes records, and returns how many were removed. Skips a record if it is leased or
    /// retained, or if it was replaced and no longer has the given mark (a prefix of its digest).
    pub(super) fn remove_unleased(&mut self, records: &[(Slot, u128)]) -> Result<u64, StoreError> {
        let mut removed = 0;
        for (slot, mark) in records {
            if self.store.remove_unleased(slot, *mark)? {
                self.on_lost(slot, false)?;
                removed += 1;
            }
        }
        Ok(removed)
    }

    /// Ends a lease unless an application needs the record. Returns whether the lease has ended.
    pub(super) fn stop_republishing(&mut self, slot: &Slot) -> Result<bool, StoreError> {
        let entry = self.reader.entry(slot)?;
        let Some(entry) = entry.filter(|entry| entry.lease_ttl.is_some()) else {
            return Ok(false);
        };

        // No application needs the lease of a record that is only kept.
        let is_only_kept = entry.is_kept && !entry.is_reissued();
        for hook in self.hooks.iter().filter(|_| !is_only_kept) {
            let is_unneeded = self
                .store
                .update_meta(|meta| hook.on_lease_end(meta, slot))?;
            if !is_unneeded {
                return Ok(false);
            }
        }

        self.store.stop_republishing(slot, true)?;
        Ok(true)
    }

    /// Notifies the applications that a record was dropped from the store.
    fn on_lost(&mut self, slot: &Slot, was_leased: bool) -> Result<(), StoreError> {
        // An application can fetch an immutable value again. Any other leased record has to be
        // written again, so warn about it.
        if was_leased && slot.kind != Kind::Immutable {
            tracing::warn!(key = %slot.key, "a leased record was dropped, and is no longer republished");
        }

        for hook in self.hooks.iter() {
            self.store.update_meta(|meta| hook.on_lost(meta, slot))?;
        }
        Ok(())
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
                .map_err(|error| self.on_failure(&Arc::new(error)))
                .is_ok();
        if !flushed {
            self.store.roll_back();
        }
        super::slow_commits::log(started.elapsed(), self.replies.len());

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

        // Watchers only see changes that were committed.
        if flushed && !self.unflushed.is_empty() {
            self.change_log
                .send_modify(|log| self.unflushed.iter().for_each(|slot| log.push(*slot)));
        }
        self.unflushed.clear();
        self.hooks.iter().for_each(|hook| hook.on_flushed());
        self.report_rows();

        // A write that restores a record is answered only after the record has lost its flag.
        self.check_damage();

        for (done, reply) in self.replies.drain(..) {
            done(if flushed { reply } else { StoreReply::Failed });
        }
        flushed
    }

    /// Wakes the tasks that wait for changes of rows. Call it after a flush.
    fn report_rows(&mut self) {
        let current = (self.store.meta_updates(), self.store.rebuilds());
        if current != self.reported_rows {
            self.reported_rows = current;
            self.health.row_changes.send_replace(());
        }
    }

    /// Copies the counters of the store, and warns when it begins to refuse records.
    fn update_stats(&mut self) {
        let usage = self.store.usage();
        let refusals = self.store.refusals();
        let before = self.health.stats();
        let max_bytes = self.store.limits().max_bytes;
        let counted_bytes = self.store.stored_bytes();
        let free_bytes = self.store.space(Source::UNKNOWN);

        // Warn once when the store fills up. Re-arm the warning only after a good amount of space
        // is free, so that a store that hovers around its limit does not flood the log.
        if refusals.full_store > before.full_store || refusals.full_disk > before.full_disk {
            let remedy = if refusals.full_disk > before.full_disk {
                "its disk is nearly full; free some space"
            } else {
                "it has reached its limit; raise its maximum storage"
            };
            if !std::mem::replace(&mut self.has_warned, true) {
                tracing::warn!(
                    used = counted_bytes,
                    limit = max_bytes,
                    "the store refuses new data: {remedy}"
                );
            }
        } else if free_bytes > counted_bytes / 10 + MAX_RECORD as u64 {
            self.has_warned = false;
        }

        self.health.set_expiry_due(self.store.first_expiry());
        let disk_bytes = self.store.disk_bytes();
        let rebuilds = self.store.rebuilds();
        if rebuilds > before.rebuilds {
            tracing::warn!(
                before = before.records,
                records = usage.records,
                "the database has lost commits or rows, or applied a commit late; repair restores \
                 the records, but recent pins may be missing"
            );
        }

        self.health.count(|stats| {
            stats.disk_bytes = disk_bytes;
            stats.rebuilds = rebuilds;
            stats.damaged = self.reader.count_damaged() as u64;
            stats.first_due = self.store.first_due();
            stats.records = usage.records;
            stats.bytes = usage.bytes;
            stats.counted_bytes = counted_bytes;
            stats.expired_bytes =
                counted_bytes.saturating_sub(usage.counted_bytes) + usage.unlisted_bytes;
            stats.leased_bytes = usage.leased_bytes;
            stats.tombstone_bytes = usage.tombstone_bytes;
            stats.max_bytes = max_bytes;
            stats.free_bytes = free_bytes;
            stats.free_bytes_for_repair = free_bytes.min(self.store.space_for_repair());
            stats.full_store = refusals.full_store;
            stats.full_disk = refusals.full_disk;
            stats.full_source = refusals.full_source;
            stats.full_key = refusals.full_key;
        });
    }
}

/// Stores a record, and calls the hooks of the applications.
fn put_with_hooks(
    store: &mut Store,
    hooks: &AllStoreHooks,
    put: Put<'_>,
) -> Result<Verdict, StoreError> {
    for hook in hooks.iter() {
        if let Some(refusal) = hook.before_put(store, put)? {
            return Ok(refusal);
        }
    }

    // The rows that hooks write must be committed together with the record. This empty update fails
    // if the batch has no room for rows, before the record is written.
    store.update_meta(|_| Ok(()))?;
    let verdict = store.put(put)?;

    for hook in hooks.iter() {
        hook.after_put(store, put, verdict)?;
    }
    Ok(verdict)
}

/// The result of the task after its blocking work has failed.
fn failure_of(error: NodeError) -> Result<(), NodeFailure> {
    match error {
        NodeError::Panicked(message) => Err(NodeFailure::TaskPanicked {
            task: TASK,
            message,
        }),
        // Any other error means that the runtime is shutting down.
        _ => Ok(()),
    }
}
