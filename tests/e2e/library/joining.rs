//! Joining, leaving and finding each other again, in virtual time and over memory.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use kad_core::{Key, Keypair, NodeId, QueryError};
use kad_net::memory::{Conditions, Network};
use kad_node::{JoinState, ModePolicy, Node, NodeError, PutOptions};
use tokio::time::{Instant, sleep, timeout};

const MINUTE: Duration = Duration::from_secs(60);

fn network() -> Network {
    let delay = Duration::from_millis(1)..=Duration::from_millis(3);
    Network::new(1, Conditions { delay, loss: 0.0 })
}

fn id(n: u8) -> NodeId {
    Keypair::from_secret(&[n; 32]).node_id()
}

fn address(n: u8) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::new(10, 0, 0, n), 4000))
}

/// Starts a node with key `n` at address `at`. Its bootstrap node is at address 1.
async fn node_at(network: &Network, n: u8, at: u8, mode: ModePolicy) -> Node<SocketAddr> {
    let transport = network.join(id(n), address(at));
    let mut builder = Node::builder().mode(mode);
    if at != 1 {
        builder = builder.bootstrap(address(1));
    }
    let keypair = Keypair::from_secret(&[n; 32]);
    builder.spawn_with(keypair, transport).await.unwrap()
}

async fn server(network: &Network, n: u8) -> Node<SocketAddr> {
    let node = node_at(network, n, n, ModePolicy::Server).await;
    if n != 1 {
        node.joined().await.unwrap();
    }
    node
}

async fn servers(network: &Network, count: u8) -> Vec<Node<SocketAddr>> {
    let mut nodes = Vec::new();
    for n in 1..=count {
        nodes.push(server(network, n).await);
    }
    sleep(MINUTE).await;
    nodes
}

async fn knows(node: &Node<SocketAddr>, id: NodeId) -> bool {
    let contacts = node.contacts().await.unwrap();
    contacts.iter().any(|(_, contact)| contact.id == id)
}

/// How long a new client takes to join, and for a lookup. It writes nothing: virtual time does not
/// wait for the threads of the stores.
async fn measure_client(network: &Network, n: u8) -> (Duration, Duration) {
    let began = Instant::now();
    let client = node_at(network, n, n, ModePolicy::Client).await;
    client.joined().await.unwrap();
    let joined = began.elapsed();
    client.closest(Key::default()).await.unwrap();
    let used = began.elapsed() - joined;
    client.shutdown().await.unwrap();
    (joined, used)
}

#[tokio::test(start_paused = true)]
async fn a_node_that_shuts_down_cleanly_is_returned_by_no_peer_and_delays_none() {
    let network = network();
    let mut nodes = servers(&network, 6).await;
    let before = measure_client(&network, 20).await;
    let stopped = nodes.pop().unwrap();
    stopped.shutdown().await.unwrap();
    for node in &nodes {
        assert!(!knows(node, stopped.id()).await);
    }
    let after = measure_client(&network, 21).await;
    eprintln!("a client joins and works in {before:?}, and after a node has stopped in {after:?}");
    let slack = Duration::from_millis(50);
    assert!(after.0 < before.0 + slack && after.1 < before.1 + slack);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_was_killed_delays_no_client_that_joins() {
    let network = network();
    let nodes = servers(&network, 6).await;
    assert!(network.disconnect(address(6)));
    let (joined, used) = measure_client(&network, 20).await;
    eprintln!("a client joins in {joined:?}, and works in {used:?}");
    assert!(joined < Duration::from_millis(300), "{joined:?}");
    drop(nodes);
}

#[tokio::test(start_paused = true)]
async fn two_partitions_merge_after_their_bootstrap_node_restarted_without_contacts() {
    let network = network();
    let old = servers(&network, 4).await;
    // Another node at its address has no contacts, so a node that joins through it finds none.
    let first = node_at(&network, 9, 1, ModePolicy::Server).await;
    let newcomer = server(&network, 10).await;
    assert!(!knows(&newcomer, id(2)).await);
    let began = Instant::now();
    let merged = async {
        loop {
            let mut all = true;
            for one in old[1..].iter().chain([&first, &newcomer]) {
                for n in [2, 3, 4, 9, 10] {
                    all &= one.id() == id(n) || knows(one, id(n)).await;
                }
            }
            if all {
                break;
            }
            sleep(Duration::from_secs(5)).await;
        }
    };
    timeout(60 * MINUTE, merged).await.expect("two networks");
    eprintln!("one network again after {:?}", began.elapsed());
}

/// Asks until nodes answer: on a busy machine, virtual time may run ahead of the threads of their
/// stores.
async fn retry_until_answered<T>(ask: impl AsyncFn() -> Result<T, NodeError>) -> T {
    loop {
        match ask().await {
            Err(NodeError::Query(QueryError::Unanswered)) => {}
            answer => return answer.unwrap(),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn queries_right_after_the_start_wait_for_the_first_contact() {
    let network = network();
    let nodes = servers(&network, 3).await;
    let stored =
        retry_until_answered(async || nodes[0].put("a value", PutOptions::default()).await).await;
    let client = node_at(&network, 20, 20, ModePolicy::Client).await;
    assert_eq!(client.join_state(), JoinState::Joining);
    let found = retry_until_answered(async || client.get(stored.key).await).await;
    let found = found.expect("it was stored");
    assert_eq!(found.bytes[..], *b"a value");
    // Without peers, they fail once that is detected.
    let lost = network.join(id(21), address(21));
    let lost = Node::builder()
        .bootstrap(address(99))
        .spawn_with(Keypair::from_secret(&[21; 32]), lost);
    let lost = lost.await.unwrap();
    let asked = timeout(MINUTE, lost.closest(Key::default()))
        .await
        .expect("it waits for ever");
    asked.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn a_node_is_found_again_after_a_copy_with_its_key_has_stopped_and_after_it_has_moved() {
    let network = network();
    let nodes = servers(&network, 6).await;
    let (original, others) = nodes.split_last().unwrap();
    let copy = node_at(&network, 6, 60, ModePolicy::Server).await;
    copy.joined().await.unwrap();
    copy.closest(Key::default()).await.unwrap();
    sleep(MINUTE).await;
    copy.shutdown().await.unwrap();
    // Within a refresh interval, the original sends a request to each of its contacts.
    sleep(60 * MINUTE).await;
    for node in others {
        let contacts = node.contacts().await.unwrap();
        let known = contacts
            .iter()
            .find(|(_, contact)| contact.id == original.id());
        assert_eq!(known.map(|(_, contact)| contact.address), Some(address(6)));
    }
    // A node whose address changes is found at the new one at once.
    assert!(network.disconnect(address(6)));
    let moved = node_at(&network, 6, 61, ModePolicy::Server).await;
    moved.joined().await.unwrap();
    sleep(Duration::from_secs(10)).await;
    for node in others {
        let contacts = node.contacts().await.unwrap();
        let known = contacts
            .iter()
            .find(|(_, contact)| contact.id == moved.id());
        assert_eq!(known.map(|(_, contact)| contact.address), Some(address(61)));
    }
}
