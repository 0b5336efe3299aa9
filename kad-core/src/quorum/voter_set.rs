//! A set of voters, and the holders and quorums that follow from it.

use alloc::collections::BTreeSet;
use alloc::sync::Arc;
use alloc::vec::Vec;

use super::Quorums;
use crate::record::ReplicaClass;
use crate::{Key, NodeId};

/// A node together with one store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Machine {
    /// The id of the node.
    pub id: NodeId,
    /// A random number that is drawn when the store is created, or is found to be restored.
    pub incarnation: u64,
}

/// A machine that holds records.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Voter {
    /// The machine.
    pub machine: Machine,
    /// Its [optional classes](crate::Config::optional_classes) of record.
    pub classes: BTreeSet<ReplicaClass>,
}

impl Voter {
    fn holds(&self, class: ReplicaClass) -> bool {
        class.optional_kind().is_none() || self.classes.contains(&class)
    }
}

/// One or more voters with different node ids, in the order of these ids.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct VoterSet(Arc<[Voter]>);

impl VoterSet {
    /// The set of these voters; `None` if there is no voter, or if two voters have one node id.
    #[must_use]
    pub fn new(mut voters: Vec<Voter>) -> Option<Self> {
        voters.sort_unstable();
        let are_distinct = voters.is_sorted_by(|one, next| one.machine.id < next.machine.id);
        (are_distinct && !voters.is_empty()).then(|| Self(voters.into()))
    }

    /// The voters.
    pub fn iter(&self) -> impl Iterator<Item = &Voter> + Clone {
        self.0.iter()
    }

    /// The machines of the voters.
    pub fn machines(&self) -> impl Iterator<Item = Machine> + Clone {
        self.iter().map(|voter| voter.machine)
    }

    /// Whether a machine is one of the voters.
    #[must_use]
    pub fn contains(&self, machine: Machine) -> bool {
        let found = self.0.binary_search_by_key(&machine, |voter| voter.machine);
        found.is_ok()
    }

    /// The holders of a key: up to `replicas` voters that have its class, closest first.
    #[must_use]
    pub fn holders(&self, key: Key, class: ReplicaClass, replicas: usize) -> Vec<Machine> {
        let mut holders = Vec::from_iter(self.with_class(class));
        let distance = |machine: &Machine| machine.id.distance(key);
        if replicas < holders.len() {
            holders.select_nth_unstable_by_key(replicas, distance);
            holders.truncate(replicas);
        }
        holders.sort_unstable_by_key(distance);
        holders
    }

    pub(crate) fn with_class(&self, class: ReplicaClass) -> impl Iterator<Item = Machine> {
        let voters = self.iter().filter(move |voter| voter.holds(class));
        voters.map(|voter| voter.machine)
    }

    /// Whether the `chosen` voters are a quorum, for reads and for writes, among the `k` holders of
    /// every key of a class. That is true of a class without holders.
    pub(crate) fn has_quorums(
        &self,
        class: ReplicaClass,
        k: usize,
        chosen: impl Fn(Machine) -> bool,
    ) -> bool {
        self.has_at_least(class, k, chosen, |quorums| quorums.read.max(quorums.write))
    }

    /// Whether each quorum of every key of a class includes one of the `chosen` voters.
    pub(crate) fn meets_quorums(
        &self,
        class: ReplicaClass,
        k: usize,
        chosen: impl Fn(Machine) -> bool,
    ) -> bool {
        self.has_at_least(class, k, chosen, |quorums| {
            quorums.holders + 1 - quorums.read.min(quorums.write)
        })
    }

    fn has_at_least(
        &self,
        class: ReplicaClass,
        k: usize,
        chosen: impl Fn(Machine) -> bool,
        needed: fn(Quorums) -> usize,
    ) -> bool {
        let voters = self
            .with_class(class)
            .map(|machine| (machine.id, chosen(machine)));
        let voters = Vec::from_iter(voters);
        if voters.is_empty() {
            return true;
        }

        let quorums = Quorums::new(voters.len().min(k));
        fewest_chosen(&voters, k)[quorums.holders] >= needed(quorums)
    }
}

/// For each n up to `k`, the fewest chosen nodes among the n nodes closest to any key. `nodes` are
/// distinct, sorted and not empty.
///
/// The first bit in which the ids differ splits them into two halves. That bit of a key decides which
/// half is closer to the key as a whole, and the later bits decide the order within a half.
fn fewest_chosen(nodes: &[(NodeId, bool)], k: usize) -> Vec<usize> {
    let [(first, _), .., (last, _)] = *nodes else {
        let is_chosen = nodes.iter().any(|&(_, is_chosen)| is_chosen);
        return alloc::vec![0, usize::from(is_chosen)];
    };

    let common_bits = |id: NodeId| id.distance(first.to_key()).leading_zeros();
    let middle = nodes.partition_point(|&(id, _)| common_bits(id) > common_bits(last));
    let left = fewest_chosen(&nodes[..middle], k);
    let right = fewest_chosen(&nodes[middle..], k);

    let among = |near: &[usize], far: &[usize], count: usize| {
        let from_near = count.min(near.len() - 1);
        near[from_near] + far[count - from_near]
    };
    (0..=nodes.len().min(k))
        .map(|count| among(&left, &right, count).min(among(&right, &left, count)))
        .collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn voter(high_bits: u8, incarnation: u64) -> Voter {
        let id = NodeId::from_limbs([u64::from(high_bits) << 56, 0, 0, 0]);
        Voter {
            machine: Machine { id, incarnation },
            classes: BTreeSet::new(),
        }
    }

    #[test]
    fn a_node_votes_with_only_one_of_its_stores() {
        assert_eq!(
            VoterSet::new(alloc::vec![voter(1, 1), voter(2, 1), voter(1, 2)]),
            None
        );
        assert_eq!(VoterSet::new(Vec::new()), None);
    }

    proptest! {
        /// The ids differ only in their first byte, so 256 keys have all replica sets.
        #[test]
        fn the_quorums_of_all_keys_are_those_found_by_trying_each_key(
            nodes in prop::collection::btree_map(any::<u8>(), prop::bool::weighted(0.8), 1..40),
            k in 1_usize..24,
        ) {
            let voters = nodes.iter().map(|(&bits, &is_chosen)| voter(bits, is_chosen.into()));
            let voters = VoterSet::new(voters.collect()).unwrap();
            let is_chosen = |machine: Machine| machine.incarnation == 1;

            let has_majority = |bits| {
                let holders = voters.holders(voter(bits, 0).machine.id.to_key(), ReplicaClass::All, k);
                2 * holders.iter().filter(|&&holder| is_chosen(holder)).count() > holders.len()
            };
            prop_assert_eq!(voters.has_quorums(ReplicaClass::All, k, is_chosen), (0..=255).all(has_majority));
        }
    }
}
