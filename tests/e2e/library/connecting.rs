//! Applications that connect through their nodes, by id alone.

use std::time::Duration;

use kad_net::quic;
use kad_node::net::{ConnectError, Connection};
use kad_node::{ModePolicy, Node, Peer, Protocol};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

/// Long enough for a busy machine: a peer record is published about ten seconds after its node has
/// joined.
const TIMEOUT: Duration = Duration::from_secs(60);

async fn with_timeout<T>(step: impl Future<Output = T>) -> T {
    timeout(TIMEOUT, step).await.expect("it takes too long")
}

async fn first() -> (Node, Peer) {
    let node = Node::builder()
        .listen("127.0.0.1:0".parse().unwrap())
        .spawn()
        .await
        .unwrap();
    let peer = node.local().address.to_string().parse().unwrap();
    (node, peer)
}

async fn joined(peer: &Peer, client_mode: bool) -> Node {
    let node = Node::builder()
        .listen("127.0.0.1:0".parse().unwrap())
        .bootstrap(peer.clone())
        .mode(if client_mode {
            ModePolicy::Client
        } else {
            ModePolicy::Auto
        })
        .spawn()
        .await
        .unwrap();
    node.joined().await.unwrap();
    node
}

fn protocol(name: &str) -> Protocol {
    Protocol::new(name).unwrap()
}

/// Waits until the peer has published its addresses.
async fn connect(node: &Node, peer: &Node, name: &str) -> Connection {
    with_timeout(async {
        loop {
            match node.connect(peer.id(), protocol(name)).await {
                Ok(connection) => return connection,
                Err(ConnectError::NotFound { .. }) => tokio::task::yield_now().await,
                Err(error) => panic!("{error}"),
            }
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_is_reached_by_its_id_and_announces_when_it_stops() {
    let (first, peer) = first().await;
    let dialler = joined(&peer, true).await;
    let target = joined(&peer, true).await;
    let listener = target.listen(protocol("echo/1")).unwrap();
    let serving = tokio::spawn(async move {
        let connection = listener.accept().await.unwrap();
        let mut stream = connection.accept().await.unwrap();
        let mut received = Vec::new();
        stream.read_to_end(&mut received).await.unwrap();
        stream.write_all(&received).await.unwrap();
        stream.shutdown().await.unwrap();
        let datagram = connection.read_datagram().await.unwrap();
        connection.send_datagram(&datagram).unwrap();
        // The other end closes it.
        connection.closed().await;
        connection.peer()
    });
    let connection = connect(&dialler, &target, "echo/1").await;
    assert_eq!(
        (connection.peer(), connection.is_dialled()),
        (target.id(), true)
    );
    let mut stream = connection.open().await.unwrap();
    stream.write_all(b"hello").await.unwrap();
    stream.shutdown().await.unwrap();
    let mut echo = String::new();
    with_timeout(stream.read_to_string(&mut echo))
        .await
        .unwrap();
    assert_eq!(echo, "hello");
    connection.send_datagram(b"ping").unwrap();
    assert_eq!(
        with_timeout(connection.read_datagram()).await.unwrap(),
        "ping"
    );
    assert!(connection.path().borrow().kind.is_some());
    connection.close().await;
    assert_eq!(with_timeout(serving).await.unwrap(), dialler.id());

    // The listener is gone, the node is not.
    let refused = dialler
        .connect(target.id(), protocol("echo/1"))
        .await
        .unwrap_err();
    assert!(
        matches!(
            refused,
            ConnectError::Transport(quic::ConnectError::NotListening { .. })
        ),
        "{refused}"
    );
    target.shutdown().await.unwrap();
    let other = joined(&peer, true).await;
    let stopped = other
        .connect(target.id(), protocol("echo/1"))
        .await
        .unwrap_err();
    assert!(matches!(stopped, ConnectError::Stopped { .. }), "{stopped}");
    for node in [dialler, other, first] {
        node.shutdown().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_learns_immediately_that_a_node_has_shut_down_with_a_connection() {
    let (first, peer) = first().await;
    let dialler = joined(&peer, true).await;
    let listener = first.listen(protocol("test/1")).unwrap();
    let connection = connect(&dialler, &first, "test/1").await;
    let theirs = with_timeout(listener.accept()).await.unwrap();
    drop(connection);
    dialler.shutdown().await.unwrap();
    // A lost path would be noticed after fifteen seconds.
    let ended = timeout(Duration::from_secs(10), theirs.closed()).await;
    assert_eq!(ended, Ok(quic::ConnectionError::ClosedByPeer));
    first.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_that_restarted_at_another_address_is_found_by_its_new_peer_record() {
    let (first, peer) = first().await;
    let dialler = joined(&peer, true).await;
    let key = kad_node::identity::generate().unwrap();
    let start_target = || async {
        let node = Node::builder()
            .keypair(key.clone())
            .listen("127.0.0.1:0".parse().unwrap())
            .bootstrap(peer.clone())
            .mode(ModePolicy::Client)
            .spawn()
            .await
            .unwrap();
        node.joined().await.unwrap();
        let listener = node.listen(protocol("test/1")).unwrap();
        (node, listener)
    };
    let (target, _listener) = start_target().await;
    drop(connect(&dialler, &target, "test/1").await);
    let old_address = target.local().address.clone();
    // A power failure leaves its peer record unchanged, which `dialler` has just cached.
    assert!(kad_node::unstable::Internals::of(&target).blackhole());
    let (target, _listener) = start_target().await;
    assert_ne!(target.local().address, old_address);
    // Less than the TTL of the cached peer record.
    let again = timeout(Duration::from_secs(45), async {
        loop {
            match dialler.connect(target.id(), protocol("test/1")).await {
                Ok(connection) => return connection,
                // Dials to the old address fail until the new peer record is published.
                Err(ConnectError::Transport(_)) => tokio::task::yield_now().await,
                Err(error) => panic!("{error}"),
            }
        }
    })
    .await
    .expect("it takes too long");
    assert_eq!(again.peer(), target.id());
    for node in [dialler, target, first] {
        node.shutdown().await.unwrap();
    }
}

#[tokio::test]
async fn impossible_connections_fail_with_a_descriptive_error() {
    let (first, peer) = first().await;
    let node = joined(&peer, true).await;
    let name = protocol("echo/1");
    let unknown = kad_node::identity::generate().unwrap().node_id();
    let error = node.connect(unknown, name.clone()).await.unwrap_err();
    assert!(matches!(error, ConnectError::NotFound { .. }), "{error}");
    assert!(error.to_string().contains("check the id"));
    let error = node.connect(node.id(), name.clone()).await.unwrap_err();
    assert!(
        matches!(error, ConnectError::Transport(quic::ConnectError::SelfDial)),
        "{error}"
    );
    let listener = node.listen(name.clone()).unwrap();
    assert!(matches!(
        node.listen(name.clone()),
        Err(ConnectError::Listen(_))
    ));
    drop(listener);
    node.listen(name).unwrap();
    node.shutdown().await.unwrap();
    first.shutdown().await.unwrap();
}
