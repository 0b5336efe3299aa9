//! A series of large values, such as the chunks of a file, beside slow or full holders.

use std::time::Duration;

use kad_core::record::{Content, ReplicaClass};
use kad_node::testing::{self, AccessLink, Network};
use kad_node::unstable::{Internals, PutOptions};
use kad_node::{Key, ModePolicy, Node, Record};

use super::costs::start_ids;
use super::swarm::Trickling;
use super::tactics::{Pace, Tactics};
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
    let now = node.now();
    let chunk = Record::with_content(Content::CHUNK, &[byte; 5000], now + DAY, node.rules(), now);
    let put = node.put_record(chunk.unwrap()).wait_for_all();
    put.await.unwrap().key
}

/// The times in which a client writes the chunks one after another, extends their TTL, and reads them.
fn transfer(honest: usize, ids: u16, pace: Pace) -> [Duration; 3] {
    testing::run(9, async |network| {
        let nodes = start_at(&network, (0..honest).map(address), builder).await;
        let swarm = start_ids(&network, &nodes, ids, 0, |id| [66, 0, 0, 1 + id as u8]);
        swarm.join(ids.into()).await;

        let builder = builder()
            .mode(ModePolicy::Client)
            .bootstrap(nodes[0].local());
        let client = network
            .spawn_wrapped(address(100), builder, Trickling)
            .await
            .unwrap();
        client.joined().await.unwrap();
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

        let internals = Internals::of(&client);
        let extension = internals.extend_ttl(
            keys.clone(),
            ReplicaClass::Chunk,
            network.now() + 2 * DAY,
            PutOptions::default(),
        );
        for (_, outcome) in extension.await.unwrap().outcomes {
            outcome.unwrap();
        }
        let extended = network.elapsed();

        for key in keys {
            assert!(internals.get_large(key).await.unwrap().is_some());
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
        for pace in [after(1500), after(3500), Pace::TrickleReads, Pace::Never] {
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
#[ignore = "slow: .ci/long attacks"]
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
        let began = network.elapsed();
        nodes[0]
            .immutable()
            .put(vec![0; 250_000])
            .wait_for_all()
            .await
            .unwrap();
        let elapsed = network.elapsed() - began;
        assert!(elapsed < Duration::from_secs(5), "{elapsed:?}");
    });
}
