//! A wrong clock may fail an operation, with an error that names the clock. It leaves no damage once
//! it is corrected.

use futures::TryStreamExt as _;
use kad_node::{
    Checked, NetworkKind, Node, NodeError, QueryError, RecordType, RecordTypeId, UnixTime, testing,
    topic_key,
};

use super::listing::incomplete;
use super::permanence::cluster;
use super::quorums::start;
use crate::support::{DAY, HOUR, MINUTE, pass, repair, value_of};

const YEAR: i64 = 365 * 86_400;

struct Heartbeat;

impl RecordType for Heartbeat {
    const ID: RecordTypeId = RecordTypeId::new(16);

    fn check(&self, _: &[u8], _: &[u8], now: UnixTime) -> Result<Checked, &'static str> {
        Ok(Checked::until(now + 2 * MINUTE))
    }

    fn republish(&self, _: &[u8], value: &[u8], _: UnixTime) -> Option<Vec<u8>> {
        Some(value.to_vec())
    }
}

/// Leases one record of each kind with versions, for two minutes.
async fn lease_each_kind(node: &Node, value: &str) -> [Result<(), NodeError>; 4] {
    let ttl = 2 * MINUTE;
    let results = [
        node.put("key", value).ttl(ttl).republish().await,
        node.signed().put("key", value).ttl(ttl).republish().await,
        node.providers()
            .announce(topic_key("key"))
            .payload(value)
            .ttl(ttl)
            .republish()
            .await,
        node.records::<Heartbeat>()
            .put("key", value)
            .republish()
            .await,
    ];
    results.map(|result| result.map(drop))
}

/// The live values in the store of a node.
async fn held_values(node: &Node) -> Vec<kad_node::Bytes> {
    let records: Vec<_> = node
        .local_store()
        .records(None)
        .try_collect()
        .await
        .unwrap();
    let live = records
        .into_iter()
        .filter(|record| record.entry.expires > node.now());
    live.map(|record| record.entry.value).collect()
}

#[track_caller]
fn assert_names_clock<T: std::fmt::Debug>(result: Result<T, impl std::error::Error + 'static>) {
    let error = kad_core::ErrorChain(&result.unwrap_err()).to_string();
    assert!(error.contains("clock"), "{error}");
}

#[test]
fn a_writer_with_a_wrong_clock_writes_nothing_and_republishes_once_it_is_corrected() {
    for offset in [660, 3600, YEAR, -3600, -YEAR] {
        testing::run(1, async |network| {
            let nodes = start(&network, 3, Node::builder().record_type(Heartbeat)).await;
            let writer = &nodes[0];
            lease_each_kind(writer, "a")
                .await
                .into_iter()
                .for_each(Result::unwrap);

            network.set_clock_offset(writer, offset);
            let deletion = writer.delete("key").await.map(drop);
            for result in lease_each_kind(writer, "z")
                .await
                .into_iter()
                .chain([deletion])
            {
                assert!(
                    matches!(result, Err(NodeError::Query(QueryError::WrongClock))),
                    "{offset}: {result:?}"
                );
            }
            network.sleep(3 * MINUTE).await;
            network.set_clock_offset(writer, 0);

            for _ in 0..12 {
                network.sleep(MINUTE + MINUTE / 6).await;
                assert_eq!(held_values(&nodes[1]).await, ["a"; 4], "{offset}");
            }
            lease_each_kind(writer, "b")
                .await
                .into_iter()
                .for_each(Result::unwrap);
            network.sleep(5 * MINUTE).await;
            assert_eq!(held_values(&nodes[1]).await, ["b"; 4], "{offset}");
        });
    }
}

#[test]
fn leases_survive_a_clock_that_is_ahead_while_their_writer_is_cut_off() {
    for offset in [3600, YEAR] {
        testing::run(4, async |network| {
            let builder = Node::builder()
                .network_kind(NetworkKind::Cluster)
                .record_type(Heartbeat);
            let nodes = start(&network, 3, builder).await;
            let writer = &nodes[0];
            lease_each_kind(writer, "a")
                .await
                .into_iter()
                .for_each(Result::unwrap);

            // No peer can refuse the dates with which the writer signs its leases again.
            network.partition(&nodes[..1]);
            network.set_clock_offset(writer, offset);
            network.sleep(5 * MINUTE).await;
            network.set_clock_offset(writer, 0);
            network.heal();

            for _ in 0..4 {
                network.sleep(3 * MINUTE).await;
                assert_eq!(held_values(&nodes[1]).await, ["a"; 4], "{offset}");
            }
        });
    }
}

#[test]
fn a_reader_with_a_wrong_clock_confirms_nothing_and_warns_beside_two_peers() {
    for kind in [NetworkKind::Cluster, NetworkKind::Open] {
        testing::run(2, async |network| {
            let nodes = start(&network, 3, Node::builder().network_kind(kind)).await;
            let [writer, _, reader] = &nodes[..] else {
                unreachable!()
            };
            writer.put("door", "open").wait_for_all().await.unwrap();

            for (key, offset) in [("behind", -900), ("ahead", 120)] {
                network.set_clock_offset(reader, offset);
                network.sleep(2 * MINUTE).await;
                writer.put(key, "value").ttl(MINUTE).await.unwrap();
                writer
                    .providers()
                    .announce(topic_key(key))
                    .ttl(MINUTE)
                    .await
                    .unwrap();
                assert_names_clock(reader.get(key).await);
                assert_names_clock(reader.providers().get(topic_key(key)).await);

                writer.put("door", key).await.unwrap();
                match reader.get("door").await {
                    Ok(door) => assert_eq!(door.unwrap().value, key),
                    failed => assert_names_clock(failed),
                }

                let offset_of = async |node: &Node| {
                    node.diagnostics()
                        .stats()
                        .await
                        .unwrap()
                        .core
                        .clock_offset
                        .unwrap()
                };
                assert!((offset_of(reader).await + offset).abs() <= 2);
                assert!(offset_of(writer).await.abs() <= 2);
            }
        });
    }
}

#[test]
fn a_holder_whose_clock_is_ahead_does_not_confirm_that_a_record_is_missing() {
    testing::run(2, async |network| {
        let nodes = start(&network, 5, cluster()).await;
        let [writer, _, ahead, reader, _] = &nodes[..] else {
            unreachable!()
        };
        network.partition(&nodes[3..]);
        let topic = topic_key("key");
        writer.put("key", "value").ttl(HOUR).await.unwrap();
        writer.signed().put("key", "value").ttl(HOUR).await.unwrap();
        writer.providers().announce(topic).ttl(HOUR).await.unwrap();
        let stored = writer.immutable().put("value").ttl(HOUR).await.unwrap();

        // By its own clock, the only holder on the reader's side has no record.
        network.set_clock_offset(ahead, 2 * 3600);
        network.sleep(2 * MINUTE).await;
        network.partition(&nodes[..2]);
        network.sleep(MINUTE).await;
        for node in [reader, ahead] {
            node.get("key").await.unwrap_err();
            node.signed().get(writer.id(), "key").await.unwrap_err();
            node.providers().get(topic).await.unwrap_err();
            node.immutable().get(stored.key).await.unwrap_err();
        }

        network.heal();
        network.sleep(MINUTE).await;
        assert_eq!(reader.get("key").await.unwrap().unwrap().value, "value");
        assert_eq!(reader.get("missing").await.unwrap(), None);
    });
}

#[test]
fn a_single_node_reads_and_replaces_what_it_has_written_while_its_clock_was_ahead() {
    for kind in [NetworkKind::Cluster, NetworkKind::Private] {
        testing::run(3, async |network| {
            let node = start(
                &network,
                1,
                Node::builder().network_kind(kind).record_type(Heartbeat),
            )
            .await
            .remove(0);
            let write = async |value: &str| {
                node.put("key", value).await.unwrap();
                node.records::<Heartbeat>().put("key", value).await.unwrap();
                node.signed().put("key", value).ttl(HOUR).await.unwrap();
                node.providers()
                    .announce(topic_key("key"))
                    .payload(value)
                    .await
                    .unwrap();
            };

            network.set_clock_offset(&node, YEAR);
            write("wrong").await;
            network.set_clock_offset(&node, 0);
            assert_eq!(value_of(&node, "key").await.unwrap(), "wrong");
            assert_eq!(held_values(&node).await, ["wrong"; 4]);

            write("corrected").await;
            assert_eq!(value_of(&node, "key").await.unwrap(), "corrected");
            assert_eq!(held_values(&node).await, ["corrected"; 4]);
        });
    }
}

#[test]
fn a_clock_that_has_just_jumped_ahead_ends_no_pair_and_drops_no_tombstone() {
    testing::run(5, async |network| {
        let nodes = start(&network, 3, cluster()).await;
        nodes[0].put("key", "permanent").await.unwrap();
        let expires = nodes[0]
            .put("key", "value")
            .ttl(HOUR)
            .await
            .unwrap()
            .expires;

        network.set_clock_offset(&nodes[1], YEAR);
        assert_names_clock(nodes[1].get("key").await);
        assert_names_clock(nodes[1].pairs().drop_tombstones(DAY).await);

        let line = format!(
            r#"{{"key":"key","value":"value","expires":{}}}"#,
            expires.as_secs()
        );
        let mut imported = incomplete(&nodes[1], line).await;
        assert_eq!(imported.expired, 0);
        assert_names_clock::<()>(Err(imported.failed.remove(0).error));
    });
}

#[test]
fn each_kind_is_written_and_republished_again_after_all_clocks_were_ahead() {
    for kind in [NetworkKind::Cluster, NetworkKind::Open] {
        testing::run(6, async |network| {
            let nodes = start(
                &network,
                3,
                Node::builder().network_kind(kind).record_type(Heartbeat),
            )
            .await;
            let set_clocks = async |offset| {
                for node in &nodes {
                    network.set_clock_offset(node, offset);
                }
                network.sleep(3 * MINUTE).await;
            };
            lease_each_kind(&nodes[0], "m")
                .await
                .into_iter()
                .for_each(Result::unwrap);

            set_clocks(YEAR).await;
            set_clocks(0).await;
            assert_eq!(held_values(&nodes[1]).await, ["m"; 4], "{kind}");
            assert!(nodes[1].get("key").await.unwrap().unwrap().is_confirmed);

            set_clocks(3600).await;
            lease_each_kind(&nodes[0], "z")
                .await
                .into_iter()
                .for_each(Result::unwrap);
            nodes[0].put("deleted", "z").await.unwrap();
            assert_eq!(value_of(&nodes[2], "deleted").await.unwrap(), "z");
            set_clocks(0).await;

            lease_each_kind(&nodes[0], "a")
                .await
                .into_iter()
                .for_each(Result::unwrap);
            nodes[1].delete("deleted").await.unwrap();
            network.suspend(2 * HOUR);
            network.sleep(3 * MINUTE).await;
            assert_eq!(value_of(&nodes[2], "deleted").await, None, "{kind}");
            let held = held_values(&nodes[1]).await;
            assert_eq!(
                held.iter().filter(|value| *value == "a").count(),
                4,
                "{kind}: {held:?}"
            );
        });
    }
}

#[test]
fn a_majority_whose_clocks_are_behind_gives_up_no_version() {
    testing::run(7, async |network| {
        let nodes = start(&network, 3, cluster()).await;
        let put = |value| nodes[0].put("key", value).ttl(DAY);
        put("value").wait_for_all().await.unwrap();

        for node in &nodes[..2] {
            network.set_clock_offset(node, -3600);
        }
        network.sleep(2 * MINUTE).await;
        assert_names_clock(put("behind").await);

        // Now all running clocks agree.
        network.crash(&nodes[2]).await;
        network.sleep(5 * MINUTE).await;
        assert_names_clock(put("behind").await);
        for node in &nodes[..2] {
            assert_eq!(held_values(node).await, ["value"]);
        }
    });
}

#[test]
fn a_deletion_that_a_majority_with_clocks_behind_has_acknowledged_stays() {
    for is_down in [false, true] {
        testing::run(7, async |network| {
            let mut nodes = start(&network, 3, cluster()).await;
            let put = nodes[0].put("key", "value").ttl(DAY);
            put.wait_for_all().await.unwrap();
            if is_down {
                network.crash(&nodes[2]).await;
            }
            for node in &nodes[..2] {
                network.set_clock_offset(node, -3600);
            }
            network.sleep(5 * MINUTE).await;
            let deletion = nodes[1].delete("key").await;

            for node in &nodes[..2] {
                network.set_clock_offset(node, 0);
            }
            nodes[2] = network.restart(&nodes[2]).await.unwrap();
            network.sleep(5 * MINUTE).await;
            match deletion {
                Ok(_) => assert_eq!(value_of(&nodes[2], "key").await, None),
                failed => assert_names_clock(failed),
            }
        });
    }
}

#[test]
fn records_that_a_single_node_has_postdated_reach_the_nodes_that_join_later() {
    for kind in [
        NetworkKind::Cluster,
        NetworkKind::Private,
        NetworkKind::Open,
    ] {
        testing::run(8, async |network| {
            let builder = Node::builder().network_kind(kind);
            let first = start(&network, 1, builder.clone()).await.remove(0);
            network.set_clock_offset(&first, 3 * 86_400);
            first
                .put_many([("kept", "ahead"), ("replaced", "ahead")])
                .await
                .unwrap();
            first.signed().put("key", "ahead").ttl(DAY).await.unwrap();
            network.set_clock_offset(&first, 0);

            let others = start(&network, 2, builder).await;
            repair(std::slice::from_ref(&first)).await;
            network.sleep(MINUTE).await;
            assert_eq!(held_values(&others[0]).await, ["ahead"; 3], "{kind}");

            others[0].put("replaced", "new").await.unwrap();
            pass(&network, 9 * DAY).await;
            assert_eq!(value_of(&others[1], "kept").await.unwrap(), "ahead");
            assert_eq!(value_of(&first, "replaced").await.unwrap(), "new");
        });
    }
}

#[test]
fn a_postdated_version_with_a_ttl_that_no_peer_took_erases_no_write() {
    for kind in [NetworkKind::Cluster, NetworkKind::Private] {
        testing::run(9, async |network| {
            let nodes = start(&network, 3, Node::builder().network_kind(kind)).await;
            let pairs = [("earlier", "old"), ("ended", "old")];
            nodes[0].put_many(pairs).wait_for_all().await.unwrap();

            network.partition(&nodes[..1]);
            network.set_clock_offset(&nodes[0], 7200);
            for key in ["earlier", "later", "ended"] {
                let put = nodes[0].put(key, "wrong").ttl(DAY);
                put.quorum(1).await.unwrap();
            }
            network.set_clock_offset(&nodes[0], 0);
            for key in ["earlier", "later"] {
                nodes[1].put(key, "right").await.unwrap();
            }
            network.sleep(15 * MINUTE).await;
            network.heal();
            network.sleep(5 * MINUTE).await;

            pass(&network, 9 * DAY).await;
            for key in ["earlier", "later"] {
                let value = value_of(&nodes[0], key).await;
                assert_eq!(value.unwrap(), "right", "{kind}: {key}");
            }
            assert_eq!(value_of(&nodes[1], "ended").await, None, "{kind}");
        });
    }
}

#[test]
fn a_permanent_pair_that_a_node_wrote_alone_with_a_clock_ahead_erases_no_later_write() {
    for kind in [NetworkKind::Cluster, NetworkKind::Private] {
        testing::run(9, async |network| {
            let nodes = start(&network, 3, Node::builder().network_kind(kind)).await;
            nodes[0].put("earlier", "old").wait_for_all().await.unwrap();

            network.partition(&nodes[..1]);
            network.set_clock_offset(&nodes[0], 7200);
            for value in ["first", "alone"] {
                for key in ["earlier", "later", "new"] {
                    nodes[0].put(key, value).quorum(1).await.unwrap();
                }
            }
            nodes[0].delete("later deleted").quorum(1).await.unwrap();
            network.set_clock_offset(&nodes[0], 0);
            for key in ["later", "later deleted"] {
                nodes[1].put(key, "quorum").await.unwrap();
            }
            network.sleep(15 * MINUTE).await;
            network.heal();
            network.sleep(5 * MINUTE).await;

            pass(&network, 9 * DAY).await;
            for (key, expected) in [
                ("earlier", "alone"),
                ("new", "alone"),
                ("later", "quorum"),
                ("later deleted", "quorum"),
            ] {
                let value = value_of(&nodes[0], key).await;
                assert_eq!(value.unwrap(), expected, "{kind}: {key}");
            }
        });
    }
}

#[test]
fn a_permanent_write_outbids_a_postdated_version_that_an_absent_holder_keeps() {
    for kind in [NetworkKind::Cluster, NetworkKind::Private] {
        testing::run(14, async |network| {
            let nodes = start(&network, 3, Node::builder().network_kind(kind)).await;
            let set_clocks = async |offset| {
                for node in &nodes {
                    network.set_clock_offset(node, offset);
                }
                network.sleep(MINUTE / 2).await;
            };
            set_clocks(3600).await;
            for key in ["replaced", "deleted"] {
                let put = nodes[2].put(key, "old").ttl(DAY);
                put.wait_for_all().await.unwrap();
            }
            network.crash(&nodes[2]).await;
            set_clocks(0).await;
            nodes[0].put("replaced", "new").await.unwrap();
            nodes[0].delete("deleted").await.unwrap();

            network.sleep(70 * MINUTE).await;
            let returned = network.restart(&nodes[2]).await.unwrap();
            for time in [MINUTE, 9 * DAY] {
                pass(&network, time).await;
                assert_eq!(value_of(&returned, "replaced").await.unwrap(), "new");
                assert_eq!(value_of(&returned, "deleted").await, None, "{kind}");
            }
        });
    }
}

#[test]
fn a_postdated_version_with_a_ttl_does_not_give_way_to_the_permanent_pair_that_it_has_replaced() {
    for kind in [NetworkKind::Cluster, NetworkKind::Private] {
        testing::run(15, async |network| {
            let nodes = start(&network, 3, Node::builder().network_kind(kind)).await;
            nodes[0].put("key", "old").wait_for_all().await.unwrap();
            for offset in [30 * 86_400, 0] {
                for node in &nodes[..2] {
                    network.set_clock_offset(node, offset);
                }
                network.sleep(MINUTE / 2).await;
                if offset != 0 {
                    nodes[0].put("key", "new").ttl(HOUR).await.unwrap();
                }
            }

            repair(&nodes).await;
            network.sleep(5 * MINUTE).await;
            assert_names_clock(nodes[2].get("key").await);
            pass(&network, 40 * DAY).await;
            assert_eq!(value_of(&nodes[2], "key").await, None, "{kind}");
        });
    }
}

#[test]
fn a_pair_whose_version_is_ahead_of_its_date_is_not_hidden_by_a_clock_that_goes_back() {
    testing::run(10, async |network| {
        let node = start(&network, 1, cluster()).await.remove(0);
        for offset in [500, 0] {
            network.set_clock_offset(&node, offset);
            node.put("key", "value").await.unwrap();
        }

        network.set_clock_offset(&node, -300);
        assert_eq!(value_of(&node, "key").await.unwrap(), "value");
    });
}

#[test]
fn repair_does_not_undo_the_writes_of_a_majority_whose_clocks_were_ahead() {
    for kind in [NetworkKind::Cluster, NetworkKind::Private] {
        testing::run(11, async |network| {
            let nodes = start(&network, 3, Node::builder().network_kind(kind)).await;
            let set_clocks = async |offset| {
                for node in &nodes[1..] {
                    network.set_clock_offset(node, offset);
                }
                network.sleep(MINUTE / 2).await;
            };
            for key in ["replaced", "deleted"] {
                nodes[0].put(key, "old").wait_for_all().await.unwrap();
            }

            set_clocks(900).await;
            nodes[1].put("replaced", "new").await.unwrap();
            nodes[1].delete("deleted").await.unwrap();
            set_clocks(0).await;
            repair(&nodes).await;

            pass(&network, 9 * DAY).await;
            assert_eq!(
                value_of(&nodes[0], "replaced").await.unwrap(),
                "new",
                "{kind}"
            );
            assert_eq!(value_of(&nodes[0], "deleted").await, None, "{kind}");
        });
    }
}

#[test]
fn a_majority_whose_clocks_are_behind_acknowledges_no_deletion_that_has_expired() {
    testing::run(12, async |network| {
        let nodes = start(&network, 3, Node::builder()).await;
        nodes[0].put("key", "value").await.unwrap();
        pass(&network, 12 * DAY).await;

        for node in &nodes[1..] {
            network.set_clock_offset(node, -10 * 86_400);
        }
        network.sleep(MINUTE / 2).await;
        let Err(NodeError::Unconfirmed(cause)) = nodes[1].delete("key").await else {
            panic!("the deletion is not reported as unconfirmed");
        };
        assert!(
            matches!(*cause, NodeError::Query(QueryError::WrongClock)),
            "{cause:?}"
        );
    });
}

#[test]
fn a_writer_whose_clock_is_behind_signs_no_tombstone_that_would_expire_early() {
    testing::run(13, async |network| {
        let nodes = start(&network, 3, Node::builder()).await;
        let writer = &nodes[0];
        let topic = topic_key("key");
        writer.signed().put("key", "value").await.unwrap();
        writer.providers().announce(topic).await.unwrap();

        network.set_clock_offset(writer, -2 * 86_400);
        network.sleep(MINUTE).await;
        assert_names_clock(writer.signed().delete("key").await);
        assert_names_clock(writer.providers().withdraw(topic).await);
    });
}
