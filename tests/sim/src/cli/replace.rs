//! Atomic file writes.

use std::fs::{self, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;

/// Checks that a file can be written, leaving nothing behind.
///
/// # Errors
/// If the file cannot be written.
pub(crate) fn probe(path: &Path) -> io::Result<()> {
    let path = resolve(path)?;
    temporary_file(&path).map(drop)
}

/// Writes or replaces a file atomically: readers see either the old or the new content.
///
/// # Errors
/// The file is unchanged after an error.
pub(crate) fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let path = resolve(path)?;
    let mut file = temporary_file(&path)?;
    file.write_all(bytes)?;
    file.as_file().sync_all()?;
    file.persist(&path)?;
    Ok(())
}

/// Resolves symbolic links. Refuses devices and folders, as a rename would destroy them or fail.
fn resolve(path: &Path) -> io::Result<PathBuf> {
    let Ok(found) = fs::metadata(path) else {
        return Ok(path.to_owned());
    };
    if !found.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    fs::canonicalize(path)
}

/// Creates a temporary file in the same folder; it is deleted on drop.
fn temporary_file(path: &Path) -> io::Result<NamedTempFile> {
    if path.file_name().is_none() {
        return Err(io::Error::other("it has no name"));
    }
    let folder = match path.parent() {
        Some(folder) if folder != Path::new("") => folder,
        _ => Path::new("."),
    };
    // The usual permissions of a new file, subject to the umask.
    let permissions = Permissions::from_mode(0o666);
    tempfile::Builder::new()
        .prefix(".kad-sim-")
        .permissions(permissions)
        .tempfile_in(folder)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probing_and_writing_leave_no_temporary_files() {
        let folder = tempfile::tempdir().expect("a folder for files");
        let file = folder.path().join("plot.svg");
        let names = || {
            let names = fs::read_dir(folder.path()).expect("it can be listed");
            names
                .map(|entry| entry.expect("an entry").file_name())
                .collect::<Vec<_>>()
        };
        probe(&file).expect("it can be written");
        assert!(names().is_empty());
        write(&file, b"one").expect("it can be written");
        write(&file, b"two").expect("it can be replaced");
        assert_eq!(fs::read(&file).expect("it is there"), b"two");
        assert_eq!(names(), ["plot.svg"]);
    }

    #[test]
    fn devices_and_folders_are_refused() {
        let folder = tempfile::tempdir().expect("a folder for files");
        for path in [
            folder.path(),
            &folder.path().join("no/plot.svg"),
            Path::new(""),
        ] {
            assert!(probe(path).is_err(), "{}", path.display());
            assert!(write(path, b"x").is_err(), "{}", path.display());
        }
        assert!(probe(Path::new("/dev/null")).is_err());
    }

    #[test]
    fn links_are_followed() {
        let folder = tempfile::tempdir().expect("a folder for files");
        let file = folder.path().join("file");
        let link = folder.path().join("link");
        fs::write(&file, b"old").expect("it can be written");
        std::os::unix::fs::symlink(&file, &link).expect("links can be made");
        write(&link, b"new").expect("it can be replaced");
        assert_eq!(fs::read(&file).expect("it is there"), b"new");
        assert!(link.is_symlink());
    }
}
