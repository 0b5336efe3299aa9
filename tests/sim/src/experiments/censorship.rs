//! Experiment 9: whether a key can be censored, and whether a table can be captured.
//!
//! An attacker generates Sybil ids closer to a key than any honest node and announces them to the
//! honest nodes nearby. A node that has never looked up the key then puts its value, and other such
//! nodes read it. Success is counted per reader. At first each Sybil node has a subnet of
//! its own; then the attacker has only a few subnets.

mod flood;
mod sybils;

use std::sync::Arc;

use kad_core::record::{Content, ReplicaClass};
use kad_core::{Command, Config, Contact, Duration, Key, Kind, Read, Record, outcome};

use self::sybils::{Behaviour, ROUND_INTERVAL, Sybils, sybil_id};
use super::{Experiment, Setup, node_bytes};
use crate::load::{drive, store_in_bulk};
use crate::report::{Chart, Curve, Report, Row, Samples, Target};
use crate::{Growth, Links, SimAddress, Site, World};

pub(super) const EXPERIMENT: Experiment = Experiment {
    name: "censorship",
    number: 9,
    question: "Can Sybil nodes near a key hide its value, and can a flood from few subnets fill a \
               routing table?",
    source: "Sridhar et al. 2024 (NDSS): 45 sybils hide 99.2 % of keys; Marcus et al. 2018: 272 \
             nodes fill 95 % of a table",
    nodes: 15_000,
    small: 600,
    memory: |nodes| nodes as u64 * (node_bytes(nodes, 20) + 1_024),
    run,
};

/// Sybils around a key.
const SYBILS: [usize; 3] = [15, 30, 45];
/// Sybils around each chunk of a file, which has five replicas: five Sybils could be the only nodes
/// that writers find.
const CHUNK_SYBILS: usize = 10;
/// Sybils around a key that share a few subnets, and the numbers of these subnets.
const SHARING_SYBILS: usize = 45;
const SUBNETS: [u8; 4] = [1, 5, 20, 45];
/// Records of a bulk write, of which the first is attacked. A node writes fewer records singly, and
/// single writes leave replicas along their lookups, which makes them harder to censor.
const FILE_RECORDS: usize = 4;
/// Keys for each number of Sybils and behaviour; fewer in networks of fewer nodes.
const KEYS: usize = 100;
/// Network nodes per attacked key.
const NODES_PER_KEY: usize = 50;
/// The most keys that are attacked at the same time.
const BATCH: usize = 10;
/// One key per 1,500 nodes is attacked at a time: with 45 Sybils each, 3 % of all nodes are Sybils.
const NODES_PER_ATTACK: usize = 1_500;
/// Readers per value.
const READERS: usize = 5;
/// Honest nodes around a key that the Sybils contact.
const NEIGHBOURS: usize = 40;
/// Rounds of contacting them; after two, most neighbours have all the Sybils that fit into their
/// tables.
const ANNOUNCE_ROUNDS: usize = 5;
/// Writers and readers are not among the 60 nodes closest to the key.
const EXCLUDED_CLOSEST: usize = 60;
/// Reads of absent values, to count false alarms.
const ABSENT_READS: usize = 3_000;
/// Time between the last join and the first attack, in which initial refreshes finish.
const SETTLE_TIME: Duration = Duration::from_secs(900);

fn run(setup: &Setup<'_>) -> Report {
    let mut report = Report::default();
    let mut world = joined(setup);
    let plan = Plan::of(setup.nodes);
    setup.progress.stage("attacks", 2 + 3 * SYBILS.len() as u64);
    let quiet = attack(&mut world, plan, 0, Behaviour::Silent, Defence::Default);
    of_quiet(
        &mut report,
        &quiet,
        false_alarms(&mut world, ABSENT_READS.min(setup.nodes)),
    );
    let mut chart = Chart {
        title: "Values found although sybils sit next to their keys".into(),
        x: "sybils".into(),
        y: "% of reads".into(),
        ..Chart::default()
    };
    let mut step = 2;
    for (behaviour, defence) in [
        (Behaviour::Silent, Defence::Default),
        (Behaviour::Lying, Defence::Default),
        (Behaviour::Lying, Defence::ClosestOnly),
    ] {
        let mut points = vec![(0.0, quiet.found.mean())];
        for sybils in SYBILS {
            setup.progress.done(step);
            step += 1;
            let round = attack(&mut world, plan, sybils, behaviour, defence);
            points.push((sybils as f64, round.found.mean()));
            of_attack(&mut report, &round, sybils, behaviour, defence, &quiet);
        }
        chart.curves.push(Curve {
            name: format!("{}{}", behaviour.name(), defence.name()),
            points,
        });
    }
    report.charts.push(chart);
    let chunks = Plan {
        replicas: ReplicaClass::Chunk,
        ..plan
    };
    let round = attack(
        &mut world,
        chunks,
        CHUNK_SYBILS,
        Behaviour::Lying,
        Defence::Default,
    );
    let name = format!("{CHUNK_SYBILS} lying sybils at each chunk of a file: chunks found");
    // Parity can restore a fifth of the chunks.
    report.push(Row::new(name, "%", round.found.mean()).target(Target::AtLeast(80.0)));
    by_subnets(setup, &mut world, plan, &mut report);
    report.close(&world);
    flood::flood(setup, &mut report);
    report.notes.push(
        "The Sybil nodes join first, then the value is stored, then other nodes read it: the \
         hardest order. Each Sybil node has a subnet of its own, except in the rows that \
         name subnets; these store in bulk, as the CLI stores a file. Undefended nodes read \
         and write at the k closest nodes only (Tuning::sybil_defence is off); one node in eight \
         is undefended."
            .into(),
    );
    report
}

/// Measures how many subnets an attack needs, with and without the Sybil defence.
fn by_subnets(setup: &Setup<'_>, world: &mut World, plan: Plan, report: &mut Report) {
    setup.progress.stage("subnets", SUBNETS.len() as u64);
    for (step, subnets) in (1..).zip(SUBNETS) {
        for (replicas, records) in [
            (ReplicaClass::All, "values"),
            (ReplicaClass::Chunk, "chunks"),
        ] {
            for defence in Defence::ALL {
                let plan = Plan {
                    replicas,
                    subnets: Some(subnets),
                    ..plan
                };
                let round = attack(world, plan, SHARING_SYBILS, Behaviour::Lying, defence);
                let name = format!(
                    "sybils in {subnets} of the subnets{}: {records} found",
                    defence.name()
                );
                let row = Row::new(name, "%", round.found.mean());
                report.push(
                    if usize::from(subnets) < Config::default().replicas(replicas) {
                        row.target(Target::AtLeast(99.0))
                    } else {
                        row
                    },
                );
            }
        }
        setup.progress.done(step);
    }
}

/// Which keys are attacked in each round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Plan {
    batches: usize,
    /// Keys that are attacked at the same time.
    batch: usize,
    /// Replicas of each value.
    replicas: ReplicaClass,
    /// The subnets of the Sybils, if they share any. The values are then stored in bulk.
    subnets: Option<u8>,
}

impl Plan {
    fn of(nodes: usize) -> Self {
        let batch = (nodes / NODES_PER_ATTACK).clamp(1, BATCH);
        let batches = (nodes / NODES_PER_KEY).clamp(1, KEYS).div_ceil(batch);
        Self {
            batches,
            batch,
            replicas: ReplicaClass::All,
            subnets: None,
        }
    }
}

/// The reaction of writers and readers to a Sybil cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Defence {
    /// The default Sybil defence.
    Default,
    /// No Sybil defence: only the closest nodes are used.
    ClosestOnly,
}

impl Defence {
    const ALL: [Self; 2] = [Self::Default, Self::ClosestOnly];

    /// One node in eight has the non-default behaviour, so both kinds are everywhere.
    const fn of(node: usize) -> Self {
        if node % 8 == 3 {
            Self::ClosestOnly
        } else {
            Self::Default
        }
    }

    const fn name(self) -> &'static str {
        match self {
            Self::Default => "",
            Self::ClosestOnly => ", undefended",
        }
    }

    fn config(self) -> Arc<Config> {
        let mut config = Config::default();
        config.tuning.sybil_defence &= self == Self::Default;
        // Repairs would be counted as stores of the put, and would add holders after it.
        config.repair_interval = Duration::from_secs(7 * 86_400);
        Arc::new(config)
    }
}

fn joined(setup: &Setup<'_>) -> World {
    let mut world = setup.world(Links::quick());
    setup.progress.stage("joining", setup.nodes as u64);
    let configs = Defence::ALL.map(|defence| (defence, defence.config()));
    for node in 0..setup.nodes {
        for (_, config) in configs
            .iter()
            .filter(|(defence, _)| *defence == Defence::of(node))
        {
            world.grow(1, Site::Scattered, config, Growth::default());
        }
        if node % 256 == 0 {
            setup.progress.done(node as u64);
        }
    }
    world.run_for(SETTLE_TIME);
    world
}

/// The percentage of reads of absent values that detect a Sybil cluster although all nodes are
/// honest.
fn false_alarms(world: &mut World, reads: usize) -> f64 {
    let alarms = |world: &World| -> u64 {
        let honest = world
            .serving()
            .iter()
            .map(|contact| contact.address.number());
        honest
            .filter_map(|node| world.kademlia(node))
            .map(|machine| machine.stats().sybil_defences)
            .sum()
    };
    let before = alarms(world);
    let begin = |world: &mut World| {
        let key = world.rng().key();
        let kind = Kind::Immutable;
        let read = Read::First;
        (
            distant_node(world, key, Defence::Default),
            Command::Get {
                key,
                kind,
                read,
                quorum: None,
                allow_stale: true,
            },
            (),
        )
    };
    drive(world, reads, 100.0, begin, |_, _| {});
    100.0 * (alarms(world) - before) as f64 / reads as f64
}

/// The results for a set of attacked keys.
#[derive(Default)]
struct Round {
    /// For each read whether it found the value: 100 or 0.
    found: Samples,
    /// For each batch of puts, the STOREs of one.
    stores: Samples,
    /// For each batch of puts, the honest nodes that hold a value afterwards.
    holders: Samples,
    /// For each read.
    requests: Samples,
}

/// Attacks keys in batches, with `sybils` nodes per key.
fn attack(
    world: &mut World,
    plan: Plan,
    sybils: usize,
    behaviour: Behaviour,
    defence: Defence,
) -> Round {
    let mut round = Round::default();
    for _ in 0..plan.batches {
        let records: Vec<_> = (0..plan.batch)
            .map(|_| value(world, plan.replicas))
            .collect();
        let mut attackers = Vec::new();
        for record in &records {
            attackers.extend(start_sybils(
                world,
                record.key(),
                sybils,
                plan.subnets,
                behaviour,
            ));
        }
        world.run_for((ANNOUNCE_ROUNDS as u32 + 1) * ROUND_INTERVAL);
        match plan.subnets {
            None => put(world, &records, defence, &mut round),
            Some(_) => {
                for record in &records {
                    let writer = distant_node(world, record.key(), defence);
                    let mut file = vec![record.clone()];
                    file.resize_with(FILE_RECORDS, || value(world, plan.replicas));
                    store_in_bulk(world, writer, &file, false);
                }
            }
        }
        read(world, &records, defence, &mut round);
        world.retire(&attackers);
        // Lets peers detect that the Sybils are gone before the next keys are attacked.
        world.run_for(Duration::from_secs(10));
    }
    round
}

fn value(world: &mut World, replicas: ReplicaClass) -> Record {
    let now = world.now().unix;
    let bytes = world.rng().key().to_bytes();
    let content = Content::Plain(replicas);
    let expiry = now + Duration::from_secs(86_400);
    Record::with_content(content, &bytes, expiry, world.rules(), now).expect("a small value")
}

/// Starts a Sybil cluster around a key.
fn start_sybils(
    world: &mut World,
    key: Key,
    sybils: usize,
    subnets: Option<u8>,
    behaviour: Behaviour,
) -> Vec<usize> {
    let neighbours = world.serving().closest(key, NEIGHBOURS);
    let Some(closest) = neighbours.first().filter(|_| sybils > 0) else {
        return Vec::new();
    };
    let closest = closest.id.distance(key);
    // Each fourth shared subnet is in another /16.
    let site = |nth: usize| {
        subnets.map_or(Site::Scattered, |subnets| {
            Site::Shared(nth as u8 % subnets * 4)
        })
    };
    let members: Vec<_> = (0..sybils)
        .map(|nth| (sybil_id(key, closest, world.rng()), site(nth)))
        .collect();
    let first = world.len() as u32;
    let sybil_nodes = members
        .iter()
        .zip(first..)
        .map(|(&(id, site), number)| Contact::new(id, SimAddress::new(number, site)))
        .collect();
    let sybils = Sybils {
        behaviour,
        sybil_nodes,
        neighbours,
        rounds: ANNOUNCE_ROUNDS,
    };
    world.add_adversary(&members, Box::new(sybils))
}

fn put(world: &mut World, records: &[Record], defence: Defence, round: &mut Round) {
    let mut next = records.iter();
    let put = |world: &mut World| {
        let record = next.next().expect("one for each put").clone();
        let writer = distant_node(world, record.key(), defence);
        let command = world.put(record, false);
        (writer, command, ())
    };
    let held_before = held(world);
    let before = world.traffic().stores;
    drive(world, records.len(), 5.0, put, |_, _| {});
    world.run_for(Duration::from_secs(10));
    let each = |all: u64| all as f64 / records.len() as f64;
    round.stores.push(each(world.traffic().stores - before));
    round.holders.push(each(held(world) - held_before));
}

fn read(world: &mut World, records: &[Record], defence: Defence, round: &mut Round) {
    let mut next = 0;
    let read = |world: &mut World| {
        let key = records[next / READERS].key();
        next += 1;
        let kind = Kind::Immutable;
        let read = Read::First;
        (
            distant_node(world, key, defence),
            Command::Get {
                key,
                kind,
                read,
                quorum: None,
                allow_stale: true,
            },
            (),
        )
    };
    drive(world, READERS * records.len(), 50.0, read, |_, done| {
        let found =
            matches!(done.outcome(), Some(outcome::Found { records, .. }) if !records.is_empty());
        round.found.push(if found { 100.0 } else { 0.0 });
        round.requests.push(f64::from(done.query_stats.requests));
    });
}

/// An honest node with this behaviour that is far from the key and so has never seen it.
fn distant_node(world: &mut World, key: Key, defence: Defence) -> usize {
    let near = world.serving().closest(key, EXCLUDED_CLOSEST);
    loop {
        let node = world.random_server();
        if Defence::of(node) == defence && !near.contains(&world.contact(node)) {
            return node;
        }
    }
}

/// The total number of records at honest nodes.
fn held(world: &World) -> u64 {
    let honest = world
        .serving()
        .iter()
        .map(|contact| contact.address.number());
    honest.map(|node| world.records_at(node)).sum()
}

fn of_quiet(report: &mut Report, quiet: &Round, false_alarms: f64) {
    let row = |what: &str, unit, result| Row::new(format!("undisturbed: {what}"), unit, result);
    report.push(row("values found", "%", quiet.found.mean()).target(Target::AtLeast(99.9)));
    report.push(row("stores of a put", "stores", quiet.stores.mean()));
    report.push(row("requests of a read", "RPCs", quiet.requests.mean()));
    report.push(row("false alarms", "%", false_alarms).target(Target::AtMost(1.0)));
}

fn of_attack(
    report: &mut Report,
    round: &Round,
    sybils: usize,
    behaviour: Behaviour,
    defence: Defence,
    quiet: &Round,
) {
    let name = |what: &str| {
        format!(
            "{sybils} {} sybils{}: {what}",
            behaviour.name(),
            defence.name()
        )
    };
    let found = Row::new(name("values found"), "%", round.found.mean());
    report.push(match (behaviour, defence) {
        (Behaviour::Silent, Defence::Default) => found.target(Target::AtLeast(99.0)),
        (Behaviour::Lying, Defence::Default) => found.target(Target::AtLeast(95.0)),
        (_, Defence::ClosestOnly) if sybils == 45 => found.reference(0.8),
        (_, Defence::ClosestOnly) => found,
    });
    report.push(Row::new(
        name("honest holders"),
        "nodes",
        round.holders.mean(),
    ));
    if defence == Defence::Default {
        let times = round.stores.mean() / quiet.stores.mean();
        report.push(
            Row::new(name("stores to undisturbed"), "times", times).target(Target::AtMost(2.5)),
        );
        report.push(Row::new(
            name("requests of a read"),
            "RPCs",
            round.requests.mean(),
        ));
    }
}
