//! The query that writes one record. It looks up the nodes closest to the key, and stores the
//! record on the first k that accept it, in the order defined by `routing/holders.rs`.
//!
//! If the closest nodes look like a Sybil cluster, the record is also stored on the other nodes
//! within the *result radius*, the distance in which the k closest nodes are expected
//! (`lookup/sybil_defence.rs`).
//!
//! The lookup sends FIND_NODE while it approaches the key, and switches to STORE once it is near. A
//! STORE response also lists closer contacts, so most holders cost one request instead of two. If
//! this node is likely to be a holder, it writes its own replica concurrently.
//!
//! The application gets its result as soon as `is_decided` finds a quorum. The query then continues
//! in the background, and `complete` sends the record to the remaining holders.

use alloc::boxed::Box;
use alloc::vec;
use alloc::vec::Vec;

use super::PlacementPolicy;
use super::replicas::{Next, Payload, Replicas, WriteOptions, needs_lease_first};
use crate::interface::draft::Keeper;
use crate::interface::outcome::Stored;
use crate::limits::source::Source;
use crate::lookup::{Lookup, MIN_LATE_PEERS, Step, SybilDefence};
use crate::protocol::message::{Request, Response, StoreEntry};
use crate::quorum::{Decision, Voters};
use crate::record::{Kind, Record, Slot};
use crate::routing::holders;
use crate::task::{
    InvalidResponse, LocalOp, LookupUpdate, NextRepublish, QueryAction, QueryEnd, QueryTask,
};
use crate::{Address, Contact, Event, Key, NodeId, StoreReply, Verdict};

/// A request to send one version of a record to its holders.
#[derive(Debug, Clone)]
pub(crate) struct Write {
    pub(crate) record: Record,
    pub(crate) expected: Option<u64>,
    pub(crate) options: WriteOptions,
    /// [`PutOptions::client`](crate::operation::PutOptions::client).
    pub(crate) client: Option<Source>,
    /// [`PutOptions::keep`](crate::operation::PutOptions::keep).
    pub(crate) keep: Option<Keeper>,
    /// A predecessor with a later horizon, until which a lease of the record has to last.
    pub(crate) hidden: Option<Box<Record>>,
}

#[derive(Debug)]
pub(crate) struct StoreTask<A> {
    record: Record,
    /// For a compare-and-swap, the highest version that a holder may have; 0 if it must have none.
    expected: Option<u64>,
    reason: StoreReason,
    /// The write of the local replica.
    local: LocalOp,
    /// The write that stores when a leased record is next due for republishing.
    schedule: LocalOp,
    policy: PlacementPolicy,
    /// The number of replicas that the record should have.
    wanted: usize,
    replicas: Replicas<A>,
    /// Nodes that get the record without a lookup.
    recipients: Vec<Contact<A>>,
    /// [`Write::client`].
    client: Option<Source>,
    /// [`Write::keep`].
    pub(crate) keep: Option<Keeper>,
    /// [`Write::hidden`].
    pub(crate) hidden: Option<Box<Record>>,
    /// Whether the write returned before reaching its quorum because holders reported a newer
    /// version.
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
    /// The application publishes it.
    Publish,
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
            replicas: Replicas::new(
                &Payload::Record(record.clone()),
                WriteOptions::to_all(false),
                policy,
                offer_threshold,
            ),
            defence: SybilDefence::new(record.key(), wanted, policy.network_size),
            record,
            expected,
            reason,
            local: LocalOp::NotStarted,
            schedule: LocalOp::NotStarted,
            policy: *policy,
            wanted,
            recipients: Vec::new(),
            client: None,
            keep: None,
            hidden: None,
            is_contested: false,
            voters: Voters::new(policy.network, policy.k),
            knows_closest: false,
            has_all_seeds: false,
        }
    }

    /// A write for the application.
    pub(crate) fn for_application(write: Write, voters: Voters, policy: &PlacementPolicy) -> Self {
        let mut task = Self::new(write.record, write.expected, StoreReason::Publish, policy);
        task.replicas.options = write.options;
        if let Some(named) = &voters.named
            && task.record.kind() != Kind::Immutable
        {
            // During a change of voters, a record has two replica sets.
            let holders = named
                .electorate
                .holders(task.record.key(), task.record.kind());
            task.wanted = task.wanted.max(holders.len());
        }
        Self {
            client: write.client,
            keep: write.keep,
            hidden: write.hidden,
            voters,
            ..task
        }
    }

    /// Whether the record is a large value, which holders fetch from each other.
    pub(crate) const fn is_offered(&self) -> bool {
        self.replicas.is_offered
    }

    pub(crate) fn bytes(&self) -> usize {
        self.record.as_bytes().len()
    }

    pub(crate) fn avoid_source(&mut self, subnet: u64) {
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
        self.replicas.options.republish
    }

    const fn is_blind(&self) -> bool {
        self.replicas.options.goal.is_blind
    }

    /// Whether the record is sent only once the local store has leased it. A record that this node may not keep
    /// must not get a longer expiry either.
    fn leases_first(&self) -> bool {
        let is_needed = needs_lease_first(&self.record) || self.keep.is_some();
        self.takes_lease() && self.expected.is_none() && is_needed
    }

    /// The slot of a lease of which a holder reports a newer version.
    pub(crate) fn outdated_slot(&self) -> Option<Slot> {
        self.replicas.is_contested().then(|| self.record.slot())
    }

    /// Whether the local store has acknowledged the record and its next due time.
    pub(crate) fn is_stored_locally(&self) -> bool {
        self.replicas.is_stored_locally()
    }

    /// Whether the result can be reported, because enough of the k closest nodes hold the record or
    /// a newer version. While a Sybil cluster is suspected, the application has to wait until the
    /// whole result radius is covered.
    pub(crate) fn is_decided(&mut self, lookup: &Lookup<A>) -> bool {
        if self.replicas.options.waits_for_all() {
            return false;
        }

        if !self.knows_closest {
            self.replicas.is_local_holder = self.is_likely_holder(lookup);
        }

        let awaits_lease = self.takes_lease() && self.local != LocalOp::Done;
        if awaits_lease || !self.replicas.has_outcome() || self.suspects_cluster(lookup) {
            return false;
        }

        // A late peer was sent the record but is probably dead, so the next closest node can take
        // its place. The exception is records for which readers must find the newest version:
        // there, the late peer still counts as one of the k closest.
        let is_holder = |id| match self.record.kind() {
            Kind::Immutable | Kind::Provider => lookup.is_among_closest_in_time(id),
            Kind::Signed | Kind::KeyValue | Kind::Application(_) => lookup.is_among_closest(id),
        };
        let decision = self.replicas.decide(&self.voters, lookup, is_holder);
        self.is_contested = decision == Decision::Contested;
        self.is_contested || decision.is_met()
    }

    /// Whether this is a compare-and-swap of `record`.
    pub(crate) fn swaps(&self, record: &Record) -> bool {
        self.is_swap() && self.record.as_bytes() == record.as_bytes()
    }

    pub(crate) const fn is_swap(&self) -> bool {
        self.expected.is_some()
    }

    /// Whether the write has been acknowledged by a majority of the replication factor and, if the
    /// caller set `quorum`, by at least that many nodes. Assumes that an outstanding local write
    /// succeeds.
    pub(crate) fn has_majority(&self, lookup: &Lookup<A>) -> bool {
        let is_counted = self.local == LocalOp::Done && self.replicas.is_local_holder;
        let is_refused = self.local == LocalOp::Done && !self.is_stored_locally();
        let counts_local = !is_counted && !is_refused && self.is_holder(lookup);
        self.replicas
            .has_majority(&self.voters, lookup, counts_local)
    }

    #[cfg(feature = "tracing")]
    pub(crate) const fn key(&self) -> Key {
        self.record.key()
    }

    #[cfg(feature = "tracing")]
    pub(crate) fn summarize(&self, lookup: &Lookup<A>, has_ended: bool) -> crate::quorum::Summary {
        self.replicas.summarize(&self.voters, lookup, has_ended)
    }

    fn suspects_cluster(&self, lookup: &Lookup<A>) -> bool {
        self.defence.is_probing()
            || lookup.may_hide_nodes() && self.defence.has_clustered_candidates(lookup)
    }

    /// Whether to send the record to a contact without a FIND_NODE first. Near a Sybil cluster this
    /// is never done, because most contacts that the cluster returns are fake or belong to it.
    fn may_store(&self, lookup: &Lookup<A>, id: NodeId) -> bool {
        (lookup.has_converged() || lookup.is_within_result_radius(id))
            && !self.suspects_cluster(lookup)
    }

    /// Sends the record to a likely holder that has answered, while the lookup still waits for other
    /// peers, which may be dead.
    fn send_early(&mut self, lookup: &Lookup<A>) -> Option<QueryAction<A>> {
        // In an open network, one late peer must not keep a large value from all other holders.
        let uploads = self.is_offered()
            && !self.policy.network.trusts_peers
            && lookup.waits_only_for_late_peers();
        let is_near = lookup.has_converged() || lookup.waits_only_for_late_peers();
        if self.replicas.options.waits_for_all() && !uploads
            || !is_near
            || self.suspects_cluster(lookup)
        {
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

    /// Whether the local write can start.
    fn may_write_locally(&self) -> bool {
        self.local == LocalOp::NotStarted && self.replicas.may_write_locally()
    }

    /// Whether the local replica is written before the closest nodes have answered.
    fn writes_locally_now(&self, lookup: &Lookup<A>) -> bool {
        // A compare-and-swap is written locally only after the closest nodes have answered.
        if !self.may_write_locally() || self.expected.is_some() {
            return false;
        }

        match self.reason {
            // The query may end early, and the lease must exist by then.
            StoreReason::Publish if self.takes_lease() => true,
            StoreReason::Publish => {
                self.replicas.len() > 0
                    && !self.defence.is_probing()
                    && self.is_likely_holder(lookup)
            }
            StoreReason::Republish | StoreReason::Repair => false,
        }
    }

    /// Whether this node is among the closest nodes known so far. A routing table is complete near
    /// its own id, so the lookup rarely finds enough closer nodes to change the answer.
    fn is_likely_holder(&self, lookup: &Lookup<A>) -> bool {
        self.policy.holder_id.is_some_and(|holder_id| {
            let key = lookup.target();
            let own = holder_id.distance(key);
            lookup.closest().filter(|other| *other < own).count() < self.wanted
                || self.policy.network.counts_subnets()
                    && holders::local_rank(
                        holder_id,
                        key,
                        lookup.candidates(),
                        self.policy.network.fault_domain,
                        self.voters.subnets(),
                    ) < self.wanted
        })
    }

    /// Whether this node is a holder when ranked among the results of a finished lookup.
    fn is_holder(&self, lookup: &Lookup<A>) -> bool {
        self.policy.holder_id.is_some_and(|id| {
            holders::local_rank(
                id,
                lookup.target(),
                lookup.results(),
                self.policy.network.fault_domain,
                self.voters.subnets(),
            ) < self.wanted
        })
    }

    /// Returns the next action once the lookup has found the k closest nodes: sends the record to
    /// any that lack it, writes the local replica, and schedules republishing.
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
        // This is checked on every call, because this node can still become a holder if a peer asks
        // for an offered value and then refuses it.
        let needs_replica = self.takes_lease()
            || self.replicas.is_local_holder && self.reason != StoreReason::Republish;
        if self.may_write_locally() && needs_replica {
            return self.put_locally();
        }

        // Wait for a late peer if replicas or votes are missing, because the nodes that replaced it
        // may have refused the record.
        let is_overdue = lookup.is_response_overdue() || self.replicas.is_response_overdue();
        let needs_late_peer = is_overdue
            && (self.replicas.holders().count() < self.wanted || !self.has_majority(lookup));
        // Only a republish waits until the next due time is stored. The application doesn't need
        // to, because losing that write merely causes an early republish.
        let awaits_schedule =
            self.schedule == LocalOp::Pending && self.reason == StoreReason::Republish;
        if !idle || needs_late_peer || self.local == LocalOp::Pending || awaits_schedule {
            return QueryAction::Wait;
        }

        // A blind write stands in for a read, so like a read it tries all known nodes before
        // failing.
        if self.is_blind() && !self.has_all_seeds && self.lacks_answers(lookup) {
            self.has_all_seeds = true;
            return QueryAction::AddKnownNodes;
        }

        // Now that the verdicts are known, schedule the next republish.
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

    /// Whether the write would fail if it ended now.
    pub(crate) fn misses_quorum(&self, lookup: &Lookup<A>) -> bool {
        self.replicas.misses_quorum(&self.voters, lookup)
    }

    /// Whether the write has no majority, and some nodes have not answered.
    fn lacks_answers(&self, lookup: &Lookup<A>) -> bool {
        let tally = self.replicas.tally(&self.voters, Some(lookup), true);
        tally.replica_count().is_partitioned()
    }

    /// Returns the next action once the Sybil defence has looked up one part of the result radius.
    /// The nodes in that part get the record too.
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
        if self.is_blind() {
            StoreEntry::blind(self.record.clone())
        } else {
            StoreEntry::new(self.record.clone(), expected)
        }
    }

    /// Writes the local replica. A lease starts with the short retry interval, so that the record
    /// is republished soon if too few nodes accept it.
    fn put_locally(&mut self) -> QueryAction<A> {
        self.local = LocalOp::Pending;
        // Skip the version check if this node is not a holder, because its replica says nothing
        // about the current version.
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
                source: self.client.unwrap_or(Source::UNKNOWN),
            }
        }
    }

    /// Decides what it means for a compare-and-swap that a holder has the same record already.
    ///
    /// A client sends its record through several gateways, so that is an acknowledgement. This node
    /// sends its own record only once, so a rival has signed the same bytes, and was first.
    fn interpret(&self, verdict: Verdict) -> Verdict {
        let current = self.record.version();
        let is_own_swap = self.client.is_none()
            && self.record.kind() != Kind::KeyValue
            && self.expected.is_some_and(|expected| expected < current);
        match verdict {
            Verdict::Unchanged if is_own_swap => Verdict::Conflict { current },
            verdict => verdict,
        }
    }

    /// Asks a node to hold the record.
    fn add_replica(&mut self, contact: Contact<A>) -> QueryAction<A> {
        let id = contact.id;
        self.replicas.add(contact.clone());

        let next = match self.replicas.next_for(id) {
            // Send the bytes instead of an offer, because Sybil nodes could claim to hold the value
            // and then not serve it to the other holders.
            _ if self.defence.is_probing() => Next::Store,
            // No source is available yet. Offer the value without one; `follow_up_offers` comes
            // back to this node later.
            Next::Wait => Next::Offer(Vec::new()),
            next => next,
        };
        self.request(contact, next)
    }

    /// Sends the next request to one of `nodes` that was offered the value and wants it.
    ///
    /// A node that gets the bytes becomes a source for other holders, so slow sources are chosen
    /// last. So are nodes that share a subnet, or a subnet with many ids would be the source of
    /// nearly every value.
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
                deployment: None,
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
        // A leased pair is sent only after the local store has accepted it. If the store refuses,
        // the query ends without sending anything.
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
            Response::Stored {
                verdicts, closer, ..
            } => {
                let verdict = self.interpret(*verdicts.first().ok_or(InvalidResponse)?);
                self.replicas.set_verified(from);

                let is_final = self.replicas.on_verdict(from.id, verdict)
                    || self.replicas.decline_resend(from);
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
        let mut verdict = reply.verdicts().next();
        if self.local == LocalOp::Pending {
            self.local = LocalOp::Done;
            if self.replicas.is_local_holder {
                verdict = verdict.map(|verdict| self.interpret(verdict));
            }
        } else {
            self.schedule = LocalOp::Done;
        }
        self.replicas.on_local_verdict(verdict);
    }

    fn can_replace_peer(&self, peer: NodeId, lookup: Option<&Lookup<A>>) -> bool {
        lookup.is_none_or(|lookup| lookup.can_replace(peer, self.wanted))
    }

    /// Whether at least half of the recipients have answered, or there are only a few recipients. A
    /// small share of responses does not show that the remaining peers are late.
    fn is_mostly_answered(&self) -> bool {
        self.replicas.len() < MIN_LATE_PEERS || 2 * self.replicas.answered() >= self.replicas.len()
    }

    fn voters(&mut self) -> Option<&mut Voters> {
        Some(&mut self.voters)
    }

    fn event(&self, lookup: Option<&Lookup<A>>, end: &QueryEnd) -> Option<Event<A>> {
        let has_outcome = self.replicas.has_outcome()
            || self.is_blind() && self.policy.holder_id.is_some()
            || self.leases_first() && !self.is_stored_locally();
        let outcome = has_outcome.then(|| Stored {
            is_contested: self.is_contested,
            ..self.replicas.outcome(&self.voters, lookup, end.has_ended)
        });
        Some(Event::Stored(end.with(outcome)))
    }
}
