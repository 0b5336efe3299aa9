//! Joins and lookups in networks without failures.

use std::sync::Arc;

use kad_core::outcome::RequestOutcome;
use kad_core::protocol::Failure;
use kad_core::{
    Command, Config, Duration, Event, Input, Key, NodeId, Parameters, QueryError, outcome,
};

use crate::network::simulation::Simulation;

fn config_of(k: u16) -> Config {
    Config::for_network(&Parameters::default().with_k(k))
}

/// Looks up random points and ids from random nodes, and compares each result with the true closest
/// nodes.
fn all_lookups_are_exact(world: &mut Simulation, lookups: usize) {
    for _ in 0..lookups {
        let requester = world.rng.below(world.nodes.len() as u64) as u32;
        let target = match world.rng.below(2) {
            0 => world.rng.key(),
            _ => {
                let node = world.rng.below(world.nodes.len() as u64) as u32;
                world.id(node).to_key()
            }
        };
        a_lookup_is_exact(world, requester, target);
    }
}

pub(crate) fn a_lookup_is_exact(world: &mut Simulation, requester: u32, target: Key) {
    let k = world.nodes[requester as usize].config.k;
    let truth: Vec<u32> = world
        .closest(target)
        .into_iter()
        .filter(|&node| node != requester)
        .take(k)
        .collect();
    let (outcome, stats) = world.ask(requester, Command::FindNode { target });
    let Ok(outcome::Closest(closest)) = outcome else {
        panic!("{outcome:?}");
    };
    let found: Vec<u32> = closest.iter().map(|contact| contact.address).collect();
    assert_eq!(found, truth, "node {requester} looks for {target:?}");
    assert!(!stats.timed_out);
}

#[test]
fn every_lookup_finds_the_true_k_closest() {
    for (seed, nodes, lookups) in [
        (1, 2, 5),
        (2, 10, 30),
        (3, 40, 60),
        (4, 120, 100),
        (5, 300, 200),
    ] {
        let mut world = Simulation::joined(seed, nodes, &Config::default());
        all_lookups_are_exact(&mut world, lookups);
    }
}

#[test]
fn every_lookup_is_exact_with_small_buckets() {
    for (seed, k) in [(11, 2), (12, 3), (13, 8)] {
        let mut world = Simulation::joined(seed, 100, &config_of(k));
        // Small buckets and many nodes: the first refreshes find those that joined later.
        world.run_for(Duration::from_secs(1200));
        all_lookups_are_exact(&mut world, 100);
    }
}

#[test]
fn every_lookup_is_exact_in_a_small_keyspace() {
    let mut world = Simulation::new(21);
    let config = Arc::new(config_of(3));
    // Ids that differ in their last six bits only: every bucket that can exist does, and all
    // distances are small.
    for number in [
        0, 1, 2, 3, 7, 8, 12, 17, 21, 30, 31, 32, 33, 40, 47, 51, 55, 60, 62, 63,
    ] {
        world.add(NodeId::from_limbs([0, 0, 0, number]), &config);
    }
    world.join_all();
    for target in 0..64 {
        let requester = (target % 20) as u32;
        a_lookup_is_exact(&mut world, requester, Key::from_limbs([0, 0, 0, target]));
    }
}

#[test]
fn one_contact_is_enough_to_join() {
    let mut world = Simulation::joined(41, 60, &Config::default());
    let id = world.rng.key().to_node_id();
    let newcomer = world.add(id, &Arc::new(Config::default()));
    let contacts = vec![world.contact(37)];
    let (outcome, _) = world.ask(newcomer, Command::Bootstrap { contacts });
    let node = &world.nodes[newcomer as usize];
    assert_eq!(
        outcome,
        Ok(outcome::Bootstrapped {
            contacts: node.machine.machine().table().len()
        })
    );
    let joined = node
        .events
        .iter()
        .filter(|event| matches!(event, Event::Joined { .. }));
    assert_eq!(joined.count(), 1);
    // The others know it too, once their probes are answered.
    world.run_for(Duration::from_secs(2));
    for requester in [3, 17, 59] {
        a_lookup_is_exact(&mut world, requester, id.to_key());
    }
}

#[test]
fn queries_of_a_node_without_contacts_fail_with_no_contacts() {
    let mut world = Simulation::new(51);
    let id = world.rng.key().to_node_id();
    let alone = world.add(id, &Arc::new(Config::default()));
    let target = world.rng.key();
    let (closest, stats) = world.ask::<outcome::Closest<_>>(alone, Command::FindNode { target });
    assert_eq!((closest, stats.requests), (Err(QueryError::NoContacts), 0));
    let (traced, _) = world.ask::<outcome::Traced<_>>(alone, Command::Trace { target });
    assert_eq!(traced, Err(QueryError::NoContacts));
    let (joined, stats) = world.ask::<outcome::Bootstrapped>(
        alone,
        Command::Bootstrap {
            contacts: Vec::new(),
        },
    );
    assert_eq!((joined, stats.requests), (Err(QueryError::NoContacts), 0));
}

#[test]
fn a_trace_lists_the_requests_of_an_ordinary_lookup_among_dead_nodes() {
    let [mut world, mut untraced] = [(); 2].map(|()| Simulation::joined(53, 100, &config_of(8)));
    let target = Key::from_limbs([0; 4]);
    let nodes = world.closest(target);
    let requester = nodes[99];
    let dead = [nodes[0], nodes[3]];
    for node in dead {
        world.kill(node);
        untraced.kill(node);
    }
    let (traced, stats) = world.ask(requester, Command::Trace { target });
    let outcome::Traced { closest, requests } = traced.unwrap();
    let expected = untraced.ask(requester, Command::FindNode { target });
    assert_eq!((Ok(outcome::Closest(closest)), stats), expected);
    assert_eq!(requests.len(), stats.requests as usize);
    assert_eq!(
        (requests[0].referrer, requests[0].sent),
        (None, Duration::ZERO)
    );
    assert!(requests.iter().any(|request| request.referrer.is_some()));
    for request in &requests {
        let has_failed = request.outcome == RequestOutcome::Failed(Failure::Unreachable);
        assert_eq!(has_failed, dead.contains(&request.peer.address));
        match request.ended {
            Some(ended) => assert!((request.sent..=stats.elapsed).contains(&ended)),
            None => assert_eq!(request.outcome, RequestOutcome::Abandoned),
        }
        if let Some(id) = request.referrer {
            let referrer = requests.iter().find(|other| other.peer.id == id).unwrap();
            assert!(matches!(
                referrer.outcome,
                RequestOutcome::Answered { contacts: 1.. }
            ));
            assert!(referrer.ended.unwrap() <= request.sent);
        }
    }
}

#[test]
fn a_lookup_without_responses_returns_its_trace() {
    let mut world = Simulation::joined(54, 3, &Config::default());
    world.kill(0);
    world.kill(1);
    let target = world.rng.key();
    let outcome::Traced { closest, requests } = world.ask(2, Command::Trace { target }).0.unwrap();
    assert_eq!(closest, []);
    let outcomes: Vec<_> = requests.iter().map(|request| request.outcome).collect();
    assert_eq!(outcomes, [RequestOutcome::Failed(Failure::Unreachable); 2]);
}

#[test]
fn bootstrapping_from_dead_nodes_fails_as_unanswered() {
    let mut world = Simulation::joined(52, 3, &Config::default());
    let id = world.rng.key().to_node_id();
    let dead = vec![world.contact(1), world.contact(2)];
    world.kill(1);
    world.kill(2);
    let newcomer = world.add(id, &Arc::new(Config::default()));
    let (outcome, _) =
        world.ask::<outcome::Bootstrapped>(newcomer, Command::Bootstrap { contacts: dead });
    assert_eq!(outcome, Err(QueryError::Unanswered));
}

#[test]
fn a_node_in_client_mode_enters_no_routing_table() {
    let mut world = Simulation::joined(61, 40, &Config::default());
    let mut config = Config::default();
    config.client_mode = true;
    let config = Arc::new(config);
    let first = world.contact(0);
    for _ in 0..5 {
        let id = world.rng.key().to_node_id();
        let reader = world.add(id, &config);
        let _ = world.ask::<outcome::Bootstrapped>(
            reader,
            Command::Bootstrap {
                contacts: vec![first],
            },
        );
        a_lookup_is_exact(&mut world, reader, id.to_key());
    }
    all_lookups_are_exact(&mut world, 40);
    world.run_for(Duration::from_secs(4000));
    for node in &world.nodes {
        for entry in node.machine.machine().table().contacts() {
            assert!(entry.contact.address < 40, "a node routes through a client");
        }
    }
}

#[test]
fn a_contact_that_becomes_a_client_is_dropped_immediately() {
    let mut world = Simulation::joined(62, 5, &Config::default());
    let knows = |world: &Simulation, id| world.nodes[0].machine.machine().table().get(id).is_some();
    let id = world.id(3);
    assert!(knows(&world, id));
    world.feed(3, Input::SetMode { client_mode: true });
    let contact = world.contact(0);
    let _ = world.ask::<outcome::Pong<_>>(3, Command::Ping { contact });
    assert!(!knows(&world, id));
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let run = |seed| {
        let mut world = Simulation::joined(seed, 50, &Config::default());
        world.kill(7);
        all_lookups(&mut world);
        world.run_for(Duration::from_secs(3600));
        world.trace()
    };
    assert_eq!(run(71), run(71));
    assert_ne!(run(71), run(72));
}

fn all_lookups(world: &mut Simulation) {
    for requester in 0..5 {
        let target = world.rng.key();
        let _ = world.ask::<outcome::Closest<_>>(requester, Command::FindNode { target });
    }
}

#[test]
fn idle_nodes_stay_quiet() {
    let mut world = Simulation::joined(81, 30, &Config::default());
    world.run_for(Duration::from_secs(2 * 3600));
    let sent = |world: &Simulation| -> u64 {
        let stats = world
            .nodes
            .iter()
            .map(|node| node.machine.machine().stats().requests_sent);
        stats.sum()
    };
    let before = sent(&world);
    world.run_for(Duration::from_secs(3600));
    let each = (sent(&world) - before) / 30;
    // At most a lookup of k for each of the handful of buckets that a network of thirty has.
    assert!(each < 10 * 25, "{each} requests an hour");
}

#[test]
fn a_lookup_reports_how_long_the_closest_nodes_took_to_answer() {
    let mut world = Simulation::joined(21, 60, &config_of(8));
    // With full tables, a lookup does not need the slow peers to learn of the closest.
    world.run_for(Duration::from_secs(600));
    let late = Duration::from_millis(120);
    let mut waited = 0;
    for round in 0..40 {
        let target = world.rng.key();
        let closest = world.closest(target);
        let requester = closest[30];
        // In every second round the closest peer is slow; in the other rounds, all other peers that
        // must answer are.
        let slow = if round % 2 == 0 {
            &closest[..1]
        } else {
            &closest[1..10]
        };
        for &node in slow {
            world.nodes[node as usize].remote = late;
        }
        let (outcome, stats) = world.ask(requester, Command::FindNode { target });
        let Ok(outcome::Closest(found)) = outcome else {
            panic!("{outcome:?}");
        };
        assert!(!stats.closest_after.is_zero() && stats.closest_after <= stats.elapsed);
        // Otherwise its request was abandoned.
        let reached = found[0].address == closest[0];
        if round % 2 == 0 && reached {
            waited += 1;
            assert!(stats.closest_after >= late, "{stats:?}");
        } else if round % 2 == 1 {
            assert!(reached && stats.closest_after < stats.elapsed, "{stats:?}");
        }
        for &node in slow {
            world.nodes[node as usize].remote = Duration::ZERO;
        }
    }
    assert!(
        waited >= 10,
        "the closest was waited for in {waited} rounds"
    );
    let contact = world.contact(0);
    let (_, stats) = world.ask::<outcome::Pong<_>>(1, Command::Ping { contact });
    assert!(stats.closest_after.is_zero(), "nothing was looked up");
}

#[test]
fn a_lookup_waits_for_one_of_the_closest_that_is_only_busy() {
    let mut world = Simulation::joined(61, 25, &Config::default());
    world.longest_way = Duration::from_millis(2);
    all_lookups_are_exact(&mut world, 200);
    for busy in 1..25 {
        // Several times longer than others are waited for, and shorter than the dead are silent.
        world.nodes[busy as usize].remote = Duration::from_millis(400);
        let target = world.id(busy).to_key();
        a_lookup_is_exact(&mut world, 0, target);
        world.nodes[busy as usize].remote = Duration::ZERO;
    }
}
