//! Buckets that hold more contacts than the k that one lookup finds.

use std::sync::Arc;

use kad_core::{Command, Config, Duration, Parameters};

use crate::network::simulation::Simulation;

const BUCKET_SIZE: usize = 32;

fn config() -> Config {
    let mut config = Config::for_network(&Parameters::default().with_k(8));
    config.table.bucket_size = BUCKET_SIZE;
    config
}

/// The number of contacts in each of the two farthest buckets of a node.
fn lens(world: &Simulation, node: u32) -> [usize; 2] {
    let table = world.nodes[node as usize].machine.machine().table();
    [0, 1].map(|bucket| table.bucket_len(bucket))
}

/// Lets a new node join and fill its buckets. Returns the node and its requests until then.
fn join_and_fill(world: &mut Simulation) -> (u32, u64) {
    let id = world.rng.key().to_node_id();
    let newcomer = world.add(id, &Arc::new(config()));
    let contacts = vec![world.contact(7)];
    world.command(newcomer, Command::Bootstrap { contacts });
    let deadline = world.monotonic() + Duration::from_secs(600);
    loop {
        let stats = world.nodes[newcomer as usize].machine.machine().stats();
        // The first repair follows.
        if stats.repairs > 0 {
            return (newcomer, stats.requests_sent);
        }
        assert!(world.monotonic() < deadline, "{stats:?}");
        world.run_for(Duration::from_millis(100));
    }
}

#[test]
#[ignore = "slow: .ci/long slow"]
fn a_node_that_joins_fills_its_large_buckets() {
    // Random points may fall near to each other, so a joining node may stop a little early.
    let mut full = 0;
    for seed in 401..411 {
        let mut world = Simulation::joined(seed, 400, &config());
        let (newcomer, requests) = join_and_fill(&mut world);
        for held in lens(&world, newcomer) {
            assert!(
                held >= BUCKET_SIZE * 7 / 8,
                "seed {seed}: {held} of {BUCKET_SIZE}"
            );
        }
        full += usize::from(lens(&world, newcomer) == [BUCKET_SIZE; 2]);
        // Each of some 25 lookups asks eight.
        assert!(requests < 400, "{requests} requests");
    }
    assert!(full >= 8, "{full} of 10 are full");
}

#[test]
fn buckets_larger_than_the_network_cost_a_few_lookups_more() {
    let mut world = Simulation::joined(403, 30, &config());
    let (newcomer, requests) = join_and_fill(&mut world);
    // It stops a little early: four lookups in a row found no more than two new nodes.
    let known = world.nodes[newcomer as usize]
        .machine
        .machine()
        .table()
        .len();
    assert!(known >= 20, "{known} of 30");
    assert!(requests < 200, "{requests} requests");
}

#[test]
#[ignore = "slow: .ci/long slow"]
fn tables_with_large_buckets_drop_dead_contacts_and_refill() {
    let mut world = Simulation::joined(402, 300, &config());
    (0..100).for_each(|node| world.kill(node));
    world.run_for(Duration::from_secs(6 * 3600));
    for node in world.living() {
        let table = world.nodes[node as usize].machine.machine().table();
        let dead = table.contacts().filter(|entry| entry.contact.address < 100);
        assert_eq!(dead.count(), 0, "node {node}");
        for held in lens(&world, node) {
            assert!(
                held >= BUCKET_SIZE * 3 / 4,
                "node {node}: {held} of {BUCKET_SIZE}"
            );
        }
    }
}
