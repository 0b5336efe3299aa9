//! The marker, which ties a directory of packs to its database.
//!
//! The database treats a body without a pack as lost, and a pack without a body as garbage. So one
//! start with only one half of a store, as after a missing mount or an unfinished restore, would
//! destroy the other half.
//!
//! Each database has a random id. The marker is an empty file with that id in its name, which is
//! durable before the first pack is created. A store without large bodies needs no directory.

use std::fs::File;
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::path::{Path, PathBuf};

use super::{directory_of, file_names, pack_number, sync_directory_of};
use crate::StoreError;

const PREFIX: &str = "store-";

/// What a database says about its directory of packs.
#[derive(Debug, Clone, Copy)]
pub(super) struct Expected {
    pub(super) id: u64,
    pub(super) has_packs: bool,
}

pub(super) fn random_id() -> u64 {
    RandomState::new().hash_one(())
}

/// Creates the marker in an existing directory, unless it is there.
pub(super) fn create(directory: &Path, id: u64) -> Result<(), StoreError> {
    let path = directory.join(name_of(id));
    if !path.exists() {
        File::create(&path)?;
    }
    sync_directory_of(&path)
}

/// Fails unless the marker is in its directory, which may be an empty mount point otherwise.
pub(super) fn check_present(directory: &Path, id: u64) -> io::Result<()> {
    let path = directory.join(name_of(id));
    path.metadata().map(drop).map_err(|error| {
        let message = format!("{} cannot be read: {error}", path.display());
        io::Error::new(error.kind(), message)
    })
}

/// Fails if the directory of a missing database has packs or a marker.
pub(super) fn check_unused(database: &Path) -> Result<(), StoreError> {
    let found = Found::beside(database)?;
    if found.has_packs || !found.markers.is_empty() {
        return Err(StoreError::MissingDatabase {
            database: database.to_owned(),
            directory: found.directory,
        });
    }
    Ok(())
}

/// Fails unless the directory of a database belongs to that database.
pub(super) fn check(database: &Path, expected: Expected) -> Result<(), StoreError> {
    let found = Found::beside(database)?;
    let database = database.to_owned();
    let directory = found.directory;
    let own_marker = name_of(expected.id);
    let is_empty = found.markers.is_empty() && !found.has_packs;
    let is_foreign = !is_empty && found.markers != [own_marker.as_str()];
    if is_foreign {
        return Err(StoreError::ForeignBodies {
            database,
            directory,
        });
    }
    // With the marker in place, a missing pack is damage, which repair heals.
    if expected.has_packs && is_empty {
        return Err(StoreError::MissingBodies {
            marker: directory.join(own_marker),
            database,
            directory,
        });
    }
    Ok(())
}

/// The content of a directory of packs, which need not exist.
struct Found {
    directory: PathBuf,
    markers: Vec<String>,
    has_packs: bool,
}

impl Found {
    fn beside(database: &Path) -> Result<Self, StoreError> {
        let directory = directory_of(database);
        let mut names = file_names(&directory)?;
        let has_packs = names.iter().any(|name| pack_number(name).is_some());
        names.retain(|name| name.starts_with(PREFIX));
        Ok(Self {
            directory,
            markers: names,
            has_packs,
        })
    }
}

fn name_of(id: u64) -> String {
    format!("{PREFIX}{id:016x}")
}
