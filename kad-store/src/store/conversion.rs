//! What a node needs to take its store to another key or network: it replaces records whatever the
//! limits, and *sets aside* the records that it cannot use.
//!
//! A record that is set aside is a row of [`Meta`]: `length:1 entry body`, under the digest of the
//! record. It neither expires nor counts towards the limits, and peers never get it.

use bytes::Bytes;
use kad_core::record::{RawRecord, Slot, precedence};
use kad_core::{Key, Record};

use super::Store;
use crate::{Entry, Meta, StoreError};

const PREFIX: &[u8] = b"set-aside/";

/// The row with the number of records that are set aside.
const COUNT_KEY: &[u8] = b"set-aside-count";

/// A record that was [set aside](Store::set_aside).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SetAside {
    /// The digest of the record, by which the list is sorted.
    pub id: Key,
    /// The record with its metadata; `None` if its row is damaged.
    pub content: Option<(RawRecord, Entry)>,
}

impl Store {
    /// Reads the committed records of these entries with one call of the backend. A record that is
    /// absent or damaged is `None`.
    ///
    /// # Errors
    /// Errors of the backend.
    pub fn read_records(
        &self,
        entries: &[(Slot, Entry)],
    ) -> Result<Vec<Option<RawRecord>>, StoreError> {
        let contents = self.tables.bodies(entries)?.into_iter();
        Ok(contents.map(|content| content?.raw).collect())
    }

    /// Stores a record with the lease and the flags of `entry`, whatever the
    /// [`Limits`](crate::Limits). Returns false, and changes nothing, if its slot has a later version.
    ///
    /// # Errors
    /// As for [`put`](Self::put).
    pub fn insert(&mut self, record: &Record, entry: Entry) -> Result<bool, StoreError> {
        let slot = record.slot();
        let stored = self.content_of(&slot)?;
        if let Some(stored) = &stored
            && let Some(raw) = &stored.raw
        {
            let order = precedence(raw, record);
            if order.is_gt() || order.is_eq() && stored.entry.is_leased() {
                return Ok(order.is_eq());
            }
        }

        let body = record.as_bytes().clone();
        self.check_batch([&slot], body.len())?;
        let entry = Entry {
            expiry: record.expiry(),
            length: body.len() as u64,
            mark: record.mark(),
            version: record.version(),
            is_damaged: false,
            ..entry
        };
        let before = stored.map(|stored| stored.entry);
        self.change(slot, before, Some(entry), Some(body));
        Ok(true)
    }

    /// Keeps a record beside the others, for [`Meta::set_aside`]. The caller removes the record from
    /// its slot before the next flush.
    ///
    /// # Errors
    /// As for [`update_meta`](Self::update_meta).
    pub fn set_aside(&mut self, raw: &RawRecord, entry: Entry) -> Result<(), StoreError> {
        let key = row_key(Key::from_bytes(raw.digest()));
        let entry = entry.to_bytes(&raw.digest());
        let length = u8::try_from(entry.len()).expect("an entry has less than 256 bytes");
        let row = [&[length], &entry[..], raw.as_bytes()].concat();

        self.update_meta(|meta| {
            if meta.get(&key)?.is_none() {
                let count = meta.count_set_aside()? + 1;
                meta.insert(COUNT_KEY, count.to_string());
            }
            meta.insert(key, row);
            Ok(())
        })
    }
}

impl Meta<'_> {
    /// The first `limit` records that are [set aside](Store::set_aside), after the id `after`.
    ///
    /// # Errors
    /// Errors of the backend.
    pub fn set_aside(&self, after: Option<Key>, limit: usize) -> Result<Vec<SetAside>, StoreError> {
        let after = after.map(Key::to_bytes);
        let rows = self.list(PREFIX, after.as_ref().map(|id| &id[..]), limit)?;
        let record = |(id, row): (Bytes, Bytes)| {
            let id = Key::from_bytes(id[..].try_into().ok()?);
            let content = parse(id, &row).filter(|(raw, _)| raw.digest() == id.to_bytes());
            Some(SetAside { id, content })
        };
        Ok(rows.into_iter().filter_map(record).collect())
    }

    /// The number of records that are [set aside](Store::set_aside).
    ///
    /// # Errors
    /// Errors of the backend.
    pub fn count_set_aside(&self) -> Result<u64, StoreError> {
        let row = self.get(COUNT_KEY)?;
        let count = row.and_then(|row| str::from_utf8(&row).ok()?.parse().ok());
        Ok(count.unwrap_or_default())
    }

    /// Deletes a record that [`set_aside`](Self::set_aside) has listed in this update, or since the
    /// last change of the list.
    ///
    /// # Errors
    /// Errors of the backend.
    pub fn remove_set_aside(&mut self, id: Key) -> Result<(), StoreError> {
        match self.count_set_aside()? {
            0 | 1 => self.remove(COUNT_KEY),
            count => self.insert(COUNT_KEY, (count - 1).to_string()),
        }
        self.remove(row_key(id));
        Ok(())
    }
}

fn row_key(id: Key) -> Vec<u8> {
    [PREFIX, &id.to_bytes()].concat()
}

fn parse(id: Key, row: &Bytes) -> Option<(RawRecord, Entry)> {
    let (length, rest) = row.split_first()?;
    let (entry, body) = rest.split_at_checked(usize::from(*length))?;
    let entry = Entry::from_bytes(&id.to_bytes(), entry).ok()?;
    let raw = entry.parse_unchecked(row.slice_ref(body))?;
    Some((raw, entry))
}
