//! The state machine: inputs, outputs and one deadline.
//!
//! [`Kademlia`] owns the routing table and the other parts, and carries out their decisions:
//!
//! | file | content |
//! |---|---|
//! | `operations.rs`, `batches.rs`, `voters.rs` | how puts and gets run; which nodes count for their quorums |
//! | `queries.rs`, `lookups.rs` | how a query starts, advances and ends; the parameters of its lookup |
//! | `requests.rs`, `timeouts.rs`, `dial_limits.rs` | requests to peers; late responses; which contacts may be dialled |
//! | `delay_ledger.rs` | the subnets that have delayed recent queries |
//! | `slow_holders.rs` | the time that one subnet may take of a large or bulk write |
//! | `slow_subnets.rs` | the time that one subnet may take of a query |
//! | `contacts.rs` | which peers enter and leave the routing table |
//! | `serving.rs`, `admission.rs` | responses to peers; which requests and records are refused |
//! | `clocks.rs`, `network_kind.rs` | the clocks of peers; the kind of network that a joiner adopts |
//! | `store.rs` | operations on the local store |
//! | `timers.rs` | the deadlines of requests, queries and the maintenance |
//! | `maintenance.rs`, `replication.rs` | periodic work for the routing table and for leased records |
//! | `repair.rs`, `storing_nodes.rs` | when a repair runs; which nodes of a trusted network count |
//! | `cluster.rs`, `restarts.rs` | the roster of a cluster; queries whose voters change |
//! | `catch_up.rs` | whether this node has fetched the records that were written without it |
//! | `spans.rs` | what the feature `tracing` logs |

mod admission;
mod batches;
mod catch_up;
mod clocks;
mod cluster;
mod contacts;
mod delay_ledger;
mod dial_limits;
mod lookups;
mod maintenance;
mod network_kind;
mod operations;
mod queries;
mod repair;
mod replication;
mod requests;
mod restarts;
mod serving;
mod slow_holders;
mod slow_subnets;
#[cfg(feature = "tracing")]
mod spans;
mod store;
mod storing_nodes;
mod timeouts;
mod timers;
mod voters;
mod write_rate;

use alloc::boxed::Box;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::mem;

use self::catch_up::CatchUp;
use self::delay_ledger::DelayLedger;
use self::dial_limits::Dials;
use self::network_kind::OtherKinds;
use self::operations::Operations;
use self::store::PendingStoreOp;
use self::timers::{Timer, Timers};
use self::voters::Join;
use crate::clocks::Clocks;
use crate::cluster::Cluster;
use crate::id::prefix::Prefix;
use crate::limits::write_limits::{REWRITE_BURST, WriteLimits};
use crate::lookup::RecentHolders;
use crate::query::Query;
use crate::query::requests::{Requests, TimeoutEstimator};
use crate::quorum::membership::Membership;
use crate::replication::storing_nodes::StoringNodes;
use crate::replication::{ForwardingCredit, Replication};
use crate::rng::Rng;
use crate::routing::density::{Density, NetworkSize, Samples};
use crate::routing::maintenance::Maintenance;
use crate::routing::peers::{Liveness, PeerCache};
use crate::routing::table::{ClosestScratch, RoutingTable};
use crate::slab::{Handle, Slab};
use crate::{
    Address, Command, Config, Event, Input, Instant, Key, NodeId, Now, Outbox, Output, QueryId,
    Stats,
};

/// Timers that one [`Input::Timeout`] handles, to limit its output. The rest follows a microsecond
/// later.
const MAX_TIMERS_PER_INPUT: usize = 64;

/// A Kademlia node without clock, socket, disk or entropy.
///
/// The [crate documentation](crate) has the loop that drives it, and the contract with the
/// driver.
#[derive(Debug)]
pub struct Kademlia<A> {
    config: Arc<Config>,
    client_mode: bool,
    is_leaving: bool,
    /// The clock readings passed to the latest call of `handle` or `query`.
    now: Now,
    /// The driver's outbox during such a call, and empty otherwise.
    out: Outbox<A>,
    rng: Rng,
    table: RoutingTable<A>,
    scratch: ClosestScratch,
    queries: Slab<Query<A>>,
    operations: Operations<A>,
    next_query: u64,
    join: Join,
    catch_up: CatchUp,
    membership: Membership,
    requests: Requests<A>,
    /// `None` while no contact is dialled.
    dials: Option<Box<Dials<A>>>,
    store_ops: Slab<PendingStoreOp<A>>,
    timers: Timers,
    /// The deadline that the driver has; `None` if it has none, or if that has passed.
    deadline: Option<Instant>,
    timeouts: TimeoutEstimator,
    /// `None` until a subnet has been slow.
    delay_ledger: Option<Box<DelayLedger>>,
    /// When a request that was queued for the uplink of this node last got through.
    uplink_progress: Instant,
    /// The time until which small requests may have to wait behind large requests.
    uplink_busy_until: Instant,
    liveness: PeerCache<A, Liveness>,
    /// Failures of contacts in the routing table since the last response of any peer.
    consecutive_failures: u32,
    /// The end of the period after an outage of this node in which requests still fail.
    recovered_at: Instant,
    maintenance: Maintenance,
    replication: Replication,
    storing_nodes: StoringNodes<A>,
    /// `None` outside a cluster.
    cluster: Option<Box<Cluster<A>>>,
    samples: Samples,
    recent_holders: RecentHolders<A>,
    write_limits: WriteLimits,
    /// `None` until a peer has sent a value.
    forwarding: Option<Box<ForwardingCredit>>,
    clocks: Clocks,
    /// Allocated for the first such contact.
    other_kinds: Option<Box<OtherKinds>>,
    /// `None` until a subscriber has wanted a span.
    #[cfg(feature = "tracing")]
    spans: Option<Box<spans::Spans>>,
    stats: Stats,
}

impl<A: Address> Kademlia<A> {
    /// A node with an empty routing table. The generator with this `seed` only varies timers and
    /// chooses random keys: the same seed and inputs give the same outputs.
    #[must_use]
    pub fn new(local: NodeId, config: Arc<Config>, seed: u64, now: Now) -> Self {
        let mut rng = Rng::new(seed);
        let mut node = Self {
            client_mode: config.client_mode,
            is_leaving: false,
            storing_nodes: StoringNodes::new(Vec::new()),
            cluster: None,
            now,
            out: Outbox::new(),
            table: RoutingTable::new(local, config.table.clone()),
            scratch: ClosestScratch::default(),
            queries: Slab::new(),
            operations: Operations::new(&config),
            next_query: 0,
            join: Join::default(),
            catch_up: CatchUp::default(),
            membership: Membership::default(),
            requests: Slab::new(),
            dials: None,
            store_ops: Slab::new(),
            timers: Timers::default(),
            deadline: None,
            timeouts: TimeoutEstimator::default(),
            uplink_progress: now.monotonic,
            uplink_busy_until: now.monotonic,
            liveness: PeerCache::new(),
            consecutive_failures: 0,
            recovered_at: Instant::ZERO,
            replication: Replication::new(&config, &mut rng, now.monotonic),
            maintenance: Maintenance::new(&config, &mut rng, now.monotonic),
            samples: Samples::new(),
            recent_holders: RecentHolders::new(),
            forwarding: None,
            write_limits: WriteLimits::new(REWRITE_BURST, config.tuning.rewrite_interval),
            clocks: Clocks::new(now.monotonic),
            delay_ledger: None,
            other_kinds: None,
            #[cfg(feature = "tracing")]
            spans: None,
            stats: Stats::default(),
            rng,
            config,
        };
        node.set_maintenance_timer();
        node.reset_cluster();
        node
    }

    /// Starts a query of the application, and returns the id that names it in its [`Event`]. The
    /// query may have ended already: `out` has the event then.
    pub fn query(&mut self, now: Now, command: Command<A>, out: &mut Outbox<A>) -> QueryId {
        let id = self.next_query_id();
        self.step(now, out, |node| node.on_command(id, command));
        id
    }

    const fn next_query_id(&mut self) -> QueryId {
        let id = QueryId(self.next_query);
        self.next_query += 1;
        id
    }

    /// Handles one input and appends the resulting outputs to `out`.
    ///
    /// `now` must not go back on its monotonic clock; the wall clock may jump.
    pub fn handle(&mut self, now: Now, input: Input<A>, out: &mut Outbox<A>) {
        self.step(now, out, |node| node.on_input(input));
    }

    /// Runs `work` with the driver's clock readings and outbox, then outputs the deadline if it has
    /// changed.
    fn step(&mut self, now: Now, out: &mut Outbox<A>, work: impl FnOnce(&mut Self)) {
        let was_set_back = self.clocks.on_input(self.now, now);
        self.now = now;
        if let Some(cluster) = &mut self.cluster {
            cluster.set_time(now);
        }
        if was_set_back {
            // The holders may have refused the leases while the clock was ahead.
            self.replication.scan_by(now.monotonic);
            self.operations.versions.forget_postdated(now.unix);
            self.repair_dates();
        }

        mem::swap(&mut self.out, out);
        if was_set_back {
            self.correct_lone_writes();
        }
        work(self);
        self.run_operations();
        while self.run_cluster() {
            self.run_operations();
        }
        mem::swap(&mut self.out, out);
        let next = self.next_deadline();
        if self.deadline.replace(next) != Some(next) {
            out.push(Output::Deadline(next));
        }
    }

    fn on_input(&mut self, input: Input<A>) {
        match input {
            Input::Cancel { query } => self.cancel_operation(query),
            Input::Request {
                from,
                client_mode,
                reply_to,
                request,
            } => {
                // A server that has lost its direct path has not left, so it keeps counting for quorums.
                let may_serve = self.config.policy().may_serve_at(&from.address);
                if may_serve || client_mode {
                    self.on_sender(&from, client_mode);
                }
                self.on_request(from, client_mode || !may_serve, reply_to, request);
            }
            Input::AddressVerified { id, address } => {
                self.on_address_verified(Handle::from_u64(id.0), address);
            }
            Input::Progress { id, sent } => self.on_progress(Handle::from_u64(id.0), sent),
            Input::Response { id, response, rtt } => {
                self.on_response(Handle::from_u64(id.0), response, rtt);
            }
            Input::Failure { id, failure } => self.on_failure(Handle::from_u64(id.0), failure),
            Input::Store { id, reply } => self.on_store_reply(Handle::from_u64(id.0), reply),
            Input::SetMode { client_mode } => self.set_mode(client_mode),
            Input::Repair => {
                self.scan_for_short_leases();
                self.repair_urgently();
            }
            Input::CatchUp => self.hurry_catch_up(),
            Input::RecordsMissed => {
                self.catch_up.fall_behind();
                self.repair_urgently();
            }
            Input::SetLeaving { is_leaving } => self.set_leaving(is_leaving),
            Input::Forget { id } => self.on_departed(id),
            Input::Rejoin => self.with_cluster(|cluster| cluster.set_left(false)),
            Input::RefreshRoster => self.with_cluster(Cluster::refresh),
            Input::Recover => self.with_cluster(Cluster::recover),
            Input::AnnounceDrop => self.with_cluster(Cluster::announce_drop),
            Input::Exclude { id } => self.exclude(id),
            Input::SetJoining { is_joining } => self.set_joining(is_joining),
            Input::SetBootstrapNodes { ids } => self.set_bootstrap_nodes(ids),
            Input::AwaitBootstrapNodes { is_waiting } => self.await_bootstrap_nodes(is_waiting),
            Input::Observed { record } => self.operations.versions.observe(&record, true, self.now),
            Input::Timeout => self.on_timeout(),
        }
    }

    fn on_timeout(&mut self) {
        self.deadline = None;
        for _ in 0..MAX_TIMERS_PER_INPUT {
            match self.timers.pop_due(self.now.monotonic) {
                Some(Timer::Request(handle)) => self.on_request_timer(handle),
                Some(Timer::Query(handle)) => self.on_query_timer(handle),
                Some(Timer::Operation(id)) => self.on_operation_timer(id),
                Some(Timer::Cluster) => self.with_cluster(Cluster::wake),
                Some(Timer::Maintenance) => self.on_maintenance_timer(),
                None => return,
            }
        }
        self.timers.postpone(self.now.monotonic);
    }

    /// When the next [`Input::Timeout`] is due.
    pub(crate) fn next_deadline(&self) -> Instant {
        self.timers.first().unwrap_or(Instant::MAX)
    }

    /// The id of this node.
    #[must_use]
    pub const fn local_id(&self) -> NodeId {
        self.table.local()
    }

    /// Whether this node is in client mode.
    #[must_use]
    pub const fn is_client(&self) -> bool {
        self.client_mode
    }

    /// Whether this node is [leaving](Input::SetLeaving).
    #[must_use]
    pub const fn is_leaving(&self) -> bool {
        self.is_leaving
    }

    /// Whether a write has returned at its quorum, and still sends replicas. A driver should not
    /// stop meanwhile. A single write then ends in [`Event::Placed`].
    #[must_use]
    pub fn has_background_writes(&self) -> bool {
        self.queries.values().any(|query| query.is_reported)
    }

    /// The configuration.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// The routing table.
    #[must_use]
    pub const fn table(&self) -> &RoutingTable<A> {
        &self.table
    }

    /// The counters of this node.
    #[must_use]
    pub fn stats(&self) -> Stats {
        // The samples of both figures outlast the contacts.
        let has_contacts = !self.table.is_empty();
        Stats {
            contacts: self.table.len(),
            queries: self.queries.len(),
            in_flight: self.requests.len(),
            pending: self.store_ops.len(),
            network_size: self.network_size().filter(|_| has_contacts),
            clock_offset: self.clock_offset().filter(|_| has_contacts),
            other_network_kind: self.other_network_kind(),
            ..self.stats_with_running_repair()
        }
    }

    /// The estimated size of the network; `None` before the first lookup of a random key while the
    /// table has fewer than k contacts.
    #[must_use]
    pub fn network_size(&self) -> Option<NetworkSize> {
        self.density().estimate()
    }

    /// The region of a key: the part of the key space around it in which k/2 to k nodes are
    /// expected. [`Command::StoreMany`] stores the records of one region together.
    #[must_use]
    pub fn region_of(&self, key: Key) -> Prefix {
        self.density().prefix_of(key)
    }

    fn density(&self) -> Density<'_, A> {
        Density::new(&self.samples, &self.table, &self.config)
    }

    /// This node's id, if this node is a holder of records: a server that takes records and, in a
    /// cluster, has a vote.
    fn holder_id(&self) -> Option<NodeId> {
        let has_vote = self.cluster.as_deref().is_none_or(Cluster::has_vote);
        (self.takes_records() && !self.client_mode && has_vote).then(|| self.local_id())
    }

    /// Whether this node takes records of others while it is a server. A voter does so while it leaves,
    /// because quorums count it.
    #[must_use]
    pub fn takes_records(&self) -> bool {
        let has_vote = || self.cluster.as_deref().is_some_and(Cluster::has_vote);
        self.config.stores && (!self.is_leaving || has_vote()) && self.check_network_kind().is_ok()
    }

    fn with_cluster(&mut self, change: impl FnOnce(&mut Cluster<A>)) {
        if let Some(cluster) = &mut self.cluster {
            change(cluster);
        }
    }

    /// The requests of peers that wait until the cluster has loaded or saved its state.
    pub(crate) fn requests_of_cluster(&self) -> usize {
        (self.cluster.as_deref()).map_or(0, Cluster::count_waiting_requests)
    }

    fn emit(&mut self, event: Event<A>) {
        #[cfg(feature = "tracing")]
        self.log_event(&event);
        self.out.push(Output::Event(event));
    }
}
