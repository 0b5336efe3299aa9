//! Answers the calls that walk through the key-value pairs of this node's store, a page at a time.
//! Only trusted peers get them. `docs/reference/protocol.md` specifies the messages.

use std::sync::Arc;

use bytes::{Buf as _, BufMut as _, Bytes};
use kad_core::record::{RawRecord, Slot};
use kad_core::{Key, Kind, UnixTime};
use kad_net::quic::Protocol;
use kad_store::{Entry, Reader, Scan, StoreError};

use crate::NodeError;
use crate::environment::Environment;
use crate::storage::Storage;

/// The records of any kind that one request examines.
const PAGE_SIZE: usize = 256;

const LIST: u8 = 0;
const DROP: u8 = 1;
const KEY_BYTES: usize = 32;

pub(crate) fn protocol() -> Protocol {
    Protocol::new("nautilus-kad/pairs/1").expect("the name is valid")
}

/// What a node does with each pair of a page.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Visit {
    /// Names the pair, if it is not a tombstone and its key begins with this prefix.
    List { prefix: Bytes },
    /// Removes and names the version, if it never expires and has had no value since this time.
    Drop { before: UnixTime },
}

impl Visit {
    /// The request for the page that follows a key.
    pub(crate) fn encode(&self, after: Key) -> Bytes {
        let mut bytes = after.to_bytes().to_vec();
        match self {
            Self::List { prefix } => {
                bytes.put_u8(LIST);
                bytes.put_slice(prefix);
            }
            Self::Drop { before } => {
                bytes.put_u8(DROP);
                bytes.put_u64(before.as_secs());
            }
        }
        bytes.into()
    }

    fn decode(mut bytes: Bytes) -> Option<(Self, Key)> {
        let mut after = [0; KEY_BYTES];
        bytes.try_copy_to_slice(&mut after).ok()?;
        let visit = match bytes.try_get_u8().ok()? {
            LIST => Self::List { prefix: bytes },
            DROP => Self::Drop {
                before: UnixTime::from_secs(bytes.try_get_u64().ok()?),
            },
            _ => return None,
        };
        Some((visit, Key::from_bytes(after)))
    }

    /// Whether it concerns a stored pair. `read` returns `None` for a damaged record.
    fn selects(
        &self,
        entry: &Entry,
        now: UnixTime,
        read: impl FnOnce() -> Result<Option<RawRecord>, StoreError>,
    ) -> Result<bool, StoreError> {
        Ok(match self {
            Self::List { .. } if entry.is_tombstone => false,
            // Another holder may have an intact replica.
            Self::List { prefix } => {
                prefix.is_empty() || read()?.is_none_or(|raw| raw.name().starts_with(prefix))
            }
            Self::Drop { .. } if !entry.never_expires() || entry.lease_ttl.is_some() => false,
            Self::Drop { before } => read()?.is_some_and(|raw| {
                let deleted = raw.issued().filter(|_| raw.is_tombstone());
                deleted.unwrap_or_else(|| raw.end()) <= now.min(*before)
            }),
        })
    }
}

/// The answer to a [`Visit`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Page {
    /// The last key that the page covers; [`Page::END`] for the last page.
    pub(crate) last: Key,
    pub(crate) keys: Vec<Key>,
}

impl Page {
    /// The key after which the first page begins. No hash is known to have this value.
    pub(crate) const START: Key = Key::from_limbs([0; 4]);
    pub(crate) const END: Key = Key::from_limbs([u64::MAX; 4]);

    fn encode(&self) -> Bytes {
        let keys = [&self.last].into_iter().chain(&self.keys);
        keys.flat_map(|key| key.to_bytes()).collect()
    }

    /// `None` unless the bytes are a page that follows this key.
    pub(crate) fn decode(bytes: &[u8], after: Key) -> Option<Self> {
        let ([last, keys @ ..], []) = bytes.as_chunks::<KEY_BYTES>() else {
            return None;
        };
        let last = Key::from_bytes(*last);
        let keys = Vec::from_iter(keys.iter().copied().map(Key::from_bytes));

        let is_valid = last > after
            && keys.len() <= PAGE_SIZE
            && keys.iter().all(|&key| after < key && key <= last);
        is_valid.then_some(Self { last, keys })
    }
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

    pub(crate) async fn visit(&self, visit: Visit, after: Key) -> Result<Page, NodeError> {
        let is_drop = matches!(visit, Visit::Drop { .. });
        let reader = self.reader.clone();
        let now = self.environment.now();
        let read = move || select(&reader, &visit, after, now);
        let (selected, last) = self.environment.blocking(read).await??;

        let keys = selected.iter().map(|(slot, _)| slot.key).collect();
        if is_drop && !selected.is_empty() {
            self.storage.remove_unleased(selected).await?;
        }
        Ok(Page { last, keys })
    }
}

/// The slots and the marks of pairs, and the last key that their page covers.
type Selection = (Vec<(Slot, u128)>, Key);

fn select(
    reader: &Reader,
    visit: &Visit,
    after: Key,
    now: UnixTime,
) -> Result<Selection, StoreError> {
    let last_slot = Scan::keys(after, after, 1).last;
    let (mut entries, next) = reader.entries(&Scan::all(PAGE_SIZE).after(last_slot))?;

    // The page may end among the records that precede the pair of its last key.
    if let Some(next) = next.filter(|next| next.kind < Kind::KeyValue) {
        let slot = Slot::new(next.key, Kind::KeyValue);
        entries.extend(reader.entry(&slot)?.map(|entry| (slot, entry)));
    }

    let mut selected = Vec::new();
    for (slot, entry) in entries {
        let read = || match reader.get(&slot) {
            Err(StoreError::Corrupt { .. }) => Ok(None),
            stored => Ok(stored?.map(|stored| stored.raw)),
        };
        if slot.kind == Kind::KeyValue && visit.selects(&entry, now, read)? {
            selected.push((slot, entry.mark));
        }
    }
    Ok((selected, next.map_or(Page::END, |next| next.key)))
}
