//! The DHT node.

pub(crate) mod builder;
pub(crate) mod clock;
pub(crate) mod connectivity;
pub(crate) mod disk;
pub(crate) mod engine;
pub(crate) mod error;
pub mod identity;
pub(crate) mod memory;
pub(crate) mod node;
pub(crate) mod peer;
pub(crate) mod storage;
