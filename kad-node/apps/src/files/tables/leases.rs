//! Leases: the sets of records that files and uploads keep pinned.

use kad_core::record::Slot;
use kad_core::{Key, Kind, UnixTime};
use kad_store::{Meta, Prefetch, RETAINED_TTL, Store, StoreError};
use serde::{Deserialize, Serialize};

use super::PAGE_SIZE;
use crate::table::Table;

/// The id of a lease: random for an upload, and otherwise from [`new_id`].
pub(crate) type LeaseId = Key;

/// Pairs of a lease and one of its records.
pub(crate) const RECORDS: Table<2> = Table::new("lease/");

/// Pairs of a record and one of its leases.
pub(crate) const BY_RECORD: Table<2> = Table::new("leased/");

/// Pairs of a lease and its file.
pub(super) const OWNERS: Table<2> = Table::new("owner/");

/// The leases without a pinned file that wait for [`release_page`]: those of uploads, and those of
/// files that have lost their pins.
pub(crate) const UNOWNED: Table<1, Ending> = Table::new("unowned/");

/// The leases that are set aside.
const SET_ASIDE: Table<1> = Table::new("set-aside/");

/// How many of a record's leases to read at a time. Finding one other lease is usually enough.
const LEASES_PER_READ: usize = 8;

/// The number of ids that [`new_id`] has returned, in its only row.
const COUNT: Table<0, u64> = Table::new("lease-count");

/// Why a lease has no pinned file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Ending {
    /// Its upload is running, or has failed.
    Upload,
    /// Its file has lost its pins, or has got another lease.
    Removed,
    /// A member collects garbage. It deletes the records without waiting for the end of the TTL
    /// with which members send pinned chunks.
    Early,
}

/// An id for a new lease of a file, which differs from the ids of its earlier leases.
pub(crate) fn new_id(meta: &mut Meta<'_>, file: Key) -> Result<LeaseId, StoreError> {
    let count = COUNT.get(meta, [])?.unwrap_or_default();
    COUNT.insert(meta, [], &count.wrapping_add(1));
    let id = blake3::keyed_hash(&file.to_bytes(), &count.to_be_bytes());
    Ok(Key::from_bytes(id.into()))
}

/// Adds a record to a lease, creating the lease if necessary.
pub(crate) fn add(meta: &mut Meta<'_>, lease: LeaseId, record: Key) -> Result<(), StoreError> {
    if UNOWNED.get(meta, [lease])?.is_none() && !OWNERS.has_any(meta, lease)? {
        UNOWNED.insert(meta, [lease], &Ending::Upload);
    }
    RECORDS.insert(meta, [lease, record], &());
    BY_RECORD.insert(meta, [record, lease], &());
    Ok(())
}

/// Gives a lease to a pinned file.
pub(super) fn assign(meta: &mut Meta<'_>, lease: LeaseId, file: Key) {
    OWNERS.insert(meta, [lease, file], &());
    UNOWNED.remove(meta, [lease]);
    SET_ASIDE.remove(meta, [lease]);
}

/// Sets a lease aside, so that its records can expire but their data is not deleted.
pub(super) fn set_aside(meta: &mut Meta<'_>, lease: LeaseId) {
    SET_ASIDE.insert(meta, [lease], &());
    UNOWNED.insert(meta, [lease], &Ending::Removed);
}

/// Queues a lease that has no file for release.
pub(super) fn abandon(meta: &mut Meta<'_>, lease: LeaseId, ending: Ending) {
    SET_ASIDE.remove(meta, [lease]);
    UNOWNED.insert(meta, [lease], &ending);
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

/// Extends one page of a lease's stored records until `expiry`, even if they have expired. Returns
/// the last record of the page.
pub(crate) fn extend_page(
    store: &mut Store,
    lease: LeaseId,
    after: Option<Key>,
    expiry: UnixTime,
) -> Result<Option<Key>, StoreError> {
    let page = read_page(store, lease, after)?;
    for &record in &page {
        store.extend(record, expiry)?;
    }
    Ok(page.last().copied())
}

/// Handles a page of the records of a lease without a pinned file. A record that no other lease pins
/// is unpinned, as [`Store::stop_republishing`] does with `keep`. It stays protected while any
/// lease that is set aside has it. Returns the record after which the next page begins, or `None`
/// at the end.
pub(crate) fn release_page(
    store: &mut Store,
    lease: LeaseId,
    after: Option<Key>,
    keep: bool,
) -> Result<Option<Key>, StoreError> {
    let Some(ending) = store.update_meta(|meta| UNOWNED.get(meta, [lease]))? else {
        return Ok(None);
    };
    let is_aside = store.update_meta(|meta| is_set_aside(meta, lease))?;
    let latest = store.update_meta(|meta| Ok(meta.now() + RETAINED_TTL))?;
    // Releasing deletes the rows, so read from the start unless the lease is only set aside.
    let page = read_page(store, lease, after.filter(|_| is_aside))?;
    for &record in &page {
        // Each record takes a round trip to the database.
        store.heartbeat()?;
        let others = store.update_meta(|meta| other_leases(meta, record, lease))?;
        if others == OtherLeases::Pinning {
            continue;
        }
        store.protect(record, is_aside || others == OtherLeases::SetAside)?;
        store.end_retention(record)?;
        store.stop_republishing(&Slot::new(record, Kind::Immutable), keep)?;
        // Members send pinned chunks with a TTL that no user has asked for.
        if ending != Ending::Upload && store.has_shared_set() {
            store.unlist(record, latest)?;
        }
        if ending == Ending::Early {
            store.remove_early(record, latest)?;
        }
    }
    store.update_meta(|meta| {
        for &record in page.iter().filter(|_| !is_aside) {
            RECORDS.remove(meta, [lease, record]);
            BY_RECORD.remove(meta, [record, lease]);
        }
        let next = page.get(PAGE_SIZE - 1).copied();
        if next.is_none() {
            UNOWNED.remove(meta, [lease]);
        }
        Ok(next)
    })
}

/// Whether other leases still need a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OtherLeases {
    None,
    /// All of them are set aside.
    SetAside,
    /// One of them belongs to a pinned file or to an upload.
    Pinning,
}

fn other_leases(meta: &Meta<'_>, record: Key, lease: LeaseId) -> Result<OtherLeases, StoreError> {
    let mut found = OtherLeases::None;
    let mut after = None;
    loop {
        let page = BY_RECORD.list(meta, &[record], after, LEASES_PER_READ)?;
        for &([_, other], ()) in page.iter().filter(|([_, other], ())| *other != lease) {
            if !is_set_aside(meta, other)? {
                return Ok(OtherLeases::Pinning);
            }
            found = OtherLeases::SetAside;
        }
        match page.get(LEASES_PER_READ - 1) {
            Some(&(last, ())) => after = Some(last),
            None => return Ok(found),
        }
    }
}

fn is_set_aside(meta: &Meta<'_>, lease: LeaseId) -> Result<bool, StoreError> {
    Ok(SET_ASIDE.get(meta, [lease])?.is_some())
}

/// Reads one page of a lease's record keys, and prefetches their entries.
fn read_page(
    store: &mut Store,
    lease: LeaseId,
    after: Option<Key>,
) -> Result<Vec<Key>, StoreError> {
    let after = after.map(|record| [lease, record]);
    let page = store.update_meta(|meta| RECORDS.list(meta, &[lease], after, PAGE_SIZE))?;
    let records = Vec::from_iter(page.into_iter().map(|([_, record], ())| record));
    store.prefetch(&Prefetch::for_values(records.iter().copied()))?;
    Ok(records)
}
