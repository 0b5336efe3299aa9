//! Why a put has failed.

use alloc::boxed::Box;
use alloc::string::String;
use core::fmt;

use crate::quorum::{ReplicaCount, Shortfall};
use crate::{Duration, QueryError, RecordError};

/// The error of a failed put.
///
/// A failed put normally leaves no new lease behind. The exception is a key-value pair that may
/// still spread: it ends the previous writer's lease, so this node has to republish it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PutError {
    /// The reason.
    pub kind: PutErrorKind,
    /// Whether the record was sent before the put failed. Some nodes may then have stored it, and
    /// it may still reach readers. Otherwise nothing was written.
    pub may_spread: bool,
}

/// The reason of a [`PutError`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum PutErrorKind {
    /// The record breaks the rules of the network, for example by its size.
    Record(RecordError),
    /// The TTL is below 1 s, or below 10 s for a record that is to be republished.
    TtlTooShort {
        /// The shortest TTL with these options.
        min: Duration,
    },
    /// This node cannot republish the record, because it lacks the signing key or the record type
    /// does not return a fresh value.
    NotRepublishable,
    /// A compare-and-swap needs a signed record with a later version than the expected version.
    NotASuccessor,
    /// The driver [refuses](crate::driver::Approval::Refused) the record, for this reason.
    Denied(String),
    /// An open network takes 1 write/s per key, with a burst of 14, and the turn of this write has not
    /// come within 60 s, or 80 writes wait already.
    RateLimited,
    /// The holders have a newer version, a version other than the expected version, or a different
    /// value with the same version number.
    Conflict {
        /// The version that the holders have; `None` if they have no record.
        current: Option<u64>,
    },
    /// Too few nodes have acknowledged the record.
    QuorumNotMet {
        /// The missing acknowledgements, and their cause.
        shortfall: Shortfall,
        /// The replicas that were made.
        replicas: Box<ReplicaCount>,
    },
    /// The local store has no space for the record that this node is to republish.
    StoreFull,
    /// The local store has failed to begin or to end a lease.
    StoreFailed,
    /// A query has failed, such as the read that precedes the write.
    Query(QueryError),
}

impl From<RecordError> for PutErrorKind {
    fn from(error: RecordError) -> Self {
        Self::Record(error)
    }
}

impl From<QueryError> for PutErrorKind {
    fn from(error: QueryError) -> Self {
        Self::Query(error)
    }
}

impl From<QueryError> for PutError {
    fn from(error: QueryError) -> Self {
        Self {
            kind: error.into(),
            may_spread: false,
        }
    }
}

impl fmt::Display for PutErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Record(error) => error.fmt(f),
            Self::TtlTooShort { min } => write!(f, "the TTL must be at least {} s", min.as_secs()),
            Self::NotRepublishable => f.write_str("this node cannot republish the record"),
            Self::NotASuccessor => f.write_str(
                "compare-and-swap needs a signed record with a later version than the expected \
                 version",
            ),
            Self::Denied(reason) => write!(f, "this node refuses the record: {reason}"),
            Self::RateLimited => f.write_str("rate limit exceeded: 1 write/s per key"),
            Self::Conflict {
                current: Some(version),
            } => write!(f, "conflict with version {version}"),
            Self::Conflict { current: None } => f.write_str("conflict: the record does not exist"),
            Self::QuorumNotMet { shortfall, .. } => shortfall.fmt(f),
            Self::StoreFull => f.write_str("the local store is full"),
            Self::StoreFailed => f.write_str("the local store has failed"),
            Self::Query(error) => error.fmt(f),
        }
    }
}

impl fmt::Display for PutError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.kind.fmt(f)?;
        if self.may_spread {
            f.write_str("; the record may still spread")?;
        }
        Ok(())
    }
}

impl core::error::Error for PutError {}
