//! Streams that carry one frame.
//!
//! A frame arrives completely, or the stream is reset. quinn *finishes* a dropped stream, so that
//! half a frame would look complete; [`FrameSender`] resets it instead.

use std::time::{Duration, Instant};

use bytes::Bytes;
use quinn::{Connection, ReadError, RecvStream, SendStream, VarInt};

use super::error::code;
use super::uplink::{SendError, SendPermit};

/// Chunks read from a stream at a time: one batch of packets.
const CHUNKS_PER_READ: usize = 32;

/// Interval of progress reports, below the shortest request deadline of about 100 ms.
pub(super) const PROGRESS_INTERVAL: Duration = Duration::from_millis(50);

/// The fewest bytes that count as progress. Each report restarts the deadline of a request, so a
/// peer has to send this much within each timeout. One full packet has more, however slow its link.
const MIN_PROGRESS_BYTES: usize = 1024;

/// Sends one frame. Resets the stream unless the whole frame was written.
pub(super) struct FrameSender {
    stream: SendStream,
    is_done: bool,
    /// The error code of the reset.
    pub(super) reset_code: VarInt,
}

impl FrameSender {
    pub(super) const fn new(stream: SendStream) -> Self {
        Self {
            stream,
            is_done: false,
            reset_code: code::CANCELLED,
        }
    }

    pub(super) async fn send(&mut self, parts: &mut [Bytes]) -> Result<(), SendError> {
        self.stream.write_all_chunks(parts).await?;
        self.is_done = self.stream.finish().is_ok();
        Ok(())
    }

    /// Writes a part of a frame, which [`send`](Self::send) completes.
    pub(super) async fn send_part(&mut self, part: Bytes) -> Result<(), SendError> {
        Ok(self.stream.write_chunk(part).await?)
    }

    /// Resolves when the peer no longer wants the frame, or the connection has ended.
    pub(super) async fn cancelled(&self) {
        let _ = self.stream.stopped().await;
    }

    /// Lets the other frames of the connection go first, so that a PING is answered in time during
    /// a transfer.
    pub(super) fn yield_to_small_frames(&self) {
        // An error means that the stream is closed.
        let _ = self.stream.set_priority(-1);
    }

    /// Sends a large frame at the pace of the uplink, and waits until the peer has acknowledged it.
    pub(super) async fn send_paced(
        &mut self,
        permit: SendPermit<'_>,
        connection: &Connection,
        header: Bytes,
        frame: Bytes,
    ) -> Result<(), SendError> {
        permit
            .send(connection, &mut self.stream, header, frame)
            .await?;
        self.is_done = true;
        Ok(())
    }

    /// Resets the stream even if the frame was written, as the peer need not read the rest.
    pub(super) fn abandon(&mut self) {
        self.is_done = true;
        // An error means that it is closed already.
        let _ = self.stream.reset(self.reset_code);
    }
}

impl Drop for FrameSender {
    fn drop(&mut self) {
        if !self.is_done {
            self.abandon();
        }
    }
}

pub(super) enum ReadFrameError {
    TooLarge,
    Stream(ReadError),
}

/// Reads a stream of at most `limit` bytes to its end, and reports progress meanwhile. After an
/// error, `frame` has the part that arrived.
pub(super) async fn read_frame(
    recv: &mut RecvStream,
    frame: &mut Vec<u8>,
    limit: usize,
    progress: &(dyn Fn(bool) + Sync),
) -> Result<(), ReadFrameError> {
    let mut reported = Instant::now();
    let mut reported_bytes = 0;
    while read_part(recv, frame, limit).await? {
        let has_progress = frame.len() >= reported_bytes + MIN_PROGRESS_BYTES;
        if has_progress && reported.elapsed() >= PROGRESS_INTERVAL {
            progress(true);
            reported = Instant::now();
            reported_bytes = frame.len();
        }
    }
    Ok(())
}

/// Appends the next bytes of a stream to `frame`. Returns false at the end of the stream.
pub(super) async fn read_part(
    recv: &mut RecvStream,
    frame: &mut Vec<u8>,
    limit: usize,
) -> Result<bool, ReadFrameError> {
    let mut chunks = [const { Bytes::new() }; CHUNKS_PER_READ];
    let read = recv.read_chunks(&mut chunks).await;
    let Some(count) = read.map_err(ReadFrameError::Stream)? else {
        return Ok(false);
    };
    let length = frame.len() + chunks[..count].iter().map(Bytes::len).sum::<usize>();
    if length > limit {
        return Err(ReadFrameError::TooLarge);
    }
    // Most frames arrive in one piece and get a buffer of their size. Larger buffers grow with the
    // received bytes, in few steps, as each step may copy the buffer.
    if length > frame.capacity() {
        let capacity = if frame.is_empty() {
            length
        } else {
            limit.min(4 * length)
        };
        frame.reserve_exact(capacity - frame.len());
    }
    for chunk in &chunks[..count] {
        frame.extend_from_slice(chunk);
    }
    Ok(true)
}
