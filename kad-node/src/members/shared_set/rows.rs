//! The shared set in the store: the layout of its entries, and the rows that are derived from them.
//!
//! An entry is an immutable value with [`Content::SHARED`]. Its first byte is the number of its
//! collection. Its rows are written in the commit of the entry, and do not depend on the order in
//! which entries arrive.

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use kad_core::raw::Content;
use kad_core::{Key, Record};
use kad_net::membership::Revocation;
use kad_store::{Meta, Store, StoreError};
use tokio::sync::{broadcast, watch};

use crate::files::tables::{PAGE_SIZE, UNRETAINED, additions};

/// The prefix of the rows with the entries that could not be read. The key of the entry follows.
const UNREAD: &[u8] = b"shared/unread/";

/// The largest entries then take 16 MiB.
const UNREAD_PER_COMMIT: usize = 64;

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

/// The state that the store's thread shares with the tasks of a member.
pub(crate) struct SharedState {
    /// For each collection; changes when a new entry is durable.
    pub(crate) changes: [watch::Sender<()>; Collection::EACH.len()],
    /// The files whose pins a durable entry has changed.
    pub(crate) changed_files: broadcast::Sender<Key>,
    /// Whether the node has compared the set with another member since it last had no contact, or
    /// is the only member.
    pub(crate) is_current: AtomicBool,
}

/// The effect of an entry, which is reported once the entry is durable.
pub(crate) struct Applied {
    collection: Collection,
    files: Vec<Key>,
}

impl Default for SharedState {
    fn default() -> Self {
        Self {
            changes: Default::default(),
            changed_files: broadcast::Sender::new(PAGE_SIZE),
            is_current: false.into(),
        }
    }
}

impl SharedState {
    pub(crate) fn report(&self, applied: Applied) {
        self.changes[applied.collection as usize].send_replace(());
        for file in applied.files {
            // There may be no receivers.
            let _ = self.changed_files.send(file);
        }
    }

    /// Lets a member delete expired records only if it knows that no pin of the network needs them.
    pub(crate) fn guard_deletion(&self, store: &mut Store) -> Result<(), StoreError> {
        if store.has_shared_set() {
            let is_safe = self.is_current.load(Ordering::Acquire)
                && store
                    .update_meta(|meta| UNRETAINED.list(meta, &[], None, 1))?
                    .is_empty();
            store.suspend_deletion(!is_safe);
        }
        Ok(())
    }
}

/// The revocation in a record, if the record is such an entry. Its signature is not verified.
pub(crate) fn revocation_of(record: &Record) -> Option<Revocation> {
    let value = (record.content() == Content::SHARED).then(|| record.value())?;
    Revocation::parse(value.strip_prefix(&[Collection::Revocations as u8])?)
}

/// Derives the rows of an entry. Idempotent. An entry that this release cannot read is stored and
/// passed on, and waits for [`apply_unread`] of a later release.
pub(crate) fn apply(store: &mut Store, entry: &Record) -> Result<Option<Applied>, StoreError> {
    // The next call of `guard_deletion` finds out whether the entry has pinned a new file.
    store.suspend_deletion(true);
    store.update_meta(|meta| {
        let applied = derive_rows(meta, entry.key(), &entry.value())?;
        if applied.is_none() {
            meta.insert(
                [UNREAD, &entry.key().to_bytes()].concat(),
                entry.value().to_vec(),
            );
        }
        Ok(applied)
    })
}

/// Applies the entries that an earlier release has stored but could not read, as repair does not
/// fetch them again. Blocks.
pub(crate) fn apply_unread(store: &mut Store) -> Result<(), StoreError> {
    let mut after = None::<Bytes>;
    loop {
        let page =
            store.update_meta(|meta| meta.list(UNREAD, after.as_deref(), UNREAD_PER_COMMIT))?;
        if page.is_empty() {
            return Ok(());
        }
        store.update_meta(|meta| {
            for (row, value) in &page {
                if let Some(&key) = row.last_chunk()
                    && derive_rows(meta, Key::from_bytes(key), value)?.is_some()
                {
                    meta.remove([UNREAD, row].concat());
                }
            }
            Ok(())
        })?;
        store.flush()?;
        after = page.last().map(|(row, _)| row.clone());
    }
}

/// Returns `None`, and writes nothing, if this release cannot read the entry.
fn derive_rows(meta: &mut Meta<'_>, key: Key, value: &[u8]) -> Result<Option<Applied>, StoreError> {
    let Some(&collection) = value
        .first()
        .and_then(|number| Collection::EACH.get(usize::from(*number)))
    else {
        return Ok(None);
    };
    let files = match collection {
        Collection::Pins => match serde_json::from_slice(&value[1..]) {
            Ok(edit) => additions::apply(meta, key, edit)?,
            Err(_) => return Ok(None),
        },
        _ => {
            meta.insert(
                [&collection.prefix()[..], &key.to_bytes()].concat(),
                value[1..].to_vec(),
            );
            Vec::new()
        }
    };
    Ok(Some(Applied { collection, files }))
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
