//! Why packing, reading or extraction failed. Messages quote and escape paths, so they are safe to
//! print on a terminal.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use kad_core::ErrorChain;

use super::{MAX_LISTING, MAX_PATH};

/// Why an archive or an entry could not be read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DirectoryError {
    /// The source failed with this error, or ended early.
    #[error(transparent)]
    Read(#[from] io::Error),
    /// The source is not a ZIP file.
    #[error("not a directory or a ZIP file")]
    NotADirectory,
    /// The central directory is malformed.
    #[error("the archive's list of entries is damaged")]
    Damaged,
    /// The list of entries exceeds [`MAX_LISTING`].
    #[error("too many entries: their list exceeds {} MiB", MAX_LISTING >> 20)]
    TooManyEntries,
    /// An entry is unsafe, damaged or unsupported.
    #[error("entry {:?} refused: {defect}", String::from_utf8_lossy(path))]
    Entry {
        /// The path in the archive.
        path: Vec<u8>,
        /// The reason.
        defect: Defect,
    },
    /// The requested range is not within the entry.
    #[error("the range is not within the entry's {size} bytes")]
    Range {
        /// The size of the entry.
        size: u64,
    },
}

/// Why an entry is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Defect {
    /// The path could leave the tree, or is ambiguous.
    #[error("its path is absolute, or contains NUL, `..`, `.` or an empty name")]
    UnsafePath,
    /// The path or the link target exceeds [`MAX_PATH`].
    #[error("its path or link target is longer than {MAX_PATH} bytes")]
    TooLong,
    /// The path occurs twice.
    #[error("another entry has the same path")]
    Duplicate,
    /// A parent is not a directory.
    #[error("its path passes through a link or a file")]
    Parent,
    /// The entry shares bytes with another part of the archive, as in a ZIP bomb.
    #[error("it overlaps another part of the archive")]
    Overlap,
    /// The contents exceed 64 MiB plus 100 times the size of the archive. The error names the
    /// largest entry.
    #[error("it expands too much and may be a ZIP bomb")]
    Expansion,
    /// The entry has a password, or is neither stored nor deflated.
    #[error("its compression or encryption is not supported")]
    Unsupported,
    /// The local header or the deflate stream is malformed.
    #[error("its data is damaged")]
    Damaged,
    /// The content is longer or shorter than declared.
    #[error("its content does not have the declared size")]
    Size,
    /// The content does not match its CRC-32.
    #[error("its content does not match its checksum")]
    Checksum,
}

impl Defect {
    pub(super) fn at(self, path: &[u8]) -> DirectoryError {
        DirectoryError::Entry {
            path: path.to_vec(),
            defect: self,
        }
    }
}

/// An entry that was not packed or restored as it is.
#[derive(Debug, thiserror::Error)]
#[error("{path:?} {cause}")]
#[non_exhaustive]
pub struct EntryProblem {
    /// The path in the file system.
    pub path: PathBuf,
    /// What has happened to the entry.
    pub cause: EntryError,
}

/// The cause of an [`EntryProblem`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EntryError {
    /// The file system has refused to read or to create the entry.
    #[error("was left out: {0}")]
    FileSystem(io::Error),
    /// The entry was restored, but the file system has refused its mode or its time.
    #[error("lacks its mode or its time: {0}")]
    Attributes(io::Error),
    /// The directory could not be listed to its end.
    #[error("lacks its entries: {0}")]
    Unlisted(io::Error),
    /// The content in the archive is unavailable or damaged, or the entry exceeds a limit of archives.
    #[error("was left out: {}", ErrorChain(.0))]
    Archive(Arc<DirectoryError>),
    /// The entry has become shorter or has changed its type during packing.
    #[error("was left out, as it was truncated or replaced while it was read")]
    Replaced,
    /// The file was written to during packing. The archive has it with its earlier length.
    #[error("changed while it was read, so its stored content may be inconsistent")]
    Changed,
}

impl From<io::Error> for EntryError {
    fn from(error: io::Error) -> Self {
        Self::FileSystem(error)
    }
}

/// Why a tree could not be packed. Any output is incomplete and must be discarded.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PackError {
    /// The root of the tree is unreadable.
    #[error("cannot read {path:?}: {error}")]
    Read {
        /// The path in the file system.
        path: PathBuf,
        /// The reason.
        error: io::Error,
    },
    /// The tree exceeds a limit of readers.
    #[error(transparent)]
    Limit(#[from] DirectoryError),
    /// The sizes of the files add up to more than a file can hold.
    #[error("the directory is larger than 8 EiB")]
    TooLarge,
    /// The output failed.
    #[error("cannot write the archive: {0}")]
    Write(io::Error),
}

/// Why an extraction failed. The extracted files have been removed, if the file system allowed it.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ExtractError {
    /// The content of no entry could be read.
    #[error(transparent)]
    Directory(Arc<DirectoryError>),
    /// The archive has no directory at this path.
    #[error("the archive has no directory {:?}", String::from_utf8_lossy(.0))]
    NotFound(Vec<u8>),
    /// The target is a file, a link or a directory with entries.
    #[error("{0:?} exists and is not an empty directory")]
    NotEmpty(PathBuf),
    /// Another extraction has locked the target.
    #[error("another extraction is writing to {0:?}")]
    Busy(PathBuf),
    /// The tree does not fit on the disk.
    #[error(
        "not enough disk space: {needed} bytes needed, {available} available; the largest entry is \
         {:?}",
        String::from_utf8_lossy(largest)
    )]
    NoSpace {
        /// The path of the largest entry.
        largest: Vec<u8>,
        /// Bytes of the tree, in whole blocks.
        needed: u64,
        /// Free bytes.
        available: u64,
    },
    /// The file system refused an operation.
    #[error("cannot write {path:?}: {error}")]
    Write {
        /// The path in the file system.
        path: PathBuf,
        /// The reason.
        error: io::Error,
    },
}

impl From<DirectoryError> for ExtractError {
    fn from(error: DirectoryError) -> Self {
        Self::Directory(Arc::new(error))
    }
}
