//! Experiment 4: read latency with internet-like delays and many dead contacts.
//!
//! Values are put into a healthy network. A share of the nodes then crashes, leaving the same share
//! of dead contacts in routing tables, and nodes that do not hold the values read them. One run has
//! connections between all nodes (*warm links*), as the published figures assume; another has the
//! connection pool of a real node (*cold links*).

use std::sync::Arc;

use kad_core::operation::PutOptions;
use kad_core::outcome::{self, QueryStats};
use kad_core::{Command, Config, Duration, Key, Kind, Read};

use super::{Experiment, Setup, node_bytes};
use crate::load::{drive, random_put};
use crate::report::{Chart, Curve, Report, Row, Samples, Target};
use crate::{Growth, Links, Site, World};

pub(super) const EXPERIMENT: Experiment = Experiment {
    name: "sub-second",
    number: 4,
    question: "How long does it take to read a value, with internet-like delays and 15 % dead contacts?",
    source: "Jimenez et al. 2011 (Mainline): under a second; Trautwein et al. 2022 (IPFS): lookups \
             take 619 ms on average",
    nodes: 10_000,
    small: 500,
    memory: |nodes| nodes as u64 * (3 * node_bytes(nodes, 20) + 4_096),
    run,
};

/// The share of nodes that die.
const DEAD: f64 = 0.15;
/// The share of packets that are lost.
const LOSS: f64 = 0.01;
/// Connections of a node with cold links: those of the QUIC transport.
const CONNECTIONS: usize = 128;
/// Operations of each kind; with fewer, a 99th percentile is the one slowest.
const MIN_OPERATIONS: usize = 400;
const MAX_OPERATIONS: usize = 2_000;
/// Operations begun per second, all over the network.
const PER_SECOND: f64 = 50.0;

fn run(setup: &Setup<'_>) -> Report {
    let mut report = Report::default();
    let mut chart = Chart {
        title: "Time to the first value, 15 % of contacts dead".into(),
        x: "ms".into(),
        y: "% of reads".into(),
        log_x: true,
        curves: Vec::new(),
    };
    for (links, connections) in [("warm", None), ("cold", Some(CONNECTIONS))] {
        let mut world = joined(setup, links, connections);
        let each = operations(setup.nodes);
        setup.progress.stage(&format!("reading, {links} links"), 4);
        let keys = put(&mut world, each);
        setup.progress.done(1);
        let mut healthy = look_up(&mut world, each);
        setup.progress.done(2);
        kill(&mut world, setup.nodes);
        let mut reads = read(&mut world, &keys);
        setup.progress.done(3);
        let mut dead = look_up(&mut world, each);
        chart.curves.push(Curve {
            name: format!("{links} links"),
            points: reads.took.distribution(),
        });
        of_reads(
            &mut report,
            &mut reads,
            links,
            setup.nodes == EXPERIMENT.nodes,
        );
        of_lookups(&mut report, &mut healthy, &mut dead, links);
        report.close(&world);
    }
    report.charts.push(chart);
    report
}

/// A network that has joined and settled.
fn joined(setup: &Setup<'_>, links: &str, connections: Option<usize>) -> World {
    let links_of = Links {
        loss: LOSS,
        connections,
        ..Links::default()
    };
    let mut world = setup.world(links_of);
    setup
        .progress
        .stage(&format!("joining, {links} links"), setup.nodes as u64);
    world.grow_with_progress(
        setup.nodes,
        Site::Private,
        &Arc::new(Config::default()),
        Growth::default(),
        |n| setup.progress.done(n as u64),
    );
    world.run_for(Duration::from_secs(900));
    world
}

/// The number of operations of each kind.
fn operations(nodes: usize) -> usize {
    (nodes / 4).clamp(MIN_OPERATIONS, MAX_OPERATIONS)
}

/// Crashes a share of the nodes.
fn kill(world: &mut World, nodes: usize) {
    for _ in 0..(nodes as f64 * DEAD) as usize {
        let victim = world.random_server();
        world.kill(victim);
    }
}

/// The cost of the operations of one kind.
#[derive(Default)]
struct Round {
    took: Samples,
    requests: Samples,
    good: Samples,
}

impl Round {
    fn add(&mut self, good: bool, query_stats: &QueryStats) {
        self.good.push(if good { 100.0 } else { 0.0 });
        self.took.push(query_stats.elapsed.as_secs_f64() * 1000.0);
        self.requests.push(f64::from(query_stats.requests));
    }
}

/// Puts `count` values.
fn put(world: &mut World, count: usize) -> Vec<Key> {
    let mut keys = Vec::new();
    let expiry = world.now().unix + Duration::from_secs(86_400);
    drive(
        world,
        count,
        PER_SECOND,
        |world| {
            let (node, command, slot) =
                random_put(world, expiry, PutOptions::default().wait_for_all(true));
            keys.push(slot.key);
            (node, command, ())
        },
        |_, _| {},
    );
    world.run_for(Duration::from_secs(10));
    keys
}

/// Reads each value from a node that is far from it.
fn read(world: &mut World, keys: &[Key]) -> Round {
    let mut round = Round::default();
    let mut next = keys.iter();
    drive(
        world,
        keys.len(),
        PER_SECOND,
        |world| {
            let key = *next.next().expect("one for each");
            let near = world.serving().closest(key, 40);
            let reader = loop {
                let node = world.random_server();
                if !near.contains(&world.contact(node)) {
                    break node;
                }
            };
            let kind = Kind::Immutable;
            let read = Read::First;
            (
                reader,
                Command::Get {
                    key,
                    kind,
                    read,
                    quorum: None,
                    allow_stale: true,
                },
                (),
            )
        },
        |_, done| {
            let found = matches!(done.outcome(), Some(outcome::Found { records, .. }) if !records.is_empty());
            round.add(found, &done.query_stats);
        },
    );
    round
}

/// Looks up random points and compares the answers with the ground truth.
fn look_up(world: &mut World, count: usize) -> Round {
    let mut round = Round::default();
    drive(
        world,
        count,
        PER_SECOND,
        |world| {
            let node = world.random_server();
            let target = world.rng().key();
            let truth = world.closest_to_others(node, target, 20);
            (node, Command::FindNode { target }, truth)
        },
        |_, done| {
            let exact =
                matches!(done.outcome(), Some(outcome::Closest(closest)) if closest == done.note);
            round.add(exact, &done.query_stats);
        },
    );
    round
}

fn of_reads(report: &mut Report, round: &mut Round, links: &str, full: bool) {
    let warm = links == "warm";
    for (share, name, reference, target) in [
        (0.5, "p50", 180.0, Some(60.0)),
        (0.9, "p90", 409.0, None),
        (0.99, "p99", 687.0, Some(500.0)),
    ] {
        let mut row = Row::new(
            format!("{links}: time to value, {name}"),
            "ms",
            round.took.quantile(share),
        );
        if warm {
            row = row.reference(reference);
        }
        report.push(match target.filter(|_| warm && full) {
            Some(target) => row.target(Target::AtMost(target)),
            None => row,
        });
    }
    report.push(
        Row::new(
            format!("{links}: requests of a read"),
            "RPCs",
            round.requests.mean(),
        )
        .target(Target::AtMost(8.0)),
    );
    report.push(
        Row::new(format!("{links}: values found"), "%", round.good.mean())
            .target(Target::AtLeast(99.9)),
    );
}

fn of_lookups(report: &mut Report, healthy: &mut Round, dead: &mut Round, links: &str) {
    for (state, round) in [("healthy", &mut *healthy), ("15 % dead", &mut *dead)] {
        let name = |what: &str| format!("{links}, {state}: lookup, {what}");
        report.push(Row::new(name("p50"), "ms", round.took.quantile(0.5)));
        report.push(Row::new(name("p99"), "ms", round.took.quantile(0.99)));
        report.push(Row::new(name("requests"), "RPCs", round.requests.mean()));
        report.push(Row::new(name("exact"), "%", round.good.mean()));
    }
    let ratio = dead.took.quantile(0.99) / healthy.took.quantile(0.99);
    let row = Row::new(
        format!("{links}: lookup p99, 15 % dead to healthy"),
        "times",
        ratio,
    );
    report.push(if links == "warm" {
        row.target(Target::AtMost(2.0))
    } else {
        row
    });
}
