//! Packs a tree of the file system into an archive: a scan fixes the layout, then one pass reads
//! the contents.

use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt};
use rawzip::Crc32;
use rustix::fs::{Mode, OFlags};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::sync::mpsc;

use super::alignment::{self, Extent};
use super::listing::{Listing, Row};
use super::source::MAX_PIECE;
use super::{EntryKind, PackError, Totals, headers, spawn_blocking};
use crate::secrets;

/// Pieces that wait for the reader of an archive, 1 MiB in all. Packing pauses while the queue is
/// full.
const QUEUED_PIECES: usize = 4;

/// How a tree is packed.
#[derive(Debug, Clone, Copy)]
pub struct PackOptions {
    /// Whether to add up to 10 % of padding, so that versions of the tree share chunks. Default:
    /// `true`. Encrypted files share no chunks, and gain nothing from padding.
    pub align: bool,
    /// Selects subdirectories to omit. Default: none.
    pub skip: fn(&Path) -> bool,
    /// Whether to omit [files that contain a secret](crate::secrets), such as keys and join files.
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
    fn omits(self, path: &Path, kind: EntryKind) -> Result<bool, PackError> {
        match kind {
            EntryKind::Directory => Ok((self.skip)(path)),
            EntryKind::File if self.skip_secrets => {
                secrets::is_secret_file(path).map_err(unreadable(path))
            }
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
    skipped: Vec<PathBuf>,
    size: u64,
}

impl Archive {
    /// Lists the tree at `path`, and reads the beginning of each file if secrets are skipped. Only
    /// `path` itself is followed if it is a link. Blocks.
    ///
    /// # Errors
    /// If `path` is not a directory, an entry is unreadable, or the tree exceeds
    /// [`MAX_LISTING`](super::MAX_LISTING).
    pub fn scan(path: &Path, options: PackOptions) -> Result<Self, PackError> {
        let mut archive = Self {
            root: path.to_owned(),
            listing: Listing::default(),
            skipped: Vec::new(),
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
                archive.scan_children(&row, options)?;
            }
            next += 1;
        }
        archive.skipped.sort();
        archive.listing = archive.listing.finish()?;
        archive.size = lay_out(&mut archive.listing, options)?;
        Ok(archive)
    }

    fn scan_children(&mut self, directory: &Row, options: PackOptions) -> Result<(), PackError> {
        let relative = PathBuf::from(OsStr::from_bytes(self.listing.path(directory)));
        let directory = self.root.join(&relative);
        for child in fs::read_dir(&directory).map_err(unreadable(&directory))? {
            let child = child.map_err(unreadable(&directory))?;
            let path = relative.join(child.file_name());
            match row_of(&child.metadata().map_err(unreadable(&child.path()))?) {
                Some(row) if !options.omits(&child.path(), row.kind)? => {
                    self.listing.push(path.as_os_str().as_bytes(), row)?;
                }
                _ => self.skipped.push(child.path()),
            }
        }
        Ok(())
    }

    /// The exact size of the ZIP file in bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// What the archive contains.
    pub fn totals(&self) -> Totals {
        Totals::of(&self.listing.rows)
    }

    /// The sockets, named pipes, devices, subdirectories and secret files that the archive omits.
    /// Their paths begin with the scanned path.
    pub fn skipped(&self) -> &[PathBuf] {
        &self.skipped
    }

    /// Writes the ZIP file through a buffer, and flushes the output. Blocks.
    ///
    /// # Errors
    /// If the output fails, or a file is unreadable or has changed since the scan.
    pub fn write(mut self, output: impl Write) -> Result<(), PackError> {
        let mut output = Output {
            writer: BufWriter::with_capacity(MAX_PIECE as usize, output),
            position: 0,
        };
        let mut buffer = vec![0; MAX_PIECE as usize];
        for index in 0..self.listing.rows.len() {
            let mut row = self.listing.rows[index];
            let path = self.listing.path(&row);
            output.pad_to(row.offset)?;
            output.put(&headers::local(path, &row))?;
            let path = self.root.join(OsStr::from_bytes(path));
            row.checksum = match row.kind {
                EntryKind::Directory => 0,
                EntryKind::File => output.put_file(&path, &row, &mut buffer)?,
                EntryKind::Link => output.put_link(&path, &row)?,
            };
            output.put(&headers::descriptor(&row))?;
            self.listing.rows[index] = row;
        }
        let start = output.position;
        for row in &self.listing.rows {
            output.put(&headers::central(self.listing.path(row), row))?;
        }
        output.put(&headers::end(
            self.listing.rows.len(),
            start,
            output.position - start,
        ))?;
        output.writer.flush().map_err(PackError::Write)
    }

    /// The ZIP file as a reader. The first read starts a blocking task of Tokio, which ends when
    /// the reader is dropped.
    ///
    /// # Errors
    /// If packing fails, a read returns an [`io::Error`] that wraps the [`PackError`].
    ///
    /// # Cancel safety
    /// Reads are cancel safe.
    pub fn into_reader(self) -> impl AsyncRead + Unpin + Send {
        let start = async {
            let (sender, mut receiver) = mpsc::channel(QUEUED_PIECES);
            let task = spawn_blocking(|| self.write(PieceWriter(sender)));
            let end = async { task.await?.map(|()| Bytes::new()).map_err(io::Error::other) };
            stream::poll_fn(move |context| receiver.poll_recv(context))
                .map(Ok)
                .chain(stream::once(end))
        };
        PieceReader {
            pieces: stream::once(start).flatten().fuse().boxed(),
            current: Bytes::new(),
        }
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

/// The archive that is being written.
struct Output<W> {
    writer: W,
    position: u64,
}

impl<W: Write> Output<W> {
    fn put(&mut self, bytes: &[u8]) -> Result<(), PackError> {
        self.position += bytes.len() as u64;
        self.writer.write_all(bytes).map_err(PackError::Write)
    }

    fn pad_to(&mut self, offset: u64) -> Result<(), PackError> {
        let mut zeros = io::repeat(0).take(offset - self.position);
        self.position += io::copy(&mut zeros, &mut self.writer).map_err(PackError::Write)?;
        Ok(())
    }

    /// Copies the content of a file, and returns its checksum.
    fn put_file(&mut self, path: &Path, row: &Row, buffer: &mut [u8]) -> Result<u32, PackError> {
        // A link or a named pipe may have replaced the file since the scan.
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let mut file =
            File::from(rustix::fs::open(path, flags, Mode::empty()).map_err(unreadable(path))?);
        let end = self.position + row.size;
        let mut checksum = Crc32::new();
        loop {
            let piece = match file.read(buffer) {
                Ok(0) => break,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                result => &buffer[..result.map_err(unreadable(path))?],
            };
            if piece.len() as u64 > end - self.position {
                return Err(PackError::Changed(path.to_owned()));
            }
            checksum.update(piece);
            self.put(piece)?;
        }
        let version = |row: Row| (row.kind, row.modified, row.nanoseconds);
        let current = row_of(&file.metadata().map_err(unreadable(path))?);
        if self.position != end || current.map(version) != Some(version(*row)) {
            return Err(PackError::Changed(path.to_owned()));
        }
        Ok(checksum.checksum())
    }

    /// Copies the target of a link, and returns its checksum.
    fn put_link(&mut self, path: &Path, row: &Row) -> Result<u32, PackError> {
        let target = fs::read_link(path)
            .map_err(unreadable(path))?
            .into_os_string();
        if target.len() as u64 != row.size {
            return Err(PackError::Changed(path.to_owned()));
        }
        self.put(target.as_bytes())?;
        Ok(rawzip::crc32(target.as_bytes()))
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
