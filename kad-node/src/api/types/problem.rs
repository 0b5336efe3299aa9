//! Errors, and the replicas of a write.

use serde::{Deserialize, Serialize};

use super::Stale;

/// An error, as `application/problem+json` (RFC 9457).
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct Problem {
    /// The reason phrase of the status.
    pub title: String,
    /// The HTTP status.
    pub status: u16,
    /// The kind of error. Programs should match this field, as the texts may change.
    pub code: Code,
    /// What was wrong.
    pub detail: String,
    /// What to do.
    pub hint: Option<String>,
    /// The replicas that a failed write has made.
    pub replicas: Option<Box<Replicas>>,
    /// `KEY` or `KEY#SECRET` of a stored file, if only the write of its name has failed.
    pub reference: Option<Box<str>>,
    /// Whether a key-value pair, a signed record or an announcement was sent before the write failed,
    /// so that readers may still get it. Otherwise the failed write of such a record has changed nothing.
    #[serde(default)]
    pub may_spread: bool,
    /// What a read has found without its quorum; `allow_stale` makes the read return it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) stale: Option<Box<Stale>>,
}

/// The stable kinds of error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Code {
    /// 400: a parameter, a header or the body is malformed.
    InvalidRequest,
    /// 401: the token is missing or wrong.
    Unauthorized,
    /// 403: the host, the origin or the token does not allow this request.
    Forbidden,
    /// 403: the record, pin, name or service belongs to another node.
    NotOwner,
    /// 403: the service or the listener of a peer does not admit this node.
    NotAdmitted,
    /// 403: the secret is missing or wrong, or the file is not encrypted.
    WrongSecret,
    /// 404: the closest nodes have answered, and have nothing under this key; or there is no such
    /// service or listener.
    NotFound,
    /// 404: the directory has no entry with this path.
    NoSuchEntry,
    /// 404: this node has no such pin.
    NotPinned,
    /// 404: this node does not count a storing node with this id.
    UnknownPeer,
    /// 404: the name or id stands for no member.
    UnknownMember,
    /// 404: no route has this path.
    UnknownRoute,
    /// 405: the route has other methods.
    UnknownMethod,
    /// 408: the body did not arrive in time.
    ClientTooSlow,
    /// 409: another version of the record has won.
    VersionConflict,
    /// 409: the target is of another kind, such as a link instead of a file.
    WrongKind,
    /// 409: the path names a directory; a trailing slash lists it.
    IsADirectory,
    /// 409: the state of the node does not allow this request.
    Conflict,
    /// 409: the network does not allow this TTL or number of replicas.
    NetworkLimit,
    /// 409: the network does not accept this signed record.
    InvalidRecord,
    /// 410: the owner has deleted the signed record.
    Deleted,
    /// 412: the record has another version than the request expects. Nothing was written.
    PreconditionFailed,
    /// 413: the body is too large.
    TooLarge,
    /// 415: the body is a form or is compressed, so it would not be stored as the client expects.
    UnsupportedEncoding,
    /// 416: the range begins after the end of the file.
    RangeNotSatisfiable,
    /// 429: rate limit exceeded: 1 write/s per key. Nothing was written.
    RateLimited,
    /// 451: the deny list or the validator of this node refuses it.
    Denied,
    /// 500: the operating system has failed.
    Internal,
    /// 500, only from the CLI: a local file cannot be read or written.
    LocalFile,
    /// 502: a connection to a peer has failed.
    ConnectionFailed,
    /// 502: chunks of the file were not found.
    Incomplete,
    /// 502: the stored file or archive is invalid.
    Malformed,
    /// 502: too few nodes have acknowledged a write. Their replicas stay until they expire.
    QuorumNotMet,
    /// 503: this node has no peers, so it cannot know what the network has.
    NoPeers,
    /// 503: this node is busy or stopping.
    Unavailable,
    /// 503, only from the CLI: no node is running in the data directory.
    NotRunning,
    /// 503: the store of this node fails.
    StoreFailed,
    /// 504: no peer has answered. A write may have taken effect.
    NoAnswer,
    /// 507: this node or the network has too little space.
    NoSpace,
}

impl Code {
    /// The HTTP status of this kind of error.
    #[must_use]
    pub const fn status(self) -> u16 {
        match self {
            Self::InvalidRequest => 400,
            Self::Unauthorized => 401,
            Self::Forbidden | Self::NotOwner | Self::NotAdmitted | Self::WrongSecret => 403,
            Self::NotFound
            | Self::NoSuchEntry
            | Self::NotPinned
            | Self::UnknownPeer
            | Self::UnknownMember
            | Self::UnknownRoute => 404,
            Self::UnknownMethod => 405,
            Self::ClientTooSlow => 408,
            Self::VersionConflict
            | Self::WrongKind
            | Self::IsADirectory
            | Self::Conflict
            | Self::NetworkLimit
            | Self::InvalidRecord => 409,
            Self::Deleted => 410,
            Self::PreconditionFailed => 412,
            Self::TooLarge => 413,
            Self::UnsupportedEncoding => 415,
            Self::RangeNotSatisfiable => 416,
            Self::RateLimited => 429,
            Self::Denied => 451,
            Self::Internal | Self::LocalFile => 500,
            Self::Incomplete | Self::Malformed | Self::QuorumNotMet | Self::ConnectionFailed => 502,
            Self::NoPeers | Self::Unavailable | Self::StoreFailed | Self::NotRunning => 503,
            Self::NoAnswer => 504,
            Self::NoSpace => 507,
        }
    }
}

/// The replicas that a write has made; for a file, of the chunk with the fewest.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct Replicas {
    /// Nodes that acknowledged it.
    pub replicas: usize,
    /// The replicas that it should have in this network; with `subnets`, a number of subnets.
    pub replication_factor: usize,
    /// The subnets with a replica, in an open network with at least four subnets.
    pub subnets: Option<usize>,
    /// Further replicas that the node is still writing.
    pub pending: u16,
    /// Why replicas are missing, if any are.
    pub missing: Option<MissingReplicas>,
    /// The missing replicas and their remedy, as a sentence.
    pub warning: Option<String>,
}

/// The nodes that took no replica, by reason.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct MissingReplicas {
    /// Nodes without space.
    pub full: u16,
    /// Nodes that have as many entries under this key as they keep.
    pub key_full: u16,
    /// Nodes that fail or are overloaded.
    pub failing: u16,
    /// Nodes that refuse it, for example by their deny list.
    pub refusing: u16,
    /// Nodes that did not answer.
    pub unreachable: u16,
}
