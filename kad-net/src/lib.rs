//! Transports for a Kademlia DHT: QUIC with NAT traversal, an in-memory network for tests, and a
//! trait for writing your own.
//!
//! A transport carries opaque frames between nodes, and proves which node is at the other end. Use
//! this crate if you are writing a transport. Applications should depend on `kad-node`, which sets
//! up QUIC for them.
//!
//! # Example
//!
//! Alice sends Bob a request over the in-memory network. The QUIC transport implements the same
//! trait, so only the setup would differ.
//!
//! ```
//! # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use kad_core::NodeId;
//! use kad_net::memory::{Conditions, Network};
//! use kad_net::{Reply, Transport};
//!
//! let seed = 7;
//! let network = Network::new(seed, Conditions::default());
//! let alice = network.join(NodeId::from_bytes([1; 32]), "10.0.0.1:4000".parse()?);
//! let bob = network.join(NodeId::from_bytes([2; 32]), "10.0.0.2:4000".parse()?);
//! let alices_id = alice.local().id;
//! let bobs_contact = bob.local();
//!
//! // Each incoming request has an authenticated sender, a frame and a reply handle.
//! tokio::spawn(async move {
//!     while let Some(inbound) = bob.accept().await {
//!         assert_eq!(inbound.from.id, alices_id);
//!         inbound.reply.send("pong".into()).await;
//!     }
//! });
//!
//! let answer = alice.request(&bobs_contact, "ping".into()).await?;
//! assert_eq!(answer.frame, "pong");
//! # Ok(())
//! # }
//! ```
//!
//! A request is addressed to a contact, which is a node id and an address. The request fails if the
//! node at that address has a different id. In a real node, the frames are Kademlia messages
//! encoded by [`wire::Codec`].
//!
//! Requests have no timeout, because `kad-core` decides how long to wait and which peer to try
//! next. To cancel a request, drop its future. A transport retries only when a pooled connection
//! turns out to be dead.
//!
//! # Main types
//!
//! - [`Transport`] is the trait to implement. Its documentation lists the requirements.
//! - [`WireAddress`] is a transport's address type. `SocketAddr` implements it.
//! - [`Answer`] is the response to an outgoing request. If the request fails, its
//!   [`TransportError`] classifies the cause as a [`Failure`].
//! - [`Inbound`] is an incoming request, which you answer through its [`Reply`].
//! - [`conformance::run`] tests your transport against the requirements.
//! - [`memory::Network`] simulates latency, loss and partitions, and [`access_link`] adds bandwidth
//!   limits.
//! - [`quic::QuicTransport`] is the production transport. It also runs the NAT traversal state
//!   machines in [`nat`]. Implement [`quic::DatagramSocket`] to run QUIC over something other than
//!   UDP.
//! - [`adapter::Adapter`] is the transport on the connections of an application, which dials peers by
//!   their [`Locator`]. The crates `kad-iroh` and `kad-libp2p` build on it.
//! - [`wire::Codec`] converts between messages and frames, and verifies every record it decodes.
//! - [`admission::Gated`] wraps any transport to enforce bans and the application's
//!   [`PeerRule`](admission::PeerRule).
//!
//! # Features
//!
//! - `quic` (default): the [`quic`] module, built on quinn and rustls, and [`adapter`]. Without this feature, the
//!   crate opens no sockets.
//!
//! This crate is part of Nautilus KAD. Paths such as `docs/reference/protocol.md` refer to the
//! project's source repository.
#![forbid(unsafe_code)]

pub mod access_link;
#[cfg(feature = "quic")]
pub mod adapter;
pub mod admission;
pub mod conformance;
#[cfg(all(fuzzing, feature = "quic"))]
pub mod fuzzing;
mod locator;
pub mod memory;
pub mod nat;
#[cfg(feature = "quic")]
mod peer;
#[cfg(feature = "quic")]
pub mod quic;
#[doc(hidden)]
pub mod semaphore;
#[cfg(all(test, feature = "quic"))]
#[allow(dead_code, unreachable_pub, reason = "kad-test-support exports it too")]
mod test_waits;
pub mod transport;
pub mod wire;

pub use kad_core::protocol::Failure;

pub use self::locator::{LOCATOR_SIGN, Locator, ParseLocatorError};
pub use self::transport::{
    Answer, BoxFuture, Inbound, MAX_FRAME, Reply, Transport, TransportError, TransportStats,
    WireAddress,
};
pub use self::wire::peer_record;
