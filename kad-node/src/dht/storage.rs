//! The thread that writes to the store. It applies waiting writes as a batch, flushes once, and
//! answers them.
//!
//! An acknowledged record is durable, and a flush takes as long for one record as for a hundred, so
//! the records of a batch share one (group commit). Reads do not pass through this thread; they see
//! the state of the last flush.

pub(crate) mod change_log;
pub(crate) mod data_directory;
pub(crate) mod deny;
mod disk;
mod health;
pub(crate) mod policy;
mod purge;
pub(crate) mod saved_state;
pub(crate) mod table;
mod writer;

use std::io;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::BoxFuture;
use kad_core::raw::{Origin, Slot, Source, StoreEntry, StoreReply};
use kad_core::{Key, Kind, NodeId, Record, RecordError, UnixTime};
use kad_store::{CallMonitor, Meta, Prefetch, Store, StoreError};
use tokio::sync::{Semaphore, oneshot, watch};

use self::change_log::ChangeLog;
use self::health::Health;
pub use self::health::StorageStats;
use self::policy::Policy;
pub(crate) use self::purge::purge;
use self::writer::{Callback, Change, Write, Writer};
use crate::dht::error::NodeError;
use crate::members::shared_set::rows::SharedState;

/// Writes that can wait for the store's thread. Further ones are answered with
/// [`StoreReply::Failed`], which peers see as a refusal.
const MAX_WAITING: usize = 1024;

/// Bytes of the records that can wait for their flush: 64 MiB. Further records are refused too.
const MAX_WAITING_BYTES: usize = kad_store::MAX_BATCH_BYTES;

/// The pause of a write of this node that finds the queue full.
const FULL_QUEUE_DELAY: Duration = Duration::from_millis(10);

/// The longest wait for the last flush. Acknowledged writes are durable without it.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

type StoreChange<T> = Box<dyn FnOnce(&mut Writer) -> Result<T, StoreError> + Send>;

/// Handle of the thread that writes to the store.
pub(crate) struct Storage {
    writes: Mutex<Option<SyncSender<Write>>>,
    /// Disconnected when the thread ends. Unlike a `JoinHandle`, it allows a wait with a time
    /// limit.
    thread: Mutex<Option<Receiver<()>>>,
    /// A permit for each of [`MAX_WAITING_BYTES`].
    waiting_bytes: Arc<Semaphore>,
    health: Arc<Health>,
    pub(crate) shared: Arc<SharedState>,
    /// Closed when the thread ends, also by a panic.
    running: watch::Receiver<()>,
    /// The signed records that readers see since the latest flushes.
    pub(crate) change_log: watch::Receiver<ChangeLog>,
}

impl Storage {
    /// `file` is the database of the store, if that is in the data directory.
    pub(crate) fn start(
        store: Store,
        calls: CallMonitor,
        file: Option<PathBuf>,
        policy: Arc<Policy>,
    ) -> io::Result<Self> {
        let (writes, waiting) = sync_channel(MAX_WAITING);
        let (is_running, running) = watch::channel(());
        let health = Arc::new(Health::new(calls));
        let shared = Arc::<SharedState>::default();
        let writer = Writer::new(store, file, policy, health.clone(), shared.clone());
        let change_log = writer.change_log.subscribe();
        let (is_alive, thread) = sync_channel(0);
        std::thread::Builder::new()
            .name("kad-store".into())
            .stack_size(256 * 1024)
            .spawn(move || {
                writer.run(&waiting);
                drop((is_running, is_alive));
            })?;
        Ok(Self {
            writes: Mutex::new(Some(writes)),
            thread: Mutex::new(Some(thread)),
            waiting_bytes: Arc::new(Semaphore::new(MAX_WAITING_BYTES)),
            health,
            shared,
            running,
            change_log,
        })
    }

    /// Waits until the store's thread has ended, which happens before [`close`](Self::close) only
    /// if it panics, or if another node has taken over the store.
    pub(crate) async fn ended(&self) {
        let _ = self.running.clone().changed().await;
    }

    /// Reports a failed read, and lets the store's thread check the store.
    pub(crate) fn on_read_error(&self, error: &StoreError) {
        self.health.on_error(error);
        // If the queue is full, the waiting writes check the store as well.
        let _ = self.send(Write::Check);
    }

    /// The latest error, while the store fails.
    pub(crate) fn error(&self) -> Option<String> {
        self.health.error()
    }

    /// Whether a call of the backend is overdue, or has timed out and the store has not recovered
    /// since.
    pub(crate) fn is_unresponsive(&self) -> bool {
        self.health.is_unresponsive()
    }

    /// Whether the store has failed to renew its claim for so long that another node may run with
    /// this node's id.
    pub(crate) fn may_be_taken_over(&self) -> bool {
        self.health.may_be_taken_over()
    }

    /// Changes whenever the store works again after a failure.
    pub(crate) fn recoveries(&self) -> watch::Receiver<()> {
        self.health.recoveries.subscribe()
    }

    pub(crate) fn stats(&self) -> StorageStats {
        self.health.stats()
    }

    /// Stores records. `done` is called on the store's thread once they are durable or refused.
    /// Returns false and drops `done` if the queue is full.
    #[must_use]
    pub(crate) fn put(
        &self,
        entries: Vec<StoreEntry>,
        origin: Origin,
        done: impl FnOnce(StoreReply) + Send + 'static,
    ) -> bool {
        let records = entries
            .iter()
            .filter_map(|entry| entry.record.as_ref().ok());
        let bytes: usize = records.map(|record| record.as_bytes().len()).sum();
        let bytes = bytes.min(MAX_WAITING_BYTES) as u32;
        let Ok(permit) = self.waiting_bytes.clone().try_acquire_many_owned(bytes) else {
            self.health.count(|stats| stats.failures += 1);
            return false;
        };
        let reads = Prefetch::for_puts(&entries, origin);
        let put = move |writer: &mut Writer| Ok(writer.put(entries, origin));
        let done = move |reply| {
            drop(permit);
            done(reply);
        };
        self.send(Write::new(reads, put, done))
    }

    /// Extends the lifetimes of immutable values; `done` is called as for [`put`](Self::put).
    #[must_use]
    pub(crate) fn renew(
        &self,
        values: Vec<(Key, UnixTime)>,
        source: Source,
        done: impl FnOnce(StoreReply) + Send + 'static,
    ) -> bool {
        let reads = Prefetch::for_values(values.iter().map(|(key, _)| *key));
        self.send(Write::new(
            reads,
            move |writer| Ok(writer.renew(&values, source)),
            done,
        ))
    }

    /// Records that pinned values were republished; `done` is called as for [`put`](Self::put).
    #[must_use]
    pub(crate) fn reschedule(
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

    /// Calls `done` with the space for new data of an address group, once all earlier writes are
    /// applied.
    #[must_use]
    pub(crate) fn space(
        &self,
        source: Source,
        done: impl FnOnce(StoreReply) + Send + 'static,
    ) -> bool {
        self.send(Write::Space(source, Box::new(done)))
    }

    /// Removes up to `limit` expired records; `done` is called as for [`put`](Self::put).
    #[must_use]
    pub(crate) fn expire(
        &self,
        now: UnixTime,
        limit: usize,
        done: impl FnOnce(StoreReply) + Send + 'static,
    ) -> bool {
        self.send(Write::removal(
            move |writer| writer.expire(now, limit),
            done,
        ))
    }

    /// Removes a damaged record, without waiting for the result.
    pub(crate) fn discard(&self, slot: Slot) {
        // If the queue is full, the record stays until the next read finds it.
        let _ = self.send(Write::Discard(slot));
    }

    /// Replaces a row if it differs, without waiting for the result.
    pub(crate) fn save_row(&self, key: String, value: Vec<u8>) {
        let update = |meta: &mut Meta<'_>| {
            if meta.get(key.as_bytes())?.is_none_or(|saved| saved != value) {
                meta.insert(key, value);
            }
            Ok(StoreReply::Put(Vec::new()))
        };
        // If the queue is full, the row keeps its value until the next call.
        let _ = self.send(Write::new(
            Prefetch::default(),
            |writer| writer.store.update_meta(update),
            drop,
        ));
    }

    /// Removes the records in these slots, and blocks until that is durable.
    pub(crate) fn remove(&self, slots: Vec<Slot>) -> Result<(), StoreError> {
        // Clone the sender, so that the lock is not held while this waits for space in the queue.
        let writes = self.writes.lock().ok().and_then(|writes| writes.clone());
        let (done, replies) = sync_channel(1);
        let done = move |reply| drop(done.send(reply));
        let write = Write::removal(move |writer| writer.remove(&slots), done);
        if writes.is_some_and(|writes| writes.send(write).is_ok())
            && let Ok(StoreReply::Expired { .. }) = replies.recv()
        {
            return Ok(());
        }
        let failed = |reason| StoreError::Io(io::Error::other(reason));
        Err(self.error().map_or(StoreError::Closed, failed))
    }

    /// Changes the tables of pins atomically, and waits until that is durable.
    pub(crate) async fn update_meta<T: Send + 'static>(
        &self,
        update: impl FnOnce(&mut Meta<'_>) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, NodeError> {
        self.enqueue(|store| store.update_meta(update)).await.await
    }

    /// Makes a change that frees space, also on a full disk, and waits until it is durable.
    pub(crate) async fn shrink<T: Send + 'static>(
        &self,
        change: impl FnOnce(&mut Store) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, NodeError> {
        self.submit(Write::Removal, Box::new(|writer| change(&mut writer.store)))
            .await
            .await
    }

    /// Adds an entry to the shared set, and waits until it is durable.
    pub(crate) async fn insert_shared(&self, entry: Record) -> Result<(), NodeError> {
        let kind = |change, done| Write::Change(change, done, Prefetch::default());
        let put =
            |writer: &mut Writer| Ok(writer.put(vec![entry.into()], Origin::Peer(Source::UNKNOWN)));
        match self.submit(kind, Box::new(put)).await.await? {
            StoreReply::Put(verdicts)
                if verdicts.iter().all(|verdict| verdict.is_acknowledgement()) =>
            {
                Ok(())
            }
            _ => Err(self
                .error()
                .map_or_else(|| RecordError::Denied.into(), NodeError::Store)),
        }
    }

    /// Waits until a change is queued, so that later writes follow it. The returned future waits
    /// until it is durable.
    pub(crate) async fn enqueue<T: Send + 'static>(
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
        let apply = move |writer: &mut Writer| match change(writer) {
            Ok(value) => {
                drop(applied.send(Ok(value)));
                Ok(StoreReply::Put(Vec::new()))
            }
            Err(error) => {
                drop(applied.send(Err(error.to_string())));
                Err(error)
            }
        };
        let mut write = kind(Box::new(apply), Box::new(|reply| drop(flushed.send(reply))));
        let try_send = |write| self.writes.lock().ok()?.as_ref()?.try_send(write).err();
        while let Some(TrySendError::Full(returned)) = try_send(write) {
            write = returned;
            tokio::time::sleep(FULL_QUEUE_DELAY).await;
        }
        Box::pin(async {
            match (reply.await.map_err(|_| NodeError::Stopped)?, result.await) {
                (_, Ok(Err(error))) => Err(NodeError::Store(error)),
                (StoreReply::Failed, _) | (_, Err(_)) => {
                    Err(self.error().map_or(NodeError::NotPinned, NodeError::Store))
                }
                (_, Ok(Ok(value))) => Ok(value),
            }
        })
    }

    /// Accepts no further writes, and blocks until the waiting writes are flushed and the store is
    /// released, at most for [`CLOSE_TIMEOUT`]. Idempotent.
    pub(crate) fn close(&self) {
        drop(self.writes.lock().ok().and_then(|mut writes| writes.take()));
        let thread = self.thread.lock().ok().and_then(|mut thread| thread.take());
        if thread.is_some_and(|thread| {
            thread.recv_timeout(CLOSE_TIMEOUT) == Err(RecvTimeoutError::Timeout)
        }) {
            tracing::warn!("the store does not answer, so the node stops without waiting for it");
        }
    }

    fn send(&self, write: Write) -> bool {
        // A peer should not wait behind a check of a hanging database.
        let is_refused = self.health.has_timed_out() && !matches!(write, Write::Check);
        let sent = !is_refused
            && (self.writes.lock()).is_ok_and(|writes| {
                writes
                    .as_ref()
                    .is_some_and(|writes| writes.try_send(write).is_ok())
            });
        if !sent {
            self.health.count(|stats| stats.failures += 1);
        }
        sent
    }
}

/// Runs an operation on the store on a thread that may block. It continues if the future is
/// dropped.
pub(crate) async fn blocking<T: Send + 'static>(
    operation: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, NodeError> {
    match tokio::task::spawn_blocking(operation).await {
        Ok(result) => result.map_err(|error| NodeError::Store(error.to_string())),
        Err(_) => Err(NodeError::Stopped),
    }
}

/// The slot of an immutable or a mutable record.
pub(crate) fn slot(key: Key, kind: Kind) -> Slot {
    let provider = NodeId::default();
    Slot {
        key,
        kind,
        provider,
    }
}

#[cfg(test)]
pub(crate) mod tests;
