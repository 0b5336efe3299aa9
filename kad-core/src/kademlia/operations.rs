//! Runs the put and get state machines (`operation.rs`): queues them until they may begin, performs
//! their actions, and reports their results.
//!
//! A query started by an operation uses the operation's id, which is how its result is routed back.
//! Results are queued until the current input has been handled, so an operation never advances
//! while a query is being updated.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;

use super::Kademlia;
use super::batches::Batch;
use super::store::Purpose;
use super::timers::Timer;
use super::voters::Records;
use crate::config::QUERY_TIMEOUT;
use crate::interface::outcome::{Finished, Found, QueryStats, Written};
use crate::limits::write_limits::{WRITER_BURST, WriteLimits};
use crate::operation::{
    Action, Context, Draft, Get, Put, PutError, PutErrorKind, PutOptions, Reply, Search, Step,
    VersionCache, Writer,
};
use crate::query::QuorumCommand;
use crate::record::Slot;
use crate::{Address, Config, Duration, Event, Instant, Kind, QueryError, QueryId, Read};

/// The running operations, and the state that they share. [`Config::max_queries`] limits their
/// number, with a batch counting as one.
#[derive(Debug)]
pub(super) struct Operations<A> {
    pub(super) running: BTreeMap<QueryId, Box<Operation<A>>>,
    pub(super) batches: BTreeMap<QueryId, Batch<A>>,
    /// The queue of puts for each slot, in submission order. Only the first put in a queue may run.
    pub(super) turns: BTreeMap<Slot, VecDeque<QueryId>>,
    /// Replies waiting to be delivered, at most one per operation.
    pub(super) replies: VecDeque<(QueryId, Reply<A>)>,
    pub(super) versions: VersionCache,
    /// The rates of this node's own writes.
    pub(super) limits: WriteLimits,
}

#[derive(Debug)]
pub(super) struct Operation<A> {
    pub(super) machine: Machine<A>,
    pub(super) phase: Phase,
    /// The batch that this put belongs to, if any.
    pub(super) batch: Option<QueryId>,
    started: Instant,
    /// The cost of its queries so far.
    stats: QueryStats,
}

#[derive(Debug)]
pub(super) enum Machine<A> {
    Get(Box<Get<A>>),
    Put(Box<Put<A>>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// Reading an immutable value while the node is still joining, which is safe because any one
    /// replica is enough. If the read finds nothing, it is repeated after the join.
    Early,
    /// Waiting for the node to join, or for earlier puts to the same slot.
    Waiting,
    /// The first put of its slot, which waits for the rate of its record (`write_rate.rs`).
    AwaitingRate,
    /// Waiting for the result of a later put, which is sent in its place.
    Merged,
    Running,
    /// Started, but waiting for a contact to report its clock.
    AwaitingClock,
}

impl<A: Address> Operation<A> {
    fn exclusive_slot(&self) -> Option<Slot> {
        match &self.machine {
            Machine::Get(_) => None,
            Machine::Put(put) => put.exclusive_slot(),
        }
    }
}

impl<A: Address> Operations<A> {
    pub(super) fn new(config: &Config) -> Self {
        Self {
            running: BTreeMap::new(),
            batches: BTreeMap::new(),
            turns: BTreeMap::new(),
            replies: VecDeque::new(),
            versions: VersionCache::default(),
            limits: WriteLimits::new(WRITER_BURST, config.tuning.rewrite_interval),
        }
    }

    /// The number of commands that have not ended.
    pub(super) fn commands(&self) -> usize {
        let single = self
            .running
            .values()
            .filter(|operation| operation.batch.is_none());
        single.count() + self.batches.len()
    }

    pub(super) fn contains(&self, id: QueryId) -> bool {
        self.running.contains_key(&id) || self.batches.contains_key(&id)
    }

    /// The batch that a put belongs to.
    #[cfg(feature = "tracing")]
    pub(super) fn batch_of(&self, put: QueryId) -> Option<QueryId> {
        self.running.get(&put)?.batch
    }

    /// Continues the operations that wait for the clock of a contact.
    pub(super) fn on_clock_read(&mut self) {
        for (&id, operation) in &mut self.running {
            if operation.phase == Phase::AwaitingClock {
                operation.phase = Phase::Running;
                self.replies.push_back((id, Reply::Ready));
            }
        }
    }

    /// Whether an operation waits for an earlier put of its slot.
    pub(super) fn is_behind_another(&self, id: QueryId) -> bool {
        let slot = self
            .running
            .get(&id)
            .and_then(|operation| operation.exclusive_slot());
        let turns = slot.and_then(|slot| self.turns.get(&slot));
        turns.is_some_and(|turns| turns.front() != Some(&id))
    }
}

impl<A: Address> Kademlia<A> {
    /// Whether a put to this slot is queued or running. Puts of immutable values without a lease do
    /// not count.
    #[must_use]
    pub fn is_writing(&self, slot: &Slot) -> bool {
        self.operations.turns.contains_key(slot)
    }

    pub(super) fn start_get(&mut self, id: QueryId, search: Search, allow_stale: bool) {
        let ends_at_first = matches!(search.read, Read::First | Read::Large);
        let machine = Machine::Get(Box::new(Get::new(search, allow_stale)));
        if search.kind == Kind::Immutable && ends_at_first && !self.poll_joined() {
            self.add_operation(id, machine, Phase::Early, None);
            self.operations.replies.push_back((id, Reply::Ready));
        } else {
            self.add_operation(id, machine, Phase::Waiting, None);
        }
    }

    pub(super) fn start_put(
        &mut self,
        id: QueryId,
        draft: Draft,
        options: PutOptions,
        writer: Writer,
        batch: Option<QueryId>,
    ) {
        let is_trusted = self.config.policy().trusts_peers;
        let put = Put::new(draft, options, writer, is_trusted, self.now).and_then(|put| {
            if self.has_too_many_waiting(&put) {
                return Err(PutErrorKind::RateLimited);
            }
            Ok(put)
        });
        match put {
            Ok(put) => self.add_operation(id, Machine::Put(Box::new(put)), Phase::Waiting, batch),
            Err(kind) => {
                let finished = Finished {
                    query: id,
                    result: Err(PutError {
                        kind,
                        may_spread: false,
                    }),
                    stats: QueryStats::default(),
                };
                self.report_put(finished, batch);
            }
        }
    }

    fn add_operation(
        &mut self,
        id: QueryId,
        machine: Machine<A>,
        phase: Phase,
        batch: Option<QueryId>,
    ) {
        let operation = Operation {
            machine,
            phase,
            batch,
            started: self.now.monotonic,
            stats: QueryStats::default(),
        };

        if let Some(slot) = operation.exclusive_slot() {
            self.operations.turns.entry(slot).or_default().push_back(id);
        }
        self.operations.running.insert(id, Box::new(operation));
        self.try_begin(id);
    }

    /// Begins a waiting operation if the node has joined and no earlier put is using the same slot.
    fn try_begin(&mut self, id: QueryId) {
        let has_joined = self.poll_joined() && self.check_network_kind().is_ok();
        let patience = self
            .check_network_kind()
            .map_or(Duration::ZERO, |()| QUERY_TIMEOUT);
        let is_behind_another = self.operations.is_behind_another(id);
        let operation = self.operations.running.get(&id);
        let Some(operation) = operation.filter(|operation| operation.phase == Phase::Waiting)
        else {
            return;
        };

        if !has_joined {
            self.join.has_waiting_operations = true;
            let earliest = self.now.monotonic.after(Duration::ZERO);
            let deadline = (operation.started + patience).max(earliest);
            return self.timers.set(Timer::Operation(id), deadline);
        }

        // Waiting behind other puts needs no timeout, because those puts have their own deadlines.
        self.timers.clear(Timer::Operation(id));
        if !is_behind_another {
            self.begin_within_rate(id);
        }
    }

    /// Begins the operations that have waited for the join.
    pub(super) fn begin_waiting_operations(&mut self) {
        self.join.has_waiting_operations = false;
        let ids: Vec<QueryId> = self.operations.running.keys().copied().collect();
        for id in ids {
            self.try_begin(id);
        }
    }

    /// Resumes an operation after a pause, or fails it if it has timed out waiting for the join.
    pub(super) fn on_operation_timer(&mut self, id: QueryId) {
        let Some(operation) = self.operations.running.get(&id) else {
            return;
        };

        let error = self.check_network_kind().err();
        let error = error.unwrap_or(QueryError::StillJoining);
        match (operation.phase, &operation.machine) {
            (Phase::Waiting, Machine::Get(_)) => self.end_get(id, Err(error)),
            (Phase::Waiting, Machine::Put(_)) => self.end_put(id, Err(error.into())),
            (Phase::AwaitingRate, _) => self.on_rate_available(id),
            _ => self.operations.replies.push_back((id, Reply::Ready)),
        }
    }

    /// Passes the result of a query to its operation, or else to the application.
    pub(super) fn report(&mut self, event: Event<A>) {
        match event {
            Event::Found(ended)
                if let Some(cluster) = &mut self.cluster
                    && cluster.is_reading(ended.query) =>
            {
                cluster.on_read_ended(ended);
            }
            Event::Found(ended) => self.reply(ended.query, Reply::Found(ended.result), ended.stats),
            Event::Stored(ended) if self.operations.contains(ended.query) => {
                self.reply(ended.query, Reply::Sent(ended.result), ended.stats);
            }
            Event::StoredMany(ended) if self.operations.contains(ended.query) => {
                self.on_batch_sent(ended);
            }
            event => self.emit(event),
        }
    }

    fn reply(&mut self, id: QueryId, reply: Reply<A>, stats: QueryStats) {
        let Some(operation) = self.operations.running.get_mut(&id) else {
            return;
        };

        operation.stats.add(stats);
        self.operations.replies.push_back((id, reply));
        if let Some(batch) = operation
            .batch
            .and_then(|id| self.operations.batches.get_mut(&id))
        {
            batch.on_query_ended();
        }
    }

    /// Advances operations until all of them wait.
    pub(super) fn run_operations(&mut self) {
        loop {
            while let Some((id, reply)) = self.operations.replies.pop_front() {
                self.advance_operation(id, reply);
            }
            if !self.advance_a_batch() {
                return;
            }
        }
    }

    fn advance_operation(&mut self, id: QueryId, reply: Reply<A>) {
        let lacks_peers = self.lacks_peers();
        let Some(operation) = self.operations.running.get_mut(&id) else {
            return;
        };

        let batch = operation.batch;
        let mut cx = Context {
            now: self.now,
            config: &self.config,
            clocks: &self.clocks,
            contacts: self.table.len(),
            versions: &mut self.operations.versions,
            lacks_peers,
            is_joining: self.join.records == Records::Fetching,
            restore: None,
        };

        let action = match &mut operation.machine {
            // A put ignores `cx.restore`, because it is about to replace the version that it has
            // read.
            Machine::Put(put) => match put.advance(reply, &mut cx) {
                Step::Do(action) => action,
                Step::Done(result) => return self.end_put(id, result),
            },
            Machine::Get(get) => {
                let step = get.advance_for_application(reply, &mut cx);
                if let Some(record) = cx.restore {
                    self.restore_version(record);
                }
                match step {
                    Step::Do(action) => action,
                    Step::Done(result) => return self.end_get(id, result),
                }
            }
        };

        // A batch schedules the queries of its puts, so that it can combine and limit them.
        match (
            action,
            batch.and_then(|id| self.operations.batches.get_mut(&id)),
        ) {
            (query @ (Action::Find(_) | Action::Send(_)), Some(batch)) => batch.queue(id, query),
            (action, _) => self.perform(id, action),
        }
    }

    pub(super) fn perform(&mut self, id: QueryId, action: Action) {
        match action {
            Action::Find(search) => self.start_quorum_query(id, QuorumCommand::Read(search)),
            Action::Send(write) => self.start_quorum_query(id, QuorumCommand::Write(write)),
            Action::Store(op) => self.ask_store(Purpose::Operation(id), op),
            Action::ReadClocks => {
                if let Some(operation) = self.operations.running.get_mut(&id) {
                    operation.phase = Phase::AwaitingClock;
                }
                self.read_clocks();
            }
            Action::Sleep(pause) => self
                .timers
                .set(Timer::Operation(id), self.now.monotonic + pause),
        }
    }

    fn end_get(&mut self, id: QueryId, result: Result<Found<A>, QueryError>) {
        // A read that found nothing during the join may have missed the holders, so it runs again.
        let has_value = result.as_ref().is_ok_and(|found| !found.records.is_empty());
        if let Some(operation) = self.operations.running.get_mut(&id)
            && operation.phase == Phase::Early
            && !has_value
        {
            operation.phase = Phase::Waiting;
            return self.try_begin(id);
        }

        if let Some(operation) = self.remove_operation(id) {
            let stats = operation.stats;
            self.emit(Event::Found(Finished {
                query: id,
                result,
                stats,
            }));
        }
    }

    pub(super) fn end_put(&mut self, id: QueryId, result: Result<Written<A>, PutError>) {
        self.end_merged_puts(id, &result);
        if let Some(operation) = self.remove_operation(id) {
            let stats = operation.stats;
            self.report_put(
                Finished {
                    query: id,
                    result,
                    stats,
                },
                operation.batch,
            );
        }
    }

    fn report_put(&mut self, finished: Finished<Written<A>, PutError>, batch: Option<QueryId>) {
        match batch.and_then(|id| self.operations.batches.get_mut(&id)) {
            Some(batch) => batch.on_put_ended(finished),
            None => self.emit(Event::Written(finished)),
        }
    }

    /// Ends an operation or a batch without an event. A cancelled put keeps the lease that it has
    /// taken.
    pub(super) fn cancel_operation(&mut self, id: QueryId) {
        let operation = self.operations.running.get(&id);
        if operation.is_some_and(|operation| operation.batch.is_some()) {
            // A put within a batch has an internal id, so the driver cannot cancel it individually.
            return;
        }

        #[cfg(feature = "tracing")]
        self.log_cancel(id);
        let batch = self.operations.batches.remove(&id);
        for id in batch.iter().flat_map(Batch::puts).chain([id]) {
            self.remove_operation(id);
            self.cancel_query(id);
        }
    }

    /// Removes an operation, and lets the next put of its slot begin.
    fn remove_operation(&mut self, id: QueryId) -> Option<Box<Operation<A>>> {
        let mut operation = self.operations.running.remove(&id)?;
        operation.stats.elapsed = self.now.monotonic.since(operation.started);
        self.timers.clear(Timer::Operation(id));

        if let Some(slot) = operation.exclusive_slot()
            && let Some(mut turns) = self.operations.turns.remove(&slot)
        {
            // The puts that were merged into this put have to be sent after all.
            if turns.front() == Some(&id) {
                for other in &turns {
                    if let Some(other) = self.operations.running.get_mut(other) {
                        other.phase = Phase::Waiting;
                    }
                }
            }

            turns.retain(|&other| other != id);
            if let Some(&next) = turns.front() {
                self.operations.turns.insert(slot, turns);
                self.try_begin(next);
            }
        }
        Some(operation)
    }
}
