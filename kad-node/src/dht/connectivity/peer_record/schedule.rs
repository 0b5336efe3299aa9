//! When the peer record is published: soon after a change, but not often, and before it expires.

use std::time::Duration;

use tokio::time::Instant;

use super::LIFETIME;
use crate::dht::connectivity::backoff::Backoff;

/// The longest delay after failures; it doubles from the minimum interval.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(600);

/// The schedule of the next write.
#[derive(Debug)]
pub(super) struct Schedule {
    /// How long a change is delayed: at the start and in a new network, several addresses are
    /// detected within a moment.
    settle_delay: Duration,
    /// The minimum interval between two attempts, which grows with failures.
    backoff: Backoff,
    /// Since when the record differs from the published one.
    changed_since: Option<Instant>,
    last_attempt: Option<Instant>,
    /// When the published record has to be renewed.
    renewal: Option<Instant>,
}

impl Schedule {
    pub(super) fn new(min_interval: Duration) -> Self {
        Self {
            settle_delay: min_interval / 5,
            backoff: Backoff::new(min_interval, MAX_RETRY_DELAY),
            changed_since: None,
            last_attempt: None,
            renewal: None,
        }
    }

    /// Sets whether the record differs from the published one.
    pub(super) fn set_changed(&mut self, differs: bool, now: Instant) {
        self.changed_since = differs.then(|| self.changed_since.unwrap_or(now));
    }

    /// When to write; `None` if there is nothing to write.
    pub(super) fn due(&self) -> Option<Instant> {
        let settled = self.changed_since.map(|since| since + self.settle_delay);
        let due = settled.into_iter().chain(self.renewal).min()?;
        let earliest = self
            .last_attempt
            .map_or(due, |at| at + self.backoff.delay());
        Some(due.max(earliest))
    }

    pub(super) fn written(&mut self, now: Instant) {
        self.changed_since = None;
        self.last_attempt = Some(now);
        self.backoff.reset();
        self.renewal = Some(now + LIFETIME / 2);
    }

    /// Retries soon, as the cause of the failures may be over.
    pub(super) const fn reset_failures(&mut self) {
        self.backoff.reset();
    }

    pub(super) fn failed(&mut self, now: Instant) {
        self.last_attempt = Some(now);
        self.backoff.next_delay();
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::MIN_WRITE_INTERVAL;
    use super::*;

    proptest! {
        /// Each step has the seconds before it, whether the record changes then, and whether writes
        /// succeed.
        #[test]
        fn every_change_is_published_soon_and_the_interval_is_kept(
            steps in prop::collection::vec((0u64..4_000, any::<bool>(), prop::bool::weighted(0.8)), 1..200),
        ) {
            let start = Instant::now();
            let mut now = start;
            let mut schedule = Schedule::new(MIN_WRITE_INTERVAL);
            let mut version = 0u64;
            let mut written = None;
            let mut changed = start;
            let mut last_try = None::<Instant>;
            let mut last_success = None::<Instant>;
            for (seconds, changes, succeeds) in steps {
                let until = now + Duration::from_secs(seconds);
                // Run all writes that are due before the step.
                loop {
                    schedule.set_changed(written != Some(version), now);
                    let Some(due) = schedule.due().filter(|due| *due <= until) else { break };
                    now = now.max(due);
                    prop_assert!(last_try.is_none_or(|last| now >= last + MIN_WRITE_INTERVAL));
                    last_try = Some(now);
                    if succeeds {
                        schedule.written(now);
                        written = Some(version);
                        last_success = Some(now);
                    } else {
                        schedule.failed(now);
                    }
                }
                // Without failures, no change waits longer than a pause, and no record comes close
                // to its expiry.
                if succeeds {
                    let waited = last_try.is_some_and(|last| until >= last + MAX_RETRY_DELAY);
                    prop_assert!(written == Some(version) || !waited || until < changed + MIN_WRITE_INTERVAL);
                    let fresh = last_success.is_some_and(|last| until <= last + LIFETIME / 2 + MAX_RETRY_DELAY);
                    prop_assert!(fresh || !waited);
                }
                now = until;
                if changes {
                    version += 1;
                    changed = now;
                }
            }
        }
    }

    #[test]
    fn the_first_record_is_published_after_a_moment_and_the_next_after_a_pause() {
        let start = Instant::now();
        let mut schedule = Schedule::new(MIN_WRITE_INTERVAL);
        assert_eq!(schedule.due(), None);
        schedule.set_changed(true, start);
        // Further changes do not postpone the write.
        schedule.set_changed(true, start + MIN_WRITE_INTERVAL / 20);
        assert_eq!(schedule.due(), Some(start + MIN_WRITE_INTERVAL / 5));
        schedule.written(start);
        schedule.set_changed(false, start);
        assert_eq!(schedule.due(), Some(start + LIFETIME / 2));
        let later = start + Duration::from_secs(3);
        schedule.set_changed(true, later);
        schedule.set_changed(true, later + Duration::from_secs(1));
        assert_eq!(schedule.due(), Some(start + MIN_WRITE_INTERVAL));
        schedule.failed(start + MIN_WRITE_INTERVAL);
        assert_eq!(
            schedule.due(),
            Some(start + MIN_WRITE_INTERVAL + 2 * MIN_WRITE_INTERVAL)
        );
        // The record equals the published one again, so it only has to be renewed.
        schedule.set_changed(false, start + MIN_WRITE_INTERVAL);
        assert_eq!(schedule.due(), Some(start + LIFETIME / 2));
        for _ in 0..50 {
            schedule.failed(start);
        }
        schedule.set_changed(true, start);
        assert_eq!(schedule.due(), Some(start + MAX_RETRY_DELAY));
    }
}
