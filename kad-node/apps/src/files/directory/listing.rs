//! The entries of a tree as a compact table. Packing and reading both build it, so they accept the
//! same trees.
//!
//! A finished table is in depth-first order, with siblings sorted by name. A subtree is therefore a
//! contiguous slice that begins with its root.

use std::cmp::Ordering;

use super::{Defect, DirectoryEntry, DirectoryError, EntryKind, MAX_LISTING, MAX_PATH};

/// Bytes that a row counts towards [`MAX_LISTING`] on every platform, without its path.
const ROW_BYTES: usize = 64;
const _: () = assert!(size_of::<Row>() <= ROW_BYTES);

/// An entry whose path is kept in its [`Listing`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Row {
    pub(super) path_start: u32,
    pub(super) path_length: u16,
    pub(super) kind: EntryKind,
    pub(super) mode: u16,
    pub(super) modified: i64,
    pub(super) nanoseconds: u32,
    pub(super) size: u64,
    pub(super) compressed_size: u64,
    pub(super) checksum: u32,
    /// The offset of the local header in the archive.
    pub(super) offset: u64,
    /// The most bytes that the local header can have without pushing the data into the next entry.
    pub(super) max_header: u32,
    pub(super) is_deflated: bool,
    /// Whether this is a directory that the archive omits.
    pub(super) is_implicit: bool,
}

impl Row {
    fn implicit() -> Self {
        Self {
            kind: EntryKind::Directory,
            mode: 0o755,
            is_implicit: true,
            ..Self::default()
        }
    }

    fn path<'a>(&self, paths: &'a [u8]) -> &'a [u8] {
        &paths[self.path_start as usize..][..self.path_length.into()]
    }

    /// An offset in the archive that is not before the end of the first `length` bytes of data.
    pub(super) fn end_of(&self, length: u64) -> u64 {
        self.offset + u64::from(self.max_header) + length
    }
}

/// A table of at most [`MAX_LISTING`] bytes.
#[derive(Debug, Default)]
pub(super) struct Listing {
    pub(super) rows: Vec<Row>,
    /// The concatenated paths of all rows.
    paths: Vec<u8>,
}

impl Listing {
    /// Adds an entry if its path is safe and the table has space.
    pub(super) fn push(&mut self, path: &[u8], row: Row) -> Result<(), DirectoryError> {
        if path.len() > MAX_PATH || (row.kind == EntryKind::Link && row.size > MAX_PATH as u64) {
            return Err(Defect::TooLong.at(path));
        }
        let is_root = path.is_empty() && row.kind == EntryKind::Directory;
        let is_unsafe = |name: &[u8]| matches!(name, b"" | b"." | b"..") || name.contains(&0);
        if !is_root && path.split(|&byte| byte == b'/').any(is_unsafe) {
            return Err(Defect::UnsafePath.at(path));
        }
        if self.memory() + ROW_BYTES + path.len() > MAX_LISTING {
            return Err(DirectoryError::TooManyEntries);
        }
        self.rows.push(Row {
            path_start: self.paths.len() as u32,
            path_length: path.len() as u16,
            ..row
        });
        self.paths.extend_from_slice(path);
        Ok(())
    }

    /// Sorts the rows, checks that they form a tree, and adds the missing directories.
    pub(super) fn finish(mut self) -> Result<Self, DirectoryError> {
        if self.rows.iter().all(|row| row.path_length > 0) {
            self.push(b"", Row::implicit())?;
        }
        self.sort();
        for index in 1..self.rows.len() {
            self.add_parents(self.rows[index - 1], self.rows[index])?;
        }
        self.sort();
        self.rows.shrink_to_fit();
        self.paths.shrink_to_fit();
        Ok(self)
    }

    /// Adds the parents of `row` that it does not share with its predecessor in depth-first order.
    fn add_parents(&mut self, previous: Row, row: Row) -> Result<(), DirectoryError> {
        let previous_path = self.path(&previous);
        let path = self.path(&row).to_vec();
        if path == previous_path {
            return Err(Defect::Duplicate.at(&path));
        }
        if previous.kind != EntryKind::Directory && is_within(&path, previous_path) {
            return Err(Defect::Parent.at(&path));
        }
        (common_prefix(previous_path, &path) + 1..path.len())
            .filter(|&end| path[end] == b'/')
            .try_for_each(|end| self.push(&path[..end], Row::implicit()))
    }

    fn sort(&mut self) {
        self.rows.sort_unstable_by(|left, right| {
            compare(left.path(&self.paths), right.path(&self.paths))
        });
    }

    pub(super) fn memory(&self) -> usize {
        self.rows.len() * ROW_BYTES + self.paths.len()
    }

    pub(super) fn path(&self, row: &Row) -> &[u8] {
        row.path(&self.paths)
    }

    pub(super) fn entry(&self, row: &Row) -> DirectoryEntry {
        DirectoryEntry {
            path: self.path(row).to_vec(),
            kind: row.kind,
            size: row.size,
            mode: row.mode.into(),
            modified: row.modified,
            modified_nanoseconds: row.nanoseconds,
            row: *row,
        }
    }

    /// The row at `path` and all rows below it; empty if the path does not exist.
    pub(super) fn subtree(&self, path: &[u8]) -> &[Row] {
        match self
            .rows
            .binary_search_by(|row| compare(self.path(row), path))
        {
            Ok(start) => self.split_after(&self.rows[start..], path).0,
            Err(_) => &[],
        }
    }

    /// Splits sorted rows at the end of the subtree at `path`, which need not exist.
    pub(super) fn split_after<'a>(&self, rows: &'a [Row], path: &[u8]) -> (&'a [Row], &'a [Row]) {
        let is_before = |other| is_within(other, path) || compare(other, path).is_lt();
        rows.split_at(rows.partition_point(|row| is_before(self.path(row))))
    }
}

/// Depth-first order: byte order, except that `/` precedes all other bytes.
fn compare(left: &[u8], right: &[u8]) -> Ordering {
    let common = common_prefix(left, right);
    let rank = |path: &[u8]| path.get(common).map(|&byte| (byte != b'/', byte));
    rank(left).cmp(&rank(right))
}

fn common_prefix(left: &[u8], right: &[u8]) -> usize {
    left.iter()
        .zip(right)
        .take_while(|(left, right)| left == right)
        .count()
}

/// Whether `path` is `root` or lies below it.
fn is_within(path: &[u8], root: &[u8]) -> bool {
    root.is_empty() || matches!(path.strip_prefix(root), Some([] | [b'/', ..]))
}
