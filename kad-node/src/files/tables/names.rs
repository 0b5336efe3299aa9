//! The names that this node publishes or follows, and their pinned versions.
//!
//! A version is pinned when it is [proposed](propose), and replaces the current version when it is
//! [promoted](promote). Only a promotion unpins complete versions, so a crash between the two steps
//! loses nothing.

use kad_core::{Key, NodeId};
use kad_store::{Meta, StoreError};
use serde::{Deserialize, Serialize};

use super::leases::LeaseId;
use super::{FILES, INCOMPLETE, PAGE_SIZE, PINS, Reason};
use crate::as_text;
use crate::dht::storage::table::Table;
use crate::files::name::Name;

/// The names by the key of their record.
pub(crate) const NAMES: Table<1, NameRow> = Table::new("name/");

/// The ids with which this node has published names before it became a member.
pub(crate) const FORMER_IDS: Table<1> = Table::new("former/");

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct NameRow {
    /// The name with its owner.
    #[serde(with = "as_text")]
    pub(crate) name: Name,
    /// The number of versions that stay pinned.
    pub(crate) keep: u16,
    /// The promoted versions, the current one first; at most `keep`.
    pub(crate) versions: Vec<VersionRow>,
    pub(crate) proposed: Option<VersionRow>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VersionRow {
    /// The key of the file.
    #[serde(with = "as_text")]
    pub(crate) file: Key,
    pub(crate) seq: u64,
    /// When the signature expires, as Unix time in seconds. No earlier version is valid after that.
    pub(crate) expires: u64,
}

impl NameRow {
    /// The proposed version, or else the current version.
    pub(crate) fn latest(&self) -> Option<&VersionRow> {
        self.proposed.as_ref().or_else(|| self.versions.first())
    }

    /// Whether a file is the current or the proposed version.
    pub(crate) fn needs(&self, file: Key) -> bool {
        self.versions
            .iter()
            .take(1)
            .chain(&self.proposed)
            .any(|version| version.file == file)
    }
}

/// The next name that a new member adds to its network. There a name has no owner, so the node's
/// own `docs` must come before a `docs` that it follows.
pub(crate) fn next_to_import(meta: &Meta<'_>) -> Result<Option<(Key, NameRow)>, StoreError> {
    let Some(([key], row)) = NAMES.list(meta, &[], None, 1)?.pop() else {
        return Ok(None);
    };
    for ([id], ()) in FORMER_IDS.list(meta, &[], None, PAGE_SIZE)? {
        let own_key = row
            .name
            .without_owner()
            .key(NodeId::from_bytes(id.to_bytes()));
        if let Some(own) = NAMES.get(meta, [own_key])? {
            return Ok(Some((own_key, own)));
        }
    }
    Ok(Some((key, row)))
}

/// Pins the next version of the name with this record key.
pub(crate) fn propose(
    meta: &mut Meta<'_>,
    key: Key,
    mut row: NameRow,
    version: VersionRow,
) -> Result<(), StoreError> {
    let reason = Reason::Name(row.name.clone());
    if let Some(old) = row.proposed.replace(version)
        && old.file != version.file
        && FILES
            .get(meta, [old.file])?
            .is_some_and(|file| file.bytes.is_none())
    {
        super::remove(meta, old.file, &reason)?;
    }
    // A signed record that becomes a name is listed by its versions.
    super::remove(meta, key, &Reason::Record(row.name.salt().to_owned()))?;
    super::add(meta, version.file, reason, Some(version.seq))?;
    NAMES.insert(meta, [key], &row);
    Ok(())
}

/// Makes the proposed version current if it is complete, and unpins the versions that are no longer
/// kept.
pub(crate) fn promote(meta: &mut Meta<'_>, key: Key) -> Result<(), StoreError> {
    if let Some(mut row) = NAMES.get(meta, [key])?
        && let Some(version) = row.proposed.take()
        && !INCOMPLETE.has_any(meta, version.file)?
    {
        row.versions.retain(|old| old.file != version.file);
        row.versions.insert(0, version);
        row.versions.truncate(row.keep.into());
        NAMES.insert(meta, [key], &row);
        unpin_except(meta, &row.name, &row.versions)?;
    }
    Ok(())
}

/// Removes a name with all its pins. Returns for each pin the lease to release, if there is one.
pub(crate) fn remove(
    meta: &mut Meta<'_>,
    key: Key,
    name: &Name,
) -> Result<Vec<Option<LeaseId>>, StoreError> {
    NAMES.remove(meta, [key]);
    unpin_except(meta, name, &[])
}

fn unpin_except(
    meta: &mut Meta<'_>,
    name: &Name,
    kept: &[VersionRow],
) -> Result<Vec<Option<LeaseId>>, StoreError> {
    let reason = Reason::Name(name.clone());
    let pins = PINS.list(meta, &[reason.tag()], None, 2 * PAGE_SIZE)?;
    (pins.into_iter().map(|([_, file], _)| file))
        .filter(|file| kept.iter().all(|version| version.file != *file))
        .map(|file| super::remove(meta, file, &reason))
        .collect()
}
