//! Errors of pins and names.

use kad_core::Key;
use kad_dht::NodeError;

use super::{MAX_KEEP, MAX_LABEL};
use crate::files::{GetFileError, Name, PutFileError, Reference};
use crate::members::{MAX_PINS_PER_KEY, MemberName, ResolveError};

/// Why an operation on pins or names failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PinError {
    /// The label has more than [`MAX_LABEL`] characters.
    #[error("a label has at most {MAX_LABEL} characters")]
    LabelTooLong,
    /// The number of versions to keep is not between 1 and [`MAX_KEEP`].
    #[error("the number of versions to keep must be 1 to {MAX_KEEP}")]
    Keep,
    /// `keep` was given when following a name that belongs to this node or to its network of
    /// members. It would remove the original versions rather than a mirror's copies.
    #[error("{0} is not a mirrored name, so following it cannot limit its versions")]
    NotAMirror(Name),
    /// The pin does not exist, or was removed during the operation.
    #[error("this node has no such pin")]
    NotPinned,
    /// A name points to the file, so its pins were not removed.
    #[error("the file is the latest version of {0}")]
    CurrentVersion(Name),
    /// The closest nodes have no record with this name.
    #[error("the name {0} was not found: it was never published, was removed, or has expired")]
    UnknownName(Name),
    /// The network of members has no such name.
    #[error("the network has no name {0}")]
    UnknownSharedName(Name),
    /// The name was given without an owner, and matches these names of several other owners.
    #[error("the name is ambiguous: it could be {}", list(.0))]
    Ambiguous(Vec<Name>),
    /// The owner of the name could not be resolved to a member.
    #[error(transparent)]
    Owner(#[from] ResolveError),
    /// The new version is empty, and the current version is not. Nothing was pinned.
    #[error("the input is empty, and the current version of {} is not", .0.salt())]
    Empty(Name),
    /// The signed record with this name does not contain the key of a file.
    #[error("{0} is a signed record that does not point to a file")]
    NotAName(Name),
    /// The current version of the name is encrypted, and the new version has another secret or
    /// none. Nothing was pinned.
    #[error("{} is encrypted, and its next version needs the same secret", .0.salt())]
    OtherSecret(Name),
    /// The root of the current version is unavailable, so its secret cannot be compared. Nothing
    /// was pinned.
    #[error("the current version of {} may be encrypted, and cannot be checked", .name.salt())]
    UnknownSecret {
        /// The name.
        name: Name,
        /// Why the root could not be read.
        source: Box<GetFileError>,
    },
    /// The name belongs to another node.
    #[error("only the owner of {0} can change it")]
    NotOwner(Name),
    /// The pins belong to another member.
    #[error("the pins belong to the member {0}")]
    OtherOwner(MemberName),
    /// No key of this member was revoked, so it has nothing to recover from.
    #[error("the member {0} was never revoked")]
    NotRevoked(MemberName),
    /// The time to recover to is in the future, or before this node first contacted another member.
    #[error(
        "this node does not know the pins of that time, as it is in the future or before the node has joined"
    )]
    UnknownTime,
    /// The key of this member has added [`MAX_PINS_PER_KEY`] pins. It can still remove pins.
    #[error("pin limit reached ({MAX_PINS_PER_KEY} pins and versions for each key of a member)")]
    TooMany,
    /// Garbage was not collected: this member has not compared its pins with another member, or has
    /// not read the index of each pinned file.
    #[error("this member may not know all pinned chunks")]
    MayLackPins,
    /// The file is the current version on this node, but the write of the name's record has failed.
    /// The node keeps trying.
    #[error("the new version {} is pinned, but other nodes may not see it yet", .file.key)]
    Unconfirmed {
        /// The file, with its secret.
        file: Box<Reference>,
        /// Why the write has failed.
        source: NodeError,
    },
    /// The file is stored, but too few members have acknowledged its pin. This node has the pin,
    /// and keeps passing it on.
    #[error("the file {} is stored, but too few members have its pin", .file.key)]
    NotShared {
        /// The file, with its secret.
        file: Box<Reference>,
        /// Why the write has failed.
        source: NodeError,
    },
    /// The file could not be stored.
    #[error(transparent)]
    Put(#[from] PutFileError),
    /// The file was not found, is malformed, or does not fit.
    #[error(transparent)]
    Get(GetFileError),
    /// Parts of the file are unavailable. The pin stays, and the node keeps trying.
    #[error(transparent)]
    Incomplete(GetFileError),
    /// The store has failed, or the record of a name could not be read or written.
    #[error(transparent)]
    Node(#[from] NodeError),
}

impl PinError {
    /// Classifies a failed download: `Incomplete` if only parts of the file are unavailable, and
    /// `Get` otherwise.
    pub(super) fn of_download(root: Key, error: GetFileError) -> Self {
        match error {
            GetFileError::Lookup { key, .. } if key == root => Self::Get(error),
            GetFileError::Lookup { .. }
            | GetFileError::MissingChunk { .. }
            | GetFileError::NoHolder { .. }
            | GetFileError::MissingIndex { .. }
            | GetFileError::LostStripe { .. }
            | GetFileError::NotPinned { .. } => Self::Incomplete(error),
            _ => Self::Get(error),
        }
    }

    /// Whether a download has failed, and has left nothing that is worth keeping.
    pub(super) const fn is_final(&self) -> bool {
        matches!(self, Self::Get(_))
    }
}

/// For a put that pins its file without a label.
impl From<PinError> for PutFileError {
    fn from(error: PinError) -> Self {
        match error {
            PinError::Put(error) => error,
            PinError::Node(source) | PinError::NotShared { source, .. } => Self::Pin(source),
            // The only other error that a put can return is the pin limit.
            _ => Self::Pin(NodeError::StoreFull),
        }
    }
}

fn list(names: &[Name]) -> String {
    Vec::from_iter(names.iter().map(Name::to_string)).join(" or ")
}
