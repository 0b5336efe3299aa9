//! `/v1/set-aside`: the records that the node has set aside.

use axum::Json;
use axum::extract::State;
use axum::response::Response;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use futures::TryStreamExt as _;
use kad_core::{Kind, NodeId};

use super::Reply;
use super::pairs::{json_line, respond};
use crate::api::Api;
use crate::api::server::Connection;
use crate::api::types::{DeletedSetAside, Problem, SetAsideKind, SetAsideLine, Timestamp};
use crate::local_store::SetAsideRecord;
use crate::pairs::Scope;

pub(super) async fn export(
    State(api): State<Api>,
    connection: Connection,
) -> Result<Response, Problem> {
    let turn = api.shared.queues.batches.turn(connection).await;
    let records = api.node.set_aside().records();
    let lines = records.map_ok(|record| json_line(&describe(&record)));
    respond(&api, turn, Scope::Node, lines.err_into())
}

pub(super) async fn delete(State(api): State<Api>) -> Reply<DeletedSetAside> {
    let records = api.node.set_aside().clear().await?;
    Ok(Json(DeletedSetAside { records }))
}

fn describe(record: &SetAsideRecord) -> SetAsideLine {
    let text = |bytes: &[u8]| str::from_utf8(bytes).ok().map(str::to_owned);
    let owner = record.author.as_ref().map(NodeId::from_public_key);
    let value = record.value.as_deref();
    SetAsideLine {
        kind: match record.kind {
            Kind::Immutable => SetAsideKind::Value,
            Kind::KeyValue => SetAsideKind::Pair,
            Kind::Signed => SetAsideKind::Record,
            Kind::Provider => SetAsideKind::Announcement,
            Kind::Application(_) => SetAsideKind::Typed,
        },
        key: record.key.to_string(),
        name: text(&record.name).filter(|name| !name.is_empty()),
        owner: owner.map(|owner| owner.to_string()),
        version: record.version,
        value: value.and_then(text),
        value_base64: value.map(|value| BASE64_STANDARD.encode(value)),
        expires: Timestamp::unless_never(record.expires),
        record_base64: BASE64_STANDARD.encode(&record.bytes),
    }
}
