//! Whole transports on hosts of the loopback network, of which some accept packets only from
//! contacted hosts.

mod limits;
mod links;
mod replays;

use kad_core::Contact;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;
use crate::nat::NatConfig;
use crate::nat::candidates::{Candidate, CandidateKind};
use crate::nat::prefix::Family;
use crate::nat::reachability::ModePolicy;
use crate::nat::relay::RelayConfig;
use crate::peer::reachability::tests::{
    config, dial, enable_filtering, key, node, socket_of, wait_for_report,
};
use crate::peer::session::listener::Listener;
use crate::peer::session::path::{PathKind, PathReport};
use crate::quic::QuicTransport;
use crate::test_waits::{soon, wait_until};
use crate::transport::Transport;

fn relaying(mode: ModePolicy, relay: RelayConfig) -> NatConfig {
    NatConfig {
        relay: Some(relay),
        ..config(mode)
    }
}

/// Relay limits that no test reaches.
fn generous_relay() -> RelayConfig {
    RelayConfig {
        circuit_bytes: 64 << 20,
        circuit_rate: 64 << 20,
        rate: 64 << 20,
        ..RelayConfig::default()
    }
}

fn protocol() -> Protocol {
    Protocol::new("test/echo").unwrap()
}

/// A relay, and two clients that have a reservation there and accept packets only from addresses
/// they have sent to.
struct Topology {
    relay: Arc<QuicTransport>,
    one: Arc<QuicTransport>,
    other: Arc<QuicTransport>,
    listener: Arc<Listener>,
}

impl Topology {
    async fn new(first: u8, relay: RelayConfig) -> Self {
        let client = || relaying(ModePolicy::Client, relay.clone());
        let server = relaying(ModePolicy::Server, relay.clone());
        let [relay, one, other] =
            [(0, server), (1, client()), (2, client())].map(|(n, config)| node(first + n, config));
        for client in [&one, &other] {
            enable_filtering(client);
            dial(client, &relay).await;
            wait_for_report(client, "has a reservation", |network_report| {
                network_report.relays.len() == 1
            })
            .await;
        }
        let listener = Arc::new(other.listen(protocol()).unwrap());
        let echoing = listener.clone();
        tokio::spawn(async move {
            while let Some(connection) = echoing.accept().await {
                tokio::spawn(async move {
                    while let Ok(stream) = connection.accept().await {
                        tokio::spawn(async move {
                            let (mut read, mut write) = tokio::io::split(stream);
                            tokio::io::copy(&mut read, &mut write).await?;
                            write.shutdown().await
                        });
                    }
                });
            }
        });
        Self {
            relay,
            one,
            other,
            listener,
        }
    }

    /// No packet passes between the two but through the relay.
    fn block_direct_path(&self) {
        for (from, to) in [(&self.one, &self.other), (&self.other, &self.one)] {
            from.peers
                .sideband
                .test_nat
                .blocked
                .lock()
                .push(socket_of(to).ip());
        }
    }

    fn peer_record(&self) -> PeerRecord<NodeAddress> {
        self.other
            .reachability()
            .network_report()
            .borrow()
            .peer_record()
    }

    /// The peer record of a node that cannot be dialled: it lists only relays.
    fn peer_record_behind_nat(&self) -> PeerRecord<NodeAddress> {
        PeerRecord {
            candidates: Vec::new(),
            ..self.peer_record()
        }
    }

    async fn connect(&self) -> Connection {
        self.connect_by(&self.peer_record()).await
    }

    /// A connection of two behind NATs that have punched through.
    async fn punched(&self) -> Connection {
        let connection = self.connect_by(&self.peer_record_behind_nat()).await;
        path(&connection, "is direct", |report| {
            report.kind == Some(PathKind::Punched)
        })
        .await;
        connection
    }

    async fn connect_by(&self, peer_record: &PeerRecord<NodeAddress>) -> Connection {
        let connecting = self
            .one
            .connect(self.other.local().id, peer_record, protocol());
        soon(connecting).await.unwrap()
    }
}

/// Sends the given number of bytes and gets them back.
async fn echo(connection: &Connection, size: u32) {
    let data: Vec<u8> = (0..size).map(|n| (n % 251) as u8).collect();
    let (mut read, mut write) = tokio::io::split(connection.open().await.unwrap());
    let writing = async {
        write.write_all(&data).await.unwrap();
        write.shutdown().await.unwrap();
    };
    let mut answer = Vec::new();
    let (_, read) = soon(async { tokio::join!(writing, read.read_to_end(&mut answer)) }).await;
    read.unwrap();
    assert!(answer == data, "other bytes came back");
}

async fn path(
    connection: &Connection,
    what: &str,
    predicate: impl FnMut(&PathReport) -> bool,
) -> PathReport {
    let mut path = connection.path();
    let report =
        tokio::time::timeout(std::time::Duration::from_secs(60), path.wait_for(predicate)).await;
    match report {
        Ok(Ok(report)) => report.clone(),
        _ => panic!("the path never {what}: {:?}", connection.path().borrow()),
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn two_peers_behind_nats_are_relayed_immediately_and_direct_soon_after() {
    let topology = Topology::new(121, generous_relay()).await;
    let connection = topology
        .connect_by(&topology.peer_record_behind_nat())
        .await;
    let first = connection.path().borrow().clone();
    assert_eq!(
        (first.kind, first.relay),
        (Some(PathKind::Relayed), Some(topology.relay.local().id)),
        "{first:?}"
    );
    let (echoed, report) = tokio::join!(
        echo(&connection, 1 << 20),
        path(&connection, "is direct", |report| report.kind
            == Some(PathKind::Punched))
    );
    let () = echoed;
    assert!(report.reason.contains("punched"), "{report:?}");
    assert_eq!(report.remote, Some(socket_of(&topology.other)));
    echo(&connection, 100_000).await;
    // The circuit is no longer needed, and its slot is free.
    wait_until("the circuit is over", || {
        topology.relay.quic_stats().relay.circuits == 0
    })
    .await;
    assert_eq!(connection.path().borrow().kind, Some(PathKind::Punched));
    let socket = topology.other.quic_stats().socket;
    assert!(socket.punches > 0, "{socket:?}");
}

#[tokio::test]
#[ignore = "slow: .ci/run"]
async fn without_a_direct_path_a_new_circuit_replaces_one_that_is_used_up() {
    let mut narrow = generous_relay();
    narrow.circuit_bytes = 300_000;
    let topology = Topology::new(124, narrow).await;
    topology.block_direct_path();
    let connection = topology.connect().await;
    echo(&connection, 1 << 20).await;
    assert_eq!(connection.path().borrow().kind, Some(PathKind::Relayed));
    assert!(
        connection.path().borrow().changes > 3,
        "{:?}",
        connection.path().borrow()
    );
    let relayed = topology.relay.quic_stats().relay;
    assert!(relayed.bytes > 2 << 20, "{relayed:?}");
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn a_relayed_path_reports_why_it_is_not_direct() {
    let topology = Topology::new(127, generous_relay()).await;
    topology.block_direct_path();
    let connection = topology.connect().await;
    let report = path(&connection, "has a reason", |report| {
        report.reason.contains("no packet came through")
    })
    .await;
    assert_eq!(report.kind, Some(PathKind::Relayed));
    echo(&connection, 1000).await;
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn the_pause_after_a_failed_round_applies_to_the_next_circuit_too() {
    let topology = Topology::new(152, generous_relay()).await;
    topology.block_direct_path();
    let connection = topology
        .connect_by(&topology.peer_record_behind_nat())
        .await;
    path(&connection, "has a reason", |report| {
        report.reason.contains("no packet came through")
    })
    .await;
    // The circuit ends; the next one has a punch of its own, which has to wait.
    let guard = topology
        .one
        .peers
        .sessions
        .get_or_open(topology.other.local().id)
        .unwrap();
    let best = guard.session().best().borrow().clone();
    best.unwrap().connection.close(0u32.into(), b"");
    guard.session().select_path();
    let peer = (topology.other.local().id, Family::V4);
    wait_until("hole punching is paused", || {
        topology
            .one
            .peers
            .connector
            .punch_backoff
            .lock()
            .until(topology.one.peers.now(), &peer)
            .is_some()
    })
    .await;
    path(&connection, "is back", |report| report.kind.is_some()).await;
    echo(&connection, 1000).await;
    assert_eq!(topology.relay.quic_stats().relay.circuits, 1);
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn a_peer_that_can_be_dialled_is_dialled() {
    let topology = Topology::new(130, generous_relay()).await;
    topology
        .other
        .peers
        .sideband
        .test_nat
        .is_filtering
        .store(false, std::sync::atomic::Ordering::Relaxed);
    let connection = topology.connect().await;
    let report = path(&connection, "is direct", |report| {
        report.kind == Some(PathKind::Lan)
    })
    .await;
    assert_eq!(report.remote, Some(socket_of(&topology.other)));
    echo(&connection, 100_000).await;
    // The next connection uses the path that there is.
    let dialled = topology.relay.quic_stats().relay.circuits;
    let second = topology.connect().await;
    echo(&second, 1000).await;
    assert!(topology.relay.quic_stats().relay.circuits <= dialled);
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn a_relay_reaches_the_holders_of_its_reservations_directly() {
    let topology = Topology::new(133, generous_relay()).await;
    let peer_record = topology.peer_record();
    assert_eq!(peer_record.relays[0].id, topology.relay.local().id);
    let connecting = topology
        .relay
        .connect(topology.other.local().id, &peer_record, protocol());
    let connection = soon(connecting).await.unwrap();
    assert_ne!(connection.path().borrow().kind, Some(PathKind::Relayed));
    echo(&connection, 10_000).await;
    assert_eq!(topology.relay.quic_stats().relay.circuits, 0);
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn streams_continue_after_a_lost_path_is_replaced() {
    let topology = Topology::new(136, generous_relay()).await;
    let connection = topology.punched().await;
    let (mut read, mut write) = tokio::io::split(soon(connection.open()).await.unwrap());
    soon(write.write_all(b"before")).await.unwrap();
    let mut word = [0; 6];
    soon(read.read_exact(&mut word)).await.unwrap();
    assert_eq!(&word, b"before");
    let before = connection.path().borrow().changes;
    let guard = topology
        .one
        .peers
        .sessions
        .get_or_open(topology.other.local().id)
        .unwrap();
    for _ in 0..2 {
        // Whatever the path is, it is cut.
        let best = guard.session().best().borrow().clone();
        if let Some(best) = best {
            best.connection.close(0u32.into(), b"");
        }
    }
    drop(guard);
    soon(write.write_all(b"behind")).await.unwrap();
    soon(read.read_exact(&mut word)).await.unwrap();
    assert_eq!(&word, b"behind");
    assert!(connection.path().borrow().changes > before);
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn a_stream_continues_through_the_relay_while_the_silent_path_is_still_open() {
    let topology = Topology::new(156, generous_relay()).await;
    let connection = topology.punched().await;
    let (mut read, mut write) = tokio::io::split(soon(connection.open()).await.unwrap());
    soon(write.write_all(b"before")).await.unwrap();
    let mut word = [0; 6];
    soon(read.read_exact(&mut word)).await.unwrap();
    assert_eq!(&word, b"before");
    let guard = topology
        .one
        .peers
        .sessions
        .get_or_open(topology.other.local().id)
        .unwrap();
    let direct = guard.session().best().borrow().clone().unwrap();
    drop(guard);
    topology.block_direct_path();
    soon(write.write_all(b"behind")).await.unwrap();
    soon(read.read_exact(&mut word)).await.unwrap();
    assert_eq!(&word, b"behind");
    assert_eq!(connection.path().borrow().kind, Some(PathKind::Relayed));
    assert!(
        direct.connection.close_reason().is_none(),
        "it was given up before QUIC did"
    );
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn two_peers_can_connect_to_each_other_simultaneously() {
    let topology = Topology::new(139, generous_relay()).await;
    let back = topology.one.listen(protocol()).unwrap();
    let peer_record = topology
        .one
        .reachability()
        .network_report()
        .borrow()
        .peer_record();
    let peer_record_of_other = topology.peer_record();
    let there = topology
        .one
        .connect(topology.other.local().id, &peer_record_of_other, protocol());
    let here = topology
        .other
        .connect(topology.one.local().id, &peer_record, protocol());
    // The listener has to accept, or the connection stays in its queue.
    let (there, here, accepted) = soon(async { tokio::join!(there, here, back.accept()) }).await;
    let there = there.unwrap();
    let here = here.unwrap();
    echo(&there, 200_000).await;
    let accepted = accepted.unwrap();
    let stream = soon(here.open()).await.unwrap();
    let (mut read, mut write) = tokio::io::split(stream);
    soon(write.write_all(b"hello")).await.unwrap();
    let mut received = [0; 5];
    let mut stream = soon(accepted.accept()).await.unwrap();
    soon(stream.read_exact(&mut received)).await.unwrap();
    soon(stream.write_all(&received)).await.unwrap();
    soon(read.read_exact(&mut received)).await.unwrap();
    for connection in [&there, &here] {
        path(connection, "is direct", |report| {
            report.kind.is_some_and(|kind| kind != PathKind::Relayed)
        })
        .await;
    }
}

async fn failure(
    node: &QuicTransport,
    to: NodeId,
    peer_record: &PeerRecord<NodeAddress>,
) -> String {
    match soon(node.connect(to, peer_record, protocol())).await {
        Err(error @ ConnectError::Unreachable { .. }) => error.to_string(),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn a_failed_connection_reports_the_reason() {
    let one = node(142, relaying(ModePolicy::Server, generous_relay()));
    let other = node(143, relaying(ModePolicy::Server, generous_relay()));
    let unknown = key(144).node_id();
    let nowhere = failure(&one, unknown, &PeerRecord::default()).await;
    assert!(
        nowhere.contains("neither an address nor a relay"),
        "{nowhere}"
    );

    let at_other = PeerRecord {
        candidates: vec![Candidate {
            address: socket_of(&other),
            kind: CandidateKind::Verified,
        }],
        ..PeerRecord::default()
    };
    let wrong_node = failure(&one, unknown, &at_other).await;
    assert!(wrong_node.contains("another node answered"), "{wrong_node}");

    let through_other = PeerRecord {
        relays: vec![other.local()],
        ..PeerRecord::default()
    };
    let no_reservation = failure(&one, unknown, &through_other).await;
    assert!(
        no_reservation.contains("no reservation at this relay"),
        "{no_reservation}"
    );

    let gone = node(145, relaying(ModePolicy::Server, generous_relay()));
    let contact = gone.local();
    soon(gone.close()).await;
    let peer_record = PeerRecord {
        relays: vec![Contact::new(unknown, contact.address.clone())],
        candidates: vec![Candidate {
            address: socket_of(&gone),
            kind: CandidateKind::Mapped,
        }],
        ..PeerRecord::default()
    };
    let silence = failure(&one, contact.id, &peer_record).await;
    assert!(silence.contains("no answer from its address"), "{silence}");
    assert!(silence.contains("the relay cannot be reached"), "{silence}");

    let ourselves = soon(one.connect(one.local().id, &peer_record, protocol())).await;
    assert_eq!(ourselves.unwrap_err(), ConnectError::SelfDial);
    let unheard = Protocol::new("test/unheard").unwrap();
    let refused = soon(one.connect(other.local().id, &at_other, unheard.clone())).await;
    assert_eq!(
        refused.unwrap_err(),
        ConnectError::NotListening { protocol: unheard }
    );
    // The search for paths has ended.
    wait_until("no search is left", || {
        one.peers.connector.searches.lock().is_empty()
    })
    .await;
}

#[tokio::test]
#[ignore = "slow: .ci/long slow"]
async fn a_peer_that_is_gone_for_good_fails_its_connections_in_time() {
    let topology = Topology::new(146, generous_relay()).await;
    let connection = topology.connect().await;
    echo(&connection, 1000).await;
    topology.other.blackhole();
    let guard = topology
        .one
        .peers
        .sessions
        .get_or_open(topology.other.local().id)
        .unwrap();
    let begun = tokio::time::Instant::now();
    loop {
        let best = guard.session().best().borrow().clone();
        let Some(best) = best else { break };
        best.connection.close(0u32.into(), b"");
        guard.session().select_path();
    }
    drop(guard);
    let error = soon(connection.closed()).await;
    assert!(error.to_string().contains("not found again"), "{error}");
    assert!(begun.elapsed() < std::time::Duration::from_secs(40));
    drop(topology.listener);
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
async fn closing_the_transport_ends_its_searches() {
    close_during_a_search().await;
}

#[tokio::test]
#[ignore = "timing: .ci/long slow"]
async fn closing_the_transport_does_not_wait_for_its_searches() {
    let took = close_during_a_search().await;
    assert!(took.as_secs() < 5, "{took:?}");
}

/// Checks that the search fails and is removed, and returns the time until it has failed.
async fn close_during_a_search() -> std::time::Duration {
    let topology = Topology::new(149, generous_relay()).await;
    topology.other.blackhole();
    let peer_record = topology.peer_record();
    let peer = topology.other.local().id;
    let connecting = topology.one.connect(peer, &peer_record, protocol());
    let closing = async {
        wait_until("a search runs", || {
            !topology.one.peers.connector.searches.lock().is_empty()
        })
        .await;
        topology.one.close().await;
    };
    let begun = tokio::time::Instant::now();
    let (connected, ()) = soon(async { tokio::join!(connecting, closing) }).await;
    assert!(connected.is_err());
    let took = begun.elapsed();
    wait_until("no search is left", || {
        topology.one.peers.connector.searches.lock().is_empty()
    })
    .await;
    took
}
