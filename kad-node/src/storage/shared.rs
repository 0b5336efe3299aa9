//! The shared set in the store: the layout of its entries, and the rows that are derived from them.
//!
//! An entry is an immutable value with [`Content::SHARED`](kad_core::raw::Content::SHARED). Its first byte is the number of
//! its collection. Its rows are written in the commit of the entry, and do not depend on the order in which entries arrive.

use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use kad_core::Record;
use kad_store::{Meta, StoreError};
use tokio::sync::watch;

use super::pins::PAGE_SIZE;

/// A part of the shared set, with its number in entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Collection {
    Certificates = 0,
    Revocations = 1,
    Services = 2,
    Pins = 3,
}

impl Collection {
    pub(crate) const EACH: [Self; 4] = [Self::Certificates, Self::Revocations, Self::Services, Self::Pins];

    /// The value of an entry.
    pub(crate) fn entry(self, payload: &[u8]) -> Vec<u8> {
        [&[self as u8], payload].concat()
    }

    fn prefix(self) -> Vec<u8> {
        format!("shared/{}/", self as u8).into_bytes()
    }
}

/// The state that the store's thread shares with the tasks of a member.
#[derive(Default)]
pub(crate) struct SharedState {
    /// For each collection; changes when a new entry is durable.
    pub(crate) changes: [watch::Sender<()>; Collection::EACH.len()],
    /// Whether the node has compared the set with another member since it last had no contact.
    pub(crate) is_current: AtomicBool,
}

/// Derives the rows of an entry, and returns its collection. Idempotent. Entries of unknown collections have no rows.
pub(super) fn apply(meta: &mut Meta<'_>, entry: &Record) -> Result<Option<Collection>, StoreError> {
    let value = entry.value();
    let Some(&collection) = value
        .first()
        .and_then(|number| Collection::EACH.get(usize::from(*number)))
    else {
        return Ok(None);
    };
    meta.insert(
        [&collection.prefix()[..], &entry.key().to_bytes()].concat(),
        value[1..].to_vec(),
    );
    Ok(Some(collection))
}

/// The payloads of a collection other than [`Collection::Pins`], in the order of their keys.
pub(crate) fn list(meta: &Meta<'_>, collection: Collection) -> Result<Vec<Bytes>, StoreError> {
    let (mut payloads, mut after) = (Vec::new(), None::<Bytes>);
    loop {
        let page = meta.list(&collection.prefix(), after.as_deref(), PAGE_SIZE)?;
        after = page.get(PAGE_SIZE - 1).map(|(key, _)| key.clone());
        payloads.extend(page.into_iter().map(|(_, payload)| payload));
        if after.is_none() {
            return Ok(payloads);
        }
    }
}
