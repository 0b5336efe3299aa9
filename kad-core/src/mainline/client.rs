//! The client: operations, and the translation between KRPC and the state machine.

use alloc::collections::btree_map::Entry;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;
use core::net::SocketAddr;

use super::id::Id;
use super::item::Item;
use super::krpc::{Query, Response, TransactionId};
use crate::limits::token_bucket::TokenBucket;
use crate::protocol::message::{Failure, Request};
use crate::wire::Scope;
use crate::{
    Address as _, Command, Config, Contact, Duration, Input, Instant, Kademlia, Key, Now, Outbox,
    Parameters, QueryId, RequestId, StoreReply,
};

/// Nodes that store an announcement or an item (K of BEP 5).
const REPLICAS: usize = 8;

/// Results of a lookup: twice the replicas, so that there are nodes to write to if the closest are
/// full or lie.
const LOOKUP_RESULTS: u16 = 16;

/// Concurrent operations. Further ones finish without answers.
const MAX_OPERATIONS: usize = 32;

/// Answers of one operation, and addresses that it asks directly. The farthest answer is dropped.
const MAX_ANSWERS: usize = 32;

/// Queries of one lookup, which needs 20 to 60 unless nodes keep returning closer ones.
const MAX_LOOKUP_QUERIES: usize = 200;

/// Datagrams that may be sent in a burst. After that, one may be sent each [`SEND_INTERVAL`].
const MAX_BURST: u64 = 500;
const SEND_INTERVAL: Duration = Duration::from_millis(20);

/// Queries outside of lookups are sent again after this time, and end after twice this time.
const RETRANSMIT_DELAY: Duration = Duration::from_millis(1500);

/// Contacts with which a bootstrap is complete, so that a lookup does not depend on a single node.
const BOOTSTRAP_CONTACTS: usize = 4;

/// Nodes returned by one responder that a bootstrap tries, so that no single node chooses the
/// contacts.
const CONTACTS_PER_RESPONDER: usize = 2;

/// Interval of PINGs to idle contacts. No other node depends on the table of a client.
const REFRESH_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// Identifies an operation in [`Output::Finished`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OperationId(u64);

/// What the driver has to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Send a datagram. All are sent from one socket, as tokens are valid for one address only.
    Send {
        /// The node.
        to: SocketAddr,
        /// A KRPC query.
        datagram: Vec<u8>,
    },
    /// An operation has ended; each ends exactly once.
    Finished {
        /// The operation.
        id: OperationId,
        /// The answers, closest to the target first; empty if no node answered or all refused.
        answers: Vec<Answer>,
    },
}

/// The answer of one node. Only its item is verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer {
    /// The id of the node.
    pub id: Id,
    /// Its address.
    pub address: SocketAddr,
    /// The address at which it sees this client.
    pub observed: Option<SocketAddr>,
    /// The peers that it has for the info hash, each once, without those that are out of scope.
    pub peers: Vec<SocketAddr>,
    /// The item that it has for the target.
    pub item: Option<Item>,
    /// Permits a write within five minutes.
    token: Option<Vec<u8>>,
}

/// A read-only node of the Mainline DHT in one address family.
#[derive(Debug)]
pub struct Client {
    core: Kademlia<SocketAddr>,
    outbox: Outbox<SocketAddr>,
    scope: Scope,
    secret: [u8; 32],
    /// The id in queries, which changes with the external address. That of the state machine only
    /// shapes its table.
    id: Id,
    operations: BTreeMap<OperationId, Operation>,
    transactions: BTreeMap<TransactionId, Transaction>,
    outputs: VecDeque<Output>,
    /// Counts operations and transactions.
    counter: u64,
    /// One token for each datagram.
    send_limit: TokenBucket,
}

#[derive(Debug, Default)]
struct Operation {
    /// The query that a lookup sends in place of FIND_NODE.
    lookup: Option<Query>,
    /// Running queries of the state machine: the lookup, or the PINGs of a bootstrap.
    queries: Vec<QueryId>,
    is_bootstrap: bool,
    sent: usize,
    answers: Vec<Answer>,
}

/// A query that awaits its response.
#[derive(Debug)]
struct Transaction {
    to: SocketAddr,
    query: Query,
    sent: Instant,
    operation: Option<OperationId>,
    timer: Timer,
}

/// What ends a transaction without a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Timer {
    /// The state machine, which has sent this request to the node with this id.
    Core(RequestId, Id),
    Retransmit(Instant),
    Expire(Instant),
}

impl Client {
    /// A client without contacts. It sends only to addresses in `scope`: [`Scope::Global`] for the
    /// public DHT, as hosting providers treat packets to private addresses as port scans. `secret`
    /// must be random, as it makes responses hard to forge.
    #[must_use]
    pub fn new(scope: Scope, secret: [u8; 32], now: Now) -> Self {
        let mut config = Config::for_network(&Parameters {
            k: LOOKUP_RESULTS,
            ..Parameters::default()
        });
        config.client_mode = true;
        config.stores = false;
        config.refresh_interval = REFRESH_INTERVAL;
        let random = Key::from_bytes(*blake3::keyed_hash(&secret, b"id").as_bytes());
        let id = Id::of_key(random);
        let seed = random.to_limbs()[3];
        Self {
            core: Kademlia::new(id.to_node_id(), config.into(), seed, now),
            outbox: Outbox::new(),
            scope,
            secret,
            id,
            operations: BTreeMap::new(),
            transactions: BTreeMap::new(),
            outputs: VecDeque::new(),
            counter: 0,
            send_limit: TokenBucket::new(MAX_BURST, 1, SEND_INTERVAL),
        }
    }

    /// The addresses of the contacts, for [`bootstrap`](Self::bootstrap) after a restart.
    pub fn contacts(&self) -> impl Iterator<Item = SocketAddr> {
        let alive = self
            .core
            .table()
            .contacts()
            .filter(|entry| entry.failures == 0);
        alive.map(|entry| entry.contact.address)
    }

    /// Gets first contacts from the nodes at these addresses, of which 32 are used. Ends when there
    /// are four [`contacts`](Self::contacts), or when nothing is left to wait for.
    pub fn bootstrap(&mut self, now: Now, addresses: &[SocketAddr]) -> OperationId {
        let query = Query::FindNode(Id::of_key(self.core.local_id().to_key()));
        let operation = Operation {
            is_bootstrap: true,
            ..Operation::default()
        };
        let queries = addresses.iter().map(|address| (*address, query.clone()));
        self.start(now, operation, queries)
    }

    /// Looks up the peers of an info hash.
    pub fn get_peers(&mut self, now: Now, info_hash: Id) -> OperationId {
        self.look_up(now, Query::GetPeers(info_hash))
    }

    /// Asks one node for the peers of an info hash.
    pub fn get_peers_from(&mut self, now: Now, node: SocketAddr, info_hash: Id) -> OperationId {
        let query = Query::GetPeers(info_hash);
        self.start(now, Operation::default(), [(node, query)])
    }

    /// Announces this host as a peer, to the closest nodes among the `answers` of
    /// [`get_peers`](Self::get_peers) in the last five minutes. Without a `port`, they take the one
    /// that they see, which suits NATs. Nodes drop an announcement after about half an hour.
    pub fn announce(
        &mut self,
        now: Now,
        info_hash: Id,
        port: Option<u16>,
        answers: &[Answer],
    ) -> OperationId {
        let queries = writes(answers, |token| Query::Announce {
            info_hash,
            port,
            token,
        });
        self.start(now, Operation::default(), queries)
    }

    /// Looks up an item. `salt` is that of a signed item, and empty otherwise. Nodes may have
    /// different versions; the one with the greatest [`Item::seq`] is the newest.
    pub fn get(&mut self, now: Now, target: Id, salt: &[u8]) -> OperationId {
        let salt = salt.to_vec();
        self.look_up(now, Query::Get { target, salt })
    }

    /// Stores an item at the closest nodes among the `answers` of [`get`](Self::get) in the last
    /// five minutes.
    pub fn put(&mut self, now: Now, item: &Item, answers: &[Answer]) -> OperationId {
        let queries = writes(answers, |token| Query::Put {
            item: item.clone(),
            token,
        });
        self.start(now, Operation::default(), queries)
    }

    /// Handles a received datagram. Anything but the response to a pending query, from the address
    /// that was asked, is ignored.
    pub fn handle_datagram(&mut self, now: Now, from: SocketAddr, datagram: &[u8]) {
        let Some(response) = Response::decode(datagram, from) else {
            return;
        };
        if let Entry::Occupied(entry) = self.transactions.entry(response.transaction)
            && entry.get().to == from
        {
            let transaction = entry.remove();
            self.on_response(now, &transaction, response);
            self.advance(now);
        }
    }

    /// Handles the time of [`poll_timeout`](Self::poll_timeout).
    pub fn handle_timeout(&mut self, now: Now) {
        let is_due = |_: &_, transaction: &mut Transaction| {
            transaction.due().is_some_and(|due| due <= now.monotonic)
        };
        for (id, mut transaction) in self.transactions.extract_if(.., is_due).collect::<Vec<_>>() {
            if let Timer::Retransmit(_) = transaction.timer {
                transaction.timer = Timer::Expire(now.monotonic + RETRANSMIT_DELAY);
                self.transmit(now, id, transaction);
            }
        }
        self.handle(now, Input::Timeout);
        self.advance(now);
    }

    /// When [`handle_timeout`](Self::handle_timeout) is due. It may change with every call.
    #[must_use]
    pub fn poll_timeout(&self) -> Instant {
        let transactions = self.transactions.values().filter_map(Transaction::due);
        transactions.fold(self.core.next_deadline(), Instant::min)
    }

    /// Removes the next output.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    fn look_up(&mut self, now: Now, query: Query) -> OperationId {
        let operation = Operation {
            lookup: Some(query),
            ..Operation::default()
        };
        self.start(now, operation, [])
    }

    /// Starts an operation, and sends its queries to single nodes.
    fn start(
        &mut self,
        now: Now,
        mut operation: Operation,
        queries: impl IntoIterator<Item = (SocketAddr, Query)>,
    ) -> OperationId {
        self.counter += 1;
        let id = OperationId(self.counter);
        if self.operations.len() < MAX_OPERATIONS {
            if let Some(target) = operation.target().map(Id::to_key) {
                let query = self
                    .core
                    .query(now, Command::FindNode { target }, &mut self.outbox);
                operation.queries.push(query);
            }
            let timer = Timer::Retransmit(now.monotonic + RETRANSMIT_DELAY);
            for (to, query) in queries.into_iter().take(MAX_ANSWERS) {
                self.send(now, to, query, Some(id), timer);
            }
        }
        self.operations.insert(id, operation);
        self.advance(now);
        id
    }

    fn handle(&mut self, now: Now, input: Input<SocketAddr>) {
        self.core.handle(now, input, &mut self.outbox);
    }

    /// Carries out the outputs of the state machine, and ends the operations that are complete.
    fn advance(&mut self, now: Now) {
        while let Some(output) = self.outbox.pop() {
            match output {
                crate::Output::Request { id, to, request } => {
                    self.on_request(now, id, to, &request);
                }
                crate::Output::Cancel { id } => {
                    let is_cancelled =
                        |timer| matches!(timer, Timer::Core(request, _) if request == id);
                    self.transactions
                        .retain(|_, transaction| !is_cancelled(transaction.timer));
                }
                crate::Output::Store { id, .. } => {
                    let reply = StoreReply::Failed;
                    self.handle(now, Input::Store { id, reply });
                }
                crate::Output::Event(event) => {
                    let ended = event.ended().map(|ended| ended.query);
                    for operation in self.operations.values_mut() {
                        operation.queries.retain(|running| Some(*running) != ended);
                    }
                }
                crate::Output::Deadline(_) | crate::Output::Response { .. } => {}
            }
        }
        let has_contacts = self.contacts().nth(BOOTSTRAP_CONTACTS - 1).is_some();
        let is_complete = |id: &OperationId, operation: &mut Operation| {
            let is_awaited =
                |sent: &Transaction| sent.operation == Some(*id) && sent.due().is_some();
            operation.queries.is_empty() && !self.transactions.values().any(is_awaited)
                || operation.is_bootstrap && has_contacts && !operation.answers.is_empty()
        };
        for (id, Operation { answers, .. }) in self
            .operations
            .extract_if(.., is_complete)
            .collect::<Vec<_>>()
        {
            // Some nodes refuse ids that do not belong to the external address (BEP 42).
            if let Some(address) = Answer::observed_by_most(&answers) {
                self.id = self.id.for_address(address.ip());
            }
            self.outputs.push_back(Output::Finished { id, answers });
        }
    }

    /// Sends a request of the state machine. In the lookup of an operation, FIND_NODE becomes the
    /// operation's query, whose response has nodes too.
    fn on_request(&mut self, now: Now, id: RequestId, to: Contact<SocketAddr>, request: &Request) {
        let (query, operation) = match *request {
            Request::Ping => (Some(Query::Ping), None),
            Request::FindNode { target, .. } => {
                let target = Some(Id::of_key(target));
                let mut operations = self.operations.iter_mut();
                match operations.find(|(_, operation)| operation.target() == target) {
                    Some((id, operation)) => {
                        operation.sent += 1;
                        let query = operation.lookup.clone();
                        (
                            query.filter(|_| operation.sent <= MAX_LOOKUP_QUERIES),
                            Some(*id),
                        )
                    }
                    // Bucket refreshes would ask a thousand nodes after each start.
                    None => (None, None),
                }
            }
            _ => (None, None),
        };
        let timer = Timer::Core(id, Id::of_key(to.id.to_key()));
        if !query.is_some_and(|query| self.send(now, to.address, query, operation, timer)) {
            let failure = Failure::Local;
            self.handle(now, Input::Failure { id, failure });
        }
    }

    /// Starts a transaction; returns whether the scope and the rate limit allow it.
    fn send(
        &mut self,
        now: Now,
        to: SocketAddr,
        query: Query,
        operation: Option<OperationId>,
        timer: Timer,
    ) -> bool {
        let id = loop {
            self.counter += 1;
            let random = blake3::keyed_hash(&self.secret, &self.counter.to_be_bytes());
            let id = core::array::from_fn(|index| random.as_bytes()[index]);
            if !self.transactions.contains_key(&id) {
                break id;
            }
        };
        let transaction = Transaction {
            to,
            query,
            sent: now.monotonic,
            operation,
            timer,
        };
        self.transmit(now, id, transaction)
    }

    fn transmit(&mut self, now: Now, id: TransactionId, transaction: Transaction) -> bool {
        let to = transaction.to;
        if !self.scope.admits(to) || self.send_limit.available(now.monotonic) == 0 {
            return false;
        }
        self.send_limit.take(now.monotonic, 1);
        let datagram = transaction.query.encode(id, self.id);
        self.outputs.push_back(Output::Send { to, datagram });
        self.transactions.insert(id, transaction);
        true
    }

    fn on_response(&mut self, now: Now, transaction: &Transaction, mut response: Response) {
        let from = transaction.to;

        // A public node must not be able to direct this node to addresses in a private network.
        let scope = if Scope::Global.admits(from) {
            Scope::Global
        } else {
            self.scope
        };
        let is_usable =
            |address: &SocketAddr| scope.admits(*address) && address.is_ipv4() == from.is_ipv4();
        response.peers.retain(is_usable);
        response.peers.sort_unstable();
        response.peers.dedup();

        // Accept referrals only from a host's first answer in an operation, and only one contact
        // per host. Otherwise a host could prolong the lookup by returning itself under ever closer
        // ids, with made-up nodes each time.
        let operation = transaction
            .operation
            .and_then(|id| self.operations.get(&id));
        let has_answered = operation.is_some_and(|operation| operation.answer_of(from).is_some());
        let mut closer: Vec<Contact<SocketAddr>> = Vec::new();
        for &(id, address) in response.nodes.iter().filter(|_| !has_answered) {
            if is_usable(&address)
                && !closer
                    .iter()
                    .any(|other| is_same_host(other.address, address))
            {
                closer.push(Contact::new(id.to_node_id(), address));
            }
        }

        let mut pings = Vec::new();
        if let Timer::Core(request, expected) = transaction.timer {
            let input = transaction.input(now, request, expected, response.id, closer);
            let is_valid = matches!(input, Input::Response { .. });
            self.handle(now, input);
            if !is_valid {
                return;
            }
        } else if let (Query::FindNode(_), Some(id)) = (&transaction.query, response.id) {
            // The state machine did not send this request, and only adds contacts that have
            // answered its own requests. Have it ping the responder and some of the returned nodes.
            closer.truncate(CONTACTS_PER_RESPONDER);
            closer.push(Contact::new(id.to_node_id(), from));
            let ping = |contact| {
                self.core
                    .query(now, Command::Ping { contact }, &mut self.outbox)
            };
            pings.extend(closer.into_iter().map(ping));
        }

        let Some(id) = response.id else { return };
        let answer = Answer {
            id,
            address: from,
            observed: response.observed,
            item: response.item(&transaction.query),
            peers: response.peers,
            token: response.token,
        };

        for (id, operation) in &mut self.operations {
            // Concurrent lookups of one target share their answers.
            if transaction.operation == Some(*id)
                || operation.lookup.as_ref() == Some(&transaction.query)
            {
                operation.add(answer.clone(), transaction.query.target());
                operation.queries.append(&mut pings);
            }
        }
    }
}

impl Answer {
    /// The external address of this client: its host as more than half of the answers report it,
    /// with one of the reported ports.
    #[must_use]
    pub fn observed_by_most(answers: &[Self]) -> Option<SocketAddr> {
        let votes = || answers.iter().filter_map(|answer| answer.observed);
        let count = |address: &SocketAddr| votes().filter(|vote| vote.ip() == address.ip()).count();
        let winners = votes().filter(|address| 2 * count(address) > votes().count());
        winners.max_by_key(|address| votes().filter(|vote| vote == address).count())
    }
}

impl Operation {
    /// The target of a lookup.
    fn target(&self) -> Option<Id> {
        self.lookup.as_ref()?.target()
    }

    /// The index of the answer of a host.
    fn answer_of(&self, host: SocketAddr) -> Option<usize> {
        self.answers
            .iter()
            .position(|answer| is_same_host(answer.address, host))
    }

    /// Adds an answer. A host has one answer, however many ids it uses.
    fn add(&mut self, answer: Answer, target: Option<Id>) {
        let distance =
            |answer: &Answer| target.map(|target| target.to_key().distance(answer.id.to_key()));
        match self.answer_of(answer.address) {
            Some(same) if distance(&self.answers[same]) <= distance(&answer) => return,
            Some(same) => self.answers[same] = answer,
            None => self.answers.push(answer),
        }
        self.answers.sort_by_key(distance);
        self.answers.truncate(MAX_ANSWERS);
    }
}

impl Transaction {
    const fn due(&self) -> Option<Instant> {
        match self.timer {
            Timer::Core(..) => None,
            Timer::Retransmit(due) | Timer::Expire(due) => Some(due),
        }
    }

    /// The response as the state machine takes it.
    fn input(
        &self,
        now: Now,
        id: RequestId,
        expected: Id,
        responder: Option<Id>,
        closer: Vec<Contact<SocketAddr>>,
    ) -> Input<SocketAddr> {
        let failed = |failure| Input::Failure { id, failure };
        let response = match (responder, &self.query) {
            (None, _) => return failed(Failure::Busy),
            (Some(other), _) if other != expected => return failed(Failure::WrongIdentity),
            // KRPC has no clocks, and the state machine only passes the address on.
            (Some(_), Query::Ping) => crate::protocol::message::Response::Pong {
                unix: now.unix,
                observed: self.to,
                version: None,
                network_kind: crate::NetworkKind::Open,
                is_kind_guessed: false,
                stores: true,
            },
            (Some(_), _) => crate::protocol::message::Response::Nodes {
                closer,
                peer_record: None,
                stores: true,
            },
        };
        let rtt = Some(now.monotonic.since(self.sent));
        Input::Response { id, response, rtt }
    }
}

/// The queries that write to the closest nodes that gave a token; a full node gives none. Ids can
/// be chosen freely, so the closest nodes whose ids belong to their addresses get the write too.
fn writes(answers: &[Answer], query: impl Fn(Vec<u8>) -> Query) -> Vec<(SocketAddr, Query)> {
    let mut queries = Vec::new();
    let mut valid = 0;
    for answer in answers {
        let Some(token) = &answer.token else { continue };
        let is_valid = answer.id.is_valid_at(answer.address.ip());
        if queries.len() < REPLICAS || is_valid && valid < REPLICAS {
            valid += usize::from(is_valid);
            queries.push((answer.address, query(token.clone())));
        }
    }
    queries
}

/// Whether two addresses are at one public host. In private networks each port counts as a host.
fn is_same_host(one: SocketAddr, other: SocketAddr) -> bool {
    let host = |address: SocketAddr| address.subnets().map(|subnets| subnets.host);
    one == other || host(one).is_some() && host(one) == host(other)
}
