//! The destination of a download.

use std::io::{self, IsTerminal as _};
use std::path::{Path, PathBuf};

use tokio::fs::File;
use tokio::io::AsyncWriteExt as _;

use crate::cli::client::file::RemoteFile;
use crate::cli::failure::Failure;
use crate::cli::output::{is_json, stdout, stdout_failure};
use crate::files::ResumableFile;
use crate::local_store::DiskSpace;

pub(super) enum Sink {
    /// A regular file, which is created or replaced once it is complete.
    File(Box<ResumableFile>),
    /// A pipe or a device with its path, or standard output.
    Stream(File, Option<PathBuf>),
}

impl Sink {
    /// Reports the usual mistakes before the first request. Without a path, the sink is standard
    /// output.
    pub(super) fn check(path: Option<&Path>) -> Result<(), Failure> {
        match path {
            None if is_json() => Err(Failure::usage(
                "with --json, standard output has the JSON object",
            )
            .with_hint("give a file for the data with -o FILE")),
            None => Ok(()),
            Some(path) if path.is_dir() => {
                Err(failure(Some(path), io::Error::other("it is a directory"))
                    .with_hint("or restore a stored directory with --extract DIR"))
            }
            Some(path) => path
                .with_file_name(".")
                .metadata()
                .map(drop)
                .map_err(|error| failure(Some(path), error)),
        }
    }

    pub(super) async fn open(path: Option<&Path>, file: &RemoteFile) -> Result<Self, Failure> {
        let stream = match path {
            None => stdout(),
            Some(path) if path.exists() && !path.is_file() => {
                File::options().write(true).open(path).await
            }
            Some(path) => {
                return Ok(Self::File(Box::new(
                    ResumableFile::open(path, &file.reference, &file.path).await?,
                )));
            }
        };
        Ok(Self::Stream(
            stream.map_err(|error| failure(path, error))?,
            path.map(Path::to_owned),
        ))
    }

    pub(super) fn is_terminal(&self) -> bool {
        matches!(self, Self::Stream(_, None)) && io::stdout().is_terminal()
    }

    /// The offset at which the download begins.
    pub(super) fn position(&self) -> u64 {
        match self {
            Self::File(file) => file.position(),
            Self::Stream(..) => 0,
        }
    }

    /// The bytes that fit, if the sink is on a disk. For redirected standard output, only Linux
    /// reports them.
    pub(super) async fn max_size(&self) -> Option<u64> {
        let stdout = Path::new("/proc/self/fd/1");
        match self {
            Self::File(file) => file.max_size().await,
            Self::Stream(_, None) if stdout.is_file() => {
                DiskSpace::of(stdout).map(|disk| disk.free)
            }
            Self::Stream(..) => None,
        }
    }

    pub(super) async fn write(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        match self {
            Self::File(file) => Ok(file.write(bytes).await?),
            Self::Stream(stream, path) => stream
                .write_all(bytes)
                .await
                .map_err(|error| failure(path.as_deref(), error)),
        }
    }

    pub(super) async fn finish(self) -> Result<(), Failure> {
        match self {
            Self::File(file) => Ok(file.finish().await?),
            Self::Stream(mut stream, path) => stream
                .flush()
                .await
                .map_err(|error| failure(path.as_deref(), error)),
        }
    }
}

fn failure(path: Option<&Path>, error: io::Error) -> Failure {
    match path {
        Some(path) => {
            Failure::unwritable(path.display(), error).with_hint("give another file with -o")
        }
        None => stdout_failure(error),
    }
}
