//! Schedules repairs and runs their two phases.
//!
//! A repair first *fetches* the records that this node should hold but lacks
//! (`replication/anti_entropy.rs`). It then takes a *census*, which sends this node's records to
//! the peers that should hold them but do not (`replication/census.rs`). In an open network, most
//! repairs skip the census.
//!
//! A repair starts once the node has joined and filled its buckets, then once per repair interval,
//! and on request. In a small trusted network it also starts when a node arrives or departs. Only
//! one repair runs at a time. An incomplete repair is retried after a delay.

use alloc::vec::Vec;

use super::Kademlia;
use super::store::Purpose;
use super::voters::Records;
use crate::interface::outcome::{Repaired, ReplicaCensus};
use crate::interface::output::Origin;
use crate::limits::source::Source;
use crate::protocol::message::{MAX_RECORDS, StoreEntry};
use crate::query::{Query, Task};
use crate::replication::{AntiEntropy, Census, CensusGoal, CensusPolicy, Planner};
use crate::routing::holders;
use crate::{Address, Duration, Event, Stats, StoreOp, StoreReply};

/// Time limit for each phase of a repair in an open network, unless this node is leaving. A fetch
/// that times out continues with other peers. Without the limit, peers that send one useless record
/// every few seconds could keep this node from ever asking another peer.
pub(super) const REPAIR_TIMEOUT: Duration = Duration::from_secs(600);

/// Delay between the arrival of a node and the resulting repair, so that nodes that start together
/// cause a single repair.
const ARRIVAL_DELAY: Duration = Duration::from_secs(1);

/// The repair interval divided by this number is the delay between the departure of a node and the
/// resulting repair: 5 min by default. A restart takes less time, so it moves no records.
const DEPARTURE_DIVISOR: u32 = 12;

/// The repair interval divided by this number is the delay before retrying a repair that failed
/// without progress: 1 min by default.
const RETRY_DIVISOR: u32 = 60;

/// The time from the start of an interrupted repair to its continuation. It doubles with each
/// interruption, so that peers which send one record and fail cannot keep this node busy.
const FIRST_CONTINUATION_DELAY: Duration = Duration::from_secs(1);

/// Delay between the exclusion of a peer and the resulting repair. It gives other nodes time to
/// exclude the peer too.
const EXCLUSION_DELAY: Duration = Duration::from_secs(10);

impl<A: Address> Kademlia<A> {
    /// Starts a repair, or defers it if another repair is running or the node is still joining.
    ///
    /// Until its buckets are filled, a node overestimates its part of the key space, and would
    /// fetch records that belong on nodes it has not discovered yet.
    pub(super) fn repair(&mut self) {
        self.replication.is_repair_requested = self.is_joining()
            || self
                .queries
                .values()
                .any(|query| query.is_repair() || query.is_copy());
        if self.replication.is_repair_requested {
            return;
        }

        self.stats.repairs += 1;
        self.replication.repair_started = self.now.monotonic;
        self.replication.has_made_progress = false;
        self.check_storing_nodes();

        // Without a roster, any peer may belong to another cluster. A machine that has left has handed
        // its records over, and they may have been deleted since.
        if let Some(cluster) = &self.cluster
            && (!cluster.has_roster() || cluster.is_gone() && !self.is_leaving)
        {
            self.replication.has_fetched_all = cluster.has_roster();
            return self.end_repair(None, true);
        }

        // A node that stores nothing for its peers has nothing to fetch.
        if self.holder_id().is_none() || self.is_leaving {
            self.replication.has_fetched_all = true;
            self.stats.left_to_fetch = 0;
            return self.restore();
        }

        self.begin_catch_up();
        self.join.was_fetch_early = self.awaited_nodes() > 0;
        let mut planner = Planner {
            table: &self.table,
            scratch: &mut self.scratch,
            rng: &mut self.rng,
            k: self.config.k,
            chunk_replicas: self.config.chunk_replicas,
            network: self.config.policy(),
            optional_classes: &self.config.optional_classes,
        };
        let mut task = planner.repair(!self.catch_up.is_done());
        if self.catch_up.is_retrying() {
            // The peers that the earlier attempt has abandoned as slow may be the only holders.
            task.wait_for_slow_peers();
        }
        self.start(None, Task::AntiEntropy(task), None);
    }

    /// Starts a repair that the application is waiting for. If the node is still joining, its
    /// remaining buckets are filled at full speed so that the repair can start sooner.
    pub(super) fn repair_urgently(&mut self) {
        if self.is_joining() {
            self.maintenance.hurry(self.now.monotonic);
            self.set_maintenance_timer();
            if let Some(refresh) = self.queries.find(Query::is_refresh)
                && let Some(lookup) = &mut self.queries[refresh].lookup
            {
                lookup.set_sequential(false);
                self.advance(refresh);
            }
        }

        self.repair();
    }

    pub(super) fn is_joining(&self) -> bool {
        let is_bootstrap = |query: &Query<A>| matches!(query.task, Task::Bootstrap(_));
        self.maintenance.is_filling() || self.queries.values().any(is_bootstrap)
    }

    pub(super) fn repair_after(&mut self, delay: Duration) {
        self.replication.repair_by(self.now.monotonic.after(delay));
        self.set_maintenance_timer();
    }

    pub(super) fn repair_after_filling(&mut self) {
        if self.replication.is_repair_requested
            || self.holder_id().is_some() && !self.table.is_empty()
        {
            self.repair_after(Duration::ZERO);
        }
    }

    pub(super) fn repair_after_arrival(&mut self) {
        if self.is_small_cluster() {
            self.repair_after(ARRIVAL_DELAY);
        }
    }

    pub(super) fn repair_after_departure(&mut self) {
        if self.is_small_cluster() {
            self.repair_after(self.config.repair_interval / DEPARTURE_DIVISOR);
        }
    }

    /// Schedules a repair with a census because a peer was excluded.
    ///
    /// These repairs are limited to one per retry delay, because a peer can get itself excluded
    /// repeatedly by changing its metadata.
    pub(super) fn repair_after_exclusion(&mut self) {
        let now = self.now.monotonic;
        let earliest = now.after(EXCLUSION_DELAY);
        let pause = self.retry_delay();
        let at = match self.replication.exclusion_repair_at {
            Some(scheduled) if scheduled > now => scheduled,
            Some(previous) => earliest.max(previous.after(pause)),
            None => earliest,
        };

        self.replication.exclusion_repair_at = Some(at);
        self.replication.request_census();
        self.repair_after(at.since(now));
    }

    /// Whether the network is trusted and so small that any contact may hold replicas of this
    /// node's records. Only then do arrivals and departures trigger a repair, because the contacts
    /// in a larger network change all the time.
    fn is_small_cluster(&self) -> bool {
        let storing = self.table.contacts().filter(|entry| entry.stores);
        self.config.policy().trusts_peers && storing.count() < holders::reach(self.config.k)
    }

    /// Records the result of the fetch phase and moves on to the census.
    pub(super) fn on_fetched(&mut self, task: &AntiEntropy<A>) {
        // In an open network, a fetch is complete without its slow peers. They may be the only earlier
        // holders, so a newcomer gives them a second attempt, which waits for them.
        let has_tried_all = task.has_compared_with_all() || self.catch_up.is_retrying();
        let is_complete = task.is_complete()
            && (has_tried_all || self.join.records != Records::Fetching || !task.has_completed());
        if is_complete && !self.table.is_empty() && !self.join.was_fetch_early {
            self.join.records = Records::Fetched;
        }

        self.end_catch_up(task);
        self.replication.has_fetched_all = is_complete;
        self.replication.has_made_progress = task.transferred() > 0;
        self.stats.records_pulled += task.transferred();
        self.stats.left_to_fetch = task.left_to_fetch();

        self.restore();
    }

    /// Starts the census phase of a repair, or ends the repair if no census is due.
    fn restore(&mut self) {
        let is_due = self
            .replication
            .poll_census(&self.config, &mut self.rng, self.now.monotonic);
        if is_due || self.is_leaving || self.config.policy().trusts_peers {
            let task = self.census(CensusGoal::Restore);
            self.start(None, task, None);
        } else {
            self.end_repair(None, true);
        }
    }

    pub(super) fn census(&mut self, goal: CensusGoal) -> Task<A> {
        let answering = self
            .storing_nodes()
            .iter()
            .filter(|node| self.is_answering(node.contact.id));
        let policy = CensusPolicy {
            goal,
            k: self.config.k,
            chunk_replicas: self.config.chunk_replicas,
            network: self.config.policy(),
            holder_id: self.holder_id().filter(|_| !self.is_leaving),
            optional_classes: self.config.optional_classes.clone(),
            is_leaving: self.is_leaving,
            is_stopping: self.is_leaving && self.client_mode,
            region_bits: self.region_of(self.local_id().to_key()).len(),
            storing_nodes: answering
                .chain(self.unreachable_nodes())
                .map(|node| node.contact.id)
                .collect(),
        };
        Task::Census(Census::new(policy, self.rng.next_u64()))
    }

    pub(super) fn on_census(&mut self, task: &Census<A>) {
        // Read the newer versions of the key-value pairs that the census found outdated. A node
        // that has dropped out of a pair's replica set gets no updates, so it would otherwise keep
        // the old value of a permanent pair forever.
        if self.config.policy().trusts_peers && self.replication.outdated.is_empty() {
            self.replication.outdated.extend(&task.outdated);
            self.refetch_outdated();
        }

        // Peers refuse records that this node signed while its clock was ahead. Sign those records
        // again with the current time, unless the clock may now be behind.
        if !self.clocks.may_be_behind(self.now, self.config.policy()) {
            for slots in task.postdated.chunks(MAX_RECORDS) {
                let slots = slots.to_vec();
                self.ask_store(Purpose::Redate, StoreOp::Redate { slots });
            }
        }

        let census = task.replicas();
        match task.goal() {
            CensusGoal::Restore => {
                self.stats.records_pushed += census.sent;
                self.end_catch_up_if_full(task.peers_with_space);
                self.end_repair(Some(census), task.is_complete());
            }
            CensusGoal::CountLeases if census.under_replicated > 0 => {
                self.replication.request_census();
                self.repair_after(Duration::ZERO);
            }
            CensusGoal::Count | CensusGoal::CountLeases => {}
        }
    }

    pub(super) fn store_redated(&mut self, reply: StoreReply) {
        if let StoreReply::Fetched { records, .. } = reply
            && !records.is_empty()
        {
            let entries = records.into_iter().map(StoreEntry::from).collect();
            self.put_others(Purpose::Redated, entries, Origin::Peer(Source::UNKNOWN));
        }
    }

    /// Lowers the versions that this node has written alone, as its clock has been set back since.
    pub(super) fn correct_lone_writes(&mut self) {
        let fallbacks = self.operations.versions.take_fallbacks();
        for fallbacks in fallbacks.chunks(MAX_RECORDS) {
            let entries = fallbacks.iter().cloned().map(StoreEntry::from).collect();
            self.put_others(Purpose::Redated, entries, Origin::Peer(Source::UNKNOWN));
        }
    }

    /// Schedules a repair with a census. The census finds this node's records that are dated in the
    /// future, and replicates the records whose dates have been corrected.
    pub(super) fn repair_dates(&mut self) {
        self.replication.request_census();
        self.repair_after(ARRIVAL_DELAY);
    }

    fn end_repair(&mut self, census: Option<ReplicaCensus>, has_counted_all: bool) {
        let is_complete = self.replication.has_fetched_all && has_counted_all;
        self.emit(Event::Repaired(Repaired {
            number: self.stats.repairs,
            is_complete,
            census,
        }));

        if is_complete {
            self.replication.continuation_delay = Duration::ZERO;
        }
        if self.replication.is_repair_requested {
            self.repair_after(Duration::ZERO);
        } else if !is_complete {
            let delay = self.next_retry_delay();
            self.repair_after(delay);
        }
    }

    pub(super) fn retry_delay(&self) -> Duration {
        self.config.repair_interval / RETRY_DIVISOR
    }

    /// Returns the delay before an incomplete repair is retried. A fetch that was interrupted while
    /// making progress resumes with exponential backoff. Any other repair waits for the full retry
    /// delay.
    fn next_retry_delay(&mut self) -> Duration {
        let longest = self.retry_delay();
        let replication = &mut self.replication;
        if replication.has_fetched_all || !replication.has_made_progress {
            return longest;
        }

        let delay = (2 * replication.continuation_delay).max(FIRST_CONTINUATION_DELAY);
        replication.continuation_delay = delay.min(longest);
        let elapsed = self.now.monotonic.since(replication.repair_started);
        replication.continuation_delay.saturating_sub(elapsed)
    }

    /// Sets whether this node is leaving the network. A change ends running repairs and incoming
    /// offers, because they would store more records here or count replicas based on the old state.
    pub(super) fn set_leaving(&mut self, is_leaving: bool) {
        if core::mem::replace(&mut self.is_leaving, is_leaving) == is_leaving {
            return;
        }

        self.catch_up.fall_behind();

        // Finishing the fetch phase can start a census, so loop until no repair query is left.
        while let Some(repair) = self.queries.find(Query::is_repair) {
            self.finish(repair);
        }

        let is_offer = |query: &Query<A>| matches!(query.task, Task::IncomingOffer(_));
        for offer in self.queries.handles(is_offer).collect::<Vec<_>>() {
            self.finish(offer);
        }

        if !is_leaving {
            // The node is staying after all. Fetch the records that it refused while leaving.
            self.repair_after(Duration::ZERO);
        }
    }

    /// The counters, with the progress of the running repair.
    pub(super) fn stats_with_running_repair(&self) -> Stats {
        let mut stats = self.stats;
        for query in self.queries.values() {
            match &query.task {
                Task::AntiEntropy(task) | Task::Copy(task) if query.id.is_none() => {
                    stats.records_pulled += task.transferred();
                    stats.left_to_fetch = task.left_to_fetch();
                }
                Task::Census(task) => stats.records_pushed += task.replicas().sent,
                _ => {}
            }
        }
        stats
    }
}
