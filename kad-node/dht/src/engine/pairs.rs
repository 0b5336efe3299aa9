//! Answers the requests of a [scan](kad_core::cluster::scan) from this node's store, a page at a time.
//! Only trusted peers get them.

use std::sync::Arc;

use bytes::Bytes;
use kad_core::cluster::scan::{PAGE_SIZE, Page, Position, Visit};
use kad_core::record::{RawRecord, Slot};
use kad_core::{Key, Kind, UnixTime};
use kad_net::quic::Protocol;
use kad_store::{Entry, Reader, Scan, StoreError};

use crate::NodeError;
use crate::environment::Environment;
use crate::storage::Storage;

pub(crate) fn protocol() -> Protocol {
    Protocol::new("nautilus-kad/pairs/1").expect("the name is valid")
}

#[derive(Clone)]
pub(crate) struct PairsServer {
    pub(crate) reader: Reader,
    pub(crate) storage: Arc<Storage>,
    pub(crate) environment: Environment,
}

impl PairsServer {
    /// `None` if the request is invalid, or if the store fails.
    pub(crate) async fn answer(self, request: Bytes) -> Option<Bytes> {
        let (visit, after) = Visit::decode(request)?;
        let page = self.visit(visit, after).await.ok()?;
        Some(page.encode())
    }

    pub(crate) async fn visit(&self, visit: Visit, after: Position) -> Result<Page, NodeError> {
        let reader = self.reader.clone();
        if let Visit::List { prefix } = visit {
            let read = move || reader.names(&prefix, &after, PAGE_SIZE);
            return Ok(self.environment.blocking(read).await??);
        }

        let is_drop = matches!(visit, Visit::Drop { .. });
        let now = self.environment.now();
        let read = move || select(&reader, &visit, after.key(), now);
        let (selected, last) = self.environment.blocking(read).await??;

        let page = Page::of_keys(selected.iter().map(|(slot, _)| slot.key), last);
        if is_drop && !selected.is_empty() {
            self.storage.remove_unleased(selected).await?;
        }
        Ok(page)
    }
}

/// The slots and the marks of pairs, and the last key that their page covers unless it is the last page.
type Selection = (Vec<(Slot, u128)>, Option<Key>);

fn select(
    reader: &Reader,
    visit: &Visit,
    after: Option<Key>,
    now: UnixTime,
) -> Result<Selection, StoreError> {
    let (entries, last) = match visit.keys() {
        Some(keys) => (entries_of(reader, keys)?, None),
        None => entries_after(reader, after)?,
    };

    let mut selected = Vec::new();
    for (slot, entry) in entries {
        let read = || match reader.get(&slot) {
            Err(StoreError::Corrupt { .. }) => Ok(None),
            stored => Ok(stored?.map(|stored| stored.raw)),
        };
        if slot.kind == Kind::KeyValue && selects(visit, &entry, now, read)? {
            selected.push((slot, entry.mark));
        }
    }
    Ok((selected, last))
}

/// Whether a visit concerns a stored pair. `read` returns `None` for a damaged record.
fn selects(
    visit: &Visit,
    entry: &Entry,
    now: UnixTime,
    read: impl FnOnce() -> Result<Option<RawRecord>, StoreError>,
) -> Result<bool, StoreError> {
    let has_ended = |raw: RawRecord, before: UnixTime| {
        let deleted = raw.issued().filter(|_| raw.is_tombstone());
        // A store that misses a drop checks only its pairs from before that drop. So the version has
        // to be old too, as it exceeds the date of each value that it hides.
        let written = UnixTime::from_micros(raw.version());
        let ended = deleted.unwrap_or_else(|| raw.end()).max(written);
        entry.lease_ttl.is_none() && ended <= now.min(before)
    };
    Ok(match visit {
        Visit::List { .. } => !entry.is_tombstone,
        Visit::Ended { before } | Visit::Drop { before, .. } => {
            entry.never_expires() && read()?.is_some_and(|raw| has_ended(raw, *before))
        }
        // A damaged value may become readable again, so its tombstone has to stay.
        Visit::Check { before, .. } => {
            !entry.is_tombstone && read()?.is_none_or(|raw| !has_ended(raw, *before))
        }
    })
}

/// The entries of the pairs under these keys.
fn entries_of(reader: &Reader, keys: &[Key]) -> Result<Vec<(Slot, Entry)>, StoreError> {
    let mut entries = Vec::new();
    for &key in keys {
        let slot = Slot::new(key, Kind::KeyValue);
        entries.extend(reader.entry(&slot)?.map(|entry| (slot, entry)));
    }
    Ok(entries)
}

/// Entries, and the last key that their page covers unless it is the last page.
type EntryPage = (Vec<(Slot, Entry)>, Option<Key>);

/// A page of entries of all kinds.
fn entries_after(reader: &Reader, after: Option<Key>) -> Result<EntryPage, StoreError> {
    let mut scan = Scan::all(PAGE_SIZE);
    if let Some(after) = after {
        scan = scan.after(Scan::keys(after, after, 1).last);
    }
    let (mut entries, next) = reader.entries(&scan)?;

    // The page may end among the records that precede the pair of its last key.
    if let Some(next) = next.filter(|next| next.kind < Kind::KeyValue) {
        entries.extend(entries_of(reader, &[next.key])?);
    }
    Ok((entries, next.map(|next| next.key)))
}
