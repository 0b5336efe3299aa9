//! Errors of application connections.

use std::io;
use std::time::Duration;

use super::Protocol;
use crate::admission::AdmissionError;

/// Why no connection was opened.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// The peer has too many connections.
    #[error("the peer has too many connections: try again later")]
    Busy,
    /// This transport is closed.
    #[error("the transport is closed")]
    Closed,
    /// The peer was reached, but lost before it answered.
    #[error("the peer was reached and lost again: {0}")]
    Lost(ConnectionError),
    /// The peer is connected to another process with the key of this node.
    #[error("another running process uses the key of this node")]
    DuplicateKey,
    /// The peer, or its listener, does not admit this node.
    #[error("the peer does not admit this node")]
    NotAdmitted,
    /// The rule or a ban of this node refuses the peer.
    #[error("this node does not admit the peer")]
    Excluded,
    /// The peer has no listener for this protocol.
    #[error("the peer was reached, but nothing there listens for {protocol}")]
    NotListening {
        /// The requested protocol.
        protocol: Protocol,
    },
    /// The id is that of this node.
    #[error("this is our own id")]
    SelfDial,
    /// This node has sessions with too many peers, or too many connections to this one.
    #[error("this node has too many connections: close some")]
    TooMany,
    /// No path to the peer was found.
    #[error("{reason}")]
    Unreachable {
        /// The attempts and their results, as a sentence.
        reason: String,
    },
}

impl ConnectError {
    /// The error for a refusal by either end; `None` if a later attempt may succeed.
    pub(crate) const fn of_refusal(error: AdmissionError) -> Option<Self> {
        match error {
            AdmissionError::Refused
            | AdmissionError::OtherSecret
            | AdmissionError::PublicAddress => Some(Self::NotAdmitted),
            AdmissionError::Excluded => Some(Self::Excluded),
            AdmissionError::Undecided | AdmissionError::Malformed => None,
        }
    }

    /// The connection ended before it was open.
    pub(crate) fn from_end(error: ConnectionError) -> Self {
        match error {
            ConnectionError::TransportClosed => Self::Closed,
            ConnectionError::NotAdmitted => Self::NotAdmitted,
            error => Self::Lost(error),
        }
    }
}

/// Why a connection has ended.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectionError {
    /// The peer closed it, or shut down its node.
    #[error("the peer closed the connection")]
    ClosedByPeer,
    /// This node closed or dropped it.
    #[error("the connection was closed")]
    LocallyClosed,
    /// The peer does not know it, because it restarted or had no path for too long.
    #[error("the peer does not know the connection any more: it was restarted, or had given it up")]
    Reset,
    /// One end has banned the other, or its rule refuses the other now.
    #[error("this node or the peer is no longer admitted")]
    NotAdmitted,
    /// The last path was lost, and no other one was found in time.
    #[error("the peer was lost, and not found again within {waited:?}")]
    NoPath {
        /// How long the node searched for a path.
        waited: Duration,
    },
    /// This transport is closed.
    #[error("the transport is closed")]
    TransportClosed,
}

impl From<ConnectionError> for io::Error {
    fn from(error: ConnectionError) -> Self {
        let kind = match error {
            ConnectionError::ClosedByPeer | ConnectionError::Reset => {
                io::ErrorKind::ConnectionReset
            }
            ConnectionError::LocallyClosed | ConnectionError::TransportClosed => {
                io::ErrorKind::ConnectionAborted
            }
            ConnectionError::NotAdmitted => io::ErrorKind::PermissionDenied,
            ConnectionError::NoPath { .. } => io::ErrorKind::TimedOut,
        };
        Self::new(kind, error)
    }
}

/// Why a datagram was not sent.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DatagramError {
    /// The connection has ended.
    #[error(transparent)]
    Closed(#[from] ConnectionError),
    /// It does not fit into a packet of the path.
    #[error("the datagram has {size} bytes, and the path takes {limit}")]
    TooLarge {
        /// Its size in bytes.
        size: usize,
        /// The current limit in bytes.
        limit: usize,
    },
}
