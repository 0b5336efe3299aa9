//! `POST /v1/pairs`: the import of key-value pairs.

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, future};
use kad_core::{ErrorChain, RecordError};
use tokio_util::io::StreamReader;

use super::files::pieces;
use super::pairs::needs_running_node;
use crate::NodeError;
use crate::api::Api;
use crate::api::extract::Query;
use crate::api::server::Connection;
use crate::api::types::{FailedImport, FailedLine, ImportQuery, Imported, Problem};
use crate::pairs::{self, ImportError, LineError};

const FORMAT_REMEDY: &str = "an import takes JSON Lines in UTF-8, with one object such as \
    {\"key\":\"city\",\"value\":\"Paris\"} on each line; save UTF-16 as UTF-8, and convert a JSON \
    array with jq -c '.[]'";

const EXPIRED_REMEDY: &str = "an export of release 0.6 may have the ends of leases in 'expires'; to store the \
    pairs without a TTL, add --ignore-expires (in the HTTP API: ignore_expires=true)";

const TTL_REMEDY: &str = "give 'expires' in seconds since 1970, by default at most 7 days ahead";

pub(super) async fn import(
    State(api): State<Api>,
    Query(query): Query<ImportQuery>,
    connection: Connection,
    body: Body,
) -> Result<Response, Problem> {
    let mut turn = api.shared.queues.batches.turn(connection).await;
    api.prepare_write().await?;
    if !api.may_write_lasting_pairs() {
        return Err(needs_running_node(
            "in an open network, a node has to republish the pairs that it imports",
        ));
    }

    let mut body = body.into_data_stream().fuse();
    let input = StreamReader::new(pieces(Bytes::new(), Some(&mut body), &mut turn));
    let pairs = api.node.pairs().ignore_expires(query.ignore_expires);
    let result = pairs.import(input).await;

    // Many clients read no response before they have sent their whole request. Other clients get
    // the response immediately, and stop sending.
    if matches!(result, Err(ImportError::Incomplete(_))) {
        tokio::spawn(async move {
            let rest = pieces(Bytes::new(), Some(body), &mut turn);
            rest.try_for_each(|_| future::ok(())).await.is_ok()
        });
    }

    match result {
        Ok(imported) => Ok(Json(Imported::new(&imported)).into_response()),
        Err(error) => respond_to_failure(error),
    }
}

fn respond_to_failure(error: ImportError) -> Result<Response, Problem> {
    let imported = match &error {
        ImportError::Incomplete(imported) | ImportError::Expired(imported) => {
            Imported::new(imported)
        }
        ImportError::Node(error) => return Err(broken_off(error.clone().into())),
        error => return Err(broken_off(Problem::invalid(ErrorChain(error)))),
    };

    let problems = imported.failed.iter().map(|failed| &failed.problem);
    let describe = |_: &Problem| describe_failure(&imported);
    let problem = Problem::of_parts(problems, imported.stored > 0, describe)
        .unwrap_or_else(|| Problem::invalid(&error).with_hint(EXPIRED_REMEDY));

    let head = problem.clone().into_response();
    let body = Json(FailedImport { problem, imported }).into_response();
    Ok(head.map(|_| body.into_body()))
}

/// The problem of an import that may have stored any of its lines.
fn broken_off(problem: Problem) -> Problem {
    Problem {
        may_spread: true,
        ..problem
    }
}

/// The problem of a line's put. Its hint names no quorum or TTL, as an import has no such options.
fn put_problem(error: &NodeError) -> Problem {
    let hint = match error.reason() {
        NodeError::Record(RecordError::BadTtl) => Some(TTL_REMEDY.to_owned()),
        reason => Problem::without_options(reason.clone()).hint,
    };
    Problem {
        hint,
        ..error.clone().into()
    }
}

fn describe_failure(imported: &Imported) -> String {
    let mut detail = match &imported.failed[..] {
        [only] => format!("line {}: {}", only.line, only.problem),
        _ => format!("{} lines could not be stored", imported.failures),
    };
    if imported.stopped {
        detail += &format!(", so nothing after line {} was imported", imported.lines);
    }
    detail
}

impl Imported {
    fn new(imported: &pairs::Imported) -> Self {
        let failed = imported.failed.iter().map(|failed| FailedLine {
            line: failed.line,
            problem: match &failed.error {
                LineError::Put(error) => put_problem(error),
                error => Problem::invalid(error).with_hint(FORMAT_REMEDY),
            },
        });
        Self {
            lines: imported.lines,
            stored: imported.stored,
            expiring: imported.expiring,
            leased: imported.leased,
            expired: imported.expired,
            failures: imported.failures,
            failed: failed.collect(),
            stopped: imported.has_stopped,
        }
    }
}
