//! `/v1/pins` and `/v1/names`.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use kad_core::Key;

use super::Reply;
use crate::api::Api;
use crate::api::extract::{self, Path, Query, parse};
use crate::api::types::{
    AddPinQuery, Code, FollowQuery, NameVersion, Pin, PinCopies, PinKind, PinState, Pins,
    PinsQuery, Problem, PublishQuery, RemovePinQuery, RestoreQuery, Timestamp, Unpinned,
};
use crate::files::Name;
use crate::files::pins::{self, PinError, PinFilter};

pub(super) async fn list(State(api): State<Api>, Query(query): Query<PinsQuery>) -> Reply<Pins> {
    let after = query
        .after
        .map(|after| parse("after", &after))
        .transpose()?;
    let filter = match (query.key, query.label, query.name) {
        (None, None, None) => PinFilter::All,
        (Some(key), None, None) => PinFilter::Key(parse("key", &key)?),
        (None, Some(label), None) => PinFilter::Label(label),
        (None, None, Some(name)) => PinFilter::Name(parse("name", &name)?),
        _ => {
            return Err(Problem::new(
                Code::Conflict,
                "give at most one of key, label and name",
            ));
        }
    };
    let page = api
        .node
        .pins()
        .list(filter, after, extract::limit(query.limit)?)
        .await?;
    Ok(Json(Pins {
        pins: page.pins.into_iter().map(Pin::from).collect(),
        next: page.next.map(|next| next.to_string()),
    }))
}

pub(super) async fn get(State(api): State<Api>, Path(key): Path<Key>) -> Reply<Pin> {
    let mut page = api.node.pins().list(PinFilter::Key(key), None, 1).await?;
    Ok(Json(page.pins.pop().ok_or(PinError::NotPinned)?.into()))
}

pub(super) async fn copies(State(api): State<Api>, Path(key): Path<Key>) -> Reply<PinCopies> {
    let copies = api.node.pins().copies(key).await?;
    Ok(Json(PinCopies {
        copies: copies.fewest,
        sampled: copies.sampled,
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
) -> Reply<Unpinned> {
    Ok(Json(
        api.node
            .pins()
            .remove(key, query.label.as_deref())
            .await?
            .into(),
    ))
}

pub(super) async fn restore(
    State(api): State<Api>,
    Query(query): Query<RestoreQuery>,
) -> Reply<Pins> {
    let pins = api.node.pins().restore(&query.label).await?;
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
        .publish(&name, query.keep, parse("key", &query.key)?)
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

pub(super) async fn remove_name(State(api): State<Api>, Path(name): Path<Name>) -> Reply<Unpinned> {
    Ok(Json(api.node.names().remove(&name).await?.into()))
}

impl From<pins::Pin> for Pin {
    fn from(pin: pins::Pin) -> Self {
        let (state, pinned_bytes, error) = match pin.state {
            pins::PinState::Queued => (PinState::Queued, None, None),
            pins::PinState::Pinning(bytes) => (PinState::Pinning, Some(bytes), None),
            pins::PinState::Pinned => (PinState::Pinned, None, None),
            pins::PinState::Failed(error) => (PinState::Failed, None, Some(error)),
        };
        let kind = match pin.kind {
            pins::PinKind::File => PinKind::File,
            pins::PinKind::Version => PinKind::Version,
            pins::PinKind::Record => PinKind::Record,
            pins::PinKind::Announcement => PinKind::Announcement,
            pins::PinKind::Pair => PinKind::Pair,
            pins::PinKind::Typed => PinKind::Typed,
        };
        Self {
            key: pin.key.to_string(),
            kind,
            label: pin.label,
            version: pin.seq,
            since: Timestamp(pin.since),
            state,
            bytes: pin.bytes,
            pinned_bytes,
            error,
        }
    }
}

impl From<pins::Unpinned> for Unpinned {
    fn from(
        pins::Unpinned {
            pins,
            freed_bytes,
            expires,
        }: pins::Unpinned,
    ) -> Self {
        Self {
            pins,
            freed_bytes,
            expires: expires.map(Timestamp),
        }
    }
}

impl From<pins::Version> for NameVersion {
    fn from(version: pins::Version) -> Self {
        Self {
            name: version.name.to_string(),
            version: version.seq,
            key: version.key.to_string(),
        }
    }
}
