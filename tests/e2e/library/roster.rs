//! The roster of a cluster among whole nodes, in virtual time.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use kad_node::cluster::{ForgetError, LeaveError, MachineRole, RecoverError};
use kad_node::diagnostics::{HealthProblem, NotReady};
use kad_node::testing::{self, Network};
use kad_node::{Builder, ModePolicy, NetworkKind, Node, topic_key};
use kad_store::MemoryBackend;

use crate::support::machines::{
    PROMOTION_DELAY, add, address, copy_of, found, machine, replace_disk, roster, sizes,
};
use crate::support::{MINUTE, keypair, value_of};

const PAIRS: usize = 30;

fn run(test: impl AsyncFnOnce(Network)) {
    testing::run(1, async |network| {
        network.set_latency(Duration::from_millis(30)..=Duration::from_millis(70));
        test(network).await;
    });
}

async fn fill(node: &Node, value: &str) {
    let put = async |number: usize| node.put(number.to_string(), value).await.unwrap();
    join_all((0..PAIRS).map(put)).await;
}

async fn assert_has_all(node: &Node, value: &str) {
    for number in 0..PAIRS {
        assert_eq!(
            value_of(node, &number.to_string()).await.as_deref(),
            Some(value)
        );
    }
}

async fn is_ready(node: &Node) -> bool {
    node.diagnostics().ready().await.is_ok()
}

#[test]
fn workers_that_come_and_go_never_count() {
    run(async |network| {
        let nodes = found(&network, 0..3).await;
        fill(&nodes[0], "kept").await;
        let workers = join_all((3..6).map(|number| add(&network, number, 0))).await;
        for worker in &workers {
            assert_has_all(worker, "kept").await;
            assert!(is_ready(worker).await);
        }
        assert_eq!(sizes(&nodes[1]).await, (3, 6));

        join_all(workers.iter().map(|worker| network.crash(worker))).await;
        for node in &nodes {
            node.put("later", "v").await.unwrap();
        }
        network.sleep(PROMOTION_DELAY + MINUTE).await;
        assert_eq!(sizes(&nodes[1]).await, (3, 3));
    });
}

#[test]
fn a_learner_votes_after_ten_minutes_and_then_has_all_pairs() {
    run(async |network| {
        let nodes = found(&network, 0..3).await;
        fill(&nodes[0], "kept").await;
        let new = join_all((3..5).map(|number| add(&network, number, 0))).await;
        network.sleep(PROMOTION_DELAY - MINUTE).await;
        assert_eq!(roster(&new[0]).await.role, Some(MachineRole::Learner));

        network.sleep(2 * MINUTE).await;
        assert_eq!(sizes(&new[0]).await, (5, 5));
        network.crash(&nodes[0]).await;
        network.crash(&nodes[1]).await;
        assert_has_all(&new[1], "kept").await;
    });
}

#[test]
fn new_machines_give_the_small_side_of_a_partition_no_quorum() {
    run(async |network| {
        let nodes = found(&network, 0..3).await;
        network.partition(&nodes[1..]);
        let new = join_all((3..7).map(|number| add(&network, number, 0))).await;
        network.sleep(2 * PROMOTION_DELAY).await;

        for node in new.iter().chain(&nodes[..1]) {
            assert!(node.put("side", "small").await.is_err());
            assert!(!is_ready(node).await);
        }
        nodes[1].put("other", "large").await.unwrap();

        network.heal();
        network.sleep(2 * MINUTE).await;
        assert_eq!(sizes(&nodes[1]).await, (7, 7));
        assert_eq!(value_of(&new[0], "other").await.unwrap(), "large");
    });
}

#[test]
fn empty_machines_wait_for_the_bootstrap_node_that_has_the_records() {
    run(async |network| {
        let nodes = found(&network, 0..3).await;
        fill(&nodes[0], "kept").await;
        join_all(nodes.iter().map(|node| network.crash(node))).await;
        let empty = replace_disk(&network, &nodes[0], Arc::default()).await;
        replace_disk(&network, &nodes[1], Arc::default()).await;
        network.sleep(5 * MINUTE).await;

        let ready = empty.diagnostics().ready().await;
        assert!(matches!(ready, Err(NotReady::NoRoster(1))), "{ready:?}");
        assert!(empty.get("0").await.is_err());
        assert!(empty.put("0", "lost").await.is_err());

        // The two lost stores were a majority, so only the operator can give up their writes.
        let survivor = network.restart(&nodes[2]).await.unwrap();
        network.sleep(MINUTE).await;
        let pair = empty.get("0").await;
        assert!(!pair.is_ok_and(|pair| pair.is_none_or(|pair| pair.is_confirmed)));
        assert!(empty.cluster().recover().await.unwrap().is_empty());
        assert_eq!(sizes(&survivor).await, (3, 3));
        assert_has_all(&empty, "kept").await;
    });
}

#[test]
fn two_clusters_of_one_name_exchange_no_record() {
    run(async |network| {
        let production = found(&network, 0..2).await;
        let staging = found(&network, 2..4).await;
        fill(&production[0], "production").await;
        production[0].put("customer", "secret").await.unwrap();
        fill(&staging[0], "staging").await;

        let stale_name = |builder: Builder| builder.bootstrap(address(0));
        let confused = network.restart_with(&staging[1], stale_name).await.unwrap();
        network.sleep(90 * MINUTE).await;

        assert_has_all(&production[0], "production").await;
        assert_has_all(&confused, "staging").await;
        assert_eq!(value_of(&confused, "customer").await, None);
        assert_eq!(sizes(&production[0]).await, (2, 2));
    });
}

#[test]
fn a_wiped_first_node_joins_the_cluster_that_calls_it() {
    run(async |network| {
        let first = network.spawn_at(address(0), machine(0)).await.unwrap();
        let others = join_all((1..3).map(|number| add(&network, number, 0))).await;
        network.sleep(MINUTE).await;
        fill(&first, "kept").await;

        // Without bootstrap nodes, it founds a cluster of its own first.
        let wiped = network.spawn_at(address(0), machine(0)).await.unwrap();
        network.sleep(MINUTE).await;
        assert_eq!(
            roster(&wiped).await.deployment,
            roster(&others[0]).await.deployment
        );
        assert_eq!(sizes(&wiped).await, (3, 3));
        assert_has_all(&wiped, "kept").await;
    });
}

#[test]
fn wiped_bootstrap_nodes_give_up_their_empty_cluster_for_the_machine_with_the_records() {
    run(async |network| {
        found(&network, 0..2).await;
        let survivor = add(&network, 2, 0).await;
        network.sleep(MINUTE).await;
        fill(&survivor, "kept").await;

        // The two know only each other, and found a second cluster.
        network.partition([&survivor]);
        let wiped = found(&network, 0..2).await;
        assert_eq!(sizes(&wiped[0]).await, (2, 2));
        network.heal();
        network.sleep(2 * MINUTE).await;

        for node in &wiped {
            let pair = node.get("0").await;
            assert!(!pair.is_ok_and(|pair| pair.is_none()));
        }
        survivor.cluster().recover().await.unwrap();
        assert_has_all(&wiped[1], "kept").await;
    });
}

#[test]
fn a_voter_that_runs_as_a_private_node_is_absent() {
    run(async |network| {
        let nodes = found(&network, 0..3).await;
        for node in &nodes[1..] {
            let as_private = |builder: Builder| builder.network_kind(NetworkKind::Private);
            network.restart_with(node, as_private).await.unwrap();
            network.sleep(MINUTE).await;
        }
        assert!(!roster(&nodes[0]).await.has_majority);
        assert!(!is_ready(&nodes[0]).await);
    });
}

#[test]
fn a_restored_store_confirms_nothing_until_it_has_copied_the_records() {
    run(async |network| {
        let nodes = found(&network, 0..3).await;
        let disk = Arc::new(MemoryBackend::default());
        let node = replace_disk(&network, &nodes[0], disk.clone()).await;
        network.sleep(MINUTE).await;
        fill(&node, "old").await;
        network.sleep(2 * MINUTE).await;
        let backup = copy_of(&disk);

        // Only the restored machine and one other machine have had the new values.
        network.crash(&nodes[2]).await;
        fill(&node, "new").await;
        network.sleep(2 * MINUTE).await;
        network.crash(&nodes[1]).await;
        let stale = network.restart(&nodes[2]).await.unwrap();
        let holder = network.restart(&nodes[1]).await.unwrap();
        network.crash(&node).await;
        network.sleep(Duration::from_secs(1)).await;
        network.crash(&holder).await;

        let restored = replace_disk(&network, &node, backup).await;
        network.sleep(MINUTE).await;
        for reader in [&restored, &stale] {
            let pair = reader.get("0").await;
            assert!(!pair.is_ok_and(|pair| pair.is_none_or(|pair| pair.is_confirmed)));
        }

        network.restart(&holder).await.unwrap();
        network.sleep(MINUTE).await;
        assert_eq!(sizes(&restored).await, (3, 3));
        assert_has_all(&restored, "new").await;
    });
}

#[test]
fn seven_machines_become_three_while_writes_go_on() {
    #[derive(Debug, Clone, Copy)]
    enum Way {
        LeaveTogether,
        StopInTurn,
        KillInTurn,
    }

    for way in [Way::LeaveTogether, Way::StopInTurn, Way::KillInTurn] {
        run(async |network| {
            let nodes = found(&network, 0..7).await;
            fill(&nodes[6], "kept").await;
            let (staying, going) = nodes.split_at(3);

            let shrink = async {
                if let Way::LeaveTogether = way {
                    let leave = async |node: &Node| node.cluster().leave(|_| {}).await.unwrap();
                    join_all(going.iter().map(leave)).await;
                }
                for node in going {
                    match way {
                        Way::StopInTurn => drop(node.shutdown().await),
                        Way::KillInTurn | Way::LeaveTogether => network.crash(node).await,
                    }
                    network.sleep(15 * MINUTE).await;
                }
            };
            let write = async {
                for number in 0..400 {
                    let put = staying[number % 3].put(format!("w{number}"), "v").await;
                    put.unwrap_or_else(|error| panic!("{way:?}, {number}: {error}"));
                    let pause = if number < 50 {
                        Duration::ZERO
                    } else {
                        MINUTE / 6
                    };
                    network.sleep(pause).await;
                }
            };
            join(shrink, write).await;

            assert_eq!(sizes(&staying[0]).await.0, 3, "{way:?}");
            network.crash(&staying[2]).await;
            assert_has_all(&staying[0], "kept").await;
            for number in 0..400 {
                assert!(value_of(&staying[1], &format!("w{number}")).await.is_some());
            }
        });
    }
}

#[test]
fn a_cluster_without_its_majority_is_recovered_and_takes_a_returning_machine_back() {
    run(async |network| {
        let nodes = found(&network, 0..7).await;
        fill(&nodes[0], "kept").await;
        let refused = nodes[0].cluster().recover().await;
        assert!(
            matches!(refused, Err(RecoverError::HasMajority)),
            "{refused:?}"
        );

        join_all(nodes[3..].iter().map(|node| network.crash(node))).await;
        network.sleep(20 * MINUTE).await;
        assert!(nodes[0].put("later", "v").await.is_err());
        let health = nodes[0].diagnostics().health().await.unwrap();
        assert!(
            health.problems.contains(&HealthProblem::NoMajority),
            "{health:?}"
        );
        let refused = nodes[0].cluster().forget(nodes[3].id()).await;
        assert!(
            matches!(refused, Err(ForgetError::NoMajority)),
            "{refused:?}"
        );

        assert_eq!(nodes[1].cluster().recover().await.unwrap().len(), 4);
        nodes[0].put("later", "v").await.unwrap();
        assert_has_all(&nodes[2], "kept").await;

        let returned = network.restart(&nodes[6]).await.unwrap();
        network.sleep(MINUTE).await;
        assert_eq!(sizes(&returned).await, (3, 4));
        assert_eq!(value_of(&returned, "later").await.unwrap(), "v");
    });
}

#[test]
fn a_machine_that_has_left_joins_again_only_when_asked() {
    run(async |network| {
        let nodes = found(&network, 0..3).await;
        fill(&nodes[0], "kept").await;
        nodes[2].cluster().leave(|_| {}).await.unwrap();
        nodes[2].shutdown().await.unwrap();

        let restarted = network.restart(&nodes[2]).await.unwrap();
        network.sleep(2 * PROMOTION_DELAY).await;
        assert_eq!(sizes(&nodes[0]).await, (2, 2));
        let health = restarted.diagnostics().health().await.unwrap();
        assert!(
            health.problems.contains(&HealthProblem::HasLeft),
            "{health:?}"
        );

        restarted.cluster().rejoin().await.unwrap();
        network.sleep(MINUTE).await;
        assert_eq!(sizes(&nodes[0]).await, (3, 3));
    });
}

#[test]
fn a_new_machine_at_the_address_of_a_dead_voter_replaces_it_without_a_wait() {
    run(async |network| {
        let nodes = found(&network, 0..5).await;
        fill(&nodes[0], "kept").await;
        network.crash(&nodes[4]).await;

        // Elsewhere, a new machine cannot stand in for the voter yet, so it is not ready.
        let elsewhere = add(&network, 5, 0).await;
        network.sleep(MINUTE).await;
        assert!(!is_ready(&elsewhere).await);
        network.crash(&elsewhere).await;

        let builder = machine(9).bootstrap(address(0));
        let new = network.spawn_at(address(4), builder).await.unwrap();
        network.sleep(MINUTE).await;
        assert_eq!(roster(&new).await.role, Some(MachineRole::Voter));
        assert_eq!(sizes(&new).await.0, 5);
        assert!(is_ready(&new).await);
    });
}

#[test]
fn a_new_machine_sees_that_it_has_the_address_of_a_dead_voter() {
    run(async |network| {
        let nodes = found(&network, 0..3).await;
        network.crash(&nodes[2]).await;
        let is_first = |number: &usize| {
            let id = keypair(*number as u16).node_id();
            nodes.iter().all(|node| id < node.id())
        };

        // The voter with the smallest id proposes the changes.
        let builder = machine((9..).find(is_first).unwrap()).bootstrap(address(0));
        let builder = builder.promotion_delay(Duration::ZERO);
        let new = network.spawn_at(address(2), builder).await.unwrap();
        network.sleep(MINUTE).await;
        assert_eq!(sizes(&new).await, (3, 3));
    });
}

#[test]
fn no_voter_leaves_or_is_forgotten_while_the_others_cannot_copy_its_records() {
    run(async |network| {
        let mut nodes = found(&network, 0..1).await;
        let value = vec![0; 30_000];
        for number in 1..3 {
            let builder = machine(number).bootstrap(address(0)).max_storage(100_000);
            nodes.push(network.spawn_at(address(number), builder).await.unwrap());
            network.sleep(MINUTE).await;
        }
        // Each of the small voters gets pairs that the other has no space for.
        for away in 1..3 {
            network.partition(&nodes[away..=away]);
            for key in 0..3 {
                let put = nodes[3 - away].put(format!("{away}/{key}"), &value);
                put.await.unwrap();
            }
        }
        network.heal();
        network.sleep(MINUTE).await;

        let refused = nodes[0].cluster().leave(|_| {}).await;
        assert!(
            matches!(refused, Err(LeaveError::VotersCannotCopy)),
            "{refused:?}"
        );
        network.crash(&nodes[0]).await;
        let refused = nodes[1].cluster().forget(nodes[0].id()).await;
        assert!(matches!(refused, Err(ForgetError::NotTaken)), "{refused:?}");
    });
}

#[test]
fn a_value_is_not_denied_while_enough_voters_are_down_to_hold_it_alone() {
    run(async |network| {
        let nodes = found(&network, 0..7).await;
        let absent = || nodes[0].immutable().get(topic_key("absent"));
        network.crash(&nodes[6]).await;
        network.crash(&nodes[5]).await;
        assert!(absent().await.unwrap().is_none());

        // Three acknowledgements are enough for the write of a chunk.
        network.crash(&nodes[4]).await;
        let error = absent().await.unwrap_err().to_string();
        assert_eq!(
            error,
            "quorum not met: 4 of 5 answers (3 nodes are unreachable)"
        );
        assert_eq!(value_of(&nodes[0], "absent").await, None);
    });
}

#[test]
fn a_large_cluster_is_recovered_if_only_some_keys_have_lost_their_majority() {
    run(async |network| {
        let mut nodes = Vec::new();
        for number in 0..7 {
            let builder = machine(number).parameters(kad_node::Parameters::default().with_k(3));
            let builder = (0..7).map(address).fold(builder, Builder::bootstrap);
            nodes.push(network.spawn_at(address(number), builder).await.unwrap());
        }
        network.sleep(MINUTE).await;
        nodes.sort_by_key(Node::id);
        join_all(nodes[..3].iter().map(|node| network.crash(node))).await;

        let survivor = &nodes[3];
        let forgotten = survivor.cluster().forget(nodes[0].id()).await;
        assert!(matches!(forgotten, Err(ForgetError::NoMajority)));
        assert_eq!(survivor.cluster().recover().await.unwrap().len(), 3);
        fill(survivor, "new").await;
        assert_has_all(&nodes[4], "new").await;
    });
}

#[test]
fn clients_and_temporary_nodes_never_vote_beside_a_disk() {
    run(async |network| {
        let first = network.spawn_at(address(0), machine(0)).await.unwrap();
        let others = [
            machine(1).temporary(true),
            machine(2).mode(ModePolicy::Client),
            machine(3).stores(false),
        ];
        for (number, builder) in (1..).zip(others) {
            let node = network.spawn_at(address(number), builder.bootstrap(address(0)));
            let node = node.await.unwrap();
            network.sleep(PROMOTION_DELAY + MINUTE).await;
            assert_eq!(
                node.put("key", "v")
                    .await
                    .unwrap()
                    .replicas
                    .replication_factor,
                1
            );
            assert!(is_ready(&node).await);
        }
        assert_eq!(sizes(&first).await, (1, 1));
    });
}

#[test]
fn a_client_with_an_outdated_roster_is_corrected() {
    run(async |network| {
        let old = found(&network, 0..3).await;
        let builder = machine(9).mode(ModePolicy::Client).bootstrap(address(0));
        let client = network.spawn_at(address(9), builder).await.unwrap();
        fill(&client, "old").await;

        // The old voters keep running with the old values.
        network.disconnect(&client);
        let new = join_all((3..6).map(|number| add(&network, number, 0))).await;
        network.sleep(MINUTE).await;
        for node in &old {
            node.cluster().leave(|_| {}).await.unwrap();
        }
        fill(&new[0], "new").await;

        network.reconnect(&client);
        for _ in 0..100 {
            if let Ok(pair) = client.get("0").await {
                let pair = pair.unwrap();
                assert!(!pair.is_confirmed || pair.value == "new");
            }
            network.sleep(Duration::from_millis(500)).await;
        }
        assert_has_all(&client, "new").await;
    });
}
