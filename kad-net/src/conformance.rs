//! A conformance test suite for implementations of [`Transport`].
//!
//! ```
//! use std::net::SocketAddr;
//! use std::sync::atomic::{AtomicU16, Ordering};
//!
//! use kad_core::Keypair;
//! use kad_net::conformance::{self, Factory};
//! use kad_net::memory::{Conditions, MemoryTransport, Network};
//!
//! struct Memory(Network, AtomicU16);
//!
//! impl Factory for Memory {
//!     type Transport = MemoryTransport;
//!
//!     async fn open(&self, keypair: Keypair) -> MemoryTransport {
//!         let port = 4000 + self.1.fetch_add(1, Ordering::Relaxed);
//!         self.0.join(keypair.node_id(), SocketAddr::from(([10, 0, 0, 1], port)))
//!     }
//!
//!     async fn unused_address(&self) -> SocketAddr {
//!         SocketAddr::from(([10, 0, 0, 2], 1))
//!     }
//! }
//!
//! # tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap().block_on(async {
//! let memory = Memory(Network::new(1, Conditions::default()), AtomicU16::new(0));
//! conformance::run(&memory).await.expect("the memory transport conforms");
//! # });
//! ```
//!
//! The suite checks each [`Requirement`] with new nodes. It needs a tokio runtime with a clock,
//! which may be paused. It does not measure speed and cannot detect tasks that a transport leaves
//! behind; test that separately.

mod checks;
mod fixture;

use std::time::Duration;

use bytes::Bytes;
use kad_core::{Contact, Keypair, PublicKey};

use self::fixture::{Fixture, Keys};
use crate::Transport;

/// Opens nodes of one network for the suite.
pub trait Factory: Sync {
    /// The transport under test.
    type Transport: Transport;

    /// Opens a node with this identity that all others can reach.
    ///
    /// A transport over sockets binds to a free port of the loopback address.
    fn open(&self, keypair: Keypair) -> impl Future<Output = Self::Transport> + Send;

    /// An address of the network without a node.
    fn unused_address(
        &self,
    ) -> impl Future<Output = <Self::Transport as Transport>::Address> + Send;

    /// Sends `frame` as a request to `to`, in the name of the public key `claimed` and without its
    /// secret. Returns when that has failed or the request was answered.
    ///
    /// The default does nothing: the suite then does not check whether the transport verifies
    /// identities.
    fn impersonate(
        &self,
        _claimed: PublicKey,
        _to: &Contact<<Self::Transport as Transport>::Address>,
        _frame: Bytes,
    ) -> impl Future<Output = ()> + Send {
        async {}
    }

    /// Starts a server that claims the public key `claimed` without its secret, and returns its
    /// address. The server calls `on_request` for each request that reaches it, and then lets that
    /// request fail.
    ///
    /// The default returns `None`: the suite then does not check whether the transport verifies
    /// the identity of a callee.
    fn impersonate_callee(
        &self,
        _claimed: PublicKey,
        _on_request: impl Fn() + Send + 'static,
    ) -> impl Future<Output = Option<<Self::Transport as Transport>::Address>> + Send {
        async { None }
    }

    /// Cuts the connections of a node without notifying its peers, for example by opening it again
    /// at the same address.
    ///
    /// The default returns the node unchanged: the suite then does not check whether dead
    /// connections are replaced.
    fn restart(
        &self,
        node: Self::Transport,
        _keypair: Keypair,
    ) -> impl Future<Output = Self::Transport> + Send {
        async { node }
    }

    /// Timeout of each step, longer than any handshake. Default 30 s.
    fn timeout(&self) -> Duration {
        Duration::from_secs(30)
    }
}

/// The requirements that [`Transport`] documents.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Requirement {
    /// The sender of a request is authenticated, and its reported address accepts requests.
    Authentication,
    /// Only the intended node answers a request.
    WrongIdentityRefused,
    /// A request in the name of another key never arrives. Needs [`Factory::impersonate`].
    ImpostorRefused,
    /// A callee that claims another key receives no request, and is not identified by that key.
    /// Needs [`Factory::impersonate_callee`].
    ImpostorNotCalled,
    /// `identify` returns the contact at an address.
    Identify,
    /// Frames of 0 to [`MAX_FRAME`](crate::MAX_FRAME) bytes arrive unchanged; larger ones never
    /// arrive.
    FrameSizes,
    /// Concurrent requests in both directions each get their own answer.
    ConcurrentRequests,
    /// A request cancelled at any moment never arrives in part, and does not affect others.
    CancelledRequest,
    /// Dropping the future of `accept` loses no request.
    CancelledAccept,
    /// A request whose reply is dropped fails as busy.
    DroppedReply,
    /// A request to an address without a node fails as unreachable within the timeout.
    UnusedAddress,
    /// Answers report whether the connection was already open.
    ConnectionReuse,
    /// Answers report their round-trip time without the time of the dial.
    RoundTripTime,
    /// A request over a dead pooled connection succeeds after a second dial. Needs
    /// [`Factory::restart`].
    Redial,
    /// After `close`, all pending futures have resolved and new ones fail.
    Close,
    /// A peer that closes ends the requests that wait for it.
    PeerClosed,
}

impl Requirement {
    const ALL: [Self; 16] = [
        Self::Authentication,
        Self::WrongIdentityRefused,
        Self::ImpostorRefused,
        Self::ImpostorNotCalled,
        Self::Identify,
        Self::FrameSizes,
        Self::ConcurrentRequests,
        Self::CancelledRequest,
        Self::CancelledAccept,
        Self::DroppedReply,
        Self::UnusedAddress,
        Self::ConnectionReuse,
        Self::RoundTripTime,
        Self::Redial,
        Self::Close,
        Self::PeerClosed,
    ];
}

/// A failed requirement.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{requirement:?}: {what}")]
#[non_exhaustive]
pub struct Violation {
    /// The requirement.
    pub requirement: Requirement,
    /// The observed behaviour.
    pub what: String,
}

/// Checks all requirements in order, and stops at the first failure.
///
/// # Errors
/// If a requirement fails.
pub async fn run<F: Factory>(factory: &F) -> Result<(), Violation> {
    let keys = Keys::default();
    for requirement in Requirement::ALL {
        let fixture = Fixture::open(factory, &keys).await;
        let outcome = match requirement {
            Requirement::Authentication => fixture.authentication().await,
            Requirement::WrongIdentityRefused => fixture.wrong_identity_refused().await,
            Requirement::ImpostorRefused => fixture.impostor_refused().await,
            Requirement::ImpostorNotCalled => fixture.impostor_not_called().await,
            Requirement::Identify => fixture.identify().await,
            Requirement::FrameSizes => fixture.frame_sizes().await,
            Requirement::ConcurrentRequests => fixture.concurrent_requests().await,
            Requirement::CancelledRequest => fixture.cancelled_request().await,
            Requirement::CancelledAccept => fixture.cancelled_accept().await,
            Requirement::DroppedReply => fixture.dropped_reply().await,
            Requirement::UnusedAddress => fixture.unused_address().await,
            Requirement::ConnectionReuse => fixture.connection_reuse().await,
            Requirement::RoundTripTime => fixture.round_trip_time().await,
            Requirement::Redial => fixture.redial().await,
            Requirement::Close => fixture.closed().await,
            Requirement::PeerClosed => fixture.peer_closed().await,
        };
        outcome.map_err(|what| Violation { requirement, what })?;
        fixture.close().await;
    }
    Ok(())
}
