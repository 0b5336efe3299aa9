//! Replaces files atomically and durably: after a crash or a power failure, a name has its old
//! content or all of the new one.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use crate::unstable::private;

/// What happens if the target exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Existing {
    /// It is replaced, and the new file keeps its own permissions.
    Replace,
    /// It is replaced, and the new file gets its permissions.
    ReplaceContent,
    /// It stays, and the error is [`io::ErrorKind::AlreadyExists`].
    Keep,
}

/// Flushes the file at `temporary`, and renames it to `target`, which is on the same file system.
/// Blocks on the disk.
///
/// # Errors
/// If the file system fails or is full. The target then has its old content, or all of the new one.
pub fn commit(temporary: &Path, target: &Path, existing: Existing) -> io::Result<()> {
    // Windows flushes only files that are open for writing.
    let file = OpenOptions::new()
        .read(true)
        .write(cfg!(windows))
        .open(temporary)?;
    // Before the permissions change: an interrupted download has to stay writable.
    file.sync_all()?;
    if let (Existing::ReplaceContent, Ok(replaced)) = (existing, fs::metadata(target)) {
        file.set_permissions(replaced.permissions())?;
    }
    match existing {
        Existing::Replace | Existing::ReplaceContent => fs::rename(temporary, target)?,
        Existing::Keep => match fs::hard_link(temporary, target) {
            Ok(()) => fs::remove_file(temporary)?,
            Err(_) if target.try_exists()? => return Err(io::ErrorKind::AlreadyExists.into()),
            // Some file systems have no hard links.
            Err(_) => fs::rename(temporary, target)?,
        },
    }
    match File::open(directory_of(target)) {
        Ok(directory) => directory.sync_all(),
        // A directory may allow writing without reading. Windows refuses to open any directory in
        // this way.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        Err(error) => Err(error),
    }
}

/// Writes a whole file with mode 0600. Blocks on the disk. Only one process at a time may replace a
/// target.
///
/// # Errors
/// As for [`commit`].
pub fn write(target: &Path, bytes: &[u8], existing: Existing) -> io::Result<()> {
    let mut temporary = target.as_os_str().to_owned();
    temporary.push(match existing {
        // Processes may race to create a file. Replacing happens under the lock of a data
        // directory, where one name keeps crashes from leaving more and more files.
        Existing::Keep => format!(".{}.new", std::process::id()),
        Existing::Replace | Existing::ReplaceContent => ".new".to_owned(),
    });
    let temporary = PathBuf::from(temporary);
    let file = private::open(
        OpenOptions::new().write(true).create(true).truncate(true),
        &temporary,
    );
    let written = file.and_then(|mut file| file.write_all(bytes));
    written
        .and_then(|()| commit(&temporary, target, existing))
        .inspect_err(|_| {
            // The first error counts, even if the removal fails too.
            let _ = fs::remove_file(&temporary);
        })
}

/// Replaces a file with the JSON of a value, with mode 0600.
pub fn write_json(target: &Path, value: &impl serde::Serialize) -> io::Result<()> {
    let text = serde_json::to_string_pretty(value)? + "\n";
    write(target, text.as_bytes(), Existing::Replace)
}

/// The directory that contains a file.
pub fn directory_of(file: &Path) -> &Path {
    let parent = file
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty());
    parent.unwrap_or_else(|| Path::new("."))
}

#[cfg(all(test, unix))]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn an_existing_file_stays_or_is_replaced_and_no_other_file_is_left() {
        for (existing, content, mode) in [
            (Existing::Replace, "new", 0o600),
            (Existing::ReplaceContent, "new", 0o640),
            (Existing::Keep, "old", 0o640),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let target = directory.path().join("file");
            write(&target, b"old", existing).unwrap();
            fs::set_permissions(&target, fs::Permissions::from_mode(0o640)).unwrap();
            let error = write(&target, b"new", existing)
                .err()
                .map(|error| error.kind());
            assert_eq!(
                error,
                (content == "old").then_some(io::ErrorKind::AlreadyExists)
            );
            assert_eq!(fs::read_to_string(&target).unwrap(), content);
            assert_eq!(
                fs::metadata(&target).unwrap().permissions().mode() & 0o777,
                mode
            );
            assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
        }
    }
}
