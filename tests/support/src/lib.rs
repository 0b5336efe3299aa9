//! Helpers that the tests of several crates share: waits with a time limit, storage backends with
//! faults, files, QUIC peers, a stack for adapters, seeds, and pseudorandom bytes.
//!
//! Unit tests are published with their crate, and so cannot use this unpublished package. A helper
//! that unit tests need lives in their crate, and is included from there.

pub mod files;
#[path = "../../../kad-node/dht/src/storage/tests/observed.rs"]
pub mod observed;
#[cfg(feature = "quic")]
pub mod pipes;
#[cfg(feature = "quic")]
pub mod quic;
pub mod remote;
mod seeds;
#[path = "../../../kad-net/src/test_waits.rs"]
mod wait;

pub use self::seeds::{check_seeds, seeds_from};
pub use self::wait::{TIMEOUT, eventually, eventually_within, soon, wait_until};

/// Pseudorandom bytes. A seed gives the same bytes in every run.
#[must_use]
pub fn noise(seed: u64, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    blake3::Hasher::new()
        .update(&seed.to_le_bytes())
        .finalize_xof()
        .fill(&mut bytes);
    bytes
}
