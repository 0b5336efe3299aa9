//! Helpers that the tests of several crates share: waits with a time limit, storage backends with
//! faults, QUIC peers, and pseudorandom bytes.
//!
//! The unit tests of `kad-store` and `kad-net` can use only the waits. Cargo compiles a crate again
//! for its unit tests, so its types differ from the types that this crate sees.

pub mod observed;
#[cfg(feature = "quic")]
pub mod quic;
pub mod remote;
mod wait;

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
