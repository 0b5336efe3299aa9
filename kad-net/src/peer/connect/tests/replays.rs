//! Genuine packets that an attacker captures and replays, from the same address or from another
//! one.

use std::net::{SocketAddr, UdpSocket};

use super::*;
use crate::nat::reachability::Mode;
use crate::nat::relay::CircuitId;
use crate::peer::reachability::tests::{host, server};
use crate::peer::sideband::{Packet, PunchKey, Side};
use crate::quic::SocketStats;

/// How often each packet is sent again.
const REPLAYS: u64 = 50;

const PUNCH: u8 = 1;
const RELAY: u8 = 2;
const PROBE: u8 = 3;

/// The packets that a node has sent to an address, as captured by an on-path attacker.
fn captured_packets(node: &QuicTransport, to: SocketAddr, kind: u8) -> Vec<Vec<u8>> {
    let all = node.peers.sideband.test_nat.captured.lock();
    let fits = |(address, packet): &&(SocketAddr, Vec<u8>)| *address == to && packet[0] == kind;
    all.iter()
        .filter(fits)
        .map(|(_, packet)| packet.clone())
        .collect()
}

/// Ends a connection, and with it the circuit at the relay.
async fn end(topology: &Topology, connection: Connection) {
    drop(connection);
    let guard = topology
        .one
        .peers
        .sessions
        .get_or_open(topology.other.local().id)
        .unwrap();
    if let Some(best) = guard.session().best().borrow().clone() {
        best.connection.close(0u32.into(), b"");
    }
    drop(guard);
    wait_until("the circuit is over", || {
        topology.relay.quic_stats().relay.circuits == 0
    })
    .await;
}

/// An on-path attacker that sends from its own address.
struct Attacker(UdpSocket);

impl Attacker {
    fn new(n: u8) -> Self {
        let socket = UdpSocket::bind(host(n)).unwrap();
        socket.set_nonblocking(true).unwrap();
        Self(socket)
    }

    fn replay(&self, packet: &[u8], to: &QuicTransport) {
        for _ in 0..REPLAYS {
            self.0.send_to(packet, socket_of(to)).unwrap();
        }
    }

    fn assert_received_nothing(&self) {
        let received = self.0.recv_from(&mut [0; 2000]);
        assert_eq!(received.unwrap_err().kind(), std::io::ErrorKind::WouldBlock);
    }
}

/// Replays a packet from the spoofed address of a node.
fn from(node: &QuicTransport, packet: &[u8], to: &QuicTransport) {
    let again = match packet[0] {
        RELAY => Packet::Relay {
            circuit: circuit_of(packet),
            datagram: &packet[9..],
        },
        _ => Packet::Probe {
            nonce: packet[1..].try_into().unwrap(),
        },
    };
    for _ in 0..REPLAYS {
        node.peers.sideband.send(socket_of(to), again);
    }
}

fn circuit_of(packet: &[u8]) -> CircuitId {
    CircuitId(u64::from_be_bytes(packet[1..9].try_into().unwrap()))
}

#[tokio::test]
#[ignore = "slow: .ci/long slow"]
async fn replayed_hole_punching_packets_cause_no_packet_to_their_sender() {
    let topology = Topology::new(240, generous_relay()).await;
    topology.block_direct_path();
    let attacker = Attacker::new(243);
    let connection = topology
        .connect_by(&topology.peer_record_behind_nat())
        .await;
    topology
        .one
        .peers
        .sideband
        .test_nat
        .is_filtering
        .store(false, std::sync::atomic::Ordering::Relaxed);
    path(&connection, "has a reason", |report| {
        report.reason.contains("no packet came through")
    })
    .await;
    let stats = || topology.one.quic_stats().socket;
    let punch = captured_packets(&topology.other, socket_of(&topology.one), PUNCH)[0].clone();
    let before = stats();
    attacker.replay(&punch, &topology.one);
    wait_until("all are processed", || {
        let now = stats();
        now.punches + now.overflowed >= before.punches + before.overflowed + REPLAYS
    })
    .await;
    // The hole-punching task runs during the echo, so it has processed them afterwards.
    echo(&connection, 10_000).await;
    let at_attacker = attacker.0.local_addr().unwrap();
    let has_sent = |node: &QuicTransport| node.peers.sideband.test_nat.has_sent_to(at_attacker);
    assert!(!has_sent(&topology.one) && !has_sent(&topology.other) && !has_sent(&topology.relay));
    attacker.assert_received_nothing();
    assert_eq!(connection.path().borrow().kind, Some(PathKind::Relayed));

    end(&topology, connection).await;
    wait_until("its packets are no longer expected", || {
        let circuit = circuit_of(&punch);
        let key = PunchKey([0; 32]);
        topology
            .one
            .peers
            .sideband
            .punches
            .expect(circuit, key, Side::Initiator)
            .is_some()
    })
    .await;
    let before = stats();
    attacker.replay(&punch, &topology.one);
    wait_until("they are strays", || {
        stats().strays >= before.strays + REPLAYS
    })
    .await;
    assert_eq!(stats().punches, before.punches);
    assert!(!has_sent(&topology.one));
    attacker.assert_received_nothing();
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn replayed_relay_packets_are_forwarded_only_from_an_end_of_an_open_circuit() {
    let topology = Topology::new(244, generous_relay()).await;
    topology.block_direct_path();
    let attacker = Attacker::new(247);
    let connection = topology
        .connect_by(&topology.peer_record_behind_nat())
        .await;
    echo(&connection, 100_000).await;
    let relay = || topology.relay.quic_stats();
    let packets = captured_packets(&topology.other, socket_of(&topology.relay), RELAY);
    let packet = packets
        .iter()
        .find(|packet| packet.len() > 60)
        .unwrap()
        .clone();
    let before = relay();
    attacker.replay(&packet, &topology.relay);
    wait_until("they are strays", || {
        relay().socket.strays >= before.socket.strays + REPLAYS
    })
    .await;
    attacker.assert_received_nothing();

    // From the address of a circuit end each is forwarded once, out of the bytes of the circuit;
    // QUIC drops what it has had already.
    let before = relay();
    from(&topology.other, &packet, &topology.relay);
    wait_until("they are forwarded", || {
        relay().relay.forwarded >= before.relay.forwarded + REPLAYS
    })
    .await;
    let spent = relay().relay.bytes - before.relay.bytes;
    assert!(spent >= REPLAYS * (packet.len() as u64 - 9), "{spent}");
    assert_eq!(relay().relay.forwarded, relay().socket.forwarded);
    echo(&connection, 100_000).await;
    assert_eq!(connection.path().borrow().kind, Some(PathKind::Relayed));

    end(&topology, connection).await;
    let before = relay();
    from(&topology.other, &packet, &topology.relay);
    attacker.replay(&packet, &topology.relay);
    wait_until("they are strays", || {
        relay().socket.strays >= before.socket.strays + 2 * REPLAYS
    })
    .await;
    assert_eq!(relay().relay.forwarded, before.relay.forwarded);
    attacker.assert_received_nothing();
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn replayed_probes_prove_nothing() {
    // Helpers whose targets are known to them, as in a network in which every node has met some
    // others.
    let servers: Vec<_> = (248..=253).map(server).collect();
    for (index, server) in servers.iter().enumerate() {
        for other in servers.iter().cycle().skip(index + 1).take(3) {
            dial(server, other).await;
        }
    }
    wait_until("they have exchanged HELLO", || {
        servers
            .iter()
            .all(|server| server.quic_stats().nat_requests >= 3)
    })
    .await;
    let subject = node(254, config(ModePolicy::Auto));
    // One helper alone makes no proof, so whatever is counted as another one shows.
    dial(&subject, &servers[0]).await;
    let probes = || -> Vec<_> {
        let all = servers
            .iter()
            .map(|server| captured_packets(server, socket_of(&subject), PROBE));
        all.flatten().collect()
    };
    wait_until("it is probed", || !probes().is_empty()).await;
    let probe = probes()[0].clone();
    let attacker = Attacker::new(255);
    let processed = async |before: SocketStats, sent| {
        wait_until("all are processed", || {
            let now = subject.quic_stats().socket;
            now.probes + now.overflowed >= before.probes + before.overflowed + sent
        })
        .await;
    };
    let before = subject.quic_stats().socket;
    attacker.replay(&probe, &subject);
    for server in &servers {
        from(server, &probe, &subject);
    }
    processed(before, REPLAYS * (1 + servers.len() as u64)).await;
    // The service handles this dial after the probes.
    dial(&subject, &servers[1]).await;
    let network_report = subject.reachability().network_report().borrow().clone();
    assert_eq!(
        (network_report.mode, network_report.reachable),
        (Mode::Client, Vec::new())
    );
    let at_attacker = attacker.0.local_addr().unwrap();
    let has_sent = |node: &QuicTransport| node.peers.sideband.test_nat.has_sent_to(at_attacker);
    assert!(!has_sent(&subject) && !servers.iter().any(|server| has_sent(server)));
    attacker.assert_received_nothing();
}
