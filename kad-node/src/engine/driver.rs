//! The driver: the task that owns the state machine and connects it to clocks, sockets and the store.
//!
//! ```text
//!   Node ──commands──►┌────────┐──Output::Request──► a task: encode, send, receive, decode, verify ──┐
//!   transport ───────►│ driver │──Output::Response─► a task: encode, send                            │
//!     (decoded)       │  task  │──Output::Store────► the store's thread, or a reading task ─────────┤
//!   timer ───────────►└────────┘◄──────────────────────────── completions ─────────────────────────┘
//! ```
//!
//! Each turn handles a bounded batch of inputs: completions before the timer, commands, and new requests of peers. So a
//! timeout never wins against an answer that has already arrived. The driver awaits only its channels.

mod effects;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use kad_core::{
    Command, Contact, Event, Failure, Input, Kademlia, Keypair, Outbox, QueryId, Record, ReplyId, Request,
    RequestId, Response, StoreId, StoreReply, UnixTime, Verdict,
};
use kad_net::{Inbound, Transport, wire::Codec};
use kad_store::Reader;
use tokio::sync::{Semaphore, broadcast, mpsc, oneshot, watch};
use tokio::task::AbortHandle;
use tokio::time::Instant;

use crate::clock::{Clock, unix_now};
use crate::engine::membership::{RecentContacts, TableState};
use crate::storage::Storage;
use crate::storage::policy::Policy;

/// Completions that wait for the driver. Further tasks wait until there is space.
const MAX_COMPLETIONS: usize = 1024;
/// Requests of peers that wait for the driver. The transport holds back further ones, up to its own limit.
const MAX_INBOUND: usize = 256;
/// Contacts that are dialled at their former addresses at once. Further moves are accepted unchecked.
const MAX_ADDRESS_CHECKS: usize = 16;
/// Inputs of one kind that are handled in one turn, so that no kind starves the others.
const BATCH_SIZE: usize = 64;

/// If the timer fires this much too late, the process was suspended or waited for a processor.
const STALL_THRESHOLD: Duration = Duration::from_millis(50);
/// After such a delay, timeouts are postponed by this, as answers may have arrived that are still being decoded.
const CATCH_UP_DELAY: Duration = Duration::from_millis(50);

/// Where the event that ends a query goes.
pub(crate) type Answer<A> = oneshot::Sender<Event<A>>;

/// A closure that reads the state machine in the driver's task.
pub(crate) type Look<A> = Box<dyn FnOnce(&Kademlia<A>) + Send>;

/// Commands of a node to its driver.
pub(crate) enum DriverCommand<A> {
    Query {
        command: Command<A>,
        answer: Answer<A>,
    },
    /// Cancel the queries whose callers have dropped their futures.
    Cancel,
    /// Switch to client mode, or to server mode.
    Role {
        client_mode: bool,
    },
    Look(Look<A>),
    /// Pin a record, to be republished at `due`; the answer is the verdict of the store.
    Pin {
        record: Record,
        due: UnixTime,
        answer: oneshot::Sender<Verdict>,
    },
    /// Answer the request of a client on this machine.
    Serve {
        from: Contact<A>,
        request: Request,
        answer: oneshot::Sender<Response<A>>,
    },
    Shutdown,
}

/// Where the response to a request goes.
enum Requester<A, R> {
    Peer(R),
    Local(oneshot::Sender<Response<A>>),
}

/// Results that tasks and the store send to the driver.
pub(crate) enum Completion<A> {
    /// Progress of a request in flight.
    Progress {
        id: RequestId,
        sent: bool,
    },
    Response {
        id: RequestId,
        /// The verified address of the peer, if it differs from the one that was asked.
        at: Option<A>,
        response: Response<A>,
        rtt: Option<Duration>,
    },
    Failure {
        id: RequestId,
        failure: Failure,
    },
    Store {
        id: StoreId,
        reply: StoreReply,
    },
    /// A contact that was seen at another address still answers at its former one.
    Stays {
        contact: Contact<A>,
        not_at: A,
    },
    /// The contact no longer answers at its former address.
    Gone {
        contact: Contact<A>,
    },
}

/// A decoded request of a peer.
pub(crate) struct Incoming<A, R> {
    from: Contact<A>,
    client_mode: bool,
    request: Request,
    reply: R,
}

/// The parts of a driver.
pub(crate) struct DriverParts<T: Transport> {
    pub(crate) machine: Kademlia<T::Address>,
    pub(crate) clock: Clock,
    pub(crate) transport: Arc<T>,
    pub(crate) codec: Codec,
    pub(crate) client_mode: bool,
    pub(crate) policy: Arc<Policy>,
    pub(crate) storage: Arc<Storage>,
    pub(crate) reader: Reader,
    pub(crate) commands: mpsc::Receiver<DriverCommand<T::Address>>,
    pub(crate) events: broadcast::Sender<Event<T::Address>>,
    /// Whether the node has contacts, and has joined.
    pub(crate) table_state: watch::Sender<TableState>,
    /// Contacts to join through when all others are lost.
    pub(crate) recent_contacts: RecentContacts<T::Address>,
    /// Signs renewals of the node's own records.
    pub(crate) keypair: Keypair,
    /// Counts the bytes that comparisons and the resulting fetches took.
    pub(crate) repair_bytes: Arc<AtomicU64>,
}

/// The driver. [`Driver::run`] ends on [`DriverCommand::Shutdown`], or when the last [`Node`](crate::Node) is dropped.
pub(crate) struct Driver<T: Transport> {
    parts: DriverParts<T>,
    outbox: Outbox<T::Address>,
    /// When the state machine wants its next timeout.
    deadline: Instant,
    completions: mpsc::Sender<Completion<T::Address>>,
    queries: HashMap<QueryId, Answer<T::Address>>,
    /// The tasks of requests in flight; the state machine limits their number.
    requests: HashMap<RequestId, AbortHandle>,
    /// Requests that wait for their response; the transport limits those of peers.
    replies: HashMap<ReplyId, Requester<T::Address, T::Reply>>,
    next_reply: u64,
    /// Limits how many contacts are dialled at their former addresses.
    address_checks: Arc<Semaphore>,
    /// Limits the reads of provider pages, each of which verifies up to 64 signatures. Without it, one host that asks
    /// for pages delays other requests by up to 360 ms.
    page_reads: Arc<Semaphore>,
    /// When this node last dialled an address that a peer has for this node's id.
    own_id_dialled: Option<Instant>,
}

impl<T: Transport> Driver<T> {
    /// Runs until shutdown, and returns the state machine for its contacts.
    pub(crate) async fn run(parts: DriverParts<T>) -> Kademlia<T::Address> {
        let (completions, mut completed) = mpsc::channel(MAX_COMPLETIONS);
        let (inbound, mut incoming) = mpsc::channel(MAX_INBOUND);
        let accepting = tokio::spawn(accept(
            parts.transport.clone(),
            parts.codec.clone(),
            parts.policy.clone(),
            inbound,
        ));
        let mut driver = Self {
            parts,
            outbox: Outbox::new(),
            deadline: Instant::now(),
            completions,
            queries: HashMap::new(),
            requests: HashMap::new(),
            replies: HashMap::new(),
            next_reply: 0,
            address_checks: Arc::new(Semaphore::new(MAX_ADDRESS_CHECKS)),
            page_reads: half_of_the_cores(),
            own_id_dialled: None,
        };
        let mut commands = Vec::with_capacity(BATCH_SIZE);
        let mut done = Vec::with_capacity(BATCH_SIZE);
        let mut asked = Vec::with_capacity(BATCH_SIZE);
        let timer = tokio::time::sleep_until(driver.deadline);
        tokio::pin!(timer);
        let mut running = true;
        let mut catching_up = None;
        while running {
            tokio::select! {
                biased;
                _ = completed.recv_many(&mut done, BATCH_SIZE) => {
                    for completion in done.drain(..) {
                        driver.complete(completion);
                    }
                }
                () = &mut timer => {
                    // Postpone each timeout only once, or a busy machine would have no timeouts.
                    if catching_up.is_none() && timer.deadline().elapsed() > STALL_THRESHOLD {
                        catching_up = Some(tokio::time::Instant::now() + CATCH_UP_DELAY);
                    } else {
                        catching_up = None;
                        driver.feed(Input::Timeout);
                    }
                }
                taken = driver.parts.commands.recv_many(&mut commands, BATCH_SIZE) => {
                    running = taken > 0;
                    for order in commands.drain(..) {
                        running &= driver.execute(order);
                    }
                }
                taken = incoming.recv_many(&mut asked, BATCH_SIZE) => {
                    running = taken > 0;
                    for Incoming { from, client_mode, request, reply } in asked.drain(..) {
                        driver.serve(from, client_mode, request, Requester::Peer(reply));
                    }
                }
            }
            let deadline = driver.deadline;
            let deadline = catching_up.map_or(deadline, |until| deadline.max(until));
            if timer.deadline() != deadline {
                timer.as_mut().reset(deadline);
            }
        }
        accepting.abort();
        driver.stop()
    }

    fn feed(&mut self, input: Input<T::Address>) {
        let now = self.parts.clock.now();
        self.parts.machine.handle(now, input, &mut self.outbox);
        self.drain(now);
    }

    fn complete(&mut self, completion: Completion<T::Address>) {
        let input = match completion {
            Completion::Progress { id, sent } => Input::Progress { id, sent },
            Completion::Response {
                id,
                at,
                response,
                rtt,
            } => {
                self.requests.remove(&id);
                if let Some(address) = at {
                    self.feed(Input::Proven { id, address });
                }
                Input::Response { id, response, rtt }
            }
            Completion::Failure { id, failure } => {
                self.requests.remove(&id);
                Input::Failure { id, failure }
            }
            Completion::Store { id, reply } => Input::Store { id, reply },
            Completion::Stays { contact, not_at } => Input::Stays { contact, not_at },
            Completion::Gone { contact } => Input::Gone { contact },
        };
        self.feed(input);
    }

    /// Executes an order; returns false for a shutdown.
    fn execute(&mut self, order: DriverCommand<T::Address>) -> bool {
        match order {
            DriverCommand::Query { command, answer } => {
                let now = self.parts.clock.now();
                let query = self.parts.machine.query(now, command, &mut self.outbox);
                self.queries.insert(query, answer);
                self.drain(now);
            }
            DriverCommand::Cancel => {
                let dropped: Vec<_> = self.queries.extract_if(|_, answer| answer.is_closed()).collect();
                for (query, _) in dropped {
                    self.feed(Input::Cancel { query });
                }
            }
            DriverCommand::Role { client_mode } => {
                // Set first, as requests that the state machine sends in response must carry the new mode.
                self.parts.client_mode = client_mode;
                self.feed(Input::Role { client_mode });
            }
            DriverCommand::Look(look) => look(&self.parts.machine),
            DriverCommand::Pin { record, due, answer } => self.pin(record, due, answer),
            DriverCommand::Serve {
                from,
                request,
                answer,
            } => self.serve(from, true, request, Requester::Local(answer)),
            DriverCommand::Shutdown => return false,
        }
        true
    }

    fn serve(
        &mut self,
        from: Contact<T::Address>,
        client_mode: bool,
        request: Request,
        requester: Requester<T::Address, T::Reply>,
    ) {
        let reply_to = ReplyId(self.next_reply);
        self.next_reply += 1;
        self.replies.insert(reply_to, requester);
        self.feed(Input::Request {
            from,
            authenticated: true,
            client_mode,
            reply_to,
            request,
        });
    }

    /// Cancels queries and requests in flight.
    fn stop(mut self) -> Kademlia<T::Address> {
        for (_, request) in self.requests.drain() {
            request.abort();
        }
        // Dropping the senders notifies the callers.
        self.queries.clear();
        self.parts.machine
    }
}

/// Decodes requests from the transport, and passes them to the driver. A STORE is decoded in a task of its own, as
/// hashes and signatures take long to verify: 4 ms for 64 signed records. At most half of the processor cores do so, so
/// that a flood of them delays no other request.
async fn accept<T: Transport>(
    transport: Arc<T>,
    codec: Codec,
    policy: Arc<Policy>,
    inbound: mpsc::Sender<Incoming<T::Address, T::Reply>>,
) {
    let verifying = half_of_the_cores();
    while let Some(Inbound { from, frame, reply }) = transport.accept().await {
        let is_store = Codec::is_store(&frame);
        let admitted = admit(codec.clone(), policy.clone(), from, frame, reply, inbound.clone());
        if is_store {
            let verifying = verifying.clone();
            tokio::spawn(async move {
                // The semaphore is never closed.
                let _permit = verifying.acquire_owned().await;
                admitted.await;
            });
        } else {
            admitted.await;
        }
    }
}

async fn admit<A: kad_net::WireAddress, R: kad_net::Reply>(
    codec: Codec,
    policy: Arc<Policy>,
    from: Contact<A>,
    frame: bytes::Bytes,
    reply: R,
    inbound: mpsc::Sender<Incoming<A, R>>,
) {
    match codec.decode_request(unix_now(), frame) {
        Ok(decoded) => {
            let incoming = Incoming {
                from,
                client_mode: decoded.client_mode,
                request: policy.of_request(decoded.request),
                reply,
            };
            // If the driver has stopped, the reply is dropped, which notifies the peer.
            let _ = inbound.send(incoming).await;
        }
        Err(error) => {
            tracing::debug!(peer = %from.id, %error, "a request could not be decoded");
            let refusal: Response<A> = Response::Rejected(error.rejection());
            if let Ok(frame) = codec.encode_response(unix_now(), &refusal) {
                // A peer that does not read the refusal must not delay others. The transport limits the number of these
                // tasks.
                tokio::spawn(reply.send(frame));
            }
        }
    }
}

/// A limit for work that needs the processor, and that peers can cause.
fn half_of_the_cores() -> Arc<Semaphore> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    Arc::new(Semaphore::new(cores.div_ceil(2)))
}
