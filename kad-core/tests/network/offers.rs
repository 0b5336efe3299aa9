//! The bytes of a large value leave its publisher about once, however many replicas there are.

use kad_core::protocol::{MAX_OFFER_HOLDERS, Offered, Rejection, Request, Response};
use kad_core::quorum::Wait;
use kad_core::{Command, Config, Duration, Key, NodeId, Record, Verdict, outcome};

use crate::network::records::{DAY, holds, immutable, put};
use crate::network::simulation::Simulation;

/// Values of 60 KiB.
fn chunks(world: &Simulation, count: u8) -> Vec<Record> {
    let value = |number| [vec![number], vec![0; 60 * 1024 - 1]].concat();
    (0..count)
        .map(|number| immutable(&value(number), world.unix(), DAY))
        .collect()
}

fn bytes(records: &[Record]) -> f64 {
    records
        .iter()
        .map(|record| record.as_bytes().len())
        .sum::<usize>() as f64
}

fn replicas(world: &Simulation, record: &Record) -> usize {
    let closest = world.closest(record.key()).into_iter().take(20);
    closest.filter(|&node| holds(world, node, record)).count()
}

/// A network in which all uplinks have 2 Mbit/s, and a fifth of the nodes has just died.
fn slow_and_damaged(seed: u64) -> Simulation {
    let mut world = Simulation::joined(seed, 60, &Config::default());
    world.run_for(Duration::from_secs(60));
    for node in 0..60 {
        world.nodes[node].uplink.rate = Some(250_000);
        if node % 5 == 1 {
            world.kill(node as u32);
        }
    }
    world
}

#[test]
fn many_large_values_are_sent_about_once_each() {
    let mut factors = Vec::new();
    for seed in 900..903 {
        let mut world = slow_and_damaged(seed);
        let records = chunks(&world, 17);
        let before = world.nodes[7].uplink.sent;
        let command = Command::StoreMany {
            records: records.clone(),
            republish: false,
        };
        let (Ok(outcome::StoredMany { placements }), stats) = world.ask(7, command) else {
            panic!("nothing was stored");
        };
        let sent = (world.nodes[7].uplink.sent - before) as f64 / bytes(&records);
        eprintln!(
            "seed {seed}: {sent:.2} times their size in {:?}",
            stats.elapsed
        );
        // One holder passes on each value. If its uplink is too slow for that, the publisher sends
        // the value again: one seed in ten takes two or three times their size.
        assert!(sent < 3.5, "sent {sent} times their size, seed {seed}");
        factors.push(sent);
        for (record, placement) in records.iter().zip(placements) {
            let holders = placement.stored.holders.len() + usize::from(placement.stored.local);
            assert!(
                placement.needs_lookup || holders >= 20,
                "{holders} holders, seed {seed}"
            );
            assert!(
                placement.needs_lookup || replicas(&world, record) >= 19,
                "seed {seed}"
            );
        }
        // They may be asked for once more, by the same publisher or another: only values that lack
        // a replica are sent.
        let lacking = records
            .iter()
            .filter(|record| replicas(&world, record) < 20)
            .count();
        let before = world.nodes[8].uplink.sent;
        let command = Command::StoreMany {
            records: records.clone(),
            republish: false,
        };
        let _ = world.ask::<outcome::StoredMany<_>>(8, command);
        let sent = (world.nodes[8].uplink.sent - before) as f64 / bytes(&records);
        assert!(
            sent <= 0.1 + lacking as f64 / records.len() as f64,
            "sent {sent} times what was there already, seed {seed}"
        );
    }
    factors.sort_by(f64::total_cmp);
    assert!(factors[1] <= 1.5, "sent {factors:?} times their size");
}

#[test]
fn one_large_value_is_sent_about_once() {
    for seed in 910..915 {
        let mut world = slow_and_damaged(seed);
        let records = chunks(&world, 1);
        let before = world.nodes[7].uplink.sent;
        put(&mut world, 7, &records[0], false);
        world.run_for(Duration::from_secs(30));
        let sent = (world.nodes[7].uplink.sent - before) as f64 / bytes(&records);
        let replicas = replicas(&world, &records[0]);
        eprintln!("seed {seed}: {sent:.2} times its size, {replicas} replicas");
        assert!(replicas >= 19, "{replicas} replicas, seed {seed}");
        assert!(sent <= 2.3, "sent {sent} times its size, seed {seed}");
    }
}

#[test]
fn an_offer_does_not_make_a_node_contact_unknown_peers() {
    let mut world = Simulation::joined(920, 30, &Config::default());
    let expiry = world.unix() + DAY;
    let offered = |key: Key, holders: &[NodeId]| Offered {
        key,
        expiry,
        holders: holders.to_vec(),
    };
    let unknown_peers: Vec<NodeId> = (0..2 * MAX_OFFER_HOLDERS as u64)
        .map(|n| NodeId::from_limbs([n, 1, 2, 3]))
        .collect();
    let entries = vec![
        offered(Key::default(), &unknown_peers),
        offered(Key::default(), &[]),
    ];
    let before = world.nodes[3].machine.machine().stats().requests_sent;
    match world.serve(3, Request::Offer { entries }) {
        Response::Stored { verdicts, .. } => assert_eq!(verdicts, [Verdict::Wanted; 2]),
        other => panic!("{other:?}"),
    }
    assert_eq!(
        world.nodes[3].machine.machine().stats().requests_sent,
        before
    );
    for entries in [Vec::new(), vec![offered(Key::default(), &[]); 65]] {
        let refused = world.serve(3, Request::Offer { entries });
        assert!(
            matches!(refused, Response::Rejected(Rejection::Malformed)),
            "{refused:?}"
        );
    }
}

#[test]
fn offers_cannot_make_a_holder_send_more_than_its_forwarding_credit() {
    let mut world = Simulation::joined(921, 6, &Config::default());
    world.run_for(Duration::from_secs(60));
    let records = chunks(&world, 16);
    let holder = world.contact(0).id;
    let entries = records.iter().map(|record| record.clone().into());
    for entry in entries {
        world.serve(
            0,
            Request::Store {
                entries: vec![entry],
                is_passed_on: false,
                deployment: None,
            },
        );
    }
    // The values expire immediately, so that each round would fetch them again.
    let mut offer_all = |rounds| {
        let before = world.nodes[0].uplink.sent;
        for _ in 0..rounds {
            for node in 1..6 {
                let offered = |record: &Record| Offered {
                    key: record.key(),
                    expiry: world.unix() + Duration::from_secs(5),
                    holders: vec![holder],
                };
                let entries = records.iter().map(offered).collect();
                world.receive(node, Request::Offer { entries });
            }
            world.run_for(Duration::from_secs(6));
        }
        (world.nodes[0].uplink.sent - before) as f64 / bytes(&records)
    };
    let paid = offer_all(5);
    let unpaid = offer_all(5);
    assert!(
        (19.0..21.0).contains(&paid) && unpaid < 0.2,
        "{paid} {unpaid}"
    );
}

#[test]
fn a_first_holder_with_a_slow_uplink_does_not_send_all_replicas() {
    let mut world = Simulation::joined(922, 30, &Config::default());
    world.run_for(Duration::from_secs(60));
    let record = immutable(&vec![1; kad_core::record::MAX_VALUE], world.unix(), DAY);
    let order = world.closest(record.key());
    world.nodes[order[0] as usize].uplink.rate = Some(125_000);
    let command = Command::Store {
        record: record.clone(),
        expected: None,
        republish: false,
        wait: Wait::All,
    };
    let (_, stats) = world.ask::<outcome::Stored<_>>(order[29], command);
    // All 19 other replicas would take 40 s from that holder.
    assert!(
        stats.elapsed < Duration::from_secs(15),
        "{:?}",
        stats.elapsed
    );
    assert_eq!(replicas(&world, &record), 20);
}

#[test]
fn republishing_reads_a_leased_value_only_for_holders_that_lack_it() {
    let mut config = Config::default();
    config.republish_interval = Duration::from_secs(1000);
    config.repair_interval = DAY * 30;
    let mut world = Simulation::joined(950, 40, &config);
    let records = chunks(&world, 6);
    for record in &records {
        put(&mut world, 7, record, true);
    }
    world.run_for(Duration::from_secs(600));
    world.nodes[7].store.reads = 0;
    for node in (0..40).filter(|&node| node != 7) {
        world.nodes[node].store.remove(&records[0].slot());
    }
    world.run_for(Duration::from_secs(2000));
    assert!(world.nodes[7].machine.machine().stats().records_republished >= 12);
    assert_eq!(replicas(&world, &records[0]), 20);
    assert_eq!(world.nodes[7].store.reads, 1);
}
