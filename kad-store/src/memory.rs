//! The backend in memory, for tests, simulations and nodes without a disk.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::{Bound, Range};
use std::sync::{PoisonError, RwLock};

use bytes::Bytes;

use crate::layout::TIMED;
use crate::{Backend, Change, Pair, StoreError, Table};

/// A database in memory. Keep it in an [`Arc`](std::sync::Arc) to open a store on it again.
///
/// Each record takes its bytes and about 700 more. Reads share the bytes instead of copying them.
#[derive(Debug, Default)]
pub struct MemoryBackend(RwLock<[BTreeMap<Key, Bytes>; Table::ALL.len()]>);

/// A key that is stored inline in the nodes of the tree, so that a comparison follows no pointer.
#[derive(Debug, Clone, Copy)]
struct Key {
    length: u8,
    bytes: [u8; TIMED],
}

impl From<&[u8]> for Key {
    /// # Panics
    /// If the key is longer than [`TIMED`] bytes, which no key of a store is.
    fn from(key: &[u8]) -> Self {
        let mut bytes = [0; TIMED];
        bytes[..key.len()].copy_from_slice(key);
        let length = key.len() as u8;
        Self { length, bytes }
    }
}

impl Borrow<[u8]> for Key {
    fn borrow(&self) -> &[u8] {
        &self.bytes[..self.length.into()]
    }
}

impl Ord for Key {
    fn cmp(&self, other: &Self) -> Ordering {
        Borrow::<[u8]>::borrow(self).cmp(other.borrow())
    }
}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Key {}

impl Backend for MemoryBackend {
    fn get(&self, table: Table, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StoreError> {
        let tables = self.0.read().unwrap_or_else(PoisonError::into_inner);
        let table = &tables[table as usize];
        Ok(keys.iter().map(|&key| table.get(key).cloned()).collect())
    }

    fn range(&self, table: Table, range: Range<&[u8]>, limit: usize) -> Result<Vec<Pair>, StoreError> {
        let tables = self.0.read().unwrap_or_else(PoisonError::into_inner);
        let bounds = (Bound::Included(range.start), Bound::Excluded(range.end));
        let pairs = tables[table as usize].range::<[u8], _>(bounds);
        let pairs = pairs.map(|(key, value)| (Bytes::copy_from_slice(key.borrow()), value.clone()));
        Ok(pairs.take(limit).collect())
    }

    fn commit(&self, changes: &[Change]) -> Result<(), StoreError> {
        let mut tables = self.0.write().unwrap_or_else(PoisonError::into_inner);
        for Change { table, key, value } in changes {
            let table = &mut tables[*table as usize];
            match value {
                Some(value) => table.insert(Key::from(&key[..]), value.clone()),
                None => table.remove(&key[..]),
            };
        }
        Ok(())
    }
}
