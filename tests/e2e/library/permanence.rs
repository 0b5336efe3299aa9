//! The holders of a cluster keep pairs and tombstones for good. Elsewhere a pair is a lease.

use std::time::Duration;

use futures::TryStreamExt as _;
use kad_core::ErrorChain;
use kad_core::record::chosen_key;
use kad_node::diagnostics::StorageStats;
use kad_node::pairs::PairsError;
use kad_node::{
    Builder, Decision, Entry, Kind, ModePolicy, NetworkKind, Node, NodeError, RecordOrigin,
    Retention, UnixTime, Validator, testing, topic_key,
};
use kad_store::MIN_COUNTED_BYTES;

use super::quorums::start;
use crate::support::{DAY, HOUR, MINUTE, leases, pass, repair, replicas, value_of, with_k};

const TWO_DAYS: Retention = Retention::Lease {
    outlasts_writer: DAY.saturating_mul(2),
};

pub(super) fn cluster() -> Builder {
    Node::builder().network_kind(NetworkKind::Cluster)
}

async fn storage(node: &Node) -> StorageStats {
    node.diagnostics().stats().await.unwrap().storage
}

#[test]
fn a_cluster_keeps_the_pair_of_a_client_that_never_returns() {
    testing::run(1, async |network| {
        let servers = start(&network, 3, cluster()).await;
        let client = network
            .start(Node::builder().mode(ModePolicy::Client))
            .await
            .unwrap();
        assert_eq!(client.diagnostics().network_kind(), NetworkKind::Cluster);

        let stored = client.put("key", "value").await.unwrap();
        assert_eq!(
            (stored.retention, stored.expires),
            (Retention::Permanent, UnixTime::NEVER)
        );
        assert_eq!(leases(&client).await, []);
        network.crash(&client).await;

        network.suspend(1000 * DAY);
        let successor = start(&network, 1, cluster()).await;
        repair(&successor).await;
        assert_eq!(replicas(&successor, stored.key).await, 1);
        assert_eq!(value_of(&servers[0], "key").await.unwrap(), "value");
    });
}

#[test]
fn a_node_of_a_cluster_writes_nothing_to_another_kind_of_network_and_both_sides_warn() {
    for kind in [NetworkKind::Private, NetworkKind::Open] {
        testing::run(2, async |network| {
            let holders = start(&network, 2, Node::builder().network_kind(kind)).await;
            let writer = start(&network, 1, cluster()).await.remove(0);
            let error = ErrorChain(&writer.put("key", "value").await.unwrap_err()).to_string();
            assert!(
                error.contains("neither founded nor joined a cluster"),
                "{error}"
            );
            assert_eq!(value_of(&holders[0], "key").await, None);

            // One stranger causes no warning in an open network.
            let other_kind = async |node: &Node| {
                node.diagnostics()
                    .stats()
                    .await
                    .unwrap()
                    .core
                    .other_network_kind
            };
            assert_eq!(other_kind(&writer).await, Some(kind));
            assert_eq!(
                other_kind(&holders[0]).await,
                kind.is_trusted().then_some(NetworkKind::Cluster)
            );
        });
    }
}

#[test]
fn nodes_whose_kind_is_changed_keep_their_permanent_pairs_and_can_replace_them() {
    for kind in [NetworkKind::Private, NetworkKind::Open] {
        testing::run(3, async |network| {
            let mut nodes = start(&network, 3, cluster()).await;
            let pairs = ["kept", "replaced", "deleted"].map(|key| (key, "old"));
            nodes[0].put_many(pairs).wait_for_all().await.unwrap();
            for node in &mut nodes {
                *node = network
                    .restart_with(node, |builder| builder.network_kind(kind))
                    .await
                    .unwrap();
            }

            let retention = nodes[1].put("replaced", "new").await.unwrap().retention;
            match kind {
                NetworkKind::Open => assert_eq!(retention, TWO_DAYS),
                _ => assert_eq!(retention, Retention::Permanent),
            }
            nodes[1].delete("deleted").await.unwrap();
            pass(&network, 9 * DAY).await;
            assert_eq!(value_of(&nodes[2], "kept").await.unwrap(), "old");
            assert_eq!(value_of(&nodes[2], "replaced").await.unwrap(), "new");
            assert_eq!(value_of(&nodes[2], "deleted").await, None);
        });
    }
}

#[test]
fn no_version_returns_with_a_node_that_was_away_for_a_year() {
    testing::run(4, async |network| {
        let mut nodes = start(&network, 3, cluster()).await;
        let keys = ["deleted", "ended", "leased"];
        nodes[0].put(keys[0], "old").wait_for_all().await.unwrap();
        nodes[0].put(keys[1], "old").wait_for_all().await.unwrap();
        nodes[0]
            .put(keys[2], "old")
            .ttl(HOUR)
            .republish()
            .await
            .unwrap();
        network.crash(&nodes[0]).await;

        nodes[1].delete(keys[0]).await.unwrap();
        nodes[1].put(keys[1], "new").ttl(MINUTE).await.unwrap();
        nodes[1].put(keys[2], "new").ttl(MINUTE).await.unwrap();
        network.suspend(365 * DAY);
        network.sleep(3 * MINUTE).await;

        nodes[0] = network.restart(&nodes[0]).await.unwrap();
        network.sleep(3 * MINUTE).await;
        for key in keys {
            assert_eq!(value_of(&nodes[0], key).await, None, "{key}");
        }
        assert_eq!(leases(&nodes[0]).await, []);
    });
}

#[test]
fn keys_with_short_ttls_free_their_space_within_seconds() {
    testing::run(5, async |network| {
        let nodes = start(&network, 3, cluster().max_storage(40 * MIN_COUNTED_BYTES)).await;
        for number in 0..200 {
            let put = nodes[0]
                .put(number.to_string(), "value")
                .ttl(Duration::from_secs(1 + number % 2));
            put.await.unwrap();
        }
    });
}

#[test]
fn a_full_cluster_accepts_deletions_and_one_call_drops_the_old_tombstones_of_all_nodes() {
    testing::run(6, async |network| {
        let nodes = start(&network, 3, cluster().max_storage(4 * MIN_COUNTED_BYTES)).await;
        for key in ["old", "new", "ended", "kept"] {
            nodes[0].put(key, "value").wait_for_all().await.unwrap();
        }
        nodes[0].put("fifth", "value").await.unwrap_err();

        nodes[1].delete("old").await.unwrap();
        nodes[1].put("ended", "value").ttl(MINUTE).await.unwrap();
        pass(&network, 2 * DAY).await;
        nodes[1].delete("new").wait_for_all().await.unwrap();
        let tombstone = 321 + 3;
        assert_eq!(storage(&nodes[2]).await.tombstone_bytes, 2 * tombstone);

        network.disconnect(&nodes[2]);
        let refused = nodes[0].pairs().drop_tombstones(DAY).await.unwrap_err();
        assert!(
            matches!(
                refused,
                PairsError::Unanswered {
                    answering: 2,
                    nodes: 3,
                    ..
                }
            ),
            "{refused}"
        );
        network.reconnect(&nodes[2]);
        network.sleep(2 * MINUTE).await;

        let dropped = nodes[0].pairs().drop_tombstones(DAY).await.unwrap();
        assert_eq!((dropped.replicas, dropped.nodes), (6, 3));
        // The first node has last seen the old value, and the second node its tombstone.
        for node in &nodes {
            assert_eq!(value_of(node, "old").await, None);
        }
        repair(&nodes).await;
        for node in &nodes {
            assert_eq!(
                storage(node).await.counted_bytes,
                MIN_COUNTED_BYTES + tombstone
            );
        }
        assert_eq!(value_of(&nodes[2], "kept").await.unwrap(), "value");
    });
}

/// Keeps a node in the state that it has between its return and its first repair.
struct PostponesDeletions;

impl Validator for PostponesDeletions {
    async fn validate(&self, entry: &Entry, _: RecordOrigin) -> Decision {
        if entry.is_deletion {
            Decision::Later
        } else {
            Decision::Accept
        }
    }
}

#[test]
fn a_tombstone_is_not_dropped_while_a_node_has_the_old_value() {
    testing::run(20, async |network| {
        let nodes = start(&network, 2, cluster()).await;
        let _lagging = start(&network, 1, cluster().validator(PostponesDeletions)).await;
        nodes[0].put("key", "value").wait_for_all().await.unwrap();
        nodes[0].delete("key").await.unwrap();
        network.sleep(2 * MINUTE).await;

        let refused = nodes[0].pairs().drop_tombstones(MINUTE).await;
        assert!(
            matches!(refused, Err(PairsError::NotRepaired { kept: 1 })),
            "{refused:?}"
        );
        repair(&nodes).await;
        assert_eq!(value_of(&nodes[1], "key").await, None);
    });
}

#[test]
fn a_writer_of_another_kind_of_network_hides_a_permanent_version_for_good() {
    testing::run(21, async |network| {
        let mut nodes = start(&network, 5, cluster()).await;
        let keys = ["deleted", "ended"];
        nodes[0]
            .put_many(keys.map(|key| (key, "old")))
            .wait_for_all()
            .await
            .unwrap();
        let writer = start(
            &network,
            1,
            Node::builder().network_kind(NetworkKind::Private),
        )
        .await
        .remove(0);
        network.crash(&nodes[4]).await;

        writer.delete(keys[0]).await.unwrap();
        writer.put(keys[1], "new").ttl(MINUTE).await.unwrap();
        pass(&network, 9 * DAY).await;
        nodes[4] = network.restart(&nodes[4]).await.unwrap();
        for key in keys {
            assert_eq!(value_of(&nodes[4], key).await, None, "{key}");
        }
    });
}

#[test]
fn one_node_of_another_kind_makes_no_deletion_of_a_cluster_expire() {
    testing::run(22, async |network| {
        let mut nodes = start(&network, 3, cluster()).await;
        nodes[0].put("key", "old").wait_for_all().await.unwrap();
        let _stray = start(
            &network,
            1,
            Node::builder().network_kind(NetworkKind::Private),
        )
        .await;
        network.crash(&nodes[2]).await;

        nodes[0].delete("key").await.unwrap();
        pass(&network, 9 * DAY).await;
        nodes[2] = network.restart(&nodes[2]).await.unwrap();
        assert_eq!(value_of(&nodes[2], "key").await, None);
    });
}

#[test]
fn a_former_holder_gets_the_deletion_and_revives_nothing_once_tombstones_are_dropped() {
    testing::run(7, async |network| {
        let builder = with_k(3).network_kind(NetworkKind::Cluster);
        let mut nodes = start(&network, 3, builder.clone()).await;
        let keys = || (0..20).map(|number| number.to_string());
        nodes[0]
            .put_many(keys().map(|key| (key, "value")))
            .await
            .unwrap();
        nodes.extend(start(&network, 9, builder).await);
        repair(&nodes).await;

        for key in keys() {
            nodes[11].delete(key).await.unwrap();
        }
        repair(&nodes).await;
        network.sleep(2 * MINUTE).await;
        assert_eq!(
            nodes[5]
                .pairs()
                .drop_tombstones(MINUTE)
                .await
                .unwrap()
                .nodes,
            12
        );

        for node in &nodes {
            let records: Vec<_> = node
                .local_store()
                .records(Some(Kind::KeyValue))
                .try_collect()
                .await
                .unwrap();
            assert_eq!(records, []);
        }
    });
}

#[test]
fn a_lease_always_has_the_time_left_that_its_put_has_promised() {
    testing::run(8, async |network| {
        let nodes = start(&network, 2, Node::builder()).await;
        let [writer, reader] = &nodes[..] else {
            unreachable!()
        };
        let topic = topic_key("topic");
        let puts = [
            writer.put("key", "value").await,
            writer
                .signed()
                .put("name", "value")
                .ttl(7 * DAY)
                .republish()
                .await,
            writer
                .providers()
                .announce(topic)
                .ttl(2 * DAY)
                .republish()
                .await,
        ];
        let promised = puts.map(|stored| match stored.unwrap().retention {
            Retention::Lease { outlasts_writer } => outlasts_writer,
            other => panic!("{other:?}"),
        });
        assert!(
            promised[0] >= 2 * DAY
                && promised[1] >= 7 * DAY * 2 / 5
                && promised[2] >= 2 * DAY * 2 / 5
        );

        for _ in 0..10 * 12 {
            network.suspend(2 * HOUR);
            for (kind, promised) in [Kind::KeyValue, Kind::Signed, Kind::Provider]
                .into_iter()
                .zip(promised)
            {
                let replica = reader
                    .local_store()
                    .records(Some(kind))
                    .try_next()
                    .await
                    .unwrap()
                    .unwrap();
                assert!(
                    replica.entry.expires >= network.now() + promised,
                    "{replica:?}"
                );
            }
            network.sleep(MINUTE).await;
        }
    });
}

#[test]
fn a_pair_is_not_sent_if_its_writer_has_no_space_for_the_lease() {
    testing::run(9, async |network| {
        let servers = start(&network, 2, Node::builder()).await;
        let full = start(
            &network,
            1,
            Node::builder().mode(ModePolicy::Client).max_storage(1),
        )
        .await
        .remove(0);
        servers[0].put("0", "old").await.unwrap();

        for count in [1, 600] {
            let error = full
                .put_many((0..count).map(|number| (number.to_string(), "new")))
                .await
                .unwrap_err();
            assert!(matches!(error, NodeError::StoreFull), "{error:?}");
        }
        assert_eq!(value_of(&servers[1], "0").await.unwrap(), "old");
        assert_eq!(replicas(&servers, chosen_key(b"1")).await, 0);
    });
}

#[test]
fn a_holder_that_refuses_a_version_keeps_its_lease() {
    testing::run(10, async |network| {
        let holder = start(
            &network,
            1,
            Node::builder().max_storage(4 * MIN_COUNTED_BYTES),
        )
        .await
        .remove(0);
        holder.put("key", "small").await.unwrap();

        let client = network
            .start(Node::builder().mode(ModePolicy::Client))
            .await
            .unwrap();
        client.put("key", [0; 20_000]).ttl(HOUR).await.unwrap_err();
        assert_eq!(leases(&holder).await.len(), 1);
    });
}
