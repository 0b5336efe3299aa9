//! The routes about the node itself: its status, its peers, its events, and leaving.

use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use bytesize::ByteSize;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use kad_core::{ErrorChain, Event, NetworkKind};
use tokio::sync::broadcast;
use tokio::time::sleep;

use super::events::{self, event};
use super::{Reply, members, millis};
use crate::api::Api;
use crate::api::extract::{Path, Query};
use crate::api::server::Connection;
use crate::api::status::{mode_of, named, short_of_space_warning};
use crate::api::types::{
    Alive, Code, Forgotten, Health, HealthState, LeaveQuery, Leaving, Left, MemberState, Peer,
    Peers, PinChange, Problem, Status,
};
use crate::cluster::{ForgetError, LeaveError};
use crate::files::pins::PinFilter;
use crate::members::NameOrId;
use crate::{AppNode, NodeAddress, NodeError};

/// The interval of the event `status`.
const STATUS_INTERVAL: Duration = Duration::from_secs(5);

/// The delay of the event `peers`, so that many changes cause one event.
const PEERS_DELAY: Duration = Duration::from_millis(500);

pub(super) async fn status(State(api): State<Api>) -> Reply<Status> {
    Ok(Json(api.status(api.check_health().await?).await?))
}

pub(super) async fn health(State(api): State<Api>) -> Result<(StatusCode, Json<Health>), Problem> {
    let unknown = || {
        Problem::new(
            Code::Unavailable,
            "the first health check has not ended yet",
        )
    };
    let health = api.recent_health().await.ok_or_else(unknown)?;
    let is_healthy = health.health == HealthState::Healthy;
    Ok((
        if is_healthy {
            StatusCode::OK
        } else {
            StatusCode::SERVICE_UNAVAILABLE
        },
        Json(health),
    ))
}

/// Succeeds while the state machine responds. A restart would not mend a lack of peers or of space.
pub(super) async fn livez(State(api): State<Api>) -> Result<&'static str, Problem> {
    api.node.diagnostics().stats().await?;
    Ok("ok\n")
}

/// The response omits the cause of the error, which may have addresses and paths.
pub(super) async fn readyz(State(api): State<Api>) -> Result<&'static str, Problem> {
    match api.node.diagnostics().ready().await {
        Ok(()) => Ok("ok\n"),
        Err(error) => Err(Problem::new(Code::Unavailable, error.to_string())
            .with_hint("'kad-node status' says what to do")),
    }
}

pub(super) async fn alive(State(Api { node, .. }): State<Api>) -> Reply<Alive> {
    if let Some(error) = node.local_store().error() {
        return Err(NodeError::Store(error).into());
    }
    Ok(Json(Alive {
        node: named(&node, node.local()),
        mode: mode_of(&node),
        storage: node.diagnostics().stats().await?.storage.into(),
    }))
}

pub(super) async fn peers(State(api): State<Api>) -> Reply<Peers> {
    let mut peers = peers_of(&api.node).await?;
    if api.node.is_member() {
        peers.members = members::describe_all(&api.node).await?;
        peers
            .members
            .retain(|member| !member.this_node && member.state != MemberState::Revoked);
    }
    Ok(Json(peers))
}

async fn peers_of(node: &AppNode) -> Result<Peers, NodeError> {
    let peers = node.peers().list().await?.into_iter().map(|peer| Peer {
        contact: named(node, &peer.contact),
        prefix_bits: peer.contact.id.distance(node.id().to_key()).leading_zeros(),
        round_trip_ms: peer.rtt.map(millis),
        failures: peer.failures,
    });
    Ok(Peers {
        peers: peers.collect(),
        members: Vec::new(),
    })
}

/// Returns once the routing table may have changed.
async fn wait_for_contact_change(events: &mut broadcast::Receiver<Event<NodeAddress>>) {
    // An error also ends the wait, because a receiver that lags may have missed a change.
    while let Ok(event) = events.recv().await {
        if matches!(event, Event::ContactAdded(_) | Event::ContactRemoved(_)) {
            return;
        }
    }
}

/// Streams the node's events. `status` and `peers` are full snapshots, so a slow client misses no
/// state.
pub(super) async fn events(
    State(api): State<Api>,
    connection: Connection,
) -> Result<Response, Problem> {
    let statuses = stream::unfold((api.clone(), Duration::ZERO), |(api, delay)| async move {
        sleep(delay).await;
        loop {
            if let Some(health) = api.recent_health().await {
                let status = api.status(health).await.ok()?;
                return Some((event("status", &status), (api, STATUS_INTERVAL)));
            }
        }
    });

    let peers = stream::unfold(
        (api.node.clone(), api.node.events(), true),
        |(node, mut changes, is_first)| async move {
            if !is_first {
                wait_for_contact_change(&mut changes).await;
                sleep(PEERS_DELAY).await;
            }

            // Subscribe before taking the snapshot, so that no change is missed in between.
            let changes = node.events();
            Some((
                event("peers", &peers_of(&node).await.ok()?),
                (node, changes, false),
            ))
        },
    );

    let pins = stream::unfold(api.node.pins().changes(), |mut changes| async move {
        let key = changes.recv().await.ok().map(|key| key.to_string());
        Some((event("pin", &PinChange { key }), changes))
    });

    let leaving = stream::unfold(api.shared.leaving.subscribe(), |mut progress| async move {
        progress.changed().await.ok()?;
        let latest = *progress.borrow_and_update();
        Some((event("leaving", &latest), progress))
    });

    let all = stream::select_all([
        statuses.boxed(),
        peers.boxed(),
        pins.boxed(),
        leaving.boxed(),
    ]);
    let node = api.node.clone();
    events::respond(
        &api,
        connection,
        all.map(Ok)
            .take_until(async move { node.stopped().await })
            .boxed(),
    )
}

pub(super) async fn forget(State(api): State<Api>, Path(peer): Path<NameOrId>) -> Reply<Forgotten> {
    let id = api.node.members().resolve(&peer)?;
    let notified =
        api.node.cluster().forget(id).await.map_err(|error| {
            match error {
        ForgetError::Unknown(_) => Problem::new(
            Code::UnknownPeer,
            format!("{peer} is not one of the storing nodes that this node counts"),
        )
        .with_hint(match api.node.diagnostics().network_kind() {
            NetworkKind::Open | NetworkKind::Private => {
                "this kind of network counts only nodes that answer, so there is nothing to forget"
            }
            NetworkKind::Cluster => "run it at a node whose 'kad-node status' lists this id",
        }),
        ForgetError::Answers(_) => {
            Problem::new(Code::Conflict, format!("node {peer} still answers"))
                .with_hint("to retire it, run 'kad-node admin leave' on its machine")
        }
        ForgetError::NoMajority => Problem::new(Code::QuorumNotMet, error).with_hint(
            "start the voters that do not answer; if most of them are gone for good, run 'kad-node admin recover'",
        ),
        ForgetError::NotTaken => Problem::new(Code::Conflict, error)
            .with_hint("they may be full; 'kad-node status' on each node says what to do"),
        ForgetError::Node(error) => error.into(),
        _ => Problem::new(Code::Internal, error),
    }
        })?;
    Ok(Json(Forgotten {
        forgotten: id.to_string(),
        notified,
    }))
}

/// Hands this node's records over and leaves the network. If the client disconnects, the request is
/// cancelled and the node stays.
pub(super) async fn leave(State(api): State<Api>, Query(query): Query<LeaveQuery>) -> Reply<Left> {
    let Api { node, shared } = &api;
    if query.confirm.parse() != Ok(node.id()) {
        return Err(Problem::new(
            Code::Conflict,
            "the parameter confirm is not the id of this node",
        ));
    }

    let _turn = shared.leave_turn.lock().await;
    let has_pins = !node.is_member()
        && !node
            .pins()
            .list(PinFilter::All, None, 1)
            .await?
            .pins
            .is_empty();
    let has_leases = has_own_leases(&api).await?;
    let has_kept = node.signed().kept().try_next().await?.is_some();

    let mut sent = 0;
    let mut warnings = Vec::new();
    if query.force {
        node.cluster().leave_now().await?;
        let warning = "no record was handed over, so keep the data directory until the other nodes are healthy";
        warnings.push(warning.to_owned());
    } else {
        let leaving = node.cluster().leave(|done| {
            shared.leaving.send_replace(Leaving {
                verified: done.verified,
                sent: done.sent,
                total: done.total,
            });
        });
        let census = leaving.await?;
        sent = census.sent;
        warnings.extend(short_of_space_warning(census.short_of_space));
        warnings.extend(last_holder_warning(node).await?);
    }
    shared.has_left.send_replace(true);

    let unpinned = "this node no longer republishes its pins; run 'kad-node file pin add KEY' on another \
        node within 12 hours";
    let unleased = "this node no longer republishes its pairs, records and announcements; write them \
        again on another node before they expire";
    let unkept = "the signed records that this node has kept lose their keeper; run 'kad-node record keep \
        KEY' on another node before their holders drop them";
    let warnings = warnings
        .into_iter()
        .chain(has_leases.then(|| unleased.to_owned()))
        .chain(has_kept.then(|| unkept.to_owned()))
        .chain(has_pins.then(|| unpinned.to_owned()))
        .chain(node.members().name_of(node.id()).map(|name| {
            format!(
                "its key and the names of its services stay valid until you run 'kad-node member \
             revoke {name}'"
            )
        }));

    Ok(Json(Left {
        sent,
        keeps_pins: node.is_member(),
        warning: warnings.reduce(|first, second| format!("{first}; {second}")),
    }))
}

/// Whether the node republishes a record that another node would have to write again.
async fn has_own_leases(api: &Api) -> Result<bool, NodeError> {
    let mut leases = api.node.local_store().leases(..);
    while let Some(lease) = leases.try_next().await? {
        if !api.is_kept(&lease).await? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The warning for a network in which only one storing node answers.
async fn last_holder_warning(node: &AppNode) -> Result<Option<String>, NodeError> {
    let peers = node.peers().list().await?;
    let mut storing = node.cluster().storing_nodes().await?;
    storing.retain(|other| {
        let mut answering = peers.iter().filter(|peer| peer.failures == 0);
        answering.any(|peer| peer.contact.id == other.contact.id)
    });
    let warning = "only one storing node answers, so its replicas are the last; start or add another \
        node before you delete the data directory";
    Ok((storing.len() == 1).then(|| warning.to_owned()))
}

#[deny(
    clippy::wildcard_enum_match_arm,
    reason = "each variant needs its own code"
)]
impl From<LeaveError> for Problem {
    fn from(error: LeaveError) -> Self {
        let reason = ErrorChain(&error);
        let problem = |code| Self::new(code, format!("the node stays, because {reason}"));
        match error {
            LeaveError::NoOtherNode { .. } => problem(Code::NoPeers).with_hint(
                "if other nodes do not answer, start them, as they may hold replicas; otherwise \
                 start another server with --bootstrap and an address of this one",
            ),
            LeaveError::NoSpace { needed, free, .. } => problem(Code::NoSpace).with_hint(format!(
                "about {} are needed, and {} are free; raise --max-storage on the other nodes, \
                 make space on their disks, or add a node",
                ByteSize(needed).display().si(),
                ByteSize(free).display().si(),
            )),
            LeaveError::MajorityAbsent { .. } => problem(Code::QuorumNotMet).with_hint(
                "start the nodes that 'kad-node status' lists; for a node that is gone for good, \
                 run 'kad-node admin forget ID'",
            ),
            LeaveError::VotersCannotCopy => problem(Code::QuorumNotMet).with_hint(
                "raise --max-storage on the other nodes, make space on their disks, or add a node; \
                 'kad-node status' on each node also checks its clock",
            ),
            LeaveError::NotTaken(_) => problem(Code::QuorumNotMet)
                .with_hint("'kad-node status' on each node says what to do"),
            LeaveError::Damaged { .. } => problem(Code::StoreFailed)
                .with_hint("check the disk, or give them up with 'kad-node admin drop-damaged'"),
            LeaveError::Node(error) => error.into(),
            _ => problem(Code::Internal),
        }
    }
}
