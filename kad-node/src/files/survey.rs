//! Determines the records of a file from the index nodes on this node's disk, without the network.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kad_core::{Key, ReplicaClass};

use super::Code;
use super::tree::{SizeLimits, Step, TreeReader, children};

/// Size and format of a file, computed from its root.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Survey {
    pub(crate) chunks: u64,
    pub(crate) parity: u64,
    pub(crate) indexes: u64,
    /// Bytes of its data chunks.
    pub(crate) bytes: u64,
    pub(crate) is_encrypted: bool,
    pub(crate) code: Option<Code>,
    /// The replica class of its chunks.
    pub(crate) replicas: ReplicaClass,
}

/// The records of a file, as far as its index nodes are on this disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Tree {
    pub(crate) survey: Survey,
    /// The distinct keys of its records.
    pub(crate) keys: BTreeSet<Key>,
    /// Whether all index nodes are on this disk, so that `keys` is complete.
    pub(crate) is_complete: bool,
}

/// Reads the tree below a root, with index nodes from `index`. `None` if `root` is not a valid root in a network with
/// this largest value.
///
/// A malicious tree may name one index node at a thousand positions, and that node another, so that five records
/// describe more chunks than exist. Therefore each index node is read once, and the effort is limited by the index
/// nodes on this disk. Its content at other positions follows from the first.
pub(crate) fn survey(
    key: Key,
    root: &Bytes,
    max_value: usize,
    mut index: impl FnMut(Key) -> Option<Bytes>,
) -> Option<Tree> {
    let mut reader = TreeReader::new(root, SizeLimits::of_network(max_value)).ok()?;
    let (shape, bytes) = (reader.shape(), reader.total());
    let chunks = bytes.div_ceil(shape.chunk());
    let stripes = chunks.div_ceil(shape.data());
    let format = shape.format();
    let mut survey = Survey {
        chunks,
        parity: stripes * shape.parity(),
        indexes: 0,
        bytes,
        is_encrypted: format.commitment.is_some(),
        code: format.code,
        replicas: format.replicas,
    };
    let mut nodes = stripes.div_ceil(shape.stripes());
    for level in 2.. {
        survey.indexes += nodes;
        if nodes <= 1 {
            break;
        }
        nodes = nodes.div_ceil(shape.most_children(level));
    }
    let mut keys = BTreeSet::from([key]);
    let mut opened: BTreeMap<Key, (u8, u64)> = BTreeMap::new();
    let is_complete = loop {
        match reader.step() {
            Step::Stripe(stripe) => {
                keys.extend(stripe.data.iter().map(|position| position.key));
                keys.extend(stripe.parity);
            }
            Step::Index(position) => {
                keys.insert(position.key);
                let size = (position.level, position.length);
                match opened.insert(position.key, size) {
                    Some(before) if before == size => reader.skip(),
                    // One node cannot be valid for two levels or totals.
                    Some(_) => break false,
                    None => match index(position.key).map(|bytes| reader.open(&bytes)) {
                        Some(Ok(())) => {}
                        _ => break false,
                    },
                }
            }
            Step::Done => break true,
        }
    };
    Some(Tree {
        survey,
        keys,
        is_complete,
    })
}

/// The keys of the index nodes that an index node lists. Those are not roots of files themselves.
pub(crate) fn indexes_below(index: &Bytes, max_value: usize) -> Vec<Key> {
    children(index, SizeLimits::of_network(max_value))
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use kad_core::record::{Content, immutable_key};

    use super::super::tree::{Format, MAX_CHILDREN, MAX_CHUNK, MAX_LEVEL, Root, TreeBuilder, node};
    use super::*;

    /// A largest value so small that trees are deep.
    const MAX_VALUE: usize = 150;

    #[test]
    fn a_survey_counts_all_records_and_is_incomplete_if_an_index_node_is_missing() {
        for count in [1, 4, 5, 100] {
            let shape = SizeLimits::of_network(MAX_VALUE)
                .shape(Format::default())
                .unwrap();
            let mut builder = TreeBuilder::new(shape);
            let mut nodes = HashMap::new();
            for number in 0..count + 1 {
                let data = [(Key::from_limbs([0, 0, 0, number]), shape.chunk())];
                let complete = builder.push(&data, &[]).unwrap();
                nodes.extend(complete.into_iter().map(|node| (node.key, node.bytes)));
            }
            let (rest, Root::Index(root)) = builder.finish().unwrap() else {
                panic!("{count} chunks have a root");
            };
            nodes.extend(rest.into_iter().map(|node| (node.key, node.bytes)));
            let get = |key: Key| nodes.get(&key).cloned();
            let tree = survey(root.key, &root.bytes, MAX_VALUE, get).unwrap();
            let (whole, keys) = (tree.survey, tree.keys);
            assert!(tree.is_complete);
            assert_eq!((whole.chunks, whole.indexes), (count + 1, nodes.len() as u64 + 1));
            assert_eq!(keys.len() as u64, whole.chunks + whole.indexes);
            let mut below: BTreeSet<Key> = indexes_below(&root.bytes, MAX_VALUE).into_iter().collect();
            nodes
                .values()
                .for_each(|node| below.extend(indexes_below(node, MAX_VALUE)));
            assert!(nodes.keys().all(|key| below.contains(key)) && !below.contains(&root.key));
            if !nodes.is_empty() {
                let cut = survey(root.key, &root.bytes, MAX_VALUE, |_| None).unwrap();
                assert!(cut.survey == whole && cut.keys.len() < keys.len() && !cut.is_complete);
            }
        }
        let none = Bytes::from_static(b"no index");
        assert_eq!(survey(Key::default(), &none, MAX_VALUE, |_| None), None);
        assert!(indexes_below(&none, MAX_VALUE).is_empty());
    }

    #[test]
    fn an_index_node_that_a_tree_names_everywhere_is_read_once() {
        let chunk = Key::from_limbs([7; 4]);
        let (mut below, mut total) = (chunk, MAX_CHUNK);
        let mut nodes = HashMap::new();
        for level in 1..=MAX_LEVEL {
            total *= MAX_CHILDREN;
            let keys = below.to_bytes().repeat(MAX_CHILDREN as usize);
            let bytes = node(Format::default(), level, total, &keys);
            below = immutable_key(Content::FileIndex, &bytes);
            nodes.insert(below, bytes);
        }
        let mut read = 0;
        let tree = survey(below, &nodes[&below], 64 * 1024, |key| {
            read += 1;
            assert!(read < 100, "an index node is read repeatedly");
            nodes.get(&key).cloned()
        });
        let tree = tree.unwrap();
        assert_eq!(tree.survey.chunks, MAX_CHILDREN.pow(4));
        assert!(tree.is_complete && tree.keys.len() == 5 && read == 3);
    }

    #[test]
    fn a_tree_with_one_index_node_at_positions_of_two_sizes_is_incomplete() {
        let shape = SizeLimits::of_network(MAX_VALUE)
            .shape(Format::default())
            .unwrap();
        let fan = shape.most_children(1);
        let leaf = node(
            Format::default(),
            1,
            fan * shape.chunk(),
            &[7; 32].repeat(fan as usize),
        );
        let key = immutable_key(Content::FileIndex, &leaf);
        // The second position has space for one chunk.
        let total = (fan + 1) * shape.chunk();
        let root = node(Format::default(), 2, total, &key.to_bytes().repeat(2));
        let root_key = immutable_key(Content::FileIndex, &root);
        let tree = survey(root_key, &root, MAX_VALUE, |_| Some(leaf.clone())).unwrap();
        assert!(!tree.is_complete);
    }
}
