//! Restores a tree from an archive. The caller's task reads and verifies the contents, and a
//! blocking task writes them.

use std::collections::BTreeMap;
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
use super::source::{Cursor, MAX_PIECE};
use super::staging::{Staging, concerns_one_entry, unwritable};
use super::{
    Directory, DirectoryError, EntryError, EntryKind, EntryProblem, ExtractError, Report, Source,
    Totals, spawn_blocking,
};

/// Reads of the source that may fail in a row. The remaining entries are then left out untried, as each
/// failure can take seconds.
const MAX_FAILED_READS: usize = 64;

/// Pieces that wait for the disk, at most 16 MiB in all. Reading pauses while the queue is full.
const QUEUED_PIECES: usize = 64;

/// The largest block size in bytes that the estimate of disk usage assumes. Network file systems
/// and ZFS report blocks that are far larger than the space that a small file takes.
const MAX_BLOCK: u64 = 4096;

/// What the writer gets for a file or a link: any number of `Bytes`, and then `End` or `Failed`.
enum Piece {
    Bytes(Bytes),
    End,
    Failed(Arc<DirectoryError>),
}

impl Directory {
    /// Restores the directory at `path` as `target`, with one sequential read of the source unless that
    /// fails.
    ///
    /// The target must be absent, or a directory that is empty except for `lost+found`, and not a link.
    /// Missing parents are created. Times are restored, and so are modes within the umask, except for
    /// set-id bits. An existing target gains no permission. The entries appear in the target only when
    /// all are complete, and they are on disk when the call succeeds. `progress` receives the bytes of
    /// regular files read so far, and their total.
    ///
    /// An entry is left out and [reported](Report::problems) if its content is unavailable or damaged, or
    /// if the file system refuses it, as exFAT refuses links. An entry without its mode or its time is
    /// reported too. Only a full or failing disk ends the extraction.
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
    ) -> Result<Report, ExtractError> {
        let tree = Subtree::new(&self.listing, path)?;
        let (sender, receiver) = mpsc::channel(QUEUED_PIECES);
        let writer = pin!(spawn_blocking({
            let listing = Arc::clone(&self.listing);
            let path = path.to_vec();
            let target = target.to_owned();
            move || Subtree::new(&listing, &path)?.write(&target, receiver)
        }));
        let reader = pin!(tree.read(source, sender, progress));
        let written = match future::select(reader, writer).await {
            Either::Left(((), writer)) => writer.await,
            Either::Right((written, _)) => written,
        };
        written.map_err(unwritable(target))?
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

    /// Sends the pieces of all contents. Stops if the writer has failed.
    async fn read(
        &self,
        source: &impl Source,
        queue: mpsc::Sender<Piece>,
        mut progress: impl FnMut(u64, u64),
    ) {
        let mut done = 0;
        let total = Totals::of(self.rows).bytes;
        progress(done, total);
        let mut count = |bytes| {
            done += bytes;
            progress(done, total);
        };
        let all = self.contents();
        let end = all
            .last()
            .map_or(0, |last| last.end_of(last.compressed_size));
        let mut rows = &all[..];
        let mut cursor = None;
        let mut failed_reads = 0;
        while let [row, rest @ ..] = rows
            && !queue.is_closed()
        {
            rows = rest;
            let current = cursor.get_or_insert_with(|| Cursor::new(source, row.offset..end));
            let Err(error) = self.read_entry(current, row, &queue, &mut count).await else {
                failed_reads = 0;
                continue;
            };
            let mut skipped = 0;
            if matches!(error, DirectoryError::Read(_)) {
                failed_reads += 1;
                skipped = match failed_reads {
                    MAX_FAILED_READS => rest.len(),
                    _ => count_unreadable(source, rest, current.position()).await,
                };
                cursor = None;
            }
            rows = &rest[skipped..];
            let error = Arc::new(error);
            for _ in 0..=skipped {
                // The loop ends if the writer has failed.
                let _ = queue.send(Piece::Failed(Arc::clone(&error))).await;
            }
        }
    }

    /// Sends the content of one entry and its end, unless the writer has failed. `count` gets the bytes
    /// of a regular file.
    async fn read_entry(
        &self,
        cursor: &mut Cursor,
        row: &Row,
        queue: &mpsc::Sender<Piece>,
        count: &mut impl FnMut(u64),
    ) -> Result<(), DirectoryError> {
        let mut decoder = Decoder::open(cursor, self.listing.entry(row)).await?;
        loop {
            let bytes = decoder.next(cursor).await?;
            let length = bytes.len() as u64;
            let piece = if length == 0 {
                Piece::End
            } else {
                Piece::Bytes(bytes)
            };
            if queue.send(piece).await.is_err() || length == 0 {
                return Ok(());
            }
            if row.kind == EntryKind::File {
                count(length);
            }
        }
    }

    /// Creates the tree from the pieces that [`Self::read`] sends. Blocks.
    fn write(
        &self,
        target: &Path,
        mut queue: mpsc::Receiver<Piece>,
    ) -> Result<Report, ExtractError> {
        let of_kind = |kind| self.descendants().filter(move |(_, row)| row.kind == kind);
        let is_child = |path: &Path| !path.as_os_str().as_bytes().contains(&b'/');
        let children = || self.descendants().filter(|(path, _)| is_child(path));

        // Build the tree in a staging directory, and track the entries that have to be left out.
        let mut staging = Staging::create(target, children().map(|(name, _)| name))?;
        self.check_space(target)?;
        let mut left_out = LeftOut {
            target,
            causes: BTreeMap::new(),
        };
        for (path, _) in of_kind(EntryKind::Directory) {
            left_out.record(path, staging.create_directory(path).map_err(Into::into))?;
        }

        let contents = self.contents();
        for row in &contents {
            let path = self.relative_path(row);
            let mut content = Content::new(&mut queue);
            let created = staging.create_file(path, row, |file| content.write_to(file));
            left_out.record(path, created)?;
            content.skip_rest().map_err(unwritable(target))?;
        }

        // If no entry could be read at all, report the archive's error instead of a partial result.
        if contents
            .iter()
            .all(|row| left_out.is_unavailable(self.relative_path(row)))
        {
            left_out.check_archive()?;
        }

        for (path, row) in of_kind(EntryKind::Link) {
            if !left_out.contains(path) {
                left_out.record(path, staging.convert_to_link(path, row))?;
            }
        }

        // Finish children before their parents, because a parent's mode may deny access.
        for (path, row) in of_kind(EntryKind::Directory).rev() {
            if !is_child(path) && !left_out.contains(path) {
                left_out.record(path, staging.finish_directory(path, row))?;
            }
        }

        // Move the top-level entries into the target.
        staging
            .begin_commit(self.root)
            .map_err(unwritable(target))?;
        for (name, row) in children() {
            if !left_out.contains(name) {
                left_out.record(name, staging.move_child(name, row))?;
            }
        }
        staging.commit(self.root).map_err(unwritable(target))?;

        let is_restored =
            |(path, _): &(&Path, &Row)| !path.ancestors().any(|path| left_out.contains(path));
        let mut rows = vec![*self.root];
        rows.extend(self.descendants().filter(is_restored).map(|(_, row)| *row));
        Ok(Report::new(Totals::of(&rows), left_out.into_problems()))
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

/// The number of rows at the start that begin in the unreadable chunk at `position`. A binary search
/// finds the end of that chunk, which may have a thousand small entries.
async fn count_unreadable(source: &impl Source, rows: &[&Row], position: u64) -> usize {
    let mut unreadable = 0;
    let mut readable = rows.partition_point(|row| row.offset < position + MAX_PIECE);
    while unreadable < readable {
        let middle = unreadable.midpoint(readable);
        let start = rows[middle].offset;
        let probe = Cursor::new(source, start..start + 1)
            .skip_to(start + 1)
            .await;
        match probe {
            Ok(()) => readable = middle,
            Err(_) => unreadable = middle + 1,
        }
    }
    unreadable
}

/// The pieces of one entry.
struct Content<'a> {
    queue: &'a mut mpsc::Receiver<Piece>,
    has_ended: bool,
}

impl<'a> Content<'a> {
    const fn new(queue: &'a mut mpsc::Receiver<Piece>) -> Self {
        Self {
            queue,
            has_ended: false,
        }
    }

    fn write_to(&mut self, file: &mut impl Write) -> Result<(), EntryError> {
        loop {
            match self.next()? {
                Piece::Bytes(bytes) => file.write_all(&bytes)?,
                Piece::End => return Ok(()),
                Piece::Failed(error) => return Err(EntryError::Archive(error)),
            }
        }
    }

    fn skip_rest(mut self) -> io::Result<()> {
        while !self.has_ended {
            self.next()?;
        }
        Ok(())
    }

    /// Fails if the extraction was cancelled.
    fn next(&mut self) -> io::Result<Piece> {
        let piece = self
            .queue
            .blocking_recv()
            .ok_or(io::ErrorKind::UnexpectedEof)?;
        self.has_ended = !matches!(piece, Piece::Bytes(_));
        Ok(piece)
    }
}

/// The entries that were not restored as they are.
struct LeftOut<'a> {
    target: &'a Path,
    /// The causes by the relative paths of the entries.
    causes: BTreeMap<&'a Path, EntryError>,
}

impl<'a> LeftOut<'a> {
    /// Takes the result of creating an entry. Fails if further entries would fail too.
    fn record(
        &mut self,
        path: &'a Path,
        result: Result<(), EntryError>,
    ) -> Result<(), ExtractError> {
        match result {
            Ok(()) => {}
            Err(EntryError::FileSystem(error) | EntryError::Attributes(error))
                if !concerns_one_entry(&error) =>
            {
                return Err(unwritable(&self.target.join(path))(error));
            }
            Err(cause) => drop(self.causes.insert(path, cause)),
        }
        Ok(())
    }

    /// Whether an entry is missing.
    fn contains(&self, path: &Path) -> bool {
        !matches!(
            self.causes.get(path),
            None | Some(EntryError::Attributes(_))
        )
    }

    fn is_unavailable(&self, path: &Path) -> bool {
        matches!(self.causes.get(path), Some(EntryError::Archive(_)))
    }

    /// Fails with an error of the archive, if there is one.
    fn check_archive(&self) -> Result<(), ExtractError> {
        let error = self.causes.values().find_map(|cause| match cause {
            EntryError::Archive(error) => Some(Arc::clone(error)),
            _ => None,
        });
        match error {
            Some(error) => Err(ExtractError::Directory(error)),
            None => Ok(()),
        }
    }

    fn into_problems(self) -> Vec<EntryProblem> {
        let problem = |(path, cause)| EntryProblem {
            path: self.target.join(path),
            cause,
        };
        self.causes.into_iter().map(problem).collect()
    }
}
