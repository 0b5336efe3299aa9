//! Acknowledged records are durable: a node still has them after `kill -9`.

use std::time::Duration;

use futures::stream::{self, StreamExt as _};
use kad_core::Key;
use kad_node::{ModePolicy, Node};

use crate::command::process::{DEADLINE, Daemon};

/// Values to store; the test ends before the last one.
const VALUES: usize = 2000;
/// Puts at a time, so that flushes are shared, and one is in progress when the node is killed.
const CONCURRENT: usize = 32;
/// Acknowledgements of a node until it is killed.
const KILLED_AFTER: usize = 300;

fn value(n: usize) -> Vec<u8> {
    let mut value = vec![n as u8; 512];
    value[..8].copy_from_slice(&n.to_be_bytes());
    value
}

async fn client(bootstrap: &str) -> Node {
    let builder = Node::builder()
        .mode(ModePolicy::Client)
        .bootstrap(bootstrap.parse::<kad_node::Peer>().unwrap());
    let node = builder.spawn().await.unwrap();
    tokio::time::timeout(DEADLINE, node.joined())
        .await
        .unwrap()
        .unwrap();
    node
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_records_survive_kill_9() {
    let dir = tempfile::tempdir().unwrap();
    let mut peers = Daemon::network(2);
    let mut victim = Daemon::with_data(dir.path(), Some(&peers[0]));
    victim.wait_for_log("joined the network");
    peers[0].wait_for_contact(&victim.id);

    // The keys that the killed node has acknowledged.
    let mut acknowledged_keys: Vec<(usize, Key)> = Vec::new();
    let node = client(&peers[0].address).await;
    let mut puts = stream::iter(0..VALUES)
        .map(|n| {
            // The two nodes without a disk are a quorum, and may always answer first.
            let put = node
                .immutable()
                .put(value(n))
                .ttl(Duration::from_secs(3600));
            async move { (n, put.wait_for_all().await) }
        })
        .buffer_unordered(CONCURRENT);
    let mut killed = false;
    let mut after = 0;
    while let Some((n, stored)) = puts.next().await {
        let stored = stored.unwrap();
        if stored
            .holders
            .iter()
            .any(|holder| holder.id.to_string() == victim.id)
        {
            acknowledged_keys.push((n, stored.key));
        }
        if !killed && acknowledged_keys.len() >= KILLED_AFTER {
            victim.kill();
            killed = true;
        }
        after += usize::from(killed);
        // Puts that were in progress may still return its last acknowledgements.
        if after > 2 * CONCURRENT {
            break;
        }
    }
    drop(puts);
    assert!(
        killed && acknowledged_keys.len() >= KILLED_AFTER,
        "it was killed too late"
    );
    assert!(acknowledged_keys.len() < VALUES);
    node.shutdown().await.unwrap();
    for peer in &mut peers {
        peer.kill();
    }

    // The other nodes are stopped, so all values come from its disk.
    let victim = Daemon::with_data(dir.path(), None);
    let node = client(&victim.address).await;
    for (n, key) in &acknowledged_keys {
        let found = tokio::time::timeout(DEADLINE, node.immutable().get(*key))
            .await
            .unwrap()
            .unwrap();
        let found = found.unwrap_or_else(|| panic!("value {n} was acknowledged and is lost"));
        assert_eq!(found.bytes, value(*n));
    }
    node.shutdown().await.unwrap();
}
