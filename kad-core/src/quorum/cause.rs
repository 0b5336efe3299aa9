//! Why nodes have not contributed to a quorum.

use core::fmt;

use crate::{Kind, RecordError, Verdict};

/// Why one node has not acknowledged a write, or has not answered a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Reason {
    /// The node has a newer version, or a later version than the expected version.
    NewerVersion,
    /// The record has reached its write rate limit.
    RateLimited,
    /// The store, or the writer's quota in it, is full.
    Full,
    /// The node has reached its limit of subkeys for this key.
    KeyFull,
    /// The TTL exceeds the limit of the node, or of its version of the record type.
    TtlTooLong,
    /// According to the receiver's clock, the record has expired or is dated in the future.
    Clock,
    /// The node is set up for an open network, and so refuses a permanent record.
    NotACluster,
    /// The record fails another check of the node.
    Invalid,
    /// The validator or the deny list of the node refuses the record.
    Denied,
    /// The validator of the node cannot decide about the record yet.
    Postponed,
    /// The validator of the reader cannot decide about the node's record yet.
    Undecided,
    /// The node cannot read its replica.
    Damaged,
    /// The node is overloaded, its store fails, or its response is invalid.
    Failing,
    /// The node has answered, but has a later roster than this node, another store than the roster
    /// names, or a store that its peers have not confirmed since its start.
    CannotVote,
    /// The peer refuses to admit the local node.
    NotAdmitted,
    /// The node does not answer in time.
    Unreachable,
    /// The node has joined, and has not yet compared its records with the earlier holders.
    Joining,
    /// The node does not store this kind of record.
    UnknownKind,
    /// The node is too far from the key.
    NotNear,
    /// The node stores nothing for other nodes, or has announced its shutdown.
    StoresNothing,
    /// This node knows no storing peer, and has not reached a bootstrap node.
    NotJoined,
    /// This node knows no storing peer, and a peer has vanished within the last hour.
    PeersLost,
}

impl Reason {
    /// The reason of a verdict; `None` for an acknowledgement.
    pub(crate) const fn of(verdict: Verdict) -> Option<Self> {
        Some(match verdict {
            Verdict::Stored | Verdict::Unchanged | Verdict::Unchecked => return None,
            Verdict::Stale { .. } | Verdict::Conflict { .. } | Verdict::Outlived { .. } => {
                Self::NewerVersion
            }
            Verdict::RateLimited => Self::RateLimited,
            Verdict::Full => Self::Full,
            Verdict::KeyFull => Self::KeyFull,
            Verdict::Failed | Verdict::Wanted => Self::Failing,
            Verdict::NotNear => Self::NotNear,
            Verdict::StoresNothing => Self::StoresNothing,
            Verdict::Refused(RecordError::UnknownKind) => Self::UnknownKind,
            Verdict::Refused(RecordError::BadTtl) => Self::TtlTooLong,
            Verdict::Refused(RecordError::Expired | RecordError::FromTheFuture) => Self::Clock,
            Verdict::Refused(RecordError::NotACluster) => Self::NotACluster,
            Verdict::Refused(RecordError::Denied) => Self::Denied,
            Verdict::Refused(RecordError::Postponed) => Self::Postponed,
            Verdict::Refused(_) => Self::Invalid,
        })
    }
}

/// The most frequent reason for missing votes. Where subnets vote, each subnet counts once when the
/// reasons are ranked. Nodes that store nothing or do not support the kind of record rank last if
/// they were left out of the replication factor.
///
/// It displays as a clause, such as `30 validators have postponed it`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Cause {
    /// The reason.
    pub reason: Reason,
    /// The number of nodes with this reason, which may include this node.
    pub nodes: u16,
    /// The kind of record.
    pub kind: Kind,
    /// Whether all peers that were asked have this reason.
    pub is_unanimous: bool,
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = self.nodes;
        let [s, is, has, does, verb_s] = match count {
            1 => ["", "is", "has", "does", "s"],
            _ => ["s", "are", "have", "do", ""],
        };
        let nodes = format_args!("{count} node{s}");
        let records = Plural(self.kind);

        match self.reason {
            Reason::NewerVersion => write!(f, "{nodes} {has} a newer version"),
            Reason::RateLimited => write!(f, "the key exceeds the write rate limit of {nodes}"),
            Reason::Full => write!(f, "{nodes} {is} full"),
            Reason::KeyFull => write!(f, "{nodes} {has} too many entries under this key"),
            Reason::TtlTooLong => write!(f, "the TTL exceeds the limit of {count} peer{s}"),
            Reason::Clock => write!(f, "this node's clock disagrees with {count} peer{s}"),
            Reason::NotACluster => write!(f, "{nodes} {is} set up for an open network"),
            Reason::Invalid => write!(f, "it fails the checks of {nodes}"),
            Reason::Denied => write!(f, "the validator or the deny list of {nodes} refuses it"),
            Reason::Postponed => write!(f, "{count} validator{s} {has} postponed it"),
            Reason::Undecided => write!(f, "the local validator has postponed {count} answer{s}"),
            Reason::Damaged => write!(f, "{nodes} {has} a damaged replica"),
            Reason::Failing => write!(f, "{nodes} fail{verb_s} or {is} overloaded"),
            Reason::CannotVote => write!(
                f,
                "{nodes} cannot vote after a restart, a lost store or a change of voters"
            ),
            Reason::NotAdmitted => write!(f, "{count} peer{s} {does} not admit this node"),
            Reason::Unreachable => write!(f, "{nodes} {is} unreachable"),
            Reason::Joining => write!(
                f,
                "{nodes} {has} just joined, and the earlier holders do not answer"
            ),
            Reason::UnknownKind if self.is_unanimous => write!(f, "no peer stores {records}"),
            Reason::UnknownKind => write!(f, "{count} peer{s} {does} not store {records}"),
            Reason::NotNear => write!(f, "{nodes} {is} too far from the key"),
            Reason::StoresNothing => write!(f, "{count} peer{s} store{verb_s} nothing"),
            Reason::NotJoined => f.write_str("this node has not reached its bootstrap nodes"),
            Reason::PeersLost => f.write_str("this node has lost all its storing peers"),
        }
    }
}

/// Displays a kind in the plural.
struct Plural(Kind);

impl fmt::Display for Plural {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Kind::Application(id) => write!(f, "records of type {}", id.to_u8()),
            kind => write!(f, "{kind}s"),
        }
    }
}
