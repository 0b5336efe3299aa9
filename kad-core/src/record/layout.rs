//! The bytes of a record. All integers are big-endian.
//!
//! ```text
//! immutable  01 00  content:1       value…
//! mutable    01 01  flags:1 owner:32    seq:8 issued:8 expiry:8  salt-length:1 salt…  value…    signature:64
//! provider   01 02  flags:1 provider:32 issued:8 expiry:8        key:32               payload…  signature:64
//! ```
//!
//! Flag bit 0 marks a tombstone (which has no value); all others must be zero.

use core::ops::Range;

use bytes::Bytes;

use super::{
    Announcement, Content, Kind, MAX_MUTABLE_VALUE, MAX_PROVIDER_PAYLOAD, MAX_VALUE,
    MutableVersion, RecordError, ReplicaClass,
};
use crate::crypto::{self, Domain, Keypair, PUBLIC_KEY_BYTES, PublicKey, SIGNATURE_BYTES};
use crate::{Key, UnixTime};

/// The longest salt in bytes.
pub const MAX_SALT: usize = 64;

/// The largest record in bytes: an immutable record with the largest value.
pub const MAX_RECORD: usize = IMMUTABLE_HEADER_BYTES + MAX_VALUE;

/// Most bytes of a record besides its value: 188, for a mutable record with the longest salt.
pub const MAX_RECORD_OVERHEAD: usize = MUTABLE_SALT + MAX_SALT + SIGNATURE_BYTES;

/// Bytes of a mark. As a number it is a `u128` whose lowest 32 bits are zero.
pub const MARK_BYTES: usize = 12;

/// The bits of a `u128` that a mark has.
pub const MARK_MASK: u128 = u128::MAX << (128 - 8 * MARK_BYTES);

/// The bytes of an immutable record before its value.
pub const IMMUTABLE_HEADER_BYTES: usize = 3;

const VERSION: u8 = 1;
const TOMBSTONE: u8 = 1;

const AUTHOR: usize = 3;
const AFTER_AUTHOR: usize = AUTHOR + PUBLIC_KEY_BYTES;
const MUTABLE_SALT: usize = AFTER_AUTHOR + 8 + 8 + 8 + 1;
const PROVIDER_PAYLOAD: usize = AFTER_AUTHOR + 8 + 8 + 32;

/// Bytes that have the layout of a record, with the time at which it expires. Only a
/// [`Record`](super::Record) is verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RawRecord {
    bytes: Bytes,
    expiry: UnixTime,
}

impl RawRecord {
    /// Checks the layout. `expiry` counts for immutable records, whose bytes carry none; signed
    /// ones carry their own.
    ///
    /// # Errors
    /// [`RecordError::Malformed`], [`RecordError::UnknownVersion`], [`RecordError::UnknownKind`] or
    /// [`RecordError::TooLarge`].
    pub fn parse(bytes: Bytes, expiry: UnixTime) -> Result<Self, RecordError> {
        if bytes.len() > MAX_RECORD {
            return Err(RecordError::TooLarge);
        }
        let (&version, &kind) = bytes
            .first()
            .zip(bytes.get(1))
            .ok_or(RecordError::Malformed)?;
        if version != VERSION {
            return Err(RecordError::UnknownVersion);
        }
        let kind = Kind::from_u8(kind).ok_or(RecordError::UnknownKind)?;
        let mut raw = Self { bytes, expiry };
        let limit = match kind {
            Kind::Immutable => MAX_VALUE,
            Kind::Mutable => MAX_MUTABLE_VALUE,
            Kind::Provider => MAX_PROVIDER_PAYLOAD,
        };
        if kind == Kind::Immutable {
            let content = raw.bytes.get(2).ok_or(RecordError::Malformed)?;
            Content::from_u8(*content).ok_or(RecordError::UnknownKind)?;
        } else {
            raw.check_signed_layout(kind)?;
            raw.expiry = UnixTime::from_secs(raw.u64_at(raw.issued_offset() + 8));
        }
        if raw.value().len() > limit {
            Err(RecordError::TooLarge)
        } else {
            Ok(raw)
        }
    }

    fn check_signed_layout(&self, kind: Kind) -> Result<(), RecordError> {
        let smallest = match kind {
            Kind::Mutable => MUTABLE_SALT + SIGNATURE_BYTES,
            _ => PROVIDER_PAYLOAD + SIGNATURE_BYTES,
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

    pub(super) fn immutable(
        content: Content,
        value: &[u8],
        expiry: UnixTime,
    ) -> Result<Self, RecordError> {
        let header = [VERSION, Kind::Immutable as u8, content.to_u8()];
        Self::parse([&header, value].concat().into(), expiry)
    }

    pub(super) fn mutable(
        owner: &Keypair,
        version: &MutableVersion<'_>,
        digest: impl FnOnce(&[u8]) -> [u8; 32],
    ) -> Result<Self, RecordError> {
        if version.salt.len() > MAX_SALT {
            return Err(RecordError::TooLarge);
        }
        let numbers = [
            version.seq,
            version.issued.as_secs(),
            version.expiry.as_secs(),
        ]
        .map(u64::to_be_bytes);
        let fields = [
            numbers.as_flattened(),
            &[version.salt.len() as u8],
            version.salt,
        ];
        Self::sign(Kind::Mutable, owner, &fields, version.value, digest)
    }

    pub(super) fn provider(
        provider: &Keypair,
        announcement: &Announcement<'_>,
        digest: impl FnOnce(&[u8]) -> [u8; 32],
    ) -> Result<Self, RecordError> {
        let times =
            [announcement.issued, announcement.expiry].map(|time| time.as_secs().to_be_bytes());
        let fields = [times.as_flattened(), &announcement.key.to_bytes()];
        Self::sign(
            Kind::Provider,
            provider,
            &fields,
            announcement.payload,
            digest,
        )
    }

    /// A signed record with these fields between its author and its value; a tombstone if there is
    /// no value. `digest` turns the bytes before the signature into the message to sign.
    fn sign(
        kind: Kind,
        author: &Keypair,
        fields: &[&[u8]],
        value: Option<&[u8]>,
        digest: impl FnOnce(&[u8]) -> [u8; 32],
    ) -> Result<Self, RecordError> {
        let header = [VERSION, kind as u8, u8::from(value.is_none()) * TOMBSTONE];
        let public = author.public();
        let fields = fields.concat();
        let value = value.unwrap_or_default();
        let mut bytes = [
            &header[..],
            public.as_bytes(),
            &fields,
            value,
            &[0; SIGNATURE_BYTES],
        ]
        .concat();
        let length = bytes.len() - SIGNATURE_BYTES;
        let (unsigned, signature) = bytes.split_at_mut(length);
        signature.copy_from_slice(&author.sign(&digest(unsigned)));
        Self::parse(bytes.into(), UnixTime::default())
    }

    /// Returns this record with another expiry. A signed record contains its expiry and is returned
    /// unchanged.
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

    /// Its replica class.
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

    /// The digest by which two holders compare their records. Immutable records that differ only in
    /// their expiry have the same.
    #[must_use]
    pub fn digest(&self) -> [u8; 32] {
        crypto::hash(Domain::RecordDigest, &[&self.bytes])
    }

    /// The first 96 bits of the [`digest`](Self::digest), and 32 zero bits: see
    /// [`summary`](crate::summary).
    #[must_use]
    pub fn mark(&self) -> u128 {
        let digest = self.digest();
        u128::from_be_bytes(core::array::from_fn(|index| digest[index])) & MARK_MASK
    }

    /// The version of a mutable record; for providers the second at which it was issued, 0 for
    /// immutable records.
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
        &self.bytes[self.value_range()]
    }

    pub(super) fn value_range(&self) -> Range<usize> {
        match self.kind() {
            Kind::Immutable => IMMUTABLE_HEADER_BYTES..self.bytes.len(),
            Kind::Mutable => {
                let salt = usize::from(self.bytes[MUTABLE_SALT - 1]);
                MUTABLE_SALT + salt..self.bytes.len() - SIGNATURE_BYTES
            }
            Kind::Provider => PROVIDER_PAYLOAD..self.bytes.len() - SIGNATURE_BYTES,
        }
    }

    /// The time of the signature, as the author claims; `None` for immutable records.
    #[must_use]
    pub fn issued(&self) -> Option<UnixTime> {
        self.is_signed()
            .then(|| UnixTime::from_secs(self.u64_at(self.issued_offset())))
    }

    /// The owner or the provider; `None` for immutable records.
    #[must_use]
    pub fn author(&self) -> Option<PublicKey> {
        self.is_signed()
            .then(|| PublicKey::from_bytes(self.array_at(AUTHOR)))
    }

    /// Whether this deletes a mutable record or withdraws an announcement.
    #[must_use]
    pub fn is_tombstone(&self) -> bool {
        self.is_signed() && self.bytes[2] & TOMBSTONE != 0
    }

    /// The salt of a mutable record; empty for the other kinds.
    #[must_use]
    pub fn salt(&self) -> &[u8] {
        match self.kind() {
            Kind::Mutable => &self.bytes[MUTABLE_SALT..self.value_range().start],
            Kind::Immutable | Kind::Provider => &[],
        }
    }

    /// The key of a provider record.
    pub(super) fn provider_key(&self) -> Key {
        Key::from_bytes(self.array_at(PROVIDER_PAYLOAD - 32))
    }

    /// The bytes of a signed record before its signature, and the signature.
    pub(super) fn split_signature(&self) -> (&[u8], [u8; SIGNATURE_BYTES]) {
        let length = self.bytes.len() - SIGNATURE_BYTES;
        (&self.bytes[..length], self.array_at(length))
    }

    fn is_signed(&self) -> bool {
        self.kind() != Kind::Immutable
    }

    /// Where a signed record has the time of its signature. Its expiry follows.
    fn issued_offset(&self) -> usize {
        match self.kind() {
            Kind::Mutable => AFTER_AUTHOR + 8,
            _ => AFTER_AUTHOR,
        }
    }

    fn u64_at(&self, offset: usize) -> u64 {
        u64::from_be_bytes(self.array_at(offset))
    }

    /// A field whose presence [`parse`](Self::parse) has checked.
    fn array_at<const N: usize>(&self, offset: usize) -> [u8; N] {
        let mut bytes = [0; N];
        bytes.copy_from_slice(&self.bytes[offset..offset + N]);
        bytes
    }
}
