//! What an adapter needs from the application's stack.

use std::error::Error;
use std::fmt;
use std::net::SocketAddr;

use kad_core::NodeId;
use kad_core::wire::Scope;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::{BoxFuture, Locator};

/// Why the stack has not opened a channel.
pub type DialError = Box<dyn Error + Send + Sync>;

/// The receiving half of a [`Channel`].
pub type Reader = Box<dyn AsyncRead + Send + Unpin>;

/// The sending half of a [`Channel`].
pub type Writer = Box<dyn AsyncWrite + Send + Unpin>;

/// Opens channels in the application's stack.
pub trait Dialer: Send + Sync + 'static {
    /// Opens a channel to the peer that the locator names. `sockets` are where other nodes have seen
    /// it. With `needs_direct_path`, a stack that punches holes should wait a few round trips for that.
    ///
    /// The future is dropped after 5 s.
    fn dial<'a>(
        &'a self,
        locator: &'a Locator,
        sockets: &'a [SocketAddr],
        needs_direct_path: bool,
    ) -> BoxFuture<'a, Result<Channel, DialError>>;
}

/// A reliable, encrypted stream of bytes to an authenticated peer. Dropping both halves has to notify
/// the peer.
pub struct Channel {
    /// The id of the peer, which it has proven.
    pub peer: NodeId,
    /// The [name](Locator::name) of the peer in the stack, which it has proven too.
    pub name: Vec<u8>,
    /// The bytes of the peer.
    pub reader: Reader,
    /// The bytes for the peer.
    pub writer: Writer,
    /// Returns the present path. It is called for each message, and must not block.
    pub path: Box<dyn Fn() -> Path + Send + Sync>,
}

/// How the packets of a channel reach its peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Path {
    /// The peer has proven that it receives packets at this socket.
    Direct(SocketAddr),
    /// The peer is behind a relay or a proxy, whose host is public ([`Scope::Global`]) or private.
    Relayed(Scope),
}

impl Path {
    /// The hosts that the peer may name in its own routes.
    pub(super) fn scope(self) -> Scope {
        match self {
            Self::Direct(socket) if Scope::Global.admits_host(socket.ip()) => Scope::Global,
            Self::Direct(_) => Scope::Any,
            Self::Relayed(scope) => scope,
        }
    }

    pub(super) const fn socket(self) -> Option<SocketAddr> {
        match self {
            Self::Direct(socket) => Some(socket),
            Self::Relayed(_) => None,
        }
    }
}

impl fmt::Debug for Channel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Channel")
            .field("peer", &self.peer)
            .finish_non_exhaustive()
    }
}
