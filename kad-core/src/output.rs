//! Outputs of the state machine.

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use crate::record::{Record, Verdict};
use crate::{
    Contact, Duration, FindValue, Fingerprint, NodeId, Prefix, QueryId, ReplyId, Request, RequestId,
    Response, Segment, Slot, Source, StoreEntry, StoreId, UnixTime,
};

/// Something that the driver has to do, or an event for the application.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output<A> {
    /// Send a request to a peer. The driver passes one [`Input::Response`](crate::Input::Response) or
    /// [`Input::Failure`](crate::Input::Failure) for it, unless it is cancelled.
    Request {
        /// Names the request in its response.
        id: RequestId,
        /// The peer.
        to: Contact<A>,
        /// The request.
        request: Request,
    },
    /// The core no longer waits for this response; the driver may drop the request.
    Cancel {
        /// The request.
        id: RequestId,
    },
    /// Send a response to a peer.
    Response {
        /// The request of the peer.
        reply_to: ReplyId,
        /// The response.
        response: Response<A>,
    },
    /// Execute an operation on the store. The driver passes one [`Input::Store`](crate::Input::Store) with the reply.
    Store {
        /// Names the operation in its reply.
        id: StoreId,
        /// The operation.
        op: StoreOp,
    },
    /// An event for the application.
    Event(Event<A>),
}

/// An operation on the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StoreOp {
    /// Read records.
    Get {
        /// The records; for providers a page of at most [`MAX_RECORDS`](crate::MAX_RECORDS) and
        /// [`MAX_RECORD_BYTES`](crate::MAX_RECORD_BYTES).
        query: FindValue,
    },
    /// Store records, each according to [`judge`](crate::record::judge).
    Put {
        /// The records. None of them is an error here.
        entries: Vec<StoreEntry>,
        /// When they are due to be republished. A put that is not `own` must not postpone the due time of an own
        /// record, or copies from other holders would postpone it forever.
        due: UnixTime,
        /// Whether this node published them. An own record stays own when a put that is not `own` replaces it.
        own: bool,
        /// The peer that sent or offered them; [`Source::UNKNOWN`] for own records, and for those that repair fetched.
        source: Source,
        /// The id of that peer. A record that it publishes itself counts for it, whichever peer sent the same before.
        sender: Option<NodeId>,
    },
    /// Read the records that are due, in the order of their slots. The driver renews the node's own: immutable records
    /// get at least the lifetime that they were stored with, and signed records a new version if it has the key.
    Due(Due),
    /// Summarize the records in each of these segments of the key space.
    Summarize {
        /// The segments.
        segments: Vec<Segment>,
    },
    /// Compare the records of this node with those of a peer.
    Compare {
        /// The segments, and what the peer holds there.
        parts: Vec<(Segment, Fingerprint)>,
    },
    /// Find out which of these records the store lacks.
    Missing {
        /// The segment that has them.
        segment: Segment,
        /// Their marks.
        marks: Vec<u128>,
    },
    /// Read records of a segment.
    Fetch {
        /// The segment.
        segment: Segment,
        /// Marks, ascending.
        marks: Vec<u128>,
        /// Whether to read the records with one of these marks, or all others.
        listed: bool,
    },
    /// Remove expired records, at most `limit`.
    Expire {
        /// The time.
        now: UnixTime,
        /// Most records to remove.
        limit: usize,
    },
}

/// Selects records that are due.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Due {
    /// Only keys with this prefix.
    pub within: Prefix,
    /// Only records after this slot.
    pub after: Option<Slot>,
    /// Only records that this node published.
    pub own: bool,
    /// Only records that are due at this time or before.
    pub by: UnixTime,
    /// Also records that are due at this time or later. No record waits that long, so the clock was ahead when the due
    /// time was set.
    pub or_from: UnixTime,
    /// Most records to read.
    pub limit: usize,
}

/// An event for the application.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event<A> {
    /// A query has ended. Each query ends exactly once, unless it is cancelled.
    QueryFinished {
        /// The query.
        query: QueryId,
        /// Its result.
        outcome: Result<Outcome<A>, QueryError>,
        /// Its cost.
        effort: QueryStats,
    },
    /// The nearest nodes have answered, so the node can find others and be found. Its far buckets may still be filling.
    Joined {
        /// Contacts in the table.
        contacts: usize,
    },
    /// A contact of the table has used another address. It has answered there, and the table has that address now; or
    /// it has sent a request in client mode from there. The driver may check the former address, and report the result
    /// with [`Input::Stays`](crate::Input::Stays) or [`Input::Gone`](crate::Input::Gone).
    ContactMoved {
        /// The contact at its former address.
        from: Contact<A>,
        /// The contact at the other address.
        to: Contact<A>,
    },
    /// A peer has a contact with the id of this node, at an address that differs from the observed one. This node may
    /// have several addresses, or a second node may have the same key.
    OwnIdSeen(Contact<A>),
    /// The last contact has left the table. The driver should bootstrap until it succeeds.
    Isolated,
    /// A contact entered the table.
    ContactAdded(Contact<A>),
    /// A contact left the table.
    ContactRemoved(NodeId),
    /// The requests that a [`Command::Store`](crate::Command::Store) left in the background have ended.
    Placed {
        /// The query, which ended earlier.
        query: QueryId,
        /// The final result: an [`Outcome::Stored`].
        outcome: Outcome<A>,
        /// The total cost.
        effort: QueryStats,
    },
    /// The wall clock of this node differs from those of most contacts, so it or its peers may refuse valid records.
    /// Emitted once until [`ClockRight`](Self::ClockRight).
    ClockOff {
        /// As [`Stats::clock_offset`](crate::Stats::clock_offset).
        offset: i64,
    },
    /// The wall clock is right again.
    ClockRight,
    /// A signed record of this node expires soon and needs a new version.
    RepublishDue(Record),
}

/// The result of a query that has not failed, with a variant for each command.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Outcome<A> {
    /// To [`Command::FindNode`](crate::Command::FindNode): the nearest nodes that answered, nearest
    /// first.
    Closest(Vec<Contact<A>>),
    /// To [`Command::Locate`](crate::Command::Locate).
    Located {
        /// The nearest nodes that answered, nearest first. The node itself comes first if it is in server mode.
        closest: Vec<Contact<A>>,
        /// The newest version of its peer record that this node and those asked have. It may be a deletion.
        peer_record: Option<Record>,
    },
    /// To [`Command::FindValue`](crate::Command::FindValue).
    Found {
        /// At most one record, except for providers; none for [`Read::Census`](crate::Read::Census).
        records: Vec<Record>,
        /// The nodes that reported a replica.
        holders: Vec<Holder<A>>,
    },
    /// To [`Command::Store`](crate::Command::Store).
    Stored {
        /// The nodes that acknowledged the record.
        holders: Vec<Contact<A>>,
        /// Whether this node is one of the nearest, and stores a replica itself.
        local: bool,
        /// The verdict of this node's store on the copy that this node keeps; `None` if it keeps none, or the store has
        /// not answered yet.
        pinned: Option<Verdict>,
        /// The nodes that refused the record, and the reasons.
        refused: Vec<(Contact<A>, Verdict)>,
    },
    /// To [`Command::StoreMany`](crate::Command::StoreMany): one for each record, in order.
    StoredMany {
        /// The result for each record.
        placements: Vec<Placement<A>>,
    },
    /// To [`Command::Bootstrap`](crate::Command::Bootstrap).
    Bootstrapped {
        /// Contacts in the table.
        contacts: usize,
    },
    /// To [`Command::Ping`](crate::Command::Ping).
    Pong {
        /// The wall clock of the peer.
        unix: UnixTime,
        /// The address of this node as the peer observes it.
        observed: A,
        /// The time until the response, including that to connect.
        took: Duration,
    },
    /// To [`Command::Ask`](crate::Command::Ask).
    Contacts {
        /// The contacts in the response, unchecked; at most [`MAX_CLOSER`](crate::MAX_CLOSER).
        closer: Vec<Contact<A>>,
        /// The round-trip time from the driver, which excludes that to connect; without one, the time since the
        /// request.
        took: Duration,
    },
    /// To [`Command::HandOff`](crate::Command::HandOff).
    HandedOff {
        /// Records that other nodes lacked and now have.
        records: u64,
    },
}

/// The result of storing one of many records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Placement<A> {
    /// The nodes that acknowledged the record.
    pub holders: Vec<Contact<A>>,
    /// Whether this node is one of the nearest, and stores a replica itself.
    pub local: bool,
    /// The verdict of this node's store on the copy that this node keeps; `None` if it keeps none, or the store has not
    /// answered yet.
    pub pinned: Option<Verdict>,
    /// The nodes that refused the record, and the reasons.
    pub refused: Vec<(Contact<A>, Verdict)>,
    /// Whether the record was not sent, and needs a [`Command::Store`](crate::Command::Store) of its own: its nearest
    /// nodes look like a Sybil cluster, or the query ran out of time.
    pub alone: bool,
}

/// A node that reported a replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holder<A> {
    /// The node; `None` if it is this one.
    pub contact: Option<Contact<A>>,
    /// The version it holds.
    pub seq: u64,
    /// The digest of its replica.
    pub digest: [u8; 32],
}

/// Why a query failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum QueryError {
    /// The routing table is empty.
    NoContacts,
    /// [`Config::max_queries`](crate::Config::max_queries) queries are running.
    TooMany,
    /// No peer answered.
    Unanswered,
    /// The peer answered, but refused the request or sent an invalid response.
    Refused,
    /// The request was not sent: dial limits of the peer's address group are reached, the transport of this node
    /// failed, or the contact is this node. It says nothing about the peer.
    NotAsked,
}

impl core::fmt::Display for QueryError {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str(match self {
            Self::NoContacts => "this node knows no other node",
            Self::TooMany => "too many queries are under way",
            Self::Unanswered => "no node answered",
            Self::Refused => "the node is there and refused",
            Self::NotAsked => "the node was not asked; try again later",
        })
    }
}

impl core::error::Error for QueryError {}

/// The cost of a query.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct QueryStats {
    /// Requests sent.
    pub requests: u32,
    /// Requests that failed.
    pub failures: u32,
    /// From the start to the end of the query.
    pub took: Duration,
    /// From the start of the query to the response of the nearest node. The lookup continues after that, until it knows
    /// that no node is nearer. Zero without a response or a lookup.
    pub nearest_after: Duration,
    /// Hops to the nearest node that answered, or to the holder that ended a read: 1 for a contact of this node's
    /// table, 0 without a response.
    pub hops: u8,
    /// Whether it ended early, after [`QUERY_TIMEOUT`](crate::QUERY_TIMEOUT).
    pub timed_out: bool,
}

/// A queue of outputs. The caller owns it, so that any number of nodes can share one.
#[derive(Debug, Clone)]
pub struct Outbox<A>(VecDeque<Output<A>>);

impl<A> Outbox<A> {
    /// An empty queue.
    #[must_use]
    pub const fn new() -> Self {
        Self(VecDeque::new())
    }

    /// Removes the next output.
    pub fn pop(&mut self) -> Option<Output<A>> {
        self.0.pop_front()
    }

    /// Number of outputs.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there are no outputs.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The outputs, first to last.
    pub fn iter(&self) -> impl Iterator<Item = &Output<A>> {
        self.0.iter()
    }

    pub(crate) fn push(&mut self, output: Output<A>) {
        self.0.push_back(output);
    }
}

impl<A> Default for Outbox<A> {
    fn default() -> Self {
        Self::new()
    }
}
