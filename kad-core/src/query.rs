//! Queries: the operations that a node runs, such as a bootstrap, a read or a write.
//!
//! A running [`Query`] has a lookup, its requests, and a task that decides what to do next
//! (`task.rs`). The tasks that write and repair records are in `replication/`.
//!
//! | file | content |
//! |---|---|
//! | `bootstrap.rs`, `find_node.rs` | joining a network; finding the closest nodes |
//! | `find_value.rs` | reading |
//! | `call.rs`, `single.rs` | a request of the application along a lookup; one request to one contact |
//! | `requests.rs`, `transfer_times.rs`, `upload.rs` | requests in flight and their timeouts; slow peers in bulk transfers |
//! | `listing.rs`, `trace.rs` | a list that may be incomplete; the requests of a lookup |

mod bootstrap;
mod call;
mod find_node;
mod find_value;
pub(crate) mod listing;
pub(crate) mod requests;
mod single;
mod trace;
mod transfer_times;
mod upload;

use alloc::boxed::Box;
use alloc::vec::Vec;

pub(crate) use self::bootstrap::Bootstrap;
pub(crate) use self::call::CallTask;
pub(crate) use self::find_node::FindNode;
pub(crate) use self::find_value::{FindValueTask, ReadPolicy};
pub(crate) use self::single::SingleRequest;
use self::trace::Trace;
use self::transfer_times::TransferTimes;
pub(crate) use self::upload::Upload;
use crate::config::{QUERY_TIMEOUT, RequestTimeouts};
use crate::interface::outcome::QueryStats;
use crate::lookup::Lookup;
use crate::operation::Search;
use crate::protocol::message::{MAX_CLOSER, MAX_RECORD_BYTES, Response};
use crate::query::requests::{OFFER_TIMEOUT, PendingRequest};
use crate::quorum::{Reason, Vote, Voters};
use crate::replication::replicas::Payload;
use crate::replication::{
    AntiEntropy, Census, IncomingOffer, Publish, StoreReason, StoreTask, Write, WriteOptions,
};
use crate::routing::referrers::Referrers;
use crate::slab::Handle;
use crate::task::{InvalidResponse, QueryAction, QueryEnd, QueryTask};
use crate::{Address, Contact, Duration, Event, Instant, NodeId, QueryError, QueryId, StoreReply};

/// How often a bulk transfer checks for slow peers.
const STRAGGLER_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A query that has not ended.
#[derive(Debug)]
pub(crate) struct Query<A> {
    /// Its name in events to the application; `None` for the node's own queries.
    pub(crate) id: Option<QueryId>,
    /// The application was notified that a quorum holds its record. It is notified once more at the
    /// end.
    pub(crate) is_reported: bool,
    pub(crate) started: Instant,
    /// When records were last transferred; at first when the query started.
    pub(crate) timeout_from: Instant,
    transfer_times: TransferTimes,
    /// `None` unless it is an upload in an open network.
    pub(crate) upload: Option<Upload>,
    /// Whether it is a read or a write in a cluster whose roster this node does not have.
    lacks_roster: bool,
    last_rtt: Duration,
    pub(crate) last_error: QueryError,
    pub(crate) stats: QueryStats,
    /// The requests whose responses it waits for, at most twice k.
    pub(crate) requests: Vec<Handle>,
    pub(crate) lookup: Option<Lookup<A>>,
    pub(crate) task: Task<A>,
    /// `None` unless it can start again under another roster.
    pub(crate) restart: Option<Box<Restart>>,
}

/// A read or a write of the application.
#[derive(Debug, Clone)]
pub(crate) enum QuorumCommand {
    Read(Search),
    Write(Write),
    BulkWrite(Vec<Payload>, WriteOptions),
}

/// What it takes to start a query again (`kademlia/restarts.rs`).
#[derive(Debug)]
pub(crate) struct Restart {
    pub(crate) command: QuorumCommand,
    /// The pauses so far, and the end of the current pause.
    pub(crate) pauses: u8,
    pub(crate) at: Option<Instant>,
}

/// What a query is for.
#[derive(Debug)]
pub(crate) enum Task<A> {
    FindNode(FindNode<A>),
    Call(CallTask<A>),
    FindValue(FindValueTask<A>),
    Store(StoreTask<A>),
    Publish(Publish<A>),
    Bootstrap(Bootstrap),
    Single(SingleRequest<A>),
    AntiEntropy(AntiEntropy<A>),
    /// The copy of an incoming voter.
    Copy(AntiEntropy<A>),
    Census(Census<A>),
    IncomingOffer(IncomingOffer<A>),
}

impl<A: Address> Task<A> {
    const fn as_dyn(&self) -> &dyn QueryTask<A> {
        match self {
            Self::FindNode(task) => task,
            Self::Call(task) => task,
            Self::FindValue(task) => task,
            Self::Store(task) => task,
            Self::Publish(task) => task,
            Self::Bootstrap(task) => task,
            Self::Single(task) => task,
            Self::AntiEntropy(task) | Self::Copy(task) => task,
            Self::Census(task) => task,
            Self::IncomingOffer(task) => task,
        }
    }

    const fn as_dyn_mut(&mut self) -> &mut dyn QueryTask<A> {
        match self {
            Self::FindNode(task) => task,
            Self::Call(task) => task,
            Self::FindValue(task) => task,
            Self::Store(task) => task,
            Self::Publish(task) => task,
            Self::Bootstrap(task) => task,
            Self::Single(task) => task,
            Self::AntiEntropy(task) | Self::Copy(task) => task,
            Self::Census(task) => task,
            Self::IncomingOffer(task) => task,
        }
    }
}

impl<A: Address> Query<A> {
    pub(crate) fn new(
        id: Option<QueryId>,
        mut task: Task<A>,
        lookup: Option<Lookup<A>>,
        now: Instant,
    ) -> Self {
        let named = task
            .as_dyn_mut()
            .voters()
            .and_then(|voters| voters.named.as_ref());
        Self {
            lacks_roster: named.is_some_and(|named| !named.has_roster()),
            id,
            is_reported: false,
            started: now,
            timeout_from: now,
            transfer_times: TransferTimes::default(),
            upload: None,
            last_rtt: Duration::ZERO,
            last_error: QueryError::Unanswered,
            stats: QueryStats::default(),
            requests: Vec::new(),
            lookup,
            task,
            restart: None,
        }
    }

    pub(crate) fn next(&mut self) -> QueryAction<A> {
        let idle = self.requests.is_empty();
        self.task.as_dyn_mut().next(self.lookup.as_mut(), idle)
    }

    /// The log of requests, if the query is a [`Command::Trace`](crate::Command::Trace).
    pub(crate) const fn trace(&mut self) -> Option<&mut Trace<A>> {
        match &mut self.task {
            Task::FindNode(task) => task.trace.as_mut(),
            _ => None,
        }
    }

    /// When its timer fires next.
    pub(crate) fn next_deadline(&self, now: Instant) -> Instant {
        let timeout = self.timeout_from + QUERY_TIMEOUT;
        match self.task {
            // The peer that sent the OFFER waits no longer.
            Task::IncomingOffer(_) => self.started + OFFER_TIMEOUT,
            _ if self.is_bulk() => timeout.min(now + STRAGGLER_CHECK_INTERVAL),
            _ => timeout,
        }
    }

    /// Takes a response that matches its request. The lookup gets those of its contacts that are
    /// alive.
    pub(crate) fn on_response(
        &mut self,
        from: &Contact<A>,
        response: Response<A>,
        is_alive: impl Fn(&Contact<A>) -> bool,
    ) -> Result<(), InvalidResponse> {
        let stores_nothing = response.sender_stores() == Some(false);
        let is_vote = matches!(response, Response::Values { .. } | Response::Stored { .. });
        let responder = response.responder();
        let update = self.task.as_dyn_mut().on_response(from, response)?;
        if let Some(voters) = self.voters() {
            let vote = if stores_nothing {
                Vote::No(Reason::StoresNothing)
            } else {
                Vote::Pending
            };
            voters.insert(from, vote);
            if let Some(named) = voters.named.as_mut().filter(|_| is_vote) {
                named.on_response(from.id, responder);
            }
        }
        if let Some(lookup) = &mut self.lookup {
            let closer = update.closer.into_iter().take(MAX_CLOSER);
            lookup.on_response(from, closer.filter(is_alive));
            if stores_nothing {
                lookup.skip_non_storing(from.id);
            }
            if update.is_excluded {
                lookup.exclude(from.id);
            }
        }
        Ok(())
    }

    /// Records the timing of the valid response to a request.
    pub(crate) fn record_timing(
        &mut self,
        request: &PendingRequest<A>,
        rtt: Duration,
        now: Instant,
    ) {
        self.last_rtt = rtt;
        // Peers that name ever closer contacts must not prolong a lookup.
        if request.kind.waits_for_disk() && !self.has_fixed_deadline() {
            self.timeout_from = now;
        }
        if request.kind.is_transfer() && self.is_bulk() {
            self.transfer_times
                .add(request.created, now.since(request.created));
        }
        if self.closest_result() == Some(request.contact.id) {
            self.stats.closest_after = now.since(self.started);
        }
    }

    pub(crate) fn on_failure(&mut self, id: NodeId) {
        let has_not_stored = self.task.as_dyn_mut().on_failure(id);
        match &mut self.lookup {
            Some(lookup) if has_not_stored && lookup.has_answered(id) => lookup.exclude(id),
            Some(lookup) => lookup.on_failure(id),
            None => {}
        }
    }

    /// The response of a peer is late: another peer may be asked as well.
    pub(crate) fn on_late(&mut self, id: NodeId) {
        self.task.as_dyn_mut().on_late(id);
        if let Some(lookup) = &mut self.lookup {
            lookup.on_late(id);
        }
    }

    /// The query continues without the response, which is still used if it comes.
    pub(crate) fn on_abandoned(&mut self, id: NodeId) {
        let has_not_stored = self.task.as_dyn_mut().on_abandoned(id);
        match &mut self.lookup {
            Some(lookup) if has_not_stored && lookup.has_answered(id) => lookup.exclude(id),
            Some(lookup) => lookup.on_abandoned(id),
            None => {}
        }
    }

    pub(crate) fn on_store_reply(&mut self, reply: StoreReply) {
        self.task.as_dyn_mut().on_store_reply(reply);
    }

    /// A contact may not be dialled yet. Returns whether the query asks it later.
    pub(crate) fn defer(&mut self, id: NodeId) -> bool {
        let is_deferred = self.lookup.as_mut().is_some_and(|lookup| lookup.defer(id));
        if is_deferred {
            self.task.as_dyn_mut().on_deferred(id);
        }
        is_deferred
    }

    /// A contact must not be dialled at the address that other peers have named.
    pub(crate) fn discard_address(&mut self, id: NodeId) {
        if let Some(lookup) = &mut self.lookup {
            lookup.discard_address(id);
        }
        self.on_failure(id);
    }

    /// The peers that named the address of a contact; `None` if the contact has proven it by
    /// answering the lookup.
    pub(crate) fn referrers(&self, id: NodeId) -> Option<Referrers> {
        match &self.lookup {
            Some(lookup) => (!lookup.has_answered(id)).then(|| lookup.referrers(id)),
            None => Some(Referrers::default()),
        }
    }

    /// Whether the application waits for its event.
    pub(crate) const fn is_awaited(&self) -> bool {
        self.id.is_some() && !self.is_reported
    }

    /// Whether it moves many records, so that a slow peer delays it.
    const fn is_bulk(&self) -> bool {
        matches!(
            self.task,
            Task::Publish(_) | Task::AntiEntropy(_) | Task::Copy(_)
        )
    }

    /// Whether it republishes leased records, or reads the newer version of one.
    pub(crate) fn is_republishing(&self) -> bool {
        match &self.task {
            Task::Store(task) => task.reason() == StoreReason::Republish,
            Task::Publish(task) => task.republished().is_some(),
            Task::FindValue(_) => self.id.is_none(),
            _ => false,
        }
    }

    /// Whether it fills or refreshes a bucket.
    pub(crate) const fn is_refresh(&self) -> bool {
        self.id.is_none() && matches!(self.task, Task::FindNode(_))
    }

    /// Whether it is one of the two halves of a repair.
    pub(crate) const fn is_repair(&self) -> bool {
        self.id.is_none() && matches!(self.task, Task::AntiEntropy(_) | Task::Census(_))
    }

    pub(crate) const fn is_copy(&self) -> bool {
        matches!(self.task, Task::Copy(_))
    }

    /// Whether it is a [`Read::Large`](crate::Read::Large).
    pub(crate) fn is_large_read(&self) -> bool {
        matches!(&self.task, Task::FindValue(task) if task.is_large())
    }

    /// Whether it is a read that relies on this peer for its records.
    pub(crate) fn is_fetching_from(&self, peer: NodeId) -> bool {
        matches!(&self.task, Task::FindValue(task) if task.is_fetching_from(peer))
    }

    /// Whether it waits for overdue responses in order to find exactly the k closest nodes.
    pub(crate) const fn is_exact(&self) -> bool {
        matches!(&self.task, Task::FindNode(task) if task.is_exact)
    }

    /// The lookup, if it has found the holders of a key that the application may use again. Large
    /// values, such as the chunks of a file, are rarely used twice.
    pub(crate) fn lookup_of_holders(&self) -> Option<&Lookup<A>> {
        let is_small = match &self.task {
            Task::FindValue(task) => !task.is_large(),
            Task::Store(task) => !task.is_offered(),
            _ => false,
        };
        let is_reliable = !self.stats.timed_out && !self.stats.met_sybil_cluster;
        self.lookup
            .as_ref()
            .filter(|_| self.id.is_some() && is_small && is_reliable)
    }

    /// Whether it can do without a late peer.
    pub(crate) fn can_replace_peer(&self, peer: NodeId) -> bool {
        self.task
            .as_dyn()
            .can_replace_peer(peer, self.lookup.as_ref())
    }

    /// Whether a request of a bulk transfer takes much longer than the others.
    pub(crate) fn is_straggler(&self, request: &PendingRequest<A>, now: Instant) -> bool {
        request.kind.is_transfer() && self.transfer_times.is_slow(request.created, now)
    }

    /// Whether it is a write whose result the remaining peers cannot change.
    pub(crate) fn is_decided(&mut self) -> bool {
        match (&mut self.task, &self.lookup) {
            (Task::Store(task), Some(lookup)) => task.is_decided(lookup),
            (Task::Publish(task), Some(lookup)) => task.is_decided(lookup),
            _ => false,
        }
    }

    pub(crate) fn voters(&mut self) -> Option<&mut Voters> {
        self.task.as_dyn_mut().voters()
    }

    /// The votes so far, if it is a read or a write.
    #[cfg(feature = "tracing")]
    pub(crate) fn summarize(&self, has_ended: bool) -> Option<crate::quorum::Summary> {
        let lookup = self.lookup.as_ref()?;
        match &self.task {
            Task::FindValue(task) => Some(task.summarize(lookup)),
            Task::Store(task) => Some(task.summarize(lookup, has_ended)),
            Task::Publish(task) => task.summarize(lookup, has_ended),
            _ => None,
        }
    }

    /// Whether responses leave its deadline unchanged. Only transfers, whose duration depends on
    /// the amount of data, time out for lack of progress instead.
    pub(crate) fn has_fixed_deadline(&self) -> bool {
        match &self.task {
            Task::FindNode(_) | Task::Call(_) | Task::Bootstrap(_) | Task::Single(_) => true,
            Task::FindValue(task) => !task.is_large(),
            Task::Store(task) => !task.is_offered(),
            Task::Publish(_)
            | Task::AntiEntropy(_)
            | Task::Copy(_)
            | Task::Census(_)
            | Task::IncomingOffer(_) => false,
        }
    }

    /// Whether it writes a large value, or many records.
    pub(crate) const fn is_upload(&self) -> bool {
        self.is_large_write() || matches!(self.task, Task::Publish(_))
    }

    pub(crate) const fn is_large_write(&self) -> bool {
        matches!(&self.task, Task::Store(task) if task.is_offered())
    }

    /// The most bytes that a holder fetches for one of its OFFERs.
    pub(crate) fn bytes_per_offer(&self) -> usize {
        match &self.task {
            Task::Store(task) => task.bytes(),
            _ => MAX_RECORD_BYTES,
        }
    }

    /// Whether it extends the TTL of values whose bytes this node does not have.
    pub(crate) fn is_extension(&self) -> bool {
        matches!(&self.task, Task::Publish(task) if task.is_extension())
    }

    /// Lets the holders of an upload get its values without this subnet.
    pub(crate) fn avoid_source(&mut self, subnet: u64) {
        match &mut self.task {
            Task::Store(task) => task.avoid_source(subnet),
            Task::Publish(task) => task.avoid_source(subnet),
            _ => {}
        }
    }

    /// Whether it is a write whose current records all have a majority.
    pub(crate) fn has_majority(&self) -> bool {
        match (&self.task, &self.lookup) {
            (Task::Store(task), Some(lookup)) => task.has_majority(lookup),
            (Task::Publish(task), Some(lookup)) => task.has_majority(lookup),
            _ => false,
        }
    }

    /// Whether it is a read or a write that would have no quorum if it ended now.
    pub(crate) fn lacks_votes(&self) -> bool {
        match (&self.task, &self.lookup) {
            (Task::FindValue(task), Some(lookup)) => task.lacks_votes(lookup),
            (Task::Store(task), Some(lookup)) => !task.has_majority(lookup),
            _ => false,
        }
    }

    /// Whether it is a read or a write that has asked all its voters, and lacks a quorum.
    pub(crate) fn misses_quorum(&self) -> bool {
        match (&self.task, &self.lookup) {
            (Task::Store(task), Some(lookup)) => task.misses_quorum(lookup),
            (Task::Publish(task), Some(lookup)) => task.misses_quorum(lookup),
            _ => self.lacks_votes(),
        }
    }

    /// The time after which it stops waiting for a single slow subnet; `None` for transfers and for
    /// calls, which may take long at an honest peer, and if its quorum needs that subnet.
    pub(crate) fn timeout_for_slow_subnet(&self, timeouts: &RequestTimeouts) -> Option<Duration> {
        let lookup = self.lookup.as_ref().filter(|_| self.has_fixed_deadline())?;
        match &self.task {
            _ if self.lacks_votes() => None,
            Task::FindValue(task) if task.relies_on_slow_holders(lookup) => None,
            Task::FindValue(task) if task.has_result(lookup) => Some(Duration::ZERO),
            Task::Store(task) if task.is_swap() => Some(Duration::ZERO),
            Task::Store(_) => Some(timeouts.store_floor),
            Task::FindValue(_) | Task::FindNode(_) | Task::Bootstrap(_) => Some(timeouts.initial),
            _ => None,
        }
    }

    /// Whether most of the peers that were asked have answered.
    pub(crate) fn is_mostly_answered(&self) -> bool {
        self.task.as_dyn().is_mostly_answered()
            && self.lookup.as_ref().is_none_or(Lookup::is_mostly_answered)
    }

    fn closest_result(&self) -> Option<NodeId> {
        Some(self.lookup.as_ref()?.results().next()?.id)
    }

    /// Hops to the latest holder that a read has found, or to the closest peer that answered.
    fn hops(&self) -> Option<u8> {
        let holder = match &self.task {
            Task::FindValue(task) => task.last_holder(),
            _ => None,
        };
        self.lookup
            .as_ref()?
            .depth(holder.or_else(|| self.closest_result())?)
    }

    /// The event for the application, with the result so far. `contacts` is the size of the routing
    /// table.
    pub(crate) fn event(&self, contacts: usize, has_ended: bool, now: Instant) -> Option<Event<A>> {
        let end = QueryEnd {
            query: self.id?,
            stats: QueryStats {
                elapsed: now.since(self.started),
                hops: self.hops().unwrap_or_default(),
                ..self.stats
            },
            contacts,
            has_ended,
            rtt: self.last_rtt,
            error: match (&self.task, self.stats.requests) {
                (Task::Single(_), 0) => QueryError::NotAsked,
                (Task::Single(_), _) => self.last_error,
                (_, 0) if self.lacks_roster && contacts > 0 => QueryError::NoRoster,
                (_, 0) => QueryError::NoContacts,
                (_, _) if self.last_error == QueryError::NotAdmitted => self.last_error,
                (_, _) => QueryError::Unanswered,
            },
        };
        self.task.as_dyn().event(self.lookup.as_ref(), &end)
    }
}

#[cfg(test)]
mod tests;
