//! The interface between the state machine and each kind of query.

use alloc::vec::Vec;

use crate::density::Region;
use crate::lookup::Lookup;
use crate::{
    Address, Contact, Duration, Event, FindValue, Finished, Key, NodeId, QueryError, QueryId, QueryStats,
    Request, Response, StoreEntry, StoreOp, StoreReply,
};

/// What one kind of query does. The defaults are those of a query that does nothing but a lookup.
pub(crate) trait QueryTask<A: Address> {
    /// The next action. `idle`: no response is awaited.
    fn next(&mut self, lookup: Option<&mut Lookup<A>>, idle: bool) -> QueryAction<A>;

    /// Takes a response of the kind that was asked for, and returns what the lookup learns from it. `took`: how long
    /// the response took, without the time to dial if that is known.
    fn on_response(
        &mut self,
        _from: &Contact<A>,
        response: Response<A>,
        _took: Duration,
    ) -> Result<Hints<A>, InvalidResponse> {
        match response {
            Response::Nodes {
                closer,
                peer_record: None,
            } => Ok(closer.into()),
            _ => Err(InvalidResponse),
        }
    }

    /// A request has failed. Returns whether the peer did not take a record: if it answered the lookup before, it is no
    /// result of it.
    fn on_failure(&mut self, _id: NodeId) -> bool {
        false
    }

    /// The query continues without a response, which is still used if it comes.
    fn on_overdue(&mut self, id: NodeId) -> bool {
        self.on_failure(id)
    }

    /// This node's store has answered.
    fn on_store_reply(&mut self, _reply: StoreReply) {}

    /// Whether enough peers hold the record, so that the application need not wait for the others.
    fn has_quorum(&self, _lookup: Option<&Lookup<A>>) -> bool {
        false
    }

    /// Whether most of the peers that were sent records have answered.
    fn is_mostly_answered(&self) -> bool {
        true
    }

    /// The peer that gave the result, if it was one.
    fn last_holder(&self) -> Option<NodeId> {
        None
    }

    /// The region of its key, if it defends that against Sybil nodes.
    fn region(&self) -> Option<&Region> {
        None
    }

    /// The event with the result so far; `None` for queries that only the node itself starts.
    fn event(&self, _lookup: Option<&Lookup<A>>, _end: &QueryEnd) -> Option<Event<A>> {
        None
    }
}

/// What all kinds of queries report at their end.
#[derive(Debug)]
pub(crate) struct QueryEnd {
    pub(crate) query: QueryId,
    pub(crate) stats: QueryStats,
    /// Contacts in the routing table.
    pub(crate) contacts: usize,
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

/// What a lookup learns from a response.
#[derive(Debug)]
pub(crate) struct Hints<A> {
    /// Contacts that the peer named.
    pub(crate) closer: Vec<Contact<A>>,
    /// The peer cannot be a result of the lookup: it does not hold the record.
    pub(crate) is_no_result: bool,
}

impl<A> From<Vec<Contact<A>>> for Hints<A> {
    fn from(closer: Vec<Contact<A>>) -> Self {
        let is_no_result = false;
        Self { closer, is_no_result }
    }
}

/// What a query wants done.
#[derive(Debug)]
pub(crate) enum QueryAction<A> {
    /// Send a request to a peer.
    Ask(Contact<A>, Request),
    /// Read this node's store.
    Get(FindValue),
    /// Write records of this node to this node's store, with the time of the next republishing.
    PutOwn {
        entries: Vec<StoreEntry>,
        when: NextRepublish,
    },
    /// Write records of other nodes to this node's store. The quota of the peer `from` applies, if it chose them.
    PutOthers {
        entries: Vec<StoreEntry>,
        from: Option<Contact<A>>,
    },
    /// Another operation of this node's store.
    Store(StoreOp),
    /// Notify the application that the neighbourhood knows this node.
    AnnounceJoined,
    /// Start the lookup of the next bucket with room; end the query if there is none.
    NextBucket,
    /// Start the lookup of a random point in a part of the region: in this bucket, seen from the key.
    ProbeRegion { bucket: u32 },
    /// Start the lookup of the region of this key.
    FindRegion(Key),
    /// Nothing until the next response, failure or reply of the store.
    Wait,
    /// End the query.
    Finish,
}

impl<A: Address> QueryAction<A> {
    /// Asks a peer for the contacts nearest to the target of a lookup.
    pub(crate) fn find_node(contact: Contact<A>, lookup: &Lookup<A>) -> Self {
        let (target, peer_record) = (lookup.target(), false);
        Self::Ask(contact, Request::FindNode { target, peer_record })
    }
}

/// A response does not fit its request.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct InvalidResponse;

/// When a record is published next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NextRepublish {
    /// After the interval, or half of its lifetime.
    Normal,
    /// It is signed and was not renewed: after half of the remaining lifetime, but not ever more often.
    Expiring,
    /// All nodes refuse it permanently: after a part of the interval.
    Refused,
    /// Too few nodes have accepted it, and others may soon.
    Retry,
}
