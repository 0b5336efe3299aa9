//! Mends damaged entries and indexes by time, from the rows that are intact.
//!
//! The tables repeat each other. A body has most of its entry, the indexes have the expiry and the
//! lease, and the entries have all of both indexes.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::ops::Range;

use bytes::Bytes;
use kad_core::limits::Source;
use kad_core::record::{RawRecord, Slot};
use kad_core::{Duration, Kind, UnixTime};

use super::Store;
use crate::layout::{slot_from_bytes, slot_to_bytes, timed_from_bytes, timed_to_bytes};
use crate::tables::{after, all_keys};
use crate::{Change, Entry, MAX_PAGE_RECORDS, Pair, Scan, StoreError, Table};

/// The TTL of a lease whose own TTL is lost. The maximum TTL of the network applies instead.
const UNKNOWN_TTL: Duration = Duration::from_secs(u32::MAX as u64);

/// What a pass over all entries has found.
#[derive(Debug, Default)]
pub(super) struct Audit {
    /// The keys of the damaged rows.
    damaged: Vec<Bytes>,
    /// The keys between the intact neighbours of the damaged rows. The damage may be in the key of a
    /// row, so its record can be anywhere in between.
    gaps: Vec<Range<Vec<u8>>>,
    is_in_gap: bool,
    last_intact: Option<Bytes>,
    /// For each table, the sum of the hashes of the rows that it should have.
    sums: [u64; Table::ALL.len()],
}

impl Audit {
    /// Takes the next row of [`Table::Entries`], and returns its content if it is intact.
    pub(super) fn add(&mut self, (key, value): Pair) -> Option<(Slot, Entry)> {
        let entry = Entry::from_bytes(&key, &value).ok();
        let Some((slot, entry)) = slot_from_bytes(&key).ok().zip(entry) else {
            if !std::mem::replace(&mut self.is_in_gap, true) {
                let start = self.last_intact.as_deref().map(after).unwrap_or_default();
                self.gaps.push(start..all_keys().end);
            }
            self.damaged.push(key);
            return None;
        };

        if std::mem::take(&mut self.is_in_gap)
            && let Some(gap) = self.gaps.last_mut()
        {
            gap.end = key.to_vec();
        }
        for (table, row) in index_rows(&slot, entry) {
            let sum = &mut self.sums[table as usize];
            *sum = sum.wrapping_add(hash(&row));
        }
        self.last_intact = Some(key);
        Some((slot, entry))
    }
}

/// The times under which the indexes list a slot.
#[derive(Debug, Clone, Copy, Default)]
struct Times {
    expiry: Option<UnixTime>,
    due: Option<UnixTime>,
}

impl Store {
    /// Whether an entry is damaged, or an index differs from the entries.
    ///
    /// A lease without its row is not republished. A missing expiry only costs space, so that larger
    /// index is read only after the database has diverged.
    pub(super) fn needs_mending(&mut self, audit: &Audit) -> Result<bool, StoreError> {
        Ok(!audit.damaged.is_empty()
            || self.differs(Table::ByDue, audit)?
            || self.has_diverged && self.differs(Table::ByExpiry, audit)?)
    }

    fn differs(&mut self, index: Table, audit: &Audit) -> Result<bool, StoreError> {
        let mut sum = 0_u64;
        for row in self.tables.pairs(index, all_keys(), usize::MAX) {
            sum = sum.wrapping_add(hash(&row?.0));
            self.ownership.heartbeat()?;
        }
        Ok(sum != audit.sums[index as usize])
    }

    /// Rebuilds the damaged entries, and then the indexes. After a crash, the next start continues.
    pub(super) fn mend(&mut self, audit: &Audit) -> Result<(), StoreError> {
        tracing::error!(
            entries = audit.damaged.len(),
            "the metadata of the store is damaged, and is rebuilt; check the disk"
        );

        let mut rebuilt = Vec::new();
        let mut misplaced = Vec::new();
        for (slot, times) in self.slots_without_entry(audit)? {
            let key = slot_to_bytes(&slot);
            if times.expiry.or(times.due).is_none() && self.has_misplaced_body(&slot) {
                misplaced.push(removal(Table::Bodies, Bytes::copy_from_slice(&key)));
                continue;
            }
            rebuilt.extend(self.rebuild_entry(&slot, times)?.map(|entry| Change {
                table: Table::Entries,
                key: Bytes::copy_from_slice(&key),
                value: Some(entry.to_bytes(&key)),
            }));
            self.ownership.heartbeat()?;
        }

        // The rows that are still damaged afterwards belong to no record. `rebuilt` is sorted.
        let is_rebuilt = |key: &Bytes| rebuilt.binary_search_by(|row| row.key.cmp(key)).is_ok();
        let strays = audit.damaged.iter().filter(|key| !is_rebuilt(key));
        let strays = Vec::from_iter(strays.map(|key| removal(Table::Entries, key.clone())));
        self.commit_pages(&rebuilt)?;
        self.commit_pages(&misplaced)?;
        self.commit_pages(&strays)?;

        self.remove_stray_index_rows(Table::ByExpiry)?;
        self.remove_stray_index_rows(Table::ByDue)?;
        self.add_missing_index_rows()
    }

    /// The slots that may have lost their entries.
    fn slots_without_entry(&mut self, audit: &Audit) -> Result<BTreeMap<Slot, Times>, StoreError> {
        let mut keys = audit.damaged.clone();
        for Range { mut start, end } in audit.gaps.iter().cloned() {
            while start < end {
                let body = match self.tables.backend.range(Table::Bodies, &start..&end, 1) {
                    Err(StoreError::Corrupt { .. }) => None,
                    bodies => bodies?.pop(),
                };
                let Some((key, _)) = body else { break };
                start = after(&key);
                keys.push(key);
                self.ownership.heartbeat()?;
            }
        }

        let slots = keys.iter().filter_map(|key| slot_from_bytes(key).ok());
        let mut slots = BTreeMap::from_iter(slots.map(|slot| (slot, Times::default())));
        for index in [Table::ByExpiry, Table::ByDue] {
            let rows = self
                .tables
                .by_time(index, UnixTime::default(), UnixTime::NEVER, usize::MAX);
            for row in rows {
                let (time, slot) = row?;
                match slots.get_mut(&slot) {
                    Some(times) if index == Table::ByDue => times.due = Some(time),
                    Some(times) => times.expiry = Some(time),
                    None => {}
                }
                self.ownership.heartbeat()?;
            }
        }
        Ok(slots)
    }

    /// Whether the body in a slot belongs to another slot that has an entry. The damage was then in the
    /// key of its row, and no replica could ever restore a record in this slot.
    fn has_misplaced_body(&self, slot: &Slot) -> bool {
        let body = self.tables.body(slot).ok().flatten();
        let raw = body.and_then(|body| RawRecord::parse(body, UnixTime::default()).ok());
        raw.is_some_and(|raw| {
            let own = Slot {
                key: raw.derive_key(),
                kind: raw.kind(),
                subkey: raw.subkey(),
            };
            own != *slot && matches!(self.tables.entry(&own), Ok(Some(_)))
        })
    }

    /// The entry for a slot; `None` if no other table knows the slot.
    fn rebuild_entry(&self, slot: &Slot, times: Times) -> Result<Option<Entry>, StoreError> {
        let indexed = times.expiry.or(times.due);
        let body = match self.tables.get(Table::Bodies, &[*slot]) {
            Err(StoreError::Corrupt { .. }) => Some(Bytes::new()),
            bodies => bodies?.pop().flatten(),
        };
        if body.is_none() && indexed.is_none() {
            return Ok(None);
        }

        let raw = body.and_then(|body| RawRecord::parse(body, indexed.unwrap_or_default()).ok());
        let raw = raw.map(|raw| raw.with_expiry(times.expiry.unwrap_or_else(|| raw.expiry())));
        let entry = match &raw {
            Some(raw) => Entry::of(raw),
            None => unknown_entry(slot, times.expiry.unwrap_or(UnixTime::NEVER)),
        };
        Ok(Some(Entry {
            due: times.due.unwrap_or_default(),
            lease_ttl: times.due.map(|_| UNKNOWN_TTL),
            is_kept: times.due.is_some() && raw.as_ref().is_some_and(RawRecord::has_horizon),
            // Only an application keeps a value out of both indexes.
            is_retained: entry.is_retained || slot.kind == Kind::Immutable && indexed.is_none(),
            ..entry
        }))
    }

    fn remove_stray_index_rows(&mut self, index: Table) -> Result<(), StoreError> {
        let tables = self.tables.clone();
        let mut rows = tables.pairs(index, all_keys(), usize::MAX).peekable();
        while rows.peek().is_some() {
            let page: Vec<Pair> = rows
                .by_ref()
                .take(MAX_PAGE_RECORDS)
                .collect::<Result<_, _>>()?;
            let slots = page
                .iter()
                .filter_map(|(key, _)| timed_from_bytes(key).ok());
            let slots = Vec::from_iter(slots.map(|(_, slot)| slot));

            let entries = slots.iter().zip(tables.entries(&slots)?);
            let expected = entries
                .filter_map(|(slot, entry)| Some(index_rows(slot, entry?)))
                .flatten();
            let expected = BTreeSet::from_iter(expected);
            let strays = page
                .into_iter()
                .filter(|(key, _)| !expected.contains(&(index, key.clone())));
            self.commit_pages(&Vec::from_iter(strays.map(|(key, _)| removal(index, key))))?;
        }
        Ok(())
    }

    fn add_missing_index_rows(&mut self) -> Result<(), StoreError> {
        let tables = self.tables.clone();
        let mut entries = tables.entries_in(&Scan::all(0), usize::MAX).peekable();
        while entries.peek().is_some() {
            let mut expected = Vec::new();
            for item in entries.by_ref().take(MAX_PAGE_RECORDS) {
                let (slot, entry) = item?;
                expected.extend(index_rows(&slot, entry));
            }

            for index in [Table::ByExpiry, Table::ByDue] {
                let keys = expected.iter().filter(|(table, _)| *table == index);
                let keys = Vec::from_iter(keys.map(|(_, key)| &key[..]));
                let rows = keys.iter().zip(tables.backend.get(index, &keys)?);
                let missing = rows
                    .filter(|(_, row)| row.is_none())
                    .map(|(key, _)| Change {
                        table: index,
                        key: Bytes::copy_from_slice(key),
                        value: Some(Bytes::new()),
                    });
                self.commit_pages(&Vec::from_iter(missing))?;
            }
        }
        Ok(())
    }

    pub(super) fn commit_pages(&mut self, changes: &[Change]) -> Result<(), StoreError> {
        for page in changes.chunks(MAX_PAGE_RECORDS) {
            self.ownership.commit(page)?;
        }
        self.ownership.heartbeat()
    }
}

/// The entry of a record whose body is damaged too. Any replica restores it.
fn unknown_entry(slot: &Slot, expiry: UnixTime) -> Entry {
    Entry {
        expiry,
        due: UnixTime::default(),
        lease_ttl: None,
        is_kept: false,
        hides_until: UnixTime::default(),
        is_held: true,
        is_retained: false,
        is_protected: false,
        is_unlisted: false,
        is_damaged: true,
        is_tombstone: false,
        is_index: false,
        replicas: slot.kind.replicas(),
        length: 0,
        mark: 0,
        version: 0,
        source: Source::UNKNOWN,
    }
}

/// The tables and keys of the rows that the indexes have for a record.
fn index_rows(slot: &Slot, entry: Entry) -> impl Iterator<Item = (Table, Bytes)> + use<> {
    let slot = slot_to_bytes(slot);
    let row = move |(table, time): (Table, Option<UnixTime>)| {
        Some((table, Bytes::copy_from_slice(&timed_to_bytes(time?, &slot))))
    };
    entry.indexed_times().into_iter().filter_map(row)
}

fn hash(key: &[u8]) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(key)
}

const fn removal(table: Table, key: Bytes) -> Change {
    Change {
        table,
        key,
        value: None,
    }
}
