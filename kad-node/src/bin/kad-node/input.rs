//! What commands read: a file, a directory as an archive, or standard input.

use std::fs::Metadata;
use std::io;
use std::path::Path;

use kad_node::api::types::Code;
use kad_node::files::directory::{Archive, PackError, PackOptions, Totals};
use tokio::fs::File;
use tokio::io::{AsyncRead, AsyncReadExt as _};

use crate::failure::Failure;
use crate::output::warn;

pub(crate) struct Input {
    pub(crate) reader: Box<dyn AsyncRead + Send + Unpin>,
    pub(crate) origin: Origin,
}

/// What was known about an input when it was opened.
#[derive(Default)]
pub(crate) struct Origin {
    name: String,
    /// The expected bytes. A file may grow or shrink while it is read.
    pub(crate) size: Option<u64>,
    /// The entries of a directory.
    pub(crate) totals: Option<Totals>,
    /// A second handle of a regular file, and its metadata.
    file: Option<(File, Metadata)>,
}

impl Input {
    /// Opens a file, or standard input for `-`.
    pub(crate) async fn open(path: &Path) -> Result<Self, Failure> {
        if path == Path::new("-") {
            let origin = Origin {
                name: "standard input".to_owned(),
                ..Origin::default()
            };
            return Ok(Self {
                reader: Box::new(tokio::io::stdin()),
                origin,
            });
        }
        let failed = |error| {
            Failure::unreadable(path.display(), error)
                .with_hint("give another file, or - for standard input")
        };
        let file = File::open(path).await.map_err(failed)?;
        let metadata = file.metadata().await.map_err(failed)?;
        let mut origin = Origin {
            name: path.display().to_string(),
            ..Origin::default()
        };
        // Files in /proc have size 0.
        if metadata.is_file() && metadata.len() > 0 {
            origin.size = Some(metadata.len());
            origin.file = Some((file.try_clone().await.map_err(failed)?, metadata));
        }
        Ok(Self {
            reader: Box::new(file),
            origin,
        })
    }

    /// Scans a directory, and warns of the entries that an archive cannot hold.
    pub(crate) async fn pack(path: &Path, options: PackOptions) -> Result<Self, Failure> {
        let name = path.display().to_string();
        let root = path.to_owned();
        let scanned = tokio::task::spawn_blocking(move || Archive::scan(&root, options)).await;
        let archive = scanned.map_err(|error| Failure::new(Code::Internal, error))??;
        for path in archive.skipped() {
            let what = if path.is_dir() {
                "the data directory of a node, with its private key"
            } else if path.is_file() {
                "a file with a secret, which only an encrypted put stores"
            } else {
                "a socket, a pipe or a device"
            };
            warn(&format!("{} is skipped: it is {what}", path.display()));
        }
        let origin = Origin {
            name,
            size: Some(archive.size()),
            totals: Some(archive.totals()),
            file: None,
        };
        Ok(Self {
            reader: Box::new(archive.into_reader()),
            origin,
        })
    }

    /// Reads everything, and fails if that is more than `limit` bytes.
    pub(crate) async fn read_all(self, limit: usize) -> Result<Vec<u8>, Failure> {
        let mut bytes = Vec::new();
        match self
            .reader
            .take(limit as u64 + 1)
            .read_to_end(&mut bytes)
            .await
        {
            Ok(length) if length <= limit => Ok(bytes),
            Ok(_) => Err(Failure::new(
                Code::TooLarge,
                format!(
                    "{} has more than the limit of {limit} bytes",
                    self.origin.name
                ),
            )),
            Err(error) => Err(self.origin.failure(error)),
        }
    }
}

impl Origin {
    /// The failure for an error of the reader.
    pub(crate) fn failure(&self, error: io::Error) -> Failure {
        error.downcast::<PackError>().map_or_else(
            |error| Failure::unreadable(&self.name, error),
            Failure::from,
        )
    }

    /// Warns if a file changed while it was read, so that a mixture of its old and new content may
    /// have been stored.
    pub(crate) async fn warn_if_changed(&self, bytes: u64) {
        if let Some((file, before)) = &self.file
            && let Ok(now) = file.metadata().await
            && (before.len(), before.modified().ok()) != (now.len(), now.modified().ok())
        {
            let name = &self.name;
            warn(&format!(
                "{name} changed while it was read: {bytes} bytes were stored; store it again once \
                 it is complete"
            ));
        }
    }
}
