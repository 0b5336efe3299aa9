//! Directories: a tree of files, stored as one ZIP file.
//!
//! [`Archive`] packs a tree. [`Directory`] lists and extracts an archive, which it reads in ranges
//! from a [`Source`]. An archive is an ordinary file, so encryption, parity, repair and pins need
//! no knowledge of directories.
//!
//! An archive keeps names, contents, modes, modification times and symbolic links. It does not keep
//! owners, extended attributes, holes or the identity of hard links. Packing and extraction are
//! only available on Unix.
//!
//! Archives of other programs are readable if their entries are stored or deflated. Every archive
//! is treated as hostile; [`Defect`] lists what is refused.

#[cfg(unix)]
mod alignment;
mod central;
mod content;
mod entry;
mod error;
#[cfg(unix)]
mod extract;
#[cfg(unix)]
mod headers;
mod listing;
#[cfg(unix)]
mod pack;
mod source;
#[cfg(unix)]
mod staging;
#[cfg(all(test, unix))]
mod tests;

use std::sync::Arc;
use std::{io, iter};

pub use self::entry::{DirectoryEntry, EntryKind, Totals};
pub use self::error::{Defect, DirectoryError, EntryError, EntryProblem, ExtractError, PackError};
use self::listing::Listing;
#[cfg(unix)]
pub use self::pack::{Archive, PackOptions};
pub use self::source::Source;

/// The largest list of entries in bytes, 128 MiB. Each entry counts as 64 bytes plus the length of
/// its path, so a million entries with paths of 70 bytes fit. Packing and reading both refuse a
/// larger tree.
pub const MAX_LISTING: usize = 128 << 20;

/// The longest path or link target in bytes, as on Linux.
pub const MAX_PATH: usize = 4095;

/// The result of packing or extracting a tree. One bad entry does not end either operation.
#[derive(Debug)]
#[must_use = "entries may have been left out"]
#[non_exhaustive]
pub struct Report {
    /// What was packed or restored.
    pub totals: Totals,
    /// The entries that were left out, or that have changed meanwhile, sorted by path.
    pub problems: Vec<EntryProblem>,
}

#[cfg(unix)]
impl Report {
    fn new(totals: Totals, mut problems: Vec<EntryProblem>) -> Self {
        problems.sort_by(|one, other| one.path.cmp(&other.path));
        Self { totals, problems }
    }
}

/// The validated list of the entries of an archive. Clones share their memory.
///
/// Paths are bytes, with `/` between their components and at neither end. The root has the empty
/// path.
#[derive(Debug, Clone)]
pub struct Directory {
    listing: Arc<Listing>,
}

impl Directory {
    /// Reads the list of entries from the end of an archive, with at most two reads of the source.
    ///
    /// # Errors
    /// [`DirectoryError::NotADirectory`] if the source is not a ZIP file. A single invalid entry
    /// fails the whole archive.
    ///
    /// # Cancel safety
    /// Cancel safe: the call changes nothing.
    pub async fn read(source: &impl Source) -> Result<Self, DirectoryError> {
        let listing = Arc::new(central::read(source).await?);
        Ok(Self { listing })
    }

    /// Bytes of heap memory in use, at most [`MAX_LISTING`].
    pub fn memory(&self) -> usize {
        self.listing.memory()
    }

    /// The entry at a path. The root and all parents of an entry exist, even if the archive omits
    /// them. Links are not followed.
    pub fn entry(&self, path: &[u8]) -> Option<DirectoryEntry> {
        self.listing
            .subtree(path)
            .first()
            .map(|row| self.listing.entry(row))
    }

    /// The direct children of a directory in the byte order of their names; none if `path` is not a
    /// directory.
    ///
    /// With `after`, only greater names are returned. Each child costs one binary search.
    pub fn children<'a>(
        &'a self,
        path: &[u8],
        after: Option<&[u8]>,
    ) -> impl Iterator<Item = DirectoryEntry> + use<'a> {
        let listing = &*self.listing;
        let mut rest = listing.subtree(path).get(1..).unwrap_or_default();
        if let Some(name) = after {
            let separator: &[u8] = if path.is_empty() { b"" } else { b"/" };
            (_, rest) = listing.split_after(rest, &[path, separator, name].concat());
        }
        iter::from_fn(move || {
            let child = listing.entry(rest.first()?);
            (_, rest) = listing.split_after(rest, &child.path);
            Some(child)
        })
    }
}

/// Starts blocking work immediately. The future fails if the work panics or the runtime shuts down.
fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = io::Result<T>> {
    let task = tokio::task::spawn_blocking(work);
    async { Ok(task.await?) }
}
