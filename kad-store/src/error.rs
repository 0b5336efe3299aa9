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
    /// The file is not a record store. It was not changed.
    #[error("{path} is not a record store; it was left as it is", path = .path.display())]
    Foreign {
        /// The file.
        path: PathBuf,
    },
    /// The store has another format. It was not changed.
    #[error("the store {path} has format {found}, but this program reads only format {supported}", path = .path.display())]
    Format {
        /// The store.
        path: PathBuf,
        /// The format of the store.
        found: u64,
        /// The format that this program reads and writes.
        supported: u64,
    },
    /// The data read differs from the data written.
    #[error("the store is damaged: {what}")]
    Corrupt {
        /// What is wrong.
        what: String,
    },
    /// [`MAX_BATCH_SLOTS`](crate::MAX_BATCH_SLOTS) or [`MAX_BATCH_BYTES`](crate::MAX_BATCH_BYTES) is reached. The
    /// operation changed nothing: flush, then repeat it.
    #[error("the store must be flushed before further writes")]
    BatchFull,
    /// The database has another [version](crate::Backend::version) than the store has written: a second node uses the
    /// database, or commits were lost or applied late. The store must be opened again.
    #[error(
        "the database was changed by another writer; make sure that only one node uses it, and restart the node"
    )]
    Conflict,
    /// The [`Store`](crate::Store) of this reader was dropped.
    #[error("the store is closed")]
    Closed,
    /// An I/O error, such as a full disk or a missing permission.
    #[error("the store cannot access the disk: {0}")]
    Io(#[from] io::Error),
    /// Any other error of the database.
    #[error("the backend failed: {0}")]
    Backend(#[source] Box<dyn Error + Send + Sync>),
}

impl StoreError {
    /// Wraps the error of a database: `connection.execute(..).map_err(StoreError::backend)?`.
    pub fn backend(error: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self::Backend(error.into())
    }
}
