//! The routes that change the roster of a cluster.

use axum::Json;
use axum::extract::State;

use super::Reply;
use crate::api::Api;
use crate::api::extract::Query;
use crate::api::status::roster::describe;
use crate::api::types::{Code, Problem, RecoveredRoster, Rejoined, RosterRecoveryQuery};
use crate::cluster::RecoverError;

pub(super) async fn recover(
    State(api): State<Api>,
    Query(query): Query<RosterRecoveryQuery>,
) -> Reply<RecoveredRoster> {
    if query.confirm != api.node.id().to_string() {
        return Err(
            Problem::new(Code::Conflict, "'confirm' is not the id of this node")
                .with_hint("GET /v1/status has the id"),
        );
    }

    let given_up = api.node.cluster().recover().await.map_err(|error| {
        let hint = match error {
            RecoverError::Node(error) => return error.into(),
            RecoverError::HasMajority => {
                "nothing needs a recovery; 'kad-node admin forget ID' removes a machine that is gone"
            }
            RecoverError::Outdated => "run the command on a voter that 'kad-node status' shows as up",
            _ => "run the command on a storing machine of the cluster",
        };
        Problem::new(Code::Conflict, error).with_hint(hint)
    })?;
    Ok(Json(RecoveredRoster {
        given_up: given_up.iter().map(ToString::to_string).collect(),
        roster: describe(&api.node).await?,
    }))
}

pub(super) async fn rejoin(State(api): State<Api>) -> Reply<Rejoined> {
    let roster = api.node.cluster().roster().await?;
    api.node.cluster().rejoin().await?;
    Ok(Json(Rejoined {
        had_left: roster.is_some_and(|roster| roster.has_left),
    }))
}
