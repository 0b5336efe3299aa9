//! Helpers that the tests of several crates share: waits with a time limit, storage backends with
//! faults, and QUIC peers.
//!
//! The unit tests of `kad-store` and `kad-net` can use only the waits. Cargo compiles a crate again
//! for its unit tests, so its types differ from the types that this crate sees.

pub mod observed;
#[cfg(feature = "quic")]
pub mod quic;
pub mod remote;
mod wait;

pub use self::wait::{TIMEOUT, eventually, eventually_within, soon, wait_until};
