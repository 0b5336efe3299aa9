//! The configuration of reachability checks and relaying.

use std::time::Duration;

use super::reachability::ReachabilityConfig;
use super::relay::RelayConfig;
use crate::wire::Scope;

/// How a node finds out whether it is reachable, and what it does for others.
///
/// The default is for private networks and tests: every node is in server mode from the start.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct NatConfig {
    /// Which addresses count. In [`Scope::Global`] a node has to prove that unsolicited packets
    /// reach it before it enters server mode.
    pub scope: Scope,
    /// The checks, and the choice between server and client mode.
    pub reachability: ReachabilityConfig,
    /// Limits on relaying in server mode; `None`: it does not relay.
    pub relay: Option<RelayConfig>,
    /// Whether it is the first node of a network, which enters server mode immediately.
    pub is_first_node: bool,
    /// Whether it skips all checks and reservations, as a short-lived client should. Default no.
    pub is_passive: bool,
    /// Whether the node trusts all peers that its rule admits. It then keeps a *link*, a lasting
    /// path, to each of up to 64 peers, sends DHT requests over it, and relays for them without
    /// reservations and without the limits of [`relay`](Self::relay). It has no effect unless the
    /// gate has a rule. Default no.
    pub links_peers: bool,
    /// Interval of refreshes at relays. Default 15 seconds: Linux forgets an unanswered UDP flow
    /// after 30 seconds, and routers that follow RFC 4787 (REQ-5) after at least two minutes.
    pub refresh_interval: Duration,
}

impl Default for NatConfig {
    fn default() -> Self {
        Self {
            scope: Scope::Any,
            reachability: ReachabilityConfig::default(),
            relay: Some(RelayConfig::default()),
            is_first_node: false,
            is_passive: false,
            links_peers: false,
            refresh_interval: Duration::from_secs(15),
        }
    }
}
