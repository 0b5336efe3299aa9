//! A file, directory or link in an archive.

use std::ops::Range;

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};

use super::content::RangeReader;
use super::listing::Row;
use super::{DirectoryError, Source};

/// The type of an entry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum EntryKind {
    /// A regular file.
    #[default]
    File,
    /// A directory. It has no content.
    Directory,
    /// A symbolic link. Its content is its target.
    Link,
}

/// A file, directory or link in an archive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DirectoryEntry {
    /// The path from the root, without a slash at either end. It may contain any byte but NUL.
    pub path: Vec<u8>,
    /// The type.
    pub kind: EntryKind,
    /// Bytes of content, after decompression.
    pub size: u64,
    /// Unix permissions, at most `0o7777`.
    pub mode: u32,
    /// The modification time in Unix seconds; 0 for a directory that the archive omits.
    pub modified: i64,
    /// Nanoseconds after `modified`.
    pub modified_nanoseconds: u32,
    /// The validated values, which callers cannot change.
    pub(super) row: Row,
}

impl DirectoryEntry {
    /// The last component of the path; empty for the root.
    pub fn name(&self) -> &[u8] {
        self.path
            .rsplit(|&byte| byte == b'/')
            .next()
            .unwrap_or_default()
    }

    /// Streams a range of the content from the archive that listed this entry.
    ///
    /// This takes one read of the source, or two if the range skips more than 256 KiB of an
    /// uncompressed entry. A deflated entry is always decoded from its start.
    ///
    /// # Errors
    /// The stream yields exactly the range, or ends with an error. If the range is the whole entry,
    /// its checksum is verified before the last piece is returned.
    ///
    /// # Cancel safety
    /// Waiting for the next piece is cancel safe. Dropping the stream ends the read.
    pub fn read(
        &self,
        source: &impl Source,
        range: Range<u64>,
    ) -> BoxStream<'static, Result<Bytes, DirectoryError>> {
        let size = self.row.size;
        if range.start > range.end || range.end > size {
            return stream::iter([Err(DirectoryError::Range { size })]).boxed();
        }
        if range.is_empty() {
            return stream::empty().boxed();
        }
        stream::once(RangeReader::open(source.clone(), self.clone(), range))
            .map_ok(|reader| stream::try_unfold(reader, RangeReader::next))
            .try_flatten()
            .boxed()
    }
}

/// What a tree contains.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Totals {
    /// Number of regular files.
    pub files: u64,
    /// Number of directories, without the root.
    pub directories: u64,
    /// Number of symbolic links.
    pub links: u64,
    /// Bytes in regular files.
    pub bytes: u64,
}

#[cfg(unix)]
impl Totals {
    /// Counts a tree whose first row is its root.
    pub(super) fn of(tree: &[Row]) -> Self {
        let mut totals = Self::default();
        for row in tree.iter().skip(1) {
            match row.kind {
                EntryKind::Directory => totals.directories += 1,
                EntryKind::Link => totals.links += 1,
                EntryKind::File => {
                    totals.files += 1;
                    totals.bytes = totals.bytes.saturating_add(row.size);
                }
            }
        }
        totals
    }
}
