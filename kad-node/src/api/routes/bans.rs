//! `/v1/bans`: the peers that this node has banned for a time.

use axum::Json;
use axum::extract::State;
use kad_core::BanTarget;

use super::Reply;
use crate::api::Api;
use crate::api::extract::{Path, Query};
use crate::api::types::{Ban, BanQuery, Bans, Code, Problem, Timestamp};

pub(super) async fn list(State(api): State<Api>) -> Json<Bans> {
    let bans = api.node.peers().bans().into_iter().map(describe).collect();
    Json(Bans { bans })
}

pub(super) async fn add(
    State(api): State<Api>,
    Path(target): Path<BanTarget>,
    Query(query): Query<BanQuery>,
) -> Reply<Ban> {
    if target == api.node.id().into() {
        return Err(Problem::invalid("a node cannot ban itself"));
    }
    Ok(Json(describe(
        api.node.peers().ban(target, query.ttl.0).await?,
    )))
}

pub(super) async fn remove(State(api): State<Api>, Path(target): Path<BanTarget>) -> Reply<Ban> {
    let ban = api
        .node
        .peers()
        .bans()
        .into_iter()
        .find(|ban| ban.target == target);
    let was_banned = api.node.peers().unban(target).await?;
    match ban {
        Some(ban) if was_banned => Ok(Json(describe(ban))),
        _ => Err(Problem::new(Code::NotFound, format!("{target} has no timed ban")).with_hint(
            "GET /v1/bans lists the bans; a ban in the deny list lasts while it is listed, and a \
             revocation for good",
        )),
    }
}

fn describe(ban: crate::peers::Ban) -> Ban {
    Ban {
        target: ban.target.to_string(),
        expires: Timestamp(ban.until),
    }
}
