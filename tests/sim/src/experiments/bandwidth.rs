//! Experiment 5: lookup latency against bandwidth under churn (Li et al. 2005).
//!
//! Sessions last an hour on average, and a new node replaces each one that leaves. Every node looks
//! up a random key every ten minutes. A lookup succeeds if the node closest to the key responds
//! within four seconds; that response sets its latency. All traffic counts: joins, refreshes, PINGs
//! and lookups.
//!
//! The network runs once per setting of the core. The settings that no other beats in both bytes
//! and latency (or failures) form the lower envelope. The result is its value at 10 and at 40 bytes
//! per node and second.

mod envelope;
mod settings;

use std::collections::BTreeMap;
use std::sync::Arc;

use kad_core::outcome::{Finished, QueryStats};
use kad_core::{Command, Duration, Event, Instant, Key, NodeId, QueryId};
use rand_distr::Exp1;

use self::settings::{SETTINGS, Setting};
use super::{Experiment, Setup, node_bytes};
use crate::links::Delay;
use crate::report::{Report, Row, Samples};
use crate::{Growth, Links, Notification, Sessions, Site, Traffic, World};

pub(super) const EXPERIMENT: Experiment = Experiment {
    name: "bandwidth",
    number: 5,
    question: "How fast are lookups with a given bandwidth, and how many fail, with sessions of \
               one hour?",
    source: "Li et al. 2005, figures 3 and 4: at 10 B/node/s Kademlia takes 450 ms and OneHop 160 ms",
    nodes: 1_024,
    small: 200,
    memory: |nodes| nodes as u64 * (node_bytes(nodes, 20) + 4_096),
    run,
};

/// The mean session.
const SESSION: Duration = Duration::from_secs(3600);
/// The mean time between two lookups of a node.
const LOOKUP_INTERVAL: f64 = 600.0;
/// A lookup that takes longer has failed.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(4);
/// The factor for the delays of [`Delay::Internet`]: round trips then have a median of 156 ms.
const SCALE: f64 = 156.0 / 140.0;
/// Connections of a node with cold links: those of the QUIC transport.
const CONNECTIONS: usize = 128;
/// From this number of nodes on, a run lasts as long as in Li et al.
const LARGE: usize = 1_000;

fn run(setup: &Setup<'_>) -> Report {
    let mut report = Report::default();
    let links = Links {
        delay: Delay::Internet { scale: SCALE },
        ..Links::default()
    };
    setup.progress.stage("settings", SETTINGS.len() as u64 + 1);
    let mut points = Vec::new();
    for (done, setting) in SETTINGS.iter().enumerate() {
        points.push(measure(setup, setting, links, &mut report));
        setup.progress.done(done as u64 + 1);
    }
    envelope::rows(&mut report, &points, setup.nodes >= LARGE);
    if let Some(cheap) = envelope::cheap(&points) {
        envelope::parts(&mut report, "at 10 B/s", cheap);
        let links = Links {
            connections: Some(CONNECTIONS),
            ..links
        };
        let cold = measure(setup, cheap.setting, links, &mut report);
        let row = |what: &str, unit, result| {
            Row::new(format!("at 10 B/s, cold links: {what}"), unit, result)
        };
        report.push(row("median latency", "ms", cold.median));
        report.push(row("failures", "%", cold.failures));
        report.push(row("QUIC bytes", "B/s", cold.quic));
    }
    if let Some(default) = points.last() {
        let row = |what: &str, unit, result| Row::new(format!("defaults: {what}"), unit, result);
        report.push(row("median latency", "ms", default.median));
        report.push(row("failures", "%", default.failures));
        envelope::parts(&mut report, "defaults", default);
    }
    setup.progress.done(SETTINGS.len() as u64 + 1);
    report.charts.extend(envelope::charts(&points));
    envelope::notes(&mut report, &points);
    report.notes.push(format!(
        "OneHop took 160 ms at 10 B/s. Bytes follow the cost model of Li et al., 20 for a message \
         and 4 for each node or key in it, except where QUIC is named. Connections stay open, as \
         in that paper; cold links are the {CONNECTIONS} connections of a real node, whose \
         handshakes cost a round trip and bytes. Latency is the time until the closest node has \
         answered."
    ));
    report
}

/// The cost and performance of one setting.
struct Point {
    setting: &'static Setting,
    /// Bytes per node and second, in the cost model of Li et al.
    bytes: f64,
    /// Bytes per node and second, as frames over QUIC.
    quic: f64,
    /// Of the bytes, those of PINGs, of joins, of lookups and of everything else, which is
    /// refreshes.
    parts: [f64; 4],
    /// Median milliseconds until the closest node answered, over successful lookups.
    median: f64,
    p90: f64,
    /// The median of the milliseconds until it was known to be the closest.
    end: f64,
    /// Percent.
    failures: f64,
    /// Requests per lookup.
    requests: f64,
    lookups: usize,
}

/// Runs a network with a setting.
fn measure(
    setup: &Setup<'_>,
    setting: &'static Setting,
    links: Links,
    report: &mut Report,
) -> Point {
    let config = Arc::new(setting.config());
    let mut world = setup.world(links);
    world.grow(setup.nodes, Site::Private, &config, Growth::default());
    world.churn(Sessions::strangers(SESSION));
    let (warm, measured) = times(setup.nodes);
    let mut load = Load::default();
    load.run(&mut world, warm);
    let before = world.traffic();
    let mut load = Load::default();
    load.run(&mut world, measured);
    let spent = world.traffic() - before;
    report.close(&world);
    load.into_point(setting, &spent, setup.nodes as f64 * measured.as_secs_f64())
}

/// The durations of churn before and during the measurement.
const fn times(nodes: usize) -> (Duration, Duration) {
    match nodes {
        LARGE.. => (SESSION, Duration::from_secs(6 * 3600)),
        _ => (Duration::from_secs(600), Duration::from_secs(1200)),
    }
}

/// Lookups at random times from random nodes, and their outcomes.
#[derive(Default)]
struct Load {
    pending: BTreeMap<QueryId, (usize, Key)>,
    closest: Samples,
    end: Samples,
    failed: usize,
    /// Requests of all lookups, except those whose node stopped.
    requests: u64,
}

impl Load {
    /// Starts lookups for the given duration. Those still running at its end do not count.
    fn run(&mut self, world: &mut World, duration: Duration) {
        let until = world.now().monotonic + duration;
        let mut next = next_lookup_time(world);
        while next < until {
            self.watch(world, next);
            let node = world.random_server();
            let target = world.rng().key();
            let query = world.command(node, Command::FindNode { target });
            self.pending.insert(query, (node, target));
            next = next_lookup_time(world);
        }
        self.watch(world, until);
    }

    fn watch(&mut self, world: &mut World, until: Instant) {
        while let Some(notification) = world.next(until) {
            match notification {
                Notification::Finished {
                    query,
                    event,
                    query_stats,
                    ..
                } => {
                    if let Some((node, target)) = self.pending.remove(&query) {
                        let found = match *event {
                            Event::Closest(Finished {
                                result: Ok(closest),
                                ..
                            }) => closest.0.first().map(|contact| contact.id),
                            _ => None,
                        };
                        let truth = closest_other(world, node, target);
                        self.note(found.is_some() && found == truth, &query_stats);
                    }
                }
                // Discards the lookups of the stopped node.
                Notification::Down { node: down } => {
                    self.pending.retain(|_, (node, _)| *node != down);
                }
                Notification::Up { .. } => {}
            }
        }
    }

    fn note(&mut self, right: bool, query_stats: &QueryStats) {
        self.requests += u64::from(query_stats.requests);
        if right && query_stats.closest_after <= LOOKUP_TIMEOUT {
            self.closest
                .push(1000.0 * query_stats.closest_after.as_secs_f64());
            self.end.push(1000.0 * query_stats.elapsed.as_secs_f64());
        } else {
            self.failed += 1;
        }
    }

    fn into_point(
        mut self,
        setting: &'static Setting,
        spent: &Traffic,
        node_seconds: f64,
    ) -> Point {
        let lookups = self.closest.len() + self.failed;
        let pings = 20.0 * (spent.pings + spent.pongs) as f64;
        // All others are FIND_NODE; the shares of their bytes are those of the requests.
        let others = (spent.requests - spent.pings) as f64;
        let each = (spent.li_bytes as f64 - pings) / others;
        let joins = spent.joining as f64;
        let looking = self.requests as f64;
        let parts = [
            pings,
            joins * each,
            looking * each,
            (others - joins - looking) * each,
        ];
        Point {
            setting,
            bytes: spent.li_bytes as f64 / node_seconds,
            quic: spent.quic_bytes() as f64 / node_seconds,
            parts: parts.map(|bytes| bytes / node_seconds),
            failures: 100.0 * self.failed as f64 / lookups as f64,
            requests: looking / lookups as f64,
            median: self.closest.quantile(0.5),
            p90: self.closest.quantile(0.9),
            end: self.end.quantile(0.5),
            lookups,
        }
    }
}

/// The start of the next lookup in the network: a Poisson process.
fn next_lookup_time(world: &mut World) -> Instant {
    let mean = LOOKUP_INTERVAL / world.serving().len().max(1) as f64;
    let gap: f64 = world.rng().sample(&Exp1);
    world.now().monotonic + Duration::from_secs_f64(gap * mean)
}

/// The running node closest to `target`, other than the requester.
fn closest_other(world: &World, node: usize, target: Key) -> Option<NodeId> {
    let me = world.contact(node).id;
    let mut closest = world
        .serving()
        .closest(target, 2)
        .into_iter()
        .map(|contact| contact.id);
    closest.find(|&id| id != me)
}
