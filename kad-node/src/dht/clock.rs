//! The clocks of a node.

use std::time::Duration;

use kad_core::{Now, UnixTime};
use tokio::time::Instant;

/// The monotonic clock and the wall clock. The monotonic one is tokio's, so that tests can run
/// whole nodes in virtual time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Clock {
    origin: Instant,
}

impl Clock {
    pub(crate) fn new() -> Self {
        Self {
            origin: Instant::now(),
        }
    }

    pub(crate) fn now(&self) -> Now {
        let micros = u64::try_from(self.origin.elapsed().as_micros()).unwrap_or(u64::MAX);
        Now {
            monotonic: kad_core::Instant::from_micros(micros),
            unix: UnixTime::system(),
        }
    }

    pub(crate) fn at(&self, instant: kad_core::Instant) -> Instant {
        self.origin + Duration::from_micros(instant.as_micros())
    }
}
