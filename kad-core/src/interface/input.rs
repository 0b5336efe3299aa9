//! Inputs of the state machine.

use alloc::string::String;
use alloc::vec::Vec;

use bytes::Bytes;

use crate::interface::draft::{Draft, PutOptions, Writer};
use crate::protocol::message::{Coverage, Failure, Found, Request, Response};
use crate::protocol::summary::{Difference, Fingerprint};
use crate::quorum::Wait;
use crate::record::{Record, ReplicaClass, Verdict};
use crate::{Contact, Duration, Key, Kind, NodeId, Subkey, UnixTime};

/// Something that happened outside of the core.
#[derive(Debug, Clone)]
pub enum Input<A> {
    /// Cancels a query, which then ends without an event. Unknown ids are ignored. A put keeps
    /// the lease that it has taken.
    Cancel {
        /// The query.
        query: QueryId,
    },
    /// A request of a peer. The core answers it with exactly one
    /// [`Output::Response`](crate::Output::Response).
    Request {
        /// The sender. The transport must have proven its id.
        from: Contact<A>,
        /// Whether the sender is in client mode, in which it must not enter routing tables.
        client_mode: bool,
        /// Identifies this request in the response. The driver never reuses it.
        reply_to: ReplyId,
        /// The request.
        request: Request,
    },
    /// The proven address of the peer that received an
    /// [`Output::Request`](crate::Output::Request), if it differs from the one in the output:
    /// an address may name several hosts, of which one has answered. Comes before the response. The
    /// routing table keeps this address. Unknown and ended ids are ignored.
    AddressVerified {
        /// The request.
        id: RequestId,
        /// The address of the peer.
        address: A,
    },
    /// The progress of an [`Output::Request`](crate::Output::Request). Optional: without it,
    /// the deadlines of a request start when the core emits it, which suits requests that are sent
    /// immediately.
    ///
    /// A driver that queues large requests for the node's own uplink passes `sent: false`
    /// immediately, and `sent: true` when the peer's host has acknowledged the last byte. In
    /// between, the request has no deadline as long as any request makes progress, or `sent: false`
    /// is repeated within 30 s because other users of the uplink make progress. Afterwards its
    /// deadlines start. While a large response arrives, `sent: true` may be repeated for each KiB
    /// of it: that marks the peer as slow, not as unresponsive. A driver that reports fewer bytes
    /// lets a peer delay queries at no cost. A driver also passes `sent: false` if the response has
    /// arrived, and waits for the application. Unknown and ended ids are ignored.
    Progress {
        /// The request.
        id: RequestId,
        /// Whether the peer's host has the whole request.
        sent: bool,
    },
    /// The response to an [`Output::Request`](crate::Output::Request). Unknown and ended ids
    /// are ignored and counted.
    Response {
        /// The request.
        id: RequestId,
        /// The response of the peer that was asked.
        response: Response<A>,
        /// The round-trip time without the time to connect. Only for PING and FIND_NODE, which need
        /// no disk.
        rtt: Option<Duration>,
    },
    /// A request failed.
    Failure {
        /// The request.
        id: RequestId,
        /// What the failure says about the peer.
        failure: Failure,
    },
    /// The reply to an [`Output::Store`](crate::Output::Store).
    Store {
        /// The operation.
        id: StoreId,
        /// Its result.
        reply: StoreReply,
    },
    /// Switches the node to client or server mode. The mode at the start is
    /// [`Config::client_mode`](crate::Config::client_mode). The driver marks requests with the
    /// new mode from now on.
    SetMode {
        /// Whether the node is in client mode.
        client_mode: bool,
    },
    /// Starts a repair now, or after the running one: the node fetches the records that it should
    /// hold, and sends missing replicas if that is due. Ends in
    /// [`Event::Repaired`](crate::Event::Repaired). Without this input, a node repairs when it
    /// has filled its buckets and once in each
    /// [`repair_interval`](crate::Config::repair_interval).
    Repair,
    /// The application waits until the node has [caught up](crate::Kademlia::has_caught_up), so the
    /// next repair starts early. Repeating this input adds no work: failed attempts are followed by
    /// growing pauses.
    CatchUp,
    /// The store has lost records, or has refused records during a failure. Starts a
    /// [repair](Self::Repair), and the node has not [caught up](crate::Kademlia::has_caught_up) until
    /// it has fetched them.
    RecordsMissed,
    /// Begins or ends leaving. A leaving node takes no records and counts as no holder, but serves
    /// reads. Its [repairs](Self::Repair) send its records to the nodes that replace it.
    SetLeaving {
        /// Whether the node is leaving.
        is_leaving: bool,
    },
    /// A node is gone for good: it stops counting as one of the
    /// [storing nodes](crate::Kademlia::storing_nodes) until it answers again. Unknown ids are ignored.
    ///
    /// A cluster removes the machine by a change of its roster, so pass the id to the other voters too
    /// ([`Command::Forget`]). With its own id, this node leaves its cluster: it votes until the other
    /// voters have its records, and is no machine from then on, also after a restart.
    Forget {
        /// The id of the node.
        id: NodeId,
    },
    /// Lets a node that has left its cluster, or is leaving it, be a machine again.
    Rejoin,
    /// Asks all machines of the cluster for their state; see
    /// [`Kademlia::awaits_roster`](crate::Kademlia::awaits_roster).
    RefreshRoster,
    /// Continues a cluster whose majority is lost for good. This node and the voters that answer become
    /// the only voters, in a roster that outranks all earlier rosters. Writes that none of them has are
    /// lost. Without a roster, this node founds a cluster with the storing peers that answer.
    ///
    /// If the other voters still run, they accept writes until they learn of the new roster. The input
    /// is ignored unless this node [can be a voter](crate::cluster::RosterStatus::is_candidate).
    Recover,
    /// Notifies the machines of a cluster that tombstones are about to be dropped. Drop none before the
    /// [roster](crate::cluster::RosterStatus::unaware_of_drop) shows that all voters have saved that.
    AnnounceDrop,
    /// This node no longer admits a peer [fully](crate::Access::Full). The peer leaves the routing
    /// table, and a repair replaces its replicas 10 s later. The driver keeps it out: requests to it
    /// fail with [`Failure::Excluded`], and its own requests are dropped or count as requests of a
    /// client.
    ///
    /// In a cluster, the peer counts for quorums until [`Input::Forget`].
    Exclude {
        /// The id of the peer.
        id: NodeId,
    },
    /// Reports whether the node is making its first attempt to join. Puts and gets wait meanwhile.
    ///
    /// Optional: by default they wait for the first [`Command::Bootstrap`], whose contacts are the
    /// bootstrap nodes. A driver that has to resolve or dial its bootstrap nodes before that
    /// command passes this input at its start, and [`SetBootstrapNodes`](Self::SetBootstrapNodes)
    /// too.
    SetJoining {
        /// Whether the attempt is running.
        is_joining: bool,
    },
    /// Sets the bootstrap nodes, without which this node is not [alone](crate::quorum).
    SetBootstrapNodes {
        /// Their ids, at most [`MAX_SEEDS`](crate::driver::MAX_SEEDS); `None` for a node that has never answered.
        ids: Vec<Option<NodeId>>,
    },
    /// Reports whether the driver of a new node still dials the bootstrap nodes that have never answered.
    /// Optional. Meanwhile the node stays a [newcomer](crate::quorum), and its reads count these nodes as
    /// silent holders.
    AwaitBootstrapNodes {
        /// Whether it dials them. This should end after about a minute.
        is_waiting: bool,
    },
    /// The application has received a version by other means than a read, such as a watch. Later
    /// reads return no older version.
    Observed {
        /// A signed record or a key-value pair; other kinds are ignored.
        record: Record,
    },
    /// The latest [`Output::Deadline`](crate::Output::Deadline) is reached.
    Timeout,
}

/// A query of the application, for [`Kademlia::query`](crate::Kademlia::query).
#[derive(Debug, Clone)]
pub enum Command<A> {
    /// Finds the k contacts closest to a key. Ends in
    /// [`Event::Closest`](crate::Event::Closest).
    FindNode {
        /// The key.
        target: Key,
    },
    /// Finds the first k nodes in the [order of holders](crate::replication::sort_holders) of a
    /// key, in which the ids of one subnet cannot displace the other subnets. Ends in
    /// [`Event::Closest`](crate::Event::Closest).
    FindHolders {
        /// The key.
        key: Key,
    },
    /// Runs the lookup of [`FindNode`](Self::FindNode), and logs each request. Ends in
    /// [`Event::Traced`](crate::Event::Traced), which has a result even if no peer answered.
    Trace {
        /// The key.
        target: Key,
    },
    /// Finds a node: looks up its id, and collects its peer record on the way. Ends in
    /// [`Event::Located`](crate::Event::Located).
    Locate {
        /// The id of the node.
        id: NodeId,
    },
    /// Runs the lookup of [`FindHolders`](Self::FindHolders) with a request of the application in
    /// place of FIND_NODE. Each response causes an [`Event::Answered`](crate::Event::Answered).
    /// Ends in [`Event::Closest`](crate::Event::Closest).
    Query {
        /// The key.
        key: Key,
        /// As [`Call::protocol`](crate::protocol::Call::protocol).
        protocol: String,
        /// As [`Call::payload`](crate::protocol::Call::payload).
        payload: Bytes,
    },
    /// Reads the records under a key. Ends in [`Event::Found`](crate::Event::Found).
    ///
    /// A read without a [quorum](crate::quorum) fails. Reads of the 1,024 signed records and key-value
    /// pairs (4 MiB) that were used last never return an older version than this node has seen.
    Get {
        /// The key.
        key: Key,
        /// The kind of record.
        kind: Kind,
        /// When the read ends.
        read: Read,
        /// The number of answers that confirm the read; by default the read quorum R.
        quorum: Option<usize>,
        /// Whether a read without a quorum returns the live records that it has found, which are
        /// [not confirmed](crate::outcome::Found::is_confirmed). If it has found none, it still fails.
        allow_stale: bool,
    },
    /// Writes a record of any kind. Ends in [`Event::Written`](crate::Event::Written) once its
    /// result is decided. The other requests continue in the background, until
    /// [`Event::Placed`](crate::Event::Placed).
    Put {
        /// What to write.
        draft: Draft,
        /// How to write it.
        options: PutOptions,
        /// The rules and the keys of this node.
        writer: Writer,
    },
    /// Runs many [puts](Self::Put), whose records share lookups and requests as in
    /// [`StoreMany`](Self::StoreMany). Ends in [`Event::WrittenMany`](crate::Event::WrittenMany)
    /// when each put has its result. Late holders get their records in the background, without an
    /// event.
    PutMany {
        /// What to write. Only the first [`MAX_BULK`] drafts are used.
        drafts: Vec<Draft>,
        /// The options of each put.
        options: PutOptions,
        /// The rules and the keys of this node.
        writer: Writer,
    },
    /// One step of a [put](Self::Put), for a driver that needs each verdict: stores a record at the
    /// first k nodes of its [order](crate::replication::sort_holders) that accept it. Ends in
    /// [`Event::Stored`](crate::Event::Stored), also without a quorum. If it ends before all nodes
    /// have answered, [`Event::Placed`](crate::Event::Placed) follows.
    Store {
        /// The record.
        record: Record,
        /// Compare-and-swap: a holder refuses the record if it has a later version than this.
        /// `Some(0)` expects that no version exists, and `None` stores without this condition.
        expected: Option<u64>,
        /// Whether this node keeps a replica and republishes it.
        republish: bool,
        /// When the query ends.
        wait: Wait,
    },
    /// Stores many records, with one lookup for each region of the key space that has any of them.
    /// Ends in [`Event::StoredMany`](crate::Event::StoredMany) when all requests have ended.
    /// Records with the same [`Kademlia::region_of`](crate::Kademlia::region_of) share a
    /// lookup.
    StoreMany {
        /// The records to store. Only the first [`MAX_BULK`] are used.
        records: Vec<Record>,
        /// Whether this node keeps replicas and republishes them.
        republish: bool,
    },
    /// Extends the TTLs of immutable values that their holders have already, as
    /// [`StoreMany`](Self::StoreMany) would, but sends only keys. A node that lacks a value fetches
    /// it from another holder. Ends in [`Event::StoredMany`](crate::Event::StoredMany).
    ExtendTtl {
        /// The keys of the values. Only the first [`MAX_BULK`] are used.
        keys: Vec<Key>,
        /// The replica class of the values.
        replicas: ReplicaClass,
        /// The new expiry.
        expiry: UnixTime,
        /// The replicas that each value needs; `None` for a majority. The query waits for a slow
        /// subnet until it has these replicas.
        quorum: Option<usize>,
    },
    /// Joins the network: looks up the node's own id, then one contact for each empty bucket. Ends
    /// in [`Event::Bootstrapped`](crate::Event::Bootstrapped). The buckets are then filled in
    /// the background.
    Bootstrap {
        /// Contacts to ask first, besides those of the table. At most [`MAX_SEEDS`](crate::driver::MAX_SEEDS); the others are
        /// ignored.
        contacts: Vec<Contact<A>>,
    },
    /// Sends one PING. Ends in [`Event::Pong`](crate::Event::Pong).
    Ping {
        /// The peer.
        contact: Contact<A>,
    },
    /// Sends one FIND_NODE to one peer, for crawls. Ends in
    /// [`Event::Contacts`](crate::Event::Contacts).
    QueryPeer {
        /// The peer. A node never asks itself.
        contact: Contact<A>,
        /// The key.
        target: Key,
    },
    /// Sends one SPACE. Ends in [`Event::Space`](crate::Event::Space).
    QuerySpace {
        /// The peer.
        contact: Contact<A>,
    },
    /// Sends one FORGET. Ends in [`Event::Space`](crate::Event::Space).
    Forget {
        /// The peer.
        contact: Contact<A>,
        /// The node that is gone.
        id: NodeId,
    },
    /// Counts the records of this node that lack replicas at other nodes, and transfers none. Ends
    /// in [`Event::Counted`](crate::Event::Counted).
    CountReplicas {
        /// Whether to count only leased records, in up to 16 random regions of the key space.
        leased_only: bool,
    },
    /// Fetches the entries of the [shared set](ReplicaClass::Shared) that a peer has and this node
    /// lacks. It does not wait for a running repair. Ends in
    /// [`Event::Synchronized`](crate::Event::Synchronized).
    Synchronize {
        /// The peer. A node never asks itself.
        contact: Contact<A>,
    },
}

impl<A> Command<A> {
    /// Reads all records of one kind under a key, with the default quorum.
    #[must_use]
    pub const fn get(key: Key, kind: Kind) -> Self {
        Self::Get {
            key,
            kind,
            read: Read::of(kind),
            quorum: None,
            allow_stale: false,
        }
    }

    /// Stores a record without a lease, and ends with the verdicts of all its holders.
    #[must_use]
    pub const fn store(record: Record) -> Self {
        Self::Store {
            record,
            expected: None,
            republish: false,
            wait: Wait::All,
        }
    }
}

/// Most records of one [`Command::StoreMany`]. Small ones fit into two STOREs to each of about 40
/// nodes.
pub const MAX_BULK: usize = 256;

/// When a read ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Read {
    /// The read ends at the first record. This suits immutable values, which the key verifies.
    First,
    /// Like `First`, for a value that is expected to be large, such as a chunk. One node is asked
    /// at a time, so that the value is transferred once. Another node is asked as well if the first
    /// is silent or unusually slow.
    Large,
    /// The read ends when a quorum of the holders has sent all its pages. The newest version of
    /// each subkey wins, and is sent to holders of older versions.
    Quorum,
    /// Like `Quorum`, but the read goes on until it has found at least this version, or each of the
    /// k closest nodes has answered or is late.
    AtLeast(u64),
    /// Like `Quorum`, but all of the k closest nodes are asked.
    All,
    /// Like `Quorum`, for the next 64 or so subkeys after this cursor, in ascending order. `None` starts
    /// with the smallest subkey. The result has the [next cursor](crate::outcome::Found::next).
    Page(Option<Subkey>),
    /// When this many providers are known and a quorum has answered, or no node is left to ask.
    Providers(usize),
    /// When all of the k closest nodes have been asked. They send digests only. Counts replicas.
    CountReplicas,
}

impl Read {
    /// The read of all records of a kind under a key.
    #[must_use]
    pub const fn of(kind: Kind) -> Self {
        match kind {
            Kind::Immutable => Self::First,
            Kind::Provider => Self::Providers(usize::MAX),
            Kind::Signed | Kind::KeyValue | Kind::Application(_) => Self::Quorum,
        }
    }
}

/// The result of a [`StoreOp`](crate::StoreOp).
#[derive(Debug, Clone)]
pub enum StoreReply {
    /// To [`StoreOp::Get`](crate::StoreOp::Get).
    Found {
        /// Verified records; empty if there are none.
        found: Vec<Found>,
        /// The subkey after which the next page starts; `None` if this is the last one.
        next: Option<Subkey>,
        /// [`Coverage::Full`], [`Coverage::Partial`], [`Coverage::Damaged`] or [`Coverage::Postponed`].
        coverage: Coverage,
    },
    /// To [`StoreOp::Put`](crate::StoreOp::Put),
    /// [`StoreOp::ExtendTtl`](crate::StoreOp::ExtendTtl) and
    /// [`StoreOp::Reschedule`](crate::StoreOp::Reschedule): one for each entry, in order. The
    /// records are durable now.
    Put(Vec<Verdict>),
    /// To [`StoreOp::Space`](crate::StoreOp::Space): bytes of new data that the store would
    /// admit; 0 while it fails.
    Space(u64),
    /// To [`StoreOp::List`](crate::StoreOp::List): ascending, with the marks as they are
    /// listed to peers.
    Listed(Vec<crate::protocol::summary::Position>),
    /// To [`StoreOp::Due`](crate::StoreOp::Due): records that are due, verified after reading.
    Due(Vec<DueRecord>),
    /// To [`StoreOp::Expire`](crate::StoreOp::Expire): whether the limit was reached.
    Expired {
        /// Whether more expired records may be left.
        more: bool,
    },
    /// To [`StoreOp::Summarize`](crate::StoreOp::Summarize): one for each segment, in order.
    Summaries(Vec<Fingerprint>),
    /// To [`StoreOp::Compare`](crate::StoreOp::Compare): one for each segment, in order.
    Compared(Vec<Difference>),
    /// To [`StoreOp::Missing`](crate::StoreOp::Missing): the marks that the store lacks.
    Missing(Vec<u128>),
    /// To [`StoreOp::Fetch`](crate::StoreOp::Fetch): at most
    /// [`MAX_RECORDS`](crate::protocol::MAX_RECORDS) and
    /// [`MAX_RECORD_BYTES`](crate::protocol::MAX_RECORD_BYTES), verified after reading.
    Fetched {
        /// The records.
        records: Vec<Record>,
        /// Whether there are more.
        more: bool,
    },
    /// To [`StoreOp::LoadRoster`](crate::StoreOp::LoadRoster).
    Roster {
        /// The state of the latest [`StoreOp::SaveRoster`](crate::StoreOp::SaveRoster) in this network.
        state: Option<Bytes>,
        /// Whether the store has any record.
        has_records: bool,
        /// Whether the store outlasts the process. If not, the node becomes a voter only in a cluster
        /// whose voters have no durable store either.
        is_durable: bool,
    },
    /// To [`StoreOp::SaveRoster`](crate::StoreOp::SaveRoster): the state is durable.
    RosterSaved,
    /// To [`StoreOp::ListPairs`](crate::StoreOp::ListPairs).
    Pairs {
        /// The slots, each with the mark of its record.
        pairs: Vec<(crate::record::Slot, u128)>,
        /// The slot after which the next page starts; `None` if this is the last page.
        next: Option<crate::record::Slot>,
    },
    /// To [`StoreOp::SetAside`](crate::StoreOp::SetAside): this number of records has moved, durably.
    SetAside(u64),
    /// To [`StoreOp::Check`](crate::StoreOp::Check).
    Checked(Approval),
    /// To [`StoreOp::EndLease`](crate::StoreOp::EndLease) and
    /// [`StoreOp::Release`](crate::StoreOp::Release): the change is durable.
    LeaseEnded,
    /// The operation failed. The core needs no reason.
    Failed,
}

/// Whether the driver accepts a record that this node is about to write or to return.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Approval {
    /// The operation continues.
    Accepted {
        /// Whether the slot has a leased record that is not a tombstone. Only used for
        /// [`Check::Lease`](crate::driver::Check::Lease).
        is_leased: bool,
    },
    /// The driver refuses the record, for this reason.
    Refused(String),
    /// The driver cannot decide about the record yet.
    Postponed,
}

impl StoreReply {
    /// The reply to a [`StoreOp::Get`](crate::StoreOp::Get) of a key without records.
    pub const NOT_FOUND: Self = Self::Found {
        found: Vec::new(),
        next: None,
        coverage: Coverage::Full,
    };

    /// Whether the store has accepted any of the records.
    pub(crate) fn has_stored(&self) -> bool {
        matches!(self, Self::Put(verdicts) if verdicts.iter().any(Verdict::is_acknowledgement))
    }
}

/// A leased record that is due to be republished.
#[derive(Debug, Clone)]
pub struct DueRecord {
    /// The record.
    pub record: Leased,
    /// The time at which it became due.
    pub due: UnixTime,
}

/// A leased record, with the expiry with which it is republished.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Leased {
    /// A record that the store has read.
    Record(Record),
    /// An immutable value that the store has not read.
    Unread(UnreadValue),
}

impl Leased {
    /// The key.
    #[must_use]
    pub const fn key(&self) -> Key {
        match self {
            Self::Record(record) => record.key(),
            Self::Unread(value) => value.key,
        }
    }

    /// The time by which the record has to be republished again.
    pub(crate) fn lapses(&self, now: UnixTime) -> UnixTime {
        match self {
            Self::Record(record) => record.lapses(now),
            Self::Unread(value) => value.expiry,
        }
    }
}

/// The metadata of a leased immutable value. The core offers the value to its holders by its key,
/// and asks for its bytes with [`StoreOp::Get`](crate::StoreOp::Get) only if it has to send
/// them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnreadValue {
    /// The key.
    pub key: Key,
    /// How many nodes hold it.
    pub replicas: ReplicaClass,
    /// The time at which the republished replicas expire.
    pub expiry: UnixTime,
    /// The length of the record in bytes.
    pub length: usize,
}

macro_rules! id_type {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub u64);
    };
}

id_type! {
    /// A query. The core chooses the id; it is unique in one [`Kademlia`](crate::Kademlia).
    QueryId
}
id_type! {
    /// A peer's request. The driver chooses the id.
    ReplyId
}
id_type! {
    /// A request of this node. The core chooses the id.
    RequestId
}
id_type! {
    /// An operation on the store. The core chooses the id.
    StoreId
}
