//! Experiment 14: availability and cost of files by replica count and parity.
//!
//! Values of each replica class are stored in a network with the session lengths measured in IPFS.
//! After some hours a fifth of the running nodes fail simultaneously and permanently, like a large
//! hosting provider. That moment is the worst for a file, because nothing has been repaired yet.
//!
//! The loss of all 20 replicas of a value is too rare to count, so its probability is computed from
//! the holders per value and the share of nodes that are down. For the class with a quarter of the
//! replicas it is also counted.

use std::sync::Arc;

use kad_core::record::{Content, ReplicaClass, Slot};
use kad_core::{Config, Duration, Record, outcome};

use super::{Experiment, Setup, node_bytes};
use crate::report::{Report, Row, Target};
use crate::{Growth, Links, Sessions, Site, World};

pub(super) const EXPERIMENT: Experiment = Experiment {
    name: "files",
    number: 14,
    question: "Which replicas and parity keep a file of 430 MB readable when a fifth of all nodes \
               disappears?",
    source: "20 replicas of each chunk, as the other DHTs store",
    nodes: 1_000,
    small: 200,
    memory: |nodes| nodes as u64 * (node_bytes(nodes, 20) + 500_000),
    run,
};

/// Hours until the hosting provider fails, in the full and in the small run.
const HOURS: u64 = 6;
const FEW_HOURS: u64 = 2;

/// One running node in five is at the hosting provider.
const SITE: usize = 5;

/// Chunks of a file of 430 MB.
const CHUNKS: u32 = 1_628;

/// Data and parity chunks of a stripe, and the replicas of each. The first is what the others are
/// compared with, the second the default of `kad_node::file`.
const COMPARED: [(ReplicaClass, u32, u32); 6] = [
    (ReplicaClass::All, 1, 0),
    (ReplicaClass::Chunk, 20, 5),
    (ReplicaClass::Chunk, 1, 0),
    (ReplicaClass::Chunk, 10, 2),
    (ReplicaClass::Chunk, 32, 8),
    (ReplicaClass::Chunk, 64, 12),
];

fn run(setup: &Setup<'_>) -> Report {
    let mut report = Report::default();
    let mut world = setup.world(Links::quick());
    world.grow(
        setup.nodes,
        Site::Private,
        &Arc::new(Config::default()),
        Growth::default(),
    );
    world.run_for(Duration::from_secs(300));
    let slots = ReplicaClass::PLACED.map(|class| publish(&mut world, class, 2 * setup.nodes));
    let hours = if setup.nodes < EXPERIMENT.nodes {
        FEW_HOURS
    } else {
        HOURS
    };
    setup.progress.stage("sessions", hours);
    world.churn(Sessions::ipfs());
    for hour in 1..=hours {
        world.run_for(Duration::from_secs(3_600));
        setup.progress.done(hour);
    }
    let up: Vec<usize> = (world.serving().iter())
        .map(|contact| contact.address.number())
        .collect();
    up.iter()
        .step_by(SITE)
        .for_each(|&number| world.kill(number));

    let down = 1.0 - world.serving().len() as f64 / world.len() as f64;
    report.push(Row::new("nodes that are down or gone", "%", 100.0 * down));
    let unreachable = [0, 1].map(|class| {
        let survival = Survival::of(&world, &slots[class], down);
        let name = ["all", "a quarter of the"][class];
        report.push(Row::new(
            format!("{name} replicas: holders, up or not"),
            "",
            survival.holders,
        ));
        report.push(Row::new(
            format!("{name} replicas: values out of reach, counted"),
            "%",
            100.0 * survival.counted,
        ));
        survival.expected
    });
    let mut reference = 0.0;
    for (index, (class, data, parity)) in COMPARED.into_iter().enumerate() {
        let replicas = Config::default().replicas(class);
        let stripes = CHUNKS.div_ceil(data);
        let overhead = f64::from(CHUNKS + stripes * parity) * replicas as f64 / f64::from(CHUNKS);
        let lost = f64::from(stripes)
            * more_than(
                parity,
                data + parity,
                unreachable[usize::from(class.to_u8())],
            );
        // The index nodes have all replicas.
        let indexes = if index == 0 { 0.0 } else { 2.0 };
        let nines = -(lost + indexes * unreachable[0])
            .clamp(f64::MIN_POSITIVE, 1.0)
            .log10();
        let name = match parity {
            0 => format!("{replicas} replicas"),
            _ => format!("{replicas} replicas, {data}+{parity}"),
        };
        report.push(Row::new(
            format!("{name}: stored"),
            "times its size",
            overhead,
        ));
        let row = Row::new(format!("{name}: readable"), "nines", nines);
        report.push(match index {
            0 => {
                reference = nines;
                row
            }
            1 => row.target(Target::AtLeast(reference.floor())),
            _ => row,
        });
    }
    report.notes.push(format!(
        "{} values of each class among {} nodes, {hours} h of sessions as in IPFS, then one in \
         {SITE} of those that are up disappears. Three nines mean that one file in 1,000 cannot be \
         read at that moment.",
        2 * setup.nodes,
        setup.nodes
    ));
    report.close(&world);
    report
}

/// Stores values of a class.
fn publish(world: &mut World, class: ReplicaClass, count: usize) -> Vec<Slot> {
    let expiry = world.now().unix + Duration::from_secs(86_400);
    let store = |_| {
        let value = world.rng().key().to_bytes();
        let content = Content::Plain(class);
        let now = world.now().unix;
        let record = Record::with_content(content, &value, expiry, world.rules(), now)
            .expect("a small value");
        let slot = record.slot();
        let command = world.put(record, false);
        let writer = world.random_server();
        let _ = world.ask::<outcome::Written<_>>(writer, command);
        slot
    };
    (0..count).map(store).collect()
}

/// The survival of the values of a class.
struct Survival {
    /// Nodes that hold a value, up or not, on average.
    holders: f64,
    /// The share of the values of which no holder is up.
    counted: f64,
    /// The probability of that, if nodes are down independently of each other.
    expected: f64,
}

impl Survival {
    fn of(world: &World, slots: &[Slot], down: f64) -> Self {
        let is_up: Vec<bool> = {
            let mut is_up = vec![false; world.len()];
            (world.serving().iter()).for_each(|contact| is_up[contact.address.number()] = true);
            is_up
        };
        let mut holders = 0;
        let mut unreachable = 0;
        let mut expected = 0.0;
        for slot in slots {
            let of_value: Vec<usize> = (0..world.len())
                .filter(|&node| world.holds(node, slot))
                .collect();
            holders += of_value.len();
            unreachable += usize::from(!of_value.iter().any(|&node| is_up[node]));
            expected += down.powi(of_value.len() as i32);
        }
        let mean = |sum: f64| sum / slots.len() as f64;
        Self {
            holders: mean(holders as f64),
            counted: mean(unreachable as f64),
            expected: mean(expected),
        }
    }
}

/// The probability that more than `most` of the chunks are unavailable, each with probability `q`.
fn more_than(most: u32, chunks: u32, q: f64) -> f64 {
    // Sums the smallest terms first, to limit rounding errors.
    let exactly = |lost: u32| {
        let ways = (0..lost).fold(1.0, |ways, i| {
            ways * f64::from(chunks - i) / f64::from(i + 1)
        });
        ways * q.powi(lost as i32) * (1.0 - q).powi((chunks - lost) as i32)
    };
    (most + 1..=chunks).rev().map(exactly).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_probability_of_exceeding_parity_matches_known_values() {
        // One of two coins, both, and the example of a die: 1 - (5/6)^4.
        assert!(
            (more_than(0, 2, 0.5) - 0.75).abs() < 1e-12
                && (more_than(1, 2, 0.5) - 0.25).abs() < 1e-12
        );
        assert!((more_than(0, 4, 1.0 / 6.0) - 0.517_746_9).abs() < 1e-6);
        assert!((more_than(8, 40, 1e-3) / 2.659e-19 - 1.0).abs() < 0.01);
    }
}
