//! The Kademlia DHT as a sans-IO state machine.
//!
//! This crate contains the protocol logic: the routing table, iterative lookups, quorum reads and
//! writes, replication and repair. It is `no_std` (with `alloc`) and performs no I/O. Your code,
//! the *driver*, owns the socket, the store and the clock. The same seed and inputs always produce
//! the same outputs, so the code that runs over QUIC also runs in a deterministic simulation.
//!
//! Use this crate to run a DHT on your own runtime, without a runtime, or in a simulator. If you
//! want a complete node on tokio, use `kad-node` instead.
//!
//! # Example
//!
//! Alice pings Bob. We play the driver for both nodes, and carry the messages by hand:
//!
//! ```
//! use std::sync::Arc;
//!
//! use kad_core::{
//!     Command, Config, Contact, Event, Input, Instant, Kademlia, Keypair, Now, Outbox, Output,
//!     ReplyId, UnixTime,
//! };
//!
//! // The driver supplies the time, a random seed and the address type (here, `u32`).
//! let now = Now { monotonic: Instant::ZERO, unix: UnixTime::from_secs(1_800_000_000) };
//! let config = Arc::new(Config::default());
//! let new_node = |seed: u8| {
//!     let id = Keypair::from_secret(&[seed; 32]).node_id();
//!     Kademlia::<u32>::new(id, Arc::clone(&config), seed.into(), now)
//! };
//! let mut alice = new_node(1);
//! let mut bob = new_node(2);
//!
//! // Alice starts a query. She sends nothing herself, but leaves a request in the outbox.
//! let mut outbox = Outbox::new();
//! let contact = Contact::new(bob.local_id(), 2);
//! alice.query(now, Command::Ping { contact }, &mut outbox);
//! let Some(Output::Request { id, request, .. }) = outbox.pop() else { panic!("no request") };
//! assert!(matches!(outbox.pop(), Some(Output::Deadline(_))));
//!
//! // Deliver the request to Bob, and pick up his response.
//! let mut bobs_outbox = Outbox::new();
//! let from = Contact::new(alice.local_id(), 1);
//! let input = Input::Request { from, client_mode: false, reply_to: ReplyId(0), request };
//! bob.handle(now, input, &mut bobs_outbox);
//! while let Some(output) = bobs_outbox.pop() {
//!     if let Output::Response { response, .. } = output {
//!         alice.handle(now, Input::Response { id, response, rtt: None }, &mut outbox);
//!     }
//! }
//!
//! // The query ends with an event, and Bob is now in Alice's routing table.
//! let mut outputs = std::iter::from_fn(|| outbox.pop());
//! assert!(outputs.any(|output| matches!(output, Output::Event(Event::Pong(_)))));
//! assert!(alice.table().get(bob.local_id()).is_some());
//! ```
//!
//! A real driver does this in a loop: it waits for a message or for the deadline, calls
//! [`Kademlia::handle`], and carries out every output. [`Command::Put`] and [`Command::Get`] need
//! no extra logic, because the state machine runs the lookup and counts the [`quorum`] itself.
//! `examples/tcp.rs` is a complete driver over TCP. If your medium carries datagrams, [`endpoint`]
//! already does most of a driver's work.
//!
//! # Main types
//!
//! - [`Keypair`] is a node's identity, and its [`NodeId`] is a hash of the public key. A
//!   [`Contact`] is an id together with an [`Address`].
//! - [`Config`] holds the settings, such as the bucket size *k* and the lookup parallelism.
//! - [`Kademlia`] is the state machine of one node. Each input comes with the current time, a
//!   [`Now`].
//! - [`Command`] starts a query, for example a bootstrap, a put or a get.
//! - [`Output`] asks the driver to do something. Outputs are collected in an [`Outbox`].
//! - [`Input`] reports what has happened: a message, a timeout or a reply from the store.
//! - [`StoreOp`] and [`StoreReply`] are the interface to the store. `kad-store` can execute these
//!   operations for you.
//! - [`Event`] delivers the result of a query, or reports a change in the node's state.
//! - [`Record`] is a verified record. Implement [`RecordType`] to define your own kind of record.
//!
//! # Features
//!
//! No feature is enabled by default.
//!
//! - `wire`: the message codec in [`wire`], and [`endpoint`].
//! - `mainline`: a sans-IO client for BitTorrent's Mainline DHT. Implies `wire`.
//! - `std`: `Now::system`, which reads the operating system's clocks.
//! - `serde`: `Serialize` and `Deserialize` for ids, keys, contacts, unverified records and
//!   [protocol messages](protocol).
//! - `tracing`: a span for each [`Command`], repair and republishing, which ends with its quorum and
//!   its cost. The span of a command is a child of the span in which [`Kademlia::query`] is called.
//!
//! # The contract
//!
//! A driver must follow these rules. In tests,
//! [`contract::Checked`](crate::driver::contract::Checked) helps you check yours.
//!
//! 1. Start queries with [`Kademlia::query`], and pass everything else to [`Kademlia::handle`]. The
//!    monotonic clock must never go backwards, but the wall clock may jump.
//! 2. Carry out the outputs in the [`Outbox`] in order.
//! 3. When the most recent [`Output::Deadline`] is reached, first pass any messages that have
//!    already arrived, and then [`Input::Timeout`]. The first call outputs the first deadline. An
//!    early timeout is harmless.
//! 4. Authenticate peers: verify the sender's id for every request, and check that every response
//!    comes from the peer that was asked.
//! 5. Never reuse a [`ReplyId`].
//! 6. In a cluster, save what the module [`cluster`] lists.
//!
//! Every request, store operation and query gets exactly one answer:
//!
//! | this | is answered by |
//! |---|---|
//! | [`Output::Request`] | [`Input::Response`] or [`Input::Failure`], unless [`Output::Cancel`] comes first |
//! | [`Output::Store`] | [`Input::Store`] |
//! | [`Input::Request`] | [`Output::Response`], immediately or after an [`Input::Store`] |
//! | [`Kademlia::query`] | the [`Event`] documented for the [`Command`], unless [`Input::Cancel`] comes first |
//!
//! The state machine times out requests itself, so a transport needs no timeout. Late and duplicate
//! responses are ignored. Handling an input never fails: invalid messages from peers are counted in
//! [`Stats`].
//!
//! # Bounds
//!
//! Every collection has a size limit. Fixed limits are documented on their constants, and
//! [`Config`] sets the rest:
//!
//! | what | limit | at the limit |
//! |---|---|---|
//! | contacts per bucket, and its replacement cache | [`TableConfig`](crate::routing::table::TableConfig) | a new contact waits in the cache, and the oldest contact may be pinged; a full cache drops its oldest entry |
//! | contacts per subnet | [`SubnetLimits`](crate::routing::table::SubnetLimits) | additional contacts [only fill unused space](crate::routing::table::RoutingTable::surplus) |
//! | application queries | [`Config::max_queries`] | [`QueryError::TooMany`] |
//! | queries, including read repairs and background writes | twice [`Config::max_queries`] | the read repair is skipped, or the background write is cancelled |
//! | in-flight requests per lookup | [`Config::alpha`] per path; *k* near the target or when the lookup stalls | additional requests wait |
//! | incoming requests waiting for the store | [`Tuning::max_pending_requests`](driver::Tuning::max_pending_requests) | [`Rejection::Busy`](protocol::Rejection::Busy) |
//! | writes to one record in an open network | one per [`Tuning::rewrite_interval`](driver::Tuning::rewrite_interval), with a burst of 16 | [`Verdict::RateLimited`] |
//!
//! # Terms
//!
//! The API uses a few terms that are not in the Kademlia paper:
//!
//! - A *holder* is a node that stores a replica of a record. [`replication::sort_holders`] ranks
//!   the candidates.
//! - A [*slot*](record::Slot) is a record's key, kind and subkey. A store keeps one version per
//!   slot.
//! - A [*verdict*](Verdict) is one node's answer to a write: an acknowledgement, or the reason for
//!   a refusal.
//! - A *lease* is a record that this node republishes, and so never expires from its own store. The
//!   *due time* says when to republish it next.
//! - A record's [*source*](limits::Source) is the subnet of the peer that sent it. Quotas are
//!   counted per source.
//! - A [*mark*](record::RawRecord::mark) is a 96-bit hash of one version of a record. Holders use
//!   marks to compare their stores.
//!
//! This crate is part of Nautilus KAD. Paths such as `docs/reference/protocol.md` refer to the
//! project's source repository. To read the implementation, start with
//! `docs/design/architecture.md`.
#![no_std]
#![forbid(unsafe_code)]
#![warn(missing_docs)]

extern crate alloc;
#[cfg(feature = "std")]
extern crate std;

mod clocks;
pub mod cluster;
mod config;
mod contact;
pub mod crypto;
pub mod driver;
#[cfg(feature = "wire")]
pub mod endpoint;
mod error_chain;
mod id;
mod interface;
mod kademlia;
pub mod limits;
mod lookup;
#[cfg(feature = "mainline")]
pub mod mainline;
mod network;
pub mod operation;
pub mod protocol;
mod query;
pub mod quorum;
pub mod record;
pub mod replication;
mod rng;
#[doc(hidden)]
pub mod roster;
pub mod routing;
mod slab;
mod task;
mod time;
#[cfg(feature = "wire")]
pub mod wire;

pub use self::config::Config;
pub use self::contact::{Address, Contact};
pub use self::crypto::{Keypair, PublicKey};
pub use self::error_chain::ErrorChain;
pub use self::id::{Distance, Key, NodeId, ParseIdError, Subkey};
pub use self::interface::input::{
    Command, Input, QueryId, Read, ReplyId, RequestId, StoreId, StoreReply,
};
pub use self::interface::outcome;
pub use self::interface::output::{Event, Outbox, Output, StoreOp};
pub use self::interface::record_store::RecordStore;
pub use self::interface::stats::Stats;
pub use self::kademlia::Kademlia;
pub use self::limits::access::{
    Access, BanTarget, MAX_BANS, ParseBanTargetError, Subnet, TooManyBans,
};
pub use self::network::{NetworkId, NetworkKind, Parameters};
pub use self::outcome::QueryError;
pub use self::query::listing::Listing;
pub use self::record::{
    Announcement, Checked, KeyValueVersion, Kind, Record, RecordError, RecordType, RecordTypeId,
    Rules, SignedVersion, Verdict,
};
pub use self::time::{Duration, Instant, Now, UnixTime};
