//! Inputs and outputs of [`HolePunch`].

use std::net::SocketAddr;

use kad_core::Duration;

#[cfg(doc)]
use super::{DIAL_RTT, HolePunch};

/// The side that dialled a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dialler {
    /// This node.
    Local,
    /// The peer.
    Remote,
}

/// Inputs of [`HolePunch`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    /// The coordinator signals both peers to begin.
    Sync {
        /// Delay before the first punch, at most two seconds.
        wait: Duration,
    },
    /// The coordinator refused the requested round; the peer was not notified.
    Busy,
    /// A punch of the peer arrived, with a valid MAC.
    PunchReceived {
        /// Its source address.
        from: SocketAddr,
    },
    /// The first packet of a handshake arrived from the source of the punches.
    HandshakeReceived,
    /// A direct connection to the authenticated peer is open.
    Connected {
        /// The side that dialled.
        by: Dialler,
    },
    /// A direct connection is closed.
    Closed {
        /// The side that had dialled.
        by: Dialler,
    },
    /// The addresses of this node changed. The coordinator informs the peer.
    NetworkChanged,
    /// The time returned by [`HolePunch::poll_timeout`] has come.
    Timeout,
}

/// Outputs of [`HolePunch`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Ask the coordinator for a round.
    RequestSync,
    /// Send one punch.
    Punch {
        /// The destination.
        to: SocketAddr,
    },
    /// Dial the peer, with [`DIAL_RTT`] as initial round-trip estimate.
    Dial {
        /// The destination.
        to: SocketAddr,
    },
    /// Abort the current handshake.
    StopDial,
    /// A round failed. The relayed connection remains.
    RoundFailed,
}
