//! Refusals of NAT traversal requests.

use crate::wire::DecodeError;

/// Why a node refuses a NAT traversal request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReachRefusal {
    /// The request is unknown, or the node does not offer this service.
    #[error("the peer does not support this request")]
    Unsupported,
    /// The request could not be decoded.
    #[error("the peer could not decode the request")]
    Malformed,
    /// A rate limit is reached; a later request may succeed.
    #[error("the peer is busy")]
    Busy,
    /// The request has fewer bytes than the packets that it would cause.
    #[error("the request is too small")]
    TooSmall,
    /// The address is not on the sender's host, or must not be probed.
    #[error("the peer does not send to this address")]
    BadAddress,
    /// No node is available to send the probe.
    #[error("the peer knows no node that could send the probe")]
    NoTarget,
    /// All reservations or sessions are in use.
    #[error("the relay is full")]
    Full,
    /// The sender is connected through a relay itself.
    #[error("a relay does not accept peers that use another relay")]
    Relayed,
    /// The requested peer or the sender has no reservation here.
    #[error("the peer has no reservation at this relay")]
    NoReservation,
    /// A node cannot open a session with itself.
    #[error("a node cannot connect to itself")]
    Same,
    /// The sender has no such session.
    #[error("the session does not exist")]
    NoSession,
    /// The connection has another address than during its handshake. The sender has to connect again.
    #[error("the address of the connection has changed")]
    AddressChanged,
}

impl ReachRefusal {
    pub(super) const fn number(self) -> u8 {
        match self {
            Self::Unsupported => 0,
            Self::Malformed => 1,
            Self::Busy => 2,
            Self::TooSmall => 3,
            Self::BadAddress => 4,
            Self::NoTarget => 5,
            Self::Full => 6,
            Self::Relayed => 7,
            Self::NoReservation => 8,
            Self::Same => 9,
            Self::NoSession => 10,
            Self::AddressChanged => 11,
        }
    }

    /// An unknown reason counts as permanent.
    pub(super) const fn of_number(number: u8) -> Self {
        match number {
            1 => Self::Malformed,
            2 => Self::Busy,
            3 => Self::TooSmall,
            4 => Self::BadAddress,
            5 => Self::NoTarget,
            6 => Self::Full,
            7 => Self::Relayed,
            8 => Self::NoReservation,
            9 => Self::Same,
            10 => Self::NoSession,
            11 => Self::AddressChanged,
            _ => Self::Unsupported,
        }
    }

    /// The refusal of a request that could not be decoded.
    #[must_use]
    pub const fn of_error(error: &DecodeError) -> Self {
        match error.rejection() {
            kad_core::Rejection::Unsupported => Self::Unsupported,
            _ => Self::Malformed,
        }
    }
}
