//! The files of a member: its join file, and the key of the authority.

use std::path::{Path, PathBuf};

use zeroize::Zeroizing;

use crate::api::MEMBER_FILE;
use crate::api::types::Problem;
use crate::cli::data_directory::{DataDirectory, user_path};
use crate::cli::failure::{EXIT_USAGE, Failure};
use crate::cli::output::warn;
use crate::files::Existing;
use crate::members::{JoinFile, MemberError};

const AUTHORITY_FILE: &str = "authority.key";

/// The file of `--authority`, or else the default in the data directory. The system service does
/// not need the key, so its users keep the key in their own directory.
pub(crate) fn authority_path(given: Option<&Path>, data: &DataDirectory) -> PathBuf {
    let default = data.path.join(AUTHORITY_FILE);
    let is_service = data.is_system() && data.is_reserved();
    match (given, user_path()) {
        (Some(given), _) => given.to_owned(),
        (None, Some(own)) if is_service && !default.exists() => own.join(AUTHORITY_FILE),
        (None, _) => default,
    }
}

/// Reads the given join file, or else the copy in the data directory. The given file may be deleted
/// once that copy exists.
pub(crate) fn read(
    given: Option<&Path>,
    data: Option<&DataDirectory>,
) -> Result<Option<JoinFile>, Failure> {
    let saved = data
        .map(|data| data.path.join(MEMBER_FILE))
        .filter(|path| path.exists());
    let Some(path) = given
        .filter(|path| path.exists())
        .or(saved.as_deref())
        .or(given)
    else {
        return Ok(None);
    };
    JoinFile::read(path).map(Some).map_err(|error| {
        if let Some(Err(cause)) = data.map(DataDirectory::check_store) {
            return cause.into();
        }
        Failure::unreadable(path.display(), error)
            .with_hint("give --join the file that 'kad-node member add NAME' prints on a member")
    })
}

/// Refuses a revoked file in place of its successor, whose key may have no other copy.
pub(crate) fn check_not_superseded(file: &JoinFile, data: &DataDirectory) -> Result<(), Failure> {
    match JoinFile::read(&data.path.join(MEMBER_FILE)) {
        Ok(saved) if saved.supersedes(file) => {
            Err(Failure::from(Problem::from(MemberError::RevokedFile)).with_status(EXIT_USAGE))
        }
        _ => Ok(()),
    }
}

/// A node keeps its command line, with the revoked file, after `member join` has saved the
/// member's new file.
pub(crate) fn replace_if_superseded(
    file: &mut JoinFile,
    data: &DataDirectory,
) -> Result<(), Failure> {
    if let Ok(saved) = JoinFile::read(&data.path.join(MEMBER_FILE))
        && saved.supersedes(file)
        && saved.can_replace(file)
    {
        warn(
            "the file of --join was revoked, so the node uses the newer file in its data directory",
        );
        *file = saved;
    }
    check_not_superseded(file, data)
}

/// Keeps a copy of the join file for later starts, unless the directory has that copy.
pub(crate) fn save(file: &JoinFile, data: &DataDirectory) -> Result<(), Failure> {
    let path = data.path.join(MEMBER_FILE);
    let json = |file: &JoinFile| serde_json::to_vec(file).ok().map(Zeroizing::new);
    if JoinFile::read(&path).is_ok_and(|saved| json(&saved) == json(file)) {
        return Ok(());
    }
    file.write(&path, Existing::Replace)
        .map_err(|error| Failure::unwritable(path.display(), error))
}
