//! Chooses the peers with which this node compares its records (`anti_entropy.rs`).
//!
//! Holders do not republish the records of others. Instead, each node compares the records for whose keys it is
//! responsible (`table/responsibility.rs`) with a few other holders, and fetches the missing ones. So a node that is
//! new, returns, or replaces a dead holder gets each record once, from one peer and not from k. If nothing has changed,
//! a repair costs a hundred bytes for each peer, whatever the number of records.
//!
//! A node that leaves *hands off* its records to the nodes that replace it.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec;
use alloc::vec::Vec;

use super::anti_entropy::{AntiEntropy, Assignment, Direction};
use crate::rng::Rng;
use crate::summary::PARTS;
use crate::table::{ClosestScratch, RoutingTable};
use crate::{Address, Contact, Key, NodeId, ReplicaClass, Segment};

/// Holders with which a repair compares each segment: one may have no records, and one may lie.
const REPAIR_PEERS: usize = 3;

/// Random keys of each part for which a handoff determines the new holder, which may differ within the part.
const HANDOFF_SAMPLES: usize = 2;

/// Plans comparisons from the routing table.
pub(crate) struct Planner<'a, A> {
    pub(crate) table: &'a RoutingTable<A>,
    pub(crate) scratch: &'a mut ClosestScratch,
    pub(crate) rng: &'a mut Rng,
    pub(crate) k: usize,
}

impl<A: Address> Planner<'_, A> {
    /// The segments for which this node is responsible: it knows fewer closer nodes than there are replicas.
    pub(crate) fn responsibilities(&self) -> Vec<Segment> {
        let of_class = |replicas: ReplicaClass| {
            let prefixes = self.table.responsibilities(replicas.of(self.k)).into_iter();
            prefixes.map(move |prefix| Segment { replicas, prefix })
        };
        ReplicaClass::EACH.into_iter().flat_map(of_class).collect()
    }

    /// Fetches missing records from other holders. A `thorough` repair tries up to k of them, because the first peers
    /// of a new node may lie, or have no records either.
    pub(crate) fn repair(&mut self, thorough: bool) -> AntiEntropy<A> {
        let (segments, mut chosen) = (self.responsibilities(), BTreeSet::new());
        let count = REPAIR_PEERS.max(if thorough { self.k } else { 0 });
        let mut rounds: Vec<_> = (0..count).map(|_| self.round(&segments, &mut chosen)).collect();
        let spare = rounds.split_off(REPAIR_PEERS);
        AntiEntropy::new(Direction::Pull, rounds, thorough).or_else(spare)
    }

    /// A few peers that together should hold all records of these segments (a greedy set cover), without those `chosen`
    /// before.
    fn round(&mut self, segments: &[Segment], chosen: &mut BTreeSet<NodeId>) -> Vec<Assignment<A>> {
        let mut uncovered: Vec<(Segment, Vec<Contact<A>>)> = Vec::with_capacity(segments.len());
        for &segment in segments {
            let key = self.rng.key_in(segment.prefix);
            // A holder of this key may not be one of the other keys of the segment; the closer half likely is.
            let mut holders = self.closest(key, segment.replicas.of(self.k).div_ceil(2));
            holders.retain(|holder| !chosen.contains(&holder.id));
            uncovered.push((segment, holders));
        }
        let mut assignments = Vec::new();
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
            let covered = uncovered.extract_if(.., |(_, holders)| holders.contains(&peer));
            let mut covered: Vec<Segment> = covered.map(|(segment, _)| segment).collect();
            covered.sort_unstable();
            assignments.push((peer, covered));
        }
    }

    /// Sends the records of this node to the nodes that replace it: in each part, the last of the k closest.
    pub(crate) fn handoff(&mut self) -> AntiEntropy<A> {
        let mut targets = Vec::new();
        for segment in self.responsibilities() {
            let replicas = segment.replicas.of(self.k);
            let parts = segment.parts().unwrap_or([segment; PARTS]);
            for part in parts.into_iter().flat_map(|part| [part; HANDOFF_SAMPLES]) {
                let key = self.rng.key_in(part.prefix);
                // With fewer nodes than replicas each one has all records.
                let successor = self.closest(key, replicas).into_iter().nth(replicas - 1);
                targets.extend(successor.map(|peer| (peer, part)));
            }
        }
        push_to(targets)
    }

    /// The closest contacts whose last request did not fail.
    fn closest(&mut self, key: Key, count: usize) -> Vec<Contact<A>> {
        let closest = self.table.closest(key, count, self.scratch);
        let alive = closest.filter(|entry| entry.failures == 0);
        alive.map(|entry| entry.contact.clone()).collect()
    }
}

/// Sends each peer the records that it lacks in its segments.
fn push_to<A: Address>(mut targets: Vec<(Contact<A>, Segment)>) -> AntiEntropy<A> {
    targets.sort_unstable_by_key(|(peer, segment)| (peer.id, *segment));
    targets.dedup();
    let assignments = targets.chunk_by(|a, b| a.0.id == b.0.id).map(|of_peer| {
        let segments = of_peer.iter().map(|&(_, segment)| segment).collect();
        (of_peer[0].0.clone(), segments)
    });
    AntiEntropy::new(Direction::Push, vec![assignments.collect()], true)
}
