//! Many keys in one call.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::stream::{self, StreamExt as _};
use kad_core::record::{MAX_KEY, MAX_SIGNED_VALUE};
use kad_core::{Key, Keypair};
use kad_node::testing::{self, Network};
use kad_node::{Node, NodeError, Pair, RecordError, Stored, topic_key};
use tokio::time::timeout;

use crate::support::{MINUTE, leases, with_k};

const ROUND_TRIP: Duration = Duration::from_millis(100);

async fn start(network: &Network, count: usize) -> Vec<Node> {
    network.set_latency(ROUND_TRIP / 2..=ROUND_TRIP / 2);
    network.start_many(count, with_k(4)).await.unwrap()
}

fn numbered_keys(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("key {number}")).collect()
}

/// The outcomes of a bulk write, in the order of the input.
async fn put_pairs(node: &Node, pairs: &[(&str, &str)]) -> Vec<Result<Stored, NodeError>> {
    let mut outcomes = BTreeMap::new();
    let put = node.put_many(pairs.iter().copied()).on_outcome(|one| {
        assert_eq!(one.key, topic_key(pairs[one.position as usize].0));
        outcomes.insert(one.position, one.outcome);
    });
    let report = put.await.unwrap();

    let failed = outcomes.values().filter(|outcome| outcome.is_err());
    assert_eq!(report.failed, failed.count() as u64);
    assert_eq!(report.keys, pairs.len() as u64);
    assert_eq!(outcomes.len(), pairs.len());
    outcomes.into_values().collect()
}

/// The outcomes of a bulk read, in the order of the input.
async fn get_pairs(
    node: &Node,
    keys: &[impl AsRef<[u8]> + Sync],
    quorum: Option<usize>,
) -> Vec<Result<Option<Pair>, NodeError>> {
    let mut outcomes = BTreeMap::new();
    let get = node.get_many(keys, |one| {
        assert_eq!(one.key, topic_key(&keys[one.position as usize]));
        outcomes.insert(one.position, one.outcome);
    });
    let report = get.quorum(quorum).await.unwrap();

    let failed = outcomes.values().filter(|outcome| outcome.is_err());
    assert_eq!(report.failed, failed.count() as u64);
    assert_eq!(report.keys, keys.len() as u64);
    assert_eq!(outcomes.len(), keys.len());
    outcomes.into_values().collect()
}

#[test]
fn many_pairs_are_read_through_another_node_and_missing_keys_are_none() {
    testing::run(1, async |network| {
        let nodes = start(&network, 12).await;
        let keys = numbered_keys(300);
        let pairs = Vec::from_iter(keys.iter().map(|key| (key.clone(), key.repeat(2))));
        tokio::spawn(nodes[0].put_many(pairs))
            .await
            .unwrap()
            .unwrap();
        assert_eq!(leases(&nodes[0]).await.len(), 300);

        for (key, read) in keys.iter().zip(get_pairs(&nodes[5], &keys, None).await) {
            let pair = read.unwrap().unwrap();
            assert_eq!(pair.value, key.repeat(2));
            assert_eq!(pair.writer, nodes[0].id());
            assert!(pair.is_confirmed);
        }

        nodes[1].delete("key 0").await.unwrap();
        nodes[1]
            .put_many([("key 1", "brief")])
            .ttl(MINUTE)
            .await
            .unwrap();
        network.sleep(2 * MINUTE).await;
        let reads = get_pairs(&nodes[5], &["key 0", "key 1", "unknown"], None).await;
        assert!(
            matches!(reads[..], [Ok(None), Ok(None), Ok(None)]),
            "{reads:?}"
        );
    });
}

#[test]
fn the_last_value_of_a_repeated_key_wins_beyond_the_rate_limit_and_the_size_of_a_batch() {
    testing::run(2, async |network| {
        let nodes = start(&network, 4).await;
        let mut pairs = vec![("city", "Rome"); 600];
        pairs.extend([("city", "Paris"), ("river", "Seine")]);

        for (position, outcome) in put_pairs(&nodes[0], &pairs).await.into_iter().enumerate() {
            assert_eq!(outcome.unwrap().is_superseded, position < 600);
        }
        for read in get_pairs(&nodes[1], &["city", "city"], None).await {
            assert_eq!(read.unwrap().unwrap().value, "Paris");
        }
    });
}

#[test]
fn an_invalid_key_or_value_fails_alone() {
    const BAD_KEY: RecordError = RecordError::BadKeyLength;

    testing::run(3, async |network| {
        let nodes = start(&network, 3).await;
        let long = "k".repeat(MAX_KEY + 1);
        let large = "v".repeat(MAX_SIGNED_VALUE + 1);

        let pairs = [("", "x"), ("city", "Paris"), (&long, "x"), ("city", &large)];
        let writes = put_pairs(&nodes[0], &pairs).await;
        assert!(matches!(writes[0], Err(NodeError::Record(BAD_KEY))));
        assert!(matches!(&writes[1], Ok(stored) if !stored.is_superseded));
        assert!(matches!(writes[2], Err(NodeError::Record(BAD_KEY))));
        assert!(matches!(
            writes[3],
            Err(NodeError::Record(RecordError::TooLarge))
        ));

        let without_callback = nodes[0].put_many([("", "x"), ("river", "Seine")]).await;
        assert!(matches!(without_callback, Err(NodeError::Record(BAD_KEY))));

        let reads = get_pairs(&nodes[1], &["city", "", "river"], None).await;
        assert!(matches!(&reads[0], Ok(Some(pair)) if pair.value == "Paris"));
        assert!(matches!(reads[1], Err(NodeError::Record(BAD_KEY))));
        assert!(matches!(&reads[2], Ok(Some(pair)) if pair.value == "Seine"));
    });
}

#[test]
fn a_node_that_is_cut_off_confirms_no_key_and_fails_each_write() {
    testing::run(4, async |network| {
        let nodes = start(&network, 3).await;
        let node = &nodes[1];
        node.put_many([("city", "Paris")])
            .wait_for_all()
            .await
            .unwrap();
        network.disconnect(node);

        let reads = get_pairs(node, &["city", "unknown"], None).await;
        assert!(matches!(&reads[0], Err(error) if error.stale().is_some()));
        assert!(matches!(&reads[1], Err(error) if error.stale().is_none()));
        let reads = get_pairs(node, &["city"], Some(1)).await;
        assert!(matches!(&reads[0], Ok(Some(pair)) if pair.is_confirmed));

        let writes = put_pairs(node, &[("a", "1"), ("b", "2"), ("a", "3")]).await;
        assert!(writes.iter().all(Result::is_err), "{writes:?}");

        node.shutdown().await.unwrap();
        let stopped = node.get_many(["city"], drop).await;
        assert!(matches!(stopped, Err(NodeError::Stopped)), "{stopped:?}");
    });
}

#[test]
fn a_bulk_read_is_as_fast_as_256_concurrent_single_reads() {
    let measure = |is_bulk: bool| {
        testing::run(5, async |network| {
            let nodes = start(&network, 4).await;
            let keys = numbered_keys(512);
            nodes[0].put_many(keys.iter().zip(&keys)).await.unwrap();
            network.sleep(MINUTE).await;

            let began = network.elapsed();
            let reads = if is_bulk {
                get_pairs(&nodes[1], &keys, None).await
            } else {
                let gets = stream::iter(&keys).map(|key| nodes[1].get(key));
                gets.buffer_unordered(256).collect().await
            };
            assert!(reads.iter().all(|read| matches!(read, Ok(Some(_)))));
            network.elapsed() - began
        })
    };

    let bulk = measure(true);
    let single = measure(false);
    assert!(bulk <= single, "{bulk:?} against {single:?}");
}

#[test]
fn endless_bulk_reads_starve_no_other_call() {
    testing::run(6, async |network| {
        let nodes = start(&network, 4).await;
        let node = &nodes[1];
        let endless = [(); 2].map(|()| {
            let keys = (0_u64..).map(u64::to_be_bytes);
            tokio::spawn(node.get_many(keys, |one| assert_eq!(one.outcome.unwrap(), None)))
        });
        network.sleep(ROUND_TRIP / 4).await;

        let pong = timeout(ROUND_TRIP * 3 / 2, node.ping(nodes[0].local().clone())).await;
        pong.expect("a single call does not wait").unwrap();
        let third = timeout(10 * ROUND_TRIP, node.get_many(["city"], drop)).await;
        assert_eq!(third.unwrap().unwrap().failed, 0);

        for read in endless {
            read.abort();
            assert!(read.await.unwrap_err().is_cancelled());
        }
    });
}

#[test]
fn a_bulk_read_that_is_not_polled_takes_256_keys_and_blocks_no_other_read() {
    testing::run(7, async |network| {
        let nodes = start(&network, 3).await;
        let taken = AtomicUsize::new(0);
        let keys = std::iter::repeat_with(|| taken.fetch_add(1, Ordering::Relaxed).to_string());
        let mut paused = nodes[1].get_many(keys, drop);
        assert!(timeout(ROUND_TRIP / 4, &mut paused).await.is_err());

        let other = timeout(MINUTE, nodes[1].get_many(["city"], drop)).await;
        assert_eq!(other.unwrap().unwrap().failed, 0);
        assert_eq!(taken.load(Ordering::Relaxed), 256);
    });
}

#[test]
fn many_values_are_stored_and_read_and_one_that_is_too_large_stops_none() {
    testing::run(1, async |network| {
        let nodes = network.start_many(5, Node::builder()).await.unwrap();
        let mut values: Vec<Vec<u8>> = (0..700_u32).map(|n| n.to_be_bytes().repeat(5)).collect();
        values[300] = vec![0; 270_000];
        values[301] = values[299].clone();
        let mut keys = BTreeMap::new();
        let mut refused = Vec::new();
        let report = nodes[1]
            .immutable()
            .put_many(&values)
            .quorum(5)
            .on_outcome(|one| match one.outcome {
                Ok(stored) => {
                    assert_eq!((stored.replicas.replicas, stored.key), (5, one.key));
                    assert!(keys.insert(one.position, one.key).is_none());
                }
                Err(error) => refused.push((one.position, error)),
            })
            .await
            .unwrap();
        assert_eq!(
            (report.keys, report.failed),
            (700, 1),
            "{:?}",
            refused.last()
        );
        assert!(
            matches!(refused[..], [(300, NodeError::Record(_))]),
            "{refused:?}"
        );
        assert!(
            report.requests < 700,
            "{report:?}: four holders each, one by one"
        );

        let order: Vec<(u64, Key)> = keys.into_iter().collect();
        let missing = Key::default();
        let wanted = order.iter().map(|(_, key)| *key).chain([missing]);
        let mut found = 0;
        let report = nodes[4]
            .immutable()
            .get_many(wanted, |one| match one.outcome.unwrap() {
                Some(value) => {
                    let (position, key) = order[usize::try_from(one.position).unwrap()];
                    assert_eq!(key, one.key);
                    assert_eq!(value.bytes, values[usize::try_from(position).unwrap()]);
                    found += 1;
                }
                None => assert_eq!((one.key, one.position), (missing, 699)),
            })
            .await
            .unwrap();
        assert_eq!((report.keys, report.failed, found), (700, 0, 699));
    });
}

#[test]
fn many_announcements_are_made_and_withdrawn_and_too_few_replicas_are_reported_for_each() {
    testing::run(1, async |network| {
        let nodes = network.start_many(3, Node::builder()).await.unwrap();
        let provider = Keypair::from_secret(&[7; 32]);
        let keys: Vec<Key> = (0..200_u64)
            .map(|n| Key::from_limbs([n << 56, 0, 0, n]))
            .collect();
        let providers = async |key| nodes[2].providers().get(key).await.unwrap();

        let provided = nodes[0]
            .providers()
            .announce_many(keys.iter().copied())
            .owner(&provider)
            .payload(b"here")
            .quorum(3)
            .on_outcome(|one| {
                assert_eq!(one.outcome.unwrap().replicas.replicas, 3);
            });
        assert_eq!(provided.await.unwrap().failed, 0);
        let found = providers(keys[77]).await;
        assert_eq!(found.len(), 1);
        assert_eq!(
            (found[0].public_key, &found[0].payload[..]),
            (provider.public(), &b"here"[..])
        );

        let withdrawn = nodes[1]
            .providers()
            .withdraw_many(keys.iter().copied())
            .owner(&provider)
            .on_outcome(|one| {
                assert!(one.outcome.is_ok());
            });
        assert_eq!(withdrawn.await.unwrap().keys, 200);
        assert!(providers(keys[77]).await.is_empty());

        let mut failures = 0;
        let values = (0..10_u8).map(|n| [n; 3]);
        let report = nodes[0]
            .immutable()
            .put_many(values)
            .quorum(4)
            .on_outcome(|one| {
                let error = one.outcome.unwrap_err();
                assert!(
                    matches!(
                        error,
                        NodeError::QuorumNotMet { shortfall, .. } if (shortfall.received, shortfall.needed) == (3, 4)
                    ),
                    "{error}"
                );
                failures += 1;
            })
            .await
            .unwrap();
        assert_eq!((report.failed, failures), (10, 10));
    });
}

#[test]
fn a_bulk_put_stores_locally_without_contacts_and_fails_after_shutdown() {
    testing::run(1, async |network| {
        let isolated = network.start(Node::builder()).await.unwrap();
        let report = isolated.immutable().put_many(["a", "b"]).on_outcome(|one| {
            assert!(one.outcome.unwrap().local);
        });
        assert_eq!(report.await.unwrap().failed, 0);
        let none: [&str; 0] = [];
        assert_eq!(isolated.immutable().put_many(none).await.unwrap().keys, 0);
        isolated.shutdown().await.unwrap();
        let stopped = isolated.immutable().put_many(["a"]).await;
        assert!(matches!(stopped, Err(NodeError::Stopped)), "{stopped:?}");
    });
}
