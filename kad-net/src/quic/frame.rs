//! Streams that carry one frame.
//!
//! A frame arrives completely, or the stream is reset. quinn *finishes* a dropped stream, so that half a frame would
//! look complete; the types here reset it instead.

use std::time::{Duration, Instant};

use bytes::Bytes;
use quinn::{Connection, ReadError, RecvStream, SendStream, VarInt, WriteError};

use super::uplink::{Queue, Turn, Undelivered, Uplink};

/// Sends one frame. Resets the stream unless the whole frame was written.
pub(crate) struct FrameSender {
    stream: SendStream,
    whole: bool,
    /// The error code of the reset.
    pub(crate) otherwise: VarInt,
}

impl FrameSender {
    pub(crate) const fn new(stream: SendStream, otherwise: VarInt) -> Self {
        Self {
            stream,
            whole: false,
            otherwise,
        }
    }

    pub(crate) async fn frame(&mut self, parts: &mut [Bytes]) -> Result<(), WriteError> {
        self.stream.write_all_chunks(parts).await?;
        self.whole = self.stream.finish().is_ok();
        Ok(())
    }

    /// Sends a large frame that may use the uplink now, and waits until the peer's host has acknowledged it.
    pub(crate) async fn large_frame(
        &mut self,
        uplink: &Uplink,
        connection: &Connection,
        turn: Turn<'_>,
        queue: Queue,
        first: Option<u8>,
        frame: Bytes,
    ) -> Result<(), Undelivered> {
        uplink
            .send(connection, &mut self.stream, turn, queue, first, frame)
            .await?;
        self.whole = true;
        Ok(())
    }

    /// Resets the stream even if the frame was written, as the peer need not read the rest.
    pub(crate) fn abandon(&mut self) {
        self.whole = true;
        // An error means that it is closed already.
        let _ = self.stream.reset(self.otherwise);
    }
}

impl Drop for FrameSender {
    fn drop(&mut self) {
        if !self.whole {
            self.abandon();
        }
    }
}

/// Reads one frame into one buffer of bounded size. Reading can be interrupted and continued.
pub(crate) struct FrameReader {
    recv: RecvStream,
    pub(crate) frame: Vec<u8>,
}

pub(crate) enum ReadFrameError {
    TooLarge,
    Stream(ReadError),
}

impl FrameReader {
    pub(crate) const fn new(recv: RecvStream) -> Self {
        Self {
            recv,
            frame: Vec::new(),
        }
    }

    /// Reports progress while a long frame arrives.
    pub(crate) async fn read(
        &mut self,
        limit: usize,
        progress: &(dyn Fn(bool) + Sync),
    ) -> Result<(), ReadFrameError> {
        let mut chunks = [const { Bytes::new() }; CHUNKS];
        let mut reported = Instant::now();
        while let Some(count) = self
            .recv
            .read_chunks(&mut chunks)
            .await
            .map_err(ReadFrameError::Stream)?
        {
            let more = chunks[..count].iter().map(Bytes::len).sum::<usize>();
            if self.frame.len() + more > limit {
                return Err(ReadFrameError::TooLarge);
            }
            // Most frames arrive in one piece and get a buffer of their size. It grows only by received bytes.
            self.frame.reserve(more);
            for chunk in &mut chunks[..count] {
                self.frame.extend_from_slice(&std::mem::take(chunk));
            }
            if reported.elapsed() >= REPORT_EVERY {
                progress(true);
                reported = Instant::now();
            }
        }
        Ok(())
    }

    pub(crate) fn refuse(&mut self, code: VarInt) {
        // An error means that it has ended already.
        let _ = self.recv.stop(code);
    }
}

/// Chunks read from a stream at once: one batch of packets.
const CHUNKS: usize = 16;

/// Interval of progress reports, below the shortest request deadline of about 100 ms.
const REPORT_EVERY: Duration = Duration::from_millis(50);
