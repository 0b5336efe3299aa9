//! Writing one record: find the nodes closest to its key, and store it at the first k in its order
//! (`replication/holders.rs`) that accept it.
//!
//! If these are a Sybil cluster, the other nodes within the result radius store the record as well
//! (`routing/density/sybil_defence.rs`).
//!
//! While the lookup makes progress it sends FIND_NODE. Near the key it sends STORE immediately: the
//! response to a STORE names closer contacts too, so most holders cost one request and not two.
//! If this node is likely a holder, it writes its replica at the same time, so that the write waits
//! for all disks once.

use alloc::vec;
use alloc::vec::Vec;

use crate::limits::source::Source;
use crate::lookup::{Lookup, MIN_LATE_PEERS, Step};
use crate::operation::Write;
use crate::protocol::message::{Request, Response, StoreEntry};
use crate::query::outcome::Stored;
use crate::query::task::{
    InvalidResponse, LocalOp, LookupUpdate, NextRepublish, QueryAction, QueryEnd, QueryTask,
};
use crate::quorum::{Reason, Vote, Voters, Wait, majority};
use crate::record::{Kind, Record, Slot};
use crate::replication::replicas::{Next, Payload, Replicas, needs_lease_first};
use crate::replication::{PlacementPolicy, holders};
use crate::routing::density::SybilDefence;
use crate::{Address, Contact, Event, Key, NetworkKind, NodeId, StoreReply};

#[derive(Debug)]
pub(crate) struct StoreTask<A> {
    record: Record,
    /// Store only if no later version than this is held, 0 for none.
    expected: Option<u64>,
    reason: StoreReason,
    /// The write of the local replica.
    local: LocalOp,
    /// The write of the time at which a leased record is due next.
    schedule: LocalOp,
    policy: PlacementPolicy,
    /// The number of replicas that the record should have.
    wanted: usize,
    replicas: Replicas<A>,
    /// Nodes that get the record without a lookup.
    recipients: Vec<Contact<A>>,
    /// When the application gets its result.
    wait: Wait,
    /// [`Write::quorum`].
    quorum: Option<usize>,
    /// [`Write::is_blind`].
    is_blind: bool,
    /// [`Write::verifies_conflicts`].
    verifies_conflicts: bool,
    /// Whether reports of another version have decided the write.
    is_contested: bool,
    voters: Voters,
    /// Whether the lookup has found the closest nodes.
    knows_closest: bool,
    /// Whether all known nodes were added to the lookup.
    has_all_seeds: bool,
    defence: SybilDefence,
}

/// Why a record is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StoreReason {
    /// The application publishes it; `republish` makes it a lease.
    Publish { republish: bool },
    /// The node republishes its leased record, and stores when it is due next.
    Republish,
    /// Read repair: holders of an older version get the newest.
    Repair,
}

impl<A: Address> StoreTask<A> {
    pub(crate) fn new(
        record: Record,
        expected: Option<u64>,
        reason: StoreReason,
        policy: &PlacementPolicy,
    ) -> Self {
        // Only a holder that gets the whole record can check the expected version.
        let offer_threshold = expected.map_or(policy.offer_threshold, |_| usize::MAX);
        let wanted = policy.replicas(record.replicas());
        Self {
            replicas: Replicas::new(&Payload::Record(record.clone()), policy, offer_threshold),
            defence: SybilDefence::new(record.key(), wanted, policy.network_size),
            record,
            expected,
            reason,
            local: LocalOp::NotStarted,
            schedule: LocalOp::NotStarted,
            policy: *policy,
            wanted,
            recipients: Vec::new(),
            wait: Wait::All,
            quorum: None,
            is_blind: false,
            verifies_conflicts: false,
            is_contested: false,
            voters: Voters::new(policy.kind, policy.k),
            knows_closest: false,
            has_all_seeds: false,
        }
    }

    /// A write for the application.
    pub(crate) fn for_application(write: Write, voters: Voters, policy: &PlacementPolicy) -> Self {
        let reason = StoreReason::Publish {
            republish: write.republish,
        };
        Self {
            wait: write.wait,
            quorum: write.quorum,
            is_blind: write.is_blind,
            verifies_conflicts: write.verifies_conflicts,
            voters,
            ..Self::new(write.record, write.expected, reason, policy)
        }
    }

    /// Whether the record is a large value, which holders fetch from each other.
    pub(crate) const fn is_offered(&self) -> bool {
        self.replicas.is_offered
    }

    pub(super) fn bytes(&self) -> usize {
        self.record.as_bytes().len()
    }

    pub(super) fn avoid_source(&mut self, subnet: u64) {
        self.replicas.avoid_source(subnet);
    }

    /// A read repair: stores a record at these contacts, without a lookup.
    pub(crate) fn at(
        record: Record,
        recipients: Vec<Contact<A>>,
        policy: &PlacementPolicy,
    ) -> Self {
        let task = Self::new(record, None, StoreReason::Repair, policy);
        Self { recipients, ..task }
    }

    pub(crate) const fn reason(&self) -> StoreReason {
        self.reason
    }

    pub(crate) fn republishes(&self, key: Key) -> bool {
        self.reason == StoreReason::Republish && self.record.key() == key
    }

    const fn takes_lease(&self) -> bool {
        matches!(self.reason, StoreReason::Publish { republish: true })
    }

    /// Whether the record is sent only once the local store has leased it.
    fn leases_first(&self) -> bool {
        self.takes_lease() && self.expected.is_none() && needs_lease_first(&self.record)
    }

    /// The slot of a lease whose holders have a newer version.
    pub(crate) fn outdated_slot(&self) -> Option<Slot> {
        self.replicas
            .is_outdated(&self.policy)
            .then(|| self.record.slot())
    }

    /// Whether the local store has acknowledged the record and its next due time.
    pub(crate) fn is_stored_locally(&self) -> bool {
        self.replicas.is_stored_locally()
    }

    /// Whether enough of the k closest hold the record, or a newer version. If these are a Sybil
    /// cluster, the application has to wait for the result radius.
    pub(super) fn is_decided(&mut self, lookup: &Lookup<A>) -> bool {
        if self.wait == Wait::All {
            return false;
        }
        if !self.knows_closest {
            self.replicas.is_local_holder = self.is_likely_holder(lookup);
        }

        let awaits_lease = self.takes_lease() && self.local != LocalOp::Done;
        if awaits_lease || !self.replicas.has_outcome() || self.suspects_cluster(lookup) {
            return false;
        }

        // A peer that is late was sent the record and is likely dead. It counts as one of the k
        // closest only for records of which a reader must find the newest version.
        let is_holder = |id| match self.record.kind() {
            Kind::Immutable | Kind::Provider => lookup.is_among_closest_in_time(id),
            Kind::Signed | Kind::KeyValue | Kind::Application(_) => lookup.is_among_closest(id),
        };
        let tally = self
            .replicas
            .tally(&self.voters, Some(lookup), false, is_holder);
        if self.wait.is_met(&tally, self.is_blind) {
            return true;
        }

        let newer = tally.votes(Vote::No(Reason::NewerVersion));
        let is_conflict = if self.verifies_conflicts {
            newer > 0
        } else {
            newer >= majority(tally.replication_factor())
        };
        self.is_contested =
            is_conflict && self.wait == Wait::Quorum && tally.has_quorum_with_newer_versions();
        self.is_contested
    }

    pub(super) const fn is_swap(&self) -> bool {
        self.expected.is_some()
    }

    /// Whether the write has a majority and its explicit quorum, once the local replica is written.
    pub(super) fn has_majority(&self, lookup: &Lookup<A>) -> bool {
        let tally = self
            .replicas
            .tally(&self.voters, Some(lookup), true, |_| true);
        let is_counted = self.local == LocalOp::Done && self.replicas.is_local_holder;
        let is_refused = self.local == LocalOp::Done && !self.is_stored_locally();
        let local = usize::from(!is_counted && !is_refused && self.is_holder(lookup));
        tally.has_majority(self.quorum, local)
    }

    fn suspects_cluster(&self, lookup: &Lookup<A>) -> bool {
        self.defence.is_probing()
            || lookup.may_hide_nodes() && self.defence.has_clustered_candidates(lookup)
    }

    /// Whether a contact that has not answered yet gets the record immediately. Near a Sybil
    /// cluster it gets a FIND_NODE first, because most contacts that the cluster names do not exist
    /// or belong to it.
    fn may_store(&self, lookup: &Lookup<A>, id: NodeId) -> bool {
        (lookup.has_converged() || lookup.is_within_result_radius(id))
            && !self.suspects_cluster(lookup)
    }

    /// Sends the record to a likely holder that has answered, while the lookup still waits for other
    /// peers, which may be dead.
    fn send_early(&mut self, lookup: &Lookup<A>) -> Option<QueryAction<A>> {
        // In an open network, one late peer must not keep a large value from all other holders.
        let uploads = self.is_offered()
            && self.policy.kind == NetworkKind::Open
            && lookup.waits_only_for_late_peers();
        let is_near = lookup.has_converged() || lookup.waits_only_for_late_peers();
        if self.wait == Wait::All && !uploads || !is_near || self.suspects_cluster(lookup) {
            return None;
        }

        let is_holder = |peer: &Contact<A>| lookup.is_among_closest(peer.id);
        let skipped = lookup
            .results()
            .find(|peer| !self.replicas.contains(peer.id) && is_holder(peer));
        match skipped {
            Some(holder) => Some(self.add_replica(holder)),
            None if uploads => self.follow_up_offers(lookup, lookup.results().filter(is_holder)),
            None => None,
        }
    }

    /// Whether the local replica has yet to be written, and may be.
    fn may_write_locally(&self) -> bool {
        let waits_for_peer = self.is_blind && !self.takes_lease();
        self.local == LocalOp::NotStarted && (!waits_for_peer || self.replicas.has_reached_peer())
    }

    /// Whether the local replica is written before the closest nodes have answered.
    fn writes_locally_now(&self, lookup: &Lookup<A>) -> bool {
        // With `expected`, the closest nodes decide first.
        if !self.may_write_locally() || self.expected.is_some() {
            return false;
        }
        match self.reason {
            // The query may end early, and the lease must exist by then.
            StoreReason::Publish { republish: true } => true,
            StoreReason::Publish { republish: false } => {
                self.replicas.len() > 0
                    && !self.defence.is_probing()
                    && self.is_likely_holder(lookup)
            }
            StoreReason::Republish | StoreReason::Repair => false,
        }
    }

    /// Whether this node is among the closest known nodes. A routing table is complete near its own
    /// id, so the lookup rarely finds enough closer nodes to make the local replica a surplus.
    fn is_likely_holder(&self, lookup: &Lookup<A>) -> bool {
        self.policy.holder_id.is_some_and(|holder_id| {
            let key = lookup.target();
            let own = holder_id.distance(key);
            lookup.closest().filter(|other| *other < own).count() < self.wanted
                || self.policy.kind == NetworkKind::Open
                    && holders::local_rank(
                        holder_id,
                        key,
                        lookup.candidates(),
                        self.policy.kind,
                        self.voters.subnets(),
                    ) < self.wanted
        })
    }

    /// Whether this node is a holder beside the results of a finished lookup.
    fn is_holder(&self, lookup: &Lookup<A>) -> bool {
        self.policy.holder_id.is_some_and(|id| {
            holders::local_rank(
                id,
                lookup.target(),
                lookup.results(),
                self.policy.kind,
                self.voters.subnets(),
            ) < self.wanted
        })
    }

    /// The k closest are known: those that do not have the record get it, the local store included.
    fn complete(&mut self, lookup: &Lookup<A>, idle: bool) -> QueryAction<A> {
        if let Some(contact) = lookup
            .results()
            .find(|contact| !self.replicas.contains(contact.id))
        {
            return self.add_replica(contact);
        }
        if let Some(action) = self.follow_up_offers(lookup, lookup.results()) {
            return action;
        }
        self.knows_closest = true;
        self.replicas.is_local_holder = self.is_holder(lookup);
        // This node may still become a holder, if a peer that wants an offered value refuses its
        // bytes.
        let needs_replica = self.takes_lease()
            || self.replicas.is_local_holder && self.reason != StoreReason::Republish;
        if self.may_write_locally() && needs_replica {
            return self.put_locally();
        }
        // The nodes that replaced a late one may have refused the record.
        let is_overdue = lookup.is_response_overdue() || self.replicas.is_response_overdue();
        let needs_late_peer = is_overdue
            && (self.replicas.holders().count() < self.wanted || !self.has_majority(lookup));
        // The application does not wait for the next due time: without it, the record is merely
        // republished early.
        let awaits_schedule =
            self.schedule == LocalOp::Pending && self.reason == StoreReason::Republish;
        if !idle || needs_late_peer || self.local == LocalOp::Pending || awaits_schedule {
            return QueryAction::Wait;
        }

        // Like the read that it replaces, a blind write tries all known nodes before it fails.
        if self.is_blind && !self.has_all_seeds && self.lacks_answers(lookup) {
            self.has_all_seeds = true;
            return QueryAction::AddKnownNodes;
        }

        let is_leased = self.reason == StoreReason::Republish
            && !self.replicas.is_refused_for_date()
            || self.takes_lease() && self.is_stored_locally();
        if is_leased && self.schedule == LocalOp::NotStarted {
            self.schedule = LocalOp::Pending;
            return QueryAction::PutLeased {
                entries: vec![self.entry(None)],
                when: self.replicas.next_republish(&self.policy),
                is_first: false,
            };
        }
        if self.defence.has_clustered_results(lookup) {
            QueryAction::probe_next_part(&mut self.defence)
        } else {
            QueryAction::Finish
        }
    }

    /// Whether the write has no majority, and some nodes have not answered.
    fn lacks_answers(&self, lookup: &Lookup<A>) -> bool {
        let tally = self
            .replicas
            .tally(&self.voters, Some(lookup), true, |_| true);
        tally.replica_count().is_partitioned()
    }

    /// A part of the result radius is known: the nodes in it store the record too.
    fn complete_part(&mut self, lookup: &Lookup<A>, idle: bool) -> QueryAction<A> {
        let is_missing = |contact: &Contact<A>| {
            self.defence.is_extra_holder(contact.id) && !self.replicas.contains(contact.id)
        };
        match lookup.results().find(is_missing) {
            Some(contact) if self.replicas.len() < self.defence.max_holders() => {
                self.add_replica(contact)
            }
            None if idle => QueryAction::probe_next_part(&mut self.defence),
            _ => QueryAction::finish_if(idle),
        }
    }

    /// The record, to be stored only if the holder has no later version than `expected`.
    fn entry(&self, expected: Option<u64>) -> StoreEntry {
        if self.is_blind {
            StoreEntry::blind(self.record.clone())
        } else {
            StoreEntry::new(self.record.clone(), expected)
        }
    }

    /// Writes the local replica. A leased record is due again soon, until enough nodes have
    /// accepted it.
    fn put_locally(&mut self) -> QueryAction<A> {
        self.local = LocalOp::Pending;
        // If this node is no holder, its replica proves nothing about other versions.
        let entries = vec![self.entry(self.expected.filter(|_| self.replicas.is_local_holder))];
        let when = NextRepublish::Retry;
        if self.takes_lease() {
            QueryAction::PutLeased {
                entries,
                when,
                is_first: true,
            }
        } else {
            QueryAction::PutOthers {
                entries,
                source: Source::UNKNOWN,
            }
        }
    }

    /// Asks a node to hold the record.
    fn add_replica(&mut self, contact: Contact<A>) -> QueryAction<A> {
        let id = contact.id;
        self.replicas.add(contact.clone());
        let next = match self.replicas.next_for(id) {
            // Sybil nodes may claim to hold the value, so that other nodes could not fetch it
            // there.
            _ if self.defence.is_probing() => Next::Store,
            // It is asked again when others have answered.
            Next::Wait => Next::Offer(Vec::new()),
            next => next,
        };
        self.request(contact, next)
    }

    /// Sends a value to the first of these nodes that was offered it and wants it. Slow sources come
    /// last. So does a subnet with several ids, or it would be the source of nearly each value.
    fn follow_up_offers(
        &mut self,
        lookup: &Lookup<A>,
        nodes: impl Iterator<Item = Contact<A>>,
    ) -> Option<QueryAction<A>> {
        let (node, next) = nodes
            .filter(|node| self.replicas.is_waiting(node.id))
            .filter_map(|node| {
                let next = self.replicas.next_for(node.id);
                (next != Next::Wait).then_some((node, next))
            })
            .min_by_key(|(node, next)| {
                (
                    self.replicas.is_slow_source(node),
                    *next == Next::Store && lookup.shares_subnet(node),
                )
            })?;
        Some(self.request(node, next))
    }

    fn request(&mut self, contact: Contact<A>, next: Next) -> QueryAction<A> {
        self.replicas.on_sent(contact.id, &next);
        let request = match next {
            Next::Offer(holders) => Request::Offer {
                entries: vec![Payload::Record(self.record.clone()).offer(holders)],
            },
            Next::Store | Next::Wait => Request::Store {
                entries: vec![self.entry(self.expected)],
                is_passed_on: self.reason == StoreReason::Repair,
            },
        };
        QueryAction::Ask(contact, request)
    }
}

impl<A: Address> QueryTask<A> for StoreTask<A> {
    fn next(&mut self, lookup: Option<&mut Lookup<A>>, idle: bool) -> QueryAction<A> {
        if let Some(contact) = self.recipients.pop() {
            return self.add_replica(contact);
        }
        let Some(lookup) = lookup else {
            return QueryAction::finish_if(idle);
        };
        if self.writes_locally_now(lookup) {
            return self.put_locally();
        }
        if self.leases_first() && !self.is_stored_locally() {
            return QueryAction::finish_if(self.local == LocalOp::Done);
        }

        match lookup.next() {
            Step::Ask(contact) if self.may_store(lookup, contact.id) => self.add_replica(contact),
            Step::Ask(contact) => QueryAction::find_node(contact, lookup),
            Step::Wait => self.send_early(lookup).unwrap_or(QueryAction::Wait),
            Step::Done if self.defence.is_probing() => self.complete_part(lookup, idle),
            Step::Done => self.complete(lookup, idle),
        }
    }

    fn on_response(
        &mut self,
        from: &Contact<A>,
        response: Response<A>,
    ) -> Result<LookupUpdate<A>, InvalidResponse> {
        match response {
            Response::Stored { verdicts, closer } => {
                let verdict = *verdicts.first().ok_or(InvalidResponse)?;
                self.replicas.set_verified(from);
                let is_final = self.replicas.on_verdict(from.id, verdict)
                    || self.replicas.decline_resend(from, self.quorum);
                let is_excluded = is_final && verdict.needs_other_holder();
                Ok(LookupUpdate {
                    closer,
                    is_excluded,
                })
            }
            other => LookupUpdate::from_nodes(other),
        }
    }

    fn on_failure(&mut self, id: NodeId) -> bool {
        self.replicas.on_failure(id)
    }

    fn on_deferred(&mut self, id: NodeId) {
        self.replicas.remove_unasked(id);
    }

    fn on_late(&mut self, id: NodeId) {
        self.replicas.on_late(id);
    }

    fn on_abandoned(&mut self, id: NodeId) -> bool {
        self.replicas.on_abandoned(id);
        true
    }

    fn on_store_reply(&mut self, reply: StoreReply) {
        match self.local {
            LocalOp::Pending => self.local = LocalOp::Done,
            _ => self.schedule = LocalOp::Done,
        }
        self.replicas.on_local_verdict(reply.verdicts().next());
    }

    fn can_replace_peer(&self, peer: NodeId, lookup: Option<&Lookup<A>>) -> bool {
        lookup.is_none_or(|lookup| lookup.can_replace(peer, self.wanted))
    }

    /// A few responses do not show whether the others are late.
    fn is_mostly_answered(&self) -> bool {
        self.replicas.len() < MIN_LATE_PEERS || 2 * self.replicas.answered() >= self.replicas.len()
    }

    fn voters(&mut self) -> Option<&mut Voters> {
        Some(&mut self.voters)
    }

    fn event(&self, lookup: Option<&Lookup<A>>, end: &QueryEnd) -> Option<Event<A>> {
        let has_outcome = self.replicas.has_outcome()
            || self.is_blind && self.policy.holder_id.is_some()
            || self.leases_first() && !self.is_stored_locally();
        let outcome = has_outcome.then(|| Stored {
            is_contested: self.is_contested,
            ..self
                .replicas
                .outcome(self.takes_lease(), &self.voters, lookup, end.has_ended)
        });
        Some(Event::Stored(end.with(outcome)))
    }
}
