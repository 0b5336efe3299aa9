//! A node with a full table: its lookups take one hop, and succeed even if many of its contacts are dead.

use std::sync::Arc;

use kad_core::table::DEFAULT_FULL_CONTACTS;
use kad_core::{Command, Config, Duration, QueryStats, outcome};

use crate::network::simulation::Simulation;

const MEMBERS: u32 = 300;

/// A network, and two nodes that joined it last: one with a full table, which has asked every node once, and an
/// ordinary one.
fn world(seed: u64) -> (Simulation, u32, u32) {
    let ordinary = Config::default();
    let mut world = Simulation::joined(seed, MEMBERS as usize, &ordinary);
    let mut config = ordinary.clone();
    config.table = config.table.full(DEFAULT_FULL_CONTACTS);
    let mut nodes = Vec::new();
    for config in [config, ordinary] {
        let id = world.rng.key().to_node_id();
        let node = world.add(id, &Arc::new(config));
        let contacts = vec![world.contact(0)];
        let _ = world.ask::<outcome::Bootstrapped>(node, Command::Bootstrap { contacts });
        nodes.push(node);
    }
    let &[full, ordinary] = nodes.as_slice() else {
        unreachable!("two were added")
    };
    for member in (0..MEMBERS).chain([ordinary]) {
        let (contact, target) = (world.contact(member), world.rng.key());
        let (outcome, _) = world.ask(full, Command::QueryPeer { contact, target });
        assert!(matches!(outcome, Ok(outcome::Contacts { .. })), "{outcome:?}");
    }
    (world, full, ordinary)
}

/// A lookup of a random point: what it took, how many of the true k nearest it found, and how many of what it found was
/// in the table before, so that no other node had to name it.
fn lookup(world: &mut Simulation, node: u32) -> (QueryStats, usize, usize) {
    let target = world.rng.key();
    let nearest = world.nearest(target).into_iter().filter(|&other| other != node);
    let truth: Vec<u32> = nearest.take(20).collect();
    let table = world.nodes[node as usize].machine.machine().table();
    let known: Vec<u32> = table.contacts().map(|entry| entry.contact.address).collect();
    let (outcome, stats) = world.ask(node, Command::FindNode { target });
    let Ok(outcome::Closest(closest)) = outcome else {
        panic!("{outcome:?}")
    };
    let found: Vec<u32> = closest.iter().map(|contact| contact.address).collect();
    let right = truth.iter().filter(|index| found.contains(index)).count();
    let one_hop = found.iter().filter(|index| known.contains(index)).count();
    (stats, right, one_hop)
}

#[test]
fn a_full_table_holds_every_node_and_an_ordinary_one_does_not() {
    let (world, full, ordinary) = world(301);
    let len = |node: u32| world.nodes[node as usize].machine.machine().table().len();
    assert_eq!(len(full), MEMBERS as usize + 1);
    assert!(len(ordinary) < 150, "{}", len(ordinary));
}

#[test]
fn lookups_of_a_full_table_take_one_hop_and_k_requests() {
    let (mut world, full, ordinary) = world(302);
    let (mut requests, mut elsewhere) = (0, 0);
    for _ in 0..100 {
        let (stats, right, one_hop) = lookup(&mut world, full);
        assert_eq!((right, one_hop), (20, 20));
        // Requests to slow peers are hedged, so other peers may be asked instead.
        assert!((20..=24).contains(&stats.requests), "{stats:?}");
        assert!(stats.elapsed <= Duration::from_millis(240), "{stats:?}");
        requests += stats.requests;
        elsewhere += 20 - lookup(&mut world, ordinary).2;
    }
    eprintln!("{requests} requests of 100 lookups; an ordinary node learned of {elsewhere} of 2000 results");
    assert!(requests <= 2100, "{requests}");
    assert!(elsewhere > 500, "{elsewhere}");
}

#[test]
fn lookups_of_a_full_table_survive_the_death_of_a_third() {
    let (mut world, full, _) = world(303);
    let dead: Vec<u32> = (0..MEMBERS).filter(|node| node % 3 == 0).collect();
    dead.iter().for_each(|&node| world.kill(node));
    let (mut right, mut requests) = (0, 0);
    for _ in 0..60 {
        let (stats, found, one_hop) = lookup(&mut world, full);
        assert_eq!(one_hop, 20, "all that live were known");
        assert!(
            found >= 15 && stats.elapsed < Duration::from_secs(10),
            "{found} {stats:?}"
        );
        (right, requests) = (right + found, requests + stats.requests);
    }
    eprintln!("{right} of 1200 found with {requests} requests after the death of a third");
    assert!(right >= 1188, "{right}");
    // Live peers are asked as before, plus one if some are slow. Each dead peer is asked once or twice until it leaves
    // the table.
    assert!(requests <= 60 * 22 + 2 * dead.len() as u32, "{requests}");
}
