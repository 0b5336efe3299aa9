//! Removes stored records that are on the deny list.

use kad_core::Kind;
use kad_core::raw::Slot;
use kad_store::{Reader, Scan, StoreError};

use super::Storage;
use crate::DenyList;
use crate::dht::storage::policy::Policy;

/// Records checked at a time, so that other writes are not delayed for long.
const PAGE_SIZE: usize = 1024;

/// Removes all stored records that are on the deny list, durably, and returns their number. This
/// reads the whole store and blocks until the disk has written; do not call it from an async task.
///
/// Records accepted under the previous list are flushed before the first page is read, and later
/// ones are checked against the new list.
///
/// # Errors
/// If the store cannot be read or written, or is closed. Some records may have been removed.
pub(crate) fn purge(
    reader: &Reader,
    storage: &Storage,
    policy: &Policy,
) -> Result<u64, StoreError> {
    let denied = policy.denied();
    if denied.is_empty() {
        return Ok(0);
    }
    // An empty write returns once all earlier ones are flushed.
    storage.remove(Vec::new())?;
    let mut removed = 0;
    let mut scan = Scan::all(PAGE_SIZE);
    loop {
        let (entries, next) = reader.entries(&scan)?;
        let mut slots = Vec::new();
        for (slot, _) in entries {
            if is_denied(&denied, reader, &slot)? {
                slots.push(slot);
            }
        }
        removed += slots.len() as u64;
        if !slots.is_empty() {
            storage.remove(slots)?;
        }
        match next {
            Some(next) => scan = scan.after(next),
            None => return Ok(removed),
        }
    }
}

/// Whether the record in a slot is on the deny list. Only mutable records are read, because their
/// keys do not contain the publisher.
fn is_denied(denied: &DenyList, reader: &Reader, slot: &Slot) -> Result<bool, StoreError> {
    let is_signed_by_denied = match slot.kind {
        Kind::Provider => denied.contains_publisher(slot.provider),
        Kind::Mutable if denied.has_publishers() => match reader.get(slot) {
            Err(StoreError::Corrupt { .. }) => false,
            stored => stored?.is_some_and(|stored| denied.has(slot.key, &stored.raw)),
        },
        Kind::Immutable | Kind::Mutable => false,
    };
    Ok(is_signed_by_denied || denied.contains_key(slot.key))
}
