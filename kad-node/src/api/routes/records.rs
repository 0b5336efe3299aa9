//! `/v1/records`: signed records. The entity tag of a record is its version.

use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::header::{CACHE_CONTROL, ETAG, IF_MATCH, IF_NONE_MATCH};
use axum::http::{HeaderMap, StatusCode};
use axum::response::sse::Event;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures::future::ready;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use kad_core::record::{MAX_RECORD, MAX_SIGNED_VALUE, RawRecord, Slot};
use kad_core::{ErrorChain, Key, Kind, NodeId, RecordError, UnixTime};

use super::events::{self, event};
use super::options::quorum;
use super::{ATTACHMENT, Reply};
use crate::api::Api;
use crate::api::content::is_unmodified;
use crate::api::extract::{Query, RecordPath, Target, header, parse, small_body};
use crate::api::server::Connection;
use crate::api::types::{
    CONFIRMED_HEADER, Code, EXPIRES_HEADER, HORIZON_HEADER, KEY_HEADER, Problem, PutRecordQuery,
    QuorumQuery, ReadQuery, Record, Timestamp, Value, WatchQuery, WriteQuery, Written,
};
use crate::files::Name;
use crate::files::pins::{PinError, Version};
use crate::members::NameOrId;
use crate::{Change, DEFAULT_TTL, NodeError, SignedValue, Stored};

pub(super) async fn get(
    State(api): State<Api>,
    RecordPath(target): RecordPath<Target>,
    Query(query): Query<ReadQuery>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let key = key_of(&api, &target);
    let read = api.node.signed().get_by_key(key);
    let read = read.quorum(quorum(query.quorum)?);
    let found = read.allow_stale(query.allow_stale).await;
    let record = match found.map_err(|error| api.read_problem(key, error))? {
        Some(Change::Written(record)) => record,
        Some(Change::Deleted { version }) => {
            let problem = Problem::new(
                Code::Deleted,
                format!("the record was deleted in version {version}"),
            );
            return Ok(([(ETAG, etag(version))], problem).into_response());
        }
        Some(_) | None => {
            return Err(Problem::new(
                Code::NotFound,
                "the record was not found: it was never written, or has expired",
            ));
        }
    };
    let horizon = horizon_of(&record).map(|time| [(HORIZON_HEADER, time.to_string())]);
    let response = respond_with_value(
        &headers,
        key,
        record.version,
        record.expires,
        record.is_confirmed,
        record.value,
    );
    Ok((horizon, response).into_response())
}

fn horizon_of(record: &SignedValue) -> Option<Timestamp> {
    record.has_horizon.then_some(Timestamp(record.expires))
}

/// Sends a value with its version as the entity tag, unless the client has that version.
pub(super) fn respond_with_value(
    headers: &HeaderMap,
    key: Key,
    version: u64,
    expires: UnixTime,
    is_confirmed: bool,
    value: Bytes,
) -> Response {
    let caching = [
        (ETAG, etag(version)),
        (CACHE_CONTROL, "no-cache".to_owned()),
    ];
    let confirmed = [(CONFIRMED_HEADER, is_confirmed.to_string())];
    if is_unmodified(headers, &etag(version)) {
        return (StatusCode::NOT_MODIFIED, caching, confirmed).into_response();
    }
    let key = [(KEY_HEADER, key.to_string())];
    let expires = Timestamp::unless_never(expires).map(|time| [(EXPIRES_HEADER, time.to_string())]);
    (caching, confirmed, key, expires, ATTACHMENT, value).into_response()
}

pub(super) async fn watch(
    State(api): State<Api>,
    RecordPath(target): RecordPath<Target>,
    Query(query): Query<WatchQuery>,
    connection: Connection,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let key = key_of(&api, &target);
    let after = last_event_id(&headers)?;
    let changes = api.node.signed().watch_by_key(key).after(after);
    let changes = changes
        .allow_stale(query.allow_stale)
        .map_ok(move |change| change_event(key, change, |record| signed_record(key, &record)));
    let updates = match &target {
        Target::Name(name) if api.node.is_member() => {
            let versions = versions(&api, name, key, after)?;
            stream::select(changes, versions.map_ok(record_event)).boxed()
        }
        _ => changes.boxed(),
    };
    events::respond(&api, connection, updates)
}

pub(super) fn signed_record(key: Key, record: &SignedValue) -> Record {
    Record {
        confirmed: record.is_confirmed,
        horizon: horizon_of(record),
        ..Record::written(key, record.version, &record.value, Some(record.expires))
    }
}

/// The version after which a watch begins.
pub(super) fn last_event_id(headers: &HeaderMap) -> Result<u64, Problem> {
    parse(
        "Last-Event-ID",
        header(headers, "last-event-id").unwrap_or("0"),
    )
}

/// The event `record`, whose id is the version.
fn record_event(record: Record) -> Event {
    event("record", &record).id(record.version.to_string())
}

/// The event for a change of the record under `key`. `written` describes a value.
pub(super) fn change_event<T>(
    key: Key,
    change: Change<T>,
    written: impl FnOnce(T) -> Record,
) -> Event {
    let record = match change {
        Change::Written(value) => written(value),
        Change::Deleted { version } => Record {
            deleted: true,
            ..Record::written(key, version, &[], None)
        },
        Change::Expired { version } => Record {
            expired: true,
            ..Record::written(key, version, &[], None)
        },
        Change::Recovered => return events::recovered(),
        _ => return Event::default().comment("a change that this API does not report"),
    };
    record_event(record)
}

impl Record {
    pub(super) fn written(key: Key, version: u64, value: &[u8], expires: Option<UnixTime>) -> Self {
        Self {
            key: key.to_string(),
            version,
            deleted: false,
            expired: false,
            confirmed: true,
            writer: None,
            value: Value::new(value),
            expires: expires.and_then(Timestamp::unless_never),
            horizon: None,
        }
    }
}

/// The versions of a name in a network of members, in the form of the signed record that a name has
/// in other networks.
fn versions(
    api: &Api,
    name: &Name,
    key: Key,
    after: u64,
) -> Result<BoxStream<'static, Result<Record, NodeError>>, PinError> {
    let mut version = 0_u64;
    let records = api.node.names().watch(name)?.map_ok(move |named| {
        version = named
            .as_ref()
            .map_or_else(|| version.saturating_add(1), |named| named.version);
        let value = named.as_ref().map(Version::value).unwrap_or_default();
        Record {
            deleted: named.is_none(),
            ..Record::written(key, version, value.as_bytes(), None)
        }
    });
    let mut known = Some(after);
    let is_new = move |record: &Record| ready(known.take() != Some(record.version));
    Ok(records.try_filter(is_new).boxed())
}

pub(super) async fn put(
    State(api): State<Api>,
    RecordPath(name): RecordPath<Name>,
    Query(query): Query<PutRecordQuery>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Problem> {
    let value = small_body(body, MAX_SIGNED_VALUE.min(api.node.rules().max_value)).await?;
    let horizon = query.horizon.map(|horizon| horizon.0);
    write(&api, &name, Some(&value), horizon, &query.into(), &headers).await
}

pub(super) async fn delete(
    State(api): State<Api>,
    RecordPath(name): RecordPath<Name>,
    Query(query): Query<QuorumQuery>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    write(&api, &name, None, None, &query.into(), &headers).await
}

/// Writes a signed record, or deletes it if `value` is `None`.
async fn write(
    api: &Api,
    name: &Name,
    value: Option<&[u8]>,
    horizon: Option<Duration>,
    query: &WriteQuery,
    headers: &HeaderMap,
) -> Result<Response, Problem> {
    let node = &api.node;
    let signer = api.signer();
    let expected = expected_version(headers)?;

    if owner_of(api, name) != signer.node_id() {
        return Err(PinError::NotOwner(name.clone()).into());
    }
    let name = name.with_owner(signer.node_id());
    if node.names().is_pinned(&name).await? {
        let problem = Problem::new(
            Code::WrongKind,
            format!("{} is the name of a file", name.salt()),
        );
        return Err(problem.with_hint(
            "'kad-node file put --name' changes it, and 'kad-node file pin rm' removes it",
        ));
    }

    let put = api.signed_options(query, horizon.is_some()).await?;
    let was_kept = !put.republish && api.kept(name.key(signer.node_id())).await?.is_some();
    let salt = name.salt().as_bytes();
    let stored = match value {
        Some(value) => {
            let write = node.signed().put(salt, value).owner(signer);
            put.apply(write).horizon(horizon).expected(expected).await
        }
        None => {
            let deletion = node.signed().delete(salt).owner(signer);
            put.apply_quorum(deletion).expected(expected).await
        }
    };
    let stored = stored.map_err(|error| write_problem(error, expected.is_some()))?;

    if !put.republish {
        let ended = stop_signing(api, &stored, was_kept).await;
        ended.map_err(NodeError::unconfirmed)?;
    }

    let result = Written {
        name: Some(format!(
            "{}@{}",
            name.salt(),
            node.members().name_or_id(signer.node_id())
        )),
        ..written(api, &stored, signer.node_id()).await?
    };
    Ok(([(ETAG, etag(stored.version))], Json(result)).into_response())
}

/// Stops signing the previous version again, which a write without a lease does not do by itself. A keep
/// continues, so that the new version hides the older versions until their horizons.
async fn stop_signing(api: &Api, stored: &Stored, was_kept: bool) -> Result<(), NodeError> {
    let store = api.node.local_store();
    let slot = Slot::new(stored.key, Kind::Signed);
    // A horizon turns the lease of the previous version into a keep, which the client has declined.
    if stored.horizon.is_some() && !was_kept {
        return store.end_lease(slot).await.map(drop);
    }
    store.stop_reissuing(slot).await?;

    // If this node is not a holder, it would otherwise keep the previous version until that is due.
    if was_kept
        && !stored.local
        && let Err(error) = api.node.signed().keep_by_key(stored.key).await
    {
        tracing::debug!(error = %ErrorChain(&error), "the new version of a kept record was not fetched");
    }
    Ok(())
}

fn write_problem(error: NodeError, is_swap: bool) -> Problem {
    match error {
        NodeError::Conflict { .. } if is_swap => Problem::new(Code::PreconditionFailed, error),
        NodeError::Record(RecordError::BadTtl) => Problem::from(error).with_hint(
            "give a shorter TTL with --ttl: at most 7 days by default; or sign a --horizon of up to 10 years",
        ),
        _ => error.into(),
    }
}

async fn written(api: &Api, stored: &Stored, signer: NodeId) -> Result<Written, NodeError> {
    let kept = api.kept(stored.key).await.map_err(NodeError::unconfirmed)?;
    Ok(Written {
        kept: kept.is_some() && !api.shared.options.is_temporary,
        ..api.written(stored, signer)
    })
}

pub(super) async fn put_signed(
    State(api): State<Api>,
    Query(query): Query<QuorumQuery>,
    body: Body,
) -> Reply<Written> {
    let bytes = small_body(body, MAX_RECORD).await?;
    let now = UnixTime::system();
    let record = RawRecord::parse(bytes, now)
        .and_then(|raw| kad_core::Record::verify(raw, api.node.rules(), now));
    let record = record.map_err(NodeError::Record)?;
    let signer = record
        .author()
        .ok_or(NodeError::Record(RecordError::BadSignature))?;
    let is_swap = record.condition().is_some();
    let options = api.write_options(&query.into(), DEFAULT_TTL).await?;
    let stored = options.apply_quorum(api.node.put_record(record)).await;
    let stored = stored.map_err(|error| write_problem(error, is_swap))?;
    Ok(Json(
        written(&api, &stored, NodeId::from_public_key(&signer)).await?,
    ))
}

pub(super) fn key_of(api: &Api, target: &Target) -> Key {
    match target {
        Target::Key(key) => *key,
        Target::Name(name) => name.key(owner_of(api, name)),
    }
}

/// The owner of a name from a [`RecordPath`], which has replaced the name of a member with its id.
fn owner_of(api: &Api, name: &Name) -> NodeId {
    match name.owner() {
        Some(NameOrId::Id(owner)) => *owner,
        _ => api.signer().node_id(),
    }
}

pub(super) fn etag(version: u64) -> String {
    format!("\"{version}\"")
}

/// The version that a compare-and-swap expects; 0 for none.
fn expected_version(headers: &HeaderMap) -> Result<Option<u64>, Problem> {
    match (header(headers, IF_MATCH), header(headers, IF_NONE_MATCH)) {
        (None, None) => Ok(None),
        (None, Some("*")) => Ok(Some(0)),
        // An empty list is well-formed, and matches no version (RFC 9110, section 13.1.1).
        (Some(_), None) if headers[IF_MATCH].is_empty() => Err(Problem::new(
            Code::PreconditionFailed,
            "If-Match lists no version",
        )),
        (Some(tag), None) => {
            let version = tag
                .strip_prefix('"')
                .and_then(|tag| tag.strip_suffix('"')?.parse().ok());
            version.map(Some).ok_or_else(|| {
                Problem::invalid("If-Match takes one version in quotes, such as \"7\"")
            })
        }
        (_, Some(_)) => Err(Problem::new(
            Code::Conflict,
            "a write takes either If-Match or 'If-None-Match: *'",
        )),
    }
}
