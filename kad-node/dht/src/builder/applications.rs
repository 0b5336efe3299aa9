//! What applications add to a node: their hooks, and a network that admits only certified nodes.

use std::sync::Arc;

use kad_core::{Keypair, NetworkId, NetworkKind, Parameters};
use kad_net::admission::Gate;

use super::Builder;
use crate::net::Scope;
use crate::node::Applications;
use crate::node::hooks::Application;
use crate::{ModePolicy, Peer, SpawnError};

/// The applications of one node, as [`attach`](crate::unstable::attach) creates them.
pub struct Attachment {
    /// The state of each application, in the order in which the node calls their hooks.
    pub applications: Vec<Arc<dyn Application>>,
    /// Replaces the identity, the network and the rule for peers of the builder.
    pub closed_network: Option<ClosedNetwork>,
}

/// A network whose nodes have certificates and keep a path to each other.
#[derive(Clone)]
pub struct ClosedNetwork {
    /// Replaces the id that results from [`Builder::network`].
    pub id: NetworkId,
    /// Replaces [`Builder::parameters`].
    pub parameters: Parameters,
    /// The certified identity of this node.
    pub keypair: Keypair,
    /// Decides which nodes are admitted.
    pub gate: Gate,
    /// The default of [`Builder::chunk_replicas`].
    pub replication_factor: usize,
    /// Whether the network lets this node store for other nodes.
    pub stores: bool,
    /// Bootstrap nodes besides those of the builder.
    pub bootstrap: Vec<Peer>,
    /// Determines where the nodes meet in the Mainline DHT.
    pub mainline_seed: [u8; 32],
}

/// Omits the key and the seed.
impl std::fmt::Debug for ClosedNetwork {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("ClosedNetwork").field(&self.id).finish()
    }
}

impl Builder {
    /// Creates the state of the applications, and applies their closed network.
    pub(super) fn create_applications(&mut self) -> Result<Applications, SpawnError> {
        let Some(create) = &self.applications.0 else {
            return Ok(Applications::new());
        };
        let attachment = create(&self.environment)?;

        self.closed_network = attachment.closed_network;
        self.apply_closed_network();
        Ok(attachment.applications)
    }

    /// Applies the closed network, whatever the order of the settings was.
    fn apply_closed_network(&mut self) {
        let Some(network) = &self.closed_network else {
            return;
        };
        self.keypair = Some(network.keypair.clone());
        self.parameters = network.parameters;
        self.network_kind = Some(NetworkKind::Cluster);
        self.is_kind_declared = true;
        self.chunk_replicas
            .get_or_insert_with(|| network.replication_factor.min(network.parameters.k.into()));
        self.stores &= network.stores;
        self.peers.extend(network.bootstrap.iter().cloned());
        self.scope.get_or_insert(Scope::Any);
        self.mode = ModePolicy::Server;
    }
}
