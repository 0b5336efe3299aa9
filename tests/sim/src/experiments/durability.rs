//! Experiment 7: durability of files over three days of churn, and what repair is worth.
//!
//! Files are put once into a network with the session lengths measured in IPFS. Each file is one
//! stripe of 20 data and 5 parity chunks, and each chunk has 5 replicas. Most nodes return with
//! their records; the others are gone for good, and strangers replace them. One run has no repair,
//! like IPFS between two publications.

use std::collections::BTreeMap;
use std::sync::Arc;

use kad_core::record::Content;
use kad_core::{Config, Duration, Key, NodeId, Record};

use super::{Experiment, Setup, node_bytes};
use crate::load::store_in_bulk;
use crate::report::{Chart, Curve, Report, Row, Target};
use crate::{Growth, Links, Notification, Sessions, Site, World};

pub(super) const EXPERIMENT: Experiment = Experiment {
    name: "durability",
    number: 7,
    question: "How many files with 5 replicas are lost in three days of churn, and what does \
               repair cost?",
    source: "Trautwein et al. 2022 (IPFS) for the session lengths; an oracle for the cost of repair",
    nodes: 1_000,
    small: 200,
    // Each node stores about 125 chunks, and stopped nodes store more.
    memory: |nodes| nodes as u64 * (node_bytes(nodes, 20) + 1_000_000),
    run,
};

const HOUR: Duration = Duration::from_secs(3_600);

/// Chunks of a file, and how many of them parity can restore.
const STRIPE: usize = 25;
const PARITY: usize = 5;

const REPLICAS: usize = 5;

/// A STORE of a chunk of 1 KiB and its answer without contacts.
const COPY_BYTES: u64 = 1024 + 3 + 5 + 3 + 4 + 2 + 4 + 3 + 1;

/// The length of a run, and how fast its nodes disappear.
#[derive(Clone, Copy)]
struct Churn {
    hours: u64,
    /// The probability that a node which stops is gone for good.
    gone: f64,
}

const FULL: Churn = Churn {
    hours: 72,
    gone: 0.15,
};

/// The small run loses a similar share of its nodes in a sixth of the time.
const SMALL: Churn = Churn {
    hours: 12,
    gone: 0.8,
};

/// The survival of the files in one network.
#[derive(Default)]
struct Survival {
    /// Running holders per chunk, by hour.
    alive: Vec<(f64, f64)>,
    /// Chunks that no node holds, up or not, and files with more of them than parity restores.
    lost_chunks: usize,
    lost_files: usize,
    /// The most chunks without a running holder at the end of an hour, and the most files with too
    /// many of them.
    unreadable_chunks: usize,
    unreadable_files: usize,
    /// The share of the first nodes that is gone for good.
    gone: f64,
    /// Chunks that repair has transferred.
    moved: u64,
    /// Bytes of repair traffic.
    repair_bytes: u64,
    /// The nodes that have had each chunk under repair by an oracle, and the number of chunks that
    /// it has sent.
    oracle: Vec<Vec<NodeId>>,
    oracle_moved: u64,
}

fn run(setup: &Setup<'_>) -> Report {
    let mut report = Report::default();
    let churn = if setup.nodes >= EXPERIMENT.nodes {
        FULL
    } else {
        SMALL
    };
    let mut chart = Chart {
        title: "Holders of a chunk that are up".into(),
        x: "hours".into(),
        y: "holders".into(),
        ..Chart::default()
    };
    for (name, repair) in [("without repair", false), ("with repair", true)] {
        setup.progress.stage(name, churn.hours);
        let survival = simulate(setup, &mut report, churn, repair);
        let row = |what: &str, unit, result| Row::new(format!("{name}: {what}"), unit, result);
        let holders = survival
            .alive
            .last()
            .map_or(f64::NAN, |&(_, holders)| holders);
        report.push(row("first nodes that are gone", "%", 100.0 * survival.gone));
        report.push(row("holders up at the end", "", holders));
        report.push(row("chunks lost", "chunks", survival.lost_chunks as f64));
        let lost = row("files lost", "files", survival.lost_files as f64);
        report.push(if repair {
            lost.target(Target::AtMost(0.0))
        } else {
            lost
        });
        report.push(row(
            "chunks unreadable at the worst hour",
            "chunks",
            survival.unreadable_chunks as f64,
        ));
        report.push(row(
            "files unreadable at the worst hour",
            "files",
            survival.unreadable_files as f64,
        ));
        report.push(row("chunks moved", "chunks", survival.moved as f64));
        if repair {
            let chunk_days = (STRIPE * setup.nodes) as f64 * churn.hours as f64 / 24.0;
            let bytes = survival.repair_bytes as f64;
            report.push(Row::new(
                "repair: bytes per chunk and day",
                "bytes",
                bytes / chunk_days,
            ));
            let ratio = bytes / (survival.oracle_moved * COPY_BYTES) as f64;
            report.push(
                Row::new("repair: bytes, to an oracle's", "times", ratio)
                    .target(Target::AtMost(1.3)),
            );
            let ratio = survival.moved as f64 / survival.oracle_moved as f64;
            report.push(Row::new(
                "repair: chunks moved, to an oracle's",
                "times",
                ratio,
            ));
        }
        chart.curves.push(Curve {
            name: name.into(),
            points: survival.alive,
        });
    }
    report.charts.push(chart);
    report.notes.push(format!(
        "{nodes} files of 20+5 chunks of 1 KiB among {nodes} nodes that are up most of the time, \
         {} h. {:.0} % of the nodes that stop are gone for good. The oracle sends a chunk once to \
         each node that is among the 5 closest at the end of an hour and lacks it. Repair bytes \
         count SPACE, COMPARE, FETCH and STORE with their answers.",
        churn.hours,
        100.0 * churn.gone,
        nodes = setup.nodes,
    ));
    report
}

fn simulate(setup: &Setup<'_>, report: &mut Report, churn: Churn, repair: bool) -> Survival {
    let mut config = Config::default();
    let mut world = setup.world(Links::quick());
    if !repair {
        // The longer interval only saves the time of useless comparisons.
        config.repair_interval = Duration::from_secs(30 * 86_400);
        world.disable_repair();
    }
    world.grow(
        setup.nodes,
        Site::Private,
        &Arc::new(config),
        Growth::default(),
    );
    world.run_for(Duration::from_secs(300));
    let keys = put_files(&mut world, setup.nodes);
    let first: Vec<NodeId> = (0..world.len())
        .map(|node| world.contact(node).id)
        .collect();
    let before = world.traffic();
    world.churn(Sessions::ipfs());
    let mut survival = Survival {
        oracle: vec![Vec::new(); keys.len()],
        ..Survival::default()
    };
    survival.sample(&world, &keys, 0);
    for hour in 1..=churn.hours {
        let until = world.now().monotonic + HOUR;
        while let Some(notification) = world.next(until) {
            if let Notification::Down { node } = notification
                && world.rng().chance(churn.gone)
            {
                world.replace(node);
            }
        }
        survival.sample(&world, &keys, hour);
        setup.progress.done(hour);
    }
    let gone = (0..first.len()).filter(|&node| world.contact(node).id != first[node]);
    survival.gone = gone.count() as f64 / first.len() as f64;
    let traffic = world.traffic() - before;
    survival.moved = traffic.fetched + traffic.records;
    survival.repair_bytes = traffic.repair_bytes + traffic.store_bytes;
    report.close(&world);
    survival
}

/// Stores files, and returns the key of each chunk with its number. The chunks of a file have
/// consecutive numbers.
fn put_files(world: &mut World, files: usize) -> BTreeMap<Key, usize> {
    let now = world.now().unix;
    let content = Content::CHUNK;
    let expiry = now + 6 * 24 * HOUR;
    let chunk = |_| {
        let mut bytes = vec![0; 1024];
        bytes[..32].copy_from_slice(&world.rng().key().to_bytes());
        Record::with_content(content, &bytes, expiry, world.rules(), now).expect("a small value")
    };
    let mut chunks: Vec<Record> = (0..files * STRIPE).map(chunk).collect();
    let keys = chunks.iter().map(Record::key).zip(0..).collect();
    // Neighbouring keys share a lookup.
    chunks.sort_unstable_by_key(Record::key);
    let writer = world.random_server();
    store_in_bulk(world, writer, &chunks, false);
    keys
}

impl Survival {
    /// Counts the holders of each chunk, and the repairs of an oracle.
    fn sample(&mut self, world: &World, keys: &BTreeMap<Key, usize>, hour: u64) {
        let mut all = vec![0; keys.len()];
        let mut up = vec![0; keys.len()];
        for node in 0..world.len() {
            for chunk in world.keys_at(node).iter().filter_map(|key| keys.get(key)) {
                all[*chunk] += 1;
                up[*chunk] += usize::from(world.kademlia(node).is_some());
            }
        }
        let holders = up.iter().sum::<usize>() as f64 / keys.len() as f64;
        self.alive.push((hour as f64, holders));
        (self.lost_chunks, self.lost_files) = without_holder(&all);
        let (chunks, files) = without_holder(&up);
        self.unreadable_chunks = self.unreadable_chunks.max(chunks);
        self.unreadable_files = self.unreadable_files.max(files);
        for (&key, &chunk) in keys {
            for contact in world.serving().closest(key, REPLICAS) {
                if !self.oracle[chunk].contains(&contact.id) {
                    self.oracle[chunk].push(contact.id);
                    // The initial replicas come from the publisher.
                    self.oracle_moved += u64::from(hour > 0);
                }
            }
        }
    }
}

/// The chunks without a holder, and the files with more of them than parity restores.
fn without_holder(holders: &[usize]) -> (usize, usize) {
    let missing = |chunks: &[usize]| chunks.iter().filter(|&&holders| holders == 0).count();
    let files = holders.chunks(STRIPE).filter(|file| missing(file) > PARITY);
    (missing(holders), files.count())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_lost_when_a_stripe_loses_six_chunks() {
        let mut holders = [1; 2 * STRIPE];
        holders[STRIPE - 5..STRIPE + 6].fill(0);
        assert_eq!(without_holder(&holders), (11, 1));
    }
}
