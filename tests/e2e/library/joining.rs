//! Joining, leaving and finding each other again.

use std::net::SocketAddr;
use std::time::Duration;

use kad_core::{Key, NodeId};
use kad_node::diagnostics::JoinState;
use kad_node::testing::{self, Network};
use kad_node::{Builder, ModePolicy, Node};
use tokio::time::timeout;

use crate::support::{HOUR, MINUTE, eventually_within, socket};

/// A node whose only bootstrap node is `first`.
fn through(first: &Node) -> Builder {
    Node::builder().bootstrap(socket(first))
}

async fn join(network: &Network, builder: Builder) -> Node {
    let node = network.start(builder).await.unwrap();
    node.joined().await.unwrap();
    node
}

/// Servers that have joined through the first server a minute ago.
async fn servers(network: &Network, count: usize) -> Vec<Node> {
    network.set_latency(Duration::from_millis(1)..=Duration::from_millis(3));
    let mut nodes = vec![network.start(Node::builder()).await.unwrap()];
    for _ in 1..count {
        nodes.push(join(network, through(&nodes[0])).await);
    }
    network.sleep(MINUTE).await;
    nodes
}

async fn knows(node: &Node, id: NodeId) -> bool {
    let contacts = node.peers().contacts().await.unwrap();
    contacts.iter().any(|(_, contact)| contact.id == id)
}

/// How long a new client takes to join, and for a lookup.
async fn measure_client(network: &Network, first: &Node) -> (Duration, Duration) {
    let began = network.elapsed();
    let client = join(network, through(first).mode(ModePolicy::Client)).await;
    let joined = network.elapsed() - began;
    client.closest(Key::default()).await.unwrap();
    let used = network.elapsed() - began - joined;
    client.shutdown().await.unwrap();
    (joined, used)
}

#[test]
fn a_node_that_shuts_down_cleanly_is_returned_by_no_peer_and_delays_none() {
    testing::run(1, async |network| {
        let mut nodes = servers(&network, 6).await;
        let before = measure_client(&network, &nodes[0]).await;
        let stopped = nodes.pop().unwrap();
        stopped.shutdown().await.unwrap();
        for node in &nodes {
            assert!(!knows(node, stopped.id()).await);
        }
        let after = measure_client(&network, &nodes[0]).await;
        eprintln!(
            "a client joins and works in {before:?}, and after a node has stopped in {after:?}"
        );
        let slack = Duration::from_millis(50);
        assert!(after.0 < before.0 + slack && after.1 < before.1 + slack);
    });
}

#[test]
fn a_node_that_was_killed_delays_no_client_that_joins() {
    testing::run(1, async |network| {
        let nodes = servers(&network, 6).await;
        network.crash(&nodes[5]).await;
        let (joined, used) = measure_client(&network, &nodes[0]).await;
        eprintln!("a client joins in {joined:?}, and works in {used:?}");
        assert!(joined < Duration::from_millis(300), "{joined:?}");
    });
}

#[test]
fn two_partitions_merge_after_their_bootstrap_node_restarted_without_contacts() {
    testing::run(1, async |network| {
        let old = servers(&network, 4).await;
        // Another node at its address has no contacts, so a node that joins through it finds none.
        let address = socket(&old[0]);
        let first = network.spawn_at(address, Node::builder()).await.unwrap();
        let newcomer = join(&network, through(&first)).await;
        assert!(!knows(&newcomer, old[1].id()).await);
        let began = network.elapsed();
        let all = [&old[1], &old[2], &old[3], &first, &newcomer];
        eventually_within(HOUR, "the networks merge", async || {
            let mut is_merged = true;
            for one in all {
                for other in all {
                    is_merged &= one.id() == other.id() || knows(one, other.id()).await;
                }
            }
            is_merged
        })
        .await;
        eprintln!("one network again after {:?}", network.elapsed() - began);
    });
}

#[test]
fn queries_right_after_the_start_wait_for_the_first_contact() {
    testing::run(1, async |network| {
        let nodes = servers(&network, 3).await;
        let stored = nodes[0].immutable().put("a value").await.unwrap();
        let address = |host| SocketAddr::from(([8, 8, 8, host], 4000));
        let client = through(&nodes[0]).mode(ModePolicy::Client);
        let client = network.spawn_at(address(1), client).await.unwrap();
        assert_eq!(client.diagnostics().join_state(), JoinState::Joining);
        let found = client.immutable().get(stored.key).await.unwrap();
        let found = found.expect("it was stored");
        assert_eq!(found.bytes[..], *b"a value");
        // Without peers, they fail once that is detected.
        let lost = Node::builder().bootstrap(address(99));
        let lost = network.spawn_at(address(2), lost).await.unwrap();
        let asked = timeout(MINUTE, lost.closest(Key::default()))
            .await
            .expect("it waits for ever");
        asked.unwrap_err();
    });
}

#[test]
fn a_node_is_found_again_after_a_copy_with_its_key_has_stopped_and_after_it_has_moved() {
    testing::run(1, async |network| {
        let nodes = servers(&network, 6).await;
        let (original, others) = nodes.split_last().unwrap();
        let same_key = through(&nodes[0]).keypair(original.keypair().clone());
        let copy = join(&network, same_key.clone()).await;
        copy.closest(Key::default()).await.unwrap();
        network.sleep(MINUTE).await;
        copy.shutdown().await.unwrap();
        // Within a refresh interval, the original sends a request to each of its contacts.
        network.sleep(HOUR).await;
        for node in others {
            let contacts = node.peers().contacts().await.unwrap();
            let known = contacts
                .iter()
                .find(|(_, contact)| contact.id == original.id());
            assert_eq!(
                known.map(|(_, contact)| contact.address.clone()),
                Some(original.local().address.clone())
            );
        }
        // A node whose address changes is found at the new one immediately.
        network.crash(original).await;
        let moved = join(&network, same_key).await;
        network.sleep(Duration::from_secs(10)).await;
        for node in others {
            let contacts = node.peers().contacts().await.unwrap();
            let known = contacts
                .iter()
                .find(|(_, contact)| contact.id == moved.id());
            assert_eq!(
                known.map(|(_, contact)| contact.address.clone()),
                Some(moved.local().address.clone())
            );
        }
    });
}

#[test]
fn a_small_open_network_is_whole_again_seconds_after_a_partition() {
    for seconds in [20, 45, 100] {
        testing::run(seconds, async |network| {
            let nodes = network.start_many(4, Node::builder()).await.unwrap();
            network.sleep(MINUTE).await;
            network.partition(&nodes[..2]);
            let began = network.elapsed();
            while network.elapsed() - began < Duration::from_secs(seconds) {
                let _ = tokio::join!(nodes[0].put("a", "1"), nodes[2].put("c", "1"));
                network.sleep(Duration::from_secs(1)).await;
            }

            network.heal();
            network.sleep(Duration::from_secs(12)).await;
            nodes[0].put("key", "value").await.unwrap();
            assert!(nodes[2].get("key").await.unwrap().is_some(), "{seconds}");
        });
    }
}
