//! The driver: the task that owns the state machine and connects it to clocks, sockets and the
//! store.
//!
//! ```text
//!   Node ──commands──►┌────────┐──Output::Request──► a task: encode, send, receive, decode, verify ──┐
//!   transport ───────►│ driver │──Output::Response─► a task: encode, send                            │
//!     (decoded)       │  task  │──Output::Store────► the store's writer, or a reading task ─────────┤
//!   timer ───────────►└────────┘◄──────────────────────────── completions ─────────────────────────┘
//! ```
//!
//! Each turn handles a bounded batch of inputs, by priority: bans, completions, the timer, commands,
//! new requests of peers. So a request whose response has already arrived never times out. The driver
//! awaits only its channels.

mod checks;
mod effects;
mod exclusion;
mod reads;
mod recent;
mod requests;

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use kad_core::limits::Source;
use kad_core::protocol::{Call, CallAnswer, Failure, Request};
use kad_core::{
    Command, Contact, Event, Input, Kademlia, Keypair, NodeId, Outbox, QueryId, Record, ReplyId,
    RequestId, StoreId, StoreReply, UnixTime, Verdict,
};
use kad_net::admission::PeerGuard;
use kad_net::nat::reachability::{Mode, ModePolicy};
use kad_net::quic::NodeAddress;
use kad_store::Reader;
use tokio::sync::{broadcast, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until};
use tracing::Span;

use self::reads::{Answer, MAX_READS, Query, Reading};
use self::recent::RecentRecords;
use self::requests::RequestTask;
use super::join_state::{JoinState, RecentContacts, TableState};
use super::mode_choice::ModeChoice;
use super::refusals::Exchange;
use super::rpc::{Decoded, Incoming, Rpc, VerifiedResponse};
use crate::environment::Clock;
use crate::error::NodeError;
use crate::fair_queue::FairQueue;
use crate::storage::Storage;
use crate::tasks::{TaskGuard, Tasks};
use crate::transport::DynReply;

/// Completions that wait for the driver. Further tasks wait until there is space.
const MAX_COMPLETIONS: usize = 1024;
/// Requests of peers that wait for the driver. The transport holds back further ones, up to its own
/// limit.
const MAX_INBOUND: usize = 256;
/// Inputs of one kind that are handled in one turn, so that no kind starves the others.
const BATCH_SIZE: usize = 64;

/// If the timer fires this much too late, the process was suspended or waited for a processor.
const STALL_THRESHOLD: Duration = Duration::from_millis(50);
/// After such a delay, timeouts are postponed by this, as answers may have arrived that are still
/// being decoded.
const CATCH_UP_DELAY: Duration = Duration::from_millis(50);

/// A closure that reads the state machine in the driver's task.
pub(crate) type Inspector = Box<dyn FnOnce(&Kademlia<NodeAddress>) + Send>;

/// Commands of a node to its driver.
pub(crate) enum DriverCommand {
    /// Start a query; the answer is the event that ends it.
    Query {
        command: Command<NodeAddress>,
        answer: Answer,
        /// Takes the answers of peers to a [`Command::Query`].
        peer_answers: Option<mpsc::Sender<(Contact<NodeAddress>, CallAnswer)>>,
        /// The parent of the query's span.
        caller: Span,
    },
    /// Cancel the queries whose callers have dropped their futures.
    Cancel,
    /// Pass an input that has no answer.
    Input(Input<NodeAddress>),
    /// The application has changed how the mode is chosen.
    ModePolicy(ModePolicy),
    /// The transport has found that peers can reach this node, or that they cannot.
    DetectedMode(Mode),
    /// Read from the state machine.
    Inspect(Inspector),
    /// Lease a record, to be republished at `due`; the answer is the verdict of the store.
    Lease {
        record: Record,
        due: UnixTime,
        answer: oneshot::Sender<Verdict>,
    },
    Shutdown,
}

/// Results that tasks and the store send to the driver.
enum Completion {
    /// A request to a peer has ended.
    Request(RequestId, Result<VerifiedResponse, Failure>),
    /// The local read of a query is slow.
    SlowRead(QueryId, StoreId, Reading),
    /// The local read of a query has failed.
    FailedRead(QueryId, StoreId, NodeError),
    /// Any other result, which the state machine gets unchanged.
    Input(Input<NodeAddress>),
}

/// A request of a peer that waits for the response of the state machine.
struct PendingReply {
    reply: DynReply,
    /// The version of the request's frame.
    version: u8,
    /// The sender and the request of a query, whose handler runs once the contacts are known.
    call: Option<(Contact<NodeAddress>, Call)>,
    exchange: Option<Exchange>,
}

/// The parts of a driver that the builder provides.
pub(crate) struct DriverParts {
    pub(crate) is_standalone: bool,
    /// Whether the store is deleted after the node has stopped.
    pub(crate) is_temporary: bool,
    /// The kind of network, which a joiner takes from its bootstrap nodes.
    pub(crate) network_kind: watch::Sender<kad_core::NetworkKind>,
    pub(crate) mode_choice: ModeChoice,
    pub(crate) mode: watch::Sender<Mode>,
    /// Set when a server with records becomes a client.
    pub(crate) was_server: Arc<AtomicBool>,
    pub(crate) machine: Kademlia<NodeAddress>,
    pub(crate) clock: Clock,
    pub(crate) tasks: Tasks,
    pub(crate) rpc: Arc<Rpc>,
    pub(crate) storage: Arc<Storage>,
    pub(crate) reader: Reader,
    pub(crate) commands: mpsc::Receiver<DriverCommand>,
    pub(crate) events: broadcast::Sender<Event<NodeAddress>>,
    pub(crate) table_state: watch::Sender<TableState>,
    pub(crate) join: watch::Receiver<JoinState>,
    pub(crate) recent_contacts: RecentContacts,
    /// The keys that sign republications of leased records.
    pub(crate) signers: Arc<[Keypair]>,
}

/// The driver. [`Driver::run`] ends on [`DriverCommand::Shutdown`], or when the last
/// [`Node`](crate::Node) is dropped.
pub(crate) struct Driver {
    parts: DriverParts,
    outbox: Outbox<NodeAddress>,
    /// When the next [`Input::Timeout`] is due.
    deadline: Instant,
    completions: mpsc::Sender<Completion>,
    queries: BTreeMap<QueryId, Query>,
    /// The tasks of requests in flight; the state machine limits their number.
    requests: BTreeMap<RequestId, Arc<RequestTask>>,
    /// The latest STORE for each voter, which may still take further records.
    open_stores: BTreeMap<NodeId, Weak<RequestTask>>,
    /// Requests that wait for their response; the transport limits those of peers.
    replies: BTreeMap<ReplyId, PendingReply>,
    /// Keeps the metadata and the verdicts of the contacts of the routing table.
    guards: BTreeMap<NodeId, PeerGuard>,
    next_reply: u64,
    /// Limits the reads of pages of subkeys, each of which verifies up to 64 signatures. Without it,
    /// one host that asks for pages delays other requests by up to 360 ms.
    page_reads: Arc<FairQueue>,
    /// Limits all other reads.
    reads: Arc<FairQueue>,
    /// `None` unless the store is the embedded store, which no other program changes.
    recent: Option<RecentRecords>,
    /// The subnet of the request that the state machine is handling, which waits for the reads that
    /// begin meanwhile. [`Source::UNKNOWN`] during other inputs.
    requester: Source,
    /// When this node last dialled an address that a peer has for this node's id.
    own_id_dialled: Option<Instant>,
}

impl Driver {
    /// Runs the event loop until shutdown. Returns the state machine, so that the caller can save
    /// its contacts.
    pub(crate) async fn run(parts: DriverParts) -> Kademlia<NodeAddress> {
        let (completions, mut completed) = mpsc::channel(MAX_COMPLETIONS);
        let (inbound, mut incoming) = mpsc::channel(MAX_INBOUND);
        let accepting = parts.rpc.clone().accept(inbound);
        let _accepting = TaskGuard::spawn(parts.tasks.lasting("transport", accepting));
        let page_reads = FairQueue::new(parts.rpc.environment.half_of_the_cores());
        let mut driver = Self {
            recent: parts.storage.is_embedded.then(RecentRecords::new),
            parts,
            outbox: Outbox::new(),
            deadline: Instant::now(),
            completions,
            queries: BTreeMap::new(),
            requests: BTreeMap::new(),
            open_stores: BTreeMap::new(),
            replies: BTreeMap::new(),
            guards: BTreeMap::new(),
            next_reply: 0,
            page_reads: Arc::new(page_reads),
            reads: Arc::new(FairQueue::new(MAX_READS)),
            requester: Source::UNKNOWN,
            own_id_dialled: None,
        };

        let mut commands = Vec::with_capacity(BATCH_SIZE);
        let mut results = Vec::with_capacity(BATCH_SIZE);
        let mut requests = Vec::with_capacity(BATCH_SIZE);
        let mut timer = pin!(sleep_until(driver.deadline));
        let mut restrictions = driver.parts.rpc.gate.restrictions();

        // Apply the bans once at startup, because a saved storing node may be banned.
        restrictions.mark_changed();
        let mut join = driver.parts.join.clone();
        driver.feed(Input::SetJoining { is_joining: true });
        join.mark_changed();

        let mut running = true;
        let mut catching_up = None;
        while running {
            tokio::select! {
                biased;
                // Apply new bans first, so that no later command uses a banned peer.
                Ok(()) = restrictions.changed() => driver.exclude_peers(),
                _ = completed.recv_many(&mut results, BATCH_SIZE) => {
                    for completion in results.drain(..) {
                        driver.complete(completion);
                    }
                }
                () = &mut timer => {
                    // If the timer fired very late, the process was stalled, and responses may
                    // still be waiting to be decoded. Give them a moment before timing requests
                    // out, but only once, or nothing would ever time out on a busy machine.
                    if catching_up.is_none() && timer.deadline().elapsed() > STALL_THRESHOLD {
                        catching_up = Some(Instant::now() + CATCH_UP_DELAY);
                    } else {
                        catching_up = None;
                        driver.feed(Input::Timeout);
                    }
                }
                count = driver.parts.commands.recv_many(&mut commands, BATCH_SIZE) => {
                    running = count > 0;
                    for command in commands.drain(..) {
                        running &= driver.execute(command);
                    }
                }
                // This branch must come after the commands, so that the state machine receives the
                // bootstrap nodes of a join attempt before it sees the attempt end.
                Ok(()) = join.changed() => {
                    let is_joining = *join.borrow_and_update() == JoinState::Joining;
                    driver.feed(Input::SetJoining { is_joining });
                }
                // If the transport has closed, the supervisor stops the node.
                1.. = incoming.recv_many(&mut requests, BATCH_SIZE) => {
                    for decoded in requests.drain(..) {
                        driver.on_decoded(decoded);
                    }
                }
            }

            // Re-arm the timer, since any input may have moved the state machine's deadline.
            let deadline = catching_up.map_or(driver.deadline, |until| driver.deadline.max(until));
            if timer.deadline() != deadline {
                timer.as_mut().reset(deadline);
            }
        }

        driver.stop()
    }

    fn feed(&mut self, input: Input<NodeAddress>) {
        let now = self.parts.clock.now();
        self.parts.machine.handle(now, input, &mut self.outbox);
        self.drain(now);
    }

    fn complete(&mut self, completion: Completion) {
        let (id, result) = match completion {
            Completion::Request(id, result) => (id, result),
            Completion::SlowRead(query, id, reading) => {
                return self.on_slow_read(query, id, reading);
            }
            Completion::FailedRead(query, id, error) => {
                return self.on_failed_read(query, id, error);
            }
            Completion::Input(input) => {
                if let Input::Store {
                    reply: StoreReply::Found { found, .. },
                    ..
                } = &input
                    && let Some(recent) = &mut self.recent
                {
                    recent.on_read(found);
                }
                return self.feed(input);
            }
        };
        self.requests.remove(&id);
        match result {
            Ok(verified) => {
                if let Some(address) = verified.confirmed_address {
                    self.feed(Input::AddressVerified { id, address });
                }
                let VerifiedResponse { response, rtt, .. } = verified;
                self.feed(Input::Response { id, response, rtt });
            }
            Err(failure) => self.feed(Input::Failure { id, failure }),
        }
    }

    /// Executes a command; returns false for a shutdown.
    fn execute(&mut self, command: DriverCommand) -> bool {
        match command {
            DriverCommand::Query {
                command,
                answer,
                peer_answers,
                caller,
            } => self.start_query(command, answer, peer_answers, &caller),
            DriverCommand::Cancel => {
                let dropped: Vec<_> = self
                    .queries
                    .extract_if(.., |_, query| query.answer.is_closed())
                    .collect();
                for (query, _) in dropped {
                    self.feed(Input::Cancel { query });
                }
            }
            DriverCommand::Input(input) => self.feed(input),
            DriverCommand::ModePolicy(policy) => {
                self.parts.mode_choice.policy = policy;
                self.update_mode();
            }
            DriverCommand::DetectedMode(mode) => {
                self.parts.mode_choice.detected = mode;
                self.update_mode();
            }
            DriverCommand::Inspect(inspect) => inspect(&self.parts.machine),
            DriverCommand::Lease {
                record,
                due,
                answer,
            } => self.lease(record, due, answer),
            DriverCommand::Shutdown => {
                // Tasks that end from now on have not failed.
                self.parts.commands.close();
                return false;
            }
        }
        true
    }

    fn update_mode(&mut self) {
        let mode = self.parts.mode_choice.mode();
        if mode != *self.parts.mode.borrow() {
            let client_mode = mode == Mode::Client;
            let has_replicas =
                self.parts.machine.config().stores && self.parts.storage.stats().records > 0;
            self.parts
                .was_server
                .fetch_or(client_mode && has_replicas, Ordering::Relaxed);
            self.feed(Input::SetMode { client_mode });
            self.parts.mode.send_replace(mode);
        }
    }

    fn on_decoded(&mut self, decoded: Decoded) {
        match decoded {
            Decoded::Request(incoming) => {
                self.requester = Source::of(&incoming.from);
                self.serve(incoming);
                self.requester = Source::UNKNOWN;
            }
            Decoded::Unvalidated {
                from,
                mut entries,
                screened,
            } => {
                let now = self.parts.clock.now();
                self.parts.machine.screen(now, &from, &mut entries);
                // The task may have panicked.
                let _ = screened.send(entries);
            }
        }
    }

    fn serve(&mut self, incoming: Incoming) {
        let Incoming {
            from,
            client_mode,
            request,
            reply,
            version,
        } = incoming;
        // Two nodes must not answer under one id.
        if self.parts.storage.may_be_taken_over() {
            return;
        }
        let reply_to = ReplyId(self.next_reply);
        self.next_reply += 1;
        let call = match &request {
            Request::Call(call) => Some((from.clone(), call.clone())),
            _ => None,
        };
        let exchange = Exchange::new(&from, &request);
        let pending = PendingReply {
            reply,
            version,
            call,
            exchange,
        };
        self.replies.insert(reply_to, pending);
        self.feed(Input::Request {
            from,
            client_mode,
            reply_to,
            request,
        });
    }

    /// Cancels queries and requests in flight.
    fn stop(mut self) -> Kademlia<NodeAddress> {
        self.requests.clear();
        // Dropping the senders notifies the callers.
        self.queries.clear();
        self.parts.machine
    }
}
