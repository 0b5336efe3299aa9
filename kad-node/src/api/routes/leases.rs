//! `/v1/leases`: the records that this node republishes.

use std::ops::Bound::{Excluded, Unbounded};

use axum::Json;
use axum::extract::State;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use futures::TryStreamExt as _;
use kad_core::{Key, Kind};

use super::Reply;
use crate::Entry;
use crate::api::Api;
use crate::api::extract::{self, Path, Query, parse};
use crate::api::types::{Code, Lease, LeaseKind, Leases, LeasesQuery, Problem, Timestamp};

pub(super) async fn list(
    State(api): State<Api>,
    Query(query): Query<LeasesQuery>,
) -> Reply<Leases> {
    let limit = extract::limit(query.limit)?;
    let mut entries = match query.after {
        Some(after) => {
            let after: Key = parse("after", &after)?;
            api.node.local_store().leases((Excluded(after), Unbounded))
        }
        None => api.node.local_store().leases(..),
    };

    let mut leases = Vec::new();
    let mut last_key = None;
    let mut next = None;
    while let Some(entry) = entries.try_next().await? {
        // The position is a key, so a page cannot end between two leases of one key.
        if leases.len() >= limit && last_key != Some(entry.key) {
            next = last_key.as_ref().map(Key::to_string);
            break;
        }
        last_key = Some(entry.key);
        leases.extend(describe(&entry, api.is_kept(&entry).await?));
    }

    let warning = (api.node.local_store().count_damaged() > 0).then(|| {
        "the list lacks the leases of damaged records; 'kad-node status' says more".to_owned()
    });
    Ok(Json(Leases {
        leases,
        next,
        warning,
    }))
}

pub(super) async fn end(State(api): State<Api>, Path(key): Path<Key>) -> Reply<Leases> {
    let mut entries: Vec<Entry> = api
        .node
        .local_store()
        .leases(key..=key)
        .try_collect()
        .await?;
    // The list of leases has no deletions, but a kept deletion is republished too.
    let kept = api.kept(key).await?.map(|kept| kept.entry);
    entries.extend(kept.filter(|entry| entry.is_deletion));
    if entries.is_empty() {
        let problem = Problem::new(
            Code::NotFound,
            format!("this node lists no lease with the key {key}"),
        );
        return Err(problem.with_hint(
            "'kad-node admin lease ls' lists the leases; for a file, use 'kad-node file pin rm'",
        ));
    }

    let mut leases = Vec::new();
    for entry in &entries {
        let is_kept = api.is_kept(entry).await?;
        if api.node.local_store().end_lease(entry.slot()).await? {
            leases.extend(describe(entry, is_kept));
        }
    }
    if leases.is_empty() {
        return Err(needed_by_name());
    }
    Ok(Json(Leases {
        leases,
        next: None,
        warning: None,
    }))
}

pub(super) fn needed_by_name() -> Problem {
    Problem::new(Code::Conflict, "the record publishes the name of a file")
        .with_hint("'kad-node file pin rm NAME' removes the name")
}

/// `None` for an immutable value, which the node does not list as a lease.
fn describe(entry: &Entry, is_kept: bool) -> Option<Lease> {
    let kind = match entry.kind {
        Kind::Immutable => return None,
        Kind::KeyValue => LeaseKind::Pair,
        Kind::Signed => LeaseKind::Record,
        Kind::Provider => LeaseKind::Announcement,
        Kind::Application(_) => LeaseKind::Typed,
    };
    let has_name = kind != LeaseKind::Announcement || !entry.name.is_empty();
    Some(Lease {
        key: entry.key.to_string(),
        kind,
        name: has_name.then(|| String::from_utf8_lossy(&entry.name).into_owned()),
        name_base64: has_name.then(|| BASE64_STANDARD.encode(&entry.name)),
        version: entry.version,
        expires: Timestamp(entry.expires),
        kept: is_kept,
    })
}
