//! Sets of nodes ordered by id: the ground truth for lookups.

use std::collections::BTreeMap;

use kad_core::{Contact, Key, NodeId};

use crate::SimAddress;

/// A set of nodes with closest-neighbour queries. The simulation has one for running servers and
/// one for adversaries; experiments may build their own.
#[derive(Debug, Clone, Default)]
pub struct NodeSet(BTreeMap<NodeId, SimAddress>);

impl NodeSet {
    /// Adds a node.
    pub fn insert(&mut self, contact: Contact<SimAddress>) {
        self.0.insert(contact.id, contact.address);
    }

    /// Removes a node.
    pub fn remove(&mut self, id: NodeId) {
        self.0.remove(&id);
    }

    /// The number of nodes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether a node is one of them.
    #[must_use]
    pub fn contains(&self, id: NodeId) -> bool {
        self.0.contains_key(&id)
    }

    /// All of them, in the order of their ids.
    pub fn iter(&self) -> impl Iterator<Item = Contact<SimAddress>> + '_ {
        self.0
            .iter()
            .map(|(&id, &address)| Contact::new(id, address))
    }

    /// The `n` closest to a point, closest first; all if there are fewer.
    ///
    /// Searches the longest prefix of `target` that at least `n` nodes share: these are closer than
    /// all others.
    #[must_use]
    pub fn closest(&self, target: Key, n: usize) -> Vec<Contact<SimAddress>> {
        let [first, ..] = target.to_limbs();
        let expected = (self.0.len() / n.max(1)).max(1).ilog2().min(62);
        let sharing = |bits: u32| {
            let low = if bits == 0 {
                0
            } else {
                first >> (64 - bits) << (64 - bits)
            };
            let high = low | u64::MAX.checked_shr(bits).unwrap_or(0);
            self.0.range(
                NodeId::from_limbs([low, 0, 0, 0])
                    ..=NodeId::from_limbs([high, u64::MAX, u64::MAX, u64::MAX]),
            )
        };
        let enough = |bits: u32| sharing(bits).take(n).count() == n;
        let mut bits = expected;
        while bits < 62 && enough(bits + 1) {
            bits += 1;
        }
        while bits > 0 && !enough(bits) {
            bits -= 1;
        }
        let mut found: Vec<_> = sharing(bits)
            .map(|(&id, &address)| Contact::new(id, address))
            .collect();
        found.sort_unstable_by_key(|contact| contact.id.distance(target));
        found.truncate(n);
        found
    }
}

impl FromIterator<Contact<SimAddress>> for NodeSet {
    fn from_iter<I: IntoIterator<Item = Contact<SimAddress>>>(contacts: I) -> Self {
        Self(
            contacts
                .into_iter()
                .map(|contact| (contact.id, contact.address))
                .collect(),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{SimRng, Site};

    #[test]
    fn closest_matches_a_full_sort() {
        let mut rng = SimRng::new(5);
        for nodes in [0, 1, 2, 19, 20, 21, 500] {
            let mut all: Vec<_> = (0..nodes)
                .map(|n| Contact::new(rng.key().to_node_id(), SimAddress::new(n, Site::Private)))
                .collect();
            // A Sybil cluster around one key.
            if nodes > 100 {
                let sybil_nodes = rng.key().to_limbs();
                for (n, contact) in all.iter_mut().take(60).enumerate() {
                    contact.id = NodeId::from_limbs([sybil_nodes[0], sybil_nodes[1], n as u64, 1]);
                }
            }
            let census: NodeSet = all.iter().copied().collect();
            for round in 0..50 {
                let target = match all.first() {
                    Some(first) if round % 2 == 0 => first.id.to_key(),
                    _ => rng.key(),
                };
                all.sort_by_key(|contact| contact.id.distance(target));
                for n in [1, 3, 20] {
                    assert_eq!(
                        census.closest(target, n),
                        all[..n.min(all.len())],
                        "{nodes} nodes, {n} wanted"
                    );
                }
            }
        }
    }
}
