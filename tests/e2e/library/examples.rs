//! Runs the examples that need Unix, or that share their types with further tests.

#![allow(clippy::print_stdout)] // They print.

#[path = "../../../kad-node/examples/sqlite.rs"]
mod sqlite;
#[path = "../../../kad-node/examples/unix_datagrams.rs"]
mod unix_datagrams;

use kad_core::Key;
use kad_net::WireAddress as _;
use kad_node::Node;
use kad_store::{Limits, Scan, Store};

use self::sqlite::SqliteBackend;

#[test]
fn nodes_store_and_connect_over_a_medium_other_than_udp() {
    unix_datagrams::main().unwrap();
}

#[test]
fn a_backend_on_sqlite_passes_the_conformance_tests_and_serves_two_nodes() {
    sqlite::main().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn eight_nodes_on_sqlite_have_their_records_after_a_restart() {
    const NODES: usize = 8;
    let folder = tempfile::tempdir().unwrap();
    let open = |number: usize| {
        SqliteBackend::open(folder.path().join(format!("{number}.sqlite"))).unwrap()
    };
    let held = |number| -> Vec<Key> {
        let store = Store::open(open(number), Limits::default()).unwrap();
        let (entries, _) = store.reader().entries(&Scan::all(1000)).unwrap();
        entries.into_iter().map(|(slot, _)| slot.key).collect()
    };
    let start = async |number: usize, first: Option<&Node>| {
        let builder = Node::builder()
            .listen("127.0.0.1:0".parse().unwrap())
            .data(folder.path().join(number.to_string()))
            .store(open(number));
        let builder = match first {
            Some(first) => builder.bootstrap(first.local().address.sockets()[0]),
            None => builder,
        };
        let node = builder.spawn().await.unwrap();
        if first.is_some() {
            node.joined().await.unwrap();
        }
        node
    };
    let mut nodes = vec![start(0, None).await];
    for number in 1..NODES {
        nodes.push(start(number, nodes.first()).await);
    }
    let mut keys = Vec::new();
    for number in 0..40 {
        let stored = nodes[number % NODES]
            .immutable()
            .put(format!("value {number}"))
            .wait_for_all()
            .await;
        keys.push(stored.unwrap().key);
    }
    let ids: Vec<_> = nodes.iter().map(Node::id).collect();
    for node in nodes {
        node.shutdown().await.unwrap();
    }
    for number in 0..NODES {
        let held = held(number);
        assert!(
            keys.iter().all(|key| held.contains(key)),
            "node {number} holds all of them"
        );
    }
    assert!(!folder.path().join("0/records.redb").exists());

    let mut nodes = vec![start(0, None).await];
    for number in 1..NODES {
        nodes.push(start(number, nodes.first()).await);
    }
    assert!(
        nodes.iter().map(Node::id).eq(ids),
        "the identity is in the data directory"
    );
    for (number, key) in keys.into_iter().enumerate() {
        let found = nodes[(number + 3) % NODES]
            .immutable()
            .get(key)
            .await
            .unwrap();
        assert_eq!(found.unwrap().bytes, format!("value {number}"));
    }
    for node in nodes {
        node.shutdown().await.unwrap();
    }
}
