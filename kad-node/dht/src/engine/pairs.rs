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
const ENDED: u8 = 1;
const CHECK: u8 = 2;
const DROP: u8 = 3;
const KEY_BYTES: usize = 32;

pub(crate) fn protocol() -> Protocol {
    Protocol::new("nautilus-kad/pairs/1").expect("the name is valid")
}

/// What a node does with each pair of a page.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Visit {
    /// Names the pair, if it is not a tombstone and its key begins with this prefix.
    List { prefix: Bytes },
    /// Names the pair, if it never expires and has had no value since this time.
    Ended { before: UnixTime },
    /// Names the pairs among these keys that are leased, or that have had a value since this time.
    Check { before: UnixTime, keys: Vec<Key> },
    /// Removes and names the pairs among these keys that [`Ended`](Self::Ended) names.
    Drop { before: UnixTime, keys: Vec<Key> },
}

impl Visit {
    /// The request for the page that follows a key.
    pub(crate) fn encode(&self, after: Key) -> Bytes {
        let mut bytes = after.to_bytes().to_vec();
        let (tag, before) = match self {
            Self::List { prefix } => {
                bytes.put_u8(LIST);
                bytes.put_slice(prefix);
                return bytes.into();
            }
            Self::Ended { before } => (ENDED, before),
            Self::Check { before, .. } => (CHECK, before),
            Self::Drop { before, .. } => (DROP, before),
        };

        bytes.put_u8(tag);
        bytes.put_u64_le(before.as_secs());
        for key in self.keys().unwrap_or_default() {
            bytes.put_slice(&key.to_bytes());
        }
        bytes.into()
    }

    fn decode(mut bytes: Bytes) -> Option<(Self, Key)> {
        let mut after = [0; KEY_BYTES];
        bytes.try_copy_to_slice(&mut after).ok()?;
        let after = Key::from_bytes(after);
        let tag = bytes.try_get_u8().ok()?;
        if tag == LIST {
            return Some((Self::List { prefix: bytes }, after));
        }

        let before = UnixTime::from_secs(bytes.try_get_u64_le().ok()?);
        let (keys, rest) = bytes.as_chunks::<KEY_BYTES>();
        if keys.len() > PAGE_SIZE || !rest.is_empty() {
            return None;
        }
        let keys = Vec::from_iter(keys.iter().copied().map(Key::from_bytes));
        let visit = match tag {
            ENDED => Self::Ended { before },
            CHECK => Self::Check { before, keys },
            DROP => Self::Drop { before, keys },
            _ => return None,
        };
        Some((visit, after))
    }

    /// The keys that make up the only page, unless the visit walks through the whole store.
    fn keys(&self) -> Option<&[Key]> {
        match self {
            Self::List { .. } | Self::Ended { .. } => None,
            Self::Check { keys, .. } | Self::Drop { keys, .. } => Some(keys),
        }
    }

    /// Whether it concerns a stored pair. `read` returns `None` for a damaged record.
    fn selects(
        &self,
        entry: &Entry,
        now: UnixTime,
        read: impl FnOnce() -> Result<Option<RawRecord>, StoreError>,
    ) -> Result<bool, StoreError> {
        let has_ended = |raw: RawRecord, before: UnixTime| {
            let deleted = raw.issued().filter(|_| raw.is_tombstone());
            entry.lease_ttl.is_none() && deleted.unwrap_or_else(|| raw.end()) <= now.min(before)
        };
        Ok(match self {
            Self::List { .. } if entry.is_tombstone => false,
            // Another holder may have an intact replica.
            Self::List { prefix } => {
                prefix.is_empty() || read()?.is_none_or(|raw| raw.name().starts_with(prefix))
            }
            Self::Ended { before } | Self::Drop { before, .. } => {
                entry.never_expires() && read()?.is_some_and(|raw| has_ended(raw, *before))
            }
            // A damaged value may become readable again, so its tombstone has to stay.
            Self::Check { before, .. } => {
                !entry.is_tombstone && read()?.is_none_or(|raw| !has_ended(raw, *before))
            }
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
    let (entries, last) = match visit.keys() {
        Some(keys) => (entries_of(reader, keys)?, Page::END),
        None => entries_after(reader, after)?,
    };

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
    Ok((selected, last))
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

/// A page of entries of all kinds, and the last key that it covers.
fn entries_after(reader: &Reader, after: Key) -> Result<(Vec<(Slot, Entry)>, Key), StoreError> {
    let last_slot = Scan::keys(after, after, 1).last;
    let (mut entries, next) = reader.entries(&Scan::all(PAGE_SIZE).after(last_slot))?;

    // The page may end among the records that precede the pair of its last key.
    if let Some(next) = next.filter(|next| next.kind < Kind::KeyValue) {
        entries.extend(entries_of(reader, &[next.key])?);
    }
    Ok((entries, next.map_or(Page::END, |next| next.key)))
}
