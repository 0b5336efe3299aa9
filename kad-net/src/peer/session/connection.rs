//! Application connections: streams and datagrams for one protocol, over any path.
//!
//! Each end keeps it in the session with the peer ([`PeerSession`](super::PeerSession)), as long as
//! the application holds it or one of its streams.

pub(crate) mod error;
pub(crate) mod protocol;
mod state;
pub(crate) mod stream;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kad_core::NodeId;
use quinn::SendDatagramError;
use tokio::sync::watch;

pub(crate) use self::error::{ConnectError, ConnectionError, DatagramError};
pub(crate) use self::protocol::Protocol;
pub(crate) use self::state::ConnectionState;

use self::stream::Stream;

use super::path::PathReport;

/// An authenticated, encrypted connection with one peer, for one protocol.
///
/// It uses the best path and moves to a better one without an effect on its streams. Clones are the
/// same connection. It closes when all clones and streams are dropped, or by
/// [`close`](Self::close).
#[derive(Clone)]
pub struct Connection {
    handle: Arc<Handle>,
}

/// Closes the connection when the application drops it.
pub(crate) struct Handle(pub(crate) Arc<ConnectionState>);

impl Drop for Handle {
    fn drop(&mut self) {
        self.0
            .session
            .close_connection(&self.0, ConnectionError::LocallyClosed);
    }
}

impl Connection {
    pub(crate) fn new(state: Arc<ConnectionState>) -> Self {
        Self {
            handle: Arc::new(Handle(state)),
        }
    }

    pub(crate) fn state(&self) -> &Arc<ConnectionState> {
        &self.handle.0
    }

    /// The authenticated peer.
    #[must_use]
    pub fn peer(&self) -> NodeId {
        self.state().session.peer
    }

    /// The application protocol.
    #[must_use]
    pub fn protocol(&self) -> &Protocol {
        &self.state().protocol
    }

    /// Whether this node opened it.
    #[must_use]
    pub fn is_dialled(&self) -> bool {
        self.state().dialled
    }

    /// Allows each end this many open streams instead of 64. The lower limit of the two ends
    /// applies, and a limit never decreases.
    pub fn raise_stream_limit(&self, streams: u16) {
        self.state().raise_stream_limit(streams);
    }

    /// Lets up to 256 streams of this connection have 2 MiB of unread data each before they block
    /// its other streams. By default, all connections of a peer share 32 MiB. Call it only for a
    /// trusted peer, before the first stream.
    pub fn raise_unread_limit(&self) {
        self.state().window.lock().trust();
    }

    /// Opens a stream, which the peer can accept immediately. Waits only at the
    /// [limit](Self::raise_stream_limit) on open streams.
    ///
    /// # Errors
    /// [`ConnectionError`] if the connection has ended.
    ///
    /// # Cancel safety
    /// Cancel-safe: no stream is open then.
    pub async fn open(&self) -> Result<Stream, ConnectionError> {
        let state = self.state();
        let quic = state.quic().await?;
        let opening = async {
            let permit = state.stream_permits.clone().acquire_owned().await;
            let permit = permit.expect("the semaphore is never closed");
            quic.open_bi()
                .await
                .map(|(send, recv)| (send, recv, permit))
        };
        let (send, recv, permit) = tokio::select! {
            biased;
            error = state.closed() => return Err(error),
            opened = opening => opened.map_err(|error| state.on_quic_error(&error))?,
        };
        let mut stream = Stream::new(send, recv, self.handle.clone(), Some(permit));
        stream.write_prefix().await;
        Ok(stream)
    }

    /// Accepts the next stream of the peer. Streams that were opened at the same time arrive in any
    /// order.
    ///
    /// # Errors
    /// [`ConnectionError`] once the connection has ended and all received streams were accepted.
    ///
    /// # Cancel safety
    /// Cancel-safe: no stream is lost.
    pub async fn accept(&self) -> Result<Stream, ConnectionError> {
        let state = self.state();
        let quic = state.quic_for_reading().await?;
        let (send, recv) = quic
            .accept_bi()
            .await
            .map_err(|error| state.on_quic_error(&error))?;
        Ok(Stream::new(send, recv, self.handle.clone(), None))
    }

    /// Sends a datagram, which arrives once or never, in any order. It is lost while there is no
    /// path.
    ///
    /// # Errors
    /// [`DatagramError::TooLarge`] if it does not fit into a packet of the path.
    pub fn send_datagram(&self, datagram: &[u8]) -> Result<(), DatagramError> {
        let state = self.state();
        state.check_open()?;
        let Some(quic) = state.current_quic() else {
            // Datagrams may be lost.
            return Ok(());
        };
        quic.send_datagram(Bytes::copy_from_slice(datagram))
            .map_err(|error| match error {
                SendDatagramError::ConnectionLost(error) => state.on_quic_error(&error).into(),
                _ => DatagramError::TooLarge {
                    size: datagram.len(),
                    limit: quic.max_datagram_size().unwrap_or(0),
                },
            })
    }

    /// The next datagram of the peer. At most 128 are queued, and further ones are lost.
    ///
    /// # Errors
    /// [`ConnectionError`] once the connection has ended and all datagrams were read.
    ///
    /// # Cancel safety
    /// Cancel-safe: no datagram is lost.
    pub async fn read_datagram(&self) -> Result<Bytes, ConnectionError> {
        let state = self.state();
        let quic = state.quic_for_reading().await?;
        quic.read_datagram()
            .await
            .map_err(|error| state.on_quic_error(&error))
    }

    /// Largest datagram in bytes, which depends on the path; `None` while there is no path.
    #[must_use]
    pub fn max_datagram_size(&self) -> Option<usize> {
        self.state().current_quic()?.max_datagram_size()
    }

    /// The path in use, and its changes.
    #[must_use]
    pub fn path(&self) -> watch::Receiver<PathReport> {
        self.state().session.report()
    }

    /// The latest round-trip time of the path; `None` while there is no path.
    #[must_use]
    pub fn rtt(&self) -> Option<Duration> {
        let best = self.state().session.best();
        let path = best.borrow().clone()?;
        Some(path.connection.rtt())
    }

    /// Waits for the end of the connection. Returns the reason.
    pub async fn closed(&self) -> ConnectionError {
        self.state().closed().await
    }

    /// Closes the connection immediately, for all clones. Data that the peer has not received is
    /// lost.
    pub fn abort(&self) {
        let state = self.state();
        state
            .session
            .close_connection(state, ConnectionError::LocallyClosed);
    }

    /// Closes the connection once the peer's application has read every stream that was shut down.
    /// Returns whether it has.
    ///
    /// Waits while the peer makes progress, which may take minutes over a slow path. Gives up when
    /// the connection ends, or after two minutes without progress (`QuicLimits::path_timeout`).
    /// `false` means that the peer may lack data. Streams that were not shut down are reset and do
    /// not count.
    ///
    /// Without this call, the node delivers these streams in the background until
    /// [`QuicTransport::close`].
    ///
    /// [`QuicTransport::close`]: crate::Transport::close
    ///
    /// # Cancel safety
    /// If the future is dropped, other handles keep the connection open. Streams may have been
    /// reset already.
    pub async fn close(self) -> bool {
        let state = self.state();

        tokio::select! {
            () = state.all_delivered() => {}
            _ = state.closed() => {}
        }
        let delivered = state.has_delivered();
        tokio::select! {
            _ = tokio::time::timeout(READ_REPORT_TIMEOUT, state.reads_reported()) => {}
            _ = state.closed() => {}
        }
        state
            .session
            .close_connection(state, ConnectionError::LocallyClosed);
        delivered
    }
}

/// Longest wait until the peer knows which of its streams were read: a few round trips and a
/// retransmission.
const READ_REPORT_TIMEOUT: Duration = Duration::from_secs(5);

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection")
            .field("peer", &self.peer())
            .field("protocol", self.protocol())
            .finish_non_exhaustive()
    }
}
