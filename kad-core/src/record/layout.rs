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
//! The field after `length` is the *name* of the record, from which its key is derived. In an
//! announcement, the name of an instance may follow the key.
//!
//! | flag bit | kinds | meaning |
//! |---|---|---|
//! | 0 | all but immutable | A tombstone. It has no value, except that a typed record keeps its value as the proof. |
//! | 1 | signed, typed | `expiry` is a *horizon*, which may be beyond the maximum TTL. |
//! | 2 | signed | The 8 bytes before the signature are the *condition* of a compare-and-swap. |
//!
//! All other flags must be zero.

use alloc::vec::Vec;
use core::ops::{Range, RangeInclusive};

use bytes::Bytes;

use super::{
    Checked, Content, Kind, MAX_CLOCK_SKEW, MAX_KEY, MAX_PROVIDER_PAYLOAD, MAX_SIGNED_VALUE,
    MAX_TYPED_VALUE, MAX_VALUE, RecordError, RecordTypeId, ReplicaClass, chosen_key, immutable_key,
    provider_subkey, signed_key,
};
use crate::crypto::{self, Domain, Keypair, PUBLIC_KEY_BYTES, PublicKey, SIGNATURE_BYTES};
use crate::id::ID_BYTES;
use crate::{Key, NodeId, Subkey, UnixTime};

/// The longest salt in bytes.
pub const MAX_SALT: usize = 64;

/// The longest name of an instance of a provider, in bytes.
pub const MAX_INSTANCE: usize = 64;

/// The largest record in bytes: an immutable record with the largest value.
pub const MAX_RECORD: usize = IMMUTABLE_HEADER_BYTES + MAX_VALUE;

/// Most bytes by which a record exceeds the largest value of its network: 188, for a signed record
/// with the longest salt. A longer key leaves less space for its value, and a
/// [condition](RawRecord::condition) does not count.
pub const MAX_RECORD_OVERHEAD: usize = SIGNED_LENGTH + 1 + MAX_SALT + SIGNATURE_BYTES;

/// Bytes of a mark. As a number it is a `u128` whose lowest 32 bits are zero.
pub const MARK_BYTES: usize = 12;

/// The bits of a `u128` that a mark has.
pub const MARK_MASK: u128 = u128::MAX << (128 - 8 * MARK_BYTES);

/// The bytes of an immutable record before its value.
pub const IMMUTABLE_HEADER_BYTES: usize = 3;

const VERSION: u8 = 1;
const TOMBSTONE: u8 = 1;
const HORIZON: u8 = 2;
const CONDITIONAL: u8 = 4;

const CONDITION_BYTES: usize = 8;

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
    /// The flags that the kind may have.
    flags: u8,
}

impl Layout {
    const fn of(kind: Kind) -> Self {
        match kind {
            Kind::Immutable => Self {
                length_field: IMMUTABLE_HEADER_BYTES..IMMUTABLE_HEADER_BYTES,
                name_lengths: 0..=0,
                max_value: MAX_VALUE,
                signature_bytes: 0,
                flags: 0,
            },
            Kind::Signed => Self {
                length_field: SIGNED_LENGTH..SIGNED_LENGTH + 1,
                name_lengths: 0..=MAX_SALT,
                max_value: MAX_SIGNED_VALUE,
                signature_bytes: SIGNATURE_BYTES,
                flags: TOMBSTONE | HORIZON | CONDITIONAL,
            },
            Kind::Provider => Self {
                length_field: SIGNED_LENGTH..SIGNED_LENGTH + 1,
                name_lengths: ID_BYTES..=ID_BYTES + MAX_INSTANCE,
                max_value: MAX_PROVIDER_PAYLOAD,
                signature_bytes: SIGNATURE_BYTES,
                flags: TOMBSTONE,
            },
            Kind::KeyValue => Self {
                length_field: KEY_VALUE_LENGTH..KEY_VALUE_LENGTH + 2,
                name_lengths: 1..=MAX_KEY,
                max_value: MAX_SIGNED_VALUE,
                signature_bytes: SIGNATURE_BYTES,
                flags: TOMBSTONE,
            },
            Kind::Application(_) => Self {
                length_field: TYPED_LENGTH..TYPED_LENGTH + 2,
                name_lengths: 1..=MAX_KEY,
                max_value: MAX_TYPED_VALUE,
                signature_bytes: 0,
                flags: TOMBSTONE | HORIZON,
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
                Kind::Provider => RecordError::InstanceTooLong,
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
            self.length_field.len()
                + name.len()
                + value.len()
                + CONDITION_BYTES
                + self.signature_bytes,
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
    /// Only a key-value pair has this field.
    pub(super) end: UnixTime,
    /// `None` for a tombstone.
    pub(super) value: Option<&'a [u8]>,
    pub(super) terms: Terms,
}

/// What the owner of a signed record can add to a version.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Terms {
    /// Whether the expiry of the version is a [horizon](RawRecord::has_horizon).
    pub has_horizon: bool,
    /// See [`RawRecord::condition`].
    pub condition: Option<u64>,
}

/// Bytes that have the layout of a record, with the time at which it expires. Only a
/// [`Record`](super::Record) is verified.
///
/// A record has three deadlines, which are often equal:
///
/// | deadline | until then | in the bytes |
/// |---|---|---|
/// | [`end`](Self::end) | readers get the value | yes |
/// | [`valid_until`](Self::valid_until) | any node may store the record as a version of its own | yes |
/// | [`expiry`](Self::expiry) | the holder of this replica keeps it | no |
///
/// A replica that is kept beyond `valid_until` is a *marker*. It only hides older versions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RawRecord {
    bytes: Bytes,
    expiry: UnixTime,
}

impl RawRecord {
    /// Checks the layout. `expiry` counts for immutable records, whose bytes carry none; the other
    /// kinds expire when they [cease to be valid](Self::valid_until).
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
        let mut raw = Self { bytes, expiry };
        if !layout.name_lengths.contains(&name.len())
            || raw.bytes.len() < name.end + raw.trailer_bytes()
        {
            return Err(RecordError::Malformed);
        }
        raw.check_flags(&layout)?;
        if raw.value().len() > layout.max_value {
            return Err(RecordError::TooLarge);
        }
        raw.expiry = raw.valid_until();
        Ok(raw)
    }

    fn check_flags(&self, layout: &Layout) -> Result<(), RecordError> {
        if self.kind() == Kind::Immutable {
            let content = Content::from_u8(self.bytes[FLAGS]);
            return content.map(drop).ok_or(RecordError::UnknownKind);
        }

        let has_unknown_flag = self.bytes[FLAGS] & !layout.flags != 0;
        let has_stray_value = self.is_tombstone() && self.is_signed() && !self.value().is_empty();
        let follows_condition = (self.condition()).is_none_or(|expected| expected < self.version());
        if has_unknown_flag || has_stray_value || !follows_condition {
            return Err(RecordError::Malformed);
        }
        Ok(())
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
        let flags = (u8::from(fields.value.is_none()) * TOMBSTONE)
            | (u8::from(fields.terms.has_horizon) * HORIZON)
            | (u8::from(fields.terms.condition.is_some()) * CONDITIONAL);

        let mut bytes = Vec::from([VERSION, fields.kind.to_u8(), flags]);
        bytes.extend(author.public().as_bytes());
        bytes.extend(fields.version.to_be_bytes());
        bytes.extend(fields.issued.as_secs().to_be_bytes());
        bytes.extend(fields.expiry.as_secs().to_be_bytes());
        if fields.kind == Kind::KeyValue {
            bytes.extend(fields.end.as_secs().to_be_bytes());
        }
        layout.append(&mut bytes, fields.name, value);
        bytes.extend(
            fields
                .terms
                .condition
                .into_iter()
                .flat_map(u64::to_be_bytes),
        );
        let signature = author.sign(&digest(&bytes));
        bytes.extend(signature);
        Self::parse(bytes.into(), fields.expiry)
    }

    /// A record of an application's type. `check` is called only if the sizes are valid.
    pub(super) fn typed(
        id: RecordTypeId,
        key: &[u8],
        value: &[u8],
        has_horizon: bool,
        check: impl FnOnce() -> Result<Checked, RecordError>,
    ) -> Result<Self, RecordError> {
        let kind = Kind::Application(id);
        let layout = Layout::of(kind);
        layout.check_sizes(kind, key, value)?;
        let checked = check()?;
        let flags = (u8::from(checked.is_deletion) * TOMBSTONE) | (u8::from(has_horizon) * HORIZON);

        let mut bytes = Vec::from([VERSION, kind.to_u8(), flags]);
        bytes.extend(checked.subkey.to_bytes());
        bytes.extend(checked.version.to_be_bytes());
        bytes.extend(checked.expiry.as_secs().to_be_bytes());
        layout.append(&mut bytes, key, value);
        Self::parse(bytes.into(), checked.expiry)
    }

    /// Returns this record with another [expiry](Self::expiry), as far as it can have that expiry.
    ///
    /// Unless it is an immutable value or has a horizon, a record expires no sooner than it
    /// [ceases to be valid](Self::valid_until). A typed record without a version expires no later: as a
    /// marker, it would hide newer values that merely sort before it.
    #[must_use]
    pub fn with_expiry(&self, mut expiry: UnixTime) -> Self {
        if self.kind() != Kind::Immutable && !self.has_horizon() {
            expiry = expiry.max(self.valid_until());
        }
        if matches!(self.kind(), Kind::Application(_)) && self.version() == 0 {
            expiry = expiry.min(self.valid_until());
        }
        Self {
            bytes: self.bytes.clone(),
            expiry,
        }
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

    /// The time at which the holder of this replica drops it. No signature covers that time.
    #[must_use]
    pub const fn expiry(&self) -> UnixTime {
        self.expiry
    }

    /// The time until which any node may store this version, as its bytes say. For an immutable
    /// value, that is its [`expiry`](Self::expiry).
    #[must_use]
    pub fn valid_until(&self) -> UnixTime {
        match self.kind() {
            Kind::Immutable => self.expiry,
            Kind::Signed | Kind::Provider | Kind::KeyValue => self.time_at(SIGNED_EXPIRY),
            Kind::Application(_) => self.time_at(TYPED_EXPIRY),
        }
    }

    /// The time from which readers no longer get its value. Only a key-value pair can end before it
    /// [ceases to be valid](Self::valid_until).
    #[must_use]
    pub fn end(&self) -> UnixTime {
        match self.kind() {
            Kind::KeyValue => self.time_at(END),
            _ => self.valid_until(),
        }
    }

    /// Whether its [end](Self::end) is a *horizon*, which may be years ahead. The holders of an open
    /// network keep such a record for the maximum TTL at a time, and any node may store it again.
    #[must_use]
    pub fn has_horizon(&self) -> bool {
        self.has_flag(HORIZON)
    }

    /// The signed condition of a compare-and-swap: the greatest version that this version may
    /// replace, or 0 for none.
    #[must_use]
    pub fn condition(&self) -> Option<u64> {
        let offset = || self.bytes.len() - self.trailer_bytes();
        self.has_flag(CONDITIONAL)
            .then(|| u64::from_be_bytes(self.array_at(offset())))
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

    /// The digest by which two holders compare their records. It does not cover the
    /// [expiry](Self::expiry).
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
        &self.bytes[start..self.bytes.len() - self.trailer_bytes()]
    }

    /// The bytes that the writer has chosen to name the record: the key of a key-value pair or of a
    /// typed record, the salt of a signed record, or the key and the instance of a provider
    /// record. Empty for immutable records.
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

    /// The name that distinguishes the announcements of one provider under one key; empty if it has
    /// none, and for the other kinds.
    #[must_use]
    pub fn instance(&self) -> &[u8] {
        match self.kind() {
            Kind::Provider => &self.name()[ID_BYTES..],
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
        if self.kind() == Kind::KeyValue && self.valid_until() != UnixTime::NEVER {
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

    /// Whether its bytes oblige each holder to keep it for good. Only trusted nodes accept that.
    #[must_use]
    pub fn never_expires(&self) -> bool {
        self.valid_until() == UnixTime::NEVER && !self.has_horizon()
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
            && self.valid_until() == UnixTime::NEVER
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

    /// The [subkey of a provider](provider_subkey) or of a typed record; [`Subkey::NONE`] for the other
    /// kinds.
    #[must_use]
    pub fn subkey(&self) -> Subkey {
        match self.kind() {
            Kind::Provider => provider_subkey(self.author_id(), self.instance()),
            Kind::Application(_) => Subkey::from_bytes(self.array_at(AUTHOR_OR_SUBKEY)),
            Kind::Immutable | Kind::Signed | Kind::KeyValue => Subkey::NONE,
        }
    }

    /// Whether this deletes a record, or withdraws an announcement.
    #[must_use]
    pub fn is_tombstone(&self) -> bool {
        self.has_flag(TOMBSTONE)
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

    /// The length that counts towards [`MAX_RECORD_OVERHEAD`] and the largest value.
    pub(super) fn limited_bytes(&self) -> usize {
        self.bytes.len() - self.condition().map_or(0, |_| CONDITION_BYTES)
    }

    /// The number of bytes after the value.
    fn trailer_bytes(&self) -> usize {
        let condition = usize::from(self.has_flag(CONDITIONAL)) * CONDITION_BYTES;
        condition + Layout::of(self.kind()).signature_bytes
    }

    /// The flags of an immutable record are its content.
    fn has_flag(&self, flag: u8) -> bool {
        self.kind() != Kind::Immutable && self.bytes[FLAGS] & flag != 0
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
