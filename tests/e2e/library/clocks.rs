//! A wrong clock may fail an operation, with an error that names the clock. It leaves no damage once
//! it is corrected.

use futures::TryStreamExt as _;
use kad_node::{
    Checked, NetworkKind, Node, NodeError, QueryError, RecordType, RecordTypeId, UnixTime, testing,
    topic_key,
};

use super::quorums::start;
use crate::support::{HOUR, MINUTE, value_of};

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
fn assert_names_clock<T: std::fmt::Debug>(result: Result<T, NodeError>) {
    let error = result.unwrap_err().to_string();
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
                let door = reader.get("door").await.unwrap().unwrap();
                assert_eq!(door.is_confirmed, door.value == key);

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
fn a_single_node_reads_and_replaces_what_it_has_written_while_its_clock_was_ahead() {
    for kind in [NetworkKind::Cluster, NetworkKind::Private] {
        testing::run(3, async |network| {
            let node = start(&network, 1, Node::builder().network_kind(kind))
                .await
                .remove(0);
            let write = async |value: &str| {
                node.put("key", value).await.unwrap();
                node.signed().put("key", value).ttl(HOUR).await.unwrap();
                node.providers()
                    .announce(topic_key("key"))
                    .payload(value)
                    .await
                    .unwrap();
            };

            network.set_clock_offset(&node, YEAR);
            write("ahead").await;
            network.set_clock_offset(&node, 0);
            assert_eq!(value_of(&node, "key").await.unwrap(), "ahead");

            write("corrected").await;
            assert_eq!(value_of(&node, "key").await.unwrap(), "corrected");
            assert_eq!(held_values(&node).await, ["corrected"; 3]);
        });
    }
}
