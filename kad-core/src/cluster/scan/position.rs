//! The order in which a scan visits pairs.

use bytes::Bytes;

use crate::Key;
use crate::record::chosen_key;

const BY_KEY: u8 = 0;
const BY_NAME: u8 = 1;

/// The bytes of its key that tell a long name from others with the same head.
const KEY_BYTES_OF_LONG_NAME: usize = 16;

/// The place of a pair in a scan, which is the same on all machines. Positions are compared byte by byte.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position(Bytes);

impl Position {
    /// The position after which the first page begins.
    pub const START: Self = Self(Bytes::new());

    /// The last position of the last page.
    pub const END: Self = Self(Bytes::from_static(&[u8::MAX]));

    /// The first bytes of a name, by which names are sorted.
    pub const HEAD_BYTES: usize = 55;

    /// The length of the longest position.
    pub const MAX_BYTES: usize = 1 + Self::HEAD_BYTES + KEY_BYTES_OF_LONG_NAME;

    /// The position of a pair in the order of the DHT's keys. It precedes all positions of names.
    #[must_use]
    pub fn of_key(key: Key) -> Self {
        Self([&[BY_KEY], &key.to_bytes()[..]].concat().into())
    }

    /// The position of a pair in the order of names, which are the keys that users choose.
    #[must_use]
    pub fn of_name(name: &[u8]) -> Self {
        if name.len() <= Self::HEAD_BYTES {
            return Self::first_with_prefix(name);
        }
        let key = &chosen_key(name).to_bytes()[..KEY_BYTES_OF_LONG_NAME];
        Self([&[BY_NAME], &name[..Self::HEAD_BYTES], key].concat().into())
    }

    /// The bytes with which the positions of all names with this prefix begin.
    #[must_use]
    pub fn first_with_prefix(prefix: &[u8]) -> Self {
        let head = &prefix[..prefix.len().min(Self::HEAD_BYTES)];
        Self([&[BY_NAME], head].concat().into())
    }

    /// `None` if the bytes are too many, or sort after [`END`](Self::END).
    #[must_use]
    pub fn from_bytes(bytes: Bytes) -> Option<Self> {
        Some(Self(bytes)).filter(|it| it.0.len() <= Self::MAX_BYTES && *it <= Self::END)
    }

    /// The encoding, which sorts like the position.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// The key of a position that [`of_key`](Self::of_key) has returned.
    #[must_use]
    pub fn key(&self) -> Option<Key> {
        let key = self.0.strip_prefix(&[BY_KEY])?;
        key.try_into().ok().map(Key::from_bytes)
    }

    /// The head of the name of a position that [`of_name`](Self::of_name) has returned.
    #[must_use]
    pub fn head(&self) -> Option<&[u8]> {
        let name = self.0.strip_prefix(&[BY_NAME])?;
        Some(&name[..name.len().min(Self::HEAD_BYTES)])
    }
}
