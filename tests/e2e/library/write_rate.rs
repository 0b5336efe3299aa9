//! Trusted nodes have no write rate. In an open network, a fast writer waits, and its writes are merged.

use std::collections::BTreeSet;
use std::time::Duration;

use kad_node::{
    Decision, Keypair, ModePolicy, NetworkKind, Node, NodeError, Stored, testing, topic_key,
};

use super::quorums::{Rule, start};
use crate::support::{HOUR, value_of};

const SECOND: Duration = Duration::from_secs(1);

/// Begins the operations in their order, which the runtime would change after 128 of them.
async fn join_all<F: Future>(operations: impl IntoIterator<Item = F>) -> Vec<F::Output> {
    tokio::task::unconstrained(futures::future::join_all(operations)).await
}

async fn refusals(nodes: &[Node]) -> u64 {
    let mut refusals = 0;
    for node in nodes {
        let stats = node.diagnostics().stats().await.unwrap();
        refusals += stats.core.refused.rate_limited;
    }
    refusals
}

/// Writes a pair until its writer has no burst left.
async fn use_up_burst(node: &Node, key: &str) {
    for _ in 0..20 {
        node.put(key, "burst").await.unwrap();
    }
}

#[test]
fn trusted_nodes_have_no_write_rate() {
    for kind in [NetworkKind::Private, NetworkKind::Cluster] {
        testing::run(1, async |network| {
            let nodes = start(&network, 3, Node::builder().network_kind(kind)).await;
            let began = network.elapsed();
            for number in 1..=100 {
                let value = number.to_string();
                nodes[0].put("hot", &value).await.unwrap();
                nodes[0].signed().put("hot", &value).await.unwrap();
            }

            // The writes take 30 s for their round trips, and would take 86 s at the rate.
            assert!(network.elapsed() - began < 45 * SECOND, "{kind}");
            assert_eq!(value_of(&nodes[1], "hot").await.unwrap(), "100");
            assert_eq!(refusals(&nodes).await, 0);
        });
    }
}

#[test]
fn a_fast_writer_waits_for_its_turn_and_hinders_no_other_writer() {
    testing::run(2, async |network| {
        let nodes = start(&network, 6, Node::builder()).await;
        let began = network.elapsed();
        for number in 1..=40 {
            let stored = nodes[0].put("hot", number.to_string()).await.unwrap();
            assert!(!stored.is_superseded);
        }
        assert!(network.elapsed() - began >= 26 * SECOND);
        assert_eq!(value_of(&nodes[1], "hot").await.unwrap(), "40");
        assert_eq!(refusals(&nodes).await, 0);

        let began = network.elapsed();
        nodes[2].put("hot", "other").await.unwrap();
        assert!(network.elapsed() - began < SECOND);
    });
}

#[test]
fn waiting_writes_of_each_kind_are_merged_and_get_the_result_of_the_last() {
    fn check(results: Vec<Result<Stored, NodeError>>, newest: u64) {
        let results = Vec::from_iter(results.into_iter().map(Result::unwrap));
        let versions = BTreeSet::from_iter(results.iter().map(|stored| stored.version));
        assert!(versions.len() < 25, "{} versions", versions.len());
        assert!(results.is_sorted_by_key(|stored| stored.version));

        let last = results.last().unwrap();
        assert_eq!((last.version, last.is_superseded), (newest, false));
        let sent = results.iter().filter(|stored| !stored.is_superseded);
        assert_eq!(sent.count(), versions.len());
    }

    testing::run(3, async |network| {
        let nodes = start(&network, 3, Node::builder()).await;
        let [writer, reader, _] = &nodes[..] else {
            unreachable!()
        };
        let values = || (1..=200).map(|number| number.to_string());

        let results = join_all(values().map(|value| writer.put("hot", value))).await;
        let pair = reader.get("hot").await.unwrap().unwrap();
        assert_eq!(pair.value, "200");
        check(results, pair.version);

        let results = join_all(values().map(|value| writer.signed().put("hot", value))).await;
        let record = reader.signed().get(writer.id(), "hot").await;
        let record = record.unwrap().unwrap();
        assert_eq!(record.value, "200");
        check(results, record.version);

        let topic = topic_key("hot");
        let announce = |value| writer.providers().announce(topic).payload(value);
        let results = join_all(values().map(announce)).await;
        assert_eq!(
            reader.providers().get(topic).await.unwrap()[0].payload,
            "200"
        );
        let newest = results[199].as_ref().unwrap().version;
        check(results, newest);
    });
}

#[test]
fn writes_with_other_options_are_not_merged_and_fail_unsent_after_a_minute() {
    testing::run(4, async |network| {
        let nodes = start(&network, 3, Node::builder()).await;
        let put = |number: u32| {
            let ttl = HOUR + number * SECOND;
            nodes[0].put("hot", number.to_string()).ttl(ttl)
        };
        let results = join_all((0..100).map(put)).await;

        let written = results.iter().take_while(|result| result.is_ok()).count();
        assert!((70..=75).contains(&written), "{written}");
        for result in &results[written..] {
            assert!(matches!(result, Err(NodeError::RateLimited)), "{result:?}");
        }
        assert!(results.iter().flatten().all(|stored| !stored.is_superseded));
        let last = (written - 1).to_string();
        assert_eq!(value_of(&nodes[1], "hot").await.unwrap(), last);
    });
}

#[test]
fn waiting_writes_of_one_key_do_not_stall_other_keys() {
    testing::run(9, async |network| {
        let nodes = start(&network, 3, Node::builder()).await;
        let put = |number: u32| nodes[0].put("hot", "value").ttl(HOUR + number * SECOND);
        let began = network.elapsed();
        let other = async {
            network.sleep(SECOND).await;
            nodes[0].put("other", "value").await.unwrap();
            assert!(network.elapsed() - began < 3 * SECOND);
        };
        tokio::join!(join_all((0..900).map(put)), other);
        assert!(network.elapsed() - began < 65 * SECOND);
    });
}

#[test]
fn a_merged_write_is_sent_after_all_if_its_successor_is_cancelled_or_refused() {
    testing::run(5, async |network| {
        let validator = Rule(|entry, _| match &entry.value[..] {
            b"bad" => Decision::refuse("it is bad"),
            _ => Decision::Accept,
        });
        let nodes = start(&network, 3, Node::builder().validator(validator)).await;
        use_up_burst(&nodes[0], "hot").await;
        let (good, bad) = tokio::join!(nodes[0].put("hot", "good"), nodes[0].put("hot", "bad"));
        assert!(!good.unwrap().is_superseded);
        assert!(matches!(bad, Err(NodeError::Denied(_))), "{bad:?}");
        assert_eq!(value_of(&nodes[1], "hot").await.unwrap(), "good");

        // One of these times falls between the merge and the result.
        for millis in (0..1200).step_by(50) {
            use_up_burst(&nodes[0], "hot").await;
            let patience = Duration::from_millis(millis);
            let cancelled = tokio::time::timeout(patience, nodes[0].put("hot", "cancelled"));
            let (kept, _) = tokio::join!(biased; nodes[0].put("hot", "kept"), cancelled);

            let kept = kept.unwrap();
            let pair = nodes[1].get("hot").await.unwrap().unwrap();
            assert_eq!(pair.version, kept.version, "{millis} ms");
            assert_eq!(pair.value == "cancelled", kept.is_superseded, "{millis} ms");
        }
    });
}

#[test]
fn writers_that_together_exceed_the_rate_of_the_holders_wait_too() {
    testing::run(6, async |network| {
        let holders = start(&network, 3, Node::builder()).await;
        let writers = start(&network, 2, Node::builder().mode(ModePolicy::Client)).await;
        let owner = Keypair::from_secret(&[7; 32]);

        // Each writer stays within its own rate.
        for (number, writer) in (1..=28).zip(writers.iter().cycle()) {
            let put = writer.signed().put("state", number.to_string());
            put.owner(&owner).wait_for_all().await.unwrap();
        }
        assert!(refusals(&holders).await > 0);
        let record = holders[0].signed().get(owner.node_id(), "state").await;
        assert_eq!(record.unwrap().unwrap().value, "28");
    });
}
