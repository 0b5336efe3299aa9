//! The state that the transfers of files on one node share.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use kad_core::{Key, UnixTime};
use tokio::sync::{Mutex, Notify, OwnedMutexGuard, Semaphore, broadcast, watch};

use crate::files::tables::leases::LeaseId;

/// Chunks that all uploads have in flight, and chunks that all open files have in flight: three
/// quarters of the requests that one peer accepts. Further chunks wait here, where the wait does
/// not count as a failure of the peer.
const MAX_IN_FLIGHT: usize = 48;

/// Chunks that all open files have read ahead: 48 MiB. Beyond that, each reader fetches one chunk
/// at a time.
const MAX_READ_AHEAD: usize = 192;

/// Stripes that open files restore from parity at a time, each with about 20 MiB. Further stripes
/// wait.
const MAX_RESTORES: usize = 2;

/// Large files that are downloaded for pins at a time, each with about 40 MiB, and small files.
/// Further files wait.
const MAX_LARGE_PINS: usize = 2;
const MAX_SMALL_PINS: usize = 4;

/// Changes of pins that are buffered for a slow receiver, which then misses the oldest changes.
const MAX_CHANGES: usize = 256;

/// No semaphore is ever closed.
pub(crate) struct Transfers {
    pub(crate) writes: Semaphore,
    pub(super) read_limits: Arc<ReadLimits>,
    pub(crate) large_pins: Semaphore,
    pub(crate) small_pins: Semaphore,
    /// The leases that a task uses.
    pub(crate) leases: watch::Sender<HashMap<LeaseId, LeaseUse>>,
    /// Wakes the task that completes pins and releases leases.
    pub(crate) pinner: Notify,
    /// Downloads of pins that have failed before this time are due at once.
    pub(crate) retry_before: watch::Sender<UnixTime>,
    /// The keys whose pins have changed.
    pub(crate) changed_pins: broadcast::Sender<Key>,
    /// Held while this node writes the record of a name.
    pub(crate) naming: Mutex<()>,
    /// A lock for each mutable record that is being written.
    records: Mutex<HashMap<Key, Weak<Mutex<()>>>>,
}

/// The limits that all open files of a node share.
pub(super) struct ReadLimits {
    pub(super) in_flight: Semaphore,
    pub(super) read_ahead: Arc<Semaphore>,
    pub(super) restores: Semaphore,
}

impl Default for ReadLimits {
    fn default() -> Self {
        Self {
            in_flight: Semaphore::new(MAX_IN_FLIGHT),
            read_ahead: Arc::new(Semaphore::new(MAX_READ_AHEAD)),
            restores: Semaphore::new(MAX_RESTORES),
        }
    }
}

/// The state of the task that uses a lease.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LeaseUse {
    /// The bytes that a download has pinned, and the bytes of its file.
    pub(crate) progress: Option<(u64, u64)>,
    pub(crate) is_cancelled: bool,
}

impl Default for Transfers {
    fn default() -> Self {
        Self {
            writes: Semaphore::new(MAX_IN_FLIGHT),
            read_limits: Arc::default(),
            large_pins: Semaphore::new(MAX_LARGE_PINS),
            small_pins: Semaphore::new(MAX_SMALL_PINS),
            leases: watch::Sender::default(),
            pinner: Notify::new(),
            retry_before: watch::Sender::new(UnixTime::system()),
            changed_pins: broadcast::Sender::new(MAX_CHANGES),
            naming: Mutex::new(()),
            records: Mutex::default(),
        }
    }
}

impl Transfers {
    /// Waits until no other task writes this mutable record.
    pub(crate) async fn lock_record(&self, key: Key) -> OwnedMutexGuard<()> {
        let mut records = self.records.lock().await;
        records.retain(|_, lock| lock.strong_count() > 0);
        let lock = records
            .get(&key)
            .and_then(Weak::upgrade)
            .unwrap_or_default();
        records.insert(key, Arc::downgrade(&lock));
        drop(records);
        lock.lock_owned().await
    }

    pub(crate) fn retry_pins(&self) {
        self.retry_before.send_replace(UnixTime::system());
        self.pinner.notify_one();
    }

    pub(crate) fn on_pin_changed(&self, key: Key) {
        // There may be no receivers.
        let _ = self.changed_pins.send(key);
        self.pinner.notify_one();
    }
}
