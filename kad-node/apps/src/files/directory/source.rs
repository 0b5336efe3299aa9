//! Access to the bytes of an archive.

use std::io;
use std::ops::Range;

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt};

/// An immutable file that can be read in ranges. A read may take a round trip, so callers make few,
/// long reads.
pub trait Source: Clone + Send + Sync + 'static {
    /// The size in bytes.
    fn size(&self) -> u64;

    /// The bytes of a range within the file, in pieces of any size. The caller may drop the stream
    /// early.
    fn read(&self, range: Range<u64>) -> BoxStream<'static, io::Result<Bytes>>;
}

impl Source for Bytes {
    fn size(&self) -> u64 {
        self.len() as u64
    }

    fn read(&self, range: Range<u64>) -> BoxStream<'static, io::Result<Bytes>> {
        let piece = if range.start <= range.end && range.end <= self.size() {
            Ok(self.slice(range.start as usize..range.end as usize))
        } else {
            Err(io::ErrorKind::UnexpectedEof.into())
        };
        stream::iter([piece]).boxed()
    }
}

/// The most bytes that are processed in one step, 256 KiB. This bounds buffers and the time between
/// yields.
pub(super) const MAX_PIECE: u64 = 256 << 10;

/// A position in one read of a source. It only moves forward, and fails if the read ends early.
pub(super) struct Cursor {
    stream: BoxStream<'static, io::Result<Bytes>>,
    buffered: Bytes,
    position: u64,
}

impl Cursor {
    /// Starts the read, unless the range is empty.
    pub(super) fn new(source: &impl Source, range: Range<u64>) -> Self {
        Self {
            position: range.start,
            stream: if range.is_empty() {
                stream::empty().boxed()
            } else {
                source.read(range)
            },
            buffered: Bytes::new(),
        }
    }

    /// The offset of the next byte.
    #[cfg(unix)]
    pub(super) const fn position(&self) -> u64 {
        self.position
    }

    /// The next bytes before the offset `end`; empty once the cursor has reached `end`.
    pub(super) async fn next_before(&mut self, end: u64) -> io::Result<Bytes> {
        tokio::task::coop::consume_budget().await;
        let limit = end.saturating_sub(self.position).min(MAX_PIECE) as usize;
        while limit > 0 && self.buffered.is_empty() {
            self.buffered = self
                .stream
                .next()
                .await
                .ok_or(io::ErrorKind::UnexpectedEof)??;
        }
        let piece = self.buffered.split_to(limit.min(self.buffered.len()));
        self.position += piece.len() as u64;
        Ok(piece)
    }

    pub(super) async fn skip_to(&mut self, end: u64) -> io::Result<()> {
        while self.position < end {
            self.next_before(end).await?;
        }
        Ok(())
    }

    /// All bytes before the offset `end`. The caller bounds their number.
    pub(super) async fn read_to(&mut self, end: u64) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        while self.position < end {
            bytes.extend_from_slice(&self.next_before(end).await?);
        }
        Ok(bytes)
    }
}
