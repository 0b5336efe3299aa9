//! Why there is no path to a peer.

use std::net::SocketAddr;

use kad_core::Contact;

use crate::admission::AdmissionError;
use crate::peer::reachability::circuits::RelayError;
use crate::peer::session::connection::error::ConnectError;
use crate::quic::address::NodeAddress;
use crate::quic::error::QuicError;
use crate::wire::nat::NatRefusal;

/// Why one attempt failed. The texts are parts of a sentence about the peer.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DialError {
    #[error("its peer record names no address that could be dialled")]
    NoAddress,
    #[error("no answer from its address")]
    NoAnswer,
    #[error("no answer from {tried} addresses")]
    NoAnswers { tried: usize },
    #[error("another node answered at {address}")]
    OtherNode { address: SocketAddr },
    #[error("through the relay {:?} at {}: {error}", relay.id, relay.address)]
    Relay {
        relay: Contact<NodeAddress>,
        error: RelayError,
    },
    #[error("its relays have only IPv4 and this machine only IPv6, or the other way round")]
    OtherFamily,
    #[error("{0}")]
    Admission(AdmissionError),
    #[error("there are too many paths to it")]
    TooMany,
    #[error("the transport is closed")]
    Closed,
}

impl DialError {
    /// The error if the peer was reached, and one end has refused the other.
    pub(crate) const fn refusal(&self) -> Option<ConnectError> {
        match self {
            Self::Admission(error) => ConnectError::of_refusal(*error),
            _ => None,
        }
    }

    pub(crate) const fn is_relay_busy(&self) -> bool {
        matches!(
            self,
            Self::Relay {
                error: RelayError::Refused(NatRefusal::Busy),
                ..
            }
        )
    }
}

/// The error for a dial beyond the rate limits.
pub(crate) fn rate_limited() -> QuicError {
    QuicError::Unreachable {
        reason: "the host was dialled too often".to_owned(),
    }
}
