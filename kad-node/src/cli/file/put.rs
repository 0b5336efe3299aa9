//! `file put`: stores a file, a directory or standard input.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use axum::body::Body;
use futures::TryStreamExt as _;
use glob::Pattern;
use indicatif::DecimalBytes;
use serde::Serialize;
use tokio::sync::mpsc;
use tokio_util::io::ReaderStream;

use crate::api::EMPTY_REMEDY;
use crate::api::types::{
    Code, NameVersion, PruneQuery, Pruned, PutFileQuery, SECRET_HEADER, SIZE_HEADER, StoredFile,
    Ttl,
};
use crate::cli::arguments::{ChunkArgs, JoinArgs, ReplicasArgs};
use crate::cli::client::Client;
use crate::cli::failure::{EXIT_FAILURE, Failure};
use crate::cli::file::pin::list::{Filter, List, pins};
use crate::cli::file::problems::Problems;
use crate::cli::file::secret_file;
use crate::cli::format::{self, Columns, counted, until};
use crate::cli::input::{Input, Origin, parse_exclusion};
use crate::cli::output::{CommandResult, Output, notice, stdout, stdout_failure, warn};
use crate::cli::parse::{parse_duration, parse_keep};
use crate::cli::progress::Progress;
use crate::cli::session::Session;
use crate::files::directory::{PackOptions, Totals};
use crate::files::tree::MAX_CHUNK;
use crate::files::{Name, Secret};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  kad-node file put notes.txt
  kad-node file put --encrypt photos
  kad-node file put photos --name photos --secret-file photos.secret
  kad-node file put site --name docs --keep 3 --exclude '*.tmp'
  date | kad-node file put --bootstrap 192.0.2.7:4000 --ttl 1h -

A running node pins the file until 'kad-node file pin rm' removes it. With --ttl, or without a running node, the \
file expires.

Exit status 0 needs a majority of the replica set of every chunk; fewer than all is a warning. A put that \
fails or is interrupted gives its space back after about an hour. Entries of a directory that are unreadable, or \
that change while they are read, do not end the put: it names them, and exits with 1. A single file that changes is \
stored as it was read, also with exit status 1.

With --encrypt, the printed key is KEY#SECRET. With --secret-file, one saved secret serves any number of files; all \
versions of an encrypted name need the same secret. Any user with the secret can read a file; without it, the file \
is lost. Nodes that store the file can see its approximate size.

Without encryption, the key files, secret files, tokens and join files of kad-node are refused, or skipped in a \
directory.")]
pub(crate) struct Args {
    /// File or directory to store; - is standard input
    #[arg(value_name = "FILE|DIR|-")]
    path: PathBuf,
    /// Label of the pin [default: the name of the file]
    #[arg(long, value_name = "TEXT", conflicts_with_all = ["name", "ttl"])]
    label: Option<String>,
    /// Point this name to the new version; other nodes read it as NAME@MEMBER or NAME@OWNER_ID
    #[arg(long, conflicts_with = "ttl")]
    name: Option<Name>,
    /// Unpin all but the last N versions of the name, if this put reads every entry; the last version
    /// with all replicas stays too [default: all versions stay]
    #[arg(long, value_name = "N", requires = "name", conflicts_with_all = ["label", "ttl"], value_parser = parse_keep)]
    keep: Option<u16>,
    /// Let an empty input, or a directory without files, replace a version with content
    #[arg(long, requires = "name", conflicts_with_all = ["label", "ttl"])]
    allow_empty: bool,
    /// Leave out the entries of a directory whose names match; a pattern with a slash matches paths from
    /// its root; repeatable
    #[arg(long, value_name = "GLOB", value_parser = parse_exclusion)]
    exclude: Vec<Pattern>,
    /// Encrypt the file; the printed key then contains the secret
    #[arg(long)]
    encrypt: bool,
    /// Encrypt with the secret in this file, which is created if it does not exist
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// Let the file expire after a time such as 90s, 10m, 24h or 7d [default: pinned, or 24h
    /// without a running node]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    ttl: Option<Duration>,
    /// Keep a full copy on this member too; a node that is not a member always does
    #[arg(long, conflicts_with = "ttl")]
    local: bool,
    #[command(flatten)]
    replicas: ReplicasArgs,
    #[command(flatten)]
    chunks: ChunkArgs,
    #[command(flatten)]
    join: JoinArgs,
}

/// The result for `--json`.
#[derive(Serialize)]
struct Outcome<'a> {
    #[serde(flatten)]
    stored: &'a StoredFile,
    problems: &'a Problems,
}

pub(crate) async fn execute(args: Args) -> CommandResult {
    args.check().await?;
    // Write a new secret to disk before encrypting anything with it.
    let created = match &args.secret_file {
        Some(path) if secret_file::create_if_missing(path)? => Some(path),
        _ => None,
    };
    let secret = args
        .secret_file
        .as_deref()
        .map(secret_file::read)
        .transpose()?;

    let input = if !args.is_stdin() && args.path.is_dir() {
        let options = PackOptions::default()
            .align(!args.is_encrypted())
            .skip(is_data_directory)
            .skip_secrets(!args.is_encrypted());
        Input::pack(&args.path, options, args.exclude.clone()).await?
    } else {
        Input::open(&args.path).await?
    };

    let session = Session::open_for_upload(&args.join, &args.chunks).await?;
    session
        .run(async |client| {
            args.check_has_files(client, &input.origin).await?;
            let uploaded = upload(client, input, &args.query(client), secret.as_ref()).await;
            let (mut stored, mut origin) = uploaded.map_err(|failure| {
                match created.filter(|_| failure.code() == Some(Code::WrongSecret)) {
                    Some(path) => failure.with_hint(format!(
                        "the new {} is of no use for this name, so replace it with the saved file",
                        path.display()
                    )),
                    None => failure,
                }
            })?;

            if let Some(path) = created {
                notice(&format!(
                    "created {} with a new secret; keep a copy away from this machine",
                    path.display()
                ));
            }
            if secret.is_some() {
                // The secret is already in a file. Keep it out of the output, which often ends up
                // in a log.
                stored.secret = None;
                stored.reference = stored.key.clone();
            }

            if let Some(warning) = &stored.replicas.warning {
                warn(warning);
            }
            args.finish(client, &mut stored, &mut origin).await
        })
        .await
}

impl Args {
    /// Drops old versions if the new version is whole, and prints the result.
    async fn finish(
        &self,
        client: &Client,
        stored: &mut StoredFile,
        origin: &mut Origin,
    ) -> CommandResult {
        let report = origin.report().await;
        let problems = report
            .as_ref()
            .map(|report| Problems::report(&report.problems));
        let problems = problems.unwrap_or_default();
        let has_changed = origin.warn_if_changed(stored.bytes).await;
        let is_whole = problems.count() == 0 && !has_changed;
        stored.dropped = self.prune(client, stored, is_whole).await?;

        let totals = report.map(|report| report.totals);
        let text = describe(stored, totals, self.secret_file.as_deref());
        let outcome = Outcome {
            stored,
            problems: &problems,
        };
        match Output::with_commands(outcome, &text).write().await {
            Ok(()) if is_whole => Ok(Output::default()),
            Ok(()) => Ok(Output::default().with_status(EXIT_FAILURE)),
            Err(error) if self.prints_secret() => Err(discard(client, stored, error).await),
            Err(error) => Err(stdout_failure(error)
                .with_hint(format!("the file was stored with the key {}", stored.key))),
        }
    }

    /// Applies `--keep`, and returns the dropped versions. The node cannot do that as part of the upload,
    /// as only this command knows whether the input `is_whole`.
    async fn prune(
        &self,
        client: &Client,
        stored: &StoredFile,
        is_whole: bool,
    ) -> Result<Vec<NameVersion>, Failure> {
        let (Some(name), Some(keep)) = (&stored.name, self.keep) else {
            return Ok(Vec::new());
        };
        if !is_whole {
            warn("--keep has dropped no version, as the new version lacks parts of the input");
            return Ok(Vec::new());
        }
        if stored.replicas.missing.is_some() {
            warn(
                "the new version lacks replicas, so --keep also keeps the last version that had all",
            );
        }
        let key = stored.key.clone();
        let request = client.delete(format!("/v1/names/{name}/versions"));
        let pruned = request
            .query(&PruneQuery { key, keep })
            .json::<Pruned>()
            .await;
        let explain = |failure: Failure| {
            failure.with_hint(format!(
                "the new version {} is stored, and only --keep has failed",
                stored.key
            ))
        };
        Ok(pruned.map_err(explain)?.dropped)
    }

    /// Refuses a directory without files in place of a version with content. The node sees only a ZIP
    /// file, which is never empty.
    async fn check_has_files(&self, client: &Client, origin: &Origin) -> Result<(), Failure> {
        let has_files = origin
            .totals
            .is_none_or(|totals| totals.files + totals.links > 0);
        let Some(name) = self
            .name
            .as_ref()
            .filter(|_| !has_files && !self.allow_empty)
        else {
            return Ok(());
        };
        let versions = pins(client, &Filter::Name(name.clone()), List::Present).await?;
        let current = versions.iter().find(|pin| pin.own);
        // An equal size means that the current version is this directory.
        if current.is_none_or(|pin| pin.bytes == origin.size || pin.bytes == Some(0)) {
            return Ok(());
        }
        let message = format!(
            "{} has no readable files, and the current version of {name} is not empty",
            self.path.display()
        );
        Err(Failure::new(Code::Conflict, message).with_hint(EMPTY_REMEDY))
    }

    async fn check(&self) -> Result<(), Failure> {
        if let Some(name) = self.name.as_ref().filter(|_| self.prints_secret()) {
            return Err(
                Failure::usage("the versions of an encrypted name need one saved secret")
                    .with_hint(format!(
                        "add --secret-file {}.secret, which the first version creates",
                        name.salt()
                    )),
            );
        }
        if !self.exclude.is_empty() && (self.is_stdin() || self.path.is_file()) {
            return Err(
                Failure::usage("--exclude applies only to a directory").with_hint("leave it out")
            );
        }
        if self.prints_secret() && is_output_discarded().await.unwrap_or(false) {
            return Err(Failure::usage(
                "standard output is discarded, so the secret would be lost",
            )
            .with_hint("save the output in a file"));
        }
        if !self.is_encrypted() && is_data_directory(&self.path) {
            return Err(
                Failure::usage("the data directory of a node contains its private key")
                    .with_hint("stop that node, and store the directory with --encrypt"),
            );
        }
        Ok(())
    }

    const fn is_encrypted(&self) -> bool {
        self.encrypt || self.secret_file.is_some()
    }

    const fn prints_secret(&self) -> bool {
        self.encrypt && self.secret_file.is_none()
    }

    fn is_stdin(&self) -> bool {
        self.path == Path::new("-")
    }

    fn query(&self, client: &Client) -> PutFileQuery {
        let is_labelled =
            self.name.is_none() && self.ttl.is_none() && !self.is_stdin() && !client.is_temporary();
        PutFileQuery {
            label: self
                .label
                .clone()
                .or_else(|| file_name(&self.path).filter(|_| is_labelled)),
            name: self.name.as_ref().map(Name::to_string),
            keep: None,
            allow_empty: self.allow_empty,
            local: self.local,
            encrypt: self.is_encrypted(),
            parity: self.chunks.parity.map(|parity| parity.to_string()),
            ttl: self.ttl.map(Ttl),
            quorum: self.replicas.quorum,
        }
    }
}

/// The last component of a path, also of `.` and `..`.
fn file_name(path: &Path) -> Option<String> {
    let name = |path: &Path| Some(path.file_name()?.to_string_lossy().into_owned());
    name(path).or_else(|| name(&path.canonicalize().ok()?))
}

/// The request has no `Content-Length`, so only the end of the input completes it. A read error
/// aborts it.
async fn upload(
    client: &Client,
    Input { reader, origin }: Input,
    query: &PutFileQuery,
    secret: Option<&Secret>,
) -> Result<(StoredFile, Origin), Failure> {
    let progress = Progress::bytes("storing", origin.size);
    let count = progress.counter();
    let (sender, mut read_errors) = mpsc::channel(1);
    let pieces = ReaderStream::with_capacity(reader, MAX_CHUNK as usize)
        .inspect_ok(move |piece| count(piece.len()))
        .map_err(move |error| {
            // The stream ends after its first error, so the channel has space.
            let _ = sender.try_send(error);
            "the input cannot be read"
        });
    let request = client
        .post("/v1/files")
        .query(query)
        .header(SECRET_HEADER, secret.map(Secret::reveal).as_deref())
        .header(SIZE_HEADER, origin.size);
    let stored = request
        .body(Body::from_stream(pieces))
        .json::<StoredFile>()
        .await;
    drop(progress);
    let stored = stored.map_err(|failure| {
        read_errors
            .try_recv()
            .map_or(failure, |error| origin.failure(error))
    })?;
    Ok((stored, origin))
}

fn is_data_directory(path: &Path) -> bool {
    ["node.json", "lock"]
        .iter()
        .all(|name| path.join(name).is_file())
}

/// Rust also opens `/dev/null` in place of a standard output that is closed.
async fn is_output_discarded() -> io::Result<bool> {
    let output = stdout()?.metadata().await?;
    let null = Path::new("/dev/null").metadata()?;
    Ok(output.file_type() == null.file_type() && output.rdev() == null.rdev())
}

/// Removes the pin of an encrypted file whose secret could not be printed.
async fn discard(client: &Client, stored: &StoredFile, error: io::Error) -> Failure {
    let failure = Failure::unwritable("standard output", error)
        .with_hint("the secret is lost, so store the file again");
    if stored.pinned
        && client
            .delete(format!("/v1/pins/{}", stored.key))
            .send()
            .await
            .is_err()
    {
        return failure.with_hint(format!(
            "remove the unreadable file with 'kad-node file pin rm {}'",
            stored.key
        ));
    }
    failure
}

fn describe(stored: &StoredFile, totals: Option<Totals>, secret_file: Option<&Path>) -> String {
    let mut text = Columns::new();
    text.field("key", &stored.reference);
    text.fields("name", &stored.name);
    text.fields("version", stored.version);
    text.fields("content", totals.map(format::contents));

    let [size, total] = [stored.bytes, stored.stored_bytes].map(DecimalBytes);
    text.field(
        "size",
        format!(
            "{size} in {}, {total} across the network",
            counted(stored.chunks, "chunk")
        ),
    );
    text.field("replicas", format::replicas(&stored.replicas));

    text.field(
        "privacy",
        match (secret_file, &stored.secret) {
            (Some(path), _) => format!("encrypted; it cannot be read without {}", path.display()),
            (None, Some(_)) => {
                "encrypted; keep the whole key, as the secret after the # is saved nowhere else"
                    .to_owned()
            }
            (None, None) => {
                "not encrypted, so any node can read it; --encrypt keeps it secret".to_owned()
            }
        },
    );

    match (stored.expires, &stored.name, &stored.label) {
        (Some(time), ..) => text.field(
            "expires",
            format!("{}; 'kad-node file pin add' keeps it", until(time)),
        ),
        (None, Some(_), _) => text.field(
            "pinned",
            "until 'kad-node file pin rm' or a later put with --keep removes it",
        ),
        (None, None, Some(label)) => text.field(
            "pinned",
            format!("as \"{label}\", until 'kad-node file pin rm' removes it"),
        ),
        (None, None, None) => text.field("pinned", "until 'kad-node file pin rm' removes it"),
    }

    let dropped = stored.dropped.iter();
    text.fields(
        "dropped",
        dropped.map(|old| format!("version {}: {}", old.version, old.key)),
    );
    if !stored.dropped.is_empty() {
        text.field(
            "undo",
            "'kad-node file pin add KEY' restores a version of 'kad-node file pin ls --removed'",
        );
    }

    text.to_string()
}
