//! A generated adversary: one subnet with up to 300 ids next to the keys under test.
//!
//! A seed decides the ids, and the tactics of each round. The same honest operations run beside the
//! adversary, and beside a subnet with the same ids that falls silent in each round.
//! `KAD_ADVERSARY_SEEDS=7-9` chooses the seeds of the long test.

#![allow(clippy::print_stdout, reason = "the tests print their figures")]

mod costs;
mod messages;
mod swarm;
mod tactics;
mod transfers;
mod workload;

use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use futures::TryStreamExt as _;
use kad_node::testing::{self, Network};
use kad_node::{Builder, Contact, Decision, Kind, ModePolicy, Node, NodeId, topic_key};
use kad_test_support::seeds_from;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use self::messages::{FUTURE_EPOCH, Peer};
use self::swarm::{Swarm, Trickling};
use self::tactics::{Tactics, one};
use self::workload::{Outcomes, Workload, ZERO_BITS};
use super::operations::drivers::{LATENCY, address, builder};
use super::quorums::Rule;
use crate::support::{DAY, MINUTE, contact, pass};

const SUBNET: &str = "66.0.0.0/24";

const MAX_STORAGE: u64 = 2_000_000;

/// How much later than beside a silent subnet an operation may end.
const MAX_DELAY: Duration = Duration::from_secs(2);

/// Postpones the pairs of a future epoch.
const EPOCHS: Rule = Rule(|entry, _| {
    if entry.value == FUTURE_EPOCH {
        Decision::Later
    } else {
        Decision::Accept
    }
});

#[test]
fn one_subnet_neither_fails_nor_delays_the_operations_of_3_subnets() {
    check(3, 8, 1..=3);
}

#[test]
fn one_subnet_neither_fails_nor_delays_the_operations_of_12_subnets() {
    check(12, 2, 1..=3);
}

#[test]
fn one_subnet_neither_fails_nor_delays_the_operations_of_60_subnets() {
    check(60, 1, 1..=3);
}

#[test]
#[ignore = "slow: .ci/long histories"]
fn many_adversaries_neither_fail_nor_delay_operations() {
    let seeds = seeds_from("KAD_ADVERSARY_SEEDS", 4..=7);
    for honest in [3, 12, 60] {
        check(honest, 8, seeds.clone());
    }
}

fn check(honest: usize, rounds: usize, seeds: RangeInclusive<u64>) {
    let mut faults = Vec::new();
    let mut delays = Vec::new();
    for seed in seeds {
        let mut rng = StdRng::seed_from_u64(1000 * seed + honest as u64);
        let ids = hostile_ids(&mut rng);
        let plan = Vec::from_iter((0..rounds).map(|_| Tactics::random(&mut rng)));
        let control = simulate(seed, honest, &ids, &vec![Tactics::silent(); rounds]);
        let attacked = simulate(seed, honest, &ids, &plan);

        for (round, tactics) in plan.iter().enumerate() {
            let before = faults.len();
            for (label, outcome) in &attacked[round] {
                let silent = &control[round][label];
                if let (Ok(time), Ok(silent)) = (outcome, silent) {
                    delays.push(time.saturating_sub(*silent));
                    if *time <= *silent + MAX_DELAY {
                        continue;
                    }
                }
                faults.push(format!(
                    "  {label}: {outcome:?}; beside a silent subnet {silent:?}"
                ));
            }
            if faults.len() > before {
                faults.insert(
                    before,
                    format!("seed {seed}, round {round}, {} ids: {tactics:?}", ids.len()),
                );
            }
        }
    }

    delays.sort_unstable();
    let [p50, p99, max] = [50, 99, 100].map(|percent| delays[(delays.len() - 1) * percent / 100]);
    println!(
        "{honest} honest subnets, {} operations: delay p50 {p50:?}, p99 {p99:?}, max {max:?}",
        delays.len()
    );
    assert!(faults.is_empty(), "\n{}", faults.join("\n"));
}

/// Most ids are next to the keys under test. The other ids fill further buckets of the victims.
fn hostile_ids(rng: &mut StdRng) -> Vec<Peer> {
    let count = one(rng, &[1, 10, 40, 300, 300]);
    let hosts = one(rng, &[1, 200]);
    Vec::from_iter((0..count).map(|number: u16| {
        let mut limbs: [u64; 4] = rng.random();
        if number % 4 < 3 {
            limbs[0] >>= ZERO_BITS;
        }
        let host = [66, 0, 0, 1 + (number % hosts) as u8];
        Contact::new(
            NodeId::from_limbs(limbs),
            SocketAddr::from((host, 4000 + number)),
        )
    }))
}

/// Starts honest nodes at these addresses, and lets them finish their first repair.
async fn start_at(
    network: &Network,
    addresses: impl Iterator<Item = SocketAddr>,
    builder: impl Fn() -> Builder,
) -> Vec<Node> {
    network.set_latency(LATENCY..=LATENCY);
    let mut nodes: Vec<Node> = Vec::new();
    for address in addresses {
        let builder = match nodes.first() {
            Some(first) => builder().bootstrap(first.local()),
            None => builder(),
        };
        let node = network
            .spawn_wrapped(address, builder, Trickling)
            .await
            .unwrap();
        if !nodes.is_empty() {
            node.joined().await.unwrap();
        }
        nodes.push(node);
    }
    network.sleep(MINUTE).await;
    nodes
}

/// Runs one round for each of the tactics.
fn simulate(seed: u64, honest: usize, ids: &[Peer], plan: &[Tactics]) -> Vec<Outcomes> {
    testing::run(seed, async |network| {
        let builder = || builder().validator(EPOCHS).max_storage(MAX_STORAGE);
        let nodes = start_at(&network, (0..honest).map(address), builder).await;
        let swarm = Swarm::start(&network, &nodes, ids.to_vec(), seed);

        let mut outcomes = Vec::new();
        for (round, tactics) in plan.iter().enumerate() {
            let workload = Workload::new(
                &nodes[round % honest],
                &nodes[(round + 1) % honest],
                round,
                tactics.flood > 0,
            );
            let name = workload.name.clone();
            swarm.generator.lock().names.insert(topic_key(&name), name);
            swarm.join(12).await;

            let _flood = swarm.attack(tactics.clone());
            let client = builder()
                .mode(ModePolicy::Client)
                .bootstrap(nodes[round % honest].local());
            let newcomer = network
                .spawn_wrapped(address(100 + round), client, Trickling)
                .await
                .unwrap();
            outcomes.push(workload.run(&newcomer).await);
        }

        if plan.iter().any(|tactics| tactics.flood > 0) {
            check_quota(&network, &swarm, &nodes[0], seed).await;
        }
        outcomes
    })
}

/// Sends a node several times its capacity.
async fn check_quota(network: &Network, swarm: &Swarm, victim: &Node, seed: u64) {
    // A leak from one quota into the other adds up only if the same sequence is repeated.
    let kind = [Kind::Signed, Kind::KeyValue, Kind::Provider][seed as usize % 3];
    let is_passed_on = seed.is_multiple_of(2);
    for _ in 0..25 {
        swarm
            .write_twice(&contact(victim), kind, None, [is_passed_on, !is_passed_on])
            .await;
    }
    swarm.fill(&contact(victim), 25).await;
    check_space(network, victim).await;
}

#[test]
fn a_subnet_of_keepers_stays_within_its_quota_and_stores_nothing_beyond_the_maximum_ttl() {
    for seed in 1..=2 {
        testing::run(seed, async |network| {
            let builder = || builder().max_storage(MAX_STORAGE);
            let nodes = start_at(&network, (0..1).map(address), builder).await;
            let ids = hostile_ids(&mut StdRng::seed_from_u64(seed));
            let swarm = Swarm::start(&network, &nodes, ids, seed);
            swarm.fill(&contact(&nodes[0]), 5).await;
            swarm.keep(&contact(&nodes[0]), 9).await;
            check_space(&network, &nodes[0]).await;

            pass(&network, 7 * DAY).await;
            let held = nodes[0].local_store().records(None);
            assert_eq!(held.try_collect::<Vec<_>>().await.unwrap(), []);
        });
    }
}

async fn check_space(network: &Network, victim: &Node) {
    // The subnet has one quota for its writes, and one for the records that it passes on:
    // 38 % of an empty store, and then 19 %.
    let top = victim.diagnostics().top_subnets().await;
    let mut bytes = 0;
    for (subnet, of_list) in [top.stored_bytes[0], top.passed_on_bytes[0]] {
        assert_eq!(subnet.to_string(), SUBNET);
        bytes += of_list;
    }
    assert!(
        bytes <= MAX_STORAGE * 57 / 100,
        "the subnet stores {bytes} bytes"
    );

    let builder = builder().bootstrap(victim.local()).max_storage(0);
    let newcomer = network.spawn_at(address(200), builder).await.unwrap();
    let space = newcomer
        .diagnostics()
        .space(victim.local().clone())
        .await
        .unwrap();
    assert!(space.free >= MAX_STORAGE / 10, "{space:?}");
    newcomer.immutable().put("of a new subnet").await.unwrap();
}
