//! A series of large values, such as the chunks of a file, beside slow or full holders.

use std::time::Duration;

use kad_core::Verdict;
use kad_core::quorum::Reason;
use kad_core::record::{Content, ReplicaClass};
use kad_node::testing::{self, AccessLink, Network};
use kad_node::unstable::{Internals, PutOptions};
use kad_node::{Key, ModePolicy, Node, NodeError, Record};

use super::costs::start_ids;
use super::swarm::Trickling;
use super::tactics::{Pace, Records, TRICKLE_TIME, Tactics};
use super::{MAX_DELAY, start_at};
use crate::library::operations::drivers::{address, builder};
use crate::support::{DAY, HOUR, MINUTE, replicas};

const CHUNKS: u8 = 40;

/// Honest subnets, and hostile ids.
const NETWORKS: [(usize, u16); 3] = [(3, 40), (4, 1), (12, 40)];

const fn after(millis: u64) -> Pace {
    Pace::After(Duration::from_millis(millis))
}

async fn put_chunk(node: &Node, byte: u8) -> Key {
    put_chunk_of(node, &[byte; 5000]).await
}

async fn put_chunk_of(node: &Node, bytes: &[u8]) -> Key {
    let now = node.now();
    let chunk = Record::with_content(Content::CHUNK, bytes, now + DAY, node.rules(), now);
    let put = node.put_record(chunk.unwrap()).wait_for_all();
    put.await.unwrap().key
}

async fn extend_ttl(node: &Node, keys: &[Key]) {
    let expiry = node.now() + 2 * DAY;
    let extension = Internals::of(node).extend_ttl(
        keys.to_vec(),
        ReplicaClass::Chunk,
        expiry,
        PutOptions::default(),
    );
    for (_, outcome) in extension.await.unwrap().outcomes {
        outcome.unwrap();
    }
}

async fn start_client(network: &Network, bootstrap: &Node, number: usize) -> Node {
    let builder = builder()
        .mode(ModePolicy::Client)
        .bootstrap(bootstrap.local());
    let client = network
        .spawn_wrapped(address(number), builder, Trickling)
        .await
        .unwrap();
    client.joined().await.unwrap();
    client
}

/// The times in which a client writes the chunks one after another, extends their TTL, and reads them.
fn transfer(honest: usize, ids: u16, pace: Pace) -> [Duration; 3] {
    testing::run(9, async |network| {
        let nodes = start_at(&network, (0..honest).map(address), builder).await;
        let swarm = start_ids(&network, &nodes, ids, 0, |id| [66, 0, 0, 1 + id as u8]);
        swarm.join(ids.into()).await;

        let client = start_client(&network, &nodes[0], 100).await;
        swarm.attack(Tactics {
            paces: vec![pace],
            wants_offers: true,
            ..Tactics::inconspicuous()
        });

        let began = network.elapsed();
        let mut keys = Vec::new();
        for byte in 0..CHUNKS {
            keys.push(put_chunk(&client, byte).await);
        }
        let written = network.elapsed();

        extend_ttl(&client, &keys).await;
        let extended = network.elapsed();

        for key in keys {
            assert!(
                Internals::of(&client)
                    .get_large(key)
                    .await
                    .unwrap()
                    .is_some()
            );
            assert!(replicas(&nodes, key).await >= honest.min(4));
        }
        [
            written - began,
            extended - written,
            network.elapsed() - extended,
        ]
    })
}

#[test]
fn a_slow_subnet_delays_a_series_of_chunks_once_and_not_for_each_chunk() {
    for (honest, ids) in NETWORKS {
        let control: Duration = transfer(honest, ids, Pace::Prompt).iter().sum();
        for pace in [
            after(1500),
            after(3500),
            Pace::TrickleReads(TRICKLE_TIME),
            Pace::Never,
        ] {
            let times = transfer(honest, ids, pace);
            println!(
                "{honest} honest subnets, {ids} ids, {pace:?}: {times:?}; if prompt {control:?} in all"
            );
            assert!(times.iter().sum::<Duration>() < 2 * control);
        }
    }
}

/// A subnet within its allowance cannot be told from a distant holder. Prints the figure of
/// `docs/reference/security.md`.
#[test]
#[ignore = "slow: .ci/long histories"]
fn a_subnet_that_answers_just_in_time_adds_less_than_two_seconds_to_a_chunk() {
    for (honest, ids) in NETWORKS {
        let [control, ..] = transfer(honest, ids, Pace::Prompt);
        let times = [300, 500, 700, 900].map(|millis| transfer(honest, ids, after(millis))[0]);
        let delay = times.iter().max().unwrap().saturating_sub(control) / u32::from(CHUNKS);
        println!("{honest} honest subnets, {ids} ids: up to {delay:?} for each chunk");
        assert!(delay < MAX_DELAY);
    }
}

#[test]
fn the_next_node_takes_a_replica_that_would_need_the_last_tenth_of_a_store() {
    const CAPACITY: u64 = 400_000;
    testing::run(10, async |network| {
        let mut nodes = start_at(&network, (0..5).map(address), builder).await;
        let mut keys = Vec::new();
        for byte in 0..=u8::MAX {
            keys.push(put_chunk(&nodes[0], byte).await);
        }

        for (number, capacity) in [(5, CAPACITY), (6, 100 * CAPACITY)] {
            let builder = builder().max_storage(capacity).bootstrap(nodes[0].local());
            nodes.push(network.spawn_at(address(number), builder).await.unwrap());
        }

        let small = nodes[5].clone();
        let used = async || {
            small
                .diagnostics()
                .stats()
                .await
                .unwrap()
                .storage
                .counted_bytes
        };
        while used().await < CAPACITY * 9 / 10 {
            let filler = format!("{:?}", network.elapsed());
            small.immutable().put(filler).wait_for_all().await.unwrap();
        }

        let before = used().await;
        network.crash(&nodes.remove(4)).await;
        // Only every twelfth repair sends replicas beyond the first nodes.
        network.sleep(15 * HOUR).await;
        assert_eq!(used().await, before);
        for key in keys {
            assert!(replicas(&nodes, key).await >= 5);
        }
    });
}

/// Starts one node behind each link. Round trips are short, so that a slow link stands out.
async fn start_behind(network: &Network, links: &[AccessLink]) -> Vec<Node> {
    network.set_latency(Duration::from_millis(10)..=Duration::from_millis(40));
    let mut nodes = Vec::new();
    for &link in links {
        nodes.push(network.start_behind(builder(), link).await.unwrap());
    }
    network.sleep(2 * MINUTE).await;
    nodes
}

const NEAR: AccessLink = AccessLink::IDEAL;

const fn distant(millis: u64) -> AccessLink {
    AccessLink {
        round_trip: Duration::from_millis(millis),
        ..NEAR
    }
}

const fn narrow(rate: u64) -> AccessLink {
    AccessLink {
        up: rate,
        down: rate,
        ..NEAR
    }
}

#[test]
fn the_ids_of_a_subnet_do_not_become_a_quorum_by_answering_first() {
    for (bootstrap, millis) in [(NEAR, 500), (distant(600), 600)] {
        testing::run(11, async |network| {
            let far = distant(millis);
            let nodes = start_behind(&network, &[bootstrap, far, far, far]).await;
            start_ids(&network, &nodes, 40, 0, |id| [66, 0, 0, 1 + id as u8])
                .join(60)
                .await;

            for byte in 100..105 {
                let builder = builder()
                    .mode(ModePolicy::Client)
                    .bootstrap(nodes[0].local());
                let client = network
                    .spawn_at(address(byte.into()), builder)
                    .await
                    .unwrap();
                let stored = client.immutable().put([byte; 5000]).await.unwrap();
                assert!(replicas(&nodes, stored.key).await >= 2, "{stored:?}");
            }
        });
    }
}

#[test]
fn uploads_wait_for_the_slow_subnets_that_their_quorum_needs() {
    let cases = [
        ([NEAR, NEAR, NEAR, distant(700)], Some(4)),
        ([NEAR, NEAR, NEAR, narrow(1_000_000)], Some(4)),
        ([NEAR, NEAR, narrow(500_000), narrow(500_000)], None),
    ];
    for (links, quorum) in cases {
        testing::run(12, async |network| {
            let nodes = start_behind(&network, &links).await;
            let values = nodes[0].immutable();

            let batch = values
                .put_many((0..40).map(|byte| [byte; 10_000]))
                .quorum(quorum);
            assert_eq!(batch.await.unwrap().failed, 0);
            for byte in 40..60 {
                values
                    .put([byte; 10_000])
                    .quorum(quorum)
                    .wait_for_all()
                    .await
                    .unwrap();
            }
        });
    }
}

#[test]
fn the_ids_of_a_subnet_get_the_bytes_of_a_value_only_once() {
    testing::run(13, async |network| {
        let nodes = start_behind(&network, &[narrow(2_000_000), NEAR, NEAR, NEAR]).await;
        let swarm = start_ids(&network, &nodes, 60, 0, |id| [66, 0, 0, 1 + id as u8]);
        swarm.join(60).await;
        swarm.attack(Tactics {
            wants_offers: true,
            ..Tactics::inconspicuous()
        });

        // Each transfer takes 1 s.
        for (byte, quorum) in [(0, None), (1, Some(3))] {
            let began = network.elapsed();
            let put = nodes[0].immutable().put(vec![byte; 250_000]);
            put.quorum(quorum).wait_for_all().await.unwrap();
            let elapsed = network.elapsed() - began;
            assert!(elapsed < Duration::from_secs(5), "{quorum:?}: {elapsed:?}");
        }
    });
}

#[test]
fn a_subnet_that_withholds_values_or_drains_their_sources_costs_one_more_transfer() {
    for (ids, drains_sources) in [(1, false), (40, true)] {
        testing::run(14, async |network| {
            let nodes = start_behind(&network, &[NEAR; 4]).await;
            let swarm = start_ids(&network, &nodes, ids, 0, |id| [66, 0, 0, 1 + id as u8]);
            swarm.join(ids.into()).await;
            swarm.attack(Tactics {
                wants_offers: true,
                drains_sources,
                ..Tactics::inconspicuous()
            });

            let client = start_client(&network, &nodes[0], 100).await;
            for byte in 0..10 {
                let key = put_chunk_of(&client, &vec![byte; 100_000]).await;
                assert_eq!(replicas(&nodes, key).await, 4);
            }

            let sent = client
                .diagnostics()
                .stats()
                .await
                .unwrap()
                .transport
                .bytes_sent;
            assert!(
                (1_000_000..2_100_000).contains(&sent),
                "{ids} ids: {sent} bytes"
            );
        });
    }
}

/// With fewer honest subnets than replicas, each id that refuses is replaced by the next id.
#[test]
fn ids_that_refuse_one_after_another_do_not_prolong_a_batch() {
    for (honest, verdict) in [
        (3, Verdict::Failed),
        (4, Verdict::Full),
        (4, Verdict::Wanted),
    ] {
        testing::run(17, async |network| {
            let nodes = start_at(&network, (0..honest).map(address), builder).await;
            let swarm = start_ids(&network, &nodes, 60, 0, |id| [66, 0, 0, 1 + id as u8]);
            swarm.join(60).await;
            let client = start_client(&network, &nodes[0], 100).await;
            let mut keys = Vec::new();
            for byte in 0..8 {
                keys.push(put_chunk(&client, byte).await);
            }

            swarm.attack(Tactics {
                paces: vec![Pace::OffersAfter(Duration::from_millis(400))],
                verdicts: vec![verdict],
                ..Tactics::inconspicuous()
            });
            let began = network.elapsed();
            extend_ttl(&client, &keys).await;
            let elapsed = network.elapsed() - began;
            assert!(elapsed < Duration::from_secs(8), "{verdict:?}: {elapsed:?}");
        });
    }
}

/// Each answer is a little slower than the last, so that none looks unusual.
#[test]
fn a_subnet_cannot_make_each_read_of_a_chunk_slower_than_the_last() {
    for pause in [Duration::ZERO, 2 * MINUTE] {
        testing::run(15, async |network| {
            let nodes = start_behind(&network, &[distant(100); 4]).await;
            let swarm = start_ids(&network, &nodes, 1, 0, |_| [66, 0, 0, 1]);
            swarm.join(1).await;
            let tactics = |pace| Tactics {
                paces: vec![pace],
                records: vec![Records::Oldest],
                wants_offers: true,
                ..Tactics::inconspicuous()
            };
            swarm.attack(tactics(Pace::Prompt));
            let key = put_chunk_of(&nodes[0], &vec![0; 100_000]).await;

            let client = start_client(&network, &nodes[0], 100).await;
            let mut times = Vec::new();
            for seconds in 1..=20 {
                swarm.attack(tactics(Pace::TrickleReads(Duration::from_secs(seconds))));
                network.sleep(pause).await;

                let began = network.elapsed();
                assert!(
                    Internals::of(&client)
                        .get_large(key)
                        .await
                        .unwrap()
                        .is_some()
                );
                times.push(network.elapsed() - began);
            }

            // A slow source is avoided for a minute. After that, it gets a few times the usual time.
            let limit = Duration::from_secs(if pause.is_zero() { 2 } else { 7 });
            assert!(times.iter().all(|&time| time < limit), "{times:?}");
        });
    }
}

/// A client cannot tell these servers from hostile ids that have outrun three honest subnets.
#[test]
fn the_last_subnet_becomes_a_quorum_only_after_the_others_are_forgotten() {
    testing::run(16, async |network| {
        let one_subnet = (1..=5).map(|host| ([22, 0, 0, host], 4000).into());
        let nodes = start_at(&network, one_subnet.chain((0..3).map(address)), builder).await;
        for node in &nodes[5..] {
            network.crash(node).await;
        }

        let client = start_client(&network, &nodes[0], 100).await;
        let put = client.immutable().put("early").await;
        let Err(NodeError::QuorumNotMet { shortfall, .. }) = put else {
            panic!("{put:?}");
        };
        assert_eq!(shortfall.cause.unwrap().reason, Reason::Unreachable);

        network.sleep(2 * MINUTE).await;
        client.immutable().put("later").await.unwrap();
    });
}
