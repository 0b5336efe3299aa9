//! Partial files: an incomplete download next to its target, which the next attempt resumes.

mod resumable;

use std::ffi::{OsStr, OsString};
use std::fs::{self, OpenOptions, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use tokio::fs::File;

pub use self::resumable::ResumableFile;
use super::{GetFileError, Reference};
use kad_dht::local_store::DiskSpace;
use kad_dht::unstable::atomic_file::{self, Existing, directory_of};
use kad_dht::unstable::private;

/// The longest target name, in bytes, that the name of its partial file repeats. File systems allow
/// names of 255 bytes.
const MAX_NAME: usize = 200;

/// Digits of the file's key in the name of a partial file, which distinguish two files for one
/// target.
const KEY_DIGITS: usize = 16;

/// A partial file, `NAME.KEY.part` in the directory of the target. It stays on disk when it is
/// dropped, unless it is empty.
#[derive(Debug)]
struct PartialFile {
    file: File,
    path: PathBuf,
    target: PathBuf,
    is_decrypted: bool,
}

impl PartialFile {
    /// Opens the partial file of an earlier attempt or creates an empty one, and locks it until it
    /// is dropped. A file with decrypted content is readable only by its owner. A file that
    /// replaces another is too until it is complete, and then gets the mode of the other.
    async fn open(target: &Path, file: &Reference) -> Result<Self, GetFileError> {
        let key = file.key;
        let is_decrypted = file.secret.is_some();
        // If the target is a link, the file that it points to is replaced, not the link.
        let target = fs::canonicalize(target).unwrap_or_else(|_| target.to_owned());
        blocking(move || {
            if target.is_dir() {
                return Err(failed(&target, io::ErrorKind::IsADirectory.into()));
            }
            let Some(name) = target.file_name() else {
                return Err(failed(&target, io::ErrorKind::InvalidFilename.into()));
            };
            let mut partial = stem(name);
            partial.push(format!(".{}.part", &key.to_string()[..KEY_DIGITS]));
            let path = directory_of(&target).join(partial);
            let file = lock(&path, is_decrypted || target.exists())
                .map_err(|source| failed(&path, source))?;
            Ok(Self {
                file: File::from_std(file),
                path,
                target,
                is_decrypted,
            })
        })
        .await
    }

    /// The size that the file can grow to: its length plus the free space of its disk. `None` if
    /// that is unknown.
    async fn max_size(&self) -> Option<u64> {
        let length = self.file.metadata().await.ok()?.len();
        let disk = DiskSpace::of(directory_of(&self.target))?;
        Some(length.saturating_add(disk.free))
    }

    /// Flushes the file to disk and renames it to its target, which replaces an existing file
    /// atomically. After that it removes the partial files that interrupted attempts left for this
    /// target under other keys. It skips this for a new target, which has none: otherwise 100,000
    /// files in one directory would cost 100,000 directory scans.
    async fn finish(self, bytes: u64) -> Result<(), GetFileError> {
        // This also waits for pending writes.
        self.file
            .set_len(bytes)
            .await
            .map_err(GetFileError::Write)?;
        blocking(move || {
            let target = &self.target;
            let is_new = !target.exists();
            let existing = if self.is_decrypted {
                Existing::Replace
            } else {
                Existing::ReplaceContent
            };
            atomic_file::commit(&self.path, target, existing)
                .map_err(|source| failed(target, source))?;
            if !is_new {
                remove_abandoned(target);
            }
            Ok(())
        })
        .await
    }
}

/// Removes the file if it is empty.
impl Drop for PartialFile {
    fn drop(&mut self) {
        if fs::metadata(&self.path).is_ok_and(|metadata| metadata.len() == 0) {
            // If it cannot be removed, the next attempt uses it.
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Removes the partial files of a target, except those that another command has locked. Errors are
/// ignored.
fn remove_abandoned(target: &Path) {
    let Ok(entries) = fs::read_dir(directory_of(target)) else {
        return;
    };
    for entry in entries.flatten() {
        if is_part_of(&entry.file_name(), target)
            && entry.file_type().is_ok_and(|kind| kind.is_file())
            && let Ok(file) = fs::File::open(entry.path())
            && file.try_lock().is_ok()
        {
            let _ = fs::remove_file(entry.path());
        }
    }
}

/// What the names of a target's partial files begin with: its name, or the hash of a long name.
fn stem(name: &OsStr) -> OsString {
    match name.len() {
        0..=MAX_NAME => name.to_owned(),
        _ => blake3::hash(name.as_encoded_bytes()).to_string().into(),
    }
}

/// Whether this is the name of a partial file of the target.
fn is_part_of(name: &OsStr, target: &Path) -> bool {
    let stem = stem(target.file_name().unwrap_or_default());
    let rest = name
        .as_encoded_bytes()
        .strip_prefix(stem.as_encoded_bytes());
    let key = rest.and_then(|rest| rest.strip_prefix(b".")?.strip_suffix(b".part"));
    key.is_some_and(|key| key.len() == KEY_DIGITS && key.iter().all(u8::is_ascii_hexdigit))
}

/// Opens and locks a file, and creates it if necessary.
fn lock(path: &Path, is_private: bool) -> io::Result<fs::File> {
    let mut options = OpenOptions::new();
    options.read(true).write(true);
    // A symbolic link with this name could lead anywhere.
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::custom_flags(&mut options, libc::O_NOFOLLOW);
    loop {
        let created = if is_private {
            private::open(options.create_new(true), path)
        } else {
            options.create_new(true).open(path)
        };
        let file = match created {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                let file = options.create_new(false).open(path)?;
                #[cfg(unix)]
                check_owner(&file, path)?;
                if is_private {
                    private::restrict(path)?;
                }
                file
            }
            created => created?,
        };
        match file.try_lock() {
            // The command that held the lock may have renamed the file in the meantime.
            Ok(()) if is_at(&file, path) => return Ok(file),
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                return Err(io::Error::other(
                    "another command is fetching the same file to the same path",
                ));
            }
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
}

/// Refuses a file that another user of a shared directory may have planted, and could read or
/// change later.
#[cfg(unix)]
fn check_owner(file: &fs::File, path: &Path) -> io::Result<()> {
    use std::os::unix::fs::MetadataExt as _;
    // On NFS and FAT, a user's files may have another owner than the process, so a new file is the
    // reference.
    let probe = path.with_extension(format!(
        "{:x}",
        getrandom::u64().map_err(|error| io::Error::other(error.to_string()))?
    ));
    let own = fs::File::create_new(&probe)?.metadata();
    fs::remove_file(probe)?;
    let found = file.metadata()?;
    if found.is_file() && found.nlink() == 1 && found.uid() == own?.uid() {
        Ok(())
    } else {
        Err(io::Error::other(
            "it exists, and is not a partial file of this user",
        ))
    }
}

#[cfg(unix)]
fn is_at(file: &fs::File, path: &Path) -> bool {
    use std::os::unix::fs::MetadataExt as _;
    let inode = |file: io::Result<fs::Metadata>| file.ok().map(|file| (file.dev(), file.ino()));
    inode(file.metadata()) == inode(fs::metadata(path))
}

#[cfg(not(unix))]
fn is_at(_: &fs::File, _: &Path) -> bool {
    true
}

fn failed(path: &Path, source: io::Error) -> GetFileError {
    GetFileError::Target {
        path: path.to_owned(),
        source,
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, GetFileError> + Send + 'static,
) -> Result<T, GetFileError> {
    let joined = tokio::task::spawn_blocking(work).await;
    joined.map_err(|error| GetFileError::Write(io::Error::other(error)))?
}

#[cfg(test)]
mod tests {
    use kad_core::Key;
    use tokio::io::AsyncWriteExt;

    use super::*;

    const KEY: Key = Key::from_bytes([7; 32]);

    fn names(directory: &Path) -> Vec<OsString> {
        let entries = fs::read_dir(directory).unwrap();
        let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name()).collect();
        names.sort();
        names
    }

    async fn write(partial: &mut PartialFile, content: &[u8]) {
        partial.file.write_all(content).await.unwrap();
        partial.file.flush().await.unwrap();
    }

    #[tokio::test]
    async fn a_complete_file_replaces_its_target_and_leaves_no_other_file() {
        let directory = tempfile::tempdir().unwrap();
        let target = directory.path().join("film");
        fs::write(&target, "old").unwrap();
        let mut partial = PartialFile::open(&target, &KEY.into()).await.unwrap();
        write(&mut partial, b"new").await;
        assert_eq!(fs::read(&target).unwrap(), b"old");
        assert_eq!(
            names(directory.path()),
            ["film", "film.0707070707070707.part"]
        );
        partial.finish(3).await.unwrap();
        assert_eq!(fs::read(&target).unwrap(), b"new");
        assert_eq!(names(directory.path()), ["film"]);
    }

    #[tokio::test]
    async fn the_next_attempt_finds_the_partial_file_unless_it_was_empty() {
        let directory = tempfile::tempdir().unwrap();
        let target = directory.path().join("film");
        let partial = PartialFile::open(&target, &KEY.into()).await.unwrap();
        assert_eq!(partial.file.metadata().await.unwrap().len(), 0);
        drop(partial);
        assert!(names(directory.path()).is_empty());

        let mut partial = PartialFile::open(&target, &KEY.into()).await.unwrap();
        write(&mut partial, b"half, and too much").await;
        let error = PartialFile::open(&target, &KEY.into()).await.unwrap_err();
        let error = kad_core::ErrorChain(&error).to_string();
        assert!(error.contains("another command"), "{error}");
        drop(partial);
        let mut partial = PartialFile::open(&target, &KEY.into()).await.unwrap();
        assert_eq!(partial.file.metadata().await.unwrap().len(), 18);
        write(&mut partial, b"half").await;
        partial.finish(4).await.unwrap();
        assert_eq!(fs::read(&target).unwrap(), b"half");
        assert_eq!(names(directory.path()), ["film"]);
    }

    #[tokio::test]
    async fn a_complete_file_removes_partial_files_of_the_same_target_unless_they_are_locked() {
        let directory = tempfile::tempdir().unwrap();
        let target = directory.path().join("film");
        fs::write(&target, b"yesterday").unwrap();
        let open = async |digit: u8| {
            let mut partial = PartialFile::open(&target, &Key::from_bytes([digit; 32]).into())
                .await
                .unwrap();
            write(&mut partial, b"half").await;
            partial
        };
        drop(open(1).await);
        let other = PartialFile::open(&directory.path().join("film.srt"), &KEY.into()).await;
        let mut other = other.unwrap();
        write(&mut other, b"half").await;
        drop(other);
        let in_use = open(2).await;
        open(3).await.finish(4).await.unwrap();
        let others = "film.srt.0707070707070707.part";
        assert_eq!(
            names(directory.path()),
            ["film", "film.0202020202020202.part", others]
        );
        in_use.finish(4).await.unwrap();
        assert_eq!(names(directory.path()), ["film", others]);
    }

    #[tokio::test]
    async fn impossible_targets_are_refused_before_the_download() {
        let directory = tempfile::tempdir().unwrap();
        let refused = [
            directory.path().to_owned(),
            directory.path().join("missing/film"),
            PathBuf::from("/"),
            PathBuf::new(),
        ];
        for target in refused {
            let error = PartialFile::open(&target, &KEY.into()).await.unwrap_err();
            assert!(matches!(error, GetFileError::Target { .. }), "{error}");
        }
        let long = directory.path().join("n".repeat(250));
        PartialFile::open(&long, &KEY.into())
            .await
            .unwrap()
            .finish(0)
            .await
            .unwrap();
        assert_eq!(names(directory.path()), ["n".repeat(250).as_str()]);
    }
}
