//! The versions of names. A name consists only of the pins of its versions.

use std::cmp::Reverse;

use kad_core::{Key, NodeId};
use kad_store::{Meta, StoreError};

use super::{FILES, PINS, PinRow, Reason, additions, removals};
use crate::files::name::Name;

/// Higher version numbers signed by a revoked key are ignored when choosing the next number.
/// Otherwise, someone with a stolen key could use up all version numbers.
const MAX_REVOKED_VERSION: u64 = u32::MAX as u64;

/// Says whether the key with an id is revoked.
pub(crate) type IsRevoked<'a> = &'a dyn Fn(NodeId) -> bool;

/// The tag of the versions of a name, which includes its owner.
pub(crate) fn tag(name: &Name) -> Key {
    Reason::Name(name.bare()).tag(name.owner())
}

/// The files and pins of the versions of a name, the newest first. A version by a valid key is newer
/// than any version by a revoked key. Otherwise the greater number decides, and then the later date.
pub(crate) fn versions(
    meta: &Meta<'_>,
    name: &Name,
    is_revoked: IsRevoked<'_>,
) -> Result<Vec<(Key, PinRow)>, StoreError> {
    let is_valid = |pin: &PinRow| !pin.author.is_some_and(is_revoked);
    let mut versions = Vec::new();
    for ([_, file], mut pin) in PINS.list_all(meta, &[tag(name)])? {
        if !is_valid(&pin) {
            // A valid key may have added the same pin with a lower number.
            let additions = additions::of_pin(meta, file, &pin)?;
            let mut pins = additions.into_iter().map(|(_, addition)| addition.pin);
            pin = pins.rfind(is_valid).unwrap_or(pin);
        }
        versions.push((file, pin));
    }
    versions.sort_by_cached_key(|(file, pin)| {
        Reverse((is_valid(pin), pin.restarts, pin.version, pin.since, *file))
    });
    Ok(versions)
}

/// Whether this node has had all of a pinned file at any time.
pub(crate) fn was_complete(meta: &Meta<'_>, file: Key) -> Result<bool, StoreError> {
    let file = FILES.get(meta, [file])?;
    Ok(file.is_some_and(|file| file.bytes.is_some()))
}

/// The names with this spelling that have versions, each with its owner. Reads one row for each.
pub(crate) fn with_spelling(meta: &Meta<'_>, name: &Name) -> Result<Vec<Name>, StoreError> {
    let prefix = Reason::Name(name.bare()).prefix();
    let mut names = Vec::new();
    let mut after = None;
    while let Some(([tag, _], pin)) = PINS.list_from(meta, &prefix, after, 1)?.pop() {
        names.extend(pin.name());
        after = Some([tag, Key::from_bytes([u8::MAX; 32])]);
    }
    Ok(names)
}

/// Returns the version number that makes `file` the current version of a name. A file that is
/// already current keeps its number. `published` holds the version number and file of the name's
/// record, with no file if the record is a deletion.
pub(crate) fn next_version_number(
    meta: &Meta<'_>,
    name: &Name,
    file: Option<Key>,
    published: Option<(u64, Option<Key>)>,
    is_revoked: IsRevoked<'_>,
) -> Result<u64, StoreError> {
    let mut known = versions(meta, name, is_revoked)?;
    if known.is_empty() {
        // Versions that can still be restored stay older than a new version.
        let tag = tag(name);
        let removed = removals::find(meta, |removal| removal.addition.pin.tag() == tag)?;
        let removed = removed.into_iter().map(|removal| removal.addition);
        known.extend(removed.map(|addition| (addition.file, addition.pin)));
    }
    let mut numbers = Vec::from_iter(published);
    for (file, pin) in known {
        let version = pin.version.unwrap_or_default();
        if version <= MAX_REVOKED_VERSION || !pin.author.is_some_and(is_revoked) {
            numbers.push((version, Some(file)));
        }
    }
    let Some(greatest) = numbers.iter().map(|(version, _)| *version).max() else {
        return Ok(1);
    };
    let is_current = numbers
        .iter()
        .all(|(version, other)| *version < greatest || *other == file);
    Ok(greatest.saturating_add((!is_current).into()))
}
