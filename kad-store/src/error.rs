//! The error type of stores and backends.

use std::error::Error;
use std::io;
use std::path::PathBuf;

/// An error of a store.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// The store is open already, in this process or another one.
    #[error("the store {path} is in use by another node", path = .path.display())]
    Locked {
        /// The store.
        path: PathBuf,
    },
    /// The file or directory is not a record store. It was not changed.
    #[error("{path} is not a record store; it was left as it is", path = .path.display())]
    Foreign {
        /// Its path.
        path: PathBuf,
    },
    /// The store is older than the first format that can be migrated. It was not changed.
    #[error("the store has an obsolete format, which this version cannot migrate")]
    ObsoleteFormat,
    /// A later release has written or migrated the store. It was not changed.
    #[error(
        "the store was written by a newer version: it has format {found}, and this version reads \
         format {supported}"
    )]
    NewerFormat {
        /// The format of the store.
        found: u64,
        /// The format that this release writes.
        supported: u64,
    },
    /// The embedded store has large records, but its database is missing or empty. Nothing was
    /// changed.
    #[error(
        "half of the store is missing: {directory} has no database; restore {database}, or move \
         both away to start with an empty store",
        database = .database.display(),
        directory = .directory.display(),
    )]
    MissingDatabase {
        /// The missing database.
        database: PathBuf,
        /// The directory of the large records.
        directory: PathBuf,
    },
    /// The database of the embedded store lists large records, but their directory is missing or
    /// empty. Nothing was changed.
    #[error(
        "half of the store is missing: {database} lacks its large records; restore {directory}, or \
         move both away to start with an empty store",
        database = .database.display(),
        directory = .directory.display(),
    )]
    MissingBodies {
        /// The database.
        database: PathBuf,
        /// The missing directory.
        directory: PathBuf,
        /// An empty file at this path lets the store open, and count its large records as lost.
        marker: PathBuf,
    },
    /// The directory of large records beside the embedded database belongs to another database.
    /// Nothing was changed.
    #[error(
        "{database} and {directory} belong to different stores; restore both from one backup, or \
         move both away to start with an empty store",
        database = .database.display(),
        directory = .directory.display(),
    )]
    ForeignBodies {
        /// The database.
        database: PathBuf,
        /// The directory of the large records.
        directory: PathBuf,
    },
    /// The data read differs from the data written.
    #[error("the store is damaged: {what}")]
    Corrupt {
        /// What is wrong.
        what: String,
    },
    /// [`MAX_BATCH_SLOTS`](crate::MAX_BATCH_SLOTS) or [`MAX_BATCH_BYTES`](crate::MAX_BATCH_BYTES)
    /// is reached. The operation changed nothing: flush, then repeat it.
    #[error("the store must be flushed before further writes")]
    BatchFull,
    /// The database has another [version](crate::Backend::version) than the commit expects; nothing
    /// has changed. From a [`Store`](crate::Store), it means that commits or damaged rows were
    /// lost, or that a commit was applied late: the first operation after the failed flush [rebuilds](crate::Store::rebuilds) the
    /// index.
    #[error("the database has lost commits or rows, or has applied an unexpected commit")]
    Conflict,
    /// Another writer has committed, or the database was reset to a time before the first commit of
    /// this store. The store never writes again.
    #[error("another node has taken over the store, or its database was replaced")]
    Fenced,
    /// A running node has [claimed](crate::Store::claim) the database. It was not changed.
    #[error("the store is in use by another node; stop that node, or use another database")]
    InUse,
    /// A call has exceeded its [time limit](crate::Backend#time-limits). A commit may still take
    /// effect.
    #[error("the database does not answer in time")]
    Timeout,
    /// The store belongs to another node. It was not changed.
    #[error(
        "the store belongs to another node, {recorded}; use the key of that node, or another store"
    )]
    OtherNode {
        /// The id of that node.
        recorded: String,
    },
    /// The store belongs to another network. It was not changed.
    #[error(
        "the store belongs to another network, {recorded}; use the name and parameters of that \
         network, or another store"
    )]
    OtherNetwork {
        /// The id of that network.
        recorded: String,
    },
    /// The target of a [`copy`](crate::copy()) has rows. No row was changed.
    #[error("the target is not empty; copy into a new store")]
    NotEmpty,
    /// The database is the target of a [`copy`](crate::copy()) that has not ended. No row was
    /// changed.
    #[error("the store is an incomplete copy; delete it, and copy again")]
    IncompleteCopy,
    /// The [`Store`](crate::Store) of this reader was dropped, or the runtime of an asynchronous
    /// backend has shut down.
    #[error("the store is closed")]
    Closed,
    /// The database belongs to an `ObjectBackend`, but was opened without it. It was not changed.
    #[error("the store keeps its large records in object storage, but no bucket was given")]
    NeedsBucket,
    /// An I/O error, such as a full disk or a missing permission.
    #[error("the store cannot access the disk")]
    Io(#[from] io::Error),
    /// Any other error of the database.
    #[error("the backend failed")]
    Backend(#[source] Box<dyn Error + Send + Sync>),
}

impl StoreError {
    /// Wraps the error of a database: `connection.execute(..).map_err(StoreError::backend)?`.
    pub fn backend(error: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self::Backend(error.into())
    }
}
