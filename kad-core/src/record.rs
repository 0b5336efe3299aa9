//! Records: the signed or content-addressed values that the network stores.
//!
//! The bytes of a record are the same in messages, on disk and under the signature;
//! `docs/protocol.md` specifies them. There are two types, and [`Record::verify`] turns one into
//! the other:
//!
//! ```text
//!   bytes ──RawRecord::parse──►  RawRecord  ──Record::verify──►  Record
//!            (layout only)       from a disk     (hash, signature, dates)    what the core handles
//! ```
//!
//! A [`Record`] exists only after signing or verifying it, so no code needs to check it again.
//! Verification takes a hash (immutable) or a signature check (about 50 µs), so do it on the task
//! that received the bytes.

mod error;
mod layout;
mod precedence;
mod versions;

use core::fmt;
use core::ops::Deref;

use bytes::Bytes;

pub use self::error::RecordError;
pub use self::layout::{
    IMMUTABLE_HEADER_BYTES, MARK_BYTES, MARK_MASK, MAX_RECORD, MAX_RECORD_OVERHEAD, MAX_SALT,
    RawRecord,
};
pub use self::precedence::{Verdict, precedence, put_status};
pub use self::versions::{next_clock_version, next_issued, next_version, renew};
use crate::crypto::{self, Domain, Keypair};
use crate::{Duration, Key, NetworkId, NodeId, Parameters, UnixTime};

/// The largest immutable value in bytes, 256 KiB: a chunk of a file. `docs/performance.md` compares
/// other sizes.
pub const MAX_VALUE: usize = 256 * 1024;

/// The largest value of a mutable record in bytes, 64 KiB. Its writer sends each version to each
/// holder.
pub const MAX_MUTABLE_VALUE: usize = 64 * 1024;

/// The largest payload of a provider record in bytes, enough for a few addresses.
pub const MAX_PROVIDER_PAYLOAD: usize = 1024;

/// How far in the future a record may have been issued: 10 min, as computer clocks differ by that
/// much.
pub const MAX_CLOCK_SKEW: Duration = Duration::from_secs(600);

/// The shortest lifetime of a pinned record: it is renewed after half of it, which takes a lookup
/// and its STOREs.
pub const MIN_PINNED_LIFETIME: Duration = Duration::from_secs(10);

/// The kinds of record, with their numbers in messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Kind {
    /// The key is the hash of the value, so any node can store and verify it.
    Immutable = 0,
    /// The key is the hash of the owner's node id and a salt. The owner signs each version.
    Mutable = 1,
    /// An announcement that a node provides what the key names, signed by that node.
    Provider = 2,
}

impl Kind {
    /// The kind with this number in messages.
    #[must_use]
    pub const fn from_u8(number: u8) -> Option<Self> {
        match number {
            0 => Some(Self::Immutable),
            1 => Some(Self::Mutable),
            2 => Some(Self::Provider),
            _ => None,
        }
    }
}

/// Which setting of the network decides how many nodes hold a record.
///
/// Repair compares each class separately. A new kind of record needs a new class, so that older
/// releases never fetch it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum ReplicaClass {
    /// k nodes.
    #[default]
    All,
    /// [`Config::chunk_replicas`](crate::raw::Config::chunk_replicas) nodes, for the chunks of
    /// files.
    Chunk,
    /// All nodes of a network of members, also those that store nothing else. These values form the
    /// *shared set*: they never expire, and
    /// [`Command::Synchronize`](crate::raw::Command::Synchronize) spreads them. A write goes to k
    /// nodes.
    Shared,
}

impl ReplicaClass {
    /// All classes.
    pub const EACH: [Self; 3] = [Self::All, Self::Chunk, Self::Shared];

    /// The classes whose holders depend on the key.
    pub const PLACED: [Self; 2] = [Self::All, Self::Chunk];

    /// The number of replicas in a network with these settings: at least 1, and at most k.
    pub(crate) fn count(self, k: usize, chunk_replicas: usize) -> usize {
        match self {
            Self::All | Self::Shared => k,
            Self::Chunk => chunk_replicas.max(1).min(k),
        }
    }
}

/// The type of the value of an immutable record. The key is the hash of type and value, so no peer
/// can pass a chunk of a file as an index, or change its replica class. The number of replicas is
/// not a part of the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Content {
    /// Bytes of the application, or a chunk of a file.
    Plain(ReplicaClass),
    /// A node of the tree of a large file. k nodes hold it.
    FileIndex,
}

impl Content {
    /// Bytes of the application that k nodes hold.
    pub const PLAIN: Self = Self::Plain(ReplicaClass::All);

    /// A data chunk or a parity chunk of a file that has several chunks.
    pub const CHUNK: Self = Self::Plain(ReplicaClass::Chunk);

    /// An entry of the [shared set](ReplicaClass::Shared).
    pub const SHARED: Self = Self::Plain(ReplicaClass::Shared);

    /// The number in messages.
    #[must_use]
    pub const fn to_u8(self) -> u8 {
        match self {
            Self::PLAIN => 0,
            Self::FileIndex => 1,
            Self::CHUNK => 2,
            Self::SHARED => 3,
        }
    }

    /// The content with this number in messages.
    #[must_use]
    pub const fn from_u8(number: u8) -> Option<Self> {
        match number {
            0 => Some(Self::PLAIN),
            1 => Some(Self::FileIndex),
            2 => Some(Self::CHUNK),
            3 => Some(Self::SHARED),
            _ => None,
        }
    }

    /// Its replica class.
    #[must_use]
    pub const fn replicas(self) -> ReplicaClass {
        match self {
            Self::Plain(class) => class,
            Self::FileIndex => ReplicaClass::All,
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
    /// The provider for [`Kind::Provider`], else the zero id.
    pub provider: NodeId,
}

/// The rules of a network for its records.
#[derive(Debug, Clone, Copy)]
pub struct Rules {
    /// The network that signatures must name.
    pub network: NetworkId,
    /// The longest lifetime of a record.
    pub max_lifetime: Duration,
    /// The largest value in bytes. A mutable record also has at most [`MAX_MUTABLE_VALUE`].
    pub max_value: usize,
}

impl Rules {
    /// The rules of a network.
    #[must_use]
    pub fn new(network: NetworkId, parameters: &Parameters) -> Self {
        let max_value = (parameters.max_value as usize).min(MAX_VALUE);
        Self {
            network,
            max_lifetime: parameters.max_lifetime,
            max_value,
        }
    }
}

/// A verified record. Cloning is cheap: the bytes are shared.
#[derive(Clone, PartialEq, Eq)]
pub struct Record {
    raw: RawRecord,
    key: Key,
}

impl Record {
    /// An immutable record: the key is the hash of the value.
    ///
    /// # Errors
    /// [`RecordError::TooLarge`], [`RecordError::BadLifetime`] or [`RecordError::Expired`].
    pub fn immutable(
        value: &[u8],
        expiry: UnixTime,
        rules: &Rules,
        now: UnixTime,
    ) -> Result<Self, RecordError> {
        Self::with_content(Content::PLAIN, value, expiry, rules, now)
    }

    /// An immutable record whose value is a node of a file's tree, or is held by fewer nodes.
    ///
    /// # Errors
    /// As [`immutable`](Self::immutable).
    pub fn with_content(
        content: Content,
        value: &[u8],
        expiry: UnixTime,
        rules: &Rules,
        now: UnixTime,
    ) -> Result<Self, RecordError> {
        Self::verify(RawRecord::immutable(content, value, expiry)?, rules, now)
    }

    /// A version of the mutable record that `owner` has under `salt`. The greatest `seq` wins
    /// everywhere.
    ///
    /// # Errors
    /// [`RecordError::TooLarge`] (value or salt), [`RecordError::BadLifetime`] or
    /// [`RecordError::Expired`].
    pub fn mutable(
        owner: &Keypair,
        version: &MutableVersion<'_>,
        rules: &Rules,
        now: UnixTime,
    ) -> Result<Self, RecordError> {
        let key = mutable_key(owner.node_id(), version.salt);
        let digest = |unsigned: &[u8]| signed_digest(&rules.network, key, unsigned);
        Self::verify(RawRecord::mutable(owner, version, digest)?, rules, now)
    }

    /// The announcement that `provider` has what the key names, with an optional payload such as
    /// addresses.
    ///
    /// # Errors
    /// [`RecordError::TooLarge`] (payload), [`RecordError::BadLifetime`] or
    /// [`RecordError::Expired`].
    pub fn provider(
        provider: &Keypair,
        announcement: &Announcement<'_>,
        rules: &Rules,
        now: UnixTime,
    ) -> Result<Self, RecordError> {
        let digest = |unsigned: &[u8]| signed_digest(&rules.network, announcement.key, unsigned);
        Self::verify(
            RawRecord::provider(provider, announcement, digest)?,
            rules,
            now,
        )
    }

    /// Verifies a record: sizes, dates, and the hash or the signature.
    ///
    /// # Errors
    /// The first check that failed; see [`RecordError`].
    pub fn verify(raw: RawRecord, rules: &Rules, now: UnixTime) -> Result<Self, RecordError> {
        if raw.value().len() > rules.max_value {
            return Err(RecordError::TooLarge);
        }
        if raw.expiry() <= now {
            return Err(RecordError::Expired);
        }
        let longest = rules.max_lifetime.as_secs();
        let Some((author, issued)) = raw.author().zip(raw.issued()) else {
            if raw.expiry().secs_since(now) > longest {
                return Err(RecordError::BadLifetime);
            }
            let key = immutable_key(raw.content(), raw.value());
            return Ok(Self { raw, key });
        };
        if issued > now + MAX_CLOCK_SKEW {
            return Err(RecordError::FromTheFuture);
        }
        let lifetime = raw.expiry().secs_since(issued);
        let backwards = raw.expiry() < issued;
        if backwards || lifetime > longest || (raw.is_tombstone() && lifetime < longest) {
            return Err(RecordError::BadLifetime);
        }
        let key = match raw.kind() {
            Kind::Provider => raw.provider_key(),
            Kind::Mutable | Kind::Immutable => {
                mutable_key(NodeId::from_public_key(&author), raw.salt())
            }
        };
        let (unsigned, signature) = raw.split_signature();
        if !author.verifies(&signed_digest(&rules.network, key, unsigned), &signature) {
            return Err(RecordError::BadSignature);
        }
        Ok(Self { raw, key })
    }

    /// Returns this immutable value with a new expiry. A signed record contains its expiry and is
    /// returned unchanged.
    #[must_use]
    pub fn with_expiry(&self, expiry: UnixTime) -> Self {
        let raw = self.raw.with_expiry(expiry);
        Self { raw, key: self.key }
    }

    /// The key.
    #[must_use]
    pub const fn key(&self) -> Key {
        self.key
    }

    /// The slot of the record in a store.
    #[must_use]
    pub fn slot(&self) -> Slot {
        let provider = self.author().filter(|_| self.kind() == Kind::Provider);
        let provider = provider
            .as_ref()
            .map_or_else(NodeId::default, NodeId::from_public_key);
        Slot {
            key: self.key,
            kind: self.kind(),
            provider,
        }
    }

    /// The value, or the payload of a provider; empty for a tombstone. Shares the memory of the
    /// record.
    #[must_use]
    pub fn value(&self) -> Bytes {
        self.as_bytes().slice(self.value_range())
    }

    /// The bytes with the expiry, for a store or a codec.
    #[must_use]
    pub const fn as_raw(&self) -> &RawRecord {
        &self.raw
    }
}

/// A record has the fields of its bytes.
impl Deref for Record {
    type Target = RawRecord;

    fn deref(&self) -> &RawRecord {
        &self.raw
    }
}

impl fmt::Debug for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Record")
            .field("kind", &self.kind())
            .field("key", &self.key)
            .field("seq", &self.seq())
            .field("bytes", &self.as_bytes().len())
            .finish_non_exhaustive()
    }
}

/// One version of a mutable record.
#[derive(Debug, Clone, Copy)]
pub struct MutableVersion<'a> {
    /// Distinguishes the records of one owner, at most [`MAX_SALT`] bytes. The empty salt is that
    /// of the peer record, whose key is the node id of the owner.
    pub salt: &'a [u8],
    /// The sequence number, which grows with each version.
    pub seq: u64,
    /// The time at which this version was signed.
    pub issued: UnixTime,
    /// The time at which it expires. A tombstone needs exactly the longest lifetime of the network.
    pub expiry: UnixTime,
    /// The value, or `None` to delete the record.
    pub value: Option<&'a [u8]>,
}

/// The announcement of a provider.
#[derive(Debug, Clone, Copy)]
pub struct Announcement<'a> {
    /// The key of what it provides.
    pub key: Key,
    /// The time of the signature. The newest announcement wins.
    pub issued: UnixTime,
    /// The time at which it expires. A withdrawal needs exactly the longest lifetime of the
    /// network.
    pub expiry: UnixTime,
    /// A payload of at most [`MAX_PROVIDER_PAYLOAD`] bytes, or `None` to withdraw the announcement.
    pub payload: Option<&'a [u8]>,
}

/// The key of an immutable value.
#[must_use]
pub fn immutable_key(content: Content, value: &[u8]) -> Key {
    Key::from_bytes(crypto::hash(
        Domain::ImmutableValue,
        &[&[content.to_u8()], value],
    ))
}

/// The key of the mutable record that `owner` has under `salt`. The empty salt is that of the peer
/// record.
#[must_use]
pub fn mutable_key(owner: NodeId, salt: &[u8]) -> Key {
    match salt {
        [] => owner.to_key(),
        _ => Key::from_bytes(crypto::hash(Domain::MutableKey, &[&owner.to_bytes(), salt])),
    }
}

/// The signed message: a hash of the network, the key and all bytes before the signature.
fn signed_digest(network: &NetworkId, key: Key, unsigned: &[u8]) -> [u8; 32] {
    crypto::hash(
        Domain::RecordSignature,
        &[network.as_bytes(), &key.to_bytes(), unsigned],
    )
}
