//! Determines which nodes count for the quorum of a query (`quorum.rs`), and tracks the join.
//!
//! A quorum depends on the number of storing nodes, which a new node does not know yet. Operations
//! therefore wait until the node has joined and, in a cluster, has the roster. Outside a cluster, each
//! query starts with the contacts closest to its key as voters.

use alloc::vec::Vec;

use super::Kademlia;
use crate::config::MAX_SEEDS;
use crate::lookup::Lookup;
use crate::protocol::message::Coverage;
use crate::query::requests::RequestEnd;
use crate::query::{Query, Task};
use crate::quorum::{Reason, Vote, Voters, majority};
use crate::routing::holders;
use crate::slab::Handle;
use crate::{Address, Contact, Duration, Kind, NodeId};

/// A voter is *prompt* if it is in the same LAN, and has just answered. If it has died since, a read waits
/// until its request is hedged.
const MAX_PROMPT_RTT: Duration = Duration::from_millis(10);
const MAX_PROMPT_SILENCE: Duration = Duration::from_millis(100);

/// The progress of the first join.
#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "the facts are independent")]
pub(super) struct Join {
    /// Whether the driver has begun a join, or has used the node without any.
    pub(super) has_begun: bool,
    /// Whether operations wait for the join.
    pub(super) has_waiting_operations: bool,
    /// Whether the join is in progress. Puts and gets wait until it ends.
    pub(super) is_running: bool,
    /// Whether the driver reports the join by [`Input::SetJoining`](crate::Input::SetJoining).
    is_reported_by_driver: bool,
    /// [`Input::AwaitBootstrapNodes`](crate::Input::AwaitBootstrapNodes).
    awaits_bootstrap_nodes: bool,
    /// Whether the latest fetch began while the node waited for a bootstrap node.
    pub(super) was_fetch_early: bool,
    pub(super) records: Records,
    survey: Survey,
}

/// The progress of asking peers for the size of a private network before the first operation of a client.
/// It only knows the nodes that have answered it, so it could otherwise mistake a few nodes for all.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Survey {
    #[default]
    NotStarted,
    Running,
    Ended,
}

/// Whether this node has the records that it should hold.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Records {
    /// The node has never bootstrapped, for example because it is the first node of its network.
    #[default]
    Original,
    /// The node has bootstrapped, and its first repair has not ended.
    Fetching,
    Fetched,
}

impl<A: Address> Kademlia<A> {
    pub(super) fn set_joining(&mut self, is_joining: bool) {
        self.join.is_reported_by_driver = true;
        self.join.is_running = is_joining;
        self.report_join(true);
        self.begin_waiting_operations();
    }

    pub(super) fn set_bootstrap_nodes(&mut self, mut ids: Vec<Option<NodeId>>) {
        ids.retain(|&id| id != Some(self.local_id()));
        ids.truncate(MAX_SEEDS);
        self.membership.bootstrap_nodes = ids.into();
        self.report_join(false);
    }

    pub(super) fn await_bootstrap_nodes(&mut self, is_waiting: bool) {
        self.join.awaits_bootstrap_nodes = is_waiting;
        if self.join.was_fetch_early && self.join.records == Records::Fetching {
            self.repair_after(Duration::ZERO);
        }
    }

    /// The bootstrap nodes that may yet turn out to be earlier holders.
    pub(super) fn awaited_nodes(&self) -> usize {
        if !self.join.awaits_bootstrap_nodes {
            return 0;
        }
        let nodes = self.membership.bootstrap_nodes.iter();
        nodes.filter(|id| id.is_none()).count()
    }

    pub(super) fn on_bootstrap_started(&mut self, seeds: &[Contact<A>]) {
        if self.join.records != Records::Original {
            return;
        }
        self.join.records = Records::Fetching;
        if self.join.is_reported_by_driver {
            self.ask_discovered_peers(seeds);
        }

        if !self.join.is_reported_by_driver {
            self.join.is_running = true;
            self.join.has_begun = true;
            self.set_bootstrap_nodes(seeds.iter().map(|seed| Some(seed.id)).collect());
        } else if !self.config.policy().lists_storing_nodes {
            // The seeds include the contacts from the previous run. Count them as absent until they
            // answer, so that a restarted node does not assume that it is alone. Other kinds of
            // network remember their storing nodes instead.
            for seed in seeds
                .iter()
                .filter(|seed| self.table.get(seed.id).is_none())
            {
                self.membership.on_absent(seed.id, self.now.monotonic);
            }
        }
    }

    /// A bootstrap has reached the closest nodes, or has ended.
    pub(super) fn end_join(&mut self) {
        if !self.join.is_reported_by_driver {
            self.join.is_running = false;
            self.report_join(false);
            self.begin_waiting_operations();
        }
    }

    /// Whether operations may begin. Asks for the kind of network, or for the size of a private network, if
    /// that is still missing.
    pub(super) fn poll_joined(&mut self) -> bool {
        if self.join.is_running {
            return false;
        }
        if !self.config.knows_network_kind && !self.table.is_empty() {
            self.read_clocks();
            return false;
        }

        if self.cluster.is_some() {
            if !self.join.has_begun {
                self.report_join(true);
            }
            return !self.is_cluster_starting();
        }

        let uses_reports = self.config.policy().lists_storing_nodes && self.relies_on_peers();
        let needs_size = uses_reports && self.count_of_peers().is_none() && !self.table.is_empty();
        if needs_size && self.join.survey == Survey::NotStarted {
            let contacts = self
                .table
                .contacts()
                .filter(|entry| entry.stores)
                .take(self.config.k);
            for contact in Vec::from_iter(contacts.map(|entry| entry.contact.clone())) {
                self.ask_for_count(contact);
            }

            self.join.survey = if self.is_surveying() {
                Survey::Running
            } else {
                Survey::Ended
            };
        }

        self.join.survey != Survey::Running
    }

    /// Resumes the operations that were waiting for the size of the network.
    pub(super) fn on_size_reported(&mut self) {
        if self.join.survey == Survey::Running && !self.is_surveying() {
            self.join.survey = Survey::Ended;
            self.begin_waiting_operations();
        }
    }

    fn voters_of(&mut self, handle: Handle) -> Option<&mut Voters> {
        self.queries.get_mut(handle)?.voters()
    }

    fn is_surveying(&self) -> bool {
        let asks_for_size = |query: &Query<A>| {
            query.id.is_none() && matches!(&query.task, Task::Single(task) if !task.is_ping())
        };
        self.count_of_peers().is_none() && self.queries.values().any(asks_for_size)
    }

    /// How much a reader can conclude if this node returns no record of this kind.
    pub(super) fn coverage(&self, kind: Kind) -> Coverage {
        let class = kind.replicas();
        if !self.takes_records() || self.client_mode {
            Coverage::StoresNothing
        } else if class.optional_kind().is_some() && !self.config.optional_classes.contains(&class)
        {
            Coverage::UnknownKind
        } else if self.is_clock_ahead() {
            Coverage::ClockAhead
        } else if self.join.records == Records::Fetching || !self.config.knows_network_kind {
            Coverage::Joining
        } else {
            Coverage::Full
        }
    }

    /// The initial voters for a new query with this lookup.
    pub(super) fn voters(&mut self, lookup: &Lookup<A>, is_read: bool) -> Voters {
        let mut voters = Voters::new(self.config.policy(), self.config.k);
        if let Some(cluster) = &self.cluster {
            voters.named = Some(cluster.named_voters(is_read));
            for contact in lookup.machines().filter_map(|id| lookup.contact(id)) {
                voters.insert(&contact, Vote::Pending);
            }
            return voters;
        }

        let key = lookup.target();
        let reach = holders::reach(self.config.k);
        for entry in self
            .table
            .closest_with_storing(key, reach, &mut self.scratch)
        {
            let vote = match entry.failures {
                0 => Vote::Pending,
                _ => Vote::No(self.membership.reason_for_silence(entry.contact.id)),
            };
            voters.insert(entry.contact, vote);
        }

        for (address, _) in self.liveness.down(self.now.monotonic) {
            voters.on_silence(address);
        }

        voters.absence = self.absence();
        voters.awaited = self.awaited_nodes();
        voters
    }

    /// The prompt voters among the machines of a lookup in a cluster.
    pub(super) fn prompt_voters(&self, lookup: &Lookup<A>) -> Vec<NodeId> {
        let is_prompt = |id: &NodeId| {
            self.table.get(*id).is_some_and(|entry| {
                entry.failures == 0
                    && entry.rtt.is_some_and(|rtt| rtt <= MAX_PROMPT_RTT)
                    && self.now.monotonic.since(entry.last_seen) <= MAX_PROMPT_SILENCE
            })
        };
        lookup.machines().filter(is_prompt).collect()
    }

    /// The reason to believe that there are storing nodes outside the routing table, if any.
    pub(super) fn absence(&self) -> Option<Reason> {
        let is_contact = |id| self.table.get(id).is_some();
        let mut storing_nodes = self.storing_nodes().iter();
        if !storing_nodes.all(|node| is_contact(node.contact.id)) {
            return Some(Reason::PeersLost);
        }

        if let Some(cluster) = &self.cluster {
            return (!cluster.has_roster()).then_some(Reason::NotJoined);
        }
        self.membership.absence(is_contact, self.now.monotonic)
    }

    /// Whether this node has no storing contact although it is not [alone](crate::quorum) in its
    /// network. Its writes then fail unless they ask for a quorum of 1.
    #[must_use]
    pub fn is_cut_off(&self) -> bool {
        !self.has_storing_contact() && self.absence().is_some()
    }

    /// Whether this node may be on one side of a partition that it would not probe by itself: it keeps no
    /// list of storing nodes, has lost a peer, and has fewer contacts than a record has holders.
    #[must_use]
    pub fn may_be_partitioned(&self) -> bool {
        !self.config.policy().lists_storing_nodes
            && self.table.len() < self.config.k
            && self.absence().is_some()
    }

    /// Whether all other storing nodes have stopped or left in order, or there were none.
    #[must_use]
    pub fn is_last_node(&self) -> bool {
        if let Some(roster) = self.roster() {
            let mut voters = roster.machines.iter().filter(|voter| voter.role.has_vote());
            return voters.all(|voter| voter.is_leaving);
        }
        !self.has_storing_contact() && self.absence().is_none()
    }

    pub(super) fn has_storing_contact(&self) -> bool {
        self.table.contacts().any(|entry| entry.stores)
    }

    /// Whether a majority of the storing nodes is reachable (outside a cluster, a majority of k if there
    /// are more than k), or this node is [alone](crate::quorum). This is based on the latest request to each
    /// contact, and sends nothing.
    #[must_use]
    pub fn has_majority(&self) -> bool {
        if let Some(cluster) = &self.cluster {
            return cluster.has_majority();
        }

        let storing = self.table.contacts().filter(|entry| entry.stores);
        let alive = storing.filter(|entry| entry.failures == 0).count();
        if alive == 0 && self.absence().is_some() {
            return false;
        }
        self.is_majority(alive)
    }

    /// Whether this node and this number of storing peers are a [majority](Self::has_majority).
    pub(super) fn is_majority(&self, peers: usize) -> bool {
        let storing = self.table.contacts().filter(|entry| entry.stores).count();
        let local = usize::from(self.holder_id().is_some());
        let nodes = self.count_for_quorums().max(storing + local);
        peers + local >= majority(nodes.min(self.config.k))
    }

    /// Whether this node has no contact, or too few live contacts for a majority.
    pub(super) fn lacks_peers(&self) -> bool {
        if let Some(cluster) = &self.cluster {
            return self.table.is_empty() || !self.has_other_voters() || !cluster.has_majority();
        }

        let k = self.config.k;
        let local = usize::from(self.holder_id().is_some());
        let alive = self.table.contacts().filter(|entry| entry.failures == 0);
        let nodes = self.count_for_quorums().max(self.table.len() + local);
        self.table.is_empty() || alive.take(k).count() + local < majority(nodes.min(k))
    }

    fn has_other_voters(&self) -> bool {
        !self.storing_nodes().is_empty()
    }

    /// Updates a query's copy of the size of a private network, which peers may have reported meanwhile.
    pub(super) fn update_reported_size(&mut self, handle: Handle) {
        if !self.config.policy().forgets_absent_nodes() {
            return;
        }

        let size = self.count_for_quorums();
        if let Some(voters) = self.voters_of(handle) {
            voters.reported_size = size;
        }
    }

    /// A request of a query has failed, or is abandoned.
    pub(super) fn on_voter_failed(&mut self, handle: Handle, peer: &Contact<A>, end: RequestEnd) {
        #[cfg(feature = "tracing")]
        self.log_request_end(handle, peer, end);
        let reason = match end {
            RequestEnd::Refused | RequestEnd::Invalid => Reason::Failing,
            RequestEnd::NotAdmitted => Reason::NotAdmitted,
            _ if self.cluster.is_some() => Reason::Unreachable,
            RequestEnd::NotAServer | RequestEnd::Excluded => Reason::StoresNothing,
            _ => self.membership.reason_for_silence(peer.id),
        };

        if let Some(voters) = self.voters_of(handle) {
            voters.on_failure(peer.id, reason);
            if end.is_timeout() {
                voters.on_silence(&peer.address);
            }
        }
    }

    /// Handles a peer that has announced its shutdown or switched to client mode. In a cluster, the
    /// peer still counts towards quorums.
    pub(super) fn on_peer_stopped(&mut self, id: NodeId) {
        if self.config.policy().forgets_absent_nodes() {
            self.forget(id);
        } else {
            self.release(id);
        }
    }

    /// Stops treating the absence of this peer as a sign of a partition.
    pub(super) fn release(&mut self, id: NodeId) {
        if self.table.get(id).is_some() || self.membership.expects(id) {
            self.membership.release(id);
        }
    }
}
