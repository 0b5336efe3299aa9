//! `/v1/kept`: the signed records that this node keeps alive, which needs no key.

use std::ops::Bound::{Excluded, Unbounded};

use axum::Json;
use axum::extract::State;
use futures::{StreamExt as _, TryStreamExt as _};
use kad_core::{Key, Kind, NodeId, UnixTime};

use super::Reply;
use super::records::key_of;
use crate::api::Api;
use crate::api::extract::{self, Query, RecordPath, Target, parse};
use crate::api::types::{Code, KeptQuery, KeptRecord, KeptRecords, Problem, Timestamp};
use crate::files::Name;
use crate::{Entry, Kept, NodeError};

pub(super) async fn list(
    State(api): State<Api>,
    Query(query): Query<KeptQuery>,
) -> Reply<KeptRecords> {
    let limit = extract::limit(query.limit)?;
    let start = match query.after {
        Some(after) => Excluded(parse::<Key>("after", &after)?),
        None => Unbounded,
    };

    // One further record shows whether another page follows.
    let store = api.node.local_store();
    let kept = store.kept(Kind::Signed, (start, Unbounded)).take(limit + 1);
    let mut records: Vec<_> = kept
        .map_ok(|kept| describe(&api, &kept))
        .try_collect()
        .await?;
    let next = (records.len() > limit).then(|| records[limit - 1].key.clone());
    records.truncate(limit);

    let warning = (store.count_damaged() > 0)
        .then(|| "the list lacks damaged records; 'kad-node status' says more".to_owned());
    Ok(Json(KeptRecords {
        records,
        next,
        warning,
    }))
}

pub(super) async fn get(
    State(api): State<Api>,
    RecordPath(target): RecordPath<Target>,
) -> Reply<KeptRecord> {
    let kept = api.kept(key_of(&api, &target)).await?;
    Ok(Json(describe(&api, &kept.ok_or_else(not_kept)?)))
}

pub(super) async fn start(
    State(api): State<Api>,
    RecordPath(target): RecordPath<Target>,
) -> Reply<KeptRecord> {
    api.check_lasting()?;
    let key = key_of(&api, &target);
    if api.is_own_file_name(key).await? {
        let detail = "the record is the name of a file of this node, which republishes it already";
        return Err(Problem::new(Code::WrongKind, detail));
    }

    api.prepare_write().await?;
    let kept = api.node.signed().keep_by_key(key).await;
    Ok(Json(describe(
        &api,
        &kept.map_err(Problem::without_options)?,
    )))
}

pub(super) async fn stop(
    State(api): State<Api>,
    RecordPath(target): RecordPath<Target>,
) -> Reply<KeptRecord> {
    let kept = api.kept(key_of(&api, &target)).await?;
    let kept = kept.ok_or_else(not_kept)?;
    let is_stopped = api
        .node
        .local_store()
        .stop_keeping(kept.entry.slot())
        .await?;
    // A concurrent request may have stopped it first.
    if !is_stopped && api.kept(kept.entry.key).await?.is_some() {
        return Err(super::leases::needed_by_name());
    }
    Ok(Json(KeptRecord {
        warning: None,
        ..describe(&api, &kept)
    }))
}

impl Api {
    /// The signed record under a key, if this node keeps it.
    pub(super) async fn kept(&self, key: Key) -> Result<Option<Kept>, NodeError> {
        let mut kept = self.node.local_store().kept(Kind::Signed, key..=key);
        kept.try_next().await
    }

    /// Whether this node keeps a leased record. Each lease of a record with a horizon is a keep.
    pub(super) async fn is_kept(&self, lease: &Entry) -> Result<bool, NodeError> {
        Ok(
            lease.has_horizon
                || lease.kind == Kind::Signed && self.kept(lease.key).await?.is_some(),
        )
    }

    /// Whether this node publishes the name of a file under a key.
    async fn is_own_file_name(&self, key: Key) -> Result<bool, NodeError> {
        let leases = self.node.local_store().leases(key..=key);
        for entry in leases.try_collect::<Vec<_>>().await? {
            if entry.kind == Kind::Signed
                && entry.author == Some(self.node.keypair().public())
                && let Some(name) = name_of(&entry)
            {
                return self
                    .node
                    .names()
                    .is_pinned(&name.with_owner(self.node.id()))
                    .await;
            }
        }
        Ok(false)
    }
}

fn not_kept() -> Problem {
    Problem::new(Code::NotFound, "this node does not keep the record")
        .with_hint("'kad-node record kept' lists the kept records")
}

/// The salt of a signed record as a name without an owner, if it is a valid name.
fn name_of(entry: &Entry) -> Option<Name> {
    let name: Name = str::from_utf8(&entry.name).ok()?.parse().ok()?;
    name.owner().is_none().then_some(name)
}

fn describe(api: &Api, kept: &Kept) -> KeptRecord {
    let entry = &kept.entry;
    let now = api.node.now();
    let expired = entry.expires <= now;
    let owner = entry.author.as_ref().map(NodeId::from_public_key);
    let name = name_of(entry)
        .zip(owner)
        .map(|(name, owner)| format!("{}@{}", name.salt(), api.node.members().name_or_id(owner)));

    let has_ttl = !entry.has_horizon && entry.expires != UnixTime::NEVER;
    let warning = if kept.until <= now {
        Some("no version that this node has seen is valid any more, so the keeping ends")
    } else if has_ttl && !entry.is_deletion && !expired {
        Some(
            "this version has no horizon, so it ends with its TTL unless its owner signs it again; \
             the owner can sign a version with --horizon",
        )
    } else {
        None
    };

    KeptRecord {
        key: entry.key.to_string(),
        name,
        owner: owner.map(|owner| owner.to_string()).unwrap_or_default(),
        version: entry.version,
        deleted: entry.is_deletion,
        expired,
        expires: Timestamp::unless_never(entry.expires),
        horizon: entry.has_horizon.then_some(Timestamp(entry.expires)),
        until: Timestamp::unless_never(kept.until),
        for_page: kept.is_for_client,
        warning: warning.map(str::to_owned),
    }
}
