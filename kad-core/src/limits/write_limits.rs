//! A rate limit for new versions of each record, in an open network.
//!
//! Each version costs a write and a flush, and an owner can sign any number of them. A token bucket
//! for each record allows a burst of versions and then one per interval. Only versions that were
//! stored count: another peer could otherwise use up the tokens of a record by sending known
//! versions.
//!
//! A record that any peer may write has a bucket for each subnet, so that one writer cannot
//! lock the others out.

use alloc::collections::BTreeMap;

use crate::limits::source::Source;
use crate::limits::token_bucket::TokenBucket;
use crate::record::Slot;
use crate::{Duration, Instant};

/// New versions of one record that peers may store at a holder in a burst: enough for a few
/// concurrent writers with retries.
pub const REWRITE_BURST: usize = 16;

/// New versions of one record that a writer signs in a burst. The rest of [`REWRITE_BURST`] is for
/// republications, and for writes that arrive closer together than they were sent.
pub const WRITER_BURST: usize = REWRITE_BURST - 2;

/// Records whose buckets are not full: those written within the last seconds. Beyond, the one whose
/// bucket is full first is dropped. To evade its limit, a writer has to write a thousand other
/// records.
const MAX_LIMITED_RECORDS: usize = 1024;

/// What a write takes from the bucket of its record.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Charge {
    pub(crate) slot: Slot,
    pub(crate) source: Source,
    pub(crate) tokens: u64,
}

/// The token buckets of records, at a holder or at a writer.
#[derive(Debug)]
pub struct WriteLimits {
    burst: u64,
    /// Half the size of a `Duration`, as the memory of a state machine is limited.
    interval_micros: u64,
    buckets: BTreeMap<(Slot, Source), TokenBucket>,
}

impl WriteLimits {
    /// Allows `burst` versions of each record, and one more per `interval`. An interval of zero is
    /// no limit.
    #[must_use]
    pub const fn new(burst: usize, interval: Duration) -> Self {
        let micros = interval.as_micros();
        Self {
            burst: burst as u64,
            interval_micros: if micros > u64::MAX as u128 {
                u64::MAX
            } else {
                micros as u64
            },
            buckets: BTreeMap::new(),
        }
    }

    /// The number of versions that may be stored now for this sender.
    #[must_use]
    pub fn available(&self, slot: &Slot, source: Source, now: Instant) -> usize {
        let full = self.full_bucket();
        let bucket = self.buckets.get(&bucket_key(*slot, source));
        let available = bucket.unwrap_or(&full).available(now);
        available.try_into().unwrap_or(usize::MAX)
    }

    /// The time from which the bucket of a write has its tokens.
    pub(crate) fn available_at(&self, charge: &Charge) -> Instant {
        let bucket = self.buckets.get(&bucket_key(charge.slot, charge.source));
        let Some(bucket) = bucket.filter(|_| charge.tokens > 0) else {
            return Instant::ZERO;
        };
        let spare = self.burst.saturating_sub(charge.tokens);
        let full_at = bucket.full_at().as_micros();
        Instant::from_micros(full_at.saturating_sub(spare.saturating_mul(self.interval_micros)))
    }

    pub(crate) fn take(&mut self, charge: &Charge, now: Instant) {
        for _ in 0..charge.tokens {
            self.record(charge.slot, charge.source, now);
        }
    }

    /// Counts a stored version. Concurrent writes may exceed the limit; then the record waits for
    /// longer, by a second burst at most, because another peer may have replayed its whole history
    /// to a node that held none of it.
    pub fn record(&mut self, slot: Slot, source: Source, now: Instant) {
        if self.interval_micros == 0 {
            return;
        }
        let key = bucket_key(slot, source);
        if self.buckets.len() >= MAX_LIMITED_RECORDS && !self.buckets.contains_key(&key) {
            self.buckets.retain(|_, bucket| bucket.full_at() > now);
            if self.buckets.len() >= MAX_LIMITED_RECORDS
                && let Some((&first, _)) = self
                    .buckets
                    .iter()
                    .min_by_key(|(_, bucket)| bucket.full_at())
            {
                self.buckets.remove(&first);
            }
        }
        let full = self.full_bucket();
        self.buckets.entry(key).or_insert(full).take(now, 1);
    }

    fn full_bucket(&self) -> TokenBucket {
        TokenBucket::new(self.burst, 1, Duration::from_micros(self.interval_micros))
    }
}

/// A record with one owner has one bucket, whichever addresses the owner uses.
const fn bucket_key(slot: Slot, source: Source) -> (Slot, Source) {
    if slot.kind.has_many_writers() {
        (slot, source)
    } else {
        (slot, Source::UNKNOWN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Key, Kind};

    const SECOND: Duration = Duration::from_secs(1);
    const PEER: Source = Source::new(1);

    fn slot(n: usize) -> Slot {
        Slot::new(Key::from_limbs([n as u64, 0, 0, 0]), Kind::Signed)
    }

    fn at(millis: u64) -> Instant {
        Instant::ZERO + Duration::from_millis(millis)
    }

    #[test]
    fn the_write_limit_of_a_slot_matches_a_token_bucket() {
        // The oracle counts tokens in thousandths.
        let mut state = 1u64;
        let mut write_limits = WriteLimits::new(16, SECOND);
        let mut tokens = 16_000;
        let mut before = 0;
        for _ in 0..10_000 {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            let now = before + (state >> 33) % 1_800;
            tokens = 16_000.min(tokens + (now - before));
            before = now;
            let available = write_limits.available(&slot(1), PEER, at(now));
            assert_eq!(available as u64, tokens / 1_000, "after {now} ms");
            if available > 0 {
                write_limits.record(slot(1), PEER, at(now));
                tokens -= 1_000;
            }
        }
        assert_eq!(
            write_limits.available(&slot(2), PEER, at(before)),
            16,
            "another slot"
        );
    }

    #[test]
    fn only_a_record_with_many_writers_has_a_bucket_for_each_subnet() {
        for (kind, left_for_others) in [(Kind::Signed, 0), (Kind::KeyValue, 16)] {
            let slot = Slot::new(Key::default(), kind);
            let mut write_limits = WriteLimits::new(16, SECOND);
            (0..16).for_each(|_| write_limits.record(slot, PEER, at(0)));
            assert_eq!(write_limits.available(&slot, PEER, at(0)), 0);
            assert_eq!(
                write_limits.available(&slot, Source::new(2), at(0)),
                left_for_others
            );
        }
    }

    #[test]
    fn versions_beyond_the_burst_delay_later_ones() {
        let mut write_limits = WriteLimits::new(16, SECOND);
        (0..25).for_each(|_| write_limits.record(slot(1), PEER, at(0)));
        assert_eq!(write_limits.available(&slot(1), PEER, at(9_000)), 0);
        assert_eq!(write_limits.available(&slot(1), PEER, at(10_000)), 1);
    }

    #[test]
    fn replaying_a_long_history_delays_its_owner_by_at_most_one_burst() {
        let mut write_limits = WriteLimits::new(16, SECOND);
        (0..1_000_000).for_each(|_| write_limits.record(slot(1), PEER, at(0)));
        assert_eq!(write_limits.available(&slot(1), PEER, at(16_000)), 0);
        assert_eq!(write_limits.available(&slot(1), PEER, at(17_000)), 1);
        assert_eq!(write_limits.available(&slot(1), PEER, at(32_000)), 16);
        for (n, burst) in [(2, 0), (3, 1), (4, usize::MAX)] {
            let mut write_limits = WriteLimits::new(burst, Duration::MAX);
            write_limits.record(slot(n), PEER, at(0));
            assert_eq!(
                write_limits.available(&slot(n), PEER, at(0)),
                burst.saturating_sub(1)
            );
        }
    }

    #[test]
    fn without_a_rate_there_is_no_limit_and_nothing_is_remembered() {
        let mut write_limits = WriteLimits::new(16, Duration::ZERO);
        (0..100).for_each(|_| write_limits.record(slot(1), PEER, at(0)));
        assert_eq!(write_limits.available(&slot(1), PEER, at(0)), usize::MAX);
        assert!(write_limits.buckets.is_empty());
    }

    #[test]
    fn a_full_list_drops_the_bucket_that_refills_first() {
        let mut write_limits = WriteLimits::new(16, SECOND);
        (0..20).for_each(|_| write_limits.record(slot(0), PEER, at(0)));
        for n in 1..=2 * MAX_LIMITED_RECORDS {
            write_limits.record(slot(n), PEER, at(1));
            assert!(write_limits.buckets.len() <= MAX_LIMITED_RECORDS);
        }
        assert_eq!(
            write_limits.available(&slot(0), PEER, at(1)),
            0,
            "the one that writes most"
        );
        write_limits.record(slot(1), PEER, at(3_600_000));
        assert_eq!(write_limits.buckets.len(), 1, "full buckets are dropped");
    }
}
