//! One end of a tunnel: a stream of a connection, or a buffer if both ends are in this node.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt as _, TryFutureExt as _};
use kad_core::NodeId;
use kad_net::quic::{Connection, PathReport, Stream, StreamError};
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf, duplex};
use tokio::sync::watch;

/// Unread bytes of a tunnel within one node, in each direction.
const LOCAL_BUFFER: usize = 64 * 1024;

/// An encrypted byte stream to a service, or to the other end of a pipe. It survives changes of the
/// path.
///
/// As with TCP, `shutdown` ends one direction. Dropping the tunnel before that is an error at the
/// other end.
#[derive(Debug)]
pub struct Tunnel {
    peer: NodeId,
    end: End,
    pub(super) lookup_time: Option<Duration>,
}

#[derive(Debug)]
enum End {
    /// The clones of the `Arc` count the tunnels of a connection.
    Remote(Stream, Arc<Connection>),
    /// A buffer does not tell a shutdown from a drop, so each end publishes whether it was shut
    /// down.
    Local {
        buffer: DuplexStream,
        is_shut_down: watch::Sender<bool>,
        other: watch::Receiver<bool>,
    },
}

impl Tunnel {
    pub(super) fn remote(stream: Stream, connection: Arc<Connection>) -> Self {
        Self {
            peer: stream.peer(),
            lookup_time: None,
            end: End::Remote(stream, connection),
        }
    }

    /// Both ends of a tunnel from a node to itself.
    pub(super) fn local(peer: NodeId) -> [Self; 2] {
        let buffers = duplex(LOCAL_BUFFER);
        let one = watch::channel(false);
        let other = watch::channel(false);
        [(buffers.0, one.0, other.1), (buffers.1, other.0, one.1)].map(
            |(buffer, is_shut_down, other)| Self {
                peer,
                lookup_time: None,
                end: End::Local {
                    buffer,
                    is_shut_down,
                    other,
                },
            },
        )
    }

    /// The authenticated node at the other end.
    #[must_use]
    pub const fn peer(&self) -> NodeId {
        self.peer
    }

    /// The time that it took to find the addresses of the peer, at the connecting end of a pipe.
    /// Members need no lookup.
    #[must_use]
    pub const fn lookup_time(&self) -> Option<Duration> {
        self.lookup_time
    }

    /// The path in use, and its changes; `None` if the other end is in this node.
    #[must_use]
    pub fn path(&self) -> Option<watch::Receiver<PathReport>> {
        match &self.end {
            End::Remote(_, connection) => Some(connection.path()),
            End::Local { .. } => None,
        }
    }

    /// Waits until this end is shut down and the peer's node has all data. Fails if the peer stops
    /// reading before.
    pub(super) fn acknowledged(&self) -> BoxFuture<'static, io::Result<()>> {
        let (mut own, mut other) = match &self.end {
            End::Remote(stream, _) => return stream.acknowledged().err_into().boxed(),
            End::Local {
                is_shut_down,
                other,
                ..
            } => (is_shut_down.subscribe(), other.clone()),
        };
        Box::pin(async move {
            tokio::select! {
                biased;
                _ = own.wait_for(|is_shut_down| *is_shut_down) => Ok(()),
                _dropped = other.wait_for(|_| false) => Err(StreamError::Stopped.into()),
            }
        })
    }
}

impl AsyncRead for Tunnel {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match &mut self.end {
            End::Remote(stream, _) => Pin::new(stream).poll_read(cx, into),
            End::Local { buffer, other, .. } => {
                let space = into.remaining();
                ready!(Pin::new(buffer).poll_read(cx, into))?;
                Poll::Ready(
                    if space > 0 && into.remaining() == space && !*other.borrow() {
                        Err(StreamError::Reset.into())
                    } else {
                        Ok(())
                    },
                )
            }
        }
    }
}

impl AsyncWrite for Tunnel {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match &mut self.end {
            End::Remote(stream, _) => Pin::new(stream).poll_write(cx, bytes),
            End::Local { buffer, .. } => Pin::new(buffer).poll_write(cx, bytes),
        }
    }

    /// Never waits, as written data is sent without it.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.end {
            End::Remote(stream, _) => Pin::new(stream).poll_shutdown(cx),
            End::Local {
                buffer,
                is_shut_down,
                ..
            } => {
                is_shut_down.send_replace(true);
                Pin::new(buffer).poll_shutdown(cx)
            }
        }
    }
}
