//! Placement: which nodes of a region store which records, in as few STOREs as possible.
//!
//! Keys with a common prefix have mostly the same holders, so one lookup serves many records. Each
//! record is assigned to the first nodes in its holder order (`routing/holders.rs`). Each node has a queue
//! of assigned records, which it is sent in batches, one request at a time. If a node fails or
//! refuses a record, the record is assigned to the next node in the order.
//!
//! `replicas.rs` decides whether a node is sent the record itself or an offer.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use super::replicas::{Next, Payload, Replicas, WriteOptions};
use crate::id::prefix::Prefix;
use crate::interface::input::UnreadValue;
use crate::lookup::{Lookup, MIN_LATE_PEERS, SybilDefence};
use crate::network::NetworkPolicy;
use crate::protocol::message::{MAX_RECORD_BYTES, MAX_RECORDS, Request};
use crate::quorum::Electorate;
use crate::record::ReplicaClass;
use crate::routing::density::NetworkSize;
use crate::routing::holders;
use crate::{Address, Contact, Kind, NodeId, Verdict};

/// Limit on the bytes that one OFFER asks a node to fetch. They take two seconds at 1 Mbit/s.
const MAX_OFFERED_BYTES: usize = MAX_RECORD_BYTES;

/// Limit on the failed nodes remembered from earlier regions; the oldest is dropped first.
///
/// A failed node is sent no more records, because its late response could be mistaken for the
/// response to a newer STORE. The limit is twice the number of requests that can be abandoned at a
/// time.
const MAX_FAILED_NODES: usize = 256;

/// Parameters for the placement of records.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PlacementPolicy {
    pub(crate) k: usize,
    pub(crate) chunk_replicas: usize,
    pub(crate) network: NetworkPolicy,
    /// This node's id, if this node stores for others.
    pub(crate) holder_id: Option<NodeId>,
    /// The estimated size of the network, to detect Sybil clusters.
    pub(crate) network_size: Option<NetworkSize>,
    /// Limit on the bytes in flight to the nodes of a region. No new STORE is sent at the limit,
    /// because it would queue up on a slow uplink and delay all other traffic.
    pub(crate) bytes_in_flight: usize,
    /// Immutable records of at least this size are offered before they are sent.
    pub(crate) offer_threshold: usize,
}

impl PlacementPolicy {
    pub(crate) fn replicas(&self, class: ReplicaClass) -> usize {
        class.count(self.k, self.chunk_replicas)
    }
}

/// Records, and the nodes of the current region to which they are assigned.
#[derive(Debug)]
pub(super) struct RegionPlacement<A> {
    pub(super) policy: PlacementPolicy,
    /// The prefix of the keys whose k closest nodes are known.
    pub(super) known: Prefix,
    /// The options that all records share.
    pub(super) options: WriteOptions,
    /// The voters of a cluster. The lookup then finds the holders of all records.
    pub(super) electorate: Option<Electorate>,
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
    /// Whether it has answered the lookup. Until then it is sent no records.
    is_found: bool,
    /// Whether its current response is late.
    is_late: bool,
    has_failed: bool,
}

/// A record and its replicas.
#[derive(Debug)]
pub(super) struct PlacedRecord<A> {
    pub(super) payload: Payload,
    pub(super) progress: Progress,
    pub(super) replicas: Replicas<A>,
}

/// What was done with a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Progress {
    /// Its region was not looked up yet.
    Unassigned,
    /// It is assigned to its nodes.
    Assigned,
    /// The local store has written it, with its next due time, or has refused it.
    Written,
    /// It needs a lookup of its own: its closest nodes look like a Sybil cluster, or were not
    /// found.
    NeedsLookup,
}

impl<A: Address> Recipient<A> {
    const fn new(contact: Contact<A>) -> Self {
        Self {
            contact,
            waiting: Vec::new(),
            sent: None,
            has_answered: false,
            is_found: true,
            is_late: false,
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
        let entries = self.take_batch(records, MAX_OFFERED_BYTES, |payload, next| match next {
            Next::Offer(holders) => Some(payload.offer(holders.clone())),
            Next::Store | Next::Wait => None,
        })?;
        Some(Request::Offer { entries })
    }

    fn next_store(&mut self, records: &mut [PlacedRecord<A>], is_blind: bool) -> Option<Request> {
        let entries = self.take_batch(records, MAX_RECORD_BYTES, |payload, next| {
            payload.entry(is_blind).filter(|_| *next == Next::Store)
        })?;
        Some(Request::Store {
            entries,
            is_passed_on: false,
            deployment: None,
        })
    }

    /// Takes the next batch from this node's queue and marks it as sent. Records for which `entry`
    /// returns `None` stay queued. Returns the entries, or `None` if the batch is empty.
    ///
    /// `max_bytes` limits how much the node has to receive or fetch, but the first record always
    /// fits.
    fn take_batch<T>(
        &mut self,
        records: &mut [PlacedRecord<A>],
        max_bytes: usize,
        entry: impl Fn(&Payload, &Next) -> Option<T>,
    ) -> Option<Vec<T>> {
        let mut batch = Vec::new();
        let mut entries = Vec::new();
        let mut bytes = 0;
        for &index in &self.waiting {
            let PlacedRecord {
                payload, replicas, ..
            } = &mut records[index];
            let next = replicas.next_for(self.contact.id);
            let Some(entry) = entry(payload, &next) else {
                continue;
            };

            // An offer that names no holders causes no transfer, so its bytes do not count.
            if next != Next::Offer(Vec::new()) {
                bytes += payload.bytes();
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
}

impl<A: Address> RegionPlacement<A> {
    pub(super) const fn new(policy: PlacementPolicy) -> Self {
        Self {
            policy,
            known: Prefix::ALL,
            options: WriteOptions::to_all(false),
            electorate: None,
            nodes: Vec::new(),
            records: Vec::new(),
        }
    }

    /// Starts a new region. The recipients are the nodes that `lookup` found: the 2k closest to one
    /// key in the region.
    pub(super) fn begin(&mut self, lookup: &Lookup<A>, region: Prefix) {
        if self.electorate.is_none() {
            self.known = lookup.known_part(region, holders::reach(self.policy.k));
        }

        self.nodes.retain(|node| node.has_failed);
        self.nodes
            .drain(..self.nodes.len().saturating_sub(MAX_FAILED_NODES));
        self.nodes.iter_mut().for_each(Recipient::reset);

        for contact in lookup.results() {
            if self.position(contact.id).is_none() {
                self.nodes.push(Recipient::new(contact));
            }
        }
        for contact in lookup.late_peers() {
            if self.position(contact.id).is_none() {
                self.nodes.push(Recipient {
                    is_found: false,
                    is_late: true,
                    ..Recipient::new(contact)
                });
            }
        }
    }

    /// Handles a late response to the lookup. The node's address is now verified, so the node can
    /// be sent its records.
    pub(super) fn on_found(&mut self, contact: &Contact<A>) {
        let mut nodes = self.nodes.iter_mut();
        let Some(node) = nodes.find(|node| node.contact.id == contact.id && !node.is_found) else {
            return;
        };

        node.contact = contact.clone();
        node.is_found = true;
        node.is_late = false;
        for placed in &mut self.records {
            placed.replicas.set_verified(contact);
        }
    }

    pub(super) fn on_late(&mut self, id: NodeId) {
        if let Some(node) = self.position(id) {
            self.nodes[node].is_late = true;
        }
    }

    /// Whether some nodes still lack their records, and all these nodes are late.
    pub(super) fn waits_only_for_late_nodes(&self) -> bool {
        let is_busy = |node: &&Recipient<A>| {
            !node.has_failed && (node.sent.is_some() || !node.waiting.is_empty())
        };
        let mut busy = self.nodes.iter().filter(is_busy).peekable();
        busy.peek().is_some() && busy.all(|node| node.is_late)
    }

    /// Whether there is no node to store records at.
    pub(super) fn has_no_nodes(&self) -> bool {
        self.nodes.iter().all(|node| node.has_failed)
    }

    /// Whether the records can get all replicas without this node.
    pub(super) fn can_replace(&self, id: NodeId) -> bool {
        if self
            .records
            .iter()
            .any(|placed| self.has_named_holders(&placed.payload))
        {
            return false;
        }

        let others = self.live_nodes().filter(|node| node.id != id);
        match self.position(id) {
            Some(node) => holders::can_replace(
                &self.nodes[node].contact,
                others,
                self.replicas(),
                self.policy.network.fault_domain,
            ),
            None => others.count() > self.replicas(),
        }
    }

    /// Whether the records could still get all their replicas if one subnet dropped out.
    pub(super) fn has_spare_subnet(&self) -> bool {
        holders::count(self.live_nodes(), self.policy.network.fault_domain) > self.replicas()
    }

    fn live_nodes(&self) -> impl Iterator<Item = &Contact<A>> + Clone {
        self.nodes
            .iter()
            .filter(|node| !node.has_failed)
            .map(|node| &node.contact)
    }

    /// The most replicas that any of the records should have; k without records.
    pub(super) fn replicas(&self) -> usize {
        let replicas = self
            .records
            .iter()
            .map(|placed| self.policy.replicas(placed.payload.replicas()));
        replicas.max().unwrap_or(self.policy.k)
    }

    /// Removes the records and keeps the nodes.
    pub(super) fn clear(&mut self) {
        self.records.clear();
        self.nodes.iter_mut().for_each(Recipient::reset);
    }

    /// Adds a record, which is not assigned to nodes yet.
    pub(super) fn add(&mut self, payload: Payload) {
        self.records.push(PlacedRecord {
            replicas: Replicas::new(
                &payload,
                self.options,
                &self.policy,
                self.policy.offer_threshold,
            ),
            payload,
            progress: Progress::Unassigned,
        });
    }

    /// Assigns the unassigned records whose holders are known to the nodes closest to them.
    pub(super) fn assign_all(&mut self) {
        let mut is_first = true;
        for index in 0..self.records.len() {
            if self.records[index].progress != Progress::Unassigned {
                continue;
            }
            if self.known.contains(self.records[index].payload.key()) {
                self.assign(index);
            } else if is_first {
                // The lookup was aimed at the first unassigned record. If it did not find that
                // record's holders, repeating it will not help, so the record needs its own lookup.
                self.records[index].progress = Progress::NeedsLookup;
            }
            is_first = false;
        }
    }

    /// Assigns a record to the first nodes in its holder order. If those nodes look like a Sybil
    /// cluster, marks the record as needing its own lookup instead.
    fn assign(&mut self, index: usize) {
        let payload = &self.records[index].payload;
        let policy = self.policy;
        let key = payload.key();
        let order = self.order(payload);
        let replicas = if self.has_named_holders(payload) {
            order.len()
        } else {
            policy.replicas(payload.replicas())
        };

        let peers = order.iter().flatten().take(policy.k);
        let distances = peers.map(|&node| self.nodes[node].contact.id.distance(key));
        // A TTL extension skips the Sybil check. It has to go to the nodes that hold the value, and
        // they were checked when the value was stored.
        if payload.has_bytes()
            && SybilDefence::new(key, policy.k, policy.network_size).is_clustered(distances)
        {
            self.records[index].progress = Progress::NeedsLookup;
            return;
        }

        self.records[index].progress = Progress::Assigned;
        for node in order.into_iter().take(replicas) {
            self.assign_to(index, node);
        }
    }

    /// Whether a roster names the holders of a record, so that no other node can replace them.
    fn has_named_holders(&self, payload: &Payload) -> bool {
        self.electorate.is_some() && payload.slot().kind != Kind::Immutable
    }

    /// The order of holders for a record: indexes of the nodes that have not failed, and `None` for
    /// this node.
    fn order(&self, payload: &Payload) -> Vec<Option<usize>> {
        let key = payload.key();
        let peers = self
            .nodes
            .iter()
            .enumerate()
            .filter(|(_, node)| !node.has_failed);
        let peers =
            peers.map(|(index, node)| (Some(index), node.contact.id, Some(&node.contact.address)));
        let mut nodes: Vec<_> = peers
            .chain(self.policy.holder_id.map(|id| (None, id, None)))
            .collect();

        let electorate = self.electorate.as_ref();
        let named = electorate.map_or_else(BTreeSet::new, |voters| {
            voters.holders(key, payload.slot().kind)
        });
        if !named.is_empty() {
            nodes.retain(|(_, id, _)| named.contains(id));
        }

        holders::sort(
            &mut nodes,
            self.policy.network.fault_domain,
            |&(_, id, address)| (id.distance(key), address),
        );
        nodes.into_iter().map(|(index, ..)| index).collect()
    }

    fn assign_to(&mut self, index: usize, node: Option<usize>) {
        let Some(node) = node else {
            self.records[index].replicas.is_local_holder = true;
            return;
        };
        self.nodes[node].waiting.push(index);
        self.records[index]
            .replicas
            .add(self.nodes[node].contact.clone());
    }

    /// Returns the next OFFER or STORE, with as many of one node's records as fit. Each node has at
    /// most one request in flight, and STOREs pause at [`PlacementPolicy::bytes_in_flight`].
    pub(super) fn next(&mut self) -> Option<(Contact<A>, Request)> {
        while let Some((node, position)) = self.impossible_extension() {
            self.give_up_extension(node, position);
        }

        let may_store = self.bytes_in_flight() < self.policy.bytes_in_flight;
        let is_ready =
            |node: &&mut Recipient<A>| node.is_found && !node.has_failed && node.sent.is_none();
        self.nodes.iter_mut().filter(is_ready).find_map(|node| {
            let request = match node.next_offer(&mut self.records) {
                None if may_store => node.next_store(&mut self.records, self.options.goal.is_blind),
                offer => offer,
            }?;
            Some((node.contact.clone(), request))
        })
    }

    /// Returns a value that has to be read from the local store, either because a node needs its
    /// bytes or because it will be republished with its own lookup.
    pub(super) fn next_to_read(&self) -> Option<UnreadValue> {
        self.records.iter().find_map(|placed| {
            let Payload::Unread(value) = placed.payload else {
                return None;
            };
            let needs_bytes = |node: &Recipient<A>| {
                let id = node.contact.id;
                placed.replicas.is_waiting(id) && placed.replicas.next_for(id) == Next::Store
            };
            (placed.progress == Progress::NeedsLookup || self.nodes.iter().any(needs_bytes))
                .then_some(value)
        })
    }

    /// Finds a TTL extension that cannot succeed: the recipient lacks the value, no holder could
    /// supply it, and this node does not have the bytes. Returns the recipient's index and the
    /// position of the value in its queue.
    fn impossible_extension(&self) -> Option<(usize, usize)> {
        self.nodes.iter().enumerate().find_map(|(node, recipient)| {
            let needs_bytes = |&index: &usize| {
                let PlacedRecord {
                    payload, replicas, ..
                } = &self.records[index];
                !payload.has_bytes() && replicas.next_for(recipient.contact.id) == Next::Store
            };
            let position = recipient.waiting.iter().position(needs_bytes)?;
            (!recipient.has_failed).then_some((node, position))
        })
    }

    /// Gives up a TTL extension at one node, and assigns it to the next node in holder order.
    fn give_up_extension(&mut self, node: usize, position: usize) {
        let id = self.nodes[node].contact.id;
        let index = self.nodes[node].waiting.remove(position);
        let replicas = &mut self.records[index].replicas;
        replicas.on_sent(id, &Next::Store);
        replicas.on_verdict(id, Verdict::Wanted);
        self.assign_to_next(index);
    }

    /// The total size of the records in unanswered STOREs.
    ///
    /// In an open network, late STOREs are not counted. Their bytes have already left the uplink,
    /// and counting them would let one slow subnet stall the writes to all other subnets.
    fn bytes_in_flight(&self) -> usize {
        let is_open = !self.policy.network.trusts_peers;
        let mut bytes = 0;
        for node in &self.nodes {
            if is_open && node.is_late && node.contact.subnet().is_some() {
                continue;
            }

            let sent = node
                .sent
                .iter()
                .flatten()
                .filter_map(|&index| self.records.get(index));
            let stores = sent.filter(|placed| placed.replicas.is_sending_to(node.contact.id));
            bytes += stores.map(|placed| placed.payload.bytes()).sum::<usize>();
        }
        bytes
    }

    /// Whether at least half of the nodes that were sent records have answered. Always true for
    /// fewer than four nodes, which is too small a sample.
    pub(super) fn is_mostly_answered(&self) -> bool {
        let count = |wanted: fn(&&Recipient<A>) -> bool| self.nodes.iter().filter(wanted).count();
        let answered = count(|node| node.has_answered);
        let pending = count(|node| node.sent.is_some() && !node.has_answered);
        answered + pending < MIN_LATE_PEERS || pending <= answered
    }

    /// Handles a node's response to a STORE or OFFER, which may arrive after the request was
    /// abandoned.
    pub(super) fn on_verdicts(&mut self, id: NodeId, verdicts: &[Verdict]) {
        let Some(node) = self.position(id) else {
            return;
        };

        let sent = self.nodes[node].sent.take();
        self.nodes[node].has_answered = true;
        self.nodes[node].is_late = false;

        for (index, verdict) in sent.into_iter().flatten().zip(verdicts) {
            let is_final = self.records.get_mut(index).is_none_or(|placed| {
                placed.replicas.on_verdict(id, *verdict)
                    || placed.replicas.decline_resend(&self.nodes[node].contact)
            });
            if !is_final {
                self.nodes[node].waiting.push(index);
                continue;
            }

            // If the node is marked as failed, `on_failure` has already reassigned its records.
            if verdict.needs_other_holder() && !self.nodes[node].has_failed {
                self.assign_to_next(index);
            }
        }
    }

    /// Marks a node as failed, and reassigns its queued and unanswered records.
    pub(super) fn on_failure(&mut self, id: NodeId) {
        let Some(node) = self
            .position(id)
            .filter(|&node| !self.nodes[node].has_failed)
        else {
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

    /// Assigns a record to the next node in its order, if there is one.
    pub(super) fn assign_to_next(&mut self, index: usize) {
        let Some(PlacedRecord {
            payload, replicas, ..
        }) = self.records.get(index)
        else {
            return;
        };

        let is_free = |node: &Option<usize>| match *node {
            Some(node) => !replicas.contains(self.nodes[node].contact.id),
            None => !replicas.is_local_holder,
        };
        if let Some(node) = self.order(payload).into_iter().find(is_free) {
            self.assign_to(index, node);
        }
    }

    fn position(&self, id: NodeId) -> Option<usize> {
        self.nodes.iter().position(|node| node.contact.id == id)
    }
}

#[cfg(test)]
mod tests;
