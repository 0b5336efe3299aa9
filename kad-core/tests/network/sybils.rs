//! Tests of when the nodes closest to a key are classed as a Sybil cluster.

use kad_core::{Command, Config, Duration, Kind, Read, outcome};

use crate::network::simulation::Simulation;

/// Reads random keys from the given number of nodes in turn, and counts the reads that went beyond
/// the k closest although all nodes are honest.
fn false_alarms(world: &mut Simulation, nodes: u32, reads: u32) -> u64 {
    for read in 0..reads {
        let key = world.rng.key();
        let kind = Kind::Immutable;
        let command = Command::Get {
            key,
            kind,
            read: Read::First,
            quorum: None,
            allow_stale: false,
        };
        let _ = world.ask::<outcome::Found<_>>(read % nodes, command);
    }
    let machines = world.nodes.iter().map(|node| node.machine.machine());
    machines.map(|machine| machine.stats().sybil_defences).sum()
}

#[test]
fn in_a_network_that_has_just_grown_honest_nodes_are_not_a_sybil_cluster() {
    for (seed, nodes) in [(551, 10), (552, 30), (553, 100), (554, 300)] {
        let mut world = Simulation::joined(seed, nodes, &Config::default());
        let alarms = false_alarms(&mut world, nodes as u32, 600);
        eprintln!("{alarms} of 600 reads among {nodes} nodes");
        assert!(alarms <= 6, "{alarms} of 600 reads among {nodes} nodes");
    }
}

#[test]
#[ignore = "slow: .ci/long slow"]
fn in_a_network_that_is_settled_honest_nodes_are_not_a_sybil_cluster() {
    let mut world = Simulation::joined(555, 200, &Config::default());
    world.run_for(Duration::from_secs(3 * 3600));
    let alarms = false_alarms(&mut world, 200, 1_000);
    assert!(alarms <= 5, "{alarms} of 1,000 reads");
}

#[test]
#[ignore = "slow: .ci/long slow"]
fn nodes_that_measured_a_tenth_of_the_network_size_rarely_detect_a_sybil_cluster() {
    let mut world = Simulation::joined(557, 40, &Config::default());
    world.run_for(Duration::from_secs(24 * 3600));
    let config = world.nodes[0].config.clone();
    let first = world.contact(0);
    for _ in 0..360 {
        let id = world.rng.key().to_node_id();
        let node = world.add(id, &config);
        let contacts = vec![first];
        let _ = world.ask::<outcome::Bootstrapped>(node, Command::Bootstrap { contacts });
    }
    let alarms = false_alarms(&mut world, 40, 800);
    assert!(alarms <= 24, "{alarms} of 800 reads");
}
