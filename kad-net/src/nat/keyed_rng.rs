//! Unpredictable numbers from one secret seed.

use std::time::Duration;

/// A keyed hash over a counter. Its numbers may be sent to peers, unlike those of the generator in
/// `kad-core`: they do not reveal each other.
pub(super) struct KeyedRng {
    key: [u8; 32],
    count: u64,
}

impl KeyedRng {
    /// Generators with the same seed give different numbers if `purpose` differs.
    pub(super) fn new(seed: &[u8; 32], purpose: &str) -> Self {
        Self {
            key: blake3::derive_key(purpose, seed),
            count: 0,
        }
    }

    fn bytes<const N: usize>(&mut self) -> [u8; N] {
        self.count += 1;
        let hash = blake3::keyed_hash(&self.key, &self.count.to_be_bytes());
        std::array::from_fn(|index| hash.as_bytes()[index])
    }

    pub(super) fn nonce(&mut self) -> [u8; 16] {
        self.bytes()
    }

    pub(super) fn next_u64(&mut self) -> u64 {
        u64::from_be_bytes(self.bytes())
    }

    /// A random index below `of`; `None` if `of` is 0.
    pub(super) fn pick(&mut self, of: usize) -> Option<usize> {
        // `of` is small, so the bias of the remainder does not matter.
        self.next_u64()
            .checked_rem(of as u64)
            .map(|index| index as usize)
    }

    /// Adds up to an eighth at random, so that timers that start together do not fire together.
    pub(super) fn with_jitter(&mut self, duration: Duration) -> Duration {
        let eighth = u64::try_from(duration.as_micros() / 8).unwrap_or(u64::MAX);
        duration + Duration::from_micros(self.next_u64().checked_rem(eighth).unwrap_or(0))
    }
}

/// Leaves out the key.
impl std::fmt::Debug for KeyedRng {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KeyedRng")
            .field("count", &self.count)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_numbers_repeat_with_the_seed_and_differ_by_purpose() {
        let draw = |seed, purpose| KeyedRng::new(&[seed; 32], purpose).nonce();
        assert_eq!(draw(1, "a"), draw(1, "a"));
        assert_ne!(draw(1, "a"), draw(1, "b"));
        assert_ne!(draw(1, "a"), draw(2, "a"));
        let mut rng = KeyedRng::new(&[1; 32], "a");
        assert_ne!(rng.nonce(), rng.nonce());
        assert!(!format!("{rng:?}").contains("key"));
    }

    #[test]
    fn pick_returns_every_value_below_its_bound() {
        let mut rng = KeyedRng::new(&[1; 32], "a");
        assert_eq!(rng.pick(0), None);
        let picked: std::collections::BTreeSet<_> = (0..200).filter_map(|_| rng.pick(7)).collect();
        assert!(picked.into_iter().eq(0..7));
    }

    #[test]
    fn jitter_adds_at_most_an_eighth() {
        let mut rng = KeyedRng::new(&[1; 32], "a");
        for _ in 0..100 {
            let long = rng.with_jitter(Duration::from_secs(8));
            assert!(long >= Duration::from_secs(8) && long < Duration::from_secs(9));
        }
        assert_eq!(rng.with_jitter(Duration::ZERO), Duration::ZERO);
    }
}
