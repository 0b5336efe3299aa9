//! Decodes the content of an entry, and checks it against the size and checksum in the central
//! directory.

use std::ops::Range;

use bytes::{Buf, Bytes};
use miniz_oxide::inflate::stream::{InflateState, inflate};
use miniz_oxide::{DataFormat, MZFlush, MZStatus};
use rawzip::Crc32;

use super::source::{Cursor, MAX_PIECE};
use super::{Defect, DirectoryEntry, DirectoryError, Source};

pub(super) const LOCAL_SIGNATURE: &[u8] = b"PK\x03\x04";

/// Bytes of the fixed part of a local header. It ends with the lengths of the name and of the extra
/// fields.
pub(super) const LOCAL_HEADER: u64 = 30;

/// Bytes of a local header with the longest name and extra fields.
pub(super) const MAX_LOCAL_HEADER: u64 = LOCAL_HEADER + 2 * u16::MAX as u64;

/// Reads the local header of an entry, and returns the offset of its data.
async fn locate_data(cursor: &mut Cursor, entry: &DirectoryEntry) -> Result<u64, DirectoryError> {
    cursor.skip_to(entry.row.offset).await?;
    let header = cursor.read_to(entry.row.offset + LOCAL_HEADER).await?;
    if !header.starts_with(LOCAL_SIGNATURE) {
        return Err(Defect::Damaged.at(&entry.path));
    }
    let mut lengths = &header[LOCAL_HEADER as usize - 4..];
    let length = LOCAL_HEADER + u64::from(lengths.get_u16_le()) + u64::from(lengths.get_u16_le());
    if length > entry.row.max_header.into() {
        return Err(Defect::Overlap.at(&entry.path));
    }
    Ok(entry.row.offset + length)
}

/// Decodes one entry from its start. It does not own the cursor, so that one read can serve many
/// entries.
pub(super) struct Decoder {
    entry: DirectoryEntry,
    /// The offset in the archive at which the data ends.
    end: u64,
    /// Bytes of content that have not been returned yet.
    remaining: u64,
    checksum: Crc32,
    /// `None` if the entry is not compressed, or its deflate stream has ended.
    inflater: Option<Box<InflateState>>,
    /// Compressed bytes that the inflater has not consumed yet.
    input: Bytes,
}

impl Decoder {
    /// Advances the cursor to the data of the entry.
    pub(super) async fn open(
        cursor: &mut Cursor,
        entry: DirectoryEntry,
    ) -> Result<Self, DirectoryError> {
        let start = locate_data(cursor, &entry).await?;
        cursor.skip_to(start).await?;
        let row = entry.row;
        Ok(Self {
            entry,
            end: start + row.compressed_size,
            remaining: row.size,
            checksum: Crc32::new(),
            inflater: row
                .is_deflated
                .then(|| InflateState::new_boxed(DataFormat::Raw)),
            input: Bytes::new(),
        })
    }

    /// The next piece; empty at the end. The last piece is only returned if the whole entry is
    /// valid.
    pub(super) async fn next(&mut self, cursor: &mut Cursor) -> Result<Bytes, DirectoryError> {
        let piece = self.decode(cursor).await?;
        let length = piece.len() as u64;
        if length > self.remaining || (length == 0 && self.remaining > 0) {
            return Err(Defect::Size.at(&self.entry.path));
        }
        self.remaining -= length;
        self.checksum.update(&piece);
        if self.remaining == 0 {
            if !self.decode(cursor).await?.is_empty() {
                return Err(Defect::Size.at(&self.entry.path));
            }
            if self.checksum.checksum() != self.entry.row.checksum {
                return Err(Defect::Checksum.at(&self.entry.path));
            }
        }
        Ok(piece)
    }

    /// The next piece, unchecked; empty at the end.
    async fn decode(&mut self, cursor: &mut Cursor) -> Result<Bytes, DirectoryError> {
        if !self.entry.row.is_deflated {
            return Ok(cursor.next_before(self.end).await?);
        }
        // A single byte beyond the declared size is enough to refuse the entry.
        let mut output = vec![0; self.remaining.clamp(1, MAX_PIECE) as usize];
        while let Some(inflater) = &mut self.inflater {
            tokio::task::coop::consume_budget().await;
            if self.input.is_empty() {
                self.input = cursor.next_before(self.end).await?;
            }
            let step = inflate(inflater, &self.input, &mut output, MZFlush::None);
            self.input.advance(step.bytes_consumed);
            match step.status {
                Ok(MZStatus::StreamEnd) => self.inflater = None,
                // An invalid or truncated stream stops making progress, at the latest in the next
                // step.
                _ if step.bytes_consumed + step.bytes_written > 0 => {}
                _ => return Err(Defect::Damaged.at(&self.entry.path)),
            }
            if step.bytes_written > 0 {
                output.truncate(step.bytes_written);
                return Ok(output.into());
            }
        }
        Ok(Bytes::new())
    }
}

/// Reads a range of one entry.
pub(super) enum RangeReader {
    /// A part of an uncompressed entry, up to the offset `end` of the archive.
    Direct { cursor: Cursor, end: u64 },
    /// A whole or deflated entry. `range` is relative to the decoder's next byte.
    Decoded {
        cursor: Cursor,
        decoder: Box<Decoder>,
        range: Range<u64>,
    },
}

impl RangeReader {
    /// Starts to read a range, which must be within the entry and not empty.
    pub(super) async fn open(
        source: impl Source,
        entry: DirectoryEntry,
        range: Range<u64>,
    ) -> Result<Self, DirectoryError> {
        let row = entry.row;
        if row.is_deflated || range == (0..row.size) {
            let mut cursor = Cursor::new(&source, row.offset..row.end_of(row.compressed_size));
            let decoder = Box::new(Decoder::open(&mut cursor, entry).await?);
            return Ok(Self::Decoded {
                cursor,
                decoder,
                range,
            });
        }
        // Skipping up to one chunk is faster than a second round trip.
        let is_near = range.start <= MAX_PIECE;
        let first_end = if is_near {
            row.end_of(range.end)
        } else {
            row.offset + LOCAL_HEADER
        };
        let mut cursor = Cursor::new(&source, row.offset..first_end);
        let data = locate_data(&mut cursor, &entry).await?;
        let start = data + range.start;
        let end = data + range.end;
        if is_near {
            cursor.skip_to(start).await?;
        } else {
            cursor = Cursor::new(&source, start..end);
        }
        Ok(Self::Direct { cursor, end })
    }

    /// The next piece and the reader of the rest; `None` at the end of the range.
    pub(super) async fn next(mut self) -> Result<Option<(Bytes, Self)>, DirectoryError> {
        let mut piece = Bytes::new();
        match &mut self {
            Self::Direct { cursor, end } => piece = cursor.next_before(*end).await?,
            Self::Decoded {
                cursor,
                decoder,
                range,
            } => {
                while piece.is_empty() && !range.is_empty() {
                    let decoded = decoder.next(cursor).await?;
                    let length = decoded.len() as u64;
                    let start = range.start.min(length);
                    let end = range.end.min(length);
                    piece = decoded.slice(start as usize..end as usize);
                    *range = range.start - start..range.end - end;
                }
            }
        }
        Ok((!piece.is_empty()).then_some((piece, self)))
    }
}
