//! Seeded random numbers.

use kad_core::Key;
use rand::{RngExt as _, SeedableRng as _};
use rand_xoshiro::Xoshiro256PlusPlus;

/// A random number generator with a fixed algorithm. Each part of a world forks its own, so an
/// extra random number in one part does not affect the others.
#[derive(Debug, Clone)]
pub struct SimRng(Xoshiro256PlusPlus);

impl SimRng {
    /// Creates a generator from a seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(Xoshiro256PlusPlus::seed_from_u64(seed))
    }

    /// Derives an independent generator.
    #[must_use]
    pub fn fork(&mut self) -> Self {
        Self::new(self.next_u64())
    }

    /// Returns 64 random bits.
    pub fn next_u64(&mut self) -> u64 {
        self.0.random()
    }

    /// A number below `bound`, which is at least 1.
    pub fn below(&mut self, bound: usize) -> usize {
        self.0.random_range(0..bound)
    }

    /// A uniform number in `0.0..1.0`.
    pub fn share(&mut self) -> f64 {
        self.0.random()
    }

    /// Returns `true` with probability `share`.
    pub fn chance(&mut self, share: f64) -> bool {
        share > 0.0 && self.share() < share
    }

    /// A random key.
    pub fn key(&mut self) -> Key {
        Key::from_limbs([
            self.next_u64(),
            self.next_u64(),
            self.next_u64(),
            self.next_u64(),
        ])
    }

    /// Samples a distribution.
    pub fn sample<T>(&mut self, from: &impl rand_distr::Distribution<T>) -> T {
        from.sample(&mut self.0)
    }

    /// Puts a list into random order.
    pub fn shuffle<T>(&mut self, list: &mut [T]) {
        rand::seq::SliceRandom::shuffle(list, &mut self.0);
    }
}
