//! The interface between the state machine and each kind of query.
//!
//! A task sends nothing itself. The state machine calls [`QueryTask::next`] until that returns
//! [`QueryAction::Wait`] or [`QueryAction::Finish`], carries out each action, and reports the
//! results.

use alloc::vec::Vec;

use crate::id::prefix::Prefix;
use crate::interface::input::DueRecord;
use crate::interface::outcome::{Finished, QueryStats};
use crate::limits::source::Source;
use crate::lookup::{Lookup, SybilDefence};
use crate::protocol::call::CallAnswer;
use crate::protocol::message::{FindValue, Found, Request, Response, StoreEntry, Want};
use crate::quorum::Voters;
use crate::{
    Address, Contact, Duration, Event, Key, Kind, NodeId, QueryError, QueryId, Record, StoreOp,
    StoreReply, UnixTime, Verdict,
};

/// What one kind of query does. The defaults are those of a plain lookup.
pub(crate) trait QueryTask<A: Address> {
    /// The next action. `idle`: no response is awaited.
    fn next(&mut self, lookup: Option<&mut Lookup<A>>, idle: bool) -> QueryAction<A>;

    /// Takes a response that matches its request.
    fn on_response(
        &mut self,
        _: &Contact<A>,
        response: Response<A>,
    ) -> Result<LookupUpdate<A>, InvalidResponse> {
        LookupUpdate::from_nodes(response)
    }

    /// A request has failed. Returns whether the peer failed to store a record, which excludes it
    /// from the results of the lookup even if it answered before.
    fn on_failure(&mut self, _id: NodeId) -> bool {
        false
    }

    /// A request was not sent, because of a dial limit. The lookup may or may not ask its peer later.
    fn on_deferred(&mut self, _: NodeId) {}

    /// The response of a peer is late, but the query still waits for it.
    fn on_late(&mut self, _: NodeId) {}

    /// The query continues without a response, which is still used if it comes. Returns the same as
    /// `on_failure`.
    fn on_abandoned(&mut self, id: NodeId) -> bool {
        self.on_failure(id)
    }

    /// The nodes that count for its quorum, if it is a read or a write.
    fn voters(&mut self) -> Option<&mut Voters> {
        None
    }

    /// The local store has replied.
    fn on_store_reply(&mut self, _reply: StoreReply) {}

    /// Whether the query can do without a late peer. If not, it waits until the request fails.
    fn can_replace_peer(&self, _peer: NodeId, _lookup: Option<&Lookup<A>>) -> bool {
        true
    }

    /// Whether most of the peers that were sent records have answered.
    fn is_mostly_answered(&self) -> bool {
        true
    }

    /// The event with the result so far; `None` for queries that only the node itself starts.
    fn event(&self, _lookup: Option<&Lookup<A>>, _end: &QueryEnd) -> Option<Event<A>> {
        None
    }
}

/// What a task wants the state machine to do.
#[derive(Debug)]
pub(crate) enum QueryAction<A> {
    /// Send a request to a peer.
    Ask(Contact<A>, Request),
    /// Read from the local store.
    Store(StoreOp),
    /// Write records of this node to the local store, with the time of the next republishing.
    PutLeased {
        entries: Vec<StoreEntry>,
        when: NextRepublish,
        /// Whether this write leases the records. A later write changes only records that are still
        /// leased.
        is_first: bool,
    },
    /// Write the expiries of republished values to the local store, with the time of the next
    /// republishing.
    Reschedule {
        values: Vec<(Key, UnixTime)>,
        when: NextRepublish,
    },
    /// Write records of other nodes to the local store. They count towards the quota of `source`.
    PutOthers {
        entries: Vec<StoreEntry>,
        source: Source,
    },
    /// Pass the answer of a peer to the application.
    Report(Contact<A>, CallAnswer),
    /// Notify the application that the neighbourhood knows this node.
    AnnounceJoined,
    /// Start the lookup of the next bucket that is not full; end the query if there is none.
    NextBucket,
    /// Start the lookup of a random key in the current part of the result radius, for the Sybil
    /// defence.
    ProbePart(SybilDefence),
    /// Start the lookup of the region of this key.
    FindRegion(Key),
    /// Start the lookup of the nodes that may hold records under this prefix.
    FindNodesOf(Prefix),
    /// Add all known nodes to the lookup, including nodes that have failed lately.
    AddKnownNodes,
    /// Nothing until the next response, failure or reply of the store.
    Wait,
    /// End the query.
    Finish,
}

impl<A: Address> QueryAction<A> {
    /// Asks a peer for the contacts closest to the target of a lookup.
    pub(crate) fn find_node(contact: Contact<A>, lookup: &Lookup<A>) -> Self {
        let target = lookup.target();
        let peer_record = false;
        Self::Ask(
            contact,
            Request::FindNode {
                target,
                peer_record,
            },
        )
    }

    /// Continues the Sybil defence with the next part of the result radius, or ends the query after
    /// the last one.
    pub(crate) fn probe_next_part(defence: &mut SybilDefence) -> Self {
        if defence.next_part() {
            Self::ProbePart(*defence)
        } else {
            Self::Finish
        }
    }

    /// Ends the query if it is done, and waits otherwise.
    pub(crate) const fn finish_if(is_done: bool) -> Self {
        if is_done { Self::Finish } else { Self::Wait }
    }
}

/// When a leased record is republished next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NextRepublish {
    /// After the interval, or half of its TTL.
    Normal,
    /// A signed record that was not signed again: after half of its remaining TTL, but no sooner
    /// than an eighth of the interval.
    Expiring,
    /// All nodes refuse it permanently: after a part of the interval.
    Refused,
    /// Too few nodes have accepted it, and others may soon.
    Retry,
}

/// What a lookup learns from a response.
#[derive(Debug)]
pub(crate) struct LookupUpdate<A> {
    /// Contacts that the peer named.
    pub(crate) closer: Vec<Contact<A>>,
    /// The peer cannot be a result of the lookup, as it declines to hold the record.
    pub(crate) is_excluded: bool,
}

impl<A> LookupUpdate<A> {
    /// From the response to a FIND_NODE that wanted no peer record.
    pub(crate) fn from_nodes(response: Response<A>) -> Result<Self, InvalidResponse> {
        match response {
            Response::Nodes {
                closer,
                peer_record,
                ..
            } if peer_record.is_none() => Ok(closer.into()),
            _ => Err(InvalidResponse),
        }
    }
}

impl<A> From<Vec<Contact<A>>> for LookupUpdate<A> {
    fn from(closer: Vec<Contact<A>>) -> Self {
        let is_excluded = false;
        Self {
            closer,
            is_excluded,
        }
    }
}

/// A response does not match its request.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct InvalidResponse;

/// What all kinds of queries know at their end.
#[derive(Debug)]
pub(crate) struct QueryEnd {
    pub(crate) query: QueryId,
    pub(crate) stats: QueryStats,
    /// Contacts in the routing table.
    pub(crate) contacts: usize,
    /// False if the query continues in the background.
    pub(crate) has_ended: bool,
    /// The round-trip time of the last response.
    pub(crate) rtt: Duration,
    /// The error if there is no result.
    pub(crate) error: QueryError,
}

impl QueryEnd {
    /// `outcome` is `None` if no peer has contributed to the result.
    pub(crate) fn with<T>(&self, outcome: Option<T>) -> Finished<T> {
        Finished {
            query: self.query,
            result: outcome.ok_or(self.error),
            stats: self.stats,
        }
    }
}

/// The one operation of a query on the local store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LocalOp {
    NotStarted,
    Pending,
    Done,
}

/// Asks for the whole record under a key, in any version.
pub(crate) const fn record_query(key: Key, kind: Kind) -> FindValue {
    FindValue {
        key,
        kind,
        min_version: 0,
        after: None,
        until: None,
        want: Want::Record,
    }
}

/// A reply of another kind than expected counts as a failure.
impl StoreReply {
    pub(crate) fn into_records(self) -> impl Iterator<Item = Record> {
        let found = match self {
            Self::Found { found, .. } => found,
            _ => Vec::new(),
        };
        found.into_iter().filter_map(|found| match found {
            Found::Record(record) => Some(record),
            Found::Digest { .. } => None,
        })
    }

    pub(crate) fn into_due(self) -> Vec<DueRecord> {
        match self {
            Self::Due(due) => due,
            _ => Vec::new(),
        }
    }

    /// The verdicts of a put, followed by [`Verdict::Failed`] without end.
    pub(crate) fn verdicts(&self) -> impl Iterator<Item = Verdict> {
        let verdicts = match self {
            Self::Put(verdicts) => verdicts.as_slice(),
            _ => &[],
        };
        verdicts
            .iter()
            .copied()
            .chain(core::iter::repeat(Verdict::Failed))
    }
}
