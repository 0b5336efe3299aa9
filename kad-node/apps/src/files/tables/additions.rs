//! The pins of files: an observed-remove set (Shapiro et al. 2011, section 3.3.5).
//!
//! A pin exists while any of its additions is not removed. A removal names additions by their ids, and
//! applies only to the additions of its own owner. So a concurrent addition wins over a removal, a
//! removed addition never returns, and neither the order of arrival nor a clock decides which pins
//! exist.
//!
//! Among members, additions and removals are entries of the shared set, and the id of an addition is
//! the key of its entry. Other nodes change their tables directly.

use kad_core::record::Slot;
use kad_core::{Key, Kind, NodeId};
use kad_store::{Meta, Reader, StoreError};
use serde::{Deserialize, Serialize};

use super::removals::{self, Addition};
use super::{
    ASIDE, FILES, FileRow, INCOMPLETE, PAGE_SIZE, PINS, PINS_BY_KEY, PinRow, Reason, attach,
    detach, leases, owner_key, set_partial,
};
use crate::as_text;
use crate::members::NameOrId;
use crate::members::shared_set::entry::{Collection, SignedEntry};
use crate::table::Table;

/// The additions that are not removed, by their ids.
pub(crate) const ADDITIONS: Table<1, Addition> = Table::new("addition/");

/// An index of [`ADDITIONS`] by [`pin_id`].
const BY_PIN: Table<2> = Table::new("added/");

/// The ids of removed additions, each paired with the member that removed it. Includes additions
/// that have not arrived yet.
const REMOVED: Table<2, Remover> = Table::new("removed/");

/// The tags of the names that this member follows, each with whether the member keeps full copies of
/// the versions.
pub(crate) const FOLLOWED: Table<1, bool> = Table::new("followed/");

/// The payload of an entry of [`Collection::Additions`], as JSON.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct AdditionPayload {
    /// Random, so that no earlier removal covers this addition.
    #[serde(with = "as_text")]
    pub(crate) nonce: Key,
    #[serde(with = "as_text")]
    pub(crate) file: Key,
    pub(crate) reason: Reason,
    pub(crate) since: u64,
    #[serde(rename = "seq")]
    pub(crate) version: Option<u64>,
    pub(crate) bytes: Option<u64>,
    /// Earlier additions of the same pin, which this entry removes.
    pub(crate) replaces: Vec<AdditionId>,
    /// For a restored addition, the arrival time of the original. Trusted only if it comes from the
    /// authority.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) arrived: Option<u64>,
}

/// The payload of an entry of [`Collection::Removals`], as JSON.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct RemovalPayload {
    pub(crate) remove: Vec<AdditionId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AdditionId(#[serde(with = "as_text")] pub(crate) Key);

/// The key that has signed a removal.
#[derive(Serialize, Deserialize)]
struct Remover(#[serde(with = "as_text")] NodeId);

/// Applies the verified entry `id`, and returns the files whose pins have changed. Idempotent. `None`
/// if this release cannot read the payload.
pub(crate) fn apply(
    meta: &mut Meta<'_>,
    id: Key,
    entry: &SignedEntry<'_>,
) -> Result<Option<Vec<Key>>, StoreError> {
    if entry.collection == Some(Collection::Removals) {
        let Ok(RemovalPayload { remove }) = serde_json::from_slice(entry.payload) else {
            return Ok(None);
        };
        return remove_of(meta, entry, &remove).map(Some);
    }
    let payload = serde_json::from_slice(entry.payload).ok();
    let Some(payload) = payload.filter(is_well_formed) else {
        return Ok(None);
    };
    let owner = NameOrId::from(entry.owner().clone());
    let original_arrival = payload.arrived.filter(|_| entry.is_by_authority());
    let addition = Addition {
        file: payload.file,
        pin: PinRow {
            reason: payload.reason,
            owner: Some(owner.clone()),
            author: Some(entry.author()),
            since: payload.since,
            version: payload.version,
            restarts: 0,
        },
        bytes: payload.bytes,
        arrived: original_arrival.unwrap_or_else(|| meta.now().as_secs()),
    };
    if let Some(Remover(remover)) = REMOVED.get(meta, [id, owner_key(Some(&owner))])? {
        removals::insert(meta, id, addition, Some(remover))?;
    } else if ADDITIONS.get(meta, [id])?.is_none() {
        insert(meta, id, &addition)?;
    }
    let mut files = remove_of(meta, entry, &payload.replaces)?;
    files.push(payload.file);
    Ok(Some(files))
}

/// Takes back the entry `id` of a purged key, and returns the file whose pins have changed. Its
/// addition can be restored like a removed addition.
pub(crate) fn withdraw(
    meta: &mut Meta<'_>,
    id: Key,
    entry: &SignedEntry<'_>,
) -> Result<Option<Key>, StoreError> {
    let removed = if entry.collection == Some(Collection::Removals) {
        serde_json::from_slice(entry.payload).map(|payload: RemovalPayload| payload.remove)
    } else {
        serde_json::from_slice(entry.payload).map(|payload: AdditionPayload| payload.replaces)
    };
    let owner = owner_key(Some(&entry.owner().clone().into()));
    for AdditionId(removed) in removed.unwrap_or_default() {
        let remover = REMOVED.get(meta, [removed, owner])?;
        if remover.is_some_and(|Remover(remover)| remover == entry.author()) {
            REMOVED.remove(meta, [removed, owner]);
        }
    }
    remove(meta, AdditionId(id), Some(entry.author()))
}

/// The stored additions that one of these keys has removed, and that another key of the same owner
/// has signed. Blocks, and reads all removals.
pub(crate) fn of_others_removed_by(
    reader: &Reader,
    keys: &[NodeId],
) -> Result<Vec<AdditionId>, StoreError> {
    let mut found = Vec::new();
    let mut after = None;
    loop {
        let page = reader.read_meta(|meta| REMOVED.list(meta, &[], after, PAGE_SIZE))?;
        after = page.get(PAGE_SIZE - 1).map(|(last, _)| *last);
        for ([id, owner], _) in page
            .into_iter()
            .filter(|(_, Remover(key))| keys.contains(key))
        {
            let stored = reader.get(&Slot::new(id, Kind::Immutable))?;
            let entry = stored
                .as_ref()
                .and_then(|stored| SignedEntry::parse(stored.raw.value()));
            if let Some(entry) = entry
                && !keys.contains(&entry.author())
                && owner_key(Some(&entry.owner().clone().into())) == owner
            {
                found.push(AdditionId(id));
            }
        }
        if after.is_none() {
            return Ok(found);
        }
    }
}

/// Checks that names have a version number and labels do not. A name must not include an owner,
/// because the owner is taken from the entry.
fn is_well_formed(payload: &AdditionPayload) -> bool {
    match &payload.reason {
        Reason::Label(_) => payload.version.is_none(),
        Reason::Name(name) => name.owner().is_none() && payload.version.is_some(),
    }
}

/// Whether an entry of [`Collection::Removals`] names an addition of its owner that is not removed.
pub(crate) fn removes_any(meta: &Meta<'_>, entry: &SignedEntry<'_>) -> Result<bool, StoreError> {
    let Ok(RemovalPayload { remove }) = serde_json::from_slice(entry.payload) else {
        return Ok(false);
    };
    let owner = NameOrId::from(entry.owner().clone());
    for id in remove {
        if is_of(meta, id, &owner)? {
            return Ok(true);
        }
    }
    Ok(false)
}

fn is_of(meta: &Meta<'_>, id: AdditionId, owner: &NameOrId) -> Result<bool, StoreError> {
    let addition = ADDITIONS.get(meta, [id.0])?;
    Ok(addition.is_some_and(|addition| addition.pin.owner.as_ref() == Some(owner)))
}

/// Removes the given additions if they belong to the entry's owner, even if they arrive later.
/// Returns the affected files.
fn remove_of(
    meta: &mut Meta<'_>,
    entry: &SignedEntry<'_>,
    ids: &[AdditionId],
) -> Result<Vec<Key>, StoreError> {
    let owner = NameOrId::from(entry.owner().clone());
    let remover = entry.author();
    let mut files = Vec::new();
    for &id in ids {
        REMOVED.insert(meta, [id.0, owner_key(Some(&owner))], &Remover(remover));
        if is_of(meta, id, &owner)? {
            files.extend(remove(meta, id, Some(remover))?);
        }
    }
    Ok(files)
}

/// Records an addition, and creates its pin if necessary.
pub(crate) fn insert(meta: &mut Meta<'_>, id: Key, addition: &Addition) -> Result<(), StoreError> {
    ADDITIONS.insert(meta, [id], addition);
    BY_PIN.insert(meta, [pin_id(addition.file, &addition.pin), id], &());
    track_file(meta, addition)?;
    update_pin(meta, addition.file, &addition.pin)
}

/// Removes an addition so that it can be restored. Returns its file.
pub(crate) fn remove(
    meta: &mut Meta<'_>,
    id: AdditionId,
    remover: Option<NodeId>,
) -> Result<Option<Key>, StoreError> {
    if let Some(addition) = ADDITIONS.get(meta, [id.0])? {
        removals::insert(meta, id.0, addition, remover)?;
    }
    discard(meta, id)
}

/// Removes an addition without making it restorable. Returns its file.
pub(crate) fn discard(meta: &mut Meta<'_>, id: AdditionId) -> Result<Option<Key>, StoreError> {
    let Some(Addition { file, pin, .. }) = ADDITIONS.get(meta, [id.0])? else {
        return Ok(None);
    };
    ADDITIONS.remove(meta, [id.0]);
    BY_PIN.remove(meta, [pin_id(file, &pin), id.0]);
    update_pin(meta, file, &pin)?;
    Ok(Some(file))
}

/// Discards all additions of a pin.
pub(crate) fn discard_pin(meta: &mut Meta<'_>, file: Key, pin: &PinRow) -> Result<(), StoreError> {
    for id in ids_of_pin(meta, file, pin)? {
        discard(meta, id)?;
    }
    Ok(())
}

/// The ids of all additions of a pin.
pub(crate) fn ids_of_pin(
    meta: &Meta<'_>,
    file: Key,
    pin: &PinRow,
) -> Result<Vec<AdditionId>, StoreError> {
    let rows = BY_PIN.list_all(meta, &[pin_id(file, pin)])?.into_iter();
    Ok(rows.map(|([_, id], ())| AdditionId(id)).collect())
}

/// A page of the additions of a pin. The last one describes the pin. Each addition replaces the additions
/// that its author has seen, so a pin has several only after concurrent edits.
pub(crate) fn of_pin(
    meta: &Meta<'_>,
    file: Key,
    pin: &PinRow,
) -> Result<Vec<(AdditionId, Addition)>, StoreError> {
    let mut additions = Vec::new();
    for ([_, id], ()) in BY_PIN.list(meta, &[pin_id(file, pin)], None, PAGE_SIZE)? {
        let addition = ADDITIONS.get(meta, [id])?;
        additions.extend(addition.map(|addition| (AdditionId(id), addition)));
    }
    additions.sort_by_key(|(_, Addition { pin, .. })| (pin.restarts, pin.version, pin.since));
    Ok(additions)
}

/// Returns up to `limit` of an owner's additions. May scan the whole table.
pub(crate) fn of_owner(
    meta: &Meta<'_>,
    owner: &NameOrId,
    limit: usize,
) -> Result<Vec<Addition>, StoreError> {
    let mut found = Vec::new();
    let mut after = None;
    loop {
        let page = ADDITIONS.list(meta, &[], after, PAGE_SIZE)?;
        after = page.get(PAGE_SIZE - 1).map(|(last, _)| *last);
        let additions = page.into_iter().map(|(_, addition)| addition);
        found.extend(additions.filter(|addition| addition.pin.owner.as_ref() == Some(owner)));
        if after.is_none() || found.len() >= limit {
            found.truncate(limit);
            return Ok(found);
        }
    }
}

/// Creates or updates the row of the file of a new addition.
fn track_file(meta: &mut Meta<'_>, addition: &Addition) -> Result<(), StoreError> {
    let key = addition.file;
    let is_shared = addition.pin.author.is_some();
    // Outside a network of members, a size means that this node has had the whole file.
    let bytes = addition.bytes.filter(|_| is_shared);
    let wants_replica = !is_shared || FOLLOWED.get(meta, [addition.pin.tag()])? == Some(true);
    let pinned = FILES.get(meta, [key])?;
    let known = match pinned {
        Some(file) => Some(file),
        None => take_back(meta, key)?,
    };
    let Some(file) = known else {
        let lease = leases::new_id(meta, key)?;
        attach(meta, key, lease, bytes)?;
        if is_shared {
            set_partial(meta, key, !wants_replica)?;
        }
        return Ok(());
    };
    let bytes = file.bytes.or(bytes);
    FILES.insert(meta, [key], &FileRow { bytes, ..file });
    let is_partial = file.is_partial && !wants_replica;
    let is_due = is_shared && INCOMPLETE.get(meta, [key])?.is_some();
    if pinned.is_none() || is_partial != file.is_partial || is_due {
        set_partial(meta, key, is_partial)?;
    }
    Ok(())
}

/// Returns the row of a file that was set aside, and gives the file its lease again.
fn take_back(meta: &mut Meta<'_>, key: Key) -> Result<Option<FileRow>, StoreError> {
    let file = ASIDE.get(meta, [key])?;
    if let Some(file) = file {
        ASIDE.remove(meta, [key]);
        leases::assign(meta, file.lease, key);
    }
    Ok(file)
}

/// Makes the row of a pin agree with its additions.
fn update_pin(meta: &mut Meta<'_>, key: Key, pin: &PinRow) -> Result<(), StoreError> {
    if let Some((_, addition)) = of_pin(meta, key, pin)?.pop() {
        super::insert(meta, key, &addition.pin);
        return Ok(());
    }
    super::remove(meta, key, pin);
    if matches!(pin.reason, Reason::Name(_)) && !PINS.has_any(meta, pin.tag())? {
        FOLLOWED.remove(meta, [pin.tag()]);
        super::set_replicated(meta, pin.tag(), None)?;
    }
    if PINS_BY_KEY.has_any(meta, key)? {
        return Ok(());
    }
    let Some(file) = detach(meta, key)? else {
        return Ok(());
    };
    if removals::has_any(meta, key)? {
        ASIDE.insert(meta, [key], &file);
        leases::set_aside(meta, file.lease);
    } else {
        leases::abandon(meta, file.lease, leases::Ending::Removed);
    }
    Ok(())
}

fn pin_id(file: Key, pin: &PinRow) -> Key {
    Key::from_bytes(blake3::keyed_hash(&pin.tag().to_bytes(), &file.to_bytes()).into())
}

#[cfg(test)]
mod tests;
