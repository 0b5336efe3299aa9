//! Statistics of the store, and whether it works.

use std::sync::{Mutex, MutexGuard, PoisonError};

use kad_store::StoreError;

/// Statistics of the store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StorageStats {
    /// Unexpired records in the store, tombstones included.
    pub records: u64,
    /// Bytes of these records.
    pub bytes: u64,
    /// Their bytes as they count towards `max_bytes`: at least 2 KiB for each record.
    pub counted_bytes: u64,
    /// The limit, [`Limits::max_bytes`](kad_store::Limits::max_bytes).
    pub max_bytes: u64,
    /// The part of `counted_bytes` that this node has pinned.
    pub pinned_bytes: u64,
    /// Bytes of new data that still fit, given the limit, its reserve and the disk.
    pub free_bytes: u64,
    /// Bytes that the store takes on this machine's disk; 0 for a store in memory.
    pub disk_bytes: u64,
    /// Whether the disk is so full that the store refuses chunks of files.
    pub is_disk_full: bool,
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
    /// Bytes of the records that the scrub has checked for damage.
    pub scrubbed_bytes: u64,
    /// Records refused because the store had reached its limit.
    pub full_store: u64,
    /// Records refused because the disk was nearly full.
    pub full_disk: u64,
    /// Records refused because their address group had used its share.
    pub full_source: u64,
    /// Provider records refused because their key was full.
    pub full_key: u64,
}

/// Shared by the store's thread and its handle. The lock is never held during I/O of the store.
#[derive(Debug, Default)]
pub(super) struct Health(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    stats: StorageStats,
    /// The latest error, while the store fails.
    error: Option<String>,
}

impl Health {
    /// Marks the store as failing. An error of a single record is only logged.
    pub(super) fn on_error(&self, error: &StoreError) {
        if !is_lasting(error) {
            tracing::error!(%error, "a record could not be read or written");
        } else if self.set_error(Some(error.to_string())) {
            tracing::debug!(%error, "the store still fails");
        } else {
            tracing::error!(
                %error,
                "the store fails; this node accepts no records until it works again, and serves those that it can read"
            );
        }
    }

    pub(super) fn on_success(&self) {
        if self.set_error(None) {
            tracing::info!("the store works again");
        }
    }

    pub(super) fn error(&self) -> Option<String> {
        self.lock().error.clone()
    }

    pub(super) fn stats(&self) -> StorageStats {
        self.lock().stats
    }

    pub(super) fn count(&self, update: impl FnOnce(&mut StorageStats)) {
        update(&mut self.lock().stats);
    }

    /// Returns whether the store was failing before.
    fn set_error(&self, error: Option<String>) -> bool {
        let mut state = self.lock();
        state.stats.is_failing = error.is_some();
        std::mem::replace(&mut state.error, error).is_some()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Whether an error affects the whole store, so that the next operation is likely to fail too.
pub(super) const fn is_lasting(error: &StoreError) -> bool {
    matches!(
        error,
        StoreError::Io(_) | StoreError::Backend(_) | StoreError::Closed | StoreError::Conflict
    )
}
