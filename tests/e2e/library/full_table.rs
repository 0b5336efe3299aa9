//! A node with a full table among ordinary ones.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use kad_core::{Key, Keypair, NodeId, Parameters};
use kad_net::memory::{Conditions, Network};
use kad_node::{Builder, FullTable, Node, SpawnError, TableMode};

/// Contacts of an ordinary bucket, few enough that an ordinary node does not know all nodes.
const K: u16 = 4;

/// Long enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

fn address(n: u64) -> SocketAddr {
    SocketAddr::from(([10, 0, (n / 256) as u8, (n % 256) as u8], 4000))
}

fn builder() -> Builder {
    let parameters = Parameters {
        k: K,
        ..Parameters::default()
    };
    Node::builder().parameters(parameters)
}

/// The nth node of a network, which joins through the first.
async fn node(network: &Network, n: u64, table: TableMode) -> Node<SocketAddr> {
    let mut secret = [9; 32];
    secret[..8].copy_from_slice(&n.to_be_bytes());
    let keypair = Keypair::from_secret(&secret);
    let transport = network.join(keypair.node_id(), address(n));
    let mut builder = builder().table(table);
    if n > 1 {
        builder = builder.bootstrap(address(1));
    }
    let node = builder.spawn_with(keypair, transport).await.unwrap();
    if n > 1 {
        node.joined().await.unwrap();
    }
    node
}

async fn known(node: &Node<SocketAddr>) -> BTreeSet<NodeId> {
    let contacts = node.contacts().await.unwrap();
    contacts.into_iter().map(|(_, contact)| contact.id).collect()
}

/// Waits until a node has exactly these contacts.
async fn until_it_knows(node: &Node<SocketAddr>, expected: &BTreeSet<NodeId>) {
    let mut events = node.events();
    let waiting = async {
        while known(node).await != *expected {
            // The table is read after each event, so missed events do no harm.
            let _ = events.recv().await;
        }
    };
    if tokio::time::timeout(TIMEOUT, waiting).await.is_err() {
        let known = known(node).await;
        panic!(
            "it knows {} of {}",
            known.intersection(expected).count(),
            expected.len()
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crawls_fill_a_full_table_and_remove_dead_contacts() {
    let network = Network::new(1, Conditions::default());
    let mut others = Vec::new();
    for n in 1..=40 {
        others.push(node(&network, n, TableMode::Kademlia).await);
    }
    let quick = FullTable::default()
        .contacts(100)
        .crawl_interval(Duration::from_secs(1));
    let full = node(&network, 41, TableMode::Full(quick)).await;
    let all_ids: BTreeSet<NodeId> = others.iter().map(Node::id).collect();
    until_it_knows(&full, &all_ids).await;
    assert!(
        known(&others[7]).await.len() < 35,
        "the others are no test of anything"
    );

    // A node with a full table asks only the k nearest.
    let k = usize::from(K);
    for n in 0..20u64 {
        let target = Key::from_limbs([n << 59, n, n, n]);
        let closest = full.closest(target).await.unwrap();
        let mut nearest: Vec<NodeId> = all_ids.iter().copied().collect();
        nearest.sort_by_key(|id| id.distance(target));
        let found: Vec<NodeId> = closest.contacts.iter().map(|contact| contact.id).collect();
        assert_eq!(found, nearest[..k], "{closest:?}");
        // On a busy machine a late answer is hedged.
        assert!(closest.stats.requests <= 2 * u32::from(K), "{closest:?}");
    }

    for n in 28..=40 {
        assert!(network.disconnect(address(n)));
    }
    let with_ttl: BTreeSet<NodeId> = others[..27].iter().map(Node::id).collect();
    let closest = full.closest(Key::default()).await.unwrap();
    assert!(!closest.contacts.is_empty());
    assert!(
        closest
            .contacts
            .iter()
            .all(|contact| with_ttl.contains(&contact.id))
    );
    until_it_knows(&full, &with_ttl).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_node_of_a_network_also_learns_all_others() {
    let network = Network::new(3, Conditions::default());
    let quick = FullTable::default().crawl_interval(Duration::from_secs(1));
    let first = node(&network, 1, TableMode::Full(quick)).await;
    let mut others = Vec::new();
    for n in 2..=25 {
        others.push(node(&network, n, TableMode::Kademlia).await);
    }
    until_it_knows(&first, &others.iter().map(Node::id).collect()).await;
}

#[tokio::test]
async fn a_crawling_node_stops_when_its_last_handle_is_gone() {
    let network = Network::new(2, Conditions::default());
    let first = node(&network, 1, TableMode::Kademlia).await;
    let full = node(&network, 2, TableMode::full()).await;
    let mut events = full.events();
    drop(full);
    // The driver holds the other end of this; the crawler must not hold the driver.
    let ended = async { while events.recv().await.is_ok() {} };
    tokio::time::timeout(TIMEOUT, ended)
        .await
        .expect("the node goes on");
    first.shutdown().await.unwrap();
}

#[tokio::test]
async fn an_invalid_table_is_refused_with_its_bounds() {
    let full = FullTable::default();
    for (table, expected) in [
        (full.contacts(0), "1 to 49152"),
        (full.contacts(50_000), "1 to 49152"),
        (full.crawl_interval(Duration::ZERO), "at least a second"),
    ] {
        let loopback = "127.0.0.1:0".parse().unwrap();
        let spawned = builder().listen(loopback).table(TableMode::Full(table)).spawn();
        let error = spawned.await.expect_err("no such table");
        assert!(
            matches!(error, SpawnError::Table(_)) && error.to_string().contains(expected),
            "{error}"
        );
    }
}
