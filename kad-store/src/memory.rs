//! The backend in memory, for tests, simulations and nodes without a disk.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use parking_lot::RwLock;

use crate::layout::TIMED_KEY_BYTES;
use crate::{Backend, Change, Commit, Pair, StoreError, Table};

/// A database in memory. Keep it in an [`Arc`](std::sync::Arc) to open a store on it again.
///
/// Each record takes its bytes and about 700 more. Reads share the bytes instead of copying them.
#[derive(Debug, Default)]
pub struct MemoryBackend(RwLock<Database>);

#[derive(Debug, Default)]
struct Database {
    tables: [BTreeMap<Key, Bytes>; Table::ALL.len()],
    version: u64,
}

/// A key that is stored inline in the nodes of the tree, so that a comparison follows no pointer.
/// Its bytes are padded with zeros and followed by their number, so keys sort like the original
/// bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Key([u8; TIMED_KEY_BYTES], u8);

impl Key {
    /// The bound of a range may be longer than any stored key. It sorts directly after its first
    /// [`TIMED_KEY_BYTES`] bytes.
    fn new(key: &[u8]) -> Self {
        let mut bytes = [0; TIMED_KEY_BYTES];
        let length = key.len().min(TIMED_KEY_BYTES);
        bytes[..length].copy_from_slice(&key[..length]);
        Self(bytes, key.len().min(TIMED_KEY_BYTES + 1) as u8)
    }

    fn to_bytes(self) -> Bytes {
        Bytes::copy_from_slice(&self.0[..self.1.into()])
    }
}

impl Backend for MemoryBackend {
    fn get(&self, table: Table, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StoreError> {
        let tables = &self.0.read().tables;
        let table = &tables[table as usize];
        Ok(keys
            .iter()
            .map(|key| table.get(&Key::new(key)).cloned())
            .collect())
    }

    fn range(
        &self,
        table: Table,
        range: Range<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Pair>, StoreError> {
        let tables = &self.0.read().tables;
        let pairs = tables[table as usize].range(Key::new(range.start)..Key::new(range.end));
        let pairs = pairs.map(|(key, value)| (key.to_bytes(), value.clone()));
        Ok(pairs.take(limit).collect())
    }

    fn version(&self) -> Result<u64, StoreError> {
        Ok(self.0.read().version)
    }

    fn needs_maintenance(&self) -> bool {
        false
    }

    fn is_durable(&self) -> bool {
        false
    }

    fn commit(&self, commit: Commit<'_>) -> Result<(), StoreError> {
        let mut database = self.0.write();
        if database.version != commit.expected {
            return Err(StoreError::Conflict);
        }
        database.version = commit.next;
        for Change { table, key, value } in commit.changes {
            assert!(key.len() <= TIMED_KEY_BYTES, "no key of a store is longer");
            let table = &mut database.tables[*table as usize];
            match value {
                // A copy, as a record would keep the whole received frame in memory.
                Some(value) => table.insert(Key::new(key), Bytes::copy_from_slice(value)),
                None => table.remove(&Key::new(key)),
            };
        }
        Ok(())
    }
}
