//! The state that the files and pins of one node share.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use kad_core::{Key, UnixTime};
use kad_dht::SpawnError;
use kad_dht::unstable::Environment;
use tokio::sync::{Mutex, Notify, Semaphore, broadcast, watch};

use super::code::Parity;
use crate::AppNode;
use crate::files::tables::leases::LeaseId;
use crate::members::JoinFile;
use crate::members::shared_set::entry::Author;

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

/// How long the removal of a pin can be undone by default: 7 days.
pub const DEFAULT_UNDO_PERIOD: Duration = Duration::from_secs(7 * 24 * 3600);

/// No semaphore is ever closed.
pub(crate) struct State {
    pub(crate) writes: Semaphore,
    pub(super) read_limits: Arc<ReadLimits>,
    pub(crate) large_pins: Semaphore,
    pub(crate) small_pins: Semaphore,
    /// The leases that a task uses.
    pub(crate) leases: watch::Sender<HashMap<LeaseId, LeaseUse>>,
    /// Wakes the task that completes pins and releases leases.
    pub(crate) pinner: Notify,
    /// Downloads of pins that have failed before this time are due immediately.
    pub(crate) retry_before: watch::Sender<UnixTime>,
    /// The keys whose pins have changed.
    pub(crate) changed_pins: broadcast::Sender<Key>,
    /// Held while this node numbers a version, and writes the record of its name.
    pub(crate) naming: Mutex<()>,
    /// The parity of files that are stored without one of their own.
    pub(crate) parity: Parity,
    pub(crate) undo_period: Duration,
    /// Signs the changes of pins; `None` outside a network of members.
    pub(crate) author: Option<Author>,
    pub(crate) environment: Environment,
    /// The files whose pins have changed since the last flush, which limits their number.
    pub(crate) unreported: parking_lot::Mutex<Vec<Key>>,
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

impl AppNode {
    pub(super) fn files_state(&self) -> &State {
        self.state()
    }

    /// Lets the node repeat the failed downloads of pins immediately.
    pub(super) fn retry_pins(&self) {
        self.files_state().retry_before.send_replace(self.now());
        self.files_state().pinner.notify_one();
    }
}

impl State {
    /// Without a `parity`, the node uses that of its network.
    pub(crate) fn new(
        join_file: Option<&JoinFile>,
        parity: Option<Parity>,
        undo_period: Duration,
        environment: &Environment,
    ) -> Result<Self, SpawnError> {
        let of_network = match join_file {
            Some(file) => file
                .parity
                .parse()
                .map_err(|_| SpawnError::Parameters("the parity in the join file is invalid"))?,
            None => Parity::default(),
        };
        Ok(Self {
            writes: Semaphore::new(MAX_IN_FLIGHT),
            read_limits: Arc::default(),
            large_pins: Semaphore::new(MAX_LARGE_PINS),
            small_pins: Semaphore::new(MAX_SMALL_PINS),
            leases: watch::Sender::default(),
            pinner: Notify::new(),
            retry_before: watch::Sender::new(environment.now()),
            changed_pins: broadcast::Sender::new(MAX_CHANGES),
            naming: Mutex::new(()),
            parity: parity.unwrap_or(of_network),
            undo_period,
            author: join_file.map(Author::of_member),
            environment: environment.clone(),
            unreported: parking_lot::Mutex::default(),
        })
    }

    pub(crate) const fn is_member(&self) -> bool {
        self.author.is_some()
    }

    pub(crate) fn on_pin_changed(&self, key: Key) {
        // There may be no receivers.
        let _ = self.changed_pins.send(key);
        self.pinner.notify_one();
    }
}
