//! Determines the records of a file from the index nodes on this node's disk, without the network.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kad_core::Key;

use super::tree::{Format, SizeLimits, Step, TreeReader};

/// A file, as far as its index nodes are on this disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LocalTree {
    pub(super) format: Format,
    /// Bytes of its data chunks.
    pub(super) bytes: u64,
    /// Number of its data chunks, parity chunks and index nodes, computed from the root.
    pub(super) positions: u64,
    /// The distinct keys of its records.
    pub(super) keys: BTreeSet<Key>,
    /// Whether all index nodes are on this disk, so that `keys` is complete.
    pub(super) is_complete: bool,
}

impl LocalTree {
    /// Reads the tree below a root, with index nodes from `index`. `None` if `root` is invalid.
    ///
    /// A malicious tree may name one index node at a thousand positions, and that node another, so that five records
    /// describe more chunks than exist. Therefore each index node is read once, and the work is limited by the index
    /// nodes on this disk.
    pub(super) fn read(
        key: Key,
        root: &Bytes,
        limits: SizeLimits,
        mut index: impl FnMut(Key) -> Option<Bytes>,
    ) -> Option<Self> {
        let mut reader = TreeReader::new(root, limits).ok()?;
        let mut keys = BTreeSet::from([key]);
        let mut opened: BTreeMap<Key, (u8, u64)> = BTreeMap::new();
        let is_complete = loop {
            match reader.step() {
                Step::Stripe(stripe) => keys.extend(stripe.keys()),
                Step::Index(position) => {
                    keys.insert(position.key);
                    let size = (position.level, position.length);
                    match opened.insert(position.key, size) {
                        Some(before) if before == size => reader.skip(),
                        None if index(position.key).is_some_and(|bytes| reader.open(&bytes).is_ok()) => {}
                        // The node is missing or invalid. One node cannot be valid for two levels or totals.
                        _ => break false,
                    }
                }
                Step::Done => break true,
            }
        };
        Some(Self {
            format: reader.shape.format,
            bytes: reader.total,
            positions: reader.shape.children(1, reader.total) + reader.shape.index_nodes(reader.total),
            keys,
            is_complete,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use kad_core::record::{Content, immutable_key};

    use super::super::tree::{MAX_CHILDREN, MAX_CHUNK, MAX_LEVEL, TreeBuilder, children, node};
    use super::*;

    /// Values so small that trees are deep.
    fn limits() -> SizeLimits {
        SizeLimits::of_network(150)
    }

    #[test]
    fn a_tree_counts_all_records_and_is_incomplete_if_an_index_node_is_missing() {
        for count in [1, 4, 5, 100] {
            let shape = limits().shape(Format::default()).unwrap();
            let mut builder = TreeBuilder::new(shape);
            let mut nodes = HashMap::new();
            for number in 0..count + 1 {
                let data = [(Key::from_limbs([0, 0, 0, number]), shape.chunk)];
                let complete = builder.push(&data, &[]).unwrap();
                nodes.extend(complete.into_iter().map(|node| (node.key, node.bytes)));
            }
            let mut rest = builder.finish();
            let root = rest.pop().unwrap();
            nodes.extend(rest.into_iter().map(|node| (node.key, node.bytes)));
            let get = |key: Key| nodes.get(&key).cloned();
            let tree = LocalTree::read(root.key, &root.bytes, limits(), get).unwrap();
            let size = |tree: &LocalTree| (tree.format, tree.bytes, tree.positions);
            assert!(tree.is_complete);
            assert_eq!(
                (shape.children(1, tree.bytes), shape.index_nodes(tree.bytes)),
                (count + 1, nodes.len() as u64 + 1)
            );
            assert_eq!(tree.keys.len() as u64, tree.positions);
            let mut below: BTreeSet<Key> = children(&root.bytes, limits()).into_iter().collect();
            nodes
                .values()
                .for_each(|node| below.extend(children(node, limits())));
            assert!(nodes.keys().all(|key| below.contains(key)) && !below.contains(&root.key));
            if !nodes.is_empty() {
                let cut = LocalTree::read(root.key, &root.bytes, limits(), |_| None).unwrap();
                assert!(size(&cut) == size(&tree) && cut.keys.len() < tree.keys.len() && !cut.is_complete);
            }
        }
        let none = Bytes::from_static(b"no index");
        assert_eq!(LocalTree::read(Key::default(), &none, limits(), |_| None), None);
        assert!(children(&none, limits()).is_empty());
    }

    #[test]
    fn an_index_node_that_a_tree_names_everywhere_is_read_once() {
        let chunk = Key::from_limbs([7; 4]);
        let (mut below, mut total) = (chunk, MAX_CHUNK);
        let mut nodes = HashMap::new();
        for level in 1..MAX_LEVEL {
            total *= MAX_CHILDREN;
            let keys = below.to_bytes().repeat(MAX_CHILDREN as usize);
            let bytes = node(Format::default(), level, total, &keys);
            below = immutable_key(Content::FileIndex, &bytes);
            nodes.insert(below, bytes);
        }
        let mut read = 0;
        let tree = LocalTree::read(
            below,
            &nodes[&below],
            SizeLimits::of_network(kad_core::MAX_VALUE),
            |key| {
                read += 1;
                assert!(read < 100, "an index node is read repeatedly");
                nodes.get(&key).cloned()
            },
        );
        let tree = tree.unwrap();
        let positions = (0..=3).map(|level| MAX_CHILDREN.pow(level));
        assert_eq!(tree.positions, positions.sum::<u64>());
        assert!(tree.is_complete && tree.keys.len() == 4 && read == 2);
    }

    #[test]
    fn a_tree_with_one_index_node_at_positions_of_two_sizes_is_incomplete() {
        let shape = limits().shape(Format::default()).unwrap();
        let fan = shape.max_children(1);
        let leaf = node(
            Format::default(),
            1,
            fan * shape.chunk,
            &[7; 32].repeat(fan as usize),
        );
        let key = immutable_key(Content::FileIndex, &leaf);
        // The second position has space for one chunk.
        let total = (fan + 1) * shape.chunk;
        let root = node(Format::default(), 2, total, &key.to_bytes().repeat(2));
        let root_key = immutable_key(Content::FileIndex, &root);
        let tree = LocalTree::read(root_key, &root, limits(), |_| Some(leaf.clone())).unwrap();
        assert!(!tree.is_complete);
    }
}
