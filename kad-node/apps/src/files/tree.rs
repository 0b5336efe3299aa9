//! The layout of a stored file: a tree of content-addressed chunks. Pure code, without clock,
//! network or disk.
//!
//! A file is split into chunks of equal size, except that the last may be shorter. A chunk is a
//! plain immutable record. If there is more than one, index nodes list their keys, index nodes of
//! the next level list the keys of these, and so on up to a single node, the root. The same bytes
//! always give the same tree, and so the same key:
//!
//! ```text
//!   level 2                  [ root ]                  index nodes: Content::Index
//!                     ┌─────────┴──────────┐
//!   level 1        [ node ]             [ node ]       all nodes are full, except the last of each level
//!                ┌────┼────┐               │
//!   level 0   chunk chunk chunk          chunk         chunks: Content::Plain; all are full, except the last
//! ```
//!
//! Layout of an index node:
//!
//! ```text
//!   offset  bytes  field
//!        0      1  version, 3
//!        1      1  level, 1 to 4; the children are index nodes of the level below, or chunks at level 1
//!        2      8  total: bytes of the data chunks below this node, big-endian, never 0
//!       10      1  data chunks per stripe, 0 if the file is not erasure-coded
//!       11      1  parity chunks per stripe, 0 if the file is not erasure-coded
//!       12      1  1 if the chunks are encrypted, else 0
//!       13      1  replica class of the chunks: 0 all, 1 chunk
//!       14     64  salt and commitment to the secret, only if the chunks are encrypted
//!            32*n  the keys of the n children, in the order of the file
//! ```
//!
//! In an erasure-coded file, a level 1 node lists whole stripes: for each the keys of its data
//! chunks, then those of its parity chunks. All stripes have the same number of data chunks, except
//! the last of the file, and the same number of parity chunks. The total does not count parity
//! chunks.
//!
//! An index node is checked before anything below it is fetched: its total and level determine n,
//! and the total of a child follows from its position. So depth, width and length of a tree are
//! bounded. A node cannot contain itself, because its key is the hash of its content. All nodes of
//! a tree have the same format.
//!
//! The format has no holes, attributes or names. Applications that need them store them in a record
//! of their own, next to the key of the file.

mod builder;
mod index;
mod reader;
pub(super) mod shape;

use kad_core::routing::ID_BYTES;

pub(super) use self::builder::{IndexNode, TreeBuilder};
use self::index::Index;
pub(super) use self::reader::{Position, Step, Stripe, TreeReader};
pub(super) use self::shape::{Format, Shape, SizeLimits};

/// The largest chunk in bytes, 256 KiB.
pub const MAX_CHUNK: u64 = kad_core::record::MAX_VALUE as u64;

/// The most levels of index nodes above the chunks. Networks with small values need four; by
/// default, three address 100 PB.
pub const MAX_LEVEL: u8 = 4;

/// The most children of an index node, 8191: the keys that fit into [`MAX_CHUNK`] bytes after the
/// header.
pub const MAX_CHILDREN: u64 = (MAX_CHUNK - HEADER_BYTES as u64) / ID_BYTES as u64;

/// Bytes of an index node before its keys, or before the commitment if there is one.
const HEADER_BYTES: usize = 14;

/// All keys that an index node lists; `None` if it is invalid.
pub(super) fn keys(index: &bytes::Bytes, limits: SizeLimits) -> Option<Vec<kad_core::Key>> {
    let index = Index::parse(index, limits).ok()?;
    Some((0..).map_while(|position| index.key(position)).collect())
}

/// Why an index node is invalid. Content addressing rules out damage in transit, so the publisher
/// made it this way.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum IndexError {
    /// Its length does not match a header and whole keys.
    #[error("an index node cannot have {0} bytes")]
    Length(usize),
    /// The version of the layout is unknown.
    #[error("version {0} of the index layout is not supported")]
    Version(u8),
    /// No stripe can have these numbers of data and parity chunks.
    #[error("a stripe cannot have {data} data and {parity} parity chunks")]
    Code {
        /// Number of data chunks.
        data: u8,
        /// Number of parity chunks.
        parity: u8,
    },
    /// The encryption scheme is unknown.
    #[error("encryption scheme {0} is not supported")]
    Encryption(u8),
    /// The replica class is unknown.
    #[error("replica class {0} is not supported")]
    Replicas(u8),
    /// The largest value of the network is too small for an index node, a stripe or an encrypted
    /// chunk of this format.
    #[error("the largest value of this network is too small for its erasure code or encryption")]
    MaxValueTooSmall,
    /// It has another format than the root.
    #[error("its format differs from the root's format")]
    OtherFormat,
    /// The level is out of range.
    #[error("level {0} is not between 1 and {MAX_LEVEL}")]
    Level(u8),
    /// Its level does not match its position in the tree.
    #[error("it has level {found}, but its position in the tree requires level {expected}")]
    OtherLevel {
        /// The value that it contains.
        found: u8,
        /// The value that its position requires.
        expected: u8,
    },
    /// Its total is zero, exceeds the capacity of its level, or fits below a root of a lower level.
    #[error("an index node of level {level} cannot have a total of {total} bytes")]
    Total {
        /// The value that it contains.
        total: u64,
        /// Its level.
        level: u8,
    },
    /// Its total does not match its position in the tree.
    #[error("it has a total of {found} bytes, but its position in the tree requires {expected}")]
    OtherTotal {
        /// The value that it contains.
        found: u64,
        /// The value that its position requires.
        expected: u64,
    },
    /// Its number of children does not follow from its total and level.
    #[error("it has {found} children, but its total requires {expected}")]
    Children {
        /// The number of its children.
        found: u64,
        /// The required number of children.
        expected: u64,
    },
}
