//! Put and get, for all kinds of record.
//!
//! An *operation* is a put or a get: a sequence of network queries and calls to the local store. A
//! driver starts an operation with [`Command::Put`](crate::Command::Put) or
//! [`Command::Get`](crate::Command::Get), and receives the result in a single event. The
//! [`quorum`](crate::quorum) module defines when an operation succeeds.
//!
//! ```text
//!   put:  read ──► sign ──► check ──► send ──► verify ──► end a lease ──► result
//!                   ▲                            │
//!                   └──── outbid a version ──────┘
//!
//!   get:  find ──► compare with the newest version seen ──► result
//! ```
//!
//! A put *reads* the current version, *signs* the next version, lets the driver *check* the record,
//! and *sends* it to the holders (the nodes responsible for its key). Most puts skip the read,
//! which is mainly needed to update a signed record or to delete a key-value pair. If a holder
//! reports a newer version, the put *verifies* the report by reading that version. Where the last
//! write wins, the put can then *outbid* it, that is, retry with a higher version number. Finally,
//! the put ends this node's *lease* (its commitment to republish the record) if the lease is no
//! longer wanted.
//!
//! Puts and gets wait until the node has joined the network. A put also waits for earlier puts to
//! the same *slot* (key, kind and subkey) and for the rate of that slot. It compares the local clock with the clocks of peers,
//! because versions and timestamps are derived from it.

mod get;
mod put;
mod version_cache;

pub(crate) use self::get::{Get, Search};
pub(crate) use self::put::Put;
pub(crate) use self::version_cache::VersionCache;
use crate::clocks::Clocks;
pub use crate::interface::draft::{DEFAULT_TTL, Draft, Keeper, PutOptions, Writer};
use crate::interface::outcome;
pub use crate::interface::put_error::{PutError, PutErrorKind};
pub use crate::interface::retention::Retention;
use crate::replication::Write;
use crate::{Config, Duration, Now, QueryError, StoreOp, StoreReply};

/// The outcome of advancing an operation: the next action to perform, or the final result.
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
    /// Pings contacts to read their clocks, unless those PINGs are already in flight. The reply
    /// arrives when the next PING ends.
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
    /// Whether so few contacts answer that a write is likely to miss its quorum.
    pub(crate) lacks_peers: bool,
    /// Whether the local store may lack records, as this node has not finished its first repair.
    pub(crate) is_joining: bool,
    /// Set by a get if the holders lack the newest version that this node has seen. The state
    /// machine then stores that version again in the background.
    pub(crate) restore: Option<crate::Record>,
}
