//! Wall clocks that are wrong, and peers that lie about theirs.

use std::sync::Arc;

use kad_core::driver::Origin;
use kad_core::limits::Source;
use kad_core::{
    Command, Config, Duration, Event, Kind, Read, Record, RecordError, StoreOp, outcome,
};

use crate::network::records::{DAY, holds, immutable, put, record_at, rules};
use crate::network::simulation::Simulation;

const QUARTER: i64 = 15 * 60;

fn offset(world: &Simulation, node: u32) -> Option<i64> {
    world.nodes[node as usize]
        .machine
        .machine()
        .stats()
        .clock_offset
}

/// What a node has reported about its clock since the last call.
fn clock_events(world: &mut Simulation, node: u32) -> Vec<Event<u32>> {
    let events = std::mem::take(&mut world.nodes[node as usize].events);
    let is_of_clock =
        |event: &Event<u32>| matches!(event, Event::ClockSkewed { .. } | Event::ClockRecovered);
    events.into_iter().filter(is_of_clock).collect()
}

/// A network in which the clock of node 5 is a quarter of an hour off.
fn with_wrong_clock(seed: u64, ahead: i64) -> Simulation {
    let mut world = Simulation::joined(seed, 40, &Config::default());
    world.nodes[5].clock_offset = ahead;
    world.run_for(Duration::from_secs(3 * 3600));
    world
}

#[test]
fn only_the_node_whose_clock_is_15_minutes_off_reports_an_offset() {
    for (seed, ahead) in [(701, QUARTER), (702, -QUARTER)] {
        let mut world = with_wrong_clock(seed, ahead);
        let events = clock_events(&mut world, 5);
        assert!(
            matches!(events[..], [Event::ClockSkewed { offset }] if (offset + ahead).abs() <= 1),
            "{events:?}"
        );
        for node in 0..40 {
            let expected = if node == 5 { -ahead } else { 0 };
            let offset = offset(&world, node).expect("it knows enough others");
            assert!((offset - expected).abs() <= 1, "{offset} s of node {node}");
            assert_eq!(clock_events(&mut world, node), []);
        }
        // The clock is corrected.
        world.nodes[5].clock_offset = 0;
        world.run_for(Duration::from_secs(600));
        assert_eq!(clock_events(&mut world, 5), [Event::ClockRecovered]);
        // Clock readings are sent in whole seconds, so the median is accurate to one second, as
        // above.
        let offset = offset(&world, 5).expect("it knows enough others");
        assert!(offset.abs() <= 1, "{offset} s");
    }
}

#[test]
fn a_node_whose_clock_is_a_quarter_of_an_hour_off_stores_and_reads_values() {
    for (seed, ahead) in [(703, QUARTER), (704, -QUARTER)] {
        let mut world = with_wrong_clock(seed, ahead);
        let its_now = world.clocks_of(5).unix;
        // An immutable record carries no dates: it travels with the seconds that it has left.
        let own = immutable(b"by the wrong clock", its_now, DAY);
        let (holders, _) = put(&mut world, 5, &own, false);
        assert!(holders.len() >= 19, "{} holders", holders.len());
        let others = immutable(b"by a right clock", world.unix(), DAY);
        put(&mut world, 7, &others, false);
        for (node, record) in [(5, &others), (9, &own)] {
            let key = record.key();
            let kind = Kind::Immutable;
            let read = Read::First;
            let (outcome, _) = world.ask(
                node,
                Command::Get {
                    key,
                    kind,
                    read,
                    quorum: None,
                    allow_stale: false,
                },
            );
            assert!(
                matches!(outcome, Ok(outcome::Found { records, .. }) if records.len() == 1),
                "{node}"
            );
        }
        // A signed one is refused by the right clocks if it was issued by one that is too far
        // ahead, and lives until its date if by one that is behind.
        let signed = record_at(3, 1, b"signed", its_now);
        let verified = Record::verify(signed.as_raw().clone(), &rules(), world.unix());
        if ahead > 0 {
            assert_eq!(verified, Err(RecordError::FromTheFuture));
        } else {
            assert_eq!(verified, Ok(signed));
        }
    }
}

#[test]
fn a_node_whose_clock_is_ahead_removes_nothing_before_its_contacts_do() {
    let mut world = with_wrong_clock(705, QUARTER);
    let record = immutable(b"of one hour", world.unix(), Duration::from_secs(3600));
    put(&mut world, 7, &record, false);
    assert!(holds(&world, 5, &record));
    world.run_for(Duration::from_secs(3000));
    assert!(
        holds(&world, 5, &record),
        "only its own clock says that the hour is over"
    );
    assert!(holds(&world, 6, &record));
    world.run_for(Duration::from_secs(900));
    assert!(!holds(&world, 5, &record) && !holds(&world, 6, &record));
}

/// The clock is wrong for longer than the hour of distrust, so only the clock of the contact saves
/// the record.
#[test]
fn the_only_replica_of_a_record_survives_a_clock_that_is_years_ahead_for_hours() {
    let mut world = Simulation::new(714);
    for stores in [true, false] {
        let mut config = Config::default();
        config.stores = stores;
        let id = world.rng.key().to_node_id();
        world.add(id, &Arc::new(config));
    }
    world.join_all();
    let record = immutable(b"of a day", world.unix(), DAY);
    put(&mut world, 1, &record, false);
    assert!(holds(&world, 0, &record) && !holds(&world, 1, &record));
    world.nodes[0].clock_offset = ELEVEN_YEARS.0;
    world.run_for(Duration::from_secs(3 * 3600));
    world.nodes[0].clock_offset = 0;
    world.run_for(Duration::from_secs(300));
    assert!(holds(&world, 0, &record), "an acknowledged record was lost");
}

#[test]
fn a_clock_that_is_years_ahead_for_a_minute_removes_nothing() {
    let mut world = Simulation::joined(711, 40, &Config::default());
    let record = immutable(b"of a day", world.unix(), DAY);
    put(&mut world, 7, &record, false);
    let holders: Vec<u32> = (0..40)
        .filter(|&node| holds(&world, node, &record))
        .collect();
    assert!(holders.len() >= 19);
    for (ahead, secs) in [
        (11 * 365 * 86_400, 70),
        (0, 300),
        (-1_000_000_000, 70),
        (0, 300),
    ] {
        // A quarter of the network, as one wrong time source may serve a site.
        for &node in &holders[..10] {
            world.nodes[node as usize].clock_offset = ahead;
        }
        world.run_for(Duration::from_secs(secs));
    }
    assert!(holders.iter().all(|&node| holds(&world, node, &record)));
}

#[test]
fn a_quarter_of_a_network_that_lies_about_its_clocks_causes_no_report() {
    for (seed, lie) in [(706, 1_000_000), (707, -1_000_000), (708, i64::MAX)] {
        let mut world = Simulation::new(seed);
        let config = Arc::new(Config::default());
        for node in 0..40 {
            let id = world.rng.key().to_node_id();
            world.add(id, &config);
            world.nodes[node].clock_offset = if node % 4 == 1 { lie } else { 0 };
        }
        world.join_all();
        world.run_for(Duration::from_secs(6 * 3600));
        for node in (0..40).filter(|node| node % 4 != 1) {
            let offset = offset(&world, node).expect("it knows enough others");
            assert!(offset.abs() <= 1, "{offset} s of node {node}");
            assert_eq!(clock_events(&mut world, node), []);
        }
    }
}

#[test]
fn clock_jumps_are_detected_within_90_s_backwards_and_300_s_forwards() {
    let mut world = Simulation::joined(709, 30, &Config::default());
    world.run_for(Duration::from_secs(3600));
    clock_events(&mut world, 3);
    let mut before = 0;
    for (ahead, off) in [(86_400, true), (20, false), (-3_000, true), (0, false)] {
        world.nodes[3].clock_offset = ahead;
        world.run_for(Duration::from_secs(if ahead < before { 90 } else { 300 }));
        before = ahead;
        let clock_events = clock_events(&mut world, 3);
        if off {
            assert!(
                matches!(clock_events[..], [Event::ClockSkewed { .. }]),
                "{ahead}: {clock_events:?}"
            );
        } else {
            assert_eq!(clock_events, [Event::ClockRecovered], "{ahead}");
        }
    }
}

#[test]
fn a_sleep_that_stops_the_monotonic_clock_is_not_reported_as_clock_skew() {
    let mut world = Simulation::joined(710, 30, &Config::default());
    world.run_for(Duration::from_secs(2 * 3600));
    // To every node it looks as if the clocks of the others had continued and its own monotonic one
    // had stopped.
    world.clock_offset = 8 * 3600;
    for _ in 0..10 {
        world.run_for(Duration::from_secs(30));
        assert!((0..30).all(|node| offset(&world, node).is_none_or(|offset| offset.abs() <= 1)));
    }
    for node in 0..30 {
        assert_eq!(clock_events(&mut world, node), []);
        assert!(
            offset(&world, node).is_some(),
            "node {node} has read enough clocks"
        );
    }
}

/// Eleven years in seconds, and how long a clock is that far ahead.
const ELEVEN_YEARS: (i64, Duration) = (11 * 365 * 86_400, Duration::from_secs(70));

#[test]
fn the_clocks_of_a_whole_network_may_be_years_ahead_for_a_minute_and_no_record_is_removed() {
    let mut world = Simulation::joined(712, 40, &Config::default());
    world.run_for(Duration::from_secs(2 * 3600));
    let record = immutable(b"of a day", world.unix(), DAY);
    put(&mut world, 7, &record, false);
    let holders: Vec<u32> = (0..40)
        .filter(|&node| holds(&world, node, &record))
        .collect();
    assert!(holders.len() >= 19);
    let (ahead, duration) = ELEVEN_YEARS;
    world.clock_offset = ahead;
    world.run_for(duration);
    world.clock_offset = 0;
    world.run_for(Duration::from_secs(300));
    assert!(holders.iter().all(|&node| holds(&world, node, &record)));
}

#[test]
fn a_node_that_starts_without_a_network_and_years_ahead_removes_no_record() {
    let mut world = Simulation::new(713);
    let now = world.unix();
    let (ahead, duration) = ELEVEN_YEARS;
    world.clock_offset = ahead;
    let id = world.rng.key().to_node_id();
    let node = world.add(id, &Arc::new(Config::default()));
    let record = immutable(b"of a day", now, DAY);
    let op = StoreOp::Put {
        entries: vec![record.clone().into()],
        origin: Origin::Peer(Source::UNKNOWN),
        latest_clock: kad_core::UnixTime::NEVER,
    };
    world.nodes[node as usize].store.carry_out(op, now);
    world.run_for(duration);
    assert!(holds(&world, node, &record));
    world.clock_offset = 0;
    world.run_for(Duration::from_secs(300));
    assert!(holds(&world, node, &record));
}
