//! Errors of storing and fetching files.

use std::io;
use std::path::PathBuf;

use kad_core::Key;
use kad_dht::NodeError;

use super::ErasureCode;
use super::tree::IndexError;

/// Why a file was not stored. Chunks that were stored expire soon; see
/// [`Files::put`](super::Files::put). Storing the same file again starts from the beginning and
/// gives the same key, unless it is encrypted.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PutFileError {
    /// The source could not be read.
    #[error("the file cannot be read")]
    Read(#[source] io::Error),
    /// A chunk did not get enough replicas in any attempt.
    #[error("chunk {index} (at byte {offset}, key {key}) could not be stored")]
    Chunk {
        /// Number of the chunk, from 0.
        index: u64,
        /// Its offset in the file, in bytes.
        offset: u64,
        /// Its key.
        key: Key,
        /// Error of the last attempt.
        source: NodeError,
    },
    /// A parity chunk did not get enough replicas in any attempt.
    #[error("a parity chunk (key {key}) could not be stored")]
    Parity {
        /// Number of the stripe, from 0.
        stripe: u64,
        /// Number of the parity chunk in its stripe, from 0.
        index: u64,
        /// Its key.
        key: Key,
        /// Error of the last attempt.
        source: NodeError,
    },
    /// An index node did not get enough replicas in any attempt.
    #[error("an index of level {level} (key {key}) could not be stored")]
    Index {
        /// Its level, from 1.
        level: u8,
        /// Its key.
        key: Key,
        /// Error of the last attempt.
        source: NodeError,
    },
    /// The network has too little space for a file of the
    /// [expected size](super::PutFileOptions::size). Nothing new was stored.
    #[error(
        "not enough space: the file takes {needed} bytes, and the nodes have space for {available}"
    )]
    NoSpace {
        /// Bytes that stores count for its chunks, parity chunks and index nodes.
        needed: u64,
        /// Bytes that can get enough replicas.
        available: u64,
    },
    /// The file was stored, but its pin could not be saved.
    #[error("the pin could not be saved")]
    Pin(#[source] NodeError),
    /// The time to live is longer than the network allows. Nothing was stored.
    #[error("the TTL is longer than this network allows")]
    TtlTooLong,
    /// A stored record had too few replicas in every attempt to extend its TTL.
    #[error("the TTL of chunk {key} could not be extended")]
    Extension {
        /// Its key.
        key: Key,
        /// Error of the last attempt.
        source: NodeError,
    },
    /// A stored index node was not found again: its holders are gone, or the upload paused until it
    /// expired.
    #[error("the index node {key} was lost during the upload")]
    Lost {
        /// Its key.
        key: Key,
    },
    /// The file has more chunks than a tree can have. With chunks of the default size the limit is
    /// more than half an exabyte.
    #[error("the file is too large: it needs more than {levels} levels of index nodes", levels = super::tree::MAX_LEVEL)]
    TooLarge,
    /// The largest value of the network is too small for an index node, or for one with a stripe of
    /// this code.
    #[error("the largest value of this network is too small for files{}", of_code(.code.as_ref()))]
    MaxValueTooSmall {
        /// The requested code.
        code: Option<ErasureCode>,
    },
}

fn of_code(code: Option<&ErasureCode>) -> String {
    code.map_or_else(String::new, |code| {
        format!(" with code {code}; choose a code with fewer chunks, or none")
    })
}

/// Why a file was not fetched. All bytes written before the error are verified and in order.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum GetFileError {
    /// No member that answers has a record of a pinned file.
    #[error("no member that answers has the chunk {key}")]
    NoHolder {
        /// The key of the record.
        key: Key,
    },
    /// No node near the key has a value for it: none was stored, or it has expired.
    #[error("{key} was not found: no file was stored under this key, or it has expired")]
    NotFound {
        /// The requested key.
        key: Key,
    },
    /// A chunk was not found.
    #[error("the file is incomplete: chunk {index} (at byte {offset}, key {key}) was not found")]
    MissingChunk {
        /// Number of the chunk, from 0.
        index: u64,
        /// Its offset in the file, in bytes.
        offset: u64,
        /// Its key.
        key: Key,
    },
    /// A stripe has lost more chunks than its parity can restore.
    #[error(
        "the file is incomplete: the part at byte {offset} needs {needed} chunks, \
         and {found} were found"
    )]
    LostStripe {
        /// Number of the stripe, from 0.
        stripe: u64,
        /// Offset of its first chunk in the file, in bytes.
        offset: u64,
        /// Number of chunks found, parity included.
        found: usize,
        /// Number of chunks that restore it: that of its data chunks.
        needed: usize,
    },
    /// A chunk is missing, and the parity that the index names was not computed from the chunks of
    /// its stripe. The publisher made this mistake.
    #[error(
        "the file is malformed: the parity of the part at byte {offset} does not match its chunks"
    )]
    BadParity {
        /// Number of the stripe, from 0.
        stripe: u64,
        /// Offset of its first chunk in the file, in bytes.
        offset: u64,
    },
    /// The file is encrypted, and no secret was given.
    #[error("this file is encrypted, and its secret is missing")]
    Encrypted,
    /// The file is encrypted with another secret.
    #[error("the secret does not belong to this file")]
    WrongSecret,
    /// A secret was given, but the file is not encrypted.
    #[error("this file is not encrypted, but a secret was given")]
    NotEncrypted,
    /// A chunk was not encrypted with the secret for its position: a node without the secret has
    /// assembled this file, perhaps from chunks of genuine ones. No byte of the chunk was written.
    #[error(
        "the file is forged: chunk {index} (key {key}) was not encrypted for its position with the \
         secret of this file"
    )]
    Forged {
        /// Number of the chunk, from 0.
        index: u64,
        /// Its key.
        key: Key,
    },
    /// An index node was not found.
    #[error(
        "the file is incomplete: the index node of level {level} at byte {offset} (key {key}) was \
         not found"
    )]
    MissingIndex {
        /// Its level, from 1.
        level: u8,
        /// Offset of its first chunk in the file, in bytes.
        offset: u64,
        /// Its key.
        key: Key,
    },
    /// The lookup of a record failed in every attempt.
    #[error("the lookup of the file's part at byte {offset} (key {key}) failed")]
    Lookup {
        /// Its offset in the file, in bytes.
        offset: u64,
        /// Its key.
        key: Key,
        /// Error of the last attempt.
        source: NodeError,
    },
    /// The index names something other than a chunk of the expected size.
    #[error(
        "the file is malformed: chunk {index} (at byte {offset}, key {key}) should be {expected} \
         bytes, but is {found}"
    )]
    WrongChunk {
        /// Number of the chunk, from 0.
        index: u64,
        /// Its offset in the file, in bytes.
        offset: u64,
        /// Its key.
        key: Key,
        /// The expected size in bytes.
        expected: u64,
        /// What was found, in words: a number of bytes, or an index.
        found: String,
    },
    /// The index names plain data instead of an index node.
    #[error(
        "the file is malformed: {key} (at byte {offset}) should be an index node of level {level}, \
         but is data"
    )]
    NoIndex {
        /// The expected level, from 1.
        level: u8,
        /// Offset of its first chunk in the file, in bytes.
        offset: u64,
        /// Its key.
        key: Key,
    },
    /// An index node is invalid.
    #[error("the file is malformed: the index node {key} is invalid")]
    BadIndex {
        /// Its key.
        key: Key,
        /// Why it is invalid.
        source: IndexError,
    },
    /// The file is larger than [`GetFileOptions::max_bytes`](super::GetFileOptions::max_bytes).
    /// Nothing was written.
    #[error("the file has {bytes} bytes, more than the limit of {limit}")]
    TooLarge {
        /// Its size in bytes.
        bytes: u64,
        /// The largest allowed size in bytes.
        limit: u64,
    },
    /// The file is larger than the free space on the disk. Nothing was written.
    #[error("the file has {bytes} bytes, but only {available} are free where it should go")]
    DiskFull {
        /// Its size in bytes.
        bytes: u64,
        /// The bytes that would fit.
        available: u64,
    },
    /// Records of a file were fetched or restored for a pin, but could not be stored.
    #[error("{records} of the file's chunks could not be stored")]
    NotPinned {
        /// The number of these records.
        records: u64,
    },
    /// The node's store or its disk has no space for a file that is to be pinned.
    #[error("not enough space on this node to pin the file")]
    PinLimit {
        /// The key of the file.
        key: Key,
    },
    /// The largest value of the network is too small for an index node, or for one with a stripe of
    /// the file's code.
    #[error("the largest value of this network is too small for this file")]
    MaxValueTooSmall,
    /// The sink could not be written.
    #[error("the output cannot be written")]
    Write(#[source] io::Error),
    /// The target could not be created or replaced. A file that had this name before is unchanged.
    #[error("{path} cannot be written", path = .path.display())]
    Target {
        /// The file or directory.
        path: PathBuf,
        /// Error of the operating system.
        source: io::Error,
    },
}
