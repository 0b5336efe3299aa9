//! Errors of records.

use core::fmt;

/// Why a record is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum RecordError {
    /// The bytes are too short, or have an invalid length or an unknown flag.
    Malformed,
    /// An unknown version of the layout.
    UnknownVersion,
    /// An unknown kind of record.
    UnknownKind,
    /// The value, salt or payload is larger than the network allows.
    TooLarge,
    /// The key is not the requested one.
    WrongKey,
    /// The signature is not valid for these bytes in this network.
    BadSignature,
    /// The record has expired.
    Expired,
    /// The lifetime is longer than the network allows, or that of a tombstone is shorter than the
    /// longest.
    BadLifetime,
    /// The record was issued more than [`MAX_CLOCK_SKEW`](super::MAX_CLOCK_SKEW) in the future.
    FromTheFuture,
    /// The operator or the application denies the record.
    Denied,
}

impl fmt::Display for RecordError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Malformed => "the bytes are not a record",
            Self::UnknownVersion => "unknown version of the record layout",
            Self::UnknownKind => "unknown kind of record",
            Self::TooLarge => "the value is larger than the network allows",
            Self::WrongKey => "the value does not hash to the key",
            Self::BadSignature => "the signature does not verify",
            Self::Expired => "the record has expired",
            Self::BadLifetime => "the network does not allow this lifetime",
            Self::FromTheFuture => "the record was issued in the future",
            Self::Denied => "the node's policy denies the record",
        })
    }
}

impl core::error::Error for RecordError {}
