//! Stores of a cluster that go back in time: restored backups, and machines that were away.

use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt as _;
use futures::future::join_all;
use kad_node::cluster::RecoverError;
use kad_node::testing::{self, Network};
use kad_node::{Builder, Change, ModePolicy, Node, Pair, Watch};
use kad_store::MemoryBackend;
use tokio::time::timeout;

use crate::support::machines::{
    PROMOTION_DELAY, address, copy_of, found, machine, replace_disk, sizes,
};
use crate::support::{MINUTE, repair, value_of};

/// More pairs than one page of a sweep has.
const PAIRS: usize = 300;

fn run(test: impl AsyncFnOnce(Network)) {
    testing::run(1, async |network| {
        network.set_latency(Duration::from_millis(30)..=Duration::from_millis(70));
        test(network).await;
    });
}

async fn found_on_disks(network: &Network) -> (Vec<Node>, [Arc<MemoryBackend>; 3]) {
    let disks: [Arc<MemoryBackend>; 3] = Default::default();
    let mut nodes = Vec::new();
    for (number, disk) in disks.iter().enumerate() {
        let builder = machine(number).store(disk.clone());
        let builder = (0..3).map(address).fold(builder, Builder::bootstrap);
        nodes.push(network.spawn_at(address(number), builder).await.unwrap());
    }
    network.sleep(MINUTE).await;
    (nodes, disks)
}

async fn fill(node: &Node) {
    let pairs = (0..PAIRS).map(|number| (number.to_string(), "value"));
    node.put_many(pairs).wait_for_all().await.unwrap();
}

/// Deletes the pairs with odd numbers, and drops their tombstones.
async fn delete_half(network: &Network, node: &Node) {
    let delete = async |number: usize| node.delete(number.to_string()).await.unwrap();
    join_all((1..PAIRS).step_by(2).map(delete)).await;
    network.sleep(2 * MINUTE).await;
    let dropped = node.pairs().drop_tombstones(MINUTE).await.unwrap();
    assert!(dropped.replicas >= 3 * PAIRS as u64 / 2);
}

async fn assert_has_half(node: &Node) {
    let check = async |number: usize| {
        let value = value_of(node, &number.to_string()).await;
        assert_eq!(value.is_some(), number.is_multiple_of(2), "{number}");
    };
    for first in (0..PAIRS).step_by(100) {
        join_all((first..first + 100).map(check)).await;
    }
}

async fn assert_has_set_aside_half(node: &Node) {
    let records: Vec<_> = node.set_aside().records().try_collect().await.unwrap();
    assert_eq!(records.len(), PAIRS / 2);
    for record in records {
        let number: usize = str::from_utf8(&record.name).unwrap().parse().unwrap();
        assert_eq!((number % 2, &record.value.unwrap()[..]), (1, &b"value"[..]));
    }
}

#[test]
fn a_backup_from_before_a_drop_of_tombstones_revives_no_pair() {
    run(async |network| {
        let (mut nodes, disks) = found_on_disks(&network).await;
        fill(&nodes[0]).await;
        let backup = copy_of(&disks[2]);
        delete_half(&network, &nodes[0]).await;

        network.crash(&nodes[2]).await;
        let builder = machine(2).store(backup).bootstrap(address(0));
        nodes[2] = network.spawn_at(address(2), builder).await.unwrap();
        join_all(nodes.iter().map(assert_has_half)).await;

        network.sleep(MINUTE).await;
        assert_eq!(sizes(&nodes[2]).await, (3, 3));
        repair(&nodes).await;
        network.crash(&nodes[0]).await;
        assert_has_half(&nodes[1]).await;
        assert_has_set_aside_half(&nodes[2]).await;
    });
}

#[test]
fn a_recovery_beside_a_backup_from_before_a_drop_revives_no_pair() {
    run(async |network| {
        let (nodes, disks) = found_on_disks(&network).await;
        fill(&nodes[0]).await;
        let backup = copy_of(&disks[2]);
        delete_half(&network, &nodes[0]).await;

        network.crash(&nodes[1]).await;
        network.crash(&nodes[2]).await;
        let restored = replace_disk(&network, &nodes[2], backup).await;
        network.sleep(MINUTE).await;
        let refused = restored.cluster().recover().await;
        assert!(
            matches!(refused, Err(RecoverError::Outdated)),
            "{refused:?}"
        );

        nodes[0].cluster().recover().await.unwrap();
        network.sleep(MINUTE).await;
        assert_eq!(sizes(&restored).await, (2, 2));
        assert_has_half(&nodes[0]).await;
        assert_has_set_aside_half(&restored).await;
    });
}

#[test]
fn a_voter_that_was_away_blocks_no_drop_of_tombstones_and_revives_no_pair() {
    for is_restarted in [false, true] {
        run(async |network| {
            let mut nodes = found(&network, 0..4).await;
            network.sleep(PROMOTION_DELAY).await;
            fill(&nodes[0]).await;
            network.disconnect(&nodes[3]);
            network.sleep(PROMOTION_DELAY + MINUTE).await;
            assert_eq!(sizes(&nodes[0]).await, (3, 4));
            delete_half(&network, &nodes[0]).await;

            network.reconnect(&nodes[3]);
            if is_restarted {
                nodes[3] = network.restart(&nodes[3]).await.unwrap();
            }
            repair(&nodes[3..]).await;
            network.sleep(PROMOTION_DELAY + MINUTE).await;
            assert_eq!(sizes(&nodes[0]).await, (4, 4));
            repair(&nodes).await;
            join_all(nodes.iter().map(assert_has_half)).await;
            assert_has_set_aside_half(&nodes[3]).await;
        });
    }
}

async fn next_value(watch: &mut Watch<Change<Pair>>) -> Pair {
    loop {
        if let Ok(Change::Written(pair)) = timeout(2 * MINUTE, watch.next()).await.unwrap().unwrap()
        {
            return pair;
        }
    }
}

#[test]
fn readers_and_watches_follow_a_restore_of_all_machines() {
    run(async |network| {
        let (mut nodes, disks) = found_on_disks(&network).await;
        let builder = Node::builder().mode(ModePolicy::Client);
        let client = network.start(builder).await.unwrap();
        client.put("flag", "good").wait_for_all().await.unwrap();
        let backups = disks.each_ref().map(|disk| copy_of(disk));

        nodes[0].put("flag", "bad").wait_for_all().await.unwrap();
        client.put("later", "bad").await.unwrap();
        assert_eq!(value_of(&client, "flag").await.unwrap(), "bad");
        let mut running = client.watch("flag").unwrap();
        let bad = next_value(&mut running).await;

        join_all(nodes.iter().map(|node| network.crash(node))).await;
        for (node, backup) in nodes.iter_mut().zip(backups) {
            *node = replace_disk(&network, node, backup).await;
        }
        network.sleep(MINUTE).await;

        let mut resumed = nodes[1].watch("flag").unwrap().after(bad.version);
        assert_eq!(next_value(&mut resumed).await.value, "good");
        assert_eq!(next_value(&mut running).await.value, "good");
        for reader in [&client, &nodes[0], &nodes[2]] {
            assert_eq!(value_of(reader, "flag").await.unwrap(), "good");
            assert_eq!(value_of(reader, "later").await, None);
            network.sleep(MINUTE).await;
        }
    });
}
