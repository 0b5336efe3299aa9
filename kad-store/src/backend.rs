//! The interface between a store and its database.
//!
//! Implement [`Backend`] to keep records in another database, or [`AsyncBackend`] if its client is asynchronous, and
//! test it with [`conformance::run`](crate::conformance::run). Versions, limits and expiry are the same for
//! every backend: [`Store`](crate::Store) implements them.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::StoreError;

/// An ordered map from bytes to bytes in each of four [tables](Table).
///
/// One thread at a time writes, while any number of threads read. A backend belongs to one node: nodes that share a
/// database need separate tables.
///
/// All methods may block: a node calls them on threads outside of its async runtime.
pub trait Backend: Send + Sync + 'static {
    /// Returns the values of up to 65,536 keys, in the order of the keys; `None` for a missing key.
    ///
    /// # Errors
    /// [`StoreError::backend`] wraps any error of a database. After [`StoreError::Corrupt`] the store reads each key
    /// separately, so that one damaged value does not hide the others.
    fn get(&self, table: Table, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StoreError>;

    /// Returns the first `limit` keys and values, in ascending order, from `range.start` (included) to `range.end`
    /// (excluded). Keys are compared byte by byte, like slices in Rust and blobs in SQL. The start is never after the
    /// end.
    ///
    /// # Errors
    /// As for [`get`](Self::get).
    fn range(&self, table: Table, range: Range<&[u8]>, limit: usize) -> Result<Vec<Pair>, StoreError>;

    /// Applies the changes, and returns once they are durable. No key occurs twice in a table.
    ///
    /// Apply all changes in one transaction if the database has transactions of any size. At least the changes to one
    /// record must be atomic, also if the power fails: they follow each other in `changes`, and their keys end in the
    /// same [`SLOT_BYTES`] bytes.
    ///
    /// # Errors
    /// Any error if the changes were not applied, or if that is unknown, as after a lost connection. The store then
    /// reads the records again. A change that these reads did not see must not take effect later.
    fn commit(&self, changes: &[Change]) -> Result<(), StoreError>;
}

/// A table of a [`Backend`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Table {
    /// The metadata of each record, 49 bytes. [`Store::open`](crate::Store::open) reads the whole table.
    Entries,
    /// The records, up to 65,724 bytes each.
    Bodies,
    /// An index of the records by expiry. All values are empty.
    ByExpiry,
    /// An index of the pinned records by the time at which they are due for republishing. All values are empty.
    ByDue,
}

impl Table {
    /// All tables; `ALL[table as usize]` is `table`.
    pub const ALL: [Self; 4] = [Self::Entries, Self::Bodies, Self::ByExpiry, Self::ByDue];

    /// The name of the table, of lowercase letters and underscores.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Entries => "entries",
            Self::Bodies => "bodies",
            Self::ByExpiry => "by_expiry",
            Self::ByDue => "by_due",
        }
    }
}

/// A key and its value.
pub type Pair = (Bytes, Bytes);

/// A value to write or to remove.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// The table.
    pub table: Table,
    /// The key, at most 73 bytes.
    pub key: Bytes,
    /// The new value. `None` removes the key, which may be missing.
    pub value: Option<Bytes>,
}

/// Length of the bytes that identify a record. All keys end in them.
pub const SLOT_BYTES: usize = 65;

impl<B: Backend + ?Sized> Backend for Arc<B> {
    fn get(&self, table: Table, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StoreError> {
        (**self).get(table, keys)
    }

    fn range(&self, table: Table, range: Range<&[u8]>, limit: usize) -> Result<Vec<Pair>, StoreError> {
        (**self).range(table, range, limit)
    }

    fn commit(&self, changes: &[Change]) -> Result<(), StoreError> {
        (**self).commit(changes)
    }
}

/// A [`Backend`] with an asynchronous client. `Blocking` turns it into a [`Backend`].
pub trait AsyncBackend: Send + Sync + 'static {
    /// As [`Backend::get`].
    ///
    /// # Errors
    /// In the same cases as [`Backend::get`].
    fn get(
        &self,
        table: Table,
        keys: &[&[u8]],
    ) -> impl Future<Output = Result<Vec<Option<Bytes>>, StoreError>> + Send;

    /// As [`Backend::range`].
    ///
    /// # Errors
    /// In the same cases as [`Backend::range`].
    fn range(
        &self,
        table: Table,
        range: Range<&[u8]>,
        limit: usize,
    ) -> impl Future<Output = Result<Vec<Pair>, StoreError>> + Send;

    /// As [`Backend::commit`].
    ///
    /// # Errors
    /// In the same cases as [`Backend::commit`].
    fn commit(&self, changes: &[Change]) -> impl Future<Output = Result<(), StoreError>> + Send;
}

/// A [`Backend`] that runs an [`AsyncBackend`] in a tokio runtime while the calling thread waits.
#[cfg(feature = "tokio")]
#[derive(Debug, Clone)]
pub struct Blocking<B> {
    backend: B,
    runtime: tokio::runtime::Handle,
}

#[cfg(feature = "tokio")]
impl<B: AsyncBackend> Blocking<B> {
    /// A backend that uses the current tokio runtime.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    #[must_use]
    pub fn new(backend: B) -> Self {
        let runtime = tokio::runtime::Handle::current();
        Self { backend, runtime }
    }
}

/// # Panics
/// If called from an async task: use `tokio::task::spawn_blocking` there.
#[cfg(feature = "tokio")]
impl<B: AsyncBackend> Backend for Blocking<B> {
    fn get(&self, table: Table, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StoreError> {
        self.runtime.block_on(self.backend.get(table, keys))
    }

    fn range(&self, table: Table, range: Range<&[u8]>, limit: usize) -> Result<Vec<Pair>, StoreError> {
        self.runtime.block_on(self.backend.range(table, range, limit))
    }

    fn commit(&self, changes: &[Change]) -> Result<(), StoreError> {
        self.runtime.block_on(self.backend.commit(changes))
    }
}
