//! Chooses the peers with which this node compares its records (`anti_entropy.rs`).
//!
//! Holders do not republish records on behalf of their publishers. Instead, each node works out
//! which segments of the key space it is responsible for (`routing/table/responsibility.rs`),
//! compares them with a few other holders, and fetches what it lacks. A node that joins, returns or
//! replaces a dead holder thus receives each record once instead of k times. If nothing has
//! changed, a repair costs about 100 bytes per peer, regardless of the number of records.
//!
//! The plan consists of *rounds*. Each round is a small set of peers that together cover the
//! segments, and no peer appears in two rounds.
//!
//! Records of an optional kind, which not every node supports, are compared under the same prefixes
//! as records with k replicas. If a peer does not support the kind, the next holder of the segment
//! is asked instead.
//!
//! In a trusted network there is a single round with all neighbours. The stores of a few machines
//! can differ in arbitrary ways, and the `healthy` status promises that nothing is left to fetch.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec;
use alloc::vec::Vec;

use super::anti_entropy::{AntiEntropy, Assignment};
use crate::id::prefix::Prefix;
use crate::network::NetworkPolicy;
use crate::protocol::summary::Segment;
use crate::record::ReplicaClass;
use crate::rng::Rng;
use crate::routing::holders::{self};
use crate::routing::table::{ClosestScratch, RoutingTable};
use crate::{Address, Contact, Key, NodeId};

/// The number of holders with which a repair compares each segment. Three allows for one holder
/// that has no records and another that lies.
const REPAIR_PEERS: usize = 3;

/// Plans comparisons from the routing table.
pub(crate) struct Planner<'a, A> {
    pub(crate) table: &'a RoutingTable<A>,
    pub(crate) scratch: &'a mut ClosestScratch,
    pub(crate) rng: &'a mut Rng,
    pub(crate) k: usize,
    pub(crate) chunk_replicas: usize,
    pub(crate) network: NetworkPolicy,
    pub(crate) optional_classes: &'a [ReplicaClass],
}

impl<A: Address> Planner<'_, A> {
    /// The segments in which this node belongs to the replica set.
    fn responsibilities(&self) -> Vec<Segment> {
        let of_class = |replicas: ReplicaClass| {
            let prefixes = self
                .table
                .responsibilities(
                    replicas.count(self.k, self.chunk_replicas),
                    self.network.fault_domain,
                )
                .into_iter();
            prefixes.map(move |prefix| Segment::new(replicas, prefix))
        };
        ReplicaClass::PLACED
            .into_iter()
            .flat_map(of_class)
            .collect()
    }

    /// Plans the fetch phase of a repair. A `thorough` repair asks up to k holders per segment,
    /// because the first peers of a new node may lie, or be new themselves and have only a few records.
    pub(crate) fn repair(&mut self, thorough: bool) -> AntiEntropy<A> {
        let segments = self.responsibilities();
        let mut chosen = BTreeSet::new();

        if self.network.trusts_peers {
            let neighbours = self.holders(self.table.local().to_key(), holders::reach(self.k));
            let segments = self.with_optional_kinds(segments);
            let round = neighbours.into_iter().map(|peer| (peer, segments.clone()));
            return AntiEntropy::new(self.network, vec![round.collect()], true);
        }

        let count = REPAIR_PEERS.max(if thorough { self.k } else { 0 });
        // If some contacts share a subnet, one operator may have an id in every segment and so make
        // up a whole round. That operator's answers alone must not end the repair, so the repair is
        // *wide*: it chooses among more holders, and does not stop after the first round.
        let contacts = self.table.contacts().map(|entry| entry.contact);
        let is_wide = holders::count(contacts, self.network.fault_domain) < self.table.len();

        let rounds = (0..count)
            .map(|_| self.round(&segments, &mut chosen, is_wide))
            .collect();
        AntiEntropy::new(self.network, rounds, thorough || is_wide)
            .with_substitutes(self.substitutes(&segments))
    }

    /// Adds a segment of each optional kind for each segment with k replicas, and sorts them.
    fn with_optional_kinds(&self, mut segments: Vec<Segment>) -> Vec<Segment> {
        for prefix in prefixes_with_k_replicas(&segments) {
            let classes = self.optional_classes.iter();
            segments.extend(classes.map(|&replicas| Segment::new(replicas, prefix)));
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

    /// Plans one round: a few peers that together should hold all records of `segments`, found by
    /// greedy set cover. Peers in `chosen` are skipped, and the selected peers are added to it.
    ///
    /// With `is_wide`, a peer is assigned every segment that it may hold, even if another peer
    /// already covers the segment. That other peer may lie, and no peer is chosen a second time.
    fn round(
        &mut self,
        segments: &[Segment],
        chosen: &mut BTreeSet<NodeId>,
        is_wide: bool,
    ) -> Vec<Assignment<A>> {
        let mut uncovered: Vec<(Segment, Vec<Contact<A>>)> = Vec::with_capacity(segments.len());
        for &segment in segments {
            let key = self.rng.key_in(segment.prefix);
            // The holders of one random key need not hold the rest of the segment, but the closer
            // half of them probably do.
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
            // Pick the peer that covers the most remaining segments, breaking ties at random.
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
        holders::sort_contacts(&mut nodes, key, self.network.fault_domain);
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
