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

/// Lets a new node join. Returns the node, and the time and its requests until its first repair.
fn join(world: &mut Simulation) -> (u32, Duration, u64) {
    let id = world.rng.key().to_node_id();
    let newcomer = world.add(id, &Arc::new(config()));
    let contacts = vec![world.contact(7)];
    let began = world.monotonic();
    world.command(newcomer, Command::Bootstrap { contacts });
    loop {
        let stats = world.nodes[newcomer as usize].machine.machine().stats();
        let elapsed = world.monotonic().since(began);
        if stats.repairs > 0 {
            return (newcomer, elapsed, stats.requests_sent);
        }
        assert!(elapsed < Duration::from_secs(600), "{stats:?}");
        world.run_for(Duration::from_millis(100));
    }
}

#[test]
#[ignore = "slow: .ci/long slow"]
fn large_buckets_fill_after_the_first_repair() {
    for seed in 401..411 {
        let mut world = Simulation::joined(seed, 400, &config());
        let (newcomer, _, requests) = join(&mut world);
        // One lookup for each bucket.
        assert!(requests < 150, "seed {seed}: {requests} requests");

        world.run_for(Duration::from_secs(3600));
        for held in lens(&world, newcomer) {
            assert!(
                held >= BUCKET_SIZE * 3 / 4,
                "seed {seed}: {held} of {BUCKET_SIZE}"
            );
        }
    }
}

#[test]
fn a_node_of_a_small_network_repairs_within_seconds_and_then_meets_most_nodes() {
    let mut world = Simulation::joined(403, 30, &config());
    let (newcomer, elapsed, requests) = join(&mut world);
    assert!(elapsed < Duration::from_secs(3), "{elapsed:?}");
    assert!(requests < 100, "{requests} requests");

    world.run_for(Duration::from_secs(1800));
    let table = world.nodes[newcomer as usize].machine.machine().table();
    assert!(table.len() >= 20, "{} of 30", table.len());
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
