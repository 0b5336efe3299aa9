//! No silent contact stays in a table. An oracle checks every contact of every table once a minute,
//! while nodes join, leave without notice, switch to client mode and run lookups.

use std::sync::Arc;

use kad_core::{Command, Config, Duration, Input};

use crate::network::simulation::Simulation;

const MINUTE: Duration = Duration::from_secs(60);

/// The longest silence of any contact of a live node.
fn longest_idle_time(world: &Simulation) -> Duration {
    let tables = world
        .living()
        .map(|node| world.nodes[node as usize].machine.machine().table());
    let now = world.monotonic();
    let silences =
        tables.flat_map(|table| table.contacts().map(|entry| now.since(entry.last_seen)));
    silences.max().unwrap_or_default()
}

/// A node joins through a live node in server mode.
fn join_one(world: &mut Simulation, config: &Arc<Config>) {
    let id = world.rng.key().to_node_id();
    let newcomer = world.add(id, config);
    let serving = world.living().find(|&node| {
        node != newcomer && !world.nodes[node as usize].machine.machine().is_client()
    });
    let contacts = serving
        .map(|node| world.contact(node))
        .into_iter()
        .collect();
    world.command(newcomer, Command::Bootstrap { contacts });
}

fn random_node(world: &mut Simulation) -> u32 {
    let living: Vec<u32> = world.living().collect();
    living[world.rng.below(living.len() as u64) as usize]
}

/// Runs a network of the given size for three hours. Of `churn` hundredths one comes or goes each
/// minute, and as many look something up.
fn run(seed: u64, nodes: usize, churn: u64) {
    let config = Config::default();
    let mut world = Simulation::joined(seed, nodes, &config);
    let shared = Arc::new(config.clone());
    for minute in 0..180 {
        if world.rng.below(100) < churn {
            match world.rng.below(4) {
                0 | 1 => join_one(&mut world, &shared),
                2 => {
                    let node = random_node(&mut world);
                    world.kill(node);
                }
                _ => {
                    let node = random_node(&mut world);
                    let client_mode = world.rng.below(2) == 0;
                    world.feed(node, Input::SetMode { client_mode });
                }
            }
        }
        if world.rng.below(100) < churn {
            let node = random_node(&mut world);
            let target = world.rng.key();
            world.command(node, Command::FindNode { target });
        }
        if minute == 60 {
            // A sixth dies simultaneously, and those that are left have nothing to ask of them.
            for _ in 0..nodes / 6 {
                let node = random_node(&mut world);
                world.kill(node);
            }
        }
        world.run_for(MINUTE);
        let longest = longest_idle_time(&world);
        assert!(
            longest < config.refresh_interval,
            "seed {seed}, {nodes} nodes, minute {minute}: {longest:?}"
        );
    }
}

#[test]
fn no_contact_is_idle_for_a_refresh_interval_in_quiet_networks() {
    for (seed, nodes) in [(801, 2), (802, 25), (803, 70), (804, 160)] {
        run(seed, nodes, 0);
    }
}

#[test]
#[ignore = "slow: .ci/long slow"]
fn no_contact_is_idle_for_a_refresh_interval_under_churn() {
    for (seed, nodes, churn) in [
        (811, 10, 100),
        (812, 60, 30),
        (813, 60, 100),
        (814, 130, 60),
    ] {
        run(seed, nodes, churn);
    }
}

#[test]
fn dead_nodes_leave_all_tables_within_a_refresh_interval() {
    for (seed, nodes) in [(821, 40), (822, 120)] {
        let config = Config::default();
        let mut world = Simulation::joined(seed, nodes, &config);
        world.run_for(Duration::from_secs(2000));
        let dead: Vec<u32> = (0..nodes as u32).filter(|node| node % 5 == 1).collect();
        dead.iter().for_each(|&node| world.kill(node));
        world.run_for(config.refresh_interval);
        for node in world.living() {
            let table = world.nodes[node as usize].machine.machine().table();
            let held = table
                .contacts()
                .filter(|entry| dead.contains(&entry.contact.address));
            assert_eq!(held.count(), 0, "seed {seed}, node {node}");
        }
    }
}
