//! Estimates the size of the network.
//!
//! Ids are hashes, so nodes are evenly distributed: the distance of the n closest nodes to a random
//! key shows how dense they are. Each lookup of a random key gives one sample, and the estimate is
//! the median.
//!
//! # Which lookups count
//!
//! Only lookups of keys that this node chose at random count: those of joining, and refreshes. An
//! attacker could otherwise surround a popular key with made-up nodes. Each bucket gets as many
//! lookups as any other one, so most keys are near this node's id, where an attacker of this node
//! has its nodes. So of the lookups in bucket b one in 2^b is a sample, chosen by bits of the
//! random key, and samples are evenly distributed over the key space.
//!
//! # One sample
//!
//! With M other nodes, the distance of the n-th closest to a random key is the n-th smallest of M
//! uniform numbers. The median of the share of the key space within it is (n - 1/3) / (M + 1/3),
//! nearly for any n and M. So the sample is M = (n - 1/3) / d - 1/3, which is too small as often as
//! it is too large, as a median needs. The common (n - 1) / d has the right mean and suits
//! averages. The n - 1 closer distances add no information (the last one is a sufficient
//! statistic); a median over all of them has a fifth more spread. A lookup that found fewer nodes
//! than it wanted has found all of them, and its sample is exact.
//!
//! # What the interval says
//!
//! [`NetworkSize::low`] and [`NetworkSize::high`] include the true number in at least nine of ten
//! cases. They are the wider one of two intervals: the ranks around the median of the samples that
//! miss it in fewer than one of twenty cases, and, for few samples, twice the theoretical standard
//! deviation of a median of m samples of n nodes, together with that of the number of nodes in the
//! sampled part of the key space.
//!
//! # What an attacker can do
//!
//! Made-up nodes around one key change the few samples there. To move the median beyond the spread
//! of honest samples, an attacker has to change half of them, with nodes as dense as the real ones
//! in half of the key space; and then the network has that many nodes. All calculations use
//! integers, so every machine gets the same estimate.

use alloc::vec::Vec;

use crate::{Distance, Duration, Instant, Key, NodeId};

/// Samples that are stored; a new one replaces the oldest. The median of 32 samples of 20 nodes
/// each has a spread of 5 %. At one or two samples an hour they are at most a day old, young enough
/// to follow a network that grows.
const MAX_SAMPLES: usize = 32;

/// The growth of the list of samples: most nodes of a simulated network take few.
const GROWTH: usize = 4;

/// The number of samples below which every check of the buckets takes one more. Samples from
/// joining are as old as the node, and a young network may have grown since.
const MIN_SAMPLES: usize = 12;

/// An estimate of the number of nodes, including this one. See
/// [`Stats::network_size`](crate::Stats::network_size).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct NetworkSize {
    /// The most likely number.
    pub nodes: u64,
    /// The lower end of the interval, which includes the true number in nine of ten cases.
    pub low: u64,
    /// The upper end of the interval.
    pub high: u64,
    /// The number of samples, at most 32; 0 if the estimate comes from the contacts closest to this
    /// node.
    pub samples: u32,
}

impl NetworkSize {
    /// An estimate from the distance of the n-th closest contact. It is one sample at a key that
    /// attackers can choose, and contacts may be missing: so the interval is from half to twice.
    pub(crate) fn from_neighbours(nth: usize, distance: Distance) -> Self {
        let nodes = from_density(nth, distance);
        Self {
            nodes,
            low: nodes / 2,
            high: nodes.saturating_mul(2),
            samples: 0,
        }
    }

    /// The expected number of nodes within a distance of a key.
    #[must_use]
    pub fn rank(&self, distance: Distance) -> u64 {
        // nodes * distance / 2^256, limb by limb from the least significant one. The carry fits,
        // and is the result in the end.
        let limbs = distance.to_limbs().into_iter().rev();
        limbs.fold(0, |carry, limb| {
            let product = u128::from(self.nodes) * u128::from(limb) + u128::from(carry);
            (product >> 64) as u64
        })
    }

    /// The distance from a key within which this number of nodes is expected; the whole key space
    /// if there are fewer.
    ///
    /// It is the smallest distance with this [`rank`](Self::rank).
    #[must_use]
    pub fn radius(&self, nodes: u64) -> Distance {
        if nodes >= self.nodes {
            return Distance::from_limbs([u64::MAX; 4]);
        }
        // nodes * 2^256 / self.nodes by long division, rounded up.
        let mut rest = nodes;
        let mut limbs = [0; 4].map(|_: u64| {
            let part = u128::from(rest) << 64;
            rest = (part % u128::from(self.nodes)) as u64;
            (part / u128::from(self.nodes)) as u64
        });
        let mut carry = rest > 0;
        for limb in limbs.iter_mut().rev() {
            (*limb, carry) = limb.overflowing_add(carry.into());
        }
        Distance::from_limbs(limbs)
    }
}

/// The latest samples.
#[derive(Debug)]
pub(crate) struct Samples {
    nodes: Vec<u64>,
    /// The number of samples taken; the next one goes to this index, modulo the size.
    taken: usize,
    last: Instant,
}

impl Samples {
    pub(crate) const fn new() -> Self {
        Self {
            nodes: Vec::new(),
            taken: 0,
            last: Instant::ZERO,
        }
    }

    /// Whether a lookup of this random key is a sample.
    pub(crate) fn is_sample(own: NodeId, target: Key) -> bool {
        target.to_limbs()[3].trailing_zeros() >= own.distance(target).leading_zeros()
    }

    /// A lookup of a random key has found `found` of `k` nodes, the last one at this distance. If
    /// the table has more contacts than were found, the lookup has failed and is no sample.
    pub(crate) fn take(
        &mut self,
        now: Instant,
        found: usize,
        k: usize,
        distance: Distance,
        contacts: usize,
    ) {
        let nodes = match found {
            0 => return,
            _ if found >= k => from_density(found, distance),
            _ if contacts > found => return,
            _ => found as u64 + 1,
        };
        match self.nodes.get_mut(self.taken % MAX_SAMPLES) {
            Some(oldest) => *oldest = nodes,
            None => {
                if self.nodes.len() == self.nodes.capacity() {
                    self.nodes.reserve_exact(GROWTH);
                }
                self.nodes.push(nodes);
            }
        }
        self.taken += 1;
        self.last = now;
    }

    /// Whether to take another sample: there are few, or the last one is older than `age`.
    pub(crate) fn needs_sample(&self, now: Instant, age: Duration) -> bool {
        self.taken < MIN_SAMPLES || self.last + age <= now
    }

    /// The estimate from all samples, if there are any. `k` is the number of results of a lookup.
    pub(crate) fn network_size(&self, k: usize) -> Option<NetworkSize> {
        let mut buffer = [0; MAX_SAMPLES];
        let sorted = &mut buffer[..self.nodes.len()];
        sorted.copy_from_slice(&self.nodes);
        sorted.sort_unstable();
        let nodes = median(sorted);
        let rank = trimmed(sorted.len());
        let &first = sorted.get(rank)?;
        let &last = sorted.iter().rev().nth(rank)?;
        let margin = u128::from(margin(sorted.len(), k, nodes));
        let scaled =
            |by: u128, of: u128| u64::try_from(u128::from(nodes) * by / of).unwrap_or(u64::MAX);
        Some(NetworkSize {
            nodes,
            low: first.min(scaled(1 << 16, (1 << 16) + margin)),
            high: last.max(scaled((1 << 16) + margin, 1 << 16)),
            samples: sorted.len() as u32,
        })
    }
}

/// The number of nodes, including this one, if the n-th closest to a random key has this distance.
fn from_density(nth: usize, distance: Distance) -> u64 {
    // The upper 64 bits are exact enough for any network on earth.
    let share = u128::from(distance.to_limbs()[0].max(1));
    let others = ((3 * nth as u128 - 1) << 64) / (3 * share);
    // Minus a third, plus this node, and half a node that the division cut off.
    u64::try_from(others + 1).unwrap_or(u64::MAX)
}

/// The middle sample, or the mean of the middle two.
fn median(sorted: &[u64]) -> u64 {
    let half = sorted.len() / 2;
    match sorted {
        [] => 0,
        _ if sorted.len() % 2 == 1 => sorted[half],
        _ => sorted[half - 1].midpoint(sorted[half]),
    }
}

/// The number of samples to cut off at each end, so that the interval misses the true median in
/// fewer than one of twenty cases.
///
/// It misses if at most this number of samples is on one side, each with a probability of one half.
/// With fewer than six samples even the full range misses more often.
fn trimmed(samples: usize) -> usize {
    let mut sum = 0u64;
    let mut binomial = 1u64;
    let mut rank = 0;
    while 40 * (sum + binomial) <= 1 << samples {
        sum += binomial;
        rank += 1;
        binomial = binomial * (samples + 1 - rank) as u64 / rank as u64;
    }
    rank.saturating_sub(1)
}

/// Twice the theoretical relative standard deviation of the median of this number of samples, in
/// parts of 65,536.
fn margin(samples: usize, k: usize, nodes: u64) -> u64 {
    /// The variance of a sample of k nodes is 1 / k, and that of a median of m samples pi / 2 m of
    /// that. Four times this.
    const TWO_PI: u64 = 26_986_075_409;
    const FOUR: u64 = 4 << 32;
    if nodes <= k as u64 {
        return 0; // Every lookup has found all nodes.
    }
    // The number of nodes in the sampled part of the key space varies as well.
    (TWO_PI / (samples * k).max(1) as u64 + FOUR / nodes).isqrt()
}

#[cfg(test)]
mod tests;
