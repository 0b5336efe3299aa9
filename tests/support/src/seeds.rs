//! Runs a seeded test for many seeds.

use std::ops::RangeInclusive;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Mutex;
use std::{env, thread};

/// The seeds that an environment variable selects, as `7` or `7-9`, or else the default.
#[must_use]
pub fn seeds_from(variable: &str, default: RangeInclusive<u64>) -> RangeInclusive<u64> {
    let Ok(seeds) = env::var(variable) else {
        return default;
    };
    let (first, last) = seeds.split_once('-').unwrap_or((&seeds, &seeds));
    let parse = |seed: &str| seed.parse().expect("seeds are SEED or FIRST-LAST");
    parse(first)..=parse(last)
}

/// Checks each seed, on this number of threads. After the last seed, it panics with the seeds whose
/// check has panicked.
pub fn check_seeds(
    seeds: impl IntoIterator<Item = u64, IntoIter: Send>,
    threads: usize,
    check: impl Fn(u64) + Sync,
) {
    let seeds = Mutex::new(seeds.into_iter());
    let next = || seeds.lock().unwrap().next();
    let failed = Mutex::new(Vec::new());
    thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let Some(seed) = next() {
                    if panic::catch_unwind(AssertUnwindSafe(|| check(seed))).is_err() {
                        failed.lock().unwrap().push(seed);
                    }
                }
            });
        }
    });
    let failed = failed.into_inner().unwrap();
    assert!(failed.is_empty(), "these seeds have failed: {failed:?}");
}
