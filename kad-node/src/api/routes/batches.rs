//! `/v1/batch/kv`: many key-value pairs in one request, with one outcome for each key.

use axum::body::Body;
use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures::stream::{self, StreamExt as _};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::key_value::{not_found, pair_record, written_pair};
use super::options::quorum;
use crate::api::Api;
use crate::api::extract::Query;
use crate::api::server::Connection;
use crate::api::turns::Turn;
use crate::api::types::{
    Code, Decoded, GetOutcome, MAX_BATCH_KEYS, MAX_BATCH_PAIRS, Problem, PutOutcome, ReadQuery,
    WriteQuery, Written,
};
use crate::operations::BatchReport;

/// The largest body of a request in bytes, 2 MiB.
const MAX_BODY: usize = 2 << 20;

/// The bytes of a response that are encoded at a time. Exceeded by at most one outcome.
const PIECE_BYTES: usize = 64 << 10;

const SPLIT_REMEDY: &str = "split the batch into several requests";

pub(super) async fn put(
    State(api): State<Api>,
    Query(query): Query<WriteQuery>,
    connection: Connection,
    body: Body,
) -> Result<Response, Problem> {
    let mut turn = api.shared.queues.batches.turn(connection).await;
    let pairs: Vec<(Decoded, Decoded)> = read_items(body, &mut turn, MAX_BATCH_PAIRS).await?;
    let options = api.pair_options(&query).await?;

    let mut outcomes = Vec::with_capacity(pairs.len());
    let put = api
        .node
        .put_many(pairs.iter().map(|(key, value)| (key, value)));
    let put = options.apply_to_many(put).on_outcome(|one| {
        let (key, _) = &pairs[one.position as usize];
        let outcome = match one.outcome {
            Ok(stored) => PutOutcome::Written(Written {
                previous: None,
                ..written_pair(&api, key.as_ref(), &stored)
            }),
            Err(error) => PutOutcome::Problem(error.into()),
        };
        outcomes.push((one.position, outcome));
    });
    // A node that stops may have sent a part of the batch.
    let report = put.await.map_err(|error| Problem {
        may_spread: true,
        ..error.into()
    })?;

    outcomes.sort_unstable_by_key(|(position, _)| *position);
    let problems = outcomes.iter().filter_map(|(_, outcome)| match outcome {
        PutOutcome::Written(_) => None,
        PutOutcome::Problem(problem) => Some(problem),
    });
    let problem = Problem::of_parts(problems, report.failed < report.keys, |main| {
        describe_failure(report, main)
    });

    let outcomes = outcomes.into_iter().map(|(_, outcome)| outcome);
    Ok(respond(turn, problem, report.failed, outcomes))
}

pub(super) async fn get(
    State(api): State<Api>,
    Query(query): Query<ReadQuery>,
    connection: Connection,
    body: Body,
) -> Result<Response, Problem> {
    let quorum = quorum(query.quorum)?;
    let mut turn = api.shared.queues.batches.turn(connection).await;
    let keys: Vec<Decoded> = read_items(body, &mut turn, MAX_BATCH_KEYS).await?;

    let mut reads = Vec::with_capacity(keys.len());
    let get = api.node.get_many(keys, |read| reads.push(read));
    let report = get.quorum(quorum).allow_stale(query.allow_stale).await?;

    reads.sort_unstable_by_key(|read| read.position);
    let errors = reads.iter().filter_map(|read| read.outcome.as_ref().err());
    let problems = Vec::from_iter(errors.cloned().map(Problem::from));
    let problem = Problem::of_parts(&problems, false, |main| describe_failure(report, main));

    let outcomes = reads.into_iter().map(move |read| match read.outcome {
        Ok(Some(pair)) => GetOutcome::Record(pair_record(read.key, &pair)),
        Ok(None) => GetOutcome::Problem(not_found()),
        Err(error) => GetOutcome::Problem(api.read_problem(read.key, error)),
    });
    Ok(respond(turn, problem, report.failed, outcomes))
}

fn describe_failure(report: BatchReport, main: &Problem) -> String {
    let BatchReport { failed, keys, .. } = report;
    format!("the batch has failed for {failed} of {keys} keys: {main}")
}

/// Reads a JSON array of at most `limit` items.
async fn read_items<T: DeserializeOwned>(
    body: Body,
    turn: &mut Turn,
    limit: usize,
) -> Result<Vec<T>, Problem> {
    let mut pieces = body.into_data_stream();
    let mut bytes = Vec::new();
    while let Some(piece) = turn.wait(pieces.next()).await? {
        let piece = piece.map_err(Problem::invalid)?;
        if bytes.len() + piece.len() > MAX_BODY {
            let detail = format!("the batch is larger than {MAX_BODY} bytes");
            return Err(Problem::new(Code::TooLarge, detail).with_hint(SPLIT_REMEDY));
        }
        turn.count(piece.len());
        bytes.extend_from_slice(&piece);
    }

    let text = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes);
    let items: Vec<T> = serde_json::from_slice(text).map_err(|error| {
        Problem::invalid(format!("invalid batch: {error}"))
            .with_hint("send one JSON array in UTF-8, not in UTF-16")
    })?;
    if items.len() > limit {
        let detail = format!("the batch has {} keys; the limit is {limit}", items.len());
        return Err(Problem::invalid(detail).with_hint(SPLIT_REMEDY));
    }
    Ok(items)
}

/// The members of a response before `outcomes`.
#[derive(Serialize)]
struct Head<'a> {
    #[serde(flatten)]
    problem: Option<&'a Problem>,
    failed: u64,
}

/// Sends `{"failed": N, "outcomes": [...]}`, as members of the problem if there is one. The outcomes
/// are encoded as the client reads them, because a value can take seven times its size in JSON.
fn respond(
    turn: Turn,
    problem: Option<Problem>,
    failed: u64,
    outcomes: impl Iterator<Item: Serialize> + Send + 'static,
) -> Response {
    let head = Head {
        problem: problem.as_ref(),
        failed,
    };
    let mut head = serde_json::to_vec(&head).expect("the head has only text as keys");
    // Reopen the object.
    head.pop();
    head.extend(br#","outcomes":["#);

    let mut outcomes = outcomes.enumerate();
    let mut next_piece = Some(head);
    let pieces = std::iter::from_fn(move || {
        let mut piece = next_piece.take()?;
        for (position, outcome) in outcomes.by_ref() {
            if position > 0 {
                piece.push(b',');
            }
            if let Err(error) = serde_json::to_writer(&mut piece, &outcome) {
                return Some(Err(Problem::new(Code::Internal, error)));
            }
            if piece.len() >= PIECE_BYTES {
                next_piece = Some(Vec::new());
                return Some(Ok(Bytes::from(piece)));
            }
        }

        piece.extend(b"]}");
        Some(Ok(Bytes::from(piece)))
    });

    let body = turn.into_body(stream::iter(pieces).boxed());
    match problem {
        Some(problem) => problem.into_response().map(|_| body),
        None => ([(CONTENT_TYPE, "application/json")], body).into_response(),
    }
}
