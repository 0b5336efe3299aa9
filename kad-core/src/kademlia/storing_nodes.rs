//! The storing nodes of a trusted network.
//!
//! In a cluster, they are the voters of the roster, and count even while they are *absent*, that is, not
//! answering. In a private network, responses add to the list, FORGET requests remove from it, and only
//! answering nodes count. A client there relies on the counts that its peers *report* in their responses
//! to SPACE. In an open network the list stays empty.

use alloc::vec::Vec;

use super::Kademlia;
use crate::cluster::Cluster;
use crate::lookup::Seed;
use crate::protocol::message::{Request, Response};
use crate::quorum::membership::VANISHED_FOR;
use crate::replication::storing_nodes::{StoringNode, StoringNodes};
use crate::{Address, Contact, Duration, Event, NodeId, Verdict};

/// How long after its last response a storing node is still included in writes, even if it has
/// missed its PINGs. A busy machine can miss two PINGs within a second.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

impl<A: Address> Kademlia<A> {
    /// Starts with the [`storing_nodes`](Self::storing_nodes) of the last run. Has no effect in an
    /// open network.
    #[must_use]
    pub fn with_storing_nodes(mut self, nodes: Vec<StoringNode<A>>) -> Self {
        if self.config.policy().lists_storing_nodes {
            self.with_cluster(|cluster| cluster.set_earlier_nodes(&nodes));
            let share_addresses = self.storing_nodes.share_addresses;
            self.storing_nodes = StoringNodes::new(nodes);
            self.storing_nodes.share_addresses = share_addresses;
        }
        self
    }

    /// Sets whether several nodes may have one address, as behind NATs. A storing node then still
    /// counts after another node has answered at its address. Default false.
    #[must_use]
    pub fn with_shared_addresses(mut self, are_shared: bool) -> Self {
        self.storing_nodes.share_addresses = are_shared;
        self.with_cluster(|cluster| cluster.shares_addresses = are_shared);
        self
    }

    /// The other machines that count as storing nodes, whether they answer or not: in a cluster, the
    /// voters. Empty in an open network. Save them after each [`Event::StoringNodesChanged`], and from time to time.
    #[must_use]
    pub fn storing_nodes(&self) -> &[StoringNode<A>] {
        self.storing_nodes.all()
    }

    /// The [`storing_nodes`](Self::storing_nodes) that are currently not answering.
    ///
    /// Always empty outside a [cluster](crate::NetworkKind::Cluster). Also empty while at least k storing
    /// nodes answer, because there are then enough nodes for every replica.
    pub fn unreachable_nodes(&self) -> impl Iterator<Item = &StoringNode<A>> {
        let matters = self.count_present() < self.config.k.min(self.count_storing_nodes());
        self.absent_nodes().filter(move |_| matters)
    }

    /// The number of [`unreachable_nodes`](Self::unreachable_nodes), plus the voters whose addresses
    /// this node does not know.
    #[must_use]
    pub fn count_unreachable_nodes(&self) -> usize {
        let present = self.count_present();
        if present >= self.config.k {
            return 0;
        }
        self.count_storing_nodes().saturating_sub(present)
    }

    pub(super) fn absent_nodes(&self) -> impl Iterator<Item = &StoringNode<A>> {
        let all = self.storing_nodes().iter();
        all.filter(|node| !self.is_answering(node.contact.id))
    }

    /// The number of storing nodes that answer, this one included.
    fn count_present(&self) -> usize {
        self.count_answering() + usize::from(self.holder_id().is_some())
    }

    pub(super) fn is_answering(&self, id: NodeId) -> bool {
        match self.table.get(id) {
            Some(entry) => entry.failures == 0,
            None => (self.cluster.as_ref()).is_some_and(|cluster| cluster.is_answering(id)),
        }
    }

    fn count_answering(&self) -> usize {
        let all = self.storing_nodes().iter();
        all.filter(|node| self.is_answering(node.contact.id))
            .count()
    }

    /// The number of storing nodes that this node counts, itself included: the voters of a cluster, or
    /// the nodes of a private network that answer.
    #[must_use]
    pub fn count_storing_nodes(&self) -> usize {
        match &self.cluster {
            Some(cluster) => cluster.electorate(false).ids().len(),
            None => self.count_present(),
        }
    }

    /// The number of storing nodes that count towards a quorum, or 0 if this node knows no more
    /// than its routing table shows.
    pub(super) fn count_for_quorums(&self) -> usize {
        if self.cluster.is_some() {
            return self.count_storing_nodes();
        }
        self.held_count()
            .filter(|_| self.relies_on_peers())
            .unwrap_or(0)
    }

    /// The number of storing nodes to put in a response to SPACE.
    ///
    /// The requester is left out, and adds itself if it stores records. A new node could not
    /// otherwise tell whether the count already includes it.
    pub(super) fn count_to_report(&self, requester: &Contact<A>) -> usize {
        let is_private = self.config.policy().forgets_absent_nodes();
        let count = self.count_storing_nodes();

        // This node is alone, but may just be cut off from its peers. Report two nodes, so that its
        // clients do not mistake it for a quorum.
        let is_missing = |node: &StoringNode<A>| node.contact.id != requester.id;
        if count == 1
            && is_private
            && (self.absence().is_some() || self.absent_nodes().any(is_missing))
        {
            return 2;
        }

        let entry = self.storing_nodes.entry_of(requester);
        let is_counted = entry.is_some_and(|id| !is_private || self.is_answering(id));
        count.saturating_sub(is_counted.into())
    }

    /// The greatest number of storing nodes that an answering peer has reported.
    pub(super) fn count_of_peers(&self) -> Option<usize> {
        let others = self
            .storing_nodes
            .greatest_report(|id| self.is_answering(id))?;
        Some(others + usize::from(self.holder_id().is_some()))
    }

    /// The highest number of storing nodes that any listed peer has reported, plus this node if it
    /// stores records. A report stays valid after its peer stops answering, because this node may
    /// be on the minority side of a partition.
    fn held_count(&self) -> Option<usize> {
        let others = self.storing_nodes.greatest_report(|_| true)?;
        Some(others + usize::from(self.holder_id().is_some()))
    }

    /// Whether this node takes the number of storing nodes from its peers instead of its own list.
    ///
    /// The list is unreliable on a node that stores nothing, which is not notified of departures,
    /// and on a new client, which has not met the nodes that are down.
    pub(super) fn relies_on_peers(&self) -> bool {
        self.client_mode || !self.config.stores
    }

    /// Learns from a response whether its peer stores records.
    pub(super) fn track_storing_node(&mut self, from: &Contact<A>, response: &Response<A>) {
        if from.id == self.local_id() {
            return;
        }
        if self.cluster.is_some() {
            // A rejection, such as from a node in client mode, must not refresh the peer's entry.
            if !matches!(response, Response::Rejected(_)) {
                self.storing_nodes.touch(from.id, self.now);
            }
            return;
        }

        if response.sender_stores() == Some(false) {
            self.table.set_stores(from.id, false);
            return self.forget(from.id);
        }

        let is_storing = match response {
            // A rejection, such as from a node in client mode, must not refresh the peer's entry.
            Response::Rejected(_) => return,
            Response::Stored { verdicts, .. } => verdicts.iter().any(Verdict::is_acknowledgement),
            Response::Space(_) | Response::Compared { .. } => true,
            _ => false,
        };
        if is_storing {
            self.membership.on_present(from.id);
        }
        if !self.config.policy().lists_storing_nodes {
            return;
        }

        if self.storing_nodes.on_response(from, is_storing, self.now) {
            self.emit(Event::StoringNodesChanged);
        }

        if let Response::Space(space) = response {
            // An absent peer cannot lower its own report when a node is removed.
            let absent = Vec::from_iter(self.absent_nodes().map(|node| node.contact.id));
            self.storing_nodes
                .set_report(from.id, space.storing_nodes, |node| {
                    absent.contains(&node.contact.id)
                });
        }
    }

    /// Handles a FORGET request, in which `from` announces that it or another node has left.
    ///
    /// The node is forgotten even if it seems to be answering, because this node may not have
    /// noticed the departure yet. If the node is in fact alive, the next repair adds it back.
    pub(super) fn on_forget_request(&mut self, from: NodeId, id: NodeId) {
        if id == self.local_id() {
            return;
        }
        if id != from && self.is_answering(id) {
            self.repair_after_arrival();
        }
        self.on_departed(id);
    }

    /// Forgets a node that has left or that the operator has removed.
    pub(super) fn on_departed(&mut self, id: NodeId) {
        let is_local = id == self.local_id();
        match &mut self.cluster {
            Some(cluster) if is_local => cluster.set_left(true),
            Some(cluster) => cluster.forget(id),
            None => self.forget(id),
        }
    }

    pub(super) fn forget(&mut self, id: NodeId) {
        self.release(id);
        if self.storing_nodes.forget(id, self.now.monotonic) {
            self.emit(Event::StoringNodesChanged);
        }
    }

    /// The heartbeat. A private network pings all storing nodes while fewer than k of them answer, and
    /// forgets the nodes that have been absent for a long time.
    ///
    /// The pings find nodes that would not make contact themselves: a node does not announce its
    /// return after a partition, and a reinstalled first node knows no peers.
    pub(super) fn check_storing_nodes(&mut self) {
        if self.cluster.is_some() {
            return self.with_cluster(Cluster::on_heartbeat);
        }

        let last_seen = self.now.unix - VANISHED_FOR;
        if self.storing_nodes.expire(last_seen, self.now.monotonic) {
            self.emit(Event::StoringNodesChanged);
        }

        if self.count_answering() < self.config.k {
            let all = self.storing_nodes().iter();
            self.probe_all(all.map(|node| node.contact.clone()).collect());
            self.ask_for_counts();
        }
    }

    /// Lets a client ask the answering storing nodes for their counts, until no report exceeds the number
    /// of nodes that answer.
    fn ask_for_counts(&mut self) {
        if !self.relies_on_peers() {
            return;
        }

        let own = self.count_answering();
        let is_settled = self.held_count().is_some_and(|count| count <= own)
            && !self.storing_nodes.has_changed_lately(self.now.monotonic);
        // A node that stores nothing is not notified of new nodes, so it keeps asking one peer.
        let wanted = if is_settled { 1 } else { usize::MAX };

        let all = self.storing_nodes().iter();
        let answering = all
            .filter(|node| self.is_answering(node.contact.id))
            .take(wanted);
        let contacts: Vec<_> = answering.map(|node| node.contact.clone()).collect();
        for contact in contacts {
            self.ask_for_count(contact);
        }
    }

    pub(super) fn ask_for_count(&mut self, contact: Contact<A>) {
        let task = self.single(contact, Request::Space);
        self.start(None, task, None);
    }

    /// The storing nodes that writes should still try although they are considered down: they last
    /// answered within the [`GRACE_PERIOD`], and no other node can replace them.
    pub(super) fn late_storing_nodes(&self) -> Vec<Seed<A>> {
        let is_late = |node: &&StoringNode<A>| {
            self.now.unix < node.last_seen + GRACE_PERIOD
                && self.liveness.is_down(&node.contact, self.now.monotonic)
        };
        let matters = if self.config.policy().forgets_absent_nodes() {
            self.count_present() < self.config.k
        } else {
            self.unreachable_nodes().next().is_some()
        };
        let late = self.absent_nodes().filter(|node| matters && is_late(node));
        late.map(|node| node.contact.clone().into()).collect()
    }
}
