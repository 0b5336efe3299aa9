//! Reads slots, metadata and records from the tables of a backend.
//!
//! Every read passes through here, so this module also notes the damage that reads meet.

use std::collections::BTreeSet;
use std::ops::{Bound, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use kad_core::UnixTime;
use kad_core::record::{RawRecord, Slot};
use parking_lot::Mutex;

use crate::layout::{TIMED_KEY_BYTES, slot_from_bytes, slot_to_bytes, timed_from_bytes};
use crate::{Backend, Entry, MAX_PAGE_RECORDS, Pair, Scan, StoreError, StoredRecord, Table};

/// The most pairs that one call requests from a backend: a page, and one more to know whether it is
/// the last one.
const MAX_PAIRS: usize = MAX_PAGE_RECORDS + 1;

#[derive(Clone)]
pub(crate) struct Tables {
    pub(crate) backend: Arc<dyn Backend>,
    pub(crate) findings: Arc<Findings>,
}

/// Damage that a read has met, and that the writer has not handled yet.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    /// The records whose flag may be wrong: intact records that could not be read, and damaged records
    /// that were written. Each has an entry, which bounds their number.
    pub(crate) suspects: Mutex<BTreeSet<Slot>>,
    /// Whether an entry or an index by time is damaged.
    pub(crate) has_damaged_rows: AtomicBool,
}

/// The content of a slot.
#[derive(Debug, Clone)]
pub(crate) struct SlotContent {
    /// The record; `None` if it is damaged.
    pub(crate) raw: Option<RawRecord>,
    pub(crate) entry: Entry,
}

impl Tables {
    pub(crate) fn new(backend: Arc<dyn Backend>) -> Self {
        Self {
            backend,
            findings: Arc::default(),
        }
    }

    /// The metadata of the records in these slots.
    pub(crate) fn entries(&self, slots: &[Slot]) -> Result<Vec<Option<Entry>>, StoreError> {
        let parse = |(slot, row): (&Slot, Option<Bytes>)| {
            row.map(|row| Entry::from_bytes(&slot_to_bytes(slot), &row))
                .transpose()
        };
        self.get(Table::Entries, slots)
            .and_then(|rows| slots.iter().zip(rows).map(parse).collect())
            .inspect_err(|error| self.note_damaged_rows(error))
    }

    fn note_damaged_rows(&self, error: &StoreError) {
        if matches!(error, StoreError::Corrupt { .. }) {
            let findings = &self.findings;
            findings.has_damaged_rows.store(true, Ordering::Relaxed);
        }
    }

    /// The metadata of the record in a slot.
    pub(crate) fn entry(&self, slot: &Slot) -> Result<Option<Entry>, StoreError> {
        Ok(self.entries(&[*slot])?.pop().flatten())
    }

    /// The record in a slot, with the expiry of `entry`; `None` if its bytes do not match `entry`.
    pub(crate) fn record(
        &self,
        slot: &Slot,
        entry: &Entry,
    ) -> Result<Option<RawRecord>, StoreError> {
        let raw = self.body(slot)?.and_then(|body| entry.parse(body));
        if raw.is_none() && !entry.is_damaged {
            self.findings.suspects.lock().insert(*slot);
        }
        Ok(raw)
    }

    /// The records for these entries, in the same order; `None` for a record that was removed after
    /// its entry was read.
    pub(crate) fn bodies(
        &self,
        entries: &[(Slot, Entry)],
    ) -> Result<Vec<Option<SlotContent>>, StoreError> {
        let keys = Vec::from_iter(entries.iter().map(|(slot, _)| slot_to_bytes(slot)));
        let keys = Vec::from_iter(keys.iter().map(|key| &key[..]));
        let bodies = read_bodies(&*self.backend, &keys)?;
        let read = entries.iter().zip(bodies).map(|((slot, entry), body)| {
            let raw = body.and_then(|body| entry.parse(body));
            if raw.is_some() {
                Ok(Some(SlotContent { raw, entry: *entry }))
            } else {
                self.read_again(slot, *entry)
            }
        });
        read.collect()
    }

    /// Reads a record again whose body does not match its entry. If the entry has changed
    /// meanwhile, the two were from different commits; otherwise the record is damaged.
    fn read_again(
        &self,
        slot: &Slot,
        mut before: Entry,
    ) -> Result<Option<SlotContent>, StoreError> {
        loop {
            let Some(entry) = self.entry(slot)? else {
                return Ok(None);
            };
            if entry == before {
                let raw = self.record(slot, &entry)?;
                // A commit between these two reads is no damage either.
                if raw.is_some() || self.entry(slot)? == Some(entry) {
                    return Ok(Some(SlotContent { raw, entry }));
                }
            }
            before = entry;
        }
    }

    /// The bytes in a slot; `None` if they are absent or unreadable.
    pub(crate) fn body(&self, slot: &Slot) -> Result<Option<Bytes>, StoreError> {
        let mut bodies = read_bodies(&*self.backend, &[&slot_to_bytes(slot)])?;
        Ok(bodies.pop().flatten())
    }

    pub(crate) fn get(
        &self,
        table: Table,
        slots: &[Slot],
    ) -> Result<Vec<Option<Bytes>>, StoreError> {
        let keys: Vec<_> = slots.iter().map(slot_to_bytes).collect();
        let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
        get(&*self.backend, table, &keys)
    }

    /// The slots in the range of a scan, with their entries. `expected` is the number that the
    /// caller is likely to need.
    pub(crate) fn entries_in(
        &self,
        scan: &Scan,
        expected: usize,
    ) -> impl Iterator<Item = Result<(Slot, Entry), StoreError>> + use<'_> {
        let end = after(&slot_to_bytes(&scan.last));
        let start = match scan.start() {
            Some(Bound::Included(first)) => slot_to_bytes(first).to_vec(),
            Some(Bound::Excluded(first)) => after(&slot_to_bytes(first)),
            _ => end.clone(),
        };
        let pairs = self.pairs(Table::Entries, start..end, expected);
        let parse = |(key, row): Pair| {
            let Ok(slot) = slot_from_bytes(&key) else {
                return Ok(None);
            };
            let entry = match Entry::from_bytes(&key, &row) {
                Ok(entry) => Some(entry),
                // If a lookup does not find the row, its key is damaged, and it belongs to no slot.
                Err(_) => self.entry(&slot)?,
            };
            Ok(entry.map(|entry| (slot, entry)))
        };
        pairs.filter_map(move |pair| pair.and_then(parse).transpose())
    }

    /// The slots of an index by time, earliest first. Both times are included.
    pub(crate) fn by_time(
        &self,
        table: Table,
        first: UnixTime,
        last: UnixTime,
        expected: usize,
    ) -> impl Iterator<Item = Result<(UnixTime, Slot), StoreError>> + use<'_> {
        let end = match last.as_secs().checked_add(1) {
            Some(end) => end.to_be_bytes().to_vec(),
            None => vec![u8::MAX; TIMED_KEY_BYTES + 1],
        };
        let range = first.as_secs().to_be_bytes().to_vec()..end;
        let pairs = self.pairs(table, range, expected);
        pairs.filter_map(|pair| pair.map(|(key, _)| timed_from_bytes(&key).ok()).transpose())
    }

    /// The pairs of a range, read on demand. Each call of the backend requests four times as many
    /// as the previous one.
    pub(crate) fn pairs(
        &self,
        table: Table,
        Range { mut start, end }: Range<Vec<u8>>,
        expected: usize,
    ) -> impl Iterator<Item = Result<Pair, StoreError>> + use<'_> {
        let mut next_limit = Some(expected.clamp(1, MAX_PAIRS));
        let pages = std::iter::from_fn(move || {
            let limit = next_limit.take()?;
            let page = match self.backend.range(table, &start[..]..&end[..], limit) {
                Ok(page) => page,
                Err(error) => {
                    self.note_damaged_rows(&error);
                    return Some(vec![Err(error)]);
                }
            };
            if let Some((last, _)) = page.last().filter(|_| page.len() >= limit) {
                start = after(last);
                next_limit = Some((limit * 4).min(MAX_PAIRS));
            }
            Some(page.into_iter().map(Ok).collect())
        });
        pages.flatten()
    }
}

/// The bodies under these keys; `None` for a body that is absent or unreadable.
pub(crate) fn read_bodies(
    backend: &dyn Backend,
    keys: &[&[u8]],
) -> Result<Vec<Option<Bytes>>, StoreError> {
    match get(backend, Table::Bodies, keys) {
        Err(StoreError::Corrupt { .. }) if keys.len() == 1 => Ok(vec![None]),
        // Read them one by one, so that a damaged record does not hide the others.
        Err(StoreError::Corrupt { .. }) => keys
            .iter()
            .map(|key| Ok(read_bodies(backend, &[key])?.pop().flatten()))
            .collect(),
        bodies => bodies,
    }
}

fn get(
    backend: &dyn Backend,
    table: Table,
    keys: &[&[u8]],
) -> Result<Vec<Option<Bytes>>, StoreError> {
    if keys.is_empty() {
        return Ok(Vec::new());
    }
    let values = backend.get(table, keys)?;
    if values.len() == keys.len() {
        Ok(values)
    } else {
        Err(StoreError::backend("it returned a wrong number of values"))
    }
}

/// The range of all keys of a table.
pub(crate) fn all_keys() -> Range<Vec<u8>> {
    Vec::new()..vec![u8::MAX; TIMED_KEY_BYTES + 1]
}

/// The smallest key that is greater than this one.
pub(crate) fn after(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

impl Entry {
    /// Parses a record; `None` if these are not the bytes that were written with this entry.
    pub(crate) fn parse(&self, body: Bytes) -> Option<RawRecord> {
        let raw = self.parse_unchecked(body)?;
        (raw.expiry() == self.expiry && raw.mark() == self.mark).then_some(raw)
    }

    /// Parses a record, and gives it the expiry of this entry.
    pub(crate) fn parse_unchecked(&self, body: Bytes) -> Option<RawRecord> {
        let raw = RawRecord::parse(body, self.expiry).ok()?;
        Some(raw.with_expiry(self.expiry))
    }
}

impl SlotContent {
    /// The record for the caller of a reader; `None` if it is damaged.
    pub(crate) fn into_stored(self, slot: Slot) -> Option<StoredRecord> {
        let Entry {
            due,
            lease_ttl,
            is_retained,
            is_kept,
            source,
            ..
        } = self.entry;
        let raw = self.raw?;
        Some(StoredRecord {
            slot,
            raw,
            due,
            lease_ttl,
            is_retained,
            is_kept,
            source,
        })
    }
}
