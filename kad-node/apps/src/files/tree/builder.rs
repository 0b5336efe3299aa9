//! Builds the tree of a file from its chunks, with one incomplete node per level in memory.

use bytes::Bytes;
use kad_core::Key;
use kad_core::record::{Content, immutable_key};

use super::{Format, Index, MAX_LEVEL, Shape};

/// Takes the chunks of a file in order and returns index nodes as soon as they are complete,
/// children before parents.
///
/// A full node is returned only once another one follows on its level, because until then it may be
/// the root. At most [`MAX_LEVEL`] nodes are held, about 240 KiB.
#[derive(Debug)]
pub(crate) struct TreeBuilder {
    shape: Shape,
    /// The incomplete nodes, from level 1 upwards, at most [`MAX_LEVEL`].
    levels: Vec<PartialNode>,
    total: u64,
    ended: bool,
}

#[derive(Debug, Default)]
struct PartialNode {
    keys: Vec<u8>,
    total: u64,
    /// Number of children, at level 1 of stripes.
    units: u64,
}

/// A complete index node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct IndexNode {
    pub(crate) key: Key,
    pub(crate) level: u8,
    pub(crate) bytes: Bytes,
}

/// Why a stripe was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BuildError {
    /// The tree has [`MAX_LEVEL`] levels and is full.
    Full,
    /// A chunk or stripe is too long, follows a short one, or is empty but not the only one.
    Length,
}

impl TreeBuilder {
    pub(crate) const fn new(shape: Shape) -> Self {
        Self {
            shape,
            levels: Vec::new(),
            total: 0,
            ended: false,
        }
    }

    /// Adds the next stripe, data chunks with their lengths and then parity chunks, and returns the
    /// index nodes that this completes, at most one per level. Without an erasure code, a stripe is
    /// one chunk.
    pub(crate) fn push(
        &mut self,
        data: &[(Key, u64)],
        parity: &[Key],
    ) -> Result<Vec<IndexNode>, BuildError> {
        let chunk = self.shape.chunk;
        let length: u64 = data.iter().map(|(_, length)| length).sum();
        let full = (data.len() as u64).saturating_mul(chunk);
        let lengths_fit = match data {
            [] => false,
            [(_, 0)] => self.levels.is_empty(),
            [whole @ .., (_, last)] => {
                (1..=chunk).contains(last) && whole.iter().all(|(_, length)| *length == chunk)
            }
        };
        if self.ended || !lengths_fit || data.len() as u64 > self.shape.data {
            return Err(BuildError::Length);
        }
        if self.total >= self.shape.capacity(MAX_LEVEL) {
            return Err(BuildError::Full);
        }
        self.ended = length < full || (data.len() as u64) < self.shape.data;
        self.total += length;
        let keys = data.iter().map(|(key, _)| key).chain(parity);
        let keys: Vec<u8> = keys.flat_map(|key| key.to_bytes()).collect();
        let mut complete = Vec::new();
        self.add(0, &keys, length, &mut complete);
        Ok(complete)
    }

    /// The keys of the chunks that no complete index node lists yet.
    pub(crate) fn unindexed(&self) -> impl Iterator<Item = Key> {
        let keys = self.levels.first().map_or(&[][..], |lowest| &lowest.keys);
        keys.as_chunks().0.iter().copied().map(Key::from_bytes)
    }

    /// Returns the remaining nodes, children before parents, so the root is the last. A single
    /// chunk is its own root, unless it is encrypted: then an index node holds the commitment.
    pub(crate) fn finish(mut self) -> Vec<IndexNode> {
        let mut complete = Vec::new();
        let mut level = 0;
        while level + 1 < self.levels.len() {
            self.close(level, &mut complete);
            level += 1;
        }
        let format = self.shape.format;
        if self.total > self.shape.chunk || format.commitment.is_some() {
            complete.extend(self.levels.last().map(|top| node(format, level, top)));
        }
        complete
    }

    fn add(&mut self, level: usize, keys: &[u8], total: u64, complete: &mut Vec<IndexNode>) {
        let full = match level {
            0 => self.shape.stripes,
            _ => self.shape.max_children(level as u8 + 1),
        };
        if self.levels.len() == level {
            self.levels.push(PartialNode::default());
        } else if self.levels[level].units >= full {
            self.close(level, complete);
        }
        let partial = &mut self.levels[level];
        partial.keys.extend(keys);
        partial.total += total;
        partial.units += 1;
    }

    /// Completes the node of a level and adds its key to the level above.
    fn close(&mut self, level: usize, complete: &mut Vec<IndexNode>) {
        let partial = std::mem::take(&mut self.levels[level]);
        let node = node(self.shape.format, level, &partial);
        let key = node.key;
        complete.push(node);
        self.add(level + 1, &key.to_bytes(), partial.total, complete);
    }
}

fn node(format: Format, level: usize, partial: &PartialNode) -> IndexNode {
    // `push` refuses chunks that would need a level above MAX_LEVEL.
    let level = level as u8 + 1;
    let bytes = Index::write(format, level, partial.total, &partial.keys);
    IndexNode {
        key: immutable_key(Content::Index, &bytes),
        level,
        bytes,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::shape::tests::{limits, shape};
    use super::*;
    use crate::files::ErasureCode;

    /// A key that contains the number of its chunk.
    fn key(chunk: u64) -> Key {
        Key::from_limbs([7, 7, 7, chunk])
    }

    fn parity(stripe: u64, parity: u64) -> Vec<Key> {
        (0..parity)
            .map(|i| Key::from_limbs([9, 9, i, stripe]))
            .collect()
    }

    /// A simple implementation for comparison: it holds all keys of a level and groups them until
    /// one is left. The children of a level 1 node are stripes.
    fn oracle(lengths: &[u64], shape: Shape) -> (Vec<IndexNode>, Option<IndexNode>) {
        let format = shape.format;
        let stripes = lengths.chunks(shape.data as usize).zip(0..);
        let mut level: Vec<(Vec<Key>, u64)> = stripes
            .map(|(stripe, number)| {
                let first = number * shape.data;
                let data = (first..).take(stripe.len()).map(key);
                let keys = data.chain(parity(number, shape.parity)).collect();
                (keys, stripe.iter().sum())
            })
            .collect();
        let mut nodes: Vec<IndexNode> = Vec::new();
        let mut fan_out = shape.stripes;
        for number in 1.. {
            if level.len() == 1 && number > 1 || lengths.len() == 1 && format.commitment.is_none() {
                break;
            }
            level = level
                .chunks(fan_out as usize)
                .map(|children| {
                    let total = children.iter().map(|(_, total)| total).sum::<u64>();
                    let mut bytes = vec![3, number];
                    bytes.extend(total.to_be_bytes());
                    bytes.extend(
                        format
                            .code
                            .map_or([0; 2], |code| [code.data(), code.parity()]),
                    );
                    bytes.extend([0, 0]);
                    bytes.extend(
                        children
                            .iter()
                            .flat_map(|(keys, _)| keys)
                            .flat_map(|key| key.to_bytes()),
                    );
                    let key = immutable_key(Content::Index, &bytes);
                    nodes.push(IndexNode {
                        key,
                        level: number,
                        bytes: bytes.into(),
                    });
                    (vec![key], total)
                })
                .collect();
            fan_out = shape.max_children(2);
        }
        let root = nodes.pop();
        (nodes, root)
    }

    fn lengths(total: u64, chunk: u64) -> Vec<u64> {
        let count = total.div_ceil(chunk).max(1);
        (0..count).map(|i| (total - i * chunk).min(chunk)).collect()
    }

    /// The nodes that a builder returns for a file, or the number of chunks that it took before it
    /// refused one.
    fn build(lengths: &[u64], shape: Shape) -> Result<(Vec<IndexNode>, Option<IndexNode>), u64> {
        let mut builder = TreeBuilder::new(shape);
        let mut given = Vec::new();
        for (stripe, number) in lengths.chunks(shape.data as usize).zip(0..) {
            let first = number * shape.data;
            let data: Vec<_> = (first..).map(key).zip(stripe.iter().copied()).collect();
            match builder.push(&data, &parity(number, shape.parity)) {
                Ok(nodes) => given.extend(nodes),
                Err(refusal) => {
                    assert_eq!(refusal, BuildError::Full);
                    return Err(first);
                }
            }
            assert!(builder.levels.len() <= usize::from(MAX_LEVEL));
            for (level, partial) in (1..).zip(&builder.levels) {
                assert!(partial.keys.len() as u64 <= shape.max_children(level) * 32);
            }
        }
        given.extend(builder.finish());
        let root = given.pop();
        Ok((given, root))
    }

    proptest! {
        #[test]
        fn every_file_has_the_same_tree_as_in_a_simple_implementation(
            total in 0_u64..700,
            half_chunk in 1_u64..6,
            fan_out in 2_u64..6,
        ) {
            let chunk = 2 * half_chunk;
            let lengths = lengths(total, chunk);
            let shape = shape(chunk, fan_out);
            match build(&lengths, shape) {
                Err(taken) => prop_assert_eq!(taken, fan_out.pow(u32::from(MAX_LEVEL))),
                Ok((mut given, root)) => {
                    prop_assert!(lengths.len() as u64 <= fan_out.pow(u32::from(MAX_LEVEL)));
                    let (mut expected, expected_root) = oracle(&lengths, shape);
                    prop_assert_eq!(root, expected_root);
                    given.sort_by_key(|node| (node.level, node.key));
                    expected.sort_by_key(|node| (node.level, node.key));
                    prop_assert_eq!(given, expected);
                }
            }
        }

        #[test]
        fn every_erasure_coded_file_has_the_same_tree_as_in_a_simple_implementation(
            total in 0_u64..700,
            chunk in 2_u64..12,
            fan_out in 9_u64..14,
            data in 1_u8..5,
            parity in 1_u8..4,
        ) {
            let format = Format { code: ErasureCode::new(data, parity).ok(), ..Format::default() };
            let shape = limits(chunk, fan_out).shape(format).unwrap();
            let lengths = lengths(total, shape.chunk);
            let (mut given, root) = build(&lengths, shape).unwrap();
            let (mut expected, expected_root) = oracle(&lengths, shape);
            prop_assert_eq!(root, expected_root);
            given.sort_by_key(|node| (node.level, node.key));
            expected.sort_by_key(|node| (node.level, node.key));
            prop_assert_eq!(given, expected);
        }
    }

    #[test]
    fn chunks_of_impossible_lengths_are_refused() {
        let mut builder = TreeBuilder::new(shape(10, 2));
        assert_eq!(builder.push(&[(key(0), 11)], &[]), Err(BuildError::Length));
        assert_eq!(builder.push(&[], &[]), Err(BuildError::Length));
        assert_eq!(
            builder.push(&[(key(0), 10); 2], &[]),
            Err(BuildError::Length)
        );
        assert_eq!(builder.push(&[(key(0), 10)], &[]), Ok(Vec::new()));
        assert_eq!(
            builder.push(&[(key(1), 0)], &[]),
            Err(BuildError::Length),
            "only the first chunk may be empty"
        );
        assert_eq!(builder.push(&[(key(1), 9)], &[]), Ok(Vec::new()));
        assert_eq!(
            builder.push(&[(key(2), 10)], &[]),
            Err(BuildError::Length),
            "no chunk may follow a short one"
        );
        assert_eq!(TreeBuilder::new(shape(10, 2)).finish(), []);
    }

    #[test]
    fn no_stripe_may_follow_one_that_is_not_full() {
        let format = Format {
            code: ErasureCode::new(3, 1).ok(),
            commitment: None,
            ..Format::default()
        };
        let mut builder = TreeBuilder::new(limits(10, 9).shape(format).unwrap());
        let parity = [key(9)];
        assert_eq!(
            builder.push(&[(key(0), 9), (key(1), 10)], &parity),
            Err(BuildError::Length)
        );
        assert_eq!(
            builder.push(&[(key(0), 10), (key(1), 10)], &parity),
            Ok(Vec::new())
        );
        assert_eq!(
            builder.push(&[(key(2), 10)], &parity),
            Err(BuildError::Length)
        );
    }
}
