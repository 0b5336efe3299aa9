//! `/v1/lookups`: the nodes closest to a key, what they have, and the requests that found them.

use std::collections::BTreeSet;

use axum::Json;
use axum::extract::State;
use futures::future::try_join_all;
use kad_core::protocol::Failure;
use kad_core::{Key, Kind, NodeId, outcome};
use kad_net::nat::candidates::CandidateKind;
use kad_net::nat::observation::NatMapping;

use super::{Reply, millis};
use crate::api::Api;
use crate::api::extract::Path;
use crate::api::status::{addresses, named};
use crate::api::types::{
    Candidate, Contact, FoundNode, Lookup, LookupTarget, Mode, Problem, RequestOutcome, Timestamp,
    TracedRequest,
};
use crate::files::Name;
use crate::members::{NameOrId, ResolveError};
use crate::{AppNode, NodeAddress, NodeLocation, topic_key};

/// The kinds whose holders a lookup lists.
const KINDS: [Kind; 3] = [Kind::Immutable, Kind::KeyValue, Kind::Provider];

pub(super) async fn lookup(State(api): State<Api>, Path(target): Path<String>) -> Reply<Lookup> {
    let node = &api.node;
    let (key, target) = resolve(node, &target).await?;
    let (traced, stats) = node.diagnostics().trace(key).await?;

    // If no peer answered, skip the other queries and return only the trace.
    let (found, others, records): (Option<_>, Vec<_>, Vec<_>) = if traced.closest.is_empty() {
        Default::default()
    } else {
        let kinds = KINDS
            .into_iter()
            .filter(|kind| node.rules().types.contains(*kind));
        tokio::try_join!(
            node.find_node(NodeId::from_bytes(key.to_bytes())),
            try_join_all(kinds.map(|kind| node.diagnostics().holders(key, kind))),
            node.diagnostics().holders(key, Kind::Signed),
        )?
    };

    // A member cannot find itself: a lookup never returns the local node, and members publish no
    // peer record. Use the local contact instead.
    let is_own_id = node.is_member() && key == node.id().to_key();
    let contact = match &found {
        Some(found) => found.contact.as_ref(),
        None => is_own_id.then(|| node.local()),
    };

    // If the key is a node id, the signed record under it is only that node's peer record, so do
    // not list its holders.
    let records = records
        .into_iter()
        .filter(|_| found.is_none() && !is_own_id);
    let holders = others.into_iter().flatten().chain(records).map(|holder| {
        holder
            .contact
            .map_or_else(|| node.id(), |contact| contact.id)
    });

    Ok(Json(Lookup {
        key: key.to_string(),
        target,
        closest: traced
            .closest
            .iter()
            .map(|contact| named(node, contact))
            .collect(),
        holders: BTreeSet::from_iter(holders)
            .iter()
            .map(ToString::to_string)
            .collect(),
        node: describe_node(contact, found.as_ref()),
        trace: traced
            .requests
            .iter()
            .map(|request| describe_request(node, key, request))
            .collect(),
        elapsed_ms: millis(stats.elapsed),
    }))
}

/// The key for a text that other routes take as a key. A text that could be several things is a member
/// before it is a signed record of this node, and else a topic or the key of a pair.
async fn resolve(node: &AppNode, text: &str) -> Result<(Key, LookupTarget), Problem> {
    if let Ok(key) = text.parse() {
        return Ok((key, LookupTarget::Key));
    }
    if let Ok(member) = text.parse::<NameOrId>() {
        match node.members().resolve(&member) {
            Ok(id) => return Ok((id.to_key(), LookupTarget::Member)),
            Err(ResolveError::NoMembers(_) | ResolveError::Unknown(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    let (salt, owner) = text
        .split_once('@')
        .map_or((text, None), |(salt, owner)| (salt, Some(owner)));
    if let Ok(name) = salt.parse::<Name>() {
        let own = name.key(node.id());
        let owner = owner.map(|owner| node.members().resolve(&owner.parse().ok()?).ok());
        match owner {
            Some(Some(owner)) => return Ok((name.key(owner), LookupTarget::Name)),
            None if matches!(
                node.signed().get_by_key(own).allow_stale(true).await,
                Ok(Some(_))
            ) =>
            {
                return Ok((own, LookupTarget::Name));
            }
            _ => {}
        }
    }
    Ok((topic_key(text), LookupTarget::Topic))
}

fn describe_request(
    node: &AppNode,
    key: Key,
    request: &outcome::TracedRequest<NodeAddress>,
) -> TracedRequest {
    use outcome::RequestOutcome::{Abandoned, Answered, Failed};
    let (outcome, contacts) = match request.outcome {
        Answered { contacts } => (RequestOutcome::Answered, contacts),
        Failed(Failure::Busy | Failure::Malformed | Failure::Refused | Failure::Excluded) => {
            (RequestOutcome::Refused, 0)
        }
        Failed(_) => (RequestOutcome::Unreachable, 0),
        Abandoned => (RequestOutcome::Abandoned, 0),
    };
    TracedRequest {
        peer: named(node, &request.peer),
        prefix_bits: request.peer.id.distance(key).leading_zeros(),
        named_by: request.referrer.map(|id| id.to_string()),
        sent_ms: millis(request.sent),
        ended_ms: request.ended.map(millis),
        outcome,
        contacts,
    }
}

/// Describes a node that was looked up. Returns `None` if the node neither answers nor has a peer
/// record with addresses, for example because it published an empty record at shutdown.
fn describe_node(
    contact: Option<&crate::Contact<NodeAddress>>,
    found: Option<&NodeLocation>,
) -> Option<FoundNode> {
    let record = found.and_then(|found| found.peer_record.as_ref());
    if contact.is_none() && record?.is_unreachable() {
        return None;
    }

    // Only servers answer, even if an older record says otherwise.
    let is_server = contact.is_some() || record?.is_server;

    let kind = |kind| match kind {
        CandidateKind::Lan => "lan",
        CandidateKind::Verified => "verified",
        CandidateKind::Mapped => "mapped",
        CandidateKind::Observed => "observed",
        CandidateKind::Relayed => "relayed",
    };
    let nat = record.map(|record| match record.mapping {
        NatMapping::Unknown => "unknown",
        NatMapping::EndpointIndependent => "endpoint-independent",
        NatMapping::EndpointDependent => "endpoint-dependent",
    });
    let candidates = record
        .iter()
        .flat_map(|record| &record.candidates)
        .map(|candidate| Candidate {
            address: candidate.address.to_string(),
            kind: kind(candidate.kind).to_owned(),
        });

    Some(FoundNode {
        mode: if is_server {
            Mode::Server
        } else {
            Mode::Client
        },
        addresses: contact
            .map(|contact| addresses(&contact.address))
            .unwrap_or_default(),
        candidates: candidates.collect(),
        relays: record
            .iter()
            .flat_map(|record| &record.relays)
            .map(Contact::from)
            .collect(),
        nat: nat.map(str::to_owned),
        expires: found.and_then(|found| found.expires).map(Timestamp),
    })
}
