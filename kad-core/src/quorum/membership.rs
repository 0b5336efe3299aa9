//! Distinguishes a node that is alone in its network from a node that is cut off from it.
//!
//! Neither node has a contact that stores records, but only a node that is alone may treat its own
//! store as a quorum. The difference lies in how its peers went away. A *released* peer is known to
//! be gone or to store nothing, whereas a *vanished* peer may be behind a partition.

use alloc::boxed::Box;
use alloc::collections::VecDeque;
use alloc::vec::Vec;

use super::Reason;
use crate::{Duration, Instant, NodeId};

/// How long a peer that vanished without notice is assumed to be behind a partition.
pub(crate) const VANISHED_FOR: Duration = Duration::from_secs(3600);

/// The maximum number of released peers to remember, enough for the voters of a query. The oldest
/// entry is dropped first.
const MAX_RELEASED: usize = 64;

/// The maximum number of vanished peers to remember by id.
const MAX_VANISHED: usize = 16;

/// What a node knows about peers that cannot vote.
#[derive(Debug, Default)]
pub(crate) struct Membership {
    /// The bootstrap nodes, without this node; `None` for a node whose id is not known yet.
    pub(crate) bootstrap_nodes: Box<[Option<NodeId>]>,
    /// Peers that store nothing, have announced their shutdown, or were forgotten.
    released: VecDeque<NodeId>,
    /// Peers that dropped out of the routing table without notice, and when they did.
    vanished: Vec<(NodeId, Instant)>,
    /// The timestamp of the entry most recently evicted from `vanished`.
    last_dropped: Option<Instant>,
}

impl Membership {
    /// Whether the peer is a bootstrap node or has vanished, so that its absence suggests a
    /// partition.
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

    /// Records that a peer stores nothing, has announced its shutdown, or was forgotten.
    pub(crate) fn release(&mut self, id: NodeId) {
        self.on_present(id);
        self.released.push_back(id);

        // Never evict a bootstrap node, because `absence` would report it as missing again.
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
            let (_, time) = self.vanished.remove(0);
            self.last_dropped = Some(time);
        }
        self.vanished.push((id, now));
    }

    /// The reason to believe that there are storing nodes outside the routing table, if any.
    pub(crate) fn absence(
        &self,
        is_contact: impl Fn(NodeId) -> bool,
        now: Instant,
    ) -> Option<Reason> {
        let last_vanished = self.vanished.last().map(|&(_, time)| time);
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
