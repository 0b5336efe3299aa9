//! The UDP socket under a quinn endpoint. It counts datagrams, hides errors and separates other
//! packets from QUIC.
//!
//! quinn closes an endpoint if its socket reports a receive error, and a connection after a send
//! error. On UDP no error is final: a closed port of one peer or a short network outage must not
//! affect others. So errors are only counted here. The [extension](super::extension) takes its
//! packets out of each batch before quinn sees it.

use std::fmt;
use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, Runtime, TokioRuntime, UdpPoller};
use socket2::{Domain, Protocol, Type};

use super::address::is_virtual;
use super::counters::{Count, SocketCounters};
use super::datagram_socket::{Adapter, DatagramSocket};
use super::error::BindError;
use super::extension::{Extension, SendNow};
use super::tasks::TaskToken;

/// An open socket.
pub(crate) struct Socket {
    /// The requested address, whose port may be zero.
    pub(super) address: SocketAddr,
    quic: Arc<dyn AsyncUdpSocket>,
    send_now: Arc<SendNow>,
}

impl Socket {
    /// Opens a UDP socket for each address, at most one of each family.
    pub(super) fn open_all(listen: &[SocketAddr]) -> Result<Vec<Self>, BindError> {
        for (i, &second) in listen.iter().enumerate() {
            if let Some(&first) = listen[..i]
                .iter()
                .find(|first| first.is_ipv4() == second.is_ipv4())
            {
                return Err(BindError::DuplicateFamily { first, second });
            }
        }
        let open = |&address| Self::open(address).map_err(|e| BindError::from_io(address, e));
        listen.iter().map(open).collect()
    }

    /// Opens a non-blocking UDP socket with large buffers and segmentation offload.
    pub(crate) fn open(address: SocketAddr) -> io::Result<Self> {
        let socket = socket2::Socket::new(
            Domain::for_address(address),
            Type::DGRAM,
            Some(Protocol::UDP),
        )?;
        if address.is_ipv6() {
            // One socket for each address family, so that each peer has one form of its address.
            socket.set_only_v6(true)?;
        }
        // Smaller buffers lose packets under load, but are no error.
        let _ = socket.set_recv_buffer_size(RECEIVE_BUFFER);
        let _ = socket.set_send_buffer_size(SEND_BUFFER);
        socket.set_nonblocking(true)?;
        socket.bind(&address.into())?;
        let udp = UdpSocket::from(socket);
        Ok(Self {
            address,
            quic: TokioRuntime.wrap_udp_socket(udp.try_clone()?)?,
            send_now: Arc::new(move |datagram, to| udp.send_to(datagram, to).map(drop)),
        })
    }

    /// A socket of the application.
    pub(super) fn custom(socket: Arc<dyn DatagramSocket>) -> Self {
        Self {
            address: socket.local_addr(),
            quic: Arc::new(Adapter(socket.clone())),
            send_now: Arc::new(move |datagram, to| socket.try_send(datagram, to)),
        }
    }
}

/// The socket that quinn sees.
pub(crate) struct DemuxSocket {
    inner: Arc<dyn AsyncUdpSocket>,
    /// The handle to this socket that the extension uses while the socket is open.
    _send_now: Arc<SendNow>,
    counters: Arc<SocketCounters>,
    extension: Arc<dyn Extension>,
    /// quinn's tasks hold the socket until they end.
    _token: TaskToken,
}

impl DemuxSocket {
    pub(crate) fn wrap(
        socket: Socket,
        counters: Arc<SocketCounters>,
        extension: Arc<dyn Extension>,
        token: TaskToken,
    ) -> Arc<Self> {
        let wrapped = Arc::new(Self {
            inner: socket.quic,
            _send_now: socket.send_now.clone(),
            counters,
            extension,
            _token: token,
        });
        let quic: Arc<dyn AsyncUdpSocket> = wrapped.clone();
        wrapped.extension.socket_opened(&socket.send_now, &quic);
        wrapped
    }

    /// Removes everything from a received batch that is not for quinn.
    pub(crate) fn demux(&self, buf: &mut [u8], meta: &mut RecvMeta) {
        meta.len = meta.len.min(buf.len());
        // No packet of the network comes from a virtual address.
        meta.len = if is_virtual(meta.addr.ip()) {
            self.counters.count(Count::Stray);
            0
        } else {
            self.extension.received(&mut buf[..meta.len], meta)
        };
    }
}

impl AsyncUdpSocket for DemuxSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(DemuxPoller {
            inner: self.inner.clone().create_io_poller(),
            counters: self.counters.clone(),
        })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let counters = &self.counters;
        let datagrams = match transmit.segment_size {
            Some(size) if size > 0 => transmit.contents.len().div_ceil(size),
            _ => 1,
        } as u64;
        if counters.is_blackholed() {
            counters.add(Count::Blackholed, datagrams);
            return Ok(());
        }
        if is_virtual(transmit.destination.ip()) {
            counters.add(Count::Lost, datagrams);
            return Ok(());
        }
        self.extension.transmitting(transmit.destination.ip());
        match self.inner.try_send(transmit) {
            Ok(()) => counters.sent(datagrams, transmit.contents.len()),
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => return Err(e),
            // Closed ports, outages and firewalls: QUIC retransmits the data.
            Err(_) => counters.count(Count::Error),
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let counters = &self.counters;
        for _ in 0..DISCARDS_PER_POLL {
            let Ok(count) = ready!(self.inner.poll_recv(cx, bufs, meta)) else {
                counters.count(Count::Error);
                continue;
            };
            let batch = || meta.iter().take(count);
            let datagrams = batch()
                .map(|m| m.len.div_ceil(m.stride.max(1)) as u64)
                .sum();
            if counters.is_blackholed() {
                counters.add(Count::Blackholed, datagrams);
                continue;
            }
            counters.received(datagrams, batch().map(|m| m.len).sum());
            for (buf, meta) in bufs.iter_mut().zip(meta).take(count) {
                self.demux(buf, meta);
            }
            // quinn skips empty buffers and polls again.
            return Poll::Ready(Ok(count));
        }
        // Other tasks run before the next batch is dropped.
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.inner.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.inner.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.inner.may_fragment()
    }
}

impl fmt::Debug for DemuxSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}

#[derive(Debug)]
struct DemuxPoller {
    inner: Pin<Box<dyn UdpPoller>>,
    counters: Arc<SocketCounters>,
}

impl UdpPoller for DemuxPoller {
    fn poll_writable(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.inner.as_mut().poll_writable(cx) {
            Poll::Ready(Err(_)) => {
                // Only a runtime that shuts down reports this, and then no task is left to wake.
                self.counters.count(Count::Error);
                Poll::Pending
            }
            other => other,
        }
    }
}

/// Requested receive buffer in bytes: the first ten packets of 64 concurrent connections. The
/// operating system may double or reduce it, and uses memory only for queued packets.
const RECEIVE_BUFFER: usize = 1024 * 1024;

/// Requested send buffer in bytes: eight of the largest frames.
const SEND_BUFFER: usize = 640 * 1024;

/// Batches that a blackholed socket drops before it yields; each is at most 32 reads.
const DISCARDS_PER_POLL: usize = 8;
