//! The interface of the DHT transport to other protocols on its UDP port. It keeps the transport
//! independent of [`peer`](crate::peer).

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use kad_core::NodeId;
use quinn::AsyncUdpSocket;
use quinn::udp::RecvMeta;

use super::pool::PooledConnection;

/// Sends one datagram immediately, without the runtime.
pub(crate) type SendNow = dyn Fn(&[u8], SocketAddr) -> io::Result<()> + Send + Sync;

/// A connection that a peer opened, after its handshake.
pub(crate) struct InboundConnection {
    pub(crate) connection: quinn::Connection,
    /// The authenticated peer.
    pub(crate) peer: NodeId,
    /// The remote address of the handshake.
    pub(crate) from: SocketAddr,
    /// The result of [`Extension::handshake_started`].
    pub(crate) is_unsolicited: bool,
}

/// Callbacks of the DHT transport. It calls them on its own tasks, so they must return immediately.
pub(crate) trait Extension: Send + Sync + 'static {
    /// The transport has opened a socket. Both arguments send from it, and only the transport keeps
    /// it open.
    fn socket_opened(&self, _send_now: &Arc<SendNow>, _quic: &Arc<dyn AsyncUdpSocket>) {}

    /// Removes the datagrams that are not for the transport from a received batch. Returns the
    /// bytes that remain.
    fn received(&self, _batch: &mut [u8], meta: &RecvMeta) -> usize {
        meta.len
    }

    /// A packet leaves for this host, whose address may be spoofed.
    fn transmitting(&self, _to: IpAddr) {}

    /// This node dials the host, or a peer there has a validated address.
    fn contacting(&self, _host: IpAddr) {}

    /// A handshake has arrived and is not answered yet. Returns whether this node had sent nothing
    /// to that host before.
    fn handshake_started(&self, _from: SocketAddr) -> bool {
        false
    }

    /// The host at which a relay sees the peer that has this virtual address.
    fn host_behind_relay(&self, _virtual_address: SocketAddr) -> Option<IpAddr> {
        None
    }

    /// Whether an inbound connection carries the streams of an application, and belongs to a path.
    fn is_carrier(&self, _connection: &quinn::Connection) -> bool {
        false
    }

    /// Returns the connection if it is for DHT requests.
    fn connected(&self, inbound: InboundConnection) -> Option<quinn::Connection> {
        Some(inbound.connection)
    }

    /// The connections to a peer that are not in the pool.
    fn connections_to(&self, _peer: &NodeId) -> Vec<quinn::Connection> {
        Vec::new()
    }

    /// The pool has a new connection that this node dialled.
    fn dialled(&self, _host: IpAddr) {}

    /// The pool has a new connection, whichever end has dialled it.
    fn pooled(&self, _pooled: &Arc<PooledConnection>) {}

    /// A connection of the pool is closed.
    fn disconnected(&self) {}
}
