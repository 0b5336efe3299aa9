//! Errors of records.

use core::fmt;

/// Why a record is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub enum RecordError {
    /// The bytes are too short, or have an invalid length or an unknown flag.
    Malformed,
    /// An unknown version of the layout.
    UnknownVersion,
    /// A kind or a type of record that this node does not know.
    UnknownKind,
    /// The value or payload is larger than its kind or the network allows.
    TooLarge,
    /// The salt has more than [`MAX_SALT`](super::MAX_SALT) bytes.
    SaltTooLong,
    /// The chosen key is empty, or has more than [`MAX_KEY`](super::MAX_KEY) bytes.
    BadKeyLength,
    /// The key is not the requested one.
    WrongKey,
    /// The signature is not valid for these bytes in this network.
    BadSignature,
    /// The record has expired.
    Expired,
    /// The TTL is longer than the network allows, or that of a tombstone is shorter than the
    /// longest.
    BadTtl,
    /// The record was issued more than [`MAX_CLOCK_SKEW`](super::MAX_CLOCK_SKEW) in the future, or
    /// the version of a key-value pair is that far ahead.
    FromTheFuture,
    /// The operator or the application denies the record.
    Denied,
    /// The application cannot decide about the record yet.
    Postponed,
    /// The [check](super::RecordType::check) of its type has failed for this reason. Messages do not
    /// carry the reason, so it is empty in the verdict of a peer.
    Invalid(#[cfg_attr(feature = "serde", serde(skip))] &'static str),
    /// The node is part of an open network, and the record never expires, or is a pair that holders would
    /// drop before the maximum TTL.
    NotACluster,
    /// The horizon is not from 1 s to [`MAX_HORIZON`](super::MAX_HORIZON), is given beside a TTL, or is
    /// given for another kind than a signed record.
    BadHorizon,
    /// The name of an instance has more than [`MAX_INSTANCE`](super::MAX_INSTANCE) bytes.
    InstanceTooLong,
}

impl fmt::Display for RecordError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Malformed => "the bytes are not a record",
            Self::UnknownVersion => "unknown version of the record layout",
            Self::UnknownKind => "this node does not have this type of record",
            Self::TooLarge => "the value is larger than the network allows",
            Self::SaltTooLong => "the name of a signed record must have at most 64 bytes",
            Self::BadKeyLength => "a key must have 1 to 1024 bytes",
            Self::WrongKey => "the value does not hash to the key",
            Self::BadSignature => "the signature does not verify",
            Self::Expired => "the record has expired, or a clock is wrong",
            Self::BadTtl => "the network does not allow this TTL",
            Self::FromTheFuture => "the record was issued in the future",
            Self::Denied => "the node's policy denies the record",
            Self::Postponed => "the node cannot validate the record yet",
            Self::NotACluster => "only trusted peers accept the expiry of this record",
            Self::BadHorizon => "a signed record can have a TTL, or a horizon of 1 s to 10 years",
            Self::InstanceTooLong => "the name of an instance must have at most 64 bytes",
            Self::Invalid("") => "the record is not valid for its type",
            Self::Invalid(reason) => return write!(f, "invalid record: {reason}"),
        })
    }
}

impl core::error::Error for RecordError {}
