//! Kademlia as a state machine: no clock, socket, thread, disk or entropy.
//!
//! A node keeps a table of contacts that have answered it: many near its own id, few far away. A **lookup** asks the
//! nearest known contacts for nearer ones until the k nearest have answered. **Reading** is a lookup that asks for the
//! value and stops when it has it. **Writing** is a lookup that ends with a STORE to the k nearest. If a response is
//! late, the lookup asks another contact as well; a contact that misses two PINGs leaves the table. Once an hour a node
//! compares hashes of its records with its neighbours and fetches the difference. It stores its own records again twice
//! a day.
//!
//! All of this is one function from an [`Input`] to [`Output`]s, and one timer. Its caller, the *driver*, has the
//! socket, the clock and the store. The same code therefore runs over QUIC, over a transport of your own, and with a
//! hundred thousand nodes in one simulation; the same inputs give the same outputs.
//!
//! A [`Record`] exists only verified. A contact enters the table only after it has answered this node. No input can
//! fail: an invalid message of a peer increments a counter in [`Stats`].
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
//! transport checks that a response comes from the peer that was asked, and says whether it has proven the id of the
//! sender of a request. [`contract::Checked`] checks a driver in tests.
//!
//! # Messages
//!
//! The feature `wire` adds the codec of the messages, which verifies records and matches responses to requests. It
//! carries [addresses of any kind](wire::EncodeAddress). [`wire::Datagrams`] signs messages for transports that do not
//! authenticate peers. With both, `examples/udp.rs` is a node over UDP in 150 lines.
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
//!                 let input = Input::Request { from, authenticated: true, client_mode: false, reply_to, request };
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
//!         // No message is on its way: go to the earlier deadline.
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
//! Everything that grows has a limit:
//!
//! | what | limit | when reached |
//! |---|---|---|
//! | contacts of a bucket | [`TableConfig::bucket_size`](field@table::TableConfig::bucket_size), [`wide`](table::TableConfig::wide) | the new contact waits, the oldest is pinged |
//! | contacts of a bucket near this node's id | [`TableConfig::neighbourhood`](table::TableConfig::neighbourhood), if that is more | the same |
//! | contacts of a table | 65,535 | the same |
//! | contacts that wait for a place in a bucket | [`TableConfig::replacements`](table::TableConfig::replacements) | the one that has waited longest is dropped |
//! | share of a far bucket for faster contacts and for other address groups | [`TableConfig::proximity_share`](table::TableConfig::proximity_share) | only slower ones of these are replaced |
//! | contacts of an address group | [`GroupLimits`](table::GroupLimits) | [`RejectReason::Diversity`](table::RejectReason) |
//! | queries of the application | [`Config::max_queries`] | [`QueryError::TooMany`] |
//! | queries, with the repairs that follow from reads | twice [`Config::max_queries`] | this repair is skipped |
//! | time in which no peer takes or gives records of a query | [`QUERY_TIMEOUT`] | the query ends with what it has |
//! | time in which the store answers | [`QUERY_TIMEOUT`] | the operation counts as failed |
//! | requests of peers that wait for the store | [`Tuning::max_pending_requests`] | [`Rejection::Busy`] |
//! | PINGs to new contacts in flight | 32 | the new contact is not pinged this time |
//! | regions in which own records are republished at once | [`MAX_REPUBLISHED_REGIONS`] | the others wait in the store |
//! | parts compared in one request | [`summary::MAX_COMPARED`] | [`Rejection::Malformed`]; an own query continues with the next request |
//! | bucket refreshes at once | 1 | the other buckets wait |
//! | samples of the size of the network | 32 | the oldest is dropped |
//! | clock readings of contacts | 32 | the oldest is dropped |
//! | requests of a lookup in flight | [`Config::alpha`] a path; k near the target and when no response brings progress | the others wait |
//! | late requests whose query has ended | 128 | they are cancelled, and their peers do not count as failed |
//! | writes that continue in the background | with all queries twice [`Config::max_queries`] | they are cancelled |
//! | candidates of a lookup | 10 k, at least [`MAX_SEEDS`] | the farthest that was not asked is dropped |
//! | addresses tried for one candidate | 3 | the others are ignored |
//! | paths of a lookup | [`MAX_PATHS`](lookup::MAX_PATHS) | the others are ignored |
//! | contacts of a bootstrap | [`MAX_SEEDS`] | the others are ignored |
//! | contacts in a response | [`MAX_CLOSER`] | the others are ignored |
//! | records in a STORE or a response | [`MAX_RECORDS`], [`MAX_RECORD_BYTES`] | [`Rejection::Malformed`], or an invalid response |
//! | versions of a record stored for others | 16 and one each [`Tuning::rewrite_every`] | [`Verdict::RateLimited`] |
//! | records whose write rate is known | 1,024 | the one that may be written soonest is dropped |
//! | holders that a read reports | 128 | the others are not counted |
//! | pages of providers that a read requests | 16 | the read ends with what it has |
//! | value, salt, record | [`MAX_VALUE`], [`MAX_SALT`], [`MAX_RECORD`] | [`RecordError::TooLarge`] |
//! | payload of a provider | [`MAX_PROVIDER_PAYLOAD`](record::MAX_PROVIDER_PAYLOAD) | [`RecordError::TooLarge`] |
//! | clock skew of a record | [`MAX_CLOCK_SKEW`](record::MAX_CLOCK_SKEW) | [`RecordError::FromTheFuture`] |
//! | timers handled by one [`Input::Timeout`] | 64 | the others follow a microsecond later |
//!
//! # Modules
//!
//! | module | content |
//! |---|---|
//! | [`table`] | the contacts of a node: [`RoutingTable`](table::RoutingTable) |
//! | [`lookup`] | one iterative lookup: [`Lookup`](lookup::Lookup) |
//! | [`outcome`] | the results of queries |
//! | [`record`] | what nodes store, and how it is verified: [`Record`], [`Rules`] |
//! | [`crypto`] | hashes with domains, keys and signatures |
//! | [`wire`] | messages as bytes (feature `wire`) |
//! | `mainline` | a client of BitTorrent's DHT around the same state machine (feature `mainline`) |
//! | [`contract`] | a checker for tests of drivers |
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
mod id;
mod input;
mod kademlia;
pub mod lookup;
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
mod replication;
mod requests;
mod rng;
mod shares;
mod slab;
mod source;
mod stats;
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
    Config, MAX_REPUBLISHED_REGIONS, QUERY_TIMEOUT, RENEWED_LIFETIME, RequestTimeouts, Tuning,
};
pub use self::contact::{Address, AddressGroups, Contact, MAX_HOSTS};
pub use self::crypto::{Keypair, PublicKey};
pub use self::density::NetworkSize;
pub use self::id::{Distance, ID_BITS, ID_BYTES, Key, NodeId, ParseIdError};
pub use self::input::{
    Command, DueRecord, Input, MAX_BULK, MAX_SEEDS, QueryId, Read, ReplyId, RequestId, StoreId, StoreReply,
};
pub use self::kademlia::Kademlia;
pub use self::message::{
    Failure, FindValue, Found, MAX_CLOSER, MAX_OFFER_HOLDERS, MAX_PEER_RECORD_BYTES, MAX_RECORD_BYTES,
    MAX_RECORDS, Offered, Rejection, Request, Response, StoreEntry, Want,
};
pub use self::network::{NetworkId, Parameters};
pub use self::outcome::{Finished, Holder, Placement, QueryError, QueryStats};
pub use self::output::{Due, Event, Outbox, Outcome, Output, StoreOp};
pub use self::record::{
    Announcement, Content, Kind, MAX_RECORD, MAX_SALT, MAX_VALUE, MutableVersion, RawRecord, Record,
    RecordError, ReplicaClass, Rules, Slot, Verdict,
};
pub use self::shares::{Shares, first_to_leave, has_share};
pub use self::source::Source;
pub use self::stats::{Refused, Stats};
pub use self::summary::{Difference, Fingerprint, Prefix, Segment};
pub use self::time::{Duration, Instant, Now, UnixTime};
pub use self::token_bucket::TokenBucket;
