//! When a repair runs. It fetches the records that this node should hold
//! (`replication/anti_entropy.rs`), and then sends the replicas that other nodes lack
//! (`replication/census.rs`).
//!
//! A repair starts when the node has joined and filled its buckets, once in each repair interval,
//! and on request. In a small cluster it also starts when a node arrives or
//! departs. A repair that was interrupted continues, after pauses that grow.

use alloc::vec::Vec;

use super::Kademlia;
use super::store::Purpose;
use super::voters::Records;
use crate::driver::output::Origin;
use crate::limits::source::Source;
use crate::protocol::message::{MAX_RECORDS, StoreEntry};
use crate::query::outcome::{Repaired, ReplicaCensus};
use crate::query::{Query, Task};
use crate::replication::{AntiEntropy, Census, CensusGoal, CensusPolicy, Planner, holders};
use crate::{Address, Duration, Event, NetworkKind, Stats, StoreOp, StoreReply};

/// In an open network, each half of a repair ends after this time, and a fetch continues with other
/// peers. Peers that send one useless record every few seconds could otherwise keep this node from
/// the others.
pub(super) const REPAIR_TIMEOUT: Duration = Duration::from_secs(600);

/// The delay of a repair after a node has arrived, so that nodes which start together cause one
/// repair.
const ARRIVAL_DELAY: Duration = Duration::from_secs(1);

/// After a node has departed, its replicas are replaced within this part of the repair interval, 5
/// min by default. A restart takes less, and moves no records.
const DEPARTURE_DIVISOR: u32 = 12;

/// A repair that failed without progress is repeated after this part of the repair interval, 1 min
/// by default.
const RETRY_DIVISOR: u32 = 60;

/// The time from the start of an interrupted repair to its continuation. It doubles with each
/// interruption, so that peers which send one record and fail cannot keep this node busy.
const FIRST_CONTINUATION_DELAY: Duration = Duration::from_secs(1);

/// The delay of a repair after a peer was excluded, in which other nodes can exclude it too.
const EXCLUSION_DELAY: Duration = Duration::from_secs(10);

impl<A: Address> Kademlia<A> {
    /// Starts a repair, now or after the running one. A node that is joining waits: until its
    /// buckets are filled, it would fetch the records of the nodes that it does not know yet.
    pub(super) fn repair(&mut self) {
        self.replication.is_repair_requested =
            self.is_joining() || self.queries.values().any(Query::is_repair);
        if self.replication.is_repair_requested {
            return;
        }
        self.stats.repairs += 1;
        self.replication.repair_started = self.now.monotonic;
        self.replication.has_made_progress = false;
        self.check_storing_nodes();
        if self.holder_id().is_none() {
            self.replication.has_fetched_all = true;
            self.stats.left_to_fetch = 0;
            return self.restore();
        }
        let mut planner = Planner {
            table: &self.table,
            scratch: &mut self.scratch,
            rng: &mut self.rng,
            k: self.config.k,
            chunk_replicas: self.config.chunk_replicas,
            kind: self.config.network_kind,
            optional_classes: &self.config.optional_classes,
        };
        let task = planner.repair(!self.replication.has_repaired);
        self.start(None, Task::AntiEntropy(task), None);
    }

    /// Starts a repair that the application waits for: buckets that are left are filled at full
    /// speed.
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

    fn is_joining(&self) -> bool {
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

    /// These repairs are as far apart as retries, as a peer can have itself excluded again and again
    /// by changing its metadata.
    pub(super) fn repair_after_exclusion(&mut self) {
        let now = self.now.monotonic;
        let earliest = now.after(EXCLUSION_DELAY);
        let pause = self.config.repair_interval / RETRY_DIVISOR;
        let at = match self.replication.exclusion_repair_at {
            Some(scheduled) if scheduled > now => scheduled,
            Some(previous) => earliest.max(previous.after(pause)),
            None => earliest,
        };
        self.replication.exclusion_repair_at = Some(at);
        self.replication.request_census();
        self.repair_after(at.since(now));
    }

    /// Whether any contact may hold records of this node. In a larger network, contacts change all
    /// the time.
    fn is_small_cluster(&self) -> bool {
        let storing = self.table.contacts().filter(|entry| entry.stores);
        self.config.network_kind.is_trusted() && storing.count() < holders::reach(self.config.k)
    }

    /// The first half of a repair has ended.
    pub(super) fn on_fetched(&mut self, task: &AntiEntropy<A>) {
        if task.is_complete() && !self.table.is_empty() {
            self.join.records = Records::Fetched;
        }
        self.replication.has_repaired |= task.is_useful();
        self.replication.has_fetched_all = task.is_complete();
        self.replication.has_made_progress = task.transferred() > 0;
        self.stats.records_pulled += task.transferred();
        self.stats.left_to_fetch = task.left_to_fetch();
        self.restore();
    }

    /// Starts the second half of a repair, if it is due.
    fn restore(&mut self) {
        let is_due = self
            .replication
            .poll_census(&self.config, &mut self.rng, self.now.monotonic);
        if is_due || self.is_leaving || self.config.network_kind.is_trusted() {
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
            kind: self.config.network_kind,
            holder_id: self.holder_id(),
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
        // A former holder of a permanent pair gets no updates, and would keep the old value for good.
        if self.config.network_kind == NetworkKind::Cluster && self.replication.outdated.is_empty()
        {
            self.replication.outdated.extend(&task.outdated);
            self.refetch_outdated();
        }

        if !self
            .clocks
            .may_be_behind(self.now, self.config.network_kind)
        {
            for slots in task.postdated.chunks(MAX_RECORDS) {
                let slots = slots.to_vec();
                self.ask_store(Purpose::Redate, StoreOp::Redate { slots });
            }
        }

        let census = task.replicas();
        match task.goal() {
            CensusGoal::Restore => {
                self.stats.records_pushed += census.sent;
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

    /// Starts a repair with a census, which finds postdated records and spreads redated records.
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

    /// The pause after an incomplete repair.
    fn next_retry_delay(&mut self) -> Duration {
        let longest = self.config.repair_interval / RETRY_DIVISOR;
        let replication = &mut self.replication;
        if replication.has_fetched_all || !replication.has_made_progress {
            return longest;
        }
        let delay = (2 * replication.continuation_delay).max(FIRST_CONTINUATION_DELAY);
        replication.continuation_delay = delay.min(longest);
        let elapsed = self.now.monotonic.since(replication.repair_started);
        replication.continuation_delay.saturating_sub(elapsed)
    }

    /// Ends the queries that would store further records here, or that count this node as it was
    /// before.
    pub(super) fn set_leaving(&mut self, is_leaving: bool) {
        if core::mem::replace(&mut self.is_leaving, is_leaving) == is_leaving {
            return;
        }
        // The end of a fetch starts a census, so the repair is searched for again.
        while let Some(repair) = self.queries.find(Query::is_repair) {
            self.finish(repair);
        }
        let is_offer = |query: &Query<A>| matches!(query.task, Task::IncomingOffer(_));
        for offer in self.queries.handles(is_offer).collect::<Vec<_>>() {
            self.finish(offer);
        }
        if !is_leaving {
            // It fetches the records that it has refused meanwhile.
            self.repair_after(Duration::ZERO);
        }
    }

    /// The counters, with the progress of the running repair.
    pub(super) fn stats_with_running_repair(&self) -> Stats {
        let mut stats = self.stats;
        for query in self.queries.values() {
            match &query.task {
                Task::AntiEntropy(task) if query.is_repair() => {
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
