//! A complete node for any medium that carries datagrams.
//!
//! | file | content |
//! |---|---|
//! | `config.rs`, `output.rs` | the settings; what the driver receives |
//! | `put.rs` | the steps of a put, and when it succeeds |
//! | `packet.rs` | the bytes of a datagram |
//! | `requester.rs`, `pages.rs` | own requests: retransmission; splitting into pages |
//! | `responder.rs`, `fit.rs` | requests of peers: address validation and duplicates; shortening of responses |

mod config;
mod fit;
mod output;
mod packet;
mod pages;
mod put;
mod recent;
mod requester;
mod responder;

use alloc::collections::BTreeMap;
use alloc::sync::Arc;

pub use self::config::{Config, ConfigBuilder, ConfigError};
use self::output::Outputs;
pub use self::output::{Event, Output};
use self::packet::{Packet, Secret};
use self::put::{Put, Step};
pub use self::put::{PutError, PutOptions, Stored};
use self::requester::Requester;
use self::responder::Responder;
use crate::raw::{Command, Event as RawEvent, Input, Kademlia, Outbox, Output as RawOutput, Read};
use crate::wire::EncodeAddress;
use crate::{
    Contact, Instant, Key, Keypair, Kind, NodeId, Now, QueryId, Record, RecordStore, Rules,
};

/// A Kademlia node that exchanges datagrams with addresses of type `A`, and keeps its records in
/// `S`. It does no I/O.
///
/// # Driving an endpoint
///
/// 1. Call [`poll_output`](Self::poll_output) and carry out each output, until it returns
///    [`Output::Timeout`].
/// 2. Wait for a datagram, but no longer than until that time.
/// 3. Call [`handle_datagram`](Self::handle_datagram) or [`handle_timeout`](Self::handle_timeout),
///    or start a query. Continue with step 1.
///
/// The monotonic clock of [`Now`] must not go back. While it is driven, the endpoint serves peers,
/// deletes expired records, repairs replicas and renews pinned records.
///
/// Each query ends in exactly one [`Event`] with its id, unless it is cancelled. A lookup takes at
/// most 60 s. Beyond 256 concurrent queries, the result is
/// [`QueryError::TooMany`](crate::QueryError::TooMany).
///
/// # The medium
///
/// The medium may lose, duplicate, reorder and forge datagrams; requests are retransmitted. It must
/// carry [`max_frame`](ConfigBuilder::max_frame) bytes in one piece, with round trips below 1 s.
/// Messages are signed but not encrypted, and there is no congestion control. Endpoints do not
/// interoperate with the QUIC nodes of `kad-node`.
///
/// # Amplification
///
/// A peer proves its address by repeating a token that was sent there at most 20 min ago. A
/// datagram without this proof has no effect but a reply of 17 bytes, and a shorter datagram gets
/// no reply. That is well within the factor 3 of RFC 9000, section 8. When this node itself asks an
/// unproven address, such as a contact that a peer has named, it sends only datagrams of 17 bytes
/// until the address answers.
///
/// An eavesdropper can replay a request from a proven address while its token is valid. Each of the
/// last 256 requests is executed once and answered at most 8 times. Refusals of invalid requests
/// are not counted.
#[derive(Debug)]
pub struct Endpoint<A, S> {
    core: Kademlia<A>,
    outbox: Outbox<A>,
    /// When the core needs its next timeout.
    deadline: Instant,
    keypair: Keypair,
    config: Config,
    store: S,
    requester: Requester<A>,
    responder: Responder<A>,
    /// The running puts by the query of their current step, each with the id that the application
    /// knows.
    puts: BTreeMap<QueryId, (QueryId, Put<A>)>,
    outputs: Outputs<A>,
}

impl<A: EncodeAddress, S: RecordStore> Endpoint<A, S> {
    /// A node without contacts, whose id is the hash of the public key.
    ///
    /// Pass a new random `seed` at each start, so that datagrams of an earlier run are invalid. The
    /// same arguments and calls give the same outputs.
    #[must_use]
    pub fn new(keypair: Keypair, config: Config, store: S, seed: u64, now: Now) -> Self {
        let secret = Secret::new(&keypair, seed);
        Self {
            core: Kademlia::new(keypair.node_id(), Arc::clone(&config.core), seed, now),
            outbox: Outbox::new(),
            deadline: now.monotonic,
            requester: Requester::new(keypair.clone(), config.clone(), secret.clone()),
            responder: Responder::new(keypair.clone(), config.clone(), secret),
            puts: BTreeMap::new(),
            outputs: Outputs::new(),
            keypair,
            config,
            store,
        }
    }

    /// Joins the network through the first 64 of `peers`. Ends in [`Event::Bootstrapped`]. The
    /// first node of a network does not bootstrap.
    pub fn bootstrap(&mut self, now: Now, peers: &[Contact<A>]) -> QueryId {
        self.query(
            now,
            Command::Bootstrap {
                contacts: peers.to_vec(),
            },
        )
    }

    /// Finds the k peers closest to a key. Ends in [`Event::Closest`].
    pub fn closest(&mut self, now: Now, key: Key) -> QueryId {
        self.query(now, Command::FindNode { target: key })
    }

    /// Reads the records of one kind under a key. Ends in [`Event::Got`].
    ///
    /// The result is the immutable value, the newest version of the mutable record at a quorum of
    /// its holders, or up to about 1,000 providers. The newest version may be a
    /// [tombstone](crate::raw::RawRecord::is_tombstone).
    pub fn get(&mut self, now: Now, key: Key, kind: Kind) -> QueryId {
        let read = match kind {
            Kind::Immutable => Read::First,
            Kind::Mutable => Read::Quorum(self.config.core.read_quorum()),
            Kind::Provider => Read::Providers(usize::MAX),
        };
        self.query(now, Command::FindValue { key, kind, read })
    }

    /// Stores a record at the k nodes closest to its key. Ends in [`Event::Put`] when all have
    /// answered or failed.
    ///
    /// Create the record with the [`rules`](Self::rules) of this endpoint. To update a mutable
    /// record, [`get`](Self::get) it, sign its [`next_version`](crate::record::next_version), and
    /// set [`PutOptions::expected`].
    ///
    /// # Errors
    /// [`PutError::Record`], [`PutError::LifetimeTooShort`] or [`PutError::NotASuccessor`]. Nothing
    /// is stored then, and no event follows.
    pub fn put(
        &mut self,
        now: Now,
        record: Record,
        options: PutOptions,
    ) -> Result<QueryId, PutError> {
        let (put, command) = Put::start(record, options, self.rules(), now.unix)?;
        let query = self.core.query(now, command, &mut self.outbox);
        self.puts.insert(query, (query, put));
        self.advance(now);
        Ok(query)
    }

    /// Ends a running query without an event. A cancelled put may have stored or pinned its record.
    /// A query that has already ended keeps its event.
    pub fn cancel(&mut self, now: Now, query: QueryId) {
        let put = self.puts.extract_if(.., |_, (id, _)| *id == query).next();
        let query = put.map_or(query, |(step, _)| step);
        self.handle(now, Input::Cancel { query });
    }

    /// Handles a datagram with the source address `from`. Invalid and oversized datagrams are
    /// ignored.
    pub fn handle_datagram(&mut self, now: Now, from: A, bytes: &[u8]) {
        if bytes.len() > self.config.max_frame() {
            return;
        }
        let out = &mut self.outputs;
        let input = match Packet::parse(bytes) {
            Some(Packet::Request { id, token, message }) => self
                .responder
                .on_request(now, from, id, token, message, out),
            Some(Packet::Response { id, message }) => {
                self.requester.on_response(now, from, id, message, out)
            }
            Some(Packet::Retry { id, token }) => {
                return self.requester.on_retry(now, id, token, out);
            }
            None => None,
        };
        if let Some(input) = input {
            self.handle(now, input);
        }
    }

    /// Does the work that is due. Call it at the time of [`Output::Timeout`], even if datagrams
    /// keep arriving. An early call is harmless.
    pub fn handle_timeout(&mut self, now: Now) {
        if self.deadline <= now.monotonic {
            self.handle(now, Input::Timeout);
        }
        self.requester.retransmit(now, &mut self.outputs);
    }

    /// The next output; [`Output::Timeout`] if nothing is left to do.
    ///
    /// Up to 4,096 datagrams wait for this call, and further datagrams are lost. Results of queries
    /// are never lost.
    pub fn poll_output(&mut self) -> Output<A> {
        self.outputs
            .pop()
            .unwrap_or_else(|| Output::Timeout(self.deadline.min(self.requester.deadline())))
    }

    /// The id of this node. Peers need it with the address to [`bootstrap`](Self::bootstrap).
    #[must_use]
    pub const fn id(&self) -> NodeId {
        self.core.local_id()
    }

    /// The rules of the network, with which a [`Record`] is created.
    #[must_use]
    pub const fn rules(&self) -> &Rules {
        self.config.rules()
    }

    /// The state machine, for its routing table and counters.
    #[must_use]
    pub const fn raw(&self) -> &Kademlia<A> {
        &self.core
    }

    /// The store.
    #[must_use]
    pub const fn store(&self) -> &S {
        &self.store
    }

    /// The store, for example to end a pin with `unpin` and `flush` of `kad_store::Store`.
    pub const fn store_mut(&mut self) -> &mut S {
        &mut self.store
    }

    fn query(&mut self, now: Now, command: Command<A>) -> QueryId {
        let query = self.core.query(now, command, &mut self.outbox);
        self.advance(now);
        query
    }

    fn handle(&mut self, now: Now, input: Input<A>) {
        self.core.handle(now, input, &mut self.outbox);
        self.advance(now);
    }

    /// Carries out the outputs of the core until it waits for a peer or a timer.
    fn advance(&mut self, now: Now) {
        while let Some(output) = self.outbox.pop() {
            match output {
                RawOutput::Request { id, to, request } => {
                    let rtt = self.core.table().get(to.id).and_then(|entry| entry.rtt);
                    if let Some(failure) =
                        self.requester
                            .start(now, id, to, request, rtt, &mut self.outputs)
                    {
                        self.core.handle(now, failure, &mut self.outbox);
                    }
                }
                RawOutput::Cancel { id } => self.requester.end(now, id),
                RawOutput::Response { reply_to, response } => {
                    self.responder
                        .respond(now, reply_to, response, &mut self.outputs);
                }
                RawOutput::Store { id, op } => {
                    let reply =
                        self.store
                            .execute(op, &self.keypair, self.config.rules(), now.unix);
                    self.core
                        .handle(now, Input::Store { id, reply }, &mut self.outbox);
                }
                RawOutput::Event(event) => self.on_event(now, event),
                RawOutput::Deadline(at) => self.deadline = at,
            }
        }
    }

    fn on_event(&mut self, now: Now, event: RawEvent<A>) {
        let event = match event {
            RawEvent::Found(read) if let Some((id, put)) = self.puts.remove(&read.query) => {
                return self.continue_put(now, id, put.on_read(read.result));
            }
            RawEvent::Stored(write) if let Some((id, put)) = self.puts.remove(&write.query) => {
                return self.continue_put(now, id, put.on_written(write.result));
            }
            RawEvent::Found(read) => Event::Got(read.query, read.result.map(|found| found.records)),
            RawEvent::Closest(lookup) => {
                Event::Closest(lookup.query, lookup.result.map(|closest| closest.0))
            }
            RawEvent::Bootstrapped(join) => {
                Event::Bootstrapped(join.query, join.result.map(|table| table.contacts))
            }
            RawEvent::Isolated => Event::Isolated,
            _ => return,
        };
        self.outputs.emit(event);
    }

    fn continue_put(&mut self, now: Now, id: QueryId, step: Result<Step<A>, PutError>) {
        match step {
            Ok(Step::Query(put, command)) => {
                let query = self.core.query(now, command, &mut self.outbox);
                self.puts.insert(query, (id, *put));
            }
            Ok(Step::Done(stored)) => self.outputs.emit(Event::Put(id, Ok(stored))),
            Err(error) => self.outputs.emit(Event::Put(id, Err(error))),
        }
    }
}
