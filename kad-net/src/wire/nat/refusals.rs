//! Refusals of NAT traversal requests.

use crate::wire::DecodeError;

/// Why a node refuses a NAT traversal request. The discriminant is the number on the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NatRefusal {
    /// The request is unknown, or the node does not offer this service.
    #[error("the peer does not support this request")]
    Unsupported = 0,
    /// The request could not be decoded.
    #[error("the peer could not decode the request")]
    Malformed = 1,
    /// A rate limit is reached; a later request may succeed.
    #[error("the peer is busy")]
    Busy = 2,
    /// The request has fewer bytes than the packets that it would cause.
    #[error("the request is too small")]
    TooSmall = 3,
    /// The address is not on the sender's host, or must not be probed.
    #[error("the peer does not send to this address")]
    BadAddress = 4,
    /// No node is available to send the probe.
    #[error("the peer knows no node that could send the probe")]
    NoTarget = 5,
    /// All reservations or circuits are in use.
    #[error("the relay is full")]
    Full = 6,
    /// The sender is connected through a relay itself.
    #[error("a relay does not accept peers that use another relay")]
    Relayed = 7,
    /// The requested peer or the sender has no reservation here.
    #[error("the peer has no reservation at this relay")]
    NoReservation = 8,
    /// A node cannot open a circuit with itself.
    #[error("a node cannot connect to itself")]
    Same = 9,
    /// The sender has no such circuit.
    #[error("the circuit does not exist")]
    NoCircuit = 10,
    /// The connection has another address than during its handshake. The sender has to connect
    /// again.
    #[error("the address of the connection has changed")]
    AddressChanged = 11,
}

impl NatRefusal {
    /// An unknown reason counts as [`Unsupported`](Self::Unsupported), which is permanent.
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
            10 => Self::NoCircuit,
            11 => Self::AddressChanged,
            _ => Self::Unsupported,
        }
    }

    /// The refusal of a request that could not be decoded.
    #[must_use]
    pub const fn of_error(error: &DecodeError) -> Self {
        match error.rejection() {
            kad_core::protocol::Rejection::Unsupported => Self::Unsupported,
            _ => Self::Malformed,
        }
    }
}
