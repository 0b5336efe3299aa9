//! Records: the values that the network stores, of a built-in [`Kind`] or of an application's
//! [`RecordType`].
//!
//! The bytes of a record are the same in messages, on disk and under the signature;
//! `docs/reference/protocol.md` specifies them. There are two types, and [`Record::verify`] turns
//! one into the other:
//!
//! ```text
//!   bytes ──RawRecord::parse──►  RawRecord  ──Record::verify──►  Record
//!            (layout only)       from a disk     (hash, signature, dates)    what the core handles
//! ```
//!
//! A [`Record`] exists only after signing or verifying it, so no code needs to check it again.
//! Verification takes a hash (immutable) or a signature check (about 50 µs), so do it on the task
//! that received the bytes.

mod checks;
mod error;
mod kind;
mod layout;
mod postdated;
mod precedence;
mod types;
mod versions;

use core::fmt;
use core::ops::Deref;

use bytes::Bytes;

use self::checks::{check_signed_dates, check_size_and_expiry, limit_marker, verify_typed};
pub use self::error::RecordError;
pub use self::kind::{Content, Kind, ReplicaClass, Slot};
use self::layout::SignedFields;
pub use self::layout::{
    IMMUTABLE_HEADER_BYTES, MARK_BYTES, MARK_MASK, MAX_INSTANCE, MAX_RECORD, MAX_RECORD_OVERHEAD,
    MAX_SALT, RawRecord, Terms,
};
pub use self::postdated::{REDATED_VERSION, corrects_date};
pub use self::precedence::{Verdict, breaks_condition, precedence, put_status, version_order};
use self::types::DynRecordType;
pub use self::types::{Checked, RecordType, RecordTypeId, RecordTypes};
pub use self::versions::{
    REPUBLISHED_TTL, is_republishable, next_key_value, next_version, next_version_number, redate,
    reissue, sign_again,
};
use crate::crypto::{self, Domain, Keypair};
pub use crate::network::MAX_VALUE;
use crate::{Duration, Key, NetworkId, NodeId, Parameters, Subkey, UnixTime};

/// The largest value of a signed record or of a key-value pair in bytes, 64 KiB. Its writer sends
/// each version to each holder.
pub const MAX_SIGNED_VALUE: usize = 64 * 1024;

/// The largest value of a record of an application's [type](RecordType) in bytes, 128 KiB.
pub const MAX_TYPED_VALUE: usize = 128 * 1024;

/// The longest key that a writer can choose, in bytes.
pub const MAX_KEY: usize = 1024;

/// The largest payload of a provider record in bytes, enough for a few addresses.
pub const MAX_PROVIDER_PAYLOAD: usize = 1024;

/// How far in the future a record may have been issued: 10 min, as computer clocks differ by that
/// much.
pub const MAX_CLOCK_SKEW: Duration = Duration::from_secs(600);

/// Clocks that differ by at most 30 s count as equal. A record may end that much sooner or later for
/// one node than for another, without an error.
pub const CLOCK_TOLERANCE: Duration = Duration::from_secs(30);

/// How long after its signature a signed record can be valid: 10 years of 365.25 days.
pub const MAX_HORIZON: Duration = Duration::from_secs(315_576_000);

/// The shortest TTL of a leased record: it is republished after half of it, which takes a lookup
/// and its STOREs.
pub const MIN_REPUBLISH_TTL: Duration = Duration::from_secs(10);

/// The rules of a network for its records, and the types that this node knows. Clones are cheap.
#[derive(Debug, Clone)]
pub struct Rules {
    /// The network that signatures must name.
    pub network: NetworkId,
    /// The maximum TTL of a record.
    pub max_ttl: Duration,
    /// The largest value in bytes. Each kind but [`Kind::Immutable`] also has a lower limit of its
    /// own, such as [`MAX_SIGNED_VALUE`].
    pub max_value: usize,
    /// The optional kinds of record. They are not a part of the network's id, and may differ from
    /// node to node.
    pub types: RecordTypes,
}

impl Rules {
    /// The rules of a network, with the built-in kinds of record.
    #[must_use]
    pub fn new(network: NetworkId, parameters: &Parameters) -> Self {
        let max_value = (parameters.max_value as usize).min(MAX_VALUE);
        Self {
            network,
            max_ttl: parameters.max_ttl,
            max_value,
            types: RecordTypes::default(),
        }
    }

    /// Whether records of this kind can have a [horizon](RawRecord::has_horizon).
    #[must_use]
    pub fn has_horizons(&self, kind: Kind) -> bool {
        match kind {
            Kind::Signed => true,
            Kind::Application(id) => self.types.get(id).is_ok_and(DynRecordType::has_horizon),
            Kind::Immutable | Kind::Provider | Kind::KeyValue => false,
        }
    }

    /// The end of the TTL that the writer of a pair has asked for. `None` if the pair is permanent, or if
    /// its end is only that of a lease.
    ///
    /// A lease without a TTL begins with exactly the maximum TTL, which no other pair is signed with. Its
    /// republications have at least half of the maximum TTL.
    #[must_use]
    pub fn end_of_ttl(&self, pair: &RawRecord) -> Option<UnixTime> {
        let issued = pair.issued()?;
        let ttl = pair.end().secs_since(issued);
        let max_ttl = self.max_ttl.as_secs();
        let is_republished = issued > UnixTime::from_micros(pair.version()) + CLOCK_TOLERANCE;

        let is_lease = pair.valid_until() != UnixTime::NEVER
            && (ttl == max_ttl || is_republished && ttl >= max_ttl / 2);
        (!is_lease && pair.end() != UnixTime::NEVER).then(|| pair.end())
    }
}

/// A verified record. Cloning is cheap: the bytes are shared.
#[derive(Clone)]
pub struct Record {
    raw: RawRecord,
    key: Key,
    /// See [`Record::expires_early`].
    expires_early: bool,
    /// The maximum TTL after the time of the verification.
    longest: UnixTime,
}

impl Record {
    /// An immutable record: the key is the hash of the value.
    ///
    /// # Errors
    /// [`RecordError::TooLarge`], [`RecordError::BadTtl`] or [`RecordError::Expired`].
    pub fn immutable(
        value: &[u8],
        expiry: UnixTime,
        rules: &Rules,
        now: UnixTime,
    ) -> Result<Self, RecordError> {
        Self::with_content(Content::PLAIN, value, expiry, rules, now)
    }

    /// An immutable record with a [`Content`] of choice, such as an index or a chunk.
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

    /// A version of the signed record that `owner` has under `salt`. The greatest `version` wins
    /// everywhere.
    ///
    /// # Errors
    /// [`RecordError::TooLarge`], [`RecordError::SaltTooLong`], [`RecordError::BadTtl`] or
    /// [`RecordError::Expired`].
    pub fn signed(
        owner: &Keypair,
        draft: &SignedVersion<'_>,
        rules: &Rules,
        now: UnixTime,
    ) -> Result<Self, RecordError> {
        Self::signed_with(owner, draft, Terms::default(), rules, now)
    }

    /// A version of a signed record with a horizon or a condition.
    ///
    /// # Errors
    /// As [`signed`](Self::signed), and [`RecordError::Malformed`] unless the version is greater than its
    /// condition.
    pub fn signed_with(
        owner: &Keypair,
        draft: &SignedVersion<'_>,
        terms: Terms,
        rules: &Rules,
        now: UnixTime,
    ) -> Result<Self, RecordError> {
        let fields = SignedFields {
            kind: Kind::Signed,
            name: draft.salt,
            version: draft.version,
            issued: draft.issued,
            expiry: draft.expiry,
            end: draft.expiry,
            value: draft.value,
            terms,
        };
        let key = signed_key(owner.node_id(), draft.salt);
        Self::sign(owner, key, &fields, rules, now)
    }

    /// The announcement that `provider` has what the key names, with an optional payload such as
    /// addresses.
    ///
    /// # Errors
    /// [`RecordError::TooLarge`] (payload), [`RecordError::BadTtl`] or
    /// [`RecordError::Expired`].
    pub fn provider(
        provider: &Keypair,
        announcement: &Announcement<'_>,
        rules: &Rules,
        now: UnixTime,
    ) -> Result<Self, RecordError> {
        Self::provider_instance(provider, &[], announcement, rules, now)
    }

    /// The announcement of one instance of a provider, which does not replace its other instances.
    ///
    /// # Errors
    /// As [`provider`](Self::provider), and [`RecordError::InstanceTooLong`].
    pub fn provider_instance(
        provider: &Keypair,
        instance: &[u8],
        announcement: &Announcement<'_>,
        rules: &Rules,
        now: UnixTime,
    ) -> Result<Self, RecordError> {
        let fields = SignedFields {
            kind: Kind::Provider,
            name: &[&announcement.key.to_bytes(), instance].concat(),
            version: announcement.version,
            issued: announcement.issued,
            expiry: announcement.expiry,
            end: announcement.expiry,
            value: announcement.payload,
            terms: Terms::default(),
        };
        Self::sign(provider, announcement.key, &fields, rules, now)
    }

    /// A version of a key-value pair.
    ///
    /// # Errors
    /// [`RecordError::BadKeyLength`], [`RecordError::TooLarge`], [`RecordError::BadTtl`],
    /// [`RecordError::FromTheFuture`] if the version is too great, or [`RecordError::UnknownKind`]
    /// if the rules have no key-value pairs.
    pub fn key_value(
        writer: &Keypair,
        draft: &KeyValueVersion<'_>,
        rules: &Rules,
        now: UnixTime,
    ) -> Result<Self, RecordError> {
        let fields = SignedFields {
            kind: Kind::KeyValue,
            name: draft.key,
            version: draft.version,
            issued: draft.issued,
            expiry: draft.expiry,
            end: draft.end,
            value: draft.value,
            terms: Terms::default(),
        };
        Self::sign(writer, chosen_key(draft.key), &fields, rules, now)
    }

    /// A record of the application's type with this id, which must be among the types of `rules`.
    ///
    /// # Errors
    /// [`RecordError::Invalid`] with the reason that the [check](RecordType::check) has returned,
    /// [`RecordError::UnknownKind`], [`RecordError::BadKeyLength`], [`RecordError::TooLarge`] or
    /// [`RecordError::Expired`].
    pub fn typed(
        id: RecordTypeId,
        key: &[u8],
        value: &[u8],
        rules: &Rules,
        now: UnixTime,
    ) -> Result<Self, RecordError> {
        let record_type = rules.types.get(id)?;
        let raw = RawRecord::typed(id, key, value, record_type.has_horizon(), || {
            let checked = record_type.check(key, value, now);
            let checked = checked.map_err(RecordError::Invalid)?;
            if record_type.has_horizon() {
                return Ok(checked);
            }
            let expiry = checked.expiry.min(now + rules.max_ttl);
            Ok(Checked { expiry, ..checked })
        })?;
        check_size_and_expiry(&raw, rules, now)?;
        let key = raw.derive_key();
        Ok(Self {
            raw,
            key,
            expires_early: false,
            longest: now + rules.max_ttl,
        })
    }

    fn sign(
        author: &Keypair,
        key: Key,
        fields: &SignedFields<'_>,
        rules: &Rules,
        now: UnixTime,
    ) -> Result<Self, RecordError> {
        let digest = |unsigned: &[u8]| signed_digest(&rules.network, key, unsigned);
        let raw = RawRecord::sign(author, fields, digest)?;
        // Verifying the signature would take twice as long as making it.
        Self::check(raw, rules, now, |_, _, _| true)
    }

    /// Verifies a record: its kind, sizes and dates, and the hash, the signature or the check of its
    /// type.
    ///
    /// # Errors
    /// The first check that failed; see [`RecordError`].
    pub fn verify(raw: RawRecord, rules: &Rules, now: UnixTime) -> Result<Self, RecordError> {
        Self::check(raw, rules, now, |raw, key, author| {
            let (unsigned, signature) = raw.split_signature();
            author.verifies(&signed_digest(&rules.network, key, unsigned), &signature)
        })
    }

    fn check(
        raw: RawRecord,
        rules: &Rules,
        now: UnixTime,
        is_signed_by: impl FnOnce(&RawRecord, Key, crate::PublicKey) -> bool,
    ) -> Result<Self, RecordError> {
        if !rules.types.contains(raw.kind()) {
            return Err(RecordError::UnknownKind);
        }
        let raw = limit_marker(raw, rules);
        check_size_and_expiry(&raw, rules, now)?;
        let key = raw.derive_key();
        if let Kind::Application(id) = raw.kind() {
            verify_typed(&raw, id, rules, now)?;
        } else if let Some((author, issued)) = raw.author().zip(raw.issued()) {
            check_signed_dates(&raw, issued, rules, now)?;
            if !is_signed_by(&raw, key, author) {
                return Err(RecordError::BadSignature);
            }
        } else if raw.expiry() > now + rules.max_ttl {
            return Err(RecordError::BadTtl);
        }

        // A writer that outbids another writer may be twice the clock skew behind its version.
        let written = UnixTime::from_micros(raw.version()) - 2 * MAX_CLOCK_SKEW;
        let expires_early =
            raw.kind() == Kind::KeyValue && raw.valid_until() < written + rules.max_ttl;
        Ok(Self {
            raw,
            key,
            expires_early,
            longest: now + rules.max_ttl,
        })
    }

    /// Returns this record with [another expiry](RawRecord::with_expiry).
    #[must_use]
    pub fn with_expiry(&self, expiry: UnixTime) -> Self {
        let raw = self.raw.with_expiry(expiry);
        Self { raw, ..*self }
    }

    /// Returns this record as a stranger may ask to have it stored: for at most the maximum TTL from
    /// its verification on, unless its bytes demand more.
    pub(crate) fn within_max_ttl(&self) -> Self {
        self.with_expiry(self.expiry().min(self.longest))
    }

    /// The time by which a leased record has to be republished, so that no reader misses it and no
    /// older version returns.
    pub(crate) fn lapses(&self, now: UnixTime) -> UnixTime {
        let only_hides = self.is_extended() && self.end() <= now;
        if self.has_horizon() || only_hides {
            self.expiry()
        } else {
            self.end()
        }
    }

    /// Whether the holders keep this record until another time than its bytes say.
    pub(crate) fn is_extended(&self) -> bool {
        self.has_horizon() || self.expiry() > self.valid_until()
    }

    /// Whether this is a key-value pair that holders would drop before the maximum TTL has passed
    /// since its version. Its predecessors could be stored again from then on.
    pub(crate) const fn expires_early(&self) -> bool {
        self.expires_early
    }

    /// The key.
    #[must_use]
    pub const fn key(&self) -> Key {
        self.key
    }

    /// The slot of the record in a store.
    #[must_use]
    pub fn slot(&self) -> Slot {
        Slot {
            key: self.key,
            kind: self.kind(),
            subkey: self.subkey(),
        }
    }

    /// The value, or the payload of a provider; empty for a tombstone. Shares the memory of the
    /// record.
    #[must_use]
    pub fn value(&self) -> Bytes {
        self.as_bytes().slice_ref(self.raw.value())
    }

    /// The bytes with the expiry, for a store or a codec.
    #[must_use]
    pub const fn as_raw(&self) -> &RawRecord {
        &self.raw
    }
}

impl PartialEq for Record {
    fn eq(&self, other: &Self) -> bool {
        self.raw == other.raw
    }
}

impl Eq for Record {}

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
            .field("version", &self.version())
            .field("bytes", &self.as_bytes().len())
            .finish_non_exhaustive()
    }
}

/// One version of a signed record.
#[derive(Debug, Clone, Copy)]
pub struct SignedVersion<'a> {
    /// Distinguishes the records of one owner, at most [`MAX_SALT`] bytes. The empty salt is that
    /// of the peer record, whose key is the node id of the owner.
    pub salt: &'a [u8],
    /// The version number, which grows with each write.
    pub version: u64,
    /// The time at which this version was signed.
    pub issued: UnixTime,
    /// The time at which it expires. A tombstone needs exactly the maximum TTL of the network, or a
    /// [horizon](Terms::has_horizon) that is no earlier. Trusted peers also accept [`UnixTime::NEVER`].
    pub expiry: UnixTime,
    /// The value, or `None` to delete the record.
    pub value: Option<&'a [u8]>,
}

/// The announcement of a provider.
#[derive(Debug, Clone, Copy)]
pub struct Announcement<'a> {
    /// The key of what it provides.
    pub key: Key,
    /// The version. The greatest version wins.
    pub version: u64,
    /// The time of the signature.
    pub issued: UnixTime,
    /// The time at which it expires. A withdrawal needs exactly the maximum TTL of the
    /// network.
    pub expiry: UnixTime,
    /// A payload of at most [`MAX_PROVIDER_PAYLOAD`] bytes, or `None` to withdraw the announcement.
    pub payload: Option<&'a [u8]>,
}

/// One version of a key-value pair; see [`next_key_value`].
#[derive(Debug, Clone, Copy)]
pub struct KeyValueVersion<'a> {
    /// The key, with 1 to [`MAX_KEY`] bytes.
    pub key: &'a [u8],
    /// The version. As a time in microseconds, it may be at most [`MAX_CLOCK_SKEW`] ahead.
    pub version: u64,
    /// The time at which this version was signed.
    pub issued: UnixTime,
    /// The time at which holders drop this version: no earlier than `end` and than the expiry of its
    /// predecessor. Only trusted peers accept [`UnixTime::NEVER`].
    pub expiry: UnixTime,
    /// The time from which readers no longer get the value: at most the maximum TTL of the
    /// network after `issued`, or [`UnixTime::NEVER`].
    pub end: UnixTime,
    /// The value, or `None` to delete the pair.
    pub value: Option<&'a [u8]>,
}

/// The key in the DHT for bytes that an application has chosen: the key of a key-value pair or of a
/// typed record, or a topic. It is the key of these bytes as an immutable value.
#[must_use]
pub fn chosen_key(bytes: &[u8]) -> Key {
    immutable_key(Content::PLAIN, bytes)
}

/// The key of an immutable value.
#[must_use]
pub fn immutable_key(content: Content, value: &[u8]) -> Key {
    Key::from_bytes(crypto::hash(
        Domain::ImmutableValue,
        &[&[content.to_u8()], value],
    ))
}

/// The key of the signed record that `owner` has under `salt`. The empty salt is that of the peer
/// record.
#[must_use]
pub fn signed_key(owner: NodeId, salt: &[u8]) -> Key {
    match salt {
        [] => owner.to_key(),
        _ => Key::from_bytes(crypto::hash(Domain::SignedKey, &[&owner.to_bytes(), salt])),
    }
}

/// The subkey of an announcement. Without the name of an instance, it is the id of the provider.
#[must_use]
pub fn provider_subkey(provider: NodeId, instance: &[u8]) -> Subkey {
    Subkey::from_bytes(signed_key(provider, instance).to_bytes())
}

/// The signed message: a hash of the network, the key and all bytes before the signature.
fn signed_digest(network: &NetworkId, key: Key, unsigned: &[u8]) -> [u8; 32] {
    crypto::hash(
        Domain::RecordSignature,
        &[network.as_bytes(), &key.to_bytes(), unsigned],
    )
}
