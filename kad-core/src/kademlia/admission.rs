//! Which requests and records a node refuses, and the path of a STORE or OFFER to the store.
//!
//! A whole request is refused:
//!
//! 1. by the transport, which resets the stream if too many requests are in progress
//!    (`kad-net/src/quic/rpc.rs`);
//! 2. by the driver, if the frame cannot be decoded (`kad-node/dht/src/engine/rpc.rs`);
//! 3. by [`Kademlia::rejection`]. Like the driver, it answers with a [`Rejection`].
//!
//! Otherwise each record passes through the following stages. The first stage that refuses the
//! record determines its [`Verdict`]:
//!
//! 1. verification, before the core sees the record;
//! 2. [`Kademlia::admit`]: this node stores nothing for others, is not near the key, or has stored
//!    too many versions of the record lately (`limits/write_limits.rs`). The driver applies its deny
//!    list and its validator (`kad-node/dht/src/storage/policy.rs`) between [`Kademlia::screen`] and
//!    the final check;
//! 3. the driver's writer thread: the disk has failed, or the deny list has changed meanwhile
//!    (`kad-node/dht/src/storage/writer.rs`);
//! 4. the store: the order of versions (`record/precedence.rs`), then space and quotas
//!    (`kad-store/src/store/admission.rs`).
//!
//! If the queue of the writer thread is full, or the store fails or does not reply in time,
//! the verdict is [`Verdict::Failed`].

use alloc::vec;
use alloc::vec::Vec;

use super::Kademlia;
use super::store::{Deferred, PendingStore, PendingStoreOp, Purpose};
use super::voters::Records;
use crate::interface::output::Origin;
use crate::limits::quotas::is_within_quota;
use crate::limits::source::Source;
use crate::protocol::message::{
    MAX_OFFER_HOLDERS, MAX_RECORDS, Offered, Rejection, Request, Response, StoreEntry,
};
use crate::protocol::stamp::DeploymentId;
use crate::protocol::summary::{Fingerprint, MAX_COMPARED, Segment, is_shared_set};
use crate::query::Task;
use crate::record::{ReplicaClass, Slot};
use crate::replication::{IncomingOffer, OfferedValue};
use crate::routing::density::NetworkSize;
use crate::routing::holders;
use crate::{Address, Contact, Instant, Key, Kind, Now, ReplyId, StoreOp, StoreReply, Verdict};

/// A node can be too far from a key only if more than this many times k nodes are expected to be
/// closer.
const NOT_NEAR_FACTOR: u64 = 8;

/// The lower bound for `NOT_NEAR_FACTOR * k`. With a small k, a legitimate holder can be that far
/// from the key by chance.
const NOT_NEAR_MIN_RANK: u64 = 64;

/// The maximum number of OFFERs handled concurrently. Each can hold 1 MiB of values in memory.
const MAX_OFFERS: usize = 64;

/// The maximum number of concurrent OFFERs from one peer. A publisher sends one OFFER for each
/// chunk in flight.
const MAX_OFFERS_PER_PEER: usize = MAX_OFFERS / 2;

impl<A: Address> Kademlia<A> {
    /// Returns the reason to reject the whole request, if there is one.
    pub(super) fn rejection(&self, from: &Contact<A>, request: &Request) -> Option<Rejection> {
        let malformed_unless = |is_valid: bool| (!is_valid).then_some(Rejection::Malformed);
        match request {
            // A client rejects even a PING, because a PONG would signal server mode. The rejection
            // makes the peer remove this node from its routing table.
            _ if self.client_mode => Some(Rejection::ClientMode),
            Request::Ping | Request::FindNode { .. } | Request::Call(_) => None,
            Request::Roster(_) => self.cluster.is_none().then_some(Rejection::Unsupported),
            Request::Store { deployment, .. } if self.is_other_cluster(*deployment) => {
                Some(Rejection::OtherCluster)
            }
            Request::Store { .. } | Request::Offer { .. } if !self.config.knows_network_kind => {
                Some(Rejection::Busy)
            }
            _ if self.is_store_busy(from) => Some(Rejection::Busy),
            Request::FindValue(_) => None,
            Request::Store { entries, .. } => {
                malformed_unless((1..=MAX_RECORDS).contains(&entries.len()))
            }
            Request::Offer { entries } => {
                malformed_unless((1..=MAX_RECORDS).contains(&entries.len()))
            }
            Request::Forget { .. } if !self.config.policy().lists_storing_nodes => {
                Some(Rejection::Unsupported)
            }
            // Each node has the shared set, whether it stores other records or not.
            Request::Compare { parts } if is_shared_set(parts) => {
                malformed_unless(is_valid_comparison(parts))
            }
            // This checks `config.stores` instead of `takes_records`, so that a node that is
            // leaving can finish handing over its records.
            Request::Fetch { segment, .. }
                if !self.config.stores && segment.replicas != ReplicaClass::Shared =>
            {
                Some(Rejection::StoresNothing)
            }
            Request::Compare { .. } | Request::Space | Request::Forget { .. }
                if !self.takes_records() =>
            {
                Some(Rejection::StoresNothing)
            }
            Request::Space | Request::Forget { .. } => None,
            Request::Compare { parts } => malformed_unless(is_valid_comparison(parts)),
            Request::Fetch { marks, .. } => {
                malformed_unless((1..=MAX_RECORDS).contains(&marks.len()))
            }
        }
    }

    fn is_other_cluster(&self, deployment: Option<DeploymentId>) -> bool {
        let own = self
            .cluster
            .as_ref()
            .and_then(|cluster| cluster.deployment());
        own.zip(deployment).is_some_and(|(own, other)| own != other)
    }

    /// Whether too many operations wait for the store. In an open network, each subnet has a quota
    /// of them.
    pub(super) fn is_store_busy(&self, from: &Contact<A>) -> bool {
        let capacity = self.config.tuning.max_pending_requests;
        let has_quota = self.config.policy().has_quotas && from.address.subnets().is_some();
        if has_quota && self.store_ops.len() >= capacity / 2 {
            let requesters = self.store_ops.values().map(PendingStoreOp::requester);
            return !is_within_quota(requesters, Source::of(from), capacity);
        }

        self.store_ops.len() >= capacity
    }

    /// Sets the [`refusal`](StoreEntry::refusal) of each entry of a STORE that this node refuses
    /// whatever its value: the node stores nothing, is not near the key, or the key has exceeded its
    /// rate limit.
    ///
    /// A driver with an expensive validator calls this first, and validates only the other entries.
    /// It then passes the whole request to [`handle`](Self::handle).
    pub fn screen(&mut self, now: Now, from: &Contact<A>, entries: &mut [StoreEntry]) {
        let size = self.density().lower_bound();
        let mut admitted = Vec::new();
        for (index, entry) in entries.iter_mut().enumerate() {
            match self.admit(entry, Source::of(from), &admitted, size, now.monotonic) {
                Ok(slot) => admitted.push((index, slot)),
                Err(verdict) => entry.refusal = Some(verdict),
            }
        }
    }

    /// Passes the admitted entries of a STORE to the store. `on_stored` builds the response once
    /// the store has replied.
    pub(super) fn on_store_request(
        &mut self,
        from: &Contact<A>,
        reply_to: ReplyId,
        entries: Vec<StoreEntry>,
        is_passed_on: bool,
    ) {
        let size = self.density().lower_bound();
        let source = Source::of(from);
        let mut pending = PendingStore {
            verdicts: vec![Verdict::Failed; entries.len()],
            admitted: Vec::new(),
            is_unchecked: self.join.records == Records::Fetching
                && entries.iter().any(|entry| entry.expected.is_some()),
            target: entries.iter().find_map(StoreEntry::key),
        };

        let mut writes = Vec::with_capacity(entries.len());
        for (index, entry) in entries.into_iter().enumerate() {
            match self.admit(&entry, source, &pending.admitted, size, self.now.monotonic) {
                Ok(slot) => {
                    // The other holders may be asked to fetch this value from here, so allow for
                    // that.
                    if let (Kind::Immutable, Ok(record)) = (slot.kind, &entry.record) {
                        let replicas = self.config.replicas(record.replicas());
                        self.forwarding
                            .get_or_insert_default()
                            .grant(slot.key, replicas);
                    }
                    pending.admitted.push((index, slot));
                    writes.push(entry);
                }
                Err(verdict) => pending.verdicts[index] = verdict,
            }
        }

        if writes.is_empty() {
            let response = self.store_response(from, pending.verdicts, pending.target);
            return self.respond(reply_to, response);
        }

        let purpose = Purpose::Serve(from.clone(), reply_to, Deferred::Store(pending));
        let quota = if is_passed_on {
            Source::passed_on_by(from)
        } else {
            source
        };
        self.put_others(purpose, writes, Origin::Peer(quota));
    }

    /// Decides whether an entry of a STORE goes to the store. The entries that were `admitted`
    /// before it count towards the rate limit, as they are stored together.
    fn admit(
        &mut self,
        entry: &StoreEntry,
        source: Source,
        admitted: &[(usize, Slot)],
        size: Option<NetworkSize>,
        now: Instant,
    ) -> Result<Slot, Verdict> {
        if let Some(refusal) = entry.refusal {
            return Err(refusal);
        }

        let record = entry
            .record
            .as_ref()
            .map_err(|&error| Verdict::Refused(error))?;
        self.admit_key(record.key(), size)?;

        let slot = record.slot();
        if !self.limits_rate_of(slot) {
            return Ok(slot);
        }

        let versions = admitted.iter().filter(|(_, other)| *other == slot).count();
        if versions < self.write_limits.available(&slot, source, now) {
            Ok(slot)
        } else {
            Err(Verdict::RateLimited)
        }
    }

    /// Trusted peers have no write rate. Neither has an immutable value: it has only one version, and
    /// any number of peers may extend its TTL.
    fn limits_rate_of(&self, slot: Slot) -> bool {
        self.config.policy().has_quotas && slot.kind != Kind::Immutable
    }

    fn admit_key(&mut self, key: Key, size: Option<NetworkSize>) -> Result<(), Verdict> {
        if !self.takes_records() {
            Err(Verdict::StoresNothing)
        } else if self.cluster.is_none() && size.is_some_and(|size| self.is_far_from(key, size)) {
            Err(Verdict::NotNear)
        } else {
            Ok(())
        }
    }

    /// Whether this node is too far from a key to store its records. Without this rule, a peer
    /// could fill the disks of all nodes with records of one part of the key space, which no lookup
    /// would find. A node that is too far and holds an older version does not get the newer one,
    /// but no lookup of the record asks it.
    ///
    /// The check is lenient, because writers' lookups differ slightly and this node may be standing
    /// in for a holder. A node is only too far if both conditions hold:
    ///
    /// - Even at the lower bound of the network size (`size`), more than 8 k nodes are expected to
    ///   be closer. Nothing is therefore refused in a smaller network, or without a size estimate.
    ///   A writer that defends a key against Sybil nodes (`lookup/sybil_defence.rs`) is
    ///   only refused if its own estimate is as low as an eighth of `size`.
    /// - This node knows k live storing contacts that are closer. In an open network, they must be
    ///   in k different wide subnets (IPv4 /16, IPv6 /32). This keeps holders accepting records
    ///   after the network has shrunk.
    fn is_far_from(&mut self, key: Key, size: NetworkSize) -> bool {
        let own = self.local_id().distance(key);
        let k = self.config.k;
        if size.rank(own)
            <= NOT_NEAR_FACTOR
                .saturating_mul(k as u64)
                .max(NOT_NEAR_MIN_RANK)
        {
            return false;
        }

        let closest = self
            .table
            .closest_storing(key, k.saturating_mul(2), &mut self.scratch);
        let closer = closest.take_while(|entry| entry.contact.id.distance(key) < own);
        let closer = closer
            .filter(|entry| entry.failures == 0)
            .map(|entry| entry.contact);
        holders::count_wide(closer, self.config.policy().fault_domain) >= k
    }

    /// Builds the response to a STORE from the store's verdicts on the admitted entries.
    pub(super) fn on_stored(
        &mut self,
        from: &Contact<A>,
        mut pending: PendingStore,
        reply: &StoreReply,
    ) -> Response<A> {
        for ((index, slot), verdict) in pending.admitted.into_iter().zip(reply.verdicts()) {
            let is_unchecked =
                pending.is_unchecked && slot.kind == Kind::KeyValue && verdict.is_acknowledgement();
            pending.verdicts[index] = if is_unchecked {
                Verdict::Unchecked
            } else {
                verdict
            };

            if verdict == Verdict::Stored && self.limits_rate_of(slot) {
                self.write_limits
                    .record(slot, Source::of(from), self.now.monotonic);
            }
        }

        self.store_response(from, pending.verdicts, pending.target)
    }

    /// Starts the query that stores the offered values (`replication/offer.rs`).
    pub(super) fn on_offer(&mut self, from: Contact<A>, reply_to: ReplyId, entries: Vec<Offered>) {
        if !self.may_start_offer(&from) {
            return self.extend_offered(from, reply_to, &entries);
        }

        let size = self.density().lower_bound();
        let mut values = Vec::with_capacity(entries.len());
        for Offered {
            key,
            expiry,
            holders,
        } in entries
        {
            let refusal = self.admit_key(key, size).err();
            // Only fetch from holders that are live contacts in the routing table.
            let holders = holders.into_iter().take(MAX_OFFER_HOLDERS);
            let holders =
                holders.filter_map(|id| self.table.get(id).filter(|entry| entry.failures == 0));
            let holders = holders.map(|entry| entry.contact.clone()).collect();
            values.push(OfferedValue::new(key, expiry, holders, refusal));
        }

        let task = IncomingOffer {
            from,
            reply_to,
            values,
        };
        self.start(None, Task::IncomingOffer(task), None);
    }

    /// Answers an OFFER without fetching, because too many OFFERs are in progress. Values that this
    /// node holds get their TTL extended, and the rest get [`Verdict::Wanted`].
    ///
    /// Rejecting the OFFER would make the publisher pick a node that is not among the closest.
    /// Asking for every value would not work either, because a publisher that only extends a TTL
    /// has no bytes to send.
    fn extend_offered(&mut self, from: Contact<A>, reply_to: ReplyId, entries: &[Offered]) {
        let size = self.density().lower_bound();
        let mut pending = PendingStore {
            is_unchecked: false,
            verdicts: vec![Verdict::Failed; entries.len()],
            admitted: Vec::new(),
            target: entries.first().map(|offered| offered.key),
        };

        let mut values = Vec::new();
        for (index, &Offered { key, expiry, .. }) in entries.iter().enumerate() {
            match self.admit_key(key, size) {
                Ok(()) => {
                    let slot = Slot::new(key, Kind::Immutable);
                    pending.admitted.push((index, slot));
                    values.push((key, expiry));
                }
                Err(verdict) => pending.verdicts[index] = verdict,
            }
        }

        let source = Source::of(&from);
        let purpose = Purpose::Serve(from, reply_to, Deferred::Store(pending));
        self.ask_store(purpose, StoreOp::ExtendTtl { values, source });
    }

    fn may_start_offer(&self, from: &Contact<A>) -> bool {
        let senders = || {
            self.queries.values().filter_map(|query| match &query.task {
                Task::IncomingOffer(task) => Some(&task.from),
                _ => None,
            })
        };
        senders().filter(|sender| sender.id == from.id).count() < MAX_OFFERS_PER_PEER
            && is_within_quota(senders().map(Source::of), Source::of(from), MAX_OFFERS)
    }

    /// Answers an OFFER with the verdicts known by now.
    pub(super) fn answer_offer(&mut self, task: &IncomingOffer<A>) {
        let target = task.values.first().map(|value| value.key);
        let response = self.store_response(&task.from, task.verdicts(), target);
        self.respond(task.reply_to, response);
    }

    /// Counts the verdicts on a STORE or OFFER, and returns its response with the contacts closest
    /// to `target`.
    pub(super) fn store_response(
        &mut self,
        from: &Contact<A>,
        verdicts: Vec<Verdict>,
        target: Option<Key>,
    ) -> Response<A> {
        for &verdict in &verdicts {
            self.stats.records_stored += u64::from(verdict.is_acknowledgement());
            self.stats.refused.count(verdict);
        }

        let closer = target.map_or_else(Vec::new, |target| self.closer(target, from));
        Response::Stored {
            verdicts,
            closer,
            responder: self.responder(),
        }
    }
}

/// Whether the parts of a COMPARE are few enough, in ascending order, and disjoint.
fn is_valid_comparison(parts: &[(Segment, Fingerprint)]) -> bool {
    (1..=MAX_COMPARED).contains(&parts.len())
        && parts.is_sorted_by(|(a, _), (b, _)| {
            (a.replicas, a.positions().end()) < (b.replicas, b.positions().start())
        })
}
