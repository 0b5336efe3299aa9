//! Restores a tree from an archive. The caller's task reads and verifies the contents, and a
//! blocking task writes them.

use std::ffi::OsStr;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::{self, Either};
use tokio::sync::mpsc;

use super::content::Decoder;
use super::listing::{Listing, Row};
use super::source::Cursor;
use super::staging::{Staging, unwritable};
use super::{Directory, DirectoryError, EntryKind, ExtractError, Source, Totals, spawn_blocking};

/// Pieces that wait for the disk, at most 16 MiB in all. Reading pauses while the queue is full.
const QUEUED_PIECES: usize = 64;

/// The largest block size in bytes that the estimate of disk usage assumes. Network file systems
/// and ZFS report blocks that are far larger than the space that a small file takes.
const MAX_BLOCK: u64 = 4096;

impl Directory {
    /// Restores the directory at `path` as `target`, with one sequential read of the source.
    ///
    /// The target must be absent or an empty directory, and not a link. Missing parents are
    /// created. Modes and times are restored, except for set-id bits. The entries appear in the
    /// target only when all are complete, and they are on disk when the call succeeds. `progress`
    /// receives the bytes of regular files read so far, and their total.
    ///
    /// # Errors
    /// See [`ExtractError`]. The call can be repeated after an error.
    ///
    /// # Cancel safety
    /// If the future is dropped, a background task removes the partial tree, or completes it if all
    /// contents have been read. A killed process leaves `kad-incomplete-*` in the target; the next
    /// extraction of the same tree removes it.
    pub async fn extract(
        &self,
        source: &impl Source,
        path: &[u8],
        target: &Path,
        progress: impl FnMut(u64, u64) + Send,
    ) -> Result<Totals, ExtractError> {
        let tree = Subtree::new(&self.listing, path)?;
        let (sender, receiver) = mpsc::channel(QUEUED_PIECES);
        let writer = pin!(spawn_blocking({
            let listing = Arc::clone(&self.listing);
            let path = path.to_vec();
            let target = target.to_owned();
            move || Subtree::new(&listing, &path)?.write(&target, receiver)
        }));
        let reader = pin!(tree.read(source, sender, progress));
        let (read, written) = match future::select(reader, writer).await {
            // After a read error, the writer finds the queue closed and removes the partial tree.
            Either::Left((read, writer)) => (read, writer.await),
            Either::Right((written, _)) => (Ok(()), written),
        };
        match (read, written.map_err(unwritable(target))?) {
            // A read error causes a write error, but must not hide that the target was refused.
            (Err(error), Ok(()) | Err(ExtractError::Write { .. })) => Err(error.into()),
            (_, written) => written.map(|()| Totals::of(tree.rows)),
        }
    }
}

/// The part of a listing that is extracted.
struct Subtree<'a> {
    listing: &'a Listing,
    root: &'a Row,
    /// The root and its descendants, in depth-first order.
    rows: &'a [Row],
}

impl<'a> Subtree<'a> {
    fn new(listing: &'a Listing, path: &[u8]) -> Result<Self, ExtractError> {
        match listing.subtree(path) {
            rows @ [root, ..] if root.kind == EntryKind::Directory => Ok(Self {
                listing,
                root,
                rows,
            }),
            _ => Err(ExtractError::NotFound(path.to_vec())),
        }
    }

    fn relative_path(&self, row: &Row) -> &'a Path {
        let path = &self.listing.path(row)[self.root.path_length.into()..];
        Path::new(OsStr::from_bytes(path.strip_prefix(b"/").unwrap_or(path)))
    }

    fn descendants(&self) -> impl DoubleEndedIterator<Item = (&'a Path, &'a Row)> {
        self.rows[1..]
            .iter()
            .map(|row| (self.relative_path(row), row))
    }

    /// Files and links in the order of the archive.
    fn contents(&self) -> Vec<&'a Row> {
        let mut rows: Vec<_> = self
            .rows
            .iter()
            .filter(|row| row.kind != EntryKind::Directory)
            .collect();
        rows.sort_unstable_by_key(|row| row.offset);
        rows
    }

    /// Sends the pieces of all contents, with an empty piece after each entry. Stops if the writer
    /// has failed.
    async fn read(
        &self,
        source: &impl Source,
        queue: mpsc::Sender<Bytes>,
        mut progress: impl FnMut(u64, u64),
    ) -> Result<(), DirectoryError> {
        let mut done = 0;
        let total = Totals::of(self.rows).bytes;
        progress(done, total);
        let rows = self.contents();
        let (Some(first), Some(last)) = (rows.first(), rows.last()) else {
            return Ok(());
        };
        let mut cursor = Cursor::new(source, first.offset..last.end_of(last.compressed_size));
        for row in rows {
            let mut decoder = Decoder::open(&mut cursor, self.listing.entry(row)).await?;
            loop {
                let piece = decoder.next(&mut cursor).await?;
                let length = piece.len() as u64;
                if queue.send(piece).await.is_err() {
                    return Ok(());
                }
                if length == 0 {
                    break;
                }
                if row.kind == EntryKind::File {
                    done += length;
                    progress(done, total);
                }
            }
        }
        Ok(())
    }

    /// Creates the tree from the pieces that [`Self::read`] sends. Blocks.
    fn write(&self, target: &Path, mut queue: mpsc::Receiver<Bytes>) -> Result<(), ExtractError> {
        let of_kind = |kind| self.descendants().filter(move |(_, row)| row.kind == kind);
        let is_child = |path: &Path| !path.as_os_str().as_bytes().contains(&b'/');
        let children = || self.descendants().filter(|(path, _)| is_child(path));

        let staging = Staging::create(target, children().map(|(name, _)| name))?;
        self.check_space(target)?;
        for (path, _) in of_kind(EntryKind::Directory) {
            staging
                .create_directory(path)
                .map_err(unwritable(&target.join(path)))?;
        }
        for row in self.contents() {
            let path = self.relative_path(row);
            staging
                .create_file(path, row, |file| receive(&mut queue, file))
                .map_err(unwritable(&target.join(path)))?;
        }
        for (path, row) in of_kind(EntryKind::Link) {
            staging
                .convert_to_link(path, row)
                .map_err(unwritable(&target.join(path)))?;
        }
        // Parents come last, because their modes may deny access.
        for (path, row) in of_kind(EntryKind::Directory)
            .rev()
            .filter(|(path, _)| !is_child(path))
        {
            staging
                .finish_directory(path, row)
                .map_err(unwritable(&target.join(path)))?;
        }
        staging
            .commit(self.root, children())
            .map_err(unwritable(target))
    }

    fn check_space(&self, target: &Path) -> Result<(), ExtractError> {
        let disk = rustix::fs::statvfs(target).map_err(unwritable(target))?;
        let available = disk.f_bavail.saturating_mul(disk.f_frsize);
        let block = disk.f_frsize.clamp(1, MAX_BLOCK);
        let blocks = self.rows.iter().map(|row| match row.kind {
            EntryKind::Directory => 1,
            EntryKind::File | EntryKind::Link => row.size.div_ceil(block),
        });
        let needed = blocks.fold(0, u64::saturating_add).saturating_mul(block);
        // Some virtual file systems report no size at all.
        if needed <= available || disk.f_blocks == 0 {
            return Ok(());
        }
        let largest = self
            .rows
            .iter()
            .max_by_key(|row| row.size)
            .unwrap_or(self.root);
        Err(ExtractError::NoSpace {
            largest: self.listing.path(largest).to_vec(),
            needed,
            available,
        })
    }
}

/// Writes the pieces of one entry.
fn receive(queue: &mut mpsc::Receiver<Bytes>, file: &mut impl Write) -> io::Result<()> {
    loop {
        let piece = queue.blocking_recv().ok_or(io::ErrorKind::UnexpectedEof)?;
        if piece.is_empty() {
            return Ok(());
        }
        file.write_all(&piece)?;
    }
}
