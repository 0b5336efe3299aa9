//! Distinguishes a node that is alone from a node that is cut off. Both have no storing contact,
//! but only the first may take its own store for the whole network.

use alloc::boxed::Box;
use alloc::collections::VecDeque;

use super::Reason;
use crate::{Duration, Instant, NodeId};

/// A peer that has vanished silently may be on the other side of a partition for this time.
pub(crate) const VANISHED_FOR: Duration = Duration::from_secs(3600);

/// The most released peers, which covers the voters of a query. The oldest is dropped first.
const MAX_RELEASED: usize = 64;

/// The most vanished peers that are remembered by their ids.
const MAX_VANISHED: usize = 16;

/// What a node knows about peers that cannot vote.
#[derive(Debug, Default)]
pub(crate) struct Membership {
    /// The bootstrap nodes, without this node; `None` for a node whose id is not known yet.
    pub(crate) bootstrap_nodes: Box<[Option<NodeId>]>,
    /// Peers that store nothing, have said that they stop, or are forgotten.
    released: VecDeque<NodeId>,
    /// Peers that have left the routing table without a notice, and the times.
    vanished: VecDeque<(NodeId, Instant)>,
    /// The time of the latest entry that `vanished` had no space for.
    last_dropped: Option<Instant>,
}

impl Membership {
    /// Whether the absence of this peer matters.
    pub(crate) fn expects(&self, id: NodeId) -> bool {
        self.bootstrap_nodes.contains(&Some(id))
            || self.vanished.iter().any(|&(peer, _)| peer == id)
    }

    /// The vote of a peer that does not answer.
    pub(crate) fn reason_for_silence(&self, id: NodeId) -> Reason {
        if self.is_released(id) {
            Reason::StoresNothing
        } else {
            Reason::Unreachable
        }
    }

    pub(crate) fn is_released(&self, id: NodeId) -> bool {
        self.released.contains(&id)
    }

    /// A peer stores nothing, has said that it stops, or is forgotten.
    pub(crate) fn release(&mut self, id: NodeId) {
        self.on_present(id);
        self.released.push_back(id);

        // The entry of a bootstrap node matters for good.
        let is_ordinary = |id: &NodeId| !self.bootstrap_nodes.contains(&Some(*id));
        if self.released.len() > MAX_RELEASED + self.bootstrap_nodes.len()
            && let Some(oldest) = self.released.iter().position(is_ordinary)
        {
            self.released.remove(oldest);
        }
    }

    /// A peer has entered the routing table, or has shown that it stores records.
    pub(crate) fn on_present(&mut self, id: NodeId) {
        self.released.retain(|&peer| peer != id);
        self.vanished.retain(|&(peer, _)| peer != id);
    }

    /// A peer has left the routing table.
    pub(crate) fn on_absent(&mut self, id: NodeId, now: Instant) {
        if self.is_released(id) {
            return;
        }
        if self.vanished.len() == MAX_VANISHED {
            self.last_dropped = self.vanished.pop_front().map(|(_, time)| time);
        }
        self.vanished.push_back((id, now));
    }

    /// Why storing nodes may exist beyond the contacts of the routing table.
    pub(crate) fn absence(
        &self,
        is_contact: impl Fn(NodeId) -> bool,
        now: Instant,
    ) -> Option<Reason> {
        let last_vanished = self.vanished.back().map(|&(_, time)| time);
        let is_recent = |time| now.since(time) < VANISHED_FOR;
        if last_vanished.or(self.last_dropped).is_some_and(is_recent) {
            return Some(Reason::PeersLost);
        }

        let is_missing =
            |id: &Option<NodeId>| id.is_none_or(|id| !is_contact(id) && !self.is_released(id));
        let has_missing = self.bootstrap_nodes.iter().any(is_missing);
        has_missing.then_some(Reason::NotJoined)
    }
}
