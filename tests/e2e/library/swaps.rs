//! The condition of a compare-and-swap is signed, so no holder or gateway can strip it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use futures::{FutureExt as _, TryStreamExt as _};
use kad_core::Verdict;
use kad_core::limits::Source;
use kad_core::record::Terms;
use kad_node::testing::{self, Network};
use kad_node::unstable::gateway;
use kad_node::{Change, Kind, NetworkKind, Node, NodeError, Record};

use super::horizons::{SALT, Stranger, of_kind, open, owner, profile, saved_profile, signed};
use super::quorums::start;
use crate::support::{DAY, MINUTE, repair};

/// Writes `base`, and signs a swap from it that is not sent.
async fn withheld_swap(network: &Network, node: &Node) -> Record {
    let put = node.signed().put(SALT, "base").owner(&owner()).ttl(DAY);
    let base = put.wait_for_all().await.unwrap().version;
    network.sleep(MINUTE).await;
    let terms = Terms {
        has_horizon: false,
        condition: Some(base),
    };
    signed(node, Some("stripped"), DAY, terms)
}

/// Wins against the withheld swap by its condition, although its version is smaller.
async fn write_rival(node: &Node, swap: &Record) {
    let base = swap.condition().unwrap();
    let put = node.signed().put(SALT, "rival").owner(&owner()).ttl(DAY);
    put.version(base + 1).expected(base).await.unwrap();
}

async fn stored_values(nodes: &[Node]) -> Vec<String> {
    let mut values = Vec::new();
    for node in nodes {
        let records = node.local_store().records(Some(Kind::Signed));
        let records: Vec<_> = records.try_collect().await.unwrap();
        values.extend(
            records
                .iter()
                .map(|record| String::from_utf8_lossy(&record.entry.value).into_owned()),
        );
    }
    values
}

#[test]
fn a_gateway_or_a_reader_cannot_store_a_swap_without_its_condition() {
    for kind in [NetworkKind::Open, NetworkKind::Cluster] {
        testing::run(1, async |network| {
            let nodes = start(&network, 5, of_kind(kind)).await;
            let swap = withheld_swap(&network, &nodes[0]).await;
            write_rival(&nodes[1], &swap).await;

            let page = Source::of_client([8, 8, 8, 8].into());
            for result in [
                gateway::put(&nodes[2], swap.clone(), None, page).await,
                nodes[2].put_record(swap.clone()).await,
            ] {
                assert!(
                    matches!(result, Err(NodeError::Conflict { .. })),
                    "{result:?}"
                );
            }
            assert_eq!(stored_values(&nodes).await, ["rival"; 5]);
        });
    }
}

#[test]
fn the_holders_of_an_open_network_refuse_a_swap_without_its_condition() {
    testing::run(2, async |network| {
        let nodes = start(&network, 8, open()).await;
        let swap = withheld_swap(&network, &nodes[0]).await;
        write_rival(&nodes[1], &swap).await;
        assert_eq!(saved_profile(&nodes[2]).await.condition(), swap.condition());

        for is_passed_on in [false, true] {
            let verdicts = Stranger::new(&network)
                .store(&nodes, &swap, is_passed_on)
                .await;
            assert!(
                verdicts
                    .iter()
                    .all(|verdict| matches!(verdict, Verdict::Conflict { .. })),
                "{verdicts:?}"
            );
            network.sleep(MINUTE).await;
            assert_eq!(stored_values(&nodes).await, ["rival"; 8]);
        }
    });
}

#[test]
fn a_stranger_that_passes_on_a_refused_swap_causes_fewer_messages_than_it_sends() {
    const SENT: usize = 200;
    testing::run(5, async |network| {
        let nodes = start(&network, 8, open()).await;
        let swap = withheld_swap(&network, &nodes[0]).await;
        write_rival(&nodes[1], &swap).await;
        network.set_latency(Duration::from_millis(5)..=Duration::from_millis(5));

        let caused = Arc::new(AtomicUsize::new(0));
        let addresses = Vec::from_iter(nodes.iter().map(|node| network.address(node)));
        network.observe({
            let caused = Arc::clone(&caused);
            move |_, delivery| {
                if delivery.from == addresses[0] && addresses.contains(&delivery.to) {
                    caused.fetch_add(1, Relaxed);
                }
            }
        });

        let stranger = Stranger::new(&network);
        for _ in 0..SENT {
            stranger.store(&nodes[..1], &swap, true).await;
            network.sleep(Duration::from_millis(50)).await;
        }
        let caused = caused.load(Relaxed);
        assert!((1..SENT / 2).contains(&caused), "{caused}");
    });
}

#[test]
fn a_swap_that_a_minority_serves_reaches_no_reader_and_is_repaired() {
    testing::run(3, async |network| {
        let nodes = start(&network, 12, open()).await;
        let swap = withheld_swap(&network, &nodes[0]).await;
        let (minority, majority) = nodes.split_at(3);
        for node in minority {
            network.disconnect(node);
        }
        write_rival(&majority[0], &swap).await;
        let mut watch = majority[1].signed().watch(owner().node_id(), SALT);
        assert!(
            matches!(watch.next().await, Some(Ok(Change::Written(found))) if found.value == "rival")
        );

        for node in minority {
            network.reconnect(node);
        }
        let verdicts = Stranger::new(&network).store(minority, &swap, false).await;
        assert_eq!(verdicts, [Verdict::Stored; 3]);

        for node in nodes.iter().rev() {
            assert_eq!(profile(node).await.unwrap(), "rival");
        }
        repair(&nodes).await;
        network.sleep(MINUTE).await;
        assert_eq!(stored_values(&nodes).await, ["rival"; 12]);
        assert!(watch.next().now_or_never().is_none());
    });
}

#[test]
fn swaps_of_which_none_has_a_quorum_end_with_one_value() {
    testing::run(4, async |network| {
        let nodes = start(&network, 9, open()).await;
        let terms = Terms {
            has_horizon: false,
            condition: withheld_swap(&network, &nodes[0]).await.condition(),
        };
        let mut swaps = Vec::new();
        for value in ["a", "b", "c"] {
            network.sleep(MINUTE).await;
            swaps.push(signed(&nodes[0], Some(value), DAY, terms));
        }
        for (third, swap) in nodes.chunks(3).zip(&swaps) {
            Stranger::new(&network).store(third, swap, false).await;
        }

        repair(&nodes).await;
        network.sleep(MINUTE).await;
        assert_eq!(stored_values(&nodes).await, ["c"; 9]);
    });
}
