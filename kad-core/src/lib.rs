//! Kademlia as a state machine: no clock, socket, thread, disk or entropy.
//!
//! A node keeps a table of contacts that have answered it: many near its own id, few far away. A **lookup** asks the
//! closest known contacts for closer ones until the k closest have answered. **Reading** is a lookup that asks for the
//! value and stops when it has it. **Writing** is a lookup that sends STORE to the k closest it finds. If a response is
//! late, the lookup asks another contact as well; a contact that misses two PINGs leaves the table. When it joins, and
//! then once an hour, a node compares hashes of its records with its neighbours and fetches the difference. It stores its own records again once
//! a day, or after half of their lifetime if that is sooner.
//!
//! All of this is one function from an [`Input`] to [`Output`]s, and one timer. Its caller, the *driver*, owns the
//! socket, the clock and the store. The same code therefore runs over QUIC, over a transport of your own, and with a
//! hundred thousand nodes in one simulation; the same inputs give the same outputs.
//!
//! A [`Record`] exists only verified. A contact enters the table only after it has answered this node. No input can
//! fail: an invalid message of a peer increments a counter in [`Stats`].
//!
//! To read the source, begin with `kademlia.rs`. `lookup.rs` explains how a lookup ends, `kademlia/admission.rs` where a
//! STORE is refused, and `replication.rs` how records stay alive.
//!
//! Paths such as `docs/protocol.md` name documents in the source repository of Nautilus KAD, the project of this crate.
//!
//! # Terms
//!
//! | term | meaning |
//! |---|---|
//! | holder | a node that stores a replica of a record; [`sort_holders`] says which nodes should |
//! | [slot](Slot) | key, kind and provider of a record; a store keeps one version per slot |
//! | [verdict](Verdict) | the result of storing one record at one node: an acknowledgement, or the reason of a refusal |
//! | own record | a record that this node has pinned: it is republished and never expires there |
//! | due time | when a stored record is republished if it is an own one, or else checked against its holders |
//! | [source](Source) | the address group of the peer that sent a record; quotas count by source |
//! | [mark](RawRecord::mark) | a 96-bit hash of one version of a record, by which holders compare their stores |
//!
//! # The contract
//!
//! 1. Start queries with [`Kademlia::query`], and pass everything else that happens to [`Kademlia::handle`]. The
//!    monotonic clock must not go back; the wall clock may jump.
//! 2. Carry out the outputs in the [`Outbox`] in order.
//! 3. Pass [`Input::Timeout`] at the latest [`Output::Deadline`], after the messages that have arrived before. The
//!    first call outputs the first deadline; an early timeout is harmless.
//!
//! Each of these has exactly one answer:
//!
//! | from | answer |
//! |---|---|
//! | [`Output::Request`] | [`Input::Response`] or [`Input::Failure`], unless [`Output::Cancel`] comes first |
//! | [`Output::Store`] | [`Input::Store`] |
//! | [`Input::Request`] | [`Output::Response`], at once or after an [`Input::Store`] |
//! | [`Kademlia::query`] | the [`Event`] that the [`Command`] names, unless [`Input::Cancel`] comes first |
//!
//! Late and repeated responses have no effect. The core has a timeout for each request, so a transport needs none. The
//! transport checks that a response comes from the peer that was asked, and proves the id of the sender of each request.
//! [`contract::Checked`] checks a driver in tests.
//!
//! # Messages
//!
//! The feature `wire` adds the codec of the messages, which verifies records and matches responses to requests. It
//! carries [addresses of any kind](wire::EncodeAddress). [`wire::Datagrams`] signs messages for transports that do not
//! authenticate peers.
//!
//! # A driver
//!
//! Two nodes in one process, over a link with a delay of 1 ms:
//!
//! ```
//! use std::collections::VecDeque;
//! use std::sync::Arc;
//!
//! use kad_core::*;
//!
//! let config = Arc::new(Config::default());
//! let mut now = Now { monotonic: Instant::ZERO, unix: UnixTime::from_secs(1_800_000_000) };
//! let ids = [1, 2].map(|secret| Keypair::from_secret(&[secret; 32]).node_id());
//! // The address of a node is its index in this array.
//! let mut nodes = ids.map(|id| Kademlia::<u32>::new(id, Arc::clone(&config), 7, now));
//! let contact = |node: u32| Contact::new(ids[node as usize], node);
//!
//! let (mut outbox, mut link) = (Outbox::new(), VecDeque::new());
//! let mut requests = Vec::new(); // The sender and the id of each request; its index is the reply id.
//! let (mut node, mut deadlines) = (0, [now.monotonic; 2]);
//! nodes[0].query(now, Command::Bootstrap { contacts: vec![contact(1)] }, &mut outbox);
//! let result = 'run: loop {
//!     while let Some(output) = outbox.pop() {
//!         match output {
//!             Output::Request { id, to, request } => {
//!                 requests.push((node, id));
//!                 let (from, reply_to) = (contact(node), ReplyId(requests.len() as u64 - 1));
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
//! # Bounds
//!
//! Everything that grows has a limit. Fixed limits are documented at their constants. The [`Config`] sets the rest:
//!
//! | what | limit | when reached |
//! |---|---|---|
//! | contacts of a bucket, and their replacements | [`TableConfig`](table::TableConfig) | the new contact becomes a replacement, and the oldest is pinged; the oldest replacement is dropped |
//! | contacts of an address group | [`GroupLimits`](table::GroupLimits) | [`RejectReason::Diversity`](table::RejectReason) |
//! | queries of the application | [`Config::max_queries`] | [`QueryError::TooMany`] |
//! | queries, with read repairs and writes that continue in the background | twice [`Config::max_queries`] | the repair is skipped, the write is cancelled |
//! | requests of a lookup in flight | [`Config::alpha`] a path; k near the target and when no response brings progress | the others wait |
//! | requests of peers that wait for the store | [`Tuning::max_pending_requests`] | [`Rejection::Busy`] |
//! | versions of a record stored for others | 16 and one each [`Tuning::rewrite_interval`] | [`Verdict::RateLimited`] |
//!
//! # Features
//!
//! `wire`: the codec. `mainline`: a client of BitTorrent's DHT around the same state machine. `std`: `Now::system`.
#![no_std]
#![forbid(unsafe_code)]
#![warn(missing_docs)]

extern crate alloc;
#[cfg(feature = "std")]
extern crate std;

mod clocks;
mod config;
mod contact;
pub mod contract;
pub mod crypto;
mod density;
#[cfg(feature = "wire")]
pub mod endpoint;
mod holders;
mod id;
mod input;
mod kademlia;
mod lookup;
#[cfg(feature = "mainline")]
pub mod mainline;
mod maintenance;
mod message;
mod network;
pub mod outcome;
mod output;
mod peers;
mod query;
pub mod record;
mod record_store;
mod replication;
mod requests;
mod rng;
mod shares;
mod slab;
mod source;
mod stats;
mod storing_nodes;
pub mod summary;
pub mod table;
mod task;
mod time;
mod timers;
mod token_bucket;
#[cfg(feature = "wire")]
pub mod wire;
mod write_limits;

pub use self::config::{
    Config, MAX_REPUBLISHED_REGIONS, NetworkKind, QUERY_TIMEOUT, RENEWED_LIFETIME, RequestTimeouts, Tuning,
};
pub use self::contact::{Address, AddressGroups, Contact, MAX_HOSTS};
pub use self::crypto::{Keypair, PublicKey};
pub use self::density::NetworkSize;
pub use self::holders::sort_holders;
pub use self::id::{Distance, ID_BITS, ID_BYTES, Key, NodeId, ParseIdError};
pub use self::input::{
    Command, DueRecord, Input, MAX_BULK, MAX_SEEDS, Pinned, QueryId, Read, ReplyId, RequestId, StoreId,
    StoreReply, UnreadValue,
};
pub use self::kademlia::Kademlia;
pub use self::message::{
    Failure, FindValue, Found, MAX_CLOSER, MAX_OFFER_HOLDERS, MAX_PEER_RECORD_BYTES, MAX_RECORD_BYTES,
    MAX_RECORDS, Offered, Rejection, Request, Response, Space, StoreEntry, Want,
};
pub use self::network::{NetworkId, Parameters};
pub use self::outcome::{Finished, Holder, Placement, QueryError, QueryStats};
pub use self::output::{Due, Event, Origin, Outbox, Outcome, Output, StoreOp};
pub use self::record::{
    Announcement, Content, Kind, MAX_MUTABLE_VALUE, MAX_RECORD, MAX_SALT, MAX_VALUE, MutableVersion,
    RawRecord, Record, RecordError, ReplicaClass, Rules, Slot, Verdict,
};
pub use self::record_store::RecordStore;
pub use self::shares::{Shares, eviction_victim, is_within_share};
pub use self::source::Source;
pub use self::stats::{Refused, Stats};
pub use self::storing_nodes::{FORGET_AFTER, MAX_STORING_NODES, StoringNode};
pub use self::summary::{Difference, Fingerprint, Prefix, Segment};
pub use self::time::{Duration, Instant, Now, UnixTime};
pub use self::token_bucket::TokenBucket;
