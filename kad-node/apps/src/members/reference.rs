//! The text by which users refer to a node.

use std::fmt;
use std::str::FromStr;

use kad_core::NodeId;

use super::membership::MemberName;

/// The name of a member, or the id of any node. [`Members::resolve`](super::Members::resolve)
/// returns the id.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum NameOrId {
    /// The name of a member.
    Name(MemberName),
    /// A node id.
    Id(NodeId),
}

/// A text is not a [`NameOrId`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected the name of a member, or a node id of 64 hexadecimal digits")]
#[non_exhaustive]
pub struct ParseNameOrIdError;

/// Why a name stands for no node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ResolveError {
    /// Only members have names.
    #[error(
        "'{0}' is not a node id of 64 hexadecimal digits, and only a network of members has names"
    )]
    NoMembers(MemberName),
    /// This node knows no such member.
    #[error("no member is named {0}")]
    Unknown(MemberName),
    /// The member was revoked, and its name was not given again.
    #[error("the member {0} was revoked")]
    Revoked(MemberName),
    /// The name was given twice, on members that were separated.
    #[error("several members are named {0}")]
    Ambiguous(MemberName),
}

impl From<NodeId> for NameOrId {
    fn from(id: NodeId) -> Self {
        Self::Id(id)
    }
}

impl From<MemberName> for NameOrId {
    fn from(name: MemberName) -> Self {
        Self::Name(name)
    }
}

impl FromStr for NameOrId {
    type Err = ParseNameOrIdError;

    fn from_str(text: &str) -> Result<Self, ParseNameOrIdError> {
        let id = text.parse().map(Self::Id);
        id.or_else(|_| text.parse().map(Self::Name))
            .map_err(|_| ParseNameOrIdError)
    }
}

impl fmt::Display for NameOrId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Name(name) => name.fmt(f),
            Self::Id(id) => id.fmt(f),
        }
    }
}
