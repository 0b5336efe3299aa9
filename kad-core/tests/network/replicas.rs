//! Records of which fewer than k nodes hold a replica.

use std::sync::Arc;

use kad_core::record::{Content, ReplicaClass};
use kad_core::{Command, Config, Duration, Kind, Read, Record, outcome};

use crate::network::records::{DAY, holds, put, rules};
use crate::network::simulation::Simulation;

const HOUR: Duration = Duration::from_secs(3600);

fn record(world: &Simulation, class: ReplicaClass, number: usize) -> Record {
    let value = format!("value {number}");
    let now = world.unix();
    Record::with_content(
        Content::Plain(class),
        value.as_bytes(),
        now + 2 * DAY,
        &rules(),
        now,
    )
    .expect("a fair record")
}

/// All nodes that live and hold a record, in the order of their distances: each is given by its
/// rank.
fn ranks(world: &Simulation, record: &Record) -> Vec<usize> {
    let closest = world.closest(record.key()).into_iter().enumerate();
    closest
        .filter(|&(_, node)| holds(world, node, record))
        .map(|(rank, _)| rank)
        .collect()
}

fn is_found(world: &mut Simulation, node: u32, record: &Record) -> bool {
    let command = Command::Get {
        key: record.key(),
        kind: Kind::Immutable,
        read: Read::First,
        quorum: None,
        allow_stale: false,
    };
    matches!(world.ask(node, command).0, Ok(outcome::Found { records, .. }) if !records.is_empty())
}

#[test]
fn the_replica_count_of_a_record_matches_its_class_despite_churn() {
    let mut world = Simulation::joined(801, 120, &Config::default());
    world.run_for(Duration::from_secs(60));
    let mut records = Vec::new();
    for class in ReplicaClass::PLACED {
        for number in 0..20 {
            let record = record(&world, class, number);
            put(&mut world, 7, &record, false);
            // The record is sent to nodes within the result radius before the closest of them are
            // known. That radius rests on an estimate of the network size, which may be a third too
            // small.
            let ranks = ranks(&world, &record);
            let replicas = Config::default().replicas(class);
            let closest = ranks.iter().filter(|&&rank| rank < replicas).count();
            assert!(
                closest == replicas && ranks.len() <= replicas + (replicas / 2).max(3),
                "{class:?}: {ranks:?}"
            );
            records.push(record);
        }
    }
    // Of the closest five to each of some values, three are gone; and a fifth of all nodes is new.
    for record in records.iter().skip(20).step_by(5) {
        for node in world.closest(record.key()).into_iter().take(3) {
            world.kill(node);
        }
    }
    for _ in 0..24 {
        let id = world.rng.key().to_node_id();
        let node = world.add(id, &Arc::new(Config::default()));
        let contacts = vec![world.contact(100)];
        let _ = world.ask::<outcome::Bootstrapped>(node, Command::Bootstrap { contacts });
    }
    world.run_for(4 * HOUR);
    let reader = world.living().last().expect("some node is alive");
    for record in &records {
        let ranks = ranks(&world, record);
        let replicas = Config::default().replicas(record.replicas());
        let closest = ranks.iter().filter(|&&rank| rank < replicas).count();
        assert!(closest + 1 >= replicas, "{ranks:?} of {replicas}");
        // Nodes that were among the closest before others joined keep their replicas.
        assert!(ranks.len() <= 2 * replicas, "{ranks:?} of {replicas}");
        assert!(is_found(&mut world, reader, record));
    }
}

#[test]
fn repair_adds_replicas_of_chunks_when_their_configured_count_is_raised() {
    let mut config = Config::default();
    config.chunk_replicas = 2;
    let mut world = Simulation::joined(802, 8, &config);
    world.run_for(Duration::from_secs(60));
    let records: Vec<_> = (0..20)
        .map(|number| record(&world, ReplicaClass::Chunk, number))
        .collect();
    for record in &records {
        put(&mut world, 7, record, false);
    }
    world.run_for(2 * HOUR);
    let held: Vec<_> = records.iter().map(|record| ranks(&world, record)).collect();
    assert!(
        held.iter().all(|ranks| ranks.starts_with(&[0, 1])),
        "{held:?}"
    );
    assert!(held.concat().len() < 3 * records.len(), "{held:?}");

    config.chunk_replicas = 9;
    let id = world.rng.key().to_node_id();
    let node = world.add(id, &Arc::new(config));
    let contacts = vec![world.contact(0)];
    let _ = world.ask::<outcome::Bootstrapped>(node, Command::Bootstrap { contacts });
    // Each repair compares with a few random peers, and each of these holds a quarter of the
    // records.
    world.run_for(24 * HOUR);
    assert!(records.iter().all(|record| holds(&world, node, record)));
}
