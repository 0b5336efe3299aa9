//! A few machines of one operator: full and unreachable nodes, the count of replicas, repair, and
//! leaving.

use std::sync::Arc;

use kad_core::outcome::{ReplicaCensus, Stored};
use kad_core::protocol::Space;
use kad_core::quorum::Wait;
use kad_core::record::{Content, ReplicaClass};
use kad_core::{
    Command, Config, Duration, Event, Input, Kind, NetworkKind, Parameters, Read, Record, outcome,
};

use crate::network::records::{DAY, holds, record_at, rules};
use crate::network::repair::insert_directly;
use crate::network::simulation::Simulation;

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);

fn config() -> Config {
    let mut config = Config::default();
    config.network_kind = NetworkKind::Cluster;
    config.promotion_delay = Duration::ZERO;
    config
}

/// Machines that have had five seconds to find each other.
fn machines(seed: u64, nodes: usize) -> Simulation {
    let mut world = Simulation::joined(seed, nodes, &config());
    world.run_for(5 * SECOND);
    world
}

/// Adds a node that joins through `via`.
fn join(world: &mut Simulation, via: u32, config: Config) -> u32 {
    let id = world.rng.key().to_node_id();
    let node = world.add(id, &Arc::new(config));
    let contacts = vec![world.contact(via)];
    let joined = world.ask::<outcome::Bootstrapped>(node, Command::Bootstrap { contacts });
    assert!(joined.0.is_ok());
    world.run_for(3 * SECOND);
    node
}

fn client(world: &mut Simulation, via: u32) -> u32 {
    let mut config = config();
    config.client_mode = true;
    join(world, via, config)
}

/// Chunks with five replicas.
fn chunks(world: &mut Simulation, count: usize, ttl: Duration) -> Vec<Record> {
    let content = Content::CHUNK;
    let now = world.unix();
    let chunk = |_| {
        Record::with_content(
            content,
            &world.rng.key().to_bytes(),
            now + ttl,
            &rules(),
            now,
        )
    };
    (0..count)
        .map(chunk)
        .collect::<Result<_, _>>()
        .expect("small values")
}

fn put(world: &mut Simulation, node: u32, record: &Record) -> Stored<u32> {
    world
        .ask(node, Command::store(record.clone()))
        .0
        .expect("a node has answered")
}

fn bulk(world: &mut Simulation, node: u32, command: Command<u32>) -> Vec<Stored<u32>> {
    let outcome::StoredMany { placements } =
        world.ask(node, command).0.expect("a node has answered");
    placements
        .into_iter()
        .map(|placement| placement.stored)
        .collect()
}

fn put_many(world: &mut Simulation, node: u32, records: &[Record]) -> Vec<Stored<u32>> {
    let records = records.to_vec();
    let republish = false;
    bulk(world, node, Command::StoreMany { records, republish })
}

/// The counted replicas and the replication factor of a new chunk.
fn next_put(world: &mut Simulation, node: u32) -> (usize, usize) {
    let chunk = chunks(world, 1, DAY).remove(0);
    let stored = put(world, node, &chunk);
    (stored.count.counted(), stored.count.replication_factor)
}

/// The running nodes that hold a record, closest first.
fn holders(world: &Simulation, record: &Record) -> Vec<u32> {
    let mut nodes = world.closest(record.key());
    nodes.retain(|&node| holds(world, node, record));
    nodes
}

fn count(world: &mut Simulation, node: u32) -> (u64, u64) {
    let replicas: ReplicaCensus = world
        .ask(node, Command::CountReplicas { leased_only: false })
        .0
        .expect("a store");
    (replicas.under_replicated, replicas.only_here)
}

fn transferred(world: &Simulation) -> u64 {
    let stats = world
        .nodes
        .iter()
        .map(|node| node.machine.machine().stats());
    stats
        .map(|stats| stats.records_pulled + stats.records_pushed)
        .sum()
}

#[test]
fn full_nodes_are_replaced_in_writes_and_in_repair_which_then_goes_idle() {
    let mut world = machines(701, 12);
    (0..6).for_each(|node| world.nodes[node].store.full = true);
    let records = chunks(&mut world, 600, 2 * DAY);
    let writer = client(&mut world, 0);
    let mut results: Vec<_> = records[..100]
        .iter()
        .map(|record| put(&mut world, writer, record))
        .collect();
    // A full node that writes is replaced as well.
    results.extend(put_many(&mut world, 0, &records[100..350]));
    results.extend(put_many(&mut world, writer, &records[350..]));
    assert!(
        results
            .iter()
            .all(|stored| (stored.count.counted(), stored.count.replication_factor) == (5, 5))
    );
    assert_eq!(count(&mut world, 6), (0, 0));

    world.kill(11);
    world.run_for(SECOND);
    assert!(count(&mut world, 6).0 > 200);
    join(&mut world, 0, config());
    world.run_for(60 * SECOND);
    for record in &records {
        let mut replication_factor = world.closest(record.key());
        replication_factor.retain(|&node| node >= 6);
        assert!(
            replication_factor[..5]
                .iter()
                .all(|&node| holds(&world, node, record)),
            "{record:?}"
        );
    }
    let before = transferred(&world);
    world.run_for(3 * HOUR);
    assert_eq!(transferred(&world), before);
    assert_eq!(count(&mut world, 6), (0, 0));
}

#[test]
fn a_read_finds_a_chunk_that_the_twenty_closest_nodes_have_refused() {
    let mut world = machines(702, 30);
    let chunk = chunks(&mut world, 1, DAY).remove(0);
    let writer = client(&mut world, 0);
    // Peers name only the 25 closest nodes, so the writer has to fill its table.
    world.run_for(Duration::from_secs(60));
    let order = world.closest(chunk.key());
    order[..24]
        .iter()
        .for_each(|&node| world.nodes[node as usize].store.full = true);
    assert!(put(&mut world, writer, &chunk).is_success());
    assert_eq!(holders(&world, &chunk), order[24..29]);
    let found: outcome::Found<u32> = world
        .ask(writer, Command::get(chunk.key(), Kind::Immutable))
        .0
        .expect("nodes answer");
    assert_eq!(found.records, [chunk]);
}

#[test]
fn full_and_unreachable_machines_count_until_they_are_forgotten() {
    let mut world = machines(703, 3);
    assert_eq!(next_put(&mut world, 0), (3, 3));
    world.nodes[1].store.full = true;
    assert_eq!(next_put(&mut world, 0), (2, 3));
    world.kill(2);
    world.run_for(2 * HOUR);
    assert_eq!(next_put(&mut world, 0), (1, 3));

    // A new client learns the number from a machine that remembers.
    let writer = client(&mut world, 0);
    let contact = world.contact(0);
    assert!(
        world
            .ask::<Space>(writer, Command::QuerySpace { contact })
            .0
            .is_ok()
    );
    assert_eq!(next_put(&mut world, writer), (1, 3));

    // A machine that answers counts again.
    for id in [world.id(1), world.id(2)] {
        assert!(
            world
                .ask::<Space>(writer, Command::Forget { contact, id })
                .0
                .is_ok()
        );
    }
    world.run_for(2 * SECOND);
    let known = world.nodes[0].machine.machine().storing_nodes();
    assert_eq!(
        Vec::from_iter(known.iter().map(|node| node.contact.address)),
        [1]
    );
    assert_eq!(next_put(&mut world, 0), (1, 2));
}

#[test]
fn a_machine_is_forgotten_also_by_nodes_that_have_not_noticed_its_failure() {
    let mut world = machines(712, 3);
    world.kill(2);
    let contact = world.contact(1);
    let id = world.id(2);
    assert!(
        world
            .ask::<Space>(0, Command::Forget { contact, id })
            .0
            .is_ok()
    );
    world.run_for(10 * SECOND);
    assert_eq!(next_put(&mut world, 1), (2, 2));
}

#[test]
fn an_unreachable_machine_still_counts_after_two_weeks() {
    let mut world = machines(704, 2);
    world.kill(1);
    world.run_for(14 * 24 * HOUR);
    assert_eq!(next_put(&mut world, 0), (1, 2));
}

#[test]
fn a_machine_counts_until_a_new_machine_has_joined_at_its_address() {
    let mut world = machines(705, 3);
    let id = world.rng.key().to_node_id();
    world.add(id, &Arc::new(config()));
    let old = world.contact(2);
    world.nodes.swap_remove(2);
    // The new machine has not joined yet.
    world.run_for(11 * SECOND);
    assert!(
        world.nodes[0]
            .events
            .contains(&Event::AddressReassigned(old))
    );
    assert_eq!(next_put(&mut world, 0), (2, 3));
    let contacts = vec![world.contact(0)];
    assert!(
        world
            .ask::<outcome::Bootstrapped>(2, Command::Bootstrap { contacts })
            .0
            .is_ok()
    );
    world.run_for(5 * SECOND);
    assert_eq!(next_put(&mut world, 0), (3, 3));
}

#[test]
fn a_write_waits_for_late_machines_that_cannot_be_replaced() {
    for (nodes, stall) in [(1, 300), (3, 300), (3, 1500), (5, 1500)] {
        let mut world = Simulation::new(706);
        world.longest_way = Duration::from_millis(2);
        let first = world.rng.key().to_node_id();
        world.add(first, &Arc::new(config()));
        (1..nodes).for_each(|_| _ = join(&mut world, 0, config()));
        let writer = client(&mut world, 0);
        // The writer learns that responses take a millisecond.
        (0..50).for_each(|_| _ = next_put(&mut world, writer));
        let records = chunks(&mut world, 200, DAY);
        for late in nodes / 2..nodes {
            world.nodes[late].remote = Duration::from_millis(stall);
        }
        for stored in put_many(&mut world, writer, &records) {
            assert_eq!(stored.count.counted(), nodes, "{nodes} nodes, {stall} ms");
        }
        assert_eq!(next_put(&mut world, writer), (nodes, nodes), "{stall} ms");
    }
}

#[test]
fn a_returning_machine_gets_the_next_put_regardless_of_its_last_ping() {
    for tenths in (150..270).step_by(5) {
        let mut world = machines(tenths.into(), 2);
        world.kill(1);
        world.run_for(tenths * SECOND / 10);
        world.nodes[1].alive = true;
        let contacts = vec![world.contact(0)];
        let joined = world.ask::<outcome::Bootstrapped>(1, Command::Bootstrap { contacts });
        assert!(joined.0.is_ok());
        world.run_for(SECOND / 4);
        assert_eq!(
            next_put(&mut world, 0),
            (2, 2),
            "down for {tenths} tenths of a second"
        );
    }
}

#[test]
fn a_machine_that_returns_between_its_two_pings_gets_the_next_put() {
    let mut world = machines(1, 3);
    world.kill(1);
    let contact = world.contact(1);
    let pong = world.ask::<outcome::Pong<_>>(0, Command::Ping { contact });
    assert!(pong.0.is_err());
    let entry = world.nodes[0].machine.machine().table().get(world.id(1));
    assert_eq!(entry.map(|entry| entry.failures), Some(1));
    // The second PING is lost too, but has not timed out yet.
    world.run_for(SECOND / 4);

    world.nodes[1].alive = true;
    let contact = world.contact(0);
    let pong = world.ask::<outcome::Pong<_>>(1, Command::Ping { contact });
    assert!(pong.0.is_ok());
    world.run_for(SECOND / 2);
    assert_eq!(next_put(&mut world, 0), (3, 3));
}

/// Reads 60 values of 60,000 bytes through a new client, six at a time. Returns the values that
/// each machine has sent.
fn read_large_values(world: &mut Simulation, prepare: impl Fn(&mut Simulation)) -> Vec<u64> {
    let content = Content::CHUNK;
    let now = world.unix();
    let value = |number| {
        Record::with_content(content, &[number; 60_000], now + DAY, &rules(), now).unwrap()
    };
    let records: Vec<_> = (0..60).map(value).collect();
    let machines = world.nodes.len();
    let reader = client(world, 0);
    put_many(world, reader, &records);
    prepare(world);
    world.nodes.iter_mut().for_each(|node| node.uplink.sent = 0);
    for records in records.chunks(6) {
        let kind = Kind::Immutable;
        let read = Read::Large;
        let mut start = |key| {
            world.command(
                reader,
                Command::Get {
                    key,
                    kind,
                    read,
                    quorum: None,
                    allow_stale: false,
                },
            )
        };
        let reads: Vec<_> = records.iter().map(|record| start(record.key())).collect();
        for read in reads {
            assert_eq!(
                world
                    .wait::<outcome::Found<_>>(read)
                    .0
                    .unwrap()
                    .records
                    .len(),
                1
            );
        }
    }
    world.nodes[..machines]
        .iter()
        .map(|node| node.uplink.sent / 60_000)
        .collect()
}

#[test]
fn a_large_value_is_transferred_once_and_its_holders_share_the_work() {
    for nodes in [1, 2, 3, 5, 12, 40] {
        let sent = read_large_values(&mut machines(709, nodes), |_| ());
        assert!(sent.iter().sum::<u64>() <= 66, "{sent:?}");
        assert!(
            nodes < 3 || sent.iter().all(|values| *values < 50),
            "{sent:?}"
        );
    }
}

#[test]
fn a_holder_that_delays_large_values_does_not_delay_their_reader() {
    for late in 0..3 {
        let mut world = machines(710, 3);
        let began = std::cell::Cell::new(world.monotonic());
        read_large_values(&mut world, |world| {
            world.nodes[late].remote = 20 * SECOND;
            began.set(world.monotonic());
        });
        let elapsed = world.monotonic().since(began.get());
        assert!(elapsed < 4 * SECOND, "{elapsed:?}");
    }
}

#[test]
fn a_new_machine_fetches_everything_immediately_and_only_then_are_two_replicas_counted() {
    let mut world = machines(707, 1);
    let records = chunks(&mut world, 500, DAY);
    records
        .iter()
        .for_each(|record| insert_directly(&mut world, 0, record));
    assert_eq!(count(&mut world, 0), (500, 500));
    let new = join(&mut world, 0, config());
    world.run_for(10 * SECOND);
    assert_eq!(world.nodes[new as usize].store.len(), 500);
    assert_eq!(count(&mut world, 0), (0, 0));
    assert!(world.repair(new).is_complete);
    world.kill(new);
    assert_eq!(count(&mut world, 0), (500, 500));
}

#[test]
fn the_count_of_under_replicated_records_matches_an_oracle() {
    for seed in 0..12 {
        let nodes = 2 + seed as usize;
        let mut world = machines(seed, nodes);
        let records = chunks(&mut world, 300, DAY);
        for node in 0..nodes as u32 {
            let percent = if node == 0 {
                100
            } else {
                [0, 50, 99, 100][world.rng.below(4) as usize]
            };
            for record in &records {
                if world.rng.below(100) < percent {
                    insert_directly(&mut world, node, record);
                }
            }
            world.nodes[node as usize].store.full = world.rng.below(3) == 0;
        }
        let is_only_here = |record: &&Record| holders(&world, record).len() == 1;
        let lacks_replicas = |record: &&Record| {
            let mut willing = world.closest(record.key());
            willing.retain(|&node| {
                holds(&world, node, record) || !world.nodes[node as usize].store.full
            });
            is_only_here(record)
                || !willing
                    .iter()
                    .take(5)
                    .all(|&node| holds(&world, node, record))
        };
        let expected = (
            records.iter().filter(lacks_replicas).count() as u64,
            records.iter().filter(is_only_here).count() as u64,
        );
        assert_eq!(count(&mut world, 0), expected, "seed {seed}");
    }
}

/// With a small k, a response names few of the nodes that hold the keys of one region.
#[test]
fn a_leaving_machine_finds_the_next_holder_of_each_record() {
    const K: usize = 4;
    let mut config = Config::for_network(&Parameters::default().with_k(K as u16));
    config.network_kind = NetworkKind::Cluster;
    config.promotion_delay = Duration::ZERO;
    config.chunk_replicas = K;
    for seed in 0..30 {
        let mut world = Simulation::joined(seed, 16, &config);
        world.run_for(20 * SECOND);
        let records = chunks(&mut world, 60, DAY);
        for record in &records {
            for node in world.closest(record.key()).into_iter().take(K) {
                insert_directly(&mut world, node, record);
            }
        }
        let held = |node: &u32| {
            let held = records.iter().filter(|record| holds(&world, *node, record));
            held.count()
        };
        let leaving = (1..16).max_by_key(held).unwrap();
        world.run_for(3 * SECOND);

        assert_eq!(world.leave(leaving).under_replicated, 0);
        world.kill(leaving);
        for record in &records {
            for node in world.closest(record.key()).into_iter().take(K) {
                assert!(holds(&world, node, record), "seed {seed}");
            }
        }
    }
}

#[test]
fn two_machines_that_leave_concurrently_do_not_rely_on_each_other() {
    let mut world = machines(708, 3);
    let records = chunks(&mut world, 200, DAY);
    for node in [0, 1] {
        records
            .iter()
            .for_each(|record| insert_directly(&mut world, node, record));
    }
    world.feed(1, Input::SetLeaving { is_leaving: true });
    world.feed(1, Input::Forget { id: world.id(1) });
    world.nodes[2].store.full = true;
    assert_eq!(world.leave(0).only_here, 200);

    world.nodes[2].store.full = false;
    let replicas = world.leave(0);
    assert_eq!((replicas.under_replicated, replicas.sent), (0, 200));
    assert_eq!(world.nodes[2].store.len(), 200);
    assert_eq!(
        next_put(&mut world, 2),
        (1, 1),
        "leaving nodes take nothing, and do not count"
    );
}

#[test]
fn a_republication_sends_keys_and_gives_each_holder_the_value_with_its_new_expiry() {
    let mut world = machines(709, 8);
    let records = chunks(&mut world, 100, HOUR);
    world.nodes[3].store.full = true;
    put_many(&mut world, 0, &records);
    world.nodes[3].store.full = false;
    let replicas = ReplicaClass::Chunk;
    let expiry = world.unix() + DAY;
    let mut keys: Vec<_> = records.iter().map(Record::key).collect();
    keys.push(world.rng.key());
    let results = bulk(
        &mut world,
        0,
        Command::ExtendTtl {
            keys,
            replicas,
            expiry,
            quorum: None,
        },
    );
    for (record, stored) in records.iter().zip(&results) {
        assert_eq!(
            (stored.count.counted(), stored.count.replication_factor),
            (5, 5)
        );
        for &node in &world.closest(record.key())[..5] {
            let held = world.nodes[node as usize].store.get(&record.slot());
            assert_eq!(held.map(|held| held.raw.expiry()), Some(expiry));
        }
    }
    assert!(!results[100].is_success(), "no node has this value");
}

#[test]
fn a_replica_that_has_missed_its_republication_does_not_count_and_is_repaired() {
    let mut world = machines(710, 2);
    let chunk = chunks(&mut world, 1, HOUR).remove(0);
    insert_directly(&mut world, 1, &chunk);
    let extended = chunk.with_expiry(world.unix() + DAY);
    insert_directly(&mut world, 0, &extended);
    assert_eq!(count(&mut world, 0), (1, 1));
    world.repair(1);
    world.run_for(2 * HOUR);
    assert_eq!(holders(&world, &extended).len(), 2);
}

#[test]
fn a_full_machine_gets_the_republications_and_versions_that_it_has_missed() {
    let mut world = machines(713, 3);
    let now = world.unix();
    let chunks = chunks(&mut world, 100, HOUR);
    insert_directly(&mut world, 2, &chunks[0]);
    insert_directly(&mut world, 2, &record_at(1, 1, b"old", now));
    world.nodes[2].store.full = true;
    let mut newest: Vec<_> = chunks
        .iter()
        .map(|chunk| chunk.with_expiry(now + DAY))
        .collect();
    newest.push(record_at(1, 2, b"new", now));
    for node in [0, 1] {
        newest
            .iter()
            .for_each(|record| insert_directly(&mut world, node, record));
    }
    let replicas = world.repair(0).census.expect("a census");
    assert_eq!(
        (
            replicas.sent,
            replicas.under_replicated,
            replicas.short_of_space
        ),
        (2, 0, 99)
    );
    for record in [&newest[0], &newest[100]] {
        let held = world.nodes[2].store.get(&record.slot());
        assert_eq!(held.map(|held| held.raw).as_ref(), Some(record.as_raw()));
    }
}

#[test]
fn a_client_stops_counting_a_machine_that_has_left() {
    let mut world = machines(714, 3);
    let writer = client(&mut world, 0);
    let chunk = chunks(&mut world, 1, DAY).remove(0);
    insert_directly(&mut world, writer, &chunk);
    world.repair(writer);
    world.kill(2);
    let id = world.id(2);
    (0..2).for_each(|node| world.feed(node, Input::Forget { id }));
    world.run_for(30 * SECOND);
    world.repair(writer);
    assert_eq!(
        world.nodes[writer as usize]
            .machine
            .machine()
            .unreachable_nodes()
            .count(),
        0
    );
    assert_eq!(next_put(&mut world, writer), (2, 2));
}

#[test]
fn a_leased_record_that_no_peer_accepted_is_republished_within_ten_minutes() {
    let mut world = machines(711, 3);
    let record = chunks(&mut world, 1, DAY).remove(0);
    (1..3).for_each(|node| world.nodes[node].store.refuses = true);
    let expected = None;
    let republish = true;

    let command = Command::Store {
        record: record.clone(),
        expected,
        republish,
        wait: Wait::All,
    };
    assert!(
        world
            .ask::<Stored<u32>>(0, command)
            .0
            .is_ok_and(|stored| !stored.is_success())
    );
    let due = world.nodes[0]
        .store
        .get(&record.slot())
        .map(|held| held.due);
    assert!(
        due.is_some_and(|due| due <= world.unix() + 600 * SECOND),
        "{due:?}"
    );
}
