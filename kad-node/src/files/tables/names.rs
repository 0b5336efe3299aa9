//! The names that this node publishes or follows, and their pinned versions.
//!
//! A version is pinned when it is [proposed](propose), and replaces the current version when it is
//! [promoted](promote). Only a promotion unpins complete versions, so a crash between the two steps
//! loses nothing. The pins of a name are the list of its versions, so only space limits their
//! number.

use std::cmp::Reverse;

use kad_core::{Key, NodeId};
use kad_store::{Meta, StoreError};
use serde::{Deserialize, Serialize};

use super::leases::LeaseId;
use super::{FILES, INCOMPLETE, PAGE_SIZE, PINS, PinRow, Reason, rows_of_reason};
use crate::as_text;
use crate::files::name::Name;
use crate::table::Table;

/// The names by the key of their record.
pub(crate) const NAMES: Table<1, NameRow> = Table::new("name/");

/// The ids with which this node has published names before it became a member.
pub(crate) const FORMER_IDS: Table<1> = Table::new("former/");

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct NameRow {
    /// The name with its owner.
    #[serde(with = "as_text")]
    pub(crate) name: Name,
    /// The number of versions that stay pinned of another node's name; `None` keeps all.
    pub(crate) follower_keep: Option<u16>,
    /// The version that was promoted last.
    pub(crate) current: Option<VersionRow>,
    pub(crate) proposed: Option<VersionRow>,
    /// The files that only a proposal since the last promotion has pinned: the proposed file, and
    /// one file for each failed write of the name.
    #[serde(default)]
    unpromoted: Vec<Unpromoted>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Unpromoted(#[serde(with = "as_text")] Key);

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
    /// A name without versions.
    pub(crate) const fn new(name: Name) -> Self {
        Self {
            name,
            follower_keep: None,
            current: None,
            proposed: None,
            unpromoted: Vec::new(),
        }
    }

    /// The proposed version, or else the current version.
    pub(crate) fn latest(&self) -> Option<&VersionRow> {
        self.proposed.as_ref().or(self.current.as_ref())
    }

    /// Whether a file is the current or the proposed version.
    pub(crate) fn needs(&self, file: Key) -> bool {
        self.current
            .iter()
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
        row.unpromoted.retain(|file| file.0 != old.file);
    }
    // A signed record that becomes a name is listed by its versions.
    super::remove(meta, key, &Reason::Record(row.name.salt().to_owned()))?;
    let is_new = super::add(meta, version.file, reason, Some(version.seq))?;
    if is_new {
        row.unpromoted.push(Unpromoted(version.file));
    }
    NAMES.insert(meta, [key], &row);
    Ok(())
}

/// Makes the proposed version current if it is complete, and unpins the proposals that it has
/// replaced. With `keep`, or else [`NameRow::follower_keep`], only that many versions stay pinned.
pub(crate) fn promote(meta: &mut Meta<'_>, key: Key, keep: Option<u16>) -> Result<(), StoreError> {
    let Some(mut row) = NAMES.get(meta, [key])? else {
        return Ok(());
    };
    let Some(version) = row.proposed.take() else {
        return Ok(());
    };
    if INCOMPLETE.has_any(meta, version.file)? {
        return Ok(());
    }
    row.current = Some(version);
    let reason = Reason::Name(row.name.clone());
    for Unpromoted(file) in row.unpromoted.drain(..) {
        if file != version.file {
            super::remove(meta, file, &reason)?;
        }
    }
    NAMES.insert(meta, [key], &row);
    if let Some(keep) = keep.or(row.follower_keep) {
        let older = older_versions(meta, &row)?;
        for (file, _) in older.into_iter().skip(usize::from(keep).saturating_sub(1)) {
            super::remove(meta, file, &reason)?;
        }
    }
    Ok(())
}

/// The files and pins of the versions that were current before, the newest first.
pub(crate) fn older_versions(
    meta: &Meta<'_>,
    row: &NameRow,
) -> Result<Vec<(Key, PinRow)>, StoreError> {
    let mut versions = rows_of_reason(&PINS, meta, &Reason::Name(row.name.clone()))?;
    versions.retain(|(file, _)| {
        row.current.is_none_or(|current| current.file != *file)
            && !row.unpromoted.contains(&Unpromoted(*file))
    });
    // The time comes first, because an owner whose record has expired begins again at version 1.
    versions.sort_by_key(|(_, pin)| Reverse((pin.since, pin.seq)));
    Ok(versions)
}

/// Removes a name with all its pins. Returns for each pin the lease to release, if there is one.
pub(crate) fn remove(
    meta: &mut Meta<'_>,
    key: Key,
    name: &Name,
) -> Result<Vec<Option<LeaseId>>, StoreError> {
    NAMES.remove(meta, [key]);
    let reason = Reason::Name(name.clone());
    rows_of_reason(&PINS, meta, &reason)?
        .into_iter()
        .map(|(file, _)| super::remove(meta, file, &reason))
        .collect()
}

#[cfg(test)]
mod tests {
    use kad_store::{Limits, Store};

    use super::*;
    use crate::files::tables::{attach, leases};

    #[test]
    fn a_name_has_more_versions_than_a_page_has_rows() -> Result<(), StoreError> {
        let name: Name = "docs".parse().unwrap();
        let key = Key::default();
        let count = 2 * PAGE_SIZE + 2;
        let mut store = Store::in_memory(Limits::default());
        for seq in 1..=count as u64 {
            store.update_meta(|meta| {
                let file = Key::from_limbs([0, 0, 0, seq]);
                let lease = leases::new_id(meta, file)?;
                attach(meta, file, lease, Some(1))?;
                let row = NAMES
                    .get(meta, [key])?
                    .unwrap_or_else(|| NameRow::new(name.clone()));
                propose(
                    meta,
                    key,
                    row,
                    VersionRow {
                        file,
                        seq,
                        expires: 0,
                    },
                )?;
                promote(meta, key, None)
            })?;
        }
        let removed = store.update_meta(|meta| remove(meta, key, &name))?;
        assert_eq!(removed.len(), count);
        Ok(())
    }
}
