//! QUIC over a medium other than UDP.

use std::fmt;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};

/// Carries datagrams in place of a UDP socket, for example over WebSocket, Bluetooth or a serial
/// line.
///
/// QUIC runs on top, and adds identities, encryption, retransmission and congestion control. So the
/// medium may lose, duplicate and reorder datagrams. It must carry those of up to 1,500 bytes in
/// one piece.
///
/// Socket addresses are only names here. Map the addresses of the medium to private ones, such as
/// those of `10.0.0.0/8` or `fd00::/8`, in the same way on all nodes: nodes pass them on to each
/// other.
pub trait DatagramSocket: fmt::Debug + Send + Sync + 'static {
    /// The address at which other nodes reach this socket. It never changes.
    fn local_addr(&self) -> SocketAddr;

    /// Sends a datagram without blocking.
    ///
    /// # Errors
    /// If the medium is busy or has no such address. The datagram then counts as lost.
    fn try_send(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()>;

    /// Copies the next datagram into `buffer`, and returns its length and its sender. One task
    /// calls it.
    ///
    /// # Errors
    /// Errors are counted, and the call is repeated. A medium that is down returns
    /// [`Poll::Pending`].
    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<(usize, SocketAddr)>>;
}

/// A [`DatagramSocket`] with the interface of quinn.
#[derive(Debug)]
pub(super) struct Adapter(pub(super) Arc<dyn DatagramSocket>);

impl AsyncUdpSocket for Adapter {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let size = transmit.segment_size.unwrap_or(transmit.contents.len());
        let mut datagrams = transmit.contents.chunks(size.max(1));
        let sent =
            datagrams.try_for_each(|datagram| self.0.try_send(datagram, transmit.destination));
        // After `WouldBlock`, quinn would try again immediately.
        sent.map_err(io::Error::other)
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let ([buffer, ..], [meta, ..]) = (bufs, meta) else {
            return Poll::Ready(Ok(0));
        };
        let (length, from) = ready!(self.0.poll_recv(cx, buffer))?;
        *meta = RecvMeta::default();
        meta.addr = from;
        meta.len = length;
        meta.stride = length;
        Poll::Ready(Ok(1))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.0.local_addr())
    }
}

/// The poller of a socket that drops what it cannot send.
#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
