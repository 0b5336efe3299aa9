//! Kinds of paths to a peer, and reports about the one in use.

use std::any::Any;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use kad_core::NodeId;

/// How a path was established, best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum PathKind {
    /// Both nodes are in one local network.
    Lan = 0,
    /// The peer was dialled at a public IPv6 address.
    DirectV6 = 1,
    /// The peer was dialled at a public IPv4 address.
    DirectV4 = 2,
    /// The peer was dialled at a port that its router forwards.
    Mapped = 3,
    /// Hole punching opened both NATs.
    Punched = 4,
    /// A relay forwards the encrypted packets.
    Relayed = 5,
}

impl PathKind {
    /// The kind with this discriminant, which is its number in the protocol.
    pub(crate) fn from_number(number: u8) -> Option<Self> {
        use PathKind::{DirectV4, DirectV6, Lan, Mapped, Punched, Relayed};
        let all = [Lan, DirectV6, DirectV4, Mapped, Punched, Relayed];
        all.into_iter().find(|kind| *kind as u8 == number)
    }

    /// The kind of a dialled path, judged by its address.
    pub(crate) fn of_address(address: SocketAddr) -> Self {
        match address.ip().to_canonical() {
            IpAddr::V4(ip) if ip.is_private() || ip.is_loopback() || ip.is_link_local() => {
                Self::Lan
            }
            IpAddr::V4(_) => Self::DirectV4,
            IpAddr::V6(ip)
                if ip.is_unique_local() || ip.is_loopback() || ip.is_unicast_link_local() =>
            {
                Self::Lan
            }
            IpAddr::V6(_) => Self::DirectV6,
        }
    }
}

impl std::fmt::Display for PathKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Lan => "in the same network",
            Self::DirectV6 => "direct over IPv6",
            Self::DirectV4 => "direct over IPv4",
            Self::Mapped => "through a mapped port",
            Self::Punched => "punched",
            Self::Relayed => "relayed",
        })
    }
}

/// Properties of a new path.
pub(crate) struct PathInfo {
    pub(crate) kind: PathKind,
    /// The relay, if there is one.
    pub(crate) relay: Option<NodeId>,
    /// The address of the peer or relay.
    pub(crate) remote: SocketAddr,
    /// Whether this node dialled it.
    pub(crate) dialled: bool,
    /// How it was found, as a sentence.
    pub(crate) reason: Arc<str>,
    /// Dropped with the path, for example a circuit at a relay.
    pub(crate) resources: Option<Box<dyn Any + Send + Sync>>,
}

impl PathInfo {
    /// A path without a relay.
    pub(crate) fn direct(kind: PathKind, remote: SocketAddr, dialled: bool, reason: &str) -> Self {
        Self {
            kind,
            relay: None,
            remote,
            dialled,
            reason: reason.into(),
            resources: None,
        }
    }
}

/// The path that a connection uses.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PathReport {
    /// The kind; `None` while there is no path, for at most `QuicLimits::path_timeout`.
    pub kind: Option<PathKind>,
    /// The address of the peer or relay.
    pub remote: Option<SocketAddr>,
    /// The relay, if there is one.
    pub relay: Option<NodeId>,
    /// The round-trip time when the path was taken into use.
    pub rtt: Option<Duration>,
    /// Why this path is in use, as a sentence.
    pub reason: Arc<str>,
    /// Paths used so far, including this one.
    pub changes: u64,
}

impl PathReport {
    pub(crate) fn without_path(reason: &str, changes: u64) -> Self {
        Self {
            kind: None,
            remote: None,
            relay: None,
            rtt: None,
            reason: reason.into(),
            changes,
        }
    }
}
