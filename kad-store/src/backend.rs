//! The interface between a store and its database.
//!
//! Implement [`Backend`] to keep records in another database, or [`AsyncBackend`] if its client is
//! asynchronous, and test it with [`conformance::run`](crate::conformance::run). Versions, limits
//! and expiry are the same for every backend: [`Store`](crate::Store) implements them.

pub(crate) mod time_limit;

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::StoreError;

/// An ordered map from bytes to bytes in each of five [tables](Table), and a
/// [version](Self::version).
///
/// Any number of threads read, and see each commit completely or not at all. A database belongs to
/// one node: nodes that share a server need separate tables. A backend needs no lock for that, but
/// of concurrent commits that expect the same version, only one may succeed. Such commits come from
/// a second node, or follow a commit that has timed out.
///
/// All methods may block: a node calls them on threads outside of its async runtime. After a lost
/// connection, a later call must connect again.
///
/// # Time limits
/// A node [gives up](crate::Deadlines) a call after these times, unless the backend is
/// [exclusive](Self::is_exclusive). A blocking call keeps its thread until it returns, so set the
/// timeouts of your client too. A read or a commit may be repeated while the abandoned call still runs.
///
/// | call | limit |
/// |---|---|
/// | `version` | 3 s |
/// | `get`, `range` | 10 s, plus 1 ms for each requested row, or 100 ms in [`Table::Bodies`] |
/// | `commit` | 10 s, plus 1 ms for each change and 1 s for each megabyte |
/// | `maintain` | 10 s |
pub trait Backend: Send + Sync + 'static {
    /// Returns the values of up to 65,536 keys, in the order of the keys; `None` for a missing key.
    ///
    /// # Errors
    /// [`StoreError::backend`] wraps any error of a database. After [`StoreError::Corrupt`] the
    /// store reads each key separately, so that one damaged value does not hide the others.
    fn get(&self, table: Table, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StoreError>;

    /// Returns the first `limit` keys and values, in ascending order, from `range.start` (included)
    /// to `range.end` (excluded). Keys are compared byte by byte, like slices in Rust and blobs in
    /// SQL. The start is never after the end. `limit` is 1 to 1,025. The store takes fewer pairs
    /// than `limit` for the end of the range, so a backend whose database returns smaller pages
    /// must join them.
    ///
    /// # Errors
    /// As for [`get`](Self::get).
    fn range(
        &self,
        table: Table,
        range: Range<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Pair>, StoreError>;

    /// Returns [`Commit::next`] of the latest commit; 0 for a new database.
    ///
    /// # Errors
    /// As for [`get`](Self::get).
    fn version(&self) -> Result<u64, StoreError>;

    /// If the version is [`Commit::expected`], applies the changes and sets the version to
    /// [`Commit::next`], all in one transaction. Returns once that is durable.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] if the database has another version; nothing has changed then. Any
    /// other error if the changes were not applied, or if that is unknown, as after a lost
    /// connection. The store then reads the version and the records again. If the commit takes
    /// effect even later, the next commit has a conflict.
    fn commit(&self, commit: Commit<'_>) -> Result<(), StoreError>;

    /// Does a bounded amount of background work, such as returning the space of removed values. No
    /// value changes, nor does the version. The writer calls it about once a second while the
    /// backend [needs it](Self::needs_maintenance). The default does nothing.
    ///
    /// # Errors
    /// As for [`get`](Self::get). The node logs the error, and calls again later.
    fn maintain(&self) -> Result<(), StoreError> {
        Ok(())
    }

    /// Whether [`maintain`](Self::maintain) may have work. If not, an idle node sleeps until its
    /// next commit. Must not wait for the database. The default is true.
    fn needs_maintenance(&self) -> bool {
        true
    }

    /// Whether the database is on this machine, and has a lock that excludes other writers and ends
    /// with the process. A node then writes no heartbeats, starts immediately after a crash, and
    /// waits for slow calls. A wrapper that adds calls over a network needs its own timeouts if it
    /// returns true. Must not block. The default is false.
    fn is_exclusive(&self) -> bool {
        false
    }

    /// Whether the database outlasts the process. If not, its node hands its records over when it stops,
    /// and becomes a voter only in a cluster whose voters are not durable either. Must not block. The
    /// default is true.
    fn is_durable(&self) -> bool {
        true
    }

    /// Returns the keys of [`Table::Bodies`] whose values the backend has found missing, and forgets
    /// them. The store calls it often, and [checks](crate::Store::check_damage) those records.
    /// Must not block. The default is none.
    fn take_lost_bodies(&self) -> Vec<Bytes> {
        Vec::new()
    }

    /// The bytes that the database takes on a disk of this machine. The writing thread calls it
    /// after each commit, without a time limit. The default is 0.
    fn disk_bytes(&self) -> u64 {
        0
    }
}

/// Changes that a [`Backend`] applies atomically.
///
/// The versions keep a second writer, a late commit and lost commits from going unnoticed. A
/// backend only compares versions for equality. They are below 2^63, so they fit into a signed
/// column.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Commit<'a> {
    /// The version that the database must have.
    pub expected: u64,
    /// The version after the commit. It may equal `expected`.
    pub next: u64,
    /// The changes; maybe none. No key occurs twice in a table. A full batch of new records has
    /// 262,144 changes, or 64 MiB of values. Republications and applications add further rows, so a
    /// backend must not limit the size of a commit.
    pub changes: &'a [Change],
}

/// A table of a [`Backend`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Table {
    /// The metadata of each record, 58 bytes. [`Store::open`](crate::Store::open) reads the whole
    /// table.
    Entries,
    /// The records, up to [`MAX_RECORD`](kad_core::record::MAX_RECORD) bytes or a megabyte each,
    /// whichever is more. The store reads them only by key, so a backend may keep large values
    /// outside of its database.
    Bodies,
    /// An index of the records by expiry. All values are empty.
    ByExpiry,
    /// An index of the leased records by the time at which they are due for republishing. All
    /// values are empty.
    ByDue,
    /// The state of the node that is not a record, such as the position of the
    /// [scrub](crate::Store::scrub), and an index of the pairs by name. Each key begins with a name for its purpose.
    Meta,
}

impl Table {
    /// All tables; `ALL[table as usize]` is `table`.
    pub const ALL: [Self; 5] = [
        Self::Entries,
        Self::Bodies,
        Self::ByExpiry,
        Self::ByDue,
        Self::Meta,
    ];

    /// The name of the table, of lowercase letters and underscores.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Entries => "entries",
            Self::Bodies => "bodies",
            Self::ByExpiry => "by_expiry",
            Self::ByDue => "by_due",
            Self::Meta => "meta",
        }
    }
}

/// The row of [`Table::Meta`] that marks a database whose large bodies are in a bucket.
/// `ObjectBackend` hides the row. Without the bucket, a store would take all large records for damaged.
pub(crate) const OBJECT_STORE_KEY: &str = "objects/store";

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

/// Length of the bytes that identify a record. The keys of all tables but [`Table::Meta`] end in
/// them.
pub const SLOT_BYTES: usize = 65;

impl<B: Backend + ?Sized> Backend for Arc<B> {
    fn get(&self, table: Table, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StoreError> {
        (**self).get(table, keys)
    }

    fn range(
        &self,
        table: Table,
        range: Range<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Pair>, StoreError> {
        (**self).range(table, range, limit)
    }

    fn version(&self) -> Result<u64, StoreError> {
        (**self).version()
    }

    fn commit(&self, commit: Commit<'_>) -> Result<(), StoreError> {
        (**self).commit(commit)
    }

    fn maintain(&self) -> Result<(), StoreError> {
        (**self).maintain()
    }

    fn needs_maintenance(&self) -> bool {
        (**self).needs_maintenance()
    }

    fn is_exclusive(&self) -> bool {
        (**self).is_exclusive()
    }

    fn is_durable(&self) -> bool {
        (**self).is_durable()
    }

    fn take_lost_bodies(&self) -> Vec<Bytes> {
        (**self).take_lost_bodies()
    }

    fn disk_bytes(&self) -> u64 {
        (**self).disk_bytes()
    }
}

/// A [`Backend`] with an asynchronous client. `Blocking` turns it into a [`Backend`].
///
/// # Cancel safety
/// A future is dropped at its [time limit](Backend#time-limits). A dropped commit must take effect
/// completely or not at all. Its connection may hang or be within a transaction, so later calls
/// should not reuse that connection.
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

    /// As [`Backend::version`].
    ///
    /// # Errors
    /// In the same cases as [`Backend::version`].
    fn version(&self) -> impl Future<Output = Result<u64, StoreError>> + Send;

    /// As [`Backend::commit`].
    ///
    /// # Errors
    /// In the same cases as [`Backend::commit`].
    fn commit(&self, commit: Commit<'_>) -> impl Future<Output = Result<(), StoreError>> + Send;

    /// As [`Backend::maintain`].
    ///
    /// # Errors
    /// In the same cases as [`Backend::maintain`].
    fn maintain(&self) -> impl Future<Output = Result<(), StoreError>> + Send {
        async { Ok(()) }
    }
}

/// A [`Backend`] that runs an [`AsyncBackend`] in a tokio runtime while the calling thread waits.
///
/// A call is cancelled at its [time limit](Backend#time-limits), and fails with
/// [`StoreError::Timeout`]. If the runtime shuts down first, the call fails with
/// [`StoreError::Closed`]. The runtime must have its timers enabled.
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

    fn run<T>(
        &self,
        limit: std::time::Duration,
        call: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        // A timer panics if it is polled after its runtime has shut down. The runtime cancels its
        // tasks first, so the timer runs in a task, which is polled before the call.
        let mut timer = self
            .runtime
            .spawn(async move { tokio::time::sleep(limit).await });
        let result = self.runtime.block_on(async {
            tokio::select! {
                biased;
                ended = &mut timer => match ended {
                    Ok(()) => Err(StoreError::Timeout),
                    Err(_) => Err(StoreError::Closed),
                },
                result = call => result,
            }
        });
        timer.abort();
        result
    }
}

/// # Panics
/// If called from an async task: use `tokio::task::spawn_blocking` there.
#[cfg(feature = "tokio")]
impl<B: AsyncBackend> Backend for Blocking<B> {
    fn get(&self, table: Table, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StoreError> {
        self.run(
            time_limit::of_read(table, keys.len()),
            self.backend.get(table, keys),
        )
    }

    fn range(
        &self,
        table: Table,
        range: Range<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Pair>, StoreError> {
        self.run(
            time_limit::of_read(table, limit),
            self.backend.range(table, range, limit),
        )
    }

    fn version(&self) -> Result<u64, StoreError> {
        self.run(time_limit::VERSION, self.backend.version())
    }

    fn commit(&self, commit: Commit<'_>) -> Result<(), StoreError> {
        self.run(time_limit::of_commit(commit), self.backend.commit(commit))
    }

    fn maintain(&self) -> Result<(), StoreError> {
        self.run(time_limit::BASE, self.backend.maintain())
    }
}
