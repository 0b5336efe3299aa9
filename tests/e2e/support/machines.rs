//! The machines of a cluster in virtual time, whose disks can be wiped, backed up and restored.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use kad_node::cluster::{MachineRole, Roster};
use kad_node::testing::Network;
use kad_node::{Builder, NetworkKind, Node};
use kad_store::{Backend as _, Change, Commit, MemoryBackend, Table};

use super::{MINUTE, keypair};

pub(crate) const PROMOTION_DELAY: Duration = Duration::from_secs(600);

pub(crate) fn address(number: usize) -> SocketAddr {
    (
        [10, 2, (number / 200) as u8, (number % 200) as u8 + 1],
        4000,
    )
        .into()
}

/// A node with the defaults of a daemon, and the key that goes with its number.
pub(crate) fn machine(number: usize) -> Builder {
    Node::builder()
        .network_kind(NetworkKind::Cluster)
        .keypair(keypair(number as u16))
        .promotion_delay(PROMOTION_DELAY)
}

/// Starts machines whose bootstrap nodes are all of them.
pub(crate) async fn found(network: &Network, numbers: std::ops::Range<usize>) -> Vec<Node> {
    let mut nodes = Vec::new();
    for number in numbers.clone() {
        let builder = numbers
            .clone()
            .map(address)
            .fold(machine(number), Builder::bootstrap);
        nodes.push(network.spawn_at(address(number), builder).await.unwrap());
    }
    network.sleep(MINUTE).await;
    nodes
}

/// Starts a machine that joins through the machine with the number `first`.
pub(crate) async fn add(network: &Network, number: usize, first: usize) -> Node {
    let builder = machine(number).bootstrap(address(first));
    network.spawn_at(address(number), builder).await.unwrap()
}

pub(crate) async fn roster(node: &Node) -> Roster {
    node.cluster().roster().await.unwrap().unwrap()
}

/// The numbers of voters and of all machines.
pub(crate) async fn sizes(node: &Node) -> (usize, usize) {
    let machines = roster(node).await.machines;
    let voters = machines
        .iter()
        .filter(|machine| machine.role == MachineRole::Voter);
    (voters.count(), machines.len())
}

/// A copy of a disk, as a snapshot of the file system makes it.
pub(crate) fn copy_of(disk: &MemoryBackend) -> Arc<MemoryBackend> {
    let mut changes = Vec::new();
    for table in Table::ALL {
        let rows = disk
            .range(table, &[][..]..&[0xff; 200][..], usize::MAX)
            .unwrap();
        changes.extend(rows.into_iter().map(|(key, value)| Change {
            table,
            key,
            value: Some(value),
        }));
    }

    let copy = MemoryBackend::default();
    let commit = Commit {
        expected: 0,
        next: disk.version().unwrap(),
        changes: &changes,
    };
    copy.commit(commit).unwrap();
    Arc::new(copy)
}

/// Crashes a node, and starts it again on another disk.
pub(crate) async fn replace_disk(network: &Network, node: &Node, disk: Arc<MemoryBackend>) -> Node {
    network
        .restart_with(node, |builder| builder.store(disk))
        .await
        .unwrap()
}
