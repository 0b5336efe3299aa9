//! Records stay at the nodes that are responsible for them, and move no more often than they have
//! to.

use std::sync::Arc;

use kad_core::driver::Origin;
use kad_core::limits::Source;
use kad_core::protocol::StoreEntry;
use kad_core::{Command, Config, Duration, Record, Stats, StoreOp, outcome};

use crate::network::records::{DAY, holds, immutable, put, record_at};
use crate::network::simulation::Simulation;

const HOUR: Duration = Duration::from_secs(3600);

/// Values that lie with the 20 closest to each.
fn filled(seed: u64, nodes: usize, values: usize) -> (Simulation, Vec<Record>) {
    let mut world = Simulation::joined(seed, nodes, &Config::default());
    world.run_for(Duration::from_secs(60));
    let records: Vec<_> = (0..values)
        .map(|n| immutable(format!("value {n}").as_bytes(), world.unix(), 2 * DAY))
        .collect();
    for (n, record) in records.iter().enumerate() {
        put(&mut world, (n % nodes) as u32, record, false);
    }
    (world, records)
}

fn stats(world: &Simulation, node: u32) -> Stats {
    world.nodes[node as usize].machine.machine().stats()
}

fn sum(world: &Simulation, of: impl Fn(Stats) -> u64) -> u64 {
    (0..world.nodes.len() as u32)
        .map(|node| of(stats(world, node)))
        .sum()
}

/// How many of the 20 closest hold a record.
fn holders(world: &Simulation, record: &Record) -> usize {
    let closest = world.closest(record.key()).into_iter().take(20);
    closest.filter(|&node| holds(world, node, record)).count()
}

/// Puts a record directly into one store, bypassing the protocol.
pub(crate) fn insert_directly(world: &mut Simulation, node: u32, record: &Record) {
    let entry = StoreEntry {
        refused_key: None,
        refusal: None,
        record: Ok(record.clone()),
        expected: None,
    };
    let now = world.unix();
    let op = StoreOp::Put {
        entries: vec![entry],
        origin: Origin::Peer(Source::UNKNOWN),
        latest_clock: kad_core::UnixTime::NEVER,
    };
    world.nodes[node as usize].store.carry_out(op, now);
}

#[test]
fn in_a_stable_network_repair_moves_no_records_and_sends_few_requests() {
    let (mut world, _) = filled(501, 60, 80);
    world.run_for(HOUR);
    let before = sum(&world, |stats| stats.records_pulled + stats.records_pushed);
    let requests = sum(&world, |stats| stats.requests_sent);
    world.run_for(6 * HOUR);
    let after = sum(&world, |stats| stats.records_pulled + stats.records_pushed);
    assert_eq!(before, after);
    let requests = sum(&world, |stats| stats.requests_sent) - requests;
    // Refreshes included; each of 80 values sent on by one holder of twenty would be twice as many.
    assert!(
        requests / 6 / 60 < 250,
        "{requests} requests of 60 nodes in 6 hours"
    );
}

#[test]
fn a_new_node_fetches_the_records_it_is_responsible_for_and_none_are_pushed() {
    let (mut world, records) = filled(502, 60, 200);
    let id = world.rng.key().to_node_id();
    let newcomer = world.add(id, &Arc::new(Config::default()));
    let contacts = vec![world.contact(0)];
    let _ = world.ask::<outcome::Bootstrapped>(newcomer, Command::Bootstrap { contacts });
    world.run_for(Duration::from_secs(700));
    let expected = records
        .iter()
        .filter(|record| world.closest(record.key())[..20].contains(&newcomer));
    let expected = expected.count();
    let stats = stats(&world, newcomer);
    assert!(expected > 30, "{expected}");
    let found = records
        .iter()
        .filter(|record| holds(&world, newcomer, record))
        .count();
    assert_eq!((found, stats.records_pulled), (expected, expected as u64));
    assert_eq!(stats.records_stored, 0);
}

#[test]
#[ignore = "slow: .ci/long slow"]
fn a_newcomer_has_all_of_1500_large_records_ten_minutes_after_its_start() {
    // With 20 nodes each is responsible for everything.
    let mut world = Simulation::joined(507, 19, &Config::default());
    world.run_for(Duration::from_secs(60));
    let records: Vec<_> = (0..1500_u16)
        .map(|n| {
            immutable(
                &[&n.to_be_bytes()[..], &[0; 60 * 1024 - 2]].concat(),
                world.unix(),
                2 * DAY,
            )
        })
        .collect();
    for record in &records {
        (0..19).for_each(|node| insert_directly(&mut world, node, record));
    }
    let id = world.rng.key().to_node_id();
    let newcomer = world.add(id, &Arc::new(Config::default()));
    let contacts = vec![world.contact(0)];
    let _ = world.ask::<outcome::Bootstrapped>(newcomer, Command::Bootstrap { contacts });
    // A round trip takes 100 ms on average, twice as long as between nodes of one continent.
    world.longest_way = Duration::from_millis(100);
    world.run_for(Duration::from_secs(600));
    let found = records
        .iter()
        .filter(|record| holds(&world, newcomer, record));
    assert_eq!(found.count(), 1500);
    assert_eq!(
        stats(&world, newcomer).records_pulled,
        1500,
        "none is fetched twice"
    );
    // Several neighbours share the work.
    let gave = world
        .nodes
        .iter()
        .filter(|node| node.uplink.sent > 100 * 60 * 1024);
    assert!(gave.count() >= 3, "one neighbour gave all");
}

#[test]
fn fetched_and_pushed_records_count_against_the_peer_that_sent_them() {
    let (mut world, records) = filled(506, 60, 100);
    let id = world.rng.key().to_node_id();
    let newcomer = world.add(id, &Arc::new(Config::default()));
    let contacts = vec![world.contact(0)];
    let _ = world.ask::<outcome::Bootstrapped>(newcomer, Command::Bootstrap { contacts });
    world.run_for(Duration::from_secs(700));
    let peers: Vec<Source> = (0..newcomer)
        .map(|node| Source::of(&world.contact(node)))
        .collect();
    let store = &world.nodes[newcomer as usize].store;
    assert!(store.len() > 10, "{} were fetched", store.len());
    let passing_on =
        Vec::from_iter((0..newcomer).map(|node| Source::passed_on_by(&world.contact(node))));
    assert!(store.all().all(|held| passing_on.contains(&held.source)));
    // What was sent to the others counts for the sender, but for the replicas of those that have
    // put it.
    let others = world.nodes[..newcomer as usize].iter();
    let mut sent = 0;
    for held in others
        .flat_map(|node| node.store.all())
        .filter(|held| !held.source.is_unknown())
    {
        let mut senders = peers.iter().chain(&passing_on);
        assert!(
            senders.any(|sender| *sender == held.source),
            "{:?}",
            held.raw
        );
        sent += 1;
    }
    assert!(sent > records.len(), "{sent}");
}

#[test]
fn when_most_holders_die_the_replicas_are_restored_and_each_value_moves_once() {
    let (mut world, records) = filled(503, 80, 40);
    (1..40).for_each(|node| world.kill(node));
    world.run_for(4 * HOUR);
    for record in &records {
        assert_eq!(holders(&world, record), 20, "{record:?}");
    }
    let living: Vec<u32> = world.living().collect();
    let moved: u64 = living
        .iter()
        .map(|&node| stats(&world, node).records_pulled)
        .sum();
    let held: usize = living
        .iter()
        .map(|&node| world.nodes[node as usize].store.len())
        .sum();
    assert!(
        moved <= held as u64,
        "{moved} were fetched, {held} are held"
    );
}

#[test]
fn a_leaving_node_hands_its_records_over_to_the_next_closest_nodes() {
    let (mut world, records) = filled(504, 60, 100);
    let leaving = world.closest(records[0].key())[3];
    let its: Vec<_> = records
        .iter()
        .filter(|record| holds(&world, leaving, record))
        .collect();
    // Of the 20 closest that will be left, one lacks it.
    let lacking = |world: &Simulation| {
        let lacks = |record: &&&Record| {
            let left = world
                .closest(record.key())
                .into_iter()
                .filter(|&node| node != leaving);
            left.take(20).any(|node| !holds(world, node, record))
        };
        its.iter().filter(lacks).count()
    };
    let before = lacking(&world);
    let given = world.leave(leaving).sent;
    let after = lacking(&world);
    assert!(before > 10 && after == 0, "{before} before, {after} after");
    assert!(
        (before - after..=2 * its.len()).contains(&(given as usize)),
        "{given}"
    );
}

#[test]
fn the_newest_version_spreads_to_all_holders() {
    let mut world = Simulation::joined(505, 50, &Config::default());
    let now = world.unix();
    let first = record_at(1, 1, b"first", now);
    let second = record_at(1, 2, b"second", now);
    put(&mut world, 5, &first, false);
    let closest = world.closest(first.key());
    insert_directly(&mut world, closest[7], &second);
    // The number of nodes that have it doubles about once an hour, after the first has found it. A
    // census reaches the rest.
    world.run_for(13 * HOUR);
    let newest = closest[..20].iter().filter(|&&node| {
        let held = world.nodes[node as usize].store.get(&first.slot());
        held.is_some_and(|held| held.raw == *second.as_raw())
    });
    assert_eq!(newest.count(), 20);
}

#[test]
fn a_stray_record_reaches_the_responsible_nodes() {
    let mut world = Simulation::joined(506, 60, &Config::default());
    let record = immutable(b"astray", world.unix(), 2 * DAY);
    let unknown = *world.closest(record.key()).last().expect("sixty nodes");
    insert_directly(&mut world, unknown, &record);
    assert_eq!(holders(&world, &record), 0);
    // The first census of its holder sends it to all of the closest.
    world.run_for(13 * HOUR);
    assert_eq!(holders(&world, &record), 20);
    // Its holder has seen that it has enough replicas, and pushes it no further.
    let before = stats(&world, unknown).records_pushed;
    world.run_for(12 * HOUR);
    assert_eq!(before, stats(&world, unknown).records_pushed);
    assert_eq!(before, 20);
}
