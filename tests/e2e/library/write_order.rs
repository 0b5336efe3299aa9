//! A put of a pair does not read first, and still follows each write that was acknowledged before.

use futures::future::join_all;
use kad_core::record::{chosen_key, next_key_value};
use kad_node::testing::{self, Network};
use kad_node::{ModePolicy, NetworkKind, Node, Record};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::operations::drivers::{LATENCY, address};
use super::quorums::start;
use crate::support::{HOUR, MINUTE, keypair, leases, replicas, socket};

async fn assert_value(reader: &Node, value: &str, context: &str) {
    let pair = reader.get("key").await.unwrap().expect(context);
    assert_eq!(pair.value, value, "{context}");
}

/// Random nodes write one key, one after the other. Their clocks differ by up to five minutes; in
/// half of the networks by only a second, so that a writer's clock passes the previous version
/// while its put runs.
async fn write_in_turn(network: &Network, seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let (size, kind) = [
        (3, NetworkKind::Cluster),
        (8, NetworkKind::Private),
        (6, NetworkKind::Open),
        (30, NetworkKind::Open),
    ][seed as usize % 4];
    let mut nodes = start(network, size, Node::builder().network_kind(kind)).await;
    network.set_latency(LATENCY / 5..=3 * LATENCY);

    let skew = if seed % 8 < 4 { 1 } else { 300 };
    for node in &nodes {
        network.set_clock_offset(node, rng.random_range(0..=skew));
    }

    for number in 0..12 {
        if number == 6 {
            for node in nodes.drain(..size.div_ceil(7)) {
                network.crash(&node).await;
            }
        }

        let value = rng.random::<u32>().to_string();
        let writer = nodes.choose(&mut rng).unwrap();
        let ttl = rng.random_bool(0.5).then_some(HOUR);
        let stored = writer.put("key", &value).ttl(ttl).await.unwrap();

        let context = format!("seed {seed}, write {number}");
        assert!(!stored.is_superseded, "{context}");
        assert_value(nodes.choose(&mut rng).unwrap(), &value, &context).await;
    }
}

#[test]
fn a_later_write_wins_whatever_the_clocks() {
    for seed in 0..8 {
        testing::run(seed, async |network| write_in_turn(&network, seed).await);
    }
}

#[test]
#[ignore = "slow: .ci/long histories"]
fn a_later_write_wins_in_100_networks() {
    for seed in 8..108 {
        testing::run(seed, async |network| write_in_turn(&network, seed).await);
    }
}

#[test]
fn a_later_write_with_a_quorum_of_one_wins_although_its_node_has_missed_the_earlier_write() {
    testing::run(1, async |network| {
        let nodes = start(&network, 5, Node::builder()).await;
        network.set_clock_offset(&nodes[0], 300);
        network.disconnect(&nodes[4]);
        nodes[0].put("key", "old").wait_for_all().await.unwrap();
        network.reconnect(&nodes[4]);

        nodes[4].put("key", "new").quorum(1).await.unwrap();
        network.sleep(MINUTE).await;
        assert_value(&nodes[2], "new", "after the write").await;
    });
}

#[test]
fn a_later_write_wins_while_all_its_holders_are_still_joining() {
    testing::run(2, async |network| {
        let old = start(&network, 3, Node::builder()).await;
        network.set_clock_offset(&old[0], 300);
        let keys = Vec::from_iter((0..20).map(|number| number.to_string()));
        for key in &keys {
            old[0].put(key, "old").await.unwrap();
        }

        let mut new = Vec::new();
        for number in 0..60 {
            let builder = Node::builder().bootstrap(socket(&old[1]));
            new.push(network.spawn_at(address(number), builder).await.unwrap());
        }
        join_all(new.iter().map(Node::joined)).await;
        let puts = keys
            .iter()
            .zip(&new)
            .map(|(key, node)| node.put(key, "new"));
        for stored in join_all(puts).await {
            stored.unwrap();
        }

        network.sleep(MINUTE).await;
        for key in &keys {
            assert_eq!(old[1].get(key).await.unwrap().unwrap().value, "new");
        }
    });
}

#[test]
fn a_bulk_write_replaces_the_values_of_a_writer_whose_clock_is_ahead() {
    testing::run(3, async |network| {
        let nodes = start(&network, 3, Node::builder()).await;
        network.set_clock_offset(&nodes[0], 300);
        let pairs = |value| (0..600).map(move |number| (number.to_string(), value));
        nodes[0].put_many(pairs("old").step_by(10)).await.unwrap();
        nodes[1].put_many(pairs("new")).await.unwrap();

        for (key, value) in pairs("new").step_by(5) {
            assert_eq!(nodes[2].get(key).await.unwrap().unwrap().value, value);
        }
    });
}

#[test]
fn a_put_that_fails_in_a_partition_leaves_its_key_with_a_writer() {
    // A writer cannot know whether a put without any answer has arrived.
    for separated in [1, 2] {
        testing::run(5, async |network| {
            let nodes = start(&network, 5, Node::builder()).await;
            nodes[4]
                .put("key", "acknowledged")
                .wait_for_all()
                .await
                .unwrap();
            network.partition(&nodes[..separated]);
            nodes[0].put("key", "failed").await.unwrap_err();
            network.heal();

            for _ in 0..18 {
                network.sleep(HOUR / 2).await;
                nodes[0].get("key").quorum(5).await.unwrap();
                network.suspend(12 * HOUR);
            }
            network.sleep(MINUTE).await;
            assert_value(&nodes[3], "failed", "after nine days").await;
        });
    }
}

#[test]
fn a_put_that_is_dropped_before_its_first_answer_leaves_its_key_with_a_writer() {
    // A large batch looks up its region first.
    for (count, patience) in [(1, LATENCY), (600, 3 * LATENCY)] {
        testing::run(8, async |network| {
            let nodes = start(&network, 2, Node::builder()).await;
            let put = nodes[0].put_many((0..count).map(|number| (number.to_string(), "value")));
            tokio::time::timeout(patience, put).await.unwrap_err();

            network.sleep(MINUTE).await;
            assert_eq!(leases(&nodes[0]).await.len(), count);
        });
    }
}

#[test]
fn a_writer_that_crashes_during_an_update_republishes_the_new_value() {
    testing::run(9, async |network| {
        let nodes = start(&network, 3, Node::builder()).await;
        nodes[0].put("key", "old").await.unwrap();
        let update = tokio::spawn(nodes[0].put("key", "new"));
        network.sleep(LATENCY + LATENCY / 2).await;
        network.crash(&nodes[0]).await;
        update.await.unwrap().unwrap_err();

        let _writer = network.restart(&nodes[0]).await.unwrap();
        for _ in 0..18 {
            network.suspend(12 * HOUR);
            network.sleep(2 * MINUTE).await;
        }
        assert_value(&nodes[1], "new", "after nine days").await;
    });
}

#[test]
fn one_republication_ends_all_leases_that_another_writer_has_deleted() {
    testing::run(10, async |network| {
        let servers = start(&network, 2, Node::builder()).await;
        let client = start(&network, 1, Node::builder().mode(ModePolicy::Client))
            .await
            .remove(0);
        let keys = || (0..100).map(|number| number.to_string());
        client
            .put_many(keys().map(|key| (key, "value")))
            .await
            .unwrap();
        for key in keys() {
            servers[0].delete(key).await.unwrap();
        }
        assert_eq!(leases(&client).await.len(), 100);

        network.suspend(36 * HOUR);
        network.sleep(3 * MINUTE).await;
        assert_eq!(leases(&client).await, []);
    });
}

#[test]
fn a_put_that_all_peers_refuse_for_its_clock_leaves_nothing() {
    testing::run(6, async |network| {
        let nodes = start(&network, 3, Node::builder()).await;
        network.set_clock_offset(&nodes[0], 3600);
        nodes[0].put("key", "wrong").await.unwrap_err();
        network.set_clock_offset(&nodes[0], 0);

        nodes[1].put("key", "right").await.unwrap();
        network.sleep(3 * HOUR).await;
        assert_value(&nodes[0], "right", "after the wrong time has passed").await;
    });
}

#[test]
fn a_bulk_write_stays_in_the_local_store_only_if_it_is_a_lease_or_has_reached_a_peer() {
    for ttl in [None, Some(HOUR)] {
        testing::run(7, async |network| {
            let nodes = start(&network, 3, Node::builder()).await;
            let writer = &nodes[0];
            let write = || {
                let pairs = (0..600).map(|number| (number.to_string(), "value"));
                writer.put_many(pairs).ttl(ttl).on_outcome(drop)
            };

            network.set_clock_offset(writer, 3600);
            assert_eq!(write().await.unwrap().failed, 600);
            assert_eq!(leases(writer).await, []);
            network.set_clock_offset(writer, 0);

            network.disconnect(writer);
            assert_eq!(write().await.unwrap().failed, 600);
            assert_eq!(leases(writer).await.len(), ttl.map_or(600, |_| 0));
            network.reconnect(writer);
            network.sleep(5 * MINUTE).await;
            assert_eq!(replicas(&nodes, chosen_key(b"0")).await > 0, ttl.is_none());

            network.crash(&nodes[2]).await;
            assert_eq!(write().await.unwrap().failed, 0);
            assert_eq!(leases(writer).await.len(), ttl.map_or(600, |_| 0));
            assert_eq!(replicas(&nodes[..2], chosen_key(b"0")).await, 2);
        });
    }
}

#[test]
fn a_pair_outlives_an_older_version_with_a_later_expiry() {
    for ttl in [None, Some(MINUTE)] {
        testing::run(4, async |network| {
            let nodes = start(&network, 5, Node::builder()).await;
            let rules = nodes[0].rules();
            let ahead = network.now() + 9 * MINUTE;
            let mut old = next_key_value(None, b"key", Some(b"old"), rules.max_ttl, rules, ahead);
            old.version = 1;
            let old = Record::key_value(&keypair(1), &old, rules, ahead).unwrap();
            nodes[0]
                .put_record(old.clone())
                .wait_for_all()
                .await
                .unwrap();

            nodes[1].put("key", "new").ttl(ttl).await.unwrap();
            assert_value(&nodes[2], "new", "after the write").await;
            network.sleep(MINUTE).await;
            network.crash(&nodes[1]).await;

            // The old version has a few minutes left, and its successor still hides it.
            network.suspend(rules.max_ttl);
            network.sleep(MINUTE).await;
            let replayed = nodes[3].put_record(old).await.unwrap_err();
            assert!(
                matches!(replayed.reason(), kad_node::NodeError::Conflict { .. }),
                "{replayed}"
            );
        });
    }
}
