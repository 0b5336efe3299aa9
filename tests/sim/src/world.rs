//! A network in virtual time: nodes, links and one event queue.
//!
//! ```text
//!            ┌──────── Queue: timers, messages, sessions ◄────────────────────┐
//!            ▼                                                                │
//!   World::next ─► Kademlia::handle ─► Outbox ─► Links (delay, loss, dials) ──┤
//!            │             └─► TestStore (memory store) ──────────────────────┘
//!            ▼
//!     Notification: what the experiment waits for
//! ```
//!
//! Each node is a complete [`Kademlia`], as in `kad-node`, with the memory store of `kad-store`.
//! The world implements the driver contract of `kad-core` and contains no lookup logic.

mod access;
mod calls;
mod churn;
mod delivery;
mod driver;
mod nodes;

use std::sync::Arc;

use kad_core::driver::Outcome;
use kad_core::operation::{PutOptions, Writer};
use kad_core::outcome::QueryStats;
use kad_core::protocol::{Failure, Request, Response};
use kad_core::{
    Command, Config, Contact, Duration, Event, Input, Instant, Kademlia, NetworkId, NodeId, Now,
    Outbox, Parameters, QueryId, Record, RequestId, Rules, StoreId, StoreOp, StoreReply, UnixTime,
};

use self::access::{Access, InTransit};
use self::calls::{Call, CallId, Calls};
pub use self::churn::Growth;
use self::nodes::{Handler, Node};
use crate::adversary::{Act, Adversary, View};
use crate::links::{Pool, Position};
use crate::queue::{Due, Queue};
use crate::{Links, NodeSet, Sessions, SimAddress, SimRng, Site, Trace, Traffic};

/// The wall-clock time at which a simulation starts.
pub const START_TIME: UnixTime = UnixTime::from_secs(1_800_000_000);

/// Marks the world's own queries (joins), which are not reported to the experiment.
const OWN_QUERY: u64 = 1 << 63;

/// A simulated network.
pub struct World {
    links: Links,
    rules: Rules,
    nodes: Vec<Node>,
    positions: Vec<Position>,
    pools: Vec<Pool>,
    /// The access links of the nodes; empty where they are ideal.
    access: Vec<Access>,
    adversaries: Vec<Box<dyn Adversary>>,
    serving: NodeSet,
    colluders: NodeSet,
    queue: Queue<SimEvent>,
    calls: Calls,
    outbox: Outbox<SimAddress>,
    notifications: std::collections::VecDeque<Notification>,
    now: Instant,
    /// The ids of pending queries, by node and by the id in its core.
    queries: std::collections::BTreeMap<(u32, QueryId), QueryId>,
    next_query: u64,
    sessions: Option<Sessions>,
    /// Bootstrap nodes, which a rejoining node uses besides its saved contacts.
    bootstrap_nodes: Vec<Contact<SimAddress>>,
    /// Whether comparisons find differences, so that repair transfers records.
    repairs: bool,
    rng: SimRng,
    link_rng: SimRng,
    trace: Trace,
    traffic: Traffic,
    events: u64,
}

/// A queued event.
#[derive(Debug)]
enum SimEvent {
    Request {
        call: CallId,
        from: Contact<SimAddress>,
        client_mode: bool,
        to: Contact<SimAddress>,
        request: Request,
    },
    Response {
        call: CallId,
        response: Response<SimAddress>,
    },
    /// A message between the access links of two nodes.
    InTransit(Box<InTransit>),
    /// The peer's host has acknowledged the last byte of a large request.
    Acknowledged {
        node: u32,
        epoch: u32,
        id: RequestId,
    },
    Failure {
        call: CallId,
        failure: Failure,
    },
    Stored {
        node: u32,
        epoch: u32,
        id: StoreId,
        reply: StoreReply,
    },
    Act {
        group: u32,
    },
    Up {
        node: u32,
    },
    Down {
        node: u32,
        epoch: u32,
    },
    Join {
        node: u32,
        epoch: u32,
    },
}

/// A notification for the experiment.
#[derive(Debug)]
pub enum Notification {
    /// A query of the experiment has finished.
    Finished {
        /// The node that ran it.
        node: usize,
        /// The id of the query in the world.
        query: QueryId,
        /// The event that ended it, with the outcome.
        event: Box<Event<SimAddress>>,
        /// The cost of the query.
        query_stats: QueryStats,
    },
    /// A node has come up.
    Up {
        /// The node's number, which is stable; its id may be new.
        node: usize,
    },
    /// A node has stopped without notifying its peers.
    Down {
        /// The node's number.
        node: usize,
    },
}

impl World {
    /// A world without nodes.
    #[must_use]
    pub fn new(seed: u64, links: Links) -> Self {
        let mut rng = SimRng::new(seed);
        let parameters = Parameters::default();
        Self {
            links,
            rules: Rules::new(NetworkId::new("simulation", &parameters), &parameters),
            nodes: Vec::new(),
            positions: Vec::new(),
            pools: Vec::new(),
            access: Vec::new(),
            adversaries: Vec::new(),
            serving: NodeSet::default(),
            colluders: NodeSet::default(),
            queue: Queue::new(),
            calls: Calls::default(),
            outbox: Outbox::new(),
            notifications: std::collections::VecDeque::new(),
            now: Instant::from_micros(1_000_000),
            queries: std::collections::BTreeMap::new(),
            next_query: 0,
            sessions: None,
            bootstrap_nodes: Vec::new(),
            repairs: true,
            link_rng: rng.fork(),
            rng,
            trace: Trace::new(seed),
            traffic: Traffic::default(),
            events: 0,
        }
    }

    /// Runs the world until the next notification. If there is none before `until`, stops the clock
    /// there and returns `None`.
    pub fn next(&mut self, until: Instant) -> Option<Notification> {
        loop {
            if let Some(notification) = self.notifications.pop_front() {
                return Some(notification);
            }
            let Some((at, due)) = self.queue.pop(until) else {
                self.now = self.now.max(until);
                return None;
            };
            self.now = at;
            match due {
                Due::Timer(node) => self.on_timer(node),
                Due::Payload(event) => {
                    self.events += u64::from(!matches!(event, SimEvent::InTransit(_)));
                    self.dispatch(event);
                }
            }
        }
    }

    /// Runs the world for a duration, discarding notifications.
    pub fn run_for(&mut self, duration: Duration) {
        let until = self.now + duration;
        while self.next(until).is_some() {}
    }

    /// Gives a node a command. Its outcome is reported as [`Notification::Finished`].
    ///
    /// # Panics
    /// If the node is down or an adversary: a bug of the experiment.
    pub fn command(&mut self, node: usize, command: Command<SimAddress>) -> QueryId {
        let query = QueryId(self.next_query);
        self.next_query += 1;
        assert!(
            self.kademlia(node).is_some(),
            "node {node} takes no commands"
        );
        self.start_query(node as u32, query, command);
        query
    }

    /// Gives a node a command and runs the world until it finishes, discarding other notifications.
    ///
    /// # Panics
    /// If the node is not up or goes down meanwhile, or if `T` is not the outcome of this command.
    pub fn ask<T: Outcome<SimAddress>>(
        &mut self,
        node: usize,
        command: Command<SimAddress>,
    ) -> (Result<T, T::Error>, QueryStats) {
        let asked = self.command(node, command);
        loop {
            match self.next(Instant::MAX) {
                Some(Notification::Finished { query, event, .. }) if query == asked => {
                    let finished = event.finished().expect("the outcome of this command");
                    return (finished.result, finished.stats);
                }
                Some(Notification::Down { node: down }) => {
                    assert_ne!(down, node, "the node that asks went down");
                }
                Some(_) => {}
                None => unreachable!("a node that is up always has a timer"),
            }
        }
    }

    /// The command that puts a record, and waits for all its holders.
    #[must_use]
    pub fn put(&self, record: Record, republish: bool) -> Command<SimAddress> {
        Command::Put {
            draft: record.into(),
            options: PutOptions::default()
                .republish(republish)
                .wait_for_all(true),
            writer: self.writer(),
        }
    }

    /// Simulated nodes have no keys, so they republish only immutable values.
    pub(crate) fn writer(&self) -> Writer {
        Writer::new(self.rules().clone(), [])
    }

    /// Turns repair off, also that of a node which joins: every comparison finds that both nodes
    /// hold the same records.
    pub const fn disable_repair(&mut self) {
        self.repairs = false;
    }

    /// The time, on both clocks.
    #[must_use]
    pub fn now(&self) -> Now {
        let unix = START_TIME + Duration::from_micros(self.now.as_micros());
        Now {
            monotonic: self.now,
            unix,
        }
    }

    /// The validation rules for records.
    #[must_use]
    pub const fn rules(&self) -> &Rules {
        &self.rules
    }

    /// The experiment's random number generator, derived from the seed.
    pub const fn rng(&mut self) -> &mut SimRng {
        &mut self.rng
    }

    /// The traffic so far.
    #[must_use]
    pub const fn traffic(&self) -> Traffic {
        self.traffic
    }

    /// The number of events so far: delivered messages, store replies, and starts and stops of
    /// nodes, but not timers.
    #[must_use]
    pub const fn events(&self) -> u64 {
        self.events
    }

    /// The running hash of all events. The same seed gives the same hash.
    #[must_use]
    pub const fn trace(&self) -> Trace {
        self.trace
    }

    fn dispatch(&mut self, event: SimEvent) {
        self.trace.fold(self.now.as_micros());
        match event {
            SimEvent::Request {
                call,
                from,
                client_mode,
                to,
                request,
            } => {
                self.trace.fold(to.address.number() as u64);
                self.trace.request(&request);
                self.on_request(call, from, client_mode, to, request);
            }
            SimEvent::Response { call, response } => {
                self.trace.response(&response);
                self.on_response(call, response);
            }
            SimEvent::InTransit(message) => self.advance_in_transit(*message),
            SimEvent::Acknowledged { node, epoch, id } => {
                if self.nodes[node as usize].epoch == epoch {
                    self.feed(node, Input::Progress { id, sent: true });
                }
            }
            SimEvent::Failure { call, failure } => {
                if let Some(call) = self.calls.close(call)
                    && self.nodes[call.by as usize].epoch == call.epoch
                {
                    self.feed(
                        call.by,
                        Input::Failure {
                            id: call.id,
                            failure,
                        },
                    );
                }
            }
            SimEvent::Stored {
                node,
                epoch,
                id,
                reply,
            } => {
                if self.nodes[node as usize].epoch == epoch {
                    self.feed(node, Input::Store { id, reply });
                }
            }
            SimEvent::Act { group } => self.on_act(group),
            SimEvent::Up { node } => self.on_up(node),
            SimEvent::Down { node, epoch } => {
                if self.nodes[node as usize].epoch == epoch {
                    self.on_down(node);
                }
            }
            SimEvent::Join { node, epoch } => {
                if self.nodes[node as usize].epoch == epoch {
                    self.join(node as usize);
                }
            }
        }
    }

    fn on_act(&mut self, group: u32) {
        let mut acts = Vec::new();
        let mut view = View {
            unix: self.now().unix,
            colluders: &self.colluders,
            rng: &mut self.rng,
        };
        let again = self.adversaries[group as usize].act(&mut view, &mut acts);
        for Act { from, to, request } in acts {
            let one_way = self.one_way(from.address, to.address);
            let call = Call {
                by: NO_NODE,
                to: NO_NODE,
                epoch: 0,
                id: RequestId(0),
                sent: self.now,
                timed: false,
                has_decoy: false,
            };
            let call = self.calls.open(call);
            self.traffic.request(&request);
            self.queue.push(
                self.now + one_way,
                SimEvent::Request {
                    call,
                    from,
                    client_mode: false,
                    to,
                    request,
                },
            );
        }
        if let Some(after) = again {
            self.queue.push(self.now + after, SimEvent::Act { group });
        }
    }
}

/// Marks a requester that does not wait for the response.
const NO_NODE: u32 = u32::MAX;

impl std::fmt::Debug for World {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("World")
            .field("nodes", &self.nodes.len())
            .field("now", &self.now)
            .field("events", &self.events)
            .field("waiting", &self.queue.len())
            .finish_non_exhaustive()
    }
}
