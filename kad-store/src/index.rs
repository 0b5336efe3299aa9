//! An index in memory of the hashes of all records. It returns the [`Fingerprint`] of any segment, in logarithmic time.
//!
//! The index is the Merkle tree that [`kad_core::summary`] defines: a binary tree over the positions of the records, in
//! which each inner node has more than 32 records and two children that are not empty. A change to a record discards
//! the hashes from its leaf up to the root. The next request for a fingerprint computes them again, so opening a store
//! or writing a batch hashes nothing. Each record takes about 40 bytes.

use std::sync::OnceLock;

use kad_core::summary::{LEAF, Position};
use kad_core::{Fingerprint, Key, Prefix, ReplicaClass, Segment};

use crate::Entry;

/// Records by which a full leaf grows. Doubling its capacity would waste a third of the memory.
const LEAF_GROWTH: usize = 8;

/// The [`mark`](kad_core::RawRecord::mark)s of all records of a store, in one tree for each replica class.
#[derive(Debug, Default)]
pub(crate) struct Index([Node; ReplicaClass::EACH.len()]);

/// A set of records, with its fingerprint if that was computed.
#[derive(Debug, Default)]
struct Node {
    fingerprint: OnceLock<Fingerprint>,
    records: Records,
}

#[derive(Debug)]
enum Records {
    /// At most [`LEAF`] records, ascending.
    Leaf(Vec<Position>),
    /// More than [`LEAF`] records.
    Inner(Box<Inner>),
}

#[derive(Debug)]
struct Inner {
    count: usize,
    /// The first bit in which the positions of the records differ.
    bit: u8,
    /// A position that equals those of all records before that bit. Its record may have been removed.
    position: Position,
    /// The records with bit 0 and those with bit 1; neither is empty.
    halves: [Node; 2],
}

impl Default for Records {
    fn default() -> Self {
        Self::Leaf(Vec::new())
    }
}

impl Index {
    /// Adds a record unless the index has it.
    pub(crate) fn insert(&mut self, key: Key, replicas: ReplicaClass, mark: u128) {
        self.0[replicas as usize].insert(Position::new(key.to_limbs()[0], mark));
    }

    /// Removes a record if the index has it.
    fn remove(&mut self, key: Key, replicas: ReplicaClass, mark: u128) {
        self.0[replicas as usize].remove(Position::new(key.to_limbs()[0], mark));
    }

    /// Replaces the record of a slot under this key.
    pub(crate) fn replace(&mut self, key: Key, before: Option<Entry>, after: Option<Entry>) {
        let [before, after] = [before, after].map(|entry| entry.map(|entry| (entry.replicas, entry.mark)));
        if before != after {
            if let Some((replicas, mark)) = before {
                self.remove(key, replicas, mark);
            }
            if let Some((replicas, mark)) = after {
                self.insert(key, replicas, mark);
            }
        }
    }

    /// Whether there are records of any class under a prefix.
    pub(crate) fn has(&self, prefix: Prefix) -> bool {
        ReplicaClass::EACH
            .into_iter()
            .any(|replicas| !self.marks(Segment { replicas, prefix }, 1).is_empty())
    }

    /// The fingerprint of the records of a segment.
    pub(crate) fn fingerprint(&self, Segment { replicas, prefix }: Segment) -> Fingerprint {
        let Some(node) = self.0[replicas as usize].subtree(prefix) else {
            return Fingerprint::default();
        };
        match &node.records {
            Records::Leaf(positions) => match with_prefix(positions, prefix) {
                matching if matching.len() < positions.len() => Fingerprint::leaf(matching),
                _ => node.fingerprint(),
            },
            Records::Inner(_) => node.fingerprint(),
        }
    }

    /// The first 64 bits of the keys and the marks of at most `limit` records of a segment, in the order of the keys.
    pub(crate) fn marks(&self, Segment { replicas, prefix }: Segment, limit: usize) -> Vec<(u64, u128)> {
        let mut marks = Vec::new();
        if let Some(node) = self.0[replicas as usize].subtree(prefix) {
            node.each_leaf(&mut |positions| {
                let matching = with_prefix(positions, prefix).iter().take(limit - marks.len());
                marks.extend(matching.map(|position| (position.key(), position.mark())));
                marks.len() < limit
            });
        }
        marks
    }
}

impl Node {
    fn leaf(positions: Vec<Position>) -> Self {
        Self {
            fingerprint: OnceLock::new(),
            records: Records::Leaf(positions),
        }
    }

    fn len(&self) -> usize {
        match &self.records {
            Records::Leaf(positions) => positions.len(),
            Records::Inner(inner) => inner.count,
        }
    }

    /// Adds a record; returns false if the node has it already.
    fn insert(&mut self, position: Position) -> bool {
        let is_new = match &mut self.records {
            Records::Leaf(positions) => match positions.binary_search(&position) {
                Ok(_) => false,
                Err(index) => {
                    if positions.len() == positions.capacity() {
                        positions.reserve_exact(LEAF_GROWTH);
                    }
                    positions.insert(index, position);
                    if positions.len() > LEAF {
                        self.records = split(positions);
                    }
                    true
                }
            },
            Records::Inner(inner) => {
                let bit = inner.position.common_bits(position);
                if bit < inner.bit {
                    self.insert_sibling(position, bit);
                    true
                } else {
                    let is_new = inner.halves[usize::from(position.bit(inner.bit))].insert(position);
                    inner.count += usize::from(is_new);
                    is_new
                }
            }
        };
        if is_new {
            self.fingerprint.take();
        }
        is_new
    }

    /// Replaces this node by a parent of its old value and of a new record, whose position differs at this bit.
    fn insert_sibling(&mut self, position: Position, bit: u8) {
        let (rest, single) = (std::mem::take(self), Self::leaf(vec![position]));
        self.records = Records::Inner(Box::new(Inner {
            count: rest.len() + 1,
            bit,
            position,
            halves: match position.bit(bit) {
                true => [rest, single],
                false => [single, rest],
            },
        }));
    }

    /// Removes a record; returns false if the node does not have it.
    fn remove(&mut self, position: Position) -> bool {
        let was_present = match &mut self.records {
            Records::Leaf(positions) => {
                let index = positions.binary_search(&position);
                index.map(|index| positions.remove(index)).is_ok()
            }
            Records::Inner(inner) => {
                let half = usize::from(position.bit(inner.bit));
                let was_present = inner.halves[half].remove(position);
                inner.count -= usize::from(was_present);
                if inner.count <= LEAF {
                    let mut positions = Vec::with_capacity(inner.count);
                    self.each_leaf(&mut |leaf| {
                        positions.extend(leaf);
                        true
                    });
                    self.records = Records::Leaf(positions);
                } else if inner.halves[half].len() == 0 {
                    *self = std::mem::take(&mut inner.halves[1 - half]);
                    return true;
                }
                was_present
            }
        };
        if was_present {
            self.fingerprint.take();
        }
        was_present
    }

    fn fingerprint(&self) -> Fingerprint {
        *self.fingerprint.get_or_init(|| match &self.records {
            Records::Leaf(positions) => Fingerprint::leaf(positions),
            Records::Inner(inner) => {
                let [zeros, ones] = &inner.halves;
                Fingerprint::inner(zeros.fingerprint(), ones.fingerprint())
            }
        })
    }

    /// The smallest node with all records under a prefix; `None` if there are none. A leaf may have other records too.
    fn subtree(&self, prefix: Prefix) -> Option<&Self> {
        let first = Position::new(prefix.bits(), 0);
        let mut node = self;
        while let Records::Inner(inner) = &node.records {
            if inner.position.common_bits(first) < inner.bit.min(prefix.len()) {
                return None;
            }
            if prefix.len() <= inner.bit {
                break;
            }
            node = &inner.halves[usize::from(first.bit(inner.bit))];
        }
        Some(node)
    }

    /// Calls `visit` with the positions of each leaf, in ascending order, until it returns false.
    fn each_leaf(&self, visit: &mut impl FnMut(&[Position]) -> bool) -> bool {
        match &self.records {
            Records::Leaf(positions) => visit(positions),
            Records::Inner(inner) => inner.halves.iter().all(|half| half.each_leaf(visit)),
        }
    }
}

/// Splits more than [`LEAF`] records at the first bit in which they differ.
fn split(positions: &[Position]) -> Records {
    let (position, last) = (positions[0], positions[positions.len() - 1]);
    let bit = position.common_bits(last);
    let (zeros, ones) = positions.split_at(positions.partition_point(|position| !position.bit(bit)));
    Records::Inner(Box::new(Inner {
        count: positions.len(),
        bit,
        position,
        halves: [zeros, ones].map(|half| Node::leaf(half.to_vec())),
    }))
}

/// The positions of a leaf that have a prefix.
fn with_prefix(positions: &[Position], prefix: Prefix) -> &[Position] {
    let last = prefix.last().to_limbs()[0];
    let from = positions.partition_point(|position| position.key() < prefix.bits());
    let to = positions.partition_point(|position| position.key() <= last);
    &positions[from..to]
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn key(bits: u64) -> Key {
        Key::from_limbs([bits, 1, 2, 3])
    }

    /// Clustered keys, so that parts of the tree are deep.
    fn bits() -> impl Strategy<Value = u64> {
        prop_oneof![
            any::<u64>(),
            (0u64..200).prop_map(|low| 0xabcd_ef01_2345_0000 | low),
            Just(7u64)
        ]
    }

    /// Nearly always the same class, so that its tree is deep.
    fn class(mark: u128) -> ReplicaClass {
        match mark >> 32 & 63 {
            1 => ReplicaClass::All,
            2 => ReplicaClass::Half,
            _ => ReplicaClass::Quarter,
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(200))]

        #[test]
        fn each_prefix_has_the_fingerprint_and_the_marks_of_its_records(
            steps in prop::collection::vec((bits(), 0u128..50, prop::bool::weighted(0.7)), 0..600),
            parts in prop::collection::vec((bits(), 0u8..=64), 1..40),
        ) {
            let (mut index, mut oracle) = (Index::default(), BTreeSet::new());
            for (bits, mark, insert) in steps {
                // Compute hashes while the tree grows.
                if mark == 0 {
                    let _ = index.fingerprint(Prefix::new(bits, 8).into());
                }
                // A mark belongs to one key only.
                let mark = u128::from(bits) << 64 | mark << 32;
                if insert {
                    index.insert(key(bits), class(mark), mark);
                    oracle.insert((class(mark), bits, mark));
                } else {
                    index.remove(key(bits), class(mark), mark);
                    oracle.remove(&(class(mark), bits, mark));
                }
            }
            for ((bits, length), replicas) in parts.into_iter().zip(ReplicaClass::EACH.into_iter().cycle()) {
                let segment = Segment { replicas, prefix: Prefix::new(bits, length) };
                let is_in = |&(class, bits, _): &(_, u64, _)| class == replicas && segment.prefix.contains(key(bits));
                let held: Vec<_> = oracle.iter().filter(|held| is_in(held)).map(|&(_, bits, mark)| (bits, mark)).collect();
                prop_assert_eq!(index.fingerprint(segment), Fingerprint::of(held.iter().copied()));
                prop_assert_eq!(index.marks(segment, usize::MAX), held.clone());
                prop_assert_eq!(index.marks(segment, 5), held.into_iter().take(5).collect::<Vec<_>>());
            }
        }
    }

    #[test]
    fn ten_thousand_records_of_one_key_can_be_added_and_removed() {
        let mut index = Index::default();
        (0..10_000).for_each(|mark| index.insert(key(9), ReplicaClass::Half, mark << 32));
        let segment = |prefix| Segment {
            replicas: ReplicaClass::Half,
            prefix,
        };
        assert_eq!(index.fingerprint(segment(Prefix::new(9, 64))).count, 10_000);
        (0..10_000).for_each(|mark| index.remove(key(9), ReplicaClass::Half, mark << 32));
        assert_eq!(index.fingerprint(segment(Prefix::ALL)), Fingerprint::default());
        assert!(matches!(index.0[1].records, Records::Leaf(_)));
    }
}
