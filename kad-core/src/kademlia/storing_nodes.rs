//! Tracks how many nodes store records in a trusted network, which determines the size of a quorum.
//!
//! The count has two sources. The first is this node's own list of storing nodes
//! (`replication/storing_nodes.rs`), which responses add to and FORGET requests remove from. The
//! second is the count that each peer *reports* in its response to SPACE. Reports reveal *unmet*
//! nodes, which have been down ever since this node was set up.
//!
//! In a cluster, a listed node counts even while it is *absent*, that is, not answering. In a
//! private network only answering nodes count. In an open network the list stays empty.

use alloc::vec::Vec;

use super::Kademlia;
use crate::lookup::Seed;
use crate::protocol::message::{Request, Response};
use crate::query::Task;
use crate::quorum::majority;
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
            let share_addresses = self.storing_nodes.share_addresses;
            self.storing_nodes = StoringNodes::new(nodes);
            self.storing_nodes.share_addresses = share_addresses;
        }
        self
    }

    /// Sets whether several nodes may have one address, as behind NATs. A storing node then still
    /// counts after another node has answered at its address. Default false.
    #[must_use]
    pub const fn with_shared_addresses(mut self, are_shared: bool) -> Self {
        self.storing_nodes.share_addresses = are_shared;
        self
    }

    /// The other machines that count as storing nodes, whether they answer or not; empty in an open
    /// network. Save them after each [`Event::StoringNodesChanged`], and from time to time.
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

    /// The number of [`unreachable_nodes`](Self::unreachable_nodes), plus the unreachable nodes
    /// that this node has never met and knows of only from a peer's count.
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
        self.table.get(id).is_some_and(|entry| entry.failures == 0)
    }

    fn count_answering(&self) -> usize {
        let all = self.storing_nodes().iter();
        all.filter(|node| self.is_answering(node.contact.id))
            .count()
    }

    /// The number of storing nodes that this node counts, itself and the absent machines of a
    /// cluster included. A node counts at most
    /// [`MAX_STORING_NODES`](crate::replication::MAX_STORING_NODES) other nodes.
    #[must_use]
    pub fn count_storing_nodes(&self) -> usize {
        self.count_for_peers() + self.count_unmet()
    }

    /// The number of storing nodes that this node reports to peers. Unmet nodes are left out,
    /// because two nodes would otherwise echo a stale count back to each other forever.
    pub(super) fn count_for_peers(&self) -> usize {
        if self.config.policy().forgets_absent_nodes() {
            return self.count_present();
        }
        match self.count_of_peers() {
            Some(count) if self.relies_on_peers() => count.max(self.count_answering()),
            _ => self.storing_nodes().len() + usize::from(self.holder_id().is_some()),
        }
    }

    /// The number of storing nodes that count towards a quorum, or 0 if this node knows no more
    /// than its routing table shows.
    pub(super) fn count_for_quorums(&self) -> usize {
        let own = if self.config.policy().counts_absent_nodes {
            self.count_storing_nodes()
        } else {
            0
        };
        match self.held_count() {
            Some(count) if self.relies_on_peers() => count.max(own),
            _ => own,
        }
    }

    /// The number of storing nodes to put in a response to SPACE.
    ///
    /// The requester is left out, and adds itself if it stores records. A new node could not
    /// otherwise tell whether the count already includes it.
    pub(super) fn count_to_report(&self, requester: &Contact<A>, is_client: bool) -> usize {
        let is_private = self.config.policy().forgets_absent_nodes();
        let count = self.count_for_peers();

        // This node is alone, but may just be cut off from its peers. Report two nodes, so that its
        // clients do not mistake it for a quorum.
        let is_missing = |node: &StoringNode<A>| node.contact.id != requester.id;
        if count == 1
            && is_private
            && (self.absence().is_some() || self.absent_nodes().any(is_missing))
        {
            return 2;
        }

        match self.storing_nodes.entry_of(requester) {
            Some(id) if !is_private || self.is_answering(id) => count.saturating_sub(1),
            // A requester that stores nothing does not pass the count on, so it is safe to include
            // the unmet nodes.
            None if is_client || self.membership.is_released(requester.id) => {
                self.count_storing_nodes()
            }
            _ => count,
        }
    }

    /// The number of storing nodes that a peer counts but this node has never met, because they
    /// have been down since this node was set up.
    fn count_unmet(&self) -> usize {
        if !self.may_have_unmet_nodes() {
            return 0;
        }
        let others = self.storing_nodes.count_met(self.now.monotonic);
        let met = others + usize::from(self.holder_id().is_some());
        self.held_count().unwrap_or(0).saturating_sub(met)
    }

    /// Whether unmet nodes have to be added to this node's own list. That applies only to the
    /// storing nodes of a cluster.
    fn may_have_unmet_nodes(&self) -> bool {
        self.config.policy().counts_absent_nodes && !self.relies_on_peers()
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

        if response.sender_stores() == Some(false) {
            self.table.set_stores(from.id, false);
            if self.relies_on_peers() && self.storing_nodes.entry_of(from) == Some(from.id) {
                return self.on_departed(from.id);
            }
            return self.forget(from.id);
        }

        let is_storing = match response {
            // A rejection, such as from a node in client mode, must not refresh the peer's entry.
            Response::Rejected(_) => return,
            Response::Stored { verdicts, .. } => verdicts.iter().any(Verdict::is_acknowledgement),
            Response::Space(_) | Response::Compared { .. } => true,
            // A node that votes on a read must also count towards the size of the cluster.
            // Otherwise its vote would stand in for the vote of an absent node.
            Response::Values { .. } => {
                self.config.policy().counts_absent_nodes
                    && self.storing_nodes().len() < self.config.k
            }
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

        if let Response::Space(space) = response
            && !self.corrects_count(from, space.storing_nodes)
        {
            self.on_count_reported(from.id, space.storing_nodes);
        }
    }

    /// Sends FORGET requests to a peer that counts more nodes than this node does, because the peer
    /// may have missed some departures.
    ///
    /// Returns whether a FORGET to the peer is in flight. If so, the caller ignores `count`,
    /// because a newer report will follow.
    fn corrects_count(&mut self, peer: &Contact<A>, count: u8) -> bool {
        let listed = self.storing_nodes().len();
        if !self.config.policy().counts_absent_nodes
            || listed >= self.config.k
            || usize::from(count) <= listed
        {
            return false;
        }

        // A node that stores nothing may not notice that a departed node has returned, so it sends
        // only recent departures. If it is also stopping, it no longer needs a count and sends
        // none.
        let now = self.now.monotonic;
        let limit = if !self.relies_on_peers() {
            usize::MAX
        } else if self.is_leaving {
            0
        } else {
            self.storing_nodes.count_removed(now)
        };
        let departures = self.storing_nodes.take_departures_for(peer.id, now);
        for id in departures.into_iter().rev().take(limit) {
            let task = self.single(peer.clone(), Request::Forget { id });
            self.start(None, task, None);
        }

        self.own_requests()
            .any(|(id, request)| id == peer.id && matches!(request, Request::Forget { .. }))
    }

    /// The in-flight standalone requests that this node started itself, rather than for the
    /// application, each with its recipient.
    pub(super) fn own_requests(&self) -> impl Iterator<Item = (NodeId, &Request)> {
        self.queries.values().filter_map(|query| match &query.task {
            Task::Single(task) if query.id.is_none() => {
                let pending = self.requests.get(*query.requests.first()?)?;
                Some((pending.contact.id, task.request()))
            }
            _ => None,
        })
    }

    /// Records the number of storing nodes that `peer` has reported.
    fn on_count_reported(&mut self, peer: NodeId, count: u8) {
        let is_cluster = self.config.policy().counts_absent_nodes;
        let relies_on_peers = self.relies_on_peers();
        let held = self.held_count();
        let previous = self.storing_nodes.greatest_report(|id| id == peer);

        // A peer that first appears while all known nodes are absent may never have met them. A
        // node that relies on reports ignores such a peer if it counts only a minority of the
        // cluster.
        let is_stranger = is_cluster && previous.is_none() && self.count_of_peers().is_none();
        if relies_on_peers
            && is_stranger
            && held.is_some_and(|held| usize::from(count) < majority(held))
        {
            return;
        }

        // An absent peer cannot lower its own report when a node is removed, so the new report also
        // lowers the reports of absent peers, as long as they do not exceed `limit`. In a cluster,
        // that requires `peer` to have known of at least as many nodes before. A node that stores
        // nothing is not notified of removals, so it also lets any peer lower a report that is no
        // larger than its own list.
        let limit = if !is_cluster {
            Some(usize::MAX)
        } else if relies_on_peers {
            previous.max(Some(self.storing_nodes().len()))
        } else {
            previous
        };
        let absent = Vec::from_iter(self.absent_nodes().map(|node| node.contact.id));
        self.storing_nodes.set_report(peer, count, |node| {
            absent.contains(&node.contact.id) && Some(node.reported.into()) <= limit
        });

        if is_cluster && self.held_count() != held {
            self.emit(Event::StoringNodesChanged);
        }
    }

    /// Handles a FORGET request, in which `from` announces that it or another node has left.
    ///
    /// The node is forgotten even if it seems to be answering, because this node may not have
    /// noticed the departure yet. If the node is in fact alive, the next repair adds it back.
    pub(super) fn on_forget_request(&mut self, from: NodeId, id: NodeId) {
        if id != from && self.is_answering(id) {
            self.repair_after_arrival();
        }
        self.on_departed(id);
    }

    /// Forgets a node that has left or that the operator has removed. A cluster also remembers the
    /// departure, to pass it on to peers that missed it.
    pub(super) fn on_departed(&mut self, id: NodeId) {
        if self.config.policy().counts_absent_nodes && id != self.local_id() {
            self.storing_nodes.on_departed(id);
        }
        self.forget(id);
    }

    pub(super) fn forget(&mut self, id: NodeId) {
        self.release(id);
        if self.storing_nodes.forget(id, self.now.monotonic) {
            self.emit(Event::StoringNodesChanged);
        }
    }

    /// Pings all storing nodes while fewer than k of them answer. In a private network, also
    /// forgets the nodes that have been absent for a long time.
    ///
    /// The pings find nodes that would not make contact themselves: a node does not announce its
    /// return after a partition, and a reinstalled first node knows no peers.
    pub(super) fn check_storing_nodes(&mut self) {
        let last_seen = self.now.unix - VANISHED_FOR;
        if self.config.policy().forgets_absent_nodes()
            && self.storing_nodes.expire(last_seen, self.now.monotonic)
        {
            self.emit(Event::StoringNodesChanged);
        }

        if self.count_answering() < self.config.k {
            let all = self.storing_nodes().iter();
            self.probe_all(all.map(|node| node.contact.clone()).collect());
            self.ask_for_counts();
        }
    }

    /// Asks the answering storing nodes for their counts, until no report exceeds the number of
    /// nodes that this node has met. Repairs collect counts too, but only rarely, and only once
    /// this node has records.
    fn ask_for_counts(&mut self) {
        let relies_on_peers = self.relies_on_peers();
        if !relies_on_peers && !self.may_have_unmet_nodes() {
            return;
        }

        let own = if relies_on_peers {
            self.count_answering()
        } else {
            self.count_for_peers()
        };
        let is_settled = self.held_count().is_some_and(|count| count <= own)
            && !self.storing_nodes.has_changed_lately(self.now.monotonic);
        // A node that stores nothing is not notified of new machines, so it keeps asking one peer.
        let wanted = if is_settled {
            usize::from(relies_on_peers)
        } else {
            usize::MAX
        };

        let all = self.storing_nodes().iter();
        let answering = all
            .filter(|node| self.is_answering(node.contact.id))
            .take(wanted);
        let contacts: Vec<_> = answering.map(|node| node.contact.clone()).collect();
        for contact in contacts {
            self.ask_for_count(contact);
        }
    }

    /// Asks a new contact in a small cluster for its count. The response adds the contact to the
    /// storing nodes without waiting for the next repair.
    pub(super) fn ask_new_contact_for_count(&mut self, contact: Contact<A>) {
        let is_small_cluster = self.config.policy().counts_absent_nodes
            && self.table.contacts().filter(|entry| entry.stores).count() <= self.config.k;
        if is_small_cluster && !self.membership.is_released(contact.id) {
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
