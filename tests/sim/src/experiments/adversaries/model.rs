//! The lookup model of S/Kademlia: greedy routing on disjoint paths.
//!
//! Each path advances to the unvisited contact closest to the target, and fails if that is an
//! adversary. All paths start at the same node and advance round-robin, one hop each. The lookup
//! succeeds when a path reaches a node that knows the target, which is honest. Running the paths in
//! sequence, or allowing hops away from the target, changes results by at most a few tenths of a
//! percent.

use std::collections::BTreeSet;

use kad_core::Key;

use crate::SimRng;

/// Routing tables that return a node's contacts closest to a key, as node numbers, closest first.
pub(super) trait Tables {
    fn closest(&mut self, node: usize, target: Key, most: usize) -> Vec<usize>;
}

/// Whether one of the disjoint paths from `start` reaches `goal`, the node at `target`.
pub(super) fn reaches(
    tables: &mut impl Tables,
    lost: impl Fn(usize) -> bool,
    start: usize,
    goal: usize,
    target: Key,
    paths: usize,
) -> bool {
    let mut visited = BTreeSet::from([start]);
    let mut at = vec![start; paths];
    while !at.is_empty() {
        let mut moved = Vec::with_capacity(at.len());
        for from in at {
            // Fetching one more contact than were visited yields an unvisited one, if any exists.
            let known = tables.closest(from, target, visited.len() + 1);
            if known.first() == Some(&goal) {
                return true;
            }
            if let Some(&next) = known.iter().find(|next| !visited.contains(next)) {
                visited.insert(next);
                if !lost(next) {
                    moved.push(next);
                }
            }
        }
        at = moved;
    }
    false
}

/// Ideal tables, as used for the published figures: each bucket is filled with random nodes. They
/// distinguish faults of the model from faults of the tables.
pub(super) struct Perfect<'k> {
    keys: &'k [Key],
    tables: Vec<Vec<u32>>,
}

impl<'k> Perfect<'k> {
    /// For the nodes with these ids.
    pub(super) fn new(keys: &'k [Key], k: usize, rng: &mut SimRng) -> Self {
        let mut sorted: Vec<_> = (0..keys.len() as u32).collect();
        sorted.sort_unstable_by_key(|&node| keys[node as usize]);
        let first_limb = |node: &u32| keys[*node as usize].to_limbs()[0];
        let table = |own: u64, rng: &mut SimRng| {
            let mut table = Vec::new();
            for bucket in 0..64 {
                // The nodes of a bucket are a range.
                let size = 63 - bucket;
                let low = (own ^ 1 << size) >> size << size;
                let high = low | ((1 << size) - 1);
                let first = sorted.partition_point(|node| first_limb(node) < low);
                let end = sorted.partition_point(|node| first_limb(node) <= high);
                let mut drawn = BTreeSet::new();
                while drawn.len() < k.min(end - first) {
                    drawn.insert(first + rng.below(end - first));
                }
                table.extend(drawn.into_iter().map(|index| sorted[index]));
            }
            table
        };
        let tables = keys
            .iter()
            .map(|key| table(key.to_limbs()[0], rng))
            .collect();
        Self { keys, tables }
    }
}

impl Tables for Perfect<'_> {
    fn closest(&mut self, node: usize, target: Key, most: usize) -> Vec<usize> {
        let distance = |&other: &u32| (self.keys[other as usize].distance(target), other as usize);
        let mut known: Vec<_> = self.tables[node].iter().map(distance).collect();
        if most < known.len() {
            known.select_nth_unstable(most);
            known.truncate(most);
        }
        known.sort_unstable();
        known.into_iter().map(|(_, other)| other).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// With perfect tables the model gives what the published plots were computed to show, within a
    /// point and the error of 2,000 lookups.
    #[test]
    fn the_model_on_perfect_tables_has_the_published_success_rates() {
        let mut rng = SimRng::new(1);
        let keys: Vec<_> = (0..10_000).map(|_| rng.key()).collect();
        let mut tables = Perfect::new(&keys, 16, &mut rng);
        for (paths, share, published) in [
            (4, 0.2, 98.5),
            (4, 0.4, 85.5),
            (8, 0.3, 99.5),
            (8, 0.5, 88.3),
        ] {
            let lost: Vec<bool> = (0..keys.len()).map(|_| rng.chance(share)).collect();
            let mut tries = 0;
            let mut arrived = 0;
            while tries < 2000 {
                let start = rng.below(keys.len());
                let goal = rng.below(keys.len());
                if start != goal && !lost[start] && !lost[goal] {
                    tries += 1;
                    arrived += u32::from(reaches(
                        &mut tables,
                        |node| lost[node],
                        start,
                        goal,
                        keys[goal],
                        paths,
                    ));
                }
            }
            let is = f64::from(arrived) / 20.0;
            assert!(
                (is - published).abs() < 2.5,
                "{paths} walkers, {share}: {is} instead of {published}"
            );
        }
    }
}
