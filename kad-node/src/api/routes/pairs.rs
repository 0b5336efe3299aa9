//! `/v1/keys`, `/v1/pairs` and `/v1/tombstones`: the operations on all key-value pairs.

use std::future::ready;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse as _, Response};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use futures::stream::{self, Stream, StreamExt as _, TryStreamExt as _};
use kad_core::ErrorChain;
use serde::Serialize;
use tokio_util::io::StreamReader;

use super::{Reply, files};
use crate::api::Api;
use crate::api::extract::Query;
use crate::api::server::Connection;
use crate::api::turns::{Pieces, Turn};
use crate::api::types::{
    DroppedTombstones, FailedLine, Imported, ListedKey, PrefixQuery, Problem, ProblemLine,
    SCOPE_HEADER, Timestamp, TombstonesQuery,
};
use crate::pairs::{ImportError, LineError, PairsError, Scope};

/// The time in which the server sends the last line of a failed stream. It drops unsent data when
/// the stream breaks off.
const FLUSH_DELAY: Duration = Duration::from_millis(100);

pub(super) async fn list(
    State(api): State<Api>,
    Query(query): Query<PrefixQuery>,
    connection: Connection,
) -> Result<Response, Problem> {
    let turn = api.shared.queues.batches.turn(connection).await;
    let pairs = api.node.pairs().list(query.prefix).await?;
    let scope = pairs.scope();
    let lines = pairs.map_ok(|listed| {
        json_line(&ListedKey {
            key: str::from_utf8(&listed.key).ok().map(str::to_owned),
            key_base64: BASE64_STANDARD.encode(&listed.key),
            bytes: listed.pair.value.len(),
            version: listed.pair.version,
            expires: listed.expires.map(Timestamp),
        })
    });
    respond(&api, turn, scope, lines)
}

pub(super) async fn export(
    State(api): State<Api>,
    Query(query): Query<PrefixQuery>,
    connection: Connection,
) -> Result<Response, Problem> {
    let turn = api.shared.queues.batches.turn(connection).await;
    let lines = api.node.pairs().export(query.prefix).await?;
    respond(&api, turn, lines.scope(), lines)
}

fn respond(
    api: &Api,
    turn: Turn,
    scope: Scope,
    lines: impl Stream<Item = Result<Bytes, PairsError>> + Send + 'static,
) -> Result<Response, Problem> {
    let scope = match scope {
        Scope::Cluster => "cluster",
        Scope::Node if api.shared.options.is_temporary => {
            return Err(needs_running_node(
                "a list covers one node, and a temporary node has no pairs",
            ));
        }
        Scope::Node => "node",
    };
    let pieces = lines.flat_map(|line| match line {
        Ok(line) => stream::once(ready(Ok(line))).boxed(),
        Err(error) => break_off(error.into()),
    });
    let body = turn.into_body(pieces.boxed());
    Ok((
        [(CONTENT_TYPE, "application/x-ndjson")],
        [(SCOPE_HEADER, scope)],
        body,
    )
        .into_response())
}

/// Names a problem in a last line, and leaves the response incomplete, so that no client takes a
/// part of the pairs for all.
fn break_off(problem: Problem) -> Pieces {
    let line = json_line(&ProblemLine {
        problem: problem.clone(),
    });
    let failure = async {
        tokio::time::sleep(FLUSH_DELAY).await;
        Err(problem)
    };
    stream::once(ready(Ok(line)))
        .chain(stream::once(failure))
        .boxed()
}

fn json_line(value: &impl Serialize) -> Bytes {
    let mut line = serde_json::to_vec(value).expect("a line has only text as keys");
    line.push(b'\n');
    line.into()
}

pub(super) async fn import(
    State(api): State<Api>,
    connection: Connection,
    body: Body,
) -> Reply<Imported> {
    let mut turn = api.shared.queues.batches.turn(connection).await;
    api.prepare_write().await?;
    if !api.may_write_lasting_pairs() {
        return Err(needs_running_node(
            "a node has to republish the pairs that it imports",
        ));
    }

    let mut input = StreamReader::new(files::pieces(
        Bytes::new(),
        Some(body.into_data_stream()),
        &mut turn,
    ));
    let imported = api.node.pairs().import(&mut input).await.map_err(|error| {
        let problem = match error {
            ImportError::Node(error) => error.into(),
            error => Problem::invalid(ErrorChain(&error)),
        };
        Problem {
            may_spread: true,
            ..problem
        }
    })?;

    // Many clients read no response before they have sent their whole request.
    let _ = tokio::io::copy_buf(&mut input, &mut tokio::io::sink()).await;

    let failed = imported.failed.into_iter().map(|failed| FailedLine {
        line: failed.line,
        problem: match failed.error {
            LineError::Put(error) => error.into(),
            error => Problem::invalid(error),
        },
    });
    Ok(Json(Imported {
        lines: imported.lines,
        stored: imported.stored,
        expiring: imported.expiring,
        leased: imported.leased,
        expired: imported.expired,
        failed: failed.collect(),
        stopped: imported.has_stopped,
    }))
}

fn needs_running_node(reason: &str) -> Problem {
    Problem::invalid(format!("outside a cluster, {reason}"))
        .with_hint("use a running node ('kad-node run'), and leave out --bootstrap")
}

pub(super) async fn drop_tombstones(
    State(api): State<Api>,
    Query(query): Query<TombstonesQuery>,
) -> Reply<DroppedTombstones> {
    let dropped = api.node.pairs().drop_tombstones(query.older_than.0).await?;
    let risk = "these values return if a store that has missed their deletion joins the cluster";
    Ok(Json(DroppedTombstones {
        replicas: dropped.replicas,
        nodes: dropped.nodes,
        warning: (dropped.replicas > 0).then(|| risk.to_owned()),
    }))
}
