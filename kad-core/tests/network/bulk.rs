//! Many records of a region are stored together: with fewer requests, at the same holders, and with
//! a result for each.

use std::collections::BTreeMap;
use std::sync::Arc;

use kad_core::driver::{MAX_BULK, MAX_REPUBLISHED_REGIONS, Origin};
use kad_core::limits::Source;
use kad_core::outcome::{self, Placement, QueryStats};
use kad_core::quorum::Wait;
use kad_core::replication::summary::Prefix;
use kad_core::{Command, Config, Duration, Key, Record, StoreOp, Verdict};

use crate::network::records::{DAY, holds, immutable, put, record_at};
use crate::network::simulation::{Node, Simulation};

fn values(world: &Simulation, count: usize) -> Vec<Record> {
    let value = |n: usize| immutable(format!("one of many: {n}").as_bytes(), world.unix(), DAY);
    (0..count).map(value).collect()
}

fn region_of(world: &Simulation, node: u32, key: Key) -> Prefix {
    world.nodes[node as usize].machine.machine().region_of(key)
}

/// Stores records region by region; what became of each, in the order in which they were given, and
/// what it took.
fn put_many(
    world: &mut Simulation,
    node: u32,
    records: &[Record],
    republish: bool,
) -> (Vec<Placement<u32>>, Vec<QueryStats>) {
    let mut regions: BTreeMap<Prefix, Vec<usize>> = BTreeMap::new();
    for (index, record) in records.iter().enumerate() {
        regions
            .entry(region_of(world, node, record.key()))
            .or_default()
            .push(index);
    }
    let mut all = BTreeMap::new();
    let mut efforts = Vec::new();
    for places in regions.into_values() {
        for places in places.chunks(MAX_BULK) {
            let records = places.iter().map(|&index| records[index].clone()).collect();
            let command = Command::StoreMany { records, republish };
            let (Ok(outcome::StoredMany { placements }), stats) = world.ask(node, command) else {
                panic!("nothing was stored");
            };
            assert_eq!(placements.len(), places.len());
            all.extend(places.iter().copied().zip(placements));
            efforts.push(stats);
        }
    }
    (all.into_values().collect(), efforts)
}

/// How many of the 20 closest that live hold a record.
fn well_placed(world: &Simulation, record: &Record) -> usize {
    let closest = world.closest(record.key()).into_iter().take(20);
    closest.filter(|&node| holds(world, node, record)).count()
}

#[test]
fn a_bulk_write_places_records_like_single_writes_with_a_tenth_of_the_requests() {
    let mut world = Simulation::joined(601, 150, &Config::default());
    world.run_for(Duration::from_secs(60));
    let records = values(&world, 1200);
    let (placements, efforts) = put_many(&mut world, 7, &records, false);
    let together: u32 = efforts.iter().map(|stats| stats.requests).sum();

    let mut alone = Simulation::joined(601, 150, &Config::default());
    alone.run_for(Duration::from_secs(60));
    let before = alone.nodes[7].machine.machine().stats().requests_sent;
    for record in &records[..100] {
        put(&mut alone, 7, record, false);
    }
    let one_by_one = alone.nodes[7].machine.machine().stats().requests_sent - before;
    // Twenty holders each and the way there, against two batches to each of forty nodes and one way
    // for all.
    let each_alone = one_by_one as f64 / 100.0;
    let each_together = f64::from(together) / 1200.0;
    assert!(each_alone > 20.0, "{each_alone} requests for each");
    assert!(
        each_together * 10.0 < each_alone,
        "{each_together} requests for each, alone {each_alone}"
    );

    let both = records.iter().zip(&placements).take(100);
    let sent = both.filter(|(_, placement)| !placement.needs_lookup);
    let replicas =
        sent.map(|(record, _)| (well_placed(&world, record), well_placed(&alone, record)));
    for (here, there) in replicas {
        assert!(there == 20 && here >= 19, "{here} of {there} replicas");
    }
    // By chance the closest to a few keys look like a Sybil cluster.
    let alone = placements
        .iter()
        .filter(|placement| placement.needs_lookup)
        .count();
    assert!(
        alone * 33 <= records.len(),
        "{alone} want lookups of their own"
    );
    let sent = |(_, placement): &(&Record, &Placement<u32>)| !placement.needs_lookup;
    for (record, placement) in records.iter().zip(&placements).filter(sent) {
        let reported = placement.stored.holders.len() + usize::from(placement.stored.local);
        assert_eq!((reported, placement.stored.refused.len()), (20, 0));
        assert!(placement.stored.holders.iter().all(|holder| holds(
            &world,
            holder.address,
            record
        )));
        assert_eq!(placement.stored.local, holds(&world, 7, record));
    }
}

#[test]
fn dead_holders_are_replaced_and_live_ones_are_reported_by_id() {
    let mut world = Simulation::joined(602, 100, &Config::default());
    world.run_for(Duration::from_secs(60));
    (0..100)
        .filter(|node| node % 5 == 1)
        .for_each(|node| world.kill(node));
    let records = values(&world, 200);
    let (placements, _) = put_many(&mut world, 7, &records, false);
    for (record, placement) in records.iter().zip(&placements) {
        let reported = placement.stored.holders.len() + usize::from(placement.stored.local);
        assert!(reported >= 19, "{reported} replicas");
        assert!(placement.stored.holders.iter().all(|holder| holds(
            &world,
            holder.address,
            record
        )));
        assert!(well_placed(&world, record) >= 18);
    }
}

#[test]
fn holders_that_die_during_a_bulk_write_are_replaced_before_they_time_out() {
    let mut world = Simulation::joined(610, 80, &Config::default());
    world.run_for(Duration::from_secs(60));
    let records = values(&world, 100);
    let command = Command::StoreMany {
        records: records.clone(),
        republish: false,
    };
    let query = world.command(7, command);
    let replicas =
        |world: &Simulation| -> usize { world.nodes.iter().map(|node| node.store.len()).sum() };
    while replicas(&world) == 0 {
        world.run_for(Duration::from_millis(1));
    }
    let dying: Vec<u32> = world.living().filter(|node| node % 8 == 3).collect();
    dying.into_iter().for_each(|node| world.kill(node));
    let (Ok(outcome::StoredMany { placements }), stats) = world.wait(query) else {
        panic!("nothing was stored");
    };
    assert!(stats.elapsed < Duration::from_secs(2), "{stats:?}");
    let sent = |(_, placement): &(&Record, &Placement<u32>)| !placement.needs_lookup;
    for (record, placement) in records.iter().zip(&placements).filter(sent) {
        let reported = placement.stored.holders.len() + usize::from(placement.stored.local);
        assert_eq!(reported, 20, "replicas of {record:?}");
    }
}

#[test]
fn a_node_that_cannot_lease_reports_it_for_single_and_bulk_writes() {
    let mut world = Simulation::joined(607, 40, &Config::default());
    world.run_for(Duration::from_secs(60));
    world.nodes[7].store.broken = true;
    let records = values(&world, 100);
    let (placements, _) = put_many(&mut world, 7, &records, true);
    assert!(
        placements
            .iter()
            .all(|placement| placement.stored.leased == Some(Verdict::Failed))
    );
    assert!(
        placements
            .iter()
            .any(|placement| !placement.stored.holders.is_empty())
    );
    for republish in [true, false] {
        let command = Command::Store {
            record: records[0].clone(),
            expected: None,
            republish,
            wait: Wait::Replicas(5),
        };
        let Ok(outcome::Stored {
            holders, leased, ..
        }) = world.ask(7, command).0
        else {
            panic!("nothing was stored");
        };
        assert!(holders.len() >= 5);
        assert_eq!(leased, republish.then_some(Verdict::Failed));
    }
    world.nodes[7].store.broken = false;
    let (placements, _) = put_many(&mut world, 7, &records, true);
    let is_kept = |placement: &Placement<u32>| {
        placement
            .stored
            .leased
            .is_some_and(|said| said.is_acknowledgement())
    };
    assert!(placements.iter().all(is_kept));
}

#[test]
fn nodes_with_broken_disks_refuse_all_records_and_are_replaced_as_holders() {
    let mut world = Simulation::joined(603, 60, &Config::default());
    world.run_for(Duration::from_secs(60));
    let broken: Vec<u32> = (10..20).collect();
    for &node in &broken {
        world.nodes[node as usize].store.broken = true;
    }
    let records = values(&world, 100);
    let (placements, _) = put_many(&mut world, 7, &records, false);
    let mut refusals = 0;
    for placement in &placements {
        refusals += placement.stored.refused.len();
        let is_broken = |index: u32| broken.contains(&index);
        assert!(
            placement
                .stored
                .holders
                .iter()
                .all(|holder| !is_broken(holder.address))
        );
        assert!(
            placement
                .stored
                .refused
                .iter()
                .all(|(node, verdict)| { is_broken(node.address) && *verdict == Verdict::Failed })
        );
        assert_eq!(
            placement.stored.holders.len() + usize::from(placement.stored.local),
            20
        );
    }
    assert!(refusals > 100, "{refusals} refusals");
}

/// How many of these records of a node's own are due within the hour.
fn soon_due(world: &Simulation, node: u32, records: &[Record]) -> usize {
    let at = world.unix() + Duration::from_secs(3600);
    let store = &world.nodes[node as usize].store;
    let due = |record: &&Record| {
        store
            .get(&record.slot())
            .is_some_and(|held| held.lease_ttl.is_some() && held.due < at)
    };
    records.iter().filter(due).count()
}

#[test]
fn records_leased_in_bulk_are_republished_and_sooner_if_under_replicated() {
    let mut world = Simulation::joined(604, 40, &Config::default());
    world.run_for(Duration::from_secs(60));
    let records = values(&world, 150);
    let (placements, _) = put_many(&mut world, 7, &records, true);
    assert!(
        placements
            .iter()
            .all(|placement| placement.stored.holders.len() >= 19)
    );
    let leased = |world: &Simulation| {
        let store = &world.nodes[7].store;
        records
            .iter()
            .filter(|record| {
                store
                    .get(&record.slot())
                    .is_some_and(|held| held.lease_ttl.is_some())
            })
            .count()
    };
    assert_eq!(leased(&world), 150);
    let soon = |world: &Simulation| soon_due(world, 7, &records);
    assert_eq!(soon(&world), 0);

    for node in (0..40).filter(|&node| node != 7) {
        world.nodes[node as usize].store.broken = true;
    }
    let (refused, _) = put_many(&mut world, 7, &records, true);
    assert!(
        refused
            .iter()
            .all(|placement| placement.stored.holders.is_empty())
    );
    assert_eq!(soon(&world), 150);
    for node in 0..40 {
        world.nodes[node as usize].store.broken = false;
    }
    let before = world.nodes[7].machine.machine().stats().records_republished;
    world.run_for(Duration::from_secs(1200));
    let republished = world.nodes[7].machine.machine().stats().records_republished - before;
    assert!(republished >= 150, "{republished} were stored again");
    assert_eq!(soon(&world), 0);
}

#[test]
fn records_of_all_regions_in_one_command_are_stored_region_by_region() {
    let mut world = Simulation::joined(606, 150, &Config::default());
    world.run_for(Duration::from_secs(60));
    // From an estimate of 160 nodes on, the regions are twice as many.
    let size = world.nodes[7].machine.machine().network_size();
    assert!(size.is_some_and(|size| size.nodes < 160), "{size:?}");
    let records = values(&world, 100);
    let command = Command::StoreMany {
        records: records.clone(),
        republish: false,
    };
    let (Ok(outcome::StoredMany { placements }), stats) = world.ask(7, command) else {
        panic!("nothing was stored");
    };
    let sent = |(_, placement): &(&Record, &Placement<u32>)| !placement.needs_lookup;
    let placed: Vec<_> = records.iter().zip(&placements).filter(sent).collect();
    assert!(placed.len() >= 99 && stats.requests < 800, "{stats:?}");
    for (record, _) in placed {
        let replicas = well_placed(&world, record);
        assert!(replicas >= 19, "{replicas} replicas");
    }
}

#[test]
fn a_bulk_write_finds_all_holders_despite_an_outdated_network_size() {
    let mut world = Simulation::joined(608, 600, &Config::default());
    // The first nodes joined when there were few, and believe that there still are.
    let reported = world.nodes[3]
        .machine
        .machine()
        .network_size()
        .map(|found| found.nodes);
    assert!(reported < Some(300), "{reported:?}");
    let records = values(&world, 300);
    let (placements, efforts) = put_many(&mut world, 3, &records, false);
    let requests: u32 = efforts.iter().map(|stats| stats.requests).sum();
    let sent = |(_, placement): &(&Record, &Placement<u32>)| !placement.needs_lookup;
    let placed: Vec<_> = records.iter().zip(&placements).filter(sent).collect();
    let replicas: usize = placed
        .iter()
        .map(|(record, _)| well_placed(&world, record))
        .sum();
    // To this node, some look like a Sybil cluster.
    assert!(
        placed.len() >= 280 && replicas * 100 >= placed.len() * 1950,
        "{replicas} replicas of {}",
        placed.len()
    );
    assert!(
        requests < 300 * 10,
        "{requests} requests in {} parts",
        efforts.len()
    );
}

#[test]
#[ignore = "slow: .ci/long slow"]
fn republishing_reaches_all_holders_despite_an_outdated_network_size() {
    let mut world = Simulation::joined(609, 500, &Config::default());
    // Some early nodes have measured the network again while the later nodes joined.
    let is_outdated = |node: &Node| {
        let size = node.machine.machine().network_size();
        size.is_some_and(|size| size.nodes < 250)
    };
    let early = world.nodes.iter().position(is_outdated);
    let early = early.expect("a node underestimates the network by half");
    let records = values(&world, 60);
    let now = world.unix();
    let op = StoreOp::Put {
        entries: records.iter().cloned().map(Into::into).collect(),
        origin: Origin::Lease { due: now },
        latest_clock: kad_core::UnixTime::NEVER,
    };
    world.nodes[early].store.carry_out(op, now);
    // Due records are checked once a minute, and apparent Sybil clusters need some more lookups
    // after that.
    world.run_for(Duration::from_secs(240));
    let replicas: usize = records
        .iter()
        .map(|record| well_placed(&world, record))
        .sum();
    let stats = world.nodes[early].machine.machine().stats();
    assert!(replicas >= 60 * 19, "{replicas} replicas, {stats:?}");
    assert!(
        stats.regions_republished < 60,
        "each was looked up by itself: {stats:?}"
    );
}

#[test]
fn a_node_without_contacts_holds_its_records_and_an_empty_bulk_write_ends_immediately() {
    let mut world = Simulation::joined(606, 1, &Config::default());
    let records = values(&world, 70);
    let (placements, efforts) = put_many(&mut world, 0, &records, false);
    assert!(placements.iter().all(|placement| placement.stored.local));
    assert_eq!(efforts[0].requests, 0);
    let command = Command::StoreMany {
        records: Vec::new(),
        republish: true,
    };
    let (outcome, _) = world.ask(0, command);
    let placements = Vec::new();
    assert_eq!(outcome, Ok(outcome::StoredMany { placements }));
}

#[test]
fn a_cancelled_bulk_write_stores_no_further_records() {
    let mut world = Simulation::joined(607, 60, &Config::default());
    let records = values(&world, 200);
    let command = Command::StoreMany {
        records,
        republish: false,
    };
    let (_, query) = world.command(7, command);
    let replicas =
        |world: &Simulation| -> usize { world.nodes.iter().map(|node| node.store.len()).sum() };
    while replicas(&world) == 0 {
        world.run_for(Duration::from_millis(1));
    }
    world.feed(7, kad_core::Input::Cancel { query });
    assert!(world.nodes[7].machine.running_queries().is_empty());
    world.run_for(Duration::from_secs(10));
    assert!(replicas(&world) < 200 * 20, "all were stored all the same");
}

/// How often a node of ten stores each of its records in a day after the first time, if some others
/// are of this kind.
fn repetitions(seed: u64, odd: &[u32], config: &Config, full: bool) -> u64 {
    let mut world = Simulation::new(seed);
    let median_rtt = Arc::new(Config::default());
    let config = Arc::new(config.clone());
    for node in 0..10 {
        let id = world.rng.key().to_node_id();
        let is_odd = odd.contains(&node);
        world.add(id, if is_odd { &config } else { &median_rtt });
        world.nodes[node as usize].store.full = is_odd && full;
    }
    world.join_all();
    world.run_for(Duration::from_secs(60));
    let records = values(&world, 20);
    put_many(&mut world, 7, &records, true);
    world.run_for(DAY);
    let republished = world.nodes[7].machine.machine().stats().records_republished;
    assert!(republished >= 20, "{republished} were stored again");
    republished / 20
}

#[test]
fn permanent_refusals_do_not_make_a_record_republish_more_often() {
    let median_rtt = Config::default();
    let mut idle = Config::default();
    idle.stores = false;
    assert!(repetitions(611, &[], &median_rtt, false) <= 2);
    let idle = repetitions(611, &[3], &idle, false);
    assert!(idle <= 2, "{idle} times with one that stores nothing");
    let full = repetitions(611, &[3, 5], &median_rtt, true);
    assert!(full <= 2, "{full} times with two that are full");
}

#[test]
fn a_record_that_no_peer_accepts_is_offered_again_every_few_hours() {
    let all: Vec<u32> = (0..10).filter(|&node| node != 7).collect();
    let times = repetitions(612, &all, &Config::default(), true);
    assert!((7..=10).contains(&times), "{times} times a day");
}

#[test]
fn leased_records_without_holders_are_republished_soon_after_any_bulk_write() {
    let records_of = |world: &Simulation| values(world, 200);
    let republish = |world: &mut Simulation, records: &[Record]| {
        let records = records.to_vec();
        world.command(
            7,
            Command::StoreMany {
                records,
                republish: true,
            },
        )
    };
    // No peer is left.
    let mut world = Simulation::joined(613, 40, &Config::default());
    (0..40)
        .filter(|&node| node != 7)
        .for_each(|node| world.kill(node));
    let records = records_of(&world);
    let query = republish(&mut world, &records);
    let _ = world.wait::<outcome::StoredMany<_>>(query);
    assert_eq!(soon_due(&world, 7, &records), 200);

    // The caller stops waiting for it.
    let mut world = Simulation::joined(614, 40, &Config::default());
    let records = records_of(&world);
    let (_, query) = republish(&mut world, &records);
    while soon_due(&world, 7, &records) < 200 {
        world.run_for(Duration::from_millis(1));
        assert!(!world.nodes[7].machine.running_queries().is_empty());
    }
    world.feed(7, kad_core::Input::Cancel { query });
    assert_eq!(soon_due(&world, 7, &records), 200);
    world.run_for(Duration::from_secs(1200));
    assert_eq!(soon_due(&world, 7, &records), 0);
    assert!(
        records
            .iter()
            .all(|record| well_placed(&world, record) >= 19)
    );
}

#[test]
fn a_node_that_republishes_many_older_versions_catches_up_with_a_few_at_a_time() {
    let mut world = Simulation::joined(615, 40, &Config::default());
    world.run_for(Duration::from_secs(60));
    let now = world.unix();
    let versions = |version| (1..=40).map(move |owner| record_at(owner, version, b"value", now));
    for node in 0..40 {
        let own = node == 7;
        let records = versions(if own { 1 } else { 2 });
        let op = StoreOp::Put {
            entries: records.map(Into::into).collect(),
            origin: if own {
                Origin::Lease { due: now }
            } else {
                Origin::Peer(Source::UNKNOWN)
            },
            latest_clock: kad_core::UnixTime::NEVER,
        };
        world.nodes[node].store.carry_out(op, now);
    }
    let newest = |world: &Simulation| {
        let store = &world.nodes[7].store;
        let held = versions(2).filter(|record| {
            store
                .get(&record.slot())
                .is_some_and(|held| held.raw == *record.as_raw())
        });
        held.count()
    };
    let mut most = 0;
    for _ in 0..12_000 {
        world.run_for(Duration::from_millis(10));
        most = most.max(world.nodes[7].machine.machine().stats().queries);
    }
    // Besides, a bucket may be refreshed and what others own compared.
    let limit = MAX_REPUBLISHED_REGIONS;
    assert!(most <= limit + 2, "{most} concurrent queries");
    assert_eq!(newest(&world), 40);
}
