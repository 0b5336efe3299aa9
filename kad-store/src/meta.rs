//! The state of a node and of its applications that is not a record: the rows of [`Table::Meta`].

mod cache;

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use kad_core::UnixTime;

pub(crate) use self::cache::RowCache;
use crate::tables::{Tables, after};
use crate::{Pair, StoreError, Table};

/// Changed rows; `None` removes a row.
pub(crate) type MetaChanges = BTreeMap<Bytes, Option<Bytes>>;

/// An ordered map beside the records of a store; see
/// [`Store::update_meta`](crate::Store::update_meta) and
/// [`Reader::read_meta`](crate::Reader::read_meta).
///
/// Each key begins with a name for its purpose; the store itself uses `scrub`, `identity/` and the byte 0xff. Rows
/// neither expire nor count towards the [`Limits`](crate::Limits), so peers must not be able to add
/// rows.
pub struct Meta<'a> {
    pub(crate) tables: &'a Tables,
    /// The changes of earlier updates since the last flush.
    pub(crate) unflushed: &'a MetaChanges,
    /// `None` for a reader, as the writer may change any row between two reads.
    pub(crate) cache: Option<&'a RowCache>,
    pub(crate) rebuilds: u64,
    pub(crate) now: UnixTime,
    /// The changes of this update.
    pub(crate) changes: MetaChanges,
}

impl Meta<'_> {
    /// The longest key of a row in bytes.
    pub const MAX_KEY_BYTES: usize = 73;

    /// In an update, the [time](crate::Store::set_time) of the store. For a reader, the Unix epoch.
    #[must_use]
    pub const fn now(&self) -> UnixTime {
        self.now
    }

    /// The value of a row.
    ///
    /// # Errors
    /// Errors of the backend.
    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let changed = self
            .changes
            .get(key)
            .or_else(|| self.unflushed.get(key))
            .cloned();
        if let Some(known) = changed.or_else(|| self.cache?.rows().get(key).cloned()) {
            return Ok(known);
        }
        let value = self
            .tables
            .backend
            .get(Table::Meta, &[key])?
            .pop()
            .flatten();
        if let Some(cache) = self.cache {
            cache.insert(key, value.as_deref());
        }
        Ok(value)
    }

    /// Whether the key of any row begins with `prefix`. If the store has recently used such a row,
    /// an update gets the answer from memory.
    ///
    /// # Errors
    /// Errors of the backend.
    pub fn has_prefix(&self, prefix: &[u8]) -> Result<bool, StoreError> {
        let is_known = |cache: &RowCache| {
            cache::has_prefix([&self.changes, self.unflushed, &cache.rows()], prefix)
        };
        if self.cache.is_some_and(is_known) {
            return Ok(true);
        }
        // No changed row has the prefix, so this row is committed.
        let first = self.list(prefix, None, 1)?.pop();
        if let (Some(cache), Some((rest, value))) = (self.cache, &first) {
            cache.insert(&[prefix, rest].concat(), Some(value));
        }
        Ok(first.is_some())
    }

    /// The first `limit` rows whose keys begin with `prefix`, in ascending order. The returned keys
    /// and `start_after` are without the prefix.
    ///
    /// # Errors
    /// Errors of the backend.
    pub fn list(
        &self,
        prefix: &[u8],
        start_after: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Pair>, StoreError> {
        let end = [prefix, &[u8::MAX; Meta::MAX_KEY_BYTES + 1]].concat();
        let start =
            start_after.map_or_else(|| prefix.to_vec(), |rest| after(&[prefix, rest].concat()));
        let start = start.min(end.clone());
        let range = (Bound::Included(&start[..]), Bound::Excluded(&end[..]));

        let mut changed = BTreeMap::new();
        changed.extend(self.unflushed.range::<[u8], _>(range));
        changed.extend(self.changes.range::<[u8], _>(range));
        let mut rows: BTreeMap<Bytes, Bytes> = (self.tables.pairs(Table::Meta, start..end, limit))
            .filter(|row| !row.as_ref().is_ok_and(|(key, _)| changed.contains_key(key)))
            .take(limit)
            .collect::<Result<_, _>>()?;
        rows.extend(
            changed
                .into_iter()
                .filter_map(|(key, value)| Some((key.clone(), value.clone()?))),
        );
        let rows = rows.into_iter().take(limit);
        Ok(rows
            .map(|(key, value)| (key.slice(prefix.len()..), value))
            .collect())
    }

    /// [`Store::rebuilds`](crate::Store::rebuilds) in an update; 0 for a reader. If the number has
    /// changed since an earlier update, the database may have lost that update.
    #[must_use]
    pub const fn rebuilds(&self) -> u64 {
        self.rebuilds
    }

    /// Adds or replaces a row.
    ///
    /// # Panics
    /// If the key is longer than 73 bytes.
    pub fn insert(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        let key = key.into();
        assert!(
            key.len() <= Self::MAX_KEY_BYTES,
            "the key of a row is too long"
        );
        self.changes.insert(key, Some(value.into()));
    }

    /// Removes a row, which may be missing.
    pub fn remove(&mut self, key: impl Into<Bytes>) {
        self.changes.insert(key.into(), None);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{Limits, Store};

    fn rows(model: &BTreeMap<[u8; 2], u8>) -> Vec<Pair> {
        let rows = model.range([1, 1]..[2, 0]).take(2);
        rows.map(|(key, value)| (vec![key[1]].into(), vec![*value].into()))
            .collect()
    }

    proptest! {
        #[test]
        fn updates_are_atomic_and_readers_see_them_after_a_flush(
            steps in prop::collection::vec(([0..3_u8, 0..6_u8], any::<(Option<u8>, bool, bool)>()), 0..80),
        ) {
            let mut store = Store::in_memory(Limits::default());
            let mut written = BTreeMap::new();
            let mut flushed = BTreeMap::new();
            let list = |meta: &Meta<'_>| meta.list(&[1], Some(&[0]), 2);
            for (key, (value, fails, flushes)) in steps {
                let mut updated = written.clone();
                let result = store.update_meta(|meta| {
                    if let Some(value) = value {
                        meta.insert(key.to_vec(), vec![value]);
                        updated.insert(key, value);
                    } else {
                        meta.remove(key.to_vec());
                        updated.remove(&key);
                    }
                    assert_eq!(list(meta)?, rows(&updated));
                    assert_eq!(meta.has_prefix(&[1])?, updated.keys().any(|key| key[0] == 1));
                    assert_eq!(meta.get(&[1, 1])?.map(|value| value[0]), updated.get(&[1, 1]).copied());
                    if fails { Err(StoreError::Closed) } else { Ok(()) }
                });
                if result.is_ok() {
                    written = updated;
                }
                if flushes {
                    store.flush()?;
                    flushed = written.clone();
                }
                prop_assert_eq!(store.reader().read_meta(list)?, rows(&flushed));
            }
        }
    }
}
