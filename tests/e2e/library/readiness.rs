//! A node is ready, or healthy, only when it has its records.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt as _;
use futures::future::join_all;
use kad_core::{Contact, Key, Kind};
use kad_net::memory::MemoryTransport;
use kad_net::{Answer, Inbound, Transport, TransportStats};
use kad_node::diagnostics::{HealthState, NotReady};
use kad_node::testing::{self, AccessLink, Network};
use kad_node::{Builder, ModePolicy, NetworkKind, Node, Peer};
use kad_store::MemoryBackend;
use tokio::time::timeout;

use super::quorums::start;
use crate::support::{DAY, MINUTE, keypair, noise, on_loopback, with_k};

const KINDS: [NetworkKind; 3] = [
    NetworkKind::Cluster,
    NetworkKind::Private,
    NetworkKind::Open,
];

/// The pairs of a test take about 5 s over this link.
const SLOW_LINK: AccessLink = AccessLink::mbit(1, 1, 10);
const PAIRS: usize = 60;
const VALUE_BYTES: usize = 10_000;

/// The time within which a node with an intact disk is ready.
const SECONDS: Duration = Duration::from_secs(5);

/// The frame number of COMPARE.
const COMPARE: u8 = 0x05;

fn of_kind(kind: NetworkKind) -> Builder {
    Node::builder().network_kind(kind)
}

async fn three_behind_slow_links(network: &Network, kind: NetworkKind) -> Vec<Node> {
    let mut nodes = Vec::new();
    for _ in 0..3 {
        let node = network.start_behind(of_kind(kind), SLOW_LINK).await;
        nodes.push(node.unwrap());
    }
    network.sleep(MINUTE).await;
    nodes
}

/// Writes pairs that their writer does not republish, and returns their keys.
async fn write(node: &Node, prefix: &str) -> BTreeSet<Key> {
    let mut keys = BTreeSet::new();
    for number in 0..PAIRS {
        let put = node.put(format!("{prefix}{number}"), noise(1, VALUE_BYTES));
        keys.insert(put.ttl(DAY).wait_for_all().await.unwrap().key);
    }
    keys
}

/// The number of these pairs that are not in the store of a node.
async fn missing(node: &Node, keys: &BTreeSet<Key>) -> usize {
    let records = node.local_store().records(Some(Kind::KeyValue));
    let held: BTreeSet<_> = records
        .map_ok(|record| record.entry.key)
        .try_collect()
        .await
        .unwrap();
    keys.difference(&held).count()
}

/// Asks as an impatient probe does, and returns the time until the node is ready.
async fn until_ready(network: &Network, node: &Node) -> Duration {
    let began = network.elapsed();
    while let Err(error) = node.diagnostics().ready().await {
        assert!(network.elapsed() < began + 2 * MINUTE, "{error}");
        network.sleep(Duration::from_millis(20)).await;
    }
    network.elapsed() - began
}

async fn until_healthy(network: &Network, node: &Node) {
    let healthy = async {
        while node.diagnostics().health().await.unwrap().state() != HealthState::Healthy {
            network.sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(2 * MINUTE, healthy).await.unwrap();
}

fn wipe(builder: Builder) -> Builder {
    builder.store(Arc::new(MemoryBackend::default()))
}

/// Starts a machine again with an empty disk, and so with a new key.
async fn replace_disk(network: &Network, node: &Node, number: u16) -> Node {
    let replace = |builder: Builder| wipe(builder.keypair(keypair(number)));
    network.restart_with(node, replace).await.unwrap()
}

#[test]
fn no_pair_is_lost_when_three_disks_are_replaced_as_soon_as_each_node_is_ready_or_healthy() {
    for kind in KINDS {
        for waits_for_health in [false, true] {
            testing::run(1, async |network| {
                let mut nodes = three_behind_slow_links(&network, kind).await;
                let keys = write(&nodes[0], "key").await;
                for (node, number) in nodes.iter_mut().zip(0..) {
                    *node = replace_disk(&network, node, number).await;
                    if waits_for_health {
                        until_healthy(&network, node).await;
                    } else {
                        until_ready(&network, node).await;
                    }
                    assert_eq!(missing(node, &keys).await, 0, "{kind}: {number}");
                }
            });
        }
    }
}

#[test]
fn a_node_whose_new_disk_is_too_small_is_ready_only_while_two_other_nodes_have_space() {
    for kind in [NetworkKind::Cluster, NetworkKind::Private] {
        testing::run(1, async |network| {
            let nodes = start(&network, 3, of_kind(kind)).await;
            let keys = write(&nodes[0], "key").await;
            let small = |builder| wipe(builder).max_storage((PAIRS * VALUE_BYTES / 2) as u64);

            let first = network.restart_with(&nodes[2], small).await.unwrap();
            until_ready(&network, &first).await;
            assert!(missing(&first, &keys).await > 0);

            let second = network.restart_with(&nodes[1], small).await.unwrap();
            for _ in 0..20 {
                network.sleep(MINUTE).await;
                let ready = second.diagnostics().ready().await;
                assert!(matches!(ready, Err(NotReady::Full)), "{kind}: {ready:?}");
            }
            let health = second.diagnostics().health().await.unwrap();
            assert_eq!(health.state(), HealthState::Degraded);

            let larger = |builder: Builder| builder.max_storage(1 << 30);
            let second = network.restart_with(&second, larger).await.unwrap();
            until_ready(&network, &second).await;
            assert_eq!(missing(&second, &keys).await, 0);
        });
    }
}

#[test]
fn a_node_whose_clock_makes_it_refuse_records_is_ready_only_once_the_clock_is_set() {
    for kind in [NetworkKind::Cluster, NetworkKind::Private] {
        for offset in [-3600, 30 * 86_400] {
            testing::run(1, async |network| {
                let nodes = start(&network, 3, of_kind(kind)).await;
                let keys = write(&nodes[0], "key").await;
                network.set_clock_offset(&nodes[2], offset);
                let node = network.restart_with(&nodes[2], wipe).await.unwrap();
                let ready = node.diagnostics().ready().await;
                assert!(ready.is_err(), "{kind}, {offset}");
                network.sleep(MINUTE).await;
                let ready = node.diagnostics().ready().await;
                assert!(matches!(ready, Err(NotReady::WrongClock)), "{ready:?}");

                network.set_clock_offset(&node, 0);
                until_ready(&network, &node).await;
                assert_eq!(missing(&node, &keys).await, 0, "{kind}, {offset}");
            });
        }
    }
}

#[test]
fn a_node_that_was_killed_during_its_first_fetch_is_ready_only_with_all_pairs() {
    for kind in KINDS {
        testing::run(2, async |network| {
            let nodes = three_behind_slow_links(&network, kind).await;
            let keys = write(&nodes[0], "key").await;
            let new = replace_disk(&network, &nodes[2], 0).await;
            while missing(&new, &keys).await == PAIRS {
                let result = new.diagnostics().ready().await;
                assert!(matches!(result, Err(NotReady::Fetching)), "{result:?}");
            }
            assert!(missing(&new, &keys).await > 0);

            let restarted = network.restart(&new).await.unwrap();
            until_ready(&network, &restarted).await;
            assert_eq!(missing(&restarted, &keys).await, 0, "{kind}");
        });
    }
}

/// The store of a node that was down is also that of a restored backup.
#[test]
fn a_node_that_was_down_or_cut_off_is_ready_only_with_the_pairs_that_it_has_missed() {
    for kind in KINDS {
        for restarts in [true, false] {
            testing::run(3, async |network| {
                let mut nodes = three_behind_slow_links(&network, kind).await;
                let mut node = nodes.remove(2);
                write(&nodes[0], "old").await;
                until_ready(&network, &node).await;

                network.disconnect(&node);
                node.get("old0").await.ok();
                network.sleep(MINUTE).await;
                let keys = write(&nodes[0], "new").await;
                assert!(node.diagnostics().ready().await.is_err(), "{kind}");
                if restarts {
                    node = network.restart(&node).await.unwrap();
                } else {
                    network.reconnect(&node);
                }

                until_ready(&network, &node).await;
                assert_eq!(missing(&node, &keys).await, 0, "{kind}, {restarts}");
            });
        }
    }
}

#[test]
fn a_node_with_an_intact_disk_is_ready_within_seconds_also_under_constant_writes() {
    for kind in KINDS {
        testing::run(4, async |network| {
            let nodes = start(&network, 4, of_kind(kind)).await;
            let keys = write(&nodes[0], "key").await;
            let writing = join_all((0..5).map(async |writer| {
                for number in 0.. {
                    let key = format!("{writer}/{}", number % 20);
                    nodes[0].put(key, "v").ttl(DAY).await.unwrap();
                }
            }));
            let restarting = async {
                let restarted = network.restart(&nodes[1]).await.unwrap();
                assert!(until_ready(&network, &restarted).await < SECONDS, "{kind}");

                let new = replace_disk(&network, &nodes[2], 0).await;
                until_ready(&network, &new).await;
                assert_eq!(missing(&new, &keys).await, 0, "{kind}");
                until_healthy(&network, &new).await;

                // Neither the writes nor a further machine take a node out of its load balancer.
                network.start(of_kind(kind)).await.unwrap();
                for _ in 0..20 {
                    assert_eq!(until_ready(&network, &new).await, Duration::ZERO);
                    network.sleep(Duration::from_millis(100)).await;
                }
            };
            tokio::select! {
                _ = writing => {}
                () = restarting => {}
            }
        });
    }
}

/// Checks that a replaced disk has all pairs of the earlier disk when its node is ready.
fn replace_and_restart_among(count: usize, k: u16, kind: NetworkKind) {
    testing::run(5, async |network| {
        let nodes = start(&network, count, with_k(k).network_kind(kind)).await;
        let node = &nodes[count / 2];
        let mut keys = BTreeSet::new();
        for number in 0..10 * count / usize::from(k) {
            let put = nodes[0].put(number.to_string(), "v").ttl(DAY);
            let key = put.wait_for_all().await.unwrap().key;
            let closer = nodes
                .iter()
                .filter(|other| other.id().distance(key) < node.id().distance(key));
            if closer.count() < k.into() {
                keys.insert(key);
            }
        }
        assert!(keys.len() >= 3, "{}", keys.len());

        let restarted = network.restart(node).await.unwrap();
        let time = until_ready(&network, &restarted).await;
        assert!(time < 2 * SECONDS, "{kind}: {time:?}");

        let wiped = network.restart_with(&restarted, wipe).await.unwrap();
        until_ready(&network, &wiped).await;
        assert_eq!(missing(&wiped, &keys).await, 0, "{kind}");
    });
}

#[test]
fn a_node_that_holds_a_part_of_the_keys_is_ready_with_that_part() {
    for kind in KINDS {
        replace_and_restart_among(30, 5, kind);
    }
}

#[test]
#[ignore = "slow: .ci/long histories"]
fn a_node_among_a_thousand_is_ready_within_seconds_and_only_with_its_pairs() {
    for kind in [NetworkKind::Private, NetworkKind::Open] {
        replace_and_restart_among(1000, 20, kind);
    }
}

#[test]
fn new_nodes_that_join_together_do_not_take_each_other_for_the_holders() {
    for kind in KINDS {
        testing::run(6, async |network| {
            let nodes = three_behind_slow_links(&network, kind).await;
            let keys = write(&nodes[0], "key").await;
            let join = async |_| {
                let node = network.start(of_kind(kind)).await.unwrap();
                until_ready(&network, &node).await;
                assert_eq!(missing(&node, &keys).await, 0, "{kind}");
            };
            join_all((0..4).map(join)).await;
        });
    }
}

#[test]
fn a_founder_and_nodes_that_start_together_are_ready_and_so_are_nodes_that_store_nothing() {
    for kind in KINDS {
        testing::run(7, async |network| {
            let founder = network.start(of_kind(kind)).await.unwrap();
            assert_eq!(until_ready(&network, &founder).await, Duration::ZERO);
            network.crash(&founder).await;

            let addresses = [1, 2, 3].map(|host| SocketAddr::from(([11, host, 0, 9], 4000)));
            let builder = addresses
                .into_iter()
                .fold(of_kind(kind), Builder::bootstrap);
            let spawn = async |address| network.spawn_at(address, builder.clone()).await.unwrap();
            let nodes = join_all(addresses.map(spawn)).await;
            for node in &nodes {
                assert!(until_ready(&network, node).await < SECONDS, "{kind}");
            }

            write(&nodes[0], "key").await;
            for builder in [
                builder.clone().mode(ModePolicy::Client),
                builder.clone().stores(false),
            ] {
                let node = network.start_behind(builder, SLOW_LINK).await.unwrap();
                assert_eq!(until_ready(&network, &node).await, Duration::ZERO, "{kind}");
            }
        });
    }
}

#[test]
fn a_first_node_with_a_new_disk_is_not_ready_from_its_first_peer_until_it_has_its_pairs() {
    testing::run(8, async |network| {
        let nodes = three_behind_slow_links(&network, NetworkKind::Cluster).await;
        let keys = write(&nodes[0], "key").await;
        let address = network.address(&nodes[0]);
        let builder = of_kind(NetworkKind::Cluster);
        let first = network.spawn_at(address, builder).await.unwrap();
        while first.peers().list().await.unwrap().is_empty() {
            network.sleep(Duration::from_millis(100)).await;
        }
        until_ready(&network, &first).await;
        assert_eq!(missing(&first, &keys).await, 0);
    });
}

#[test]
fn empty_nodes_are_not_ready_while_they_fetch_from_a_node_that_returns_after_them() {
    testing::run(9, async |network| {
        let nodes = three_behind_slow_links(&network, NetworkKind::Private).await;
        let keys = write(&nodes[0], "key").await;
        join_all(nodes.iter().map(|node| network.crash(node))).await;
        let first = network.restart_with(&nodes[0], wipe).await.unwrap();
        network.restart_with(&nodes[1], wipe).await.unwrap();
        until_ready(&network, &first).await;

        network.restart(&nodes[2]).await.unwrap();
        while first.diagnostics().ready().await.is_ok() {
            let stats = first.diagnostics().stats().await.unwrap();
            assert!(network.elapsed() < 5 * MINUTE, "{stats:?}");
            network.sleep(Duration::from_millis(100)).await;
        }
        assert!(missing(&first, &keys).await > 0);
        until_ready(&network, &first).await;
        assert_eq!(missing(&first, &keys).await, 0);
    });
}

/// Drops each COMPARE while its flag is set, as an overloaded node does.
struct Overloaded(MemoryTransport, Arc<AtomicBool>);

impl Transport for Overloaded {
    type Address = SocketAddr;
    type Reply = <MemoryTransport as Transport>::Reply;
    type Error = <MemoryTransport as Transport>::Error;

    async fn accept(&self) -> Option<Inbound<SocketAddr, Self::Reply>> {
        loop {
            let inbound = self.0.accept().await?;
            if inbound.frame[1] != COMPARE || !self.1.load(Ordering::Relaxed) {
                return Some(inbound);
            }
        }
    }

    fn local(&self) -> Contact<SocketAddr> {
        self.0.local()
    }

    async fn identify(&self, address: &SocketAddr) -> Result<Contact<SocketAddr>, Self::Error> {
        self.0.identify(address).await
    }

    async fn request(&self, to: &Contact<SocketAddr>, frame: Bytes) -> Result<Answer, Self::Error> {
        self.0.request(to, frame).await
    }

    async fn close(&self) {
        self.0.close().await;
    }

    fn stats(&self) -> TransportStats {
        self.0.stats()
    }
}

#[test]
fn a_minority_that_fails_each_comparison_delays_readiness_and_a_majority_prevents_it() {
    for kind in KINDS {
        testing::run(10, async |network| {
            let first = start(&network, 1, of_kind(kind)).await.remove(0);
            let flags = [(); 2].map(|()| Arc::new(AtomicBool::new(false)));
            for (flag, host) in flags.iter().zip(1..) {
                let builder = of_kind(kind).bootstrap(network.address(&first));
                let address = ([99, host, 0, 1], 4000).into();
                let wrap = |transport| Overloaded(transport, flag.clone());
                network.spawn_wrapped(address, builder, wrap).await.unwrap();
            }
            network.sleep(MINUTE).await;

            flags[0].store(true, Ordering::Relaxed);
            let node = network.restart(&first).await.unwrap();
            assert!(until_ready(&network, &node).await < MINUTE, "{kind}");

            // Probes cannot keep the node busy meanwhile.
            flags[1].store(true, Ordering::Relaxed);
            let node = network.restart(&node).await.unwrap();
            let until = network.elapsed() + 2 * MINUTE;
            while network.elapsed() < until {
                assert!(node.diagnostics().ready().await.is_err(), "{kind}");
                network.sleep(Duration::from_millis(20)).await;
            }
            let repairs = node.diagnostics().stats().await.unwrap().core.repairs;
            assert!(repairs < 15, "{kind}: {repairs}");
        });
    }
}

#[tokio::test]
async fn a_new_node_whose_bootstrap_name_has_no_address_is_not_ready() {
    // No resolver is asked for a name with an empty label.
    let name: Peer = "kad..invalid:4000".parse().unwrap();
    let builder = on_loopback().network_kind(NetworkKind::Cluster);
    let node = builder.bootstrap(name).spawn().await.unwrap();
    node.joined().await.unwrap_err();
    let result = node.diagnostics().ready().await;
    assert!(matches!(result, Err(NotReady::NotJoined(_))), "{result:?}");
}

#[test]
fn a_node_that_has_lost_all_peers_reports_neither_their_number_nor_their_clocks() {
    testing::run(11, async |network| {
        let nodes = start(&network, 8, with_k(4).network_kind(NetworkKind::Private)).await;
        let stats = async || nodes[0].diagnostics().stats().await.unwrap().core;
        network.sleep(5 * MINUTE).await;
        let before = stats().await;
        assert!(before.network_size.is_some() && before.clock_offset.is_some());

        for node in &nodes[1..] {
            node.shutdown().await.unwrap();
        }
        let after = stats().await;
        assert_eq!((after.network_size, after.clock_offset), (None, None));
    });
}
