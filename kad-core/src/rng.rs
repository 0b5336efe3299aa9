//! A small deterministic generator for jitter and refresh targets. Nothing that must be secret
//! comes from here.

use crate::id::prefix::Prefix;
use crate::{Distance, Duration, Key};

/// SplitMix64 (Steele, Lea and Flood 2014): 64 bits of state, full period, good enough for jitter.
#[derive(Debug, Clone)]
pub(crate) struct Rng(u64);

impl Rng {
    pub(crate) const fn new(seed: u64) -> Self {
        Self(seed)
    }

    pub(crate) const fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// A random distance whose first set bit is `index`: a key of that bucket, relative to the
    /// local id.
    pub(crate) fn distance_in_bucket(&mut self, index: u32) -> Distance {
        let mut limbs = [
            self.next_u64(),
            self.next_u64(),
            self.next_u64(),
            self.next_u64(),
        ];
        for (i, limb) in limbs.iter_mut().enumerate() {
            let first = 64 * i as u32;
            if index >= first + 64 {
                *limb = 0;
            } else if index >= first {
                let bit = 1u64 << (63 - (index - first));
                *limb = (*limb & (bit - 1)) | bit;
            }
        }
        Distance::from_limbs(limbs)
    }

    /// A random key with this prefix.
    pub(crate) fn key_in(&mut self, prefix: Prefix) -> Key {
        let free = prefix.bits() ^ prefix.last().to_limbs()[0];
        Key::from_limbs([
            prefix.bits() | self.next_u64() & free,
            self.next_u64(),
            0,
            0,
        ])
    }

    /// Puts a list into random order (Fisher and Yates).
    pub(crate) fn shuffle<T>(&mut self, list: &mut [T]) {
        for last in (1..list.len()).rev() {
            list.swap(last, (self.next_u64() % (last as u64 + 1)) as usize);
        }
    }

    /// A uniformly distributed duration from zero to `limit`.
    pub(crate) fn duration_below(&mut self, limit: Duration) -> Duration {
        match u64::try_from(limit.as_micros()).unwrap_or(u64::MAX) {
            0 => Duration::ZERO,
            micros => Duration::from_micros(self.next_u64() % micros),
        }
    }

    /// The duration, shortened at random by up to an eighth, so that timers armed together do not
    /// fire together.
    pub(crate) fn with_jitter(&mut self, duration: Duration) -> Duration {
        duration - self.duration_below(duration / 8)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refresh_targets_fall_into_the_bucket_that_was_asked_for() {
        let mut rng = Rng::new(7);
        for index in 0..crate::id::ID_BITS {
            assert_eq!(rng.distance_in_bucket(index).leading_zeros(), index);
        }
    }

    #[test]
    fn jitter_takes_at_most_an_eighth() {
        let mut rng = Rng::new(1);
        for _ in 0..1000 {
            let short = rng.with_jitter(Duration::from_secs(8));
            assert!(short > Duration::from_secs(7) && short <= Duration::from_secs(8));
        }
        assert_eq!(rng.with_jitter(Duration::ZERO), Duration::ZERO);
    }
}
