//! The removed additions that can still be restored.
//!
//! The undo period begins when this node learns of a removal, so it depends neither on the clock of
//! another node nor on anything that a thief can write.

use std::time::Duration;

use kad_core::{Key, NodeId, UnixTime};
use kad_store::{Meta, StoreError};
use serde::{Deserialize, Serialize};

use super::leases::Ending;
use super::{PAGE_SIZE, PINS, PinRow, end_undo};
use crate::as_text;
use crate::table::Table;

/// The removals by file and by the id of their addition.
const REMOVALS: Table<2, Removal> = Table::new("undo/");

/// An index of [`REMOVALS`] by their time and the id of their addition.
const BY_TIME: Table<2, FileKey> = Table::new("undo-at/");

/// An addition of a pin, as this node has it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Addition {
    #[serde(with = "as_text")]
    pub(crate) file: Key,
    pub(crate) pin: PinRow,
    /// The size of the file; `None` if the author has not seen the file.
    pub(crate) bytes: Option<u64>,
    /// When this node got the addition, as Unix time in seconds. An addition that the authority has
    /// restored has the time of the original.
    pub(crate) arrived: u64,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Removal {
    pub(crate) addition: Addition,
    /// When this node learned of the removal, as Unix time in seconds.
    pub(crate) removed: u64,
    /// The key that has signed the removal in a network of members.
    #[serde(with = "as_text::option")]
    pub(crate) remover: Option<NodeId>,
}

#[derive(Serialize, Deserialize)]
struct FileKey(#[serde(with = "as_text")] Key);

/// Remembers an addition that is removed now.
pub(super) fn insert(
    meta: &mut Meta<'_>,
    id: Key,
    addition: Addition,
    remover: Option<NodeId>,
) -> Result<(), StoreError> {
    let file = addition.file;
    if REMOVALS.get(meta, [file, id])?.is_none() {
        let removed = meta.now().as_secs();
        REMOVALS.insert(
            meta,
            [file, id],
            &Removal {
                addition,
                removed,
                remover,
            },
        );
        BY_TIME.insert(
            meta,
            [Key::from_limbs([removed, 0, 0, 0]), id],
            &FileKey(file),
        );
    }
    Ok(())
}

/// Whether any removed addition of a file can be restored.
pub(crate) fn has_any(meta: &Meta<'_>, file: Key) -> Result<bool, StoreError> {
    REMOVALS.has_any(meta, file)
}

/// The first file after `after` that has removals.
pub(crate) fn next_file(meta: &Meta<'_>, after: Option<Key>) -> Result<Option<Key>, StoreError> {
    let after = after.map(|file| [file, Key::from_bytes([u8::MAX; 32])]);
    let mut first = REMOVALS.list(meta, &[], after, 1)?;
    Ok(first.pop().map(|([file, _], _)| file))
}

/// Returns the latest removal of each of a file's pins, skipping pins that currently exist.
pub(crate) fn of_file(meta: &Meta<'_>, file: Key) -> Result<Vec<Removal>, StoreError> {
    let rows = REMOVALS.list_all(meta, &[file])?;
    let mut all = Vec::from_iter(rows.into_iter().map(|(_, removal)| removal));
    all.sort_by_cached_key(
        |Removal {
             addition, removed, ..
         }| {
            let age = std::cmp::Reverse((*removed, addition.arrived, addition.pin.version));
            (addition.pin.tag(), age)
        },
    );
    all.dedup_by_key(|removal| removal.addition.pin.tag());
    let mut missing = Vec::new();
    for removal in all {
        if PINS
            .get(meta, [removal.addition.pin.tag(), file])?
            .is_none()
        {
            missing.push(removal);
        }
    }
    Ok(missing)
}

/// The matching removals, also of additions that a later addition has replaced. Reads all removals.
pub(crate) fn find(
    meta: &Meta<'_>,
    matches: impl Fn(&Removal) -> bool,
) -> Result<Vec<Removal>, StoreError> {
    let mut found = Vec::new();
    let mut after = None;
    loop {
        let page = REMOVALS.list(meta, &[], after, PAGE_SIZE)?;
        after = page.get(PAGE_SIZE - 1).map(|(last, _)| *last);
        found.extend(page.into_iter().map(|(_, row)| row).filter(&matches));
        if after.is_none() {
            return Ok(found);
        }
    }
}

/// Forgets a page of the removals whose undo period has ended `now`, the oldest first.
pub(crate) fn expire(
    meta: &mut Meta<'_>,
    now: UnixTime,
    undo_period: Duration,
) -> Result<(), StoreError> {
    forget_page(meta, (now - undo_period).as_secs(), Ending::Removed).map(drop)
}

/// Forgets one page of the removals made up to the Unix time `latest`, and queues the leases that
/// are no longer needed for release. Returns `true` if no such removals remain.
pub(crate) fn forget_page(
    meta: &mut Meta<'_>,
    latest: u64,
    ending: Ending,
) -> Result<bool, StoreError> {
    // Most calls find nothing to do.
    let is_due = |([time, _], _): &([Key; 2], FileKey)| time.to_limbs()[0] <= latest;
    if !BY_TIME.list(meta, &[], None, 1)?.iter().any(is_due) {
        return Ok(true);
    }
    let mut page = BY_TIME.list(meta, &[], None, PAGE_SIZE)?;
    page.retain(is_due);
    for &([time, id], FileKey(file)) in &page {
        BY_TIME.remove(meta, [time, id]);
        REMOVALS.remove(meta, [file, id]);
        if !has_any(meta, file)? {
            end_undo(meta, file, ending)?;
        }
    }
    Ok(page.len() < PAGE_SIZE)
}
