//! Why there is no path to a peer.

use std::fmt;
use std::net::SocketAddr;

use kad_core::Contact;

use crate::peer::reachability::circuits::RelayError;
use crate::quic::address::QuicAddress;
use crate::wire::reach::ReachRefusal;

/// Why one attempt failed.
#[derive(Debug)]
pub(crate) enum DialError {
    /// No address can be dialled.
    NoAddress,
    NoAnswer {
        tried: usize,
    },
    OtherNode {
        at: SocketAddr,
    },
    /// The attempt through this relay failed.
    Relay {
        relay: Contact<QuicAddress>,
        why: RelayDialError,
    },
    /// All relays have another address family than this machine.
    OtherFamily,
    TooMany,
    Closed,
}

impl DialError {
    pub(crate) const fn is_busy(&self) -> bool {
        matches!(
            self,
            Self::Relay {
                why: RelayDialError::RelayError(RelayError::Refused(ReachRefusal::Busy)),
                ..
            }
        )
    }
}

/// Why there is no path through a relay.
#[derive(Debug)]
pub(crate) enum RelayDialError {
    RelayError(RelayError),
    /// The circuit is open, but the peer did not answer.
    Silent,
    /// Another node is at the other end.
    OtherNode,
}

impl fmt::Display for DialError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoAddress => f.write_str("its peer record names no address that could be dialled"),
            Self::NoAnswer { tried: 0 | 1 } => f.write_str("no answer from its address"),
            Self::NoAnswer { tried } => write!(f, "no answer from {tried} addresses"),
            Self::OtherNode { at } => write!(f, "another node answered at {at}"),
            Self::Relay { relay, why } => {
                write!(f, "through the relay {:?} at {}: ", relay.id, relay.address)?;
                match why {
                    RelayDialError::RelayError(why) => why.fmt(f),
                    RelayDialError::Silent => f.write_str("the peer did not answer"),
                    RelayDialError::OtherNode => f.write_str("another node answered"),
                }
            }
            Self::OtherFamily => {
                f.write_str("its relays have only IPv4 and this machine only IPv6, or the other way round")
            }
            Self::TooMany => f.write_str("there are too many paths to it"),
            Self::Closed => f.write_str("the transport is closed"),
        }
    }
}
