//! The clock of the state machines in [`nat`](crate::nat).

use std::time::Duration;

use kad_core::Instant;

/// Measures the time since the transport was opened.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Clock(tokio::time::Instant);

impl Clock {
    pub(crate) fn new() -> Self {
        Self(tokio::time::Instant::now())
    }

    pub(crate) fn now(self) -> Instant {
        Instant::from_micros(u64::try_from(self.0.elapsed().as_micros()).unwrap_or(u64::MAX))
    }

    /// Converts an instant for a tokio timer.
    pub(crate) fn at(self, instant: Instant) -> tokio::time::Instant {
        self.0 + Duration::from_micros(instant.as_micros())
    }
}
