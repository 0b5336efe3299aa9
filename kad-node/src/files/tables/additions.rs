//! The pins of a network of members: an observed-remove set (Shapiro et al. 2011, section 3.3.5)
//! within the shared set.
//!
//! Each [`Edit`] adds at most one pin, and removes the additions that its author has seen, by the
//! keys of their entries. A pin exists while any of its additions is not removed. So a concurrent
//! addition wins over a removal, a removed addition never returns, and neither the order of arrival
//! nor a clock decides which pins exist.

use kad_core::{Key, UnixTime};
use kad_store::{Meta, RETAINED_LIFETIME, StoreError};
use serde::{Deserialize, Serialize};

use super::{
    Attempts, FILES, FileRow, INCOMPLETE, PAGE_SIZE, PINS, PinRow, Reason, UNRETAINED, UNSHARED,
    leases, rows_of_reason,
};
use crate::as_text;
use crate::table::Table;

/// The additions that are not removed.
const ADDITIONS: Table<1, Addition> = Table::new("addition/");

/// An index of [`ADDITIONS`] by [`pin_id`].
const BY_PIN: Table<2> = Table::new("added/");

/// The removed additions, also those that have not arrived yet.
const REMOVED: Table<1> = Table::new("removed/");

/// The pins that a user has removed, by tag and key, each with the Unix time until which it can be
/// restored.
const RESTORABLE: Table<2, (Addition, u64)> = Table::new("undo/");

/// The tags of the names of whose versions this node keeps full copies.
pub(crate) const MIRRORED: Table<1> = Table::new("mirrored/");

/// Rows of [`RESTORABLE`] that are checked for their expiry with each new row of their tag.
const PRUNED_PER_ROW: usize = 16;

/// The payload of an entry of the collection of pins, as JSON.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Edit {
    pub(crate) add: Option<Addition>,
    pub(crate) remove: Vec<AdditionId>,
}

/// The key of the entry that contains an addition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AdditionId(#[serde(with = "as_text")] pub(crate) Key);

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Addition {
    /// Random, so that no earlier removal covers this addition.
    #[serde(with = "as_text")]
    pub(crate) nonce: Key,
    #[serde(with = "as_text")]
    pub(crate) file: Key,
    /// A label, or a name without an owner.
    #[serde(flatten)]
    pub(crate) pin: PinRow,
    /// The size of the file; `None` if the author has not seen the file.
    pub(crate) bytes: Option<u64>,
}

/// Applies the edit in the entry `id`, and returns the files whose pins have changed. Idempotent.
pub(crate) fn apply(
    meta: &mut Meta<'_>,
    id: Key,
    Edit { add, remove }: Edit,
) -> Result<Vec<Key>, StoreError> {
    let mut files = Vec::new();
    let successor = add.as_ref().map(|addition| addition.file);
    if let Some(addition) = add
        && addition.pin.reason.signed_slot(addition.file).is_none()
        && REMOVED.get(meta, [id])?.is_none()
        && ADDITIONS.get(meta, [id])?.is_none()
    {
        ADDITIONS.insert(meta, [id], &addition);
        BY_PIN.insert(meta, [pin_id(addition.file, &addition.pin.reason), id], &());
        track_file(meta, &addition)?;
        update_pin(meta, addition.file, &addition.pin.reason)?;
        files.push(addition.file);
    }
    for AdditionId(id) in remove {
        REMOVED.insert(meta, [id], &());
        if let Some(addition) = ADDITIONS.get(meta, [id])? {
            ADDITIONS.remove(meta, [id]);
            BY_PIN.remove(meta, [pin_id(addition.file, &addition.pin.reason), id]);
            update_pin(meta, addition.file, &addition.pin.reason)?;
            files.push(addition.file);
            match (successor, &addition.pin.reason) {
                (None, reason) => {
                    if !PINS.has_any(meta, reason.tag())? {
                        MIRRORED.remove(meta, [reason.tag()]);
                    }
                    remember(meta, addition)?;
                }
                // With the key, a user can pin the version again after a mistake or a theft.
                (Some(file), Reason::Name(name)) if file != addition.file => {
                    tracing::info!(%name, version = addition.pin.seq, key = %addition.file, "an old version was unpinned");
                }
                _ => {}
            }
        }
    }
    Ok(files)
}

/// The additions of a pin. The last one describes the pin. Each addition replaces the additions
/// that its author has seen, so a pin has several only after concurrent edits.
pub(crate) fn of_pin(
    meta: &Meta<'_>,
    file: Key,
    reason: &Reason,
) -> Result<Vec<(AdditionId, Addition)>, StoreError> {
    let mut additions = Vec::new();
    for ([_, id], ()) in BY_PIN.list(meta, &[pin_id(file, reason)], None, PAGE_SIZE)? {
        additions.extend(
            ADDITIONS
                .get(meta, [id])?
                .map(|addition| (AdditionId(id), addition)),
        );
    }
    additions.sort_by_key(|(_, addition)| (addition.pin.seq, addition.pin.since));
    Ok(additions)
}

/// The files and pins of the versions of a name. The current version comes first: that with the
/// greatest sequence number, and among concurrent versions the latest one by the clocks of their
/// authors.
pub(crate) fn versions(meta: &Meta<'_>, name: &Reason) -> Result<Vec<(Key, PinRow)>, StoreError> {
    let mut versions = rows_of_reason(&PINS, meta, name)?;
    versions.sort_by_key(|(file, pin)| std::cmp::Reverse((pin.seq, pin.since, *file)));
    Ok(versions)
}

/// The pins with this label or name that were removed within [`RETAINED_LIFETIME`].
pub(crate) fn restorable(
    meta: &Meta<'_>,
    reason: &Reason,
    now: UnixTime,
) -> Result<Vec<Addition>, StoreError> {
    let rows = rows_of_reason(&RESTORABLE, meta, reason)?;

    Ok(rows
        .into_iter()
        .filter_map(|(_, (addition, until))| (until > now.as_secs()).then_some(addition))
        .collect())
}

/// Sets whether this node has only its share of a pinned file, and lets the node check the file.
pub(crate) fn set_partial(
    meta: &mut Meta<'_>,
    key: Key,
    is_partial: bool,
) -> Result<(), StoreError> {
    if let Some(file) = FILES.get(meta, [key])? {
        FILES.insert(meta, [key], &FileRow { is_partial, ..file });
        UNRETAINED.insert(meta, [key], &());
        INCOMPLETE.insert(meta, [key], &Attempts::default());
    }
    Ok(())
}

/// Creates or updates the row of the file of a new addition.
fn track_file(meta: &mut Meta<'_>, addition: &Addition) -> Result<(), StoreError> {
    let key = addition.file;
    let tag = addition.pin.reason.tag();
    let known = FILES.get(meta, [key])?;
    match known {
        Some(file) => FILES.insert(
            meta,
            [key],
            &FileRow {
                bytes: file.bytes.or(addition.bytes),
                ..file
            },
        ),
        None => {
            let lease = leases::new_id(meta, key)?;
            super::attach(meta, key, lease, addition.bytes)?;
        }
    }
    let is_partial =
        known.is_none_or(|file| file.is_partial) && MIRRORED.get(meta, [tag])?.is_none();
    let is_settled = known.is_some_and(|file| file.is_partial == is_partial)
        && UNSHARED.get(meta, [tag, key])?.is_none()
        && INCOMPLETE.get(meta, [key])?.is_none();
    UNSHARED.remove(meta, [tag, key]);
    RESTORABLE.remove(meta, [tag, key]);
    if !is_settled {
        set_partial(meta, key, is_partial)?;
    }
    Ok(())
}

/// Makes the row of a pin agree with its additions.
fn update_pin(meta: &mut Meta<'_>, file: Key, reason: &Reason) -> Result<(), StoreError> {
    match of_pin(meta, file, reason)?.pop() {
        Some((_, addition)) => super::insert(meta, file, &addition.pin),
        // This node is about to add the pin again.
        None if UNSHARED.get(meta, [reason.tag(), file])?.is_some() => {}
        None => drop(super::remove(meta, file, reason)?),
    }
    Ok(())
}

fn remember(meta: &mut Meta<'_>, addition: Addition) -> Result<(), StoreError> {
    let row = [addition.pin.reason.tag(), addition.file];
    let now = meta.now();
    for (old, (_, until)) in RESTORABLE.list(meta, &row[..1], Some(row), PRUNED_PER_ROW)? {
        if until <= now.as_secs() {
            RESTORABLE.remove(meta, old);
        }
    }
    RESTORABLE.insert(meta, row, &(addition, (now + RETAINED_LIFETIME).as_secs()));
    Ok(())
}

fn pin_id(file: Key, reason: &Reason) -> Key {
    Key::from_bytes(blake3::keyed_hash(&reason.tag().to_bytes(), &file.to_bytes()).into())
}

#[cfg(test)]
mod tests;
