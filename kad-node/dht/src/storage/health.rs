//! Statistics of the store, and whether it works.

use std::sync::Arc;
use std::time::Duration;

use kad_core::{ErrorChain, UnixTime};
use kad_store::{CallMonitor, StoreError};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

/// The time without a commit after which a failing store may soon belong to another node. It leaves
/// a third of [`TAKEOVER_DELAY`](kad_store::TAKEOVER_DELAY) as a margin.
const CLAIM_LIFETIME: Duration = Duration::from_secs(10);

/// Statistics of the store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StorageStats {
    /// Unexpired records in the store, tombstones included.
    pub records: u64,
    /// Bytes of these records.
    pub bytes: u64,
    /// The bytes that count towards `max_bytes`: at least 2 KiB for each record, also after its
    /// expiry.
    pub counted_bytes: u64,
    /// The part of `counted_bytes` that waits for deletion: expired records, and records that an
    /// application has released but can still restore.
    pub expired_bytes: u64,
    /// The limit, [`Limits::max_bytes`](kad_store::Limits::max_bytes).
    pub max_bytes: u64,
    /// The part of `counted_bytes` that this node has leased.
    pub leased_bytes: u64,
    /// The counted bytes of the tombstones that a cluster keeps until they are
    /// [dropped](crate::pairs::Pairs::drop_tombstones).
    pub tombstone_bytes: u64,
    /// Bytes of new data that still fit, given the limit, its reserve and the disk.
    pub free_bytes: u64,
    /// The part of `free_bytes` that repair may use. In an open network, it leaves the last tenth of
    /// the store to direct writes.
    pub free_bytes_for_repair: u64,
    /// Bytes that the store takes on this machine's disk; 0 for a store in memory.
    pub disk_bytes: u64,
    /// Whether the disk is so full that the store refuses chunks, the parts of large objects.
    pub is_disk_full: bool,
    /// Records written.
    pub puts: u64,
    /// Flushes to disk. Puts per flush show the effect of group commit.
    pub flushes: u64,
    /// Microseconds spent in flushes.
    pub flush_micros: u64,
    /// Writes that failed or found the queue full.
    pub failures: u64,
    /// Whether the store refuses records at the moment, because its disk or database is full, fails
    /// or hangs.
    pub is_failing: bool,
    /// How often the index was rebuilt, because the database had lost commits or rows, or applied
    /// a commit late.
    pub rebuilds: u64,
    /// Records that were found damaged since the start.
    pub damage_found: u64,
    /// Records that are damaged now. The node fetches them from other holders.
    pub damaged: u64,
    /// The earliest time at which a leased record is due to be republished, which may be in the past.
    pub first_due: Option<UnixTime>,
    /// Bytes of the records that the scrub has checked for damage.
    pub scrubbed_bytes: u64,
    /// Records refused because the store had reached its limit.
    pub full_store: u64,
    /// Records refused because the disk was nearly full.
    pub full_disk: u64,
    /// Records refused because their subnet had used its quota.
    pub full_source: u64,
    /// Provider records refused because their key was full.
    pub full_key: u64,
}

/// Shared by the writer and its handle. The lock is never held during I/O of the store.
#[derive(Debug)]
pub(super) struct Health {
    state: Mutex<State>,
    calls: CallMonitor,
    /// Notified when the store works again after a failure.
    pub(super) recoveries: watch::Sender<()>,
    /// The sender of [`Storage::row_changes`](super::Storage::row_changes).
    pub(super) row_changes: watch::Sender<()>,
    /// Notified when the store has flagged records as damaged.
    pub(super) damage: watch::Sender<()>,
}

#[derive(Debug, Default)]
struct State {
    stats: StorageStats,
    /// When the store has work for an expiry; `None` if it has none until the next write.
    expiry_due: Option<UnixTime>,
    /// The latest error, while the store fails.
    error: Option<Arc<StoreError>>,
    /// Whether that error is a timeout.
    has_timed_out: bool,
    /// Whether another node has taken over the store. The error does not change afterwards.
    is_fenced: bool,
}

impl Health {
    pub(super) fn new(calls: CallMonitor) -> Self {
        Self {
            state: Mutex::default(),
            calls,
            recoveries: watch::Sender::default(),
            row_changes: watch::Sender::default(),
            damage: watch::Sender::default(),
        }
    }

    /// Marks the store as failing. An error of a single record is only logged.
    pub(super) fn on_error(&self, error: &Arc<StoreError>) {
        if is_lasting(error) {
            self.on_failure(error);
        } else {
            tracing::error!(error = %ErrorChain(&error), "a record could not be read or written");
        }
    }

    /// Marks the store as failing, whatever the error is.
    pub(super) fn on_failure(&self, error: &Arc<StoreError>) {
        if self.set_error(Some(error)) {
            tracing::debug!(error = %ErrorChain(&error), "the store still fails");
        } else {
            tracing::error!(
                error = %ErrorChain(&error),
                "the store fails; this node accepts no records until it works again, and serves \
                 those that it can read"
            );
        }
    }

    pub(super) fn on_success(&self) {
        if self.set_error(None) {
            tracing::info!("the store works again");
            self.recoveries.send_replace(());
            self.row_changes.send_replace(());
        }
    }

    pub(super) fn error(&self) -> Option<Arc<StoreError>> {
        let error = self.lock().error.clone();
        error.or_else(|| {
            self.calls
                .is_overdue()
                .then(|| Arc::new(StoreError::Timeout))
        })
    }

    pub(super) fn has_timed_out(&self) -> bool {
        self.lock().has_timed_out
    }

    pub(super) fn is_unresponsive(&self) -> bool {
        self.has_timed_out() || self.calls.is_overdue()
    }

    pub(super) fn is_fenced(&self) -> bool {
        self.lock().is_fenced
    }

    /// Whether the store has a claim, which heartbeats renew.
    pub(super) fn has_claim(&self) -> bool {
        self.calls.claim_age().is_some()
    }

    pub(super) fn may_be_taken_over(&self) -> bool {
        self.is_fenced() || self.calls.claim_age() > Some(CLAIM_LIFETIME) && self.error().is_some()
    }

    pub(super) fn stats(&self) -> StorageStats {
        let mut stats = self.lock().stats;
        stats.is_failing |= self.calls.is_overdue();
        stats
    }

    pub(super) fn is_expiry_due(&self, now: UnixTime) -> bool {
        self.lock().expiry_due.is_some_and(|due| due <= now)
    }

    pub(super) fn set_expiry_due(&self, due: Option<UnixTime>) {
        self.lock().expiry_due = due;
    }

    pub(super) fn count(&self, update: impl FnOnce(&mut StorageStats)) {
        update(&mut self.lock().stats);
    }

    /// Returns whether the store was failing before.
    fn set_error(&self, error: Option<&Arc<StoreError>>) -> bool {
        let mut state = self.lock();
        if state.is_fenced {
            return true;
        }
        let cause = error.map(Arc::as_ref);
        state.is_fenced = matches!(cause, Some(StoreError::Fenced));
        state.has_timed_out = matches!(cause, Some(StoreError::Timeout));
        state.stats.is_failing = error.is_some();
        std::mem::replace(&mut state.error, error.cloned()).is_some()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

/// Whether an error affects the whole store, so that the next operation is likely to fail too.
pub(super) const fn is_lasting(error: &StoreError) -> bool {
    matches!(
        error,
        StoreError::Io(_)
            | StoreError::Backend(_)
            | StoreError::Closed
            | StoreError::Conflict
            | StoreError::Fenced
            | StoreError::Timeout
    )
}
