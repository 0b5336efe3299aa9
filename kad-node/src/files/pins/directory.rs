//! Access to a data directory that no running node uses.

use std::path::{Path, PathBuf};

use kad_core::{Key, NetworkId, Parameters, Rules, UnixTime};
use kad_store::{Limits, RedbBackend, RedbConfig, Store, StoreError};

use super::{OwnRecords, PinListing};
use crate::error::SpawnError;
use crate::files::pin_list::{PinList, PinListError};
use crate::storage::data_directory::DataDirectory;

/// A data directory, locked while this value exists.
pub struct OfflinePins {
    rules: Rules,
    pinned: PinList,
    store: Store,
    _directory: DataDirectory,
}

/// Result of unpinning.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Unpinned {
    /// Number of removed records.
    pub records: u64,
    /// Number of records that remain because another pinned file contains them.
    pub shared: u64,
    /// Whether the key was on the list of pinned files.
    pub was_listed: bool,
}

impl Unpinned {
    /// `None` if nothing was pinned.
    pub(super) fn new(records: u64, shared: u64, was_listed: bool) -> Option<Self> {
        (records > 0 || shared > 0 || was_listed).then_some(Self {
            records,
            shared,
            was_listed,
        })
    }
}

/// Why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OfflinePinsError {
    /// The directory has no records.
    #[error("{path} is not a data directory: it has no records", path = .path.display())]
    NoRecords {
        /// Path of the directory.
        path: PathBuf,
    },
    /// A running node uses the directory.
    #[error("a node is running in {path}; stop it and try again", path = .path.display())]
    Running {
        /// Path of the directory.
        path: PathBuf,
    },
    /// The directory cannot be opened.
    #[error(transparent)]
    Directory(SpawnError),
    /// The store cannot be read or written.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The list of pinned files cannot be used.
    #[error(transparent)]
    PinList(#[from] PinListError),
}

impl OfflinePins {
    /// Opens and locks the data directory of a node of this network.
    ///
    /// # Errors
    /// [`OfflinePinsError`], in particular [`OfflinePinsError::Running`].
    pub fn open(data: &Path, network: &str, parameters: &Parameters) -> Result<Self, OfflinePinsError> {
        let records = data.join("records.redb");
        if !records.is_file() {
            return Err(OfflinePinsError::NoRecords {
                path: data.to_owned(),
            });
        }
        let directory = DataDirectory::open(data).map_err(|error| match error {
            SpawnError::InUse { path } => OfflinePinsError::Running { path },
            other => OfflinePinsError::Directory(other),
        })?;
        let network = NetworkId::new(network, parameters);
        Ok(Self {
            rules: Rules::new(network, parameters),
            pinned: PinList::open(data, network)?,
            store: Store::open(
                RedbBackend::open(records, &RedbConfig::default())?,
                Limits::default(),
            )?,
            _directory: directory,
        })
    }

    /// As [`Files::pinned`](crate::files::Files::pinned), with the list of pinned files of this directory. Takes about
    /// 100 bytes of memory for each pinned record.
    ///
    /// # Errors
    /// [`OfflinePinsError::Store`].
    pub fn list(&self, now: UnixTime) -> Result<PinListing, OfflinePinsError> {
        Ok(OwnRecords::read(&self.store.reader(), &self.rules, now)?.list(&self.pinned.keys())?)
    }

    /// As [`Files::unpin`](crate::files::Files::unpin); also removes the key from the list of pinned files.
    ///
    /// # Errors
    /// [`OfflinePinsError`]; some records may have been removed. Repeat the call to remove the others.
    pub fn unpin(&mut self, key: Key, now: UnixTime) -> Result<Option<Unpinned>, OfflinePinsError> {
        let reader = self.store.reader();
        let own = OwnRecords::read(&reader, &self.rules, now)?;
        let (slots, shared) = own.slots_of(key, &self.pinned.keys())?;
        let mut removed = 0;
        for slot in slots {
            removed += u64::from(match self.store.remove(&slot) {
                Err(StoreError::BatchFull) => self.store.flush().and_then(|()| self.store.remove(&slot))?,
                other => other?,
            });
        }
        self.store.flush()?;
        // After the records, as a full disk has no space for the new list before.
        let was_listed = self.pinned.remove(key)?;
        Ok(Unpinned::new(removed, shared, was_listed))
    }
}
