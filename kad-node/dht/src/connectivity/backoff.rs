//! Exponential back-off.

use std::time::Duration;

/// A delay that doubles with each use, up to a maximum.
#[derive(Debug)]
pub(crate) struct Backoff {
    min: Duration,
    max: Duration,
    delay: Duration,
}

impl Backoff {
    pub(crate) const fn new(min: Duration, max: Duration) -> Self {
        Self {
            min,
            max,
            delay: min,
        }
    }

    pub(crate) const fn delay(&self) -> Duration {
        self.delay
    }

    /// Returns the delay, and doubles it for the next call.
    pub(crate) fn next_delay(&mut self) -> Duration {
        let doubled = (2 * self.delay).min(self.max);
        std::mem::replace(&mut self.delay, doubled)
    }

    pub(crate) const fn reset(&mut self) {
        self.delay = self.min;
    }
}
