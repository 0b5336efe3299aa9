//! Time limits for the calls of a backend that may hang.

use std::ops::Range;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::backend::time_limit;
use crate::{Backend, Commit, Pair, StoreError, Table};

/// Calls of one kind that may still run after their deadline. Each has a thread, so further calls
/// fail immediately.
const MAX_ABANDONED: usize = 64;

/// The attempts of a call that reaches its time limit while the database answers other calls.
const ATTEMPTS: usize = 3;

/// For this time after a call has failed, no call is repeated, as the database is not merely slow.
const FAILURE_MEMORY: Duration = Duration::from_secs(60);

/// A backend whose calls fail with [`StoreError::Timeout`] after their
/// [time limits](Backend#time-limits). A node wraps its backend in this type by itself.
///
/// A read or a commit that reaches its limit is tried twice more, if the database still reports its
/// version and no call has failed within a minute. So one slow call delays a write, and does not fail it.
///
/// Each call runs on a worker thread, which later calls reuse unless it is abandoned at the
/// deadline. While 64 abandoned reads still run, further reads fail immediately, and likewise for
/// writes.
///
/// The calls of an [exclusive](Backend::is_exclusive) backend run on the calling thread, and are
/// only [watched](CallMonitor::is_overdue): a slow disk is not a failure, and a second attempt
/// would wait for the same disk.
pub struct Deadlines {
    backend: Arc<dyn Backend>,
    monitor: CallMonitor,
    /// Workers without a call; at most one for each concurrent caller.
    idle: Mutex<Vec<Worker>>,
    abandoned_reads: Threads,
    /// The threads of writes that timed out. They count apart from the reads, so that reads which
    /// never end do not keep the writer from trying again.
    abandoned_writes: Threads,
    /// When a call has last failed with a timeout.
    last_failure: Mutex<Option<Instant>>,
}

type Threads = Mutex<Vec<JoinHandle<()>>>;

/// A thread that runs calls, and ends once its sender is dropped.
struct Worker {
    calls: SyncSender<Box<dyn FnOnce() + Send>>,
    thread: JoinHandle<()>,
}

impl Worker {
    fn spawn() -> Result<Self, StoreError> {
        let (calls, receiver) = sync_channel::<Box<dyn FnOnce() + Send>>(1);
        let thread = thread::Builder::new()
            .name("kad-backend".into())
            .spawn(move || receiver.into_iter().for_each(|call| call()))?;
        Ok(Self { calls, thread })
    }
}

/// Shows whether the calls of a [`Deadlines`] make progress. Cheap to clone; it does not keep the
/// backend open.
#[derive(Debug, Clone, Default)]
pub struct CallMonitor(Arc<Mutex<Calls>>);

#[derive(Debug, Default)]
struct Calls {
    /// For each waiting thread, the time at which its call becomes overdue.
    overdue_at: Vec<Instant>,
    last_commit: Option<Instant>,
}

impl CallMonitor {
    /// Whether a running call has used 30 % of its time limit, and at least 3 s. An exclusive
    /// backend gets ten times as long.
    #[must_use]
    pub fn is_overdue(&self) -> bool {
        let now = Instant::now();
        self.0.lock().overdue_at.iter().any(|at| *at <= now)
    }

    /// The time since a commit has last renewed the [claim](crate::Store::claim); `None` before the
    /// first commit, and for an exclusive backend.
    #[must_use]
    pub fn claim_age(&self) -> Option<Duration> {
        self.0.lock().last_commit.map(|at| at.elapsed())
    }

    fn watch(&self, overdue_after: Duration) -> RunningCall<'_> {
        let overdue_at = Instant::now() + overdue_after;
        self.0.lock().overdue_at.push(overdue_at);
        RunningCall {
            monitor: self,
            overdue_at,
        }
    }
}

/// Removes a call from its monitor, also if the call panics.
struct RunningCall<'a> {
    monitor: &'a CallMonitor,
    overdue_at: Instant,
}

impl Drop for RunningCall<'_> {
    fn drop(&mut self) {
        let calls = &mut self.monitor.0.lock().overdue_at;
        if let Some(position) = calls.iter().position(|at| *at == self.overdue_at) {
            calls.swap_remove(position);
        }
    }
}

impl Deadlines {
    /// Wraps a backend.
    #[must_use]
    pub fn new(backend: impl Backend) -> Self {
        Self {
            backend: Arc::new(backend),
            monitor: CallMonitor::default(),
            idle: Mutex::default(),
            abandoned_reads: Threads::default(),
            abandoned_writes: Threads::default(),
            last_failure: Mutex::default(),
        }
    }

    /// The monitor of this backend's calls.
    #[must_use]
    pub fn monitor(&self) -> CallMonitor {
        self.monitor.clone()
    }

    /// Repeats an attempt that times out. A repeated attempt gets the version of the database.
    fn persist<T>(
        &self,
        attempt: impl Fn(Option<u64>) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let mut result = attempt(None);
        if !matches!(result, Err(StoreError::Timeout)) {
            return result;
        }
        let last_failure = *self.last_failure.lock();
        if last_failure.is_none_or(|at| at.elapsed() > FAILURE_MEMORY) {
            let _overdue = self.monitor.watch(Duration::ZERO);
            for _ in 1..ATTEMPTS {
                let Ok(version) = self.version() else { break };
                result = attempt(Some(version));
                if !matches!(result, Err(StoreError::Timeout)) {
                    return result;
                }
            }
        }
        *self.last_failure.lock() = Some(Instant::now());
        result
    }

    fn commit_once(&self, commit: Commit<'_>) -> Result<(), StoreError> {
        let Commit { expected, next, .. } = commit;
        let changes = commit.changes.to_vec();
        self.call(
            &self.abandoned_writes,
            time_limit::of_commit(commit),
            move |backend| {
                backend.commit(Commit {
                    expected,
                    next,
                    changes: &changes,
                })
            },
        )
    }

    fn call<T: Send + 'static>(
        &self,
        abandoned: &Threads,
        limit: Duration,
        call: impl FnOnce(&dyn Backend) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let overdue_after = limit.max(time_limit::BASE) * 3 / 10;
        if self.backend.is_exclusive() {
            let _running = self.monitor.watch(overdue_after * 10);
            return call(&*self.backend);
        }
        abandoned.lock().retain(|thread| !thread.is_finished());
        if abandoned.lock().len() >= MAX_ABANDONED {
            return Err(StoreError::Timeout);
        }
        let _running = self.monitor.watch(overdue_after);
        let backend = self.backend.clone();
        let (sender, result) = sync_channel(1);
        let idle = self.idle.lock().pop();
        let worker = idle.map_or_else(Worker::spawn, Ok)?;
        let call = move || {
            let result = call(&*backend);
            // The caller may close the database as soon as it has the result.
            drop(backend);
            drop(sender.send(result));
        };
        let sent = worker.calls.send(Box::new(call));
        sent.expect("only a worker that has returned its result is reused");
        match result.recv_timeout(limit) {
            Ok(result) => {
                self.idle.lock().push(worker);
                result
            }
            Err(RecvTimeoutError::Timeout) => {
                abandoned.lock().push(worker.thread);
                Err(StoreError::Timeout)
            }
            Err(RecvTimeoutError::Disconnected) => {
                let ended = worker.thread.join();
                resume_unwind(ended.expect_err("only a panic prevents the result"))
            }
        }
    }
}

impl Backend for Deadlines {
    fn get(&self, table: Table, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StoreError> {
        self.persist(|_| {
            let keys: Vec<Vec<u8>> = keys.iter().map(|key| key.to_vec()).collect();
            self.call(
                &self.abandoned_reads,
                time_limit::of_read(table, keys.len()),
                move |backend| backend.get(table, &Vec::from_iter(keys.iter().map(Vec::as_slice))),
            )
        })
    }

    fn range(
        &self,
        table: Table,
        range: Range<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Pair>, StoreError> {
        self.persist(|_| {
            let start = range.start.to_vec();
            let end = range.end.to_vec();
            self.call(
                &self.abandoned_reads,
                time_limit::of_read(table, limit),
                move |backend| backend.range(table, &start..&end, limit),
            )
        })
    }

    fn version(&self) -> Result<u64, StoreError> {
        self.call(
            &self.abandoned_writes,
            time_limit::VERSION,
            Backend::version,
        )
    }

    fn commit(&self, commit: Commit<'_>) -> Result<(), StoreError> {
        // The version lets only one attempt take effect, which may be an abandoned attempt.
        let is_applied = |version| version == commit.next && commit.next != commit.expected;
        self.persist(|version| match version {
            None => self.commit_once(commit),
            Some(version) if is_applied(version) => Ok(()),
            Some(_) => match self.commit_once(commit) {
                Err(StoreError::Conflict) if self.version().is_ok_and(is_applied) => Ok(()),
                result => result,
            },
        })?;
        self.monitor.0.lock().last_commit = (!self.is_exclusive()).then(Instant::now);
        Ok(())
    }

    fn maintain(&self) -> Result<(), StoreError> {
        self.call(&self.abandoned_writes, time_limit::BASE, Backend::maintain)
    }

    fn needs_maintenance(&self) -> bool {
        self.backend.needs_maintenance()
    }

    fn is_exclusive(&self) -> bool {
        self.backend.is_exclusive()
    }

    fn is_durable(&self) -> bool {
        self.backend.is_durable()
    }

    fn take_lost_bodies(&self) -> Vec<Bytes> {
        self.backend.take_lost_bodies()
    }

    fn disk_bytes(&self) -> u64 {
        self.backend.disk_bytes()
    }
}

#[cfg(test)]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};

    use super::*;
    use crate::MemoryBackend;

    #[test]
    fn a_worker_is_reused_until_its_call_hangs_or_panics() {
        let deadlines = Deadlines::new(MemoryBackend::default());
        let abandoned = Threads::default();
        let limit = time_limit::BASE;
        let worker = || {
            let id = deadlines.call(&abandoned, limit, |_| Ok(thread::current().id()));
            id.unwrap()
        };
        let first = worker();
        assert_ne!(first, thread::current().id());
        assert_eq!(worker(), first);

        let (release, released) = sync_channel::<()>(0);
        let hanging = deadlines.call(&abandoned, Duration::ZERO, move |_| Ok(released.recv()));
        assert!(matches!(hanging, Err(StoreError::Timeout)));
        let second = worker();
        assert_ne!(second, first);
        drop(release);
        abandoned.lock().pop().unwrap().join().unwrap();

        let panicking = || deadlines.call::<()>(&abandoned, limit, |_| panic!("a bug"));
        assert!(catch_unwind(AssertUnwindSafe(panicking)).is_err());
        assert_ne!(worker(), second);
    }
}
