//! Experiment 3: lookup success when a share of the nodes are adversaries (S/Kademlia, figures 4
//! and 5).
//!
//! The paper's model, greedy routing on disjoint paths, runs first, over tables built by the join
//! protocol. The production lookup then runs limited to 1 path, and with the default limit. *Lying*
//! adversaries respond immediately and only with each other; *framing* ones also return forged ids
//! at the addresses of the honest nodes closest to the target; *silent* ones never respond. All
//! join as honest nodes, so they are in routing tables when the attack starts. A lookup targets a
//! random honest node and succeeds if the result contains it.

mod model;

use std::sync::Arc;

use kad_core::routing::table::ClosestScratch;
use kad_core::{Command, Config, Duration, Key, Parameters, outcome};

use self::model::{Perfect, Tables, reaches};
use super::{Experiment, Setup, node_bytes};
use crate::adversary::{Adversary, Framing, Lying, Silent};
use crate::load::drive;
use crate::report::{Chart, Curve, Report, Row, Samples, Target};
use crate::{Growth, Links, NodeSet, SimRng, Site, World};

pub(super) const EXPERIMENT: Experiment = Experiment {
    name: "adversaries",
    number: 3,
    question: "Do lookups succeed when many nodes are malicious or silent, and what does it cost?",
    source: "Baumgart and Mies 2007 (S/Kademlia), figures 4 and 5, computed with perfect tables",
    nodes: 10_000,
    small: 500,
    memory: |nodes| nodes as u64 * node_bytes(nodes, K),
    run,
};

/// The paper's k.
const K: usize = 16;
/// Shares of adversaries; the first is none.
const SHARES: [f64; 7] = [0.0, 0.05, 0.1, 0.2, 0.3, 0.4, 0.5];
/// Numbers of paths, and their published success rates at 10, 20, 30, 40 and 50 % of adversaries.
///
/// The rates of one path are inexact. The model makes them a convex function of the share, but they
/// fall by 14.4, 11.6, 13.6 and 12.0 points.
const PUBLISHED: [(usize, Option<[f64; 5]>); 4] = [
    (1, Some([84.6, 70.2, 58.6, 45.0, 33.0])),
    (2, None),
    (4, Some([99.86, 98.5, 94.4, 85.5, 71.8])),
    (8, Some([100.0, 99.94, 99.5, 96.4, 88.3])),
];
/// Model lookups per number of paths and share. Their standard error is at most 0.25 points, a
/// quarter of the allowed distance from a published figure.
const MODEL_LOOKUPS: usize = 40_000;
/// Model lookups between two draws of the adversaries. Early nodes are in many tables, so the
/// success rate depends on the draw.
const LOOKUPS_PER_DRAW: usize = 40;
/// Lookups for each share with the default number of paths; a quarter of it with 1 path. Fewer in
/// networks of fewer nodes.
const LOOKUPS: usize = 5_000;
/// Time between the last join and the first lookup, in which initial refreshes finish.
const SETTLE_TIME: Duration = Duration::from_secs(900);

fn run(setup: &Setup<'_>) -> Report {
    let mut report = Report::default();
    let mut chart = Chart {
        title: "Production lookups that find their target, among adversaries".into(),
        x: "% of adversaries".into(),
        y: "% of lookups".into(),
        ..Chart::default()
    };
    for behaviour in [Behaviour::Lying, Behaviour::Framing, Behaviour::Silent] {
        let mut world = joined(setup, behaviour);
        if behaviour == Behaviour::Lying {
            model_lookup(setup, &mut world, &mut report);
        }
        setup.progress.stage(
            &format!("lookups, {}", behaviour.name()),
            SHARES.len() as u64,
        );
        let mut rounds = Vec::new();
        for (step, share) in SHARES.into_iter().enumerate() {
            corrupt(&mut world, share, setup.nodes, behaviour);
            for paths in Paths::ALL {
                rounds.push(look_up(&mut world, paths, share, setup.nodes));
            }
            setup.progress.done(step as u64 + 1);
        }
        of_lookups(&mut report, behaviour, &rounds);
        for paths in Paths::ALL {
            // Silent adversaries have little effect, so one curve is enough.
            if behaviour == Behaviour::Lying || paths == Paths::Default {
                chart.curves.push(curve(behaviour, paths, &rounds));
            }
        }
        report.close(&world);
    }
    report.charts.push(chart);
    report.notes.push(
        "A walker is one disjoint path: it proceeds to the closest contact that no other walker \
         has visited; all start at the same node and take turns. With perfect tables this \
         reproduces the published figures (see the plot), so the difference is due to the tables \
         that joining produces."
            .into(),
    );
    report
}

/// The behaviour of adversaries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Behaviour {
    Lying,
    Framing,
    Silent,
}

impl Behaviour {
    const fn name(self) -> &'static str {
        match self {
            Self::Lying => "lying",
            Self::Framing => "framing",
            Self::Silent => "silent",
        }
    }

    /// Framing attacks the dial limits, which private addresses do not have.
    const fn site(self) -> Site {
        match self {
            Self::Framing => Site::Scattered,
            Self::Lying | Self::Silent => Site::Private,
        }
    }

    fn adversary(self, honest: NodeSet) -> Box<dyn Adversary> {
        match self {
            Self::Lying => Box::new(Lying {
                contacts_per_response: K,
            }),
            Self::Framing => Box::new(Framing {
                honest,
                contacts_per_response: K,
            }),
            Self::Silent => Box::new(Silent),
        }
    }
}

/// Paths of the lookups that a node makes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Paths {
    One,
    Default,
}

/// One of every 16 consecutive nodes is limited to 1 path.
const CLASSES: usize = 16;

impl Paths {
    const ALL: [Self; 2] = [Self::One, Self::Default];

    /// How a node is configured: a few differ from the rest, so that requesters of all kinds are
    /// everywhere.
    const fn of(node: usize) -> Self {
        match node % CLASSES {
            1 => Self::One,
            _ => Self::Default,
        }
    }

    const fn name(self) -> &'static str {
        match self {
            Self::One => "1 path",
            Self::Default => "default",
        }
    }

    fn config(self) -> Arc<Config> {
        let parameters = Parameters::default().with_k(K as u16);
        let mut config = Config::for_network(&parameters);
        if self == Self::One {
            config.tuning.max_paths = 1;
        }
        Arc::new(config)
    }
}

/// Builds a network in which all nodes are still honest.
fn joined(setup: &Setup<'_>, behaviour: Behaviour) -> World {
    let mut world = setup.world(Links::quick());
    setup.progress.stage(
        &format!("joining, {}", behaviour.name()),
        setup.nodes as u64,
    );
    let configs = Paths::ALL.map(|paths| (paths, paths.config()));
    for node in 0..setup.nodes {
        for (paths, config) in &configs {
            if *paths == Paths::of(node) {
                world.grow(1, behaviour.site(), config, Growth::default());
            }
        }
        if node % 256 == 0 {
            setup.progress.done(node as u64);
        }
    }
    world.run_for(SETTLE_TIME);
    world
}

/// Corrupts honest nodes until adversaries make up `share` of the network.
fn corrupt(world: &mut World, share: f64, nodes: usize, behaviour: Behaviour) {
    let wanted = (nodes as f64 * share) as usize;
    let mut honest: Vec<_> = world
        .serving()
        .iter()
        .map(|contact| contact.address.number())
        .collect();
    world.rng().shuffle(&mut honest);
    honest.truncate(wanted.saturating_sub(world.colluders().len()));
    let mut rest = world.serving().clone();
    for &node in &honest {
        rest.remove(world.contact(node).id);
    }
    world.corrupt(&honest, behaviour.adversary(rest));
}

/// Lookups with one number of paths among one share of adversaries.
struct Round {
    paths: Paths,
    share: f64,
    /// Whether the target was found: 100 or 0.
    found: Samples,
    requests: Samples,
}

fn look_up(world: &mut World, paths: Paths, share: f64, nodes: usize) -> Round {
    let count = match paths {
        Paths::Default => LOOKUPS.min(nodes),
        Paths::One => LOOKUPS.min(nodes) / 4,
    };
    let mut round = Round {
        paths,
        share,
        found: Samples::default(),
        requests: Samples::default(),
    };
    let begin = |world: &mut World| {
        let target = world.random_server();
        let asker = loop {
            let node = world.random_server();
            if Paths::of(node) == paths && node != target {
                break node;
            }
        };
        let target = world.contact(target).id;
        let command = Command::FindNode {
            target: target.to_key(),
        };
        (asker, command, target)
    };
    drive(world, count, 500.0, begin, |_, done| {
        let found = match done.outcome() {
            Some(outcome::Closest(closest)) => {
                closest.iter().any(|contact| contact.id == done.note)
            }
            _ => false,
        };
        round.found.push(if found { 100.0 } else { 0.0 });
        round.requests.push(f64::from(done.query_stats.requests));
    });
    round
}

fn of_lookups(report: &mut Report, behaviour: Behaviour, rounds: &[Round]) {
    let of = |paths, share| {
        rounds
            .iter()
            .find(|round| round.paths == paths && round.share == share)
    };
    let name = behaviour.name();
    if behaviour == Behaviour::Lying {
        for paths in Paths::ALL {
            let Some(round) = of(paths, 0.0) else {
                continue;
            };
            report.push(Row::new(
                format!("all honest, {}: requests", paths.name()),
                "RPCs",
                round.requests.mean(),
            ));
        }
    }
    for share in [0.2, 0.3, 0.5] {
        let percent = 100.0 * share;
        for paths in Paths::ALL {
            let Some(round) = of(paths, share).filter(|_| share < 0.5 || paths == Paths::Default)
            else {
                continue;
            };
            let mut row = Row::new(
                format!("{name} {percent:.0} %, {}: targets found", paths.name()),
                "%",
                round.found.mean(),
            );
            if paths == Paths::Default {
                row.target = match share {
                    0.2 => Some(Target::AtLeast(99.9)),
                    0.3 => Some(Target::AtLeast(99.0)),
                    _ => None,
                };
            }
            report.push(row);
            report.push(Row::new(
                format!("{name} {percent:.0} %, {}: requests", paths.name()),
                "RPCs",
                round.requests.mean(),
            ));
        }
    }
}

fn curve(behaviour: Behaviour, paths: Paths, rounds: &[Round]) -> Curve {
    let of_these = rounds.iter().filter(|round| round.paths == paths);
    Curve {
        name: format!("{}, {}", behaviour.name(), paths.name()),
        points: of_these
            .map(|round| (100.0 * round.share, round.found.mean()))
            .collect(),
    }
}

/// The paper's model over the tables of the world, and over perfect ones.
fn model_lookup(setup: &Setup<'_>, world: &mut World, report: &mut Report) {
    let mut chart = Chart {
        title: "Lookups of greedy walkers that share no node, among adversaries".into(),
        x: "% of adversaries".into(),
        y: "% of lookups".into(),
        ..Chart::default()
    };
    let mut rng = world.rng().fork();
    let keys: Vec<Key> = (0..setup.nodes)
        .map(|node| world.contact(node).id.to_key())
        .collect();
    let mut perfect = Perfect::new(&keys, K, &mut rng);
    let mut built = JoinedTables {
        world,
        scratch: ClosestScratch::default(),
    };
    setup.progress.stage("walking", PUBLISHED.len() as u64);
    for (step, (paths_per_lookup, published)) in PUBLISHED.into_iter().enumerate() {
        let mut curves = [Vec::new(), Vec::new()];
        for (index, share) in SHARES.into_iter().enumerate() {
            let percent = 100.0 * share;
            let arrived = success_rate(&mut built, &keys, paths_per_lookup, share, &mut rng);
            curves[0].push((percent, arrived));
            curves[1].push((
                percent,
                success_rate(&mut perfect, &keys, paths_per_lookup, share, &mut rng),
            ));
            let row = Row::new(
                format!("{paths_per_lookup} walkers, {percent:.0} %: targets reached"),
                "%",
                arrived,
            );
            // The published figures begin with 10 %, and hold for this many nodes.
            let Some(index) = index.checked_sub(2) else {
                continue;
            };
            report.push(match published {
                Some(published) if setup.nodes == EXPERIMENT.nodes => {
                    let computed = published[index];
                    row.reference(computed).target(Target::near(computed, 1.0))
                }
                _ => row,
            });
        }
        for (tables, points) in ["", ", perfect tables"].into_iter().zip(curves) {
            let name = format!("{paths_per_lookup} walkers{tables}");
            chart.curves.push(Curve { name, points });
        }
        setup.progress.done(step as u64 + 1);
    }
    report.charts.push(chart);
}

/// The success rate of model lookups, in percent.
fn success_rate(
    tables: &mut impl Tables,
    keys: &[Key],
    paths_per_lookup: usize,
    share: f64,
    rng: &mut SimRng,
) -> f64 {
    let mut order: Vec<_> = (0..keys.len()).collect();
    let mut lost = vec![false; keys.len()];
    let adversaries = (keys.len() as f64 * share) as usize;
    let model_lookups = MODEL_LOOKUPS.min(10 * keys.len());
    let mut arrived = 0;
    for model_lookup in 0..model_lookups {
        if model_lookup % LOOKUPS_PER_DRAW == 0 {
            rng.shuffle(&mut order);
            for (index, &node) in order.iter().enumerate() {
                lost[node] = index < adversaries;
            }
        }
        let honest = &order[adversaries..];
        let start = honest[rng.below(honest.len())];
        let goal = loop {
            let goal = honest[rng.below(honest.len())];
            if goal != start {
                break goal;
            }
        };
        arrived += u32::from(reaches(
            tables,
            |node| lost[node],
            start,
            goal,
            keys[goal],
            paths_per_lookup,
        ));
    }
    100.0 * f64::from(arrived) / model_lookups as f64
}

/// The tables that the join protocol built.
struct JoinedTables<'w> {
    world: &'w World,
    scratch: ClosestScratch,
}

impl Tables for JoinedTables<'_> {
    fn closest(&mut self, node: usize, target: Key, most: usize) -> Vec<usize> {
        let Some(machine) = self.world.kademlia(node) else {
            return Vec::new();
        };
        let closest = machine.table().closest(target, most, &mut self.scratch);
        closest
            .map(|entry| entry.contact.address.number())
            .collect()
    }
}
