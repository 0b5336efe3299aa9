//! The storing nodes in a cluster, including those that do not answer now.
//!
//! A routing table drops a machine seconds after it fails. If writes then wanted fewer replicas,
//! the last machine of three would acknowledge a single replica. So a node counts until it has
//! left, the operator names it as gone, or a new storing node has joined at its address.
//!
//! A node has not met the machines that have been down since it was set up. So each entry also
//! has the number of machines that its peer has reported, which outlasts a partition and a restart.

use alloc::boxed::Box;
use alloc::collections::VecDeque;
use alloc::vec::Vec;

use crate::{Address, Contact, Duration, Instant, NodeId, Now, UnixTime};

/// Most storing nodes that are remembered; the one that answered longest ago is dropped first.
/// Beyond k, their number has no effect.
pub const MAX_STORING_NODES: usize = 2 * crate::protocol::message::MAX_CLOSER;

/// For this time after a change of the list, a peer may not have learnt of the change yet.
const CHANGE_DELAY: Duration = Duration::from_secs(60);

/// A machine of a cluster that stores records for others.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoringNode<A> {
    /// The node, with the address at which it last answered.
    pub contact: Contact<A>,
    /// When it last answered.
    pub last_seen: UnixTime,
    /// The [number of storing nodes](crate::protocol::Space::storing_nodes) that it has last
    /// reported, minus later removals; 0 without a report.
    pub reported: u8,
}

/// The storing nodes that a node knows, without the node itself.
#[derive(Debug)]
pub(crate) struct StoringNodes<A> {
    nodes: Vec<StoringNode<A>>,
    /// Until this time, the reports of peers may lag behind the list.
    changing_until: Instant,
    /// Allocated for the first removal.
    removals: Option<Box<Removals>>,
    /// Whether a node at the address of another node says nothing about that other node.
    pub(crate) share_addresses: bool,
}

/// The removals of which peers may not know.
#[derive(Debug, Default)]
struct Removals {
    /// The number of nodes that were removed lately. A peer may count them until `until`.
    recent: usize,
    until: Instant,
    /// The latest [`MAX_STORING_NODES`] nodes that are gone for good, the oldest first.
    departed: VecDeque<NodeId>,
    /// The listed peers that have got `departed` within the [`CHANGE_DELAY`], and the times.
    notified: Vec<(NodeId, Instant)>,
}

impl<A: Address> StoringNodes<A> {
    pub(crate) fn new(mut nodes: Vec<StoringNode<A>>) -> Self {
        nodes.truncate(MAX_STORING_NODES);
        Self {
            nodes,
            changing_until: Instant::ZERO,
            removals: None,
            share_addresses: false,
        }
    }

    pub(crate) fn all(&self) -> &[StoringNode<A>] {
        &self.nodes
    }

    /// The id under which a peer is on the list: its own id, or the id of the node that it is
    /// about to replace.
    pub(crate) fn entry_of(&self, peer: &Contact<A>) -> Option<NodeId> {
        let contacts = || self.nodes.iter().map(|node| &node.contact);
        let entry = contacts().find(|known| known.id == peer.id).or_else(|| {
            contacts().find(|known| !self.share_addresses && known.address.overlaps(&peer.address))
        });
        entry.map(|known| known.id)
    }

    /// The greatest number that one of the selected peers has reported.
    pub(crate) fn greatest_report(&self, is_selected: impl Fn(NodeId) -> bool) -> Option<usize> {
        let selected = self
            .nodes
            .iter()
            .filter(|node| node.reported > 0 && is_selected(node.contact.id));
        selected.map(|node| node.reported.into()).max()
    }

    pub(crate) fn has_changed_lately(&self, now: Instant) -> bool {
        now < self.changing_until
    }

    /// The number of other nodes that this node has met, and that a peer may count.
    pub(crate) fn count_met(&self, now: Instant) -> usize {
        self.nodes.len() + self.count_removed(now)
    }

    /// Older removals do not count, or each would hide a node that only a peer has met.
    pub(crate) fn count_removed(&self, now: Instant) -> usize {
        let removals = self
            .removals
            .as_ref()
            .filter(|removals| now < removals.until);
        removals.map_or(0, |removals| removals.recent)
    }

    /// Remembers that a node is gone for good, for the peers that are down now.
    pub(crate) fn on_departed(&mut self, id: NodeId) {
        let removals = self.removals.get_or_insert_default();
        if removals.departed.contains(&id) {
            return;
        }
        if removals.departed.len() == MAX_STORING_NODES {
            removals.departed.pop_front();
        }
        removals.departed.push_back(id);
        removals.notified.clear();
    }

    /// The departures that a peer may have missed. Empty if it has got them lately.
    pub(crate) fn take_departures_for(&mut self, peer: NodeId, now: Instant) -> Vec<NodeId> {
        let Some(Removals {
            departed, notified, ..
        }) = self.removals.as_deref_mut()
        else {
            return Vec::new();
        };
        notified.retain(|&(_, time)| now.since(time) < CHANGE_DELAY);
        if notified.len() == MAX_STORING_NODES || notified.iter().any(|&(id, _)| id == peer) {
            return Vec::new();
        }
        notified.push((peer, now));
        departed.iter().copied().collect()
    }

    /// Takes the report of a peer, which also limits the outdated reports of other peers.
    pub(crate) fn set_report(
        &mut self,
        peer: NodeId,
        count: u8,
        is_outdated: impl Fn(&StoringNode<A>) -> bool,
    ) {
        for node in &mut self.nodes {
            if node.contact.id == peer || node.reported > count && is_outdated(node) {
                node.reported = count;
            }
        }
    }

    /// A peer has answered. `is_storing` says whether its response shows that it stores records.
    /// Returns whether the list of contacts has changed.
    pub(crate) fn on_response(&mut self, from: &Contact<A>, is_storing: bool, now: Now) -> bool {
        if let Some(known) = self
            .nodes
            .iter_mut()
            .find(|node| node.contact.id == from.id)
        {
            let has_moved = !known.contact.address.overlaps(&from.address);
            known.contact = from.clone();
            known.last_seen = now.unix;
            return has_moved;
        }

        if is_storing {
            if let Some(removals) = &mut self.removals {
                removals.departed.retain(|&id| id != from.id);
            }
            // Only a new node replaces another node. Known nodes may swap their addresses.
            if !self.share_addresses {
                self.remove(now.monotonic, |node| {
                    node.contact.address.overlaps(&from.address)
                });
            }
            self.nodes
                .sort_by_key(|node| core::cmp::Reverse(node.last_seen));
            self.nodes.truncate(MAX_STORING_NODES - 1);
            self.nodes.push(StoringNode {
                contact: from.clone(),
                last_seen: now.unix,
                reported: 0,
            });
            self.changing_until = now.monotonic + CHANGE_DELAY;
        }
        is_storing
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
        let recent = self.count_removed(now) + removed;
        self.changing_until = now + CHANGE_DELAY;
        let removals = self.removals.get_or_insert_default();
        removals.recent = recent;
        removals.until = self.changing_until;

        let removed = u8::try_from(removed).unwrap_or(u8::MAX);
        for node in self.nodes.iter_mut().filter(|node| node.reported > 0) {
            // A peer counts at least itself.
            node.reported = node.reported.saturating_sub(removed).max(1);
        }
        true
    }
}
