//! Placement: which nodes of a region store which records, in as few STOREs as possible.
//!
//! Keys with a common prefix have the same holders, so one lookup serves many records. Each record is assigned to the k
//! closest of the nodes that the lookup found, and each node is sent its records, one STORE at a time. If a node fails
//! or refuses a record as not near, the next closest replaces it. `replicas.rs` decides what a node is sent.

use alloc::vec::Vec;

use super::replicas::{self, Next, Replicas};
use crate::density::SybilDefence;
use crate::lookup::{Lookup, MIN_LATE_PEERS};
use crate::message::{MAX_RECORD_BYTES, MAX_RECORDS};
use crate::task::NextRepublish;
use crate::{Address, Contact, Kind, NetworkSize, NodeId, Prefix, Record, RecordError, Request, Verdict};

/// Bytes of values that a node is offered at a time: two seconds over an uplink of 1 Mbit/s.
const MAX_OFFERED_BYTES: usize = 4 * MAX_RECORD_BYTES;

/// Limit on the failed nodes that are remembered from earlier regions; the oldest is dropped first. Failed nodes get no
/// further records, because a late response must not count for another STORE. The limit is twice the number of requests
/// that can be abandoned at a time.
const MAX_FAILED_NODES: usize = 256;

/// Parameters for the placement of records.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PlacementPolicy {
    pub(crate) k: usize,
    /// This node's id, if this node stores for others.
    pub(crate) holder_id: Option<NodeId>,
    /// The estimated size of the network, to detect Sybil clusters.
    pub(crate) network_size: Option<NetworkSize>,
    /// No further STORE is sent while this number of bytes is in flight to the nodes of a region, because they fill the
    /// queue of a slow uplink and delay everything else.
    pub(crate) bytes_in_flight: usize,
    /// Immutable records of at least this size are offered before they are sent.
    pub(crate) offer_threshold: usize,
    /// Replies from the k closest without which a record is soon published once more.
    pub(crate) quorum: usize,
}

/// Records, and the nodes of the current region to which they are assigned.
#[derive(Debug)]
pub(super) struct RegionPlacement<A> {
    pub(super) policy: PlacementPolicy,
    /// The prefix of the keys whose k closest nodes are known.
    pub(super) known: Prefix,
    nodes: Vec<Recipient<A>>,
    pub(super) records: Vec<PlacedRecord<A>>,
}

/// A node and its records.
#[derive(Debug)]
struct Recipient<A> {
    contact: Contact<A>,
    /// Records that were not sent yet.
    waiting: Vec<usize>,
    /// Records of the STORE or OFFER that it has not answered yet.
    sent: Option<Vec<usize>>,
    /// Whether it has answered a STORE of this page.
    has_answered: bool,
    has_failed: bool,
}

/// A record and its replicas.
#[derive(Debug)]
pub(super) struct PlacedRecord<A> {
    pub(super) record: Record,
    pub(super) progress: Progress,
    pub(super) replicas: Replicas<A>,
    /// The number of other nodes that should store it; 1 if no node is known, so that the record counts as not stored.
    wanted: usize,
}

/// What was done with a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Progress {
    /// Its region was not looked up yet.
    Unassigned,
    /// It is assigned to its nodes.
    Assigned,
    /// The local store has written it, with its next due time.
    Written,
    /// It needs a lookup of its own: its closest nodes look like a Sybil cluster, or were not found.
    NeedsLookup,
}

impl<A: Address> Recipient<A> {
    const fn new(contact: Contact<A>) -> Self {
        Self {
            contact,
            waiting: Vec::new(),
            sent: None,
            has_answered: false,
            has_failed: false,
        }
    }

    /// Drops its records.
    fn reset(&mut self) {
        self.waiting.clear();
        self.sent = None;
        self.has_answered = false;
    }

    fn next_offer(&mut self, records: &mut [PlacedRecord<A>]) -> Option<Request> {
        let entries = self.take_batch(records, MAX_OFFERED_BYTES, |record, next| match next {
            Next::Offer(holders) => Some(replicas::offer(record, holders.clone())),
            Next::Store | Next::Wait => None,
        })?;
        Some(Request::Offer { entries })
    }

    fn next_store(&mut self, records: &mut [PlacedRecord<A>]) -> Option<Request> {
        let entries = self.take_batch(records, MAX_RECORD_BYTES, |record, next| {
            (*next == Next::Store).then(|| record.clone().into())
        })?;
        Some(Request::Store { entries })
    }

    /// Marks the waiting records for which there is an `entry` as sent, and returns these entries; `None` if there are
    /// none. The node is to receive or fetch at most `max_bytes`, which fits a record of any size.
    fn take_batch<T>(
        &mut self,
        records: &mut [PlacedRecord<A>],
        max_bytes: usize,
        entry: impl Fn(&Record, &Next) -> Option<T>,
    ) -> Option<Vec<T>> {
        let (mut batch, mut entries, mut bytes) = (Vec::new(), Vec::new(), 0);
        for &index in &self.waiting {
            let PlacedRecord { record, replicas, .. } = &mut records[index];
            let next = replicas.next_for(self.contact.id);
            let Some(entry) = entry(record, &next) else {
                continue;
            };
            if next != Next::Offer(Vec::new()) {
                bytes += record.as_bytes().len();
            }
            if batch.len() == MAX_RECORDS || bytes > max_bytes && !batch.is_empty() {
                break;
            }
            batch.push(index);
            entries.push(entry);
            replicas.on_sent(self.contact.id, &next);
        }
        if batch.is_empty() {
            return None;
        }
        self.waiting.retain(|index| !batch.contains(index));
        self.sent = Some(batch);
        Some(entries)
    }
}

impl<A: Address> PlacedRecord<A> {
    /// Whether all of its nodes have replied or failed, and the local store has yet to write it.
    pub(super) fn is_settled(&self) -> bool {
        self.progress == Progress::Assigned && self.replicas.is_settled()
    }

    /// When to republish it, if it is pinned. `quorum` acknowledgements are needed for k replicas, and fewer in
    /// proportion for fewer replicas. A permanent refusal counts as well, because it would be the same in ten minutes.
    pub(super) fn next_republish(&self, quorum: usize) -> NextRepublish {
        let quorum = self.record.replicas().of(quorum);
        let lasting = |(_, verdict): &(&Contact<A>, Verdict)| {
            verdict.is_acknowledgement() || !verdict.declines_key() && !is_temporary(verdict)
        };
        if self.is_outdated() || self.replicas.verdicts().filter(lasting).count() < quorum.min(self.wanted) {
            return NextRepublish::Retry;
        }
        match self.replicas.holders().next().is_none() && self.replicas.len() > 0 {
            true => NextRepublish::Refused,
            false => NextRepublish::Normal,
        }
    }

    /// Whether most nodes that answered have a newer version. One alone may lie.
    pub(super) fn is_outdated(&self) -> bool {
        if self.record.kind() != Kind::Mutable {
            return false;
        }
        let is_newer = |(_, verdict): &(&Contact<A>, Verdict)| matches!(verdict, Verdict::Stale { .. });
        let newer = self.replicas.verdicts().filter(is_newer).count();
        newer > self.replicas.holders().count()
    }
}

impl<A: Address> RegionPlacement<A> {
    pub(super) const fn new(policy: PlacementPolicy) -> Self {
        Self {
            policy,
            known: Prefix::ALL,
            nodes: Vec::new(),
            records: Vec::new(),
        }
    }

    /// Starts with the nodes of a region: the 2 k closest to one of its points, which a lookup has found.
    ///
    /// If the network has grown, the region may have more nodes than expected. If even the farthest node found is in
    /// the region, only the holders of the part up to that node are known.
    pub(super) fn begin(&mut self, lookup: &Lookup<A>, region: Prefix) {
        let found: Vec<Contact<A>> = lookup.results().collect();
        let target = lookup.target();
        let in_common = found
            .last()
            .map_or(0, |farthest| farthest.id.distance(target).leading_zeros());
        let has_more = found.len() >= self.policy.k.saturating_mul(2) && in_common >= u32::from(region.len());
        let bits = u8::try_from(in_common + 1).unwrap_or(u8::MAX);
        self.known = match has_more {
            true => Prefix::new(target.to_limbs()[0], bits),
            false => region,
        };
        self.nodes.retain(|node| node.has_failed);
        self.nodes
            .drain(..self.nodes.len().saturating_sub(MAX_FAILED_NODES));
        self.nodes.iter_mut().for_each(Recipient::reset);
        for contact in found {
            if self.position(contact.id).is_none() {
                self.nodes.push(Recipient::new(contact));
            }
        }
    }

    /// Whether there is no node to store records at.
    pub(super) fn has_no_nodes(&self) -> bool {
        self.nodes.iter().all(|node| node.has_failed)
    }

    /// Removes the records and keeps the nodes.
    pub(super) fn clear(&mut self) {
        self.records.clear();
        self.nodes.iter_mut().for_each(Recipient::reset);
    }

    /// Adds a record, which is not assigned to nodes yet.
    pub(super) fn add(&mut self, record: Record) {
        self.records.push(PlacedRecord {
            replicas: Replicas::new(&record, self.policy.offer_threshold),
            record,
            progress: Progress::Unassigned,
            wanted: 0,
        });
    }

    /// Assigns the unassigned records whose holders are known to the nodes closest to them.
    pub(super) fn assign_all(&mut self) {
        let mut is_first = true;
        for index in 0..self.records.len() {
            if self.records[index].progress != Progress::Unassigned {
                continue;
            }
            if self.known.contains(self.records[index].record.key()) {
                self.assign(index);
            } else if is_first {
                // The lookup went to the first record. If its holders are not known now, they never will be.
                self.records[index].progress = Progress::NeedsLookup;
            }
            is_first = false;
        }
    }

    /// Assigns a record to the nodes closest to it, unless they are a Sybil cluster.
    fn assign(&mut self, index: usize) {
        let (record, policy) = (&self.records[index].record, &self.policy);
        let (key, replicas) = (record.key(), record.replicas().of(policy.k));
        let distance = |&node: &usize| self.nodes[node].contact.id.distance(key);
        let mut closest = self.candidates(&self.records[index]);
        let distances = closest.iter().take(policy.k).map(distance);
        if SybilDefence::new(key, policy.k, policy.network_size).is_clustered(distances) {
            self.records[index].progress = Progress::NeedsLookup;
            return;
        }
        // If this node is one of the closest, its replica counts.
        let last = closest.get(replicas - 1).map(distance);
        let is_holder = policy
            .holder_id
            .is_some_and(|holder_id| last.is_none_or(|last| holder_id.distance(key) < last));
        let at_least = usize::from(closest.is_empty());
        closest.truncate(replicas - usize::from(is_holder));
        let placed = &mut self.records[index];
        placed.progress = Progress::Assigned;
        placed.replicas.is_local_holder = is_holder;
        placed.wanted = closest.len().max(at_least);
        for node in closest {
            self.assign_to(index, node);
        }
    }

    /// The nodes that could get a record and do not have it yet, closest first.
    fn candidates(&self, placed: &PlacedRecord<A>) -> Vec<usize> {
        let is_free = |node: &Recipient<A>| !node.has_failed && !placed.replicas.contains(node.contact.id);
        let mut free: Vec<usize> = (0..self.nodes.len()).collect();
        free.retain(|&node| is_free(&self.nodes[node]));
        free.sort_unstable_by_key(|&node| self.nodes[node].contact.id.distance(placed.record.key()));
        free
    }

    fn assign_to(&mut self, index: usize, node: usize) {
        self.nodes[node].waiting.push(index);
        self.records[index].replicas.add(self.nodes[node].contact.clone());
    }

    /// The next OFFER or STORE, with as many records of one node as fit. No node gets two at a time, and all STOREs in
    /// flight have [`PlacementPolicy::bytes_in_flight`] together.
    pub(super) fn next(&mut self) -> Option<(Contact<A>, Request)> {
        let may_store = self.bytes_in_flight() < self.policy.bytes_in_flight;
        let is_ready = |node: &&mut Recipient<A>| !node.has_failed && node.sent.is_none();
        self.nodes.iter_mut().filter(is_ready).find_map(|node| {
            let request = match node.next_offer(&mut self.records) {
                None if may_store => node.next_store(&mut self.records),
                offer => offer,
            }?;
            Some((node.contact.clone(), request))
        })
    }

    /// Bytes of the records in STOREs in flight.
    fn bytes_in_flight(&self) -> usize {
        let bytes =
            |placed: &PlacedRecord<A>| placed.replicas.stores_in_flight() * placed.record.as_bytes().len();
        self.records.iter().map(bytes).sum()
    }

    /// Whether at least half of the nodes that were sent records have answered. Fewer than four do not count.
    pub(super) fn is_mostly_answered(&self) -> bool {
        let count = |wanted: fn(&&Recipient<A>) -> bool| self.nodes.iter().filter(wanted).count();
        let answered = count(|node| node.has_answered);
        let pending = count(|node| node.sent.is_some() && !node.has_answered);
        answered + pending < MIN_LATE_PEERS || pending <= answered
    }

    /// A node has answered a STORE or OFFER, maybe after it was abandoned.
    pub(super) fn on_verdicts(&mut self, id: NodeId, verdicts: &[Verdict]) {
        let Some(node) = self.position(id) else { return };
        let sent = self.nodes[node].sent.take();
        self.nodes[node].has_answered = true;
        for (index, verdict) in sent.into_iter().flatten().zip(verdicts) {
            let placed = self.records.get_mut(index);
            if placed.is_some_and(|placed| !placed.replicas.on_verdict(id, *verdict)) {
                self.nodes[node].waiting.push(index);
                continue;
            }
            // Another node has replaced it already if it was abandoned.
            if verdict.declines_key()
                && !self.nodes[node].has_failed
                && !self.assign_to_next(index)
                && let Some(placed) = self.records.get_mut(index)
            {
                // There are no further nodes.
                placed.wanted = placed.wanted.saturating_sub(1);
            }
        }
    }

    /// A node has failed: the next closest nodes get the records that it did not store.
    pub(super) fn on_failure(&mut self, id: NodeId) {
        let Some(node) = self.position(id).filter(|&node| !self.nodes[node].has_failed) else {
            return;
        };
        self.nodes[node].has_failed = true;
        for placed in &mut self.records {
            placed.replicas.on_failure(id);
        }
        let mut indexes = core::mem::take(&mut self.nodes[node].waiting);
        indexes.extend(self.nodes[node].sent.iter().flatten());
        for index in indexes {
            self.assign_to_next(index);
        }
    }

    /// Assigns a record to the next closest node. False if there is none.
    fn assign_to_next(&mut self, index: usize) -> bool {
        let placed = self.records.get(index);
        let next = placed.and_then(|placed| self.candidates(placed).first().copied());
        if let Some(node) = next {
            self.assign_to(index, node);
        }
        next.is_some()
    }

    fn position(&self, id: NodeId) -> Option<usize> {
        self.nodes.iter().position(|node| node.contact.id == id)
    }
}

/// Whether a node that refuses a record for this reason may accept it in ten minutes.
const fn is_temporary(verdict: &Verdict) -> bool {
    matches!(
        verdict,
        Verdict::Failed | Verdict::RateLimited | Verdict::Refused(RecordError::FromTheFuture)
    )
}

#[cfg(test)]
mod tests;
