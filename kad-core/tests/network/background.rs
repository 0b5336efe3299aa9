//! Background work ends on slow links and with failing stores, and starts no more queries than
//! needed.

use kad_core::driver::Origin;
use kad_core::limits::Source;
use kad_core::protocol::{FindValue, Rejection, Request, Response, Want};
use kad_core::{
    Announcement, Command, Config, Duration, Event, Keypair, Kind, Record, StoreOp, StoreReply,
    outcome,
};

use crate::network::records::{DAY, holds, immutable, put, record_at, rules};
use crate::network::simulation::Simulation;

const HOUR: Duration = Duration::from_secs(3600);

/// Bytes a second of 1 Mbit/s.
const MEGABIT: u64 = 125_000;

/// Values of 60 KiB.
fn chunks(world: &Simulation, count: u8) -> Vec<Record> {
    let value = |number| [vec![number], vec![0; 60 * 1024 - 1]].concat();
    let chunk = |number| immutable(&value(number), world.unix(), DAY);
    (0..count).map(chunk).collect()
}

/// Gives a node records of its own that are due now.
fn lease_due(world: &mut Simulation, node: u32, records: &[Record]) {
    let now = world.unix();
    let op = StoreOp::Put {
        entries: records.iter().cloned().map(Into::into).collect(),
        origin: Origin::Lease { due: now },
        latest_clock: kad_core::UnixTime::NEVER,
    };
    let reply = world.nodes[node as usize].store.carry_out(op, now);
    assert!(matches!(reply, StoreReply::Put(_)));
}

#[test]
#[ignore = "slow: .ci/long slow"]
fn republishing_large_records_uploads_each_value_about_once() {
    for megabits in [10, 2] {
        let mut world = Simulation::joined(801, 60, &Config::default());
        world.run_for(Duration::from_secs(60));
        let records = chunks(&world, 200);
        lease_due(&mut world, 7, &records);
        let contacts = world.nodes[7].machine.machine().table().len();
        world.nodes[7].uplink.rate = Some(megabits * MEGABIT);
        let before = world.nodes[7].uplink.sent;
        world.run_for(2 * HOUR);
        let sent = world.nodes[7].uplink.sent - before;
        let content: usize = records.iter().map(|record| record.as_bytes().len()).sum();
        let replicas = |record: &Record| {
            let closest = world.closest(record.key()).into_iter().take(20);
            closest.filter(|&node| holds(&world, node, record)).count()
        };
        let replicas: usize = records.iter().map(replicas).sum();
        let share = sent as f64 / (20 * content) as f64;
        eprintln!(
            "{megabits} Mbit/s: {replicas} of 4000 replicas, sent {share:.2} times what these have"
        );
        assert!(replicas >= 3980, "{replicas} replicas");
        assert!(share <= 0.07, "sent {share} times what 20 replicas have");
        let stats = world.nodes[7].machine.machine().stats();
        assert!(
            stats.contacts >= contacts,
            "healthy contacts were lost: {stats:?}"
        );
    }
}

#[test]
fn a_store_that_lost_replies_is_asked_again_and_keeps_no_peer_waiting() {
    let mut config = Config::default();
    config.tuning.max_pending_requests = 16;
    let mut world = Simulation::joined(802, 30, &config);
    let leased = immutable(b"kept", world.unix(), DAY);
    put(&mut world, 5, &leased, true);
    // It loses what it is asked for ten minutes: scans for due records, and more reads than may
    // wait.
    world.nodes[5].has_mute_store = true;
    let ask = FindValue {
        key: leased.key(),
        kind: Kind::Immutable,
        min_version: 0,
        after: None,
        until: None,
        want: Want::Digest,
    };
    for _ in 0..20 {
        world.ask_from_outside(5, Request::FindValue(ask));
        world.run_for(Duration::from_secs(30));
    }
    world.nodes[5].has_mute_store = false;
    world.run_for(Duration::from_secs(180));
    let response = world.serve(5, Request::FindValue(ask));
    assert!(
        !matches!(response, Response::Rejected(Rejection::Busy)),
        "{response:?}"
    );
    // Others do not republish it.
    world.run_for(2 * DAY);
    assert!(
        holds(&world, 20, &leased)
            || (0..30).filter(|&node| holds(&world, node, &leased)).count() > 15
    );
}

#[test]
fn a_store_that_refuses_all_writes_is_scanned_for_due_records_once_a_minute() {
    let mut world = Simulation::joined(803, 30, &Config::default());
    world.run_for(Duration::from_secs(60));
    let records = chunks(&world, 8);
    let due = world.unix();
    for (own, records) in [(false, &records[..4]), (true, &records[4..])] {
        let op = StoreOp::Put {
            entries: records.iter().cloned().map(Into::into).collect(),
            origin: if own {
                Origin::Lease { due }
            } else {
                Origin::Peer(Source::UNKNOWN)
            },
            latest_clock: kad_core::UnixTime::NEVER,
        };
        world.nodes[5].store.carry_out(op, due);
    }
    let store = &mut world.nodes[5].store;
    store.refuses = true;
    store.scans = 0;
    let sent = world.nodes[5].uplink.sent;
    world.run_for(HOUR);
    // One to see what is due, and one for each region of leased records.
    let scans = world.nodes[5].store.scans;
    let sent = world.nodes[5].uplink.sent - sent;
    assert!(scans <= 200, "{scans} scans in an hour");
    // What it cannot note it sends again every ten minutes.
    let content: usize = records[4..]
        .iter()
        .map(|record| record.as_bytes().len())
        .sum();
    assert!(sent <= 8 * 20 * content as u64, "{sent} bytes in an hour");
}

/// A worker that announces itself with this TTL and republishes the announcement, in a network of
/// 30 nodes.
fn worker(seed: u64, ttl: Duration) -> (Simulation, Record) {
    let mut world = Simulation::joined(seed, 30, &Config::default());
    world.run_for(Duration::from_secs(60));
    let now = world.unix();
    let owner = Keypair::from_secret(&[7; 32]);
    let announcement = Announcement {
        version: now.as_secs(),
        key: immutable(b"a service", now, DAY).key(),
        issued: now,
        expiry: now + ttl,
        payload: Some(b"here"),
    };
    let record = Record::provider(&owner, &announcement, &rules(), now).expect("a fair record");
    world.nodes[5].store.owner = Some(owner);
    put(&mut world, 5, &record, true);
    (world, record)
}

/// How many nodes would name the worker.
fn naming(world: &Simulation, record: &Record) -> usize {
    let now = world.unix();
    let names = |node: &&crate::network::simulation::Node| {
        let held = node.store.get(&record.slot());
        held.is_some_and(|held| held.raw.expiry() > now)
    };
    world.nodes.iter().filter(names).count()
}

#[test]
fn an_announcement_is_republished_with_its_ttl_and_expires_after_a_crash() {
    for secs in [10, 20, 45, 60, 100, 240, 7200] {
        let ttl = Duration::from_secs(secs);
        let (mut world, record) = worker(804, ttl);
        for _ in 0..40 {
            world.run_for(ttl / 4);
            let naming = naming(&world, &record);
            assert!(
                naming >= 19,
                "{naming} nodes name a worker of {secs} s after {:?}",
                world.monotonic()
            );
        }
        let stats = world.nodes[5].machine.machine().stats();
        assert!(
            stats.records_republished <= 25,
            "{secs} s: republished {} times in ten TTLs",
            stats.records_republished
        );
        world.kill(5);
        world.run_for(ttl);
        assert_eq!(
            naming(&world, &record),
            0,
            "a crashed worker of {secs} s is still named"
        );
    }
}

#[test]
fn one_slow_node_does_not_delay_a_bulk_write() {
    let mut world = Simulation::joined(805, 60, &Config::default());
    world.run_for(Duration::from_secs(60));
    let records = chunks(&world, 60);
    let slow = *world.closest(records[0].key()).get(3).expect("sixty nodes");
    // Less than a STORE may take.
    world.nodes[slow as usize].remote = Duration::from_secs(3);
    let command = Command::StoreMany {
        records,
        republish: false,
    };
    let writer = (0..60).find(|&node| node != slow).expect("sixty nodes");
    let (Ok(outcome::StoredMany { placements }), stats) = world.ask(writer, command) else {
        panic!("nothing was stored");
    };
    for placement in placements
        .iter()
        .filter(|placement| !placement.needs_lookup)
    {
        let others = placement
            .stored
            .holders
            .iter()
            .filter(|holder| holder.address != slow);
        assert!(others.count() + usize::from(placement.stored.local) >= 19);
    }
    eprintln!("{stats:?}");
    assert!(stats.elapsed < Duration::from_secs(15), "{stats:?}");
}

#[test]
fn a_bulk_write_over_a_stalled_link_reaches_all_closest_nodes() {
    for seed in 806..811 {
        let mut world = Simulation::stalled(seed, 60, |_| vec![0, 1, 2]);
        let value = |number: u8| immutable(&[number], world.unix(), DAY);
        let records = (0..20).map(value).collect();
        let (outcome, stats) = world.ask(
            9,
            Command::StoreMany {
                records,
                republish: false,
            },
        );
        let Ok(outcome::StoredMany { placements }) = outcome else {
            panic!("nothing was stored");
        };
        for placement in placements
            .iter()
            .filter(|placement| !placement.needs_lookup)
        {
            let holders = placement.stored.holders.len() + usize::from(placement.stored.local);
            assert!(holders >= 20, "{holders} holders, seed {seed}, {stats:?}");
        }
    }
}

#[test]
fn republishing_over_a_stalled_link_reaches_all_closest_nodes() {
    for seed in 811..816 {
        let mut world = Simulation::stalled(seed, 60, |_| vec![0, 1, 2]);
        let value = |number: u8| immutable(&[number], world.unix(), DAY);
        let records: Vec<Record> = (0..20).map(value).collect();
        lease_due(&mut world, 9, &records);
        world.run_for(Duration::from_secs(300));
        for record in &records {
            let holders = (0..60).filter(|&node| holds(&world, node, record)).count();
            assert!(holders >= 20, "{holders} holders, seed {seed}");
        }
    }
}

#[test]
fn a_lease_that_is_removed_while_it_is_republished_stays_removed() {
    let mut world = Simulation::joined(811, 30, &Config::default());
    let record = immutable(b"unpinned", world.unix(), DAY);
    let far = *world.closest(record.key()).last().expect("there are nodes");
    lease_due(&mut world, far, std::slice::from_ref(&record));
    let is_sent = |world: &Simulation| {
        world
            .living()
            .any(|node| node != far && holds(world, node, &record))
    };
    let deadline = world.unix() + HOUR;
    while !is_sent(&world) {
        assert!(world.unix() < deadline, "it is never republished");
        world.run_for(Duration::from_millis(5));
    }
    let store = &mut world.nodes[far as usize].store;
    assert!(
        store
            .get(&record.slot())
            .is_some_and(|held| held.due + HOUR / 2 < deadline),
        "the write is under way"
    );
    store.remove(&record.slot());
    world.run_for(Duration::from_secs(60));
    assert!(!holds(&world, far, &record));
}

#[test]
fn an_expired_lease_of_another_key_stays_and_is_reported_without_a_busy_loop() {
    let mut world = Simulation::joined(812, 8, &Config::default());
    let record = record_at(1, 1, b"old", world.unix() - 30 * DAY);
    lease_due(&mut world, 3, std::slice::from_ref(&record));
    world.run_for(2 * HOUR);
    let node = &world.nodes[3];
    let reports = node
        .events
        .iter()
        .filter(|event| **event == Event::RepublishDue(record.clone()));
    let reports = reports.count();
    assert!((1..=15).contains(&reports), "{reports} reports");
    assert!(
        node.store
            .get(&record.slot())
            .is_some_and(|held| held.lease_ttl.is_some())
    );
}
