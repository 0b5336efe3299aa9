//! Many machines in one thread, in virtual time: a heap of events, delays from a seed, nodes that
//! can die.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::sync::Arc;

use kad_core::driver::Outcome;
use kad_core::driver::contract::Checked;
use kad_core::outcome::{self, QueryStats};
use kad_core::protocol::{Failure, Found, Request, Response};
use kad_core::{
    Command, Config, Contact, Duration, Event, Input, Instant, Key, NodeId, Now, Outbox, Output,
    QueryError, QueryId, Record, ReplyId, RequestId, StoreId, StoreReply, UnixTime,
};

use crate::network::processor::Processor;
use crate::network::store::TestStore;

/// When the simulated world begins, on its wall clocks.
pub(crate) const BEGINNING: u64 = 1_800_000_000;

/// More events than any test here needs; a run that goes beyond does not terminate.
const MAX_EVENTS: u64 = 20_000_000;

/// How a query has ended, and what it took.
type Ended<T, E = QueryError> = (Result<T, E>, QueryStats);

/// SplitMix64, so that a run depends on nothing but its seed.
pub(crate) struct Rng(pub u64);

impl Rng {
    pub(crate) fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        self.next_u64() % bound
    }

    pub(crate) fn key(&mut self) -> Key {
        Key::from_limbs([
            self.next_u64(),
            self.next_u64(),
            self.next_u64(),
            self.next_u64(),
        ])
    }
}

/// One node of the simulation; its address is its index.
pub(crate) struct Node {
    pub(crate) machine: Checked<u32>,
    pub(crate) store: TestStore,
    pub(crate) alive: bool,
    /// How much longer its answers are on their way than those of others.
    pub(crate) remote: Duration,
    pub(crate) uplink: Uplink,
    /// Whether its store carries nothing out and replies nothing.
    pub(crate) has_mute_store: bool,
    /// By how many seconds its wall clock is ahead of that of the world.
    pub(crate) clock_offset: i64,
    pub(crate) config: Arc<Config>,
    /// Events reported to the application, except query results.
    pub(crate) events: Vec<Event<u32>>,
    replies: BTreeMap<ReplyId, Asked>,
    timer: Option<Instant>,
}

/// Messages of fewer bytes do not wait on an uplink, as the pacer of a real node lets them pass.
const SMALL: usize = 2048;

/// The uplink of a node: large messages wait for those that it has sent before.
#[derive(Default)]
pub(crate) struct Uplink {
    /// Bytes a second; without a rate, bytes take no time.
    pub(crate) rate: Option<u64>,
    /// Bytes that it was given, whether or not the response was awaited.
    pub(crate) sent: u64,
    free_at: Option<Instant>,
}

impl Uplink {
    /// The time until the given number of additional bytes has been sent.
    fn send(&mut self, now: Instant, bytes: usize) -> Duration {
        self.sent += bytes as u64;
        let Some(rate) = self.rate.filter(|_| bytes >= SMALL) else {
            return Duration::ZERO;
        };
        let begin = self.free_at.map_or(now, |free_at| free_at.max(now));
        let end = begin + Duration::from_micros(bytes as u64 * 1_000_000 / rate);
        self.free_at = Some(end);
        end.since(now)
    }
}

/// About as many as a request has on a wire.
fn request_bytes(request: &Request) -> usize {
    let records = match request {
        Request::Store { entries, .. } => entries.as_slice(),
        _ => &[],
    };
    let records = records
        .iter()
        .filter_map(|entry| entry.record.as_ref().ok());
    100 + records.map(|record| record.as_bytes().len()).sum::<usize>()
}

/// About as many as a response has on a wire.
fn response_bytes(response: &Response<u32>) -> usize {
    let bytes = |record: &Record| record.as_bytes().len();
    match response {
        Response::Fetched { records } => 100 + records.iter().map(bytes).sum::<usize>(),
        Response::Values { found, closer, .. } => {
            let records = found.iter().filter_map(|found| match found {
                Found::Record(record) => Some(bytes(record)),
                Found::Digest { .. } => None,
            });
            100 + 50 * closer.len() + records.sum::<usize>()
        }
        Response::Nodes { closer, .. } | Response::Stored { closer, .. } => 100 + 50 * closer.len(),
        _ => 100,
    }
}

/// A request that reached its node.
#[derive(Clone, Copy)]
struct Asked {
    by: u32,
    id: RequestId,
    sent: Instant,
    timed: bool,
    /// The mode of the requester when it sent the request.
    client_mode: bool,
}

enum Arrival {
    Timer,
    Request {
        asked: Asked,
        from: Contact<u32>,
        to: NodeId,
        request: Request,
    },
    Response {
        id: RequestId,
        response: Response<u32>,
        rtt: Option<Duration>,
    },
    Failure {
        id: RequestId,
        failure: Failure,
    },
    Progress {
        id: RequestId,
        sent: bool,
    },
    Store {
        id: StoreId,
        reply: StoreReply,
    },
}

/// The world.
pub(crate) struct Simulation {
    pub(crate) nodes: Vec<Node>,
    pub(crate) rng: Rng,
    now: Instant,
    /// How far the wall clocks are off.
    pub(crate) clock_offset: i64,
    heap: BinaryHeap<Reverse<(Instant, u64)>>,
    arrivals: BTreeMap<u64, (u32, Arrival)>,
    outcomes: BTreeMap<(u32, QueryId), Event<u32>>,
    next_arrival: u64,
    next_reply: u64,
    /// The longest one-way delay between two nodes.
    pub(crate) longest_way: Duration,
    /// A processor that all nodes share; without one, work takes no time.
    pub(crate) processor: Option<Processor>,
}

impl Simulation {
    /// A world without nodes.
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            nodes: Vec::new(),
            rng: Rng(seed),
            now: Instant::from_micros(1_000_000),
            clock_offset: 0,
            heap: BinaryHeap::new(),
            arrivals: BTreeMap::new(),
            outcomes: BTreeMap::new(),
            next_arrival: 0,
            next_reply: 0,
            longest_way: Duration::from_millis(40),
            processor: None,
        }
    }

    /// A network of nodes with random ids, all of them joined through the first.
    pub(crate) fn joined(seed: u64, nodes: usize, config: &Config) -> Self {
        let mut world = Self::new(seed);
        world.populate(nodes, config);
        world
    }

    /// A joined network in one data centre. The answers of all nodes except those that `but`
    /// returns are then 400 ms late, as over a stalled link.
    pub(crate) fn stalled(seed: u64, nodes: usize, but: impl Fn(&Self) -> Vec<u32>) -> Self {
        let mut world = Self::new(seed);
        world.longest_way = Duration::from_millis(2);
        world.populate(nodes, &Config::default());
        world.run_for(Duration::from_secs(60));
        let fast = but(&world);
        for (index, node) in (0..).zip(&mut world.nodes) {
            if !fast.contains(&index) {
                node.remote = Duration::from_millis(400);
            }
        }
        world
    }

    fn populate(&mut self, nodes: usize, config: &Config) {
        let config = Arc::new(config.clone());
        for _ in 0..nodes {
            let id = self.rng.key().to_node_id();
            self.add(id, &config);
        }
        self.join_all();
    }

    /// Lets every node but the first join through the first, a few at a time.
    pub(crate) fn join_all(&mut self) {
        let first = self.contact(0);
        let mut joins = Vec::new();
        for node in 1..self.nodes.len() as u32 {
            joins.push(self.command(
                node,
                Command::Bootstrap {
                    contacts: vec![first],
                },
            ));
            self.run_for(Duration::from_millis(100));
        }
        for join in joins {
            let (outcome, _) = self.wait(join);
            assert!(
                matches!(outcome, Ok(outcome::Bootstrapped { .. })),
                "{outcome:?}"
            );
        }
    }

    /// Adds a node without contacts.
    pub(crate) fn add(&mut self, id: NodeId, config: &Arc<Config>) -> u32 {
        let seed = self.rng.next_u64();
        let now = self.clocks();
        self.nodes.push(Node {
            machine: Checked::new(id, Arc::clone(config), seed, now),
            store: TestStore::default(),
            alive: true,
            remote: Duration::ZERO,
            uplink: Uplink::default(),
            has_mute_store: false,
            clock_offset: 0,
            config: Arc::clone(config),
            events: Vec::new(),
            replies: BTreeMap::new(),
            timer: None,
        });
        let node = self.nodes.len() as u32 - 1;
        self.arm(node);
        node
    }

    pub(crate) fn contact(&self, node: u32) -> Contact<u32> {
        Contact::new(self.id(node), node)
    }

    pub(crate) fn id(&self, node: u32) -> NodeId {
        self.nodes[node as usize].machine.machine().local_id()
    }

    /// Kills a node without notifying its peers.
    pub(crate) fn kill(&mut self, node: u32) {
        self.nodes[node as usize].alive = false;
    }

    pub(crate) fn living(&self) -> impl Iterator<Item = u32> + '_ {
        (0..self.nodes.len() as u32).filter(|&node| self.nodes[node as usize].alive)
    }

    pub(crate) const fn monotonic(&self) -> Instant {
        self.now
    }

    pub(crate) fn unix(&self) -> UnixTime {
        self.clocks().unix
    }

    /// The live servers, closest to a point first.
    pub(crate) fn closest(&self, target: Key) -> Vec<u32> {
        let serves = |node: &u32| !self.nodes[*node as usize].machine.machine().is_client();
        let mut all: Vec<u32> = self.living().filter(serves).collect();
        all.sort_by_key(|&node| self.id(node).distance(target));
        all
    }

    /// Gives a node a command; returns the node and its query.
    pub(crate) fn command(&mut self, node: u32, command: Command<u32>) -> (u32, QueryId) {
        let now = self.clocks_of(node);
        let mut out = Outbox::new();
        let query = self.nodes[node as usize]
            .machine
            .query(now, command, &mut out);
        self.carry_out_all(node, out);
        (node, query)
    }

    /// Gives a node a command and runs the world until it ends.
    pub(crate) fn ask<T: Outcome<u32, Error = QueryError>>(
        &mut self,
        node: u32,
        command: Command<u32>,
    ) -> Ended<T> {
        let query = self.command(node, command);
        self.wait(query)
    }

    /// Runs the world until a query ends.
    pub(crate) fn wait<T: Outcome<u32>>(&mut self, query: (u32, QueryId)) -> Ended<T, T::Error> {
        loop {
            if let Some(ended) = self.outcomes.remove(&query) {
                let ended = ended.finished().expect("the outcome of this command");
                return (ended.result, ended.stats);
            }
            assert!(
                self.step(Instant::from_micros(u64::MAX)),
                "the world stands still, {query:?} is under way"
            );
        }
    }

    /// Starts a repair, and runs the world until it ends.
    pub(crate) fn repair(&mut self, node: u32) -> outcome::Repaired {
        let before = self.nodes[node as usize].machine.machine().stats().repairs;
        self.feed(node, Input::Repair);
        loop {
            let mut events = self.nodes[node as usize].events.iter().rev();
            let ended = events.find_map(|event| match event {
                Event::Repaired(repaired) => Some(*repaired),
                _ => None,
            });
            match ended.filter(|repaired| repaired.number > before) {
                Some(repaired) => return repaired,
                None => self.run_for(Duration::from_millis(100)),
            }
        }
    }

    /// Makes a node leave, and returns the result of its census.
    pub(crate) fn leave(&mut self, node: u32) -> outcome::ReplicaCensus {
        self.feed(node, Input::SetLeaving { is_leaving: true });
        self.feed(node, Input::Forget { id: self.id(node) });
        self.run_for(Duration::from_secs(10));
        self.repair(node)
            .census
            .expect("a leaving node takes a census")
    }

    /// Runs the world for a while.
    pub(crate) fn run_for(&mut self, duration: Duration) {
        let until = self.now + duration;
        while self.step(until) {}
        self.now = until;
    }

    /// A hash of everything that any node ever did.
    pub(crate) fn trace(&self) -> u64 {
        let traces = self.nodes.iter().map(|node| node.machine.trace());
        traces.fold(0, |all, one| (all ^ one).wrapping_mul(0x0100_0000_01b3))
    }

    /// What the clocks of a node show.
    pub(crate) fn clocks_of(&self, index: u32) -> Now {
        let now = self.clocks();
        let secs = now.unix.as_secs();
        let unix = UnixTime::from_secs(
            secs.saturating_add_signed(self.nodes[index as usize].clock_offset),
        );
        Now { unix, ..now }
    }

    fn clocks(&self) -> Now {
        let secs = BEGINNING + self.now.as_micros() / 1_000_000;
        Now {
            monotonic: self.now,
            unix: UnixTime::from_secs(secs.saturating_add_signed(self.clock_offset)),
        }
    }

    fn step(&mut self, until: Instant) -> bool {
        let Some(&Reverse((at, number))) = self.heap.peek().filter(|Reverse((at, _))| *at <= until)
        else {
            return false;
        };
        assert!(number < MAX_EVENTS, "the world does not come to rest");
        self.heap.pop();
        self.now = at;
        if let Some((node, arrival)) = self.arrivals.remove(&number) {
            self.arrive(node, arrival);
        }
        true
    }

    fn arrive(&mut self, index: u32, arrival: Arrival) {
        let now = self.now;
        let known = self.nodes.get_mut(index as usize).filter(|node| node.alive);
        let input = match (arrival, known) {
            (Arrival::Timer, Some(node)) => {
                if node.timer != Some(now) {
                    return; // An earlier one was armed since.
                }
                node.timer = None;
                if node.machine.deadline() > now {
                    return self.arm(index);
                }
                Input::Timeout
            }
            (Arrival::Request { asked, to, .. }, None) => {
                // Half of the dead are silent, of the others the transport knows immediately.
                if to.to_key().to_limbs()[3] % 2 == 0 {
                    self.fail(asked, Failure::Unreachable);
                }
                return;
            }
            (Arrival::Request { asked, to, .. }, Some(node))
                if node.machine.machine().local_id() != to =>
            {
                return self.fail(asked, Failure::WrongIdentity);
            }
            (
                Arrival::Request {
                    asked,
                    from,
                    request,
                    ..
                },
                Some(_),
            ) => {
                let reply_to = ReplyId(self.next_reply);
                self.next_reply += 1;
                let client_mode = asked.client_mode;
                self.nodes[index as usize].replies.insert(reply_to, asked);
                Input::Request {
                    from,
                    client_mode,
                    reply_to,
                    request,
                }
            }
            (Arrival::Response { id, response, rtt }, Some(_)) => {
                Input::Response { id, response, rtt }
            }
            (Arrival::Failure { id, failure }, Some(_)) => Input::Failure { id, failure },
            (Arrival::Progress { id, sent }, Some(_)) => Input::Progress { id, sent },
            (Arrival::Store { id, reply }, Some(_)) => Input::Store { id, reply },
            (_, None) => return,
        };
        self.feed(index, input);
    }

    fn fail(&mut self, asked: Asked, failure: Failure) {
        let delay = self.delay();
        self.push(
            delay,
            asked.by,
            Arrival::Failure {
                id: asked.id,
                failure,
            },
        );
    }

    /// Feeds an input to a node and carries out its outputs.
    pub(crate) fn feed(&mut self, index: u32, input: Input<u32>) {
        let now = self.clocks_of(index);
        let mut out = Outbox::new();
        self.nodes[index as usize]
            .machine
            .handle(now, input, &mut out);
        self.carry_out_all(index, out);
    }

    fn carry_out_all(&mut self, index: u32, mut out: Outbox<u32>) {
        while let Some(output) = out.pop() {
            self.carry_out(index, output);
        }
        self.arm(index);
    }

    /// Sends a node a request from outside the simulation, without waiting for the response.
    pub(crate) fn ask_from_outside(&mut self, index: u32, request: Request) {
        let reply_to = ReplyId(self.next_reply);
        self.next_reply += 1;
        let asked = Asked {
            by: u32::MAX,
            id: RequestId(0),
            sent: self.now,
            timed: false,
            client_mode: true,
        };
        self.nodes[index as usize].replies.insert(reply_to, asked);
        let from = Contact::new(NodeId::from_limbs([1, 2, 3, 4]), u32::MAX);
        self.feed(
            index,
            Input::Request {
                from,
                client_mode: true,
                reply_to,
                request,
            },
        );
    }

    /// A node's immediate response to a request from outside the simulation.
    pub(crate) fn serve(&mut self, index: u32, request: Request) -> Response<u32> {
        self.receive(index, request)
            .expect("it answers immediately")
    }

    /// Like [`serve`](Self::serve), for a request whose response may come later.
    pub(crate) fn receive(&mut self, index: u32, request: Request) -> Option<Response<u32>> {
        let now = self.clocks_of(index);
        let reply_to = ReplyId(self.next_reply);
        self.next_reply += 1;
        let unknown = Contact::new(NodeId::from_limbs([1, 2, 3, 4]), u32::MAX);
        let mut inputs = vec![Input::Request {
            from: unknown,
            client_mode: true,
            reply_to,
            request,
        }];
        let mut answer = None;
        let mut out = Outbox::new();
        while let Some(input) = inputs.pop() {
            self.nodes[index as usize]
                .machine
                .handle(now, input, &mut out);
            while let Some(output) = out.pop() {
                match output {
                    Output::Response { response, .. } => answer = Some(response),
                    Output::Store { id, op } => {
                        let reply = self.nodes[index as usize].store.carry_out(op, now.unix);
                        inputs.push(Input::Store { id, reply });
                    }
                    other => self.carry_out(index, other),
                }
            }
        }
        self.arm(index);
        answer
    }

    fn carry_out(&mut self, index: u32, output: Output<u32>) {
        match output {
            Output::Request { id, to, request } => {
                let asked = Asked {
                    by: index,
                    id,
                    sent: self.now,
                    client_mode: self.nodes[index as usize].machine.machine().is_client(),
                    timed: matches!(
                        request,
                        Request::Ping
                            | Request::FindNode {
                                peer_record: false,
                                ..
                            }
                    ),
                };
                let uplink = &mut self.nodes[index as usize].uplink;
                let queued = uplink.send(self.now, request_bytes(&request));
                if !queued.is_zero() {
                    self.push(Duration::ZERO, index, Arrival::Progress { id, sent: false });
                    self.push(queued, index, Arrival::Progress { id, sent: true });
                }
                let processor = self.processor.as_mut();
                let computed =
                    processor.map(|processor| processor.request(self.now, index, to.address));
                let delay = queued + computed.unwrap_or_default() + self.delay();
                let from = self.contact(index);
                let arrival = Arrival::Request {
                    asked,
                    from,
                    to: to.id,
                    request,
                };
                self.push(delay, to.address, arrival);
            }
            Output::Response { reply_to, response } => {
                // A request from outside the simulation has no sender here.
                let Some(asked) = self.nodes[index as usize].replies.remove(&reply_to) else {
                    return;
                };
                let uplink = &mut self.nodes[index as usize].uplink;
                let delay = uplink.send(self.now, response_bytes(&response)) + self.delay();
                let delay = delay + self.nodes[index as usize].remote;
                let rtt = self.now.since(asked.sent) + delay;
                let arrival = Arrival::Response {
                    id: asked.id,
                    response,
                    rtt: asked.timed.then_some(rtt),
                };
                self.push(delay, asked.by, arrival);
            }
            Output::Store { .. } if self.nodes[index as usize].has_mute_store => {}
            Output::Store { id, op } => {
                let unix = self.clocks_of(index).unix;
                let reply = self.nodes[index as usize].store.carry_out(op, unix);
                self.push(
                    Duration::from_micros(200),
                    index,
                    Arrival::Store { id, reply },
                );
            }
            Output::Event(event) => match event.ended() {
                Some(ended) => drop(self.outcomes.insert((index, ended.query), event)),
                None => self.nodes[index as usize].events.push(event),
            },
            // The checked machine remembers it.
            Output::Deadline(_) => {}
            // The answer may come nevertheless; the machine must not mind.
            Output::Cancel { .. } => {}
        }
    }

    fn delay(&mut self) -> Duration {
        let longest = self.longest_way.as_micros() as u64;
        Duration::from_micros(longest / 8 + self.rng.below(longest * 7 / 8))
    }

    fn push(&mut self, delay: Duration, node: u32, arrival: Arrival) {
        let number = self.next_arrival;
        self.next_arrival += 1;
        self.heap.push(Reverse((self.now + delay, number)));
        self.arrivals.insert(number, (node, arrival));
    }

    fn arm(&mut self, index: u32) {
        let node = &mut self.nodes[index as usize];
        let at = node.machine.deadline();
        if node.timer.is_none_or(|armed| at < armed) {
            node.timer = Some(at);
            self.push(at.since(self.now), index, Arrival::Timer);
        }
    }
}
