//! The results of queries: one type for each [`Command`](crate::Command). The
//! [`Event`](crate::Event) of the same name carries it in a [`Finished`].

use alloc::string::String;
use alloc::vec::Vec;

use crate::interface::put_error::PutError;
use crate::interface::retention::Retention;
use crate::protocol::message::Failure;
use crate::quorum::{ReplicaCount, Shortfall};
use crate::record::{Record, Verdict};
use crate::{Contact, Duration, Key, NetworkKind, NodeId, QueryId, Subkey, UnixTime};

/// A query that has ended. Each query ends exactly once, unless it is cancelled.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finished<T, E = QueryError> {
    /// The id that [`Kademlia::query`](crate::Kademlia::query) has returned.
    pub query: QueryId,
    /// The result.
    pub result: Result<T, E>,
    /// The cost.
    pub stats: QueryStats,
}

impl<T, E> Finished<T, E> {
    /// Combines the id and the cost of this query with a result of another type.
    pub(crate) fn with<U, F>(&self, result: Result<U, F>) -> Finished<U, F> {
        let query = self.query;
        let stats = self.stats;
        Finished {
            query,
            result,
            stats,
        }
    }
}

/// The closest nodes that answered, closest first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Closest<A>(pub Vec<Contact<A>>);

/// A traced lookup ends with its result so far once it has sent 1024 requests. Lookups among honest
/// peers send a small multiple of k.
pub const MAX_TRACED_REQUESTS: usize = 1024;

/// The result and the requests of a lookup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Traced<A> {
    /// The closest nodes that answered, closest first; empty if no node answered.
    pub closest: Vec<Contact<A>>,
    /// All [`QueryStats::requests`] requests in the order of sending, at most
    /// [`MAX_TRACED_REQUESTS`].
    pub requests: Vec<TracedRequest<A>>,
}

/// One request of a lookup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TracedRequest<A> {
    /// The peer, with the address to which the request was sent.
    pub peer: Contact<A>,
    /// The node whose response first named the peer; `None` if the lookup took the peer from the
    /// routing table.
    pub referrer: Option<NodeId>,
    /// The time from the start of the lookup to the request.
    pub sent: Duration,
    /// The time from the start of the lookup to the response or failure; `None` if the lookup ended
    /// first.
    pub ended: Option<Duration>,
    /// How the request ended.
    pub outcome: RequestOutcome,
}

/// How a request of a lookup ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestOutcome {
    /// The peer sent a valid response.
    Answered {
        /// The number of contacts in the response.
        contacts: usize,
    },
    /// The request failed. A timeout is [`Failure::Unreachable`], and any rejection is
    /// [`Failure::Busy`].
    Failed(Failure),
    /// The lookup ended first.
    Abandoned,
}

/// What is known about the addresses of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Located<A> {
    /// The closest nodes that answered, closest first. The node itself comes first if it is in
    /// server mode.
    pub closest: Vec<Contact<A>>,
    /// The newest version of its peer record that this node and those asked have. It may be a
    /// deletion.
    pub peer_record: Option<Record>,
}

/// The records under a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Found<A> {
    /// The records found: the newest version of each subkey; none for
    /// [`Read::CountReplicas`](crate::Read::CountReplicas).
    pub records: Vec<Record>,
    /// The tombstones and the ended versions of a kind with subkeys, which are not among `records`.
    pub withdrawals: Vec<Record>,
    /// The nodes that reported a replica.
    pub holders: Vec<Holder<A>>,
    /// The first k peers in the order of holders that are known to exist: they have answered this read, or
    /// were not asked and are contacts of this node.
    pub closest: Vec<Contact<A>>,
    /// Whether `records` has every subkey of a successful write. False if the read is not
    /// confirmed, if it has ended with enough providers, at a limit or at its timeout, or if a
    /// response [was partial](crate::protocol::Coverage::Partial).
    pub is_complete: bool,
    /// The cursor for the next [`Read::Page`](crate::Read::Page); `None` after the last page, and for
    /// other reads.
    pub next: Option<Subkey>,
    /// Whether the newest version may be at fewer holders than a quorum of its cluster.
    pub(crate) is_spreading: bool,
    /// Why the read is not confirmed; `None` if it is.
    pub shortfall: Option<Shortfall>,
}

impl<A> Found<A> {
    /// Whether a read [quorum](crate::quorum) has answered. Otherwise newer versions or further
    /// subkeys may exist. An immutable value is confirmed by its hash.
    #[must_use]
    pub const fn is_confirmed(&self) -> bool {
        self.shortfall.is_none()
    }
}

/// A successful put.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Written<A> {
    /// The key in the DHT.
    pub key: Key,
    /// The version; 0 for an immutable value.
    pub version: u64,
    /// When the record ends, unless it is republished; [`UnixTime::NEVER`] if it is permanent.
    pub expires: UnixTime,
    /// The time until which any node can keep the record alive, if it has a horizon.
    pub horizon: Option<UnixTime>,
    /// What keeps the record in the network.
    pub retention: Retention,
    /// The version of the live value that the put has replaced or deleted. Only the writes of
    /// signed records and the deletions of key-value pairs read it.
    pub previous: Option<u64>,
    /// Whether a concurrent write has replaced this value already. If that write was sent in place of
    /// this write, the other fields describe it.
    pub is_superseded: bool,
    /// The replicas so far, and why others are missing.
    pub replicas: ReplicaCount,
    /// The peers that have acknowledged the record.
    pub holders: Vec<Contact<A>>,
    /// Whether this node is one of the closest, and holds a replica too.
    pub local: bool,
}

/// The results of many puts.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct WrittenMany<A> {
    /// One for each draft, in order.
    pub results: Vec<Result<Written<A>, PutError>>,
    /// The number of queries: the shared write, and the reads and writes of single records.
    pub queries: usize,
}

/// The verdicts on a record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stored<A> {
    /// The nodes that acknowledged the record.
    pub holders: Vec<Contact<A>>,
    /// The number of `holders` whose verdict is [`Verdict::Unchecked`].
    pub unchecked: usize,
    /// Whether this node is one of the closest, and stores a replica itself.
    pub local: bool,
    /// Why this node has no replica, although it is one of the closest.
    pub local_refusal: Option<Verdict>,
    /// The verdict of this node's store on the leased replica; `None` if there is none, or the
    /// store has not answered yet.
    pub leased: Option<Verdict>,
    /// The nodes that refused the record, and the reasons.
    pub refused: Vec<(Contact<A>, Verdict)>,
    /// The verdicts, counted by the [quorum rule](crate::quorum).
    pub count: ReplicaCount,
    /// Whether reports of another version have ended the wait for a quorum of acknowledgements.
    pub is_contested: bool,
}

impl<A> Stored<A> {
    /// The verdicts of all nodes that refused a replica, including this node.
    pub fn refusals(&self) -> impl Iterator<Item = Verdict> + Clone {
        self.refused
            .iter()
            .map(|(_, verdict)| *verdict)
            .chain(self.local_refusal)
    }

    /// Whether the write has succeeded: it has made replicas on a majority of the replica set.
    #[must_use]
    pub fn is_success(&self) -> bool {
        self.count.check(None).is_ok()
    }
}

/// The verdicts on many records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredMany<A> {
    /// One for each record, in order.
    pub placements: Vec<Placement<A>>,
}

/// The routing table after joining.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bootstrapped {
    /// Contacts in the table.
    pub contacts: usize,
}

/// The response to a PING.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pong<A> {
    /// The wall clock of the peer.
    pub unix: UnixTime,
    /// The address of this node as the peer observes it.
    pub observed: A,
    /// The time until the response, including that to connect.
    pub rtt: Duration,
    /// The software version that the peer claims: 1 to 32 printable ASCII characters.
    pub version: Option<String>,
}

/// The response of one peer to FIND_NODE.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Contacts<A> {
    /// The contacts in the response, unchecked; at most
    /// [`MAX_CLOSER`](crate::protocol::MAX_CLOSER).
    pub closer: Vec<Contact<A>>,
    /// The round-trip time from the driver, which excludes that to connect; without one, the time
    /// since the request.
    pub rtt: Duration,
}

/// The result of a census: how many records of this node lack replicas at other nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReplicaCensus {
    /// Records with fewer replicas than they should have, or without one at another node.
    ///
    /// In a cluster, a record should be at as many nodes as its class says, or at all
    /// storing nodes that hold it, have space for it, or are unreachable. In an open network, more
    /// than half of its holders suffice.
    pub under_replicated: u64,
    /// Under-replicated records that no other storing node holds.
    pub only_here: u64,
    /// Records with fewer replicas than a put would want, because storing nodes are full or refuse
    /// them. They are not under-replicated for that reason alone: no repair could add a replica.
    pub short_of_space: u64,
    /// Missing replicas that were sent to other nodes; they do not count as missing.
    pub sent: u64,
}

/// The result of a repair, which fetches the records that this node should hold and then sends
/// missing replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Repaired {
    /// The value of [`Stats::repairs`](crate::Stats::repairs) once this repair had begun.
    pub number: u64,
    /// False if a peer or the local store failed, so that records may be left to fetch or to count.
    pub is_complete: bool,
    /// What is missing at other nodes now. `None` if the repair has only fetched, as most do in an
    /// open network.
    pub census: Option<ReplicaCensus>,
}

/// A complete comparison of the shared set with that of a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Synchronized {
    /// Whether both nodes had the same entries from the start. Otherwise the peer may still lack
    /// entries.
    pub was_same: bool,
}

/// The result of storing one of many records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Placement<A> {
    /// The verdicts.
    pub stored: Stored<A>,
    /// Whether the record was not sent, and needs a [`Command::Store`](crate::Command::Store)
    /// of its own: its closest nodes look like a Sybil cluster, or the query ran out of time.
    pub needs_lookup: bool,
}

/// A node that reported a replica.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Holder<A> {
    /// The node; `None` if it is this one.
    pub contact: Option<Contact<A>>,
    /// The version it holds.
    pub version: u64,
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
    /// No peer answered, and the rule or a ban of at least one peer refuses this node.
    NotAdmitted,
    /// The rule or a ban of this node does not fully admit the peer.
    Excluded,
    /// The request was not sent: dial limits of the peer's subnet are reached, the transport
    /// of this node failed, or the contact is this node. It says nothing about the peer.
    NotAsked,
    /// A census has not counted all records: the local store failed, or peers made no progress.
    Incomplete,
    /// Too few nodes have answered a read.
    QuorumNotMet(Shortfall),
    /// The driver cannot validate the record yet.
    Undecided,
    /// A node has the record, but cannot read it, and no other node has sent it.
    Damaged,
    /// The node was still joining at the deadline of the operation.
    StillJoining,
    /// The node is set up for a cluster, but has no roster: its founding waits for further nodes, or its
    /// peers are not set up for a cluster.
    NoRoster,
    /// The bootstrap nodes have only guessed that their network is open, and this node
    /// [founds no such network](crate::Config::founds_open_network).
    NoNetworkKind,
    /// The bootstrap nodes belong to another kind of network than this node is set up for.
    OtherNetworkKind {
        /// The kind of this node.
        own: NetworkKind,
        /// The kind of its bootstrap nodes.
        network: NetworkKind,
    },
    /// The clock of this node disagrees with the clocks of its peers, by so much that they would
    /// judge the dates of the record differently.
    WrongClock,
}

impl core::fmt::Display for QueryError {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str(match self {
            Self::NoContacts => "this node knows no other node",
            Self::TooMany => "too many queries are running",
            Self::Unanswered => "no node answered",
            Self::Refused => "the node refused the request",
            Self::NotAdmitted => "this node is not admitted",
            Self::Excluded => "this node does not admit the peer",
            Self::NotAsked => "the node was not asked; try again later",
            Self::QuorumNotMet(shortfall) => return shortfall.fmt(f),
            Self::Undecided => "this node cannot validate the record yet",
            Self::Damaged => "the record is damaged on disk, and no intact replica was found",
            Self::NoRoster => "this node has neither founded nor joined a cluster",
            Self::NoNetworkKind => {
                "neither this node nor its bootstrap nodes know the kind of their network"
            }
            Self::OtherNetworkKind { own, network } => {
                return write!(
                    f,
                    "the kind of this node is '{own}', but the kind of its network is '{network}'"
                );
            }
            Self::StillJoining => "this node is still joining its network",
            Self::WrongClock => "this node's clock disagrees with the clocks of its peers",
            Self::Incomplete => "not all records could be compared",
        })
    }
}

impl core::error::Error for QueryError {}

/// The cost of a query.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct QueryStats {
    /// Requests sent.
    pub requests: u32,
    /// Requests that failed.
    pub failures: u32,
    /// The time from the start to the end of the query.
    pub elapsed: Duration,
    /// The time from the start of the query to the response of the closest node. The lookup
    /// continues after that, until it knows that no node is closer. Zero without a response or a
    /// lookup.
    pub closest_after: Duration,
    /// Hops to the closest node that answered, or to the holder that ended a read: 1 for a contact
    /// of this node's table, 0 without a response.
    pub hops: u8,
    /// Whether it ended early, after [`QUERY_TIMEOUT`](crate::driver::QUERY_TIMEOUT).
    pub timed_out: bool,
    /// Whether the closest nodes looked like a Sybil cluster, so that the query asked further nodes
    /// ([`Tuning::sybil_defence`](crate::driver::Tuning::sybil_defence)).
    pub met_sybil_cluster: bool,
}

impl QueryStats {
    /// Adds the cost of the next query of an operation.
    pub(crate) fn add(&mut self, next: Self) {
        *self = Self {
            requests: self.requests.saturating_add(next.requests),
            failures: self.failures.saturating_add(next.failures),
            met_sybil_cluster: self.met_sybil_cluster || next.met_sybil_cluster,
            ..next
        };
    }
}
