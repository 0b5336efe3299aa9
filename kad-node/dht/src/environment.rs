//! The clocks, random numbers and threads of a node.
//!
//! A node gets them from its [`Environment`] alone, so that it also runs in a simulation. The
//! monotonic clock is tokio's, which a test can pause. Only the tasks that serve real sockets and
//! interfaces ask the operating system themselves.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};
use std::{fmt, thread};

use kad_core::{Now, UnixTime};
use kad_net::quic::QuicLimits;
use tokio::time::Instant;

use super::error::{NodeError, panic_message};
use super::memory;

/// The machine on which a node runs.
pub(crate) trait Host: Send + Sync + 'static {
    /// The wall clock, as the time since the Unix epoch.
    fn wall_clock(&self) -> Duration;

    /// Fills `bytes` with random bytes.
    fn fill(&self, bytes: &mut [u8]);

    /// The number of processor cores; `None` if all work has to stay on the calling thread.
    fn cores(&self) -> Option<usize>;

    /// The memory that the process may use, in bytes; `None` if it is unknown.
    fn memory(&self) -> Option<u64>;
}

/// The operating system.
struct System;

impl Host for System {
    fn wall_clock(&self) -> Duration {
        SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
    }

    fn fill(&self, bytes: &mut [u8]) {
        getrandom::fill(bytes).expect("each `HashMap` needs random bytes from the system too");
    }

    fn cores(&self) -> Option<usize> {
        // The answer takes several system calls.
        static CORES: OnceLock<usize> = OnceLock::new();
        Some(*CORES.get_or_init(|| thread::available_parallelism().map_or(1, usize::from)))
    }

    fn memory(&self) -> Option<u64> {
        // The answer takes several files.
        static MEMORY: OnceLock<Option<u64>> = OnceLock::new();
        *MEMORY.get_or_init(memory::limit)
    }
}

/// The clocks, random numbers and threads of a node: by default those of the operating system.
#[derive(Clone)]
pub struct Environment(Arc<dyn Host>);

impl Default for Environment {
    fn default() -> Self {
        Self::new(Arc::new(System))
    }
}

impl fmt::Debug for Environment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Environment")
    }
}

impl Environment {
    pub(crate) fn new(host: Arc<dyn Host>) -> Self {
        Self(host)
    }

    /// Whether this is a handle of `host`.
    #[cfg(feature = "testing")]
    pub(crate) fn is_of(&self, host: &impl Host) -> bool {
        std::ptr::addr_eq(Arc::as_ptr(&self.0), host)
    }

    /// The wall clock, as the time since the Unix epoch.
    pub fn wall_clock(&self) -> Duration {
        self.0.wall_clock()
    }

    /// The wall clock in whole seconds.
    pub fn now(&self) -> UnixTime {
        UnixTime::from_secs(self.wall_clock().as_secs())
    }

    /// The time until the wall clock shows `time`, unless it is set meanwhile.
    pub fn until(&self, time: UnixTime) -> Duration {
        Duration::from_secs(time.as_secs()).saturating_sub(self.wall_clock())
    }

    /// Random bytes, which are fit for secrets if the host is the operating system.
    pub fn random<const N: usize>(&self) -> [u8; N] {
        let mut bytes = [0; N];
        self.fill(&mut bytes);
        bytes
    }

    /// Like [`random`](Self::random), but leaves no copy of a secret on the stack.
    pub fn fill(&self, bytes: &mut [u8]) {
        self.0.fill(bytes);
    }

    /// A random number below `bound`; `None` if `bound` is 0.
    pub fn random_below(&self, bound: u64) -> Option<u64> {
        u64::from_le_bytes(self.random()).checked_rem(bound)
    }

    /// The limit on concurrent CPU-bound work that peers can cause.
    pub(crate) fn half_of_the_cores(&self) -> usize {
        self.0.cores().map_or(1, |cores| cores.div_ceil(2))
    }

    /// The default limits of connections, which depend on the memory.
    pub(crate) fn quic_limits(&self) -> QuicLimits {
        self.0
            .memory()
            .map(QuicLimits::for_memory)
            .unwrap_or_default()
    }

    /// Runs work that may block, on a thread for that purpose. The work continues if the future is
    /// dropped.
    ///
    /// # Errors
    /// [`NodeError::Panicked`], or [`NodeError::Stopped`] if the runtime shuts down.
    pub async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, NodeError> {
        if self.0.cores().is_none() {
            return run_in_place(work);
        }
        let span = tracing::Span::current();
        let work = move || span.in_scope(work);
        tokio::task::spawn_blocking(work).await.map_err(|error| {
            let panic = error.try_into_panic();
            panic.map_or(NodeError::Stopped, |panic| {
                NodeError::Panicked(panic_message(&*panic))
            })
        })
    }
}

/// Runs short work that does not block, with the errors of [`Environment::blocking`].
pub(crate) fn run_in_place<T>(work: impl FnOnce() -> T) -> Result<T, NodeError> {
    catch_unwind(AssertUnwindSafe(work))
        .map_err(|panic| NodeError::Panicked(panic_message(&*panic)))
}

/// The clock readings for a state machine.
#[derive(Debug, Clone)]
pub(super) struct Clock {
    origin: Instant,
    environment: Environment,
}

impl Clock {
    pub(super) fn new(environment: Environment) -> Self {
        Self {
            origin: Instant::now(),
            environment,
        }
    }

    pub(super) fn now(&self) -> Now {
        let micros = u64::try_from(self.origin.elapsed().as_micros()).unwrap_or(u64::MAX);
        Now {
            monotonic: kad_core::Instant::from_micros(micros),
            unix: self.environment.now(),
        }
    }

    pub(super) fn at(&self, instant: kad_core::Instant) -> Instant {
        self.origin + Duration::from_micros(instant.as_micros())
    }
}
