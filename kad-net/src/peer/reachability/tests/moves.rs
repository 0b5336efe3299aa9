//! Peers that change address, and on-path attackers that fake a change by forwarding packets from
//! another address.

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::net::UdpSocket;

use super::*;
use crate::Reply;
use crate::peer::reachability::client::ask_or_reconnect;

use crate::wire::nat::NatRefusal;

/// What an on-path attacker does with the QUIC packets of a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Spoofing {
    /// Nothing.
    None,
    /// Every one is sent on from the address of a victim, and does not come from the client.
    All,
    /// Every other one.
    EveryOther,
    /// Every one comes twice, first from the victim's address.
    Twice,
}

/// A router with one address inside, which forwards to one server, from one address outside at a
/// time. It can also forward packets from the address of a victim, which receives the resulting
/// traffic.
struct Router {
    inside: UdpSocket,
    server: SocketAddr,
    outside: Mutex<Arc<UdpSocket>>,
    client: Mutex<Option<SocketAddr>>,
    victim: UdpSocket,
    spoofing: Mutex<Spoofing>,
    /// Spoofed packets, and their bytes.
    spoofed: [AtomicUsize; 2],
}

impl Router {
    /// Inside on host `first`, outside on the next one, and the victim on the one after.
    async fn new(first: u8, server: SocketAddr) -> Arc<Self> {
        let socket = async |n| UdpSocket::bind(host(n)).await.unwrap();
        let router = Arc::new(Self {
            inside: socket(first).await,
            server,
            outside: Mutex::new(Arc::new(socket(first + 1).await)),
            client: Mutex::new(None),
            victim: socket(first + 2).await,
            spoofing: Mutex::new(Spoofing::None),
            spoofed: Default::default(),
        });
        router.clone().forward_inbound();
        tokio::spawn(router.clone().forward_outbound());
        router
    }

    fn contact(&self, server: &QuicTransport) -> Contact<NodeAddress> {
        Contact::new(
            server.id,
            NodeAddress::from(self.inside.local_addr().unwrap()),
        )
    }

    fn outside(&self) -> Arc<UdpSocket> {
        self.outside.lock().unwrap().clone()
    }

    /// The external address of the client.
    fn address(&self) -> SocketAddr {
        self.outside().local_addr().unwrap()
    }

    /// It has another address from now on, and what comes to the old one is lost.
    async fn rebind(self: &Arc<Self>, n: u8) {
        *self.outside.lock().unwrap() = Arc::new(UdpSocket::bind(host(n)).await.unwrap());
        self.clone().forward_inbound();
    }

    fn spoof(&self, spoofing: Spoofing) {
        *self.spoofing.lock().unwrap() = spoofing;
    }

    async fn forward_outbound(self: Arc<Self>) {
        let mut buffer = vec![0; 70_000];
        let mut seen = 0_u64;
        while let Ok((size, from)) = self.inside.recv_from(&mut buffer).await {
            *self.client.lock().unwrap() = Some(from);
            let packet = &buffer[..size];
            // Established connections have short headers (RFC 9000, section 17.3).
            let is_quic = packet[0] & 0xc0 == 0x40;
            seen += u64::from(is_quic);
            let spoofing = *self.spoofing.lock().unwrap();
            let spoofed = match spoofing {
                Spoofing::None => false,
                Spoofing::All | Spoofing::Twice => is_quic,
                Spoofing::EveryOther => is_quic && seen.is_multiple_of(2),
            };
            if spoofed {
                self.spoofed[0].fetch_add(1, Ordering::Relaxed);
                self.spoofed[1].fetch_add(size, Ordering::Relaxed);
                let _ = self.victim.send_to(packet, self.server).await;
            }
            if !spoofed || spoofing == Spoofing::Twice {
                let _ = self.outside().send_to(packet, self.server).await;
            }
        }
    }

    fn forward_inbound(self: Arc<Self>) {
        let outside = self.outside();
        tokio::spawn(async move {
            let mut buffer = vec![0; 70_000];
            while let Ok((size, from)) = outside.recv_from(&mut buffer).await {
                let client = *self.client.lock().unwrap();
                if let (Some(client), true) = (
                    client,
                    from == self.server && Arc::ptr_eq(&outside, &self.outside()),
                ) {
                    let _ = self.inside.send_to(&buffer[..size], client).await;
                }
            }
        });
    }

    /// The packets that the victim has received since the last call.
    fn at_victim(&self) -> Vec<Vec<u8>> {
        let mut buffer = vec![0; 70_000];
        let mut all = Vec::new();
        while let Ok((size, from)) = self.victim.try_recv_from(&mut buffer) {
            assert_eq!(
                from, self.server,
                "another node learned the victim's address"
            );
            all.push(buffer[..size].to_vec());
        }
        all
    }
}

/// A relay, a client that has its reservation there through a router, and another one; and the
/// client's connection.
struct Topology {
    relay: Arc<QuicTransport>,
    client: Arc<QuicTransport>,
    other: Arc<QuicTransport>,
    router: Arc<Router>,
    pooled: ConnectionGuard,
}

impl Topology {
    /// Takes six hosts.
    async fn new(first: u8) -> Self {
        Self::with(first, config(ModePolicy::Client)).await
    }

    async fn with(first: u8, clients: NatConfig) -> Self {
        let relay = node(first, config(ModePolicy::Server));
        let [client, other] = [first + 1, first + 2].map(|n| node(n, clients.clone()));
        let router = Router::new(first + 3, socket_of(&relay)).await;
        let pooled = connect(&client, &router.contact(&relay)).await;
        dial(&other, &relay).await;
        for one in [&client, &other] {
            wait_for_report(one, "has a reservation", |network_report| {
                network_report.relays.len() == 1
            })
            .await;
        }
        Self {
            relay,
            client,
            other,
            router,
            pooled,
        }
    }

    async fn open(&self) -> Arc<Circuit> {
        let relay = self.relay.local();
        soon(Circuit::open(&self.other.peers, &relay, self.client.id))
            .await
            .unwrap()
    }

    /// The client's connection, as the relay has it.
    fn pooled_at_relay(&self) -> ConnectionGuard {
        self.relay.state.pool.get(&self.client.id).unwrap()
    }

    async fn ask(&self, request: &NatRequest) -> Result<NatResponse, NoAnswer> {
        soon(ask(&self.client.peers, &self.pooled, request, TIMEOUT)).await
    }
}

/// Makes a client's packets come from a victim's address, while all nodes do what could direct
/// traffic at the victim.
async fn check_spoofing(first: u8, spoofing: Spoofing) {
    let topology = Topology::new(first).await;
    let Topology {
        relay,
        client,
        other,
        router,
        ..
    } = &topology;
    let mut arrivals = client.peers.circuits.intercept();
    let opened = topology.open().await;
    let arrived = arrival(&mut arrivals).await;
    let genuine = router.address();
    let victim = router.victim.local_addr().unwrap();
    let pooled_at_relay = topology.pooled_at_relay();
    assert_eq!(pooled_at_relay.address, genuine);
    // The client is reported to be in both IP families, and the relay is about to pass that on.
    relay.peers.connector.enter_global_scope();
    let claimed = NodeAddress::new(&[genuine, "[2001:db8::9]:4001".parse().unwrap()]).unwrap();
    let claimed = Contact::new(client.id, claimed);

    router.spoof(spoofing);
    let mut received = Vec::new();
    let mut redirects = 0;
    // A client that wants a circuit, one that only sends requests, and another one that wants both
    // to meet, all the time.
    let asking = {
        let client = client.clone();
        let pooled = topology.pooled.clone();
        let other = other.local().id;
        let to_contact = router.contact(relay);
        tokio::spawn(async move {
            let request = NatRequest::Open { to: other };
            let asked = ask(&client.peers, &pooled, &request, TIMEOUT);
            let rpc = client.request(&to_contact, Bytes::from_static(b"who is there"));
            tokio::join!(asked, rpc)
        })
    };
    let inbound = soon(relay.accept()).await.unwrap();
    assert_eq!(
        inbound.from.address.sockets(),
        [genuine],
        "this address would be passed on"
    );
    let _met = soon(opened.request_round()).await;
    wait_until("the victim has received packets for the client", || {
        // Others receive the proven address, or none while the client has to connect again.
        assert!(
            relay
                .confirmed_address(&claimed)
                .is_none_or(|address| address == genuine.into())
        );
        if pooled_at_relay.connection.remote_address() == victim {
            redirects += 1;
        }
        received.extend(router.at_victim());
        redirects >= 20 && received.len() >= 2
    })
    .await;
    // What is forwarded goes to where the client was proven to be.
    let before = client.quic_stats().socket.relayed;
    for _ in 0..5 {
        other
            .peers
            .sideband
            .send_relayed(opened.route.virtual_address(), b"\x40 a datagram");
    }
    wait_until("it comes through", || {
        client.quic_stats().socket.relayed == before + 5
    })
    .await;
    // A peer that opens a circuit meanwhile is given no other host.
    let second = topology.open().await;
    assert_eq!(second.info.peer_host, genuine.ip());

    router.spoof(Spoofing::None);
    // The honest connection goes on.
    inbound.reply.send(Bytes::from_static(b"it is us")).await;
    let (asked, answered) = soon(asking).await.unwrap();
    assert_eq!(answered.unwrap().frame, "it is us");
    match asked {
        Ok(NatResponse::Opened { observed, .. }) => assert_eq!(observed, genuine),
        other => assert_eq!(other, Err(NoAnswer::Refused(NatRefusal::AddressChanged))),
    }
    let hello = topology.ask(&NatRequest::Hello).await;
    assert!(matches!(hello, Ok(NatResponse::Hello { .. })), "{hello:?}");
    assert!(!pooled_at_relay.has_migrated() && pooled_at_relay.connection.close_reason().is_none());

    // All that the victim was sent are packets of the connection itself, and not more than QUIC
    // allows for each move.
    received.extend(router.at_victim());
    let ours: Vec<_> = received
        .iter()
        .filter(|packet| packet[0] & 0x40 == 0)
        .collect();
    assert!(ours.is_empty(), "the victim was sent {ours:?}");
    let [packets, bytes] = [0, 1].map(|n| router.spoofed[n].load(Ordering::Relaxed));
    // quinn finishes the packet that passes the limit, and does not limit the MTU probe of a new path.
    let sizes = received.iter().map(Vec::len);
    let (probes, others): (Vec<_>, Vec<_>) = sizes.partition(|&size| size > 1200);
    assert!(
        probes.len() <= packets && others.iter().sum::<usize>() <= 3 * bytes + packets * 1200,
        "{probes:?} and {others:?} for {bytes} bytes in {packets} packets"
    );
    assert!(!relay.peers.sideband.test_nat.has_sent_to(victim));
    drop((opened, second, arrived));
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn spoofing_the_source_of_all_packets_of_a_peer_redirects_only_that_connection() {
    check_spoofing(190, Spoofing::All).await;
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn spoofing_the_source_of_every_other_packet_of_a_peer_proves_no_address() {
    check_spoofing(200, Spoofing::EveryOther).await;
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn racing_the_packets_of_a_peer_from_another_address_proves_no_address() {
    check_spoofing(210, Spoofing::Twice).await;
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn a_peer_that_moves_connects_again_and_keeps_its_circuits() {
    let topology = Topology::new(220).await;
    let Topology {
        relay,
        client,
        other,
        router,
        ..
    } = &topology;
    let mut arrivals = client.peers.circuits.intercept();
    let opened = topology.open().await;
    let arrived = arrival(&mut arrivals).await;
    for n in [226, 227, 228] {
        router.rebind(n).await;
        let second = soon(Circuit::open(
            &client.peers,
            &router.contact(relay),
            other.id,
        ))
        .await;
        let second = second.expect("it connects again and repeats its request");
        assert_eq!(second.info.observed, router.address());
        assert_eq!(topology.pooled_at_relay().address, router.address());
        // The circuit that was there before goes on.
        let relayed_before = client.quic_stats().socket.relayed;
        wait_until("it comes through", || {
            let to = opened.route.virtual_address();
            other.peers.sideband.send_relayed(to, b"\x40 a datagram");
            client.quic_stats().socket.relayed > relayed_before
        })
        .await;
    }
    let over = tokio::time::timeout(Duration::from_secs(2), arrived.closed());
    assert!(
        over.await.is_err(),
        "the circuit ended with the old connection"
    );
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn a_circuit_end_follows_its_peer_without_a_request() {
    let topology = Topology::new(230).await;
    let mut arrivals = topology.client.peers.circuits.intercept();
    let opened = topology.open().await;
    let _arrived = arrival(&mut arrivals).await;
    topology.router.rebind(236).await;
    let relayed_before = topology.client.quic_stats().socket.relayed;
    // It sends keep-alives, like every node with a reservation.
    wait_until("what is forwarded comes to the new address", || {
        let virtual_address = opened.route.virtual_address();
        topology
            .other
            .peers
            .sideband
            .send_relayed(virtual_address, b"\x40 a datagram");
        topology.client.quic_stats().socket.relayed > relayed_before
    })
    .await;
    assert_eq!(
        topology.pooled_at_relay().address,
        topology.router.address()
    );
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn a_request_over_an_old_connection_succeeds_after_two_changes_of_address() {
    let relay = server(240);
    // With the defaults, a node on loopback sends no checks, whose handshakes a change would break.
    let client = node(241, NatConfig::default());
    let router = Router::new(243, socket_of(&relay)).await;
    let contact = router.contact(&relay);
    let first = connect(&client, &contact).await;
    // An unanswered request keeps the first connection open after it has been replaced.
    let waiting = client.clone();
    tokio::spawn(async move { waiting.request(&contact, Bytes::from_static(b"wait")).await });
    let _unanswered = soon(relay.accept()).await.unwrap();

    for n in [247, 248] {
        router.rebind(n).await;
        let asked = ask_or_reconnect(&client.peers, &first, &NatRequest::Hello, TIMEOUT);
        let (answer, _) = soon(asked).await;
        assert!(
            matches!(answer, Ok(NatResponse::Hello { observed, .. }) if observed == router.address()),
            "{answer:?}"
        );
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn a_silent_path_triggers_an_immediate_keep_alive_to_the_relays() {
    let patient = NatConfig {
        refresh_interval: 10 * TIMEOUT,
        ..config(ModePolicy::Client)
    };
    let topology = Topology::with(30, patient).await;
    let sessions = &topology.client.peers.sessions;
    let asked = || topology.relay.quic_stats().nat_requests;
    for n in [37, 38] {
        topology.router.rebind(n).await;
        let before = asked();
        sessions.report_silence();
        wait_until("the relay gets a request", || asked() > before).await;
        wait_until("the relay has the new address", || {
            let pooled_at_relay = topology.relay.state.pool.get(&topology.client.id);
            pooled_at_relay
                .is_some_and(|pooled_at_relay| pooled_at_relay.address == topology.router.address())
        })
        .await;
    }
    // However often, there is one refresh in two seconds. A new connection causes a few requests
    // more.
    let before = asked();
    for _ in 0..1000 {
        sessions.report_silence();
        tokio::task::yield_now().await;
    }
    assert!(asked() <= before + 6);
}
