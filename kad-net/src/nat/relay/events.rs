//! Inputs and outputs of [`Relay`].

use std::net::SocketAddr;

use kad_core::{Duration, NodeId};

use super::SessionId;
#[cfg(doc)]
use super::{Relay, RelayConfig};

/// Inputs of [`Relay`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    /// A peer requests or renews a reservation. One [`Action::Reserved`] or [`Action::Refused`] answers it.
    Reserve {
        /// The authenticated peer.
        peer: NodeId,
        /// The address of its connection.
        address: SocketAddr,
        /// Whether that connection runs through a relay.
        relayed: bool,
    },
    /// A peer gives up its reservation. Its sessions continue.
    Release {
        /// The peer.
        peer: NodeId,
    },
    /// A peer opens a session to one with a reservation. One [`Action::Opened`] or [`Action::Refused`] answers it.
    Open {
        /// The authenticated peer.
        peer: NodeId,
        /// The address of its connection.
        address: SocketAddr,
        /// Whether that connection runs through a relay.
        relayed: bool,
        /// The peer with the reservation.
        to: NodeId,
    },
    /// One end closes a session.
    Close {
        /// The session.
        session: SessionId,
        /// The peer.
        peer: NodeId,
    },
    /// A peer may have another address than before, which it has proven. Its sessions in the other address family stay
    /// where they are.
    Moved {
        /// The peer.
        peer: NodeId,
        /// The new address.
        address: SocketAddr,
    },
    /// The connection of a peer is closed.
    Gone {
        /// The peer.
        peer: NodeId,
    },
    /// The time returned by [`Relay::poll_timeout`] has come.
    Timeout,
}

/// Outputs of [`Relay`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Notify a peer that it has a reservation.
    Reserved {
        /// The peer.
        peer: NodeId,
        /// Its lifetime.
        lifetime: Duration,
    },
    /// Refuse a request.
    Refused {
        /// The peer.
        peer: NodeId,
        /// The reason.
        why: Refusal,
    },
    /// Notify both ends of their session and its limits ([`RelayConfig`]).
    Opened {
        /// The session.
        session: SessionId,
        /// The peer that opened it.
        from: NodeId,
        /// The peer with the reservation.
        to: NodeId,
    },
    /// Notify both ends that their session is closed, if they are still connected.
    Closed {
        /// The session.
        session: SessionId,
        /// Its ends.
        between: [NodeId; 2],
        /// The reason.
        why: CloseReason,
    },
}

/// Why a peer gets no reservation or session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Refusal {
    /// All are taken, and no address group has more than that of this peer would have; or the peer has its share.
    Full,
    /// The peer is connected through a relay. Chains would turn one datagram into several.
    Relayed,
    /// The other peer has no reservation here.
    NoReservation,
    /// Both ends would be the same node, or have the same address.
    Same,
    /// Too many sessions were opened within a minute, by this peer or to the other one.
    RateLimited,
}

/// Why a session is closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum CloseReason {
    /// One end has closed it.
    Closed,
    /// One end is disconnected.
    Gone,
    /// It has reached its limit of time.
    Time,
    /// It has reached its limit of bytes.
    Bytes,
    /// All sessions were taken, and one of an address group with fewer replaced it.
    Evicted,
}

/// What to do with a datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Send it once to this address.
    Forward {
        /// The address of the other end.
        to: SocketAddr,
    },
    /// Drop it without an answer.
    Drop(DropReason),
}

/// Why a datagram is dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum DropReason {
    /// The session does not exist.
    NoSession,
    /// It comes from neither end.
    UnknownSender,
    /// It is empty or too large.
    Size,
    /// The session has reached its limit of time or bytes.
    Exhausted,
    /// The session sends too fast.
    SessionRate,
    /// All sessions together send too fast.
    Rate,
}
