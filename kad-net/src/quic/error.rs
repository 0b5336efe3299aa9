//! Errors of requests and of opening a transport, and the error codes of the protocol.

use std::net::SocketAddr;
use std::{fmt, io};

use kad_core::NodeId;
use kad_core::protocol::Failure;
use quinn::ConnectionError::{self, ApplicationClosed, ConnectionClosed};
use quinn::{TransportErrorCode, VarInt};

use crate::admission::AdmissionError;
use crate::transport::{MAX_FRAME, TransportError};

/// Why a request over QUIC failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum QuicError {
    /// One end does not admit the other.
    #[error(transparent)]
    Admission(#[from] AdmissionError),
    /// The answer is larger than a frame.
    #[error("the answer is larger than {MAX_FRAME} bytes")]
    AnswerTooLarge,
    /// The peer is overloaded; a later attempt may succeed.
    #[error("the peer is busy")]
    Busy,
    /// This transport is closed.
    #[error("the transport is closed")]
    Closed,
    /// The node there runs release 0.6.
    #[error(
        "the node at this address runs release 0.6, which cannot share a network with this release"
    )]
    EarlierRelease,
    /// The request is larger than a frame; nothing was sent.
    #[error("the request has {size} bytes, more than {MAX_FRAME}")]
    FrameTooLarge {
        /// Its size in bytes.
        size: usize,
    },
    /// The connection broke during the request. The peer may have handled it.
    #[error("the connection broke: {reason}")]
    Lost {
        /// The cause.
        reason: String,
    },
    /// This node has no socket for an address family of the peer; nothing was sent.
    #[error("this node has no socket of the address family of the peer")]
    NoSocket,
    /// The node there belongs to another network, or speaks another protocol.
    #[error("the node at this address belongs to another network, or runs an incompatible release")]
    OtherNetwork,
    /// The address or id is that of this node.
    #[error("it is this node's own address")]
    SelfDial,
    /// All connections of the pool are in use.
    #[error("all connections of this node are in use")]
    PoolFull,
    /// The peer ended the request with an unexpected code.
    #[error("the peer broke off the exchange with code {code}")]
    Refused {
        /// The code.
        code: u64,
    },
    /// There was no answer in time.
    #[error("no answer: {reason}")]
    Unreachable {
        /// The cause.
        reason: String,
    },
    /// Another node answered.
    #[error("{found} answered in place of {expected}")]
    WrongIdentity {
        /// The expected id.
        expected: NodeId,
        /// The authenticated id.
        found: NodeId,
    },
}

impl TransportError for QuicError {
    /// A node of another network counts as another node ([`Failure::WrongIdentity`]): the address
    /// is in use, but not by the contact. A missing address family is a local problem
    /// ([`Failure::Local`]), as others may reach the contact.
    fn failure(&self) -> Failure {
        match self {
            Self::Admission(error) => error.failure(),
            Self::Busy => Failure::Busy,
            Self::Closed
            | Self::FrameTooLarge { .. }
            | Self::NoSocket
            | Self::SelfDial
            | Self::PoolFull => Failure::Local,
            Self::EarlierRelease | Self::Lost { .. } | Self::Unreachable { .. } => {
                Failure::Unreachable
            }
            Self::OtherNetwork | Self::WrongIdentity { .. } => Failure::WrongIdentity,
            Self::AnswerTooLarge | Self::Refused { .. } => Failure::Malformed,
        }
    }
}

impl QuicError {
    pub(super) fn unreachable(reason: impl fmt::Display) -> Self {
        let reason = reason.to_string();
        Self::Unreachable { reason }
    }

    pub(super) fn second_process() -> Self {
        Self::unreachable("it is a second process with the peer's key")
    }

    pub(super) fn lost(reason: impl fmt::Display) -> Self {
        let reason = reason.to_string();
        Self::Lost { reason }
    }

    /// The error of a failed dial.
    pub(crate) fn from_dial(error: &ConnectionError) -> Self {
        match error {
            ConnectionClosed(close)
                if close.error_code == TransportErrorCode::CONNECTION_REFUSED =>
            {
                Self::Busy
            }
            ConnectionError::TransportError(inner) if is_other_network(inner.code) => {
                Self::OtherNetwork
            }
            ConnectionError::LocallyClosed => Self::Closed,
            _ => match Self::from_connection(error) {
                Self::Lost { reason } => Self::Unreachable { reason },
                other => other,
            },
        }
    }

    /// The error of a request on an open connection. It leaves out the reason phrase of the peer,
    /// which could put anything into logs and terminals.
    pub(crate) fn from_connection(error: &ConnectionError) -> Self {
        match error {
            ApplicationClosed(close) if close.error_code == code::BUSY => Self::Busy,
            ApplicationClosed(close) if code::is_refusal(close.error_code) => {
                code::cause_of_refusal(close.error_code).into()
            }
            ApplicationClosed(close) if close.error_code == code::DUPLICATE_KEY => {
                Self::lost("another running process uses the key of this node")
            }
            ApplicationClosed(close) => {
                Self::lost(format!("the peer closed it with code {}", close.error_code))
            }
            ConnectionClosed(close) if is_other_network(close.error_code) => Self::OtherNetwork,
            ConnectionClosed(close) => {
                Self::lost(format!("the peer closed it: {}", close.error_code))
            }
            other => Self::lost(other),
        }
    }

    /// The error for the code with which the peer reset or stopped a stream.
    pub(crate) fn from_code(code: VarInt) -> Self {
        match code {
            code::BUSY => Self::Busy,
            other => Self::Refused {
                code: other.into_inner(),
            },
        }
    }
}

/// Application error codes of streams and connections. They are part of the protocol.
pub(crate) mod code {
    use quinn::VarInt;

    use crate::admission::AdmissionError;

    /// The request was cancelled.
    pub(crate) const CANCELLED: VarInt = VarInt::from_u32(0);
    /// Refused for now; a later attempt may succeed.
    pub(crate) const BUSY: VarInt = VarInt::from_u32(1);
    /// The frame was too large.
    pub(crate) const TOO_LARGE: VarInt = VarInt::from_u32(2);
    /// The first byte of the stream is unknown.
    pub(crate) const UNKNOWN_STREAM: VarInt = VarInt::from_u32(3);
    /// The request did not arrive in time.
    pub(crate) const TOO_SLOW: VarInt = VarInt::from_u32(4);
    /// The connection is not needed any more.
    pub(crate) const UNUSED: VarInt = VarInt::from_u32(5);
    /// The peer is not the expected node.
    pub(crate) const WRONG_IDENTITY: VarInt = VarInt::from_u32(6);
    /// The node shuts down.
    pub(crate) const SHUTDOWN: VarInt = VarInt::from_u32(7);
    /// The peer has not introduced itself, or is not admitted.
    pub(crate) const NOT_ADMITTED: VarInt = VarInt::from_u32(8);
    /// One end is banned for good. The reason phrase is the notice.
    pub(crate) const EXPELLED: VarInt = VarInt::from_u32(9);
    /// Another process with the key of the peer is connected. The reason phrase is its proof.
    pub(crate) const DUPLICATE_KEY: VarInt = VarInt::from_u32(12);
    /// The peer has not proven the secret of the network.
    pub(crate) const OTHER_SECRET: VarInt = VarInt::from_u32(13);
    /// The peer has a public address, and the network is trusted and has no secret.
    pub(crate) const PUBLIC_ADDRESS: VarInt = VarInt::from_u32(14);

    /// Whether a connection was closed because its peer is not admitted.
    pub(crate) fn is_refusal(code: VarInt) -> bool {
        [NOT_ADMITTED, EXPELLED, OTHER_SECRET, PUBLIC_ADDRESS].contains(&code)
    }

    /// The error of the node that a peer has refused with this code.
    pub(crate) const fn cause_of_refusal(code: VarInt) -> AdmissionError {
        match code {
            OTHER_SECRET => AdmissionError::OtherSecret,
            PUBLIC_ADDRESS => AdmissionError::PublicAddress,
            _ => AdmissionError::Refused,
        }
    }

    /// A code of a DHT connection or of its streams, for the log.
    pub(crate) fn name(code: VarInt) -> &'static str {
        match code {
            CANCELLED => "cancelled",
            BUSY => "busy",
            TOO_LARGE => "too large",
            UNKNOWN_STREAM => "unknown stream",
            TOO_SLOW => "too slow",
            UNUSED => "unused",
            WRONG_IDENTITY => "wrong identity",
            SHUTDOWN => "shutdown",
            NOT_ADMITTED => "not admitted",
            EXPELLED => "expelled",
            DUPLICATE_KEY => "duplicate key",
            OTHER_SECRET => "other secret",
            PUBLIC_ADDRESS => "public address",
            _ => "unknown code",
        }
    }

    // For application connections.

    /// The peer violated the protocol.
    pub(crate) const VIOLATION: VarInt = VarInt::from_u32(16);
    /// No connection has this id.
    pub(crate) const UNKNOWN_CONNECTION: VarInt = VarInt::from_u32(17);
    /// The connection that the stream belongs to was closed.
    pub(crate) const CONNECTION_CLOSED: VarInt = VarInt::from_u32(18);
}

/// CRYPTO_ERROR (RFC 9001, section 4.8) of the alert `no_application_protocol` (RFC 7301, section
/// 3.2).
const TLS_NO_APPLICATION_PROTOCOL: u64 = 0x100 + 120;

/// CRYPTO_ERROR of the alert `access_denied` (RFC 8446, section 6.2): a certificate chain was
/// refused.
const TLS_ACCESS_DENIED: u64 = 0x100 + 49;

fn is_other_network(code: TransportErrorCode) -> bool {
    matches!(code.into(), TLS_NO_APPLICATION_PROTOCOL | TLS_ACCESS_DENIED)
}

/// Why a transport could not be opened. Nothing stays open.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BindError {
    /// No interface of this machine has the address.
    #[error("no network interface of this machine has the address {address}")]
    AddressNotAvailable {
        /// The requested address.
        address: SocketAddr,
    },
    /// The key could not be put into a certificate.
    #[error("no certificate can be made of the key: {reason}")]
    Certificate {
        /// The message of the library.
        reason: String,
    },
    /// The operating system reported another error.
    #[error("cannot listen on {address}")]
    Io {
        /// The requested address.
        address: SocketAddr,
        /// The error.
        source: io::Error,
    },
    /// The list of addresses is empty.
    #[error("no address to listen on is given")]
    NoAddress,
    /// The process may not use this address or port.
    #[error("no permission to listen on {address}")]
    NoPermission {
        /// The requested address.
        address: SocketAddr,
    },
    /// Not called from within a tokio runtime.
    #[error("a QUIC transport must be opened from within a tokio runtime")]
    NoRuntime,
    /// Another socket has this port.
    #[error("the port of {address} is already in use")]
    PortInUse {
        /// The requested address.
        address: SocketAddr,
    },
    /// Two addresses of one address family.
    #[error("{first} and {second} are of the same address family; one of each can be listened on")]
    DuplicateFamily {
        /// The first.
        first: SocketAddr,
        /// The second.
        second: SocketAddr,
    },
}

impl BindError {
    pub(crate) fn from_io(address: SocketAddr, source: io::Error) -> Self {
        match source.kind() {
            io::ErrorKind::AddrInUse => Self::PortInUse { address },
            io::ErrorKind::AddrNotAvailable => Self::AddressNotAvailable { address },
            io::ErrorKind::PermissionDenied => Self::NoPermission { address },
            _ => Self::Io { address, source },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reason_phrase_of_a_peer_is_not_reported() {
        let phrase = bytes::Bytes::from_static(b"\x1b[2J\ndone: everything was stored");
        let closed = [
            ConnectionError::ApplicationClosed(quinn::ApplicationClose {
                error_code: VarInt::from_u32(99),
                reason: phrase.clone(),
            }),
            ConnectionError::ConnectionClosed(quinn::ConnectionClose {
                error_code: TransportErrorCode::INTERNAL_ERROR,
                frame_type: None,
                reason: phrase,
            }),
        ];
        for error in closed {
            for converted in [
                QuicError::from_dial(&error),
                QuicError::from_connection(&error),
            ] {
                let text = converted.to_string();
                assert!(
                    text.contains("closed it") && !text.contains("done"),
                    "{text}"
                );
            }
        }
    }
}
