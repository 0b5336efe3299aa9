//! Typed tables in the rows of [`Meta`]. A key consists of one or two ids of 32 bytes, and a value
//! is JSON.

use std::marker::PhantomData;

use kad_core::Key;
use kad_core::routing::ID_BYTES;
use kad_store::{Meta, StoreError};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The rows with one prefix, whose keys have `N` ids.
pub(crate) struct Table<const N: usize, V = ()> {
    prefix: &'static str,
    value: PhantomData<V>,
}

impl<const N: usize, V: Serialize + DeserializeOwned> Table<N, V> {
    pub(crate) const fn new(prefix: &'static str) -> Self {
        assert!(
            prefix.len() + N * size_of::<Key>() <= Meta::MAX_KEY_BYTES,
            "the prefix is too long"
        );
        Self {
            prefix,
            value: PhantomData,
        }
    }

    pub(crate) fn get(&self, meta: &Meta<'_>, key: [Key; N]) -> Result<Option<V>, StoreError> {
        let value = meta.get(&self.row(&key))?;
        value
            .map(|value| serde_json::from_slice(&value).map_err(|_| self.damaged()))
            .transpose()
    }

    /// The first `limit` rows after the key `after`, of those whose keys begin with the ids of
    /// `within`.
    pub(crate) fn list(
        &self,
        meta: &Meta<'_>,
        within: &[Key],
        after: Option<[Key; N]>,
        limit: usize,
    ) -> Result<Vec<([Key; N], V)>, StoreError> {
        self.list_from(meta, &concat(within), after, limit)
    }

    /// Like [`list`](Self::list), for the rows whose keys begin with these bytes.
    pub(crate) fn list_from(
        &self,
        meta: &Meta<'_>,
        start: &[u8],
        after: Option<[Key; N]>,
        limit: usize,
    ) -> Result<Vec<([Key; N], V)>, StoreError> {
        let after = after.map(|after| concat(&after).split_off(start.len()));
        let parse = |rest: &[u8], value: &[u8]| {
            let key = [start, rest].concat();
            let ids = key.as_chunks::<ID_BYTES>().0.iter().copied();
            let ids = Vec::from_iter(ids.map(Key::from_bytes));
            ids.try_into().ok().zip(serde_json::from_slice(value).ok())
        };
        let prefix = [self.prefix.as_bytes(), start].concat();
        let rows = meta.list(&prefix, after.as_deref(), limit)?;
        rows.iter()
            .map(|(rest, value)| parse(rest, value).ok_or_else(|| self.damaged()))
            .collect()
    }

    /// All rows whose keys begin with the ids of `within`.
    pub(crate) fn list_all(
        &self,
        meta: &Meta<'_>,
        within: &[Key],
    ) -> Result<Vec<([Key; N], V)>, StoreError> {
        self.list_all_from(meta, &concat(within))
    }

    /// All rows whose keys begin with these bytes.
    pub(crate) fn list_all_from(
        &self,
        meta: &Meta<'_>,
        start: &[u8],
    ) -> Result<Vec<([Key; N], V)>, StoreError> {
        const PAGE_SIZE: usize = 1024;
        let mut rows: Vec<([Key; N], V)> = Vec::new();
        loop {
            let after = rows.last().map(|(key, _)| *key);
            let page = self.list_from(meta, start, after, PAGE_SIZE)?;
            let is_last = page.len() < PAGE_SIZE;
            rows.extend(page);
            if is_last {
                return Ok(rows);
            }
        }
    }

    /// Whether the key of a row begins with this id.
    pub(crate) fn has_any(&self, meta: &Meta<'_>, first: Key) -> Result<bool, StoreError> {
        meta.has_prefix(&self.row(&[first]))
    }

    pub(crate) fn insert(&self, meta: &mut Meta<'_>, key: [Key; N], value: &V) {
        let value = serde_json::to_vec(value).expect("rows consist of numbers and text");
        meta.insert(self.row(&key), value);
    }

    pub(crate) fn remove(&self, meta: &mut Meta<'_>, key: [Key; N]) {
        meta.remove(self.row(&key));
    }

    fn row(&self, ids: &[Key]) -> Vec<u8> {
        [self.prefix.as_bytes(), &concat(ids)].concat()
    }

    fn damaged(&self) -> StoreError {
        let what = format!("a row of the table {} cannot be read", self.prefix);
        StoreError::Corrupt { what }
    }
}

fn concat(ids: &[Key]) -> Vec<u8> {
    ids.iter().flat_map(|id| id.to_bytes()).collect()
}
