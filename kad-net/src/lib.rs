//! Carries Kademlia requests between nodes.
//!
//! ```text
//!   kad-core's Request ──wire──► frame ──transport──► frame ──wire──► verified Request
//! ```
//!
//! - [`transport`] is the interface: a [`Transport`] moves opaque frames between nodes and
//!   authenticates the nodes.
//! - [`wire`] turns messages into frames and back, and verifies every record on the way in.
//! - [`memory`] is a transport inside one process, `quic` (on by default) one over the internet.
//! - [`access_link`] models the rate, delay and queue of a node's link to the internet, for the
//!   memory transport and the simulator.
//! - [`admission`] decides which peers a node talks to, on any transport: metadata, the rule of
//!   the application, and bans.
//! - [`nat`] has the sans-IO state machines for NAT traversal; the module `peer` runs them
//!   over QUIC.
//! - [`semaphore`] shares a limited number of permits fairly between subnets.
//! - [`conformance`] tests any implementation of [`Transport`].
//!
//! `kad-core` chooses which peers to ask, how long to wait and what to store. This crate retries
//! only a request on a dead pooled connection, and has no request timeout. Without default features
//! it has all modules except QUIC.
//!
//! `docs/reference/protocol.md` describes the wire format. Such paths name files in the source
//! repository of Nautilus KAD, the project of this crate.
#![forbid(unsafe_code)]

pub mod access_link;
pub mod admission;
pub mod conformance;
#[cfg(all(fuzzing, feature = "quic"))]
pub mod fuzzing;
pub mod memory;
pub mod nat;
#[cfg(feature = "quic")]
mod peer;
#[cfg(feature = "quic")]
pub mod quic;
pub mod semaphore;
pub mod transport;
pub mod wire;

pub use kad_core::protocol::Failure;

pub use self::transport::{
    Answer, BoxFuture, Inbound, MAX_FRAME, Reply, Transport, TransportError, TransportStats,
    WireAddress,
};
pub use self::wire::peer_record;
