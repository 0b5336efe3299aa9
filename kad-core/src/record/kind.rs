//! The kinds of record, their replica classes, and the slots of records in a store.

use core::fmt;

use super::RecordTypeId;
use crate::{Key, Subkey};

/// The kinds of record. The protocol fixes this list, so a store may match it exhaustively; further
/// records are [application types](Self::Application).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Kind {
    /// The key is the hash of the value, so any node can store and verify it.
    Immutable,
    /// The key is the hash of the owner's node id and a salt. The owner signs each version.
    Signed,
    /// An announcement that a node provides what the key names, signed by that node.
    Provider,
    /// A value under a key of the writer's choice. Any node may write it, and signs its version.
    KeyValue,
    /// A record of one of the application's [types](super::RecordType).
    Application(RecordTypeId),
}

impl Kind {
    /// The number in messages and in stores. Numbers sort like kinds.
    #[must_use]
    pub const fn to_u8(self) -> u8 {
        match self {
            Self::Immutable => 0,
            Self::Signed => 1,
            Self::Provider => 2,
            Self::KeyValue => 3,
            Self::Application(id) => id.to_u8(),
        }
    }

    /// The kind with this number.
    #[must_use]
    pub const fn from_u8(number: u8) -> Option<Self> {
        match (number, RecordTypeId::from_u8(number)) {
            (0, _) => Some(Self::Immutable),
            (1, _) => Some(Self::Signed),
            (2, _) => Some(Self::Provider),
            (3, _) => Some(Self::KeyValue),
            (_, Some(id)) => Some(Self::Application(id)),
            (_, None) => None,
        }
    }

    /// Whether a key may have many records of this kind, which are read in pages.
    #[must_use]
    pub const fn has_subkeys(self) -> bool {
        matches!(self, Self::Provider | Self::Application(_))
    }

    /// The replica class of its records. That of an immutable value depends on its [`Content`].
    #[must_use]
    pub const fn replicas(self) -> ReplicaClass {
        match self {
            Self::Immutable | Self::Signed | Self::Provider => ReplicaClass::All,
            Self::KeyValue => ReplicaClass::KeyValue,
            Self::Application(id) => ReplicaClass::Application(id),
        }
    }

    /// Whether a key has one record of this kind, which newer versions replace.
    pub(crate) const fn has_one_version(self) -> bool {
        matches!(self, Self::Signed | Self::KeyValue)
    }

    /// Whether any node may write a record of this kind, as far as this crate knows.
    pub(crate) const fn has_many_writers(self) -> bool {
        matches!(self, Self::KeyValue | Self::Application(_))
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Immutable => f.write_str("value"),
            Self::Signed => f.write_str("signed record"),
            Self::Provider => f.write_str("provider"),
            Self::KeyValue => f.write_str("key-value pair"),
            Self::Application(id) => write!(f, "record of type {}", id.to_u8()),
        }
    }
}

/// A set of records that repair compares separately. The class decides how many nodes hold a record.
///
/// A kind of record that only some nodes know has a class of its own, so that the other nodes
/// neither fetch nor count its records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum ReplicaClass {
    /// k nodes.
    #[default]
    All,
    /// [`Config::chunk_replicas`](crate::Config::chunk_replicas) nodes. A *chunk* is a part of a
    /// large object, for which k replicas would take too much space.
    Chunk,
    /// All nodes that accept this class, also those that store nothing else. These values form the
    /// *shared set*: they never expire, and
    /// [`Command::Synchronize`](crate::Command::Synchronize) spreads them. A write goes to k
    /// nodes.
    Shared,
    /// k of the nodes that hold [key-value pairs](Kind::KeyValue).
    KeyValue,
    /// k of the nodes that know this [type](Kind::Application).
    Application(RecordTypeId),
}

impl ReplicaClass {
    /// The classes that all nodes know, and whose holders depend on the key.
    pub const PLACED: [Self; 2] = [Self::All, Self::Chunk];

    /// The number in messages and in stores. Numbers sort like classes.
    #[must_use]
    pub const fn to_u8(self) -> u8 {
        match self {
            Self::All => 0,
            Self::Chunk => 1,
            Self::Shared => 2,
            Self::KeyValue => 3,
            Self::Application(id) => id.to_u8(),
        }
    }

    /// The class with this number.
    #[must_use]
    pub const fn from_u8(number: u8) -> Option<Self> {
        match (number, RecordTypeId::from_u8(number)) {
            (0, _) => Some(Self::All),
            (1, _) => Some(Self::Chunk),
            (2, _) => Some(Self::Shared),
            (3, _) => Some(Self::KeyValue),
            (_, Some(id)) => Some(Self::Application(id)),
            (_, None) => None,
        }
    }

    /// The kind of its records, if a node may lack that kind.
    #[must_use]
    pub const fn optional_kind(self) -> Option<Kind> {
        match self {
            Self::All | Self::Chunk | Self::Shared => None,
            Self::KeyValue => Some(Kind::KeyValue),
            Self::Application(id) => Some(Kind::Application(id)),
        }
    }

    /// The number of replicas in a network with these settings: at least 1, and at most k.
    pub(crate) fn count(self, k: usize, chunk_replicas: usize) -> usize {
        match self {
            Self::Chunk => chunk_replicas.max(1).min(k),
            Self::All | Self::Shared | Self::KeyValue | Self::Application(_) => k,
        }
    }
}

/// The type of the value of an immutable record. The key is the hash of type and value, so no peer
/// can pass a chunk as an index, or change its replica class. The number of replicas is not a part
/// of the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Content {
    /// Bytes of the application. The classes of optional kinds count as [`ReplicaClass::All`].
    Plain(ReplicaClass),
    /// An inner node of a Merkle tree: a value that lists the keys of other values, in a format of
    /// the application's choice. k nodes hold it.
    Index,
}

impl Content {
    /// Bytes of the application that k nodes hold.
    pub const PLAIN: Self = Self::Plain(ReplicaClass::All);

    /// A [chunk](ReplicaClass::Chunk) of a large object.
    pub const CHUNK: Self = Self::Plain(ReplicaClass::Chunk);

    /// An entry of the [shared set](ReplicaClass::Shared).
    pub const SHARED: Self = Self::Plain(ReplicaClass::Shared);

    /// The number in messages.
    #[must_use]
    pub const fn to_u8(self) -> u8 {
        match self {
            Self::Index => 1,
            Self::CHUNK => 2,
            Self::SHARED => 3,
            Self::Plain(_) => 0,
        }
    }

    /// The content with this number in messages.
    #[must_use]
    pub const fn from_u8(number: u8) -> Option<Self> {
        match number {
            0 => Some(Self::PLAIN),
            1 => Some(Self::Index),
            2 => Some(Self::CHUNK),
            3 => Some(Self::SHARED),
            _ => None,
        }
    }

    /// Its replica class.
    #[must_use]
    pub const fn replicas(self) -> ReplicaClass {
        match self {
            Self::CHUNK => ReplicaClass::Chunk,
            Self::SHARED => ReplicaClass::Shared,
            Self::Plain(_) | Self::Index => ReplicaClass::All,
        }
    }
}

/// Identifies a record in a store. All versions of a record have the same slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Slot {
    /// The key. It comes first, so that slots sort by key.
    pub key: Key,
    /// The kind of record.
    pub kind: Kind,
    /// The id of a provider, or the subkey that the type of an application has returned.
    /// [`Subkey::NONE`] for the other kinds.
    pub subkey: Subkey,
}

impl Slot {
    /// The slot of a record without a subkey.
    #[must_use]
    pub const fn new(key: Key, kind: Kind) -> Self {
        let subkey = Subkey::NONE;
        Self { key, kind, subkey }
    }
}
