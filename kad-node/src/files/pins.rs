//! Lists and removes pins, on a running node or in a data directory.
//!
//! The store marks the node's own (pinned) records, but not which of them form a file. That follows from the records: a
//! file is the tree below an index node that no other index node names. So files are found however they were stored,
//! with [`Files::pin`] or [`PutFileOptions::pin`](crate::files::PutFileOptions::pin).
//!
//! This module does not use the network. A running node can count the replicas of a [`PinInfo`] with
//! [`Node::holders`](crate::Node::holders) for its sample of keys.

mod directory;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kad_core::record::{Content, IMMUTABLE_HEADER_BYTES};
use kad_core::{Key, Kind, NodeId, Record, RecordError, ReplicaClass, Rules, Slot, UnixTime};
use kad_net::WireAddress;
use kad_store::{Reader, Scan, StoreError};

pub use self::directory::{OfflinePins, OfflinePinsError, Unpinned};
use super::local_tree::LocalTree;
use super::tree::{SizeLimits, children};
use super::{ErasureCode, Files};
use crate::error::NodeError;
use crate::storage::{blocking, slot};

/// The most pins in a [`PinListing`]; further ones are only counted.
pub const MAX_LISTED: usize = 10_000;

/// The most keys in the sample of a pin, not counting its root. Counting one key's replicas takes about 20 requests.
pub const MAX_SAMPLE: u64 = 32;

/// Records per read of the store.
const PAGE_SIZE: usize = 1024;

/// A pinned file, or a pinned record that belongs to no file.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PinInfo {
    /// The key of the file or record.
    pub key: Key,
    /// What it contains.
    pub kind: PinKind,
    /// Number of its records.
    pub records: u64,
    /// Number of its records that are absent from the store or have expired.
    pub missing: u64,
    /// Bytes of its value, or of the file's data chunks.
    pub bytes: u64,
    /// When a signed record expires, unless it is signed again before. `None` for files and values, which stay until
    /// they are [unpinned](Files::unpin).
    pub expires: Option<UnixTime>,
    /// A sample of the keys of its records, at even intervals: the root and up to [`MAX_SAMPLE`] others.
    pub sample: Vec<Key>,
}

/// The content of a [`PinInfo`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum PinKind {
    /// A file with index nodes.
    File {
        /// Whether it is encrypted.
        is_encrypted: bool,
        /// Its erasure code, if it has parity.
        code: Option<ErasureCode>,
        /// The replica class of its chunks.
        replicas: ReplicaClass,
    },
    /// A file on the list of pinned files whose root has not been fetched yet.
    Pending,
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

/// All pins of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PinListing {
    /// Files, then values, mutable records and provider records, each sorted by key; at most [`MAX_LISTED`].
    pub pins: Vec<PinInfo>,
    /// Number of further pins.
    pub omitted: u64,
    /// Number of index nodes and signed records that are damaged on this disk. Chunks and values are not read.
    pub damaged: u64,
}

impl<A: WireAddress> Files<'_, A> {
    /// The pinned files, and the pinned records that belong to no file. `roots` are keys of files to list even if
    /// they are missing here. Reads only index nodes and signed records, on a blocking thread.
    ///
    /// # Errors
    /// [`NodeError::Store`] if the store cannot be read.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    pub async fn pinned(self, roots: Vec<Key>) -> Result<PinListing, NodeError> {
        let node = self.node.inner.clone();
        blocking(move || OwnRecords::read(&node.reader, &node.rules, UnixTime::system())?.list(&roots)).await
    }

    /// Unpins a file, a value or a mutable record and removes it from this node's store. Records that belong to another
    /// pinned file stay, as do the files in `roots`. If this node is among the closest to a removed record, it will
    /// receive that record again as a regular holder. `None` if nothing with this key is pinned.
    ///
    /// # Errors
    /// [`NodeError::Store`] if the store cannot be read or written; some records may have been removed.
    ///
    /// # Cancel safety
    /// Dropping the future does not stop the removal.
    pub async fn unpin(self, key: Key, roots: Vec<Key>) -> Result<Option<Unpinned>, NodeError> {
        let node = self.node.inner.clone();
        blocking(move || {
            let own = OwnRecords::read(&node.reader, &node.rules, UnixTime::system())?;
            let (slots, shared) = own.slots_of(key, &roots)?;
            for page in slots.chunks(PAGE_SIZE) {
                node.storage.remove(page.to_vec())?;
            }
            Ok(Unpinned::new(slots.len() as u64, shared, false))
        })
        .await
    }
}

/// All of the node's own records that have not expired.
struct OwnRecords<'a> {
    reader: &'a Reader,
    limits: SizeLimits,
    /// Type and size in bytes of each immutable record.
    immutable: BTreeMap<Key, (Content, u64)>,
    /// Mutable records, then provider records, each sorted by key.
    signed: Vec<PinInfo>,
    damaged: u64,
}

impl<'a> OwnRecords<'a> {
    fn read(reader: &'a Reader, rules: &Rules, now: UnixTime) -> Result<Self, StoreError> {
        let mut own = Self {
            reader,
            limits: SizeLimits::of_network(rules.max_value),
            immutable: BTreeMap::new(),
            signed: Vec::new(),
            damaged: 0,
        };
        let mut scan = Scan::all(PAGE_SIZE).own();
        loop {
            let (entries, next) = reader.entries(&scan)?;
            for (slot, entry) in entries {
                if slot.kind == Kind::Immutable && !entry.is_file_index {
                    let bytes = entry.length.saturating_sub(IMMUTABLE_HEADER_BYTES as u64);
                    own.immutable
                        .insert(slot.key, (Content::Plain(entry.replicas), bytes));
                } else {
                    own.read_record(slot, rules, now)?;
                }
            }
            let Some(next) = next else { break };
            scan = scan.after(next);
        }
        let order = |pin: &PinInfo| (matches!(pin.kind, PinKind::Provider { .. }), pin.key);
        own.signed.sort_by_key(order);
        Ok(own)
    }

    fn read_record(&mut self, slot: Slot, rules: &Rules, now: UnixTime) -> Result<(), StoreError> {
        let stored = match self.reader.get(&slot) {
            Err(StoreError::Corrupt { .. }) => {
                self.damaged += 1;
                None
            }
            stored => stored?,
        };
        if let Some(stored) = stored {
            let time = stored.valid_at(now);
            match Record::verify(stored.with_valid_expiry(rules.max_lifetime, now), rules, time) {
                Ok(record) if record.slot() == slot => self.add(&record),
                Err(RecordError::Expired) => {}
                _ => self.damaged += 1,
            }
        }
        Ok(())
    }

    fn add(&mut self, record: &Record) {
        let (key, bytes) = (record.key(), record.value().len() as u64);
        let kind = match record.kind() {
            Kind::Immutable => {
                self.immutable.insert(key, (record.content(), bytes));
                return;
            }
            Kind::Mutable => PinKind::Mutable {
                seq: record.seq(),
                is_deleted: record.is_tombstone(),
            },
            Kind::Provider => PinKind::Provider {
                provider: record.slot().provider,
                is_withdrawn: record.is_tombstone(),
            },
        };
        let pin = PinInfo::single(key, kind, bytes, Some(record.expiry()));
        self.signed.push(pin);
    }

    /// Groups the records into files. `roots` are listed even if they are missing.
    fn list(self, roots: &[Key]) -> Result<PinListing, StoreError> {
        let mut in_files = BTreeSet::new();
        let mut pins = Vec::new();
        self.for_each_file(roots, |root, tree| {
            pins.push(PinInfo::file(root, &tree, |key| self.immutable.contains_key(key)));
            in_files.extend(tree.keys);
        })?;
        let absent = roots.iter().filter(|key| !self.immutable.contains_key(key));
        pins.extend(absent.map(|key| PinInfo {
            missing: 1,
            ..PinInfo::single(*key, PinKind::Pending, 0, None)
        }));
        for (key, (content, bytes)) in self.immutable {
            if content != Content::FileIndex && !in_files.contains(&key) {
                pins.push(PinInfo::single(key, PinKind::Value, bytes, None));
            }
        }
        pins.extend(self.signed);
        let omitted = pins.len().saturating_sub(MAX_LISTED) as u64;
        pins.truncate(MAX_LISTED);
        Ok(PinListing {
            pins,
            omitted,
            damaged: self.damaged,
        })
    }

    /// The slots of a file, a value or a mutable record that no other pin needs, and the number of those that one does.
    /// `roots` are the keys of pinned files.
    fn slots_of(&self, key: Key, roots: &[Key]) -> Result<(Vec<Slot>, u64), StoreError> {
        let mut keys = BTreeSet::from([key]);
        let mut needed: BTreeSet<Key> = roots.iter().copied().filter(|root| *root != key).collect();
        self.for_each_file(roots, |root, tree| match root == key {
            true => keys = tree.keys,
            false => needed.extend(tree.keys),
        })?;
        keys.retain(|key| self.immutable.contains_key(key));
        let unshared = keys.difference(&needed);
        let mut slots: Vec<Slot> = unshared.map(|key| slot(*key, Kind::Immutable)).collect();
        let shared = (keys.len() - slots.len()) as u64;
        let is_mutable = |pin: &PinInfo| matches!(pin.kind, PinKind::Mutable { .. });
        if self.signed.iter().any(|own| own.key == key && is_mutable(own)) {
            slots.push(slot(key, Kind::Mutable));
        }
        Ok((slots, shared))
    }

    /// Calls `visit` with each file in the order of keys. Files are read one at a time, because malicious trees may
    /// share most of their records.
    fn for_each_file(&self, roots: &[Key], mut visit: impl FnMut(Key, LocalTree)) -> Result<(), StoreError> {
        let mut inner_nodes = BTreeSet::new();
        for key in self.immutable.keys() {
            if let Some(bytes) = self.index_node(*key)? {
                inner_nodes.extend(children(&bytes, self.limits));
            }
        }
        // A pinned file is listed even if another index node names its root.
        for root in roots {
            inner_nodes.remove(root);
        }
        for &root in self.immutable.keys().filter(|key| !inner_nodes.contains(key)) {
            // An unreadable index node below the root counts as missing.
            let index_node = |key| self.index_node(key).ok().flatten();
            if let Some(bytes) = self.index_node(root)?
                && let Some(tree) = LocalTree::read(root, &bytes, self.limits, index_node)
            {
                visit(root, tree);
            }
        }
        Ok(())
    }

    /// Reads an own record from the store, if it is an index node.
    fn index_node(&self, key: Key) -> Result<Option<Bytes>, StoreError> {
        let Some((Content::FileIndex, _)) = self.immutable.get(&key) else {
            return Ok(None);
        };
        let stored = self.reader.get(&slot(key, Kind::Immutable))?;
        Ok(stored.map(|stored| Bytes::copy_from_slice(stored.raw.value())))
    }
}

impl PinInfo {
    fn single(key: Key, kind: PinKind, bytes: u64, expires: Option<UnixTime>) -> Self {
        Self {
            key,
            kind,
            records: 1,
            missing: 0,
            bytes,
            expires,
            sample: vec![key],
        }
    }

    fn file(root: Key, tree: &LocalTree, is_present: impl Fn(&Key) -> bool) -> Self {
        let keys = &tree.keys;
        // Equal chunks share one record. If index nodes are missing, they cannot be recognised.
        let records = match tree.is_complete {
            true => keys.len() as u64,
            false => tree.positions,
        };
        let present = keys.iter().filter(|key| is_present(key)).count() as u64;
        let step = keys.len().div_ceil(MAX_SAMPLE as usize).max(1);
        let sample = keys.iter().filter(|key| **key != root).step_by(step);
        Self {
            key: root,
            kind: PinKind::File {
                is_encrypted: tree.format.commitment.is_some(),
                code: tree.format.code,
                replicas: tree.format.replicas,
            },
            records,
            missing: records.saturating_sub(present),
            bytes: tree.bytes,
            expires: None,
            sample: std::iter::once(&root).chain(sample).copied().collect(),
        }
    }
}

#[cfg(test)]
mod tests;
