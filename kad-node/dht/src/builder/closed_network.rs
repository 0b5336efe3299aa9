//! Networks that admit only certified nodes.

use kad_core::raw::NetworkKind;
use kad_core::{Keypair, NetworkId, Parameters};
use kad_net::admission::Gate;

use super::Builder;
use crate::{ModePolicy, Peer, Scope};

/// A network whose nodes have certificates and keep a path to each other.
#[derive(Clone)]
pub(crate) struct ClosedNetwork {
    pub(crate) id: NetworkId,
    pub(crate) parameters: Parameters,
    pub(crate) keypair: Keypair,
    /// Decides which nodes are admitted.
    pub(crate) gate: Gate,
    /// The default of [`Builder::copies`].
    pub(crate) copies: usize,
    /// Whether the network lets this node store for other nodes.
    pub(crate) stores: bool,
    pub(crate) bootstrap: Vec<Peer>,
    /// Determines where the nodes meet in the Mainline DHT.
    #[cfg_attr(not(feature = "mainline"), allow(dead_code))]
    pub(crate) mainline_seed: [u8; 32],
}

/// Omits the key and the seed.
impl std::fmt::Debug for ClosedNetwork {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("ClosedNetwork").field(&self.id).finish()
    }
}

impl Builder {
    #[cfg(feature = "members")]
    pub(crate) fn closed_network(mut self, network: ClosedNetwork) -> Self {
        self.closed_network = Some(network);
        self
    }

    /// Applies the closed network, whatever the order of the settings was.
    pub(super) fn apply_closed_network(&mut self) {
        let Some(network) = &self.closed_network else {
            return;
        };
        self.keypair = Some(network.keypair.clone());
        self.parameters = network.parameters;
        self.network_kind = Some(NetworkKind::Own);
        self.copies
            .get_or_insert_with(|| network.copies.min(network.parameters.k.into()));
        self.stores &= network.stores;
        self.peers.extend(network.bootstrap.iter().cloned());
        self.scope.get_or_insert(Scope::Any);
        self.mode = ModePolicy::Server;
    }
}
