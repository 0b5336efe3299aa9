//! Reads the tree of a file from its root, depth first, with one index node per level in memory.

use bytes::Bytes;
use kad_core::Key;

use super::{Index, IndexError, Shape, SizeLimits};

/// Returns the chunks of a file in order and requests index nodes when they are needed.
///
/// Index nodes are untrusted: their level and total must match their position. At most
/// [`MAX_LEVEL`](super::MAX_LEVEL) nodes are held, about 240 KiB.
#[derive(Debug, Clone)]
pub(crate) struct TreeReader {
    limits: SizeLimits,
    pub(crate) shape: Shape,
    /// Bytes of all data chunks; for an encrypted file this is more than its size.
    pub(crate) total: u64,
    /// The open nodes from the root to the current position.
    path: Vec<OpenNode>,
    /// The index node that [`open`](Self::open) needs next.
    requested: Option<Position>,
    /// Offset and number of the next stripe.
    offset: u64,
    stripes: u64,
}

#[derive(Debug, Clone)]
struct OpenNode {
    index: Index,
    /// Position of the next key.
    next: u64,
    /// At level 1, bytes of the data chunks already returned.
    consumed: u64,
}

/// A position in the tree and the record that belongs there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Position {
    /// Key of the index node or chunk.
    pub(crate) key: Key,
    /// Its level; 0 for a chunk.
    pub(crate) level: u8,
    /// Offset of its first byte among the data chunks.
    pub(crate) offset: u64,
    /// Bytes of the data chunks in or below it.
    pub(crate) length: u64,
}

/// Chunks that restore each other; without an erasure code a single chunk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Stripe {
    /// Number of the stripe in the file, from 0.
    pub(crate) number: u64,
    /// Its data chunks, at least 1.
    pub(crate) data: Vec<Position>,
    /// Keys of its parity chunks.
    pub(crate) parity: Vec<Key>,
}

impl Stripe {
    /// Number of its data and parity chunks.
    pub(crate) const fn len(&self) -> usize {
        self.data.len() + self.parity.len()
    }

    /// The keys of its data chunks, then those of its parity chunks.
    pub(crate) fn keys(&self) -> Vec<Key> {
        let data = self.data.iter().map(|position| position.key);
        data.chain(self.parity.iter().copied()).collect()
    }
}

/// Result of [`TreeReader::step`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    /// The next stripe.
    Stripe(Stripe),
    /// This index node must be passed to [`TreeReader::open`] first. Until then, each call returns
    /// the same step.
    Index(Position),
    /// The end of the file.
    Done,
}

impl TreeReader {
    pub(crate) fn new(root: &Bytes, limits: SizeLimits) -> Result<Self, IndexError> {
        let index = Index::parse_root(root, limits)?;
        Ok(Self {
            limits,
            shape: index.shape,
            requested: None,
            offset: 0,
            total: index.total,
            stripes: 0,
            path: vec![OpenNode::new(index)],
        })
    }

    pub(crate) fn step(&mut self) -> Step {
        if let Some(requested) = self.requested {
            return Step::Index(requested);
        }
        while let Some(open) = self.path.last_mut() {
            if open.index.level == 1 {
                if let Some(stripe) = open.stripe(self.stripes, &mut self.offset) {
                    self.stripes += 1;
                    return Step::Stripe(stripe);
                }
            } else if let Some((key, length)) = open.index.child(open.next) {
                open.next += 1;
                let position = Position {
                    key,
                    level: open.index.level - 1,
                    offset: self.offset,
                    length,
                };
                self.requested = Some(position);
                return Step::Index(position);
            }
            self.path.pop();
        }
        Step::Done
    }

    /// Takes the index node that [`step`](Self::step) requested. An invalid one is refused and
    /// changes nothing.
    pub(crate) fn open(&mut self, bytes: &Bytes) -> Result<(), IndexError> {
        if let Some(position) = self.requested {
            let index = Index::parse_at(
                bytes,
                position.level,
                position.length,
                self.limits,
                self.shape,
            )?;
            self.path.push(OpenNode::new(index));
            self.requested = None;
        }
        Ok(())
    }

    /// Skips the index node that [`step`](Self::step) requested and all chunks below it.
    pub(crate) fn skip(&mut self) {
        if let Some(position) = self.requested.take() {
            self.offset += position.length;
            self.stripes += position.length.div_ceil(self.shape.chunk * self.shape.data);
        }
    }
}

impl OpenNode {
    fn new(index: Index) -> Self {
        Self {
            index,
            next: 0,
            consumed: 0,
        }
    }

    /// Returns the next stripe of a level 1 node and advances.
    fn stripe(&mut self, number: u64, offset: &mut u64) -> Option<Stripe> {
        let shape = self.index.shape;
        let mut data = Vec::new();
        while (data.len() as u64) < shape.data && self.consumed < self.index.total {
            let length = shape.chunk.min(self.index.total - self.consumed);
            data.push(Position {
                key: self.index.key(self.next)?,
                level: 0,
                offset: *offset,
                length,
            });
            self.next += 1;
            self.consumed += length;
            *offset += length;
        }
        if data.is_empty() {
            return None;
        }
        let parity: Option<Vec<Key>> = (self.next..self.next + shape.parity)
            .map(|position| self.index.key(position))
            .collect();
        self.next += shape.parity;
        Some(Stripe {
            number,
            data,
            parity: parity?,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use proptest::prelude::*;

    use super::super::shape::tests::{limits, shape};
    use super::super::{Format, MAX_LEVEL, TreeBuilder};
    use super::*;
    use crate::files::ErasureCode;

    /// The key of a numbered chunk; `parity` is 0 for data chunks.
    fn key(parity: u64, number: u64) -> Key {
        Key::from_limbs([0, 0, parity, number])
    }

    /// The index nodes of a file with numbered chunks.
    fn build(total: u64, shape: Shape) -> Option<(HashMap<Key, Bytes>, Bytes)> {
        let mut builder = TreeBuilder::new(shape);
        let mut nodes = Vec::new();
        let chunks: Vec<_> = (0..total.div_ceil(shape.chunk))
            .map(|i| (key(0, i), (total - i * shape.chunk).min(shape.chunk)))
            .collect();
        for (stripe, number) in chunks.chunks(shape.data as usize).zip(0..) {
            let parity: Vec<_> = (1..=shape.parity).map(|i| key(i, number)).collect();
            nodes.extend(builder.push(stripe, &parity).ok()?);
        }
        nodes.extend(builder.finish());
        let root = nodes.pop()?;
        Some((
            nodes
                .into_iter()
                .map(|node| (node.key, node.bytes))
                .collect(),
            root.bytes,
        ))
    }

    proptest! {
        #[test]
        fn the_chunks_of_a_tree_are_read_in_the_order_in_which_it_was_built(
            total in 1_u64..700,
            half_chunk in 1_u64..6,
            fan_out in 2_u64..6,
        ) {
            let chunk = 2 * half_chunk;
            let Some((nodes, root)) = build(total, shape(chunk, fan_out)) else {
                return Ok(());
            };
            let mut reader = TreeReader::new(&root, limits(chunk, fan_out)).unwrap();
            prop_assert_eq!(reader.total, total);
            let mut next = 0;
            let mut opened = 0;
            loop {
                match reader.step() {
                    Step::Stripe(stripe) => {
                        let length = (total - next * chunk).min(chunk);
                        let position = Position { key: key(0, next), level: 0, offset: next * chunk, length };
                        prop_assert_eq!(stripe, Stripe { number: next, data: vec![position], parity: vec![] });
                        next += 1;
                    }
                    Step::Index(position) => {
                        prop_assert_eq!(reader.step(), Step::Index(position), "a repeated call returns the same step");
                        reader.open(&nodes[&position.key]).unwrap();
                        opened += 1;
                    }
                    Step::Done => break,
                }
                prop_assert!(reader.path.len() <= usize::from(MAX_LEVEL));
            }
            prop_assert_eq!(next, total.div_ceil(chunk));
            prop_assert_eq!(opened, nodes.len());
            prop_assert_eq!(reader.step(), Step::Done);
        }

        #[test]
        fn the_stripes_of_an_erasure_coded_file_are_read_in_order(
            total in 1_u64..700,
            chunk in 2_u64..12,
            fan_out in 9_u64..14,
            data in 1_u8..5,
            parity in 1_u8..4,
        ) {
            let format = Format { code: ErasureCode::new(data, parity).ok(), ..Format::default() };
            let limits = limits(chunk, fan_out);
            let shape = limits.shape(format).unwrap();
            let Some((nodes, root)) = build(total, shape) else {
                prop_assert!(total <= shape.chunk);
                return Ok(());
            };
            let mut reader = TreeReader::new(&root, limits).unwrap();
            let mut next = 0;
            let mut opened = 0;
            let mut stripes = 0;
            loop {
                match reader.step() {
                    Step::Stripe(stripe) => {
                        prop_assert_eq!(stripe.number, stripes);
                        let expected: Vec<_> = (1..=u64::from(parity)).map(|i| key(i, stripes)).collect();
                        prop_assert_eq!(stripe.parity, expected);
                        prop_assert!(stripe.data.len() <= usize::from(data));
                        for position in stripe.data {
                            let offset = next * shape.chunk;
                            let length = (total - offset).min(shape.chunk);
                            prop_assert_eq!(position, Position { key: key(0, next), level: 0, offset, length });
                            next += 1;
                        }
                        stripes += 1;
                    }
                    Step::Index(position) => {
                        reader.open(&nodes[&position.key]).unwrap();
                        opened += 1;
                    }
                    Step::Done => break,
                }
            }
            prop_assert_eq!(next, total.div_ceil(shape.chunk));
            prop_assert_eq!(stripes, next.div_ceil(u64::from(data)));
            prop_assert_eq!(opened, nodes.len());
        }

        #[test]
        fn an_index_node_is_refused_at_positions_of_another_level_or_total(
            total in 60_u64..400,
            half_chunk in 1_u64..3,
            fan_out in 3_u64..5,
        ) {
            let chunk = 2 * half_chunk;
            let Some((nodes, root)) = build(total, shape(chunk, fan_out)) else {
                return Ok(());
            };
            let mut reader = TreeReader::new(&root, limits(chunk, fan_out)).unwrap();
            loop {
                match reader.step() {
                    Step::Stripe(_) => {}
                    Step::Done => break,
                    Step::Index(position) => {
                        for other in nodes.values().chain([&root]) {
                            let claim = (other[1], u64::from_be_bytes(other[2..10].try_into().unwrap()));
                            if claim == (position.level, position.length) {
                                continue;
                            }
                            let refusal = reader.open(other).unwrap_err();
                            let named = matches!(
                                refusal,
                                IndexError::OtherLevel { .. } | IndexError::OtherTotal { .. }
                            );
                            prop_assert!(named, "{}", refusal);
                        }
                        prop_assert_eq!(reader.step(), Step::Index(position), "a refusal changes nothing");
                        reader.open(&nodes[&position.key]).unwrap();
                    }
                }
            }
        }
    }

    #[test]
    fn skipped_nodes_do_not_change_the_numbers_and_offsets_of_later_stripes() {
        let format = Format {
            code: ErasureCode::new(2, 1).ok(),
            commitment: None,
            ..Format::default()
        };
        let limits = limits(4, 8);
        let (nodes, root) = build(100, limits.shape(format).unwrap()).unwrap();
        let read_tree = |skipped: &[u64]| {
            let mut reader = TreeReader::new(&root, limits).unwrap();
            let mut stripes = Vec::new();
            let mut leaves = 0;
            loop {
                match reader.step() {
                    Step::Stripe(stripe) => stripes.push(stripe),
                    Step::Index(Position { level: 1, .. }) if skipped.contains(&leaves) => {
                        reader.skip();
                        leaves += 1;
                    }
                    Step::Index(position) => {
                        reader.open(&nodes[&position.key]).unwrap();
                        leaves += u64::from(position.level == 1);
                    }
                    Step::Done => return (stripes, leaves),
                }
            }
        };
        let (whole, leaves) = read_tree(&[]);
        let (parts, _) = read_tree(&[0, 2]);
        assert!(leaves > 3 && parts.len() < whole.len());
        let remains = |stripe: &&Stripe| parts.iter().any(|part| part.number == stripe.number);
        assert_eq!(
            parts,
            whole.iter().filter(remains).cloned().collect::<Vec<_>>()
        );
        assert!(read_tree(&(0..leaves).collect::<Vec<_>>()).0.is_empty());
    }

    #[test]
    fn a_root_whose_total_exceeds_that_of_its_children_fails_at_the_first_child() {
        let small = Index::write(Format::default(), 1, 20, &[1; 64]);
        let root = Index::write(Format::default(), 2, 60, &[2; 64]);
        let mut reader = TreeReader::new(&root, limits(10, 3)).unwrap();
        assert!(matches!(reader.step(), Step::Index(position) if position.length == 30));
        let found = 20;
        let expected = 30;
        assert_eq!(
            reader.open(&small),
            Err(IndexError::OtherTotal { found, expected })
        );
    }
}
