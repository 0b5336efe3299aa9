//! Remembers the peers that speak a newer version of frames than the oldest.

use std::collections::HashMap;

use kad_core::NodeId;
use kad_core::wire::VERSION;
use parking_lot::Mutex;

/// The most peers that are remembered. Forgetting a peer costs one request in the oldest version.
const MAX_PEERS: usize = 4096;

#[derive(Default)]
pub(crate) struct Versions(Mutex<HashMap<NodeId, u8>>);

impl Versions {
    /// The version for the next request to a peer.
    pub(super) fn get(&self, peer: NodeId) -> u8 {
        self.0.lock().get(&peer).copied().unwrap_or(VERSION)
    }

    pub(super) fn set(&self, peer: NodeId, version: u8) {
        let mut versions = self.0.lock();
        if versions.len() >= MAX_PEERS {
            versions.clear();
        }
        versions.insert(peer, version);
    }
}
