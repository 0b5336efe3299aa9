//! A set of the positions of records. It returns the [`Fingerprint`] of any segment, in logarithmic
//! time.
//!
//! The set is the Merkle tree that [`kad_core::replication::summary`] defines: a binary tree over
//! the positions of the records, in which each inner node has more than 32 records and two children
//! that are not empty. A change to a record discards the hashes from its leaf up to the root. The
//! next request for a fingerprint computes them again, so opening a store or writing a batch hashes
//! nothing. Each record takes about 40 bytes.

use std::sync::OnceLock;

use kad_core::replication::summary::{Fingerprint, LEAF, Position, Segment};

/// Records by which a full leaf grows. Doubling its capacity would waste a third of the memory.
const LEAF_GROWTH: usize = 8;

/// A set of records, with its fingerprint if that was computed.
#[derive(Debug, Default)]
pub(super) struct Node {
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
    /// A position that equals those of all records before that bit. Its record may have been
    /// removed.
    position: Position,
    /// The records with bit 0 and those with bit 1; neither is empty.
    halves: [Node; 2],
}

impl Default for Records {
    fn default() -> Self {
        Self::Leaf(Vec::new())
    }
}

impl Node {
    /// The fingerprint of the records of a segment.
    pub(super) fn fingerprint_of(&self, segment: Segment) -> Fingerprint {
        let Some(node) = self.subtree(segment) else {
            return Fingerprint::default();
        };
        match &node.records {
            Records::Leaf(positions) => match within(positions, segment) {
                matching if matching.len() < positions.len() => Fingerprint::leaf(matching),
                _ => node.fingerprint(),
            },
            Records::Inner(_) => node.fingerprint(),
        }
    }

    /// The number of records of a segment.
    pub(super) fn count_of(&self, segment: Segment) -> usize {
        match self.subtree(segment).map(|node| &node.records) {
            Some(Records::Leaf(positions)) => within(positions, segment).len(),
            Some(Records::Inner(inner)) => inner.count,
            None => 0,
        }
    }

    /// Calls `visit` with each position of a segment, in ascending order, until it returns false.
    pub(super) fn visit(&self, segment: Segment, mut visit: impl FnMut(Position) -> bool) {
        if let Some(node) = self.subtree(segment) {
            node.each_leaf(&mut |positions| {
                within(positions, segment).iter().copied().all(&mut visit)
            });
        }
    }

    /// The first `limit` positions of a segment.
    pub(super) fn list(&self, segment: Segment, limit: usize) -> Vec<Position> {
        let mut positions = Vec::new();
        self.visit(segment, |position| {
            positions.extend((positions.len() < limit).then_some(position));
            positions.len() < limit
        });
        positions
    }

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
    pub(super) fn insert(&mut self, position: Position) -> bool {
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
                    let is_new =
                        inner.halves[usize::from(position.bit(inner.bit))].insert(position);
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

    /// Replaces this node by a parent of its old value and of a new record, whose position differs
    /// at this bit.
    fn insert_sibling(&mut self, position: Position, bit: u8) {
        let rest = std::mem::take(self);
        let single = Self::leaf(vec![position]);
        self.records = Records::Inner(Box::new(Inner {
            count: rest.len() + 1,
            bit,
            position,
            halves: if position.bit(bit) {
                [rest, single]
            } else {
                [single, rest]
            },
        }));
    }

    /// Removes a record; returns false if the node does not have it.
    pub(super) fn remove(&mut self, position: Position) -> bool {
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

    /// The smallest node with all records of a segment; `None` if there are none. A leaf may have
    /// other records too.
    fn subtree(&self, segment: Segment) -> Option<&Self> {
        let first = *segment.positions().start();
        let mut node = self;
        while let Records::Inner(inner) = &node.records {
            if inner.position.common_bits(first) < inner.bit.min(segment.depth()) {
                return None;
            }
            if segment.depth() <= inner.bit {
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
    let position = positions[0];
    let last = positions[positions.len() - 1];
    let bit = position.common_bits(last);
    let (zeros, ones) =
        positions.split_at(positions.partition_point(|position| !position.bit(bit)));
    Records::Inner(Box::new(Inner {
        count: positions.len(),
        bit,
        position,
        halves: [zeros, ones].map(|half| Node::leaf(half.to_vec())),
    }))
}

/// The positions of a leaf that are in a segment.
fn within(positions: &[Position], segment: Segment) -> &[Position] {
    let range = segment.positions();
    let from = positions.partition_point(|position| position < range.start());
    let to = positions.partition_point(|position| position <= range.end());
    &positions[from..to]
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use kad_core::record::ReplicaClass;
    use kad_core::replication::summary::Prefix;
    use proptest::prelude::*;

    use super::*;

    /// Clustered keys, so that parts of the tree are deep.
    fn bits() -> impl Strategy<Value = u64> {
        prop_oneof![
            any::<u64>(),
            (0u64..200).prop_map(|low| 0xabcd_ef01_2345_0000 | low),
            Just(7u64)
        ]
    }

    proptest! {
            #![proptest_config(ProptestConfig::with_cases(200))]

            #[test]
            fn each_prefix_has_the_fingerprint_and_the_marks_of_its_records(
                steps in prop::collection::vec((bits(), 0u128..50, prop::bool::weighted(0.7)), 0..600),
                parts in prop::collection::vec((bits(), 0u128..50, 0u8..=128), 1..40),
            ) {
                let mut tree = Node::default();
                let mut oracle = BTreeSet::new();
                for (bits, mark, insert) in steps {
                    // Compute hashes while the tree grows.
                    if mark == 0 {
                        let _ = tree.fingerprint_of(Prefix::new(bits, 8).into());
                    }
                    let position = Position::new(bits, mark << 122);
                    if insert {
    prop_assert_eq!(tree.insert(position), oracle.insert(position));
    } else {
    prop_assert_eq!(tree.remove(position), oracle.remove(&position));
    }
                }
                for (key, mark, length) in parts {
                    let bits = u128::from(key) << 64 | mark << 58;
                    let prefix = Segment::of_positions(ReplicaClass::All, bits, length);
                    let shares_bits = |held: &Position| held.common_bits(Position::new(key, mark << 122)) >= length;
                    let held: Vec<_> = oracle.iter().copied().filter(shares_bits).collect();
                    prop_assert_eq!(tree.count_of(prefix), held.len());
                    let expected = Fingerprint::of(held.iter().map(|held| (held.key(), held.mark())));
                    prop_assert_eq!(tree.fingerprint_of(prefix), expected);
                    prop_assert_eq!(tree.list(prefix, usize::MAX), held.clone());
                    prop_assert_eq!(tree.list(prefix, 5), held.into_iter().take(5).collect::<Vec<_>>());
                }
            }
        }

    #[test]
    fn ten_thousand_records_of_one_key_can_be_added_and_removed() {
        let mut tree = Node::default();
        assert!((0..10_000).all(|mark| tree.insert(Position::new(9, mark << 32))));
        assert_eq!(tree.fingerprint_of(Prefix::new(9, 64).into()).count, 10_000);
        assert!((0..10_000).all(|mark| tree.remove(Position::new(9, mark << 32))));
        assert_eq!(
            tree.fingerprint_of(Prefix::ALL.into()),
            Fingerprint::default()
        );
        assert!(matches!(tree.records, Records::Leaf(_)));
    }
}
