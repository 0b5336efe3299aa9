//! `/v1/keys`, `GET /v1/pairs` and `/v1/tombstones`: the walks through all key-value pairs.

use std::future::ready;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse as _, Response};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use futures::stream::{self, Stream, StreamExt as _, TryStreamExt as _};
use serde::Serialize;

use super::Reply;
use crate::api::Api;
use crate::api::extract::Query;
use crate::api::server::Connection;
use crate::api::turns::{Pieces, Turn};
use crate::api::types::{
    CONFIRMED_HEADER, Code, DroppedTombstones, ListedKey, NODES_HEADER, PrefixQuery, Problem,
    ProblemLine, SCOPE_HEADER, Timestamp, TombstonesQuery,
};
use crate::pairs::{PairsError, Scope};

/// The time in which the server sends the last line of a failed stream. It drops unsent data when
/// the stream breaks off.
const FLUSH_DELAY: Duration = Duration::from_millis(100);

const LOCAL_REMEDY: &str = "to get the unconfirmed pairs in the store of a surviving node, add \
    --local (in the HTTP API: local=true)";

pub(super) async fn list(
    State(api): State<Api>,
    Query(query): Query<PrefixQuery>,
    connection: Connection,
) -> Result<Response, Problem> {
    let turn = api.shared.queues.batches.turn(connection).await;
    let pairs = api.node.pairs().local(query.local);
    let pairs = pairs.list(query.prefix).await.map_err(list_problem)?;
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
    let pairs = api.node.pairs().local(query.local);
    let lines = pairs.export(query.prefix).await.map_err(list_problem)?;
    respond(&api, turn, lines.scope(), lines)
}

pub(super) fn respond(
    api: &Api,
    turn: Turn,
    scope: Scope,
    lines: impl Stream<Item = Result<Bytes, PairsError>> + Send + 'static,
) -> Result<Response, Problem> {
    let is_confirmed = scope != Scope::Node;
    let (scope, nodes) = match scope {
        Scope::Cluster => ("cluster", None),
        Scope::Reachable { nodes } => ("reachable", Some([(NODES_HEADER, nodes.to_string())])),
        Scope::Node if api.shared.options.is_temporary => {
            return Err(needs_running_node(
                "in an open network, or with --local, a list covers one node, and a temporary node has no pairs",
            ));
        }
        Scope::Node => ("node", None),
    };
    let pieces = lines.flat_map(|line| match line {
        Ok(line) => stream::once(ready(Ok(line))).boxed(),
        Err(error) => break_off(list_problem(error)),
    });
    let body = turn.into_body(pieces.boxed());
    Ok((
        [(CONTENT_TYPE, "application/x-ndjson")],
        [(SCOPE_HEADER, scope)],
        nodes,
        [(CONFIRMED_HEADER, is_confirmed.to_string())],
        body,
    )
        .into_response())
}

/// The problem of a list or an export. If peers are missing, it names the way to do without them.
fn list_problem(error: PairsError) -> Problem {
    let problem = Problem::from(error);
    if !matches!(
        problem.code,
        Code::QuorumNotMet | Code::NoPeers | Code::NoAnswer | Code::NoSpace
    ) {
        return problem;
    }
    let hint = match &problem.hint {
        Some(hint) => format!("{LOCAL_REMEDY}; {hint}"),
        None => LOCAL_REMEDY.to_owned(),
    };
    problem.with_hint(hint)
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

pub(super) fn json_line(value: &impl Serialize) -> Bytes {
    let mut line = serde_json::to_vec(value).expect("a line has only text as keys");
    line.push(b'\n');
    line.into()
}

pub(super) fn needs_running_node(reason: &str) -> Problem {
    Problem::invalid(reason)
        .with_hint("use a running node ('kad-node run'), and leave out --bootstrap")
}

pub(super) async fn drop_tombstones(
    State(api): State<Api>,
    Query(query): Query<TombstonesQuery>,
) -> Reply<DroppedTombstones> {
    let dropped = api.node.pairs().drop_tombstones(query.older_than.0).await?;
    let risk = if api.node.diagnostics().network_kind().has_roster() {
        "these values return if a node still republishes them"
    } else {
        "a node that was away for longer than this age can bring the deleted values back"
    };
    Ok(Json(DroppedTombstones {
        replicas: dropped.replicas,
        nodes: dropped.nodes,
        warning: (dropped.replicas > 0).then(|| risk.to_owned()),
    }))
}
