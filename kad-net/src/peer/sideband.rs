//! Packets that share the UDP port with the DHT transport: hole punching, relayed datagrams,
//! reachability probes, and QUIC packets of paths and application connections.
//!
//! ```text
//!   UDP ─► DemuxSocket ─► received ─┬─ QUIC, by its connection id ─► an inbox, or the DHT transport
//!                                   ├─ RELAY ─► a route of this node, or one packet to the other end
//!                                   ├─ PUNCH ─► the hole-punching task
//!                                   ├─ PROBE ─► the reachability service
//!                                   └─ KRPC ──► a client of the Mainline DHT, if there is one
//! ```
//!
//! RELAY, PUNCH and PROBE have the *fixed bit* clear, which is set in every QUIC packet (RFC 9000,
//! section 17.2) and which these endpoints do not grease. A RELAY packet causes at most one other
//! packet, and the others none. No packet creates state; unexpected ones are counted and dropped.
//!
//! All packets of the node pass here, so it also records the hosts that were contacted: a packet
//! from such a host does not prove that the node is reachable.

mod demux;
pub(crate) mod inboxes;
mod krpc;
pub(crate) mod packet;
mod punches;
pub(crate) mod routes;
#[cfg(test)]
pub(crate) mod test_nat;

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::{Arc, OnceLock, Weak};

use kad_core::Instant;
use parking_lot::Mutex;
use quinn::AsyncUdpSocket;
use quinn::udp::{RecvMeta, Transmit};
use tokio::sync::{mpsc, oneshot};

pub(crate) use self::packet::{MAX_PACKET, Packet, PunchKey, Side};
pub(crate) use self::punches::{PunchEvent, PunchReceiver};

use self::inboxes::Inboxes;
use self::krpc::{MAX_KRPC_QUEUED, is_krpc};
use self::packet::FIXED_BIT;
use self::punches::PunchTable;
use self::routes::RouteTable;
use crate::nat::contacted::ContactedHosts;
use crate::nat::relay::{CircuitId, MAX_DATAGRAM, Relay};
use crate::quic::address::{canonical, is_virtual};
use crate::quic::clock::Clock;
use crate::quic::counters::{Count, SocketCounters};
use crate::quic::extension::SendNow;
use crate::quic::rate_limit::RateLimit;

/// Queued probes and inbound connections. A node requests 60 probes per minute and gets three for
/// each. Full: dropped and counted; the check is repeated.
const MAX_PROBES: usize = 256;

/// A received probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReceivedProbe {
    pub(crate) from: SocketAddr,
    pub(crate) nonce: [u8; 16],
    /// Whether this node had sent nothing to that host.
    pub(crate) is_unsolicited: bool,
}

/// An inbound connection of an authenticated peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct AcceptedConnection {
    pub(crate) from: SocketAddr,
    /// Whether this node had sent nothing to that host before.
    pub(crate) is_unsolicited: bool,
}

/// Sends and dispatches the packets that share the UDP port with the DHT transport.
pub(crate) struct Sideband {
    counters: Arc<SocketCounters>,
    clock: Clock,
    /// The sockets for IPv4 and IPv6. The transport owns them, so that the port is free when it
    /// closes.
    sockets: [OnceLock<Weak<SendNow>>; 2],
    /// The IPv4 and IPv6 sockets as quinn uses them, for QUIC packets.
    quic_sockets: [OnceLock<Weak<dyn AsyncUdpSocket>>; 2],
    pub(crate) inboxes: Inboxes,
    /// Hosts that this node has dialled, or that have proven their address.
    contacted: Mutex<ContactedHosts>,
    relay: OnceLock<Mutex<Relay>>,
    /// The upload limit of the node, if forwarded datagrams count against it.
    pub(crate) relay_limit: OnceLock<Arc<RateLimit>>,
    pub(crate) routes: Arc<RouteTable>,
    pub(crate) punches: Arc<PunchTable>,
    probe_sender: mpsc::Sender<ReceivedProbe>,
    probes: Mutex<Option<mpsc::Receiver<ReceivedProbe>>>,
    /// The nonce of the running firewall test, and the channel for the source address of its probe.
    expected_probe: Mutex<Option<([u8; 16], oneshot::Sender<SocketAddr>)>>,
    connection_sender: mpsc::Sender<AcceptedConnection>,
    connections: Mutex<Option<mpsc::Receiver<AcceptedConnection>>>,
    krpc: OnceLock<mpsc::Sender<(SocketAddr, Vec<u8>)>>,
    #[cfg(test)]
    pub(crate) test_nat: test_nat::TestNat,
}

impl Sideband {
    pub(crate) fn new(counters: Arc<SocketCounters>, clock: Clock) -> Self {
        let (probe_sender, probes) = mpsc::channel(MAX_PROBES);
        let (connection_sender, connections) = mpsc::channel(MAX_PROBES);
        Self {
            routes: Arc::default(),
            punches: Arc::default(),
            inboxes: Inboxes::new(counters.clone()),
            counters,
            clock,
            sockets: [const { OnceLock::new() }; 2],
            quic_sockets: [const { OnceLock::new() }; 2],
            contacted: Mutex::default(),
            relay: OnceLock::new(),
            relay_limit: OnceLock::new(),
            probe_sender,
            probes: Mutex::new(Some(probes)),
            expected_probe: Mutex::default(),
            connection_sender,
            connections: Mutex::new(Some(connections)),
            krpc: OnceLock::new(),
            #[cfg(test)]
            test_nat: test_nat::TestNat::default(),
        }
    }

    fn now(&self) -> Instant {
        self.clock.now()
    }

    /// The transport has opened a socket. The first one of each address family is used. `quic`
    /// sends batches.
    pub(crate) fn socket_opened(&self, send_now: &Arc<SendNow>, quic: &Arc<dyn AsyncUdpSocket>) {
        if let Ok(local) = quic.local_addr() {
            let family = usize::from(local.is_ipv6());
            let _ = self.sockets[family].set(Arc::downgrade(send_now));
            let _ = self.quic_sockets[family].set(Arc::downgrade(quic));
        }
    }

    /// Removes the datagrams that are not for the DHT transport from a received batch. Returns the
    /// bytes that remain.
    pub(crate) fn received(&self, batch: &mut [u8], meta: &RecvMeta) -> usize {
        let from = meta.addr;
        #[cfg(test)]
        if !self.test_nat.accepts(from, self.has_contacted(from.ip())) {
            self.counters.count(Count::Stray);
            return 0;
        }
        if self.inboxes.take(from, batch, meta.stride, meta.ecn) {
            return 0;
        }
        demux::extract(batch, meta.stride, |datagram| {
            if datagram[0] & FIXED_BIT == 0 {
                self.handle_packet(from, datagram);
                return true;
            }
            if let Some(krpc) = self.krpc.get().filter(|_| is_krpc(datagram)) {
                if krpc.try_send((canonical(from), datagram.to_vec())).is_err() {
                    self.counters.count(Count::Overflow);
                }
                return true;
            }
            self.inboxes.take(from, datagram, datagram.len(), meta.ecn)
        })
    }

    /// The socket for QUIC packets in one address family.
    pub(crate) fn quic_socket(&self, is_ipv6: bool) -> Option<Arc<dyn AsyncUdpSocket>> {
        self.quic_sockets[usize::from(is_ipv6)].get()?.upgrade()
    }

    /// The sockets for QUIC packets, IPv4 first.
    pub(crate) fn quic_sockets(&self) -> impl Iterator<Item = Arc<dyn AsyncUdpSocket>> {
        self.quic_sockets
            .iter()
            .filter_map(|socket| socket.get()?.upgrade())
    }

    /// Sends the packets of a virtual socket, directly or through a relay.
    pub(crate) fn send_quic(&self, to: SocketAddr, transmit: &Transmit<'_>) -> std::io::Result<()> {
        if is_virtual(to.ip()) {
            let size = transmit.segment_size.unwrap_or(transmit.contents.len());
            for datagram in transmit.contents.chunks(size.max(1)) {
                self.send_relayed(to, datagram);
            }
            return Ok(());
        }
        let transmit = Transmit {
            destination: to,
            src_ip: None,
            ..*transmit
        };
        match self.quic_socket(to.is_ipv6()) {
            Some(socket) => socket.try_send(&transmit),
            None => Ok(()),
        }
    }

    /// Starts forwarding for other nodes. The first call counts.
    pub(crate) fn serve_relay(&self, relay: Relay) {
        let _ = self.relay.set(Mutex::new(relay));
    }

    /// The relay server; `None` if this node does not relay.
    pub(crate) fn relay(&self) -> Option<&Mutex<Relay>> {
        self.relay.get()
    }

    /// Encodes a packet and [transmits](Self::transmit) it.
    pub(crate) fn send(&self, to: SocketAddr, packet: Packet<'_>) {
        let mut bytes = [0; MAX_PACKET];
        if let Some(size) = packet.write(&mut bytes) {
            self.transmit(to, &bytes[..size]);
        } else {
            self.counters.count(Count::Lost);
        }
    }

    /// Whether this host was contacted within at least ten minutes. An IPv6 /64 counts as one host.
    pub(crate) fn has_contacted(&self, host: IpAddr) -> bool {
        let now = self.now();
        self.contacted.lock().contains(now, host)
    }

    /// This node contacts a host, or a peer has proven its address there.
    pub(crate) fn mark_contacted(&self, host: IpAddr) {
        let now = self.now();
        self.contacted.lock().insert(now, host);
    }

    /// Another packet leaves for a host; it counts only if the host was contacted before.
    pub(crate) fn refresh_contacted(&self, host: IpAddr) {
        let now = self.now();
        self.contacted.lock().renew(now, host);
    }

    /// Received probes. Only the first call returns them.
    pub(crate) fn probes(&self) -> Option<mpsc::Receiver<ReceivedProbe>> {
        self.probes.lock().take()
    }

    /// Resolves to the source address of the probe with this nonce. A later call cancels an earlier
    /// one.
    pub(crate) fn expect_probe(&self, nonce: [u8; 16]) -> oneshot::Receiver<SocketAddr> {
        let (sender, arrival) = oneshot::channel();
        *self.expected_probe.lock() = Some((nonce, sender));
        arrival
    }

    /// Inbound connections. Only the first call returns them.
    pub(crate) fn connections(&self) -> Option<mpsc::Receiver<AcceptedConnection>> {
        self.connections.lock().take()
    }

    /// Datagrams of the Mainline DHT from now on. Only the first call returns them.
    pub(crate) fn receive_krpc(&self) -> Option<mpsc::Receiver<(SocketAddr, Vec<u8>)>> {
        let (sender, received) = mpsc::channel(MAX_KRPC_QUEUED);
        self.krpc.set(sender).ok().map(|()| received)
    }

    /// Reports an inbound connection. `is_unsolicited` has to be determined before the first
    /// answer.
    pub(crate) fn report_connection(&self, from: SocketAddr, is_unsolicited: bool) {
        let from = canonical(from);
        if self
            .connection_sender
            .try_send(AcceptedConnection {
                from,
                is_unsolicited,
            })
            .is_err()
        {
            self.counters.count(Count::Overflow);
        }
    }

    /// Handles a datagram that is not QUIC.
    pub(crate) fn handle_packet(&self, from: SocketAddr, datagram: &[u8]) {
        let from = canonical(from);
        match Packet::parse(datagram) {
            Some(Packet::Relay {
                circuit,
                datagram: inner,
            }) => match self.routes.source(from, circuit) {
                Some(peer) => {
                    self.counters.count(Count::Relayed);
                    self.inboxes.take(peer, inner, inner.len(), None);
                }
                None => self.forward(circuit, from, inner.len(), datagram),
            },
            Some(Packet::Punch { circuit, mac }) => {
                self.counters.count(self.punches.take(circuit, mac, from));
            }
            Some(Packet::Probe { nonce }) => {
                let expected = self
                    .expected_probe
                    .lock()
                    .take_if(|(expected, _)| *expected == nonce);
                if let Some((_, arrival)) = expected {
                    // The test may have timed out.
                    let _ = arrival.send(from);
                }
                let is_unsolicited = !self.has_contacted(from.ip());
                let probe = ReceivedProbe {
                    from,
                    nonce,
                    is_unsolicited,
                };
                let taken = self.probe_sender.try_send(probe).is_ok();
                self.counters
                    .count(if taken { Count::Probe } else { Count::Overflow });
            }
            None => self.counters.count(Count::Stray),
        }
    }

    /// Forwards a datagram unchanged to the other end of the circuit, if the relay server allows
    /// it.
    fn forward(&self, circuit: CircuitId, from: SocketAddr, size: usize, whole: &[u8]) {
        let now = self.now();
        let verdict = self
            .relay()
            .map(|relay| relay.lock().forward(now, circuit, from, size));
        if let Some(Ok(to)) = verdict {
            if self
                .relay_limit
                .get()
                .is_some_and(|limit| !limit.try_pay(whole.len()))
            {
                return self.counters.count(Count::Lost);
            }
            self.counters.count(Count::Forwarded);
            self.transmit(to, whole);
        } else {
            self.counters.count(Count::Stray);
        }
    }

    /// Sends a datagram through the relay of its route.
    pub(crate) fn send_relayed(&self, virtual_address: SocketAddr, datagram: &[u8]) {
        if datagram.len() <= MAX_DATAGRAM
            && let Some((relay, circuit)) = self.routes.resolve(virtual_address)
        {
            self.send(relay, Packet::Relay { circuit, datagram });
        } else {
            self.counters.count(Count::Lost);
        }
    }

    /// Sends a packet from a socket of its own. The host does not count as contacted, as no filter
    /// in front of the node's port is opened.
    pub(crate) fn send_from_new_port(&self, local: IpAddr, to: SocketAddr, packet: Packet<'_>) {
        if self.counters.is_blackholed() {
            return self.counters.count(Count::Blackholed);
        }
        let mut bytes = [0; MAX_PACKET];
        let Some(size) = packet.write(&mut bytes) else {
            return self.counters.count(Count::Lost);
        };
        #[cfg(test)]
        self.test_nat.capture(to, &bytes[..size]);
        // The buffer of a new socket is empty, so sending does not block.
        match UdpSocket::bind((local, 0)).and_then(|socket| socket.send_to(&bytes[..size], to)) {
            Ok(_) => self.counters.sent(1, size),
            Err(error) => {
                tracing::debug!(%to, %error, "a packet could not be sent from a new port");
                self.counters.count(Count::Lost);
            }
        }
    }

    /// Sends one datagram, and drops it if that is not possible now. Marks the host as contacted.
    pub(crate) fn transmit(&self, to: SocketAddr, bytes: &[u8]) {
        let to = canonical(to);
        if self.counters.is_blackholed() {
            self.counters.count(Count::Blackholed);
            return;
        }
        let socket = self.sockets[usize::from(to.is_ipv6())]
            .get()
            .and_then(Weak::upgrade);
        let Some(send_now) = socket.filter(|_| !is_virtual(to.ip())) else {
            self.counters.count(Count::Lost);
            return;
        };
        self.mark_contacted(to.ip());
        #[cfg(test)]
        self.test_nat.capture(to, bytes);
        match send_now(bytes, to) {
            Ok(()) => self.counters.sent(1, bytes.len()),
            // A full buffer or another error equals a loss in the network.
            Err(_) => self.counters.count(Count::Lost),
        }
    }
}

#[cfg(test)]
mod tests;
