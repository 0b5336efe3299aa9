//! A complete node for any medium that carries datagrams (feature `wire`).
//!
//! [`Endpoint`] is a sans-IO driver of [`Kademlia`]: it takes and returns datagrams. It signs and
//! retransmits messages, validates addresses, and calls a [`RecordStore`]. `examples/udp.rs` runs
//! it over UDP.
//!
//! # Example
//!
//! Two endpoints in one process. Their addresses are the numbers 0 and 1; see
//! [`EncodeAddress`] for other kinds.
//!
// The example needs kad-store, which the published crate lacks, so `tests/documents` runs it.
#![cfg_attr(not(doctest), doc = include_str!("endpoint/example.md"))]
//!
//! # Source files
//!
//! | file | content |
//! |---|---|
//! | `config.rs`, `output.rs` | the settings; what the driver receives |
//! | `watch.rs` | what a watch reports |
//! | `packet.rs` | the bytes of a datagram |
//! | `requester.rs`, `pages.rs` | own requests: retransmission; splitting into pages |
//! | `responder.rs`, `fit.rs` | requests of peers: address validation and duplicates; shortening of responses |
//! | `tokens.rs`, `peers.rs` | address tokens and replays; bans and the rule for peers |

mod config;
mod fit;
mod output;
mod packet;
mod pages;
mod peers;
mod recent;
mod requester;
mod responder;
mod tokens;
mod watch;

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;

use bytes::Bytes;

pub use self::config::{Config, ConfigBuilder, ConfigError};
use self::output::Outputs;
pub use self::output::{Event, Output};
use self::packet::{Packet, Secret};
use self::requester::Requester;
use self::responder::Responder;
use self::watch::{MAX_WATCHES, Watch};
use crate::interface::outcome::{self, Finished};
use crate::operation::{Draft, Writer};
pub use crate::operation::{PutError, PutErrorKind, PutOptions};
use crate::protocol::message::Failure;
use crate::record::{Slot, chosen_key};
use crate::wire::EncodeAddress;
use crate::{
    Access, BanTarget, Command, Contact, Duration, Event as RawEvent, Input, Instant, Kademlia,
    Key, Keypair, Kind, Listing, NodeId, Now, Outbox, Output as RawOutput, QueryError, QueryId,
    Read, Record, RecordError, RecordStore, Rules, StoreOp, StoreReply, TooManyBans,
};

/// A Kademlia node that exchanges datagrams with addresses of type `A`, and keeps its records in
/// `S`. It is sans-IO.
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
/// deletes expired records, repairs replicas and republishes leased records.
///
/// Each query ends in exactly one [`Event`] with its id, unless it is cancelled. A lookup takes at
/// most 60 s. Beyond 256 concurrent queries, the result is
/// [`QueryError::TooMany`].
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
/// # Replays
///
/// A request is signed with its token, and remembered until that token has expired, so it is
/// executed only once. The response to each of the last 256 requests is sent at most 8 times.
/// Refusals of invalid requests are not counted.
///
/// # WebAssembly
///
/// The endpoint compiles for `wasm32-unknown-unknown`, as its driver supplies the clocks, the seed
/// and the medium. A browser has no UDP, so the medium may be WebRTC data channels or a WebSocket
/// relay of your own. Such endpoints talk only to other endpoints, and not to `kad-node`.
#[derive(Debug)]
pub struct Endpoint<A, S> {
    core: Kademlia<A>,
    outbox: Outbox<A>,
    /// When the core needs its next timeout.
    deadline: Instant,
    keypair: Arc<Keypair>,
    writer: Writer,
    config: Config,
    store: S,
    requester: Requester<A>,
    responder: Responder<A>,
    /// The watches by the query of their first read.
    watches: BTreeMap<QueryId, Watch>,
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
            watches: BTreeMap::new(),
            outputs: Outputs::new(),
            writer: Writer::new(config.rules().clone(), [keypair.clone()]),
            keypair: Arc::new(keypair),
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
    /// The result is the immutable value, or the newest version of each subkey at a quorum of the
    /// holders, for up to about 1,000 subkeys. The newest version of a signed record may be a
    /// tombstone. A key-value pair that was deleted, or has ended, is left out.
    ///
    /// The key of a key-value pair or a typed record is the [`chosen_key`] of its bytes.
    pub fn get(&mut self, now: Now, key: Key, kind: Kind) -> QueryId {
        self.query(now, self.read(key, kind))
    }

    /// Reads the records of one kind under a key now, and again at an interval of at least 1 s,
    /// until the watch is [cancelled](Self::cancel). Reports each difference in [`Event::Changed`].
    /// Versions that last for less than the interval may be skipped.
    ///
    /// # Errors
    /// [`QueryError::TooMany`] if the endpoint has 128 watches.
    pub fn watch(
        &mut self,
        now: Now,
        key: Key,
        kind: Kind,
        interval: Duration,
    ) -> Result<QueryId, QueryError> {
        if self.watches.len() >= MAX_WATCHES {
            return Err(QueryError::TooMany);
        }
        let id = self.start(now, self.read(key, kind));
        self.watches.insert(id, Watch::new(key, kind, interval, id));
        self.advance(now);
        Ok(id)
    }

    /// Stores a value under a key of 1 to 1,024 bytes. Ends in [`Event::Put`].
    ///
    /// Any node may write any key, and the last write wins. Without a [TTL](PutOptions::ttl()),
    /// this node republishes the value until it sees a version of another writer.
    ///
    /// The key and the value may together exceed [`max_value`](ConfigBuilder::max_value) by 55
    /// bytes.
    pub fn put_pair(&mut self, now: Now, key: &[u8], value: &[u8], options: PutOptions) -> QueryId {
        self.write(now, self.pair(key, Some(value)), options)
    }

    /// Reads a key-value pair: [`get`](Self::get) with the [`chosen_key`] of `key`. The
    /// [`author`](crate::record::RawRecord::author) of the record is its writer.
    pub fn get_pair(&mut self, now: Now, key: &[u8]) -> QueryId {
        self.get(now, chosen_key(key), Kind::KeyValue)
    }

    /// Deletes a key-value pair, whichever node has written it. Ends in [`Event::Put`].
    pub fn delete_pair(&mut self, now: Now, key: &[u8], options: PutOptions) -> QueryId {
        self.write(now, self.pair(key, None), options)
    }

    /// Writes a [`Draft`] or a finished [`Record`] of any kind. Ends in [`Event::Put`] once a
    /// [quorum](crate::quorum) has acknowledged it, and continues in the background.
    ///
    /// # Errors
    /// If a finished record breaks the [`rules`](Self::rules) of this endpoint. Nothing is stored
    /// then, and no event follows.
    pub fn put(
        &mut self,
        now: Now,
        draft: impl Into<Draft>,
        options: PutOptions,
    ) -> Result<QueryId, RecordError> {
        let draft = draft.into();
        if let Draft::Record(record) = &draft {
            Record::verify(record.as_raw().clone(), self.rules(), now.unix)?;
        }
        Ok(self.write(now, draft, options))
    }

    /// Stops republishing a record, which stays until it expires. Returns false if the store has
    /// failed.
    #[must_use]
    pub fn end_lease(&mut self, now: Now, slot: Slot) -> bool {
        matches!(
            self.execute(now, StoreOp::EndLease { slot }),
            StoreReply::LeaseEnded
        )
    }

    /// Ends a running query or a watch without an event. A cancelled put may have stored or leased
    /// its record. A query that has already ended keeps its event.
    pub fn cancel(&mut self, now: Now, query: QueryId) {
        let read = self.watches.remove(&query).and_then(|watch| watch.read);
        let query = read.unwrap_or(query);
        self.handle(now, Input::Cancel { query });
    }

    /// Bans a node or a subnet for this time, which replaces the time of an earlier ban. A banned
    /// peer gets no response, and leaves the routing table; repair replaces its replicas. Subnets
    /// apply to the [`hosts`](crate::Address::hosts) of an address.
    ///
    /// # Errors
    /// If the endpoint has [`MAX_BANS`](crate::MAX_BANS) bans.
    pub fn ban(
        &mut self,
        now: Now,
        target: impl Into<BanTarget>,
        duration: Duration,
    ) -> Result<(), TooManyBans> {
        let bans = &mut self.responder.peers.bans;
        bans.insert(now.monotonic, target.into(), now.monotonic + duration)?;
        self.recheck_peers(now);
        Ok(())
    }

    /// Lifts the ban of exactly this target. Returns whether it was in force.
    pub fn unban(&mut self, now: Now, target: impl Into<BanTarget>) -> bool {
        let bans = &mut self.responder.peers.bans;
        bans.remove(now.monotonic, target.into())
    }

    /// The bans in force, with their ends.
    pub fn bans(&self, now: Now) -> impl Iterator<Item = (BanTarget, Instant)> {
        self.responder.peers.bans.iter(now.monotonic)
    }

    /// Sets the rule that decides about peers which are not banned, and applies it to the routing
    /// table. Default: all peers have full access.
    ///
    /// The rule is called for each request that this node receives, with the proven id and address
    /// of its sender. It is also called before each request that this node sends; only that id can
    /// answer it. A panic of the rule reaches the caller of the endpoint.
    pub fn admit_peers(
        &mut self,
        now: Now,
        rule: impl Fn(&Contact<A>) -> Access + Send + Sync + 'static,
    ) {
        self.responder.peers.rule = Some(Box::new(rule));
        self.recheck_peers(now);
    }

    /// Removes the contacts that are no longer admitted fully. Call it when the state on which the
    /// [rule](Self::admit_peers) depends has changed.
    pub fn recheck_peers(&mut self, now: Now) {
        let contacts = self.core.table().contacts().map(|entry| entry.contact);
        let excluded = contacts.filter(|contact| !self.is_admitted(now, contact));
        for id in Vec::from_iter(excluded.map(|contact| contact.id)) {
            self.handle(now, Input::Exclude { id });
        }
    }

    fn read(&self, key: Key, kind: Kind) -> Command<A> {
        Command::Get {
            key,
            kind,
            read: Read::of(kind),
            quorum: None,
            allow_stale: self.config.allow_stale,
        }
    }

    fn is_admitted(&self, now: Now, peer: &Contact<A>) -> bool {
        self.responder.peers.access(now.monotonic, peer) == Access::Full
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
        self.read_due_watches(now);
    }

    /// The next output; [`Output::Timeout`] if nothing is left to do.
    ///
    /// Up to 4,096 datagrams wait for this call, and further datagrams are lost. Results of queries
    /// are never lost.
    pub fn poll_output(&mut self) -> Output<A> {
        self.outputs.pop().unwrap_or_else(|| {
            let reads = self.watches.values().map(|watch| watch.due);
            Output::Timeout(reads.fold(self.deadline.min(self.requester.deadline()), Instant::min))
        })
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

    /// The store, for changes.
    pub const fn store_mut(&mut self) -> &mut S {
        &mut self.store
    }

    fn read_due_watches(&mut self, now: Now) {
        let due = self
            .watches
            .extract_if(.., |_, watch| watch.due <= now.monotonic);
        for (id, mut watch) in Vec::from_iter(due) {
            watch.read = Some(self.start(now, self.read(watch.key, watch.kind)));
            watch.due = Instant::MAX;
            self.watches.insert(id, watch);
        }
        self.advance(now);
    }

    fn pair(&self, key: &[u8], value: Option<&[u8]>) -> Draft {
        Draft::Pair {
            writer: Arc::clone(&self.keypair),
            key: Bytes::copy_from_slice(key),
            value: value.map(Bytes::copy_from_slice),
        }
    }

    fn write(&mut self, now: Now, draft: Draft, options: PutOptions) -> QueryId {
        let writer = self.writer.clone();
        self.query(
            now,
            Command::Put {
                draft,
                options,
                writer,
            },
        )
    }

    fn execute(&mut self, now: Now, op: StoreOp) -> StoreReply {
        self.store
            .execute(op, &self.writer.signers, &self.writer.rules, now.unix)
    }

    /// Starts a query, whose outputs wait for [`advance`](Self::advance).
    fn start(&mut self, now: Now, command: Command<A>) -> QueryId {
        self.core.query(now, command, &mut self.outbox)
    }

    fn query(&mut self, now: Now, command: Command<A>) -> QueryId {
        let query = self.start(now, command);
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
                RawOutput::Request { id, to, .. } if !self.is_admitted(now, &to) => {
                    let failure = Failure::Excluded;
                    let input = Input::Failure { id, failure };
                    self.core.handle(now, input, &mut self.outbox);
                }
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
                    let reply = self.execute(now, op);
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
            RawEvent::Found(read) => return self.on_read(now, read),
            RawEvent::Written(put) => Event::Put(put.query, put.result),
            RawEvent::Closest(lookup) => {
                Event::Closest(lookup.query, lookup.result.map(|closest| closest.0))
            }
            RawEvent::Bootstrapped(join) => {
                Event::Bootstrapped(join.query, join.result.map(|table| table.contacts))
            }
            RawEvent::Isolated => Event::Isolated,
            // Its request was in flight, or it waited as a replacement, when it lost its access.
            RawEvent::ContactAdded(contact) if !self.is_admitted(now, &contact) => {
                let input = Input::Exclude { id: contact.id };
                return self.core.handle(now, input, &mut self.outbox);
            }
            _ => return,
        };
        self.outputs.emit(event);
    }

    fn on_read(&mut self, now: Now, Finished { query, result, .. }: Finished<outcome::Found<A>>) {
        let mut watches = self.watches.iter_mut();
        let Some((&id, watch)) = watches.find(|(_, watch)| watch.read == Some(query)) else {
            let listing = result.map(|found| {
                let is_confirmed = found.is_confirmed();
                let mut items = found.records;
                items.retain(|record| record.kind() != Kind::KeyValue || record.is_live(now.unix));
                let is_complete = found.is_complete;
                Listing {
                    items,
                    is_complete,
                    is_confirmed,
                }
            });
            return self.outputs.emit(Event::Got(query, listing));
        };
        watch.schedule(now.monotonic);
        if result.is_err() {
            watch.on_error();
        }
        let change = result.map(|found| {
            let is_confirmed = found.is_confirmed();
            let items = [found.records, found.withdrawals].concat();
            let is_complete = found.is_complete;
            watch.update(
                Listing {
                    items,
                    is_complete,
                    is_confirmed,
                },
                now.unix,
            )
        });
        if let Some(change) = change.transpose() {
            self.outputs.emit(Event::Changed(id, change));
        }
    }
}
