//! Storing and reading records of every kind, and what becomes of them over time.

use std::slice::from_ref;

use kad_core::driver::Origin;
use kad_core::limits::Source;
use kad_core::quorum::Wait;
use kad_core::{
    Announcement, Command, Config, Duration, Keypair, Kind, NetworkId, Parameters, Read, Record,
    Rules, SignedVersion, StoreOp, UnixTime, Verdict, outcome,
};

use crate::network::simulation::Simulation;

pub(crate) const DAY: Duration = Duration::from_secs(24 * 3600);

pub(crate) fn rules() -> Rules {
    let parameters = Parameters::default();
    Rules::new(NetworkId::new("simulation", &parameters), &parameters)
}

fn owner(number: u8) -> Keypair {
    Keypair::from_secret(&[number; 32])
}

pub(crate) fn immutable(value: &[u8], now: UnixTime, ttl: Duration) -> Record {
    Record::immutable(value, now + ttl, &rules(), now).expect("a fair record")
}

pub(crate) fn record_at(number: u8, version: u64, value: &[u8], now: UnixTime) -> Record {
    let draft = SignedVersion {
        salt: b"salt",
        version,
        issued: now,
        expiry: now + DAY,
        value: Some(value),
    };
    Record::signed(&owner(number), &draft, &rules(), now).expect("a fair record")
}

fn announcement(number: u8, of: &Record, now: UnixTime) -> Record {
    let announcement = Announcement {
        version: now.as_secs(),
        key: of.key(),
        issued: now,
        expiry: now + DAY,
        payload: Some(b"here"),
    };
    Record::provider(&owner(number), &announcement, &rules(), now).expect("a fair record")
}

pub(crate) fn put(
    world: &mut Simulation,
    node: u32,
    record: &Record,
    republish: bool,
) -> (Vec<u32>, bool) {
    let command = Command::Store {
        record: record.clone(),
        expected: None,
        republish,
        wait: Wait::All,
    };
    match world.ask(node, command).0 {
        Ok(outcome::Stored {
            holders,
            local,
            leased,
            refused,
            ..
        }) => {
            assert_eq!(refused, [], "a node refused {record:?}");
            assert_eq!(
                leased.map(|said| said.is_acknowledgement()),
                republish.then_some(true)
            );
            (
                holders.iter().map(|contact| contact.address).collect(),
                local,
            )
        }
        other => panic!("{other:?}"),
    }
}

fn find(world: &mut Simulation, node: u32, record: &Record, read: Read) -> Vec<Record> {
    let command = Command::Get {
        key: record.key(),
        kind: record.kind(),
        read,
        quorum: None,
        allow_stale: false,
    };
    match world.ask(node, command).0 {
        Ok(outcome::Found { records, .. }) => records,
        other => panic!("{other:?}"),
    }
}

pub(crate) fn holds(world: &Simulation, node: u32, record: &Record) -> bool {
    let held = world.nodes[node as usize].store.get(&record.slot());
    held.is_some_and(|held| held.raw.version() >= record.version())
}

#[test]
fn the_k_closest_nodes_hold_each_stored_record() {
    let mut world = Simulation::joined(201, 100, &Config::default());
    let now = world.unix();
    let file = immutable(b"a value", now, DAY);
    for (node, record) in [
        (3, file.clone()),
        (50, record_at(1, 1, b"first", now)),
        (99, announcement(2, &file, now)),
    ] {
        let (mut holders, local) = put(&mut world, node, &record, false);
        let truth: Vec<u32> = world.closest(record.key()).into_iter().take(20).collect();
        assert!(
            truth.iter().all(|&near| holds(&world, near, &record)),
            "{record:?}"
        );
        assert_eq!(local, truth.contains(&node));
        // The putter asks k others, so one more when it is itself among the closest.
        holders.retain(|holder| truth.contains(holder));
        assert_eq!(holders.len(), 20 - usize::from(local));
    }
}

#[test]
fn every_node_can_read_stored_records() {
    let mut world = Simulation::joined(202, 80, &Config::default());
    let now = world.unix();
    let file = immutable(b"a value", now, DAY);
    let second = record_at(1, 2, b"second", now);
    put(&mut world, 5, &file, false);
    put(&mut world, 6, &record_at(1, 1, b"first", now), false);
    put(&mut world, 7, &second, false);
    let providers: Vec<Record> = (10..15)
        .map(|number| announcement(number, &file, now))
        .collect();
    for provider in &providers {
        put(&mut world, 8, provider, false);
    }
    for node in (0..80).step_by(9) {
        assert_eq!(find(&mut world, node, &file, Read::First), from_ref(&file));
        assert_eq!(
            find(&mut world, node, &second, Read::Quorum),
            from_ref(&second)
        );
        let mut found = find(&mut world, node, &providers[0], Read::Providers(100));
        found.sort_by_key(|record| record.slot());
        let mut expected = providers.clone();
        expected.sort_by_key(|record| record.slot());
        assert_eq!(found, expected);
    }
}

#[test]
fn more_providers_than_fit_in_an_answer_are_read_page_by_page() {
    let mut world = Simulation::joined(203, 30, &Config::default());
    let now = world.unix();
    let file = immutable(b"popular", now, DAY);
    for number in 0..100 {
        put(
            &mut world,
            u32::from(number) % 30,
            &announcement(number, &file, now),
            false,
        );
    }
    let any = announcement(0, &file, now);
    assert_eq!(find(&mut world, 4, &any, Read::Providers(1000)).len(), 100);
}

/// How many providers of a file a read finds if only one node holds them, and that node answers
/// 400 ms late.
fn found_at_a_late_holder(seed: u64, providers: u8) -> usize {
    let mut world = Simulation::joined(seed, 60, &Config::default());
    world.run_for(Duration::from_secs(60));
    let now = world.unix();
    let file = immutable(b"a file", now, DAY);
    let closest = world.closest(file.key());
    let holder = &mut world.nodes[closest[seed as usize % 20] as usize];
    for number in 0..providers {
        let op = StoreOp::Put {
            entries: vec![announcement(number, &file, now).into()],
            origin: Origin::Peer(Source::UNKNOWN),
            latest_clock: UnixTime::NEVER,
        };
        holder.store.carry_out(op, now);
    }
    holder.remote = Duration::from_millis(400);
    let any = announcement(0, &file, now);
    find(&mut world, closest[40], &any, Read::Providers(1000)).len()
}

#[test]
fn a_provider_is_found_although_its_only_holder_answers_late() {
    for seed in 220..240 {
        assert_eq!(found_at_a_late_holder(seed, 1), 1, "seed {seed}");
    }
}

#[test]
#[ignore = "slow: .ci/long slow"]
fn all_pages_of_providers_are_read_although_their_only_holder_answers_late() {
    for seed in 240..260 {
        assert_eq!(found_at_a_late_holder(seed, 200), 200, "seed {seed}");
    }
}

#[test]
fn each_of_many_providers_is_found_about_equally_often() {
    let mut world = Simulation::joined(209, 30, &Config::default());
    let now = world.unix();
    let file = immutable(b"popular", now, DAY);
    for number in 0..200 {
        put(
            &mut world,
            u32::from(number) % 30,
            &announcement(number, &file, now),
            false,
        );
    }
    let any = announcement(0, &file, now);
    let mut found = std::collections::BTreeMap::new();
    for reading in 0..200 {
        let records = find(&mut world, reading % 30, &any, Read::Providers(10));
        assert!(records.len() < 200, "a page or two are enough");
        for record in records {
            *found.entry(record.slot().subkey).or_insert(0) += 1;
        }
    }
    assert_eq!(found.len(), 200);
    let least = found.values().min().unwrap();
    let most = found.values().max().unwrap();
    assert!(most <= &(3 * least), "from {least} to {most} times of 200");
}

#[test]
fn a_count_of_replicas_transfers_no_records() {
    let mut world = Simulation::joined(204, 60, &Config::default());
    let now = world.unix();
    let record = record_at(1, 7, b"counted", now);
    put(&mut world, 5, &record, false);
    let command = Command::Get {
        key: record.key(),
        kind: Kind::Signed,
        read: Read::CountReplicas,
        quorum: None,
        allow_stale: false,
    };
    let Ok(outcome::Found {
        records, holders, ..
    }) = world.ask(33, command).0
    else {
        panic!("nothing found");
    };
    assert_eq!(records, []);
    assert!(holders.len() >= 20, "{} replicas", holders.len());
    assert!(
        holders
            .iter()
            .all(|holder| holder.version == 7 && holder.digest == record.digest())
    );
}

#[test]
fn a_read_repairs_holders_of_an_older_version() {
    let mut world = Simulation::joined(205, 60, &Config::default());
    let now = world.unix();
    let first = record_at(1, 1, b"old", now);
    let second = record_at(1, 2, b"new", now);
    put(&mut world, 5, &first, false);
    let key = first.key();
    let near: Vec<u32> = world.closest(key).into_iter().take(20).collect();
    // Only the closest has the second version.
    let entry = kad_core::protocol::StoreEntry {
        refused_key: None,
        refusal: None,
        record: Ok(second.clone()),
        expected: None,
    };
    let op = kad_core::StoreOp::Put {
        entries: vec![entry],
        origin: Origin::Peer(Source::UNKNOWN),
        latest_clock: UnixTime::NEVER,
    };
    world.nodes[near[0] as usize].store.carry_out(op, now);
    let reader = *world.closest(key).last().expect("sixty nodes");
    assert_eq!(
        // More than there can be, so all holders are asked.
        find(&mut world, reader, &first, Read::All),
        from_ref(&second)
    );
    world.run_for(Duration::from_secs(10));
    let repaired = near
        .iter()
        .filter(|&&node| holds(&world, node, &second))
        .count();
    assert_eq!(repaired, 20);
}

#[test]
fn a_write_that_expects_an_earlier_version_is_a_conflict() {
    let mut world = Simulation::joined(206, 40, &Config::default());
    let now = world.unix();
    put(&mut world, 5, &record_at(1, 1, b"old", now), false);
    let command = Command::Store {
        record: record_at(1, 3, b"new", now),
        expected: Some(0),
        republish: false,
        wait: Wait::All,
    };
    let Ok(outcome::Stored {
        holders, refused, ..
    }) = world.ask(9, command).0
    else {
        panic!("no node answered");
    };
    let verdicts: Vec<Verdict> = refused.iter().map(|&(_, verdict)| verdict).collect();
    assert!(
        verdicts.len() >= 19
            && verdicts
                .iter()
                .all(|v| *v == Verdict::Conflict { current: 1 })
    );
    assert!(holders.len() <= 1, "{holders:?}");
}

#[test]
fn reads_survive_the_sudden_failure_of_a_quarter_of_the_holders() {
    let mut world = Simulation::joined(207, 100, &Config::default());
    let now = world.unix();
    let file = immutable(b"a value", now, DAY);
    let peer_record = record_at(1, 1, b"card", now);
    put(&mut world, 5, &file, false);
    put(&mut world, 5, &peer_record, false);
    for record in [&file, &peer_record] {
        let near = world.closest(record.key());
        near.iter()
            .take(20)
            .step_by(4)
            .for_each(|&node| world.kill(node));
    }
    for node in world.living().step_by(10).collect::<Vec<_>>() {
        assert_eq!(find(&mut world, node, &file, Read::First), from_ref(&file));
        assert_eq!(
            find(&mut world, node, &peer_record, Read::Quorum),
            from_ref(&peer_record)
        );
    }
}

#[test]
fn repair_restores_replicas_on_the_closest_nodes_after_holders_die() {
    let mut world = Simulation::joined(208, 80, &Config::default());
    let record = immutable(b"lasting", world.unix(), 2 * DAY);
    put(&mut world, 5, &record, false);
    let near = world.closest(record.key());
    near.iter().take(15).for_each(|&node| world.kill(node));
    world.run_for(Duration::from_secs(3 * 3600));
    let closest: Vec<u32> = world.closest(record.key()).into_iter().take(20).collect();
    let holders = closest
        .iter()
        .filter(|&&node| holds(&world, node, &record))
        .count();
    assert_eq!(holders, 20, "of {closest:?}");
}

#[test]
fn an_expired_record_is_removed_from_all_nodes() {
    let mut world = Simulation::joined(210, 40, &Config::default());
    let record = immutable(b"fleeting", world.unix(), Duration::from_secs(2 * 3600));
    put(&mut world, 5, &record, false);
    world.run_for(Duration::from_secs(2 * 3600 - 300));
    assert_eq!(find(&mut world, 39, &record, Read::First).len(), 1);
    world.run_for(Duration::from_secs(420));
    assert_eq!(find(&mut world, 39, &record, Read::First), []);
    assert!(world.nodes.iter().all(|node| node.store.len() == 0));
}

#[test]
fn a_leased_record_outlives_its_first_expiry() {
    let mut world = Simulation::joined(211, 30, &Config::default());
    let leased = immutable(b"kept", world.unix(), DAY);
    let left = immutable(b"left", world.unix(), DAY);
    put(&mut world, 5, &leased, true);
    put(&mut world, 5, &left, false);
    world.run_for(Duration::from_secs(30 * 3600));
    assert_eq!(find(&mut world, 29, &leased, Read::First).len(), 1);
    assert_eq!(find(&mut world, 29, &left, Read::First), []);
}

#[test]
fn the_owner_of_a_signed_record_is_notified_before_it_expires() {
    let mut world = Simulation::joined(212, 20, &Config::default());
    let now = world.unix();
    let record = record_at(1, 1, b"mine", now);
    put(&mut world, 5, &record, true);
    let notifications = |world: &Simulation| {
        let events = world.nodes[5].events.iter();
        events
            .filter(|event| matches!(event, kad_core::Event::RepublishDue(due) if *due == record))
            .count()
    };
    // After half of its TTL, or somewhat sooner.
    world.run_for(Duration::from_secs(10 * 3600));
    assert_eq!(notifications(&world), 0);
    world.run_for(Duration::from_secs(3 * 3600));
    assert!(notifications(&world) >= 1);
}

#[test]
fn an_expiring_signed_record_causes_no_burst_of_republishing() {
    let mut world = Simulation::joined(222, 30, &Config::default());
    let now = world.unix();
    put(&mut world, 5, &record_at(1, 1, b"ends in a day", now), true);
    let ttl = Duration::from_secs(6 * 24 * 3600);
    for number in 0..20 {
        put(&mut world, 5, &immutable(&[number], now, ttl), true);
    }
    // Until the signed one has ended.
    world.run_for(DAY);
    let stats = world.nodes[5].machine.machine().stats();
    // It is stored again after 12, 18, 21 and nearly 24 hours, the others once each at the end of
    // the day.
    assert!(
        (3..=6 + 20).contains(&stats.records_republished),
        "{stats:?}"
    );
    let republished = stats.records_republished;
    world.run_for(DAY);
    let stats = world.nodes[5].machine.machine().stats();
    assert!(
        stats.records_republished - republished <= 2 * 20,
        "{stats:?}"
    );
}

#[test]
fn a_node_that_republishes_an_older_version_catches_up_with_the_newer_one() {
    let mut world = Simulation::joined(221, 60, &Config::default());
    let old = record_at(1, 1, b"old", world.unix());
    let new = record_at(1, 2, b"new", world.unix());
    let far = *world.closest(old.key()).last().expect("there are nodes");
    put(&mut world, far, &old, true);
    put(&mut world, 7, &new, false);
    let version_of = |world: &Simulation| {
        let held = world.nodes[far as usize].store.get(&old.slot());
        held.map(|held| (held.raw.version(), held.lease_ttl.is_some()))
    };
    assert_eq!(
        version_of(&world),
        Some((1, true)),
        "it is no holder, so it got no STORE"
    );
    world.run_for(Duration::from_secs(13 * 3600));
    assert_eq!(version_of(&world), Some((2, true)));
}

#[test]
fn a_node_asks_the_application_before_replacing_a_leased_version() {
    let mut world = Simulation::joined(221, 60, &Config::default());
    let old = record_at(1, 1, b"old", world.unix());
    let new = record_at(1, 2, b"new", world.unix());
    let far = *world.closest(old.key()).last().expect("there are nodes");
    put(&mut world, far, &old, true);
    put(&mut world, 7, &new, false);
    world.nodes[far as usize].store.settled.insert(old.slot());
    world.run_for(Duration::from_secs(13 * 3600));
    let held = world.nodes[far as usize].store.get(&old.slot());
    assert_eq!(
        held.map(|held| (held.raw.version(), held.lease_ttl.is_some())),
        Some((1, true))
    );
    let stats = world.nodes[far as usize].machine.machine().stats();
    // Too few take it, so it is tried again every ten minutes or so.
    assert!((1..=16).contains(&stats.regions_republished), "{stats:?}");
}

#[test]
fn wall_clocks_may_jump() {
    let mut world = Simulation::joined(213, 30, &Config::default());
    let record = immutable(b"steady", world.unix(), DAY);
    put(&mut world, 5, &record, false);
    world.clock_offset = -1_000_000;
    world.run_for(Duration::from_secs(7200));
    assert_eq!(find(&mut world, 29, &record, Read::First).len(), 1);
    world.clock_offset = 2 * 24 * 3600;
    world.run_for(Duration::from_secs(300));
    assert_eq!(find(&mut world, 29, &record, Read::First), []);
}

#[test]
fn a_node_with_a_broken_disk_republishes_at_most_once_a_minute() {
    let mut world = Simulation::joined(214, 20, &Config::default());
    for number in 0..8 {
        let record = immutable(&[number], world.unix(), DAY);
        put(&mut world, 5, &record, true);
    }
    world.nodes[5].store.broken = true;
    // It cannot note that it has stored them again.
    (0..20)
        .filter(|&node| node % 2 == 0)
        .for_each(|node| world.kill(node));
    world
        .nodes
        .iter_mut()
        .for_each(|node| node.store.broken = true);
    world.run_for(Duration::from_secs(14 * 3600));
    let stats = world.nodes[5].machine.machine().stats();
    // Once due, after half of their TTL, they are tried again with every scan, once a minute.
    assert!(
        (1..=4 * 60).contains(&stats.regions_republished),
        "{stats:?}"
    );
}

#[test]
fn a_leased_record_with_a_short_ttl_is_republished_before_it_expires() {
    let mut world = Simulation::joined(220, 30, &Config::default());
    let record = immutable(b"short and kept", world.unix(), Duration::from_secs(1800));
    put(&mut world, 3, &record, true);
    world.run_for(Duration::from_secs(4 * 3600));
    for node in [3, 7, 21] {
        assert_eq!(
            find(&mut world, node, &record, Read::First).len(),
            1,
            "read by {node}"
        );
    }
}

#[test]
fn a_withdrawn_provider_is_not_returned_and_ends_no_search() {
    let mut world = Simulation::joined(221, 60, &Config::default());
    let now = world.unix();
    let file = immutable(b"wanted", now, DAY);
    let live = announcement(1, &file, now);
    put(&mut world, 5, &live, false);
    let withdrawal = Announcement {
        version: now.as_secs(),
        key: file.key(),
        issued: now,
        expiry: now + rules().max_ttl,
        payload: None,
    };
    let withdrawn = Record::provider(&owner(2), &withdrawal, &rules(), now).expect("a fair record");
    for node in 0..60 {
        // Every node holds the withdrawal, and only the closest twenty the announcement.
        put(&mut world, node, &withdrawn, true);
    }
    for node in 0..60 {
        assert_eq!(
            find(&mut world, node, &live, Read::Providers(1)),
            std::slice::from_ref(&live),
            "asked by {node}"
        );
    }
}
