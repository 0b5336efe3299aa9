//! Two transports on loopback, and paths between them that come and go.

mod silence;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kad_core::{Contact, Keypair, NetworkId, NodeId, Parameters};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::listener::Listener;
use super::path::PathKind;
use super::*;
use crate::peer::session::connection::stream::Stream;
use crate::quic::address::NodeAddress;
use crate::quic::config::QuicLimits;
use crate::quic::{QuicConfig, QuicTransport, dial};
use crate::test_waits::{TIMEOUT, soon, wait_until};
use crate::{Transport, WireAddress};

fn protocol() -> Protocol {
    Protocol::new("test").unwrap()
}

fn node(n: u8, path_timeout: Duration) -> QuicTransport {
    let limits = QuicLimits {
        path_timeout,
        path_linger: Duration::from_millis(500),
        // A test delays a handshake for seconds.
        handshake_timeout: TIMEOUT,
        ..QuicLimits::default()
    };
    node_with_limits(n, limits)
}

fn node_with_limits(n: u8, limits: QuicLimits) -> QuicTransport {
    let network = NetworkId::new("test", &Parameters::default());
    let listen = vec![SocketAddr::from(([127, 0, 0, 1], 0))];
    QuicTransport::bind(QuicConfig {
        limits,
        ..QuicConfig::new(Keypair::from_secret(&[n; 32]), network, listen)
    })
    .unwrap()
}

/// Two nodes, the second of which listens.
struct Pair {
    a: QuicTransport,
    b: QuicTransport,
    listener: Listener,
    guard: SessionGuard,
}

impl Pair {
    fn new() -> Self {
        Self::with_path_timeout(TIMEOUT)
    }

    fn with_path_timeout(path_timeout: Duration) -> Self {
        Self::of(node(1, path_timeout), node(2, path_timeout))
    }

    fn with_lower_id_listening() -> Self {
        let mut nodes = [node(1, TIMEOUT), node(2, TIMEOUT)];
        nodes.sort_by_key(|node| node.local().id);
        let [lower, higher] = nodes;
        Self::of(higher, lower)
    }

    fn of(a: QuicTransport, b: QuicTransport) -> Self {
        let listener = b.listen(protocol()).unwrap();
        let guard = a.peers.sessions.get_or_open(b.local().id).unwrap();
        Self {
            a,
            b,
            listener,
            guard,
        }
    }

    /// A path between the two nodes, which the dialling end declares to be of this kind.
    async fn path(&self, kind: PathKind) -> Arc<Path> {
        add_path(&self.a, self.guard.session(), &self.b.local(), kind).await
    }

    /// A path of this kind through an intermediary at `address`.
    async fn path_at(&self, kind: PathKind, address: SocketAddr) -> Arc<Path> {
        let contact = Contact::new(self.b.local().id, address.into());
        add_path(&self.a, self.guard.session(), &contact, kind).await
    }

    /// A path of this kind that the second node dials.
    async fn path_back(&self, kind: PathKind) -> Arc<Path> {
        let guard = self
            .b
            .peers
            .sessions
            .get_or_open(self.a.local().id)
            .unwrap();
        add_path(&self.b, guard.session(), &self.a.local(), kind).await
    }

    async fn connect(&self) -> (Connection, Connection) {
        let (ours, theirs) =
            soon(async { tokio::join!(connect(self.guard.session()), self.listener.accept()) })
                .await;
        (ours.unwrap(), theirs.unwrap())
    }
}

async fn connect(session: &Arc<PeerSession>) -> Result<Connection, ConnectError> {
    let connection = session.new_connection(protocol())?;
    session.open(&connection).await?;
    Ok(connection)
}

async fn add_path(
    from: &QuicTransport,
    session: &Arc<PeerSession>,
    contact: &Contact<NodeAddress>,
    kind: PathKind,
) -> Arc<Path> {
    let config = &from.peers.path_config;
    let dialled = dial::connect(&from.state, config, &contact.address, Some(contact.id)).await;
    let (connection, _) = dialled.unwrap();
    let remote = contact.address.sockets()[0];
    assert!(session.add_path(
        connection,
        PathInfo {
            kind,
            relay: None,
            remote,
            dialled: true,
            reason: format!("a test wants it {kind}").into(),
            resources: None,
        },
    ));
    session.inner.lock().paths.last().unwrap().clone()
}

/// The byte at each offset of a stream, different for each direction.
fn byte_at(offset: u64, salt: u8) -> u8 {
    (offset % 251) as u8 ^ (offset >> 13) as u8 ^ salt
}

async fn write_all(mut half: impl AsyncWriteExt + Unpin, size: u64, salt: u8) {
    let mut offset = 0;
    while offset < size {
        let end = (offset + 40_000).min(size);
        let bytes: Vec<u8> = (offset..end).map(|offset| byte_at(offset, salt)).collect();
        half.write_all(&bytes).await.unwrap();
        offset = end;
    }
    half.shutdown().await.unwrap();
}

/// Reads to the end and counts the bytes; each must match its offset.
async fn read_all(mut half: impl AsyncReadExt + Unpin, salt: u8, read: &AtomicU64) -> u64 {
    let mut offset = 0;
    let mut buffer = vec![0; 50_000];
    loop {
        let count = half.read(&mut buffer).await.unwrap();
        if count == 0 {
            return offset;
        }
        for byte in &buffer[..count] {
            assert_eq!(*byte, byte_at(offset, salt), "at {offset}");
            offset += 1;
        }
        read.store(offset, Ordering::Relaxed);
    }
}

async fn opened(ours: &Connection, theirs: &Connection) -> (Stream, Stream) {
    let (one, other) = soon(async { tokio::join!(ours.open(), theirs.accept()) }).await;
    (one.unwrap(), other.unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_byte_arrives_once_and_in_order_while_path_after_path_dies() {
    const SIZE: u64 = 10 * 1024 * 1024;
    let pair = Pair::new();
    let mut path = pair.path(PathKind::Punched).await;
    let (ours, theirs) = pair.connect().await;
    let (one, other) = opened(&ours, &theirs).await;
    let read: Arc<[AtomicU64; 2]> = Arc::default();
    let mut tasks = Vec::new();
    for (side, stream) in [one, other].into_iter().enumerate() {
        let (reading, writing) = tokio::io::split(stream);
        tasks.push(tokio::spawn(async move {
            write_all(writing, SIZE, side as u8).await;
            SIZE
        }));
        let read = read.clone();
        tasks.push(tokio::spawn(async move {
            read_all(reading, 1 - side as u8, &read[side]).await
        }));
    }
    // After each tenth of the transfer the active path fails: before or after the next one exists,
    // with or without notice to the peer. The two ends take turns to dial.
    for round in 1..10 {
        let enough = || {
            read.iter()
                .all(|read| read.load(Ordering::Relaxed) >= SIZE * round / 10)
        };
        wait_until("a tenth more has arrived", enough).await;
        let old = path.clone();
        if round % 3 == 0 {
            old.connection.close(code::UNUSED, b"");
        }
        path = match round % 2 {
            0 => pair.path(PathKind::Punched).await,
            _ => pair.path_back(PathKind::Punched).await,
        };
        old.connection.close(code::UNUSED, b"");
    }
    for task in tasks {
        assert_eq!(soon(task).await.unwrap(), SIZE);
    }
    assert!(
        ours.path().borrow().changes >= 5,
        "{:?}",
        ours.path().borrow()
    );
    soon(ours.close()).await;
    assert_eq!(soon(theirs.closed()).await, ConnectionError::ClosedByPeer);
}

#[tokio::test]
async fn a_stream_moves_to_the_better_path_and_the_other_one_is_closed() {
    let pair = Pair::new();
    let relayed = pair.path(PathKind::Relayed).await;
    let (ours, theirs) = pair.connect().await;
    let (mut one, mut other) = opened(&ours, &theirs).await;
    one.write_all(b"slow").await.unwrap();
    let mut buffer = [0; 4];
    soon(other.read_exact(&mut buffer)).await.unwrap();
    assert_eq!(ours.path().borrow().kind, Some(PathKind::Relayed));

    let direct = pair.path(PathKind::DirectV4).await;
    one.write_all(b"fast").await.unwrap();
    soon(other.read_exact(&mut buffer)).await.unwrap();
    assert_eq!(&buffer, b"fast");
    other.write_all(b"back").await.unwrap();
    soon(one.read_exact(&mut buffer)).await.unwrap();
    assert_eq!(&buffer, b"back");
    let report = ours.path().borrow().clone();
    assert_eq!((report.kind, report.changes), (Some(PathKind::DirectV4), 2));
    assert!(report.reason.contains("a test wants it"), "{report:?}");
    // Both ends of this test have loopback addresses, so the accepting end learns the kind only
    // from the dialling end.
    wait_until("the other end agrees", || {
        theirs.path().borrow().kind == Some(PathKind::DirectV4)
    })
    .await;
    soon(relayed.connection.closed()).await;
    assert!(direct.connection.close_reason().is_none());
}

#[tokio::test]
async fn a_worse_path_is_used_only_when_no_other_path_is_left() {
    let pair = Pair::new();
    let direct = pair.path(PathKind::DirectV6).await;
    let (ours, _theirs) = pair.connect().await;
    let _relayed = pair.path(PathKind::Relayed).await;
    assert_eq!(
        (ours.path().borrow().kind, ours.path().borrow().changes),
        (Some(PathKind::DirectV6), 1)
    );
    direct.connection.close(code::UNUSED, b"");
    wait_until("the relayed one is taken", || {
        ours.path().borrow().kind == Some(PathKind::Relayed)
    })
    .await;
}

#[tokio::test]
async fn connections_without_a_path_request_one_immediately_and_time_out() {
    let path_timeout = Duration::from_millis(300);
    let pair = Pair::with_path_timeout(path_timeout);
    let path = pair.path(PathKind::Punched).await;
    let (ours, theirs) = pair.connect().await;
    let (mut one, mut other) = opened(&ours, &theirs).await;
    one.write_all(b"what has come can still be read")
        .await
        .unwrap();
    let mut first = [0; 4];
    soon(other.read_exact(&mut first)).await.unwrap();

    let mut best = pair.guard.session().best();
    let needs_path = pair.guard.session().needs_path();
    path.connection.close(code::UNUSED, b"");
    soon(best.wait_for(Option::is_none)).await.unwrap();
    assert!(*needs_path.borrow(), "the search has to continue");
    assert_eq!(ours.path().borrow().kind, None);

    let error = ConnectionError::NoPath {
        waited: path_timeout,
    };
    assert_eq!(soon(ours.closed()).await, error);
    // The end that gives up first notifies the other, if it still can.
    let (expected, kind) = match soon(theirs.closed()).await {
        ConnectionError::ClosedByPeer => (
            ConnectionError::ClosedByPeer,
            std::io::ErrorKind::ConnectionReset,
        ),
        _ => (error.clone(), std::io::ErrorKind::TimedOut),
    };
    assert_eq!(soon(theirs.closed()).await, expected);
    let refused = soon(one.read(&mut first)).await.unwrap_err();
    assert_eq!(refused.kind(), std::io::ErrorKind::TimedOut);
    assert_eq!(
        one.write(b"x").await.unwrap_err().kind(),
        std::io::ErrorKind::TimedOut
    );
    let mut rest = Vec::new();
    let refused = soon(other.read_to_end(&mut rest)).await.unwrap_err();
    assert_eq!(refused.kind(), kind);
    assert_eq!(rest, b" has come can still be read");
    assert_eq!(ours.open().await.unwrap_err(), error);
    wait_until("nothing wants a path any more", || !*needs_path.borrow()).await;
}

#[tokio::test]
async fn a_connection_that_waits_for_its_first_path_gets_it() {
    let pair = Pair::new();
    let session = pair.guard.session().clone();
    let connecting = tokio::spawn(async move { connect(&session).await });
    let mut needs_path = pair.guard.session().needs_path();
    soon(needs_path.wait_for(|needs_path| *needs_path))
        .await
        .unwrap();
    let _path = pair.path(PathKind::Relayed).await;
    assert!(soon(connecting).await.unwrap().is_ok());
}

#[tokio::test]
async fn a_writer_waits_while_its_reader_does_not_read() {
    let pair = Pair::new();
    let _path = pair.path(PathKind::Punched).await;
    let (ours, theirs) = pair.connect().await;
    let (one, mut other) = opened(&ours, &theirs).await;
    let written = Arc::new(AtomicU64::new(0));
    let counted = written.clone();
    let writing = tokio::spawn(async move {
        let mut one = one;
        let piece = [7; 10_000];
        for _ in 0..400 {
            one.write_all(&piece).await.unwrap();
            counted.fetch_add(10_000, Ordering::Relaxed);
        }
        one.shutdown().await.unwrap();
        one
    });
    // The whole pieces that fit into 2 MiB.
    wait_until("the window is full", || {
        written.load(Ordering::Relaxed) == 2_090_000
    })
    .await;
    let mut all = Vec::new();
    soon(other.read_to_end(&mut all)).await.unwrap();
    assert_eq!(all.len(), 4_000_000);
    soon(writing).await.unwrap();
}

#[tokio::test]
async fn a_session_without_connections_ends() {
    let pair = Pair::new();
    let path = pair.path(PathKind::Punched).await;
    let (ours, theirs) = pair.connect().await;
    drop(ours);
    assert_eq!(soon(theirs.closed()).await, ConnectionError::ClosedByPeer);
    drop(theirs);
    let ours = pair.a.peers.sessions.clone();
    let session = pair.guard;
    drop(session);
    soon(path.connection.closed()).await;
    wait_until("nothing is left of it", || {
        ours.known(&pair.b.local().id).is_none()
    })
    .await;
}

#[tokio::test]
async fn unused_sessions_are_evicted_for_new_ones() {
    let a = node(1, TIMEOUT);
    let all = &a.peers.sessions;
    let id = |n: usize| {
        let mut id = [9; 32];
        id[..8].copy_from_slice(&n.to_be_bytes());
        NodeId::from_bytes(id)
    };
    let mut guards: Vec<_> = (0..table::MAX_PEERS)
        .map(|n| all.get_or_open(id(n)).unwrap())
        .collect();
    assert!(matches!(
        all.get_or_open(id(1000)),
        Err(ConnectError::TooMany)
    ));
    guards.pop();
    assert!(all.get_or_open(id(1000)).is_ok());
    assert!(matches!(
        all.get_or_open(a.local().id),
        Err(ConnectError::SelfDial)
    ));
}

#[tokio::test]
async fn the_dialling_end_reports_the_kind_of_a_path_but_not_whether_it_is_relayed() {
    let pair = Pair::new();
    let connection = pair.path(PathKind::Punched).await.connection.clone();
    for (known, reported, expected) in [
        (PathKind::Punched, PathKind::Mapped, PathKind::Mapped),
        (PathKind::Punched, PathKind::Relayed, PathKind::Punched),
        (PathKind::Relayed, PathKind::Lan, PathKind::Relayed),
    ] {
        let path = PathInfo {
            kind: known,
            relay: None,
            remote: connection.remote_address(),
            dialled: false,
            reason: "for a test".into(),
            resources: None,
        };
        let path = Path::new(connection.clone(), path, 1);
        path.set_kind(reported);
        assert_eq!(path.kind(), expected, "{known}, reported as {reported}");
    }
}

#[tokio::test]
async fn two_hosts_that_hold_all_sessions_lose_one_to_a_new_peer() {
    let a = node(1, TIMEOUT);
    let call = |id: u8, host: u8| {
        let from = Source::of_host([66, host, 0, 1].into());
        a.peers
            .sessions
            .get_or_accept(NodeId::from_bytes([id; 32]), from)
    };
    let held: Vec<_> = (0..200).map_while(|id| call(id, id % 2).ok()).collect();
    assert_eq!(held.len(), 96);
    assert!(call(200, 9).is_ok());
    let ended = held
        .iter()
        .filter(|guard| guard.session().inner.lock().ended);
    assert_eq!(ended.count(), 1);
}

#[tokio::test]
async fn refused_peers_reserve_no_session_and_are_evicted_for_a_named_peer() {
    let a = node(1, TIMEOUT);
    let friend = NodeId::from_bytes([255; 32]);
    let protocol = Protocol::new("test/1").unwrap();
    let rule = move |peer| {
        if peer == friend {
            Admission::Named
        } else {
            Admission::Refused
        }
    };
    let _listener = a.listen_with(protocol.clone(), rule).unwrap();
    let accept = |id: u8| {
        a.peers.sessions.get_or_accept(
            NodeId::from_bytes([id; 32]),
            Source::of_host([8, id, 8, 8].into()),
        )
    };
    let request = |guard: &SessionGuard| {
        guard
            .session()
            .on_connect_request(ConnectionId(1), protocol.clone())
    };
    let strangers: Vec<_> = (0..112).flat_map(accept).collect();
    assert!(
        strangers
            .iter()
            .all(|stranger| request(stranger) == Answer::NotAdmitted)
    );
    // Its session is the only unused session, which further strangers would otherwise displace.
    drop(accept(255).unwrap());
    let _further: Vec<_> = (112..224).flat_map(accept).collect();
    assert_eq!(
        request(&a.peers.sessions.known(&friend).unwrap()),
        Answer::Accepted
    );
}

#[tokio::test]
async fn a_ban_of_its_host_ends_a_connection_that_has_lost_its_path() {
    let pair = Pair::new();
    let path = pair.path(PathKind::Lan).await;
    let (ours, theirs) = pair.connect().await;
    let _streams = opened(&ours, &theirs).await;
    path.connection.close(0_u32.into(), b"");
    wait_until("the path is gone", || theirs.path().borrow().kind.is_none()).await;

    let host = pair.a.local().address.sockets()[0].ip();
    let gate = &pair.b.state.admission.gate;
    gate.ban(host.into(), TIMEOUT).unwrap();
    assert_eq!(
        soon(theirs.closed()).await,
        connection::error::ConnectionError::NotAdmitted
    );
}
