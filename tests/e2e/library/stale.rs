//! A read without its quorum fails, unless its caller allows a stale value.

use kad_node::{Change, NetworkKind, Node, NodeError, Stale, testing, topic_key};
use tokio::time::timeout;

use super::operations::drivers::{Note, builder};
use super::quorums::start;
use crate::support::MINUTE;

const KINDS: [NetworkKind; 3] = [
    NetworkKind::Open,
    NetworkKind::Private,
    NetworkKind::Cluster,
];

fn stale<T: std::fmt::Debug>(result: Result<T, NodeError>) -> Stale {
    let error = result.unwrap_err();
    assert!(matches!(error, NodeError::QuorumNotMet { .. }), "{error:?}");
    error.stale().expect("the node has a replica").clone()
}

#[test]
fn a_read_of_each_kind_fails_without_its_quorum_and_offers_what_it_has_found() {
    for kind in KINDS {
        testing::run(1, async |network| {
            let nodes = start(&network, 3, builder().network_kind(kind)).await;
            let [writer, reader, _] = &nodes[..] else {
                unreachable!()
            };
            let topic = topic_key("topic");
            writer.put("key", "old").await.unwrap();
            writer.signed().put("key", "old").await.unwrap();
            writer.providers().announce(topic).await.unwrap();
            writer.records::<Note>().put("key", "old").await.unwrap();
            let value = writer.immutable().put("value").await.unwrap();
            network.sleep(MINUTE).await;
            network.disconnect(reader);

            let get = || reader.get("key");
            assert!(matches!(stale(get().await), Stale::Pair(pair) if pair.value == "old"));
            let pair = get().allow_stale(true).await.unwrap().unwrap();
            assert!(!pair.is_confirmed);

            let get = || reader.signed().get(writer.id(), "key");
            assert!(matches!(stale(get().await), Stale::Signed(record) if record.value == "old"));
            let record = get().allow_stale(true).await.unwrap().unwrap();
            assert!(!record.is_confirmed);

            let get = || reader.providers().get(topic);
            assert!(matches!(stale(get().await), Stale::Providers(list) if list.len() == 1));
            let list = get().allow_stale(true).await.unwrap();
            assert!(!list.is_confirmed && !list.is_complete);

            let get = || reader.records::<Note>().get("key");
            assert!(matches!(stale(get().await), Stale::Entries(list) if list.len() == 1));
            let list = get().allow_stale(true).await.unwrap();
            assert!(!list.is_confirmed && !list.is_complete);

            for is_allowed in [false, true] {
                let get = reader.get_many(["key", "absent"], |_| {});
                let report = get.allow_stale(is_allowed).await.unwrap();
                assert_eq!(report.failed, 2 - u64::from(is_allowed));
            }

            // No option turns a missed quorum into "not found", and a hash needs no quorum.
            let error = reader.get("absent").allow_stale(true).await.unwrap_err();
            assert!(error.stale().is_none());
            assert!(reader.immutable().get(value.key).await.unwrap().is_some());
        });
    }
}

#[test]
fn a_watch_without_its_quorum_reports_a_value_only_on_request() {
    for kind in KINDS {
        testing::run(2, async |network| {
            let nodes = start(&network, 3, Node::builder().network_kind(kind)).await;
            nodes[0].put("key", "old").wait_for_all().await.unwrap();
            network.disconnect(&nodes[2]);
            nodes[0].put("key", "new").await.unwrap();

            let mut strict = nodes[2].watch("key").unwrap();
            let values = async {
                loop {
                    if let Ok(change) = strict.next().await.unwrap() {
                        break change;
                    }
                }
            };
            let change = timeout(MINUTE, values).await;
            assert!(change.is_err(), "{kind}: {change:?}");

            let mut lenient = nodes[2].watch("key").unwrap().allow_stale(true);
            lenient.next().await.unwrap().unwrap_err();
            let change = lenient.next().await.unwrap().unwrap();
            assert!(
                matches!(&change, Change::Written(pair) if pair.value == "old" && !pair.is_confirmed),
                "{change:?}"
            );

            network.reconnect(&nodes[2]);
            let change = loop {
                if let Ok(change) = strict.next().await.unwrap() {
                    break change;
                }
            };
            assert!(
                matches!(&change, Change::Written(pair) if pair.value == "new" && pair.is_confirmed),
                "{kind}: {change:?}"
            );
        });
    }
}

#[test]
fn a_version_that_one_reader_of_a_cluster_has_seen_is_at_a_quorum() {
    testing::run(9, async |network| {
        let cluster = Node::builder().network_kind(kad_node::NetworkKind::Cluster);
        let mut nodes = super::quorums::start(&network, 5, cluster).await;
        nodes[0].put("key", "old").wait_for_all().await.unwrap();
        network.partition(&nodes[..1]);
        nodes[0].put("key", "new").quorum(1).await.unwrap();

        // The first read has the only replica in its quorum, and its node stops as soon as it returns.
        network.partition(&nodes[..3]);
        assert_eq!(nodes[0].get("key").await.unwrap().unwrap().value, "new");
        network.partition(&nodes[2..]);
        network.crash(&nodes[0]).await;
        let reader = nodes.pop().unwrap();
        assert_eq!(reader.get("key").await.unwrap().unwrap().value, "new");
    });
}
