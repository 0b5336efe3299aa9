//! What the database records about objects.

use std::fmt;
use std::ops::Range;
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;

use crate::StoreError;

/// The keys of `Table::Meta` that begin with `objects/`.
pub(super) const RESERVED: Range<&[u8]> = b"objects/".as_slice()..b"objects0".as_slice();

/// The keys of the deletion queue.
pub(super) const QUEUE: Range<&[u8]> = b"objects/queue/".as_slice()..b"objects/queue0".as_slice();

/// Rows in one read of the database: at most 4 MiB of inline bodies.
pub(super) const PAGE_ROWS: usize = 1024;

/// The first byte of a row of `Table::Bodies`.
const INLINE: u8 = 0;
const OBJECT: u8 = 1;

/// The random name of a store or an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Id(u128);

impl Id {
    pub(super) const MAX: Self = Self(u128::MAX);

    pub(super) fn random() -> Result<Self, StoreError> {
        let mut bytes = [0; 16];
        getrandom::fill(&mut bytes).map_err(StoreError::backend)?;
        Ok(Self(u128::from_be_bytes(bytes)))
    }

    pub(super) fn from_bytes(bytes: &[u8]) -> Result<Self, StoreError> {
        Ok(Self(u128::from_be_bytes(
            bytes.try_into().map_err(|_| malformed())?,
        )))
    }

    pub(super) fn from_hex(text: &str) -> Option<Self> {
        u128::from_str_radix(text, 16).ok().map(Self)
    }

    pub(super) fn to_bytes(self) -> [u8; 16] {
        self.0.to_be_bytes()
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// A row of `Table::Bodies`.
pub(super) enum Body {
    Inline(Bytes),
    Object(Id),
}

impl Body {
    pub(super) fn encode(&self) -> Bytes {
        match self {
            Self::Inline(body) => [&[INLINE], &body[..]].concat().into(),
            Self::Object(name) => [&[OBJECT], &name.to_bytes()[..]].concat().into(),
        }
    }

    pub(super) fn decode(row: &Bytes) -> Result<Self, StoreError> {
        match row.split_first() {
            Some((&INLINE, _)) => Ok(Self::Inline(row.slice(1..))),
            Some((&OBJECT, name)) => Id::from_bytes(name).map(Self::Object),
            _ => Err(malformed()),
        }
    }

    /// The object that a row names. A damaged row names no object, so that it can be replaced.
    pub(super) fn object_of(row: &Bytes) -> Option<Id> {
        match Self::decode(row) {
            Ok(Self::Object(name)) => Some(name),
            _ => None,
        }
    }
}

/// prefix time:8 name:16, with the time at which the row of the object was removed.
pub(super) fn queue_key(removed: SystemTime, name: Id) -> Bytes {
    let seconds = removed
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs();
    [QUEUE.start, &seconds.to_be_bytes(), &name.to_bytes()]
        .concat()
        .into()
}

/// The name in a [`queue_key`]; `None` if the key is damaged.
pub(super) fn queued_object(key: &[u8]) -> Option<Id> {
    Id::from_bytes(key.get(QUEUE.start.len() + 8..)?).ok()
}

fn malformed() -> StoreError {
    StoreError::Corrupt {
        what: "a row does not contain the name of an object".to_owned(),
    }
}
