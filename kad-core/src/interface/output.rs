//! Outputs of the state machine.

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use crate::id::prefix::Prefix;
use crate::interface::draft::Keeper;
use crate::interface::outcome::{self, Finished};
use crate::interface::put_error::PutError;
use crate::limits::source::Source;
use crate::protocol::call::CallAnswer;
use crate::protocol::message::{FindValue, Request, Response, StoreEntry};
use crate::protocol::summary::{Fingerprint, Segment};
use crate::record::{Record, Slot};
use crate::{
    Contact, Instant, Key, NodeId, QueryError, QueryId, ReplyId, RequestId, StoreId, UnixTime,
};

/// Something that the driver has to do, or an event for the application.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output<A> {
    /// Send a request to a peer. The driver passes one
    /// [`Input::Response`](crate::Input::Response) or
    /// [`Input::Failure`](crate::Input::Failure) for it, unless it is cancelled.
    Request {
        /// Identifies the request in its response.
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
    /// Execute an operation on the store. The driver passes one
    /// [`Input::Store`](crate::Input::Store) with the reply.
    Store {
        /// Identifies the operation in its reply.
        id: StoreId,
        /// The operation.
        op: StoreOp,
    },
    /// An event for the application.
    Event(Event<A>),
    /// Pass [`Input::Timeout`](crate::Input::Timeout) at this time, which replaces the
    /// previous deadline. It is the last output of each call that changes the deadline. After a
    /// timeout at t it is later than t.
    Deadline(Instant),
}

/// An operation on the store. An expired record is absent for every operation, unless it is leased.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StoreOp {
    /// Read records.
    Get {
        /// The records; for kinds with subkeys a page of at most
        /// [`MAX_RECORDS`](crate::protocol::MAX_RECORDS) and
        /// [`MAX_RECORD_BYTES`](crate::protocol::MAX_RECORD_BYTES).
        query: FindValue,
        /// The operation of this node's application that reads the records, if any.
        operation: Option<QueryId>,
    },
    /// Decide about a record with the driver's own rules, such as a validator. A driver without
    /// such rules accepts each record. After [`StoreReply::Failed`](crate::StoreReply::Failed), the
    /// operation continues as if the record were accepted and leased.
    Check {
        /// The record.
        record: Record,
        /// What this node is about to do with the record.
        purpose: Check,
    },
    /// End the lease of a record, which stays until it expires.
    EndLease {
        /// The slot of the record.
        slot: Slot,
    },
    /// End the lease of a record that needs no republishing any more. That is a permanent record, unless it
    /// is [kept](Origin::Keep), or a kept record if no version that its lease has seen is valid.
    Release {
        /// The slot of the record.
        slot: Slot,
        /// The time by which a kept record has to have ended.
        ended_by: UnixTime,
    },
    /// Store records, each according to [`put_status`](crate::record::put_status).
    Put {
        /// The records to store. [`StoreEntry::record`] is `Ok` in every entry.
        entries: Vec<StoreEntry>,
        /// Where they come from.
        origin: Origin,
        /// The clock that is furthest ahead among this node and its contacts, for
        /// [`corrects_date`](crate::record::corrects_date). It is [`UnixTime::NEVER`] if the clock
        /// of an absent node matters, or if an entry may be older than a postdated record.
        latest_clock: UnixTime,
    },
    /// Read records and [`redate`](crate::record::redate) them. The store does not change. The reply is
    /// [`StoreReply::Fetched`](crate::StoreReply::Fetched), with only the records that have got a new date.
    Redate {
        /// At most [`MAX_RECORDS`](crate::protocol::MAX_RECORDS) slots.
        slots: Vec<Slot>,
    },
    /// Extend the TTLs of immutable values. The reply is
    /// [`StoreReply::Put`](crate::StoreReply::Put), with
    /// [`Verdict::Wanted`](crate::Verdict::Wanted) for a value that is absent or expired, or
    /// [`Verdict::Full`](crate::Verdict::Full) if the store has no space for the absent value.
    ExtendTtl {
        /// The keys of the values, each with its new expiry.
        values: Vec<(Key, UnixTime)>,
        /// The subnet that republishes the values. They count towards its quota from now on.
        source: Source,
    },
    /// Record that leased immutable values were republished, like a put with
    /// [`Origin::Republished`]. The reply is [`StoreReply::Put`](crate::StoreReply::Put).
    Reschedule {
        /// The keys of the values, each with the expiry of its replicas.
        values: Vec<(Key, UnixTime)>,
        /// When they are due next.
        due: UnixTime,
    },
    /// Find out how many bytes of new data the store would admit now, after all earlier writes.
    Space {
        /// The subnet that would send the data; [`Source::UNKNOWN`] for this node.
        source: Source,
    },
    /// Read the leased records that are due, in the order of their slots, and
    /// [reissue](crate::record::reissue) them. A record that cannot be reissued is returned as
    /// it is, even if it has expired. An immutable value may stay
    /// [unread](crate::driver::UnreadValue::is_allowed). The reply may end early once it has 4 MiB
    /// of records.
    Due(Due),
    /// List the first [`MAX_LISTED`](crate::replication::summary::MAX_LISTED) records of a segment.
    List {
        /// The segment.
        segment: Segment,
        /// Whether to list only the records that this node has leased.
        leased_only: bool,
    },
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
    /// Find out which of these records the store lacks: no listed record
    /// [`covers`](crate::replication::summary::covers) them.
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
    },
    /// Remove expired records, at most `limit`.
    Expire {
        /// The time.
        now: UnixTime,
        /// Most records to remove.
        limit: usize,
    },
    /// Reads the state of this node in its [cluster](crate::cluster), once after the start.
    LoadRoster,
    /// Replaces that state. It belongs in the store of the records, so that both are lost or restored
    /// together.
    SaveRoster {
        /// The state, which only the state machine reads.
        state: bytes::Bytes,
    },
    /// Lists a page of the key-value pairs that have a value and no lease, in the order of their keys.
    ListPairs {
        /// Only pairs whose version is from this time or before.
        written_by: UnixTime,
        /// Only pairs after this slot.
        after: Option<Slot>,
    },
    /// Moves records to a place where no other operation finds them, and the operator can.
    SetAside {
        /// The slots, each with the mark of its record. A slot with another record stays as it is.
        records: Vec<(Slot, u128)>,
    },
}

impl StoreOp {
    /// Reads records for a peer, or for the node itself.
    #[must_use]
    pub const fn get(query: FindValue) -> Self {
        Self::Get {
            query,
            operation: None,
        }
    }
}

/// The purpose of a [`StoreOp::Check`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Check {
    /// A read returns the record from the memory of this node.
    Read,
    /// A put sends the record.
    Write,
    /// A put sends the record, and needs to know whether its slot is leased.
    Lease,
    /// A put sends the record on behalf of this [client](crate::operation::PutOptions::client).
    Client(Source),
}

/// Where the records of a [`StoreOp::Put`] come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// A peer has sent, offered or served the records; [`Source::UNKNOWN`] if this node stores them
    /// without a lease. A leased slot stays leased, and its due time is not postponed. Only the
    /// lease of a key-value pair ends, with any other version.
    Peer(Source),
    /// A read of this node has found newer versions at a peer. As with [`Peer`](Self::Peer), except
    /// that the lease of an overwritten pair ends even if the store has no space for the new version.
    /// An entry with an expected version also replaces that version, if it
    /// [breaks its condition](crate::record::breaks_condition).
    ReadRepair(Source),
    /// This node leases the records.
    Lease {
        /// When they are due to be republished.
        due: UnixTime,
    },
    /// This node leases the records in order to [keep](crate::operation::PutOptions::keep) them. A
    /// [lease](Self::Lease) of a record with a horizon does that too.
    Keep {
        /// When they are due to be republished.
        due: UnixTime,
        /// On whose behalf.
        keeper: Keeper,
    },
    /// This node has republished the records. If a slot is no longer leased, nothing changes, and
    /// the verdict is [`Verdict::Unchanged`](crate::Verdict::Unchanged).
    Republished {
        /// When they are due next.
        due: UnixTime,
    },
}

/// Selects leased records that are due.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Due {
    /// Only keys with this prefix.
    pub within: Prefix,
    /// Only records after this slot.
    pub after: Option<Slot>,
    /// Only records that are due at this time or before.
    pub due_by: UnixTime,
    /// Also records that are due at this time or later. No record waits that long, so the clock was
    /// ahead when the due time was set.
    pub or_due_from: UnixTime,
    /// Most records to read.
    pub limit: usize,
}

/// An event for the application.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event<A> {
    /// A [`Command::FindNode`](crate::Command::FindNode),
    /// [`Command::FindHolders`](crate::Command::FindHolders) or
    /// [`Command::Query`](crate::Command::Query) has ended.
    Closest(Finished<outcome::Closest<A>>),
    /// A peer has responded to a [`Command::Query`](crate::Command::Query), which continues.
    Answered {
        /// The query.
        query: QueryId,
        /// The peer.
        from: Contact<A>,
        /// The answer of its handler.
        answer: CallAnswer,
    },
    /// A [`Command::Trace`](crate::Command::Trace) has ended.
    Traced(Finished<outcome::Traced<A>>),
    /// A [`Command::Locate`](crate::Command::Locate) has ended.
    Located(Finished<outcome::Located<A>>),
    /// A [`Command::Get`](crate::Command::Get) has ended.
    Found(Finished<outcome::Found<A>>),
    /// A [`Command::Put`](crate::Command::Put) has ended.
    Written(Finished<outcome::Written<A>, PutError>),
    /// A [`Command::PutMany`](crate::Command::PutMany) has ended.
    WrittenMany(Finished<outcome::WrittenMany<A>>),
    /// A [`Command::Store`](crate::Command::Store) has ended.
    Stored(Finished<outcome::Stored<A>>),
    /// A [`Command::StoreMany`](crate::Command::StoreMany) or
    /// [`Command::ExtendTtl`](crate::Command::ExtendTtl) has ended.
    StoredMany(Finished<outcome::StoredMany<A>>),
    /// A [`Command::Bootstrap`](crate::Command::Bootstrap) has ended.
    Bootstrapped(Finished<outcome::Bootstrapped>),
    /// A [`Command::Ping`](crate::Command::Ping) has ended.
    Pong(Finished<outcome::Pong<A>>),
    /// A [`Command::QueryPeer`](crate::Command::QueryPeer) has ended.
    Contacts(Finished<outcome::Contacts<A>>),
    /// A [`Command::QuerySpace`](crate::Command::QuerySpace) or
    /// [`Command::Forget`](crate::Command::Forget) has ended.
    Space(Finished<crate::protocol::message::Space>),
    /// A [`Command::CountReplicas`](crate::Command::CountReplicas) has ended.
    Counted(Finished<outcome::ReplicaCensus>),
    /// A [`Command::Synchronize`](crate::Command::Synchronize) has ended.
    Synchronized(Finished<outcome::Synchronized>),
    /// A peer has sent the fingerprint of its [shared set](crate::record::ReplicaClass::Shared). If
    /// the local fingerprint differs, the driver should synchronize with the peer.
    SharedSetSeen(NodeId, Fingerprint),
    /// A repair has ended.
    Repaired(outcome::Repaired),
    /// A node was added to the [storing nodes](crate::Kademlia::storing_nodes) or removed, or
    /// has a new address.
    StoringNodesChanged,
    /// This node has another [roster](crate::Kademlia::roster).
    RosterChanged,
    /// Peers have seen a later state of this node's store, so the store was restored from a backup. The
    /// node copies the records of its cluster again before it votes.
    StoreRestored,
    /// This node has set aside this number of pairs that its cluster lacks. Its store has missed a drop of
    /// tombstones, so they may have been deleted.
    PairsSetAside(u64),
    /// A peer belongs to another cluster. The two nodes exchange no records.
    OtherCluster(Contact<A>),
    /// Another node answers at the remembered address of this contact. The driver should find out
    /// its id, and ping it if that id is known or the address belongs to a bootstrap node. Any other
    /// node may belong to another deployment, which a PING would merge with this one.
    AddressReassigned(Contact<A>),
    /// The closest nodes have answered, so the node can find others and be found. Its far buckets
    /// may still be filling.
    Joined {
        /// Contacts in the table.
        contacts: usize,
    },
    /// A peer has a contact with the id of this node, at an address that differs from the observed
    /// one. This node may have several addresses, or a second node may have the same key.
    OwnIdSeen(Contact<A>),
    /// The last contact has left the table. The driver should bootstrap until it succeeds.
    Isolated,
    /// A contact entered the table.
    ContactAdded(Contact<A>),
    /// A contact left the table.
    ContactRemoved(NodeId),
    /// The requests of a write that continued after its quorum have ended. The event carries the
    /// final verdicts and the total cost.
    Placed(Finished<outcome::Stored<A>>),
    /// The wall clock of this node differs from those of most contacts, so it or its peers may
    /// refuse valid records. Emitted once until [`ClockRecovered`](Self::ClockRecovered).
    ClockSkewed {
        /// As [`Stats::clock_offset`](crate::Stats::clock_offset).
        offset: i64,
    },
    /// The wall clock agrees with those of the contacts again.
    ClockRecovered,
    /// This node has [learnt](crate::Config::knows_network_kind) the kind of its network, which may be its
    /// own kind. The driver should save it for the next start.
    NetworkKindAdopted(crate::NetworkKind),
    /// Contacts are set up for this [other kind of network](crate::Stats::other_network_kind).
    /// Emitted once until they agree again.
    NetworkKindDiffers(crate::NetworkKind),
    /// A signed record of this node expires soon and needs a new version.
    RepublishDue(Record),
}

/// A type of [`outcome`], for code that runs any command and takes its result with
/// [`Event::finished`].
pub trait Outcome<A>: Sized {
    /// Why the query may fail.
    type Error: core::error::Error + From<QueryError>;

    /// The query that this event ends, if its result has this type.
    fn of(event: Event<A>) -> Option<Finished<Self, Self::Error>>;
}

/// Connects the events that end queries with the types of their results.
macro_rules! outcomes {
    ($($event:ident: $outcome:ty, $error:ty);*) => {
        $(impl<A> Outcome<A> for $outcome {
            type Error = $error;

            fn of(event: Event<A>) -> Option<Finished<Self, Self::Error>> {
                match event {
                    Event::$event(finished) => Some(finished),
                    _ => None,
                }
            }
        })*

        impl<A> Event<A> {
            /// The query that this event ends, of whichever kind, without its outcome.
            #[must_use]
            pub fn ended(&self) -> Option<Finished<(), ()>> {
                match self {
                    $(Self::$event(ended) => Some(ended.with(ended.result.as_ref().map(drop).map_err(drop))),)*
                    _ => None,
                }
            }

            /// Why the query that this event ends has failed.
            #[cfg(feature = "tracing")]
            pub(crate) fn error(&self) -> Option<&dyn core::fmt::Display> {
                match self {
                    $(Self::$event(ended) => Some(ended.result.as_ref().err()?),)*
                    _ => None,
                }
            }

            /// The query that this event ends, if its outcome is a `T`.
            #[must_use]
            pub fn finished<T: Outcome<A>>(self) -> Option<Finished<T, T::Error>> {
                T::of(self)
            }
        }
    };
}

outcomes! {
    Closest: outcome::Closest<A>, QueryError;
    Traced: outcome::Traced<A>, QueryError;
    Located: outcome::Located<A>, QueryError;
    Found: outcome::Found<A>, QueryError;
    Stored: outcome::Stored<A>, QueryError;
    StoredMany: outcome::StoredMany<A>, QueryError;
    Bootstrapped: outcome::Bootstrapped, QueryError;
    Pong: outcome::Pong<A>, QueryError;
    Contacts: outcome::Contacts<A>, QueryError;
    Space: crate::protocol::message::Space, QueryError;
    Counted: outcome::ReplicaCensus, QueryError;
    Synchronized: outcome::Synchronized, QueryError;
    WrittenMany: outcome::WrittenMany<A>, QueryError;
    Written: outcome::Written<A>, PutError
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
