//! Keeps the [index of names](crate::names) in step with the pairs.

use std::collections::BTreeSet;

use bytes::Bytes;
use kad_core::record::{RawRecord, Slot};
use kad_core::{Kind, UnixTime};

use super::Store;
use crate::layout::slot_to_bytes;
use crate::names::{COMPLETE_KEY, insertion, removal};
use crate::tables::read_bodies;
use crate::{Change, Entry, MAX_PAGE_RECORDS, Scan, StoreError, Table};

/// The bodies that are in memory at a time: at most 4 MiB of pairs.
const BODIES_PER_READ: usize = 64;

impl Store {
    /// The changes of the index that belong to the current batch.
    pub(super) fn changes_of_names(&self) -> Result<Vec<Change>, StoreError> {
        let mut changes = Vec::new();
        let mut removed = Vec::new();
        for (slot, changed) in &self.changes {
            let before = changed.before.filter(|entry| has_name(slot, entry));
            let after = changed.after.filter(|entry| has_name(slot, entry));
            let record = || changed.body.clone().and_then(parse);
            match (before, after) {
                // The entry of a damaged record may be a guess, so its row may be missing.
                (Some(before), Some(_)) if !before.is_damaged => {}
                (_, Some(_)) => changes.extend(record().map(|it| insertion(it.name()))),
                (Some(_), None) => match record() {
                    Some(tombstone) => changes.push(removal(tombstone.name())),
                    None => removed.push(*slot),
                },
                (None, None) => {}
            }
        }

        // Only its body has the name of a removed pair. The row of a damaged body stays, and names a
        // pair that a read does not find.
        for slots in removed.chunks(BODIES_PER_READ) {
            let keys = Vec::from_iter(slots.iter().map(slot_to_bytes));
            let keys = Vec::from_iter(keys.iter().map(|key| &key[..]));
            let bodies = read_bodies(&*self.tables.backend, &keys)?;
            for (slot, body) in slots.iter().zip(bodies) {
                let record = body.and_then(parse);
                let record = record.filter(|record| record.derive_key() == slot.key);
                changes.extend(record.map(|record| removal(record.name())));
            }
        }
        Ok(changes)
    }

    /// Gives all pairs their rows, unless the index is complete. A store of release 0.6 has no index, and
    /// a salvage may have dropped a part of it.
    pub(super) fn complete_names(&mut self) -> Result<(), StoreError> {
        let tables = self.tables.clone();
        let marker = tables.backend.get(Table::Meta, &[COMPLETE_KEY])?;
        if self.lacks_format || marker.iter().any(Option::is_some) {
            return Ok(());
        }

        let mut unnamed = BTreeSet::new();
        let mut entries = tables.entries_in(&Scan::all(0), usize::MAX).peekable();
        while entries.peek().is_some() {
            let page = entries.by_ref().take(MAX_PAGE_RECORDS);
            let mut page = page.collect::<Result<Vec<_>, _>>()?;
            page.retain(|(slot, entry)| has_name(slot, entry));

            let mut rows = Vec::new();
            for pairs in page.chunks(BODIES_PER_READ) {
                for ((slot, _), content) in pairs.iter().zip(tables.bodies(pairs)?) {
                    match content.and_then(|content| content.raw) {
                        Some(record) => rows.push(insertion(record.name())),
                        None => drop(unnamed.insert(slot.key)),
                    }
                }
                self.ownership.heartbeat()?;
            }
            self.commit_pages(&rows)?;
        }

        // Otherwise the next start tries the damaged pairs again.
        if unnamed.is_empty() {
            self.ownership.commit(&[Change {
                table: Table::Meta,
                key: COMPLETE_KEY.into(),
                value: Some(Bytes::new()),
            }])?;
        }
        *self.shared.unnamed.write() = unnamed;
        Ok(())
    }
}

/// Whether the index has a row for a record.
fn has_name(slot: &Slot, entry: &Entry) -> bool {
    slot.kind == Kind::KeyValue && !entry.is_tombstone
}

fn parse(body: Bytes) -> Option<RawRecord> {
    RawRecord::parse(body, UnixTime::default()).ok()
}
