//! `/v1/pins` and `/v1/names`, and the routes that count, verify, restore and delete what they keep.

use axum::Json;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use futures::stream::{self, StreamExt as _};
use kad_core::Key;
use tokio::sync::watch;

use super::Reply;
use super::events::{self, event};
use super::members::{optional_authority, with_rights};
use crate::api::Api;
use crate::api::extract::{self, Path, Query, parse};
use crate::api::server::Connection;
use crate::api::types::{
    AddPinQuery, Code, CollectQuery, Collected, FileReplicas, FollowQuery, NameVersion, Pin,
    PinKind, PinReplicas, PinState, Pins, PinsQuery, Problem, PruneQuery, Pruned, PublishQuery,
    RemovePinQuery, SelectionQuery, Timestamp, Unpinned, Verified,
};
use crate::files::Name;
use crate::files::pins::{self, PinError, PinFilter};

pub(super) async fn list(State(api): State<Api>, Query(query): Query<PinsQuery>) -> Reply<Pins> {
    let after = query
        .after
        .map(|after| parse("after", &after))
        .transpose()?;
    let filter = filter_of(SelectionQuery {
        key: query.key,
        label: query.label,
        name: query.name,
    })?;
    let pins = api.node.pins();
    let limit = extract::limit(query.limit)?;
    let page = if query.removed {
        pins.list_removed(filter, after, limit).await?
    } else {
        pins.list(filter, after, limit).await?
    };
    Ok(Json(Pins {
        pins: page.pins.into_iter().map(Pin::from).collect(),
        next: page.next.map(|next| next.to_string()),
    }))
}

fn filter_of(query: SelectionQuery) -> Result<PinFilter, Problem> {
    match (query.key, query.label, query.name) {
        (None, None, None) => Ok(PinFilter::All),
        (Some(key), None, None) => Ok(PinFilter::Key(parse("key", &key)?)),
        (None, Some(label), None) => Ok(PinFilter::Label(label)),
        (None, None, Some(name)) => Ok(PinFilter::Name(parse("name", &name)?)),
        _ => Err(Problem::new(
            Code::Conflict,
            "give at most one of key, label and name",
        )),
    }
}

pub(super) async fn get(State(api): State<Api>, Path(key): Path<Key>) -> Reply<Pin> {
    let mut page = api.node.pins().list(PinFilter::Key(key), None, 1).await?;
    Ok(Json(page.pins.pop().ok_or(PinError::NotPinned)?.into()))
}

pub(super) async fn replicas(
    State(api): State<Api>,
    Query(query): Query<SelectionQuery>,
) -> Reply<PinReplicas> {
    let files = api.node.pins().replicas(filter_of(query)?).await?;
    Ok(Json(PinReplicas {
        files: files.into_iter().map(Into::into).collect(),
    }))
}

/// Sends the event `progress` any number of times, and then `verified` or `problem`. A client that
/// disconnects cancels the verification.
pub(super) async fn verify(
    State(api): State<Api>,
    Query(query): Query<SelectionQuery>,
    connection: Connection,
) -> Result<Response, Problem> {
    let filter = filter_of(query)?;
    let (sender, receiver) = watch::channel(Verified::default());
    let node = api.node.clone();
    let result = stream::once(async move {
        let report = move |done: &pins::Verified| drop(sender.send_replace(done.clone().into()));
        match node.pins().verify(filter, report).await {
            Ok(verified) => event("verified", &Verified::from(verified)),
            Err(error) => event("problem", &Problem::from(error)),
        }
    });
    let progress = stream::unfold(receiver, |mut receiver| async move {
        receiver.changed().await.ok()?;
        let latest = event("progress", &*receiver.borrow_and_update());
        Some((latest, receiver))
    });
    let all = stream::select(progress, result);
    events::respond(&api, connection, all.map(Ok).boxed())
}

pub(super) async fn collect_garbage(
    State(api): State<Api>,
    Query(query): Query<CollectQuery>,
) -> Reply<Collected> {
    let collected = api.node.pins().collect_garbage(query.force).await?;
    Ok(Json(Collected {
        freed_bytes: collected.freed_bytes,
        pins: collected.pins.into_iter().map(Pin::from).collect(),
    }))
}

pub(super) async fn add(
    State(api): State<Api>,
    Path(key): Path<Key>,
    Query(query): Query<AddPinQuery>,
) -> Result<(StatusCode, Json<Pin>), Problem> {
    api.check_lasting()?;
    let pins = api.node.pins().local(query.local);
    let label = query.label.as_deref();
    let (status, pin) = if query.background {
        (
            StatusCode::ACCEPTED,
            pins.add_in_background(key, label).await?,
        )
    } else {
        (StatusCode::OK, pins.add(key, label, |_| ()).await?)
    };
    Ok((status, Json(pin.into())))
}

pub(super) async fn remove(
    State(api): State<Api>,
    Path(key): Path<Key>,
    Query(query): Query<RemovePinQuery>,
    headers: HeaderMap,
) -> Reply<Unpinned> {
    let authority = optional_authority(&headers)?;
    let pins = with_rights(&api.node, authority.as_ref())?;
    Ok(Json(pins.remove(key, query.label.as_deref()).await?.into()))
}

pub(super) async fn restore(
    State(api): State<Api>,
    Query(query): Query<SelectionQuery>,
    headers: HeaderMap,
) -> Reply<Pins> {
    let authority = optional_authority(&headers)?;
    let pins = with_rights(&api.node, authority.as_ref())?;
    let pins = pins.restore(filter_of(query)?).await?;
    Ok(Json(Pins {
        pins: pins.into_iter().map(Pin::from).collect(),
        next: None,
    }))
}

pub(super) async fn resolve(State(api): State<Api>, Path(name): Path<Name>) -> Reply<NameVersion> {
    Ok(Json(api.node.names().resolve(&name).await?.into()))
}

pub(super) async fn publish(
    State(api): State<Api>,
    Path(name): Path<Name>,
    Query(query): Query<PublishQuery>,
) -> Reply<NameVersion> {
    let version = api
        .node
        .names()
        .publish(&name, parse("key", &query.key)?)
        .await?;
    Ok(Json(version.into()))
}

pub(super) async fn follow(
    State(api): State<Api>,
    Path(name): Path<Name>,
    Query(query): Query<FollowQuery>,
) -> Result<(StatusCode, Json<NameVersion>), Problem> {
    api.check_lasting()?;
    let names = api.node.names().local(query.local);
    let (status, version) = if query.background {
        (
            StatusCode::ACCEPTED,
            names.follow_in_background(&name, query.keep).await?,
        )
    } else {
        (
            StatusCode::OK,
            names.follow(&name, query.keep, |_| ()).await?,
        )
    };
    Ok((status, Json(version.into())))
}

pub(super) async fn prune(
    State(api): State<Api>,
    Path(name): Path<Name>,
    Query(query): Query<PruneQuery>,
) -> Reply<Pruned> {
    let newest = parse("key", &query.key)?;
    let dropped = api.node.names().prune(&name, newest, query.keep).await?;
    Ok(Json(Pruned {
        dropped: dropped.into_iter().map(Into::into).collect(),
    }))
}

pub(super) async fn remove_name(
    State(api): State<Api>,
    Path(name): Path<Name>,
    headers: HeaderMap,
) -> Reply<Unpinned> {
    let authority = optional_authority(&headers)?;
    let names = with_rights(&api.node, authority.as_ref())?.names();
    Ok(Json(names.remove(&name).await?.into()))
}

impl From<pins::Pin> for Pin {
    fn from(pin: pins::Pin) -> Self {
        let (removed, restorable_until) = match pin.state {
            pins::PinState::Removed { at, until } => (Some(Timestamp(at)), Some(Timestamp(until))),
            _ => (None, None),
        };
        let (state, pinned_bytes, error) = match pin.state {
            pins::PinState::Queued => (PinState::Queued, None, None),
            pins::PinState::Pinning(bytes) => (PinState::Pinning, Some(bytes), None),
            pins::PinState::Pinned => (PinState::Pinned, None, None),
            pins::PinState::Failed(error) => (PinState::Failed, None, Some(error)),
            pins::PinState::Removed { .. } => (PinState::Removed, None, None),
        };
        let kind = match pin.kind {
            pins::PinKind::File => PinKind::File,
            pins::PinKind::Version => PinKind::Version,
        };
        Self {
            key: pin.key.to_string(),
            kind,
            label: pin.label,
            owner: pin.owner.map(|owner| owner.to_string()),
            own: pin.is_own,
            version: pin.version,
            since: Timestamp(pin.since),
            state,
            bytes: pin.bytes,
            pinned_bytes,
            error,
            removed,
            restorable_until,
        }
    }
}

impl From<pins::Unpinned> for Unpinned {
    fn from(unpinned: pins::Unpinned) -> Self {
        Self {
            pins: unpinned.pins,
            restorable_until: unpinned.restorable_until.map(Timestamp),
        }
    }
}

impl From<pins::FileReplicas> for FileReplicas {
    fn from(file: pins::FileReplicas) -> Self {
        Self {
            key: file.key.to_string(),
            replicas: file.replicas,
            replication_factor: file.replication_factor,
            missing_chunks: file.missing_chunks,
            under_replicated: file.is_under_replicated,
        }
    }
}

impl From<pins::Verified> for Verified {
    fn from(verified: pins::Verified) -> Self {
        Self {
            chunks: verified.chunks,
            damaged: verified.damaged,
            restored: verified.restored,
            files: verified.files.into_iter().map(Into::into).collect(),
        }
    }
}

impl From<pins::Version> for NameVersion {
    fn from(version: pins::Version) -> Self {
        Self {
            name: version.name.to_string(),
            version: version.version,
            key: version.key.to_string(),
        }
    }
}
