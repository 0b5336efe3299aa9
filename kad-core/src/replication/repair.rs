//! Chooses the peers with which this node compares its records (`anti_entropy.rs`).
//!
//! Holders do not republish the records of others. Instead, each node compares the records for
//! whose keys it is responsible (`routing/table/responsibility.rs`) with a few other holders, and
//! fetches the missing ones. So a node that is new, returns, or replaces a dead holder gets each
//! record once, from one peer and not from k. If nothing has changed, a repair costs a hundred
//! bytes for each peer, whatever the number of records.
//!
//! The records of an optional kind are compared like those with k replicas. If a peer does not know
//! the kind, the next holder of the segment takes its place.
//!
//! In a cluster a node compares with all of its neighbours, because a few machines may
//! differ in any way, and `healthy` promises that nothing is left to fetch.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec;
use alloc::vec::Vec;

use super::anti_entropy::{AntiEntropy, Assignment};
use crate::record::ReplicaClass;
use crate::replication::holders::{self, sort_holders};
use crate::replication::summary::{Prefix, Segment};
use crate::rng::Rng;
use crate::routing::table::{ClosestScratch, RoutingTable};
use crate::{Address, Contact, Key, NetworkKind, NodeId};

/// Holders with which a repair compares each segment: one may have no records, and one may lie.
const REPAIR_PEERS: usize = 3;

/// Plans comparisons from the routing table.
pub(crate) struct Planner<'a, A> {
    pub(crate) table: &'a RoutingTable<A>,
    pub(crate) scratch: &'a mut ClosestScratch,
    pub(crate) rng: &'a mut Rng,
    pub(crate) k: usize,
    pub(crate) chunk_replicas: usize,
    pub(crate) kind: NetworkKind,
    pub(crate) optional_classes: &'a [ReplicaClass],
}

impl<A: Address> Planner<'_, A> {
    /// The segments for which this node is responsible: fewer nodes come before it than there are
    /// replicas.
    fn responsibilities(&self) -> Vec<Segment> {
        let of_class = |replicas: ReplicaClass| {
            let prefixes = self
                .table
                .responsibilities(replicas.count(self.k, self.chunk_replicas), self.kind)
                .into_iter();
            prefixes.map(move |prefix| Segment { replicas, prefix })
        };
        ReplicaClass::PLACED
            .into_iter()
            .flat_map(of_class)
            .collect()
    }

    /// Fetches missing records from other holders. A `thorough` repair tries up to k of them,
    /// because the first peers of a new node may lie, or have no records either.
    pub(crate) fn repair(&mut self, thorough: bool) -> AntiEntropy<A> {
        let segments = self.responsibilities();
        let mut chosen = BTreeSet::new();
        if self.kind.is_trusted() {
            let neighbours = self.holders(self.table.local().to_key(), holders::reach(self.k));
            let segments = self.with_optional_kinds(segments);
            let round = neighbours.into_iter().map(|peer| (peer, segments.clone()));
            return AntiEntropy::new(self.kind, vec![round.collect()], true);
        }
        let count = REPAIR_PEERS.max(if thorough { self.k } else { 0 });
        // The ids of one subnet can lie in every segment, and would each claim to cover some
        // of them. Their answers alone must not end a repair, so all rounds run.
        let contacts = self.table.contacts().map(|entry| entry.contact);
        let is_wide = holders::count(contacts, self.kind) < self.table.len();
        let mut rounds: Vec<_> = (0..count)
            .map(|_| self.round(&segments, &mut chosen, is_wide))
            .collect();
        let spare = rounds.split_off(REPAIR_PEERS);
        AntiEntropy::new(self.kind, rounds, thorough || is_wide)
            .or_else(spare)
            .with_substitutes(self.substitutes(&segments))
    }

    /// Adds a segment of each optional kind for each segment with k replicas, and sorts them.
    fn with_optional_kinds(&self, mut segments: Vec<Segment>) -> Vec<Segment> {
        for prefix in prefixes_with_k_replicas(&segments) {
            let classes = self.optional_classes.iter();
            segments.extend(classes.map(|&replicas| Segment { replicas, prefix }));
        }
        segments.sort_unstable();
        segments
    }

    /// The peers that may hold records of optional kinds under each prefix, in the order of holders.
    fn substitutes(&mut self, segments: &[Segment]) -> BTreeMap<Prefix, Vec<Contact<A>>> {
        if self.optional_classes.is_empty() {
            return BTreeMap::new();
        }
        let prefixes = prefixes_with_k_replicas(segments).into_iter();
        prefixes
            .map(|prefix| (prefix, self.holders(prefix.first(), holders::reach(self.k))))
            .collect()
    }

    /// A few peers that together should hold all records of these segments (a greedy set cover),
    /// without those `chosen` before. A peer is chosen once, so in a wide round it gets every
    /// segment that it may hold, even if another peer has covered the segment: that peer may lie.
    fn round(
        &mut self,
        segments: &[Segment],
        chosen: &mut BTreeSet<NodeId>,
        is_wide: bool,
    ) -> Vec<Assignment<A>> {
        let mut uncovered: Vec<(Segment, Vec<Contact<A>>)> = Vec::with_capacity(segments.len());
        for &segment in segments {
            let key = self.rng.key_in(segment.prefix);
            // A holder of this key may not be one of the other keys of the segment; the closer half
            // likely is.
            let replicas = segment.replicas.count(self.k, self.chunk_replicas);
            let mut holders = self.holders(
                key,
                if is_wide {
                    replicas
                } else {
                    replicas.div_ceil(2)
                },
            );
            holders.retain(|holder| !chosen.contains(&holder.id));
            uncovered.push((segment, holders));
        }
        let mut assignments = Vec::new();
        let mut covered = Vec::new();
        loop {
            // The peer that covers most segments; a random one, if there are several.
            let mut coverage: BTreeMap<NodeId, (usize, u64, &Contact<A>)> = BTreeMap::new();
            for holder in uncovered.iter().flat_map(|(_, holders)| holders) {
                let tiebreak = self.rng.next_u64();
                coverage.entry(holder.id).or_insert((0, tiebreak, holder)).0 += 1;
            }
            let best = coverage
                .into_values()
                .max_by_key(|&(count, tiebreak, _)| (count, tiebreak));
            let Some(peer) = best.map(|(.., peer)| peer.clone()) else {
                return assignments;
            };
            chosen.insert(peer.id);
            if !is_wide {
                covered.clear();
            }
            covered.extend(uncovered.extract_if(.., |(_, holders)| holders.contains(&peer)));
            let held = covered
                .iter()
                .filter(|(_, holders)| holders.contains(&peer));
            let held = held.map(|&(segment, _)| segment).collect();
            assignments.push((peer, self.with_optional_kinds(held)));
        }
    }

    /// The first contacts in the order of holders whose last request did not fail.
    fn holders(&mut self, key: Key, count: usize) -> Vec<Contact<A>> {
        let closest = self
            .table
            .closest_storing(key, holders::reach(self.k), self.scratch);
        let alive = closest.filter(|entry| entry.failures == 0);
        let mut nodes = alive.map(|entry| entry.contact.clone()).collect();
        sort_holders(&mut nodes, key, self.kind);
        nodes.truncate(count);
        nodes
    }
}

fn prefixes_with_k_replicas(segments: &[Segment]) -> Vec<Prefix> {
    let segments = segments
        .iter()
        .filter(|segment| segment.replicas == ReplicaClass::All);
    segments.map(|segment| segment.prefix).collect()
}
