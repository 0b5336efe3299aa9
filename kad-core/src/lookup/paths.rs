//! Further disjoint paths for a lookup whose result is implausible (S/Kademlia, section 4.2).
//!
//! Malicious nodes that name only each other lead a lookup into a network of their own, which is sparser than the real
//! one: if one node in five is malicious, their k nearest nodes reach five times as far. So if the results of a lookup
//! are too sparse, it starts another path, from contacts of the table that were not asked yet, which uses only what the
//! peers on that path name. The result is accepted once as many consecutive paths as it is times too sparse found no
//! nearer node: then many nodes are dead, or the network has shrunk.
//!
//! A lookup with a plausible result costs nothing more. This does not detect malicious nodes that are as dense near the
//! target as the honest ones: `density/region.rs` does.

use alloc::vec::Vec;

use super::shortlist::{Hint, State};
use super::{Lookup, MAX_PATHS, Namers, PathState, Seed, micros};
use crate::{Address, Distance};

/// What a lookup needs to check its result with further paths.
#[derive(Debug, Clone)]
pub(super) struct PathCheck<A> {
    /// Contacts of the table, nearest first, at most twice the number of results.
    seeds: Vec<Seed<A>>,
    /// The distance of the last result when all paths had ended.
    end: Option<Distance>,
    /// Consecutive paths that did not change it.
    agreeing: usize,
}

impl<A> PathCheck<A> {
    pub(super) const fn new(seeds: Vec<Seed<A>>) -> Self {
        Self {
            seeds,
            end: None,
            agreeing: 0,
        }
    }
}

impl<A: Address> Lookup<A> {
    /// The same lookup without further paths, for upkeep of the routing table.
    #[must_use]
    pub fn without_path_check(mut self) -> Self {
        self.config.max_paths = self.config.paths;
        self.check = PathCheck::new(Vec::new());
        self
    }

    /// Opens another path if all have ended with an implausible result and a contact is left to start from. Returns
    /// whether it did.
    pub(super) fn open_path(&mut self) -> bool {
        let most = self.config.max_paths.min(MAX_PATHS);
        if self.paths.len() >= most {
            return false;
        }
        let answered = self
            .shortlist
            .iter()
            .filter(|candidate| candidate.state == State::Answered);
        let end = answered
            .take(self.config.results)
            .last()
            .map(|last| last.distance());
        if end == self.check.end {
            self.check.agreeing += 1;
        } else {
            (self.check.end, self.check.agreeing) = (end, 0);
        }
        self.check.agreeing < self.sparsity() && self.start_path(most - self.paths.len())
    }

    /// How many times as far as expected the results reach; 0 if chance explains the distance.
    ///
    /// Dead nodes leave gaps, so they count as if they had answered, up to half of k. More would let malicious nodes
    /// fill the gaps with made-up ids.
    fn sparsity(&self) -> usize {
        let dead = self.shortlist.iter().filter(|candidate| candidate.state.is_out());
        let results = self.config.results.max(1);
        let counted = results + dead.take(results / 2).count();
        // 128 bits hold the first 64 of a distance times any count.
        let first = |distance: Distance| u128::from(distance.to_limbs()[0]);
        let expected = first(self.config.plausible_radius) * counted as u128;
        let end = self.check.end.map_or(0, first) * results as u128;
        // Among honest nodes one lookup in 400 reaches this far: fewer than 20 nodes where 35 are expected.
        if expected == 0 || 4 * end <= 7 * expected {
            return 0;
        }
        usize::try_from(end.div_ceil(expected)).unwrap_or(usize::MAX)
    }

    /// Starts a new path with its share of the contacts that were not asked yet, from near to far, if this number of
    /// paths may still be opened.
    fn start_path(&mut self, paths: usize) -> bool {
        // Contacts that malicious nodes named must not fill the shortlist.
        self.shortlist.trim(2 * self.config.results);
        let path = self.paths.len() as u8;
        let mut unasked = Vec::new();
        for (place, seed) in self.check.seeds.iter().enumerate() {
            let known = self.shortlist.position(seed.contact.id);
            if known.is_none_or(|index| self.shortlist[index].state == State::New) {
                unasked.push(place);
            }
        }
        let chosen: Vec<_> = unasked.into_iter().step_by(paths).collect();
        for &place in &chosen {
            let seed = self.check.seeds[place].clone();
            match self.shortlist.position(seed.contact.id) {
                Some(index) => self.shortlist[index].path = path,
                None => {
                    let cost = micros(seed.rtt.unwrap_or(self.config.median_rtt));
                    self.shortlist
                        .insert(seed.contact, Namers::default(), path, Hint { cost, depth: 1 });
                }
            }
        }
        if chosen.is_empty() {
            return false;
        }
        self.paths.push(PathState::default());
        true
    }
}
