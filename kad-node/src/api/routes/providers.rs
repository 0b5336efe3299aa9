//! `/v1/providers`: announcements of keys and topics.

use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::response::Response;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use futures::{StreamExt as _, stream};
use kad_core::record::{MAX_PROVIDER_PAYLOAD, provider_subkey};
use kad_core::{Key, Listing};

use super::Reply;
use super::events::{self, event};
use super::options::quorum;
use crate::api::Api;
use crate::api::extract::{self, Path, Query, small_body};
use crate::api::server::Connection;
use crate::api::status::addresses;
use crate::api::types::{
    Problem, ProvideQuery, Provider, Providers, ProvidersQuery, QuorumQuery, Timestamp, Value,
    WatchProvidersQuery, WithdrawQuery, WriteQuery, Written,
};
use crate::local_store::Slot;
use crate::{AppNode, DEFAULT_TTL, Kind, NodeError, topic_key};

/// A topic names a service, whose provider should leave the list soon after its node has died.
const TOPIC_TTL: Duration = Duration::from_secs(600);

/// The key and the default TTL for 64 hexadecimal digits, or for any other text as a topic.
fn parse(topic: &str) -> (Key, Duration) {
    topic
        .parse()
        .map_or_else(|_| (topic_key(topic), TOPIC_TTL), |key| (key, DEFAULT_TTL))
}

pub(super) async fn list(
    State(api): State<Api>,
    Path(topic): Path<String>,
    Query(query): Query<ProvidersQuery>,
) -> Reply<Providers> {
    let (key, _) = parse(&topic);
    let limit = extract::limit(query.limit)?;
    let read = api.node.providers().get(key).limit(limit);
    let read = read.quorum(quorum(query.quorum)?);
    let providers = read.allow_stale(query.allow_stale).await;
    let providers = providers.map_err(|error| api.read_problem(key, error))?;
    Ok(Json(describe(&api.node, key, providers)))
}

pub(super) async fn watch(
    State(api): State<Api>,
    Path(topic): Path<String>,
    Query(query): Query<WatchProvidersQuery>,
    connection: Connection,
) -> Result<Response, Problem> {
    let (key, _) = parse(&topic);
    let limit = extract::limit(query.limit)?;
    let lists = api.node.providers().watch(key).limit(limit);
    let lists = lists.allow_stale(query.allow_stale);

    let node = api.node.clone();
    let mut is_failing = false;
    let updates = lists.flat_map(move |list| {
        let is_confirmed = list.as_ref().is_ok_and(|list| list.is_confirmed);
        let mut updates = vec![list.map(|list| event("providers", &describe(&node, key, list)))];
        if is_failing && is_confirmed {
            updates.push(Ok(events::recovered()));
        }
        is_failing = !is_confirmed;
        stream::iter(updates)
    });
    events::respond(&api, connection, updates.boxed())
}

pub(super) async fn add(
    State(api): State<Api>,
    Path(topic): Path<String>,
    Query(query): Query<ProvideQuery>,
    body: Body,
) -> Reply<Written> {
    let (key, ttl) = parse(&topic);
    let signer = api.signer();
    let payload = small_body(body, MAX_PROVIDER_PAYLOAD).await?;
    let write = WriteQuery {
        ttl: query.ttl,
        republish: query.republish,
        quorum: query.quorum,
        wait_for_all: query.wait_for_all,
    };
    let options = api.write_options(&write, ttl).await?;

    let instance = query.instance.unwrap_or_default();
    let announcement = api.node.providers().announce(key).owner(signer);
    let stored = options
        .apply(announcement)
        .instance(&instance)
        .payload(payload)
        .await?;
    if !options.republish {
        // A new announcement alone does not end the lease of its predecessor.
        let slot = Slot {
            key,
            kind: Kind::Provider,
            subkey: provider_subkey(signer.node_id(), instance.as_bytes()),
        };
        let ended = api.node.local_store().end_lease(slot).await;
        ended.map_err(NodeError::unconfirmed)?;
    }
    Ok(Json(api.written(&stored, signer.node_id())))
}

pub(super) async fn remove(
    State(api): State<Api>,
    Path(topic): Path<String>,
    Query(query): Query<WithdrawQuery>,
) -> Reply<Written> {
    let (key, _) = parse(&topic);
    let withdrawal = api.node.providers().withdraw(key).owner(api.signer());
    let withdrawal = withdrawal.instance(query.instance.unwrap_or_default());
    let write = QuorumQuery {
        quorum: query.quorum,
        wait_for_all: query.wait_for_all,
    };
    let stored = api.write_with_quorum(withdrawal, write).await?;
    Ok(Json(api.written(&stored, api.signer().node_id())))
}

pub(super) fn describe(node: &AppNode, key: Key, providers: Listing<crate::Provider>) -> Providers {
    let complete = providers.is_complete;
    let confirmed = providers.is_confirmed;
    let providers = providers.into_iter().map(|provider| {
        let instance = Some(&provider.instance).filter(|name| !name.is_empty());
        Provider {
            id: provider.id.to_string(),
            name: node
                .members()
                .name_of(provider.id)
                .map(|name| name.to_string()),
            instance: instance.map(|name| String::from_utf8_lossy(name).into_owned()),
            instance_base64: instance.map(|name| BASE64_STANDARD.encode(name)),
            addresses: provider.address.as_ref().map(addresses).unwrap_or_default(),
            payload: Value::new(&provider.payload),
            expires: Timestamp(provider.expires),
        }
    });
    Providers {
        key: key.to_string(),
        providers: providers.collect(),
        complete,
        confirmed,
    }
}
