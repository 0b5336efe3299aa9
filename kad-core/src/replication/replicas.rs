//! Tracks the replicas of one record during a write: what to send each node next, and what the
//! nodes' responses (*verdicts*) add up to. Single writes, bulk writes and republishing all use
//! these rules.
//!
//! Signed records and small values are sent directly to each node. A large immutable value is
//! normally uploaded only once. The node that receives it becomes a *source*, from which the other
//! nodes fetch it:
//!
//! ```text
//!   OFFER to all ─► STORE at the first node that wants it ─► OFFER to the others, naming that node ─► they fetch it
//! ```
//!
//! A node forwards only values that it received in a STORE, and only once per replica
//! (`forwarding.rs`). If a node fails to fetch the value, it is sent a STORE and becomes another
//! source. In an open network, the other nodes whose fetch failed then retry once at that new
//! source. A source that withholds the value thus costs the publisher one extra upload, rather than
//! one per replica.

mod progress;

use alloc::vec::Vec;

pub(crate) use self::progress::WriteOptions;
use super::PlacementPolicy;
use crate::interface::input::{Leased, UnreadValue};
use crate::interface::outcome;
use crate::lookup::Lookup;
use crate::network::NetworkPolicy;
use crate::protocol::message::{MAX_OFFER_HOLDERS, Offered, StoreEntry};
use crate::quorum::{Reason, Vote, Voters};
use crate::record::{MAX_RECORD, ReplicaClass, Slot};
use crate::routing::holders::{self, MIN_VOTING_SUBNETS};
use crate::task::NextRepublish;
use crate::{Address, Contact, Key, Kind, NodeId, Record, RecordError, UnixTime, Verdict};

/// The number of nodes that fetch a value from one source concurrently. By default, that is all
/// other holders of a chunk.
pub(crate) const FETCHES_PER_SOURCE: usize = 4;

/// Limit on the subnets that are avoided as slow sources of one value. If even more sources are
/// slow, the network itself is slow, and uploading the value again would not help.
const MAX_SLOW_SOURCES: usize = 3;

/// What a write delivers to the holders.
#[derive(Debug, Clone)]
pub(crate) enum Payload {
    Record(Record),
    /// A leased value, whose bytes are read from the local store when a node needs them.
    Unread(UnreadValue),
    /// A later expiry for an immutable value whose bytes are at its holders only.
    Extension {
        key: Key,
        replicas: ReplicaClass,
        expiry: UnixTime,
    },
}

impl From<Leased> for Payload {
    fn from(leased: Leased) -> Self {
        match leased {
            Leased::Record(record) => Self::Record(record),
            Leased::Unread(value) => Self::Unread(value),
        }
    }
}

impl Payload {
    /// Whether this node can send the record.
    pub(crate) const fn has_bytes(&self) -> bool {
        !matches!(self, Self::Extension { .. })
    }

    pub(crate) fn slot(&self) -> Slot {
        let value = Slot::new(self.key(), Kind::Immutable);
        self.record().map_or(value, Record::slot)
    }

    pub(crate) const fn record(&self) -> Option<&Record> {
        match self {
            Self::Record(record) => Some(record),
            Self::Unread(_) | Self::Extension { .. } => None,
        }
    }

    pub(crate) const fn key(&self) -> Key {
        match self {
            Self::Record(record) => record.key(),
            Self::Unread(UnreadValue { key, .. }) | Self::Extension { key, .. } => *key,
        }
    }

    pub(crate) fn replicas(&self) -> ReplicaClass {
        match self {
            Self::Record(record) => record.replicas(),
            Self::Unread(UnreadValue { replicas, .. }) | Self::Extension { replicas, .. } => {
                *replicas
            }
        }
    }

    pub(crate) fn expiry(&self) -> UnixTime {
        match self {
            Self::Record(record) => record.expiry(),
            Self::Unread(UnreadValue { expiry, .. }) | Self::Extension { expiry, .. } => *expiry,
        }
    }

    /// The most bytes that a new holder receives or fetches.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Record(record) => record.as_bytes().len(),
            Self::Unread(value) => value.length,
            Self::Extension { .. } => MAX_RECORD,
        }
    }

    /// Its entry in a STORE; `None` without its bytes.
    pub(crate) fn entry(&self, is_blind: bool) -> Option<StoreEntry> {
        let record = self.record()?.clone();
        if is_blind {
            Some(StoreEntry::blind(record))
        } else {
            Some(record.into())
        }
    }

    /// Its entry in an OFFER that names these holders.
    pub(crate) fn offer(&self, holders: Vec<NodeId>) -> Offered {
        let key = self.key();
        let expiry = self.expiry();
        Offered {
            key,
            expiry,
            holders,
        }
    }
}

/// The replicas of one record, in the order in which their nodes were chosen.
#[derive(Debug)]
pub(crate) struct Replicas<A> {
    key: Key,
    kind: Kind,
    network: NetworkPolicy,
    pub(crate) options: WriteOptions,
    /// Whether this node stores records for others.
    is_storing: bool,
    /// Whether the record is offered before it is sent.
    pub(crate) is_offered: bool,
    /// Whether this node can send the record to a node that wants it.
    has_bytes: bool,
    /// The number of replicas in a network with enough nodes.
    target: usize,
    replicas: Vec<Replica<A>>,
    /// The subnets that have been slow sources. Nodes outside them do not fetch the value there.
    slow_sources: Vec<u64>,
    /// Whether this node is one of the closest, so that its replica counts.
    pub(crate) is_local_holder: bool,
    /// The verdict of the local store, once it has replied.
    pub(crate) local_verdict: Option<Verdict>,
}

/// A replica at a node, or one that is being created.
#[derive(Debug)]
struct Replica<A> {
    node: Contact<A>,
    /// The last message to the node.
    sent: Sent,
    /// The source named for the node's first fetch. The next message clears it, so that the node
    /// retries at most once.
    first_source: Option<NodeId>,
    /// Whether the last message is still unanswered.
    is_in_flight: bool,
    /// Whether the response to that message is late.
    is_late: bool,
    /// Whether the query continues without its response, which may still come.
    is_overdue: bool,
    /// Whether the node has answered any message about the record.
    has_answered: bool,
    /// Whether the node has failed.
    has_failed: bool,
    /// The node's final answer.
    verdict: Option<Verdict>,
}

impl<A> Replica<A> {
    fn is_stored(&self) -> bool {
        self.verdict
            .is_some_and(|verdict| verdict.is_acknowledgement())
    }
}

/// The part of a record that a node was sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Sent {
    Nothing,
    /// Its key.
    Key,
    /// Its key, and holders to fetch it from.
    Holders,
    /// All of it.
    Record,
}

/// The next message about a record to send to a node.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Next {
    /// An OFFER that names these holders.
    Offer(Vec<NodeId>),
    /// A STORE.
    Store,
    /// Nothing until others have answered.
    Wait,
}

impl<A: Address> Replicas<A> {
    /// No replicas yet. Immutable records of at least `offer_threshold` bytes are offered before
    /// they are sent.
    pub(crate) fn new(
        payload: &Payload,
        options: WriteOptions,
        policy: &PlacementPolicy,
        offer_threshold: usize,
    ) -> Self {
        let kind = payload
            .record()
            .map_or(Kind::Immutable, |record| record.kind());
        let has_bytes = payload.has_bytes();
        Self {
            key: payload.key(),
            kind,
            network: policy.network,
            options,
            is_storing: policy.holder_id.is_some(),
            is_offered: !has_bytes || kind == Kind::Immutable && payload.bytes() >= offer_threshold,
            has_bytes,
            target: policy.replicas(payload.replicas()),
            replicas: Vec::new(),
            slow_sources: Vec::new(),
            is_local_holder: false,
            local_verdict: None,
        }
    }

    /// Adds a node that should store the record, unless it was added before.
    pub(crate) fn add(&mut self, node: Contact<A>) {
        if !self.contains(node.id) {
            self.replicas.push(Replica {
                node,
                sent: Sent::Nothing,
                first_source: None,
                is_in_flight: false,
                is_late: false,
                is_overdue: false,
                has_answered: false,
                has_failed: false,
                verdict: None,
            });
        }
    }

    /// Removes a node whose first message could not be sent. If it stayed, other nodes would wait
    /// for it to become a source.
    pub(crate) fn remove_unasked(&mut self, node: NodeId) {
        self.replicas
            .retain(|replica| replica.node.id != node || replica.has_answered);
    }

    /// Records the address from which a node has answered. The node then counts towards the subnet
    /// of that address, rather than of the addresses that other peers claimed for it.
    pub(crate) fn set_verified(&mut self, node: &Contact<A>) {
        if let Some(replica) = self.get_mut(node.id) {
            replica.node = node.clone();
        }
    }

    pub(crate) fn contains(&self, node: NodeId) -> bool {
        self.get(node).is_some()
    }

    fn get(&self, node: NodeId) -> Option<&Replica<A>> {
        self.replicas.iter().find(|replica| replica.node.id == node)
    }

    fn get_mut(&mut self, node: NodeId) -> Option<&mut Replica<A>> {
        self.replicas
            .iter_mut()
            .find(|replica| replica.node.id == node)
    }

    /// Each node and its final answer.
    pub(crate) fn verdicts(&self) -> impl Iterator<Item = (&Contact<A>, Verdict)> {
        let replicas = self.replicas.iter();
        replicas.filter_map(|replica| Some((&replica.node, replica.verdict?)))
    }

    /// The nodes that have acknowledged the record.
    pub(crate) fn holders(&self) -> impl Iterator<Item = &Contact<A>> {
        let stored = self.replicas.iter().filter(|replica| replica.is_stored());
        stored.map(|replica| &replica.node)
    }

    /// Whether the local store has acknowledged the record.
    pub(crate) fn is_stored_locally(&self) -> bool {
        self.local_verdict
            .is_some_and(|verdict| verdict.is_acknowledgement())
    }

    /// Records the verdict of the local store. An earlier acknowledgement is kept, because a record
    /// stays leased even if the store later fails to write its next due time.
    pub(crate) fn on_local_verdict(&mut self, verdict: Option<Verdict>) {
        if !self.is_stored_locally() {
            self.local_verdict = verdict;
        }
    }

    /// Whether the local store may write the record.
    ///
    /// A blind write without a lease waits until a peer has sent a verdict, and has not objected to this
    /// node's clock. Otherwise a put that failed during a partition would remain in the local store, and
    /// could later overwrite an acknowledged value.
    pub(crate) fn may_write_locally(&self) -> bool {
        let wrong_clock = Verdict::Refused(RecordError::FromTheFuture);
        !self.options.goal.is_blind
            || self.options.republish
            || self.verdicts().any(|(_, verdict)| verdict != wrong_clock)
    }

    /// Whether no peer has stored the record and at least one has rejected its timestamps. The
    /// local clock is then probably wrong, so the store must keep the lease's existing timestamps
    /// and due time.
    pub(crate) fn is_refused_for_date(&self) -> bool {
        let is_objection = |verdict| {
            matches!(
                verdict,
                Verdict::Refused(RecordError::FromTheFuture | RecordError::BadTtl)
            )
        };
        self.holders().next().is_none() && self.verdicts().any(|(_, verdict)| is_objection(verdict))
    }

    fn has_local_replica(&self) -> bool {
        self.is_local_holder && self.is_stored_locally()
    }

    /// Decides when a leased record is republished next. It is retried soon if it is outdated or if
    /// fewer than three quarters of the holders have answered. A permanent refusal counts as an answer, because a
    /// retry would be refused too.
    pub(crate) fn next_republish(&self, policy: &PlacementPolicy) -> NextRepublish {
        let declined = self
            .verdicts()
            .filter(|(_, verdict)| verdict.declines_key())
            .count();
        let needed = (3 * self.target)
            .div_ceil(4)
            .min(self.replicas.len() - declined);
        let lasting = self
            .verdicts()
            .filter(|(_, verdict)| !is_temporary(*verdict));

        if self.replicas.is_empty()
            || self.is_outdated(policy)
            || lasting.count() - declined < needed
        {
            NextRepublish::Retry
        } else if self.holders().next().is_none() {
            NextRepublish::Refused
        } else {
            NextRepublish::Normal
        }
    }

    /// Whether any node reports a newer version.
    pub(crate) fn is_contested(&self) -> bool {
        self.verdicts()
            .any(|(_, verdict)| Vote::from(verdict) == Vote::No(Reason::NewerVersion))
    }

    /// Whether more voters report a newer version than have acknowledged this version.
    pub(crate) fn is_outdated(&self, policy: &PlacementPolicy) -> bool {
        if !self.is_contested() {
            return false;
        }

        let newer = Vote::No(Reason::NewerVersion);
        let tally = self.tally(&Voters::new(policy.network, policy.k), None, true);
        tally.votes(newer) > tally.votes(Vote::Yes) - usize::from(self.has_local_replica())
    }

    /// The result for the application.
    pub(crate) fn outcome(
        &self,
        voters: &Voters,
        lookup: Option<&Lookup<A>>,
        has_ended: bool,
    ) -> outcome::Stored<A> {
        let refused = self
            .verdicts()
            .filter(|(_, verdict)| !verdict.is_acknowledgement());
        outcome::Stored {
            holders: self.holders().cloned().collect(),
            unchecked: self
                .verdicts()
                .filter(|(_, verdict)| *verdict == Verdict::Unchecked)
                .count(),
            is_contested: false,
            local: self.has_local_replica(),
            local_refusal: self.local_refusal(),
            leased: self.local_verdict.filter(|_| self.options.republish),
            refused: refused
                .map(|(node, verdict)| (node.clone(), verdict))
                .collect(),
            count: self.tally(voters, lookup, has_ended).replica_count(),
        }
    }

    fn local_refusal(&self) -> Option<Verdict> {
        self.local_verdict
            .filter(|verdict| self.is_local_holder && !verdict.is_acknowledgement())
    }

    /// Whether this node holds a replica or a newer version, or any other node has sent its verdict.
    pub(crate) fn has_outcome(&self) -> bool {
        let has_newer = self
            .local_refusal()
            .is_some_and(|verdict| !verdict.needs_other_holder());
        self.has_local_replica() || has_newer || self.verdicts().next().is_some()
    }

    /// Whether each node has given its final answer or failed.
    pub(crate) fn is_settled(&self) -> bool {
        let mut replicas = self.replicas.iter();
        replicas.all(|replica| replica.verdict.is_some() || replica.has_failed)
    }

    /// Whether a request is in flight to a subnet in which another node has already refused or
    /// failed.
    pub(crate) fn is_retrying_subnet(&self) -> bool {
        let is_replaced = |replica: &&Replica<A>| {
            replica
                .verdict
                .map_or(replica.has_failed, |verdict| verdict.needs_other_holder())
        };
        self.live()
            .filter(|replica| replica.is_in_flight)
            .any(|pending| {
                let mut replaced = self.replicas.iter().filter(is_replaced);
                replaced.any(|replica| replica.node.subnet() == pending.node.subnet())
            })
    }

    /// Whether an abandoned response may still come.
    pub(crate) fn is_response_overdue(&self) -> bool {
        self.replicas.iter().any(|replica| replica.is_overdue)
    }

    /// The number of nodes that have not failed before their final answer.
    pub(crate) fn len(&self) -> usize {
        self.live().count()
    }

    /// How many of the nodes counted by `len` have answered any message about the record.
    pub(crate) fn answered(&self) -> usize {
        self.live().filter(|replica| replica.has_answered).count()
    }

    fn live(&self) -> impl Iterator<Item = &Replica<A>> {
        let replicas = self.replicas.iter();
        replicas.filter(|replica| !replica.has_failed || replica.verdict.is_some())
    }

    /// Whether a node is waiting for its next message: it has not failed, has no request in flight,
    /// and has not given a final verdict.
    pub(crate) fn is_waiting(&self, node: NodeId) -> bool {
        self.get(node).is_some_and(|replica| {
            !replica.is_in_flight && !replica.has_failed && replica.verdict.is_none()
        })
    }

    /// Marks a subnet as a slow source, so that other holders neither wait for it nor fetch the
    /// value from it.
    pub(crate) fn avoid_source(&mut self, subnet: u64) {
        if self.is_offered
            && self.has_bytes
            && self.slow_sources.len() < MAX_SLOW_SOURCES
            && !self.slow_sources.contains(&subnet)
        {
            self.slow_sources.push(subnet);
        }
    }

    pub(crate) fn is_slow_source(&self, node: &Contact<A>) -> bool {
        self.slow_sources
            .iter()
            .any(|&slow| node.subnet() == Some(slow))
    }

    /// Whether a node has yet to answer a STORE of the record.
    pub(crate) fn is_sending_to(&self, node: NodeId) -> bool {
        self.in_flight(Sent::Record)
            .any(|replica| replica.node.id == node)
    }

    fn in_flight(&self, sent: Sent) -> impl Iterator<Item = &Replica<A>> {
        let is_counted = move |replica: &&Replica<A>| {
            replica.is_in_flight && !replica.has_failed && replica.sent == sent
        };
        self.replicas.iter().filter(is_counted)
    }

    /// The number of fetches in flight that compete with a new fetch from `subnet`. In an open
    /// network, all fetches from any one other subnet count as a single fetch.
    fn competing_fetches(&self, subnet: Option<u64>) -> usize {
        let nodes = || self.in_flight(Sent::Holders).map(|replica| &replica.node);
        let own = nodes().filter(|node| node.subnet() == subnet).count();
        own + holders::count(
            nodes().filter(|node| node.subnet() != subnet),
            self.network.fault_domain,
        )
    }

    /// If a node's first fetch failed and is worth retrying elsewhere, returns the subnet of the
    /// source that failed. A fetch from a slow source or from the node's own subnet is not retried.
    fn withholding_subnet(&self, replica: &Replica<A>) -> Option<u64> {
        let source = &self.get(replica.first_source?)?.node;
        let may_retry = !self.network.trusts_peers
            && self.has_bytes
            && !self.is_slow_source(source)
            && source.subnet() != replica.node.subnet();
        source.subnet().filter(|_| may_retry)
    }

    /// Decides what to send next to a node that is waiting for the record. Never returns
    /// [`Next::Wait`] unless a request is in flight, so the write cannot get stuck.
    pub(crate) fn next_for(&self, node: NodeId) -> Next {
        let recipient = self.get(node);
        let sent = recipient.map_or(Sent::Nothing, |replica| replica.sent);
        let withholding = recipient.and_then(|replica| self.withholding_subnet(replica));
        // Send the record itself if it is never offered, or if the node failed to fetch it and gets
        // no second attempt.
        if !self.is_offered || sent == Sent::Holders && withholding.is_none() {
            return Next::Store;
        }

        // Avoid sources that withheld the value or are slow. Nodes in a slow subnet still fetch
        // from each other, because that subnet may be the whole network.
        let is_slow = |replica: &Replica<A>| self.is_slow_source(&replica.node);
        let is_usable = |source: &Replica<A>| {
            let withholds = withholding.is_some() && source.node.subnet() == withholding;
            !withholds && (!is_slow(source) || recipient.is_some_and(is_slow))
        };

        // Only a node that received the value in a STORE will forward it. A TTL extension sends no
        // STOREs, so it names any holder, in case that holder received the value recently.
        let is_source = |replica: &&Replica<A>| {
            !replica.has_failed
                && replica.is_stored()
                && is_usable(replica)
                && (replica.sent == Sent::Record || !self.has_bytes)
        };
        let sources = self.replicas.iter().filter(is_source);
        let mut sources: Vec<NodeId> = sources.map(|replica| replica.node.id).collect();

        if !sources.is_empty() {
            let fetching =
                self.competing_fetches(recipient.and_then(|replica| replica.node.subnet()));
            if fetching >= FETCHES_PER_SOURCE * sources.len() {
                // All sources are busy. If their fetches are late as well, upload the value to
                // `node` to create another source.
                let late = self
                    .in_flight(Sent::Holders)
                    .filter(|replica| replica.is_late);
                let are_slow = late.count() >= FETCHES_PER_SOURCE * sources.len();
                let adds_source =
                    self.has_bytes && are_slow && self.in_flight(Sent::Record).next().is_none();
                return if adds_source { Next::Store } else { Next::Wait };
            }

            // The recipient tries the sources in order. List the newest source first, because it
            // was only added when an earlier source was slow or failed.
            if self.has_bytes {
                sources.reverse();
            }
            sources.truncate(MAX_OFFER_HOLDERS);
            return Next::Offer(sources);
        }

        // There is no source yet. First find out whether the node needs the value at all.
        if sent == Sent::Nothing {
            return Next::Offer(Vec::new());
        }

        // The node needs the value. Wait if a request in flight may still produce a source.
        let awaits_source = if self.has_bytes {
            self.in_flight(Sent::Record).any(is_usable)
        } else {
            self.in_flight(Sent::Key).next().is_some()
        };
        if awaits_source {
            Next::Wait
        } else {
            Next::Store
        }
    }

    /// Records that the message chosen by [`next_for`](Self::next_for) was sent.
    pub(crate) fn on_sent(&mut self, node: NodeId, next: &Next) {
        let sent = match next {
            Next::Wait => return,
            Next::Store => Sent::Record,
            Next::Offer(holders) if holders.is_empty() => Sent::Key,
            Next::Offer(_) => Sent::Holders,
        };

        if let Some(replica) = self.get_mut(node) {
            replica.first_source = match next {
                Next::Offer(holders) if replica.sent != Sent::Holders => holders.first().copied(),
                _ => None,
            };

            // A node that has failed at one address may be asked at another.
            replica.sent = sent;
            replica.is_in_flight = true;
            replica.has_failed = false;
            replica.is_late = false;
        }
    }

    /// Records a node's verdict and returns whether it is final. It is not final if the node asks
    /// for a value that it was only offered.
    pub(crate) fn on_verdict(&mut self, node: NodeId, verdict: Verdict) -> bool {
        let Some(replica) = self.get_mut(node) else {
            return true;
        };

        replica.is_in_flight = false;
        replica.is_overdue = false;
        replica.has_answered = true;

        if verdict == Verdict::Wanted && replica.sent != Sent::Record {
            return false;
        }
        replica.verdict = Some(verdict);
        true
    }

    /// Gives up on a node that could not fetch the value, if another node in its subnet has been or
    /// will be sent the bytes. Returns whether it gave up.
    ///
    /// Without this rule, every id in a hostile subnet could force another upload. The rule applies
    /// only if quorums count subnets, so that no vote is lost, and only if the other subnets can
    /// meet an explicit `quorum`.
    pub(crate) fn decline_resend(&mut self, node: &Contact<A>) -> bool {
        let could_not_fetch = |id| {
            self.is_waiting(id)
                && self
                    .get(id)
                    .is_some_and(|replica| replica.sent == Sent::Holders)
        };
        let subnet = node.subnet();
        if !self.network.counts_subnets() || subnet.is_none() || !could_not_fetch(node.id) {
            return false;
        }

        let has_bytes = self.replicas.iter().any(|other| {
            other.node.id != node.id
                && other.node.subnet() == subnet
                && (other.sent == Sent::Record || could_not_fetch(other.node.id))
        });
        let subnets = holders::count(
            self.live().map(|replica| &replica.node),
            self.network.fault_domain,
        );
        let elsewhere = self.live().filter(|other| {
            other.node.subnet() != subnet && (other.verdict.is_none() || other.is_stored())
        });
        let is_needed =
            elsewhere.count() + usize::from(self.is_storing) < self.options.quorum.unwrap_or(0);

        let is_declined =
            has_bytes && !is_needed && subnets + usize::from(self.is_storing) >= MIN_VOTING_SUBNETS;
        if is_declined && let Some(replica) = self.get_mut(node.id) {
            replica.verdict = Some(Verdict::Wanted);
        }
        is_declined
    }

    pub(crate) fn on_late(&mut self, node: NodeId) {
        if let Some(replica) = self.get_mut(node) {
            replica.is_late = true;
        }
    }

    /// The query continues without the response of a node, which still counts if it comes.
    pub(crate) fn on_abandoned(&mut self, node: NodeId) {
        if let Some(replica) = self.get_mut(node) {
            replica.is_in_flight = false;
            replica.is_overdue = true;
        }
    }

    /// Marks a node as failed. Returns whether a request about the record was in flight to it.
    pub(crate) fn on_failure(&mut self, node: NodeId) -> bool {
        let Some(replica) = self.get_mut(node) else {
            return false;
        };
        replica.has_failed = true;
        replica.is_overdue = false;
        replica.is_in_flight && replica.verdict.is_none()
    }
}

/// Whether a record has to be leased locally before it is sent to peers.
///
/// Storing a key-value pair ends the lease of the previous writer. If this node sent the pair first
/// and then crashed or ran out of space, no node would republish the key.
pub(crate) fn needs_lease_first(record: &Record) -> bool {
    record.kind() == Kind::KeyValue && !record.is_tombstone()
}

/// Whether a node that refuses a record for this reason may accept it in ten minutes.
const fn is_temporary(verdict: Verdict) -> bool {
    matches!(
        verdict,
        Verdict::Failed
            | Verdict::RateLimited
            | Verdict::Refused(RecordError::FromTheFuture | RecordError::Postponed)
    )
}
