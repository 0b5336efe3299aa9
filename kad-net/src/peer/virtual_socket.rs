//! The virtual sockets under application connections and paths, and their endpoints.
//!
//! ```text
//!   dialled:   quinn ─► VirtualSocket ─► the path in use ──────────────────────┐
//!   accepted:  quinn ─► VirtualSocket ─► the source of the peer's last packet ─┼─► UDP socket, or relay
//!                            ▲                                                 │
//!                          Inbox ◄── by the destination connection id ◄────────┘
//! ```
//!
//! The client chooses the path for both directions (RFC 9000, section 9): it sends from another
//! address, and the server follows after a path validation. For the client the server never moves,
//! as all packets with a connection id of its endpoint seem to come from one address. So each
//! dialled connection has an endpoint of its own.

use std::fmt;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, ClientConfig, Endpoint, ServerConfig, UdpPoller};

use super::endpoint::application_transport;
use super::sideband::Sideband;
use super::sideband::inboxes::{Inbox, LONG_HEADER, RELAYED_ENDPOINT, SERVER_ENDPOINT};
use super::sideband::routes::PEER_ADDRESS;

use crate::quic::address::canonical;
use crate::quic::endpoint::{INITIAL_RTT, ResetKey, Setup};

/// Batches passed to quinn at a time.
const BATCHES: usize = 4;

/// The socket of one endpoint.
struct VirtualSocket {
    sideband: Arc<Sideband>,
    inbox: Arc<Inbox>,
    /// The destination of all packets of a client; a server sends to the address of the client.
    to: Option<SocketAddr>,
    /// Whether the buffer of the UDP socket was full.
    is_full: AtomicBool,
}

impl VirtualSocket {
    fn new(inbox: Arc<Inbox>, sideband: Arc<Sideband>, to: Option<SocketAddr>) -> Arc<Self> {
        Arc::new(Self {
            sideband,
            inbox,
            to,
            is_full: AtomicBool::new(false),
        })
    }
}

impl AsyncUdpSocket for VirtualSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Poller {
            socket: self,
            pollers: Vec::new(),
        })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let to = self.to.unwrap_or_else(|| canonical(transmit.destination));
        let is_long = transmit
            .contents
            .first()
            .is_some_and(|first| first & LONG_HEADER != 0);
        let is_server = Arc::ptr_eq(&self.inbox, &self.sideband.inboxes.server);
        if is_server && !is_long {
            // Not during handshakes, which any node can begin.
            self.inbox.on_sent(to);
        }
        let sent = self.sideband.send_quic(to, transmit);
        if sent.is_err() {
            self.is_full.store(true, Ordering::Release);
        }
        sent
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let limit = BATCHES.min(bufs.len()).min(meta.len());
        self.inbox
            .poll_receive(cx, limit, |index, batch| {
                let len = batch.datagrams.len().min(bufs[index].len());
                bufs[index][..len].copy_from_slice(&batch.datagrams[..len]);
                meta[index] = RecvMeta {
                    addr: self.to.map_or(batch.from, |_| PEER_ADDRESS),
                    len,
                    stride: batch.stride,
                    ecn: batch.ecn,
                    dst_ip: None,
                };
            })
            .map(Ok)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(PEER_ADDRESS)
    }

    fn max_transmit_segments(&self) -> usize {
        let socket = self
            .sideband
            .quic_socket(self.to.is_some_and(|to| to.is_ipv6()));
        socket.map_or(1, |socket| socket.max_transmit_segments())
    }

    fn max_receive_segments(&self) -> usize {
        let socket = self.sideband.quic_sockets().next();
        socket.map_or(1, |socket| socket.max_receive_segments())
    }

    fn may_fragment(&self) -> bool {
        false
    }
}

impl fmt::Debug for VirtualSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("VirtualSocket")
    }
}

/// Waits for the UDP sockets only if one was full, as an application may keep a connection for
/// longer than the transport keeps its ports.
#[derive(Debug)]
struct Poller {
    socket: Arc<VirtualSocket>,
    pollers: Vec<Pin<Box<dyn UdpPoller>>>,
}

impl UdpPoller for Poller {
    fn poll_writable(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.pollers.is_empty() {
            if !self.socket.is_full.swap(false, Ordering::AcqRel) {
                return Poll::Ready(Ok(()));
            }
            let sockets = self.socket.sideband.quic_sockets();
            self.pollers = sockets.map(|socket| socket.create_io_poller()).collect();
        }
        self.pollers
            .retain_mut(|socket| socket.as_mut().poll_writable(cx).is_pending());
        if self.pollers.is_empty() {
            Poll::Ready(Ok(()))
        } else {
            Poll::Pending
        }
    }
}

/// Creates endpoints over virtual sockets.
pub(crate) struct EndpointFactory {
    sideband: Arc<Sideband>,
    reset: ResetKey,
    client: ClientConfig,
}

impl EndpointFactory {
    pub(crate) fn new(setup: &Setup, client: ClientConfig, sideband: Arc<Sideband>) -> Self {
        Self {
            sideband,
            reset: setup.reset.clone(),
            client,
        }
    }

    /// The endpoint that accepts all paths and application connections.
    pub(crate) fn server(&self, config: ServerConfig) -> io::Result<Endpoint> {
        let socket = VirtualSocket::new(
            self.sideband.inboxes.server.clone(),
            self.sideband.clone(),
            None,
        );
        self.reset
            .endpoint_over(socket, Some(config), Some(SERVER_ENDPOINT))
    }

    /// The endpoint that dials paths through relays. A client accepts packets only from the address
    /// that it dialled, so it cannot share the endpoint whose source addresses change after an
    /// outage. With links, it also dials DHT connections through relays, and accepts them with the
    /// configuration `dht`.
    pub(crate) fn relayed(&self, dht: Option<ServerConfig>) -> io::Result<Endpoint> {
        let inbox = self.sideband.inboxes.relayed();
        let socket = VirtualSocket::new(inbox, self.sideband.clone(), None);
        self.reset
            .endpoint_over(socket, dht, Some(RELAYED_ENDPOINT))
    }

    /// Creates the endpoint of one application connection, whose packets go to this address first.
    /// `rtt` is the round-trip time of that path.
    pub(crate) fn migrating(&self, to: SocketAddr, rtt: Duration) -> io::Result<MigratingEndpoint> {
        let (number, inbox) = self.sideband.inboxes.open()?;
        let socket = VirtualSocket::new(inbox, self.sideband.clone(), Some(to));
        let endpoint = self.reset.endpoint_over(socket.clone(), None, Some(number));
        if endpoint.is_err() {
            self.sideband.inboxes.close(number);
        }
        let path_counter = Arc::new(AtomicU64::new(0));
        let mut transport = application_transport(path_counter.clone());
        // The first probe timeout is three times this estimate (RFC 9002, section 6.2.2). It must
        // exceed the round trip, as each expiry doubles the timeout for the rest of the handshake.
        transport.initial_rtt(INITIAL_RTT.max(rtt / 2));
        let mut client = self.client.clone();
        client.transport_config(Arc::new(transport));
        Ok(MigratingEndpoint {
            endpoint: endpoint?,
            client,
            number,
            socket,
            path_counter,
        })
    }
}

/// The endpoint of a dialled connection.
pub(crate) struct MigratingEndpoint {
    endpoint: Endpoint,
    client: ClientConfig,
    number: u16,
    socket: Arc<VirtualSocket>,
    /// Number of earlier paths.
    path_counter: Arc<AtomicU64>,
}

impl MigratingEndpoint {
    pub(crate) fn connect(&self, name: &str) -> Result<quinn::Connecting, quinn::ConnectError> {
        self.endpoint
            .connect_with(self.client.clone(), PEER_ADDRESS, name)
    }

    /// Sends packets to this address from now on, or again after an outage.
    pub(crate) fn migrate(&mut self, to: SocketAddr) {
        let socket = VirtualSocket::new(
            self.socket.inbox.clone(),
            self.socket.sideband.clone(),
            Some(to),
        );
        self.socket = socket.clone();
        self.path_counter.fetch_add(1, Ordering::Relaxed);
        // quinn sends a PING then. It shows the new path to the server, and its acknowledgement
        // ends an outage immediately.
        let _ = self.endpoint.rebind_abstract(socket);
    }

    /// Waits until the peer knows that the connection is closed, or is lost.
    pub(crate) async fn wait_idle(self) {
        self.endpoint.wait_idle().await;
    }
}

impl Drop for MigratingEndpoint {
    fn drop(&mut self) {
        self.socket.sideband.inboxes.close(self.number);
    }
}
