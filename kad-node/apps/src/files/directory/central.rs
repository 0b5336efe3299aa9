//! Reads and validates the central directory, the list of entries at the end of a ZIP file.
//!
//! The central directory is the only source of names, sizes and attributes. Their copies in local
//! headers are ignored.

use std::io;

use bytes::{Buf, BytesMut};
use parking_lot::{Mutex, MutexGuard};
use rawzip::time::UtcDateTime;
use rawzip::{
    CompressionMethod, CreatorSystem, MAX_CENTRAL_DIRECTORY_RECORD_SIZE as MAX_RECORD, ReaderAt,
    ZipFileHeaderRecord, ZipLocator,
};

use super::content::{LOCAL_HEADER, MAX_LOCAL_HEADER};
use super::listing::{Listing, Row};
use super::source::Cursor;
use super::{Defect, DirectoryError, EntryKind, MAX_LISTING, Source, spawn_blocking};

/// The id of our extra field with the exact modification time: Unix seconds as `i64`, then
/// nanoseconds as `u32`. No standard field has nanoseconds.
pub(super) const EXACT_TIME_FIELD: u16 = u16::from_le_bytes(*b"KT");

/// Bytes at the end of a ZIP file that contain its end records, even with the longest comment.
const TAIL: u64 = 65 << 10;

/// The largest central directory in bytes. Our records have less than twice the size of their rows.
const MAX_CENTRAL_DIRECTORY: u64 = 2 * MAX_LISTING as u64;

/// The largest ratio of all contents to the size of the archive. Text reaches about 10, a deflate
/// bomb 1,000.
const MAX_EXPANSION: u64 = 100;

/// Bytes of content that are allowed beyond [`MAX_EXPANSION`], for small archives of repetitive
/// files.
const EXPANSION_ALLOWANCE: u64 = 64 << 20;

/// Reads the listing. Apart from the listing, this needs about 2 MiB of memory.
pub(super) async fn read(source: &impl Source) -> Result<Listing, DirectoryError> {
    // A ZIP file ends with a record that points to its central directory.
    let size = source.size();
    let tail_start = size.saturating_sub(TAIL);
    let tail = Cursor::new(source, tail_start..size).read_to(size).await?;
    let mut buffer = vec![0; MAX_RECORD];
    let archive = ZipLocator::new()
        .max_search_space(TAIL)
        .locate_in_reader(
            SharedWindow(Mutex::new(Window::new(tail_start, &tail))),
            &mut buffer,
            size,
        )
        .map_err(|_| DirectoryError::NotADirectory)?;
    let start = archive.directory_offset();
    if size.checked_sub(start).ok_or(DirectoryError::Damaged)? > MAX_CENTRAL_DIRECTORY {
        return Err(DirectoryError::TooManyEntries);
    }

    // The ZIP parser reads synchronously, so feed it through a sliding window that is refilled
    // before each entry. The tail was fetched above, and is reused.
    let window = archive.get_ref();
    *window.lock() = Window::new(start.min(tail_start), &[]);
    let mut cursor = Cursor::new(source, start..tail_start);
    let mut records = archive.entries(&mut buffer);
    let mut listing = Listing::default();
    loop {
        while window.lock().needs_more(size) {
            let piece = cursor.next_before(tail_start).await?;
            window
                .lock()
                .bytes
                .extend_from_slice(if piece.is_empty() { &tail } else { &piece });
        }

        let Some(record) = records.next_entry().map_err(|_| DirectoryError::Damaged)? else {
            break;
        };
        window
            .lock()
            .discard_before(record.central_directory_offset());
        let name = record.file_path();
        let path = path_of(name.as_ref());
        listing.push(path, row_of(&record).map_err(|defect| defect.at(path))?)?;
        tokio::task::coop::consume_budget().await;
    }

    if (listing.rows.len() as u64) < archive.entries_hint() {
        return Err(DirectoryError::Damaged);
    }

    spawn_blocking(move || {
        separate_entries(&mut listing, start)?;
        check_expansion(&listing, size)?;
        listing.finish()
    })
    .await?
}

/// Removes a leading `./` and the trailing slash of a directory.
fn path_of(name: &[u8]) -> &[u8] {
    let name = name.strip_prefix(b"./").unwrap_or(name);
    name.strip_suffix(b"/").unwrap_or(name)
}

fn row_of(record: &ZipFileHeaderRecord<'_>) -> Result<Row, Defect> {
    let is_deflated = match record.compression_method() {
        _ if record.flags().is_encrypted() => return Err(Defect::Unsupported),
        CompressionMethod::STORE => false,
        CompressionMethod::DEFLATE => true,
        _ => return Err(Defect::Unsupported),
    };
    let (kind, size) = match record.file_path().as_ref() {
        [.., b'/'] => (EntryKind::Directory, 0),
        _ if record.mode().is_symlink() => (EntryKind::Link, record.uncompressed_size_hint()),
        _ => (EntryKind::File, record.uncompressed_size_hint()),
    };
    let compressed_size = record.compressed_size_hint();
    if !is_deflated && size != compressed_size {
        return Err(Defect::Size);
    }
    let (modified, nanoseconds) = exact_time(record)
        .or_else(|| standard_time(record))
        .unwrap_or_default();
    Ok(Row {
        kind,
        mode: mode_of(record, kind),
        modified,
        nanoseconds,
        size,
        compressed_size,
        checksum: record.crc32(),
        offset: record.local_header_offset(),
        is_deflated,
        ..Row::default()
    })
}

/// The Unix permissions, or defaults. The defaults of rawzip would be writable by all users.
fn mode_of(record: &ZipFileHeaderRecord<'_>, kind: EntryKind) -> u16 {
    let mode = (record.external_attributes() >> 16) as u16;
    match record.version_made_by().creator_system() {
        CreatorSystem::UNIX | CreatorSystem::MACOS if mode != 0 => mode & 0o7777,
        _ if kind == EntryKind::Directory => 0o755,
        _ => 0o644,
    }
}

fn exact_time(record: &ZipFileHeaderRecord<'_>) -> Option<(i64, u32)> {
    let (_, mut field) = record
        .extra_fields()
        .find(|(id, _)| id.as_u16() == EXACT_TIME_FIELD)?;
    let seconds = field.try_get_i64_le().ok()?;
    let nanoseconds = field.try_get_u32_le().ok()?;
    (nanoseconds < 1_000_000_000).then_some((seconds, nanoseconds))
}

/// The time in the fields that other programs write. A time without a zone counts as UTC.
fn standard_time(record: &ZipFileHeaderRecord<'_>) -> Option<(i64, u32)> {
    let time = record.last_modified();
    let hour = time.hour();
    let minute = time.minute();
    let second = time.second();
    let utc = UtcDateTime::from_components(
        time.year(),
        time.month(),
        time.day(),
        hour,
        minute,
        second,
        0,
    )?;
    Some((utc.to_unix(), time.nanosecond()))
}

/// Confines each entry to the bytes before the next entry, and the last entry to the bytes before
/// `end`. Afterwards, sums of a row's offset, header and compressed size cannot overflow.
fn separate_entries(listing: &mut Listing, mut end: u64) -> Result<(), DirectoryError> {
    listing.rows.sort_unstable_by_key(|row| row.offset);
    for index in (0..listing.rows.len()).rev() {
        let row = listing.rows[index];
        let space = end
            .saturating_sub(row.offset)
            .saturating_sub(row.compressed_size);
        if space < LOCAL_HEADER {
            return Err(Defect::Overlap.at(listing.path(&row)));
        }
        listing.rows[index].max_header = space.min(MAX_LOCAL_HEADER) as u32;
        end = row.offset;
    }
    Ok(())
}

fn check_expansion(listing: &Listing, archive_size: u64) -> Result<(), DirectoryError> {
    let limit = archive_size
        .saturating_mul(MAX_EXPANSION)
        .saturating_add(EXPANSION_ALLOWANCE);
    let total: u128 = listing.rows.iter().map(|row| u128::from(row.size)).sum();
    match listing.rows.iter().max_by_key(|row| row.size) {
        Some(largest) if total > limit.into() => Err(Defect::Expansion.at(listing.path(largest))),
        _ => Ok(()),
    }
}

/// The part of the archive that is in memory. rawzip reads synchronously, so the window is filled
/// before each record.
struct Window {
    start: u64,
    bytes: BytesMut,
}

impl Window {
    fn new(start: u64, bytes: &[u8]) -> Self {
        Self {
            start,
            bytes: bytes.into(),
        }
    }

    /// Whether the next record may be incomplete. The window begins with the previous record.
    fn needs_more(&self, archive_size: u64) -> bool {
        self.bytes.len() < 2 * MAX_RECORD && (self.bytes.len() as u64) < archive_size - self.start
    }

    fn discard_before(&mut self, offset: u64) {
        let length = offset
            .saturating_sub(self.start)
            .min(self.bytes.len() as u64);
        self.bytes.advance(length as usize);
        self.start += length;
    }

    fn bytes_at(&self, offset: u64) -> Option<&[u8]> {
        self.bytes
            .get(usize::try_from(offset.checked_sub(self.start)?).ok()?..)
    }
}

/// A window that can be filled while rawzip borrows it.
struct SharedWindow(Mutex<Window>);

impl SharedWindow {
    fn lock(&self) -> MutexGuard<'_, Window> {
        self.0.lock()
    }
}

impl ReaderAt for SharedWindow {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        io::Read::read(
            &mut self.lock().bytes_at(offset).unwrap_or_default(),
            buffer,
        )
    }
}
