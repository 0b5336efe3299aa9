//! Reads the table files of a keyspace without the engine, and so without the commits in the journals.

use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use lsm_tree::table::filter::standard_bloom;
use lsm_tree::{AbstractTree as _, Cache, Checksum, Config, SeqNo, SequenceNumberCounter, Table};

use super::{catch_panic, file_names};
use crate::StoreError;

const CACHE_BYTES: u64 = 16 << 20;

/// Reads a row as of the last flush of a keyspace, whose manifest must be intact. `None` if the row is
/// absent or cannot be read.
pub(super) fn flushed_row(keyspace: &Path, key: &[u8]) -> Option<Bytes> {
    let counter = SequenceNumberCounter::default;
    let config = Config::new(keyspace, counter(), counter()).use_descriptor_table(None);
    let read = || config.open()?.get(key, SeqNo::MAX);
    let value = catch_panic(|| read().map_err(StoreError::backend)).ok()??;
    Some(Bytes::copy_from_slice(&value))
}

/// The files of a keyspace that can still be opened.
pub(super) struct IntactFiles(Vec<Table>);

impl IntactFiles {
    pub(super) fn open(keyspace: &Path) -> io::Result<Self> {
        let directory = keyspace.join("tables");
        let cache = Arc::new(Cache::with_capacity_bytes(CACHE_BYTES));
        let open = |name: String| {
            // Only merges use the checksum of the whole file.
            let checksum = Checksum::from_raw(0);
            let path = directory.join(name);
            let table = || Table::recover(path, checksum, 0, 0, cache.clone(), None, false, false);
            catch_panic(|| table().map_err(StoreError::backend)).ok()
        };
        let names = file_names(&directory)?;
        Ok(Self(names.into_iter().filter_map(open).collect()))
    }

    /// The newest value of a row. It is outdated if a lost file had a newer value.
    pub(super) fn get(&self, key: &[u8]) -> Option<Bytes> {
        let hash = standard_bloom::Builder::get_hash(key);
        let version = |table: &Table| table.get(key, SeqNo::MAX, hash).ok().flatten();
        let versions = self.0.iter().filter_map(version);
        let newest = versions.max_by_key(|version| version.key.seqno)?;
        (!newest.is_tombstone()).then(|| Bytes::copy_from_slice(&newest.value))
    }
}
