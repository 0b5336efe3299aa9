//! Defence of a key against Sybil nodes.
//!
//! Ids closer to a key than every honest node cost an attacker almost nothing, and k of them are
//! all that a lookup of the key finds: they accept the record and drop it (Sridhar et al. 2024 hid
//! 99 % of keys in IPFS with 45 nodes each). But honest ids are evenly distributed, and the
//! estimated size of the network says how dense. Nodes that lie much closer together than chance
//! explains are a *Sybil cluster*, and the k closest cannot be relied on.
//!
//! The query then covers the whole *result radius*: the distance from the key within which k nodes
//! are expected. A lookup of the key cannot find these nodes, because honest peers name the closest
//! nodes, which are the cluster. So the query looks up random points within the radius, which the
//! attacker cannot predict: one in the far half, one in the far half of the rest, and so on. The
//! record is stored at the nodes found there, or read from them, as well.
//!
//! ```text
//!   distance from the key   0 ▏cluster▏ 4th ▏ 3rd part  ▏      2nd part      ▏          1st part          ▏ radius
//! ```
//!
//! A cluster that is wide enough to look like chance leaves honest nodes among the k closest. One
//! that fills the whole radius takes several times the nodes that the network has there.

use super::Lookup;
use crate::rng::Rng;
use crate::routing::density::NetworkSize;
use crate::{Address, Distance, Key, NodeId};

/// Parts of the radius that are looked up. One to three of its twenty nodes lie in the rest, and
/// most of them are found nevertheless.
const MAX_PARTS: u32 = 4;

/// A record with an attacked key is stored on at most 5 k / 2 nodes: the k closest, k within the
/// radius, and k / 2 in case nodes of the Sybil cluster are found there.
const MAX_HOLDERS_PER_TWO_RESULTS: usize = 5;

/// Up to this number, nodes are never a cluster by the test of [`SybilDefence::is_cluster`].
const CLUSTER_THRESHOLD: usize = 6;

/// Random keys that are tried to find one in the first part, which may reach beyond the radius. At
/// least half of them are in it.
const TARGET_ATTEMPTS: usize = 16;

/// The Sybil defence of one key: the test for a cluster, and the parts of the result radius that
/// were looked up.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SybilDefence {
    key: Key,
    k: usize,
    network_size: Option<NetworkSize>,
    /// Parts that were looked up.
    parts: u32,
}

impl SybilDefence {
    /// The defence of a key in a network of this size. Without a size no nodes are a cluster.
    pub(crate) const fn new(key: Key, k: usize, network_size: Option<NetworkSize>) -> Self {
        Self {
            key,
            k,
            network_size,
            parts: 0,
        }
    }

    /// Whether the query goes beyond the k closest.
    pub(crate) const fn is_probing(&self) -> bool {
        self.parts > 0
    }

    /// Whether the results of a lookup of the key lie closer together than chance explains.
    pub(crate) fn has_clustered_results<A: Address>(&self, lookup: &Lookup<A>) -> bool {
        // So few results prove nothing, but the candidates around them do.
        if self.k <= CLUSTER_THRESHOLD {
            return self.has_clustered_candidates(lookup);
        }
        let count = lookup.result_subnets().count() as u64;
        let farthest = lookup.result_subnets().max();
        farthest.is_some_and(|farthest| self.is_cluster(count, farthest))
    }

    /// Whether the candidates of a lookup of the key, asked or not, look like a cluster: the
    /// closest n of them, for any n up to 2 k. Some of them may be made up.
    pub(crate) fn has_clustered_candidates<A: Address>(&self, lookup: &Lookup<A>) -> bool {
        self.is_clustered(lookup.candidate_subnets().take(self.k.saturating_mul(2)))
    }

    /// Whether nodes at these distances, in the order of holders, look like a cluster.
    pub(crate) fn is_clustered(&self, mut distances: impl Iterator<Item = Distance>) -> bool {
        let mut nodes = 0;
        let mut farthest = Distance::ZERO;
        distances.any(|distance| {
            nodes += 1;
            farthest = farthest.max(distance);
            self.is_cluster(nodes, farthest)
        })
    }

    /// Whether this number of nodes within a distance is more than chance explains.
    ///
    /// The distance of the n-th closest node, as the number of nodes expected within it, has mean n
    /// and a standard deviation of the square root of n. It is implausible if it is 2.25 deviations
    /// less even in the largest network that is likely. That happens in one of a thousand lookups
    /// of twenty honest nodes, and never for up to six nodes.
    fn is_cluster(&self, nodes: u64, distance: Distance) -> bool {
        let Some(network_size) = self.network_size else {
            return false;
        };
        let largest = NetworkSize {
            nodes: network_size.high,
            ..network_size
        };
        largest.rank(distance) < nodes.saturating_sub((nodes * 81 / 16).isqrt())
    }

    /// Whether the first part is being looked up.
    pub(crate) const fn is_first_part(&self) -> bool {
        self.parts == 1
    }

    /// Continues with the next part; false after the last one.
    pub(crate) fn next_part(&mut self) -> bool {
        let has_next = self.parts < MAX_PARTS;
        self.parts += u32::from(has_next);
        has_next
    }

    /// A random key in the current part.
    pub(crate) fn random_target(&self, rng: &mut Rng) -> Key {
        let radius = self.radius();
        let bucket = radius.leading_zeros() + self.parts - 1;
        let mut distance = Distance::ZERO;
        for _ in 0..TARGET_ATTEMPTS {
            distance = rng.distance_in_bucket(bucket);
            if distance <= radius {
                break;
            }
        }
        self.key.at(distance)
    }

    /// Whether a node holds the record besides the k closest: it is within the radius and not in
    /// the cluster.
    pub(crate) fn is_extra_holder(&self, id: NodeId) -> bool {
        let distance = id.distance(self.key);
        let expected = self
            .network_size
            .map_or(0, |network_size| network_size.rank(distance));
        distance <= self.radius() && expected > 0
    }

    /// The most nodes that store a record.
    pub(crate) const fn max_holders(&self) -> usize {
        self.k.saturating_mul(MAX_HOLDERS_PER_TWO_RESULTS) / 2
    }

    fn radius(&self) -> Distance {
        self.network_size.map_or(Distance::ZERO, |network_size| {
            network_size.radius(self.k as u64)
        })
    }
}

#[cfg(test)]
mod tests;
