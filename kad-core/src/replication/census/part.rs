//! The record-by-record stage of a census.
//!
//! A `Listing` matches the local records of a small segment against the marks that the peers
//! listed. For each record, a `Tally` says which peers should hold it and which of them do not. The
//! listing reads the missing records from the local store and sends them to those peers. Tallies
//! are recomputed after each response, so a refused record moves on to the next node in holder
//! order.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use super::{CensusGoal, CensusPolicy};
use crate::interface::outcome::ReplicaCensus;
use crate::protocol::message::{Request, StoreEntry};
use crate::protocol::summary::{Difference, Position, Segment, covers, is_same_record};
use crate::quorum::majority;
use crate::record::{ReplicaClass, Slot};
use crate::routing::holders;
use crate::task::QueryAction;
use crate::{Address, Contact, Key, Kind, NodeId, Record, RecordError, StoreOp, Verdict};

/// A storing node of a region.
#[derive(Debug)]
pub(super) struct Peer<A> {
    pub(super) contact: Contact<A>,
    /// Whether it accepts a record of the largest size.
    pub(super) has_space: bool,
    /// Its answer to the latest COMPARE.
    pub(super) differences: Vec<Difference>,
    /// Whether the peer has been sent the current SPACE or COMPARE request.
    pub(super) was_asked: bool,
    pub(super) is_awaited: bool,
    pub(super) has_failed: bool,
}

impl<A> Peer<A> {
    pub(super) const fn new(contact: Contact<A>) -> Self {
        Self {
            contact,
            has_space: false,
            differences: Vec::new(),
            was_asked: false,
            is_awaited: false,
            has_failed: false,
        }
    }
}

/// A set of peers, by their indexes. A region has at most 64.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct PeerSet(u64);

const _: () = assert!(holders::reach(crate::protocol::message::MAX_CLOSER) <= u64::BITS as usize);

impl PeerSet {
    const fn insert(&mut self, peer: usize) {
        self.0 |= 1 << peer;
    }

    const fn contains(self, peer: usize) -> bool {
        self.0 >> peer & 1 == 1
    }

    pub(super) const fn is_empty(self) -> bool {
        self.0 == 0
    }
}

/// Returns the holder order for `key` as indexes into `peers`, with `None` for this node. Peers
/// that do not support the kind of record, according to `differences`, are left out.
pub(super) fn order<A: Address>(
    peers: &[Peer<A>],
    differences: &[Difference],
    key: Key,
    policy: &CensusPolicy,
) -> Vec<Option<usize>> {
    let own = policy.holder_id.map(|id| (None, id, None));
    let knows_kind = |index: usize| differences.get(index) != Some(&Difference::UnknownKind);
    let others = peers
        .iter()
        .enumerate()
        .filter(|(index, _)| knows_kind(*index));
    let others =
        others.map(|(index, peer)| (Some(index), peer.contact.id, Some(&peer.contact.address)));

    let mut nodes: Vec<_> = others.chain(own).collect();
    holders::sort(
        &mut nodes,
        policy.network.fault_domain,
        |&(_, id, address)| (id.distance(key), address),
    );
    nodes.into_iter().map(|(index, ..)| index).collect()
}

/// Where the replicas of a record should be, and which are missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Tally {
    /// The peers that should hold it.
    wanted: PeerSet,
    /// The wanted peers that lack it.
    pub(super) lacking: PeerSet,
    /// Whether no peer holds it.
    is_only_here: bool,
    is_under_replicated: bool,
    is_short_of_space: bool,
}

impl Tally {
    /// Tallies a record, whose replica set is the first nodes in `order` that hold it or would
    /// accept it.
    pub(super) fn new<A: Address>(
        peers: &[Peer<A>],
        order: &[Option<usize>],
        replicas: ReplicaClass,
        policy: &CensusPolicy,
        holds: impl Fn(usize) -> bool,
        accepts: impl Fn(usize) -> bool,
    ) -> Self {
        let replicas = replicas.count(policy.k, policy.chunk_replicas);
        let holds = |peer: usize| !peers[peer].has_failed && holds(peer);
        let accepts = |peer: usize| !peers[peer].has_failed && accepts(peer);

        let willing = order
            .iter()
            .filter(|node| node.is_none_or(|peer| holds(peer) || accepts(peer)));
        let mut wanted = PeerSet::default();
        let mut lacking = PeerSet::default();
        let mut nodes = 0;
        let mut missing = 0;
        for node in willing.take(replicas) {
            nodes += 1;
            let Some(peer) = *node else { continue };
            wanted.insert(peer);
            if !holds(peer) {
                lacking.insert(peer);
                missing += 1;
            }
        }

        let others = (0..peers.len()).filter(|&peer| holds(peer)).count();
        let is_answering = |id| {
            peers
                .iter()
                .any(|peer| peer.contact.id == id && !peer.has_failed)
        };
        let answering = order
            .iter()
            .filter(|node| node.is_none_or(|peer| !peers[peer].has_failed))
            .count();
        let is_short = if !policy.network.lists_storing_nodes {
            // With constant churn a few replicas are always missing, so a majority is enough.
            nodes - missing < majority(nodes)
        } else if policy.network.has_roster && !policy.is_leaving {
            // An unreachable node counts as a missing replica, unless there are enough other nodes
            // to fill the replica set.
            missing > 0
                || nodes < replicas && !policy.storing_nodes.iter().copied().all(is_answering)
        } else {
            missing > 0
        };

        Self {
            wanted,
            lacking,
            is_only_here: others == 0,
            is_under_replicated: is_short || others == 0,
            is_short_of_space: nodes < replicas.min(answering),
        }
    }

    /// Whether all wanted nodes hold the record, and one of them is another node.
    pub(super) const fn is_safe(self) -> bool {
        self.lacking.is_empty() && !self.is_only_here
    }

    /// Adds `records` records that share this tally to the totals of a census.
    pub(super) fn add_to(self, census: &mut ReplicaCensus, records: u64) {
        census.under_replicated += records * u64::from(self.is_under_replicated);
        census.only_here += records * u64::from(self.is_only_here);
        census.short_of_space += records * u64::from(self.is_short_of_space);
    }
}

/// A segment with few records, at most [`MAX_LISTED`](crate::replication::summary::MAX_LISTED).
#[derive(Debug)]
pub(super) struct Listing {
    pub(super) segment: Segment,
    /// What each peer holds.
    differences: Vec<Difference>,
    records: Vec<ListedRecord>,
    /// The peers that list records unknown to this node. Those records may be older versions of
    /// local records, and even a full peer accepts an update.
    maybe_outdated: PeerSet,
    /// The peer for which the local store is reading, and the marks that it lacks.
    reading: Option<(usize, Vec<u128>)>,
    /// The records that were read, and their peer.
    ready: Option<(usize, Vec<Record>)>,
    /// The STOREs in flight, one for each peer at most, with their records.
    sending: Vec<(usize, Vec<Record>)>,
    /// The key-value pairs of which a peer has a newer version.
    pub(super) outdated: BTreeSet<Slot>,
    has_sent: bool,
}

#[derive(Debug)]
struct ListedRecord {
    mark: u128,
    order: Vec<Option<usize>>,
    holders: PeerSet,
    /// The peers whose replica has missed a TTL extension. A TTL extension needs no space.
    expiring_at: PeerSet,
    refused_by: PeerSet,
    /// The record's slot and author, if a peer refused it because it is dated in the future.
    postdated: Option<(Slot, NodeId)>,
}

impl Listing {
    pub(super) const fn new(segment: Segment, differences: Vec<Difference>) -> Self {
        Self {
            segment,
            differences,
            records: Vec::new(),
            maybe_outdated: PeerSet(0),
            reading: None,
            ready: None,
            sending: Vec::new(),
            outdated: BTreeSet::new(),
            has_sent: false,
        }
    }

    /// Takes the local records of the segment, and works out which peers hold each of them.
    pub(super) fn set_records<A: Address>(
        &mut self,
        positions: &[Position],
        peers: &[Peer<A>],
        policy: &CensusPolicy,
    ) {
        let record = |position: &Position| {
            let mark = position.mark();
            let mut holders = PeerSet::default();
            let mut expiring_at = PeerSet::default();
            for (peer, difference) in self.differences.iter().enumerate() {
                let held = match difference {
                    Difference::Same => Some(&mark),
                    Difference::Listed(held) => {
                        held.iter().find(|&&held| is_same_record(held, mark))
                    }
                    Difference::Parts(_) | Difference::UnknownKind => None,
                };
                match held {
                    Some(&held) if covers(held, mark) => holders.insert(peer),
                    Some(_) => expiring_at.insert(peer),
                    None => {}
                }
            }

            ListedRecord {
                mark,
                order: order(
                    peers,
                    &self.differences,
                    Key::from_limbs([position.key(), 0, 0, 0]),
                    policy,
                ),
                holders,
                expiring_at,
                refused_by: PeerSet::default(),
                postdated: None,
            }
        };
        self.records = positions.iter().map(record).collect();

        // A mark that this node does not know may belong to another version of a local record.
        // Marks do not show which version is newer, so the only way to find out is to send a STORE.
        if policy.goal == CensusGoal::Restore && self.segment.replicas != ReplicaClass::Chunk {
            let is_unknown =
                |&mark: &u128| !positions.iter().any(|own| is_same_record(own.mark(), mark));
            for (peer, difference) in self.differences.iter().enumerate() {
                if matches!(difference, Difference::Listed(held) if held.iter().any(is_unknown)) {
                    self.maybe_outdated.insert(peer);
                }
            }
        }
    }

    /// The slots that this listing adds to [`Census::postdated`](super::Census::postdated).
    pub(super) fn postdated(&self, policy: &CensusPolicy) -> impl Iterator<Item = Slot> {
        self.records
            .iter()
            .filter(|record| record.holders.is_empty())
            .filter_map(|record| record.postdated)
            .filter(|&(_, author)| Some(author) == policy.holder_id)
            .map(|(slot, _)| slot)
    }

    /// One tally for each record.
    pub(super) fn tallies<A: Address>(
        &self,
        peers: &[Peer<A>],
        policy: &CensusPolicy,
    ) -> impl Iterator<Item = Tally> {
        self.records.iter().map(|record| {
            let holds = |peer| record.holders.contains(peer);
            let accepts = |peer: usize| {
                let needs_no_space =
                    record.expiring_at.contains(peer) || self.maybe_outdated.contains(peer);
                (peers[peer].has_space || needs_no_space) && !record.refused_by.contains(peer)
            };
            Tally::new(
                peers,
                &record.order,
                self.segment.replicas,
                policy,
                holds,
                accepts,
            )
        })
    }

    pub(super) const fn has_sent(&self) -> bool {
        self.has_sent
    }

    /// Returns the next action needed to send the missing replicas, or `None` when nothing more can
    /// be sent.
    pub(super) fn next<A: Address>(
        &mut self,
        peers: &mut [Peer<A>],
        policy: &CensusPolicy,
    ) -> Option<QueryAction<A>> {
        if policy.goal != CensusGoal::Restore {
            return None;
        }
        if self.reading.is_some() {
            return Some(QueryAction::Wait);
        }

        if let Some((peer, records)) = self.ready.take() {
            self.sending.push((peer, records.clone()));
            peers[peer].is_awaited = true;
            self.has_sent = true;
            let entries = records.into_iter().map(StoreEntry::from).collect();
            return Some(QueryAction::Ask(
                peers[peer].contact.clone(),
                Request::Store {
                    entries,
                    is_passed_on: true,
                    deployment: None,
                },
            ));
        }

        // Find an idle peer that lacks records, and read those records from the local store.
        let tallies: Vec<Tally> = self.tallies(peers, policy).collect();
        for peer in (0..peers.len()).filter(|&peer| !peers[peer].is_awaited) {
            let lacking = self.records.iter().zip(&tallies);
            let lacking = lacking.filter(|(_, tally)| tally.lacking.contains(peer));
            let mut marks: Vec<u128> = lacking.map(|(record, _)| record.mark).collect();
            if !marks.is_empty() {
                marks.sort_unstable();
                self.reading = Some((peer, marks.clone()));
                let segment = self.segment;
                return Some(QueryAction::Store(StoreOp::Fetch { segment, marks }));
            }
        }

        peers
            .iter()
            .any(|peer| peer.is_awaited)
            .then_some(QueryAction::Wait)
    }

    /// Prepares a STORE from the records that the local store has read for a peer. `more` says that
    /// the store returned only some of the requested records.
    pub(super) fn on_read<A>(&mut self, mut records: Vec<Record>, more: bool, peers: &[Peer<A>]) {
        let Some((peer, marks)) = self.reading.take() else {
            return;
        };

        records.retain(|record| {
            marks
                .iter()
                .any(|&mark| is_same_record(mark, record.mark()))
        });

        // If the reply is complete, the records that it lacks have expired or are damaged. Drop
        // them from the census, or they would be requested forever.
        if !more || records.is_empty() {
            let read: Vec<u128> = records.iter().map(|record| record.mark()).collect();
            let was_read = |mark: u128| read.iter().any(|&read| is_same_record(read, mark));
            self.records
                .retain(|record| !marks.contains(&record.mark) || was_read(record.mark));
        }

        // An immutable value never replaces an older version, so a full peer is sent the value only
        // to extend the TTL of a replica that it already has.
        records.retain(|record| {
            let mut listed = self.records.iter_mut();
            let Some(listed) = listed.find(|listed| is_same_record(listed.mark, record.mark()))
            else {
                return false;
            };
            let fits = peers[peer].has_space
                || record.kind() != Kind::Immutable
                || listed.expiring_at.contains(peer);
            if !fits {
                listed.refused_by.insert(peer);
            }
            fits
        });

        self.ready = (!records.is_empty()).then_some((peer, records));
    }

    /// Handles a peer's response to a STORE. Returns the number of records that were new to the
    /// peer.
    pub(super) fn on_verdicts<A>(
        &mut self,
        index: usize,
        peer: &mut Peer<A>,
        verdicts: &[Verdict],
    ) -> u64 {
        let sent = self.sending.extract_if(.., |(to, _)| *to == index);
        let sent = Vec::from_iter(sent.flat_map(|(_, records)| records));
        for (sent, verdict) in sent.iter().zip(verdicts) {
            let mark = sent.mark();
            let slot = sent.slot();
            if slot.kind == Kind::KeyValue && matches!(verdict, Verdict::Stale { .. }) {
                self.outdated.insert(slot);
            }

            let same = |record: &&mut ListedRecord| is_same_record(record.mark, mark);
            for record in self.records.iter_mut().filter(same) {
                if *verdict == Verdict::Refused(RecordError::FromTheFuture) {
                    record.postdated = sent
                        .author()
                        .map(|author| (slot, NodeId::from_public_key(&author)));
                }
                if verdict.needs_other_holder() {
                    record.refused_by.insert(index);
                } else {
                    record.holders.insert(index);
                }
            }
        }

        peer.has_space &= !verdicts.contains(&Verdict::Full);
        // A storage failure is not a refusal, so treat the peer as unreachable.
        peer.has_failed |= verdicts.contains(&Verdict::Failed);

        verdicts
            .iter()
            .filter(|&&verdict| verdict == Verdict::Stored)
            .count() as u64
    }
}
