//! Inputs and outputs of [`Reachability`].

use std::net::{IpAddr, SocketAddr};

use kad_core::NodeId;

#[cfg(doc)]
use super::Reachability;
use super::Role;
use crate::nat::prefix::Family;

/// Inputs of [`Reachability`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// Candidate addresses of the node, best first: observed, mapped and configured ones. They replace the previous
    /// ones, except those that are proven.
    Addresses(Vec<SocketAddr>),
    /// A server with a direct connection to this node, which can be asked for checks.
    HelperKnown {
        /// Its id.
        helper: NodeId,
        /// Its remote address.
        ip: IpAddr,
    },
    /// The connection to a helper is closed.
    HelperGone {
        /// Its id.
        helper: NodeId,
    },
    /// A helper answered an [`Action::Check`], or could not be asked.
    Answered {
        /// The nonce of the check.
        nonce: [u8; 16],
        /// Whether a target accepted the request to probe.
        delegated: bool,
    },
    /// A probe arrived.
    Probed {
        /// Its source address.
        from: SocketAddr,
        /// The nonce that it carried.
        nonce: [u8; 16],
        /// Whether this node has sent nothing to that host for at least ten minutes.
        is_unsolicited: bool,
    },
    /// A peer connected to this node, directly and without hole punching.
    Called {
        /// Its source address.
        from: SocketAddr,
        /// Whether this node had sent nothing to that host for at least ten minutes before.
        is_unsolicited: bool,
    },
    /// This node has connected to a peer. The first peer in the internet ends the assumption that the node is in a
    /// private network, and with it the presumed reachability.
    Dialled {
        /// The address of the peer.
        to: IpAddr,
    },
    /// The node has found no other member, so it is the first of its network and presumed reachable.
    Alone,
    /// The interfaces or the observed host changed.
    NetworkChanged,
    /// The network of one IP family changed. Proofs of the other one stay valid.
    FamilyChanged(Family),
    /// The time returned by [`Reachability::poll_timeout`] has come.
    Timeout,
}

/// What a joining node can expect of the reachability checks, in ascending order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum ProbeProgress {
    /// No helper is available, or none that can add information. Further helpers might.
    #[default]
    Unclear,
    /// Probes were requested, and none arrived.
    Silent,
    /// Some targets reached the node, and the known helpers bring no further ones. Other helpers might.
    TooFew,
    /// A check is running or starts within seconds, and no probe is missing yet.
    Asked,
    /// At least one target reached the node, and further checks run or the address is proven.
    Heard,
}

/// Outputs of [`Reachability`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Ask a helper to have an address probed, with a request padded to
    /// [`CHECK_BYTES`](crate::nat::dial_back::CHECK_BYTES). The driver answers with one [`Event::Answered`].
    Check {
        /// The helper.
        helper: NodeId,
        /// The address to probe, of the family over which the helper is connected.
        address: SocketAddr,
        /// The nonce for the probe.
        nonce: [u8; 16],
    },
    /// An address became reachable or unreachable.
    Proven {
        /// The address.
        address: SocketAddr,
        /// Whether it accepts unsolicited packets.
        reachable: bool,
    },
    /// The node changes to server or client mode.
    Role(Role),
}
