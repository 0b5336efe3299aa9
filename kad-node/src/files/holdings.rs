//! Lists a node's own records as files and single records, also from a data directory without a running node.
//!
//! The store marks the node's own records, but not which of them form a file. That follows from the records: a file is
//! the tree below an index node that no other index node names. So files are found however they were stored, with
//! [`Files::pin`] or [`FileOptions::pin`](crate::files::FileOptions::pin).
//!
//! This module does not use the network. A running node can count the replicas of a [`Holding`] with
//! [`Node::census`](crate::Node::census) for its sample of keys.

mod directory;

use std::collections::{BTreeMap, BTreeSet};

use kad_core::record::Content;
use kad_core::{Key, Kind, NodeId, Record, RecordError, ReplicaClass, Rules, Slot, UnixTime};
use kad_net::WireAddress;
use kad_store::{Reader, Scan, StoreError};

pub use self::directory::{Forgotten, Holdings, HoldingsError};
use super::{Code, Files, Tree, indexes_below, survey};
use crate::clock::unix_now;
use crate::error::NodeError;
use crate::node::Node;

/// The most holdings in a [`Listing`]; further ones are only counted.
pub const MAX_LISTED: usize = 10_000;

/// The most keys in the sample of a holding, not counting its root. A census of each key takes about 20 requests.
pub const MAX_SAMPLE: u64 = 32;

/// Records per read of the store.
const PAGE: usize = 1024;

/// A file among the node's own records, or a single record that belongs to no file.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Holding {
    /// The key of the file or record.
    pub key: Key,
    /// What it contains.
    pub kind: HoldingKind,
    /// Number of its records.
    pub records: u64,
    /// Number of its records that are absent from the store or have expired.
    pub missing: u64,
    /// Bytes of its value, or of the file's data chunks.
    pub bytes: u64,
    /// When a signed record expires, unless it is signed again before. `None` for files and values, which stay until
    /// they are [removed](Holdings::unpin).
    pub until: Option<UnixTime>,
    /// A sample of the keys of its records, evenly spread: the root and up to [`MAX_SAMPLE`] others.
    pub sample: Vec<Key>,
}

/// The content of a [`Holding`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum HoldingKind {
    /// A file with index nodes.
    File {
        /// Whether it is encrypted.
        is_encrypted: bool,
        /// Its erasure code, if it has parity.
        code: Option<Code>,
        /// The replica class of its chunks.
        replicas: ReplicaClass,
    },
    /// A file on the list of pinned files whose root has not been fetched yet.
    Wanted,
    /// A value, or a file of a single chunk.
    Value,
    /// A mutable record.
    Mutable {
        /// Its sequence number.
        seq: u64,
        /// Whether it is a tombstone.
        is_deleted: bool,
    },
    /// A provider record.
    Provider {
        /// The node that signed it.
        provider: NodeId,
        /// Whether it withdraws an earlier one.
        is_withdrawn: bool,
    },
}

/// All holdings of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Listing {
    /// Files, then values, mutable records and provider records, each sorted by key; at most [`MAX_LISTED`].
    pub holdings: Vec<Holding>,
    /// Number of further holdings.
    pub more: u64,
    /// Number of own records that are damaged on this disk.
    pub damaged: u64,
}

/// An immutable record of the node's own that has not expired.
#[derive(Debug, Clone, Copy)]
struct OwnValue {
    content: Content,
    bytes: u64,
}

/// All of the node's own records.
struct OwnRecords {
    immutable: BTreeMap<Key, OwnValue>,
    signed: Vec<Holding>,
    damaged: u64,
}

impl<A: WireAddress> Files<'_, A> {
    /// The pinned files, and the pinned records that belong to no file. `wanted` are roots of files to list even if the
    /// root is missing here. Reads and verifies all of the node's own records, on a blocking thread.
    ///
    /// # Errors
    /// [`NodeError::Store`] if the store cannot be read.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    pub async fn pinned(self, wanted: Vec<Key>) -> Result<Listing, NodeError> {
        self.read(move |node| listing(&node.inner.reader, &node.inner.rules, &wanted, unix_now()))
            .await
    }

    /// Unpins a file, a value or a mutable record and removes it from this node's store. Records that belong to another
    /// pinned file stay, as do the files in `wanted`. If this node is among the nearest to a removed record, it will
    /// receive that record again as a regular holder. `None` if nothing with this key is pinned.
    ///
    /// # Errors
    /// [`NodeError::Store`] if the store cannot be read or written; some records may have been removed.
    ///
    /// # Cancel safety
    /// Dropping the future does not stop the removal.
    pub async fn unpin(self, key: Key, wanted: Vec<Key>) -> Result<Option<Forgotten>, NodeError> {
        self.read(move |node| {
            let found = own_slots(&node.inner.reader, &node.inner.rules, &wanted, key, unix_now())?;
            for slots in found.slots.chunks(PAGE) {
                if !node.inner.storage.remove(slots.to_vec()) {
                    let failed = |why| StoreError::Io(std::io::Error::other(why));
                    return Err(node.inner.storage.error().map_or(StoreError::Closed, failed));
                }
            }
            let forgotten = Forgotten {
                records: found.slots.len() as u64,
                shared: found.shared,
                was_listed: false,
            };
            Ok((forgotten != Forgotten::default()).then_some(forgotten))
        })
        .await
    }

    /// Runs a function that blocks.
    async fn read<T: Send + 'static>(
        self,
        read: impl FnOnce(&Node<A>) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, NodeError> {
        let node = self.node.clone();
        match tokio::task::spawn_blocking(move || read(&node)).await {
            Ok(read) => read.map_err(|error| NodeError::Store(error.to_string())),
            Err(_) => Err(NodeError::Stopped),
        }
    }
}

/// The node's own records below a key.
struct OwnSlots {
    /// Those that belong to nothing else that is pinned.
    slots: Vec<Slot>,
    /// Number of the others.
    shared: u64,
}

/// Finds the records of a file, a value or a mutable record. `wanted` are the roots of pinned files.
fn own_slots(
    reader: &Reader,
    rules: &Rules,
    wanted: &[Key],
    key: Key,
    now: UnixTime,
) -> Result<OwnSlots, StoreError> {
    let OwnRecords {
        immutable, signed, ..
    } = own_records(reader, rules, now)?;
    let (mut keys, mut of_others) = (None, BTreeSet::new());
    for_each_file(reader, rules, &immutable, wanted, |root, tree| {
        match root == key {
            true => keys = Some(tree.keys),
            false => of_others.extend(tree.keys),
        }
    })?;
    of_others.extend(wanted.iter().filter(|wanted| **wanted != key));
    let keys = keys.unwrap_or_else(|| [key].into());
    let (shared, ours): (Vec<Key>, Vec<Key>) = (keys.into_iter())
        .filter(|key| immutable.contains_key(key))
        .partition(|key| of_others.contains(key));
    let is_mutable = |holding: &&Holding| matches!(holding.kind, HoldingKind::Mutable { .. });
    let signed = signed.iter().filter(is_mutable).map(|holding| holding.key);
    let signed = signed
        .filter(|signed| *signed == key)
        .map(|key| (key, Kind::Mutable));
    let slot = |(key, kind)| Slot {
        key,
        kind,
        provider: NodeId::default(),
    };
    Ok(OwnSlots {
        slots: (ours.into_iter().map(|key| (key, Kind::Immutable)))
            .chain(signed)
            .map(slot)
            .collect(),
        shared: shared.len() as u64,
    })
}

/// The holdings of a store at this time, and the files in `wanted` that it does not have yet.
pub(crate) fn listing(
    reader: &Reader,
    rules: &Rules,
    wanted: &[Key],
    now: UnixTime,
) -> Result<Listing, StoreError> {
    let OwnRecords {
        immutable,
        signed,
        damaged,
    } = own_records(reader, rules, now)?;
    let mut in_files = BTreeSet::new();
    let mut holdings = Vec::new();
    for_each_file(reader, rules, &immutable, wanted, |root, tree| {
        holdings.push(file(root, &tree, &immutable));
        in_files.extend(tree.keys);
    })?;
    let absent = wanted.iter().filter(|key| !immutable.contains_key(key));
    holdings.extend(absent.map(|key| Holding::absent(*key, HoldingKind::Wanted)));
    for (key, own) in &immutable {
        if own.content != Content::FileIndex && !in_files.contains(key) {
            let value = Holding::absent(*key, HoldingKind::Value);
            holdings.push(value.present(own.bytes, None));
        }
    }
    holdings.extend(signed);
    let more = holdings.len().saturating_sub(MAX_LISTED) as u64;
    holdings.truncate(MAX_LISTED);
    Ok(Listing {
        holdings,
        more,
        damaged,
    })
}

fn own_records(reader: &Reader, rules: &Rules, now: UnixTime) -> Result<OwnRecords, StoreError> {
    let mut all = OwnRecords {
        immutable: BTreeMap::new(),
        signed: Vec::new(),
        damaged: 0,
    };
    let mut scan = Scan::all(PAGE).own();
    loop {
        let page = reader.scan(&scan)?;
        all.damaged += page.damaged.len() as u64;
        for stored in page.records {
            let slot = stored.slot;
            match Record::verify(stored.dated(rules.max_lifetime, now), rules, now) {
                Ok(record) if record.slot() == slot => all.add(&record),
                Err(RecordError::Expired) => {}
                _ => all.damaged += 1,
            }
        }
        match page.next {
            Some(next) => scan = scan.after(next),
            None => break,
        }
    }
    let order = |holding: &Holding| (matches!(holding.kind, HoldingKind::Provider { .. }), holding.key);
    all.signed.sort_by_key(order);
    Ok(all)
}

/// Calls `visit` with each file in the order of keys. Files are read one at a time, because malicious trees may share
/// most of their records.
fn for_each_file(
    reader: &Reader,
    rules: &Rules,
    immutable: &BTreeMap<Key, OwnValue>,
    wanted: &[Key],
    mut visit: impl FnMut(Key, Tree),
) -> Result<(), StoreError> {
    let max_value = rules.max_value;
    let index = |key: Key| -> Result<Option<bytes::Bytes>, StoreError> {
        let slot = Slot {
            key,
            kind: Kind::Immutable,
            provider: NodeId::default(),
        };
        let is_index = immutable
            .get(&key)
            .is_some_and(|own| own.content == Content::FileIndex);
        let stored = if is_index { reader.get(&slot)? } else { None };
        Ok(stored.map(|stored| bytes::Bytes::copy_from_slice(stored.raw.value())))
    };
    let mut roots = BTreeSet::new();
    let mut below = BTreeSet::new();
    for (key, _) in immutable
        .iter()
        .filter(|(_, own)| own.content == Content::FileIndex)
    {
        if let Some(bytes) = index(*key)? {
            below.extend(indexes_below(&bytes, max_value));
            roots.insert(*key);
        }
    }
    // A pinned file is listed even if another index node names its root.
    let wanted: BTreeSet<&Key> = wanted.iter().collect();
    roots.retain(|root| !below.contains(root) || wanted.contains(root));
    for root in roots {
        let Some(bytes) = index(root)? else { continue };
        // An unreadable index node counts as missing.
        if let Some(tree) = survey(root, &bytes, max_value, |key| index(key).ok().flatten()) {
            visit(root, tree);
        }
    }
    Ok(())
}

impl OwnRecords {
    fn add(&mut self, record: &Record) {
        let (key, expiry) = (record.key(), record.expiry());
        let bytes = record.value().len() as u64;
        let kind = match record.kind() {
            Kind::Immutable => {
                let content = record.content();
                self.immutable.insert(key, OwnValue { content, bytes });
                return;
            }
            Kind::Mutable => HoldingKind::Mutable {
                seq: record.seq(),
                is_deleted: record.is_tombstone(),
            },
            Kind::Provider => HoldingKind::Provider {
                provider: record.slot().provider,
                is_withdrawn: record.is_tombstone(),
            },
        };
        self.signed
            .push(Holding::absent(key, kind).present(bytes, Some(expiry)));
    }
}

impl Holding {
    /// A holding of one record that is absent.
    fn absent(key: Key, kind: HoldingKind) -> Self {
        Self {
            key,
            kind,
            records: 1,
            missing: 1,
            bytes: 0,
            until: None,
            sample: vec![key],
        }
    }

    /// The same holding with its record present.
    fn present(self, bytes: u64, until: Option<UnixTime>) -> Self {
        Self {
            missing: 0,
            bytes,
            until,
            ..self
        }
    }
}

fn file(root: Key, tree: &Tree, immutable: &BTreeMap<Key, OwnValue>) -> Holding {
    let Tree { survey, keys, .. } = tree;
    let named = survey.chunks + survey.parity + survey.indexes;
    // Equal chunks share one record. If index nodes are missing, they cannot be recognised.
    let records = if tree.is_complete {
        keys.len() as u64
    } else {
        named
    };
    let count = keys.iter().filter(|key| immutable.contains_key(key)).count() as u64;
    let step = (keys.len() as u64).div_ceil(MAX_SAMPLE).max(1);
    let spread = keys
        .iter()
        .filter(|key| **key != root)
        .step_by(usize::try_from(step).unwrap_or(usize::MAX));
    Holding {
        key: root,
        kind: HoldingKind::File {
            is_encrypted: survey.is_encrypted,
            code: survey.code,
            replicas: survey.replicas,
        },
        records,
        missing: records.saturating_sub(count),
        bytes: survey.bytes,
        until: None,
        sample: std::iter::once(&root).chain(spread).copied().collect(),
    }
}

#[cfg(test)]
mod tests;
