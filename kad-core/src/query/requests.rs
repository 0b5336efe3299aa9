//! Requests in flight: what was asked of which peer, how long the response may take, and how a
//! request ends.

mod percentile;
mod timeouts;

use alloc::vec::Vec;

pub(crate) use self::timeouts::{Deadlines, TimeoutEstimator};
use crate::limits::quotas::is_within_quota;
use crate::limits::source::Source;
use crate::protocol::message::{Failure, Request, Response};
use crate::protocol::summary::is_shared_set;
use crate::routing::referrers::Referrers;
use crate::slab::{Handle, Slab};
use crate::{Address, Contact, Duration, Instant, NodeId, QueryError};

/// The uplink of this node has stalled if the transport reports no progress of a waiting request
/// for this time. Bytes of a response extend its deadlines by this time at most.
pub(crate) const UPLINK_TIMEOUT: Duration = Duration::from_secs(30);

/// Replaces [`UPLINK_TIMEOUT`] for the response to a large read: a chunk at 1 kB/s, as from a
/// holder with a rate limit and many readers. Another holder is asked much sooner.
pub(crate) const LARGE_READ_TIMEOUT: Duration = Duration::from_secs(300);

/// A node answers an OFFER within this time, with [`Verdict::Wanted`](crate::Verdict) for the
/// values that it could not fetch. A holder sends two chunks to four nodes in this time at 1
/// Mbit/s.
pub(crate) const OFFER_TIMEOUT: Duration = Duration::from_secs(20);

/// PINGs in flight to unknown peers, which might enter the table. Peers beyond the quota of their
/// subnet are not pinged this time.
const MAX_PROBES: usize = 32;

/// Requests to one contact that end or are abandoned with its PING; those beyond reach their own
/// deadlines.
const MAX_ENDED_AT_ONCE: usize = 16;

/// Abandoned requests in flight. Further ones are cancelled, and their peers do not count as
/// failed.
const MAX_ABANDONED: usize = 128;

/// The requests in flight.
pub(crate) type Requests<A> = Slab<PendingRequest<A>>;

impl<A: Address> Requests<A> {
    /// The peers to which a PING is in flight that checks whether they are alive.
    pub(crate) fn probed(&self) -> impl Iterator<Item = &Contact<A>> {
        let probes = self.values().filter(|request| request.is_probe());
        probes.map(|probe| &probe.contact)
    }

    /// Whether a peer is being probed at this address. A PING to another address says nothing about
    /// this one.
    pub(crate) fn is_probed(&self, contact: &Contact<A>) -> bool {
        self.probed().any(|probed| probed == contact)
    }

    pub(crate) fn may_probe_unknown(&self, peer: &Contact<A>) -> bool {
        self.probed().all(|probed| probed.id != peer.id)
            && is_within_quota(self.probed().map(Source::of), Source::of(peer), MAX_PROBES)
    }

    pub(crate) fn may_abandon_more(&self) -> bool {
        let is_abandoned = |request: &&PendingRequest<A>| request.state == RequestState::Abandoned;
        self.values().filter(is_abandoned).count() < MAX_ABANDONED
    }

    /// The matching requests to a contact, at most [`MAX_ENDED_AT_ONCE`].
    pub(crate) fn to(
        &self,
        contact: &Contact<A>,
        matches: fn(&PendingRequest<A>) -> bool,
    ) -> Vec<Handle> {
        let handles = self.handles(|request| request.contact == *contact && matches(request));
        handles.take(MAX_ENDED_AT_ONCE).collect()
    }

    /// Records are moving to or from a peer. Other records wait for the same link, disk or rate
    /// limit, so their wait is not a silence of the peer, for up to their
    /// [`progress_limit`](PendingRequest::progress_limit).
    pub(crate) fn on_transfer_progress(
        &mut self,
        peer: NodeId,
        direction: Direction,
        now: Instant,
    ) {
        for request in self.values_mut() {
            if request.contact.id == peer
                && request.kind.transfer() == Some(direction)
                && request.state != RequestState::Sending
                && now.since(request.sent) < request.progress_limit()
            {
                request.last_progress = now;
            }
        }
    }

    /// A large answer to a CALL is arriving. Any peer of its query may send one, so the responses
    /// of these peers and to their PINGs may wait for the same link. Other queries get no more
    /// time.
    pub(crate) fn on_answer_progress(&mut self, query: Option<Handle>, now: Instant) {
        let calls = self.values().filter(|request| request.query == query);
        let peers: Vec<NodeId> = calls.map(|request| request.contact.id).collect();
        for request in self.values_mut() {
            if (request.query == query || request.is_probe() && peers.contains(&request.contact.id))
                && request.state != RequestState::Sending
                && now.since(request.sent) < request.progress_limit()
            {
                request.last_progress = now;
            }
        }
    }

    /// Records the current mode of a peer in the requests to it, as their responses may be older.
    pub(crate) fn set_client_mode(&mut self, id: NodeId, is_client: bool) {
        for request in self.values_mut().filter(|request| request.contact.id == id) {
            request.is_to_client = is_client;
        }
    }
}

/// A request that was sent and has not ended.
#[derive(Debug)]
pub(crate) struct PendingRequest<A> {
    pub(crate) contact: Contact<A>,
    /// The query that needs the response; `None` for a PING that checks whether the peer is alive.
    pub(crate) query: Option<Handle>,
    /// The peers that named its address, unless that was proven.
    pub(crate) referrers: Referrers,
    /// The subnet that gets or passes on a large value (`kademlia/slow_holders.rs`).
    pub(crate) source: Option<u64>,
    pub(crate) kind: RequestKind,
    /// When the core output it.
    pub(crate) created: Instant,
    /// When it was sent: `created`, or when the peer's host acknowledged it if it had to wait for
    /// the uplink.
    pub(crate) sent: Instant,
    /// When the latest bytes of the request or of its response got through.
    pub(crate) last_progress: Instant,
    pub(crate) deadlines: Deadlines,
    /// The peer was unresponsive already when this was sent.
    pub(crate) was_unresponsive: bool,
    /// Whether it belongs to a [`Read::Large`](crate::Read::Large).
    pub(crate) is_large_read: bool,
    pub(crate) state: RequestState,
    /// The peer switched to client mode after this was sent: its response counts, but does not add
    /// it to the routing table.
    pub(crate) is_to_client: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestState {
    /// Bytes of the request wait for the uplink of this node, which says nothing about the peer.
    Sending,
    Waiting,
    /// The response is late, and the query has asked another peer as well.
    Hedged,
    /// The query has ended or continues without the response. One that still comes is used, and
    /// shows that the peer is alive.
    Abandoned,
}

/// How a request ended without a valid response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestEnd {
    /// The peer rejected it, or is busy.
    Refused,
    /// The peer is in client mode.
    NotAServer,
    /// This node does not fully admit the peer.
    Excluded,
    /// The peer does not admit this node.
    NotAdmitted,
    /// The response does not fit the request.
    Invalid,
    /// The peer cannot be reached at this address, or another one is there.
    Unreachable,
    /// No response came before the last deadline: the peer has failed.
    TimedOut,
    /// The response is late, and whether the peer has failed is decided by another request.
    Late,
    /// This node failed to send it.
    NotSent,
    /// The uplink of this node made no progress for [`UPLINK_TIMEOUT`].
    UplinkStalled,
    /// Its query has ended.
    Cancelled,
}

impl From<Failure> for RequestEnd {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Unreachable | Failure::WrongIdentity => Self::Unreachable,
            Failure::Busy => Self::Refused,
            Failure::Refused => Self::NotAdmitted,
            Failure::Excluded => Self::Excluded,
            Failure::Malformed => Self::Invalid,
            Failure::Local => Self::NotSent,
        }
    }
}

impl RequestEnd {
    /// The failure that a trace reports.
    pub(crate) const fn failure(self) -> Failure {
        match self {
            Self::Unreachable | Self::TimedOut | Self::Late => Failure::Unreachable,
            Self::Refused | Self::NotAServer => Failure::Busy,
            Self::NotAdmitted => Failure::Refused,
            Self::Excluded => Failure::Excluded,
            Self::Invalid => Failure::Malformed,
            Self::NotSent | Self::UplinkStalled | Self::Cancelled => Failure::Local,
        }
    }

    /// Whether the core ended it because it took too long.
    pub(crate) const fn is_timeout(self) -> bool {
        matches!(self, Self::TimedOut | Self::Late | Self::UplinkStalled)
    }

    /// The error of a query that fails with this request.
    pub(crate) const fn error(self) -> QueryError {
        match self {
            Self::Refused | Self::NotAServer | Self::Invalid => QueryError::Refused,
            Self::NotAdmitted => QueryError::NotAdmitted,
            Self::Excluded => QueryError::Excluded,
            Self::NotSent | Self::UplinkStalled => QueryError::NotAsked,
            Self::Unreachable | Self::TimedOut | Self::Late | Self::Cancelled => {
                QueryError::Unanswered
            }
        }
    }
}

impl<A> PendingRequest<A> {
    /// When its timer fires next.
    pub(crate) fn next_deadline(&self) -> Instant {
        match self.state {
            RequestState::Sending => self.last_progress + UPLINK_TIMEOUT,
            RequestState::Waiting => {
                (self.sent + self.deadlines.hedge).min(self.last_progress + self.deadlines.abandon)
            }
            RequestState::Hedged => self.last_progress + self.deadlines.abandon,
            RequestState::Abandoned => self.last_progress + self.deadlines.fail,
        }
    }

    /// The time after which progress no longer extends its deadlines.
    pub(crate) const fn progress_limit(&self) -> Duration {
        if self.is_large_read {
            LARGE_READ_TIMEOUT
        } else {
            UPLINK_TIMEOUT
        }
    }

    /// Whether bytes have got through to or from the peer, so that its dial has ended.
    pub(crate) fn is_connected(&self) -> bool {
        self.state != RequestState::Sending && self.last_progress > self.created
    }

    /// Whether it is an OFFER that lets its recipient fetch values.
    pub(crate) const fn is_fetch(&self) -> bool {
        matches!(self.kind, RequestKind::Offer { fetches: true, .. })
    }

    /// Whether it is a PING that checks whether a peer is alive.
    pub(crate) const fn is_probe(&self) -> bool {
        self.query.is_none() && matches!(self.kind, RequestKind::Ping)
    }

    /// Whether the response is late, so that another peer is asked as well. Always false for a
    /// PING.
    pub(crate) fn is_hedged(&self) -> bool {
        self.state == RequestState::Hedged && self.kind != RequestKind::Ping
    }
}

/// The request without its contents, to check the response against.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestKind {
    Ping,
    FindNode,
    FindValue,
    Store {
        entries: usize,
    },
    /// `fetches`: whether the peer may fetch values from others before it answers.
    Offer {
        entries: usize,
        fetches: bool,
    },
    /// `is_shared`: whether it covers only the shared set, which also a node that stores nothing
    /// compares.
    Compare {
        parts: usize,
        is_shared: bool,
    },
    Fetch,
    Space,
    Roster,
    Call,
}

/// The direction of a transfer of records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    FromPeer,
    ToPeer,
}

impl RequestKind {
    pub(crate) fn of(request: &Request) -> Self {
        match request {
            Request::Ping => Self::Ping,
            Request::FindNode { .. } => Self::FindNode,
            Request::FindValue(_) => Self::FindValue,
            Request::Store { entries, .. } => Self::Store {
                entries: entries.len(),
            },
            Request::Offer { entries } => Self::Offer {
                entries: entries.len(),
                fetches: entries.iter().any(|offered| !offered.holders.is_empty()),
            },
            Request::Compare { parts } => Self::Compare {
                parts: parts.len(),
                is_shared: is_shared_set(parts),
            },
            Request::Fetch { .. } => Self::Fetch,
            Request::Space | Request::Forget { .. } => Self::Space,
            Request::Roster(_) => Self::Roster,
            Request::Call(_) => Self::Call,
        }
    }

    /// The direction in which records may travel.
    pub(crate) const fn transfer(&self) -> Option<Direction> {
        match self {
            Self::FindValue | Self::Fetch => Some(Direction::FromPeer),
            Self::Store { .. } => Some(Direction::ToPeer),
            _ => None,
        }
    }

    /// Whether the response may take more than a few packets. Only then its bytes extend a
    /// deadline.
    pub(crate) const fn has_large_response(&self) -> bool {
        matches!(
            self,
            Self::FindValue | Self::Fetch | Self::Compare { .. } | Self::Call
        )
    }

    /// Whether the peer may need its disk, or its application, to answer.
    pub(crate) const fn waits_for_disk(&self) -> bool {
        matches!(
            self,
            Self::Store { .. }
                | Self::Offer { .. }
                | Self::Compare { .. }
                | Self::Fetch
                | Self::Space
                | Self::Roster
                | Self::Call
        )
    }

    /// Whether the response time shows how fast the peer transfers records. That of an OFFER
    /// depends on the peers that it fetches from.
    pub(crate) const fn is_transfer(&self) -> bool {
        matches!(
            self,
            Self::Store { .. } | Self::Compare { .. } | Self::Fetch
        )
    }

    /// Whether a response matches the request. A rejection always does.
    pub(crate) const fn fits<A>(&self, response: &Response<A>) -> bool {
        match (self, response) {
            (_, Response::Rejected(_))
            | (Self::Ping, Response::Pong { .. })
            | (Self::FindNode, Response::Nodes { .. })
            | (Self::FindValue, Response::Values { .. })
            | (Self::Space, Response::Space(_))
            | (Self::Roster, Response::Roster { .. })
            | (Self::Call, Response::Called { .. })
            | (Self::Fetch, Response::Fetched { .. }) => true,
            (
                Self::Store { entries } | Self::Offer { entries, .. },
                Response::Stored { verdicts, .. },
            ) => verdicts.len() == *entries,
            (Self::Compare { parts, .. }, Response::Compared { differences, .. }) => {
                differences.len() == *parts
            }
            (_, _) => false,
        }
    }
}
