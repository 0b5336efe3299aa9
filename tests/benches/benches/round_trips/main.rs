//! The round trips of each operation among whole nodes, in virtual time.
//!
//! ```text
//! cargo bench -p kad-benches --bench round_trips -- --nodes 120,1000 --dead 0,15
//! cargo bench -p kad-benches --bench round_trips -- --nodes 3,5,20 --dead 49 --cluster
//! cargo bench -p kad-benches --bench round_trips -- --load 100,1000,10000
//! ```
//!
//! The network is idle for 20 minutes. Then some nodes
//! die, and directly afterwards each surviving node runs its first operation. It repeats that
//! operation a few seconds later. Links have no limit, and processing takes no time.
#![allow(clippy::print_stdout)]

mod operation;

use std::collections::BTreeMap;
use std::time::Duration;

use clap::{Parser, ValueEnum as _};
use futures::future::join_all;
use futures::stream::{self, StreamExt as _};
use kad_node::testing::{self, Network};
use kad_node::{NetworkKind, Node, topic_key};

use self::operation::{Operation, VALUE};

const ROUND_TRIP: Duration = Duration::from_millis(100);

/// The time after an operation in which its background requests are counted.
const AFTERMATH: Duration = Duration::from_secs(3);

/// The fewest nodes that run the same operation. A larger network runs several operations.
const NODES_PER_OPERATION: usize = 60;

/// Concurrent single calls, with which a bulk call is compared: the limit of a node.
const CONCURRENT_CALLS: usize = 256;

#[derive(Parser)]
struct Arguments {
    /// Sizes of the network
    #[arg(long, value_delimiter = ',', default_value = "120")]
    nodes: Vec<usize>,
    /// Percentages of nodes that die, rounded down to whole nodes
    #[arg(long, value_delimiter = ',', default_value = "0,15")]
    dead: Vec<usize>,
    /// Number of networks for each row
    #[arg(long, default_value_t = 5)]
    seeds: u64,
    /// Minutes for which the network is idle
    #[arg(long, default_value_t = 20)]
    idle: u64,
    /// Run a cluster instead of an open network
    #[arg(long)]
    cluster: bool,
    /// Operations to measure [default: all]
    #[arg(long, value_delimiter = ',')]
    operations: Vec<Operation>,
    /// Instead, let one node write and another node read these numbers of pairs
    #[arg(long, value_delimiter = ',')]
    load: Vec<usize>,
    /// Set by `cargo bench`
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Clone, Copy)]
struct Scenario {
    nodes: usize,
    dead: usize,
    kind: NetworkKind,
    idle: Duration,
    seeds: u64,
}

impl Scenario {
    /// Returns the nodes in a random order. The first nodes are the nodes that will die.
    async fn start(self, network: &Network) -> Vec<Node> {
        network.set_latency(ROUND_TRIP / 2..=ROUND_TRIP / 2);
        let builder = Node::builder().network_kind(self.kind);
        let mut nodes = network.start_many(self.nodes, builder).await.unwrap();
        nodes.sort_by_cached_key(|node| topic_key(node.id().to_bytes()));
        nodes
    }

    async fn idle_and_kill(self, network: &Network, nodes: &[Node]) {
        network.sleep(self.idle).await;
        for node in &nodes[..self.dead] {
            network.disconnect(node);
        }
    }
}

struct Sample {
    round_trips: f64,
    requests: f64,
    is_right: bool,
}

async fn measure(network: &Network, node: &Node, call: impl Future<Output = bool>) -> Sample {
    let requests = async || node.diagnostics().stats().await.unwrap().core.requests_sent;
    let before = requests().await;
    let started = network.elapsed();

    let is_right = call.await;
    let round_trips = (network.elapsed() - started).div_duration_f64(ROUND_TRIP);

    network.sleep(AFTERMATH).await;
    Sample {
        round_trips,
        requests: (requests().await - before) as f64,
        is_right,
    }
}

/// Gives each surviving node one of the operations. Returns its first and its repeated sample.
async fn run_operations(
    network: &Network,
    scenario: Scenario,
    operations: &[Operation],
) -> Vec<(Operation, [Sample; 2])> {
    let nodes = scenario.start(network).await;
    let alive = &nodes[scenario.dead..];
    let tasks = || alive.iter().zip(operations.iter().cycle()).enumerate();

    let writer = |number: usize| &alive[(number + 1) % alive.len()];
    join_all(tasks().map(|(number, (_, operation))| operation.prepare(writer(number), number)))
        .await;
    scenario.idle_and_kill(network, &nodes).await;

    let runs = tasks().map(async |(number, (node, &operation))| {
        let first = measure(network, node, operation.run(node, number, alive)).await;
        let repeated = measure(network, node, operation.run(node, number, alive)).await;
        (operation, [first, repeated])
    });
    join_all(runs).await
}

fn print_operations(scenario: Scenario, operations: &[Operation]) {
    let mut rows: BTreeMap<Operation, Vec<[Sample; 2]>> = BTreeMap::new();
    for seed in 1..=scenario.seeds {
        for group in operations.chunks((scenario.nodes / NODES_PER_OPERATION).max(1)) {
            let run = async |network| run_operations(&network, scenario, group).await;
            for (operation, samples) in testing::run(seed, run) {
                rows.entry(operation).or_default().push(samples);
            }
        }
    }

    println!(
        "| operation | round trips, p50 | p99 | requests | repeated, p50 | p99 | requests | wrong |"
    );
    println!("|---|--:|--:|--:|--:|--:|--:|--:|");
    for (operation, samples) in rows {
        print!("| {operation} |");
        for run in 0..2 {
            let round_trips = samples.iter().map(|runs| runs[run].round_trips);
            let requests = samples.iter().map(|runs| runs[run].requests);
            print!(
                " {:.1} | {:.1} | {:.0} |",
                percentile(round_trips.clone(), 50),
                percentile(round_trips, 99),
                percentile(requests, 50)
            );
        }
        let wrong = samples.iter().flatten().filter(|sample| !sample.is_right);
        println!(" {} of {} |", wrong.count(), 2 * samples.len());
    }
}

/// Returns the samples of the write and of the read.
async fn run_load(
    network: &Network,
    scenario: Scenario,
    pairs: usize,
    is_bulk: bool,
) -> [Sample; 2] {
    let nodes = scenario.start(network).await;
    scenario.idle_and_kill(network, &nodes).await;
    let writer = &nodes[scenario.dead];
    let reader = &nodes[scenario.nodes - 1];
    let keys = || (0..pairs).map(|number| number.to_string());

    let write = async {
        if is_bulk {
            return writer
                .put_many(keys().map(|key| (key, VALUE)))
                .await
                .is_ok();
        }
        let puts = stream::iter(keys()).map(|key| writer.put(key, VALUE));
        puts.buffer_unordered(CONCURRENT_CALLS)
            .all(async |put| put.is_ok())
            .await
    };
    let read = async {
        if is_bulk {
            let mut found = 0;
            let read = reader.get_many(keys(), |one| {
                found += usize::from(matches!(one.outcome, Ok(Some(_))));
            });
            return read.await.is_ok() && found == pairs;
        }
        let gets = stream::iter(keys()).map(|key| reader.get(key));
        gets.buffer_unordered(CONCURRENT_CALLS)
            .all(async |get| matches!(get, Ok(Some(_))))
            .await
    };
    [
        measure(network, writer, write).await,
        measure(network, reader, read).await,
    ]
}

fn print_loads(scenario: Scenario, loads: &[usize]) {
    println!("| pairs | calls | puts a second | requests each | gets a second | requests each |");
    println!("|--:|---|--:|--:|--:|--:|");
    for &pairs in loads {
        for (calls, is_bulk) in [("bulk", true), ("single", false)] {
            let run = async |network| run_load(&network, scenario, pairs, is_bulk).await;
            let samples = Vec::from_iter((1..=scenario.seeds).map(|seed| testing::run(seed, run)));
            assert!(
                samples.iter().flatten().all(|sample| sample.is_right),
                "a pair was not stored or not found"
            );

            print!("| {pairs} | {calls} |");
            for call in 0..2 {
                let round_trips =
                    percentile(samples.iter().map(|calls| calls[call].round_trips), 50);
                let requests = percentile(samples.iter().map(|calls| calls[call].requests), 50);
                let seconds = round_trips * ROUND_TRIP.as_secs_f64();
                print!(
                    " {:.0} | {:.1} |",
                    pairs as f64 / seconds,
                    requests / pairs as f64
                );
            }
            println!();
        }
    }
}

/// By the nearest rank.
fn percentile(values: impl Iterator<Item = f64>, percent: usize) -> f64 {
    let mut values = Vec::from_iter(values);
    values.sort_by(f64::total_cmp);
    values[(values.len() * percent).div_ceil(100) - 1]
}

fn main() {
    let mut arguments = Arguments::parse();
    if arguments.operations.is_empty() {
        arguments.operations = Operation::value_variants().to_vec();
    }
    // `cargo test` only checks that the benchmark works.
    if !arguments.bench {
        arguments.nodes = vec![8];
        arguments.seeds = 1;
    }

    for &nodes in &arguments.nodes {
        for percent in &arguments.dead {
            let scenario = Scenario {
                nodes,
                dead: nodes * percent / 100,
                kind: if arguments.cluster {
                    NetworkKind::Cluster
                } else {
                    NetworkKind::Open
                },
                idle: Duration::from_mins(arguments.idle),
                seeds: arguments.seeds,
            };
            println!("\n{nodes} nodes, {} dead\n", scenario.dead);
            if arguments.load.is_empty() {
                print_operations(scenario, &arguments.operations);
            } else {
                print_loads(scenario, &arguments.load);
            }
        }
    }
}
