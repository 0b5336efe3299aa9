//! Nodes that store nothing for others among those that do.

use std::sync::Arc;

use kad_core::protocol::{Request, Response};
use kad_core::quorum::Wait;
use kad_core::{Command, Duration, Key, Record, Verdict, outcome};

use crate::network::records::holds;
use crate::network::refusals::{K, any_record, few_holders};
use crate::network::simulation::Simulation;

/// A network in which every third node but the first stores nothing for others.
fn with_non_storing(seed: u64, nodes: usize) -> (Simulation, impl Fn(u32) -> bool) {
    let stores_nothing = |node: u32| node % 3 == 1;
    let mut world = Simulation::new(seed);
    let storing = Arc::new(few_holders());
    let mut idle = few_holders();
    idle.stores = false;
    let idle = Arc::new(idle);
    for node in 0..nodes as u32 {
        let id = world.rng.key().to_node_id();
        world.add(
            id,
            if stores_nothing(node) {
                &idle
            } else {
                &storing
            },
        );
    }
    world.join_all();
    (world, stores_nothing)
}

/// The nodes closest to a key that should hold its records.
fn holders(world: &Simulation, key: Key, stores_nothing: impl Fn(u32) -> bool) -> Vec<u32> {
    let closest = world.closest(key).into_iter();
    closest
        .filter(|&node| !stores_nothing(node))
        .take(K)
        .collect()
}

#[test]
fn non_storing_nodes_are_skipped_by_writes_but_queried_by_lookups() {
    let (mut world, stores_nothing) = with_non_storing(608, 90);
    let mut found_holders = 0;
    for _ in 0..60 {
        let record = any_record(&mut world);
        let node = world.rng.below(90) as u32;
        let command = Command::Store {
            record: record.clone(),
            expected: None,
            republish: false,
            wait: Wait::All,
        };
        let Ok(outcome::Stored { refused, .. }) = world.ask(node, command).0 else {
            panic!("it was not stored")
        };
        assert!(
            refused
                .iter()
                .all(|(peer, why)| stores_nothing(peer.address) && *why == Verdict::StoresNothing)
        );
        let replicas = (0..90).filter(|&node| holds(&world, node, &record)).count();
        // A write tries the first 2 k nodes.
        let tried = world.closest(record.key()).into_iter().take(2 * K);
        let storing = tried.filter(|&node| !stores_nothing(node)).count();
        assert!(
            replicas >= K.min(storing),
            "{replicas} replicas at {storing} storing nodes"
        );
        let holders = holders(&world, record.key(), &stores_nothing);
        found_holders += holders
            .iter()
            .filter(|&&holder| holds(&world, holder, &record))
            .count();
        let Ok(outcome::Closest(closest)) = world
            .ask(
                node,
                Command::FindNode {
                    target: record.key(),
                },
            )
            .0
        else {
            panic!("no node was found")
        };
        let found: Vec<u32> = closest.iter().map(|contact| contact.address).collect();
        let closest = world
            .closest(record.key())
            .into_iter()
            .filter(|&other| other != node);
        assert_eq!(found, closest.take(K).collect::<Vec<_>>());
    }
    // Where most of the closest store nothing, the k and a quarter that are named may not reach as
    // far as the fifth that does.
    assert!(
        found_holders >= 60 * K * 95 / 100,
        "{found_holders} of {}",
        60 * K
    );
    world.run_for(Duration::from_secs(2 * 3600));
    for node in (0..90).filter(|&node| stores_nothing(node)) {
        let stats = world.nodes[node as usize].machine.machine().stats();
        assert_eq!(
            (world.nodes[node as usize].store.len(), stats.records_pulled),
            (0, 0)
        );
    }
}

#[test]
fn republishing_replaces_nodes_that_store_nothing_by_the_next_closest() {
    let (mut world, stores_nothing) = with_non_storing(609, 90);
    let records: Vec<Record> = (0..30).map(|_| any_record(&mut world)).collect();
    for record in &records {
        let command = Command::Store {
            record: record.clone(),
            expected: None,
            republish: true,
            wait: Wait::All,
        };
        let _ = world.ask::<outcome::Stored<_>>(0, command);
    }
    // All nodes except the publisher lose their records.
    for node in 1..90 {
        world.nodes[node].store = crate::network::store::TestStore::default();
    }
    world.run_for(Duration::from_secs(13 * 3600));
    assert!(world.nodes[0].machine.machine().stats().regions_republished > 0);
    let mut replicas = 0;
    for record in &records {
        let holders = holders(&world, record.key(), &stores_nothing);
        replicas += holders
            .iter()
            .filter(|&&holder| holds(&world, holder, record))
            .count();
    }
    // A region's nodes are the 2 k closest to one point of it, of which a third takes nothing.
    assert!(
        replicas >= records.len() * K * 9 / 10,
        "{replicas} of {}",
        records.len() * K
    );
}

#[test]
fn a_non_storing_node_rejects_compare_and_fetch_requests() {
    let (mut world, _) = with_non_storing(610, 2);
    let parts = vec![(
        kad_core::replication::summary::Prefix::ALL.into(),
        kad_core::replication::summary::Fingerprint::default(),
    )];
    let fetch = Request::Fetch {
        segment: kad_core::replication::summary::Prefix::ALL.into(),
        marks: vec![1],
    };
    for request in [Request::Compare { parts }, fetch] {
        let rejected = Response::Rejected(kad_core::protocol::Rejection::StoresNothing);
        assert_eq!(world.serve(1, request), rejected);
    }
}
