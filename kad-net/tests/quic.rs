//! The QUIC transport over real sockets of the loopback interface.
#![cfg(feature = "quic")]

#[path = "quic/applications.rs"]
mod applications;
#[path = "quic/bytes.rs"]
mod bytes;
#[path = "quic/conformance.rs"]
mod conformance;
#[path = "quic/delivery.rs"]
mod delivery;
#[path = "quic/identity.rs"]
mod identity;
#[path = "quic/lifecycle.rs"]
mod lifecycle;
#[path = "quic/limits.rs"]
mod limits;
#[path = "quic/nodes.rs"]
mod nodes;
#[path = "quic/streams.rs"]
mod streams;
#[path = "quic/violations.rs"]
mod violations;
