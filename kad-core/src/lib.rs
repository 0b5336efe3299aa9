//! Kademlia as a sans-IO state machine: no clock, socket, thread, disk or entropy.
//!
//! [`Kademlia`] is one node of the DHT. It is a function from an [`Input`] to [`Output`]s, with one
//! timer. The caller, the *driver*, owns the socket, the store and the clock; the same inputs give
//! the same outputs. So the same code runs over QUIC, and with a hundred thousand nodes in one
//! simulation. No input can fail: an invalid message of a peer increments a counter in [`Stats`].
//!
//! A node keeps a table of contacts that have answered it: many near its own id, few far away. A
//! **lookup** asks the closest known contacts for closer ones until the k closest have answered.
//! **Reading** is a lookup that asks for the value and stops when it has it. **Writing** is a
//! lookup that sends STORE to the k closest it finds. If a response is late, the lookup asks
//! another contact as well; a contact that misses two PINGs leaves the table. When it joins, and
//! then once an hour, a node compares hashes of its records with its neighbours and fetches the
//! difference. It stores its leased records again once a day, or after half of their TTL if that
//! is sooner.
//!
//! [`Command::Put`] and [`Command::Get`] run all steps of a write and of a read, up to the
//! [`quorum`]. The driver only carries messages, proves the ids of peers, and calls a store:
//! `examples/tcp.rs` is a complete driver over TCP. For a medium that carries datagrams,
//! [`endpoint`] has a ready driver (feature `wire`).
//!
//! # Example
//!
//! Two nodes in one process, over a link with a delay of 1 ms:
//!
//! ```
//! use std::collections::VecDeque;
//! use std::sync::Arc;
//!
//! use kad_core::{
//!     Command, Config, Contact, Duration, Event, Input, Instant, Kademlia, Keypair, Now, Outbox,
//!     Output, ReplyId, StoreReply, UnixTime, outcome,
//! };
//!
//! let config = Arc::new(Config::default());
//! let mut now = Now { monotonic: Instant::ZERO, unix: UnixTime::from_secs(1_800_000_000) };
//! let ids = [1, 2].map(|secret| Keypair::from_secret(&[secret; 32]).node_id());
//! // The address of a node is its index in this array.
//! let mut nodes = ids.map(|id| Kademlia::<u32>::new(id, Arc::clone(&config), 7, now));
//! let contact = |node: u32| Contact::new(ids[node as usize], node);
//!
//! let mut outbox = Outbox::new();
//! let mut link = VecDeque::new();
//! let mut requests = Vec::new(); // The sender and the id of each request; its index is the reply id.
//! let mut node = 0;
//! let mut deadlines = [now.monotonic; 2];
//! nodes[0].query(now, Command::Bootstrap { contacts: vec![contact(1)] }, &mut outbox);
//! let result = 'run: loop {
//!     while let Some(output) = outbox.pop() {
//!         match output {
//!             Output::Request { id, to, request } => {
//!                 requests.push((node, id));
//!                 let from = contact(node);
//!                 let reply_to = ReplyId(requests.len() as u64 - 1);
//!                 let input = Input::Request { from, client_mode: false, reply_to, request };
//!                 link.push_back((to.address, input));
//!             }
//!             Output::Response { reply_to, response } => {
//!                 let (sender, id) = requests[reply_to.0 as usize];
//!                 link.push_back((sender, Input::Response { id, response, rtt: None }));
//!             }
//!             Output::Store { id, .. } => link.push_back((node, Input::Store { id, reply: StoreReply::Failed })),
//!             Output::Deadline(at) => deadlines[node as usize] = at,
//!             Output::Event(Event::Bootstrapped(finished)) => break 'run finished.result,
//!             Output::Event(_) | Output::Cancel { .. } => {}
//!         }
//!     }
//!     now.monotonic = now.monotonic + Duration::from_millis(1);
//!     let (to, input) = link.pop_front().unwrap_or_else(|| {
//!         // No message is in transit: advance to the earlier deadline.
//!         let node = u32::from(deadlines[1] < deadlines[0]);
//!         now.monotonic = now.monotonic.max(deadlines[node as usize]);
//!         (node, Input::Timeout)
//!     });
//!     node = to;
//!     nodes[node as usize].handle(now, input, &mut outbox);
//! };
//! assert_eq!(result, Ok(outcome::Bootstrapped { contacts: 1 }));
//! assert!(nodes[0].table().get(ids[1]).is_some());
//! ```
//!
//! # The contract
//!
//! 1. Start queries with [`Kademlia::query`], and pass everything else that happens to
//!    [`Kademlia::handle`]. The monotonic clock must not go back; the wall clock may jump.
//! 2. Carry out the outputs in the [`Outbox`] in order.
//! 3. Pass [`Input::Timeout`] at the latest [`Output::Deadline`], after the messages that have
//!    arrived before. The first call outputs the first deadline; an early timeout is harmless.
//!
//! Each of these has exactly one answer:
//!
//! | from | answer |
//! |---|---|
//! | [`Output::Request`] | [`Input::Response`] or [`Input::Failure`], unless [`Output::Cancel`] comes first |
//! | [`Output::Store`] | [`Input::Store`] |
//! | [`Input::Request`] | [`Output::Response`], immediately or after an [`Input::Store`] |
//! | [`Kademlia::query`] | the [`Event`] that the [`Command`] names, unless [`Input::Cancel`] comes first |
//!
//! Late and repeated responses have no effect. The core has a timeout for each request, so a
//! transport needs none. The transport checks that a response comes from the peer that was asked,
//! and proves the id of the sender of each request.
//! [`contract::Checked`](crate::driver::contract::Checked) checks a driver in tests.
//!
//! # Bounds
//!
//! Everything that grows has a limit. Fixed limits are documented at their constants. The
//! [`Config`] sets the rest:
//!
//! | what | limit | when reached |
//! |---|---|---|
//! | contacts of a bucket, and their replacements | [`TableConfig`](crate::routing::table::TableConfig) | the new contact becomes a replacement, and the oldest is pinged; the oldest replacement is dropped |
//! | contacts of a subnet | [`SubnetLimits`](crate::routing::table::SubnetLimits) | they get [only free slots](crate::routing::table::RoutingTable::surplus) |
//! | queries of the application | [`Config::max_queries`] | [`QueryError::TooMany`] |
//! | queries, with read repairs and writes that continue in the background | twice [`Config::max_queries`] | the repair is skipped, the write is cancelled |
//! | requests of a lookup in flight | [`Config::alpha`] a path; k near the target and when no response brings progress | the others wait |
//! | requests of peers that wait for the store | [`Tuning::max_pending_requests`](driver::Tuning::max_pending_requests) | [`Rejection::Busy`](protocol::Rejection::Busy) |
//! | versions of a record stored for others | 16 and one each [`Tuning::rewrite_interval`](driver::Tuning::rewrite_interval) | [`Verdict::RateLimited`] |
//!
//! # Reading the source
//!
//! | module | content |
//! |---|---|
//! | `kademlia` | the state machine; begin here |
//! | [`routing`] | ids, the XOR distance and the k-buckets |
//! | `lookup`, `query` | the iterative lookup; the reads, writes and joins that use it |
//! | [`operation`], [`quorum`] | the steps of a put and a get; when they succeed |
//! | [`record`] | the kinds of record, and their verification |
//! | [`replication`] | the replica set of a key, republishing and repair |
//! | [`protocol`], [`wire`] | the messages, and their encoding |
//! | [`limits`] | bans, quotas and rate limits |
//! | [`driver`] | inputs, outputs and settings |
//!
//! Paths such as `docs/reference/protocol.md` name documents in the source repository of Nautilus
//! KAD, the project of this crate.
//!
//! # Terms
//!
//! | term | meaning |
//! |---|---|
//! | holder | a node that stores a replica of a record; [`replication::sort_holders`] says which nodes should |
//! | [slot](record::Slot) | key, kind and subkey of a record; a store keeps one version per slot |
//! | [verdict](Verdict) | the result of storing one record at one node: an acknowledgement, or the reason of a refusal |
//! | lease | a record that this node republishes; it never expires there |
//! | due time | when a stored record is republished if it is an own one, or else checked against its holders |
//! | [source](limits::Source) | the subnet of the peer that sent a record; quotas count by source |
//! | [mark](record::RawRecord::mark) | a 96-bit hash of one version of a record, by which holders compare their stores |
//!
//! # Features
//!
//! `wire`: [`endpoint`] and the codec. `mainline`: a client of BitTorrent's DHT around the same
//! state machine. `std`: `Now::system`. `serde`: `Serialize` and `Deserialize` for ids, keys,
//! contacts, unverified records and the [messages between nodes](protocol).
#![no_std]
#![forbid(unsafe_code)]
#![warn(missing_docs)]

extern crate alloc;
#[cfg(feature = "std")]
extern crate std;

mod clocks;
pub mod crypto;
pub mod driver;
#[cfg(feature = "wire")]
pub mod endpoint;
mod error_chain;
mod kademlia;
pub mod limits;
mod lookup;
#[cfg(feature = "mainline")]
pub mod mainline;
pub mod operation;
pub mod protocol;
mod query;
pub mod quorum;
pub mod record;
pub mod replication;
mod rng;
pub mod routing;
mod slab;
#[cfg(feature = "wire")]
pub mod wire;

pub use self::crypto::{Keypair, PublicKey};
pub use self::driver::config::{Config, NetworkKind};
pub use self::driver::input::{
    Command, Input, QueryId, Read, ReplyId, RequestId, StoreId, StoreReply,
};
pub use self::driver::output::{Event, Outbox, Output, StoreOp};
pub use self::driver::stats::Stats;
pub use self::driver::time::{Duration, Instant, Now, UnixTime};
pub use self::error_chain::ErrorChain;
pub use self::kademlia::Kademlia;
pub use self::limits::access::{
    Access, BanTarget, MAX_BANS, ParseBanTargetError, Subnet, TooManyBans,
};
pub use self::outcome::QueryError;
pub use self::protocol::network::{NetworkId, Parameters};
pub use self::query::listing::Listing;
pub use self::query::outcome;
pub use self::record::store::RecordStore;
pub use self::record::{
    Announcement, Checked, KeyValueVersion, Kind, Record, RecordError, RecordType, RecordTypeId,
    Rules, SignedVersion, Verdict,
};
pub use self::routing::contact::{Address, Contact};
pub use self::routing::id::{Distance, Key, NodeId, ParseIdError, Subkey};
