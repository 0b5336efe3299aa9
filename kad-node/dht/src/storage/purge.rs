//! Removes stored records that are on the deny list.

use std::sync::Arc;

use kad_core::record::Slot;
use kad_core::{Kind, Rules};
use kad_store::{Reader, Scan, StoreError};

use super::Storage;
use super::deny::DenyList;
use crate::environment::Environment;
use crate::error::NodeError;
use crate::storage::hooks::AllStoreHooks;

/// Records checked at a time, so that other writes are not delayed for long.
const PAGE_SIZE: usize = 1024;

/// Removes all stored records that are on the deny list, and their parts, durably, and returns
/// their number. This reads the whole store.
///
/// Records accepted under the previous list are flushed before the first page is read, and later
/// records are checked against the new list.
///
/// # Errors
/// If the store cannot be read or written, or is closed. Some records may have been removed.
pub(crate) async fn purge(
    storage: &Storage,
    reader: &Reader,
    denied: Arc<DenyList>,
    hooks: &AllStoreHooks,
    rules: &Rules,
    environment: &Environment,
) -> Result<u64, NodeError> {
    if denied.is_empty() {
        return Ok(0);
    }
    // An empty write returns once all earlier writes are flushed.
    storage.remove(Vec::new()).await?;
    let mut removed = 0;
    // The parts come first, as only the denied records lead to them.
    for hook in hooks.iter() {
        let hook = hook.clone();
        let reader = reader.clone();
        let denied = denied.clone();
        let rules = rules.clone();
        let find_parts = move || hook.parts_of_denied(&reader, &denied, &rules);
        let parts = environment.blocking(find_parts).await??;
        for page in parts.chunks(PAGE_SIZE) {
            storage.remove(page.to_vec()).await?;
        }
        removed += parts.len() as u64;
    }
    let mut next = Some(Scan::all(PAGE_SIZE));
    while let Some(scan) = next {
        let reader = reader.clone();
        let denied = denied.clone();
        let slots;
        (slots, next) = environment
            .blocking(move || denied_page(&denied, &reader, scan))
            .await??;
        removed += slots.len() as u64;
        if !slots.is_empty() {
            storage.remove(slots).await?;
        }
    }
    Ok(removed)
}

/// The denied records of one page, and the scan of the next page.
fn denied_page(
    denied: &DenyList,
    reader: &Reader,
    scan: Scan,
) -> Result<(Vec<Slot>, Option<Scan>), StoreError> {
    let (entries, next) = reader.entries(&scan)?;
    let mut slots = Vec::new();
    for (slot, _) in entries {
        if is_denied(denied, reader, &slot)? {
            slots.push(slot);
        }
    }
    Ok((slots, next.map(|next| scan.after(next))))
}

/// Whether the record in a slot is on the deny list. A record is read only to learn its publisher.
fn is_denied(denied: &DenyList, reader: &Reader, slot: &Slot) -> Result<bool, StoreError> {
    let is_signed_by_denied = match slot.kind {
        Kind::Signed | Kind::Provider | Kind::KeyValue if denied.has_publishers() => {
            match reader.get(slot) {
                Err(StoreError::Corrupt { .. }) => false,
                stored => stored?.is_some_and(|stored| denied.has(slot.key, &stored.raw)),
            }
        }
        _ => false,
    };
    Ok(is_signed_by_denied || denied.contains_key(slot.key))
}
