//! A token bucket, for limits on rates: of writes, datagrams and bytes.

use crate::{Duration, Instant};

/// Allows a burst, and after it a steady rate.
///
/// It stores only the time at which it is full again (the generic cell rate algorithm, ITU-T
/// I.371), so frequent calls lose nothing by rounding.
#[derive(Debug, Clone)]
pub struct TokenBucket {
    tokens: u64,
    period_micros: u64,
    burst: u64,
    /// The time at which the bucket is full, in units of 1 / `tokens` microseconds, in which one
    /// token takes `period_micros`.
    full_at: u128,
}

impl TokenBucket {
    /// A full bucket that holds `burst` tokens, and gains `tokens` in each `period`. A period of
    /// zero is no limit.
    #[must_use]
    pub fn new(burst: u64, tokens: u64, period: Duration) -> Self {
        Self {
            tokens,
            period_micros: u64::try_from(period.as_micros()).unwrap_or(u64::MAX),
            burst,
            full_at: 0,
        }
    }

    /// The tokens that may be taken now.
    #[must_use]
    pub fn available(&self, now: Instant) -> u64 {
        if self.period_micros == 0 {
            return u64::MAX;
        }
        let missing = self.full_at.saturating_sub(self.scaled(now));
        let missing = missing.div_ceil(self.period_micros.into());
        self.burst
            .saturating_sub(missing.try_into().unwrap_or(u64::MAX))
    }

    /// Takes tokens. Those that are not available are a debt, which is limited to a second burst.
    pub fn take(&mut self, now: Instant, tokens: u64) {
        let time_for = |tokens: u64| u128::from(tokens) * u128::from(self.period_micros);
        let now = self.scaled(now);
        let missing = self
            .full_at
            .saturating_sub(now)
            .saturating_add(time_for(tokens));
        self.full_at =
            now.saturating_add(missing.min(time_for(self.burst.saturating_mul(2).max(1))));
    }

    /// When the bucket is full again.
    #[must_use]
    pub fn full_at(&self) -> Instant {
        let micros = self.full_at.div_ceil(self.tokens.max(1).into());
        Instant::from_micros(micros.try_into().unwrap_or(u64::MAX))
    }

    fn scaled(&self, now: Instant) -> u128 {
        u128::from(now.as_micros()) * u128::from(self.tokens)
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use proptest::prelude::*;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const MILLION: u64 = 1_000_000;

    proptest! {
        /// The oracle looks at every window: what was granted in it is what came in that time, and
        /// one bucket.
        #[test]
        fn no_window_grants_more_than_the_rate_plus_one_burst(
            asks in prop::collection::vec((0u64..400_000, 1u64..900), 1..80),
        ) {
            const RATE: u64 = 1000;
            let mut bucket = TokenBucket::new(RATE, RATE, SECOND);
            let mut micros = 0;
            let mut granted = Vec::new();
            for (wait, bytes) in asks {
                micros += wait;
                let now = Instant::from_micros(micros);
                // Every window that ends now.
                let fits = (0..=granted.len()).all(|first| {
                    let window: &[(u64, u64)] = &granted[first..];
                    let began = window.first().map_or(micros, |(at, _)| *at);
                    let sum: u64 = window.iter().map(|(_, bytes)| bytes).sum::<u64>() + bytes;
                    sum * MILLION <= RATE * MILLION + (micros - began) * RATE
                });
                prop_assert_eq!(bucket.available(now) >= bytes, fits);
                if fits {
                    bucket.take(now, bytes);
                    granted.push((micros, bytes));
                }
            }
        }
    }

    #[test]
    fn the_maximum_instant_causes_no_overflow() {
        let mut bucket = TokenBucket::new(u64::MAX, u64::MAX, SECOND);
        assert_eq!(bucket.available(Instant::MAX), u64::MAX);
        bucket.take(Instant::MAX, u64::MAX);
        assert_eq!(bucket.full_at(), Instant::MAX);
        assert_eq!(TokenBucket::new(0, 0, SECOND).available(Instant::MAX), 0);
    }
}
