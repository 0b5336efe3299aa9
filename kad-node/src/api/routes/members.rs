//! `/v1/network` and `/v1/members`. The node uses the authority's key for one request, and does not
//! keep it.

use std::io;
use std::path::PathBuf;

use axum::Json;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::HeaderMap;
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use kad_core::{ErrorChain, Keypair};

use super::{Reply, millis};
use crate::api::extract::{Path, Query, header, parse, small_body};
use crate::api::types::{
    AUTHORITY_HEADER, AddMemberQuery, Code, ISOLATED_HEADER, JoinQuery, Member, MemberState,
    Members, Membership, NewNetworkQuery, Problem, RecoverQuery, Recovered, RevokeQuery, Revoked,
};
use crate::api::{Api, MEMBER_FILE};
use crate::files::Existing;
use crate::files::pins::Pins;
use crate::members::{
    JoinFile, MemberError, MemberName, MemberOptions, MemberStatus, NameOrId, ResolveError,
};
use crate::unstable::secrets;
use crate::{AppNode, Peer};

pub(super) async fn create_network(
    State(api): State<Api>,
    Query(query): Query<NewNetworkQuery>,
    headers: HeaderMap,
) -> Reply<Membership> {
    let path = member_file(&api, &query.confirm)?;
    let network = parse("network", &query.network)?;
    let name = parse("member", &query.member)?;
    let mut file = api
        .node
        .members()
        .create_network(&authority(&headers)?, network, name)?;
    file.address = address(query.address.as_deref())?;
    save_membership(api, file, path).await
}

pub(super) async fn join_network(
    State(api): State<Api>,
    Query(query): Query<JoinQuery>,
    body: Body,
) -> Reply<Membership> {
    let path = member_file(&api, &query.confirm)?;
    // The parser's message could quote a private key.
    let file = serde_json::from_slice(&small_body(body, JoinFile::MAX_BYTES as usize).await?)
        .map_err(|_| Problem::invalid("the body is not a valid join file"))?;
    api.node.members().check_join(&file)?;
    save_membership(api, file, path).await
}

/// The path of the node's join file, if the request has confirmed the node's id.
fn member_file(api: &Api, confirm: &str) -> Result<PathBuf, Problem> {
    let reason = match &api.shared.options.data {
        _ if confirm.parse() != Ok(api.node.id()) => {
            "the parameter confirm is not the id of this node"
        }
        Some(data) => return Ok(data.join(MEMBER_FILE)),
        None => "a node needs a data directory to create or join a network",
    };
    Err(Problem::new(Code::Conflict, reason))
}

async fn save_membership(
    Api { node, shared }: Api,
    file: JoinFile,
    path: PathBuf,
) -> Reply<Membership> {
    let membership = Membership {
        network: file.network.to_string(),
        member: file.certificate().name().to_string(),
    };
    let existing = if node.is_member() {
        Existing::Replace
    } else {
        Existing::Keep
    };
    // The restart follows the file, even if the client disconnects.
    let saved = tokio::task::spawn_blocking(move || {
        file.write(&path, existing)
            .map(|()| shared.has_saved_membership.send_replace(true))
    });
    let saved = saved.await.unwrap_or_else(|error| Err(error.into()));
    saved.map_err(|error| {
        Problem::new(
            Code::Internal,
            format!("cannot write {MEMBER_FILE}: {error}"),
        )
    })?;
    Ok(Json(membership))
}

pub(super) async fn list(State(Api { node, .. }): State<Api>) -> Reply<Members> {
    Ok(Json(Members {
        network: node
            .members()
            .network()
            .ok_or(MemberError::NotAMember)?
            .to_string(),
        members: describe_all(&node).await?,
    }))
}

pub(super) async fn get(
    State(Api { node, .. }): State<Api>,
    Path(member): Path<NameOrId>,
) -> Reply<Member> {
    Ok(Json(describe(&node, node.members().status(&member).await?)))
}

pub(super) async fn add(
    State(Api { node, shared }): State<Api>,
    Path(name): Path<MemberName>,
    Query(query): Query<AddMemberQuery>,
    headers: HeaderMap,
) -> Reply<JoinFile> {
    if !node.is_member() {
        return Err(MemberError::NotAMember.into());
    }
    let authority = authority(&headers)?;
    let options = MemberOptions::default()
        .stores(!query.no_store)
        .inherits(query.inherit)
        .address(address(query.address.as_deref())?);
    let file = node.members().add(&authority, name, options).await?;
    if let Some(data) = &shared.options.data {
        let recorded = record_other_members(data.join(MEMBER_FILE)).await;
        if let Err(error) = recorded {
            // The response has the only copy of the new member's key.
            tracing::warn!(%error, "{MEMBER_FILE} could not record that the network has other \
                members");
        }
    }
    Ok(Json(file))
}

/// Sets [`JoinFile::has_other_members`] in the saved file of this member.
async fn record_other_members(path: PathBuf) -> io::Result<()> {
    let update = move || {
        let mut own = JoinFile::read(&path)?;
        if std::mem::replace(&mut own.has_other_members, true) {
            Ok(())
        } else {
            own.write(&path, Existing::Replace)
        }
    };
    tokio::task::spawn_blocking(update).await?
}

pub(super) async fn revoke(
    State(Api { node, .. }): State<Api>,
    Path(member): Path<NameOrId>,
    Query(query): Query<RevokeQuery>,
    headers: HeaderMap,
) -> Reply<Revoked> {
    let members = node.members();
    let authority = authority(&headers)?;
    let revoked = if query.force {
        members.revoke_now(&authority, &member).await?
    } else {
        members.revoke(&authority, &member).await?
    };
    let has_others = members
        .certificates()
        .iter()
        .any(|other| other.stores() && other.id() != node.id());
    Ok(Json(Revoked {
        revoked: members.name_or_id(revoked.id).to_string(),
        id: revoked.id.to_string(),
        notified: revoked.notified,
        warning: (has_others && revoked.notified == 0).then(|| {
            "no storing member has confirmed the revocation; keep this node running until another \
             member is online"
                .to_owned()
        }),
    }))
}

pub(super) async fn recover(
    State(Api { node, .. }): State<Api>,
    Path(member): Path<MemberName>,
    Query(query): Query<RecoverQuery>,
    headers: HeaderMap,
) -> Reply<Recovered> {
    if !node.is_member() {
        return Err(MemberError::NotAMember.into());
    }
    let authority = optional_authority(&headers)?;
    let pins = with_rights(&node, authority.as_ref())?;
    let recovered = pins
        .recover(&member, query.at.0, query.remove_later)
        .await?;
    Ok(Json(Recovered {
        pins: recovered.pins,
        restored: recovered.restored,
        later: recovered.later.into_iter().map(Into::into).collect(),
        later_removed: recovered
            .later_removed
            .into_iter()
            .map(Into::into)
            .collect(),
        warning: recovered.is_beyond_undo_period.then(|| {
            "the time is before this node's undo period, and older removals stay in effect"
                .to_owned()
        }),
    }))
}

/// For the routes that use the shared set: refuses the changes of a revoked member, and marks the
/// answers of an isolated member.
pub(super) async fn check_contact(
    State(Api { node, .. }): State<Api>,
    request: Request,
    next: Next,
) -> Response {
    if !request.method().is_safe() && node.members().is_revoked(node.id()) {
        return Problem::new(Code::Conflict, MemberError::Revoked)
            .with_hint("run the command on another member")
            .into_response();
    }
    let response = next.run(request).await;
    (
        node.members()
            .is_isolated()
            .then_some([(ISOLATED_HEADER, "true")]),
        response,
    )
        .into_response()
}

fn authority(headers: &HeaderMap) -> Result<Keypair, Problem> {
    optional_authority(headers)?.ok_or_else(|| {
        Problem::new(
            Code::Forbidden,
            "this request needs the authority's key in the header Kad-Authority",
        )
    })
}

pub(super) fn optional_authority(headers: &HeaderMap) -> Result<Option<Keypair>, Problem> {
    let Some(text) = header(headers, AUTHORITY_HEADER) else {
        return Ok(None);
    };
    let secret = secrets::decode(text).ok_or_else(|| {
        Problem::invalid("invalid Kad-Authority: it is not the content of a key file")
    })?;
    Ok(Some(Keypair::from_secret(&secret)))
}

/// The pins of a node, with the rights of the authority if the request has its key.
pub(super) fn with_rights<'a>(
    node: &'a AppNode,
    authority: Option<&'a Keypair>,
) -> Result<Pins<'a>, Problem> {
    match authority {
        Some(authority) => Ok(node.pins().authority(authority)?),
        None => Ok(node.pins()),
    }
}

fn address(text: Option<&str>) -> Result<Option<Peer>, Problem> {
    text.map(|text| parse("address", text)).transpose()
}

pub(super) async fn describe_all(node: &AppNode) -> Result<Vec<Member>, MemberError> {
    let all = node.members().list().await?;
    Ok(all
        .into_iter()
        .map(|status| describe(node, status))
        .collect())
}

fn describe(node: &AppNode, status: MemberStatus) -> Member {
    let certificate = &status.certificate;
    let path = status.path.as_ref();
    Member {
        name: certificate.name().to_string(),
        id: certificate.id().to_string(),
        state: match (status.is_revoked, status.is_online) {
            (true, _) => MemberState::Revoked,
            (false, true) => MemberState::Online,
            (false, false) => MemberState::Offline,
        },
        this_node: certificate.id() == node.id(),
        stores: certificate.stores(),
        path: path.and_then(|path| Some(path.kind?.to_string())),
        relay: path.and_then(|path| Some(node.members().name_or_id(path.relay?).to_string())),
        round_trip_ms: status.rtt.map(millis),
        version: status.version,
        storage_free_bytes: status.free_bytes,
    }
}

impl From<ResolveError> for Problem {
    fn from(error: ResolveError) -> Self {
        Self::new(Code::UnknownMember, &error).with_hint(match error {
            ResolveError::NoMembers(_) => "'kad-node status' on a machine prints its id",
            ResolveError::Ambiguous(_) => {
                "give the id that 'kad-node member ls --json' prints, and revoke the other member \
                 by its id"
            }
            _ => "'kad-node member ls' lists the members",
        })
    }
}

#[deny(
    clippy::wildcard_enum_match_arm,
    reason = "each variant needs its own code"
)]
impl From<MemberError> for Problem {
    fn from(error: MemberError) -> Self {
        let (code, hint) = match error {
            MemberError::Resolve(error) => return error.into(),
            MemberError::Node(error) => return error.into(),
            MemberError::Key(_) => return Self::new(Code::Internal, ErrorChain(&error)),
            MemberError::NotAMember => (
                Code::Conflict,
                "create a network with 'kad-node member init NAME', or join one with 'kad-node \
                 member join FILE'",
            ),
            MemberError::AlreadyAMember(_) => (
                Code::Conflict,
                "for another network, give another directory with --data; after joining with the \
                 wrong file, see docs/apps/members.md",
            ),
            MemberError::RevokedFile => (
                Code::Conflict,
                "use the latest file of this member, or make a new file with 'kad-node member add'",
            ),
            MemberError::Revoked | MemberError::OwnRevocation => (
                Code::Conflict,
                "run the command on another member, with --authority FILE",
            ),
            MemberError::WrongAuthority(_) => (
                Code::Forbidden,
                "give the file that 'kad-node member init' wrote with --authority FILE",
            ),
            MemberError::NameTaken(_) => (
                Code::Conflict,
                "choose another name, or free this name with 'kad-node member revoke'",
            ),
            MemberError::HasPins(_) => (
                Code::Conflict,
                "add --inherit for a machine that replaces it, or choose another name",
            ),
            MemberError::LastReplica { .. } => (
                Code::QuorumNotMet,
                "nothing was revoked; run 'kad-node admin leave' on that member, or start the members \
                 that do not answer; if it is stolen or gone for good, add --force",
            ),
            MemberError::TooMany => (Code::Conflict, "create a new network"),
            MemberError::UnknownId(_) => (
                Code::UnknownMember,
                "'kad-node member ls' lists the members",
            ),
            _ => return Self::new(Code::Internal, error),
        };
        Self::new(code, error).with_hint(hint)
    }
}
