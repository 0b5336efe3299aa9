//! `/v1/damaged`: the records of this node that cannot be read.

use axum::Json;
use axum::extract::State;

use super::Reply;
use crate::api::Api;
use crate::api::types::DroppedDamaged;

pub(super) async fn drop_all(State(api): State<Api>) -> Reply<DroppedDamaged> {
    let records = api.node.local_store().drop_damaged().await?;
    Ok(Json(DroppedDamaged { records }))
}
