//! Queries, from a command to its event.
//!
//! A query ends in [`Kademlia::finish`] when its task returns [`QueryAction::Finish`], usually
//! because its lookup is done (`lookup.rs`), or after [`QUERY_TIMEOUT`]. Responses restart that
//! timeout only for transfers. The application can also cancel a query.

use alloc::vec::Vec;

use super::Kademlia;
use super::dial_limits::Dial;
use super::repair::REPAIR_TIMEOUT;
use super::store::Purpose;
use super::timers::Timer;
use crate::config::{MAX_SEEDS, QUERY_TIMEOUT};
use crate::id::prefix::Prefix;
use crate::interface::input::MAX_BULK;
use crate::interface::outcome::{Finished, QueryStats};
use crate::interface::output::Origin;
use crate::lookup::{Lookup, Seed, SybilDefence};
use crate::operation::Search;
use crate::protocol::call::Call;
use crate::protocol::message::{FindValue, Request, Want};
use crate::query::requests::{OFFER_TIMEOUT, RequestEnd, RequestState};
use crate::query::{
    Bootstrap, CallTask, FindNode, FindValueTask, Query, QuorumCommand, ReadPolicy, SingleRequest,
    Task,
};
use crate::quorum::WriteGoal;
use crate::replication::replicas::Payload;
use crate::replication::{
    AntiEntropy, CensusGoal, MAX_BULK_BYTES, OFFER_THRESHOLD, Publish, StoreReason, StoreTask,
    Write, WriteOptions,
};
use crate::routing::maintenance::first_sparse_bucket;
use crate::slab::Handle;
use crate::task::{QueryAction, record_query};
use crate::{
    Address, Command, Contact, Duration, Event, Key, Kind, QueryError, QueryId, Read, StoreOp,
    Subkey,
};

/// How long a query waits before it retries contacts that may not be dialled yet.
const DIAL_RETRY_DELAY: Duration = Duration::from_millis(100);

/// A large value is requested from the faster of the two closest nodes. These are holders whatever
/// the number of replicas, and differ from key to key, so all holders of a series of chunks but the
/// slowest share the work.
const LARGE_READ_CHOICES: usize = 2;

/// The most bulk writes that go on in the background, each with its records in memory. Further bulk
/// writes wait for their slowest holders, which is backpressure for the application.
const MAX_BACKGROUND_BULK_WRITES: usize = 128;

impl<A: Address> Kademlia<A> {
    /// The number of commands whose events the application waits for.
    pub(crate) fn running_commands(&self) -> usize {
        let awaited = self.queries.values().filter(|query| query.is_awaited());
        let ids = awaited.filter_map(|query| query.id);
        ids.filter(|&id| !self.operations.contains(id)).count() + self.operations.commands()
    }

    /// Starts the query or operation for a command from the application.
    pub(super) fn on_command(&mut self, id: QueryId, command: Command<A>) {
        if self.running_commands() >= self.config.max_queries {
            return self.emit(too_many(id, &command));
        }
        #[cfg(feature = "tracing")]
        self.log_command(id, &command);

        let k = self.config.k;
        let alpha = self.config.alpha;
        // Most commands map to a task and an optional lookup, which are started at the end. Reads
        // and writes have their own entry points and return early.
        let (task, lookup) = match command {
            Command::FindNode { target } => {
                let lookup = self.node_lookup(target, alpha);
                (Task::FindNode(FindNode::exact()), Some(lookup))
            }
            Command::FindHolders { key } => {
                let lookup = self.lookup(key, k, alpha);
                (Task::FindNode(FindNode::exact()), Some(lookup))
            }
            Command::Trace { target } => {
                let lookup = self.node_lookup(target, alpha);
                let task = FindNode::traced(&lookup, self.now.monotonic);
                (Task::FindNode(task), Some(lookup))
            }
            Command::Locate { id } => {
                let task = FindNode::with_peer_record(id.to_key());
                (
                    Task::FindNode(task),
                    Some(self.lookup_of_any_node(
                        id.to_key(),
                        self.lookup_config(k, alpha),
                        Vec::new(),
                    )),
                )
            }
            Command::Query {
                key,
                protocol,
                payload,
            } => {
                let call = Call {
                    protocol,
                    key: Some(key),
                    payload,
                };
                (
                    Task::Call(CallTask::new(call)),
                    Some(self.lookup(key, k, alpha)),
                )
            }

            Command::Get {
                key,
                kind,
                read,
                quorum,
                allow_stale,
            } => {
                let search = Search {
                    key,
                    kind,
                    read,
                    quorum,
                };
                return self.start_get(id, search, allow_stale);
            }
            Command::Put {
                draft,
                options,
                writer,
            } => return self.start_put(id, draft, options, writer, None),
            Command::PutMany {
                drafts,
                options,
                writer,
            } => return self.start_batch(id, drafts, options, &writer),
            Command::Store {
                record,
                expected,
                republish,
                wait,
            } => {
                return self.start_quorum_query(
                    id,
                    QuorumCommand::Write(Write {
                        record,
                        expected,
                        options: WriteOptions {
                            republish,
                            goal: WriteGoal::new(wait),
                            quorum: wait.replicas(),
                        },
                        client: None,
                        keep: None,
                        hidden: None,
                    }),
                );
            }
            Command::StoreMany { records, republish } => {
                let payloads = records.into_iter().map(Payload::Record);
                return self.start_bulk_write(id, payloads, WriteOptions::to_all(republish));
            }
            Command::ExtendTtl {
                keys,
                replicas,
                expiry,
                quorum,
            } => {
                let extension = |key| Payload::Extension {
                    key,
                    replicas,
                    expiry,
                };
                return self.start_bulk_write(
                    id,
                    keys.into_iter().map(extension),
                    WriteOptions {
                        quorum,
                        ..WriteOptions::to_all(false)
                    },
                );
            }

            // Joining, requests to a single peer, and maintenance.
            Command::Bootstrap { mut contacts } => {
                contacts.truncate(MAX_SEEDS);
                self.on_bootstrap_started(&contacts);
                let lookup = self.bootstrap_lookup(contacts);
                (Task::Bootstrap(Bootstrap::default()), Some(lookup))
            }
            Command::Ping { contact } => (Task::Single(SingleRequest::ping(contact)), None),
            Command::QueryPeer { contact, target } => {
                let peer_record = false;
                (
                    self.single(
                        contact,
                        Request::FindNode {
                            target,
                            peer_record,
                        },
                    ),
                    None,
                )
            }
            Command::QuerySpace { contact } => (self.single(contact, Request::Space), None),
            Command::Forget { contact, id } => (self.single(contact, Request::Forget { id }), None),
            Command::CountReplicas { leased_only: true } => {
                (self.census(CensusGoal::CountLeases), None)
            }
            Command::CountReplicas { leased_only: false } => (self.census(CensusGoal::Count), None),
            Command::Synchronize { contact } => (
                Task::AntiEntropy(AntiEntropy::of_shared_set(
                    self.config.policy(),
                    self.local_id(),
                    contact,
                )),
                None,
            ),
        };

        self.start(Some(id), task, lookup);
    }

    pub(super) fn single(&self, contact: Contact<A>, request: Request) -> Task<A> {
        Task::Single(SingleRequest::new(self.local_id(), contact, request))
    }

    pub(super) fn plan_write(&mut self, write: Write) -> (Task<A>, Lookup<A>) {
        let key = write.record.key();
        let kind = write.record.kind();
        let replicas = self.config.replicas(write.record.replicas());
        let mut policy = self.placement_policy(usize::MAX, OFFER_THRESHOLD);

        let lookup = match self.named_holders(key, kind, false) {
            Some(voters) if kind == Kind::Immutable => {
                self.lookup_among(key, self.write_config(replicas), voters, true)
            }
            Some(holders) => {
                policy.holder_id.take_if(|id| !holders.contains(id));
                self.lookup_of_all(key, holders, true)
            }
            None => {
                let mut lookup = self.write_lookup(key, replicas);
                if replicas == self.config.k {
                    self.start_at_known_holders(&mut lookup);
                }
                lookup
            }
        };

        let voters = self.voters(&lookup, false);
        let task = StoreTask::for_application(write, voters, &policy);
        (Task::Store(task), lookup)
    }

    pub(super) fn start_bulk_write(
        &mut self,
        id: QueryId,
        payloads: impl Iterator<Item = Payload>,
        write: WriteOptions,
    ) {
        let payloads = payloads.take(MAX_BULK).collect();
        self.start_quorum_query(id, QuorumCommand::BulkWrite(payloads, write));
    }

    pub(super) fn plan_bulk_write(
        &mut self,
        payloads: Vec<Payload>,
        write: WriteOptions,
    ) -> (Task<A>, Lookup<A>) {
        let policy = self.placement_policy(MAX_BULK_BYTES, OFFER_THRESHOLD);
        let first = payloads.first().map_or_else(Key::default, Payload::key);
        let (region, lookup) = match &self.cluster {
            Some(cluster) => {
                let slots = payloads.iter().map(Payload::slot);
                let holders = cluster.electorate(false).holders_of_all(slots);
                (Prefix::ALL, self.lookup_of_all(first, holders, true))
            }
            None => self.bulk_lookup(first),
        };

        let mut task = Publish::for_application(region, payloads.into_iter(), write, policy);
        task.set_voters(self.voters(&lookup, false));
        (Task::Publish(task), lookup)
    }

    pub(super) fn plan_read(&mut self, id: QueryId, search: Search) -> (Task<A>, Lookup<A>) {
        let Search {
            key,
            kind,
            read,
            quorum,
        } = search;
        let mut request = record_query(key, kind);
        if let Read::Page(after) = read {
            request.after = after;
        } else if kind.has_subkeys() {
            // Without a random start, all readers would find the smallest subkeys.
            request.after = Some(Subkey::from_limbs([(); 4].map(|()| self.rng.next_u64())));
        }
        let mut config = self.lookup_config(self.config.k, self.config.alpha);
        match read {
            Read::CountReplicas => request.want = Want::Digest,
            Read::Large => {
                config.parallelism_far = 1;
                config.parallelism_near = 1;
                config.choices = LARGE_READ_CHOICES;
                config.slow_source = self.slowest_source();
            }
            // Fetching a value from several holders concurrently wastes bandwidth, but one more
            // request finds a fast holder.
            Read::First => config.parallelism_near = self.config.alpha + 1,
            // These reads limit their requests by their quorum.
            Read::Quorum | Read::AtLeast(_) | Read::All | Read::Page(_) | Read::Providers(_) => {}
        }

        // One replica of an immutable value is enough, so its read need not wait for a roster.
        let holders = self.named_holders(key, kind, true);
        let mut lookup =
            match holders.filter(|holders| !holders.is_empty() || kind != Kind::Immutable) {
                Some(holders) => {
                    if kind != Kind::Immutable {
                        config.results = holders.len().max(1);
                    }
                    self.lookup_among(key, config, holders, false)
                }
                None => self.lookup_with(key, config, Vec::new()),
            };
        if read != Read::Large && self.cluster.is_none() {
            self.start_at_known_holders(&mut lookup);
        }
        if read == Read::First || read == Read::Quorum && quorum == Some(1) {
            lookup.ask_one_first();
        }
        let task = self.read_task(&lookup, request, read, Some(id), quorum);
        let task = task.relying_on(self.prompt_voters(&lookup));
        (Task::FindValue(task), lookup)
    }

    pub(super) fn read_task(
        &mut self,
        lookup: &Lookup<A>,
        request: FindValue,
        read: Read,
        operation: Option<QueryId>,
        quorum: Option<usize>,
    ) -> FindValueTask<A> {
        let k = self.config.k;
        let defence = SybilDefence::new(request.key, k, self.size_for_sybil_defence());
        let policy = ReadPolicy {
            operation,
            holder_id: self.holder_id(),
            coverage: self.coverage(request.kind),
            quorum,
            k,
            chunk_replicas: self.config.chunk_replicas,
            network: self.config.policy(),
            now: self.now.unix,
        };
        let voters = self.voters(lookup, true);
        FindValueTask::new(request, read, defence, policy, voters)
    }

    /// Lets a query that lacks its quorum ask all nodes that count for the quorum.
    pub(super) fn add_known_nodes(&mut self, handle: Handle) {
        let late = self.late_storing_nodes();
        let contacts = self.table.contacts().map(|entry| Seed {
            contact: entry.contact.clone(),
            rtt: entry.rtt,
        });
        if let Some(lookup) = &mut self.queries[handle].lookup {
            lookup.add_seeds(contacts.chain(late));
        }
    }

    /// Starts a query: of the application if it has an id, else of this node.
    pub(super) fn start(&mut self, id: Option<QueryId>, task: Task<A>, lookup: Option<Lookup<A>>) {
        self.start_query(Query::new(id, task, lookup, self.now.monotonic));
    }

    pub(super) fn start_query(&mut self, mut query: Query<A>) {
        self.begin_upload(&mut query);

        let deadline = query.next_deadline(self.now.monotonic);
        let handle = self.queries.insert(query);
        #[cfg(feature = "tracing")]
        self.log_query_start(handle);
        self.timers.set(Timer::Query(handle), deadline);
        self.advance(handle);
    }

    /// Carries out the actions of a query until it waits or ends. A query has at most about 2 k
    /// requests in flight, and each iteration sends one, starts a lookup, or stops, so the work of
    /// one call is bounded.
    pub(super) fn advance(&mut self, handle: Handle) {
        self.update_reported_size(handle);
        self.suspend_slow_subnets(handle);
        self.report_quorum(handle);

        while let Some(query) = self.queries.get_mut(handle) {
            match query.next() {
                QueryAction::Ask(contact, request) => self.ask_peer(handle, contact, request),
                QueryAction::Store(op) => self.ask_store(Purpose::Query(handle), op),
                QueryAction::PutLeased {
                    entries,
                    when,
                    is_first,
                } => {
                    self.lease(handle, entries, when, is_first);
                }
                QueryAction::Reschedule { values, when } => {
                    let due =
                        self.schedule_republish(when, values.iter().map(|(_, expiry)| *expiry));
                    self.ask_store(Purpose::Query(handle), StoreOp::Reschedule { values, due });
                }
                QueryAction::PutOthers { entries, source } => {
                    self.put_others(Purpose::Query(handle), entries, Origin::Peer(source));
                }
                QueryAction::Report(from, answer) => {
                    if let Some(query) = query.id {
                        self.emit(Event::Answered {
                            query,
                            from,
                            answer,
                        });
                    }
                }
                QueryAction::AnnounceJoined => self.announce_joined(handle),
                QueryAction::NextBucket => match self.next_bucket(handle) {
                    Some(bucket) => {
                        // The lookup ends at the first node that it finds in the bucket, so ask one
                        // peer at a time.
                        let mut lookup = self.bucket_lookup(bucket);
                        lookup.set_sequential(true);
                        self.queries[handle].lookup = Some(lookup);
                    }
                    None => return self.finish(handle),
                },
                QueryAction::ProbePart(defence) => {
                    self.stats.sybil_defences += u64::from(defence.is_first_part());
                    self.queries[handle].stats.met_sybil_cluster = true;

                    // Look up the next part of the key space around a Sybil cluster. Carry over the
                    // measured delays, so that slow subnets don't have to be detected again.
                    let target = defence.random_target(&mut self.rng);
                    let mut lookup = self.write_lookup(target, self.config.k);
                    if let Some(previous) = self.queries[handle].lookup.take() {
                        lookup.delays = previous.delays;
                    }
                    self.queries[handle].lookup = Some(lookup);
                    self.suspend_slow_subnets(handle);
                }
                QueryAction::FindRegion(key) => {
                    let (region, lookup) = self.bulk_lookup(key);
                    let query = &mut self.queries[handle];
                    if let Task::Publish(task) = &mut query.task {
                        task.begin(region);
                        query.lookup = Some(lookup);
                    }
                }
                QueryAction::FindNodesOf(region) => {
                    self.queries[handle].lookup = Some(self.census_lookup(region));
                }
                QueryAction::AddKnownNodes => self.add_known_nodes(handle),
                QueryAction::Wait => return self.schedule_slow_subnet_check(handle),
                // A query that lacks votes may still ask the subnets that it skipped as slow, or
                // wait until the voters of its cluster can vote.
                QueryAction::Finish if self.resume_slow_subnets(handle) => {}
                QueryAction::Finish if self.pauses_before_restart(handle) => return,
                QueryAction::Finish => return self.finish(handle),
            }
        }
    }

    /// Sends a request of a running query, unless the contact may not be dialled.
    fn ask_peer(&mut self, handle: Handle, contact: Contact<A>, request: Request) {
        let referrers = self.queries[handle].referrers(contact.id);
        let dial = referrers.map_or(Dial::Now, |referrers| self.may_dial(&contact, referrers));
        let query = &mut self.queries[handle];
        if query
            .upload
            .as_ref()
            .is_some_and(|upload| upload.has_dropped(&contact))
        {
            query.on_failure(contact.id);
            self.on_voter_failed(handle, &contact, RequestEnd::Late);
        } else if dial == Dial::Now {
            self.send(contact, request, Some(handle));
        } else if dial == Dial::Later && query.defer(contact.id) {
            let retry = self.now.monotonic + DIAL_RETRY_DELAY;
            self.timers.set_by(Timer::Query(handle), retry);
            if !self.config.policy().trusts_peers
                && let Some(lookup) = &mut query.lookup
            {
                let referrers = referrers.unwrap_or_default();
                lookup
                    .delays
                    .on_deferred(&contact.address, referrers, self.now.monotonic..retry);
            }
        } else {
            self.stats.dials_limited += 1;
            query.discard_address(contact.id);
        }
    }

    /// Notifies the application, once for each bootstrap, that the neighbourhood knows this node.
    fn announce_joined(&mut self, handle: Handle) {
        if let Task::Bootstrap(task) = &mut self.queries[handle].task
            && !core::mem::replace(&mut task.is_announced, true)
        {
            let contacts = self.table.len();
            self.emit(Event::Joined { contacts });
            self.end_join();
        }
    }

    /// A lookup of a bootstrap is done. Returns the next empty bucket.
    fn next_bucket(&mut self, handle: Handle) -> Option<u32> {
        let sparse = first_sparse_bucket(&self.table, self.config.k)?;
        self.announce_joined(handle);
        match &mut self.queries[handle].task {
            Task::Bootstrap(task) => task.next_bucket(&self.table, sparse),
            _ => None,
        }
    }

    pub(super) fn on_query_timer(&mut self, handle: Handle) {
        let now = self.now.monotonic;
        if self.restart_after_pause(handle) {
            return;
        }
        self.abandon_stragglers(handle);
        let Some(query) = self.queries.get_mut(handle) else {
            return;
        };
        if matches!(query.task, Task::IncomingOffer(_)) && query.started + OFFER_TIMEOUT <= now {
            return self.finish(handle);
        }
        let has_time_limit =
            query.is_repair() && !self.config.policy().trusts_peers && !self.is_leaving;
        if has_time_limit && query.started + REPAIR_TIMEOUT <= now {
            return self.finish(handle);
        }
        if query.timeout_from + QUERY_TIMEOUT <= now {
            let mut requests = query
                .requests
                .iter()
                .filter_map(|&request| self.requests.get(request));
            let is_queued = requests.any(|request| request.state == RequestState::Sending);
            let may_wait = matches!(query.task, Task::Store(_)) || !query.has_fixed_deadline();
            if !is_queued || !may_wait {
                query.stats.timed_out = true;
                return self.finish(handle);
            }
            // Requests that are queued for the uplink have their own deadline.
            query.timeout_from = now;
        }
        self.timers
            .set(Timer::Query(handle), query.next_deadline(now));
        if let Some(lookup) = &mut query.lookup {
            lookup.resume();
        }

        self.bypass_stalled_sources(handle);
        self.advance(handle);
        self.end_requests_of_slow_subnet(handle);
        self.drop_straggler(handle);
    }

    /// Abandons the requests of a bulk transfer to peers that are much slower than the others. The
    /// next closest peers replace them.
    fn abandon_stragglers(&mut self, handle: Handle) {
        let now = self.now.monotonic;
        let Some(query) = self.queries.get_mut(handle) else {
            return;
        };
        if let Task::AntiEntropy(task) = &mut query.task {
            task.drop_idle(now);
        }
        let mut stragglers = query.requests.clone();
        stragglers.retain(|&request| {
            let request = self.requests.get(request);
            request.is_some_and(|request| query.is_straggler(request, now))
        });
        for request in stragglers {
            if self.is_replaceable(request) {
                self.abandon(request);
            }
        }
    }

    /// Notifies the application once the result of its write is decided. The query continues in the
    /// background, unless too many queries are running.
    fn report_quorum(&mut self, handle: Handle) {
        if self.may_continue_in_background(handle)
            && let Some(query) = self.queries.get_mut(handle)
            && !query.is_reported
            && query.is_decided()
            && let Some(event) = query.event(self.table.len(), false, self.now.monotonic)
        {
            query.is_reported = true;
            #[cfg(feature = "tracing")]
            self.log_votes(handle, false);
            self.remember_holders(handle);
            self.report(event);
            if self.queries.len() > self.config.max_queries.saturating_mul(2) {
                self.finish(handle);
            }
        }
    }

    fn may_continue_in_background(&self, handle: Handle) -> bool {
        let is_bulk = |query: &Query<A>| matches!(query.task, Task::Publish(_));
        let background = self
            .queries
            .values()
            .filter(|query| is_bulk(query) && query.is_reported);
        !self.queries.get(handle).is_some_and(is_bulk)
            || background.count() < MAX_BACKGROUND_BULK_WRITES
    }

    pub(super) fn cancel_query(&mut self, id: QueryId) {
        let found = self
            .queries
            .find(|query| query.id == Some(id) && query.is_awaited());
        if let Some(handle) = found {
            self.remove_query(handle);
        }
    }

    /// Ends a query and reports its result.
    pub(super) fn finish(&mut self, handle: Handle) {
        self.remember_holders(handle);
        let Some(query) = self.remove_query(handle) else {
            return;
        };
        match (
            query.is_reported,
            query.event(self.table.len(), true, self.now.monotonic),
        ) {
            (false, Some(event)) => self.report(event),
            (true, Some(Event::Stored(finished))) => {
                self.emit(Event::Placed(finished));
            }
            _ => {}
        }
    }

    /// Removes a query, releases its requests, and starts the work that follows from it.
    pub(super) fn remove_query(&mut self, handle: Handle) -> Option<Query<A>> {
        #[cfg(feature = "tracing")]
        self.log_query_end(handle);
        let query = self.queries.remove(handle)?;
        self.timers.clear(Timer::Query(handle));
        for &request in &query.requests {
            self.release_request(request);
        }
        let is_own = query.id.is_none();
        match &query.task {
            Task::FindValue(task) => {
                self.read_repair(task);
                if is_own {
                    self.continue_scan(true);
                }
            }
            Task::Store(task) if task.reason() == StoreReason::Republish => {
                self.replication.outdated.extend(task.outdated_slot());
                self.continue_scan(task.is_stored_locally());
            }
            Task::FindNode(_) if is_own => self.on_refreshed(&query),
            Task::Publish(task) => {
                if let Some(republish) = task.republished() {
                    self.on_republished(republish);
                }
            }
            Task::AntiEntropy(task) if is_own => self.on_fetched(task),
            Task::Copy(task) => self.on_copied(task),
            Task::Single(task) if is_own && task.is_ping() => self.on_clock_read(),
            Task::Single(_) if is_own => self.on_size_reported(),
            Task::Census(task) => self.on_census(task),
            Task::IncomingOffer(task) => self.answer_offer(task),
            Task::Bootstrap(_) => self.on_bootstrap_ended(&query),
            Task::FindNode(_)
            | Task::Call(_)
            | Task::Store(_)
            | Task::AntiEntropy(_)
            | Task::Single(_) => {}
        }
        Some(query)
    }
}

/// The event of a command that is refused because too many queries are running.
fn too_many<A>(query: QueryId, command: &Command<A>) -> Event<A> {
    fn refused<T, E: From<QueryError>>(query: QueryId) -> Finished<T, E> {
        let result = Err(QueryError::TooMany.into());
        let stats = QueryStats::default();
        Finished {
            query,
            result,
            stats,
        }
    }
    match command {
        Command::FindNode { .. } | Command::FindHolders { .. } | Command::Query { .. } => {
            Event::Closest(refused(query))
        }
        Command::Trace { .. } => Event::Traced(refused(query)),
        Command::Locate { .. } => Event::Located(refused(query)),
        Command::Put { .. } => Event::Written(refused(query)),
        Command::PutMany { .. } => Event::WrittenMany(refused(query)),
        Command::Get { .. } => Event::Found(refused(query)),
        Command::Store { .. } => Event::Stored(refused(query)),
        Command::StoreMany { .. } | Command::ExtendTtl { .. } => Event::StoredMany(refused(query)),
        Command::Bootstrap { .. } => Event::Bootstrapped(refused(query)),
        Command::Ping { .. } => Event::Pong(refused(query)),
        Command::QueryPeer { .. } => Event::Contacts(refused(query)),
        Command::QuerySpace { .. } | Command::Forget { .. } => Event::Space(refused(query)),
        Command::CountReplicas { .. } => Event::Counted(refused(query)),
        Command::Synchronize { .. } => Event::Synchronized(refused(query)),
    }
}

#[cfg(test)]
mod tests {
    use alloc::sync::Arc;
    use core::net::SocketAddr;

    use super::*;
    use crate::{Config, NodeId, Now, Outbox, Output};

    #[test]
    fn a_ping_blocked_by_dial_limits_fails_as_not_asked() {
        let now = Now::default();
        let mut machine = Kademlia::new(NodeId::default(), Arc::new(Config::default()), 1, now);
        let mut out = Outbox::new();
        let mut sent = 0;
        let mut not_asked = 0;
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
