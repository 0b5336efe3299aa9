//! What commands read: a value, a file, a directory as an archive, or standard input.

use std::ffi::OsString;
use std::fs::Metadata;
use std::io;
use std::os::unix::ffi::OsStringExt as _;
use std::path::Path;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use glob::{MatchOptions, Pattern};
use kad_core::record::MAX_SIGNED_VALUE;
use tokio::fs::File;
use tokio::io::{AsyncRead, AsyncReadExt as _};

use crate::api::types::Code;
use crate::cli::failure::Failure;
use crate::cli::output::warn;
use crate::files::directory::{Archive, PackError, PackOptions, Report, Totals};

/// The value of a pair or a signed record. It has no default: an unset shell variable would
/// otherwise replace a stored value with the empty standard input of a cron job.
#[derive(Debug, clap::Args)]
pub(crate) struct ValueArg {
    /// The value, of at most 64 KiB; - is standard input
    #[arg(value_name = "VALUE|-", allow_negative_numbers = true, help_heading = None)]
    value: OsString,
}

impl ValueArg {
    pub(crate) async fn read(self) -> Result<Vec<u8>, Failure> {
        if self.value == "-" {
            let input = Input::open(Path::new("-")).await?;
            return input.read_all(MAX_SIGNED_VALUE).await;
        }

        // The node would close the connection before it has read a longer value.
        if self.value.len() > MAX_SIGNED_VALUE {
            let message = format!("the value has more than the limit of {MAX_SIGNED_VALUE} bytes");
            return Err(Failure::new(Code::TooLarge, message));
        }

        if Path::new(&self.value).is_file() {
            warn(
                "the value is the name of a file; to store the content of that file, give '- < FILE'",
            );
        }
        Ok(self.value.into_vec())
    }
}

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
    /// The entries that the scan of a directory has found.
    pub(crate) totals: Option<Totals>,
    /// The report on a directory, once it is packed.
    report: Option<BoxFuture<'static, Option<Report>>>,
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
    pub(crate) async fn pack(
        path: &Path,
        options: PackOptions,
        excluded: Vec<Pattern>,
    ) -> Result<Self, Failure> {
        let name = path.display().to_string();
        let root = path.to_owned();
        let is_excluded = move |path: &Path| excluded.iter().any(|pattern| matches(pattern, path));
        let scan = move || Archive::scan_except(&root, options, is_excluded);
        let scanned = tokio::task::spawn_blocking(scan).await;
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
        let size = archive.size();
        let totals = archive.totals();
        let (reader, report) = archive.into_reader();
        let origin = Origin {
            name,
            size: Some(size),
            totals: Some(totals),
            report: Some(report.boxed()),
            file: None,
        };
        Ok(Self {
            reader: Box::new(reader),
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

    /// The report on a directory that was read to its end.
    pub(crate) async fn report(&mut self) -> Option<Report> {
        self.report.take()?.await
    }

    /// Warns if a file changed while it was read, so that a mixture of its old and new content may
    /// have been stored. Returns whether it did.
    pub(crate) async fn warn_if_changed(&mut self, bytes: u64) -> bool {
        let Some((file, before)) = &self.file else {
            return false;
        };
        let version = |metadata: &Metadata| (metadata.len(), metadata.modified().ok());
        let now = file.metadata().await;
        let has_changed = now.is_ok_and(|now| version(&now) != version(before));
        if has_changed {
            let name = &self.name;
            warn(&format!(
                "{name} changed while it was read: {bytes} bytes were stored; store it again once \
                 it is complete"
            ));
        }
        has_changed
    }
}

/// A value of `--exclude`. A slash at its end has no effect.
pub(crate) fn parse_exclusion(text: &str) -> Result<Pattern, String> {
    let text = text.trim_end_matches('/');
    // As in a `.gitignore`, only a pattern with a slash begins at the root.
    let pattern = match text.strip_prefix("./").or_else(|| text.strip_prefix('/')) {
        Some(from_root) => from_root.to_owned(),
        None if text.contains('/') => text.to_owned(),
        None => format!("**/{text}"),
    };
    Pattern::new(&pattern).map_err(|error| error.msg.to_owned())
}

fn matches(pattern: &Pattern, path: &Path) -> bool {
    let options = MatchOptions {
        require_literal_separator: true,
        ..MatchOptions::new()
    };
    pattern.matches_with(&path.to_string_lossy(), options)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_with_a_slash_begins_at_the_root_and_any_other_matches_names() {
        let paths = [
            "a.log",
            "var/a.log",
            "var/old/a.log",
            "cache",
            "var/cache",
            ".log",
        ];
        let selected = |text| {
            let pattern = parse_exclusion(text).unwrap();
            Vec::from_iter(
                paths
                    .into_iter()
                    .filter(|path| matches(&pattern, Path::new(path))),
            )
        };
        assert_eq!(
            selected("*.log"),
            ["a.log", "var/a.log", "var/old/a.log", ".log"]
        );
        assert_eq!(selected("var/*.log"), ["var/a.log"]);
        assert_eq!(selected("var/**/*.log"), ["var/a.log", "var/old/a.log"]);
        assert_eq!(selected("cache/"), ["cache", "var/cache"]);
        assert_eq!(selected("/cache"), ["cache"]);
        assert!(parse_exclusion("[").is_err());
    }
}
