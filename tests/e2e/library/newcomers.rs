//! Outside a cluster, new nodes do not deny the pairs of the earlier holders.

use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;
use kad_node::testing::{self, AccessLink, Network};
use kad_node::{Builder, NetworkKind, Node};

use crate::support::{MINUTE, socket};

const PAIRS: usize = 10;

async fn start_holders(network: &Network, builder: &Builder, link: AccessLink) -> Vec<Node> {
    let mut holders = Vec::new();
    for _ in 0..3 {
        holders.push(network.start_behind(builder.clone(), link).await.unwrap());
    }
    network.sleep(2 * MINUTE).await;
    for number in 0..PAIRS {
        let put = holders[0].put(number.to_string(), "kept");
        put.wait_for_all().await.unwrap();
    }
    holders
}

/// Starts nodes concurrently, which all join through `first`.
async fn start_through(network: &Network, builder: &Builder, first: &Node, count: u8) -> Vec<Node> {
    let start = async |number| {
        let builder = builder.clone().bootstrap(socket(first));
        let address = ([41, number, 0, 1], 4000).into();
        network.spawn_at(address, builder).await.unwrap()
    };
    join_all((0..count).map(start)).await
}

/// The number of pairs that a node finds. Its other reads must fail.
async fn count_found(reader: &Node) -> usize {
    let reads = (0..PAIRS).map(async |number| reader.get(number.to_string()).await);
    let pairs = Vec::from_iter(join_all(reads).await.into_iter().flatten());
    assert!(pairs.iter().all(Option::is_some), "a pair is denied");
    pairs.len()
}

#[test]
fn four_newcomers_deny_no_pair_of_three_distant_holders() {
    for kind in [NetworkKind::Open, NetworkKind::Private] {
        for milliseconds in [300, 900] {
            testing::run(milliseconds, async |network| {
                let builder = Node::builder().network_kind(kind);
                let link = AccessLink {
                    round_trip: Duration::from_millis(milliseconds),
                    ..AccessLink::IDEAL
                };
                start_holders(&network, &builder, link).await;
                let first = network.start(builder.clone()).await.unwrap();
                let others = start_through(&network, &builder, &first, 3).await;

                for seconds in [0, 1, 5, 30, 120] {
                    network.sleep(Duration::from_secs(seconds)).await;
                    join_all(others.iter().map(count_found)).await;
                }
                assert_eq!(count_found(&others[2]).await, PAIRS);
            });
        }
    }
}

#[test]
fn newcomers_deny_no_pair_while_the_holders_are_silent_for_seconds() {
    for kind in [NetworkKind::Open, NetworkKind::Private] {
        testing::run(1, async |network| {
            network.set_latency(Duration::from_millis(50)..=Duration::from_millis(50));
            let builder = Node::builder().network_kind(kind);
            let holders = start_holders(&network, &builder, AccessLink::IDEAL).await;
            let newcomers = start_through(&network, &builder, &holders[0], 8).await;
            join_all(newcomers.iter().map(Node::joined)).await;

            network.partition(&holders);
            for _ in 0..3 {
                join_all(newcomers.iter().map(count_found)).await;
                network.sleep(Duration::from_secs(5)).await;
            }
            network.heal();
            network.sleep(3 * MINUTE).await;
            assert_eq!(count_found(&newcomers[0]).await, PAIRS);
        });
    }
}

/// Starts three nodes that list each other and one of the holders, which are cut off.
async fn start_beside_silent_holders(network: &Network, builder: &Builder) -> [Vec<Node>; 2] {
    network.set_latency(Duration::from_millis(50)..=Duration::from_millis(50));
    let holders = start_holders(network, builder, AccessLink::IDEAL).await;
    network.partition(&holders);

    let addresses = [0, 1, 2].map(|number| SocketAddr::from(([41, number, 0, 1], 4000)));
    let builder = builder.clone().bootstrap(socket(&holders[0]));
    let builder = addresses.into_iter().fold(builder, Builder::bootstrap);
    let start = async |address| network.spawn_at(address, builder.clone()).await.unwrap();
    [holders, join_all(addresses.map(start)).await]
}

#[test]
fn newcomers_that_reach_only_each_other_deny_no_pair_of_a_late_bootstrap_node() {
    for kind in [NetworkKind::Open, NetworkKind::Private] {
        for seconds in [3, 20, 45] {
            testing::run(seconds, async |network| {
                let builder = Node::builder().network_kind(kind);
                let [_holders, newcomers] = start_beside_silent_holders(&network, &builder).await;
                let read_for = async |seconds| {
                    let end = network.elapsed() + Duration::from_secs(seconds);
                    while network.elapsed() < end {
                        join_all(newcomers.iter().map(count_found)).await;
                        network.sleep(Duration::from_millis(300)).await;
                    }
                };

                read_for(seconds).await;
                network.heal();
                read_for(15).await;
                for newcomer in &newcomers {
                    assert_eq!(count_found(newcomer).await, PAIRS);
                }
            });
        }
    }
}

#[test]
fn newcomers_write_without_a_dead_bootstrap_node_and_give_it_up_after_a_minute() {
    for kind in [NetworkKind::Open, NetworkKind::Private] {
        testing::run(1, async |network| {
            let builder = Node::builder().network_kind(kind);
            let [_holders, newcomers] = start_beside_silent_holders(&network, &builder).await;
            newcomers[0].put("new", "value").await.unwrap();
            assert!(newcomers[1].get("new").await.unwrap().is_some());
            assert!(newcomers[1].get("missing").await.is_err());

            network.sleep(MINUTE + Duration::from_secs(10)).await;
            assert!(newcomers[1].get("missing").await.unwrap().is_none());
        });
    }
}

#[test]
fn pairs_are_found_in_the_minutes_after_100_nodes_have_joined_three() {
    testing::run(1, async |network| {
        network.set_latency(Duration::from_millis(50)..=Duration::from_millis(50));
        let holders = start_holders(&network, &Node::builder(), AccessLink::IDEAL).await;
        let newcomers = start_through(&network, &Node::builder(), &holders[0], 100).await;
        for reader in newcomers.iter().take(6) {
            network.sleep(MINUTE).await;
            assert_eq!(count_found(reader).await, PAIRS, "{:?}", network.elapsed());
        }
    });
}
