//! Nodes that die without notice.

use std::sync::Arc;

use kad_core::{Command, Config, Duration, Event, outcome};

use crate::network::simulation::Simulation;

/// Which of the true k closest were found. The ten closest must all be there. Responses also list
/// dead nodes, which displace nodes at the edge of the result, so a few of the other ten may be
/// missing.
fn found_of_closest(world: &mut Simulation, requester: u32) -> (usize, Duration) {
    let target = world.rng.key();
    let closest = world.closest(target).into_iter();
    let truth: Vec<u32> = closest.filter(|&node| node != requester).take(20).collect();
    let (outcome, stats) = world.ask(requester, Command::FindNode { target });
    let Ok(outcome::Closest(closest)) = outcome else {
        panic!("{outcome:?}");
    };
    let found: Vec<u32> = closest.iter().map(|contact| contact.address).collect();
    assert_eq!(found[..10], truth[..10]);
    let right = truth.iter().filter(|node| found.contains(node)).count();
    assert!(right >= 15, "only {right} of the 20 closest were found");
    (right, stats.elapsed)
}

#[test]
#[ignore = "slow: .ci/long slow"]
fn lookups_survive_the_sudden_failure_of_a_quarter_of_the_nodes() {
    let mut right = 0;
    let mut all = 0;
    // With five networks the sum was left to chance: it is 99.3 of 100 in the long run.
    for seed in 101..113 {
        let mut world = Simulation::joined(seed, 120, &Config::default());
        let dead: Vec<u32> = (0..120).filter(|node| node % 4 == 3).collect();
        dead.iter().for_each(|&node| world.kill(node));
        for requester in (0..120).step_by(4) {
            let (found, elapsed) = found_of_closest(&mut world, requester);
            assert!(elapsed < Duration::from_secs(20), "{elapsed:?}");
            right += found;
            all += 20;
        }
    }
    eprintln!("{right} of {all} true neighbours found after the death of a quarter");
    assert!(100 * right >= 99 * all, "{right} of {all}");
}

#[test]
fn dead_contacts_are_removed_from_all_tables() {
    let mut world = Simulation::joined(102, 80, &Config::default());
    (0..20).for_each(|node| world.kill(node));
    let held = |world: &Simulation| -> usize {
        let tables = world
            .living()
            .map(|node| world.nodes[node as usize].machine.machine().table());
        tables
            .flat_map(|table| table.contacts())
            .filter(|entry| entry.contact.address < 20)
            .count()
    };
    assert!(held(&world) > 0);
    // Refreshes ask the k closest to random points, so each dead contact is met within a few of
    // them.
    world.run_for(Duration::from_secs(12 * 3600));
    assert_eq!(held(&world), 0);
}

#[test]
fn the_last_surviving_node_reports_isolation_once() {
    let mut world = Simulation::joined(103, 12, &Config::default());
    (1..12).for_each(|node| world.kill(node));
    world.run_for(Duration::from_secs(3 * 3600));
    let survivor = &world.nodes[0];
    let isolated = survivor
        .events
        .iter()
        .filter(|event| **event == Event::Isolated);
    assert_eq!(isolated.count(), 1);
    assert!(survivor.machine.machine().table().is_empty());
    assert!(survivor.machine.machine().stats().isolated);
}

/// The outage costs the node some of its contacts, or all of them.
#[test]
fn a_node_finds_its_neighbours_right_after_its_own_outage() {
    for failed_lookups in 1..=4 {
        let mut world = Simulation::joined(106, 60, &Config::default());
        let target = world.id(0).to_key();
        let neighbours = world.closest(target)[1..=20].to_vec();
        (1..60).for_each(|node| world.kill(node));
        for _ in 0..failed_lookups {
            let (found, _) = world.ask::<outcome::Closest<_>>(0, Command::FindNode { target });
            assert!(found.is_err());
        }
        world.run_for(Duration::from_secs(5));
        world.nodes.iter_mut().for_each(|node| node.alive = true);
        if world.nodes[0].machine.machine().stats().isolated {
            let contacts = vec![world.contact(1)];
            world.command(0, Command::Bootstrap { contacts });
            world.run_for(Duration::from_secs(1));
        }
        let outcome::Closest(found) = world.ask(0, Command::FindNode { target }).0.unwrap();
        let found: Vec<u32> = found.iter().map(|contact| contact.address).collect();
        assert_eq!(found, neighbours, "after {failed_lookups} failed lookups");
    }
}

/// Handshakes that began during the outage still fail after the first peer has answered again.
#[test]
fn a_node_finds_its_neighbours_although_they_failed_just_after_its_own_outage() {
    let mut world = Simulation::joined(106, 60, &Config::default());
    let target = world.id(0).to_key();
    let closest = world.closest(target);
    let neighbours = closest[1..=20].to_vec();
    (1..60).for_each(|node| world.kill(node));
    for _ in 0..4 {
        let (found, _) = world.ask::<outcome::Closest<_>>(0, Command::FindNode { target });
        assert!(found.is_err());
    }
    world.run_for(Duration::from_secs(5));
    for &node in &closest[21..] {
        world.nodes[node as usize].alive = true;
    }
    let mut contacts = vec![world.contact(closest[21])];
    contacts.extend(neighbours[..10].iter().map(|&node| world.contact(node)));
    world.command(0, Command::Bootstrap { contacts });
    world.run_for(Duration::from_secs(3));
    world.nodes.iter_mut().for_each(|node| node.alive = true);
    world.run_for(Duration::from_secs(7));
    let outcome::Closest(found) = world.ask(0, Command::FindNode { target }).0.unwrap();
    let found: Vec<u32> = found.iter().map(|contact| contact.address).collect();
    assert_eq!(found, neighbours);
}

#[test]
fn refresh_fills_the_buckets_of_the_earliest_nodes() {
    let mut world = Simulation::joined(104, 150, &Config::default());
    world.run_for(Duration::from_secs(2 * 3600));
    for node in world.living() {
        let table = world.nodes[node as usize].machine.machine().table();
        let own = world.id(node).to_key();
        for bucket in 0..12 {
            let there = world
                .living()
                .filter(|&other| world.id(other).distance(own).leading_zeros() == bucket);
            let full = there.count().min(table.bucket_capacity());
            let holds = table.bucket_len(bucket);
            // A bucket with more candidates than slots is full; one with few holds nearly all of
            // them.
            assert!(
                holds + full / 8 >= full,
                "node {node}, bucket {bucket}: {holds} of {full}"
            );
        }
    }
}

#[test]
fn lookups_work_while_half_of_the_nodes_are_replaced() {
    let mut world = Simulation::joined(105, 60, &Config::default());
    let config = world.nodes[0].config.clone();
    for round in 0..6 {
        for _ in 0..5 {
            let victim = world.rng.below(world.nodes.len() as u64) as u32;
            world.kill(victim);
            let id = world.rng.key().to_node_id();
            let newcomer = world.add(id, &config);
            let through = world.living().nth(3).expect("most live");
            let contacts = vec![world.contact(through)];
            let _ = world.ask::<outcome::Bootstrapped>(newcomer, Command::Bootstrap { contacts });
        }
        world.run_for(Duration::from_secs(1800));
        let requester = world.living().nth(round).expect("most live");
        found_of_closest(&mut world, requester);
    }
}

#[test]
fn one_lookup_of_the_own_id_refreshes_the_whole_neighbourhood() {
    // With fewer than k nodes, all are neighbours of each other, in any bucket.
    let mut world = Simulation::joined(106, 18, &Config::default());
    world.run_for(Duration::from_secs(3600));
    let refreshes = |world: &Simulation| -> Vec<u64> {
        let machines = world.nodes.iter().map(|node| node.machine.machine());
        machines.map(|machine| machine.stats().refreshes).collect()
    };
    let before = refreshes(&world);
    world.run_for(Duration::from_secs(10 * 3600));
    for (node, (after, before)) in refreshes(&world).into_iter().zip(before).enumerate() {
        // Four checks in an hour, and a sample of the network size: about one lookup an hour, not
        // one for each bucket.
        assert!(
            (7..=14).contains(&(after - before)),
            "node {node}: {before} to {after}"
        );
        assert_eq!(world.nodes[node].machine.machine().table().len(), 17);
    }
}

#[test]
fn a_node_that_has_just_died_delays_neither_joins_nor_lookups_of_other_nodes() {
    const SOON: Duration = Duration::from_millis(150);
    let mut world = Simulation::joined(52, 6, &Config::default());
    world.longest_way = Duration::from_millis(2);
    // Of half of the dead the transport says nothing.
    let is_silent = |world: &Simulation, node: u32| world.id(node).to_key().to_limbs()[3] % 2 == 1;
    let dead = (1..6).find(|&node| is_silent(&world, node)).unwrap();
    world.kill(dead);
    let id = world.rng.key().to_node_id();
    let newcomer = world.add(id, &Arc::new(Config::default()));
    let contacts = vec![world.contact(0)];
    world.command(newcomer, Command::Bootstrap { contacts });
    world.run_for(SOON);
    let events = world.nodes[newcomer as usize].events.iter();
    let joined = events.filter(|event| matches!(event, Event::Joined { contacts: 5 }));
    assert_eq!(joined.count(), 1, "not all that live are known");

    let other = (1..6).find(|&node| node != dead).unwrap();
    let began = world.monotonic();
    let (outcome, _) = world.ask(
        newcomer,
        Command::Locate {
            id: world.id(other),
        },
    );
    assert!(
        matches!(outcome, Ok(outcome::Located { .. })),
        "{outcome:?}"
    );
    assert!(world.monotonic().since(began) < SOON);
}

#[test]
fn a_joining_client_makes_a_small_network_detect_a_dead_node() {
    let mut world = Simulation::joined(53, 6, &Config::default());
    let is_silent = |world: &Simulation, node: u32| world.id(node).to_key().to_limbs()[3] % 2 == 1;
    let dead = (1..6).find(|&node| is_silent(&world, node)).unwrap();
    world.kill(dead);
    world.run_for(Duration::from_secs(120));
    let mut config = Config::default();
    config.client_mode = true;
    let id = world.rng.key().to_node_id();
    let client = world.add(id, &Arc::new(config));
    let contacts = vec![world.contact(0)];
    world.command(client, Command::Bootstrap { contacts });
    world.run_for(Duration::from_secs(5));
    for node in (0..6).filter(|&node| node != dead) {
        let table = world.nodes[node as usize].machine.machine().table();
        let named = table
            .get(world.id(dead))
            .is_some_and(|entry| entry.failures == 0);
        assert!(!named, "{node} names a dead node");
    }
}
