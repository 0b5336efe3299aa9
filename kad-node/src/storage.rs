//! The thread that writes to the store. It applies waiting writes as a batch, flushes once, and answers them.
//!
//! An acknowledged record is durable, and a flush takes as long for one record as for a hundred, so the records of a
//! batch share one (group commit). Reads do not pass through this thread; they see the state of the last flush.

pub(crate) mod data_directory;
pub(crate) mod deny;
mod health;
pub(crate) mod policy;
mod purge;
mod writer;

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;

use kad_core::{NodeId, Slot, Source, StoreEntry, StoreReply, UnixTime};
use kad_store::{EvictionStats, Store, StoreError, Usage};
use tokio::sync::Notify;

use self::health::Health;
pub(crate) use self::purge::purge;
use self::writer::Writer;
use crate::storage::policy::Policy;

/// Writes that can wait for the store's thread. Further ones are answered with [`StoreReply::Failed`], which peers see
/// as a refusal. The queue takes 64 MiB with records of the largest size, 1 MiB with ordinary ones.
const MAX_WAITING: usize = 1024;

/// A message to the store's thread.
enum Write {
    /// A write with a callback for its result.
    Answered(WriteKind, Callback),
    /// Remove a damaged record, without an answer.
    Discard(Slot),
    /// Check whether the store works, after a failed read.
    Check,
}

type Callback = Box<dyn FnOnce(StoreReply) + Send>;

enum WriteKind {
    Put {
        entries: Vec<StoreEntry>,
        due: UnixTime,
        own: bool,
        source: Source,
        sender: Option<NodeId>,
    },
    Expire {
        now: UnixTime,
        limit: usize,
    },
    Remove {
        slots: Vec<Slot>,
    },
}

/// Statistics of the store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StorageStats {
    /// Records in the store, tombstones included.
    pub records: u64,
    /// Bytes of these records.
    pub bytes: u64,
    /// Records written.
    pub puts: u64,
    /// Flushes to disk. Puts per flush show the effect of group commit.
    pub flushes: u64,
    /// Microseconds spent in flushes.
    pub flush_micros: u64,
    /// Writes that failed or found the queue full.
    pub failures: u64,
    /// Whether the store refuses records at the moment, because its disk is full or fails.
    pub is_failing: bool,
    /// Damaged records that were removed, so that the next comparison with other holders restores them.
    pub discarded: u64,
    /// Records removed from the full store for nearer ones.
    pub evicted: u64,
    /// Provider records removed from a full key for others.
    pub displaced: u64,
    /// Records refused because the store was full of records nearer to this node.
    pub full_store: u64,
    /// Records refused because their sender had reached its limit.
    pub full_source: u64,
    /// Provider records refused because their key was full.
    pub full_key: u64,
    /// Own records refused because the limits for them were reached.
    pub full_own: u64,
}

#[derive(Debug, Default)]
struct Counters {
    records: AtomicU64,
    bytes: AtomicU64,
    puts: AtomicU64,
    flushes: AtomicU64,
    flush_micros: AtomicU64,
    failures: AtomicU64,
    discarded: AtomicU64,
    evictions: Mutex<EvictionStats>,
    health: Health,
}

impl Counters {
    fn note_usage(&self, usage: Usage) {
        self.records.store(usage.records, Ordering::Relaxed);
        self.bytes.store(usage.bytes, Ordering::Relaxed);
    }

    fn evictions(&self) -> EvictionStats {
        *self.evictions.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Handle of the thread that writes to the store.
pub(crate) struct Storage {
    writes: Mutex<Option<SyncSender<Write>>>,
    thread: Mutex<Option<JoinHandle<()>>>,
    counters: Arc<Counters>,
    /// Notified when the thread ends, also by a panic.
    ended: Arc<Notify>,
}

/// Notifies when it is dropped.
struct NotifyOnDrop(Arc<Notify>);

impl Drop for NotifyOnDrop {
    fn drop(&mut self) {
        self.0.notify_one();
    }
}

impl Storage {
    pub(crate) fn start(store: Store, policy: Arc<Policy>) -> io::Result<Self> {
        let (writes, waiting) = sync_channel(MAX_WAITING);
        let counters = Arc::new(Counters::default());
        counters.note_usage(store.usage());
        let ended = Arc::new(Notify::new());
        let notifier = NotifyOnDrop(Arc::clone(&ended));
        let thread = std::thread::Builder::new()
            .name("kad-store".into())
            .stack_size(256 * 1024)
            .spawn({
                let counters = counters.clone();
                move || {
                    let _notifier = notifier;
                    Writer::new(store, policy, counters).run(&waiting);
                }
            })?;
        Ok(Self {
            writes: Mutex::new(Some(writes)),
            thread: Mutex::new(Some(thread)),
            counters,
            ended,
        })
    }

    /// Waits until the store's thread has ended, which happens before [`close`](Self::close) only if it panics. Only
    /// one task may wait.
    pub(crate) async fn ended(&self) {
        self.ended.notified().await;
    }

    /// Reports a failed read, and lets the store's thread check the store.
    pub(crate) fn note_unreadable(&self, error: &StoreError) {
        self.counters.health.note_error(error);
        // If the queue is full, the waiting writes check the store as well.
        let _ = self.send(Write::Check);
    }

    /// The latest error, while the store fails.
    pub(crate) fn error(&self) -> Option<String> {
        self.counters.health.error()
    }

    /// Stores records. `done` is called on the store's thread once they are durable or refused. Returns false and drops
    /// `done` if the queue is full.
    #[must_use]
    pub(crate) fn put(
        &self,
        entries: Vec<StoreEntry>,
        due: UnixTime,
        own: bool,
        (source, sender): (Source, Option<NodeId>),
        done: impl FnOnce(StoreReply) + Send + 'static,
    ) -> bool {
        let kind = WriteKind::Put {
            entries,
            due,
            own,
            source,
            sender,
        };
        self.send(Write::Answered(kind, Box::new(done)))
    }

    /// Removes up to `limit` expired records; `done` is called as for [`put`](Self::put).
    #[must_use]
    pub(crate) fn expire(
        &self,
        now: UnixTime,
        limit: usize,
        done: impl FnOnce(StoreReply) + Send + 'static,
    ) -> bool {
        self.send(Write::Answered(WriteKind::Expire { now, limit }, Box::new(done)))
    }

    /// Removes a damaged record, without waiting for the result.
    pub(crate) fn discard(&self, slot: Slot) {
        // If the queue is full, the record stays until the next read finds it.
        let _ = self.send(Write::Discard(slot));
    }

    /// Removes the records in these slots, and waits until that is durable. False if the store is closed or cannot
    /// write.
    pub(crate) fn remove(&self, slots: Vec<Slot>) -> bool {
        // Clone the sender, so that the lock is not held while this waits for space in the queue.
        let writes = self.writes.lock().ok().and_then(|writes| writes.clone());
        let (done, replies) = sync_channel(1);
        let answer = Box::new(move |reply| {
            // The receiver below still exists.
            let _ = done.send(reply);
        });
        let write = Write::Answered(WriteKind::Remove { slots }, answer);
        writes.is_some_and(|writes| writes.send(write).is_ok())
            && matches!(replies.recv(), Ok(StoreReply::Expired { .. }))
    }

    pub(crate) fn stats(&self) -> StorageStats {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let evictions = self.counters.evictions();
        StorageStats {
            records: read(&self.counters.records),
            bytes: read(&self.counters.bytes),
            puts: read(&self.counters.puts),
            flushes: read(&self.counters.flushes),
            flush_micros: read(&self.counters.flush_micros),
            failures: read(&self.counters.failures),
            is_failing: self.error().is_some(),
            discarded: read(&self.counters.discarded),
            evicted: evictions.evicted,
            displaced: evictions.displaced,
            full_store: evictions.full_store,
            full_source: evictions.full_source,
            full_key: evictions.full_key,
            full_own: evictions.full_own,
        }
    }

    /// Accepts no further writes, and waits until the waiting ones are flushed. Idempotent.
    pub(crate) fn close(&self) {
        drop(self.writes.lock().ok().and_then(|mut writes| writes.take()));
        let thread = self.thread.lock().ok().and_then(|mut thread| thread.take());
        if let Some(thread) = thread
            && thread.join().is_err()
        {
            tracing::error!("the store's thread has panicked");
        }
    }

    fn send(&self, write: Write) -> bool {
        let sent = match self.writes.lock() {
            Ok(writes) => writes
                .as_ref()
                .is_some_and(|writes| writes.try_send(write).is_ok()),
            Err(_) => false,
        };
        if !sent {
            self.counters.failures.fetch_add(1, Ordering::Relaxed);
        }
        sent
    }
}

#[cfg(test)]
mod tests;
