//! The storing nodes in a cluster, including those that do not answer now.
//!
//! The routing table drops a node seconds after it fails. If quorums shrank with the table, the
//! last surviving node of three would acknowledge writes with a single replica. A node therefore
//! stays on this list until it leaves, the operator removes it, or a new storing node joins at its
//! address.
//!
//! The list lacks any node that has been down ever since the local node was set up. To account for
//! those nodes, each entry also records how many storing nodes that peer has *reported*. Reports
//! are kept across partitions and restarts.

use alloc::boxed::Box;
use alloc::collections::VecDeque;
use alloc::vec::Vec;

use crate::{Address, Contact, Duration, Instant, NodeId, Now, UnixTime};

/// The maximum number of storing nodes that a node remembers. When the list is full, the least
/// recently seen node is dropped. The exact count only matters up to k.
pub const MAX_STORING_NODES: usize = 2 * crate::protocol::message::MAX_CLOSER;

/// How long peers may take to learn of a change to the list.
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
    /// Whether several nodes can share an address. If not, a new node replaces the node that was
    /// listed at its address.
    pub(crate) share_addresses: bool,
}

/// Removals that peers may not know about yet.
#[derive(Debug, Default)]
struct Removals {
    /// The number of nodes that were removed lately. A peer may count them until `until`.
    recent: usize,
    until: Instant,
    /// The latest [`MAX_STORING_NODES`] nodes that are gone for good, the oldest first.
    departed: VecDeque<NodeId>,
    /// The peers that were sent `departed` within the last [`CHANGE_DELAY`], and when.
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

    /// The number of nodes removed so recently that peers may still count them. Older removals are
    /// left out, because each would cancel out a node that only a peer has met.
    pub(crate) fn count_removed(&self, now: Instant) -> usize {
        let removals = self
            .removals
            .as_ref()
            .filter(|removals| now < removals.until);
        removals.map_or(0, |removals| removals.recent)
    }

    /// Remembers that a node has left permanently, so that peers that are down now can be notified
    /// later.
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

    /// Returns the departures to send to `peer`, and marks the peer as notified. The list is empty
    /// if the peer was notified recently.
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
            if let Some(removals) = &mut self.removals {
                removals.departed.retain(|&id| id != from.id);
            }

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

        let recent = self.count_removed(now) + removed;
        self.changing_until = now + CHANGE_DELAY;
        let removals = self.removals.get_or_insert_default();
        removals.recent = recent;
        removals.until = self.changing_until;

        // Subtract the removed nodes from the reports too, or they would count as unmet nodes.
        let removed = u8::try_from(removed).unwrap_or(u8::MAX);
        for node in self.nodes.iter_mut().filter(|node| node.reported > 0) {
            // A peer counts at least itself.
            node.reported = node.reported.saturating_sub(removed).max(1);
        }
        true
    }
}
