//! The bytes of a record. All integers are big-endian.
//!
//! ```text
//! immutable  01 00  content:1       value…
//! mutable    01 01  flags:1 owner:32    seq:8 issued:8 expiry:8  salt-length:1 salt…  value…    signature:64
//! provider   01 02  flags:1 provider:32 issued:8 expiry:8        key:32               payload…  signature:64
//! ```
//!
//! Flag bit 0 marks a tombstone (which has no value); all others must be zero.

use alloc::vec::Vec;

use bytes::Bytes;

use super::{
    Announcement, Content, Kind, MAX_PROVIDER_PAYLOAD, MAX_VALUE, MutableVersion, RecordError, ReplicaClass,
};
use crate::crypto::{self, Domain, PUBLIC_KEY_BYTES, PublicKey, SIGNATURE_BYTES};
use crate::{Key, UnixTime};

/// The longest salt in bytes.
pub const MAX_SALT: usize = 64;

/// The largest record in bytes: a mutable one with the longest salt and the largest value.
pub const MAX_RECORD: usize = MUTABLE_SALT + MAX_SALT + MAX_VALUE + SIGNATURE_BYTES;

/// Bytes of a mark. As a number it is a `u128` whose other bits are zero, the lowest 32.
pub const MARK_BYTES: usize = 12;

/// The bits of a `u128` that a mark has.
pub const MARK_MASK: u128 = u128::MAX << (128 - 8 * MARK_BYTES);

const VERSION: u8 = 1;
const TOMBSTONE: u8 = 1;

const IMMUTABLE_VALUE: usize = 3;
const AUTHOR: usize = 3;
const AFTER_AUTHOR: usize = AUTHOR + PUBLIC_KEY_BYTES;
const MUTABLE_SALT: usize = AFTER_AUTHOR + 8 + 8 + 8 + 1;
const PROVIDER_PAYLOAD: usize = AFTER_AUTHOR + 8 + 8 + 32;

/// Bytes that have the layout of a record, with the time at which it expires. Only a [`Record`](super::Record) is
/// verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RawRecord {
    bytes: Bytes,
    expiry: UnixTime,
}

/// The fields that only signed records have.
pub(super) struct Signed {
    pub(super) author: PublicKey,
    pub(super) issued: UnixTime,
    pub(super) tombstone: bool,
    pub(super) signature: [u8; SIGNATURE_BYTES],
}

impl RawRecord {
    /// Checks the layout. `expiry` counts for immutable records, whose bytes carry none; signed ones carry their own.
    ///
    /// # Errors
    /// [`RecordError::Malformed`], [`RecordError::UnknownVersion`], [`RecordError::UnknownKind`] or
    /// [`RecordError::TooLarge`].
    pub fn parse(bytes: Bytes, expiry: UnixTime) -> Result<Self, RecordError> {
        if bytes.len() > MAX_RECORD {
            return Err(RecordError::TooLarge);
        }
        let (&version, &kind) = bytes.first().zip(bytes.get(1)).ok_or(RecordError::Malformed)?;
        if version != VERSION {
            return Err(RecordError::UnknownVersion);
        }
        let kind = Kind::from_u8(kind).ok_or(RecordError::UnknownKind)?;
        let mut raw = Self { bytes, expiry };
        let limit = match kind {
            Kind::Immutable | Kind::Mutable => MAX_VALUE,
            Kind::Provider => MAX_PROVIDER_PAYLOAD,
        };
        if kind == Kind::Immutable {
            let content = raw.bytes.get(2).ok_or(RecordError::Malformed)?;
            Content::from_u8(*content).ok_or(RecordError::UnknownKind)?;
        } else {
            raw.check_signed_layout(kind)?;
            raw.expiry = UnixTime::from_secs(raw.u64_at(match kind {
                Kind::Provider => AFTER_AUTHOR + 8,
                Kind::Mutable | Kind::Immutable => AFTER_AUTHOR + 16,
            }));
        }
        match raw.value().len() > limit {
            true => Err(RecordError::TooLarge),
            false => Ok(raw),
        }
    }

    fn check_signed_layout(&self, kind: Kind) -> Result<(), RecordError> {
        let smallest = SIGNATURE_BYTES
            + if kind == Kind::Mutable {
                MUTABLE_SALT
            } else {
                PROVIDER_PAYLOAD
            };
        if self.bytes.len() < smallest {
            return Err(RecordError::Malformed);
        }
        if kind == Kind::Mutable {
            let salt = usize::from(self.bytes[MUTABLE_SALT - 1]);
            if salt > MAX_SALT || self.bytes.len() < smallest + salt {
                return Err(RecordError::Malformed);
            }
        }
        let flags = self.bytes[2];
        if flags & !TOMBSTONE != 0 || (flags & TOMBSTONE != 0 && !self.value().is_empty()) {
            return Err(RecordError::Malformed);
        }
        Ok(())
    }

    pub(super) fn immutable(content: Content, value: &[u8], expiry: UnixTime) -> Result<Self, RecordError> {
        let mut bytes = Vec::with_capacity(IMMUTABLE_VALUE + value.len());
        bytes.extend([VERSION, Kind::Immutable as u8, content.to_u8()]);
        bytes.extend(value);
        Self::parse(bytes.into(), expiry)
    }

    pub(super) fn mutable(
        owner: &PublicKey,
        version: &MutableVersion<'_>,
        sign: impl FnOnce(&[u8]) -> [u8; SIGNATURE_BYTES],
    ) -> Result<Self, RecordError> {
        let salt = u8::try_from(version.salt.len())
            .ok()
            .filter(|&n| usize::from(n) <= MAX_SALT);
        let salt = salt.ok_or(RecordError::TooLarge)?;
        let value = version.value.unwrap_or_default();
        let mut bytes = Vec::with_capacity(MUTABLE_SALT + version.salt.len() + value.len() + SIGNATURE_BYTES);
        bytes.extend([
            VERSION,
            Kind::Mutable as u8,
            u8::from(version.value.is_none()) * TOMBSTONE,
        ]);
        bytes.extend(owner.as_bytes());
        bytes.extend(version.seq.to_be_bytes());
        bytes.extend(version.issued.as_secs().to_be_bytes());
        bytes.extend(version.expiry.as_secs().to_be_bytes());
        bytes.push(salt);
        bytes.extend(version.salt);
        bytes.extend(value);
        let signature = sign(&bytes);
        bytes.extend(signature);
        Self::parse(bytes.into(), version.expiry)
    }

    pub(super) fn provider(
        provider: &PublicKey,
        announcement: &Announcement<'_>,
        sign: impl FnOnce(&[u8]) -> [u8; SIGNATURE_BYTES],
    ) -> Result<Self, RecordError> {
        let payload = announcement.payload.unwrap_or_default();
        let mut bytes = Vec::with_capacity(PROVIDER_PAYLOAD + payload.len() + SIGNATURE_BYTES);
        bytes.extend([
            VERSION,
            Kind::Provider as u8,
            u8::from(announcement.payload.is_none()) * TOMBSTONE,
        ]);
        bytes.extend(provider.as_bytes());
        bytes.extend(announcement.issued.as_secs().to_be_bytes());
        bytes.extend(announcement.expiry.as_secs().to_be_bytes());
        bytes.extend(announcement.key.to_bytes());
        bytes.extend(payload);
        let signature = sign(&bytes);
        bytes.extend(signature);
        Self::parse(bytes.into(), announcement.expiry)
    }

    /// The same bytes with another expiry. Signed records contain theirs, and are returned unchanged.
    #[must_use]
    pub fn with_expiry(&self, expiry: UnixTime) -> Self {
        match self.kind() {
            Kind::Immutable => Self {
                expiry,
                ..self.clone()
            },
            Kind::Mutable | Kind::Provider => self.clone(),
        }
    }

    /// The kind of record.
    #[must_use]
    pub fn kind(&self) -> Kind {
        match self.bytes[1] {
            0 => Kind::Immutable,
            1 => Kind::Mutable,
            _ => Kind::Provider,
        }
    }

    /// The content of an immutable record; [`Content::PLAIN`] for the other kinds.
    #[must_use]
    pub fn content(&self) -> Content {
        let content = match self.kind() {
            Kind::Immutable => Content::from_u8(self.bytes[2]),
            Kind::Mutable | Kind::Provider => None,
        };
        content.unwrap_or(Content::PLAIN)
    }

    /// How many nodes hold it.
    #[must_use]
    pub fn replicas(&self) -> ReplicaClass {
        self.content().replicas()
    }

    /// The time at which it expires.
    #[must_use]
    pub const fn expiry(&self) -> UnixTime {
        self.expiry
    }

    /// The canonical bytes.
    #[must_use]
    pub const fn as_bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// The digest by which two holders compare their records. Immutable records that differ only in their expiry have
    /// the same.
    #[must_use]
    pub fn digest(&self) -> [u8; 32] {
        crypto::hash(Domain::RecordDigest, &[&self.bytes])
    }

    /// The first 96 bits of the [`digest`](Self::digest), and 32 zero bits: see [`summary`](crate::summary).
    #[must_use]
    pub fn mark(&self) -> u128 {
        let [first, ..] = *self.digest().as_chunks::<16>().0 else {
            return 0;
        };
        u128::from_be_bytes(first) & MARK_MASK
    }

    /// The version of a mutable record; for providers the second at which it was issued, 0 for immutable records.
    #[must_use]
    pub fn seq(&self) -> u64 {
        match self.kind() {
            Kind::Immutable => 0,
            Kind::Mutable | Kind::Provider => self.u64_at(AFTER_AUTHOR),
        }
    }

    /// The value, or a provider's payload.
    #[must_use]
    pub fn value(&self) -> &[u8] {
        let (start, end) = self.value_range();
        &self.bytes[start..end]
    }

    pub(super) fn value_bytes(&self) -> Bytes {
        let (start, end) = self.value_range();
        self.bytes.slice(start..end)
    }

    fn value_range(&self) -> (usize, usize) {
        match self.kind() {
            Kind::Immutable => (IMMUTABLE_VALUE, self.bytes.len()),
            Kind::Mutable => {
                let salt = usize::from(self.bytes[MUTABLE_SALT - 1]);
                (MUTABLE_SALT + salt, self.bytes.len() - SIGNATURE_BYTES)
            }
            Kind::Provider => (PROVIDER_PAYLOAD, self.bytes.len() - SIGNATURE_BYTES),
        }
    }

    /// The time of the signature, as the author claims; `None` for immutable records.
    #[must_use]
    pub fn issued(&self) -> Option<UnixTime> {
        self.signed().map(|signed| signed.issued)
    }

    /// The owner or the provider; `None` for immutable records.
    #[must_use]
    pub fn author(&self) -> Option<PublicKey> {
        self.signed().map(|signed| signed.author)
    }

    /// Whether this deletes a mutable record or withdraws an announcement.
    #[must_use]
    pub fn is_tombstone(&self) -> bool {
        self.kind() != Kind::Immutable && self.bytes[2] & TOMBSTONE != 0
    }

    /// The salt of a mutable record; empty for the other kinds.
    #[must_use]
    pub fn salt(&self) -> &[u8] {
        match self.kind() {
            Kind::Mutable => &self.bytes[MUTABLE_SALT..self.value_range().0],
            Kind::Immutable | Kind::Provider => &[],
        }
    }

    pub(super) fn provider_key(&self) -> Option<Key> {
        let bytes = self.bytes.get(PROVIDER_PAYLOAD - 32..PROVIDER_PAYLOAD)?;
        bytes.try_into().ok().map(Key::from_bytes)
    }

    pub(super) fn signed(&self) -> Option<Signed> {
        if self.kind() == Kind::Immutable {
            return None;
        }
        let issued = self.u64_at(match self.kind() {
            Kind::Provider => AFTER_AUTHOR,
            Kind::Mutable | Kind::Immutable => AFTER_AUTHOR + 8,
        });
        Some(Signed {
            author: PublicKey::from_bytes(self.bytes[AUTHOR..AFTER_AUTHOR].try_into().ok()?),
            issued: UnixTime::from_secs(issued),
            tombstone: self.is_tombstone(),
            signature: self.bytes[self.bytes.len() - SIGNATURE_BYTES..].try_into().ok()?,
        })
    }

    pub(super) fn unsigned_bytes(&self) -> &[u8] {
        match self.kind() {
            Kind::Immutable => &self.bytes,
            Kind::Mutable | Kind::Provider => &self.bytes[..self.bytes.len() - SIGNATURE_BYTES],
        }
    }

    fn u64_at(&self, offset: usize) -> u64 {
        let mut bytes = [0; 8];
        bytes.copy_from_slice(&self.bytes[offset..offset + 8]);
        u64::from_be_bytes(bytes)
    }
}
