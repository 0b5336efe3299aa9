//! The peers that have introduced themselves, with their verdicts.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use kad_core::{Access, NodeId};

use super::Applicant;

/// Known peers without a [`PeerGuard`], whose metadata takes 8 MiB at most. Full: the half that was
/// used longest ago is dropped, and these peers introduce themselves again.
const MAX_UNGUARDED: usize = 2048;

/// Keeps the metadata and the verdict of a peer, however many other peers introduce themselves.
#[derive(Debug, Clone, Default)]
pub struct PeerGuard(Arc<()>);

#[derive(Debug)]
pub(super) struct KnownPeer {
    pub(super) applicant: Applicant,
    pub(super) access: Access,
    /// The tags with which it has proven the secret.
    pub(super) tags: Bytes,
    /// Whether it has yet to see the present metadata of this node.
    pub(super) lacks_metadata: bool,
    pub(super) guard: PeerGuard,
    /// The logical clock at the last use.
    last_used: u64,
}

impl KnownPeer {
    pub(super) fn is_guarded(&self) -> bool {
        Arc::strong_count(&self.guard.0) > 1
    }
}

#[derive(Debug, Default)]
pub(super) struct KnownPeers {
    peers: BTreeMap<NodeId, KnownPeer>,
    clock: u64,
    /// The peers that had a guard at the last eviction.
    guarded: usize,
}

impl KnownPeers {
    /// A peer, which counts as used now.
    pub(super) fn get(&mut self, id: NodeId) -> Option<&mut KnownPeer> {
        let peer = self.peers.get_mut(&id)?;
        self.clock += 1;
        peer.last_used = self.clock;
        Some(peer)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &KnownPeer> {
        self.peers.values()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut KnownPeer> {
        self.peers.values_mut()
    }

    /// Records a verdict, and returns the previous one. An unknown peer that is refused takes no
    /// space.
    pub(super) fn insert(&mut self, applicant: Applicant, access: Access) -> Option<Access> {
        if let Some(known) = self.get(applicant.id) {
            known.applicant = applicant;
            return Some(std::mem::replace(&mut known.access, access));
        }
        if access == Access::Refused {
            return None;
        }
        if self.peers.len() >= self.guarded + MAX_UNGUARDED {
            self.evict();
        }
        self.clock += 1;
        let peer = KnownPeer {
            applicant,
            access,
            tags: Bytes::new(),
            lacks_metadata: false,
            guard: PeerGuard::default(),
            last_used: self.clock,
        };
        self.peers.insert(peer.applicant.id, peer);
        None
    }

    pub(super) fn retain(&mut self, keeps: impl Fn(&KnownPeer) -> bool) {
        self.peers.retain(|_, peer| keeps(peer));
    }

    fn evict(&mut self) {
        let unguarded = self.iter().filter(|peer| !peer.is_guarded());
        let mut uses = Vec::from_iter(unguarded.map(|peer| peer.last_used));
        self.guarded = self.peers.len() - uses.len();
        uses.sort_unstable();
        if let Some(&newest_dropped) = uses.iter().nth_back(MAX_UNGUARDED / 2) {
            self.peers
                .retain(|_, peer| peer.is_guarded() || peer.last_used > newest_dropped);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn applicant(number: usize) -> Applicant {
        Applicant {
            id: NodeId::from_limbs([number as u64, 0, 0, 0]),
            address: ([192, 0, 2, 1], 4000).into(),
            is_relayed: false,
            locator: None,
            metadata: "any".into(),
        }
    }

    #[test]
    fn a_flood_of_peers_drops_neither_a_guarded_peer_nor_a_peer_in_use() {
        let mut known = KnownPeers::default();
        let [guarded, in_use, idle] = [0, 1, 2].map(|number| {
            known.insert(applicant(number), Access::Full);
            applicant(number).id
        });
        let _guard = known.get(guarded).unwrap().guard.clone();
        for number in 3..5 * MAX_UNGUARDED {
            known.insert(applicant(number), Access::Client);
            assert!(known.get(in_use).is_some());
            assert!(known.peers.len() <= MAX_UNGUARDED + 1);
        }
        assert!(known.get(guarded).is_some());
        assert!(known.get(idle).is_none());
    }

    #[test]
    fn refused_strangers_take_no_space() {
        let mut known = KnownPeers::default();
        known.insert(applicant(1), Access::Refused);
        assert_eq!(known.iter().count(), 0);
    }
}
