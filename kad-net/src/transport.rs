//! The interface between a node and the protocol that carries its messages.
//!
//! A transport moves opaque frames between authenticated nodes. It knows no Kademlia messages,
//! routing or retries, and has no request timeout, as the core sets the only deadline. This crate
//! has three implementations, [`memory`](crate::memory), `quic` and `adapter`, and a
//! [`conformance`](crate::conformance) suite for all others.

use std::fmt;
use std::hash::Hash;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kad_core::protocol::Failure;
use kad_core::wire::EncodeAddress;
use kad_core::{Contact, NetworkId, NodeId};

use crate::Locator;

pub use futures::future::BoxFuture;
pub use kad_core::wire::MAX_FRAME;

/// An address that consists of a few IP sockets, and perhaps of a [`Locator`].
pub trait WireAddress:
    EncodeAddress + Eq + Hash + Ord + Send + Sync + fmt::Debug + fmt::Display + 'static
{
    /// Most socket addresses in one address.
    const MAX_SOCKETS: usize = 4;

    /// Creates an address from decoded sockets; `None` if it would be unusable.
    fn from_sockets(sockets: &[SocketAddr]) -> Option<Self>;

    /// The sockets to encode: at least one and at most [`MAX_SOCKETS`](Self::MAX_SOCKETS).
    fn sockets(&self) -> &[SocketAddr];

    /// The locator by which the node is dialled. Default `None`: the sockets are dialled.
    fn locator(&self) -> Option<&Locator> {
        None
    }

    /// Adds or replaces the locator. The default returns the address unchanged.
    #[must_use]
    fn with_locator(self, locator: Locator) -> Self {
        let _ = locator;
        self
    }
}

/// A single socket address, sufficient for many transports.
impl WireAddress for SocketAddr {
    fn from_sockets(sockets: &[SocketAddr]) -> Option<Self> {
        sockets.first().copied()
    }

    fn sockets(&self) -> &[SocketAddr] {
        std::slice::from_ref(self)
    }
}

/// Carries requests between nodes and authenticates them.
///
/// # Requirements
/// - `request` resolves to an answer only if the peer at the address proved that it is `to.id`.
/// - [`Inbound::from`] is authenticated in the same way; its address is the observed one.
/// - Futures are cancel-safe: dropping one never leaves a partial request that the peer could take
///   for a complete one.
/// - [`Answer::rtt`] starts when the connection is open, and restarts after a second dial.
/// - A pooled connection that fails before the first byte of the answer is dialled again once.
///   There are no other retries.
/// - A frame has at most [`MAX_FRAME`] bytes in both directions; a larger one is refused without
///   being read.
/// - Memory is bounded. Under load `accept` may refuse peers or let them wait.
/// - After [`close`](Self::close) every future resolves, and all tasks of the transport have ended.
pub trait Transport: Send + Sync + 'static {
    /// The address type of this transport.
    type Address: WireAddress;
    /// Answers one inbound request.
    type Reply: Reply;
    /// Why a request failed.
    type Error: TransportError;

    /// The contact of this node.
    fn local(&self) -> Contact<Self::Address>;

    /// The network that it connects to. Default `None`: unknown.
    fn network(&self) -> Option<NetworkId> {
        None
    }

    /// Determines the node id at an address by a handshake. Turns a `HOST:PORT` into a contact.
    ///
    /// # Errors
    /// If no node answers, or it belongs to another network.
    fn identify(
        &self,
        address: &Self::Address,
    ) -> impl Future<Output = Result<Contact<Self::Address>, Self::Error>> + Send;

    /// Sends a frame and waits for the answer.
    ///
    /// # Errors
    /// If the peer cannot be reached, is not `to.id`, or the exchange fails; see
    /// [`TransportError::failure`].
    ///
    /// # Cancel safety
    /// Dropping the future cancels the request.
    fn request(
        &self,
        to: &Contact<Self::Address>,
        frame: Bytes,
    ) -> impl Future<Output = Result<Answer, Self::Error>> + Send;

    /// Like [`request`](Self::request), but reports progress if large frames have to wait for the
    /// uplink: `progress(false)` before the frame waits and again while the queue advances,
    /// `progress(true)` when the peer has acknowledged its last byte and again while a large answer
    /// arrives. The default reports nothing.
    ///
    /// # Errors
    /// As for [`request`](Self::request).
    ///
    /// # Cancel safety
    /// As for [`request`](Self::request).
    fn request_with_progress(
        &self,
        to: &Contact<Self::Address>,
        frame: Bytes,
        progress: &(dyn Fn(bool) + Sync),
    ) -> impl Future<Output = Result<Answer, Self::Error>> + Send {
        let _ = progress;
        self.request(to, frame)
    }

    /// Connects to a peer without sending a request, so that [`confirmed_address`](Self::confirmed_address)
    /// knows its host. Only contacts with a [`Locator`] need that, and the default does nothing.
    ///
    /// # Errors
    /// As for [`request`](Self::request).
    fn establish(
        &self,
        to: &Contact<Self::Address>,
    ) -> impl Future<Output = Result<(), Self::Error>> + Send {
        let _ = to;
        async { Ok(()) }
    }

    /// The verified address of a peer that has just answered, if it differs from the requested one.
    /// An address may list several hosts, of which one answered. `None` if nothing better is known.
    fn confirmed_address(&self, to: &Contact<Self::Address>) -> Option<Self::Address> {
        let _ = to;
        None
    }

    /// Adds to a contact, which is about to be returned to a peer, the addresses that the transport
    /// has verified since its last answer. The default adds none.
    fn add_confirmed_addresses(&self, contact: &mut Contact<Self::Address>) {
        let _ = contact;
    }

    /// Closes the connections to a peer that this node no longer admits. The default does nothing,
    /// which suits a transport without connections.
    fn disconnect(&self, peer: NodeId) {
        let _ = peer;
    }

    /// The next request of a peer, or `None` once the transport is closed or has failed.
    ///
    /// # Cancel safety
    /// Dropping the future loses no request.
    fn accept(&self) -> impl Future<Output = Option<Inbound<Self::Address, Self::Reply>>> + Send;

    /// Closes all connections and waits until all tasks of this transport have ended. Idempotent.
    fn close(&self) -> impl Future<Output = ()> + Send;

    /// The counters of this transport.
    fn stats(&self) -> TransportStats;
}

/// An answer and its round-trip time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer {
    /// The answer frame.
    pub frame: Bytes,
    /// Whether the connection was already open when the request was made.
    pub reused: bool,
    /// Time from the moment at which the request could be sent on an open connection to the last
    /// byte of the answer. It consists of a round trip and the processing time of the peer, without
    /// any dial.
    pub rtt: Duration,
}

/// A request of a peer.
#[derive(Debug)]
pub struct Inbound<A, R> {
    /// The authenticated sender.
    pub from: Contact<A>,
    /// The request frame.
    pub frame: Bytes,
    /// The reply handle.
    pub reply: R,
}

/// Answers one inbound request. If it is dropped, the request fails with [`Failure::Busy`].
pub trait Reply: Send + fmt::Debug + 'static {
    /// Sends the answer. It is not an error if the peer is gone.
    fn send(self, frame: Bytes) -> impl Future<Output = ()> + Send;

    /// Announces that the answer may take up to [`MAX_WAIT`](crate::wire::watch::MAX_WAIT). The
    /// caller limits such requests itself, so this request should no longer count towards the
    /// transport's limit on pending requests. The default does nothing.
    fn defer(&mut self) {}
}

/// An error of a transport.
pub trait TransportError: std::error::Error + Send + Sync + 'static {
    /// What the error says about the contact that was asked.
    fn failure(&self) -> Failure;

    /// The cause that the errors of a node keep. A wrapper returns the error of its inner transport,
    /// so that applications can downcast to it.
    fn into_cause(self) -> Arc<dyn std::error::Error + Send + Sync>
    where
        Self: Sized,
    {
        Arc::new(self)
    }
}

/// Counters since the transport was opened, unless noted otherwise.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TransportStats {
    /// Connections open now.
    pub connections: u64,
    /// Connections opened by this node.
    pub dialled: u64,
    /// Connections opened by peers.
    pub accepted: u64,
    /// Connections refused because of a limit or a failed handshake.
    pub refused: u64,
    /// Handshakes with another node than expected.
    pub wrong_identity: u64,
    /// Whether a handshake has shown that another node uses the key of this node.
    pub has_duplicate_key: bool,
    /// Requests of peers refused because they were too many or too large.
    pub requests_refused: u64,
    /// Bytes of frames sent.
    pub bytes_sent: u64,
    /// Bytes of frames received.
    pub bytes_received: u64,
}
