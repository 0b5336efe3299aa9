//! The estimates that nodes have of the size of their network.

use std::sync::Arc;

use kad_core::routing::NetworkSize;
use kad_core::{Command, Config, Duration, Parameters, outcome};

use crate::network::simulation::Simulation;

fn config_of(k: u16) -> Config {
    Config::for_network(&Parameters::default().with_k(k))
}

fn network_size(world: &Simulation, node: u32) -> NetworkSize {
    let stats = world.nodes[node as usize].machine.machine().stats();
    stats.network_size.expect("it has joined")
}

#[test]
#[ignore = "slow: .ci/long slow"]
fn every_node_estimates_the_network_size_soon_after_joining() {
    for (seed, nodes, k) in [(501, 300, 8), (502, 200, 20)] {
        let mut world = Simulation::joined(seed, nodes, &config_of(k));
        // While the others were joining there were fewer.
        for (minutes, samples, off) in [(30, 4, nodes / 5), (150, 10, nodes / 12)] {
            world.run_for(Duration::from_secs(60 * minutes));
            let mut all: Vec<NetworkSize> = (0..nodes as u32)
                .map(|node| network_size(&world, node))
                .collect();
            let held = all
                .iter()
                .filter(|p| (p.low..=p.high).contains(&(nodes as u64)));
            let held = held.count();
            all.sort_by_key(|network_size| network_size.nodes);
            let [least, middle, most] =
                [nodes / 20, nodes / 2, nodes - nodes / 20 - 1].map(|rank| all[rank].nodes);
            eprintln!(
                "{nodes} nodes: {held} intervals hold that, estimates from {least} to {most}, half \
                 below {middle}"
            );
            assert!(held * 10 >= nodes * 9, "{held} of {nodes}");
            assert!(
                middle.abs_diff(nodes as u64) <= off as u64,
                "half of the estimates are below {middle}"
            );
            let fewest = all.iter().map(|network_size| network_size.samples).min();
            assert!(fewest >= Some(samples), "{fewest:?} samples");
        }
    }
}

#[test]
fn a_small_network_is_counted_exactly() {
    for nodes in [2, 3, 10, 20] {
        let mut world = Simulation::joined(510 + nodes as u64, nodes, &Config::default());
        world.run_for(Duration::from_secs(600));
        for node in 0..nodes as u32 {
            assert_eq!(
                network_size(&world, node).nodes,
                nodes as u64,
                "node {node} of {nodes}"
            );
        }
    }
}

#[test]
#[ignore = "slow: .ci/long slow"]
fn size_estimates_follow_a_network_that_shrinks_by_half() {
    let mut world = Simulation::joined(520, 160, &config_of(8));
    world.run_for(Duration::from_secs(3600));
    (0..80).for_each(|node| world.kill(node));
    world.run_for(Duration::from_secs(24 * 3600));
    let mut all: Vec<u64> = world
        .living()
        .map(|node| network_size(&world, node).nodes)
        .collect();
    all.sort_unstable();
    assert!(
        (64..=96).contains(&all[40]),
        "half of the estimates are below {}",
        all[40]
    );
}

#[test]
fn a_node_that_is_busy_with_application_lookups_keeps_taking_samples() {
    let mut world = Simulation::joined(530, 100, &config_of(8));
    world.run_for(Duration::from_secs(3600));
    let before = network_size(&world, 7).samples;
    for _ in 0..6 * 12 {
        for _ in 0..4 {
            let target = world.rng.key();
            let _ = world.ask::<outcome::Closest<_>>(7, Command::FindNode { target });
        }
        world.run_for(Duration::from_secs(300));
    }
    let after = network_size(&world, 7).samples;
    assert!(
        after >= before + 4,
        "{before} samples, six hours later {after}"
    );
}

#[test]
fn a_node_with_k_contacts_estimates_the_size_before_any_lookup() {
    let mut world = Simulation::joined(540, 200, &config_of(8));
    // Nodes that fill their tables would contact the newcomer.
    world.run_for(Duration::from_secs(600));
    let config: Arc<Config> = world.nodes[0].config.clone();
    let id = world.rng.key().to_node_id();
    let newcomer = world.add(id, &config);
    let stats = |world: &Simulation| world.nodes[newcomer as usize].machine.machine().stats();
    let closest: Vec<u32> = world
        .closest(id.to_key())
        .into_iter()
        .skip(1)
        .take(8)
        .collect();
    for node in closest {
        assert_eq!(stats(&world).network_size, None);
        let contact = world.contact(node);
        let _ = world.ask::<outcome::Pong<_>>(newcomer, Command::Ping { contact });
    }
    let guess = stats(&world).network_size.expect("it knows k contacts");
    assert_eq!(guess.samples, 0);
    assert!(guess.low <= 201 && guess.high >= 201, "{guess:?}");
}
