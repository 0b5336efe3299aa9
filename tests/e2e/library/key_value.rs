//! The key-value store, in a deterministic simulation.

use std::time::Duration;

use futures::future::join_all;
use kad_core::record::{MAX_CLOCK_SKEW, MAX_KEY, MAX_SIGNED_VALUE};
use kad_core::{KeyValueVersion, Parameters};
use kad_node::testing::{self, Network};
use kad_node::{
    Builder, Bytes, Change, Kind, ModePolicy, NetworkKind, Node, NodeError, Pair, Record,
    RecordError, Watch,
};
use tokio::time::timeout;

use crate::support::{HOUR, MINUTE, eventually_within, leases, with_k};

const LONGEST: Duration = Duration::from_secs(4 * 3600);

/// A node of a network whose records live for at most four hours.
fn short_lived() -> Builder {
    Node::builder().parameters(Parameters::default().with_k(4).with_max_ttl(LONGEST))
}

async fn start(network: &Network, count: usize, builder: Builder) -> Vec<Node> {
    network.set_latency(Duration::from_millis(30)..=Duration::from_millis(70));
    network.start_many(count, builder).await.unwrap()
}

async fn put(node: &Node, key: &str, value: &str, ttl: Option<Duration>) -> u64 {
    node.put(key, value).ttl(ttl).await.unwrap().version
}

async fn get(node: &Node, key: &str) -> Option<Bytes> {
    node.get(key).await.unwrap().map(|pair| pair.value)
}

async fn next(watch: &mut Watch<Change<Pair>>) -> Change<Pair> {
    let change = timeout(2 * MINUTE, watch.next()).await;
    change.expect("a change").unwrap().unwrap()
}

#[test]
fn a_value_is_read_with_its_writer_in_networks_of_any_size() {
    for size in [1, 2, 3, 60] {
        testing::run(1, async |network| {
            let nodes = start(&network, size, Node::builder()).await;
            let writer = &nodes[size - 1];
            let key = [0xff; MAX_KEY];
            let value = vec![7; MAX_SIGNED_VALUE];
            assert_eq!(nodes[0].get(key).await.unwrap(), None);

            let first = writer.put(key, &value).await.unwrap();
            let pair = nodes[0].get(key).await.unwrap().unwrap();
            assert_eq!(pair.value, value);
            assert_eq!(pair.writer, writer.id());
            assert_eq!(pair.version, first.version);
            assert_eq!(first.previous, None);

            let deleted = nodes[0].delete(key).wait_for_all().await.unwrap();
            assert_eq!(deleted.previous, Some(first.version));
            assert_eq!(writer.get(key).await.unwrap(), None);
        });
    }
}

#[test]
fn a_key_a_value_or_a_ttl_that_is_too_long_is_one_error_and_writes_nothing() {
    testing::run(2, async |network| {
        let nodes = start(&network, 3, short_lived()).await;
        let too_long = Some(LONGEST + MINUTE);
        for (key, value, ttl, expected) in [
            (0, 1, None, RecordError::BadKeyLength),
            (MAX_KEY + 1, 1, None, RecordError::BadKeyLength),
            (1, MAX_SIGNED_VALUE + 1, None, RecordError::TooLarge),
            (1, 1, too_long, RecordError::BadTtl),
        ] {
            let put = nodes[0].put(vec![b'k'; key], vec![0; value]).ttl(ttl).await;
            assert!(
                matches!(put, Err(NodeError::Record(error)) if error == expected),
                "{put:?}"
            );
        }
        assert_eq!(get(&nodes[1], "k").await, None);
        assert_eq!(leases(&nodes[0]).await, []);
    });
}

#[test]
fn nodes_without_the_store_hold_no_pairs_and_do_not_hinder_the_others() {
    testing::run(3, async |network| {
        let without = start(&network, 4, Node::builder().key_value(false)).await;
        let with = start(&network, 2, Node::builder()).await;
        put(&with[0], "city", "Paris", None).await;
        network.sleep(3 * HOUR).await;
        assert_eq!(get(&with[1], "city").await.unwrap(), "Paris");
        for node in &without {
            assert_eq!(node.diagnostics().stats().await.unwrap().storage.records, 0);
            let read = node.get("city").await;
            assert!(
                matches!(read, Err(NodeError::Record(RecordError::UnknownKind))),
                "{read:?}"
            );
        }
    });
}

#[test]
fn twenty_writers_on_both_sides_of_a_partition_end_with_one_value_and_the_next_write_wins() {
    for seed in 1..=3 {
        testing::run(seed, async |network| {
            let nodes = start(&network, 20, with_k(8)).await;
            network.partition(&nodes[10..]);
            let race = nodes
                .iter()
                .map(|node| node.put("race", node.id().to_string()));
            let stored = join_all(race).await;
            assert!(stored.iter().any(Result::is_ok), "{stored:?}");
            network.sleep(MINUTE).await;
            network.heal();

            network.sleep(3 * HOUR).await;
            let values = join_all(nodes.iter().map(|node| get(node, "race"))).await;
            assert!(
                values[0].is_some() && values.iter().all(|value| *value == values[0]),
                "{values:?}"
            );
            let republishing = join_all(nodes.iter().map(leases)).await.concat();
            assert!(republishing.len() <= 1, "{republishing:?}");

            put(&nodes[3], "race", "last", None).await;
            for node in &nodes {
                assert_eq!(get(node, "race").await.unwrap(), "last");
            }
        });
    }
}

#[test]
fn the_next_write_wins_after_a_writer_has_sent_the_greatest_versions() {
    for honest_offset in [0, -30, 30] {
        testing::run(4, async |network| {
            let nodes = start(&network, 12, with_k(8)).await;
            let hostile = &nodes[0];
            let honest = network
                .start(with_k(8).mode(ModePolicy::Client))
                .await
                .unwrap();
            network.set_clock_offset(&honest, honest_offset);
            let sign = |version| {
                let draft = KeyValueVersion {
                    key: b"key",
                    version,
                    issued: network.now() + MAX_CLOCK_SKEW,
                    expiry: network.now() + MAX_CLOCK_SKEW + hostile.rules().max_ttl,
                    end: network.now() + HOUR,
                    value: Some(&[0xff; 100]),
                };
                Record::key_value(hostile.keypair(), &draft, hostile.rules(), network.now())
            };
            assert_eq!(sign(u64::MAX), Err(RecordError::FromTheFuture));
            let greatest = ((network.now() + MAX_CLOCK_SKEW).as_secs() + 1) * 1_000_000 - 1;
            hostile.put_record(sign(greatest).unwrap()).await.unwrap();

            assert!(put(&honest, "key", "honest", None).await > greatest);
            for node in &nodes {
                assert_eq!(
                    get(node, "key").await.unwrap(),
                    "honest",
                    "offset {honest_offset}"
                );
            }
        });
    }
}

#[test]
fn a_value_is_republished_with_its_version_also_after_a_crash() {
    testing::run(5, async |network| {
        let nodes = start(&network, 8, short_lived()).await;
        let version = put(&nodes[7], "city", "Paris", None).await;
        let writer = network.restart(&nodes[7]).await.unwrap();
        network.sleep(3 * LONGEST).await;
        assert_eq!(
            nodes[0].get("city").await.unwrap().unwrap().version,
            version
        );

        let [lease] = &leases(&writer).await[..] else {
            panic!("one lease")
        };
        assert_eq!(
            (lease.kind, &lease.name[..]),
            (Kind::KeyValue, &b"city"[..])
        );
        assert!(writer.local_store().end_lease(lease.slot()).await.unwrap());
        network.sleep(LONGEST + MINUTE).await;
        assert_eq!(get(&nodes[0], "city").await, None);
    });
}

#[test]
fn an_overwritten_or_deleted_value_is_not_republished_and_never_returns() {
    for mode in [ModePolicy::Server, ModePolicy::Client] {
        testing::run(6, async |network| {
            let nodes = start(&network, 8, short_lived()).await;
            let first = network.start(short_lived().mode(mode)).await.unwrap();
            let keys = ["overwritten", "deleted", "shortened"];
            for key in keys {
                put(&first, key, "old", None).await;
            }
            put(&first, "shortened", "new", Some(MINUTE)).await;
            network.crash(&first).await;
            put(&nodes[0], "overwritten", "new", Some(MINUTE)).await;
            nodes[1].delete("deleted").wait_for_all().await.unwrap();
            network.sleep(HOUR).await;

            let first = network.restart(&first).await.unwrap();
            for hour in 0..12 {
                for key in keys {
                    assert_eq!(get(&nodes[2], key).await, None, "{key} in hour {hour}");
                }
                network.sleep(HOUR).await;
            }
            assert_eq!(leases(&first).await, []);
            assert_eq!(
                first.diagnostics().stats().await.unwrap().storage.records,
                0
            );
        });
    }
}

#[test]
fn a_watch_reports_values_deletions_and_expiries_with_growing_versions() {
    testing::run(7, async |network| {
        let nodes = start(&network, 10, short_lived()).await;
        let mut watch = nodes[9].watch("state").unwrap();
        let first = put(&nodes[0], "state", "busy", Some(MINUTE)).await;
        assert!(matches!(next(&mut watch).await, Change::Written(pair) if pair.value == "busy"));
        assert_eq!(next(&mut watch).await, Change::Expired { version: first });

        network.sleep(2 * LONGEST).await;
        let second = put(&nodes[1], "state", "idle", None).await;
        assert!(second > first);
        assert!(
            matches!(next(&mut watch).await, Change::Written(pair) if pair.writer == nodes[1].id())
        );
        assert!(
            timeout(2 * LONGEST, watch.next()).await.is_err(),
            "a republication is not a change"
        );

        let version = nodes[2]
            .delete("state")
            .wait_for_all()
            .await
            .unwrap()
            .version;
        assert_eq!(next(&mut watch).await, Change::Deleted { version });
    });
}

#[test]
fn a_pair_that_may_have_spread_is_republished_and_a_failed_update_ends_no_republication() {
    testing::run(8, async |network| {
        let nodes = start(&network, 3, short_lived()).await;
        let client = network
            .start(short_lived().mode(ModePolicy::Client))
            .await
            .unwrap();
        let too_many = 4;
        for (writer, key) in [
            (&nodes[0], "updated"),
            (&nodes[0], "shortened"),
            (&client, "unsent"),
            (&client, "deleted"),
        ] {
            put(writer, key, "old", None).await;
        }
        for (key, ttl) in [
            ("new", None),
            ("updated", None),
            ("shortened", Some(MINUTE)),
        ] {
            let error = nodes[0]
                .put(key, "unconfirmed")
                .ttl(ttl)
                .quorum(too_many)
                .await
                .unwrap_err();
            assert!(matches!(error, NodeError::Unconfirmed(_)), "{error:?}");
            assert!(
                matches!(error.reason(), NodeError::QuorumNotMet { .. }),
                "{error:?}"
            );
        }
        network.disconnect(&client);
        client.put("unsent", "brief").ttl(MINUTE).await.unwrap_err();
        let error = client.delete("unsent").await.unwrap_err();
        assert!(matches!(error, NodeError::QuorumNotMet { .. }), "{error:?}");
        let error = client.delete("deleted").quorum(1).await.unwrap_err();
        assert!(matches!(error, NodeError::Unconfirmed(_)), "{error:?}");
        network.reconnect(&client);

        network.sleep(2 * MINUTE).await;
        assert_eq!(
            get(&nodes[1], "shortened").await,
            None,
            "a value that has spread ends at its ttl"
        );
        network.sleep(20 * MINUTE).await;
        assert_eq!(
            get(&nodes[1], "deleted").await,
            None,
            "the writer sends a deletion again"
        );
        network.sleep(2 * LONGEST).await;
        assert_eq!(get(&nodes[1], "new").await.unwrap(), "unconfirmed");
        assert_eq!(get(&nodes[1], "updated").await.unwrap(), "unconfirmed");
        assert_eq!(get(&nodes[1], "unsent").await.unwrap(), "old");
    });
}

#[test]
fn a_short_lived_value_is_republished_on_a_single_node_and_after_a_writer_whose_clock_is_ahead() {
    for size in [1, 3] {
        testing::run(11, async |network| {
            let nodes = start(&network, size, Node::builder()).await;
            if let [_, ahead, _] = &nodes[..] {
                network.set_clock_offset(ahead, 300);
                put(ahead, "key", "ahead", Some(MINUTE)).await;
            }
            nodes[0]
                .put("key", "republished")
                .ttl(MINUTE)
                .republish()
                .await
                .unwrap();
            for read in 0..20 {
                network.sleep(Duration::from_secs(25)).await;
                let pair = nodes[size - 1].get("key").await.unwrap();
                let pair =
                    pair.unwrap_or_else(|| panic!("read {read} among {size} nodes found nothing"));
                assert!(
                    size == 1 || pair.expires.secs_since(network.now()) > 20,
                    "{pair:?}"
                );
            }
        });
    }
}

#[test]
fn a_writer_without_space_for_the_newer_value_ends_its_republication() {
    testing::run(12, async |network| {
        let nodes = start(&network, 3, short_lived()).await;
        let small = network
            .start(short_lived().max_storage(8192))
            .await
            .unwrap();
        put(&small, "key", "old", None).await;
        put(&nodes[0], "key", &"new".repeat(10_000), Some(MINUTE)).await;
        network.sleep(2 * LONGEST).await;
        assert_eq!(get(&nodes[1], "key").await, None);
        assert_eq!(leases(&small).await, []);
    });
}

#[test]
fn a_watch_waits_only_at_nodes_that_have_the_store() {
    testing::run(13, async |network| {
        start(&network, 12, Node::builder().key_value(false)).await;
        let with = start(&network, 3, Node::builder()).await;
        let watcher = network
            .start(Node::builder().mode(ModePolicy::Client))
            .await
            .unwrap();
        for key in ["a", "b", "c", "d", "e", "f"] {
            let mut watch = watcher.watch(key).unwrap();
            assert!(timeout(10 * MINUTE, watch.next()).await.is_err());
            put(&with[0], key, "value", None).await;
            let change = timeout(Duration::from_secs(1), watch.next()).await;
            assert!(
                matches!(change, Ok(Some(Ok(Change::Written(_))))),
                "{change:?}"
            );
        }
    });
}

#[test]
fn absent_nodes_count_against_a_write_only_in_a_cluster() {
    for (kind, succeeds) in [(NetworkKind::Private, true), (NetworkKind::Cluster, false)] {
        testing::run(10, async |network| {
            let nodes = start(&network, 5, Node::builder().network_kind(kind)).await;
            put(&nodes[0], "key", "five nodes", None).await;
            network.sleep(MINUTE).await;
            for node in &nodes[2..] {
                network.crash(node).await;
            }
            // The nodes count in any network until they have left the routing table.
            nodes[0].put("key", "two nodes").await.unwrap_err();
            network.sleep(MINUTE).await;

            let put = nodes[0].put("key", "two nodes").await;
            assert_eq!(put.is_ok(), succeeds, "{kind:?}: {put:?}");
            if succeeds {
                let is_healthy = async || {
                    nodes[0]
                        .diagnostics()
                        .health()
                        .await
                        .unwrap()
                        .problems
                        .is_empty()
                };
                eventually_within(5 * MINUTE, "the node is healthy", is_healthy).await;
            }
        });
    }
}
