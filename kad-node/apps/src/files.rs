//! Files of any size, stored as values of at most 256 KiB.
//!
//! A file is stored as a tree of content-addressed chunks; [`tree`] describes the layout. The key
//! of the file is the hash of its root, so readers verify every byte, whichever node sends it. A
//! file that fits into one chunk is a plain value, and any immutable value can be fetched as a
//! file.
//!
//! Files are stored and fetched as streams, several chunks at a time. Memory holds
//! [`PutFileOptions::parallel`] chunks, one index node per level and a few stripes of an
//! erasure-coded file, whatever the size of the file. Pipes work as well as files.
//!
//! ```no_run
//! # mod kad_node { pub use {kad_apps::*, kad_dht::*}; }
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use kad_node::files::{GetFileOptions, PutFileOptions};
//! use kad_node::{Apps, Node, Peer};
//!
//! let peer: Peer = "203.0.113.7:4000".parse()?;
//! let node = Apps::new().spawn(Node::builder().bootstrap(peer)).await?;
//! node.joined().await?;
//!
//! let film = tokio::fs::File::open("film.mkv").await?;
//! let stored = node.files().put(film, PutFileOptions::default().quorum(3), |_| ()).await?;
//! println!("{} ({} chunks, at least {} replicas of each)", stored.key, stored.chunks, stored.fewest_replicas);
//!
//! let fetched = node
//!     .files()
//!     .get_to(stored.key, "copy.mkv", GetFileOptions::default(), |done| {
//!         println!("{} of {} bytes", done.bytes, done.total.unwrap_or_default());
//!     })
//!     .await?;
//! assert_eq!(fetched.bytes, stored.bytes);
//! # Ok(())
//! # }
//! ```
//!
//! Any node with the key can read a file, and holders can read their chunks, unless the file is
//! encrypted ([`PutFileOptions::encrypt`]). Then readers also need the secret, which is part of the
//! file's [`Reference`] and never enters the network. An erasure-coded file
//! ([`PutFileOptions::parity`]) survives the loss of chunks. Both can be combined:
//!
//! ```no_run
//! # mod kad_node { pub use {kad_apps::*, kad_dht::*}; }
//! # async fn example(node: kad_node::AppNode) -> Result<(), Box<dyn std::error::Error>> {
//! use kad_node::files::{ErasureCode, GetFileOptions, PutFileOptions};
//!
//! let options = PutFileOptions::default().encrypt(true).parity(ErasureCode::new(10, 6)?);
//! let stored = node.files().put(&b"for your eyes only"[..], options, |_| ()).await?;
//! let reference = stored.reference(); // reference.reveal() is the text to share with readers.
//!
//! let mut copy = Vec::new();
//! node.files().get(&reference, &mut copy, GetFileOptions::default(), |_| ()).await?;
//! assert_eq!(copy, b"for your eyes only");
//! # Ok(())
//! # }
//! ```
//!
//! Chunks expire after their time to live like all records, unless a node republishes them: the one
//! that stored them ([`PutFileOptions::pin`]), or any other that pins the file
//! ([`pins`]). [`Files::repair`] restores missing replicas on request.

mod chunk_store;
mod code;
pub mod directory;
mod download;
mod encryption;
mod error;
#[cfg(any(test, fuzzing))]
#[cfg_attr(
    fuzzing,
    allow(dead_code, reason = "only the unit tests use all faults")
)]
mod faulty;
mod fetcher;
#[cfg(fuzzing)]
pub mod fuzzing;
mod get;
mod hooks;
mod lease;
mod maintenance;
mod name;
mod open;
mod options;
mod partial_file;
pub mod pins;
mod purge;
mod put;
mod reference;
mod repair;
mod retention;
mod state;
mod tables;
#[cfg(test)]
mod tests;
pub mod tree;
mod upload;
mod window;

use std::time::Duration;

use kad_core::{Contact, Key, UnixTime};
use kad_net::quic::NodeAddress;

pub use kad_dht::unstable::atomic_file::Existing;

use self::chunk_store::FoundChunk;
pub use self::code::{DEFAULT_CODE, ErasureCode, ErasureCodeError, MAX_DATA, MAX_PARITY, Parity};
pub use self::encryption::Secret;
pub use self::error::{GetFileError, PutFileError};
pub use self::name::{Name, ParseNameError};
pub use self::open::OpenFile;
pub use self::options::{GetFileOptions, PutFileOptions};
pub use self::partial_file::ResumableFile;
pub use self::reference::{Reference, ReferenceError};
pub use self::state::DEFAULT_UNDO_PERIOD;
pub(crate) use self::state::State;
use crate::AppNode;
use kad_dht::ReplicaCount;

/// The default limit on chunks in flight: 12 MiB, and three quarters of the requests that one peer
/// accepts at a time. A transfer starts with 4 chunks, and adds more while each takes less than a
/// second.
pub const DEFAULT_PARALLEL: usize = 48;

/// The greatest limit on chunks in flight: a quarter of the queries that a node allows its
/// application, 16 MiB of memory.
pub const MAX_PARALLEL: usize = 64;

/// Attempts for one chunk before the whole file fails, so that short outages do no harm.
pub const CHUNK_ATTEMPTS: u32 = 3;

/// The delay before the second attempt; it doubles for each further one. A lookup that failed
/// because of dead contacts has replaced them after about this time.
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(250);

/// The files of a node, as returned by [`AppNode::files`](crate::AppNode::files).
pub struct Files<'a> {
    node: &'a AppNode,
}

impl Copy for Files<'_> {}

impl Clone for Files<'_> {
    fn clone(&self) -> Self {
        *self
    }
}

impl AppNode {
    /// Stores and fetches files of any size.
    #[must_use]
    pub fn files(&self) -> Files<'_> {
        Files { node: self }
    }
}

impl Files<'_> {
    fn plan(self, parallel: usize) -> Plan {
        Plan {
            limits: tree::SizeLimits::of_network(self.node.rules().max_value),
            parallel: parallel.clamp(1, MAX_PARALLEL),
            retry_delay: FIRST_RETRY_DELAY,
        }
    }
}

/// Progress of storing or fetching a file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Progress {
    /// Bytes stored, or fetched, verified and written.
    pub bytes: u64,
    /// Chunks that carried these bytes.
    pub chunks: u64,
    /// Requests sent to other nodes.
    pub requests: u64,
    /// Size of the whole file in bytes, known only while it is fetched. Pinning and repair do not
    /// decrypt, so they include the padding and the authentication tags of an encrypted file.
    pub total: Option<u64>,
}

/// A file of which every record is stored.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct StoredFile {
    /// The key of the file.
    pub key: Key,
    /// Its size in bytes.
    pub bytes: u64,
    /// Decrypts the file, if it is encrypted. It cannot be recovered if it is lost.
    pub secret: Option<Secret>,
    /// Number of data chunks, at least 1.
    pub chunks: u64,
    /// Number of parity chunks; 0 if the file is not erasure-coded.
    pub parity: u64,
    /// Number of index nodes; 0 if there is a single chunk, unless it is encrypted.
    pub indexes: u64,
    /// The replicas of its weakest record: a record that lacks replicas if there is one, and the
    /// one with the fewest.
    pub replicas: ReplicaCount,
    /// Fewest acknowledged replicas of a record.
    pub fewest_replicas: usize,
    /// Mean number of acknowledged replicas of a record.
    pub mean_replicas: f64,
    /// Bytes of all its records. This node uploads each about once, whatever the number of
    /// replicas.
    pub record_bytes: u64,
    /// Bytes stored across the network: those of each record at each node that acknowledged it.
    pub stored_bytes: u64,
    /// When the first of its records expires.
    pub expires: UnixTime,
    /// Requests sent to other nodes, without those of failed attempts.
    pub requests: u64,
    /// The peers that acknowledged the root, without this node.
    pub root_holders: Vec<Contact<NodeAddress>>,
}

impl StoredFile {
    /// Key and secret of the file, for [`Files::get`].
    #[must_use]
    pub fn reference(&self) -> Reference {
        let key = self.key;
        let secret = self.secret.clone();
        Reference { key, secret }
    }
}

/// Result of getting a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct FetchedFile {
    /// The key of the file.
    pub key: Key,
    /// Its size in bytes.
    pub bytes: u64,
    /// Data chunks that were not found and were restored from parity.
    pub restored: u64,
    /// When the first of the fetched records expires.
    pub expires: UnixTime,
    /// Requests sent to other nodes to fetch it, without those of failed attempts.
    pub requests: u64,
}

/// Sums over the fetched records of a file, or of a part of it.
#[derive(Debug, Clone, Copy)]
struct Totals {
    /// Bytes of the data chunks, as they are stored.
    bytes: u64,
    chunks: u64,
    parity: u64,
    indexes: u64,
    /// Data chunks that were restored from parity.
    restored: u64,
    repair: RepairStats,
    /// The earliest expiry.
    expires: UnixTime,
    requests: u64,
}

impl Default for Totals {
    fn default() -> Self {
        Self {
            bytes: 0,
            chunks: 0,
            parity: 0,
            indexes: 0,
            restored: 0,
            repair: RepairStats::default(),
            expires: UnixTime::from_secs(u64::MAX),
            requests: 0,
        }
    }
}

impl Totals {
    fn add_lookup(&mut self, value: &FoundChunk) {
        self.requests += u64::from(value.stats.requests);
        self.expires = self.expires.min(value.expires);
    }

    fn add(&mut self, part: &Self) {
        self.bytes += part.bytes;
        self.chunks += part.chunks;
        self.parity += part.parity;
        self.indexes += part.indexes;
        self.restored += part.restored;
        self.repair.add(part.repair);
        self.expires = self.expires.min(part.expires);
        self.requests += part.requests;
    }
}

/// Result of a repair.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RepairStats {
    /// Records whose replicas were counted: chunks, parity chunks and index nodes.
    pub checked: u64,
    /// Records that had too few replicas and were stored again.
    pub stored: u64,
    /// Records that this node has newly pinned.
    pub(crate) pinned: u64,
    /// Records whose replicas could not be counted, or that could not be stored, in any attempt.
    pub failed: u64,
    /// Failed records that this node could not pin because its leased records had reached their
    /// limits.
    pub(crate) over_limit: u64,
}

impl RepairStats {
    fn add(&mut self, other: Self) {
        self.checked += other.checked;
        self.stored += other.stored;
        self.pinned += other.pinned;
        self.failed += other.failed;
        self.over_limit += other.over_limit;
    }
}

/// Limits and timing of one operation on a file.
#[derive(Debug, Clone, Copy)]
struct Plan {
    limits: tree::SizeLimits,
    parallel: usize,
    retry_delay: Duration,
}
