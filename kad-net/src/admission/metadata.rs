//! The metadata of this node, and the peers that have yet to see it.

use bytes::Bytes;
use kad_core::{Access, NodeId};

use super::{Applicant, Gate, InvalidGateConfig, MAX_METADATA};

impl Gate {
    /// Replaces the metadata of this node. Returns the admitted peers, which have not seen it: those with a
    /// guard, and the others.
    pub(super) fn replace_metadata(
        &self,
        metadata: Bytes,
    ) -> Result<(Vec<Applicant>, Vec<Applicant>), InvalidGateConfig> {
        if metadata.len() > MAX_METADATA {
            return Err(InvalidGateConfig::Metadata(metadata.len()));
        }

        let mut state = self.0.state.lock();
        state.metadata = Some(metadata);
        let mut guarded = Vec::new();
        let mut others = Vec::new();
        for peer in state.peers.iter_mut() {
            peer.lacks_metadata = true;
            if peer.access != Access::Refused {
                let list = if peer.is_guarded() {
                    &mut guarded
                } else {
                    &mut others
                };
                list.push(peer.applicant.clone());
            }
        }
        Ok((guarded, others))
    }

    pub(super) fn own_metadata(&self) -> Bytes {
        self.0.state.lock().metadata.clone().unwrap_or_default()
    }

    /// Whether an exchange should run beside the next request to a peer: this node has metadata, and the
    /// peer has not seen it.
    pub(super) fn owes_metadata_to(&self, peer: NodeId) -> bool {
        let mut state = self.0.state.lock();
        if state.metadata.is_none() {
            return false;
        }
        match state.peers.get(peer) {
            Some(known) if known.access != Access::Refused => known.lacks_metadata,
            // Such a node has completed the exchange before it sends a request.
            _ => !self.introduces_first(),
        }
    }

    /// A peer has seen this metadata, which may have been replaced meanwhile.
    pub(super) fn on_presented(&self, peer: NodeId, metadata: &Bytes) {
        let mut state = self.0.state.lock();
        let is_replaced = state.metadata.as_ref().is_some_and(|own| own != metadata);
        if let Some(known) = state.peers.get(peer) {
            known.lacks_metadata = is_replaced;
        }
    }
}
