//! Reads slots, metadata and records from the tables of a backend.

use std::ops::{Bound, Range};
use std::sync::Arc;

use bytes::Bytes;
use kad_core::UnixTime;
use kad_core::record::{RawRecord, Slot};

use crate::layout::{TIMED_KEY_BYTES, slot_from_bytes, slot_to_bytes, timed_from_bytes};
use crate::{Backend, Entry, MAX_PAGE_RECORDS, Pair, Scan, StoreError, StoredRecord, Table};

/// The most pairs that one call requests from a backend: a page, and one more to know whether it is
/// the last one.
const MAX_PAIRS: usize = MAX_PAGE_RECORDS + 1;

#[derive(Clone)]
pub(crate) struct Tables(pub(crate) Arc<dyn Backend>);

/// The content of a slot.
#[derive(Debug, Clone)]
pub(crate) struct SlotContent {
    /// The record; `None` if it is damaged, so that any record may replace it.
    pub(crate) raw: Option<RawRecord>,
    pub(crate) entry: Entry,
}

impl Tables {
    /// The metadata of the records in these slots. A damaged entry counts as absent, so that repair
    /// replaces it.
    pub(crate) fn entries(&self, slots: &[Slot]) -> Result<Vec<Option<Entry>>, StoreError> {
        let entries = self.get(Table::Entries, slots)?.into_iter();
        Ok(entries
            .map(|entry| Entry::from_bytes(&entry?).ok())
            .collect())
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
        Ok(self.body(slot)?.and_then(|body| entry.parse(body)))
    }

    /// The records for these entries, in the same order; `None` for a record that was removed after
    /// its entry was read.
    pub(crate) fn bodies(
        &self,
        entries: &[(Slot, Entry)],
    ) -> Result<Vec<Option<SlotContent>>, StoreError> {
        let slots: Vec<Slot> = entries.iter().map(|(slot, _)| *slot).collect();
        let bodies = match self.get(Table::Bodies, &slots) {
            // Read them one by one, so that a damaged record does not hide the others.
            Err(StoreError::Corrupt { .. }) => slots.iter().map(|slot| self.body(slot)).collect(),
            bodies => bodies,
        }?;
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
            let raw = self.record(slot, &entry)?;
            if raw.is_some() || entry == before {
                return Ok(Some(SlotContent { raw, entry }));
            }
            before = entry;
        }
    }

    /// The bytes in a slot; `None` if they are absent or unreadable.
    pub(crate) fn body(&self, slot: &Slot) -> Result<Option<Bytes>, StoreError> {
        match self.get(Table::Bodies, &[*slot]) {
            Err(StoreError::Corrupt { .. }) => Ok(None),
            body => Ok(body?.pop().flatten()),
        }
    }

    fn get(&self, table: Table, slots: &[Slot]) -> Result<Vec<Option<Bytes>>, StoreError> {
        if slots.is_empty() {
            return Ok(Vec::new());
        }
        let keys: Vec<_> = slots.iter().map(slot_to_bytes).collect();
        let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
        let values = self.0.get(table, &keys)?;
        if values.len() == keys.len() {
            Ok(values)
        } else {
            Err(StoreError::backend("it returned a wrong number of values"))
        }
    }

    /// The slots in the range of a scan, with their entries. `expected` is the number that the
    /// caller is likely to need. Damaged entries are left out.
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
        let parse = |(slot, entry): Pair| {
            slot_from_bytes(&slot)
                .ok()
                .zip(Entry::from_bytes(&entry).ok())
        };
        pairs.filter_map(move |pair| pair.map(parse).transpose())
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
            let page = match self.0.range(table, &start[..]..&end[..], limit) {
                Ok(page) => page,
                Err(error) => return Some(vec![Err(error)]),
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

/// The smallest key that is greater than this one.
pub(crate) fn after(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

impl Entry {
    /// Parses a record; `None` if these are not the bytes that were written with this entry.
    fn parse(&self, body: Bytes) -> Option<RawRecord> {
        let raw = RawRecord::parse(body, self.expiry).ok()?;
        (raw.expiry() == self.expiry && raw.mark() == self.mark).then_some(raw)
    }
}

impl SlotContent {
    /// The record for the caller of a reader; `None` if it is damaged.
    pub(crate) fn into_stored(self, slot: Slot) -> Option<StoredRecord> {
        let Entry {
            due,
            lease_ttl,
            is_retained,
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
            source,
        })
    }
}
