//! Errors of the codec, one for each reason.

use crate::RecordError;
use crate::protocol::message::Rejection;

/// Why a message cannot be encoded. Nothing was sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum EncodeError {
    /// More than [`MAX_FRAME`](crate::wire::MAX_FRAME) bytes. The other limits prevent this.
    #[error("the frame would be too large")]
    TooLarge,
    /// A list with too many elements; the field names it.
    #[error("too many {0}")]
    TooManyElements(&'static str),
    /// Records of more than [`MAX_RECORD_BYTES`](crate::protocol::MAX_RECORD_BYTES) bytes together.
    #[error("too many bytes of records")]
    TooManyRecordBytes,
    /// An address of more than [`MAX_ADDRESS_BYTES`](crate::wire::MAX_ADDRESS_BYTES).
    #[error("an address is too long")]
    LongAddress,
    /// A STORE entry holds an error instead of a record.
    #[error("a STORE entry holds no record: {0}")]
    NoRecord(RecordError),
}

/// Why a frame is refused. Nothing has changed, and the connection stays open.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeError {
    /// The frame ends early, or claims more elements than it has.
    #[error("the frame is truncated")]
    Truncated,
    /// More than [`MAX_FRAME`](crate::wire::MAX_FRAME) bytes.
    #[error("the frame is too large")]
    TooLarge,
    /// An unsupported protocol version.
    #[error("unknown version {0}")]
    UnknownVersion(u8),
    /// An unknown kind of message, or a request in place of a response or vice versa.
    #[error("unknown kind of message {0:#04x}")]
    UnknownKind(u8),
    /// Unknown flags that a receiver must understand.
    #[error("unknown flags {0:#04x}")]
    UnknownFlags(u8),
    /// Bytes after the end of the message.
    #[error("bytes after the end of the message")]
    TrailingBytes,
    /// A list with too many elements; the field names it.
    #[error("too many {0}")]
    TooManyElements(&'static str),
    /// Records of more than [`MAX_RECORD_BYTES`](crate::protocol::MAX_RECORD_BYTES) bytes together.
    #[error("too many bytes of records")]
    TooManyRecordBytes,
    /// Extensions of more than [`MAX_EXTENSION_BYTES`](crate::wire::MAX_EXTENSION_BYTES) bytes
    /// together.
    #[error("too many bytes of extensions")]
    TooManyExtensionBytes,
    /// An unknown number in an enumerated field; the field names it.
    #[error("unknown {0}")]
    UnknownValue(&'static str),
    /// An invalid integer, option or variant.
    #[error("the body is malformed")]
    Body,
    /// The bytes do not start with the marker of a peer record.
    #[error("not a peer record")]
    NoPeerRecord,
    /// A required address is missing or outside of the scope.
    #[error("no usable address")]
    BadAddress,
    /// A response to another kind of request.
    #[error("the response {0:#04x} does not belong to the request")]
    UnexpectedResponse(u8),
    /// A record in the response is invalid, or has another key than requested.
    #[error("a record in the response is invalid: {0}")]
    Record(RecordError),
    /// A record of another kind than requested.
    #[error("a record of another kind than requested")]
    WrongRecordKind,
    /// A digest in place of a requested record, or vice versa.
    #[error("a digest in place of a record, or vice versa")]
    WrongForm,
    /// A version older than the requested minimum.
    #[error("an older version than requested")]
    OldVersion,
    /// Providers out of order, or a next page that does not follow this one, which could make
    /// paging endless.
    #[error("providers are out of order")]
    WrongPage,
    /// A prefix of more than 64 bits, or with bits set beyond its length.
    #[error("invalid prefix")]
    BadPrefix,
    /// The number of differences is not that of the parts in the COMPARE.
    #[error("the number of differences does not match the request")]
    WrongDifferences,
    /// The number of verdicts is not that of the entries in the STORE.
    #[error("the number of verdicts does not match the request")]
    WrongVerdicts,
}

impl DecodeError {
    /// The response to a request with this error: unsupported if a later version may define it,
    /// otherwise malformed.
    #[must_use]
    pub const fn rejection(&self) -> Rejection {
        match self {
            Self::UnknownVersion(_)
            | Self::UnknownKind(_)
            | Self::UnknownFlags(_)
            | Self::UnknownValue(_) => Rejection::Unsupported,
            _ => Rejection::Malformed,
        }
    }
}
