//! Server and client mode, and how a node chooses.

use kad_core::Duration;

use crate::wire::Scope;

/// Mode of a node in the DHT.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Client mode: sends requests, and is in no routing table.
    Client,
    /// Server mode: can be reached, and answers requests.
    Server,
}

/// How the mode is chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ModePolicy {
    /// By the result of the reachability checks.
    #[default]
    Auto,
    /// Always client mode. The addresses are tested all the same.
    Client,
    /// Always server mode. The addresses are tested all the same.
    Server,
}

/// Settings of the reachability checks.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReachabilityConfig {
    /// How the mode is chosen.
    pub mode: ModePolicy,
    /// How long an address must be reachable before the node becomes a server, so that short-lived
    /// nodes do not enter routing tables. HyperDHT waits 20 minutes, longer than many nodes run.
    pub server_delay: Duration,
    /// Whether a node assumes to be reachable where addresses are [not global](Scope::Any). Most
    /// such networks have too few uncontacted hosts for a proof.
    pub assume_reachable: bool,
}

impl ReachabilityConfig {
    /// The mode before any check.
    pub(crate) fn initial_mode(&self, scope: Scope, is_first_node: bool) -> Mode {
        match self.mode {
            ModePolicy::Server => Mode::Server,
            ModePolicy::Auto if is_first_node || self.needs_no_proof(scope) => Mode::Server,
            ModePolicy::Auto | ModePolicy::Client => Mode::Client,
        }
    }

    /// Whether nodes in this scope count as reachable without a check.
    pub(super) fn needs_no_proof(&self, scope: Scope) -> bool {
        scope == Scope::Any && self.assume_reachable
    }
}

impl Default for ReachabilityConfig {
    fn default() -> Self {
        Self {
            mode: ModePolicy::Auto,
            server_delay: Duration::from_secs(60),
            assume_reachable: true,
        }
    }
}
