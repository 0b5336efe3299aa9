//! The writer of the store. It applies waiting writes as a batch, flushes once, and answers them.
//!
//! An acknowledged record is durable, and a flush takes as long for one record as for a hundred, so
//! the records of a batch share one (group commit). Reads do not pass through the writer; they see
//! the state of the last flush.

pub(super) mod change_log;
pub(super) mod data_directory;
pub(super) mod deny;
mod disk;
mod health;
pub(super) mod hooks;
pub(super) mod policy;
mod purge;
pub(super) mod saved_state;
mod slow_commits;
pub(super) mod validator;
mod waiting_bytes;
mod writer;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use futures::future::BoxFuture;
use kad_core::driver::Origin;
use kad_core::limits::Source;
use kad_core::protocol::StoreEntry;
use kad_core::record::Slot;
use kad_core::{Key, Record, RecordError, StoreReply, UnixTime};
use kad_store::{CallMonitor, Meta, Prefetch, Store, StoreError};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;

use self::change_log::ChangeLog;
use self::health::Health;
pub use self::health::StorageStats;
use self::policy::Policy;
pub(super) use self::purge::purge;
use self::waiting_bytes::WaitingBytes;
use self::writer::{Callback, Change, Write, Writer};
use crate::environment::Environment;
use crate::error::NodeError;
use crate::storage::hooks::AllStoreHooks;
use crate::subnet_stats::TopSubnets;
use crate::tasks::Tasks;

/// Writes that can wait for the writer. Further writes of peers are answered with
/// [`StoreReply::Failed`], which they see as a refusal. Changes of rows wait.
const MAX_WAITING: usize = 1024;

/// Bytes of the records that can wait for their flush: 64 MiB. Further records are refused too.
const MAX_WAITING_BYTES: usize = kad_store::MAX_BATCH_BYTES;

/// The longest wait for the last flush. Acknowledged writes are durable without it.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The longest wait for statistics that only the writer has.
const STATS_TIMEOUT: Duration = Duration::from_secs(2);

type StoreChange<T> = Box<dyn FnOnce(&mut Writer) -> Result<T, StoreError> + Send>;

/// An open store, and all that its writer needs.
pub(super) struct StorageParts {
    pub(super) store: Store,
    pub(super) calls: CallMonitor,
    /// The database of the store, if that is in the data directory.
    pub(super) file: Option<PathBuf>,
    /// Whether the store has no backend, so that its calls never block.
    pub(super) is_in_memory: bool,
    pub(super) policy: Arc<Policy>,
    pub(super) hooks: AllStoreHooks,
    pub(super) environment: Environment,
}

/// The handle of the task that writes to the store.
pub struct Storage {
    writes: mpsc::Sender<Write>,
    waiting_bytes: Arc<WaitingBytes>,
    health: Arc<Health>,
    /// Whether the store has no backend, so that its calls never block.
    pub(super) is_in_memory: bool,
    /// Whether the database is in the data directory.
    pub(super) is_embedded: bool,
    /// Set to true to let the writer finish. Closed once it has released the store.
    is_closing: watch::Sender<bool>,
    /// The records with versions that readers see since the latest flushes.
    pub(super) change_log: watch::Receiver<ChangeLog>,
    /// The damaged records that the latest attempt could not restore.
    pub(super) unrestorable: AtomicUsize,
}

impl Storage {
    pub(super) fn start(parts: StorageParts, tasks: &Tasks) -> Self {
        let (writes, waiting) = mpsc::channel(MAX_WAITING);
        let (is_closing, closing) = watch::channel(false);
        let has_quotas = parts.store.limits().has_quotas;
        let is_embedded = parts.file.is_some();
        let writer = Writer::new(parts);
        let storage = Self {
            writes,
            waiting_bytes: WaitingBytes::new(MAX_WAITING_BYTES, has_quotas),
            health: writer.health.clone(),
            is_in_memory: writer.is_in_memory,
            is_embedded,
            is_closing,
            change_log: writer.change_log.subscribe(),
            unrestorable: AtomicUsize::new(0),
        };
        let reporter = tasks.clone();
        tasks.spawn_finite(writer::TASK, async move {
            if let Err(failure) = writer.run(waiting, closing).await {
                reporter.fail(failure);
            }
        });
        storage
    }

    /// Reports a failed read, and lets the writer check the store.
    pub(super) fn on_read_error(&self, error: &Arc<StoreError>) {
        if matches!(**error, StoreError::Corrupt { .. }) {
            return self.check_damage();
        }
        self.health.on_error(error);
        // If the queue is full, the waiting writes check the store as well.
        let _ = self.send(Write::Check);
    }

    /// The latest error, while the store fails.
    pub(super) fn error(&self) -> Option<Arc<StoreError>> {
        self.health.error()
    }

    /// Whether a call of the backend is overdue, or has timed out and the store has not recovered
    /// since.
    pub(super) fn is_unresponsive(&self) -> bool {
        self.health.is_unresponsive()
    }

    /// Whether a call of the backend has timed out, and the store has not recovered since.
    pub(super) fn has_timed_out(&self) -> bool {
        self.health.has_timed_out()
    }

    /// Whether the store has failed to renew its claim for so long that another node may run with
    /// this node's id.
    pub(super) fn may_be_taken_over(&self) -> bool {
        self.health.may_be_taken_over()
    }

    /// Changes whenever the store works again after a failure.
    pub(super) fn recoveries(&self) -> watch::Receiver<()> {
        self.health.recoveries.subscribe()
    }

    /// Changes whenever the store has flagged records as damaged.
    pub(super) fn damage(&self) -> watch::Receiver<()> {
        self.health.damage.subscribe()
    }

    /// Changes after each flush with changed rows, and whenever rows may have changed unnoticed:
    /// after a failure of the store, and after a loss of commits.
    pub fn row_changes(&self) -> watch::Receiver<()> {
        self.health.row_changes.subscribe()
    }

    /// The counters of the store, as of its last flush.
    pub fn stats(&self) -> StorageStats {
        self.health.stats()
    }

    /// Stores records. `done` is called by the writer once they are durable or refused.
    /// Returns false and drops `done` if the queue is full.
    #[must_use]
    pub(super) fn put(
        &self,
        entries: Vec<StoreEntry>,
        origin: Origin,
        latest_clock: UnixTime,
        done: impl FnOnce(StoreReply) + Send + 'static,
    ) -> bool {
        let records = entries
            .iter()
            .filter_map(|entry| entry.record.as_ref().ok());
        let bytes: usize = records.map(|record| record.as_bytes().len()).sum();
        let Some(permit) = self.waiting_bytes.reserve(origin, bytes) else {
            self.health.count(|stats| stats.failures += 1);
            return false;
        };
        let reads = Prefetch::for_puts(&entries, origin);
        let put = move |writer: &mut Writer| Ok(writer.put(entries, origin, latest_clock));
        let done = move |reply| {
            drop(permit);
            done(reply);
        };
        self.send(match origin {
            Origin::Republished { .. } => Write::Schedule(Box::new(put), Box::new(done), reads),
            _ => Write::new(reads, put, done),
        })
    }

    /// Extends the TTLs of immutable values; `done` is called as for [`put`](Self::put).
    #[must_use]
    pub(super) fn extend_ttl(
        &self,
        values: Vec<(Key, UnixTime)>,
        source: Source,
        done: impl FnOnce(StoreReply) + Send + 'static,
    ) -> bool {
        let reads = Prefetch::for_values(values.iter().map(|(key, _)| *key));
        self.send(Write::new(
            reads,
            move |writer| Ok(writer.extend_ttl(&values, source)),
            done,
        ))
    }

    /// Records that leased values were republished; `done` is called as for [`put`](Self::put).
    #[must_use]
    pub(super) fn reschedule(
        &self,
        values: Vec<(Key, UnixTime)>,
        due: UnixTime,
        done: impl FnOnce(StoreReply) + Send + 'static,
    ) -> bool {
        let reads = Prefetch::for_values(values.iter().map(|(key, _)| *key));
        self.send(Write::new(
            reads,
            move |writer| Ok(writer.reschedule(&values, due)),
            done,
        ))
    }

    /// Calls `done` with the space for new data of a subnet, once all earlier writes are
    /// applied.
    #[must_use]
    pub(super) fn space(
        &self,
        source: Source,
        done: impl FnOnce(StoreReply) + Send + 'static,
    ) -> bool {
        self.send(Write::Space(source, Box::new(done)))
    }

    /// The subnets with the most counted bytes; `None` if the writer hangs or has ended.
    pub(crate) async fn largest_senders(&self) -> Option<TopSubnets> {
        if self.is_unresponsive() {
            return None;
        }
        let (answer, senders) = oneshot::channel();
        self.writes.try_send(Write::LargestSenders(answer)).ok()?;
        timeout(STATS_TIMEOUT, senders).await.ok()?.ok()
    }

    /// Whether [`expire`](Self::expire) has work, as of the last flush.
    pub(super) fn is_expiry_due(&self, now: UnixTime) -> bool {
        self.health.is_expiry_due(now)
    }

    /// Removes up to `limit` expired records; `done` is called as for [`put`](Self::put).
    #[must_use]
    pub(super) fn expire(
        &self,
        now: UnixTime,
        limit: usize,
        done: impl FnOnce(StoreReply) + Send + 'static,
    ) -> bool {
        self.send(Write::removal(
            move |writer| Ok(writer.expire(now, limit)?),
            done,
        ))
    }

    /// Lets the writer flag the records that reads have found damaged, without waiting for it.
    pub(super) fn check_damage(&self) {
        // If the queue is full, the writer does so after its next batch.
        let _ = self.writes.try_send(Write::CheckDamage);
    }

    /// Removes the records in these slots if they are still damaged. Returns their number once that
    /// is durable.
    pub(super) async fn remove_damaged(&self, slots: Vec<Slot>) -> Result<u64, NodeError> {
        let change = Box::new(move |writer: &mut Writer| writer.remove_damaged(&slots));
        self.submit(Write::Removal, change).await.await
    }

    /// Queues a change of the store, or a read that has to see all earlier changes. Returns false if the
    /// queue is full.
    pub(super) fn run(
        &self,
        work: impl FnOnce(&mut kad_store::Store) -> Result<StoreReply, StoreError> + Send + 'static,
        done: impl FnOnce(StoreReply) + Send + 'static,
    ) -> bool {
        self.send(Write::new(
            Prefetch::default(),
            |writer| Ok(work(&mut writer.store)?),
            done,
        ))
    }

    /// Turns the quotas of subnets on or off, and waits until the store applies that.
    pub(crate) async fn set_quotas(&self, has_quotas: bool) -> Result<(), NodeError> {
        self.waiting_bytes.set_quotas(has_quotas);
        self.shrink(move |store| {
            store.set_quotas(has_quotas);
            Ok(())
        })
        .await
    }

    /// Replaces a row if it differs, without waiting for the result.
    pub(super) fn save_row(&self, key: String, value: Vec<u8>) {
        let update = |meta: &mut Meta<'_>| {
            if meta.get(key.as_bytes())?.is_none_or(|saved| saved != value) {
                meta.insert(key, value);
            }
            Ok(StoreReply::Put(Vec::new()))
        };
        // If the queue is full, the row keeps its value until the next call.
        let _ = self.send(Write::new(
            Prefetch::default(),
            |writer| Ok(writer.store.update_meta(update)?),
            drop,
        ));
    }

    /// Removes the records in these slots, and waits until that and all earlier writes are durable.
    pub(super) async fn remove(&self, slots: Vec<Slot>) -> Result<(), NodeError> {
        let change = Box::new(move |writer: &mut Writer| writer.remove(&slots));
        self.submit(Write::Removal, change).await.await
    }

    /// Removes the records in these slots if they still have these marks, and are neither leased
    /// nor retained. Returns their number once that is durable.
    pub(super) async fn remove_unleased(
        &self,
        records: Vec<(Slot, u128)>,
    ) -> Result<u64, NodeError> {
        let change = Box::new(move |writer: &mut Writer| writer.remove_unleased(&records));
        self.submit(Write::Removal, change).await.await
    }

    /// Ends the leases of the records in these slots, and returns the number of leases that have
    /// ended.
    pub(super) async fn stop_republishing(&self, slots: Vec<Slot>) -> Result<usize, NodeError> {
        let change = move |writer: &mut Writer| {
            let mut count = 0;
            for slot in &slots {
                count += usize::from(writer.stop_republishing(slot)?);
            }
            Ok(count)
        };
        self.submit(Write::Removal, Box::new(change)).await.await
    }

    /// Changes rows atomically, and waits until that is durable.
    pub async fn update_meta<T: Send + 'static>(
        &self,
        update: impl FnOnce(&mut Meta<'_>) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, NodeError> {
        self.enqueue(|store| store.update_meta(update)).await.await
    }

    /// Makes a change that frees space, also on a full disk, and waits until it is durable.
    pub async fn shrink<T: Send + 'static>(
        &self,
        change: impl FnOnce(&mut Store) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, NodeError> {
        self.submit(Write::Removal, Box::new(|writer| change(&mut writer.store)))
            .await
            .await
    }

    /// Stores a record on this node alone, and waits until it is durable. It is tried even while the
    /// store fails, as a small record may still fit on a full disk.
    pub async fn insert(&self, record: Record) -> Result<(), NodeError> {
        let put = move |writer: &mut Writer| writer.insert(&record);
        let verdict = self.submit(Write::Removal, Box::new(put)).await.await?;
        if verdict.is_acknowledgement() {
            Ok(())
        } else {
            Err(RecordError::Denied.into())
        }
    }

    /// Whether all applications allow the deletion of expired records now.
    pub async fn may_delete(&self) -> Result<bool, NodeError> {
        let ask = Box::new(Writer::may_delete);
        self.submit(Write::Removal, ask).await.await
    }

    /// Waits until a change is queued, so that later writes follow it. The returned future waits
    /// until it is durable.
    pub async fn enqueue<T: Send + 'static>(
        &self,
        change: impl FnOnce(&mut Store) -> Result<T, StoreError> + Send + 'static,
    ) -> BoxFuture<'_, Result<T, NodeError>> {
        let kind = |change, done| Write::Change(change, done, Prefetch::default());
        self.submit(kind, Box::new(|writer| change(&mut writer.store)))
            .await
    }

    async fn submit<T: Send + 'static>(
        &self,
        kind: fn(Change, Callback) -> Write,
        change: StoreChange<T>,
    ) -> BoxFuture<'_, Result<T, NodeError>> {
        let (applied, result) = oneshot::channel();
        let (flushed, reply) = oneshot::channel();
        // The caller may have dropped the future.
        let apply = move |writer: &mut Writer| {
            let result = change(writer).map_err(Arc::new);
            let reply = match &result {
                Ok(_) => Ok(StoreReply::Put(Vec::new())),
                Err(error) => Err(error.clone()),
            };
            drop(applied.send(result));
            reply
        };
        let write = kind(Box::new(apply), Box::new(|reply| drop(flushed.send(reply))));
        // If the writer has ended, the write is dropped, which closes `reply`.
        let _ = self.writes.send(write).await;
        Box::pin(async {
            match (reply.await.map_err(|_| NodeError::Stopped)?, result.await) {
                (_, Ok(Err(error))) => Err(NodeError::Store(error)),
                (StoreReply::Failed, _) | (_, Err(_)) => {
                    Err(self.error().map_or(NodeError::NotLeased, NodeError::Store))
                }
                (_, Ok(Ok(value))) => Ok(value),
            }
        })
    }

    /// Accepts no further writes, and waits until the waiting writes are flushed and the store is
    /// released, at most for [`CLOSE_TIMEOUT`]. Idempotent.
    pub(super) async fn close(&self) {
        self.is_closing.send_replace(true);
        if timeout(CLOSE_TIMEOUT, self.is_closing.closed())
            .await
            .is_err()
        {
            tracing::warn!("the store does not answer, so the node stops without waiting for it");
        }
    }

    fn send(&self, write: Write) -> bool {
        // A peer should not wait behind a check of a hanging database.
        let is_refused = self.health.has_timed_out() && !matches!(write, Write::Check);
        let is_sent = !is_refused && self.writes.try_send(write).is_ok();
        if !is_sent {
            self.health.count(|stats| stats.failures += 1);
        }
        is_sent
    }
}

#[cfg(test)]
pub(super) mod tests;
