//! When the peer record is published: soon after a change, but not often, and before it expires.

use std::time::Duration;

use tokio::time::Instant;

use super::TTL;
use crate::connectivity::backoff::Backoff;

/// The longest delay after failures; it doubles from the minimum interval.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(600);

/// The schedule of the next write.
#[derive(Debug)]
pub(super) struct Schedule {
    /// The average interval between two writes is at least this long.
    interval: Duration,
    /// The earliest next write that keeps the average interval. One write may come early: a node
    /// often learns of better relays just after it has published the first ones.
    not_before: Option<Instant>,
    /// The pause after a failed attempt.
    backoff: Backoff,
    last_failure: Option<Instant>,
    /// Since when the record differs from the published one.
    changed_since: Option<Instant>,
    /// When the published record has to be republished.
    republication: Option<Instant>,
    /// When the record is written again because the node has rejoined.
    repetition: Option<Instant>,
}

impl Schedule {
    pub(super) const fn new(interval: Duration) -> Self {
        Self {
            interval,
            not_before: None,
            backoff: Backoff::new(interval, MAX_RETRY_DELAY),
            last_failure: None,
            changed_since: None,
            republication: None,
            repetition: None,
        }
    }

    /// Sets whether the record differs from the published one.
    pub(super) fn set_changed(&mut self, differs: bool, now: Instant) {
        self.changed_since = differs.then(|| self.changed_since.unwrap_or(now));
    }

    /// When to write; `None` if there is nothing to write.
    pub(super) fn due(&self) -> Option<Instant> {
        // At the start and in a new network, several addresses are detected within a moment.
        let settled = self.changed_since.map(|since| since + self.interval / 5);
        let wanted = [settled, self.republication, self.repetition];
        let wanted = wanted.into_iter().flatten().min()?;
        let retry = self.last_failure.map(|at| at + self.backoff.delay());
        let limits = [self.not_before, retry].into_iter().flatten();
        Some(limits.fold(wanted, Instant::max))
    }

    pub(super) fn written(&mut self, now: Instant) {
        self.not_before = Some(
            self.not_before
                .map_or(now, |at| now.max(at + self.interval)),
        );
        self.backoff.reset();
        self.last_failure = None;
        self.changed_since = None;
        self.republication = Some(now + TTL / 2);
        self.repetition = self.repetition.filter(|at| now < *at);
    }

    /// The node has joined. Failed writes are retried soon, as their cause may be over. A published
    /// record is also written after an interval: right after an outage the closest nodes may not
    /// answer yet, so that a write succeeds at nodes that no reader asks.
    pub(super) fn joined(&mut self, now: Instant) {
        self.backoff.reset();
        if self.republication.is_some() {
            self.repetition = Some(now + self.interval);
        }
    }

    pub(super) fn failed(&mut self, now: Instant) {
        self.last_failure = Some(now);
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
            let mut writes = Vec::new();
            let mut last_success = None::<Instant>;
            for (seconds, changes, succeeds) in steps {
                let until = now + Duration::from_secs(seconds);
                // Run all writes that are due before the step.
                loop {
                    schedule.set_changed(written != Some(version), now);
                    let Some(due) = schedule.due().filter(|due| *due <= until) else { break };
                    now = now.max(due);
                    let has_failed = last_try != last_success;
                    prop_assert!(!has_failed || last_try.is_none_or(|last| now >= last + MIN_WRITE_INTERVAL));
                    last_try = Some(now);
                    if succeeds {
                        // Only one write is ahead of the average interval.
                        for (between, earlier) in writes.iter().rev().enumerate() {
                            prop_assert!(now >= *earlier + MIN_WRITE_INTERVAL * between as u32);
                        }
                        writes.push(now);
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
                    let fresh = last_success.is_some_and(|last| until <= last + TTL / 2 + MAX_RETRY_DELAY);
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
    fn two_records_are_published_after_a_moment_and_the_third_after_a_pause() {
        let start = Instant::now();
        let mut schedule = Schedule::new(MIN_WRITE_INTERVAL);
        assert_eq!(schedule.due(), None);
        schedule.set_changed(true, start);
        // Further changes do not postpone the write.
        schedule.set_changed(true, start + MIN_WRITE_INTERVAL / 20);
        assert_eq!(schedule.due(), Some(start + MIN_WRITE_INTERVAL / 5));
        schedule.written(start);
        schedule.set_changed(true, start);
        assert_eq!(schedule.due(), Some(start + MIN_WRITE_INTERVAL / 5));
        schedule.written(start);
        schedule.set_changed(false, start);
        assert_eq!(schedule.due(), Some(start + TTL / 2));
        let later = start + Duration::from_secs(3);
        schedule.set_changed(true, later);
        schedule.set_changed(true, later + Duration::from_secs(1));
        assert_eq!(schedule.due(), Some(start + MIN_WRITE_INTERVAL));
        schedule.failed(start + MIN_WRITE_INTERVAL);
        assert_eq!(
            schedule.due(),
            Some(start + MIN_WRITE_INTERVAL + 2 * MIN_WRITE_INTERVAL)
        );
        // The record equals the published one again, so it only has to be republished.
        schedule.set_changed(false, start + MIN_WRITE_INTERVAL);
        assert_eq!(schedule.due(), Some(start + TTL / 2));
        for _ in 0..50 {
            schedule.failed(start);
        }
        schedule.set_changed(true, start);
        assert_eq!(schedule.due(), Some(start + MAX_RETRY_DELAY));
    }

    #[test]
    fn a_write_right_after_an_outage_is_repeated_once() {
        let start = Instant::now();
        let mut schedule = Schedule::new(MIN_WRITE_INTERVAL);
        schedule.joined(start);
        schedule.written(start);
        assert_eq!(schedule.due(), Some(start + TTL / 2));
        let rejoined = start + Duration::from_secs(100);
        schedule.joined(rejoined);
        schedule.written(rejoined);
        let repeated = rejoined + MIN_WRITE_INTERVAL;
        assert_eq!(schedule.due(), Some(repeated));
        schedule.written(repeated);
        assert_eq!(schedule.due(), Some(repeated + TTL / 2));
    }
}
