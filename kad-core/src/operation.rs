//! Put and get, for all kinds of record.
//!
//! An *operation* is a sequence of queries and of calls of the local store. A driver starts it with
//! [`Command::Put`](crate::Command::Put) or [`Command::Get`](crate::Command::Get), and receives one
//! event with its result. [`quorum`](crate::quorum) has the rule for success.
//!
//! ```text
//!   put:  read ──► sign ──► check ──► send ──► verify ──► end a lease ──► result
//!                   ▲                            │
//!                   └──── outbid a version ──────┘
//!
//!   get:  find ──► compare with the newest version seen ──► result
//! ```
//!
//! The put of a key-value pair skips the read, and a put verifies only if holders object.
//!
//! Both first wait until the node has joined. A put also waits for earlier puts of its slot, and
//! until peers have confirmed the clock by which it signs.

pub(crate) mod draft;
pub(crate) mod error;
mod get;
mod put;
pub(crate) mod retention;
mod version_cache;

pub use self::draft::{DEFAULT_TTL, Draft, PutOptions, Writer};
pub use self::error::{PutError, PutErrorKind};
pub(crate) use self::get::{Get, Search};
pub(crate) use self::put::{Put, Write};
pub use self::retention::Retention;
pub(crate) use self::version_cache::VersionCache;
use crate::clocks::Clocks;
use crate::limits::write_limits::WriteLimits;
use crate::query::outcome;
use crate::{Config, Duration, Now, QueryError, StoreOp, StoreReply};

/// What an operation waits for, or its result.
#[derive(Debug)]
pub(crate) enum Step<T> {
    Do(Action),
    Done(T),
}

/// What an operation wants the state machine to do. Each action has one [`Reply`].
#[derive(Debug)]
pub(crate) enum Action {
    Find(Search),
    Send(Write),
    Store(StoreOp),
    Sleep(Duration),
    /// Pings contacts for their clocks, unless such PINGs are in flight. The reply follows the end
    /// of the next PING.
    ReadClocks,
}

/// The result of an [`Action`].
#[derive(Debug)]
pub(crate) enum Reply<A> {
    /// The operation may begin, or its pause is over.
    Ready,
    Found(Result<outcome::Found<A>, QueryError>),
    Sent(Result<outcome::Stored<A>, QueryError>),
    Store(StoreReply),
}

/// The state of the node that operations share.
pub(crate) struct Context<'a> {
    pub(crate) now: Now,
    pub(crate) config: &'a Config,
    pub(crate) clocks: &'a Clocks,
    /// The size of the routing table.
    pub(crate) contacts: usize,
    pub(crate) versions: &'a mut VersionCache,
    /// The rates at which this node has signed versions.
    pub(crate) limits: &'a mut WriteLimits,
    /// Whether so few contacts answer that a write is likely to miss its quorum.
    pub(crate) lacks_peers: bool,
    /// Whether the local store may lack records, as this node has not finished its first repair.
    pub(crate) is_joining: bool,
    /// A version that its holders lack, for the state machine to store in the background.
    pub(crate) restore: Option<crate::Record>,
}
