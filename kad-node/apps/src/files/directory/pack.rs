//! Packs a tree of the file system into an archive: a scan fixes the layout, then one pass reads
//! the contents.

use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt};
use kad_dht::unstable::secrets;
use rawzip::Crc32;
use rustix::fs::{Mode, OFlags};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::sync::{mpsc, oneshot};

use super::alignment::{self, Extent};
use super::listing::{Listing, Row};
use super::source::MAX_PIECE;
use super::{
    DirectoryError, EntryError, EntryKind, EntryProblem, PackError, Report, Totals, headers,
    spawn_blocking,
};

/// Pieces that wait for the reader of an archive, 1 MiB in all. Packing pauses while the queue is
/// full.
const QUEUED_PIECES: usize = 4;

/// How a tree is packed.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct PackOptions {
    /// Whether to add up to 10 % of padding, so that versions of the tree share chunks. Default:
    /// `true`. Encrypted files share no chunks, and gain nothing from padding.
    pub align: bool,
    /// Selects subdirectories to omit. Default: none.
    pub skip: fn(&Path) -> bool,
    /// Whether to omit [files that contain a secret](kad_dht::unstable::secrets), such as keys and join files.
    /// Default: `true`. Disable it only for an archive that is stored encrypted.
    pub skip_secrets: bool,
}

impl Default for PackOptions {
    fn default() -> Self {
        Self {
            align: true,
            skip: |_| false,
            skip_secrets: true,
        }
    }
}

impl PackOptions {
    /// Sets `align`.
    #[must_use]
    pub fn align(self, align: bool) -> Self {
        Self { align, ..self }
    }

    /// Sets `skip`.
    #[must_use]
    pub fn skip(self, skip: fn(&Path) -> bool) -> Self {
        Self { skip, ..self }
    }

    /// Sets `skip_secrets`.
    #[must_use]
    pub fn skip_secrets(self, skip_secrets: bool) -> Self {
        Self {
            skip_secrets,
            ..self
        }
    }

    /// Whether an archive omits this entry.
    fn omits(self, path: &Path, kind: EntryKind) -> io::Result<bool> {
        match kind {
            EntryKind::Directory => Ok((self.skip)(path)),
            EntryKind::File if self.skip_secrets => secrets::is_secret_file(path),
            EntryKind::File | EntryKind::Link => Ok(false),
        }
    }
}

/// A scanned tree that can be written as a ZIP file. The same tree and options always give the same
/// bytes.
#[derive(Debug)]
pub struct Archive {
    root: PathBuf,
    listing: Listing,
    is_aligned: bool,
    skipped: Vec<PathBuf>,
    problems: Vec<EntryProblem>,
    size: u64,
}

impl Archive {
    /// Lists the tree at `path`, and reads the beginning of each file if secrets are skipped. Only
    /// `path` itself is followed if it is a link. Unreadable entries are left out, and appear in the
    /// [`Report`] of [`write`](Self::write). Blocks.
    ///
    /// # Errors
    /// If `path` is not a readable directory, or the tree exceeds
    /// [`MAX_LISTING`](super::MAX_LISTING).
    pub fn scan(path: &Path, options: PackOptions) -> Result<Self, PackError> {
        Self::scan_except(path, options, |_| false)
    }

    /// Like [`scan`](Self::scan), without the entries that `is_excluded` selects by their paths relative
    /// to the root. An excluded directory is not entered.
    ///
    /// # Errors
    /// As for [`scan`](Self::scan).
    pub fn scan_except(
        path: &Path,
        options: PackOptions,
        is_excluded: impl Fn(&Path) -> bool,
    ) -> Result<Self, PackError> {
        let mut archive = Self {
            root: path.to_owned(),
            listing: Listing::default(),
            is_aligned: options.align,
            skipped: Vec::new(),
            problems: Vec::new(),
            size: 0,
        };
        let metadata = fs::metadata(path).map_err(unreadable(path))?;
        let root = row_of(&metadata).filter(|row| row.kind == EntryKind::Directory);
        let root = root
            .ok_or(io::ErrorKind::NotADirectory)
            .map_err(unreadable(path))?;
        archive.listing.push(b"", root)?;
        // The listing is also the queue of a breadth-first search.
        let mut next = 0;
        while let Some(&row) = archive.listing.rows.get(next) {
            if row.kind == EntryKind::Directory {
                match archive.scan_children(&row, options, &is_excluded) {
                    Err(PackError::Read { path, error }) if next > 0 => {
                        let cause = EntryError::Unlisted(error);
                        archive.problems.push(EntryProblem { path, cause });
                    }
                    scanned => scanned?,
                }
            }
            next += 1;
        }
        archive.skipped.sort();
        archive.listing = archive.listing.finish()?;
        archive.size = lay_out(&mut archive.listing, options)?;
        Ok(archive)
    }

    fn scan_children(
        &mut self,
        directory: &Row,
        options: PackOptions,
        is_excluded: &dyn Fn(&Path) -> bool,
    ) -> Result<(), PackError> {
        let parent = PathBuf::from(OsStr::from_bytes(self.listing.path(directory)));
        let directory = self.root.join(&parent);
        for child in fs::read_dir(&directory).map_err(unreadable(&directory))? {
            let child = child.map_err(unreadable(&directory))?;
            let relative = parent.join(child.file_name());
            if is_excluded(&relative) {
                continue;
            }
            let path = child.path();
            let cause = match inspect(&child, options) {
                Ok(None) => {
                    self.skipped.push(path);
                    continue;
                }
                Ok(Some(row)) => match self.listing.push(relative.as_os_str().as_bytes(), row) {
                    Ok(()) => continue,
                    Err(error @ DirectoryError::TooManyEntries) => return Err(error.into()),
                    Err(error) => EntryError::Archive(Arc::new(error)),
                },
                Err(error) => error.into(),
            };
            self.problems.push(EntryProblem { path, cause });
        }
        Ok(())
    }

    /// The size of the ZIP file in bytes, unless the tree changes after the scan.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// What the scan has found.
    pub fn totals(&self) -> Totals {
        Totals::of(&self.listing.rows)
    }

    /// The sockets, named pipes, devices, subdirectories and secret files that the archive omits.
    /// Their paths begin with the scanned path.
    pub fn skipped(&self) -> &[PathBuf] {
        &self.skipped
    }

    /// Writes the ZIP file through a buffer, and flushes the output. Each file is stored as it is when
    /// its turn comes. Blocks.
    ///
    /// # Errors
    /// [`PackError::Write`] if the output fails.
    pub fn write(mut self, output: impl Write) -> Result<Report, PackError> {
        let mut output = Output {
            writer: BufWriter::with_capacity(MAX_PIECE as usize, output),
            position: 0,
            buffer: vec![0; MAX_PIECE as usize],
        };
        let mut written = 0;
        for index in 0..self.listing.rows.len() {
            let mut row = self.listing.rows[index];
            row.offset = if self.is_aligned {
                alignment::realign(row.offset, output.position)
            } else {
                output.position
            };
            let name = self.listing.path(&row);
            let path = self.root.join(OsStr::from_bytes(name));
            let cause = output
                .put_entry(name, &path, &mut row)
                .map_err(PackError::Write)?;
            if matches!(cause, None | Some(EntryError::Changed)) {
                self.listing.rows[written] = row;
                written += 1;
            }
            self.problems
                .extend(cause.map(|cause| EntryProblem { path, cause }));
        }
        self.listing.rows.truncate(written);
        output.finish(&self.listing).map_err(PackError::Write)?;
        Ok(Report::new(self.totals(), self.problems))
    }

    /// The ZIP file as a reader, and its report. The first read starts a blocking task of Tokio, which
    /// ends when the reader is dropped. The report is ready at the end of the file, and is `None` if the
    /// reader was dropped before.
    ///
    /// # Cancel safety
    /// Reads are cancel safe.
    pub fn into_reader(
        self,
    ) -> (
        impl AsyncRead + Unpin + Send,
        impl Future<Output = Option<Report>> + Send,
    ) {
        let (reporter, report) = oneshot::channel();
        let start = async {
            let (sender, mut receiver) = mpsc::channel(QUEUED_PIECES);
            let task = spawn_blocking(|| self.write(PieceWriter(sender)));
            let end = async {
                let report = task.await?.map_err(io::Error::other)?;
                // The caller may have dropped the future.
                let _ = reporter.send(report);
                Ok(Bytes::new())
            };
            stream::poll_fn(move |context| receiver.poll_recv(context))
                .map(Ok)
                .chain(stream::once(end))
        };
        let reader = PieceReader {
            pieces: stream::once(start).flatten().fuse().boxed(),
            current: Bytes::new(),
        };
        (reader, async { report.await.ok() })
    }
}

/// The row of an entry; `None` if archives omit it.
fn inspect(entry: &fs::DirEntry, options: PackOptions) -> io::Result<Option<Row>> {
    match row_of(&entry.metadata()?) {
        Some(row) if !options.omits(&entry.path(), row.kind)? => Ok(Some(row)),
        _ => Ok(None),
    }
}

fn unreadable<E: Into<io::Error>>(path: &Path) -> impl FnOnce(E) -> PackError {
    |error| PackError::Read {
        path: path.to_owned(),
        error: error.into(),
    }
}

/// `None` for a socket, a named pipe or a device.
fn row_of(metadata: &Metadata) -> Option<Row> {
    let mode = (metadata.mode() & 0o7777) as u16;
    let (kind, size, mode) = match metadata.file_type() {
        kind if kind.is_file() => (EntryKind::File, metadata.len(), mode),
        kind if kind.is_dir() => (EntryKind::Directory, 0, mode),
        // Only some systems give links a mode.
        kind if kind.is_symlink() => (EntryKind::Link, metadata.len(), 0o777),
        _ => return None,
    };
    Some(Row {
        kind,
        size,
        mode,
        modified: metadata.mtime(),
        nanoseconds: metadata.mtime_nsec() as u32,
        ..Row::default()
    })
}

/// Sets the offsets of all rows, and returns the size of the archive.
fn lay_out(listing: &mut Listing, options: PackOptions) -> Result<u64, PackError> {
    let mut extents = Vec::with_capacity(listing.rows.len());
    let mut end = 0_u64;
    for index in 0..listing.rows.len() {
        listing.rows[index].offset = end;
        let row = &listing.rows[index];
        let path = listing.path(row);
        let length =
            row.size + (headers::local(path, row).len() + headers::descriptor(row).len()) as u64;
        extents.push(Extent::new(path, end, length));
        end = end.saturating_add(length);
        if end > i64::MAX as u64 {
            return Err(PackError::TooLarge);
        }
    }
    let mut padding = 0;
    if options.align {
        for (row, shift) in listing.rows.iter_mut().zip(alignment::shifts(&extents)) {
            row.offset += shift;
            padding = shift;
        }
    }
    let start = end + padding;
    let size = listing
        .rows
        .iter()
        .map(|row| headers::central(listing.path(row), row).len() as u64)
        .sum();
    Ok(start + size + headers::end(listing.rows.len(), start, size).len() as u64)
}

/// Opens a file, and updates its row, as the file may have changed since the scan.
fn open_file(path: &Path, row: &mut Row) -> Result<File, EntryError> {
    // A link or a named pipe may have replaced the file.
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = rustix::fs::open(path, flags, Mode::empty()).map_err(io::Error::from)?;
    let file = File::from(file);
    let current = row_of(&file.metadata()?).filter(|current| current.kind == EntryKind::File);
    *row = Row {
        path_start: row.path_start,
        path_length: row.path_length,
        offset: row.offset,
        ..current.ok_or(EntryError::Replaced)?
    };
    Ok(file)
}

/// Whether an open file still has the size and the modification time of its row.
fn is_unchanged(file: &File, row: &Row) -> bool {
    let version = |row: Row| (row.size, row.modified, row.nanoseconds);
    let current = file.metadata().ok().as_ref().and_then(row_of);
    current.map(version) == Some(version(*row))
}

/// The archive that is being written. The errors of its methods are those of the output.
struct Output<W> {
    writer: W,
    position: u64,
    buffer: Vec<u8>,
}

impl<W: Write> Output<W> {
    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.position += bytes.len() as u64;
        self.writer.write_all(bytes)
    }

    /// Writes an entry at the offset of its row, and completes the row. Returns the problem of the entry.
    fn put_entry(
        &mut self,
        name: &[u8],
        path: &Path,
        row: &mut Row,
    ) -> io::Result<Option<EntryError>> {
        match row.kind {
            EntryKind::Directory => self.put_content(name, row, io::empty()),
            EntryKind::Link => match fs::read_link(path) {
                Ok(target) => {
                    let target = target.as_os_str().as_bytes();
                    row.size = target.len() as u64;
                    self.put_content(name, row, target)
                }
                Err(error) => Ok(Some(error.into())),
            },
            EntryKind::File => match open_file(path, row) {
                Ok(file) => {
                    let failure = self.put_content(name, row, &file)?;
                    let change = (!is_unchanged(&file, row)).then_some(EntryError::Changed);
                    Ok(failure.or(change))
                }
                Err(error) => Ok(Some(error)),
            },
        }
    }

    /// Writes the headers of an entry, and as many bytes of content as its row has. The bytes of an entry
    /// that fails remain, and no header of the central directory refers to them.
    fn put_content(
        &mut self,
        name: &[u8],
        row: &mut Row,
        mut content: impl Read,
    ) -> io::Result<Option<EntryError>> {
        let mut padding = io::repeat(0).take(row.offset - self.position);
        self.position += io::copy(&mut padding, &mut self.writer)?;
        self.put(&headers::local(name, row))?;
        let end = self.position + row.size;
        let mut checksum = Crc32::new();
        while self.position < end {
            let piece = &mut self.buffer[..(end - self.position).min(MAX_PIECE) as usize];
            if let Err(error) = content.read_exact(piece) {
                return Ok(Some(match error.kind() {
                    io::ErrorKind::UnexpectedEof => EntryError::Replaced,
                    _ => error.into(),
                }));
            }
            checksum.update(piece);
            self.writer.write_all(piece)?;
            self.position += piece.len() as u64;
        }
        row.checksum = checksum.checksum();
        self.put(&headers::descriptor(row))?;
        Ok(None)
    }

    /// Writes the central directory.
    fn finish(mut self, listing: &Listing) -> io::Result<()> {
        let start = self.position;
        for row in &listing.rows {
            self.put(&headers::central(listing.path(row), row))?;
        }
        self.put(&headers::end(
            listing.rows.len(),
            start,
            self.position - start,
        ))?;
        self.writer.flush()
    }
}

/// The blocking end of the queue of [`Archive::into_reader`].
struct PieceWriter(mpsc::Sender<Bytes>);

impl Write for PieceWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0
            .blocking_send(Bytes::copy_from_slice(bytes))
            .map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The asynchronous end of the queue of [`Archive::into_reader`].
struct PieceReader {
    pieces: BoxStream<'static, io::Result<Bytes>>,
    current: Bytes,
}

impl AsyncRead for PieceReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.current.is_empty()
            && let Some(piece) = ready!(self.pieces.poll_next_unpin(context))
        {
            self.current = piece?;
        }
        let length = self.current.len().min(buffer.remaining());
        buffer.put_slice(&self.current.split_to(length));
        Poll::Ready(Ok(()))
    }
}
