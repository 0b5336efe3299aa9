//! `/v1/kv`: key-value pairs. The entity tag of a pair is its version.

use axum::Json;
use axum::body::Body;
use axum::extract::{FromRequestParts, MatchedPath, State};
use axum::http::HeaderMap;
use axum::http::header::ETAG;
use axum::http::request::Parts;
use axum::response::{IntoResponse as _, Response};
use futures::{StreamExt as _, TryStreamExt as _};
use kad_core::record::{MAX_SIGNED_VALUE, chosen_key};
use percent_encoding::percent_decode_str;

use super::events;
use super::options::quorum;
use super::records::{change_event, etag, last_event_id, respond_with_value};
use crate::api::Api;
use crate::api::extract::{Query, small_body};
use crate::api::server::Connection;
use crate::api::types::{
    Code, Problem, QuorumQuery, ReadQuery, Record, WRITER_HEADER, WatchQuery, WriteQuery, Written,
};
use crate::{Key, Pair, Stored};

/// The key at the end of a path: any bytes, percent-encoded. Its slashes need not be encoded.
pub(super) struct KeyPath(Vec<u8>);

impl<S: Send + Sync> FromRequestParts<S> for KeyPath {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Problem> {
        // The extractor of axum accepts only UTF-8.
        let route = MatchedPath::from_request_parts(parts, state)
            .await
            .map_err(Problem::invalid)?;
        let prefix = route.as_str().trim_end_matches("{*key}");
        let encoded = parts.uri.path().strip_prefix(prefix).unwrap_or_default();
        Ok(Self(percent_decode_str(encoded).collect()))
    }
}

pub(super) async fn get(
    State(api): State<Api>,
    KeyPath(key): KeyPath,
    Query(query): Query<ReadQuery>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let read = api.node.get(&key).quorum(quorum(query.quorum)?);
    let found = read.allow_stale(query.allow_stale).await;
    let found = found.map_err(|error| api.read_problem(chosen_key(&key), error))?;
    let Some(pair) = found else {
        return Err(not_found());
    };
    let response = respond_with_value(
        &headers,
        chosen_key(&key),
        pair.version,
        pair.expires,
        pair.is_confirmed,
        pair.value,
    );
    Ok(([(WRITER_HEADER, pair.writer.to_string())], response).into_response())
}

pub(super) async fn watch(
    State(api): State<Api>,
    KeyPath(key): KeyPath,
    Query(query): Query<WatchQuery>,
    connection: Connection,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let changes = api.node.watch(&key)?.after(last_event_id(&headers)?);
    let changes = changes.allow_stale(query.allow_stale);
    let key = chosen_key(&key);
    let updates =
        changes.map_ok(move |change| change_event(key, change, |pair| pair_record(key, &pair)));
    events::respond(&api, connection, updates.boxed())
}

pub(super) async fn put(
    State(api): State<Api>,
    KeyPath(key): KeyPath,
    Query(query): Query<WriteQuery>,
    body: Body,
) -> Result<Response, Problem> {
    let rules = api.node.rules();
    let value = small_body(body, MAX_SIGNED_VALUE.min(rules.max_value)).await?;
    let put = api.pair_options(&query).await?;
    let stored = put.apply(api.node.put(&key, value)).await?;
    Ok(respond(&api, &key, &stored))
}

pub(super) async fn delete(
    State(api): State<Api>,
    KeyPath(key): KeyPath,
    Query(query): Query<QuorumQuery>,
) -> Result<Response, Problem> {
    let stored = api.write_with_quorum(api.node.delete(&key), query).await?;
    Ok(respond(&api, &key, &stored))
}

fn respond(api: &Api, key: &[u8], stored: &Stored) -> Response {
    let written = written_pair(api, key, stored);
    ([(ETAG, etag(stored.version))], Json(written)).into_response()
}

pub(super) fn written_pair(api: &Api, key: &[u8], stored: &Stored) -> Written {
    Written {
        name: Some(String::from_utf8_lossy(key).into_owned()),
        ..api.written(stored, api.node.id())
    }
}

pub(super) fn pair_record(key: Key, pair: &Pair) -> Record {
    Record {
        confirmed: pair.is_confirmed,
        writer: Some(pair.writer.to_string()),
        ..Record::written(key, pair.version, &pair.value, Some(pair.expires))
    }
}

pub(super) fn not_found() -> Problem {
    let detail = "the key has no value: it was never written, was deleted, or has expired";
    Problem::new(Code::NotFound, detail)
}
