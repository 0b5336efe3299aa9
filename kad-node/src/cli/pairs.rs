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
    Code, DroppedTombstones, Imported, ListedKey, PrefixQuery, ProblemLine, SCOPE_HEADER,
    TombstonesQuery, Ttl,
};
use crate::cli::arguments::JoinArgs;
use crate::cli::client::{Client, invalid_response, read_header};
use crate::cli::failure::{EXIT_FAILURE, EXIT_USAGE, Failure};
use crate::cli::format::counted;
use crate::cli::input::Input;
use crate::cli::output::{
    CommandResult, Output, eprint_line, is_json, stdout, stdout_failure, warn,
};
use crate::cli::parse::parse_duration;
use crate::cli::session::Session;
use crate::cli::untrusted::Untrusted;

#[derive(Debug, clap::Args)]
pub(crate) struct PrefixArgs {
    /// Only keys that begin with this text
    prefix: Option<String>,
    #[command(flatten)]
    join: JoinArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ImportArgs {
    /// The output of 'kad-node admin export', or - for standard input
    file: PathBuf,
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
        .run(async |client| print_lines(client, "/v1/keys", args.prefix, show).await)
        .await
}

pub(crate) async fn export(args: PrefixArgs) -> CommandResult {
    let session = Session::open(&args.join).await?;
    session
        .run(async |client| print_lines(client, "/v1/pairs", args.prefix, Ok).await)
        .await
}

/// Prints each line of a response as `show` returns it.
async fn print_lines(
    client: &Client,
    path: &str,
    prefix: Option<String>,
    show: impl Fn(String) -> Result<String, Failure>,
) -> CommandResult {
    let query = PrefixQuery {
        prefix: prefix.unwrap_or_default(),
    };
    let response = client.get(path).query(&query).send().await?;
    let covers_cluster = read_header(&response, SCOPE_HEADER, |scope| Some(scope == "cluster"))?;
    if !covers_cluster {
        warn(
            "this is not a cluster, so the output has only the pairs on this node, and a pair that another node republishes expires with its current lease",
        );
    }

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
    while let Some(line) = lines.next_line().await.map_err(broken_off)? {
        if let Ok(ProblemLine { mut problem }) = serde_json::from_str(&line) {
            problem.detail = format!("the output is incomplete: {}", problem.detail);
            return Err(problem.into());
        }
        let line = show(line)? + "\n";
        output
            .write_all(line.as_bytes())
            .await
            .map_err(stdout_failure)?;
    }

    output.flush().await.map_err(stdout_failure)?;
    Ok(Output::default())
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
            let imported = client
                .post("/v1/pairs")
                .body(Body::from_stream(pieces))
                .json()
                .await?;
            Ok(describe_import(&imported, client.is_temporary()))
        })
        .await;

    match read_error.get() {
        Some(error) => Err(Failure::unreadable(args.file.display(), error)),
        None => result,
    }
}

fn describe_import(imported: &Imported, is_temporary: bool) -> Output {
    let mut text = format!("imported {}", counted(imported.stored, "pair"));
    let details = [
        (imported.expiring, "with a TTL"),
        (imported.leased, "leased by this node"),
        (imported.expired, "skipped as expired"),
        (imported.failed.len() as u64, "failed"),
    ];
    for (count, what) in details.into_iter().filter(|(count, _)| *count > 0) {
        text += &format!("; {count} {what}");
    }

    if !is_json() {
        for failed in &imported.failed {
            eprint_line(&format!("error: line {}: {}", failed.line, failed.problem));
        }
        if imported.stopped {
            eprint_line(&format!(
                "error: too many lines have failed; nothing after line {} was imported",
                imported.lines
            ));
        }
        if let Some(hint) = imported
            .failed
            .iter()
            .find_map(|failed| failed.problem.hint.as_ref())
        {
            eprint_line(&format!("hint: {hint}"));
        }
    }

    let loses_leases = is_temporary && imported.leased > 0;
    if loses_leases {
        warn(
            "the holders refuse permanent pairs, and no node republishes them; import them through a running node",
        );
    }

    let is_input_invalid = imported
        .failed
        .iter()
        .any(|failed| failed.problem.code == Code::InvalidRequest);
    let status = if is_input_invalid {
        EXIT_USAGE
    } else if loses_leases || !imported.failed.is_empty() {
        EXIT_FAILURE
    } else {
        0
    };
    Output::new(imported, text).with_status(status)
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
