//! Refuses a used data directory whose store is gone, unless the user allows an empty store.
//!
//! Such a node would otherwise look like any other, and answer "not found" for all its records.

use std::path::Path;
use std::{fs, io};

use kad_store::{Backend, Identity};

use super::recorded::Recorded;
use crate::SpawnError;
use crate::storage::data_directory::{DataDirectory, RECORDS_FILE};
use crate::storage::saved_state::Document;

/// The file with which the user allows one start with an empty store. Unlike an option, it works
/// alike for a program, a system service and a container, and cannot stay in effect by mistake.
const START_EMPTY_FILE: &str = "start-empty";

/// Files that only a node with an open store writes; the last is that of the daemon. They show that
/// release 0.6 has used a directory, which did not record that.
const FILES_OF_A_STARTED_NODE: [&str; 3] = [
    Document::Contacts.name(),
    Document::StoringNodes.name(),
    "settings.toml",
];

/// Fails if a node has had a store in this directory, and `backend`, or else the embedded store, is
/// new. Writes nothing. Blocks.
pub(super) fn check(
    files: &DataDirectory,
    recorded: Recorded,
    backend: Option<&dyn Backend>,
) -> Result<(), SpawnError> {
    let exists = |name| files.path(name).exists();
    let was_used = recorded.has_started() || FILES_OF_A_STARTED_NODE.into_iter().any(exists);
    if !was_used || exists(START_EMPTY_FILE) {
        return Ok(());
    }

    let file = files.path(RECORDS_FILE);
    let is_new = match backend {
        Some(backend) => Identity::is_unused(backend)?,
        None => is_missing_or_empty(&file),
    };
    if is_new {
        return Err(SpawnError::MissingStore {
            file: backend.is_none().then_some(file),
            start_empty: files.path(START_EMPTY_FILE),
        });
    }
    Ok(())
}

/// Ends the permission to start with an empty store, once the node has a store. Blocks.
pub(super) fn end_permission(files: &DataDirectory) {
    let path = files.path(START_EMPTY_FILE);
    if path.exists()
        && let Err(error) = fs::remove_file(&path)
    {
        tracing::warn!(path = %path.display(), %error, "the file could not be deleted; delete it, or the node will not notice the loss of its store");
    }
}

/// The step that opens the file reports all other errors.
fn is_missing_or_empty(file: &Path) -> bool {
    match fs::metadata(file) {
        Ok(metadata) => metadata.is_file() && metadata.len() == 0,
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}
