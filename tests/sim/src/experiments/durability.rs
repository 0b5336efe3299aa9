//! Experiment 7: durability of records over three days of churn.
//!
//! Values are put once into a network with the session lengths measured in IPFS. Returning holders still have their
//! records. One run has no repair (like IPFS between two publications); in the other, holders repair every hour.

use std::collections::BTreeSet;
use std::sync::Arc;

use kad_core::{Command, Config, Duration, Record, Slot, outcome};

use super::{Experiment, Setup, node_bytes};
use crate::report::{Chart, Curve, Report, Row, Target};
use crate::{Growth, Links, Notification, Sessions, Site, World};

pub(super) const EXPERIMENT: Experiment = Experiment {
    name: "durability",
    number: 7,
    question: "How many values are lost in three days of churn, and what does repair cost?",
    source: "Trautwein et al. 2022 (IPFS): without repair 13 to 16 of 20 holders are up after 36 h, nothing lost in 24 h",
    nodes: 1_000,
    small: 200,
    // Each node stores about 200 values, and stopped nodes store more.
    memory: |nodes| nodes as u64 * (node_bytes(nodes, 20) + 1_000_000),
    run,
};

/// Holders are counted hourly for one value in 10, and for all values at the end.
const SAMPLE_STEP: usize = 10;
const HOUR: Duration = Duration::from_secs(3_600);

/// The survival of the values in one network.
struct Survival {
    /// Running holders per value, by hour.
    alive: Vec<(f64, f64)>,
    lost: usize,
    /// Values that repair has transferred.
    moved: u64,
    /// Bytes of repair traffic.
    repair_bytes: u64,
    /// The holders of each value under repair by an oracle, up or not, and what it would have sent.
    oracle: Vec<BTreeSet<usize>>,
    oracle_bytes: u64,
    oracle_moved: u64,
}

fn run(setup: &Setup<'_>) -> Report {
    let mut report = Report::default();
    let full = setup.nodes >= EXPERIMENT.nodes;
    // The small run only exercises the code.
    let hours = if full { 72 } else { 12 };
    let keys = 10 * setup.nodes;
    let mut chart = Chart {
        title: "Holders that are up, of 20".into(),
        x: "hours".into(),
        y: "holders".into(),
        log_x: false,
        curves: Vec::new(),
    };
    for (name, repair) in [("without repair", false), ("with repair", true)] {
        setup.progress.stage(name, hours);
        let survival = simulate(setup, &mut report, keys, hours, repair);
        let key_days = keys as f64 * hours as f64 / 24.0;
        let at = |hour: usize| survival.alive.get(hour).map_or(f64::NAN, |&(_, holders)| holders);
        if !repair && full {
            let row = Row::new(format!("{name}: holders up after 36 h"), "of 20", at(36));
            report.push(row.reference(14.5));
        }
        report.push(Row::new(
            format!("{name}: holders up at the end"),
            "",
            at(hours as usize),
        ));
        let row = Row::new(format!("{name}: values lost"), "values", survival.lost as f64);
        report.push(if repair {
            row.target(Target::AtMost(0.0))
        } else {
            row
        });
        if repair {
            let bytes = survival.repair_bytes as f64 / key_days;
            report.push(Row::new("repair: bytes per value and day", "bytes", bytes));
            let ratio = survival.repair_bytes as f64 / survival.oracle_bytes as f64;
            report
                .push(Row::new("repair: bytes, to an oracle's", "times", ratio).target(Target::AtMost(1.3)));
            let ratio = survival.moved as f64 / survival.oracle_moved as f64;
            report.push(Row::new("repair: values moved, to an oracle's", "times", ratio));
        }
        chart.curves.push(Curve {
            name: name.into(),
            points: survival.alive,
        });
    }
    report.charts.push(chart);
    report.notes.push(format!(
        "{keys} values of 1 KiB among {} nodes that are up most of the time, {hours} h. The oracle sends a value \
         once to each node that is among the 20 closest at the end of an hour and lacks it. Repair bytes count \
         COMPARE, FETCH and STORE with their answers.",
        setup.nodes,
    ));
    report
}

fn simulate(setup: &Setup<'_>, report: &mut Report, keys: usize, hours: u64, repair: bool) -> Survival {
    let mut config = Config::default();
    if !repair {
        config.repair_interval = Duration::from_secs(30 * 86_400);
    }
    let mut world = setup.world(Links::quick());
    world.grow(setup.nodes, Site::Private, &Arc::new(config), Growth::default());
    world.run_for(Duration::from_secs(300));
    let expiry = world.now().unix + Duration::from_secs(6 * 86_400);
    let mut slots = Vec::new();
    for _ in 0..keys {
        let mut value = vec![0; 1024];
        value[..32].copy_from_slice(&world.rng().key().to_bytes());
        let record =
            Record::immutable(&value, expiry, world.rules(), world.now().unix).expect("a small value");
        slots.push(record.slot());
        let writer = world.random_server();
        let command = Command::Store {
            record,
            expected: None,
            pin: false,
            quorum: usize::MAX,
        };
        let _ = world.ask::<outcome::Stored<_>>(writer, command);
    }
    let before = world.traffic();
    world.churn(Sessions::ipfs());
    let mut survival = Survival {
        alive: Vec::new(),
        lost: 0,
        moved: 0,
        repair_bytes: 0,
        oracle: vec![BTreeSet::new(); keys],
        oracle_bytes: 0,
        oracle_moved: 0,
    };
    survival.sample(&world, &slots, 0, SAMPLE_STEP);
    for hour in 1..=hours {
        let until = world.now().monotonic + HOUR;
        while let Some(notification) = world.next(until) {
            assert!(!matches!(notification, Notification::Wakeup { .. }));
        }
        survival.sample(&world, &slots, hour, if hour == hours { 1 } else { SAMPLE_STEP });
        setup.progress.done(hour);
    }
    let traffic = world.traffic() - before;
    survival.moved = traffic.fetched + traffic.records;
    survival.repair_bytes = traffic.repair_bytes + traffic.store_bytes;
    report.close(&world);
    survival
}

impl Survival {
    /// Counts the holders of one in `step` values, and the repairs of an oracle.
    fn sample(&mut self, world: &World, slots: &[Slot], hour: u64, step: usize) {
        let (mut holders, mut looked_at) = (0, 0);
        self.lost = 0;
        for slot in slots.iter().step_by(step) {
            looked_at += 1;
            let up = world
                .serving()
                .iter()
                .filter(|contact| world.holds(contact.address.number(), slot))
                .count();
            // A holder that is down may come back with it.
            let exists = up > 0 || (0..world.len()).any(|node| world.holds(node, slot));
            self.lost += usize::from(!exists);
            holders += up;
        }
        self.alive
            .push((hour as f64, holders as f64 / f64::from(looked_at)));
        for (slot, has) in slots.iter().zip(&mut self.oracle) {
            for contact in world.serving().closest(slot.key, 20) {
                // The initial copies come from the publisher.
                if has.insert(contact.address.number()) && hour > 0 {
                    self.oracle_bytes += COPY_BYTES;
                    self.oracle_moved += 1;
                }
            }
        }
    }
}

/// A STORE of a value of 1 KiB and its answer without contacts.
const COPY_BYTES: u64 = 1024 + 3 + 5 + 3 + 4 + 2 + 4 + 3 + 1;
