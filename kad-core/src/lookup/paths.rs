//! Further disjoint paths for a lookup whose result is implausible (S/Kademlia, section 4.2).
//!
//! Malicious nodes that return only each other lead a lookup into a network of their own, which is
//! sparser than the real one: if one node in five is malicious, their k closest nodes reach five
//! times as far. So if the results of a lookup are n times too sparse, it starts n further paths
//! concurrently, from contacts of the table that were not asked yet. Each path uses only what the
//! peers on that path return. The result is accepted if no path finds a closer node: then many
//! nodes are dead, or the network has shrunk. Otherwise the new result is checked in the same way.
//!
//! A lookup with a plausible result costs nothing more. This does not detect malicious nodes that
//! are as dense near the target as the honest ones: `lookup/sybil_defence.rs` does.

use alloc::vec::Vec;

use super::shortlist::State;
use super::{Lookup, PathState, Seed};
use crate::config::MAX_PATHS;
use crate::{Address, Distance};

/// What a lookup needs to check its result with further paths.
#[derive(Debug, Clone)]
pub(super) struct PathCheck<A> {
    /// Contacts of the table, closest first, at most twice the number of results.
    pub(super) seeds: Vec<Seed<A>>,
    /// The distance of the last result when all paths had ended.
    end: Option<Distance>,
}

impl<A> PathCheck<A> {
    pub(super) const fn new() -> Self {
        Self {
            seeds: Vec::new(),
            end: None,
        }
    }
}

impl<A: Address> Lookup<A> {
    /// Prevents this lookup from opening further paths, for upkeep of the routing table.
    pub(crate) fn without_path_check(mut self) -> Self {
        self.config.max_paths = 1;
        self.check = PathCheck::new();
        self
    }

    /// Opens further paths if all have ended with a new result that is implausible, and contacts
    /// are left to start from. Returns whether it did.
    pub(super) fn try_open_paths(&mut self) -> bool {
        let max_paths = self.config.max_paths.min(MAX_PATHS);
        let remaining = max_paths.saturating_sub(self.paths.len());
        if remaining == 0 {
            return false;
        }
        let end = self.answered().last().map(|last| last.distance);
        if end == self.check.end {
            return false;
        }
        self.check.end = end;
        let dead = self
            .shortlist
            .count(&[State::Abandoned, State::Refused, State::Failed]);
        let count = self.sparsity(self.config.results, dead).min(remaining);
        count > 0 && self.start_paths(count, remaining)
    }

    /// Whether the lookup would open no further path if its late peers failed now.
    pub(super) fn has_plausible_results(&self) -> bool {
        let dead =
            self.shortlist
                .count(&[State::Late, State::Abandoned, State::Refused, State::Failed]);
        let is_dense = self.sparsity(self.answered().count(), dead) == 0;
        self.paths.len() == 1 && (is_dense || self.unused_seeds().next().is_none())
    }

    /// How many of the first `count` candidates may really be among the `count` closest nodes: they
    /// are within twice the expected distance. Farther seeds stay unused for further paths.
    pub(super) fn near_target(&self, count: usize) -> usize {
        let expected = upper_bits(self.config.plausible_radius) * count as u128;
        let results = self.config.results as u128;
        let is_near = |distance| expected == 0 || upper_bits(distance) * results <= 2 * expected;

        let first = self.possible_results().take(count).zip(1..);
        let last = first
            .filter(|(candidate, _)| is_near(candidate.distance))
            .last();
        last.map_or(0, |(_, rank)| rank)
    }

    /// How many times as far as expected the results reach; 0 if chance explains the distance.
    ///
    /// Dead nodes leave gaps, so they count as if they had answered, up to half of k. More would
    /// let malicious nodes fill the gaps with made-up ids.
    fn sparsity(&self, answered: usize, dead: usize) -> usize {
        let counted = answered + dead.min(answered / 2);
        let expected = upper_bits(self.config.plausible_radius) * counted as u128;
        let last = self
            .answered()
            .last()
            .map_or(0, |last| upper_bits(last.distance));
        let end = last * self.config.results as u128;

        // Among honest nodes one lookup in 400 reaches this far: fewer than 20 nodes where 35 are
        // expected.
        if expected == 0 || 4 * end <= 7 * expected {
            return 0;
        }
        usize::try_from(end.div_ceil(expected)).unwrap_or(usize::MAX)
    }

    /// Starts up to `count` paths, and returns whether it has started any. The contacts that were
    /// not asked yet are divided evenly among the `remaining` paths that may still be opened.
    fn start_paths(&mut self, count: usize, remaining: usize) -> bool {
        // Contacts that malicious nodes returned must not fill the shortlist.
        self.shortlist.trim(2 * self.config.results);
        let seeds: Vec<_> = self.unused_seeds().cloned().collect();
        for first in 0..count.min(seeds.len()) {
            let path = self.paths.len() as u8;
            self.paths.push(PathState::default());
            for seed in seeds[first..].iter().step_by(remaining) {
                match self.shortlist.get_mut(seed.contact.id) {
                    Some(candidate) => candidate.path = path,
                    None => self.add_seed(seed.clone(), path),
                }
            }
        }
        self.shortlist.settle();
        !seeds.is_empty()
    }

    fn unused_seeds(&self) -> impl Iterator<Item = &Seed<A>> {
        self.check.seeds.iter().filter(|seed| {
            let candidate = self.shortlist.get(seed.contact.id);
            candidate.is_none_or(|candidate| candidate.state == State::New)
        })
    }
}

/// The first 64 bits of a distance, in a type that holds their product with any count.
fn upper_bits(distance: Distance) -> u128 {
    distance.to_limbs()[0].into()
}
