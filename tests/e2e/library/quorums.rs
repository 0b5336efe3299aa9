//! The quorum rule among whole nodes, in virtual time with a round trip of 100 ms.

use std::time::Duration;

use kad_node::operations::KeyOutcome;
use kad_node::testing::{self, Network};
use kad_node::{
    Builder, Change, Decision, Entry, Kind, NetworkKind, Node, RecordOrigin, RecordType as _,
    Stored, Validator, topic_key,
};

use super::operations::assert_fails;
use super::operations::drivers::{
    KINDS, LATENCY, Note, Read, Write, address, builder, describe, get, put,
};
use crate::support::{HOUR, MINUTE, keypair, leases, noise, replicas, socket, with_k};

const TYPED: Kind = Kind::Application(Note::ID);

const NETWORK_KINDS: [NetworkKind; 3] = [
    NetworkKind::Open,
    NetworkKind::Private,
    NetworkKind::Cluster,
];

/// The size of a batch that is stored region by region. In a smaller batch, each record has a query
/// of its own.
pub(super) const LARGE_BATCH: u64 = 600;

/// A validator that is a function.
pub(super) struct Rule(pub(super) fn(&Entry, RecordOrigin) -> Decision);

impl Validator for Rule {
    async fn validate(&self, entry: &Entry, origin: RecordOrigin) -> Decision {
        self.0(entry, origin)
    }
}

const REFUSE_ALL: Rule = Rule(|_, _| Decision::refuse("no"));

fn cluster() -> Builder {
    builder().network_kind(NetworkKind::Cluster)
}

/// Starts nodes, and lets them finish their first repair.
pub(super) async fn start(network: &Network, count: usize, builder: Builder) -> Vec<Node> {
    network.set_latency(LATENCY..=LATENCY);
    let nodes = network.start_many(count, builder).await.unwrap();
    network.sleep(MINUTE).await;
    nodes
}

/// Checks that writes of each kind fail with this cause, singly and in bulk.
async fn assert_writes_fail(node: &Node, cause: &str) {
    for kind in KINDS {
        assert_fails(put(node, Write::new(kind, "failed")).await, cause);
    }

    // Holders fetch a postponed pair later, so it needs its writer.
    if cause.contains("postponed") {
        let [lease] = leases(node).await.try_into().unwrap();
        assert_eq!(lease.kind, Kind::KeyValue);
        node.local_store()
            .stop_republishing(lease.key)
            .await
            .unwrap();
    }
    assert_batches_fail(node, 2, cause).await;

    for deletion in [
        node.delete("x").await,
        node.signed().delete("x").await,
        node.providers().withdraw(topic_key("x")).await,
    ] {
        assert_fails(deletion.map_err(|error| describe(&error)), cause);
    }
}

/// Checks that a batch of each kind fails with this cause for all its records.
async fn assert_batches_fail(node: &Node, size: u64, cause: &str) {
    let check = |one: KeyOutcome<Stored>| {
        assert_fails(one.outcome.map_err(|error| describe(&error)), cause);
    };
    let names = || (0..size).map(|number| number.to_string());
    let entries = || names().zip(names());

    let values = node.immutable().put_many(names()).on_outcome(check);
    let pairs = node.put_many(entries()).ttl(HOUR).on_outcome(check);
    let providers = node
        .providers()
        .announce_many(names().map(topic_key))
        .on_outcome(check);
    let typed = node.records::<Note>().put_many(entries()).on_outcome(check);
    for report in [
        values.await,
        pairs.await,
        providers.republish().await,
        typed.await,
    ] {
        assert_eq!(report.unwrap().failed, size);
    }

    let unchecked = node.immutable().put_many(names()).await;
    assert_fails(unchecked.map_err(|error| describe(&error)), cause);
    assert_eq!(leases(node).await, []);
}

/// Checks that `reader` finds a new record of each kind. Returns the fewest replicas.
pub(super) async fn put_and_get(writer: &Node, reader: &Node, name: &str) -> usize {
    let mut fewest = usize::MAX;
    for kind in KINDS {
        fewest = fewest.min(put(writer, Write::new(kind, name)).await.unwrap());
        assert_eq!(
            get(reader, kind, name).await,
            Ok(Read::confirmed(name)),
            "{kind}"
        );
    }
    fewest
}

#[test]
fn all_writes_fail_on_a_node_that_has_lost_its_network_also_after_a_restart() {
    for kind in NETWORK_KINDS {
        testing::run(1, async |network| {
            let nodes = start(&network, 8, builder().network_kind(kind)).await;
            network.partition([&nodes[0]]);
            assert_writes_fail(&nodes[0], "quorum not met: ").await;
            network.sleep(10 * MINUTE).await;
            assert_writes_fail(&nodes[0], "quorum not met: ").await;

            // Without other running nodes, the restart gets no bootstrap nodes.
            for node in &nodes[1..] {
                network.crash(node).await;
            }
            let restarted = network.restart(&nodes[0]).await.unwrap();
            assert_writes_fail(&restarted, "quorum not met: ").await;
        });
    }
}

#[test]
fn a_write_that_all_validators_refuse_or_postpone_fails_and_says_so() {
    let cases = [
        (
            REFUSE_ALL,
            "the validator or the deny list of 24 nodes refuses it",
        ),
        (
            Rule(|_, _| Decision::Later),
            "24 validators have postponed it",
        ),
    ];
    for (rule, cause) in cases {
        testing::run(2, async |network| {
            start(&network, 24, builder().validator(rule)).await;
            assert_writes_fail(&network.start(builder()).await.unwrap(), cause).await;
        });
    }
}

#[test]
#[ignore = "slow: .ci/long histories"]
fn a_large_batch_fails_on_a_node_that_has_lost_its_network() {
    for kind in NETWORK_KINDS {
        testing::run(1, async |network| {
            let nodes = start(&network, 8, builder().network_kind(kind)).await;
            network.partition([&nodes[0]]);
            assert_batches_fail(&nodes[0], LARGE_BATCH, "quorum not met: ").await;
        });
    }
}

#[test]
#[ignore = "slow: .ci/long histories"]
fn a_large_batch_fails_on_the_small_side_of_a_cluster() {
    testing::run(4, async |network| {
        let nodes = start(&network, 5, cluster()).await;
        network.partition(&nodes[..3]);
        assert_batches_fail(&nodes[4], LARGE_BATCH, "3 nodes are unreachable").await;
    });
}

#[test]
#[ignore = "slow: .ci/long histories"]
fn a_large_batch_that_all_validators_refuse_fails_and_says_so() {
    testing::run(2, async |network| {
        start(&network, 6, builder().validator(REFUSE_ALL)).await;
        let writer = network.start(builder()).await.unwrap();
        let cause = "the validator or the deny list of 6 nodes refuses it";
        assert_batches_fail(&writer, LARGE_BATCH, cause).await;
    });
}

#[test]
fn a_type_that_peers_lack_or_limit_is_named_as_the_cause() {
    testing::run(3, async |network| {
        start(&network, 6, Node::builder()).await;
        let writer = network.start(builder()).await.unwrap();
        let cause = "no peer stores records of type 16";
        assert_fails(get(&writer, TYPED, "a").await, cause);
        assert_fails(put(&writer, Write::new(TYPED, "a")).await, cause);
        assert_fails(get(&writer, TYPED, "a").await, cause);

        start(&network, 3, Node::builder().record_type(Note(HOUR))).await;
        assert_fails(
            put(&writer, Write::new(TYPED, "b")).await,
            "the TTL exceeds the limit of 3 peers",
        );
    });
}

#[test]
fn the_small_side_of_a_cluster_confirms_nothing_and_its_watches_report_the_partition() {
    testing::run(4, async |network| {
        let nodes = start(&network, 5, cluster()).await;
        put_and_get(&nodes[0], &nodes[4], "old").await;
        let mut watch = nodes[4].watch("old").unwrap();
        assert!(matches!(watch.next().await, Some(Ok(Change::Written(_)))));

        network.partition(&nodes[..3]);
        put_and_get(&nodes[0], &nodes[1], "new").await;
        let cause = "quorum not met: 2 of 3 answers (3 nodes are unreachable)";
        for pause in [Duration::ZERO, 5 * MINUTE] {
            network.sleep(pause).await;
            for kind in KINDS {
                assert_fails(get(&nodes[4], kind, "new").await, cause);
            }
            for &kind in &KINDS[1..] {
                assert_fails(get(&nodes[4], kind, "old").await, cause);
            }
        }
        assert_writes_fail(&nodes[4], "3 nodes are unreachable").await;

        // A new client has never met the other machines.
        let client = cluster()
            .mode(kad_node::ModePolicy::Client)
            .bootstrap(socket(&nodes[4]));
        let client = network.spawn_at(address(0), client).await.unwrap();
        assert_fails(get(&client, Kind::KeyValue, "new").await, cause);

        let item = tokio::time::timeout(MINUTE, watch.next()).await.unwrap();
        assert_fails(item.unwrap().map_err(|error| describe(&error)), cause);
        network.heal();
        network.sleep(2 * MINUTE).await;
        assert!(matches!(watch.next().await, Some(Ok(Change::Recovered))));
    });
}

#[test]
fn a_new_machine_does_not_take_the_place_of_an_absent_machine_in_a_quorum() {
    for (size, small_side) in [(3, 1), (5, 2)] {
        testing::run(4, async |network| {
            let nodes = start(&network, size, cluster()).await;
            network.partition(&nodes[small_side..]);
            nodes[size - 1].put("a", "a").await.unwrap();
            network.sleep(MINUTE).await;

            let new = cluster().bootstrap(socket(&nodes[0]));
            let new = network.spawn_at(address(0), new).await.unwrap();
            let cause = "quorum not met";
            for _ in 0..20 {
                assert_fails(get(&new, Kind::KeyValue, "a").await, cause);
                assert_fails(get(&nodes[0], Kind::KeyValue, "a").await, cause);
                assert_fails(put(&new, Write::new(Kind::Immutable, "b")).await, cause);
            }
        });
    }
}

#[test]
fn new_machines_count_the_machines_that_they_have_never_met() {
    testing::run(4, async |network| {
        let old = start(&network, 5, cluster()).await;
        network.crash(&old[3]).await;
        network.crash(&old[4]).await;
        let mut new = start(&network, 4, cluster()).await;

        for node in &old[..3] {
            network.crash(node).await;
        }
        network.sleep(10 * MINUTE).await;
        new[0] = network.restart(&new[0]).await.unwrap();
        let client = cluster().mode(kad_node::ModePolicy::Client);
        new.extend(start(&network, 1, client).await);

        for node in &new {
            assert_fails(get(node, Kind::KeyValue, "a").await, " of 5 answers");
        }
    });
}

#[test]
fn a_forgotten_machine_stops_counting_once_a_majority_answers() {
    testing::run(4, async |network| {
        let old = start(&network, 3, cluster()).await;
        network.crash(&old[2]).await;
        let new = start(&network, 1, cluster()).await;
        network.crash(&old[1]).await;
        network.sleep(2 * MINUTE).await;
        assert_fails(get(&new[0], Kind::KeyValue, "a").await, "2 of 3 answers");
        old[0].cluster().forget(old[2].id()).await.unwrap_err();

        let returned = network.restart(&old[1]).await.unwrap();
        old[0].cluster().forget(old[2].id()).await.unwrap();
        network.crash(&old[0]).await;
        put_and_get(&new[0], &returned, "a").await;
    });
}

#[test]
fn a_node_without_a_store_does_not_take_an_empty_newcomer_for_its_cluster() {
    testing::run(4, async |network| {
        let servers = start(&network, 3, cluster()).await;
        let laptop = start(&network, 1, cluster().stores(false)).await;
        for server in &servers {
            network.crash(server).await;
        }
        network.sleep(MINUTE).await;

        start(&network, 1, cluster()).await;
        get(&laptop[0], Kind::KeyValue, "a").await.unwrap_err();
    });
}

#[test]
fn no_new_client_takes_the_survivor_of_two_nodes_for_a_quorum() {
    testing::run(4, async |network| {
        let private = || builder().network_kind(NetworkKind::Private);
        let nodes = start(&network, 2, private()).await;
        network.crash(&nodes[1]).await;

        // The clients arrive before, while and after the survivor notices the crash.
        let client = async |number: u32| {
            network.sleep(number * Duration::from_millis(500)).await;
            let client = private()
                .mode(kad_node::ModePolicy::Client)
                .bootstrap(socket(&nodes[0]));
            let client = network.start(client).await.unwrap();
            assert_fails(get(&client, Kind::KeyValue, "a").await, "1 of 2 answers");
        };
        futures::future::join_all((0..30).map(client)).await;
    });
}

#[test]
fn one_of_two_nodes_is_alone_after_a_shutdown_of_the_other_but_not_after_a_crash() {
    for kind in [NetworkKind::Open, NetworkKind::Private] {
        for (gone, left) in [(0, 1), (1, 0)] {
            testing::run(5, async |network| {
                let nodes = start(&network, 2, builder().network_kind(kind)).await;
                nodes[gone].shutdown().await.unwrap();
                put_and_get(&nodes[left], &nodes[left], "a").await;
                network.sleep(10 * MINUTE).await;
                put_and_get(&nodes[left], &nodes[left], "b").await;

                let returned = network.restart(&nodes[gone]).await.unwrap();
                network.sleep(MINUTE).await;
                network.crash(&returned).await;
                assert!(nodes[left].put("c", "c").await.is_err());
                network.sleep(50 * MINUTE).await;
                assert!(nodes[left].put("c", "c").await.is_err());

                // Only the node without a bootstrap node is alone again.
                network.sleep(15 * MINUTE).await;
                assert_eq!(nodes[left].put("c", "c").await.is_ok(), left == 0);
            });
        }
    }
}

#[test]
fn a_node_without_a_store_does_not_take_one_server_for_the_network() {
    for kind in [NetworkKind::Private, NetworkKind::Cluster] {
        for kept in 0..3 {
            testing::run(5, async |network| {
                let servers = start(&network, 3, builder().network_kind(kind)).await;
                let laptop = start(&network, 1, builder().network_kind(kind).stores(false)).await;
                put_and_get(&laptop[0], &laptop[0], "a").await;

                // The new client does not know the kind of its network.
                let client = builder()
                    .network_kind(NetworkKind::Private)
                    .mode(kad_node::ModePolicy::Client)
                    .bootstrap(socket(&servers[kept]));
                network.partition(
                    servers
                        .iter()
                        .filter(|server| server.id() != servers[kept].id()),
                );
                for _ in 0..30 {
                    assert_fails(get(&laptop[0], Kind::KeyValue, "b").await, "1 of 2 answers");
                    network.sleep(Duration::from_secs(1)).await;
                }
                let client = network.spawn_at(address(0), client).await.unwrap();
                assert_fails(get(&client, Kind::KeyValue, "b").await, "1 of 2 answers");
            });
        }
    }
}

#[test]
fn each_watch_on_the_small_side_of_a_cluster_reports_the_partition() {
    testing::run(1, async |network| {
        let nodes = start(&network, 11, cluster()).await;
        nodes[0].put("a", "a").await.unwrap();
        let mut watches = Vec::new();
        // Most watches subscribe only on the side that loses its quorum later.
        network.partition(&nodes[1..6]);
        for node in &nodes[6..] {
            let mut watch = node.watch("a").unwrap();
            watch.next().await.unwrap().unwrap();
            watches.push(watch);
        }

        network.partition(&nodes[..6]);
        for watch in &mut watches {
            let item = tokio::time::timeout(2 * MINUTE, watch.next())
                .await
                .unwrap();
            assert_fails(
                item.unwrap().map_err(|error| describe(&error)),
                "5 of 6 answers",
            );
        }
    });
}

#[test]
fn a_failed_put_makes_the_node_join_again_without_its_backoff() {
    testing::run(5, async |network| {
        let node = network
            .start(builder().bootstrap(address(0)))
            .await
            .unwrap();
        node.put("a", "local").quorum(1).await.unwrap();
        let health = node.diagnostics().health().await.unwrap();
        assert!(
            health
                .problems
                .iter()
                .any(|problem| problem.to_string().contains("cut off"))
        );

        network.sleep(4 * MINUTE).await;
        network.spawn_at(address(0), builder()).await.unwrap();
        let began = network.elapsed();
        while node.put("a", "shared").await.is_err() {
            network.sleep(Duration::from_secs(1)).await;
        }
        assert!(network.elapsed() - began < Duration::from_secs(10));
    });
}

#[test]
fn a_put_that_lacks_its_quorum_uses_a_peer_that_has_appeared_meanwhile() {
    testing::run(4, async |network| {
        let private = || builder().network_kind(NetworkKind::Private);
        let first = start(&network, 1, private()).await.remove(0);

        // Nodes that join at the same moment miss each other for a few seconds.
        let joining = || private().bootstrap(socket(&first));
        let writer = network.spawn_at(address(0), joining()).await.unwrap();
        let peer = network.spawn_at(address(1), joining()).await.unwrap();
        network.sleep(15 * LATENCY).await;
        network.crash(&first).await;

        let (stored, pong) = tokio::join!(writer.put("a", "a"), peer.ping(writer.local().clone()));
        pong.unwrap();
        assert_eq!(stored.unwrap().holders[0].id, peer.id());
    });
}

#[test]
fn a_restarted_node_counts_again_within_a_second() {
    testing::run(5, async |network| {
        let mut nodes = start(&network, 2, cluster()).await;
        for restarted in [0, 1, 0, 1] {
            nodes[restarted].shutdown().await.unwrap();
            nodes[restarted] = network.restart(&nodes[restarted]).await.unwrap();
            network.sleep(Duration::from_secs(1)).await;
            put_and_get(&nodes[1 - restarted], &nodes[restarted], "a").await;
        }
    });
}

#[test]
fn a_bulk_write_may_repeat_its_records() {
    testing::run(5, async |network| {
        let nodes = start(&network, 3, builder()).await;
        nodes[0].immutable().put_many(["a"; 40]).await.unwrap();
        nodes[0]
            .immutable()
            .put_many(["b"; 40])
            .republish()
            .await
            .unwrap();
        nodes[0]
            .providers()
            .announce_many([topic_key("c"); 5])
            .await
            .unwrap();
    });
}

#[test]
fn a_shutdown_waits_for_the_remaining_replicas_of_a_write() {
    testing::run(6, async |network| {
        let nodes = start(&network, 8, builder()).await;
        let stored = nodes[0]
            .immutable()
            .put(noise(1, 100_000))
            .quorum(1)
            .await
            .unwrap();
        assert!(stored.replicas.pending > 0 && !stored.replicas.is_degraded());
        nodes[0].shutdown().await.unwrap();
        assert_eq!(replicas(&nodes[1..], stored.key).await, 7);
    });
}

#[test]
fn a_record_that_the_20_closest_nodes_have_refused_is_found() {
    testing::run(7, async |network| {
        let mut keys = Vec::from_iter((0..45).map(keypair));
        keys.sort_by_key(|key| key.node_id().distance(topic_key("a")));
        let mut nodes = Vec::new();
        for (rank, key) in keys.into_iter().enumerate() {
            let builder = if rank < 20 {
                builder().validator(REFUSE_ALL)
            } else {
                builder()
            };
            nodes.push(network.start(builder.keypair(key)).await.unwrap());
        }
        network.sleep(MINUTE).await;
        put_and_get(&nodes[43], &nodes[44], "a").await;
    });
}

#[test]
fn holders_without_space_for_a_newer_version_do_not_confirm_the_old_version() {
    testing::run(8, async |network| {
        let private = || builder().network_kind(NetworkKind::Private);
        let full = start(&network, 20, private().max_storage(40_000)).await;
        for key in ["a", "b", "c"] {
            full[0]
                .put(key, "old")
                .ttl(HOUR)
                .wait_for_all()
                .await
                .unwrap();
        }

        let added = start(&network, 12, private()).await;
        let value = noise(1, 60_000);
        for key in ["a", "b", "c"] {
            let stored = added[0].put(key, &value).await.unwrap();
            assert!(stored.replicas.is_degraded(), "{}", stored.replicas);
            for reader in &full {
                assert_eq!(
                    reader.get(key).await.unwrap().unwrap().version,
                    stored.version
                );
            }
        }
    });
}

#[test]
fn full_holders_whose_clocks_are_ahead_do_not_confirm_the_old_version() {
    for seed in 6..=8 {
        testing::run(seed, async |network| {
            let private = || with_k(4).network_kind(NetworkKind::Private);
            let full = start(&network, 3, private().max_storage(60_000)).await;
            let keys = Vec::from_iter((0..8).map(|number| number.to_string()));
            for key in &keys {
                let put = full[0].put(key, "old").ttl(HOUR);
                put.wait_for_all().await.unwrap();
            }

            let added = start(&network, 5, private()).await;
            for node in &full {
                network.set_clock_offset(node, 20 * 60);
            }
            network.sleep(2 * MINUTE).await;

            for key in &keys {
                let stored = added[0].put(key, noise(1, 60_000)).await.unwrap();
                for reader in &full {
                    let pair = reader.get(key).await.unwrap().unwrap();
                    assert_eq!(pair.version, stored.version, "seed {seed}, key {key}");
                }
            }
        });
    }
}

#[test]
#[ignore = "slow: .ci/long histories"]
fn records_are_found_directly_after_100_nodes_have_joined_three() {
    testing::run(9, async |network| {
        let first = start(&network, 3, builder()).await;
        let names = Vec::from_iter((0..8).map(|number| number.to_string()));
        for name in &names {
            put_and_get(&first[0], &first[1], name).await;
        }

        let mut joined = Vec::new();
        for number in 0..100 {
            let builder = builder().bootstrap(socket(&first[0]));
            joined.push(network.spawn_at(address(number), builder).await.unwrap());
        }
        for (reader, name) in joined.iter().step_by(12).zip(&names) {
            for kind in KINDS {
                assert_eq!(
                    get(reader, kind, name).await,
                    Ok(Read::confirmed(name)),
                    "{kind} at {:?}",
                    network.elapsed()
                );
            }
            network.sleep(Duration::from_secs(3)).await;
        }
    });
}

#[test]
#[ignore = "slow: .ci/long histories"]
fn no_operation_fails_after_40_percent_of_120_nodes_have_died() {
    testing::run(10, async |network| {
        let nodes = start(&network, 120, builder()).await;
        put_and_get(&nodes[0], &nodes[1], "before").await;
        for node in &nodes[..48] {
            network.disconnect(node);
        }

        for (number, pair) in nodes[48..].chunks(6).enumerate() {
            put_and_get(&pair[0], &pair[1], &number.to_string()).await;
            assert_eq!(
                get(&pair[2], KINDS[number % 5], "before").await,
                Ok(Read::confirmed("before"))
            );
        }
    });
}
