//! What operations wait for, send and verify. Virtual time makes these counts exact.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::join_all;
use kad_core::{Keypair, Record, SignedVersion};
use kad_node::testing::{self, Network};
use kad_node::{
    Change, Decision, Entry, Kind, ModePolicy, NetworkKind, Node, Pair, RecordOrigin, Validator,
    topic_key,
};

use super::operations::drivers::{KINDS, LATENCY, Read, Write, builder, get, put};
use super::quorums::start;
use crate::support::MINUTE;

/// Fails if a call takes more than this number of round trips.
async fn within<T>(
    network: &Network,
    round_trips: f64,
    what: &str,
    call: impl Future<Output = T>,
) -> T {
    let started = network.elapsed();
    let result = call.await;
    let taken = (network.elapsed() - started).div_duration_f64(2 * LATENCY);
    assert!(taken <= round_trips, "{what}: {taken} round trips");
    result
}

#[test]
fn no_operation_waits_for_a_dead_minority_of_a_cluster() {
    for size in [3, 9, 20] {
        testing::run(1, async |network| {
            let nodes = start(&network, size, builder().network_kind(NetworkKind::Cluster)).await;
            let node = &nodes[0];
            network.set_clock_offset(&nodes[1], 300);
            nodes[1].put("ahead", "old").await.unwrap();
            for kind in KINDS {
                put(node, Write::new(kind, "old")).await.unwrap();
            }
            network.sleep(MINUTE).await;
            for dead in &nodes[size / 2 + 1..] {
                network.crash(dead).await;
            }

            // All operations run concurrently, so no operation knows of the deaths.
            let network = &network;
            let each_kind = KINDS.map(async |kind| {
                let what = kind.to_string();
                let limit = if kind == Kind::Signed { 4.0 } else { 3.0 };
                let (stored, found) = tokio::join!(
                    within(network, limit, &what, put(node, Write::new(kind, "new"))),
                    within(network, 3.0, &what, get(node, kind, "old")),
                );
                stored.unwrap();
                assert_eq!(found, Ok(Read::confirmed("old")));
            });
            let mut watch = node.watch("old").unwrap();
            let pairs = (0..600).map(|number| (number.to_string(), "value"));
            let (_, missing, conflict, first, announced, bulk) = tokio::join!(
                futures::future::join_all(each_kind),
                within(network, 3.0, "missing", node.get("missing")),
                within(network, 3.5, "conflict", node.put("ahead", "new")),
                within(network, 3.0, "watch", watch.next()),
                within(
                    network,
                    3.0,
                    "announce",
                    node.providers().announce(topic_key("a"))
                ),
                within(network, 4.0, "bulk", node.put_many(pairs)),
            );
            assert!(missing.unwrap().is_none());
            conflict.and(announced).unwrap();
            first.unwrap().unwrap();
            bulk.unwrap();
        });
    }
}

/// Counts the records that reads of its node verify.
#[derive(Clone, Default)]
struct CountChecks(Arc<AtomicUsize>);

impl Validator for CountChecks {
    async fn validate(&self, _: &Entry, _: RecordOrigin) -> Decision {
        self.0.fetch_add(1, Ordering::Relaxed);
        Decision::Accept
    }
}

#[test]
fn a_read_receives_and_checks_a_large_value_once() {
    testing::run(2, async |network| {
        let nodes = start(&network, 24, builder()).await;
        let checks = CountChecks::default();
        let client = builder().mode(ModePolicy::Client).validator(checks.clone());
        let reader = network.start(client).await.unwrap();

        let large_answers = Arc::new(AtomicUsize::new(0));
        let counter = large_answers.clone();
        let address = network.address(&reader);
        network.observe(move |_, delivery| {
            if delivery.to == address && delivery.frame.len() > 60_000 {
                counter.fetch_add(1, Ordering::Relaxed);
            }
        });

        let value = "x".repeat(60_000);
        for kind in [KINDS[1], KINDS[2], KINDS[4]] {
            let write = Write {
                value: value.clone(),
                ..Write::new(kind, "large")
            };
            put(&nodes[0], write).await.unwrap();
            network.sleep(MINUTE).await;

            let found = get(&reader, kind, "large").await;
            network.sleep(MINUTE).await;
            assert!(found == Ok(Read::confirmed(&value)), "{kind}");
            assert_eq!(large_answers.swap(0, Ordering::Relaxed), 1, "{kind}");
            assert_eq!(checks.0.swap(0, Ordering::Relaxed), 1, "{kind}");
        }
    });
}

/// A new client, and the bytes that it receives.
async fn metered_client(network: &Network) -> (Node, Arc<AtomicUsize>) {
    let client = builder().mode(ModePolicy::Client);
    let client = network.start(client).await.unwrap();
    network.sleep(10 * MINUTE).await;

    let received = Arc::new(AtomicUsize::new(0));
    let counter = received.clone();
    let address = network.address(&client);
    network.observe(move |_, delivery| {
        if delivery.to == address {
            counter.fetch_add(delivery.frame.len(), Ordering::Relaxed);
        }
    });
    (client, received)
}

#[test]
fn a_list_arrives_once_and_a_watch_starts_with_one_read() {
    testing::run(5, async |network| {
        let nodes = start(&network, 24, builder()).await;
        let topic = topic_key("popular");
        let announcements = (0..200).map(|number| {
            let announcement = nodes[number % 24].providers().announce(topic);
            let announcement = announcement.instance(number.to_string()).payload([7; 500]);
            announcement.wait_for_all().into_future()
        });
        for announced in join_all(announcements).await {
            announced.unwrap();
        }
        for (key, bytes) in [("small", 1000), ("large", 60_000)] {
            nodes[0]
                .put(key, vec![7; bytes])
                .wait_for_all()
                .await
                .unwrap();
        }

        let (reader, received) = metered_client(&network).await;
        let bytes = async || {
            network.sleep(Duration::from_secs(5)).await;
            received.swap(0, Ordering::Relaxed)
        };
        let list = reader.providers().get(topic).await.unwrap();
        assert_eq!((list.len(), list.is_complete), (200, true));
        let get = bytes().await;
        assert!(get <= 4 * 200 * 500, "{get} bytes");

        let mut watch = reader.providers().watch(topic);
        assert_eq!(watch.next().await.unwrap().unwrap().len(), 200);
        let start = bytes().await;
        eprintln!("providers: {get} bytes for a get, {start} for a watch");
        assert!(2 * start <= 3 * get);

        for key in ["small", "large"] {
            reader.get(key).await.unwrap().unwrap();
            let get = bytes().await;
            let mut watch = reader.watch(key).unwrap();
            watch.next().await.unwrap().unwrap();
            let start = bytes().await;
            eprintln!("{key} pair: {get} bytes for a get, {start} for a watch");
            assert!(2 * start <= 3 * get);
        }
    });
}

#[test]
fn a_watch_reports_a_write_at_any_moment_of_its_start() {
    testing::run(6, async |network| {
        let nodes = start(&network, 24, builder()).await;
        let client = builder().mode(ModePolicy::Client);
        let reader = network.start(client).await.unwrap();
        for delay in 0..12 {
            let key = delay.to_string();
            nodes[0].put(&key, "old").wait_for_all().await.unwrap();
            network.sleep(MINUTE).await;

            let write = async {
                network.sleep(delay * LATENCY / 2).await;
                nodes[0].put(&key, "new").await.unwrap();
            };
            let mut watch = reader.watch(&key).unwrap();
            let is_new =
                |change| matches!(change, Change::Written(Pair { value, .. }) if value == "new");
            let report = async { while !is_new(watch.next().await.unwrap().unwrap()) {} };
            tokio::join!(write, within(&network, 12.0, "watch", report));
        }
    });
}

#[test]
fn a_first_operation_is_fast_in_a_young_network_and_in_an_idle_one() {
    testing::run(7, async |network| {
        let nodes = start(&network, 60, builder()).await;
        for (idle, round_trips) in [(Duration::from_secs(5), 4.2), (20 * MINUTE, 2.2)] {
            network.sleep(idle).await;
            let first_puts = nodes.iter().step_by(6).map(async |node| {
                let key = format!("{} after {idle:?}", node.id());
                let put = node.put(key, "value").into_future();
                within(&network, round_trips, "put", put).await.unwrap();
            });
            join_all(first_puts).await;
        }
    });
}

#[test]
fn a_repeated_operation_takes_one_round_trip() {
    testing::run(3, async |network| {
        let nodes = start(&network, 80, builder()).await;

        // Directly after a network has grown, some puts take a second round.
        network.sleep(20 * MINUTE).await;
        for (number, node) in nodes.iter().enumerate().step_by(10) {
            let key = number.to_string();
            node.put(&key, "first").wait_for_all().await.unwrap();

            within(&network, 1.2, "put", node.put(&key, "second"))
                .await
                .unwrap();
            network.sleep(MINUTE / 60).await;

            let requests = async || node.diagnostics().stats().await.unwrap().core.requests_sent;
            let before = requests().await;
            let pair = within(&network, 1.2, "get", node.get(&key))
                .await
                .unwrap()
                .unwrap();
            assert_eq!(pair.value, "second");
            node.get(&key).quorum(1).await.unwrap().unwrap();

            // The quorum and two spare requests, and one request for the first replica.
            assert!(requests().await - before <= 11 + 2 + 1);
        }
    });
}

#[test]
fn concurrent_puts_share_the_dial_of_a_holder_that_is_not_a_contact() {
    testing::run(1, async |network| {
        let nodes = start(&network, 60, builder()).await;
        let pairs = (0..200).map(|number| (number.to_string(), "value"));
        within(&network, 6.0, "puts", nodes[50].put_many(pairs))
            .await
            .unwrap();
    });
}

#[test]
fn a_read_finds_the_last_replica_of_a_pair() {
    testing::run(4, async |network| {
        let nodes = start(&network, 30, builder()).await;
        let stored = nodes[0]
            .put("key", "value")
            .ttl(10 * MINUTE)
            .wait_for_all()
            .await
            .unwrap();
        let is_holder = |node: &&Node| stored.holders.iter().any(|holder| holder.id == node.id());
        let (holders, others): (Vec<_>, Vec<_>) = nodes[1..].iter().partition(is_holder);

        network.crash(&nodes[0]).await;
        for holder in &holders[1..] {
            network.crash(holder).await;
        }
        let reads = others.iter().map(|node| node.get("key").allow_stale(true));
        for pair in futures::future::join_all(reads).await {
            assert_eq!(pair.unwrap().unwrap().value, "value");
        }
    });
}

/// Three voters in a LAN.
async fn start_cluster_in_lan(network: &Network) -> Vec<Node> {
    let latency = Duration::from_millis(1);
    network.set_latency(latency..=latency);
    let builder = Node::builder().network_kind(NetworkKind::Cluster);
    let nodes = network.start_many(3, builder).await.unwrap();
    network.sleep(MINUTE).await;
    nodes
}

/// The requests that these nodes have received.
async fn requests_received(nodes: &[Node]) -> u64 {
    let mut requests = 0;
    for node in nodes {
        requests += node
            .diagnostics()
            .stats()
            .await
            .unwrap()
            .core
            .requests_received;
    }
    requests
}

#[test]
fn a_read_at_one_of_three_busy_voters_sends_one_request() {
    testing::run(1, async |network| {
        let nodes = start_cluster_in_lan(&network).await;
        nodes[0].put("key", "value").wait_for_all().await.unwrap();

        let before = requests_received(&nodes[1..]).await;
        for _ in 0..100 {
            assert!(nodes[0].get("key").await.unwrap().unwrap().is_confirmed);
        }
        let requests = requests_received(&nodes[1..]).await - before;
        assert!((100..110).contains(&requests), "{requests}");

        // The voter that these reads have asked is one of the two.
        for dead in &nodes[1..] {
            network.disconnect(dead);
            let began = network.elapsed();
            for _ in 0..100 {
                assert!(nodes[0].get("key").await.unwrap().unwrap().is_confirmed);
            }
            let took = network.elapsed() - began;
            assert!(took < Duration::from_millis(500), "{took:?}");
            network.reconnect(dead);
            network.sleep(MINUTE).await;
            nodes[0].put("key", "value").wait_for_all().await.unwrap();
        }
    });
}

#[test]
fn concurrent_puts_share_their_requests_and_each_gets_its_own_verdict() {
    testing::run(2, async |network| {
        let nodes = start_cluster_in_lan(&network).await;
        let before = requests_received(&nodes[1..]).await;
        let puts = (0..40).map(|number| nodes[0].put(number.to_string(), "value").wait_for_all());
        for stored in join_all(puts.map(IntoFuture::into_future)).await {
            assert_eq!(stored.unwrap().replicas.replicas, 3);
        }
        let requests = requests_received(&nodes[1..]).await - before;
        assert!(requests <= 20, "{requests} requests for 80 replicas");

        // Finished records are sent without a read, so only the holders can refuse the old version.
        let rules = nodes[0].rules();
        let owner = Keypair::from_secret(&[1; 32]);
        let record = |salt: u8, version| {
            let draft = SignedVersion {
                salt: &[salt],
                version,
                issued: network.now(),
                expiry: network.now() + Duration::from_secs(3600),
                value: Some(b"value"),
            };
            Record::signed(&owner, &draft, rules, network.now()).unwrap()
        };
        nodes[0]
            .put_record(record(3, 2))
            .wait_for_all()
            .await
            .unwrap();
        let puts = (0..8).map(|salt| nodes[0].put_record(record(salt, 1)).wait_for_all());
        let results = join_all(puts.map(IntoFuture::into_future)).await;
        for (salt, result) in results.iter().enumerate() {
            assert_eq!(result.is_ok(), salt != 3, "{salt}: {result:?}");
        }
    });
}
