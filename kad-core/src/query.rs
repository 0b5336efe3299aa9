//! Queries: what the application or the node itself wants, as a lookup and what is done on its way.
//!
//! A query never sends. The state machine calls [`Query::next`] until that returns [`QueryAction::Wait`] or
//! [`QueryAction::Finish`], carries out each action, and reports the results. What differs between the kinds of queries
//! is in the implementations of [`QueryTask`].

mod bootstrap;
mod find_node;
mod find_value;
mod single;
mod store;
mod transfer_times;

use alloc::vec::Vec;

pub(crate) use self::bootstrap::Bootstrap;
pub(crate) use self::find_node::{FindNode, peer_record_query};
pub(crate) use self::find_value::FindValueTask;
pub(crate) use self::single::SingleRequest;
pub(crate) use self::store::{StoreReason, StoreTask};
pub(crate) use self::transfer_times::TransferTimes;
use crate::density::Region;
use crate::lookup::{Lookup, Namers};
use crate::replication::{AntiEntropy, IncomingOffer, Publish};
use crate::slab::Handle;
use crate::task::{InvalidResponse, QueryAction, QueryEnd, QueryTask};
use crate::{
    Address, Contact, Duration, Event, Instant, MAX_CLOSER, NodeId, QueryError, QueryId, QueryStats,
    Response, StoreReply,
};

/// A query that has not ended.
#[derive(Debug)]
pub(crate) struct Query<A> {
    /// Its name in events to the application; `None` for the node's own queries.
    pub(crate) id: Option<QueryId>,
    /// The application was notified that enough peers hold its record. It is notified once more at the end.
    pub(crate) is_reported: bool,
    pub(crate) started: Instant,
    /// When a peer last took or gave records; at first when the query started.
    pub(crate) progress: Instant,
    /// How long peers took lately to take or give records.
    pub(crate) transfer_times: TransferTimes,
    pub(crate) stats: QueryStats,
    /// The requests whose responses it waits for, at most twice k.
    pub(crate) requests: Vec<Handle>,
    pub(crate) lookup: Option<Lookup<A>>,
    pub(crate) task: Task<A>,
}

/// What a query is for.
#[derive(Debug)]
pub(crate) enum Task<A> {
    FindNode(FindNode),
    FindValue(FindValueTask<A>),
    Store(StoreTask<A>),
    Publish(Publish<A>),
    Bootstrap(Bootstrap),
    Single(SingleRequest<A>),
    AntiEntropy(AntiEntropy<A>),
    IncomingOffer(IncomingOffer<A>),
}

impl<A: Address> Task<A> {
    const fn as_dyn(&self) -> &dyn QueryTask<A> {
        match self {
            Self::FindNode(task) => task,
            Self::FindValue(task) => task,
            Self::Store(task) => task,
            Self::Publish(task) => task,
            Self::Bootstrap(task) => task,
            Self::Single(task) => task,
            Self::AntiEntropy(task) => task,
            Self::IncomingOffer(task) => task,
        }
    }

    const fn as_dyn_mut(&mut self) -> &mut dyn QueryTask<A> {
        match self {
            Self::FindNode(task) => task,
            Self::FindValue(task) => task,
            Self::Store(task) => task,
            Self::Publish(task) => task,
            Self::Bootstrap(task) => task,
            Self::Single(task) => task,
            Self::AntiEntropy(task) => task,
            Self::IncomingOffer(task) => task,
        }
    }
}

impl<A: Address> Query<A> {
    pub(crate) fn next(&mut self) -> QueryAction<A> {
        let idle = self.requests.is_empty();
        self.task.as_dyn_mut().next(self.lookup.as_mut(), idle)
    }

    /// A peer has sent a response of the kind that was asked for. Of the contacts in it, the lookup takes those that
    /// are `alive`.
    pub(crate) fn on_response(
        &mut self,
        from: &Contact<A>,
        response: Response<A>,
        took: Duration,
        alive: impl Fn(&Contact<A>) -> bool,
    ) -> Result<(), InvalidResponse> {
        let hints = self.task.as_dyn_mut().on_response(from, response, took)?;
        if let Some(lookup) = &mut self.lookup {
            let closer = hints.closer.into_iter().take(MAX_CLOSER);
            lookup.on_response(from, closer.filter(alive));
            if hints.is_no_result {
                lookup.exclude(from.id);
            }
        }
        Ok(())
    }

    /// A peer has just answered: if it is the nearest so far, this is when it was reached.
    pub(crate) fn note_nearest(&mut self, from: NodeId, now: Instant) {
        let nearest = self.lookup.as_ref().and_then(|lookup| lookup.results().next());
        if nearest.is_some_and(|nearest| nearest.id == from) {
            self.stats.nearest_after = now.since(self.started);
        }
    }

    /// A peer has taken or given records that were asked for at `sent`. `is_transfer`: the response time shows how fast
    /// the peer is.
    pub(crate) fn note_progress(&mut self, sent: Instant, now: Instant, is_transfer: bool) {
        self.progress = now;
        if is_transfer && self.is_bulk() {
            self.transfer_times.add(sent, now.since(sent));
        }
    }

    /// Whether it moves many records, so that a slow peer delays it.
    pub(crate) const fn is_bulk(&self) -> bool {
        matches!(self.task, Task::Publish(_) | Task::AntiEntropy(_))
    }

    /// Whether a peer that was asked to take or give records at `sent` is much slower than the others.
    pub(crate) fn is_straggler(&self, sent: Instant, now: Instant) -> bool {
        self.is_bulk() && self.transfer_times.is_slow(sent, now)
    }

    pub(crate) fn on_failure(&mut self, id: NodeId) {
        let refused = self.task.as_dyn_mut().on_failure(id);
        match &mut self.lookup {
            // It answered before and then did not take the record: another peer must hold it.
            Some(lookup) if refused && lookup.has_answered(id) => lookup.exclude(id),
            Some(lookup) => lookup.on_failure(id),
            None => {}
        }
    }

    /// The query continues without the response, which is still used if it comes.
    pub(crate) fn on_overdue(&mut self, id: NodeId) {
        let refused = self.task.as_dyn_mut().on_overdue(id);
        match &mut self.lookup {
            Some(lookup) if refused && lookup.has_answered(id) => lookup.exclude(id),
            Some(lookup) => lookup.on_overdue(id),
            None => {}
        }
    }

    /// A contact may not be dialled yet. Returns whether the query asks for it again later.
    pub(crate) fn defer(&mut self, id: NodeId) -> bool {
        self.lookup.as_mut().is_some_and(|lookup| lookup.defer(id))
    }

    /// The peers that named the address at which a contact is asked.
    pub(crate) fn namers(&self, id: NodeId) -> Namers {
        let lookup = self.lookup.as_ref();
        lookup.map_or_else(Namers::default, |lookup| lookup.namers(id))
    }

    /// A contact must not be dialled at the address that other peers have named.
    pub(crate) fn discard_address(&mut self, id: NodeId) {
        if let Some(lookup) = &mut self.lookup {
            lookup.discard_address(id);
        }
        self.on_failure(id);
    }

    /// The response is late: another peer is asked as well.
    pub(crate) fn on_slow(&mut self, id: NodeId) {
        if let Some(lookup) = &mut self.lookup {
            lookup.on_slow(id);
        }
    }

    /// Why the next failure happens; it comes before [`on_failure`](Self::on_failure).
    pub(crate) const fn explain(&mut self, error: QueryError) {
        if let Task::Single(task) = &mut self.task {
            task.error = error;
        }
    }

    pub(crate) fn on_store_reply(&mut self, reply: StoreReply) {
        self.task.as_dyn_mut().on_store_reply(reply);
    }

    /// Whether the application need not wait for the rest.
    pub(crate) fn has_quorum(&self) -> bool {
        self.task.as_dyn().has_quorum(self.lookup.as_ref())
    }

    /// Whether most of the peers that were asked have answered. If not, the connection or the processor of this node is
    /// likely slow, and not the peers.
    pub(crate) fn is_mostly_answered(&self) -> bool {
        self.task.as_dyn().is_mostly_answered() && self.lookup.as_ref().is_none_or(Lookup::is_mostly_answered)
    }

    /// Hops to the latest holder that was found, or to the nearest peer that answered.
    fn hops(&self) -> u8 {
        let Some(lookup) = &self.lookup else { return 0 };
        let nearest = || lookup.results().next().map(|contact| contact.id);
        let reached = self.task.as_dyn().last_holder().or_else(nearest);
        reached.and_then(|id| lookup.depth(id)).unwrap_or_default()
    }

    /// What it took until now.
    fn stats(&self, now: Instant) -> QueryStats {
        QueryStats {
            took: now.since(self.started),
            hops: self.hops(),
            ..self.stats
        }
    }

    /// Whether a peer has answered the lookup.
    pub(crate) fn has_response_from(&self, id: NodeId) -> bool {
        self.lookup.as_ref().is_some_and(|lookup| lookup.has_answered(id))
    }

    /// The region of its key, if it defends that against Sybil nodes.
    pub(crate) fn region(&self) -> Option<&Region> {
        self.task.as_dyn().region()
    }

    /// The event for the application, with everything that is known by now. `contacts`: how many the routing table has.
    pub(crate) fn event(&self, contacts: usize, now: Instant) -> Option<Event<A>> {
        let end = QueryEnd {
            query: self.id?,
            stats: self.stats(now),
            contacts,
            error: match (&self.task, self.stats.requests) {
                (Task::Single(task), _) => task.error,
                (_, 0) => QueryError::NoContacts,
                (_, _) => QueryError::Unanswered,
            },
        };
        self.task.as_dyn().event(self.lookup.as_ref(), &end)
    }
}

#[cfg(test)]
mod tests;
