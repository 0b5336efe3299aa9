//! Builds a database beside the path of a store, and then moves it there.
//!
//! Each database is made this way: an empty one, a migrated one, and the copy of a damaged one. So a
//! crash leaves the old database or the new one, and never a part.
//!
//! 1. The database is written to `PATH.new`, and its header last.
//! 2. `PATH` is moved aside.
//! 3. `PATH.new` becomes `PATH`. After a crash before this step, [`resume`] takes it.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::database::Database;
use super::header::{self, Fields, Header};
use super::rows::{COMMITS, Rows as _};
use super::{
    create_private_directory, file_names, remove_if_present, sync_directory_of, with_suffix,
};
use crate::StoreError;

const NEW: &str = ".new";
const OLD: &str = ".old";

/// The cache of a database that is only written.
const CACHE_BYTES: usize = 16 << 20;

/// The directory of a new database. It is removed unless it is [installed](Self::install).
pub(super) struct Staging {
    path: PathBuf,
    /// Its lock keeps other processes out of the directory. `None` once it is installed.
    header: Option<Header>,
}

impl Staging {
    /// Prepares an empty directory for the next database of the store at `path`.
    pub(super) fn new(path: &Path) -> Result<Self, StoreError> {
        let path = resolve(path);
        let directory = with_suffix(&path, NEW);
        if !directory.is_dir() {
            remove_if_present(&directory)?;
            create_private_directory(&directory)?;
        }
        let header = Header::create(&directory)?;

        header.file().set_len(0)?;
        header.file().sync_all()?;
        for name in file_names(&directory)? {
            if name != header::FILE_NAME {
                remove_if_present(&directory.join(name))?;
            }
        }
        Ok(Self {
            path,
            header: Some(header),
        })
    }

    /// A path for temporary files, which end with this directory.
    pub(super) fn scratch(&self) -> PathBuf {
        self.directory().join("scratch")
    }

    /// Creates the database, lets `fill` write its rows, closes it, and writes its header.
    pub(super) fn build<T>(
        &self,
        fields: Fields,
        fill: impl FnOnce(&Database) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let directory = self.directory();
        let database = Database::create(&directory, CACHE_BYTES)?;
        let filled = fill(&database)?;
        let mut batch = database.batch();
        batch.set_commit(database.snapshot().number(COMMITS)?);
        batch.commit_without_sync()?;
        database.close()?;

        let header = self.header.as_ref().ok_or(StoreError::Closed)?;
        header.write(fields)?;
        header.file().sync_all()?;
        sync_directory_of(&directory.join(header::FILE_NAME))?;
        sync_directory_of(&directory)?;
        Ok(filled)
    }

    /// Replaces the database of the store, which has the header `old`, and is moved to `aside` or else
    /// deleted. Returns the locked header of the new database.
    pub(super) fn install(
        mut self,
        old: Option<Header>,
        aside: Option<&Path>,
    ) -> Result<Header, StoreError> {
        let garbage = with_suffix(&self.path, OLD);
        remove_if_present(&self.scratch())?;
        remove_if_present(&garbage)?;

        // Windows renames no directory that has an open file. Elsewhere, the locks have no gap.
        let _old = old.filter(|_| cfg!(unix));
        match fs::rename(&self.path, aside.unwrap_or(&garbage)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            moved => moved?,
        }
        // From here on, the new directory may be the only copy.
        let header = self.header.take().filter(|_| cfg!(unix));
        fs::rename(self.directory(), &self.path)?;
        sync_directory_of(&self.path)?;

        // The next start tries again.
        let _ = remove_if_present(&garbage);
        header.map_or_else(|| Header::open(&self.path), Ok)
    }

    fn directory(&self) -> PathBuf {
        with_suffix(&self.path, NEW)
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        if let Some(header) = &self.header {
            let _ = header.file().set_len(0);
            let _ = remove_if_present(&self.directory());
        }
    }
}

/// The target of a symbolic link, which may lead to another disk; any other path as it is.
pub(super) fn resolve(path: &Path) -> PathBuf {
    fs::read_link(path).map_or_else(|_| path.to_owned(), |target| path.with_file_name(target))
}

/// Completes an installation that a crash has interrupted.
pub(super) fn resume(path: &Path) -> Result<(), StoreError> {
    let path = &resolve(path);
    let directory = with_suffix(path, NEW);
    if path.try_exists()? || !directory.is_dir() {
        return Ok(());
    }

    match Header::open(&directory).and_then(|header| header.read()) {
        Ok(_) => fs::rename(directory, path)?,
        Err(StoreError::Foreign { .. } | StoreError::Corrupt { .. }) => return Ok(()),
        Err(error) => return Err(error),
    }
    sync_directory_of(path)
}

/// Removes what a crash has left beside an open store. An error only costs space.
pub(super) fn clean_up(path: &Path) {
    for suffix in [NEW, OLD] {
        let _ = remove_if_present(&with_suffix(&resolve(path), suffix));
    }
}
