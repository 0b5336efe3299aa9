//! Packets that share the UDP port with the DHT transport: hole punching, relayed datagrams, reachability probes, and
//! QUIC packets of connections that change their path.
//!
//! ```text
//!   UDP ─► DemuxSocket ─► received ─┬─ QUIC, by its connection id ─► an inbox, or the DHT transport
//!                                   ├─ RELAY ─► a route of this node, or one packet to the other end
//!                                   ├─ PUNCH ─► the hole-punching task
//!                                   ├─ PROBE ─► the reachability service
//!                                   └─ KRPC ──► a client of the Mainline DHT, if there is one
//! ```
//!
//! RELAY, PUNCH and PROBE have the *fixed bit* clear, which is set in every QUIC packet (RFC 9000, section 17.2) and which these
//! endpoints do not grease. A RELAY packet causes at most one other packet, and the others none. No packet creates
//! state; unexpected ones are counted and dropped.
//!
//! All packets of the node pass here, so it also records the hosts that were contacted: a packet from such a host does
//! not prove that the node is reachable.

mod demux;
pub(crate) mod inboxes;
mod krpc;
mod packet;
mod punches;
pub(crate) mod routes;
#[cfg(test)]
pub(crate) mod test_nat;

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock, Weak};

use kad_core::Instant;
use quinn::AsyncUdpSocket;
use quinn::udp::{RecvMeta, Transmit};
use tokio::sync::mpsc;

pub(crate) use self::packet::{Packet, PunchKey, Side};
pub(crate) use self::punches::{Heard, Punches};

use self::inboxes::Inboxes;
use self::krpc::{MAX_KRPC_QUEUED, is_krpc};
use self::packet::{FIXED_BIT, MAX_PACKET};
use self::punches::PendingPunches;
use self::routes::{Relayed, Route};
use crate::mutex::Mutex;
use crate::nat::contacted::Contacted;
use crate::nat::relay::{MAX_DATAGRAM, Relay, SessionId};
use crate::quic::address::{canonical, is_virtual};
use crate::quic::clock::Clock;
use crate::quic::counters::{Count, SocketCounters};
use crate::quic::extension::SendNow;

/// Queued probes and inbound connections. A node requests 60 probes per minute and gets three for each. Full: dropped
/// and counted; the check is repeated.
const MAX_PROBES: usize = 256;

/// A received probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Probed {
    pub(crate) from: SocketAddr,
    pub(crate) nonce: [u8; 16],
    /// Whether this node had sent nothing to that host.
    pub(crate) is_unsolicited: bool,
}

/// An inbound connection of an authenticated peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Called {
    pub(crate) from: SocketAddr,
    /// Whether this node had sent nothing to that host before.
    pub(crate) is_unsolicited: bool,
}

/// Sends and dispatches the packets that share the UDP port with the DHT transport.
pub(crate) struct Sideband {
    line: Arc<SocketCounters>,
    clock: Clock,
    /// For IPv4 and IPv6. The transport owns them, so that the port is free when it closes.
    sockets: [OnceLock<Weak<SendNow>>; 2],
    /// The same sockets for QUIC packets.
    quic_sockets: [OnceLock<Weak<dyn AsyncUdpSocket>>; 2],
    inboxes: Inboxes,
    /// Hosts that this node has dialled, or that have proven their address.
    contacted: Mutex<Contacted>,
    relay: OnceLock<Mutex<Relay>>,
    relayed: Arc<Relayed>,
    awaited: Arc<PendingPunches>,
    probed: mpsc::Sender<Probed>,
    probes: Mutex<Option<mpsc::Receiver<Probed>>>,
    called: mpsc::Sender<Called>,
    calls: Mutex<Option<mpsc::Receiver<Called>>>,
    krpc: OnceLock<mpsc::Sender<(SocketAddr, Vec<u8>)>>,
    #[cfg(test)]
    pub(crate) between: test_nat::TestNat,
}

impl Sideband {
    pub(crate) fn new(line: Arc<SocketCounters>, clock: Clock) -> Self {
        let (probed, probes) = mpsc::channel(MAX_PROBES);
        let (called, calls) = mpsc::channel(MAX_PROBES);
        Self {
            relayed: Arc::default(),
            awaited: Arc::new(PendingPunches::default()),
            inboxes: Inboxes::new(line.clone()),
            line,
            clock,
            sockets: [const { OnceLock::new() }; 2],
            quic_sockets: [const { OnceLock::new() }; 2],
            contacted: Mutex::default(),
            relay: OnceLock::new(),
            probed,
            probes: Mutex::new(Some(probes)),
            called,
            calls: Mutex::new(Some(calls)),
            krpc: OnceLock::new(),
            #[cfg(test)]
            between: test_nat::TestNat::default(),
        }
    }

    fn now(&self) -> Instant {
        self.clock.now()
    }

    pub(crate) const fn relayed(&self) -> &Arc<Relayed> {
        &self.relayed
    }

    /// The transport has opened a socket. The first one of each address family is used. `quic` sends batches.
    pub(crate) fn socket_opened(&self, send_now: &Arc<SendNow>, quic: &Arc<dyn AsyncUdpSocket>) {
        if let Ok(local) = quic.local_addr() {
            let family = usize::from(local.is_ipv6());
            let _ = self.sockets[family].set(Arc::downgrade(send_now));
            let _ = self.quic_sockets[family].set(Arc::downgrade(quic));
        }
    }

    /// Takes what is not for the DHT transport out of a received batch. Returns the bytes that remain.
    pub(crate) fn received(&self, batch: &mut [u8], meta: &RecvMeta) -> usize {
        let from = meta.addr;
        if !self.lets_in(from) {
            self.line.count(Count::Stray);
            return 0;
        }
        if self.inboxes.take(from, batch, meta.stride, meta.ecn) {
            return 0;
        }
        demux::extract(batch, meta.stride, |datagram| {
            if datagram[0] & FIXED_BIT == 0 {
                self.take(from, datagram);
                return true;
            }
            if let Some(krpc) = self.krpc.get().filter(|_| is_krpc(datagram)) {
                if krpc.try_send((canonical(from), datagram.to_vec())).is_err() {
                    self.line.count(Count::Overflow);
                }
                return true;
            }
            self.inboxes.take(from, datagram, datagram.len(), meta.ecn)
        })
    }

    /// The socket for QUIC packets to this address.
    pub(crate) fn socket_for(&self, ip: IpAddr) -> Option<Arc<dyn AsyncUdpSocket>> {
        self.quic_sockets[usize::from(ip.is_ipv6())]
            .get()
            .and_then(Weak::upgrade)
    }

    /// Received packets of connections that change their path.
    pub(crate) const fn inboxes(&self) -> &Inboxes {
        &self.inboxes
    }

    /// Sends packets of such a connection, directly or through a relay.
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
            ecn: transmit.ecn,
            contents: transmit.contents,
            segment_size: transmit.segment_size,
            src_ip: None,
        };
        match self.socket_for(to.ip()) {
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

    /// Sends one packet, and drops it if that is not possible now. Marks the host as contacted.
    pub(crate) fn send(&self, to: SocketAddr, packet: Packet<'_>) {
        let mut bytes = [0; MAX_PACKET];
        if let Some(size) = packet.write(&mut bytes) {
            self.transmit(to, &bytes[..size]);
        } else {
            self.line.count(Count::Lost);
        }
    }

    /// Whether this host was contacted within at least ten minutes. An IPv6 /64 counts as one host.
    pub(crate) fn has_contacted(&self, host: IpAddr) -> bool {
        let now = self.now();
        self.contacted.lock().contains(now, host)
    }

    /// Whether a packet from there is accepted.
    #[cfg(not(test))]
    pub(crate) const fn lets_in(&self, _: SocketAddr) -> bool {
        true
    }

    /// Whether a packet from there is accepted; tests simulate NATs here.
    #[cfg(test)]
    pub(crate) fn lets_in(&self, from: SocketAddr) -> bool {
        self.between.lets_in(from, self.has_contacted(from.ip()))
    }

    /// This node contacts a host, or a peer has proven its address there.
    pub(crate) fn note(&self, host: IpAddr) {
        let now = self.now();
        self.contacted.lock().note(now, host);
    }

    /// Another packet leaves for a host; it counts only if the host was contacted before.
    pub(crate) fn note_again(&self, host: IpAddr) {
        let now = self.now();
        self.contacted.lock().note_again(now, host);
    }

    /// Creates a route through a circuit at a relay: packets to the virtual address [`Route::virtual_address`] go through the
    /// relay, and those from the other end arrive from that address. It ends when dropped. `None` if there are too
    /// many, or one for this circuit exists.
    pub(crate) fn route(&self, relay: SocketAddr, session: SessionId) -> Option<Route> {
        Relayed::route(&self.relayed, relay, session)
    }

    /// Receives the hole-punching packets of the other end of a circuit, from any address. `side` is that of this node.
    /// `None` if too many are expected, or those of this circuit already.
    pub(crate) fn await_punches(&self, session: SessionId, key: PunchKey, side: Side) -> Option<Punches> {
        PendingPunches::begin(&self.awaited, session, key, side)
    }

    /// Received probes. Only the first call returns them.
    pub(crate) fn probes(&self) -> Option<mpsc::Receiver<Probed>> {
        self.probes.lock().take()
    }

    /// Inbound connections. Only the first call returns them.
    pub(crate) fn calls(&self) -> Option<mpsc::Receiver<Called>> {
        self.calls.lock().take()
    }

    /// Datagrams of the Mainline DHT from now on. Only the first call returns them.
    pub(crate) fn receive_krpc(&self) -> Option<mpsc::Receiver<(SocketAddr, Vec<u8>)>> {
        let (sender, received) = mpsc::channel(MAX_KRPC_QUEUED);
        self.krpc.set(sender).ok().map(|()| received)
    }

    /// Reports the first packet of a handshake.
    pub(crate) fn report_handshake(&self, from: SocketAddr) {
        self.awaited.arriving(canonical(from));
    }

    /// Reports an inbound connection. `is_unsolicited` has to be determined before the first answer.
    pub(crate) fn report_connection(&self, from: SocketAddr, is_unsolicited: bool) {
        let from = canonical(from);
        if self.called.try_send(Called { from, is_unsolicited }).is_err() {
            self.line.count(Count::Overflow);
        }
    }

    /// Handles a datagram that is not QUIC.
    pub(crate) fn take(&self, from: SocketAddr, datagram: &[u8]) {
        let from = canonical(from);
        match Packet::parse(datagram) {
            Some(Packet::Relay {
                session,
                datagram: inner,
            }) => match self.relayed.source(from, session) {
                Some(peer) => {
                    self.line.count(Count::Relayed);
                    self.inboxes.take(peer, inner, inner.len(), None);
                }
                None => self.forward(session, from, inner.len(), datagram),
            },
            Some(Packet::Punch { session, mac }) => {
                self.line.count(self.awaited.take(session, mac, from));
            }
            Some(Packet::Probe { nonce }) => {
                let is_unsolicited = !self.has_contacted(from.ip());
                let probed = Probed {
                    from,
                    nonce,
                    is_unsolicited,
                };
                let taken = self.probed.try_send(probed).is_ok();
                self.line
                    .count(if taken { Count::Probe } else { Count::Overflow });
            }
            None => self.line.count(Count::Stray),
        }
    }

    /// Forwards a datagram unchanged to the other end of the circuit, if the relay server allows it.
    fn forward(&self, session: SessionId, from: SocketAddr, size: usize, whole: &[u8]) {
        let verdict = self.relay().map(|relay| {
            let now = self.now();
            let mut relay = relay.lock();
            relay.forward(now, session, from, size)
        });
        if let Some(Ok(to)) = verdict {
            self.line.count(Count::Forwarded);
            self.transmit(to, whole);
        } else {
            self.line.count(Count::Stray);
        }
    }

    /// Sends a datagram through the relay of its route.
    pub(crate) fn send_relayed(&self, virtual_address: SocketAddr, datagram: &[u8]) {
        if datagram.len() <= MAX_DATAGRAM
            && let Some((relay, session)) = self.relayed.behind(virtual_address)
        {
            self.send(relay, Packet::Relay { session, datagram });
        } else {
            self.line.count(Count::Lost);
        }
    }

    /// Sends any datagram as [`send`](Self::send) does.
    pub(crate) fn transmit(&self, to: SocketAddr, bytes: &[u8]) {
        let to = canonical(to);
        if self.line.is_silent() {
            self.line.count(Count::Swallowed);
            return;
        }
        let socket = self.sockets[usize::from(to.is_ipv6())]
            .get()
            .and_then(Weak::upgrade);
        let Some(send_now) = socket.filter(|_| !is_virtual(to.ip())) else {
            self.line.count(Count::Lost);
            return;
        };
        self.note(to.ip());
        #[cfg(test)]
        self.between.note(to, bytes);
        match send_now(bytes, to) {
            Ok(()) => self.line.sent(1, bytes.len()),
            // A full buffer or another error equals a loss in the network.
            Err(_) => self.line.count(Count::Lost),
        }
    }
}

#[cfg(test)]
mod tests;
