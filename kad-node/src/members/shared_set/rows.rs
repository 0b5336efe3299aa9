//! The shared set in the store: the layout of its entries, and the rows that are derived from them.
//!
//! An entry is an immutable value with [`Content::SHARED`]. Its first byte is the number of its
//! collection. Its rows are written in the commit of the entry, and do not depend on the order in
//! which entries arrive.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use kad_core::raw::Content;
use kad_core::{Key, Record};
use kad_store::{Meta, Store, StoreError};
use tokio::sync::watch;

use crate::members::membership::Revocation;
use crate::members::pin_list::PinList;

/// The prefix of the rows with the entries that could not be read. The key of the entry follows.
const UNREAD: &[u8] = b"shared/unread/";

/// A row that exists if an entry of [`Collection::Pins`] has arrived at a node without a
/// [`PinList`].
const HAS_UNREAD_PINS: &str = "shared/unread-pins";

/// Unread entries that are applied in one commit; at most 16 MiB.
const UNREAD_PER_COMMIT: usize = 64;

/// Rows that one read returns.
const PAGE_SIZE: usize = 1024;

/// A part of the shared set, with its number in entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Collection {
    Certificates = 0,
    Revocations = 1,
    Services = 2,
    Pins = 3,
}

impl Collection {
    pub(crate) const EACH: [Self; 4] = [
        Self::Certificates,
        Self::Revocations,
        Self::Services,
        Self::Pins,
    ];

    /// The value of an entry.
    pub(crate) fn entry(self, payload: &[u8]) -> Vec<u8> {
        [&[self as u8], payload].concat()
    }

    fn prefix(self) -> Vec<u8> {
        format!("shared/{}/", self as u8).into_bytes()
    }
}

/// Derives rows from the entries, and notifies the tasks of the member.
pub(in crate::members) struct SharedRows {
    pins: Option<Arc<dyn PinList>>,
    /// For each collection; changes when a new entry is durable.
    pub(super) changes: [watch::Sender<()>; Collection::EACH.len()],
    /// For each collection, whether it has an entry that waits for its flush.
    is_unreported: [AtomicBool; Collection::EACH.len()],
    /// Whether the node has compared the set with another member since it last had no contact, or
    /// is the only member.
    pub(in crate::members) is_current: AtomicBool,
}

impl SharedRows {
    pub(in crate::members) fn new(pins: Option<Arc<dyn PinList>>) -> Self {
        Self {
            pins,
            changes: Default::default(),
            is_unreported: Default::default(),
            is_current: false.into(),
        }
    }

    pub(in crate::members) fn pins(&self) -> Option<&dyn PinList> {
        self.pins.as_deref()
    }

    /// Reports the entries that were applied since the last call. Call it after a flush.
    pub(in crate::members) fn report_changes(&self) {
        for (is_unreported, changes) in self.is_unreported.iter().zip(&self.changes) {
            if is_unreported.swap(false, Ordering::Relaxed) {
                changes.send_replace(());
            }
        }
    }

    /// Whether the list of pins has all pins of the network, as far as the node can know. Otherwise
    /// a pin may need an expired record.
    pub(in crate::members) fn knows_all_pins(&self, meta: &Meta<'_>) -> Result<bool, StoreError> {
        if !self.is_current.load(Ordering::Acquire) {
            return Ok(false);
        }
        Ok(meta.get(HAS_UNREAD_PINS.as_bytes())?.is_none())
    }

    /// Derives the rows of an entry. Idempotent. An entry that this program cannot read is stored
    /// and passed on, and waits for [`apply_unread`](Self::apply_unread) of a later start.
    pub(in crate::members) fn apply(
        &self,
        store: &mut Store,
        entry: &Record,
    ) -> Result<(), StoreError> {
        // The next expiry finds out whether the entry has pinned a new file.
        store.suspend_deletion(true);
        store.update_meta(|meta| {
            let is_read = self.derive_rows(meta, entry.key(), &entry.value())?;
            if !is_read {
                meta.insert(
                    [UNREAD, &entry.key().to_bytes()].concat(),
                    entry.value().to_vec(),
                );
            }
            Ok(())
        })
    }

    /// Applies the entries that an earlier program has stored but could not read, as repair does
    /// not fetch them again. Blocks.
    pub(in crate::members) fn apply_unread(&self, store: &mut Store) -> Result<(), StoreError> {
        let mut after = None::<Bytes>;
        loop {
            let page =
                store.update_meta(|meta| meta.list(UNREAD, after.as_deref(), UNREAD_PER_COMMIT))?;
            store.update_meta(|meta| {
                for (row, value) in &page {
                    let Some(&key) = row.last_chunk() else {
                        continue;
                    };
                    let is_read = self.derive_rows(meta, Key::from_bytes(key), value)?;
                    if is_read {
                        meta.remove([UNREAD, row].concat());
                    }
                }
                if page.is_empty()
                    && self.pins.is_some()
                    && meta.get(HAS_UNREAD_PINS.as_bytes())?.is_some()
                {
                    meta.remove(HAS_UNREAD_PINS);
                }
                Ok(())
            })?;
            store.flush()?;
            match page.last() {
                Some((row, _)) => after = Some(row.clone()),
                None => return Ok(()),
            }
        }
    }

    /// Returns whether this program can read the entry.
    fn derive_rows(&self, meta: &mut Meta<'_>, key: Key, value: &[u8]) -> Result<bool, StoreError> {
        let Some((number, payload)) = value.split_first() else {
            return Ok(false);
        };
        let Some(&collection) = Collection::EACH.get(usize::from(*number)) else {
            return Ok(false);
        };
        self.is_unreported[collection as usize].store(true, Ordering::Relaxed);
        match (collection, &self.pins) {
            (Collection::Pins, Some(pins)) => pins.apply(meta, key, payload),
            (Collection::Pins, None) => {
                meta.insert(HAS_UNREAD_PINS, Vec::new());
                Ok(false)
            }
            _ => {
                meta.insert(
                    [&collection.prefix()[..], &key.to_bytes()].concat(),
                    payload.to_vec(),
                );
                Ok(true)
            }
        }
    }
}

/// The revocation in a record, if the record is such an entry. Its signature is not verified.
pub(crate) fn revocation_of(record: &Record) -> Option<Revocation> {
    let value = (record.content() == Content::SHARED).then(|| record.value())?;
    Revocation::parse(value.strip_prefix(&[Collection::Revocations as u8])?)
}

/// The payloads of a collection other than [`Collection::Pins`], in the order of their keys.
pub(crate) fn list(meta: &Meta<'_>, collection: Collection) -> Result<Vec<Bytes>, StoreError> {
    let mut payloads = Vec::new();
    let mut after = None::<Bytes>;
    loop {
        let page = meta.list(&collection.prefix(), after.as_deref(), PAGE_SIZE)?;
        after = page.get(PAGE_SIZE - 1).map(|(key, _)| key.clone());
        payloads.extend(page.into_iter().map(|(_, payload)| payload));
        if after.is_none() {
            return Ok(payloads);
        }
    }
}
