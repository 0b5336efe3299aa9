//! Runs the phases of a scenario.

use kad_core::raw::Command;
use kad_core::{Duration, Record, outcome};

use super::load::Driver;
use super::{Churn, Load, Partition, Scenario, adversaries, tables};
use crate::experiments::{Progress, Setup};
use crate::report::{Report, Row};
use crate::{Notification, World};

/// Steps of the load that the progress shows, and points of its curves.
const STEPS: u32 = 200;

/// The timers of a scenario.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u64)]
enum Wake {
    Lookup,
    Put,
    Get,
    Cut,
    Heal,
    Step,
}

impl Wake {
    const ALL: [Self; 6] = [
        Self::Lookup,
        Self::Put,
        Self::Get,
        Self::Cut,
        Self::Heal,
        Self::Step,
    ];

    fn of(token: u64) -> Option<Self> {
        Self::ALL.into_iter().find(|wake| *wake as u64 == token)
    }
}

pub(super) fn play(scenario: &Scenario, setup: &Setup<'_>) -> Report {
    let mut report = Report::default();
    let mut world = setup.world(scenario.links);
    let mut driver = Driver::new(&mut world, scenario);
    join(&mut world, scenario, setup);
    adversaries::corrupt(&mut world, scenario, driver.first_key());
    store_values(&mut world, &mut driver, setup.progress);
    crash(&mut world, scenario.dead);
    match &scenario.churn {
        Churn::Still => {}
        Churn::Sessions(sessions) => world.churn(sessions.clone()),
        Churn::Trace(trace) => replay_trace(&mut world, trace, scenario),
    }
    let up = under_load(&mut world, scenario, &mut driver, setup);
    driver.report(&mut report, up.mean);
    tables::report(&world, scenario.config.k, &mut report);
    if !matches!(scenario.churn, Churn::Still) {
        report.charts.push(up.chart);
    }
    report.notes.push(
        "results are compared with the nodes that were up at that moment; queries end when their \
         node goes down"
            .to_owned(),
    );
    report.close(&world);
    report
}

/// The nodes join, one after the other.
fn join(world: &mut World, scenario: &Scenario, setup: &Setup<'_>) {
    setup.progress.stage("joining", setup.nodes as u64);
    world.grow_with_progress(
        setup.nodes,
        scenario.site,
        &scenario.config,
        scenario.growth,
        |done| {
            setup.progress.done(done as u64);
        },
    );
    setup.progress.stage("settling", 1);
    world.run_for(scenario.settle);
}

/// Stores the initial values, one after the other.
fn store_values(world: &mut World, driver: &mut Driver, progress: &dyn Progress) {
    let records = driver.values(world);
    progress.stage("storing", records.len() as u64);
    for (done, record) in records.into_iter().enumerate() {
        let node = world.random_server();
        let key = record.key();
        let store = Command::Store {
            record,
            expected: None,
            pin: false,
            quorum: usize::MAX,
        };
        let (outcome, _) = world.ask(node, store);
        if let Ok(outcome::Stored { holders, .. }) = outcome
            && !holders.is_empty()
        {
            driver.is_stored(key, world.now().monotonic);
        }
        progress.done(done as u64 + 1);
    }
}

/// Crashes a share of the nodes.
fn crash(world: &mut World, share: f64) {
    let mut honest: Vec<usize> = (0..world.len())
        .filter(|&node| world.kademlia(node).is_some())
        .collect();
    world.rng().shuffle(&mut honest);
    let dead = (share * honest.len() as f64).round() as usize;
    honest.iter().take(dead).for_each(|&node| world.kill(node));
}

/// Stops the nodes that are down at the start of the trace, then replays it.
fn replay_trace(world: &mut World, trace: &crate::SessionTrace, scenario: &Scenario) {
    let mut up = vec![false; trace.nodes()];
    for &(node, from, _) in &trace.sessions {
        if from == kad_core::Instant::ZERO {
            up[node as usize] = true;
        }
    }
    let absent = |node: &usize| !up[*node];
    (0..up.len().min(world.len()))
        .filter(absent)
        .for_each(|node| world.kill(node));
    world.replay_trace(trace, scenario.site, &scenario.config);
}

/// How many nodes were up.
struct Up {
    mean: f64,
    chart: crate::report::Chart,
}

/// Runs the warm-up and the measurement, and waits for the last measured query.
fn under_load(
    world: &mut World,
    scenario: &Scenario,
    driver: &mut Driver,
    setup: &Setup<'_>,
) -> Up {
    let Load {
        warm_up, duration, ..
    } = scenario.load;
    setup.progress.stage("load", u64::from(STEPS));
    for wake in [Wake::Lookup, Wake::Put, Wake::Get] {
        schedule(world, scenario, wake, setup.nodes);
    }
    let begins = world.now().monotonic + warm_up;
    while let Some(notification) = world.next(begins) {
        on(world, scenario, driver, setup, notification);
    }
    driver.begin(world);
    if let Some(partition) = scenario.partition {
        world.wake(partition.at, Wake::Cut as u64);
    }
    let step = duration / STEPS;
    world.wake(step, Wake::Step as u64);
    let mut counts = Vec::new();
    while let Some(notification) = world.next(begins + duration) {
        if let Notification::Wakeup { token } = notification
            && Wake::of(token) == Some(Wake::Step)
        {
            counts.push(world.serving().len() as f64);
            setup.progress.done(counts.len() as u64);
            world.wake(step, token);
            continue;
        }
        on(world, scenario, driver, setup, notification);
    }
    driver.end(world);
    // Lets pending queries finish without starting new ones.
    let last = world.now().monotonic + 2 * kad_core::raw::QUERY_TIMEOUT;
    while driver.has_pending() {
        match world.next(last) {
            Some(Notification::Wakeup { .. } | Notification::Up { .. }) => {}
            Some(notification) => driver.on(world, notification),
            None => break,
        }
    }
    let minutes = |nth: usize| (nth + 1) as f64 * step.as_secs_f64() / 60.0;
    Up {
        mean: counts.iter().sum::<f64>() / counts.len() as f64,
        chart: crate::report::Chart {
            title: "Nodes that are up and honest".to_owned(),
            x: "minutes of load".to_owned(),
            y: "nodes".to_owned(),
            log_x: false,
            curves: vec![crate::report::Curve {
                name: "up".to_owned(),
                points: counts
                    .iter()
                    .enumerate()
                    .map(|(nth, &count)| (minutes(nth), count))
                    .collect(),
            }],
        },
    }
}

fn on(
    world: &mut World,
    scenario: &Scenario,
    driver: &mut Driver,
    setup: &Setup<'_>,
    notification: Notification,
) {
    let Notification::Wakeup { token } = notification else {
        return driver.on(world, notification);
    };
    match Wake::of(token) {
        Some(wake @ Wake::Lookup) => {
            driver.lookup(world);
            schedule(world, scenario, wake, setup.nodes);
        }
        Some(wake @ Wake::Put) => {
            driver.put(world);
            schedule(world, scenario, wake, setup.nodes);
        }
        Some(wake @ Wake::Get) => {
            driver.get(world);
            schedule(world, scenario, wake, setup.nodes);
        }
        Some(Wake::Cut) => {
            if let Some(Partition { share, lasts, .. }) = scenario.partition {
                let sides: Vec<u8> = (0..world.len())
                    .map(|_| world.rng().chance(share).into())
                    .collect();
                world.partition(|node| sides[node]);
                world.wake(lasts, Wake::Heal as u64);
            }
        }
        Some(Wake::Heal) => world.heal(),
        Some(Wake::Step) | None => {}
    }
}

/// Schedules the next operation of a kind, as a Poisson process over the whole network.
fn schedule(world: &mut World, scenario: &Scenario, wake: Wake, nodes: usize) {
    let rate = match wake {
        Wake::Lookup => scenario.load.lookups,
        Wake::Put => scenario.load.puts,
        Wake::Get => scenario.load.gets,
        Wake::Cut | Wake::Heal | Wake::Step => return,
    } * nodes as f64;
    if rate > 0.0 {
        let wait: f64 = world.rng().sample(&rand_distr::Exp1);
        world.wake(Duration::from_secs_f64(wait / rate), wake as u64);
    }
}

impl Driver {
    /// The figures of the load and of what it cost.
    fn report(&mut self, report: &mut Report, up: f64) {
        self.queries(report);
        let (traffic, seconds) = self.traffic();
        let each = |bytes: u64| bytes as f64 / (seconds * up);
        report.push(Row::new("nodes up, mean", "", up));
        report.push(Row::new(
            "traffic, frames",
            "B/node/s",
            each(traffic.frame_bytes),
        ));
        report.push(Row::new(
            "traffic, QUIC",
            "B/node/s",
            each(traffic.quic_bytes()),
        ));
        report.push(Row::new(
            "traffic, requests",
            "/node/s",
            each(traffic.requests),
        ));
    }

    /// The values that are stored first, as records of this moment.
    fn values(&self, world: &World) -> Vec<Record> {
        self.first_values()
            .iter()
            .filter_map(|value| super::load::record(world, value))
            .collect()
    }
}
