//! The bytes of a record. All integers are big-endian.
//!
//! ```text
//! immutable  01 00    content:1                                                           value…
//! signed     01 01    flags:1 owner:32    version:8 issued:8 expiry:8       length:1 salt… value… signature:64
//! provider   01 02    flags:1 provider:32 version:8 issued:8 expiry:8       length:1 key…  value… signature:64
//! key-value  01 03    flags:1 writer:32   version:8 issued:8 expiry:8 end:8 length:2 key…  value… signature:64
//! typed      01 type  flags:1 subkey:32   version:8          expiry:8       length:2 key…  value…
//! ```
//!
//! Flag bit 0 marks a tombstone, which has a signature and no value. Bit 1 marks a signed record that
//! never expires, because it hides a permanent version; its field `expiry` has the end of its value. All
//! other flags must be zero. The field after `length` is the *name* of the record, from which its key is derived.

use alloc::vec::Vec;
use core::ops::{Range, RangeInclusive};

use bytes::Bytes;

use super::{
    Checked, Content, Kind, MAX_CLOCK_SKEW, MAX_KEY, MAX_PROVIDER_PAYLOAD, MAX_SIGNED_VALUE,
    MAX_TYPED_VALUE, MAX_VALUE, RecordError, RecordTypeId, ReplicaClass, chosen_key, immutable_key,
    signed_key,
};
use crate::crypto::{self, Domain, Keypair, PUBLIC_KEY_BYTES, PublicKey, SIGNATURE_BYTES};
use crate::id::ID_BYTES;
use crate::{Key, NodeId, Subkey, UnixTime};

/// The longest salt in bytes.
pub const MAX_SALT: usize = 64;

/// The largest record in bytes: an immutable record with the largest value.
pub const MAX_RECORD: usize = IMMUTABLE_HEADER_BYTES + MAX_VALUE;

/// Most bytes by which a record exceeds the largest value of its network: 188, for a signed record
/// with the longest salt. A longer key leaves less space for its value.
pub const MAX_RECORD_OVERHEAD: usize = SIGNED_LENGTH + 1 + MAX_SALT + SIGNATURE_BYTES;

/// Bytes of a mark. As a number it is a `u128` whose lowest 32 bits are zero.
pub const MARK_BYTES: usize = 12;

/// The bits of a `u128` that a mark has.
pub const MARK_MASK: u128 = u128::MAX << (128 - 8 * MARK_BYTES);

/// The bytes of an immutable record before its value.
pub const IMMUTABLE_HEADER_BYTES: usize = 3;

const VERSION: u8 = 1;
const TOMBSTONE: u8 = 1;
const KEPT: u8 = 2;

// The offsets of fields.
const KIND: usize = 1;
const FLAGS: usize = 2;
const AUTHOR_OR_SUBKEY: usize = 3;
const VERSION_NUMBER: usize = AUTHOR_OR_SUBKEY + PUBLIC_KEY_BYTES;
const ISSUED: usize = VERSION_NUMBER + 8;
const SIGNED_EXPIRY: usize = ISSUED + 8;
const SIGNED_LENGTH: usize = SIGNED_EXPIRY + 8;
const END: usize = SIGNED_EXPIRY + 8;
const KEY_VALUE_LENGTH: usize = END + 8;
const TYPED_EXPIRY: usize = VERSION_NUMBER + 8;
const TYPED_LENGTH: usize = TYPED_EXPIRY + 8;

/// What distinguishes the layouts of the kinds.
struct Layout {
    /// The bytes with the length of the name, which follows them.
    length_field: Range<usize>,
    name_lengths: RangeInclusive<usize>,
    max_value: usize,
    signature_bytes: usize,
}

impl Layout {
    const fn of(kind: Kind) -> Self {
        match kind {
            Kind::Immutable => Self {
                length_field: IMMUTABLE_HEADER_BYTES..IMMUTABLE_HEADER_BYTES,
                name_lengths: 0..=0,
                max_value: MAX_VALUE,
                signature_bytes: 0,
            },
            Kind::Signed => Self {
                length_field: SIGNED_LENGTH..SIGNED_LENGTH + 1,
                name_lengths: 0..=MAX_SALT,
                max_value: MAX_SIGNED_VALUE,
                signature_bytes: SIGNATURE_BYTES,
            },
            Kind::Provider => Self {
                length_field: SIGNED_LENGTH..SIGNED_LENGTH + 1,
                name_lengths: ID_BYTES..=ID_BYTES,
                max_value: MAX_PROVIDER_PAYLOAD,
                signature_bytes: SIGNATURE_BYTES,
            },
            Kind::KeyValue => Self {
                length_field: KEY_VALUE_LENGTH..KEY_VALUE_LENGTH + 2,
                name_lengths: 1..=MAX_KEY,
                max_value: MAX_SIGNED_VALUE,
                signature_bytes: SIGNATURE_BYTES,
            },
            Kind::Application(_) => Self {
                length_field: TYPED_LENGTH..TYPED_LENGTH + 2,
                name_lengths: 1..=MAX_KEY,
                max_value: MAX_TYPED_VALUE,
                signature_bytes: 0,
            },
        }
    }

    /// Where a record has its name. The bytes must include the length field.
    fn name_range(&self, bytes: &[u8]) -> Range<usize> {
        let digits = bytes[self.length_field.clone()].iter();
        let length = digits.fold(0, |length, digit| length << 8 | usize::from(*digit));
        self.length_field.end..self.length_field.end + length
    }

    /// Fails unless a name and a value have valid sizes.
    fn check_sizes(&self, kind: Kind, name: &[u8], value: &[u8]) -> Result<(), RecordError> {
        if !self.name_lengths.contains(&name.len()) {
            return Err(match kind {
                Kind::Signed => RecordError::SaltTooLong,
                _ => RecordError::BadKeyLength,
            });
        }
        if value.len() > self.max_value {
            return Err(RecordError::TooLarge);
        }
        Ok(())
    }

    /// Appends the length of a name, the name and a value.
    fn append(&self, bytes: &mut Vec<u8>, name: &[u8], value: &[u8]) {
        let length = name.len().to_be_bytes();
        bytes.reserve_exact(
            self.length_field.len() + name.len() + value.len() + self.signature_bytes,
        );
        bytes.extend_from_slice(&length[length.len() - self.length_field.len()..]);
        bytes.extend_from_slice(name);
        bytes.extend_from_slice(value);
    }
}

/// The fields of a signed record, without its author.
#[derive(Debug, Clone, Copy)]
pub(super) struct SignedFields<'a> {
    pub(super) kind: Kind,
    pub(super) name: &'a [u8],
    pub(super) version: u64,
    pub(super) issued: UnixTime,
    pub(super) expiry: UnixTime,
    /// Differs from `expiry` only in a key-value pair, and in a signed record that never expires.
    pub(super) end: UnixTime,
    /// `None` for a tombstone.
    pub(super) value: Option<&'a [u8]>,
}

/// Bytes that have the layout of a record, with the time at which it expires. Only a
/// [`Record`](super::Record) is verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RawRecord {
    bytes: Bytes,
    expiry: UnixTime,
}

impl RawRecord {
    /// Checks the layout. `expiry` counts for immutable records, whose bytes carry none; the other
    /// kinds carry their own.
    ///
    /// # Errors
    /// [`RecordError::Malformed`], [`RecordError::UnknownVersion`], [`RecordError::UnknownKind`] or
    /// [`RecordError::TooLarge`].
    pub fn parse(bytes: Bytes, expiry: UnixTime) -> Result<Self, RecordError> {
        if bytes.len() > MAX_RECORD {
            return Err(RecordError::TooLarge);
        }
        let &[version, kind, ..] = &bytes[..] else {
            return Err(RecordError::Malformed);
        };
        if version != VERSION {
            return Err(RecordError::UnknownVersion);
        }
        let kind = Kind::from_u8(kind).ok_or(RecordError::UnknownKind)?;
        let layout = Layout::of(kind);
        if bytes.len() < layout.length_field.end {
            return Err(RecordError::Malformed);
        }
        let name = layout.name_range(&bytes);
        if !layout.name_lengths.contains(&name.len())
            || bytes.len() < name.end + layout.signature_bytes
        {
            return Err(RecordError::Malformed);
        }
        let mut raw = Self { bytes, expiry };
        raw.check_flags()?;
        if raw.value().len() > layout.max_value {
            return Err(RecordError::TooLarge);
        }
        raw.expiry = match kind {
            Kind::Immutable => expiry,
            Kind::Signed if raw.bytes[FLAGS] == KEPT => UnixTime::NEVER,
            Kind::Signed | Kind::Provider | Kind::KeyValue => raw.time_at(SIGNED_EXPIRY),
            Kind::Application(_) => raw.time_at(TYPED_EXPIRY),
        };
        Ok(raw)
    }

    fn check_flags(&self) -> Result<(), RecordError> {
        match (self.kind(), self.bytes[FLAGS]) {
            (Kind::Immutable, content) => match Content::from_u8(content) {
                Some(_) => Ok(()),
                None => Err(RecordError::UnknownKind),
            },
            (_, 0) => Ok(()),
            (Kind::Signed, KEPT) if self.end() != UnixTime::NEVER => Ok(()),
            (_, TOMBSTONE) if self.is_signed() && self.value().is_empty() => Ok(()),
            _ => Err(RecordError::Malformed),
        }
    }

    pub(super) fn immutable(
        content: Content,
        value: &[u8],
        expiry: UnixTime,
    ) -> Result<Self, RecordError> {
        let header = [VERSION, Kind::Immutable.to_u8(), content.to_u8()];
        Self::parse([&header, value].concat().into(), expiry)
    }

    /// A signed record. `digest` turns the bytes before the signature into the message to sign.
    pub(super) fn sign(
        author: &Keypair,
        fields: &SignedFields<'_>,
        digest: impl FnOnce(&[u8]) -> [u8; 32],
    ) -> Result<Self, RecordError> {
        let layout = Layout::of(fields.kind);
        let value = fields.value.unwrap_or_default();
        layout.check_sizes(fields.kind, fields.name, value)?;
        let is_kept = fields.kind == Kind::Signed && fields.end < fields.expiry;
        let (flags, expiry) = match fields.value {
            None => (TOMBSTONE, fields.expiry),
            Some(_) if is_kept => (KEPT, fields.end),
            Some(_) => (0, fields.expiry),
        };

        let mut bytes = Vec::from([VERSION, fields.kind.to_u8(), flags]);
        bytes.extend(author.public().as_bytes());
        bytes.extend(fields.version.to_be_bytes());
        bytes.extend(fields.issued.as_secs().to_be_bytes());
        bytes.extend(expiry.as_secs().to_be_bytes());
        if fields.kind == Kind::KeyValue {
            bytes.extend(fields.end.as_secs().to_be_bytes());
        }
        layout.append(&mut bytes, fields.name, value);
        let signature = author.sign(&digest(&bytes));
        bytes.extend(signature);
        Self::parse(bytes.into(), fields.expiry)
    }

    /// A record of an application's type. `check` is called only if the sizes are valid.
    pub(super) fn typed(
        id: RecordTypeId,
        key: &[u8],
        value: &[u8],
        check: impl FnOnce() -> Result<Checked, RecordError>,
    ) -> Result<Self, RecordError> {
        let kind = Kind::Application(id);
        let layout = Layout::of(kind);
        layout.check_sizes(kind, key, value)?;
        let checked = check()?;
        let mut bytes = Vec::from([VERSION, kind.to_u8(), 0]);
        bytes.extend(checked.subkey.to_bytes());
        bytes.extend(checked.version.to_be_bytes());
        bytes.extend(checked.expiry.as_secs().to_be_bytes());
        layout.append(&mut bytes, key, value);
        Self::parse(bytes.into(), checked.expiry)
    }

    /// Returns this immutable value with another expiry. A record of another kind contains its
    /// expiry, and is returned unchanged.
    #[must_use]
    pub fn with_expiry(&self, expiry: UnixTime) -> Self {
        let mut raw = self.clone();
        if self.kind() == Kind::Immutable {
            raw.expiry = expiry;
        }
        raw
    }

    /// The kind of record.
    #[must_use]
    pub fn kind(&self) -> Kind {
        // `parse` has checked the number.
        Kind::from_u8(self.bytes[KIND]).unwrap_or(Kind::Immutable)
    }

    /// The content of an immutable record; [`Content::PLAIN`] for the other kinds.
    #[must_use]
    pub fn content(&self) -> Content {
        match self.kind() {
            Kind::Immutable => Content::from_u8(self.bytes[FLAGS]).unwrap_or(Content::PLAIN),
            _ => Content::PLAIN,
        }
    }

    /// Its replica class.
    #[must_use]
    pub fn replicas(&self) -> ReplicaClass {
        match self.kind() {
            Kind::Immutable => self.content().replicas(),
            kind => kind.replicas(),
        }
    }

    /// The time at which holders drop it.
    #[must_use]
    pub const fn expiry(&self) -> UnixTime {
        self.expiry
    }

    /// The time from which readers no longer get its value. That is its [`expiry`](Self::expiry),
    /// except that holders may keep a pair or a signed record for longer, to hide its predecessors.
    #[must_use]
    pub fn end(&self) -> UnixTime {
        match self.kind() {
            Kind::KeyValue => self.time_at(END),
            Kind::Signed => self.time_at(SIGNED_EXPIRY),
            _ => self.expiry,
        }
    }

    /// Whether it has a value for readers at this time: it is not a tombstone, and has not
    /// [ended](Self::end).
    #[must_use]
    pub fn is_live(&self, now: UnixTime) -> bool {
        !self.is_tombstone() && self.end() > now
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
    /// [`summary`](crate::replication::summary).
    #[must_use]
    pub fn mark(&self) -> u128 {
        let digest = self.digest();
        u128::from_be_bytes(core::array::from_fn(|index| digest[index])) & MARK_MASK
    }

    /// The version; 0 for immutable records.
    #[must_use]
    pub fn version(&self) -> u64 {
        match self.kind() {
            Kind::Immutable => 0,
            _ => u64::from_be_bytes(self.array_at(VERSION_NUMBER)),
        }
    }

    /// The value, or a provider's payload.
    #[must_use]
    pub fn value(&self) -> &[u8] {
        let layout = Layout::of(self.kind());
        let start = layout.name_range(&self.bytes).end;
        &self.bytes[start..self.bytes.len() - layout.signature_bytes]
    }

    /// The bytes that the writer has chosen to name the record: the key of a key-value pair or of a
    /// typed record, the salt of a signed record, or the key of a provider record. Empty for
    /// immutable records.
    #[must_use]
    pub fn name(&self) -> &[u8] {
        &self.bytes[Layout::of(self.kind()).name_range(&self.bytes)]
    }

    /// The salt of a signed record; empty for the other kinds.
    #[must_use]
    pub fn salt(&self) -> &[u8] {
        match self.kind() {
            Kind::Signed => self.name(),
            _ => &[],
        }
    }

    /// The time of the signature, as the author claims; `None` for immutable and typed records.
    #[must_use]
    pub fn issued(&self) -> Option<UnixTime> {
        self.is_signed().then(|| self.time_at(ISSUED))
    }

    /// The time that must not be in the future: when the record was [issued](Self::issued), or the
    /// version of a key-value pair if that is later. Any peer may write a pair, so no version may
    /// be out of reach of the next writer.
    ///
    /// Only trusted peers store a record that never expires, and they outbid any version. A permanent
    /// record has no date at all, so that no clock can hide it.
    #[must_use]
    pub fn date(&self) -> Option<UnixTime> {
        let issued = self.issued().filter(|_| !self.is_permanent())?;
        if self.kind() == Kind::KeyValue && self.expiry != UnixTime::NEVER {
            return Some(issued.max(UnixTime::from_micros(self.version())));
        }
        Some(issued)
    }

    /// Whether the record has a TTL, and was signed by a clock that was more than [`MAX_CLOCK_SKEW`]
    /// ahead of `now`. A node has such a record only if its own clock has gone back.
    #[must_use]
    pub fn is_postdated(&self, now: UnixTime) -> bool {
        !self.is_permanent() && self.issued() > Some(now + MAX_CLOCK_SKEW)
    }

    /// Only a pair or a signed record can be permanent.
    fn is_permanent(&self) -> bool {
        self.kind().has_one_version() && self.end() == UnixTime::NEVER
    }

    /// Whether this is a pair that no writer of an open network could outbid. Such a pair is valid if it
    /// never expires, but must not be taken from a stranger.
    #[must_use]
    pub fn is_out_of_reach(&self, now: UnixTime) -> bool {
        self.kind() == Kind::KeyValue
            && self.expiry == UnixTime::NEVER
            && UnixTime::from_micros(self.version()) > now + MAX_CLOCK_SKEW
    }

    /// Whether a holder that has sent this record must have another clock than this node, which
    /// refuses the record with `error`. A record may also just have expired on its way.
    #[cfg(any(feature = "wire", feature = "serde"))]
    pub(crate) fn shows_wrong_clock(&self, error: RecordError, now: UnixTime) -> bool {
        match error {
            RecordError::FromTheFuture => true,
            RecordError::Expired => self.expiry + super::CLOCK_TOLERANCE < now,
            // A typed record has no date, so it seems to last too long.
            RecordError::BadTtl => matches!(self.kind(), Kind::Application(_)),
            _ => false,
        }
    }

    /// The owner, provider or writer; `None` for immutable and typed records.
    #[must_use]
    pub fn author(&self) -> Option<PublicKey> {
        self.is_signed()
            .then(|| PublicKey::from_bytes(self.array_at(AUTHOR_OR_SUBKEY)))
    }

    /// The id of a provider, or the subkey of a typed record; [`Subkey::NONE`] for the other kinds.
    #[must_use]
    pub fn subkey(&self) -> Subkey {
        match self.kind() {
            Kind::Provider => self.author_id().into(),
            Kind::Application(_) => Subkey::from_bytes(self.array_at(AUTHOR_OR_SUBKEY)),
            Kind::Immutable | Kind::Signed | Kind::KeyValue => Subkey::NONE,
        }
    }

    /// Whether this deletes a signed record or a key-value pair, or withdraws an announcement.
    #[must_use]
    pub fn is_tombstone(&self) -> bool {
        self.is_signed() && self.bytes[FLAGS] & TOMBSTONE != 0
    }

    /// Computes the key under which the record belongs. That takes a hash of the name, or of the
    /// whole value of an immutable record.
    #[must_use]
    pub fn derive_key(&self) -> Key {
        match self.kind() {
            Kind::Immutable => immutable_key(self.content(), self.value()),
            Kind::Signed => signed_key(self.author_id(), self.name()),
            Kind::Provider => Key::from_bytes(self.array_at(SIGNED_LENGTH + 1)),
            Kind::KeyValue | Kind::Application(_) => chosen_key(self.name()),
        }
    }

    /// The bytes of a signed record before its signature, and the signature.
    pub(super) fn split_signature(&self) -> (&[u8], [u8; SIGNATURE_BYTES]) {
        let length = self.bytes.len() - SIGNATURE_BYTES;
        (&self.bytes[..length], self.array_at(length))
    }

    fn is_signed(&self) -> bool {
        matches!(self.kind(), Kind::Signed | Kind::Provider | Kind::KeyValue)
    }

    /// The node id of the author of a signed record.
    fn author_id(&self) -> NodeId {
        NodeId::from_public_key(&PublicKey::from_bytes(self.array_at(AUTHOR_OR_SUBKEY)))
    }

    fn time_at(&self, offset: usize) -> UnixTime {
        UnixTime::from_secs(u64::from_be_bytes(self.array_at(offset)))
    }

    /// A field whose presence [`parse`](Self::parse) has checked.
    fn array_at<const N: usize>(&self, offset: usize) -> [u8; N] {
        let mut bytes = [0; N];
        bytes.copy_from_slice(&self.bytes[offset..offset + N]);
        bytes
    }
}
