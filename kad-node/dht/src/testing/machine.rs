//! The machine of a node in a deterministic simulation: its clock, its random numbers and its disk.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kad_core::UnixTime;
use kad_store::{Backend, Commit, Pair, StoreError, Table};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::environment::Host;

/// The time at which each network begins: 1 January 2030.
pub(super) const START: UnixTime = UnixTime::from_secs(1_893_456_000);

/// The correct wall clock of a network, which follows tokio's clock.
pub(super) struct WallClock {
    /// When the network began.
    pub(super) started: Instant,
    /// The time for which all machines were suspended.
    pub(super) suspended: Mutex<Duration>,
}

impl WallClock {
    pub(super) fn new() -> Self {
        Self {
            started: Instant::now(),
            suspended: Mutex::default(),
        }
    }

    /// The time since [`START`].
    pub(super) fn elapsed(&self) -> Duration {
        self.started.elapsed() + *self.suspended.lock()
    }
}

/// A machine without threads.
pub(super) struct Machine {
    clock: Arc<WallClock>,
    /// The seconds by which the wall clock is ahead.
    clock_offset: AtomicI64,
    /// A stream that continues across restarts.
    random: Mutex<blake3::OutputReader>,
}

impl Machine {
    /// The machine with this number in the network with this seed.
    pub(super) fn new(seed: u64, number: usize, clock: Arc<WallClock>) -> Self {
        let mut hasher = blake3::Hasher::new_derive_key("nautilus-kad 2026-12 virtual machine");
        hasher.update(&seed.to_le_bytes());
        hasher.update(&(number as u64).to_le_bytes());
        Self {
            clock,
            clock_offset: AtomicI64::new(0),
            random: Mutex::new(hasher.finalize_xof()),
        }
    }

    pub(super) fn set_clock_offset(&self, seconds: i64) {
        self.clock_offset.store(seconds, Ordering::Relaxed);
    }
}

impl Host for Machine {
    fn wall_clock(&self) -> Duration {
        let offset = self.clock_offset.load(Ordering::Relaxed);
        let start = Duration::from_secs(START.as_secs().saturating_add_signed(offset));
        start.saturating_add(self.clock.elapsed())
    }

    fn fill(&self, bytes: &mut [u8]) {
        let mut random = self.random.lock();
        random.fill(bytes);
    }

    fn cores(&self) -> Option<usize> {
        None
    }

    fn memory(&self) -> Option<u64> {
        None
    }
}

/// One process's access to a backend. It is exclusive, so the node needs neither heartbeats nor
/// threads that watch its calls.
#[derive(Clone)]
pub(super) struct Disk {
    backend: Arc<dyn Backend>,
    has_power: Arc<AtomicBool>,
}

impl Disk {
    pub(super) fn new(backend: Arc<dyn Backend>) -> Self {
        Self {
            backend,
            has_power: Arc::new(true.into()),
        }
    }

    /// Lets all further commits of this process fail.
    pub(super) fn cut_power(&self) {
        self.has_power.store(false, Ordering::Relaxed);
    }

    /// The access for the next process.
    pub(super) fn with_power(&self) -> Self {
        Self::new(self.backend.clone())
    }

    fn check_power(&self) -> Result<(), StoreError> {
        if self.has_power.load(Ordering::Relaxed) {
            Ok(())
        } else {
            Err(StoreError::Closed)
        }
    }
}

impl Backend for Disk {
    fn get(&self, table: Table, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StoreError> {
        self.backend.get(table, keys)
    }

    fn range(
        &self,
        table: Table,
        range: Range<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Pair>, StoreError> {
        self.backend.range(table, range, limit)
    }

    fn version(&self) -> Result<u64, StoreError> {
        self.backend.version()
    }

    fn commit(&self, commit: Commit<'_>) -> Result<(), StoreError> {
        self.check_power()?;
        self.backend.commit(commit)
    }

    fn maintain(&self) -> Result<(), StoreError> {
        self.check_power()?;
        self.backend.maintain()
    }

    fn needs_maintenance(&self) -> bool {
        self.backend.needs_maintenance()
    }

    fn is_exclusive(&self) -> bool {
        true
    }

    fn take_lost_bodies(&self) -> Vec<Bytes> {
        self.backend.take_lost_bodies()
    }
}
