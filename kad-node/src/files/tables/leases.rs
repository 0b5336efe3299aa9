//! Leases: the sets of records that files and uploads keep pinned.

use kad_core::raw::Slot;
use kad_core::{Key, Kind, UnixTime};
use kad_store::{Meta, Prefetch, Store, StoreError};

use super::PAGE_SIZE;
use crate::table::Table;

/// The id of a lease: random for an upload, and otherwise from [`new_id`].
pub(crate) type LeaseId = Key;

/// Pairs of a lease and one of its records.
pub(crate) const RECORDS: Table<2> = Table::new("lease/");

/// Pairs of a record and one of its leases.
pub(super) const BY_RECORD: Table<2> = Table::new("leased/");

/// Pairs of a lease and its file.
pub(super) const OWNERS: Table<2> = Table::new("owner/");

/// The leases without a file: those of uploads, and those that wait for their release.
pub(crate) const UNOWNED: Table<1> = Table::new("unowned/");

/// The number of ids that [`new_id`] has returned, in its only row.
const COUNT: Table<0, u64> = Table::new("lease-count");

/// An id for a new lease of a file, which differs from the ids of its earlier leases.
pub(crate) fn new_id(meta: &mut Meta<'_>, file: Key) -> Result<LeaseId, StoreError> {
    let count = COUNT.get(meta, [])?.unwrap_or_default();
    COUNT.insert(meta, [], &count.wrapping_add(1));
    let id = blake3::keyed_hash(&file.to_bytes(), &count.to_be_bytes());
    Ok(Key::from_bytes(id.into()))
}

/// Adds a record to a lease, which begins to exist with its first record.
pub(crate) fn add(meta: &mut Meta<'_>, lease: LeaseId, record: Key) -> Result<(), StoreError> {
    if UNOWNED.get(meta, [lease])?.is_none() && !OWNERS.has_any(meta, lease)? {
        UNOWNED.insert(meta, [lease], &());
    }
    RECORDS.insert(meta, [lease, record], &());
    BY_RECORD.insert(meta, [record, lease], &());
    Ok(())
}

/// Adds records to the lease of a file, and retains those that the store has.
pub(crate) fn retain(store: &mut Store, lease: LeaseId, records: &[Key]) -> Result<(), StoreError> {
    store.prefetch(&Prefetch::for_values(records.iter().copied()))?;
    store.update_meta(|meta| {
        records
            .iter()
            .try_for_each(|record| add(meta, lease, *record))
    })?;
    records
        .iter()
        .try_for_each(|record| store.retain(*record).map(drop))
}

/// Whether a record is in the lease of a pinned file.
pub(crate) fn has_file(meta: &Meta<'_>, record: Key) -> Result<bool, StoreError> {
    for ([_, lease], ()) in BY_RECORD.list(meta, &[record], None, PAGE_SIZE)? {
        if OWNERS.has_any(meta, lease)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Releases a page of the records of a lease without a file, as [`Store::unpin`] does with `keep`.
/// Retained records stay until `expiry`. Returns the freed bytes, or `None` if nothing was left to
/// release.
pub(crate) fn release_page(
    store: &mut Store,
    lease: LeaseId,
    keep: bool,
    expiry: UnixTime,
) -> Result<Option<u64>, StoreError> {
    if store
        .update_meta(|meta| UNOWNED.get(meta, [lease]))?
        .is_none()
    {
        return Ok(None);
    }
    let page = store.update_meta(|meta| RECORDS.list(meta, &[lease], None, PAGE_SIZE))?;
    store.prefetch(&Prefetch::for_values(
        page.iter().map(|([_, record], ())| *record),
    ))?;
    let mut freed = 0;
    for &([_, record], ()) in &page {
        // Each record takes a round trip to the database.
        store.heartbeat()?;
        if store
            .update_meta(|meta| BY_RECORD.list(meta, &[record], None, 2))?
            .len()
            == 1
        {
            store.end_retention(record, expiry)?;
            freed += store.unpin(&Slot::new(record, Kind::Immutable), keep)?;
        }
    }
    store.update_meta(|meta| {
        for &([_, record], ()) in &page {
            RECORDS.remove(meta, [lease, record]);
            BY_RECORD.remove(meta, [record, lease]);
        }
        if page.len() < PAGE_SIZE {
            UNOWNED.remove(meta, [lease]);
        }
        Ok(Some(freed))
    })
}
