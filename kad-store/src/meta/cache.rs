//! The rows that the writer has recently read or committed. An update of such a row costs no round
//! trip to the database.

use std::ops::Bound;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

use super::MetaChanges;
use crate::{Change, Table, names};

/// A full cache is emptied. The limit is far above the rows of the writes in flight.
const MAX_ROWS: usize = 8192;

/// The size limit of a cached value, which keeps the cache below 4 MB.
const MAX_VALUE_BYTES: usize = 256;

/// Committed rows; `None` for a row that is known to be absent.
#[derive(Debug, Default)]
pub(crate) struct RowCache(Mutex<MetaChanges>);

impl RowCache {
    pub(crate) fn on_commit(&self, changes: &[Change]) {
        // The writer never reads the index of names.
        let is_cached = |change: &&Change| {
            change.table == Table::Meta && !change.key.starts_with(names::PREFIX)
        };
        for change in changes.iter().filter(is_cached) {
            self.insert(&change.key, change.value.as_deref());
        }
    }

    pub(crate) fn clear(&self) {
        self.rows().clear();
    }

    pub(super) fn insert(&self, key: &[u8], value: Option<&[u8]>) {
        let mut rows = self.rows();
        if rows.len() >= MAX_ROWS {
            rows.clear();
        }
        match value {
            Some(value) if value.len() > MAX_VALUE_BYTES => rows.remove(key),
            _ => rows.insert(
                Bytes::copy_from_slice(key),
                value.map(Bytes::copy_from_slice),
            ),
        };
    }

    pub(super) fn rows(&self) -> MutexGuard<'_, MetaChanges> {
        self.0.lock()
    }
}

/// Whether a row with this prefix exists in layers of rows, of which earlier layers override later
/// layers.
pub(super) fn has_prefix(layers: [&MetaChanges; 3], prefix: &[u8]) -> bool {
    let exists = |key: &Bytes| {
        layers
            .iter()
            .find_map(|layer| layer.get(key))
            .is_some_and(Option::is_some)
    };
    layers.iter().any(|layer| {
        let rows = layer.range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded));
        rows.map(|(key, _)| key)
            .take_while(|key| key.starts_with(prefix))
            .any(exists)
    })
}
