//! Queries: from a command to its outcome.

use alloc::vec::Vec;

use super::dial_limits::Dial;
use super::lookups::{MAINTENANCE_PARALLELISM, WRITE_PARALLELISM};
use super::replication::{MAX_BULK_BYTES, OFFER_THRESHOLD, REPUBLISH_OFFER_THRESHOLD};
use super::serving::Publisher;
use super::{Kademlia, Pending};
use crate::lookup::Lookup;
use crate::query::{
    Bootstrap, FindNode, FindValueTask, Query, SingleRequest, StoreReason, StoreTask, Task, TransferTimes,
};
use crate::replication::Publish;
use crate::requests::{OFFER_TIMEOUT, RequestState};
use crate::slab::Handle;
use crate::task::QueryAction;
use crate::timers::Timer;
use crate::{
    Address, Command, Contact, Duration, Event, FindValue, Finished, Key, Kind, MAX_BULK, MAX_SEEDS, NodeId,
    Now, Outbox, Output, QUERY_TIMEOUT, QueryError, QueryId, QueryStats, Read, Record, Request, StoreOp,
    Want,
};

/// How often a query that moves many records checks for slow peers.
const STRAGGLER_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long a query waits before it retries contacts that may not be dialled yet.
const DIAL_RETRY_DELAY: Duration = Duration::from_millis(100);

impl<A: Address> Kademlia<A> {
    pub(super) fn on_command(&mut self, now: Now, id: QueryId, command: Command<A>, out: &mut Outbox<A>) {
        if self
            .queries
            .iter()
            .filter(|(_, query)| query.id.is_some() && !query.is_reported)
            .count()
            >= self.config.max_queries
        {
            return out.push(Output::Event(too_many(id, &command)));
        }
        let (task, lookup) = match command {
            Command::FindNode { target } => (
                Task::FindNode(FindNode::exact()),
                Some(self.lookup(now, target, (self.config.alpha, self.config.k), Vec::new())),
            ),
            Command::Locate { id } => {
                let ways = (self.config.alpha, self.config.k);
                let lookup = self.lookup(now, id.to_key(), ways, Vec::new());
                (
                    Task::FindNode(FindNode::with_peer_record(id.to_key())),
                    Some(lookup),
                )
            }
            Command::FindValue { key, kind, read } => {
                let want = if read == Read::Census {
                    Want::Digest
                } else {
                    Want::Record
                };
                // From the start, all readers would find the providers with the smallest ids.
                let anywhere = || NodeId::from_limbs([(); 4].map(|()| self.rng.next_u64()));
                let ask = FindValue {
                    key,
                    kind,
                    min_seq: 0,
                    after: (kind == Kind::Provider).then(anywhere),
                    want,
                };
                // A value that comes from several holders at once is waste, but one more finds a fast one; a census
                // asks all.
                let near = if read == Read::Census {
                    self.config.k
                } else {
                    self.config.alpha + 1
                };
                (
                    Task::FindValue(
                        FindValueTask::new(ask, read, self.region(key, self.config.k)).held_by(self.holder()),
                    ),
                    Some(self.lookup(now, key, (self.config.alpha, near), Vec::new())),
                )
            }
            Command::Store {
                record,
                expected,
                pin,
                enough,
            } => {
                let lookup = self.holders_lookup(now, &record, WRITE_PARALLELISM.min(self.config.alpha));
                (
                    self.store_task(record, expected, StoreReason::Publish { pin }, enough),
                    Some(lookup),
                )
            }
            Command::StoreMany { mut records, pin } => {
                records.truncate(MAX_BULK);
                let policy = self.policy(MAX_BULK_BYTES, OFFER_THRESHOLD);
                let first = records.first().map_or_else(Key::default, Record::key);
                let (region, lookup) = self.bulk_lookup(now, first);
                (
                    Task::Publish(Publish::given(region, records, pin, policy)),
                    Some(lookup),
                )
            }
            Command::Bootstrap { mut contacts } => {
                contacts.truncate(MAX_SEEDS);
                let lookup = self.own_lookup(now, self.config.alpha, contacts);
                (Task::Bootstrap(Bootstrap::default()), Some(lookup))
            }
            Command::Ping { contact } => {
                let task = SingleRequest::new(contact, Request::Ping);
                (Task::Single(task), None)
            }
            Command::HandOff => (Task::AntiEntropy(self.handoff()), None),
            Command::Ask { contact, target } => {
                let request = Request::FindNode {
                    target,
                    peer_record: false,
                };
                let is_own = contact.id == self.local_id();
                let task = SingleRequest::new(contact, request);
                (Task::Single(if is_own { task.never_sent() } else { task }), None)
            }
        };
        self.start(now, Some(id), task, lookup, out);
    }

    pub(super) fn on_cancel(&mut self, now: Now, id: QueryId, out: &mut Outbox<A>) {
        let found = self
            .queries
            .iter()
            .find(|(_, query)| query.id == Some(id) && !query.is_reported)
            .map(|(handle, _)| handle);
        if let Some(handle) = found
            && let Some(query) = self.end(now, handle, out)
        {
            self.after_end(now, &query, out);
        }
    }

    pub(super) fn on_query_timer(&mut self, now: Now, index: u32, out: &mut Outbox<A>) {
        let Some(handle) = self.queries.handle_at(index) else {
            return;
        };
        self.replace_slow(now, handle, out);
        let Some(query) = self.queries.get_mut(handle) else {
            return;
        };
        if matches!(query.task, Task::IncomingOffer(_)) && query.started + OFFER_TIMEOUT <= now.monotonic {
            return self.finish(now, handle, out);
        }
        if query.progress + QUERY_TIMEOUT <= now.monotonic {
            let requests = &mut self.requests;
            let mut is_sending = |request: &Handle| {
                let request = requests.get_mut(*request);
                request.is_some_and(|request| request.state == RequestState::Sending)
            };
            if !query.requests.iter().any(&mut is_sending) {
                query.stats.timed_out = true;
                return self.finish(now, handle, out);
            }
            // Requests that wait for the uplink have their own deadline.
            query.progress = now.monotonic;
        }
        self.set_query_timer(now, handle);
        if let Some(query) = self.queries.get_mut(handle)
            && let Some(lookup) = &mut query.lookup
        {
            lookup.resume();
        }
        self.advance(now, handle, out);
    }

    /// A query ends when no peer has taken or given records for [`QUERY_TIMEOUT`], whatever the
    /// amount of data and the speed of the link.
    fn set_query_timer(&mut self, now: Now, handle: Handle) {
        let Some(query) = self.queries.get_mut(handle) else {
            return;
        };
        let end = query.progress + QUERY_TIMEOUT;
        let next = match query.task {
            // The peer that sent the OFFER waits for no longer.
            Task::IncomingOffer(_) => query.started + OFFER_TIMEOUT,
            _ if query.is_bulk() => end.min(now.monotonic + STRAGGLER_CHECK_INTERVAL),
            _ => end,
        };
        self.timers.set(Timer::Query(handle.index), next);
    }

    /// Abandons requests to peers that take ten times as long as the others to take or give records. The next nearest
    /// replace them.
    fn replace_slow(&mut self, now: Now, handle: Handle, out: &mut Outbox<A>) {
        let Some(query) = self.queries.get_mut(handle) else {
            return;
        };
        if let Task::AntiEntropy(task) = &mut query.task {
            task.drop_idle(now.monotonic);
        }
        let requests = &mut self.requests;
        let is_slow = |request: &Handle| {
            let request = requests.get_mut(*request);
            request.is_some_and(|request| {
                request.kind.is_transfer() && query.is_straggler(request.created, now.monotonic)
            })
        };
        let slow: Vec<Handle> = query.requests.iter().copied().filter(is_slow).collect();
        for request in slow {
            self.abandon(now, request, out);
        }
    }

    /// Stores a record of this node at the k nearest nodes again.
    pub(super) fn replicate(&mut self, now: Now, record: Record, out: &mut Outbox<A>) {
        let lookup = self.holders_lookup(now, &record, MAINTENANCE_PARALLELISM);
        let task = self.store_task(record, None, StoreReason::Replicate, usize::MAX);
        self.stats.replications += 1;
        self.start(now, None, task, Some(lookup), out);
    }

    /// Refreshes a bucket by a lookup of a random key. A lookup of this node's id refreshes all nearer buckets at once,
    /// unless that would be the whole table: then a random key does so as well, and measures the size of the network.
    pub(super) fn refresh(&mut self, now: Now, bucket: u32, out: &mut Outbox<A>) {
        let lookup = match self.edge() {
            Some(edge) if edge > 0 && bucket >= edge => {
                self.stats.refreshes += 1;
                self.own_lookup(now, MAINTENANCE_PARALLELISM, Vec::new())
            }
            _ => self.bucket_lookup(now, bucket),
        };
        let task = Task::FindNode(FindNode::for_maintenance());
        self.start(now, None, task, Some(lookup), out);
    }

    fn store_task(&self, record: Record, expected: Option<u64>, role: StoreReason, enough: usize) -> Task<A> {
        let offer_threshold = match role {
            StoreReason::Replicate => REPUBLISH_OFFER_THRESHOLD,
            StoreReason::Publish { .. } | StoreReason::Repair => OFFER_THRESHOLD,
        };
        let policy = self.policy(usize::MAX, offer_threshold);
        let region = self.region(record.key(), record.replicas().of(self.config.k));
        Task::Store(StoreTask::new(record, expected, role, &policy, enough, region))
    }

    pub(super) fn start(
        &mut self,
        now: Now,
        id: Option<QueryId>,
        task: Task<A>,
        lookup: Option<Lookup<A>>,
        out: &mut Outbox<A>,
    ) {
        let (started, stats, requests) = (now.monotonic, QueryStats::default(), Vec::new());
        let handle = self.queries.insert(Query {
            id,
            is_reported: false,
            started,
            progress: started,
            transfer_times: TransferTimes::default(),
            stats,
            requests,
            lookup,
            task,
        });
        self.set_query_timer(now, handle);
        self.advance(now, handle, out);
    }

    /// Carries out the actions of a query until it waits or ends. A query has at most about 2 k requests in flight, and
    /// each turn sends one, starts a lookup, or stops, so the work of one call is bounded.
    pub(super) fn advance(&mut self, now: Now, handle: Handle, out: &mut Outbox<A>) {
        self.release(now, handle, out);
        loop {
            let Some(query) = self.queries.get_mut(handle) else {
                return;
            };
            match query.next() {
                QueryAction::Ask(contact, request) => self.ask_peer(now, handle, contact, request, out),
                QueryAction::Get(query) => {
                    self.ask_store(Pending::Query(handle), StoreOp::Get { query }, out);
                }
                QueryAction::PutOwn { entries, when } => {
                    let due = self.due_of_own(now, when, &entries);
                    self.put(Pending::Query(handle), entries, due, Publisher::This, out);
                }
                QueryAction::PutOthers { entries, from } => {
                    let due = self.due_of_others(now.unix);
                    self.put(
                        Pending::Query(handle),
                        entries,
                        due,
                        Publisher::Other(from.as_ref()),
                        out,
                    );
                }
                QueryAction::Store(op) => self.ask_store(Pending::Query(handle), op, out),
                QueryAction::AnnounceJoined => self.announce_joined(handle, out),
                QueryAction::NextBucket => {
                    if !self.next_bucket(now, handle, out) {
                        return self.finish(now, handle, out);
                    }
                }
                QueryAction::ProbeRegion { bucket } => self.probe_region(now, handle, bucket),
                QueryAction::FindRegion(key) => {
                    let (region, lookup) = self.bulk_lookup(now, key);
                    if let Some(query) = self.queries.get_mut(handle)
                        && let Task::Publish(task) = &mut query.task
                    {
                        task.begin(region);
                        query.lookup = Some(lookup);
                    }
                }
                QueryAction::Wait => return,
                QueryAction::Finish => return self.finish(now, handle, out),
            }
        }
    }

    /// Sends a request of a query, unless the contact may not be dialled.
    fn ask_peer(
        &mut self,
        now: Now,
        handle: Handle,
        contact: Contact<A>,
        request: Request,
        out: &mut Outbox<A>,
    ) {
        let Some(query) = self.queries.get_mut(handle) else {
            return;
        };
        // A peer that has answered this lookup has proven its address.
        let dial = match query.has_response_from(contact.id) {
            true => Dial::Now,
            false => {
                let namers = query.namers(contact.id);
                self.may_dial(now, &contact, namers)
            }
        };
        if dial == Dial::Now {
            let request = self.send(now, contact, request, Some(handle), out);
            if let Some(query) = self.queries.get_mut(handle) {
                query.requests.push(request);
                query.stats.requests += 1;
            }
            return;
        }
        let Some(query) = self.queries.get_mut(handle) else {
            return;
        };
        if dial == Dial::Later && query.defer(contact.id) {
            self.timers
                .set(Timer::Query(handle.index), now.monotonic + DIAL_RETRY_DELAY);
        } else {
            self.stats.dials_limited += 1;
            query.explain(QueryError::NotAsked);
            query.discard_address(contact.id);
        }
    }

    /// Notifies the application, once for each query, that the neighbourhood knows this node.
    fn announce_joined(&mut self, handle: Handle, out: &mut Outbox<A>) {
        if let Some(query) = self.queries.get_mut(handle)
            && let Task::Bootstrap(join) = &mut query.task
            && !core::mem::replace(&mut join.is_announced, true)
        {
            let contacts = self.table.len();
            out.push(Output::Event(Event::Joined { contacts }));
        }
    }

    /// Starts the lookup of the next bucket with room; false if there is none.
    fn next_bucket(&mut self, now: Now, handle: Handle, out: &mut Outbox<A>) -> bool {
        let Some(edge) = self.edge() else {
            return false;
        };
        self.announce_joined(handle, out);
        let Some(query) = self.queries.get_mut(handle) else {
            return false;
        };
        // The first lookup was that of this node's id. The others are samples of the network size.
        if matches!(query.task, Task::Bootstrap(Bootstrap { bucket: Some(_), .. }))
            && let Some(lookup) = query.lookup.take()
        {
            self.take_sample(now, &lookup);
        }
        let Some(query) = self.queries.get_mut(handle) else {
            return false;
        };
        let Task::Bootstrap(join) = &mut query.task else {
            return false;
        };
        let before = join.bucket.unwrap_or_default();
        let (contacts, capacity) = (self.table.bucket_len(before), self.table.bucket_capacity(before));
        let first = join.next_bucket(contacts, capacity, self.config.k);
        // The lookup of this node's id has filled the nearer buckets.
        let Some(bucket) = (first..edge).find(|&bucket| self.table.has_room(bucket)) else {
            return false;
        };
        join.begin(bucket, self.table.bucket_len(bucket));
        let lookup = self.bucket_lookup(now, bucket);
        if let Some(query) = self.queries.get_mut(handle) {
            query.lookup = Some(lookup);
        }
        true
    }

    pub(super) fn finish(&mut self, now: Now, handle: Handle, out: &mut Outbox<A>) {
        let Some(query) = self.end(now, handle, out) else {
            return;
        };
        self.after_end(now, &query, out);
        match (query.is_reported, query.event(self.table.len(), now.monotonic)) {
            (false, Some(event)) => out.push(Output::Event(event)),
            (true, Some(Event::Stored(finished))) if finished.result.is_ok() => {
                out.push(Output::Event(Event::Placed(finished)));
            }
            _ => {}
        }
    }

    /// Notifies the application that enough peers hold its record. The query continues in the background, unless too
    /// many do.
    fn release(&mut self, now: Now, handle: Handle, out: &mut Outbox<A>) {
        let contacts = self.table.len();
        let Some(query) = self.queries.get_mut(handle) else {
            return;
        };
        if query.is_reported || !query.has_quorum() {
            return;
        }
        let Some(event) = query.event(contacts, now.monotonic) else {
            return;
        };
        query.is_reported = true;
        out.push(Output::Event(event));
        if self.queries.len() > self.config.max_queries.saturating_mul(2) {
            self.finish(now, handle, out);
        }
    }

    /// Removes a query and ends its requests.
    fn end(&mut self, now: Now, handle: Handle, out: &mut Outbox<A>) -> Option<Query<A>> {
        let query = self.queries.remove(handle)?;
        self.timers.clear(Timer::Query(handle.index));
        for &request in &query.requests {
            self.release_request(now, request, out);
        }
        Some(query)
    }

    /// Starts what follows from the end of a query: repairs, and the next one of a series.
    fn after_end(&mut self, now: Now, query: &Query<A>, out: &mut Outbox<A>) {
        match &query.task {
            Task::FindValue(task) => {
                // Fast reads must not accumulate repairs at slow holders. The next read repairs them as well.
                let room = self.queries.len() < self.config.max_queries.saturating_mul(2);
                if let Some((record, stale)) = task.repair().filter(|_| room) {
                    self.start(now, None, Task::Store(StoreTask::at(record, stale)), None, out);
                }
                if query.id.is_none() {
                    self.maintenance.replicating = self.maintenance.replicating.saturating_sub(1);
                    self.adopt_newer_version(now, task, out);
                    self.scan_due(now, out);
                }
            }
            Task::Store(task) if task.reason() == StoreReason::Replicate => {
                self.maintenance.replicating = self.maintenance.replicating.saturating_sub(1);
                // Records that are still due wait for the next scan, or they would be sent again at once.
                self.maintenance.more_due &= task.is_stored_locally();
                self.scan_due(now, out);
            }
            Task::FindNode(_) if query.id.is_none() => {
                if let Some(lookup) = query.lookup.as_ref().filter(|_| !query.stats.timed_out) {
                    self.take_sample(now, lookup);
                }
                self.maintenance.refreshing = false;
                self.refresh_next(now, out);
            }
            Task::Publish(task) => {
                if let Some(republished) = task.republished() {
                    self.on_republished(now, republished, out);
                }
            }
            Task::AntiEntropy(task) => self.on_records_compared(task, query.id.is_none()),
            Task::IncomingOffer(task) => self.answer_offer(task, out),
            Task::FindNode(_) | Task::Store(_) | Task::Bootstrap(_) | Task::Single(_) => {}
        }
    }
}

/// The event of a command that is refused because too many queries are running.
fn too_many<A>(query: QueryId, command: &Command<A>) -> Event<A> {
    fn refused<T>(query: QueryId) -> Finished<T> {
        let (result, stats) = (Err(QueryError::TooMany), QueryStats::default());
        Finished { query, result, stats }
    }
    match command {
        Command::FindNode { .. } => Event::Closest(refused(query)),
        Command::Locate { .. } => Event::Located(refused(query)),
        Command::FindValue { .. } => Event::Found(refused(query)),
        Command::Store { .. } => Event::Stored(refused(query)),
        Command::StoreMany { .. } => Event::StoredMany(refused(query)),
        Command::Bootstrap { .. } => Event::Bootstrapped(refused(query)),
        Command::Ping { .. } => Event::Pong(refused(query)),
        Command::Ask { .. } => Event::Contacts(refused(query)),
        Command::HandOff => Event::HandedOff(refused(query)),
    }
}

#[cfg(test)]
mod tests {
    use alloc::sync::Arc;
    use core::net::SocketAddr;

    use super::*;
    use crate::{Config, Contact};

    #[test]
    fn a_ping_that_was_not_sent_says_so() {
        let now = Now::default();
        let mut machine = Kademlia::new(NodeId::default(), Arc::new(Config::default()), 1, now);
        let mut out = Outbox::new();
        let (mut sent, mut not_asked) = (0, 0);
        // All have the address of one host.
        for n in 1..=10 {
            let address = SocketAddr::from(([198, 18, 0, 1], 4000 + n));
            let contact = Contact::new(NodeId::from_limbs([u64::from(n), 0, 0, 0]), address);
            machine.query(now, Command::Ping { contact }, &mut out);
            while let Some(output) = out.pop() {
                match output {
                    Output::Request { .. } => sent += 1,
                    Output::Event(Event::Pong(finished)) => {
                        assert_eq!(finished.result, Err(QueryError::NotAsked));
                        not_asked += 1;
                    }
                    Output::Deadline(_) => {}
                    other => panic!("{other:?}"),
                }
            }
        }
        assert!(sent > 0 && not_asked > 0, "{sent} {not_asked}");
        assert_eq!(sent + not_asked, 10);
    }
}
