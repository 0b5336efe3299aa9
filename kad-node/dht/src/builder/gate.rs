//! The settings that decide which peers a node admits, and the gate that results from them.

use std::future::ready;
use std::sync::Arc;

use bytes::Bytes;
use kad_core::{Access, Keypair, NodeId};
use kad_net::admission::{Applicant, Gate, GateConfig, PeerRule, Secret};

use super::Builder;
use crate::SpawnError;
use crate::connectivity::saved_bans;
use crate::storage::saved_state::SavedState;

const STANDALONE_CONTEXT: &str = "nautilus-kad 2026-12 standalone node";

impl Builder {
    /// The secret of the network. The node then admits only peers that prove it, at any address, and
    /// never sends it. Default none: a private network or a cluster admits only peers at private addresses,
    /// unless it has members or a [rule](Self::admit_peers).
    ///
    /// A secret costs one round trip for each new connection.
    /// [`Peers::change_secret`](crate::peers::Peers::change_secret) replaces it in a running node.
    #[must_use]
    pub fn secret(mut self, secret: Secret) -> Self {
        self.secret = Some(secret);
        self
    }

    /// What this node presents to its peers, such as a version, a role or a proof of stake: at most
    /// [`MAX_METADATA`](crate::peers::MAX_METADATA) bytes, 4 KiB. Default none.
    ///
    /// A node with metadata, even if it is empty, or with a [rule](Self::admit_peers) learns the
    /// metadata of each peer that it contacts. [`Node::peers`](crate::Node::peers) and the results of
    /// lookups show it. Without a rule, this costs one request for each new peer, and no round trip.
    #[must_use]
    pub fn metadata(mut self, metadata: impl Into<Bytes>) -> Self {
        self.gate = self.gate.metadata(metadata);
        self
    }

    /// A proof of at most 512 bytes, which this node presents to the peers that it calls. It
    /// presents its [metadata](Self::metadata) only once it has admitted the callee, whose rule has
    /// to [accept the proof](PeerRule::accepts_proof). Default none.
    #[must_use]
    pub fn proof(mut self, proof: impl Into<Bytes>) -> Self {
        self.gate = self.gate.proof(proof);
        self
    }

    /// Decides which peers this node admits, by their proven id, their address and their
    /// [metadata](Self::metadata). Default: all peers that are not
    /// [banned](crate::peers::Peers::ban).
    ///
    /// The verdict also applies to relays and to the connections of applications. It holds until
    /// [`Peers::recheck`](crate::peers::Peers::recheck). A peer that is admitted as a client is
    /// not notified, and should run in [client mode](Self::mode).
    ///
    /// ```
    /// # use kad_dht as kad_node;
    /// use kad_node::peers::{Access, Applicant};
    /// use kad_node::Node;
    ///
    /// let builder = Node::builder().metadata("v2").admit_peers(|peer: Applicant| async move {
    ///     match &peer.metadata[..] {
    ///         b"v2" => Access::Full,
    ///         b"v1" => Access::Client,
    ///         _ => Access::Refused,
    ///     }
    /// });
    /// ```
    #[must_use]
    pub fn admit_peers(mut self, rule: impl PeerRule) -> Self {
        self.gate = self.gate.rule(rule);
        self
    }

    /// The gate of the node, with the bans of its deny list and of its last run.
    pub(super) async fn open_gate(
        &self,
        id: NodeId,
        saved: &Arc<SavedState>,
    ) -> Result<Gate, SpawnError> {
        let gate = match (&self.closed_network, &self.local_authority) {
            (None, None) => Gate::new(id, self.gate.clone())?,
            _ if !self.gate.is_empty() => {
                return Err(SpawnError::Parameters(
                    "a member and a standalone node have their own metadata and rule for peers; \
                     leave out `metadata`, `proof` and `admit_peers`",
                ));
            }
            (Some(network), _) => network.gate.clone(),
            (None, Some(key)) => Gate::new(id, standalone_config(key, id))?,
        };
        if let (Some(secret), None) = (&self.secret, &self.local_authority) {
            gate.require_secret(secret.clone());
        }
        if let Some(list) = &self.deny_list {
            gate.set_listed_bans(list.bans());
        }
        let now = self.environment.now();
        let load = {
            let gate = gate.clone();
            move |saved: &SavedState| saved_bans::load(saved, &gate, now)
        };
        self.with_saved(saved, load).await?;
        Ok(gate)
    }
}

/// A standalone node and its local clients share a key. Each presents a keyed hash of its own id.
fn standalone_config(key: &Keypair, id: NodeId) -> GateConfig {
    let key = blake3::derive_key(STANDALONE_CONTEXT, key.secret());
    let tag_of = move |id: NodeId| blake3::keyed_hash(&key, &id.to_bytes());
    let rule = move |peer: Applicant| {
        // A hash is compared in constant time.
        ready(if tag_of(peer.id) == peer.metadata[..] {
            Access::Full
        } else {
            Access::Refused
        })
    };
    let metadata = tag_of(id).as_bytes().to_vec();
    GateConfig::default().metadata(metadata).rule(rule)
}
