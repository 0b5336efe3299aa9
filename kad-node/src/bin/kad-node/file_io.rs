//! The FILE arguments of commands, where `-` is standard input or output.

use std::fs::Metadata;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::pin::Pin;

use kad_node::DiskSpace;
use kad_node::atomic_file::{self, Existing};
use tempfile::NamedTempFile;
use tokio::fs::File;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use super::output::{self, Failure};

/// A file to read, or standard input.
pub(crate) struct Source {
    pub(crate) name: String,
    reader: Pin<Box<dyn AsyncRead + Send>>,
    /// For a regular file: a second handle, and its metadata when it was opened.
    file: Option<(std::fs::File, Metadata)>,
}

impl Source {
    pub(crate) async fn open(path: &Path) -> Result<Self, Failure> {
        if path == Path::new("-") {
            return Ok(Self {
                name: "standard input".to_owned(),
                reader: Box::pin(tokio::io::stdin()),
                file: None,
            });
        }
        let name = path.display().to_string();
        let failed = |error: io::Error| unreadable(&name, &error);
        let file = File::open(path).await.map_err(failed)?;
        let metadata = file.metadata().await.map_err(failed)?;
        if metadata.is_dir() {
            return Err(Failure::usage(format!(
                "{name} is a directory; store the files in it with 'find {name} -type f | kad-node put --list -'"
            )));
        }
        let handle = match metadata.is_file() {
            true => Some(file.try_clone().await.map_err(failed)?.into_std().await),
            false => None,
        };
        Ok(Self {
            file: handle.map(|file| (file, metadata)),
            reader: Box::pin(file),
            name,
        })
    }

    /// Size in bytes of a regular file.
    pub(crate) fn size(&self) -> Option<u64> {
        self.file.as_ref().map(|(_, metadata)| metadata.len())
    }

    pub(crate) fn reader(&mut self) -> &mut (dyn AsyncRead + Send + Unpin) {
        &mut self.reader
    }

    /// Reads everything, if that is at most `limit` bytes. Otherwise returns `None`, and the next read starts at the
    /// beginning again.
    pub(crate) async fn read_small(&mut self, limit: usize) -> Result<Option<Vec<u8>>, Failure> {
        let mut bytes = Vec::new();
        let mut bounded = (&mut self.reader).take(limit as u64 + 1);
        let read = bounded.read_to_end(&mut bytes).await;
        read.map_err(|error| self.failed(&error))?;
        if bytes.len() <= limit {
            return Ok(Some(bytes));
        }
        let rest = std::mem::replace(&mut self.reader, Box::pin(tokio::io::empty()));
        self.reader = Box::pin(io::Cursor::new(bytes).chain(rest));
        Ok(None)
    }

    /// Reads everything, and fails if that is more than `limit` bytes.
    pub(crate) async fn read_all(&mut self, limit: usize) -> Result<Vec<u8>, Failure> {
        let read = self.read_small(limit).await?;
        read.ok_or_else(|| Failure::usage(format!("{} has more than the limit of {limit} bytes", self.name)))
    }

    pub(crate) fn failed(&self, error: &io::Error) -> Failure {
        unreadable(&self.name, error)
    }

    /// Warns if a file changed while it was read, so that a mixture of its old and new content may have been stored.
    pub(crate) fn warn_if_changed(&self, bytes: u64) {
        if self.has_changed(bytes) {
            output::eprint_line(&format!(
                "warning: {} changed while it was read: {bytes} bytes were stored; store it again once it is complete",
                self.name
            ));
        }
    }

    /// Whether the size or modification time of a file differs from when it was opened.
    fn has_changed(&self, bytes: u64) -> bool {
        // Files in /proc have size 0.
        let Some((file, metadata)) = self.file.as_ref().filter(|(_, metadata)| metadata.len() > 0) else {
            return false;
        };
        let is_newer = |now: Metadata| now.modified().ok() != metadata.modified().ok();
        metadata.len() != bytes || file.metadata().is_ok_and(is_newer)
    }
}

fn unreadable(name: &str, error: &io::Error) -> Failure {
    Failure::usage(format!(
        "{name} cannot be read: {error}; give another file, or - for standard input"
    ))
}

/// The destination of `-o`. A regular file is created or replaced only once its content is complete.
pub(crate) struct Sink {
    pub(crate) writer: Box<dyn AsyncWrite + Send + Unpin>,
    /// `None` for standard output.
    path: Option<PathBuf>,
    /// Replaces `path` in the end. `None` for standard output, pipes and devices, which are written directly.
    temporary: Option<NamedTempFile>,
}

impl Sink {
    /// Opens the destination before the first request, so that errors are reported early. Without a path, or with `-`,
    /// it is standard output, where JSON would mix with the data.
    pub(crate) fn open(path: Option<&Path>) -> Result<Self, Failure> {
        let Some(path) = path.filter(|path| *path != Path::new("-")) else {
            if output::is_json() {
                return Err(Failure::usage(
                    "with --json, standard output has the JSON object; give a file for the data with -o FILE",
                ));
            }
            return Ok(Self {
                writer: Box::new(tokio::io::stdout()),
                path: None,
                temporary: None,
            });
        };
        let failed = |error: io::Error| unwritable(path, &error);
        let (file, path, temporary) = match std::fs::metadata(path) {
            Ok(found) if found.is_dir() => return Err(failed(io::Error::other("it is a directory"))),
            Ok(found) if !found.is_file() => (
                std::fs::File::options().write(true).open(path),
                path.to_owned(),
                None,
            ),
            _ => {
                // A symbolic link stays, and its target is replaced.
                let path = std::fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
                let temporary = temporary(&path).map_err(failed)?;
                (temporary.reopen(), path, Some(temporary))
            }
        };
        Ok(Self {
            writer: Box::new(File::from_std(file.map_err(failed)?)),
            path: Some(path),
            temporary,
        })
    }

    /// The regular file to create or replace.
    pub(crate) fn path(&self) -> Option<&Path> {
        self.temporary.as_ref().and(self.path.as_deref())
    }

    /// Free space on the disk, if the sink is standard output and that is redirected to a file. Linux only.
    pub(crate) fn free_space(&self) -> Option<u64> {
        let stdout = Path::new("/proc/self/fd/1");
        let disk = DiskSpace::of(stdout)?;
        (self.path.is_none() && stdout.is_file()).then_some(disk.free)
    }

    pub(crate) async fn write(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        let written = self.writer.write_all(bytes).await;
        written.map_err(|error| self.failed(&error))
    }

    /// Flushes the data to disk and renames the temporary file. It keeps the permissions of a file that it replaces.
    pub(crate) async fn finish(mut self) -> Result<(), Failure> {
        self.writer.flush().await.map_err(|error| self.failed(&error))?;
        let (Some(path), Some(temporary)) = (self.path.clone(), self.temporary.take()) else {
            return Ok(());
        };
        let commit = move || atomic_file::commit(temporary.path(), &path, Existing::ReplaceContent);
        let committed = tokio::task::spawn_blocking(commit).await;
        let committed = committed.unwrap_or_else(|panic| Err(panic.into()));
        committed.map_err(|error| self.failed(&error))
    }

    pub(crate) fn failed(&self, error: &io::Error) -> Failure {
        match &self.path {
            Some(path) => unwritable(path, error),
            None if error.kind() == io::ErrorKind::BrokenPipe => Failure::stdout_closed(),
            None => Failure::usage(format!("standard output cannot be written: {error}")),
        }
    }
}

/// A file beside its destination. Unless it replaces another file, it has the permissions of any new file.
fn temporary(path: &Path) -> io::Result<NamedTempFile> {
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
    let mode = if path.exists() { 0o600 } else { 0o666 };
    tempfile::Builder::new()
        .prefix(".kad-node-")
        .permissions(PermissionsExt::from_mode(mode))
        .tempfile_in(folder.unwrap_or_else(|| Path::new(".")))
}

fn unwritable(path: &Path, error: &io::Error) -> Failure {
    Failure::usage(format!(
        "{} cannot be written: {error}; give another file with -o",
        path.display()
    ))
}

/// Reports data that was written to a file; empty for standard output.
pub(crate) fn written_text(output: Option<&Path>, bytes: u64) -> String {
    let output = output.filter(|path| *path != Path::new("-"));
    output.map_or_else(String::new, |path| {
        format!("{bytes} bytes written to {}", path.display())
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[tokio::test]
    async fn a_file_is_replaced_only_once_it_is_complete() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("out");
        fs::write(&path, "old").unwrap();
        let mut abandoned = Sink::open(Some(&path)).unwrap();
        abandoned.write(b"half").await.unwrap();
        drop(abandoned);
        assert_eq!(fs::read(&path).unwrap(), b"old");
        let mut complete = Sink::open(Some(&path)).unwrap();
        complete.write(b"new").await.unwrap();
        complete.finish().await.unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(
            fs::read_dir(dir.path()).unwrap().count(),
            1,
            "the temporary file is gone"
        );
    }

    #[tokio::test]
    async fn devices_are_written_to_and_directories_are_refused() {
        let mut null = Sink::open(Some(Path::new("/dev/null"))).unwrap();
        null.write(b"gone").await.unwrap();
        null.finish().await.unwrap();
        assert!(!fs::metadata("/dev/null").unwrap().is_file());
        let dir = tempfile::tempdir().unwrap();
        assert!(Sink::open(Some(dir.path())).is_err());
        assert!(Sink::open(Some(&dir.path().join("none/out"))).is_err());
    }

    #[tokio::test]
    async fn a_file_that_is_written_while_it_is_read_has_changed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("in");
        fs::write(&path, [7; 10]).unwrap();
        let source = Source::open(&path).await.unwrap();
        assert!(!source.has_changed(10));
        assert!(source.has_changed(9) && source.has_changed(11));
        let file = fs::File::options().write(true).open(&path).unwrap();
        file.set_modified(std::time::SystemTime::UNIX_EPOCH).unwrap();
        assert!(source.has_changed(10));
    }

    #[tokio::test]
    async fn a_growing_file_is_read_to_its_end() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        fs::write(&path, [7; 10]).unwrap();
        let mut source = Source::open(&path).await.unwrap();
        fs::write(&path, [7; 30]).unwrap();
        assert!(source.read_small(20).await.unwrap().is_none());
        let mut bytes = Vec::new();
        source.reader().read_to_end(&mut bytes).await.unwrap();
        assert_eq!(bytes, [7; 30]);
    }

    #[tokio::test]
    async fn input_above_the_limit_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("in");
        fs::write(&path, [7; 10]).unwrap();
        assert_eq!(
            Source::open(&path).await.unwrap().read_all(10).await.unwrap(),
            [7; 10]
        );
        assert!(Source::open(&path).await.unwrap().read_all(9).await.is_err());
        assert!(Source::open(dir.path()).await.is_err());
    }
}
