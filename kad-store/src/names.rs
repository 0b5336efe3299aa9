//! The index of pairs by name, which is the key that a user has chosen.
//!
//! Each pair that is not a tombstone has a row in [`Table::Meta`]. Its key is [`PREFIX`] and the
//! [`Position`] of the name, and its value is the part of the name that the position lacks. A record and
//! its row change in one commit.

use bytes::Bytes;
use kad_core::cluster::scan::{Page, Position};
use kad_core::record::chosen_key;

use crate::tables::after;
use crate::{Change, Meta, Reader, StoreError, Table};

/// The first byte of the keys of the index. No other key of [`Table::Meta`] sorts after it.
pub(crate) const PREFIX: &[u8] = &[u8::MAX];

/// The key of a row that exists once all pairs have their rows. It precedes them.
pub(crate) const COMPLETE_KEY: &[u8] = PREFIX;

/// The change that adds a name to the index.
pub(crate) fn insertion(name: &[u8]) -> Change {
    let rest = name.get(Position::HEAD_BYTES..).unwrap_or_default();
    Change {
        value: Some(Bytes::copy_from_slice(rest)),
        ..removal(name)
    }
}

/// The change that removes a name from the index.
pub(crate) fn removal(name: &[u8]) -> Change {
    Change {
        table: Table::Meta,
        key: row_key(&Position::of_name(name)).into(),
        value: None,
    }
}

fn row_key(position: &Position) -> Vec<u8> {
    [PREFIX, position.as_bytes()].concat()
}

impl Reader {
    /// Returns a page of the pairs whose names begin with `prefix`, without tombstones. It examines at most
    /// `limit` pairs after the position `start_after`, and reads no record. The cost depends only on the
    /// number of pairs whose names share the [head](Position::HEAD_BYTES) of the prefix.
    ///
    /// The first pages have the pairs that were damaged when the index was built, whatever their names.
    ///
    /// # Errors
    /// Errors of the backend.
    pub fn names(
        &self,
        prefix: &[u8],
        start_after: &Position,
        limit: usize,
    ) -> Result<Page, StoreError> {
        let tables = self.0.tables()?;
        let unnamed = self.0.unnamed.read();
        let later = unnamed.iter().copied();
        let later = later.filter(|key| Position::of_key(*key) > *start_after);
        let keys = Vec::from_iter(later.take(limit));
        if let Some(&last) = keys.last() {
            return Ok(Page::of_keys(keys, Some(last)));
        }
        drop(unnamed);

        let first = row_key(&Position::first_with_prefix(prefix));
        let end = [&first[..], &[u8::MAX; Meta::MAX_KEY_BYTES]].concat();
        let start = after(&row_key(start_after)).clamp(first, end.clone());
        let rows = tables.pairs(Table::Meta, start..end, limit).take(limit);

        let mut page = Page::of_keys([], None);
        for (index, row) in rows.enumerate() {
            let (key, rest) = row?;
            let Some(position) = Position::from_bytes(key.slice(PREFIX.len()..)) else {
                continue;
            };
            if index + 1 == limit {
                page.last = position.clone();
            }
            let name = [position.head().unwrap_or_default(), &rest].concat();
            if name.starts_with(prefix) {
                page.pairs.push((position, chosen_key(&name)));
            }
        }
        Ok(page)
    }
}
