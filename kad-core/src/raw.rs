//! The state machine and its messages, for advanced drivers.
//!
//! Use [`Kademlia`] in place of an [`Endpoint`](crate::Endpoint) for a transport with streams, a
//! store on another thread, or a simulation. It is one function from an [`Input`] to [`Output`]s,
//! and one timer. No input can fail: an invalid message of a peer increments a counter in
//! [`Stats`].
//!
//! The driver then retransmits requests, validates addresses, and [judges](crate::outcome::Votes)
//! the verdicts of a write. The types of this module change whenever the protocol gains a message.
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
//! | [`Input::Request`] | [`Output::Response`], at once or after an [`Input::Store`] |
//! | [`Kademlia::query`] | the [`Event`] that the [`Command`] names, unless [`Input::Cancel`] comes first |
//!
//! Late and repeated responses have no effect. The core has a timeout for each request, so a
//! transport needs none. The transport checks that a response comes from the peer that was asked,
//! and proves the id of the sender of each request.
//! [`contract::Checked`](crate::driver::contract::Checked) checks a driver in tests.
//!
//! # Messages
//!
//! The feature `wire` adds the codec of the messages, which verifies records and matches responses
//! to requests. It carries [addresses of any kind](crate::wire::EncodeAddress).
//! [`wire::Datagrams`](crate::wire::Datagrams) signs messages for transports that do not
//! authenticate peers.
//!
//! With the feature `serde`, a transport can use any serde format instead. It serializes a
//! [`Request`] or a [`Response`]. The receiver deserializes a `Request<RawRecord>` or a
//! `Response<A, RawRecord>`, and calls its method `verify`. The transport limits the size of a
//! message, and filters the addresses in responses.
//!
//! # A driver
//!
//! Two nodes in one process, over a link with a delay of 1 ms:
//!
//! ```
//! use std::collections::VecDeque;
//! use std::sync::Arc;
//!
//! use kad_core::raw::*;
//! use kad_core::{Contact, Duration, Instant, Keypair, Now, UnixTime, outcome};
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
//! # Bounds
//!
//! Everything that grows has a limit. Fixed limits are documented at their constants. The
//! [`Config`] sets the rest:
//!
//! | what | limit | when reached |
//! |---|---|---|
//! | contacts of a bucket, and their replacements | [`TableConfig`](crate::routing::table::TableConfig) | the new contact becomes a replacement, and the oldest is pinged; the oldest replacement is dropped |
//! | contacts of an address group | [`GroupLimits`](crate::routing::table::GroupLimits) | [`RejectReason::Diversity`](crate::routing::table::RejectReason) |
//! | queries of the application | [`Config::max_queries`] | [`QueryError::TooMany`](crate::QueryError::TooMany) |
//! | queries, with read repairs and writes that continue in the background | twice [`Config::max_queries`] | the repair is skipped, the write is cancelled |
//! | requests of a lookup in flight | [`Config::alpha`] a path; k near the target and when no response brings progress | the others wait |
//! | requests of peers that wait for the store | [`Tuning::max_pending_requests`] | [`Rejection::Busy`] |
//! | versions of a record stored for others | 16 and one each [`Tuning::rewrite_interval`] | [`Verdict::RateLimited`](crate::Verdict::RateLimited) |

pub use crate::driver::config::{
    Config, MAX_REPUBLISHED_REGIONS, NetworkKind, QUERY_TIMEOUT, RENEWED_LIFETIME, RequestTimeouts,
    Tuning,
};
pub use crate::driver::input::{
    Command, DueRecord, Input, MAX_BULK, MAX_SEEDS, Pinned, Read, ReplyId, RequestId, StoreId,
    StoreReply, UnreadValue,
};
pub use crate::driver::output::{Due, Event, Origin, Outbox, Outcome, Output, StoreOp};
pub use crate::driver::stats::{Refused, Stats};
pub use crate::kademlia::Kademlia;
pub use crate::limits::access::Bans;
pub use crate::limits::shares::{Shares, eviction_victim, is_within_share};
pub use crate::limits::source::Source;
pub use crate::limits::token_bucket::TokenBucket;
pub use crate::limits::write_limits::{REWRITE_BURST, WRITER_BURST, WriteLimits};
pub use crate::outcome::{Finished, Holder, Placement, QueryStats};
pub use crate::protocol::call::{Call, CallAnswer, MAX_CALL_BYTES, MAX_PROTOCOL};
pub use crate::protocol::message::{
    Failure, FindValue, Found, MAX_CLOSER, MAX_OFFER_HOLDERS, MAX_PEER_RECORD_BYTES,
    MAX_RECORD_BYTES, MAX_RECORDS, Offered, Rejection, Request, Response, Space, StoreEntry, Want,
};
#[cfg(feature = "serde")]
pub use crate::protocol::serialization::InvalidMessage;
pub use crate::record::{
    Content, MAX_MUTABLE_VALUE, MAX_RECORD, MAX_SALT, MAX_VALUE, RawRecord, ReplicaClass, Slot,
};
pub use crate::replication::holders::sort_holders;
pub use crate::replication::storing_nodes::{MAX_STORING_NODES, StoringNode};
pub use crate::replication::summary::{Difference, Fingerprint, Prefix, Segment};
pub use crate::routing::contact::{AddressGroups, MAX_HOSTS};
pub use crate::routing::density::NetworkSize;
pub use crate::routing::id::{ID_BITS, ID_BYTES};
