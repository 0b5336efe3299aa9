//! Streams of application connections: QUIC streams with one byte in front.
//!
//! That byte lets the peer accept the stream before the application has written anything.

use std::fmt;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use quinn::{ReadError, RecvStream, SendStream, WriteError};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::OwnedSemaphorePermit;

use super::{ConnectionError, ConnectionState, Handle};
use crate::quic::error::code;

/// A bidirectional byte stream of a [`Connection`](super::Connection), independent of the path.
///
/// Each direction ends by itself: `shutdown` of `AsyncWriteExt` marks the end, and the reader then
/// knows that it has everything. Dropping the stream earlier reports incomplete data to the peer
/// ([`StreamError::Reset`]). A stream that was shut down is delivered even if it is dropped then,
/// as long as the connection lasts.
///
/// Writing waits while 2 MiB are unread by the peer's application. Errors are a [`StreamError`]
/// inside an [`io::Error`]. Use `tokio::io::split` to read and write at the same time.
pub struct Stream {
    send: SendStream,
    recv: RecvStream,
    handle: Arc<Handle>,
    /// Whether the first byte of an inbound stream is still unread.
    has_prefix: bool,
    has_written: bool,
    is_shut_down: bool,
    is_read: bool,
    was_reset: bool,
    permit: Option<OwnedSemaphorePermit>,
}

/// Why a stream failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StreamError {
    /// The connection has ended.
    #[error(transparent)]
    Connection(#[from] ConnectionError),
    /// The peer reset the stream: the received data is incomplete.
    #[error("the peer reset the stream before its end")]
    Reset,
    /// This end has shut it down.
    #[error("the stream was shut down")]
    ShutDown,
    /// The peer has stopped reading.
    #[error("the peer has stopped reading the stream")]
    Stopped,
}

impl From<StreamError> for io::Error {
    fn from(error: StreamError) -> Self {
        let kind = match error {
            StreamError::Connection(error) => return error.into(),
            StreamError::Reset => io::ErrorKind::ConnectionReset,
            StreamError::ShutDown | StreamError::Stopped => io::ErrorKind::BrokenPipe,
        };
        Self::new(kind, error)
    }
}

impl Stream {
    /// An outbound stream has a permit, which it holds until both directions have ended. An inbound
    /// one has none.
    pub(crate) fn new(
        send: SendStream,
        recv: RecvStream,
        handle: Arc<Handle>,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Self {
        handle.0.stream_opened();
        Self {
            send,
            recv,
            handle,
            has_prefix: permit.is_none(),
            permit,
            has_written: false,
            is_shut_down: false,
            is_read: false,
            was_reset: false,
        }
    }

    fn release_permit_if_finished(&mut self) {
        if self.is_shut_down && self.is_read {
            self.permit = None;
        }
    }

    pub(crate) async fn write_prefix(&mut self) {
        // Errors are reported when the stream is used.
        let _ = self.send.write_all(&[0]).await;
    }

    /// The authenticated peer.
    #[must_use]
    pub fn peer(&self) -> kad_core::NodeId {
        self.handle.0.session.peer
    }

    /// Waits until the stream is shut down and the peer's node has all data. The future does not
    /// borrow the stream, so it also notices a failure while nothing is written.
    ///
    /// # Errors
    /// [`StreamError::Stopped`] if the peer stops reading before, or the end of the connection.
    pub fn acknowledged(&self) -> impl Future<Output = Result<(), StreamError>> + Send + use<> {
        let stopped = self.send.stopped();
        let state = self.handle.0.clone();
        async move {
            match stopped.await {
                Ok(None) => Ok(()),
                Err(quinn::StoppedError::ConnectionLost(error)) => {
                    Err(state.on_quic_error(&error).into())
                }
                _ => Err(StreamError::Stopped),
            }
        }
    }

    fn read_error(&mut self, error: ReadError) -> StreamError {
        match error {
            ReadError::ConnectionLost(error) => self.handle.0.on_quic_error(&error).into(),
            _ => {
                // quinn reports a reset only once.
                self.was_reset = true;
                StreamError::Reset
            }
        }
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.was_reset {
            return Poll::Ready(Err(StreamError::Reset.into()));
        }
        if self.has_prefix {
            let first = ready!(self.recv.poll_read(cx, &mut [0]));
            first.map_err(|error| self.read_error(error))?;
            self.has_prefix = false;
        }
        let before = into.filled().len();
        let has_capacity = into.remaining() > 0;
        let read = ready!(self.recv.poll_read_buf(cx, into));
        let at_end = read.is_ok() && has_capacity && into.filled().len() == before;
        if (at_end || read.is_err()) && !self.is_read {
            self.is_read = true;
            if at_end {
                ConnectionState::report_read(&self.handle, self.recv.id());
            }
            self.release_permit_if_finished();
        }
        Poll::Ready(read.map_err(|error| self.read_error(error).into()))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.is_shut_down {
            return Poll::Ready(Err(StreamError::ShutDown.into()));
        }
        let written = ready!(Pin::new(&mut self.send).poll_write(cx, bytes));
        self.has_written |= matches!(written, Ok(1..));
        Poll::Ready(written.map_err(|error| {
            match error {
                WriteError::ConnectionLost(error) => self.handle.0.on_quic_error(&error).into(),
                _ => StreamError::Stopped,
            }
            .into()
        }))
    }

    /// Never waits, as written data is sent without it.
    fn poll_flush(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    /// Never waits. [`Connection::close`](super::Connection::close) waits until the peer has all
    /// data.
    fn poll_shutdown(mut self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let state = &self.handle.0;
        if self.is_shut_down {
            return Poll::Ready(Ok(()));
        }
        if let Err(error) = state.check_open() {
            return Poll::Ready(Err(StreamError::from(error).into()));
        }
        // Keeps the connection open until the peer has all data, even if the stream is dropped.
        let handle = self.handle.clone();
        let delivered = state.track_delivery(self.send.id(), self.has_written, self.send.stopped());
        state.session.all.runtime.spawn(async move {
            delivered.await;
            drop(handle);
        });
        self.is_shut_down = true;
        // An error means that the peer has stopped reading.
        let _ = self.send.finish();
        self.release_permit_if_finished();
        Poll::Ready(Ok(()))
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        if !self.is_shut_down {
            // An error means that it has ended already. quinn stops the receiving side itself.
            let _ = self.send.reset(code::CANCELLED);
        }
        self.handle.0.stream_closed();
    }
}

impl fmt::Debug for Stream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Stream")
            .field("peer", &self.peer())
            .finish_non_exhaustive()
    }
}
