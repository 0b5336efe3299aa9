//! The limits of a node's store for records of others, and their counters.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use kad_core::raw::{Config, Source};
use kad_core::{Key, Keypair, Parameters};
use kad_net::memory::{Conditions, Network};
use kad_node::{Node, NodeError, PutOptions};
use kad_store::{Limits, MIN_COUNTED_BYTES, MemoryBackend, Scan, Store, StoredRecord};

/// Long enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

fn keypair(n: u8) -> Keypair {
    Keypair::from_secret(&[n; 32])
}

/// Public addresses, each in its own address group.
fn address(n: u8) -> SocketAddr {
    SocketAddr::from(([8, 8, n, 1], 4000))
}

/// The nth node, and the backend of its store.
async fn node(
    network: &Network,
    n: u8,
    limits: Limits,
    repair: Duration,
) -> (Node<SocketAddr>, Arc<MemoryBackend>) {
    let mut config = Config::for_network(&Parameters::default());
    config.repair_interval = repair;
    let transport = network.join(keypair(n).node_id(), address(n));
    let mut builder = Node::builder().config(config);
    if n > 1 {
        builder = builder.bootstrap(address(1));
    }
    let backend = Arc::new(MemoryBackend::default());
    if !limits.has_shares {
        builder = builder.network_kind(kad_node::NetworkKind::Own);
    }
    let builder = builder.limits(limits).store(backend.clone());
    let node = builder.spawn_with(keypair(n), transport).await.unwrap();
    if n > 1 {
        node.joined().await.unwrap();
    }
    (node, backend)
}

fn held(backend: &Arc<MemoryBackend>) -> Vec<StoredRecord> {
    let store = Store::open(backend.clone(), Limits::default()).unwrap();
    store.reader().scan(&Scan::all(1000)).unwrap().records
}

const LONG_INTERVAL: Duration = Duration::from_secs(3600);

#[tokio::test]
async fn a_full_store_retains_what_it_has_acknowledged_and_counts_its_refusals() {
    let network = Network::new(1, Conditions::default());
    let (first, _) = node(&network, 1, Limits::default(), LONG_INTERVAL).await;
    let small = Limits {
        max_bytes: 5 * MIN_COUNTED_BYTES + 200,
        ..Limits::default()
    };
    let (second, backend) = node(&network, 2, small, LONG_INTERVAL).await;
    let mut keys: Vec<Key> = Vec::new();
    for n in 0..20 {
        let options = PutOptions::default().wait_for_all(true).min_copies(1);
        let stored = first.put(format!("value {n}"), options).await.unwrap();
        assert_eq!(stored.copies.full, u16::from(n >= 5));
        keys.push(stored.key);
    }
    let mut earliest = keys[..5].to_vec();
    earliest.sort_unstable();
    let records = held(&backend);
    assert_eq!(
        records
            .iter()
            .map(|record| record.slot.key)
            .collect::<Vec<_>>(),
        earliest
    );
    let sender = Source::of(first.local());
    assert!(
        records
            .iter()
            .all(|record| record.source == sender && record.own.is_none())
    );
    let storage = second.stats().await.unwrap().storage;
    assert_eq!(storage.records, 5);
    assert_eq!(
        (storage.full_store, storage.free_bytes),
        (15, 0),
        "{storage:?}"
    );

    // Pins count against the limit, but pinning a stored record takes no space.
    let pin = PutOptions::default().pin(true);
    let refused = second.put("its own", pin).await;
    assert!(matches!(refused, Err(NodeError::StoreFull)), "{refused:?}");
    second.put("value 0", pin).await.unwrap();
    let storage = second.stats().await.unwrap().storage;
    assert_eq!(
        (storage.records, storage.pinned_bytes),
        (5, MIN_COUNTED_BYTES)
    );
}

#[tokio::test]
async fn an_address_group_at_its_limit_is_refused_and_others_are_not() {
    let network = Network::new(2, Conditions::default());
    let (first, _) = node(&network, 1, Limits::default(), LONG_INTERVAL).await;
    let limits = Limits {
        max_bytes: 10 * MIN_COUNTED_BYTES,
        has_shares: true,
        ..Limits::default()
    };
    let (second, backend) = node(&network, 2, limits, LONG_INTERVAL).await;
    let (third, _) = node(&network, 3, Limits::default(), LONG_INTERVAL).await;
    let options = PutOptions::default().wait_for_all(true);
    for n in 0..8 {
        first.put(format!("of one {n}"), options).await.unwrap();
    }
    third.put("of another", options).await.unwrap();
    let sent_by = |node: &Node<SocketAddr>| {
        let source = Source::of(node.local());
        held(&backend)
            .iter()
            .filter(|record| record.source == source)
            .count()
    };
    assert_eq!((sent_by(&first), sent_by(&third)), (3, 1));
    let storage = second.stats().await.unwrap().storage;
    assert_eq!(storage.full_source, 5, "{storage:?}");
}

#[tokio::test]
async fn fetched_records_count_towards_the_share_of_the_peer_that_served_them() {
    let network = Network::new(3, Conditions::default());
    let (first, _) = node(&network, 1, Limits::default(), LONG_INTERVAL).await;
    let (second, _) = node(&network, 2, Limits::default(), LONG_INTERVAL).await;
    for n in 0..5 {
        let options = PutOptions::default().wait_for_all(true);
        first.put(format!("value {n}"), options).await.unwrap();
    }
    let (third, backend) = node(&network, 3, Limits::default(), Duration::from_secs(1)).await;
    // Each check waits for the driver, so this is no busy loop.
    let waiting = async { while third.stats().await.unwrap().storage.records < 5 {} };
    tokio::time::timeout(TIMEOUT, waiting)
        .await
        .expect("it never fetches them");
    let peers = [&first, &second].map(|node| Source::of(node.local()));
    assert!(
        held(&backend)
            .iter()
            .all(|record| peers.contains(&record.source))
    );
}

#[tokio::test]
async fn the_writer_takes_the_copy_of_a_chunk_that_a_full_holder_refuses() {
    let network = Network::new(1, Conditions::default());
    let mut nodes = Vec::new();
    for (n, max_storage) in [(1, 100_000_000), (2, 100_000), (3, 100_000_000)] {
        let builder = Node::builder()
            .network_kind(kad_node::NetworkKind::Own)
            .copies(2)
            .max_storage(max_storage);
        let builder = (1..n)
            .map(address)
            .fold(builder, kad_node::Builder::bootstrap);
        let node = builder
            .spawn_with(keypair(n), network.join(keypair(n).node_id(), address(n)))
            .await
            .unwrap();
        assert_eq!(node.joined().await.is_ok(), n > 1);
        nodes.push(node);
    }
    // The writer is the last node in the order of some of these chunks.
    let file: Vec<u8> = (0..16)
        .flat_map(|chunk| vec![chunk; kad_core::raw::MAX_VALUE])
        .collect();
    let stored = nodes[2]
        .files()
        .put(&file[..], Default::default(), |_| ())
        .await
        .unwrap();
    assert_eq!(stored.copies.copies, 2);
}
