//! The state machine: inputs, outputs and one timer.

mod admission;
mod dial_limits;
mod lookups;
mod maintenance;
mod queries;
mod repair;
mod replication;
mod requests;
mod role;
mod serving;
mod sybil_defence;
mod timeouts;

use alloc::sync::Arc;
use alloc::vec::Vec;

use self::serving::{Operation, Pending};
use crate::clocks::{Change, Clocks};
use crate::density::{NetworkSize, Samples};
use crate::maintenance::Maintenance;
use crate::peers::{Liveness, PeerNotes};
use crate::query::Query;
use crate::requests::{PendingRequest, TimeoutEstimator};
use crate::rng::Rng;
use crate::slab::{Handle, Slab};
use crate::table::{ClosestScratch, Entry, RoutingTable};
use crate::timers::{Timer, Timers};
use crate::write_limits::WriteLimits;
use crate::{
    Address, Command, Config, Event, Input, Instant, NodeId, Now, Outbox, Output, QueryId, Rejection, Stats,
};

/// A Kademlia node without clock, socket, disk or entropy.
///
/// The [crate documentation](crate) has the loop that drives it, and the contract with the driver.
#[derive(Debug)]
pub struct Kademlia<A> {
    config: Arc<Config>,
    /// Whether this node is in client mode.
    client_mode: bool,
    rng: Rng,
    table: RoutingTable<A>,
    queries: Slab<Query<A>>,
    requests: Slab<PendingRequest<A>>,
    /// Operations that the store has not answered yet.
    pending: Slab<Operation<A>>,
    timers: Timers,
    /// The deadline that the driver has; `None` if it has none, or if that has passed.
    deadline: Option<Instant>,
    maintenance: Maintenance,
    timeouts: TimeoutEstimator,
    /// When a request that had to wait for the uplink of this node last got through.
    uplink_progress: Instant,
    /// Until when small requests may have to wait behind large ones.
    uplink_busy_until: Instant,
    /// Peers that are suspect or down.
    liveness: PeerNotes<A, Liveness>,
    /// Nodes that use the key of a contact at another address.
    duplicates: PeerNotes<A, ()>,
    scratch: ClosestScratch,
    samples: Samples,
    write_limits: WriteLimits,
    clocks: Clocks,
    /// The clock readings passed to the latest call of [`handle`](Self::handle).
    now: Now,
    next_query: u64,
    stats: Stats,
}

/// Timers that one [`Input::Timeout`] handles, to limit its output. The rest follows a microsecond later.
const MAX_TIMERS_PER_INPUT: usize = 64;

impl<A: Address> Kademlia<A> {
    /// A node with an empty routing table. The generator with this `seed` only varies timers and chooses random keys:
    /// the same seed and inputs give the same outputs.
    #[must_use]
    pub fn new(local: NodeId, config: Arc<Config>, seed: u64, now: Now) -> Self {
        let mut rng = Rng::new(seed);
        let maintenance = Maintenance::new(&config, &mut rng, now.monotonic);
        let mut timers = Timers::default();
        timers.set(Timer::Maintenance, maintenance.next());
        Self {
            client_mode: config.client_mode,
            rng,
            table: RoutingTable::new(local, config.table.clone()),
            queries: Slab::new(),
            requests: Slab::new(),
            pending: Slab::new(),
            timers,
            deadline: None,
            maintenance,
            timeouts: TimeoutEstimator::default(),
            uplink_progress: now.monotonic,
            uplink_busy_until: now.monotonic,
            liveness: PeerNotes::new(),
            duplicates: PeerNotes::new(),
            scratch: ClosestScratch::default(),
            samples: Samples::new(),
            write_limits: WriteLimits::new(),
            clocks: Clocks::new(now.monotonic),
            now,
            next_query: 0,
            stats: Stats::default(),
            config,
        }
    }

    /// Starts a query of the application, and returns the id that names it in its [`Event`]. The query may
    /// have ended already: `out` has the event then.
    pub fn query(&mut self, now: Now, command: Command<A>, out: &mut Outbox<A>) -> QueryId {
        self.clocks.on_input(self.now, now);
        self.now = now;
        let id = QueryId(self.next_query);
        self.next_query += 1;
        self.on_command(now, id, command, out);
        self.output_deadline(out);
        id
    }

    /// Handles one input and appends the resulting outputs to `out`.
    ///
    /// `now` must not go back on its monotonic clock; the wall clock may jump.
    pub fn handle(&mut self, now: Now, input: Input<A>, out: &mut Outbox<A>) {
        self.clocks.on_input(self.now, now);
        self.now = now;
        match input {
            Input::Cancel { query } => self.on_cancel(now, query, out),
            Input::Request {
                from,
                authenticated,
                client_mode,
                reply_to,
                request,
            } => {
                self.on_sender(now, &from, authenticated, client_mode, out);
                match authenticated || request.is_lookup() {
                    true => self.on_request(now, &from, client_mode, reply_to, request, out),
                    false => {
                        let response = self.reject(Rejection::Unsupported);
                        out.push(Output::Response { reply_to, response });
                    }
                }
            }
            Input::Proven { id, address } => self.on_proven(Handle::from_u64(id.0), address),
            Input::Progress { id, sent } => self.on_progress(now, Handle::from_u64(id.0), sent, out),
            Input::Response { id, response, rtt } => {
                self.on_response(now, Handle::from_u64(id.0), response, rtt, out);
            }
            Input::Failure { id, failure } => self.on_failure(now, Handle::from_u64(id.0), failure, out),
            Input::Store { id, reply } => self.on_store_reply(now, Handle::from_u64(id.0), reply, out),
            Input::Stays { contact, not_at } => self.on_stays(now, &contact, not_at, out),
            Input::Gone { contact } => self.on_gone(now, &contact, out),
            Input::Role { client_mode } => self.set_mode(now, client_mode, out),
            Input::Timeout => self.on_timeout(now, out),
        }
        self.output_deadline(out);
    }

    fn output_deadline(&mut self, out: &mut Outbox<A>) {
        let next = self.next_deadline();
        if self.deadline.replace(next) != Some(next) {
            out.push(Output::Deadline(next));
        }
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

    /// The routing table.
    #[must_use]
    pub const fn table(&self) -> &RoutingTable<A> {
        &self.table
    }

    /// The counters of this node.
    #[must_use]
    pub fn stats(&self) -> Stats {
        Stats {
            contacts: self.table.len(),
            queries: self.queries.len(),
            in_flight: self.requests.len(),
            pending: self.pending.len(),
            network_size: self.network_size(),
            clock_offset: self.clock_offset(),
            ..self.stats
        }
    }

    /// The estimated size of the network; `None` before the first lookup of a random key while the table has fewer than
    /// k contacts.
    #[must_use]
    pub fn network_size(&self) -> Option<NetworkSize> {
        self.samples.network_size(self.config.k).or_else(|| self.guess())
    }

    /// The estimate from the k nearest contacts alone.
    fn guess(&self) -> Option<NetworkSize> {
        let (k, own, mut scratch) = (self.config.k, self.local_id().to_key(), ClosestScratch::default());
        let last = self.table.closest(own, k, &mut scratch).nth(k.checked_sub(1)?)?;
        Some(NetworkSize::from_neighbours(k, last.contact.id.distance(own)))
    }

    fn clock_offset(&self) -> Option<i64> {
        self.clocks.offset(self.now, self.table.len())
    }

    /// Notifies the application if the wall clock is wrong, or right again. PINGs contacts to learn their clocks if too
    /// few are known.
    fn check_clock(&mut self, now: Now, out: &mut Outbox<A>) {
        let (table, clocks) = (&self.table, &mut self.clocks);
        let count = clocks.take_pings();
        let unheard = |entry: &Entry<'_, A>| entry.failures == 0 && !clocks.has_reading(entry.contact.id);
        let unheard = table.contacts().filter(unheard).take(count);
        let unheard: Vec<_> = unheard.map(|entry| entry.contact.clone()).collect();
        for contact in unheard {
            self.probe(now, contact, out);
        }
        let change = self.clocks.check(self.clock_offset());
        let event = match change {
            Some(Change::Off(offset)) => Event::ClockOff { offset },
            Some(Change::Right) => Event::ClockRight,
            None => return,
        };
        out.push(Output::Event(event));
    }

    fn on_timeout(&mut self, now: Now, out: &mut Outbox<A>) {
        self.deadline = None;
        for _ in 0..MAX_TIMERS_PER_INPUT {
            let Some(owner) = self.timers.pop_due(now.monotonic) else {
                return;
            };
            match owner {
                Timer::Request(index) => self.on_request_timer(now, index, out),
                Timer::Query(index) => self.on_query_timer(now, index, out),
                Timer::Maintenance => self.on_maintenance_timer(now, out),
            }
        }
        self.timers.postpone(now.monotonic);
    }
}
