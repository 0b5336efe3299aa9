//! When to request a mapping: at the start, after half of its lifetime, and with back-off after
//! refusals.

use std::time::Duration;

use kad_core::Instant;

use super::route::LIFETIME;
use crate::connectivity::backoff::Backoff;

/// Shorter lifetimes count as this one, or the router could cause constant renewals.
const MIN_LIFETIME: Duration = Duration::from_secs(120);

/// The shortest interval between two renewals (RFC 6887, section 11.2.1).
const MIN_RENEWAL_INTERVAL: Duration = Duration::from_secs(4);

/// The delay after the first refusal; it doubles up to [`MAX_RETRY_DELAY`], as most routers that
/// refuse always do.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(60);

/// The longest delay: the user may enable port mapping in the router's settings, and should not
/// wait for a day.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(3600);

/// The schedule of one mapping.
#[derive(Debug)]
pub(super) struct Schedule {
    /// When the next request is due.
    pub(super) due: Instant,
    /// When the granted mapping expires.
    expiry: Option<Instant>,
    backoff: Backoff,
}

impl Schedule {
    /// Without a mapping; the first request is due now.
    pub(super) fn new(now: Instant) -> Self {
        Self {
            due: now,
            expiry: None,
            backoff: Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY),
        }
    }

    /// The router has granted or renewed the mapping.
    pub(super) fn granted(&mut self, now: Instant, lifetime: Duration) {
        let lifetime = lifetime.clamp(MIN_LIFETIME, LIFETIME);
        self.due = now + lifetime / 2;
        self.expiry = Some(now + lifetime);
        self.backoff.reset();
    }

    /// The router has refused, or did not answer. Returns whether the last granted mapping is still
    /// valid.
    pub(super) fn refused(&mut self, now: Instant) -> bool {
        let left = self
            .expiry
            .map_or(Duration::ZERO, |expiry| expiry.since(now));
        if left < MIN_RENEWAL_INTERVAL {
            self.expiry = None;
            self.due = now + self.backoff.next_delay();
            return false;
        }
        self.due = now + (left / 2).max(MIN_RENEWAL_INTERVAL);
        true
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn at(secs: u64) -> Instant {
        Instant::ZERO + Duration::from_secs(secs)
    }

    #[test]
    fn a_mapping_is_renewed_after_half_of_its_lifetime() {
        let mut schedule = Schedule::new(at(5));
        assert_eq!(schedule.due, at(5));
        schedule.granted(at(6), Duration::from_secs(3600));
        assert_eq!(schedule.due, at(6 + 1800));
        schedule.granted(at(1806), Duration::from_secs(7200));
        assert_eq!(schedule.due, at(1806 + 3600));
    }

    #[test]
    fn a_failed_renewal_is_repeated_until_the_mapping_expires() {
        let mut schedule = Schedule::new(at(0));
        schedule.granted(at(0), Duration::from_secs(7200));
        let mut attempts = 0;
        loop {
            let now = schedule.due;
            attempts += 1;
            if !schedule.refused(now) {
                assert!(now <= at(7200) && now > at(7190), "{now:?}");
                assert_eq!(schedule.due, now + MIN_RETRY_DELAY);
                break;
            }
        }
        assert!((8..20).contains(&attempts), "{attempts}");
    }

    #[test]
    fn refusals_double_the_pause_and_another_network_resets_it() {
        let mut schedule = Schedule::new(at(0));
        let mut pauses = Vec::new();
        for _ in 0..9 {
            let now = schedule.due;
            assert!(!schedule.refused(now));
            pauses.push(schedule.due.since(now).as_secs());
        }
        assert_eq!(pauses, [60, 120, 240, 480, 960, 1920, 3600, 3600, 3600]);
        schedule = Schedule::new(at(100));
        assert_eq!(schedule.due, at(100));
    }

    proptest! {
        #[test]
        fn no_answer_causes_requests_less_than_four_seconds_apart(
            answers in proptest::collection::vec(proptest::option::of(0_u64..100_000), 1..200),
        ) {
            let mut schedule = Schedule::new(at(0));
            for answer in answers {
                let now = schedule.due;
                match answer {
                    Some(secs) => schedule.granted(now, Duration::from_secs(secs)),
                    None => { schedule.refused(now); }
                }
                prop_assert!(schedule.due.since(now) >= MIN_RENEWAL_INTERVAL);
                prop_assert!(schedule.due.since(now) <= MAX_RETRY_DELAY);
            }
        }
    }
}
