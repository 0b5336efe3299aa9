//! Records that a node refuses: those whose key is not near it, and those updated too often.

use std::slice::from_ref;
use std::sync::Arc;

use kad_core::driver::Origin;
use kad_core::limits::Source;
use kad_core::protocol::{Request, Response, StoreEntry};
use kad_core::quorum::Wait;
use kad_core::{Command, Config, Duration, NodeId, Parameters, Record, StoreOp, Verdict, outcome};

use crate::network::records::{DAY, holds, immutable, put, record_at};
use crate::network::simulation::Simulation;

/// A small k, so that a few hundred nodes are many.
pub(crate) const K: usize = 5;

pub(crate) fn few_holders() -> Config {
    Config::for_network(&Parameters::default().with_k(K as u16))
}

/// A node's response to unsolicited records.
fn sent(world: &mut Simulation, node: u32, records: &[Record]) -> Vec<Verdict> {
    let entries = records.iter().cloned().map(StoreEntry::from).collect();
    match world.serve(
        node,
        Request::Store {
            entries,
            is_passed_on: false,
            deployment: None,
        },
    ) {
        Response::Stored { verdicts, .. } => verdicts,
        other => panic!("{other:?}"),
    }
}

/// A record with some key.
pub(crate) fn any_record(world: &mut Simulation) -> Record {
    let value = world.rng.next_u64().to_be_bytes();
    immutable(&value, world.unix(), DAY)
}

fn not_near(world: &Simulation) -> u64 {
    let machines = world.nodes.iter().map(|node| node.machine.machine());
    machines
        .map(|machine| machine.stats().refused.not_near)
        .sum()
}

#[test]
#[ignore = "slow: .ci/long slow"]
fn the_closest_nodes_never_refuse_a_record_as_not_near() {
    let mut world = Simulation::joined(601, 300, &few_holders());
    let mut given = 0;
    for round in 0..3 {
        for _ in 0..100 {
            let node = world.rng.below(260) as u32;
            let record = any_record(&mut world);
            let (holders, local) = put(&mut world, node, &record, false);
            let replicas = holders.len() + usize::from(local);
            assert!(replicas >= K, "round {round}: {replicas} replicas");
        }
        // Leaving nodes hand over their records; the others repair, move misplaced records and
        // republish.
        for leaving in 290 - 10 * round..300 - 10 * round {
            given += u64::from(world.leave(leaving).sent > 0);
            world.kill(leaving);
        }
        world.run_for(Duration::from_secs(6 * 3600));
    }
    assert!(given > 5, "{given} of 30 had something to give");
    assert_eq!(not_near(&world), 0);
}

#[test]
fn a_node_accepts_near_records_and_returns_closer_nodes_for_far_records() {
    let mut world = Simulation::joined(602, 400, &few_holders());
    world.run_for(Duration::from_secs(3600));
    let mut taken = 0;
    let mut refused = 0;
    let mut too_far = 0;
    for _ in 0..40 {
        let record = any_record(&mut world);
        let key = record.key();
        for (rank, node) in world.closest(key).into_iter().enumerate() {
            let entries = vec![record.clone().into()];
            let Response::Stored {
                verdicts, closer, ..
            } = world.serve(
                node,
                Request::Store {
                    entries,
                    is_passed_on: false,
                    deployment: None,
                },
            )
            else {
                panic!("no answer to a STORE")
            };
            match verdicts[..] {
                [Verdict::Stored] => {
                    taken += 1;
                    too_far += u64::from(rank >= 300);
                }
                [Verdict::NotNear] => {
                    refused += 1;
                    let own = world.id(node).distance(key);
                    let named = closer
                        .iter()
                        .filter(|contact| contact.id.distance(key) < own)
                        .count();
                    assert!(
                        named >= K,
                        "{named} closer nodes named by the one of rank {rank}"
                    );
                    assert!(rank > 4 * K, "refused by the one of rank {rank}");
                }
                ref other => panic!("{other:?}"),
            }
        }
    }
    eprintln!("{taken} taken, {refused} refused; {too_far} of 4,000 taken beyond rank 300");
    // Eight times k are 64 at least here, and the least likely size after few samples of five nodes
    // is half of the true one.
    assert!(
        taken > 40 * 50 && refused > 40 * 150 && too_far < 1_000,
        "{taken}, {refused}, {too_far}"
    );
    assert_eq!(not_near(&world), refused);
}

#[test]
fn in_a_small_network_no_record_is_refused_as_not_near() {
    let mut world = Simulation::joined(603, 120, &Config::default());
    world.run_for(Duration::from_secs(3600));
    for _ in 0..10 {
        let record = any_record(&mut world);
        for node in 0..120 {
            assert_eq!(sent(&mut world, node, from_ref(&record)), [Verdict::Stored]);
        }
    }
}

#[test]
fn a_network_that_has_just_lost_most_of_its_nodes_still_has_holders() {
    let mut world = Simulation::joined(604, 400, &few_holders());
    world.run_for(Duration::from_secs(3600));
    (0..400)
        .filter(|node| node % 10 >= 3)
        .for_each(|node| world.kill(node));
    for _ in 0..100 {
        let record = any_record(&mut world);
        for node in world.closest(record.key()).into_iter().take(K) {
            let verdicts = sent(&mut world, node, from_ref(&record));
            assert_eq!(verdicts, [Verdict::Stored]);
        }
    }
}

#[test]
#[ignore = "slow: .ci/long slow"]
fn a_node_that_saw_the_closer_nodes_die_accepts_records_whatever_the_earlier_network_size() {
    let mut world = Simulation::joined(611, 250, &few_holders());
    world.run_for(Duration::from_secs(6 * 3600));
    (8..250).for_each(|node| world.kill(node));
    // By then the dead are noticed, and most samples are older.
    world.run_for(Duration::from_secs(5400));
    let mut far = 0;
    let records = 60;
    for _ in 0..records {
        let record = any_record(&mut world);
        for node in world.closest(record.key()).into_iter().take(K) {
            let machine = world.nodes[node as usize].machine.machine();
            let believed = machine.network_size().expect("it has looked around");
            far += u64::from(believed.rank(machine.local_id().distance(record.key())) > 64);
            let verdicts = sent(&mut world, node, from_ref(&record));
            assert_eq!(verdicts, [Verdict::Stored]);
        }
    }
    assert!(
        far > 30,
        "only {far} of {} believe that many are closer",
        records * K
    );
}

#[test]
fn a_sybil_cluster_does_not_make_a_node_without_size_samples_refuse_records() {
    let mut world = Simulation::new(612);
    let config = Arc::new(few_holders());
    let own = world.rng.key();
    world.add(own.to_node_id(), &config);
    for n in 0..40 {
        let [top, ..] = own.to_limbs();
        let id = NodeId::from_limbs([top, world.rng.next_u64(), n, 0]);
        let node = world.add(id, &config);
        let contact = world.contact(node);
        let _ = world.ask::<outcome::Pong<_>>(0, Command::Ping { contact });
    }
    let machine = world.nodes[0].machine.machine();
    let guess = machine.network_size().expect("it guesses");
    assert!(guess.samples == 0 && guess.nodes > 1 << 40, "{guess:?}");
    for _ in 0..50 {
        let record = any_record(&mut world);
        assert_eq!(sent(&mut world, 0, &[record]), [Verdict::Stored]);
    }
}

#[test]
#[ignore = "slow: .ci/long slow"]
fn nodes_that_store_a_record_beyond_a_sybil_cluster_are_near_enough() {
    let mut world = Simulation::joined(605, 400, &Config::default());
    world.run_for(Duration::from_secs(3600));
    let config = Arc::clone(&world.nodes[0].config);
    let first = world.contact(0);
    for _ in 0..4 {
        let record = any_record(&mut world);
        let [top, ..] = record.key().to_limbs();
        for n in 0..24 {
            let id = NodeId::from_limbs([top, world.rng.next_u64(), n, 0]);
            let node = world.add(id, &config);
            let contacts = vec![first];
            let _ = world.ask::<outcome::Bootstrapped>(node, Command::Bootstrap { contacts });
        }
        // It fails if any node refuses.
        let (holders, _) = put(&mut world, 7, &record, false);
        assert!(holders.len() > 30, "{} holders", holders.len());
    }
    assert!(world.nodes[7].machine.machine().stats().sybil_defences >= 4);
    assert_eq!(not_near(&world), 0);
}

#[test]
fn a_record_takes_a_burst_of_versions_and_then_one_a_second() {
    let mut world = Simulation::joined(606, 1, &Config::default());
    let start = world.unix();
    let versions = |from: u64, to: u64| {
        (from..=to)
            .map(|version| record_at(9, version, b"value", start))
            .collect::<Vec<_>>()
    };
    let verdicts = sent(&mut world, 0, &versions(1, 20));
    assert_eq!(verdicts[..16], [Verdict::Stored; 16]);
    assert_eq!(verdicts[16..], [Verdict::RateLimited; 4]);
    // Replaying current or old versions uses none of the owner's tokens. Nor does a full bucket
    // delay others.
    world.run_for(Duration::from_secs(1));
    for _ in 0..50 {
        let verdicts = sent(&mut world, 0, &[record_at(8, 1, b"value", start)]);
        assert!(verdicts[0].is_acknowledgement(), "{verdicts:?}");
    }
    assert_eq!(
        sent(&mut world, 0, &versions(17, 18)),
        [Verdict::Stored, Verdict::RateLimited]
    );
    world.run_for(Duration::from_secs(1));
    for _ in 0..50 {
        assert_eq!(
            sent(&mut world, 0, &versions(16, 16)),
            [Verdict::Stale { current: 17 }]
        );
        assert_eq!(sent(&mut world, 0, &versions(17, 17)), [Verdict::Unchanged]);
    }
    assert_eq!(sent(&mut world, 0, &versions(18, 18)), [Verdict::Stored]);
    // An immutable value has no owner and no new versions.
    for extra in 1..50 {
        let record = immutable(b"a value", start, DAY + Duration::from_secs(extra));
        assert_eq!(sent(&mut world, 0, &[record]), [Verdict::Stored]);
    }
    assert_eq!(
        world.nodes[0]
            .machine
            .machine()
            .stats()
            .refused
            .rate_limited,
        5
    );
}

#[test]
fn records_from_repair_are_not_rate_limited() {
    let mut config = Config::default();
    config.tuning.rewrite_interval = DAY;
    let mut world = Simulation::joined(613, 2, &config);
    let now = world.unix();
    let new = record_at(9, 17, b"value", now);
    for node in 0..2 {
        for version in 1..=16 {
            let old = record_at(9, version, b"value", now);
            assert_eq!(sent(&mut world, node, from_ref(&old)), [Verdict::Stored]);
        }
        assert_eq!(
            sent(&mut world, node, from_ref(&new)),
            [Verdict::RateLimited]
        );
    }
    // The newer one came to one of them in another way.
    let put = StoreOp::Put {
        entries: vec![new.clone().into()],
        origin: Origin::Peer(Source::UNKNOWN),
        latest_clock: kad_core::UnixTime::NEVER,
    };
    world.nodes[0].store.carry_out(put, now);
    world.repair(1);
    assert!(holds(&world, 1, &new));
}

#[test]
fn a_rate_limited_writer_learns_which_peers_refused() {
    let mut world = Simulation::joined(607, 30, &Config::default());
    let now = world.unix();
    let mut refused = Vec::new();
    for version in 1..=18 {
        let command = Command::Store {
            record: record_at(9, version, b"value", now),
            expected: None,
            republish: false,
            wait: Wait::All,
        };
        match world.ask(3, command).0 {
            Ok(outcome::Stored { refused: peers, .. }) => refused.push(peers),
            other => panic!("{other:?}"),
        }
    }
    assert!(refused[..16].iter().all(Vec::is_empty), "{refused:?}");
    // Answers take a tenth of a second, so one more may have been let in meanwhile.
    let last = refused.last().map_or(0, Vec::len);
    let rate_limited = refused
        .iter()
        .flatten()
        .all(|(_, verdict)| *verdict == Verdict::RateLimited);
    assert!(last >= 10 && rate_limited, "{refused:?}");
}
