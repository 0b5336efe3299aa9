//! Experiment 2: accuracy of lookups and of each node's set of neighbours.
//!
//! All nodes join through one node. The *static* phase is measured after the joins and initial
//! refreshes. The *churn* phase uses the sessions measured in IPFS in 2022; its only load is the
//! measuring lookups, so tables depend on maintenance alone. A node counts as present from its
//! start, before it has joined, until it stops.

use std::sync::Arc;

use kad_core::{Command, Config, Contact, Duration, Key, outcome};

use super::{Experiment, Setup, node_bytes};
use crate::load::drive;
use crate::report::{Chart, Curve, Report, Row, Samples, Target};
use crate::{Growth, Links, Sessions, SimAddress, Site, World};

pub(super) const EXPERIMENT: Experiment = Experiment {
    name: "exactness",
    number: 2,
    question: "Do lookups find exactly the closest nodes, and do nodes know their own neighbours, \
               with and without churn?",
    source: "Trautwein et al. 2022 (IPFS): 61.1 % of nodes know their 20 closest nodes, 95.2 % \
             know 18, buckets are 98 % full",
    nodes: 10_000,
    small: 500,
    memory: |nodes| nodes as u64 * (node_bytes(nodes, 20) + POOL_BYTES),
    run,
};

/// Connections of a node: those of the QUIC transport.
const CONNECTIONS: usize = 128;
/// Bytes of the simulator for each node's connections.
const POOL_BYTES: u64 = 16 * CONNECTIONS as u64;
/// Time between the last join and the static sample, in which initial refreshes finish.
const SETTLE_TIME: Duration = Duration::from_secs(900);
/// Samples of the network under churn, evenly spaced over the measurement.
const SAMPLES: u32 = 4;
/// Lookups of the static network, and of all samples together; fewer in networks of fewer nodes.
const LOOKUPS: usize = 4_000;
/// Routing tables read per sample.
const TABLES: usize = 5_000;
/// From this number of nodes on, hours of churn take too long to simulate.
const LARGE: usize = 20_000;

fn run(setup: &Setup<'_>) -> Report {
    let mut report = Report::default();
    let config = Arc::new(Config::default());
    let links = Links {
        connections: Some(CONNECTIONS),
        ..Links::default()
    };
    let mut world = setup.world(links);
    setup.progress.stage("joining", setup.nodes as u64);
    world.grow_with_progress(
        setup.nodes,
        Site::Private,
        &config,
        Growth::default(),
        |n| {
            setup.progress.done(n as u64);
        },
    );
    world.run_for(SETTLE_TIME);

    setup.progress.stage("static", 1);
    let mut without_churn = Sample::default();
    without_churn.look_up(&mut world, lookups(setup.nodes), config.k);
    without_churn.read_tables(&mut world, config.k);
    of_static(&mut report, &without_churn);

    let (warm, measured) = churn_times(setup.nodes);
    setup.progress.stage("churn", u64::from(SAMPLES) + 1);
    world.churn(Sessions::ipfs());
    world.run_for(warm);
    setup.progress.done(1);
    let mut churned = Sample::default();
    let mut spent = TrafficMeter::default();
    for sample in 0..SAMPLES {
        spent.watch(&mut world, measured / SAMPLES);
        churned.look_up(
            &mut world,
            lookups(setup.nodes) / SAMPLES as usize,
            config.k,
        );
        churned.read_tables(&mut world, config.k);
        setup.progress.done(u64::from(sample) + 2);
    }
    of_churn(&mut report, &churned, &spent);
    report.charts.push(churned.dead_by_bucket());
    report.notes.push(format!(
        "Churn: half of all sessions end within 2 h, 80 % within 8 h; then a node is offline for \
         an hour on average. Measured for {} h, after {} h of churn. The only load is the \
         measuring lookups, whose bytes are not counted.",
        measured.as_secs_f64() / 3600.0,
        warm.as_secs_f64() / 3600.0
    ));
    report.close(&world);
    report
}

fn lookups(nodes: usize) -> usize {
    LOOKUPS.min(nodes)
}

/// The durations of churn before and during the measurement.
const fn churn_times(nodes: usize) -> (Duration, Duration) {
    match nodes {
        LARGE.. => (Duration::from_secs(1800), Duration::from_secs(1800)),
        _ => (Duration::from_secs(7200), Duration::from_secs(7200)),
    }
}

/// The results of one or more samples of a network.
#[derive(Default)]
struct Sample {
    /// For each lookup, the share of the k closest that its answer has, in percent.
    overlap: Samples,
    /// Whether the answer is exactly these, in order: 100 or 0.
    exact: Samples,
    requests: Samples,
    /// For each table, how many of the k closest to its owner it misses.
    missed: Samples,
    /// Bucket slots that could be filled, and how many are.
    slots: usize,
    filled: usize,
    /// Contacts, and how many of these are down, by bucket.
    contacts: Vec<(u32, u32)>,
    /// As above, of the k closest that each table has.
    closest: (u32, u32),
}

impl Sample {
    fn look_up(&mut self, world: &mut World, count: usize, k: usize) {
        let begin = |world: &mut World| {
            let node = world.random_server();
            let target = world.rng().key();
            (node, Command::FindNode { target }, target)
        };
        drive(world, count, 100.0, begin, |world, done| {
            let truth = closest_others(world, world.contact(done.node), done.note, k);
            match done.outcome() {
                Some(outcome::Closest(found)) => {
                    let right = found
                        .iter()
                        .filter(|contact| truth.contains(contact))
                        .count();
                    self.overlap.push(100.0 * right as f64 / truth.len() as f64);
                    self.exact.push(percent(found == truth));
                }
                None if done.event.is_some() => {
                    self.overlap.push(0.0);
                    self.exact.push(0.0);
                }
                // Its node went down.
                None => return,
            }
            self.requests.push(f64::from(done.query_stats.requests));
        });
    }

    fn read_tables(&mut self, world: &mut World, k: usize) {
        // Sorted, so that the nodes of a bucket are a range.
        let ids: Vec<u64> = world
            .serving()
            .iter()
            .map(|contact| prefix(contact.id.to_key()))
            .collect();
        let mut nodes: Vec<_> = world
            .serving()
            .iter()
            .map(|contact| contact.address.number())
            .collect();
        world.rng().shuffle(&mut nodes);
        for &node in nodes.iter().take(TABLES) {
            let Some(table) = world.kademlia(node).map(kad_core::Kademlia::table) else {
                continue;
            };
            let me = world.contact(node);
            let truth = closest_others(world, me, me.id.to_key(), k);
            let missed = truth
                .iter()
                .filter(|contact| table.get(contact.id).is_none())
                .count();
            self.missed.push(missed as f64);
            for bucket in 0..ids.len().ilog2() + 1 {
                let capacity = table.bucket_capacity();
                if network_size(&ids, prefix(me.id.to_key()), bucket) >= capacity {
                    self.slots += capacity;
                    self.filled += table.bucket_len(bucket).min(capacity);
                }
            }
            let mut known: Vec<_> = table
                .contacts()
                .map(|entry| {
                    let distance = me.id.distance(entry.contact.id.to_key());
                    (distance, !world.serving().contains(entry.contact.id))
                })
                .collect();
            known.sort_unstable();
            for (index, (distance, down)) in known.into_iter().enumerate() {
                let bucket = distance.leading_zeros() as usize;
                if self.contacts.len() <= bucket {
                    self.contacts.resize(bucket + 1, (0, 0));
                }
                count(&mut self.contacts[bucket], down);
                if index < k {
                    count(&mut self.closest, down);
                }
            }
        }
    }

    /// The percentage of nodes that lack at most `missed` of their k closest.
    fn know_all_but(&self, missed: f64) -> f64 {
        100.0 * (1.0 - self.missed.share_from(missed + 1.0))
    }

    fn dead(&self) -> f64 {
        let sum = self
            .contacts
            .iter()
            .fold((0, 0), |sum, bucket| (sum.0 + bucket.0, sum.1 + bucket.1));
        share(sum)
    }

    fn dead_by_bucket(&self) -> Chart {
        let points = self.contacts.iter().enumerate();
        Chart {
            title: "Contacts that are down, by bucket, under churn".into(),
            x: "bucket, 0 is the far half of all nodes".into(),
            y: "% of contacts".into(),
            log_x: false,
            curves: vec![Curve {
                name: "down".into(),
                // Too few samples give no meaningful share.
                points: points
                    .filter(|(_, bucket)| bucket.0 >= 100)
                    .map(|(index, &bucket)| (index as f64, share(bucket)))
                    .collect(),
            }],
        }
    }
}

/// The traffic between measurements.
#[derive(Default)]
struct TrafficMeter {
    traffic: crate::Traffic,
    /// Uptime summed over all nodes, in seconds.
    node_seconds: f64,
}

impl TrafficMeter {
    fn watch(&mut self, world: &mut World, duration: Duration) {
        let before = world.traffic();
        let up = world.serving().len();
        world.run_for(duration);
        self.traffic += world.traffic() - before;
        let mean = (up + world.serving().len()) as f64 / 2.0;
        self.node_seconds += mean * duration.as_secs_f64();
    }

    fn per_node_second(&self, of: u64) -> f64 {
        of as f64 / self.node_seconds
    }
}

fn of_static(report: &mut Report, without_churn: &Sample) {
    let row = |what: &str, unit, result| Row::new(format!("static: {what}"), unit, result);
    report
        .push(row("exact answers", "%", without_churn.exact.mean()).target(Target::AtLeast(99.9)));
    report.push(row("overlap of answers", "%", without_churn.overlap.mean()));
    report.push(row(
        "requests of a lookup",
        "RPCs",
        without_churn.requests.mean(),
    ));
    report.push(
        row(
            "nodes that know all 20",
            "%",
            without_churn.know_all_but(0.0),
        )
        .reference(61.1),
    );
    report.push(
        row(
            "nodes that know 18 of 20",
            "%",
            without_churn.know_all_but(2.0),
        )
        .reference(95.2),
    );
    let fill = 100.0 * without_churn.filled as f64 / without_churn.slots as f64;
    report.push(row("bucket fill", "%", fill).reference(98.0));
}

fn of_churn(report: &mut Report, churned: &Sample, spent: &TrafficMeter) {
    let row = |what: &str, unit, result| Row::new(format!("churn: {what}"), unit, result);
    report.push(row("exact answers", "%", churned.exact.mean()));
    report.push(row("overlap of answers", "%", churned.overlap.mean()));
    report.push(row("requests of a lookup", "RPCs", churned.requests.mean()));
    report.push(row("nodes that know all 20", "%", churned.know_all_but(0.0)).reference(61.1));
    report.push(
        row("nodes that know 18 of 20", "%", churned.know_all_but(2.0))
            .reference(95.2)
            .target(Target::AtLeast(99.0)),
    );
    let fill = 100.0 * churned.filled as f64 / churned.slots as f64;
    report.push(row("bucket fill", "%", fill).reference(98.0));
    report.push(row("dead contacts", "%", churned.dead()));
    report.push(row(
        "dead contacts in bucket 0",
        "%",
        share(churned.contacts.first().copied().unwrap_or_default()),
    ));
    report.push(row(
        "dead among the closest 20",
        "%",
        share(churned.closest),
    ));
    let traffic = &spent.traffic;
    report.push(row(
        "requests of a node",
        "RPCs/min",
        60.0 * spent.per_node_second(traffic.requests),
    ));
    report.push(row(
        "frame bytes of a node",
        "B/s",
        spent.per_node_second(traffic.frame_bytes),
    ));
    report.push(row(
        "QUIC bytes of a node",
        "B/s",
        spent.per_node_second(traffic.quic_bytes()),
    ));
}

/// Nodes of the sorted ids that share exactly `bucket` leading bits with `id`.
fn network_size(ids: &[u64], id: u64, bucket: u32) -> usize {
    let flipped = id ^ (1 << (63 - bucket));
    let low = flipped >> (63 - bucket) << (63 - bucket);
    let high = low | ((1 << (63 - bucket)) - 1);
    ids.partition_point(|&other| other <= high) - ids.partition_point(|&other| other < low)
}

/// The first 64 bits, which no two nodes of a simulation share.
const fn prefix(key: Key) -> u64 {
    key.to_limbs()[0]
}

/// The k running nodes closest to `target`, other than `me`.
fn closest_others(
    world: &World,
    me: Contact<SimAddress>,
    target: Key,
    k: usize,
) -> Vec<Contact<SimAddress>> {
    let mut closest = world.serving().closest(target, k + 1);
    closest.retain(|contact| contact.id != me.id);
    closest.truncate(k);
    closest
}

const fn count(into: &mut (u32, u32), down: bool) {
    into.0 += 1;
    into.1 += down as u32;
}

fn share((all, some): (u32, u32)) -> f64 {
    100.0 * f64::from(some) / f64::from(all)
}

const fn percent(whether: bool) -> f64 {
    if whether { 100.0 } else { 0.0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_population_of_a_bucket_is_the_number_of_ids_with_its_common_prefix_length() {
        let mut rng = crate::SimRng::new(9);
        let mut ids: Vec<u64> = (0..1000).map(|_| rng.next_u64()).collect();
        ids.sort_unstable();
        for &id in ids.iter().step_by(97) {
            for bucket in 0..20 {
                let counted = ids
                    .iter()
                    .filter(|&&other| (id ^ other).leading_zeros() == bucket)
                    .count();
                assert_eq!(network_size(&ids, id, bucket), counted, "bucket {bucket}");
            }
        }
    }
}
