//! The requests and responses of a scan. `docs/reference/protocol.md` specifies their encoding.

use alloc::vec::Vec;

use bytes::{Buf as _, BufMut as _, Bytes};

use crate::{Key, UnixTime};

/// The records of any kind that one request examines.
pub const PAGE_SIZE: usize = 256;

const LIST: u8 = 0;
const ENDED: u8 = 1;
const CHECK: u8 = 2;
const DROP: u8 = 3;
const KEY_BYTES: usize = 32;

/// What a node does with each pair of a page.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Visit {
    /// Names the pair, if it is not a tombstone and its key begins with this prefix.
    List {
        /// The first bytes of the key.
        prefix: Bytes,
    },
    /// Names the pair, if it never expires and has had no value since this time.
    Ended {
        /// The time.
        before: UnixTime,
    },
    /// Names the pairs among these keys that are leased, or that have had a value since this time.
    Check {
        /// The time.
        before: UnixTime,
        /// The hashes of the keys, at most [`PAGE_SIZE`].
        keys: Vec<Key>,
    },
    /// Removes and names the pairs among these keys that [`Ended`](Self::Ended) names.
    Drop {
        /// The time.
        before: UnixTime,
        /// The hashes of the keys, at most [`PAGE_SIZE`].
        keys: Vec<Key>,
    },
}

impl Visit {
    /// The request for the page that follows a key.
    #[must_use]
    pub fn encode(&self, after: Key) -> Bytes {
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

    /// The visit of a request, and the key after which its page begins; `None` if the request is invalid.
    #[must_use]
    pub fn decode(mut bytes: Bytes) -> Option<(Self, Key)> {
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

    /// The keys that make up the only page, unless the visit covers the whole store.
    #[must_use]
    pub fn keys(&self) -> Option<&[Key]> {
        match self {
            Self::List { .. } | Self::Ended { .. } => None,
            Self::Check { keys, .. } | Self::Drop { keys, .. } => Some(keys),
        }
    }
}

/// The answer to a [`Visit`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Page {
    /// The last key that the page covers; [`Page::END`] for the last page.
    pub last: Key,
    /// The hashes of the keys that the visit names.
    pub keys: Vec<Key>,
}

impl Page {
    /// The key after which the first page begins. No hash is known to have this value.
    pub const START: Key = Key::from_limbs([0; 4]);
    /// The last key of the last page.
    pub const END: Key = Key::from_limbs([u64::MAX; 4]);

    /// The response with this page.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let keys = [&self.last].into_iter().chain(&self.keys);
        keys.flat_map(|key| key.to_bytes()).collect()
    }

    /// `None` unless the bytes are a page that follows this key.
    #[must_use]
    pub fn decode(bytes: &[u8], after: Key) -> Option<Self> {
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
