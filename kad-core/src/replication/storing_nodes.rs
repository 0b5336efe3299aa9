//! The storing nodes in a cluster, including those that do not answer now.
//!
//! A routing table drops a machine seconds after it fails. If writes then wanted fewer replicas,
//! the last machine of three would acknowledge a single replica. So a node counts until it has
//! left, the operator names it as gone, or another node answers at its address.

use alloc::vec::Vec;

use crate::{Address, Contact, Duration, Instant, NodeId, Now, UnixTime};

/// Most storing nodes that are remembered; the one that answered longest ago is dropped first.
/// Beyond k, their number has no effect.
pub const MAX_STORING_NODES: usize = 2 * crate::protocol::message::MAX_CLOSER;

/// For this time after a removal, a peer may not have learnt of it yet.
const REMOVAL_DELAY: Duration = Duration::from_secs(60);

/// A machine of a cluster that stores records for others.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoringNode<A> {
    /// The node, with the address at which it last answered.
    pub contact: Contact<A>,
    /// When it last answered.
    pub last_seen: UnixTime,
}

/// The storing nodes that a node knows, without the node itself.
#[derive(Debug)]
pub(crate) struct StoringNodes<A> {
    nodes: Vec<StoringNode<A>>,
    /// The number of storing nodes that a peer counts, and that peer.
    reported: Option<(usize, NodeId)>,
    /// The number of nodes that were removed lately. A peer may count them until `removed_until`.
    removed: u16,
    removed_until: Instant,
    /// Whether a node at the address of another node says nothing about that other node.
    pub(crate) share_addresses: bool,
}

impl<A: Address> StoringNodes<A> {
    pub(crate) fn new(mut nodes: Vec<StoringNode<A>>) -> Self {
        nodes.truncate(MAX_STORING_NODES);
        Self {
            nodes,
            reported: None,
            removed: 0,
            removed_until: Instant::ZERO,
            share_addresses: false,
        }
    }

    pub(crate) fn all(&self) -> &[StoringNode<A>] {
        &self.nodes
    }

    /// The number of storing nodes that a peer has reported, and that peer.
    pub(crate) const fn reported(&self) -> Option<(usize, NodeId)> {
        self.reported
    }

    /// The number of other nodes that this node has met, and that a peer may count.
    pub(crate) fn count_met(&self, now: Instant) -> usize {
        self.nodes.len() + self.count_removed(now)
    }

    /// Older removals do not count, or each would hide a node that only a peer has met.
    fn count_removed(&self, now: Instant) -> usize {
        if now < self.removed_until {
            self.removed.into()
        } else {
            0
        }
    }

    pub(crate) const fn set_reported(&mut self, count: usize, peer: NodeId) {
        self.reported = Some((count, peer));
    }

    /// A peer has answered. `is_storing` says whether its response shows that it stores records.
    /// Returns whether the list of contacts has changed.
    pub(crate) fn on_response(&mut self, from: &Contact<A>, is_storing: bool, now: Now) -> bool {
        let is_replaced = |node: &StoringNode<A>| {
            node.contact.id != from.id && node.contact.address.overlaps(&from.address)
        };
        let has_replaced = !self.share_addresses && self.remove(now.monotonic, is_replaced);
        let seen = StoringNode {
            contact: from.clone(),
            last_seen: now.unix,
        };
        if let Some(known) = self
            .nodes
            .iter_mut()
            .find(|node| node.contact.id == from.id)
        {
            return !core::mem::replace(known, seen)
                .contact
                .address
                .overlaps(&from.address)
                || has_replaced;
        }
        if is_storing {
            self.nodes
                .sort_by_key(|node| core::cmp::Reverse(node.last_seen));
            self.nodes.truncate(MAX_STORING_NODES - 1);
            self.nodes.push(seen);
        }
        is_storing || has_replaced
    }

    /// Removes a node, and returns whether it was known.
    pub(crate) fn forget(&mut self, id: NodeId, now: Instant) -> bool {
        self.remove(now, |node| node.contact.id == id)
    }

    /// Removes the nodes that have not answered after this time, and returns whether there were
    /// any.
    pub(crate) fn expire(&mut self, time: UnixTime, now: Instant) -> bool {
        self.remove(now, |node| node.last_seen <= time)
    }

    fn remove(&mut self, now: Instant, is_gone: impl Fn(&StoringNode<A>) -> bool) -> bool {
        let removed = self.nodes.extract_if(.., |node| is_gone(node)).count();
        if removed == 0 {
            return false;
        }
        self.removed = u16::try_from(self.count_removed(now) + removed).unwrap_or(u16::MAX);
        self.removed_until = now + REMOVAL_DELAY;
        if let Some((count, _)) = &mut self.reported {
            *count = count.saturating_sub(removed);
        }
        true
    }
}
