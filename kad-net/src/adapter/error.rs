//! Why a request over an adapter has failed.

use std::error::Error;
use std::sync::Arc;

use kad_core::NodeId;

use crate::{Failure, MAX_FRAME, TransportError};

/// Why a request over an [`Adapter`](super::Adapter) has failed.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum AdapterError {
    /// The address consists only of sockets.
    #[error("the address does not name its peer; give the peer's address in iroh or libp2p")]
    NoLocator,
    /// The application's stack has not reached a node of this network.
    #[error(transparent)]
    Dial(Arc<dyn Error + Send + Sync>),
    /// The application's stack has not opened a channel within 5 s.
    #[error("no connection in 5 seconds")]
    DialTimeout,
    /// This node has too many dials in progress.
    #[error("too many dials are in progress")]
    TooManyDials,
    /// The peer at the address has this id, and was sent nothing.
    #[error("another node answers there, with the id {0}")]
    WrongIdentity(NodeId),
    /// The channel has ended before the answer began.
    #[error("the connection has ended; the peer may have stopped its node")]
    Lost,
    /// The channel has ended during the answer.
    #[error("the connection has ended during the answer")]
    Interrupted,
    /// The peer has violated the protocol of channels.
    #[error("the peer has sent an invalid message")]
    Malformed,
    /// The peer has not carried out the request.
    #[error("the peer is busy")]
    Busy,
    /// The request is larger than [`MAX_FRAME`].
    #[error("the request has more than {MAX_FRAME} bytes")]
    TooLarge,
    /// This adapter is closed.
    #[error("the transport is closed")]
    Closed,
}

impl TransportError for AdapterError {
    fn failure(&self) -> Failure {
        match self {
            Self::NoLocator
            | Self::Dial(_)
            | Self::DialTimeout
            | Self::Lost
            | Self::Interrupted => Failure::Unreachable,
            Self::WrongIdentity(_) => Failure::WrongIdentity,
            Self::Malformed => Failure::Malformed,
            Self::Busy => Failure::Busy,
            Self::TooManyDials | Self::TooLarge | Self::Closed => Failure::Local,
        }
    }
}
