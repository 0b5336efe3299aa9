//! The storing nodes in a trusted network, including those that do not answer now.
//!
//! The routing table drops a node seconds after it fails. This list keeps its address, so that the two
//! nodes find each other after a partition or a restart. In a cluster, it follows the roster. In a
//! private network, a node stays until it stops, is absent for an hour, or a new storing node joins at
//! its address. Each entry then also has the number of storing nodes that the peer has *reported*.

use alloc::vec::Vec;

use crate::protocol::MAX_MACHINES;
use crate::{Address, Contact, Duration, Instant, NodeId, Now, UnixTime};

/// The maximum number of storing nodes that a node of a private network remembers. When the list is full, the least
/// recently seen node is dropped. The exact count only matters up to k.
pub const MAX_STORING_NODES: usize = 2 * crate::protocol::message::MAX_CLOSER;

/// How long peers may take to learn of a change to the list.
const CHANGE_DELAY: Duration = Duration::from_secs(60);

/// A node of a trusted network that stores records for others.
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
    /// Whether several nodes can share an address. If not, a new node replaces the node that was
    /// listed at its address.
    pub(crate) share_addresses: bool,
}

impl<A: Address> StoringNodes<A> {
    pub(crate) fn new(mut nodes: Vec<StoringNode<A>>) -> Self {
        nodes.truncate(MAX_MACHINES);
        Self {
            nodes,
            changing_until: Instant::ZERO,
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

    /// Replaces the list with the voters of a cluster, which come in the order of their ids. Returns
    /// whether that has changed a node or its address.
    pub(crate) fn replace<'a>(
        &mut self,
        voters: impl Iterator<Item = &'a Contact<A>>,
        now: Now,
    ) -> bool
    where
        A: 'a,
    {
        let voters = Vec::from_iter(voters);
        if self
            .nodes
            .iter()
            .map(|node| &node.contact)
            .eq(voters.iter().copied())
        {
            return false;
        }

        let node = |contact: &Contact<A>| {
            let known = self.nodes.iter().find(|node| node.contact.id == contact.id);
            StoringNode {
                contact: contact.clone(),
                last_seen: known.map_or(now.unix, |node| node.last_seen),
                reported: 0,
            }
        };
        self.nodes = voters.into_iter().map(node).collect();
        true
    }

    /// Records that a node has answered.
    pub(crate) fn touch(&mut self, id: NodeId, now: Now) {
        if let Some(node) = self.nodes.iter_mut().find(|node| node.contact.id == id) {
            node.last_seen = now.unix;
        }
    }

    /// Records the count that `peer` reported. Higher reports from other peers are lowered to
    /// `count` if `is_outdated` selects them.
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

    /// Updates the list after a response from a peer. `is_storing` says whether the response shows
    /// that the peer stores records. Returns whether a node was added or has moved.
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
            // A new node replaces the node that was listed at its address. This does not apply to
            // known nodes, which may just have swapped addresses.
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

        self.changing_until = now + CHANGE_DELAY;

        // Subtract the removed nodes from the reports too, or they would still count for a client.
        let removed = u8::try_from(removed).unwrap_or(u8::MAX);
        for node in self.nodes.iter_mut().filter(|node| node.reported > 0) {
            // A peer counts at least itself.
            node.reported = node.reported.saturating_sub(removed).max(1);
        }
        true
    }
}
