//! Carries out the actions of the cluster (`src/cluster.rs`), and limits lookups to its voters.

use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::sync::Arc;
use alloc::vec;
use alloc::vec::Vec;

use super::Kademlia;
use super::store::Purpose;
use super::timers::Timer;
use super::voters::Records;
use crate::cluster::{Action, Cluster, Copied, Failure, Join, RosterStatus};
use crate::lookup::{Lookup, LookupConfig, Seed};
use crate::operation::Search;
use crate::protocol::{Rejection, Request, Response};
use crate::query::requests::{PendingRequest, RequestEnd, RequestKind};
use crate::query::{Query, QuorumCommand, Task};
use crate::record::{MAX_CLOCK_SKEW, ReplicaClass};
use crate::replication::AntiEntropy;
use crate::{
    Address, Contact, Distance, Duration, Event, Key, Kind, NodeId, Read, Record, UnixTime,
};

impl<A: Address> Kademlia<A> {
    /// The roster of this node's cluster; `None` in the other kinds of network.
    #[must_use]
    pub fn roster(&self) -> Option<RosterStatus<A>> {
        self.cluster.as_deref().map(Cluster::status)
    }

    /// Whether machines have yet to answer a request about the roster, as after
    /// [`Input::RefreshRoster`](crate::Input::RefreshRoster). Machines that were down do not count.
    #[must_use]
    pub fn awaits_roster(&self) -> bool {
        (self.cluster.as_deref()).is_some_and(Cluster::awaits_answers)
    }

    /// Creates or drops the cluster, according to the kind of network.
    pub(super) fn reset_cluster(&mut self) {
        self.cluster = self.config.policy().has_roster.then(|| {
            let config = Arc::clone(&self.config);
            let mut cluster = Cluster::new(self.local_id(), config, self.rng.next_u64(), self.now);
            cluster.set_mode(self.client_mode);
            for entry in self.table.contacts() {
                cluster.on_contact_added(entry.contact);
            }
            Box::new(cluster)
        });
        self.report_join(false);
    }

    /// Passes the state of the join to the cluster. A driver that reports no join may still bootstrap, so
    /// its node founds a cluster only once that `is_needed`.
    pub(super) fn report_join(&mut self, is_needed: bool) {
        if let Some(cluster) = self
            .cluster
            .as_mut()
            .filter(|cluster| !cluster.has_roster())
        {
            self.join.has_begun |= is_needed;
            cluster.set_join(Join {
                has_ended: self.join.has_begun && !self.join.is_running,
                bootstrap_nodes: self.membership.bootstrap_nodes.to_vec(),
            });
        }
    }

    /// Lets the cluster take its steps; false if it has had none to take.
    pub(super) fn run_cluster(&mut self) -> bool {
        if !self.cluster.as_deref_mut().is_some_and(Cluster::advance) {
            return false;
        }

        while let Some(action) = self.cluster.as_deref_mut().and_then(Cluster::next_action) {
            match action {
                Action::Store(op) => self.ask_store(Purpose::Cluster, op),
                Action::Ask(contact, message) => self.send(contact, Request::Roster(message), None),
                Action::Respond(reply_to, response) => self.respond(reply_to, response),
                Action::Copy(sources, segments) => {
                    let round = sources.into_iter().map(|peer| (peer, segments.clone()));
                    let task = AntiEntropy::new(self.config.policy(), vec![round.collect()], true);
                    self.start(None, Task::Copy(task), None);
                }
                Action::Sweep(op) => self.ask_store(Purpose::Sweep, op),
                Action::Read(pair @ (slot, _)) => {
                    let id = self.next_query_id();
                    self.with_cluster(|cluster| cluster.on_read_started(id, pair));
                    let search = Search {
                        key: slot.key,
                        kind: slot.kind,
                        read: Read::Quorum,
                        quorum: None,
                    };
                    self.start_quorum_query(id, QuorumCommand::Read(search));
                }
                Action::VotersChanged => self.on_voters_changed(),
                Action::Emit(event) => {
                    if let Event::OtherCluster(peer) = &event {
                        self.remove_contact(peer.id);
                    }
                    self.emit(event);
                }
            }
        }

        if let Some(cluster) = &self.cluster {
            self.timers.set(Timer::Cluster, cluster.deadline());
            let voters = cluster.voters();
            if voters.is_some_and(|voters| self.storing_nodes.replace(voters, self.now)) {
                self.emit(Event::StoringNodesChanged);
            }
        }
        self.confirm_cluster();
        if self.join.has_waiting_operations && !self.is_cluster_starting() {
            self.begin_waiting_operations();
        }
        true
    }

    pub(super) fn is_cluster_starting(&self) -> bool {
        self.cluster.as_deref().is_some_and(Cluster::is_starting)
    }

    fn on_voters_changed(&mut self) {
        for id in Vec::from_iter(self.table.contacts().map(|entry| entry.contact.id)) {
            if let Some(has_vote) = self
                .cluster
                .as_ref()
                .and_then(|cluster| cluster.is_voter(id))
            {
                self.table.set_stores(id, has_vote);
            }
        }

        if let Some(copy) = self.queries.find(Query::is_copy) {
            self.finish(copy);
        }
        self.restart_queries();

        // Repair fetches the chunks of a new voter, and passes on the records of a former voter.
        if self.holder_id().is_none() {
            self.catch_up.fall_behind();
        }
        if !self.table.is_empty() {
            self.repair_after(Duration::ZERO);
        }
    }

    pub(super) fn on_copied(&mut self, task: &AntiEntropy<A>) {
        let is_skewed = |offset: i64| offset.unsigned_abs() > MAX_CLOCK_SKEW.as_secs();
        let has_wrong_clock = self.clock_offset().is_some_and(is_skewed);
        let copied = Copied {
            exact: task.exact_peers().to_vec(),
            complete: task.complete_peers().to_vec(),
            is_stuck: task.has_lacked_space() || has_wrong_clock && task.has_left_surplus(),
        };
        if !copied.is_stuck && task.has_compared_with_all() {
            self.join.records = Records::Fetched;
        }

        self.stats.records_pulled += task.transferred();
        if let Some(cluster) = &mut self.cluster {
            cluster.on_copy_ended(&copied);
        }
        if self.replication.is_repair_requested {
            self.repair_after(Duration::ZERO);
        }
    }

    /// The store is about to write these records. Nodes write their peer records and the shared set by
    /// themselves, so these do not bind them to the cluster that they have founded.
    pub(super) fn note_writes<'a>(&mut self, mut records: impl Iterator<Item = &'a Record>) {
        let is_own = |record: &Record| {
            let is_peer_record = record.kind() == Kind::Signed && record.salt().is_empty();
            is_peer_record || record.replicas() == ReplicaClass::Shared
        };
        if let Some(cluster) = &mut self.cluster
            && !records.all(is_own)
        {
            cluster.on_write();
        }
    }

    /// Passes a response to the cluster. Returns the clock of the peer, if the response has it.
    pub(super) fn check_with_cluster(
        &mut self,
        request: &PendingRequest<A>,
        response: &Response<A>,
    ) -> Result<Option<UnixTime>, RequestEnd> {
        let Some(cluster) = &mut self.cluster else {
            return Ok(None);
        };
        let from = &request.contact;
        match response {
            Response::Roster { message, machines } => {
                let clock = cluster.on_response(from, message, machines);
                return clock.map(Some).ok_or(RequestEnd::Invalid);
            }
            Response::Rejected(Rejection::Unsupported) if request.kind == RequestKind::Roster => {
                cluster.on_outsider(from.id);
            }
            Response::Rejected(_) => {}
            _ if request.is_to_client => {}
            _ => cluster.on_answer(from),
        }

        let responder = response.responder();
        if responder.is_some_and(|responder| !cluster.on_responder(from, responder)) {
            return Err(RequestEnd::Excluded);
        }
        let query = request.query.and_then(|query| self.queries.get(query));
        let (is_copy, is_repair) =
            query.map_or((false, false), |query| (query.is_copy(), query.is_repair()));
        let has_other_drops = responder.is_some_and(|peer| !cluster.shares_drops_with(peer));
        if matches!(request.kind, RequestKind::Compare { .. })
            && (is_copy && !cluster.is_source(from.id, responder)
                || (is_copy || is_repair) && has_other_drops)
        {
            return Err(RequestEnd::NotSent);
        }
        Ok(None)
    }

    /// Passes the failure of a request to the cluster.
    pub(super) fn report_failure(&mut self, request: &PendingRequest<A>, end: RequestEnd) {
        let Some(cluster) = &mut self.cluster else {
            return;
        };
        match end {
            _ if request.kind == RequestKind::Roster => {
                let failure = match end {
                    RequestEnd::Cancelled | RequestEnd::Late => Failure::Cancelled,
                    RequestEnd::Refused => Failure::Refused,
                    _ => Failure::Silent,
                };
                cluster.on_failure(request.contact.id, failure);
            }
            RequestEnd::Unreachable | RequestEnd::TimedOut => {
                // A contact of the routing table gets a PING instead.
                let asks_again = self.table.get(request.contact.id).is_none();
                cluster.on_silence(&request.contact, asks_again);
            }
            RequestEnd::NotAServer | RequestEnd::NotAdmitted | RequestEnd::Excluded => {
                cluster.on_silence(&request.contact, false);
            }
            _ => {}
        }
    }

    /// The nodes that a read or a write asks in a cluster; `None` in other networks.
    pub(super) fn named_holders(
        &self,
        key: Key,
        kind: Kind,
        is_read: bool,
    ) -> Option<BTreeSet<NodeId>> {
        let cluster = self.cluster.as_ref()?;
        let electorate = cluster.electorate(is_read);
        let mut holders = electorate.holders(key, kind);
        if holders.is_empty() {
            // The voters then answer that they lack the kind of record.
            holders = electorate.ids();
        }
        if is_read && kind == Kind::Immutable {
            holders.extend(cluster.former_voters());
        }
        Some(holders)
    }

    /// A lookup that asks each of these machines of the cluster.
    pub(super) fn lookup_of_all(
        &self,
        key: Key,
        machines: BTreeSet<NodeId>,
        is_write: bool,
    ) -> Lookup<A> {
        let config = self.lookup_config(machines.len().max(1), self.config.alpha);
        self.lookup_among(key, config, machines, is_write)
    }

    /// A lookup that asks only these machines of the cluster. It knows them all, so it needs no hops.
    pub(super) fn lookup_among(
        &self,
        key: Key,
        config: LookupConfig,
        machines: BTreeSet<NodeId>,
        is_write: bool,
    ) -> Lookup<A> {
        let distances = BTreeSet::from_iter(machines.iter().map(|id| id.distance(key)));
        let farthest_result = distances.into_iter().take(config.results).next_back();
        let config = LookupConfig {
            max_paths: 1,
            result_radius: farthest_result.unwrap_or(Distance::ZERO),
            plausible_radius: Distance::ZERO,
            reach: usize::MAX,
            ..config
        };
        let known = machines.iter().filter_map(|&id| self.machine_seed(id));
        let late = if is_write {
            self.late_storing_nodes()
        } else {
            Vec::new()
        };
        let seeds = Vec::from_iter(known.chain(late));
        Lookup::among(machines, self.local_id(), key, config, seeds.into_iter())
    }

    /// A machine, unless its latest request has failed.
    fn machine_seed(&self, id: NodeId) -> Option<Seed<A>> {
        let entry = self.table.get(id);
        let contact = match self.cluster.as_ref()?.contact(id) {
            Some((_, true)) => return None,
            Some((contact, false)) => contact,
            None => entry.as_ref()?.contact,
        };
        Some(Seed {
            contact: Contact::clone(contact),
            rtt: entry.and_then(|entry| entry.rtt),
        })
    }
}
