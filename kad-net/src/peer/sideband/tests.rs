use std::net::UdpSocket;
use std::time::Duration as Wait;

use kad_core::{Duration, Keypair, NetworkId, Parameters};

use quinn::AsyncUdpSocket;
use quinn::udp::Transmit;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::routes::{MAX_ROUTES, Route};
use super::*;
use crate::nat::relay::RelayConfig;
use crate::peer::PeerExtension;
use crate::peer::session::connection::Protocol;
use crate::peer::session::path::{PathInfo, PathKind};
use crate::quic::socket::{DemuxSocket, Socket};
use crate::quic::{QuicConfig, QuicTransport, SocketStats, tls};
use crate::test_waits::{TIMEOUT, soon, wait_until};
use crate::transport::{Transport, WireAddress};

fn node(n: u8, host: [u8; 4]) -> QuicTransport {
    let network = NetworkId::new("test", &Parameters::default());
    let mut config = QuicConfig::new(
        Keypair::from_secret(&[n; 32]),
        network,
        vec![(host, 0).into()],
    );
    let relay = RelayConfig {
        circuit_bytes: 64 << 20,
        circuit_rate: 64 << 20,
        rate: 64 << 20,
        ..RelayConfig::default()
    };
    config.nat.relay = Some(relay);
    QuicTransport::bind(config).unwrap()
}

/// A sideband without a transport, and its socket for sending.
fn bare() -> (Sideband, Arc<SendNow>) {
    let sideband = Sideband::new(Arc::new(SocketCounters::default()), Clock::new());
    let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
    let socket: Arc<SendNow> = Arc::new(move |datagram, to| udp.send_to(datagram, to).map(drop));
    let _ = sideband.sockets[0].set(Arc::downgrade(&socket));
    (sideband, socket)
}

fn address(node: &QuicTransport) -> SocketAddr {
    node.local().address.sockets()[0]
}

fn stats(node: &QuicTransport) -> SocketStats {
    node.quic_stats().socket
}

fn plain_socket(host: [u8; 4]) -> UdpSocket {
    let socket = UdpSocket::bind(SocketAddr::from((host, 0))).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket
}

/// A relay with a circuit between two others.
struct RelayedPair {
    relay: QuicTransport,
    ends: [QuicTransport; 2],
    circuit: CircuitId,
}

impl RelayedPair {
    fn new() -> Self {
        let relay = node(1, [127, 0, 0, 1]);
        let ends = [node(2, [127, 0, 0, 2]), node(3, [127, 0, 0, 3])];
        let sideband = &relay.peers.sideband;
        let [opener, other] = &ends;
        let mut machine = sideband.relay().unwrap().lock();
        let now = sideband.now();
        machine
            .reserve(now, other.id, address(other), false)
            .unwrap();
        let circuit = machine
            .open(now, opener.id, address(opener), false, other.id)
            .unwrap();
        drop(machine);
        Self {
            relay,
            ends,
            circuit,
        }
    }

    fn routes(&self) -> [Route; 2] {
        let relay = address(&self.relay);
        [0, 1].map(|end| {
            self.ends[end]
                .peers
                .sideband
                .routes
                .add(relay, self.circuit)
                .unwrap()
        })
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn a_connection_through_a_relay_is_end_to_end_and_carries_a_mebibyte_each_way() {
    let pair = RelayedPair::new();
    let [to, _from] = pair.routes();
    let [one, other] = &pair.ends;
    let protocol = Protocol::new("test/echo").unwrap();
    let listener = other.listen(protocol.clone()).unwrap();
    let endpoint = one.peers.relayed_endpoint().unwrap();
    let application = one.peers.path_config.clone();
    let connecting = endpoint.connect_with(application, to.virtual_address(), tls::SERVER_NAME);
    let connection = soon(connecting.unwrap()).await.unwrap();
    assert_eq!(tls::peer_id(&connection), Some(other.id));
    assert!(is_virtual(connection.remote_address().ip()));
    let path = PathInfo {
        kind: PathKind::Relayed,
        relay: Some(pair.relay.id),
        remote: address(&pair.relay),
        dialled: true,
        reason: "for a test".into(),
        resources: None,
    };
    let guard = one.peers.sessions.get_or_open(other.id).unwrap();
    assert!(guard.session().add_path(connection, path));

    let data = bytes::Bytes::from(
        (0..1 << 20)
            .map(|n: u32| (n % 251) as u8)
            .collect::<Vec<_>>(),
    );
    let sent = data.clone();
    let asking = async {
        let connection = guard.session().new_connection(protocol).unwrap();
        guard.session().open(&connection).await.unwrap();
        let (mut read, mut write) = tokio::io::split(connection.open().await.unwrap());
        let writing = async {
            write.write_all(&sent).await.unwrap();
            write.shutdown().await.unwrap();
        };
        let mut answer = Vec::new();
        tokio::join!(writing, read.read_to_end(&mut answer))
            .1
            .unwrap();
        assert!(answer == data);
        assert_eq!(connection.path().borrow().kind, Some(PathKind::Relayed));
    };
    let answering = async {
        let connection = listener.accept().await.unwrap();
        assert_eq!(connection.peer(), one.id);
        let (mut read, mut write) = tokio::io::split(connection.accept().await.unwrap());
        tokio::io::copy(&mut read, &mut write).await.unwrap();
        write.shutdown().await.unwrap();
        connection
    };
    let _connection = soon(async { tokio::join!(asking, answering) }).await;
    let forwarded = stats(&pair.relay).forwarded;
    let received = stats(one).relayed;
    assert!(forwarded > 1500, "{forwarded}");
    // What the relay forwarded it had been sent, and each once.
    assert!(
        received + stats(other).relayed <= forwarded,
        "{received} of {forwarded}"
    );
    let relayed = pair.relay.peers.sideband.relay().unwrap().lock().stats();
    assert_eq!(relayed.forwarded, stats(&pair.relay).forwarded);
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn a_relay_forwards_only_between_the_two_ends_of_a_circuit() {
    let pair = RelayedPair::new();
    let relay = address(&pair.relay);
    let mut relayed = [0; 40];
    relayed[0] = 2;
    relayed[1..9].copy_from_slice(&pair.circuit.0.to_be_bytes());
    // A third party knows the circuit, and sends from another host, and from the host of an end.
    for host in [[127, 0, 0, 9], [127, 0, 0, 2]] {
        plain_socket(host).send_to(&relayed, relay).unwrap();
    }
    // An end names a circuit that is not there.
    let one = &pair.ends[0];
    let circuit = CircuitId(pair.circuit.0 ^ 1);
    one.peers.sideband.send(
        relay,
        Packet::Relay {
            circuit,
            datagram: &[0xc0; 30],
        },
    );
    wait_until("three strays", || stats(&pair.relay).strays == 3).await;
    assert_eq!(stats(&pair.relay).forwarded, 0);
    // And a node that does not relay.
    plain_socket([127, 0, 0, 9])
        .send_to(&relayed, address(one))
        .unwrap();
    wait_until("a stray", || stats(one).strays == 1).await;
    // From an end of the circuit the packet is forwarded. The other end has no route, and counts it
    // as a stray.
    let circuit = pair.circuit;
    one.peers.sideband.send(
        relay,
        Packet::Relay {
            circuit,
            datagram: &[0xc0; 30],
        },
    );
    wait_until("a forwarded one", || stats(&pair.relay).forwarded == 1).await;
    wait_until("a stray", || stats(&pair.ends[1]).strays == 1).await;
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn a_node_accepts_relayed_packets_only_from_the_relay_of_an_open_route() {
    let pair = RelayedPair::new();
    let one = &pair.ends[0];
    let [route, other] = pair.routes();
    let mut packet = [0; 40];
    packet[0] = 2;
    packet[1..9].copy_from_slice(&pair.circuit.0.to_be_bytes());
    plain_socket([127, 0, 0, 1])
        .send_to(&packet, address(one))
        .unwrap();
    wait_until("a stray", || stats(one).strays == 1).await;
    assert_eq!(stats(one).relayed, 0);
    let send = |circuit| {
        let datagram = &[0xc0; 30];
        let to = address(&pair.relay);
        pair.ends[1]
            .peers
            .sideband
            .send(to, Packet::Relay { circuit, datagram });
    };
    send(pair.circuit);
    wait_until("it arrives", || stats(one).relayed == 1).await;
    drop((route, other));
    send(pair.circuit);
    wait_until("another stray", || stats(one).strays == 2).await;
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn a_hole_punching_packet_counts_only_with_the_mac_of_the_peer_and_while_it_is_expected() {
    let [one, other] = [node(2, [127, 0, 0, 2]), node(3, [127, 0, 0, 3])];
    let circuit = CircuitId(0xabcd);
    let key = PunchKey([5; 32]);
    let mut punches = one
        .peers
        .sideband
        .punches
        .expect(circuit, key.clone(), Side::Initiator)
        .unwrap();
    assert!(
        one.peers
            .sideband
            .punches
            .expect(circuit, key.clone(), Side::Initiator)
            .is_none()
    );
    let good = Packet::Punch {
        circuit,
        mac: key.mac(circuit, Side::Responder),
    };
    let reflected = Packet::Punch {
        circuit,
        mac: key.mac(circuit, Side::Initiator),
    };
    let forged = Packet::Punch {
        circuit,
        mac: [1; 8],
    };
    let elsewhere = Packet::Punch {
        circuit: CircuitId(1),
        mac: key.mac(CircuitId(1), Side::Responder),
    };
    for packet in [reflected, forged, elsewhere] {
        other.peers.sideband.send(address(&one), packet);
    }
    wait_until("three strays", || stats(&one).strays == 3).await;
    other.peers.sideband.send(address(&one), good);
    assert_eq!(
        soon(punches.next()).await,
        Some(PunchEvent::Packet(address(&other)))
    );
    assert_eq!(stats(&one).punches, 1);
    // A handshake from there is reported as well, one from elsewhere is not.
    soon(node(4, [127, 0, 0, 4]).identify(&one.local().address))
        .await
        .unwrap();
    soon(other.identify(&one.local().address)).await.unwrap();
    assert_eq!(soon(punches.next()).await, Some(PunchEvent::Handshake));
    // Packets beyond those awaited only increment a counter.
    for _ in 0..40 {
        other.peers.sideband.send(address(&one), good);
    }
    wait_until("all arrive", || {
        stats(&one).punches + stats(&one).overflowed == 41
    })
    .await;
    assert!(stats(&one).punches <= 17);
    drop(punches);
    let before = stats(&one).strays;
    other.peers.sideband.send(address(&one), good);
    wait_until("a replay is a stray", || stats(&one).strays == before + 1).await;
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
fn a_probe_reports_whether_its_sender_was_contacted_before() {
    let (sideband, _socket) = bare();
    let mut probes = sideband.probes().unwrap();
    assert!(sideband.probes().is_none());
    let known = plain_socket([127, 0, 0, 9]);
    sideband.send(
        known.local_addr().unwrap(),
        Packet::Probe { nonce: [0; 16] },
    );
    let mut probed = |from: SocketAddr, nonce: u8| {
        let mut bytes = [nonce; 17];
        bytes[0] = 3;
        sideband.handle_packet(from, &bytes);
        probes.try_recv().unwrap()
    };
    // A packet from another port of a contacted host is not unsolicited, as some NATs let it pass.
    let froms = [
        (([127, 0, 0, 8], 5).into(), true),
        (known.local_addr().unwrap(), false),
        (([127, 0, 0, 9], 5).into(), false),
    ];
    for (n, (from, is_unsolicited)) in froms.into_iter().enumerate() {
        let nonce = [n as u8; 16];
        let expected = ReceivedProbe {
            from,
            nonce,
            is_unsolicited,
        };
        assert_eq!(probed(from, n as u8), expected);
    }
    // They are not read for a while.
    for _ in 0..300 {
        sideband.handle_packet(([127, 0, 0, 8], 5).into(), &[3; 17]);
    }
    let stats = sideband.counters.stats();
    assert_eq!((stats.probes, stats.overflowed), (3 + 256, 44));
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn hosts_count_as_contacted_once_they_were_dialled_or_have_proven_their_address() {
    let [one, other] = [node(2, [127, 0, 0, 2]), node(3, [127, 0, 0, 3])];
    let host = |node: &QuicTransport| address(node).ip();
    assert!(!one.peers.sideband.has_contacted(host(&other)));
    soon(other.identify(&one.local().address)).await.unwrap();
    wait_until("it has proven its address", || {
        one.peers.sideband.has_contacted(host(&other))
    })
    .await;
    assert!(
        other.peers.sideband.has_contacted(host(&one)),
        "it was dialled"
    );
    // Nor is one from which nothing was received.
    let silent = plain_socket([127, 0, 0, 9]).local_addr().unwrap();
    one.peers
        .sideband
        .send(silent, Packet::Probe { nonce: [0; 16] });
    assert!(one.peers.sideband.has_contacted(silent.ip()));
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn packets_of_unknown_kinds_are_counted_and_not_answered() {
    let [one, other] = [node(2, [127, 0, 0, 2]), node(3, [127, 0, 0, 3])];
    let socket = plain_socket([127, 0, 0, 9]);
    let mut sent = 0;
    for first in (0..=u8::MAX).filter(|first| first & 0x40 == 0) {
        for size in [1, 8, 9, 16, 17, 18, 64, 1200] {
            // A probe is recognised regardless of its sender.
            if (first, size) != (3, 17) {
                let mut garbage = vec![0x55; size];
                garbage[0] = first;
                socket.send_to(&garbage, address(&one)).unwrap();
                sent += 1;
                wait_until("it is processed", || stats(&one).strays == sent).await;
            }
        }
    }
    assert_eq!(stats(&one).sent, 0);
    soon(other.identify(&one.local().address)).await.unwrap();
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn virtual_addresses_are_neither_accepted_nor_used_on_udp_sockets() {
    let node = node(2, [127, 0, 0, 2]);
    let sideband = &node.peers.sideband;
    let route = sideband
        .routes
        .add(([127, 0, 0, 1], 4000).into(), CircuitId(1))
        .unwrap();
    let socket = Socket::open(([127, 0, 0, 1], 0).into()).unwrap();
    let alive = node.state.tasks.token().unwrap();
    let counters = node.state.sockets.clone();
    let extension = Arc::new(PeerExtension::new(counters.clone(), Clock::new()));
    let own = DemuxSocket::wrap(socket, counters, extension, alive);
    for (from, left) in [
        (route.virtual_address(), 0),
        (([127, 0, 0, 1], 9).into(), 20),
    ] {
        let mut meta = quinn::udp::RecvMeta {
            addr: from,
            len: 20,
            stride: 20,
            ecn: None,
            dst_ip: None,
        };
        own.demux(&mut [0x40; 20], &mut meta);
        assert_eq!(meta.len, left);
    }
    let before = stats(&node);
    sideband.send(route.virtual_address(), Packet::Probe { nonce: [0; 16] });
    let transmit = Transmit {
        destination: route.virtual_address(),
        ecn: None,
        contents: &[0x40; 20],
        segment_size: None,
        src_ip: None,
    };
    own.try_send(&transmit).unwrap();
    let after = stats(&node);
    assert_eq!((after.lost - before.lost, after.sent - before.sent), (2, 0));
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn routes_are_limited_and_unpredictable() {
    let [one, other] = [node(2, [127, 0, 0, 2]), node(3, [127, 0, 0, 3])];
    let relay = SocketAddr::from(([127, 0, 0, 1], 4000));
    let [sideband, other_sideband] = [&one.peers.sideband, &other.peers.sideband];
    let mut routes: Vec<_> = (0..MAX_ROUTES as u64)
        .map(|n| sideband.routes.add(relay, CircuitId(n)).unwrap())
        .collect();
    assert!(
        sideband.routes.add(relay, CircuitId(1000)).is_none(),
        "full"
    );
    routes.pop();
    assert!(
        sideband.routes.add(relay, CircuitId(3)).is_none(),
        "one route for each circuit"
    );
    assert!(
        sideband.routes.add(relay, CircuitId(1000)).is_some(),
        "the limit is no longer reached"
    );
    let same = other_sideband.routes.add(relay, CircuitId(0)).unwrap();
    assert_ne!(same.virtual_address(), routes[0].virtual_address());
    assert!(
        routes
            .iter()
            .all(|route| is_virtual(route.virtual_address().ip()))
    );
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn queued_relayed_datagrams_are_limited() {
    let node = node(2, [127, 0, 0, 2]);
    let relay = SocketAddr::from(([127, 0, 0, 1], 4000));
    let _route = node.peers.sideband.routes.add(relay, CircuitId(1)).unwrap();
    // A QUIC packet for the endpoint of applications, of 1 KiB.
    let datagram = [&[0x40, 0x80, 0][..], &[0; 1021]].concat();
    let packet = [&[2][..], &1u64.to_be_bytes(), &datagram].concat();
    // No other task runs in between, so nothing takes them out of the queue.
    for _ in 0..2000 {
        node.peers.sideband.handle_packet(relay, &packet);
    }
    assert_eq!(
        (stats(&node).relayed, stats(&node).overflowed),
        (2000, 2000 - 1024)
    );
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn relayed_peers_do_not_share_the_connection_limit_of_one_host() {
    let node = node(2, [127, 0, 0, 2]);
    let relay = SocketAddr::from(([127, 0, 0, 1], 4000));
    let route = node.peers.sideband.routes.add(relay, CircuitId(1)).unwrap();
    // All virtual addresses lie in one /64, for which real peers share a few connections.
    assert!(node.state.source(route.virtual_address().ip()).is_unknown());
    assert!(
        !node
            .state
            .source("2001:db8::1".parse().unwrap())
            .is_unknown()
    );
}

#[test]
fn state_machines_and_timers_use_the_same_clock() {
    let clock = Clock::new();
    let now = clock.now();
    assert!(clock.at(now) <= tokio::time::Instant::now());
    assert_eq!(
        clock.at(now + Duration::from_secs(1)) - clock.at(now),
        Wait::from_secs(1)
    );
}
