//! The requests and responses of a scan. `docs/reference/protocol.md` specifies their encoding.

use alloc::vec::Vec;

use bytes::{Buf as _, BufMut as _, Bytes};

use super::Position;
use crate::{Key, UnixTime};

/// The most records that one request examines.
pub const PAGE_SIZE: usize = 256;

const LIST: u8 = 0;
const ENDED: u8 = 1;
const CHECK: u8 = 2;
const DROP: u8 = 3;
const KEY_BYTES: usize = 32;

/// What a node does with each pair of a page.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Visit {
    /// Names the pair, if it is not a tombstone and its name begins with this prefix. Pages follow the
    /// order of names, after the damaged pairs whose names the node does not know.
    List {
        /// The first bytes of the name.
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
    /// The request for the page that follows a position.
    #[must_use]
    pub fn encode(&self, after: &Position) -> Bytes {
        let mut bytes = Vec::new();
        put_position(&mut bytes, after);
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

    /// The visit of a request, and the position after which its page begins; `None` if the request is invalid.
    #[must_use]
    pub fn decode(mut bytes: Bytes) -> Option<(Self, Position)> {
        let after = take_position(&mut bytes)?;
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
    /// The last position that the page covers; [`Position::END`] for the last page.
    pub last: Position,
    /// The pairs that the visit names: their positions, and their keys in the DHT.
    pub pairs: Vec<(Position, Key)>,
}

impl Page {
    /// A page in the order of keys. `last` is `None` for the last page.
    #[must_use]
    pub fn of_keys(keys: impl IntoIterator<Item = Key>, last: Option<Key>) -> Self {
        let pairs = keys.into_iter().map(|key| (Position::of_key(key), key));
        Self {
            last: last.map_or(Position::END, Position::of_key),
            pairs: pairs.collect(),
        }
    }

    /// The keys of the pairs.
    pub fn into_keys(self) -> impl Iterator<Item = Key> {
        self.pairs.into_iter().map(|(_, key)| key)
    }

    /// The response with this page.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut bytes = Vec::new();
        put_position(&mut bytes, &self.last);
        for (position, key) in &self.pairs {
            put_position(&mut bytes, position);
            bytes.put_slice(&key.to_bytes());
        }
        bytes.into()
    }

    /// `None` unless the bytes are a page that follows this position.
    #[must_use]
    pub fn decode(mut bytes: Bytes, after: &Position) -> Option<Self> {
        let last = take_position(&mut bytes).filter(|last| last > after)?;
        let mut pairs = Vec::new();
        while !bytes.is_empty() {
            let position = take_position(&mut bytes)?;
            let mut key = [0; KEY_BYTES];
            bytes.try_copy_to_slice(&mut key).ok()?;
            if position <= *after || position > last || pairs.len() == PAGE_SIZE {
                return None;
            }
            pairs.push((position, Key::from_bytes(key)));
        }
        Some(Self { last, pairs })
    }
}

fn put_position(bytes: &mut Vec<u8>, position: &Position) {
    bytes.put_u8(position.as_bytes().len() as u8); // `Position::MAX_BYTES` is below 256.
    bytes.put_slice(position.as_bytes());
}

fn take_position(bytes: &mut Bytes) -> Option<Position> {
    let length = usize::from(bytes.try_get_u8().ok()?);
    if length > bytes.len() {
        return None;
    }
    Position::from_bytes(bytes.split_to(length))
}
