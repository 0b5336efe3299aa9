//! Deletes the entries of a stolen key, which would otherwise fill all members for good.
//!
//! The authority first signs again what should stay, and then adds a *purge* with the id of the key.
//! A member with the purge refuses and deletes all entries of that key, except for its certificates.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use kad_core::NodeId;
use kad_core::record::{ReplicaClass, Slot};
use kad_dht::NodeError;
use kad_store::{Meta, Reader, Scan, StoreError};
use tokio::time::sleep;

use super::entry::{Author, Collection, SignedEntry};
use crate::AppNode;
use crate::members::membership::MAX_MEMBERS;

/// The prefix of the rows of purged keys. The id follows, and the value is [`PENDING`] or [`DONE`].
pub(super) const PREFIX: &[u8] = b"shared/purged/";
const PENDING: &[u8] = &[0];
const DONE: &[u8] = &[1];

/// Records that are examined for one commit.
const PAGE_SIZE: usize = 256;

/// The pause after a failure of the store.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Adds a purge for each key, and waits until this node has deleted their entries.
pub(crate) async fn announce(
    node: &AppNode,
    authority: &Author,
    keys: &[NodeId],
) -> Result<(), NodeError> {
    for key in keys {
        let entry = authority.sign(Collection::Purges, &key.to_key().to_bytes(), node.now())?;
        node.shared().insert(entry).await?;
    }
    delete_pending(node).await
}

/// Whether the purges allow a verified entry. Only the authority signs a purge.
pub(super) fn admits(meta: &Meta<'_>, entry: &SignedEntry<'_>) -> Result<bool, StoreError> {
    match entry.collection {
        Some(Collection::Certificates) => Ok(true),
        Some(Collection::Purges) => Ok(purged_key(entry).is_some()),
        _ => Ok(meta.get(&row(entry.author()))?.is_none()),
    }
}

/// Applies a verified purge.
pub(super) fn begin(meta: &mut Meta<'_>, entry: &SignedEntry<'_>) {
    if let Some(key) = purged_key(entry) {
        meta.insert(row(key), PENDING);
    }
}

fn purged_key(entry: &SignedEntry<'_>) -> Option<NodeId> {
    let key = NodeId::from_bytes(entry.payload.try_into().ok()?);
    entry.is_by_authority().then_some(key)
}

fn row(key: NodeId) -> Vec<u8> {
    [PREFIX, &key.to_key().to_bytes()].concat()
}

/// Deletes entries after each new purge, and continues after a restart.
pub(in crate::members) async fn run(node: &AppNode) -> Infallible {
    let mut purges = node.shared().changes(Collection::Purges);
    loop {
        // The store reports its own failures.
        if delete_pending(node).await.is_err() || purges.changed().await.is_err() {
            sleep(RETRY_DELAY).await;
        }
    }
}

async fn delete_pending(node: &AppNode) -> Result<(), NodeError> {
    let internals = node.internals();
    let keys = internals.read_meta(pending_keys).await?;
    if keys.is_empty() {
        return Ok(());
    }

    let mut next = Some(Scan::all(PAGE_SIZE));
    while let Some(scan) = next {
        let reader = internals.reader().clone();
        let keys = keys.clone();
        let page = internals
            .environment()
            .blocking(move || read_page(&reader, &scan, &keys))
            .await??;
        next = page.last.map(|last| scan.after(last));
        delete(node, page.entries).await?;
    }

    let finished = internals.storage().shrink(move |store| {
        store.update_meta(|meta| {
            for key in keys {
                meta.insert(row(key), DONE);
            }
            Ok(())
        })
    });
    finished.await
}

fn pending_keys(meta: &Meta<'_>) -> Result<BTreeSet<NodeId>, StoreError> {
    let rows = meta.list(PREFIX, None, MAX_MEMBERS)?.into_iter();
    let pending = rows.filter(|(_, state)| state == PENDING);
    Ok(pending
        .filter_map(|(row, _)| row.last_chunk().copied().map(NodeId::from_bytes))
        .collect())
}

/// The entries to delete among some records of the store.
struct Page {
    entries: Vec<(Slot, Vec<u8>)>,
    /// The slot after which the next page begins.
    last: Option<Slot>,
}

fn read_page(reader: &Reader, scan: &Scan, keys: &BTreeSet<NodeId>) -> Result<Page, StoreError> {
    let is_purged = |value: &Vec<u8>| {
        SignedEntry::parse(value).is_some_and(|entry| {
            keys.contains(&entry.author()) && entry.collection != Some(Collection::Certificates)
        })
    };
    let (records, last) = reader.entries(scan)?;
    let mut entries = Vec::new();
    for (slot, record) in records {
        if record.replicas == ReplicaClass::Shared {
            let value = reader.get(&slot)?.map(|stored| stored.raw.value().to_vec());
            entries.extend(value.filter(is_purged).map(|value| (slot, value)));
        }
    }
    Ok(Page { entries, last })
}

/// Deletes entries together with their rows.
async fn delete(node: &AppNode, entries: Vec<(Slot, Vec<u8>)>) -> Result<(), NodeError> {
    if entries.is_empty() {
        return Ok(());
    }
    let member = node.clone();
    let deleted = node.internals().storage().shrink(move |store| {
        let rows = &member.members_state().rows;
        for (slot, value) in entries {
            if let Some(entry) = SignedEntry::parse(&value) {
                store.update_meta(|meta| rows.remove_rows(meta, slot.key, &entry))?;
                store.remove(&slot)?;
            }
        }
        Ok(())
    });
    deleted.await
}
