//! The decision of a listener about a peer.

/// What the rule of a listener says about a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Admission {
    /// The peer's request is refused before anything is reserved for it.
    Refused,
    /// The peer is admitted like any node, and shares the limits on paths with strangers.
    Public,
    /// The peer is admitted for its id. It displaces other peers if the node has too many, and they
    /// cannot displace it.
    Named,
}
