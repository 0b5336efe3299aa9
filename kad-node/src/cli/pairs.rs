//! `ls`, `admin export`, `admin import` and `admin drop-tombstones`: the commands for all pairs.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::body::Body;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use futures::TryStreamExt as _;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufWriter};
use tokio_util::io::{ReaderStream, StreamReader};

use crate::api::types::{
    Code, DroppedTombstones, FailedImport, ImportQuery, Imported, ListedKey, NODES_HEADER,
    PrefixQuery, Problem, ProblemLine, SCOPE_HEADER, TombstonesQuery, Ttl,
};
use crate::cli::arguments::JoinArgs;
use crate::cli::client::{Client, decode, invalid_response, read_body, read_header};
use crate::cli::failure::{EXIT_FAILURE, Failure};
use crate::cli::format::counted;
use crate::cli::input::Input;
use crate::cli::output::{
    CommandResult, Output, eprint_line, is_json, notice, stdout, stdout_failure, warn,
};
use crate::cli::parse::parse_duration;
use crate::cli::session::Session;
use crate::cli::untrusted::Untrusted;

/// The failed lines of an import that are printed without `--json`.
const MAX_PRINTED_LINES: usize = 10;

#[derive(Debug, clap::Args)]
pub(crate) struct PrefixArgs {
    /// Only keys that begin with this text
    prefix: Option<String>,
    /// Read only the store of the running node: needs no peer, and is unconfirmed
    #[arg(long)]
    local: bool,
    #[command(flatten)]
    join: JoinArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ImportArgs {
    /// The output of 'kad-node admin export', or - for standard input
    file: PathBuf,
    /// Store all pairs without a TTL; in an export of release 0.6, 'expires' may be the end of a lease
    #[arg(long)]
    ignore_expires: bool,
    #[command(flatten)]
    join: JoinArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct TombstonesArgs {
    /// Only pairs that were deleted or have ended at least this long ago, such as 24h or 90d
    #[arg(long, value_name = "AGE", value_parser = parse_duration)]
    older_than: Duration,
    #[command(flatten)]
    join: JoinArgs,
}

pub(crate) async fn list(args: PrefixArgs) -> CommandResult {
    let show = |line: String| {
        if is_json() {
            return Ok(line);
        }
        let listed: ListedKey = serde_json::from_str(&line).map_err(invalid_response)?;
        let key = BASE64_STANDARD
            .decode(listed.key_base64)
            .map_err(invalid_response)?;
        Ok(Untrusted(&key).to_string())
    };
    let session = Session::open(&args.join).await?;
    session
        .run(async |client| print_lines(client, "/v1/keys", &args, show).await)
        .await
}

pub(crate) async fn export(args: PrefixArgs) -> CommandResult {
    let session = Session::open(&args.join).await?;
    session
        .run(async |client| print_lines(client, "/v1/pairs", &args, Ok).await)
        .await
}

/// Prints each line of a response as `show` returns it.
async fn print_lines(
    client: &Client,
    path: &str,
    args: &PrefixArgs,
    show: impl Fn(String) -> Result<String, Failure>,
) -> CommandResult {
    let query = PrefixQuery {
        prefix: args.prefix.clone().unwrap_or_default(),
        local: args.local,
    };
    let response = client.get(path).query(&query).send().await?;
    let is_of_node = read_header(&response, SCOPE_HEADER, |scope| Some(scope == "node"))?;
    if args.local {
        warn(
            "the output is unconfirmed: it has only this node's store, which may lack pairs, newer values and deletions",
        );
    } else if is_of_node {
        warn("the network is open, so the output has only the pairs on this node");
    } else if let Ok(nodes) = read_header(&response, NODES_HEADER, |nodes| nodes.parse().ok()) {
        notice(&format!(
            "the network is private, so the output has the pairs of the {} that could be reached",
            counted(nodes, "storing node")
        ));
    }
    print_response(response, show).await
}

/// Prints each line of a response as `show` returns it. Fails if the response is incomplete.
pub(super) async fn print_response(
    response: axum::response::Response,
    show: impl Fn(String) -> Result<String, Failure>,
) -> CommandResult {
    let broken_off = |_| {
        Failure::new(
            Code::Unavailable,
            "the response has broken off, so the output is incomplete",
        )
        .with_hint("check 'kad-node status', and run the command again")
    };
    let body = response
        .into_body()
        .into_data_stream()
        .map_err(io::Error::other);
    let mut lines = StreamReader::new(body).lines();
    let mut output = BufWriter::new(stdout().map_err(stdout_failure)?);
    let printed = async {
        while let Some(line) = lines.next_line().await.map_err(broken_off)? {
            if let Ok(ProblemLine { mut problem }) = serde_json::from_str(&line) {
                problem.detail = format!("the output is incomplete: {}", problem.detail);
                return Err(problem.into());
            }
            let line = show(line)? + "\n";
            let written = output.write_all(line.as_bytes()).await;
            written.map_err(stdout_failure)?;
        }
        Ok(Output::default())
    };
    let printed = printed.await;

    // The lines before a failure may be all that can be saved.
    output.flush().await.map_err(stdout_failure)?;
    printed
}

pub(crate) async fn import(args: ImportArgs) -> CommandResult {
    let input = Input::open(&args.file).await?;
    let session = Session::open(&args.join).await?;

    // The request would report an unreadable file as a lost connection.
    let read_error = Arc::new(OnceLock::new());
    let first_error = read_error.clone();
    let pieces = ReaderStream::new(input.reader).inspect_err(move |error| {
        first_error.get_or_init(|| error.to_string());
    });
    let result = session
        .run(async |client| {
            let query = ImportQuery {
                ignore_expires: args.ignore_expires,
            };
            let request = client.post("/v1/pairs").query(&query);
            let request = request.body(Body::from_stream(pieces));
            let response = request.response().await?;
            let is_complete = response.status().is_success();
            let body = read_body(response).await?;
            if is_complete {
                return Ok(describe_import(&decode(&body)?, client.is_temporary()));
            }
            match decode(&body) {
                Ok(failed) => Ok(describe_failed_import(&failed, client.is_temporary())),
                Err(_) => Err(decode::<Problem>(&body)?.into()),
            }
        })
        .await;

    match read_error.get() {
        Some(error) => Err(Failure::unreadable(args.file.display(), error)),
        None => result,
    }
}

fn describe_import(imported: &Imported, is_temporary: bool) -> Output {
    if imported.stored == 0 {
        warn("the input has no pairs; a failed export can leave such a file");
    }

    let output = Output::new(imported, summary(imported));
    if warn_of_lost_leases(imported, is_temporary) {
        return output.with_status(EXIT_FAILURE);
    }
    output
}

fn describe_failed_import(failed: &FailedImport, is_temporary: bool) -> Output {
    let FailedImport { problem, imported } = failed;
    warn_of_lost_leases(imported, is_temporary);

    // The problem itself names a single failed line.
    if imported.failures > 1 && !is_json() {
        for failed in imported.failed.iter().take(MAX_PRINTED_LINES) {
            eprint_line(&format!("error: line {}: {}", failed.line, failed.problem));
        }
    }
    let failure = Failure::from(problem.clone());
    for line in failure.lines() {
        eprint_line(&line);
    }
    Output::new(failed, summary(imported)).with_status(failure.status)
}

fn summary(imported: &Imported) -> String {
    let mut text = format!("imported {}", counted(imported.stored, "pair"));
    let details = [
        (imported.expiring, "with a TTL"),
        (imported.leased, "leased by this node"),
        (imported.expired, "skipped as expired"),
        (imported.failures, "failed"),
    ];
    for (count, what) in details.into_iter().filter(|(count, _)| *count > 0) {
        text += &format!("; {count} {what}");
    }
    text
}

/// Warns if the leases of an import end with this command, and returns whether they do.
fn warn_of_lost_leases(imported: &Imported, is_temporary: bool) -> bool {
    let loses_leases = is_temporary && imported.leased > 0;
    if loses_leases {
        warn(
            "the holders refuse permanent pairs, and no node republishes them; import them through a running node",
        );
    }
    loses_leases
}

pub(crate) async fn drop_tombstones(args: TombstonesArgs) -> CommandResult {
    let query = TombstonesQuery {
        older_than: Ttl(args.older_than),
    };
    let session = Session::open(&args.join).await?;
    session
        .run(async |client| {
            let dropped: DroppedTombstones =
                client.delete("/v1/tombstones").query(&query).json().await?;
            if let Some(warning) = &dropped.warning {
                warn(warning);
            }
            let text = format!(
                "dropped {} of tombstones on {}",
                counted(dropped.replicas, "replica"),
                counted(dropped.nodes as u64, "node")
            );
            Ok(Output::new(dropped, text))
        })
        .await
}
