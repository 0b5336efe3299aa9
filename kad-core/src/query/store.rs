//! Writing one record: find the nodes nearest to its key, and store it at the k nearest.
//!
//! If these are a Sybil cluster, the rest of the region stores the record as well (`region.rs`).
//!
//! While the lookup makes progress it sends FIND_NODE. Near the key it sends STORE at once: the response to a STORE
//! names nearer contacts too, so most holders cost one request and not two.

use alloc::vec;
use alloc::vec::Vec;

use crate::density::Region;
use crate::lookup::{A_FEW, Lookup, Step};
use crate::record::{Kind, Record};
use crate::replication::PlacementPolicy;
use crate::replication::replicas::{self, Next, Replicas};
use crate::task::{Hints, InvalidResponse, NextRepublish, QueryAction, QueryEnd, QueryTask};
use crate::{
    Address, Contact, Duration, Event, Key, NodeId, Request, Response, StoreEntry, StoreReply, Verdict,
    outcome,
};

#[derive(Debug)]
pub(crate) struct StoreTask<A> {
    record: Record,
    /// Store only if no later version than this is held, 0 for none.
    expected: Option<u64>,
    reason: StoreReason,
    local: Local,
    /// Whether this node is one of the k nearest; known once the region is.
    is_holder: bool,
    /// This node's id, if this node stores for others.
    me: Option<NodeId>,
    results: usize,
    replicas: Replicas<A>,
    /// Nodes that get the record without a lookup.
    recipients: Vec<Contact<A>>,
    /// Acknowledgements of the k nearest after which the application need not wait.
    quorum: usize,
    region: Region,
}

/// Why a record is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StoreReason {
    /// The application publishes it; `pin` makes it the node's own.
    Publish { pin: bool },
    /// The node publishes its own record again, and notes when it is due next.
    Replicate,
    /// Holders of an older version get the newest.
    Repair,
}

/// The copy in this node's store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Local {
    Unasked,
    Asked,
    /// Its answer; `None` if it has no copy.
    Answered(Option<Verdict>),
}

impl<A: Address> StoreTask<A> {
    pub(crate) fn new(
        record: Record,
        expected: Option<u64>,
        reason: StoreReason,
        policy: &PlacementPolicy,
        quorum: usize,
        region: Region,
    ) -> Self {
        let offer_threshold = match expected {
            // Only a holder that has the record can compare it.
            Some(_) => usize::MAX,
            None => policy.offer_threshold,
        };
        Self {
            replicas: Replicas::new(&record, offer_threshold),
            expected,
            reason,
            local: Local::Unasked,
            is_holder: false,
            me: policy.me,
            results: record.replicas().of(policy.k),
            recipients: Vec::new(),
            quorum,
            record,
            region,
        }
    }

    /// Stores a record at these contacts, without a lookup.
    pub(crate) fn at(record: Record, holders: Vec<Contact<A>>) -> Self {
        Self {
            region: Region::new(record.key(), 0, None),
            replicas: Replicas::new(&record, usize::MAX),
            record,
            expected: None,
            reason: StoreReason::Repair,
            local: Local::Answered(None),
            is_holder: false,
            me: None,
            results: 0,
            recipients: holders,
            quorum: usize::MAX,
        }
    }

    pub(crate) const fn reason(&self) -> StoreReason {
        self.reason
    }

    /// Whether this node's store has noted when the record is due next; else it is still due.
    pub(crate) fn is_stored_locally(&self) -> bool {
        matches!(self.local, Local::Answered(Some(verdict)) if verdict.is_acknowledgement())
    }

    pub(crate) const fn key(&self) -> Key {
        self.region.key()
    }

    /// Whether a contact that has not answered yet gets the record at once. Near a Sybil cluster it gets a FIND_NODE
    /// first, because most contacts that the cluster names do not exist or belong to it.
    fn may_store(&self, lookup: &Lookup<A>, id: NodeId) -> bool {
        let arrived = lookup.has_converged() || lookup.is_in_region(id);
        arrived && !self.region.is_probing() && !self.region.has_clustered_candidates(lookup)
    }

    /// The k nearest are known: those that do not have the record get it, this node's store included.
    fn complete(&mut self, lookup: &Lookup<A>, idle: bool) -> QueryAction<A> {
        let missing = lookup
            .results()
            .find(|contact| !self.replicas.contains(contact.id));
        if let Some(contact) = missing {
            return self.attempt(contact);
        }
        if let Some(action) = lookup.results().find_map(|contact| self.supply(contact)) {
            return action;
        }
        self.is_holder = self.me.is_some_and(|me| {
            let own = me.distance(lookup.target());
            let nearer = |contact: &Contact<A>| contact.id.distance(lookup.target()) < own;
            lookup.results().filter(nearer).count() < self.results
        });
        if self.local == Local::Unasked {
            let own = match self.reason {
                StoreReason::Publish { pin: true } | StoreReason::Replicate => Some(true),
                StoreReason::Publish { pin: false } => self.is_holder.then_some(false),
                StoreReason::Repair => None,
            };
            if let Some(own) = own {
                self.local = Local::Asked;
                // If this node is no holder, its copy proves nothing about other versions.
                return self.put(own, self.expected.filter(|_| self.is_holder));
            }
            self.local = Local::Answered(None);
        }
        match self.local {
            Local::Answered(_) if idle && self.region.has_clustered_results(lookup) => self.probe_next_part(),
            Local::Answered(_) if idle => QueryAction::Finish,
            Local::Answered(_) | Local::Asked | Local::Unasked => QueryAction::Wait,
        }
    }

    /// A part of the region is known: the nodes in it store the record too.
    fn complete_part(&mut self, lookup: &Lookup<A>, idle: bool) -> QueryAction<A> {
        let missing = lookup
            .results()
            .find(|contact| self.region.wants(contact.id) && !self.replicas.contains(contact.id));
        match missing {
            Some(contact) if self.replicas.len() < self.region.max_holders() => self.attempt(contact),
            None if idle => self.probe_next_part(),
            Some(_) if idle => QueryAction::Finish,
            Some(_) | None => QueryAction::Wait,
        }
    }

    fn probe_next_part(&mut self) -> QueryAction<A> {
        match self.region.next_part() {
            Some(bucket) => QueryAction::ProbeRegion { bucket },
            None => QueryAction::Finish,
        }
    }

    /// The record, to be stored only if the holder has no later version than `expected`.
    fn entry(&self, expected: Option<u64>) -> StoreEntry {
        StoreEntry {
            record: Ok(self.record.clone()),
            expected,
        }
    }

    /// Writes the record to this node's store, as one of this node or of another one.
    fn put(&self, own: bool, expected: Option<u64>) -> QueryAction<A> {
        let entries = vec![self.entry(expected)];
        match own {
            true => QueryAction::PutOwn {
                entries,
                when: NextRepublish::Normal,
            },
            false => QueryAction::PutOthers { entries, from: None },
        }
    }

    /// Asks a node to hold the record.
    fn attempt(&mut self, contact: Contact<A>) -> QueryAction<A> {
        let id = contact.id;
        self.replicas.add(contact.clone());
        let next = match self.replicas.next_for(id) {
            // Sybil nodes may claim to hold the value, so that other nodes could not fetch it there.
            _ if self.region.is_probing() => Next::Store,
            // It is asked again when others have answered.
            Next::Wait => Next::Offer(Vec::new()),
            next => next,
        };
        self.request(contact, next)
    }

    /// Sends a value to a node that was offered it and wants it.
    fn supply(&mut self, contact: Contact<A>) -> Option<QueryAction<A>> {
        let next = self.replicas.next_for(contact.id);
        let is_waiting = self.replicas.is_waiting(contact.id) && next != Next::Wait;
        is_waiting.then(|| self.request(contact, next))
    }

    fn request(&mut self, contact: Contact<A>, next: Next) -> QueryAction<A> {
        self.replicas.on_sent(contact.id, &next);
        let request = match next {
            Next::Offer(holders) => Request::Offer {
                entries: vec![replicas::offer(&self.record, holders)],
            },
            Next::Store | Next::Wait => Request::Store {
                entries: vec![self.entry(self.expected)],
            },
        };
        QueryAction::Ask(contact, request)
    }
}

impl<A: Address> QueryTask<A> for StoreTask<A> {
    fn next(&mut self, lookup: Option<&mut Lookup<A>>, idle: bool) -> QueryAction<A> {
        if let Some(contact) = self.recipients.pop() {
            return self.attempt(contact);
        }
        let Some(lookup) = lookup else {
            return if idle {
                QueryAction::Finish
            } else {
                QueryAction::Wait
            };
        };
        // This node's copy is written at once, before an early end of the query. With `expected` the nearest nodes
        // decide first.
        if self.reason == (StoreReason::Publish { pin: true })
            && self.local == Local::Unasked
            && self.expected.is_none()
        {
            self.local = Local::Asked;
            return self.put(true, self.expected);
        }
        match lookup.next() {
            Step::Ask(contact) if self.may_store(lookup, contact.id) => self.attempt(contact),
            Step::Ask(contact) => QueryAction::find_node(contact, lookup),
            Step::Wait => QueryAction::Wait,
            Step::Done if self.region.is_probing() => self.complete_part(lookup, idle),
            Step::Done => self.complete(lookup, idle),
        }
    }

    fn on_response(
        &mut self,
        from: &Contact<A>,
        response: Response<A>,
        _: Duration,
    ) -> Result<Hints<A>, InvalidResponse> {
        match response {
            Response::Stored { verdicts, closer } => {
                let verdict = *verdicts.first().ok_or(InvalidResponse)?;
                self.replicas.on_verdict(from.id, verdict);
                let is_no_result = verdict.declines_key();
                Ok(Hints { closer, is_no_result })
            }
            Response::Nodes {
                closer,
                peer_record: None,
            } => Ok(closer.into()),
            _ => Err(InvalidResponse),
        }
    }

    fn on_failure(&mut self, id: NodeId) -> bool {
        self.replicas.on_failure(id)
    }

    fn on_overdue(&mut self, id: NodeId) -> bool {
        self.replicas.on_overdue(id);
        true
    }

    fn on_store_reply(&mut self, reply: StoreReply) {
        let verdict = match reply {
            StoreReply::Put(verdicts) => verdicts.first().copied(),
            _ => None,
        };
        self.local = Local::Answered(Some(verdict.unwrap_or(Verdict::Failed)));
    }

    /// If the k nearest are a Sybil cluster, the application has to wait for the region.
    fn has_quorum(&self, lookup: Option<&Lookup<A>>) -> bool {
        let Some(lookup) = lookup.filter(|_| self.replicas.len() >= self.quorum) else {
            return false;
        };
        if self.region.is_probing() || self.region.has_clustered_candidates(lookup) {
            return false;
        }
        // A peer that is late was sent the record and is likely dead. It counts as one of the k nearest only for
        // mutable records, of which a reader must find the newest version.
        let versions = self.record.kind() == Kind::Mutable;
        let is_holder = |id: NodeId| match versions {
            true => lookup.is_among_nearest(id),
            false => lookup.is_among_nearest_in_time(id),
        };
        let pinned = self.reason != (StoreReason::Publish { pin: true }) || self.is_stored_locally();
        let holders = self.replicas.holders().filter(|holder| is_holder(holder.id));
        pinned && holders.count() >= self.quorum
    }

    /// A few responses do not show whether the others are late.
    fn is_mostly_answered(&self) -> bool {
        self.replicas.len() < A_FEW || 2 * self.replicas.answered() >= self.replicas.len()
    }

    fn region(&self) -> Option<&Region> {
        Some(&self.region)
    }

    fn event(&self, _: Option<&Lookup<A>>, end: &QueryEnd) -> Option<Event<A>> {
        let local = self.is_stored_locally() && self.is_holder;
        let pinned = match (self.reason, self.local) {
            (StoreReason::Publish { pin: true }, Local::Answered(verdict)) => verdict,
            _ => None,
        };
        let (holders, refused) = self.replicas.replies();
        let has_answer = local || !holders.is_empty() || !refused.is_empty();
        let outcome = has_answer.then_some(outcome::Stored {
            holders,
            local,
            pinned,
            refused,
        });
        Some(Event::Stored(end.with(outcome)))
    }
}
