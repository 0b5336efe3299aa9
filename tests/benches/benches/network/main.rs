//! Joins, lookups, puts and gets among nodes in one process, over QUIC. Each operation
//! is checked against the known result, and a wrong result fails the benchmark. Processor time is
//! that of all nodes together.
//!
//! ```text
//! cargo bench -p kad-benches --bench network
//! cargo bench -p kad-benches --bench network -- joins --nodes 200 --json
//! ```
#![expect(clippy::print_stdout, reason = "the benchmark prints a report")]

mod commands;
mod network;

use std::error::Error;
use std::time::Duration;

use clap::{Parser, ValueEnum, value_parser};

use self::network::{Network, Read, Setup, Summary};

/// Connections of each node in the scenario `pool`.
const SMALL_POOL: usize = 128;

/// The scenario `pool` reports the most expensive run of this many consecutive joins.
const JOINS_PER_RUN: usize = 50;

/// Lookups that open the connections before rates are measured.
const WARM_UP_LOOKUPS: usize = 200;

/// Operations in flight while latencies are measured: few, so that none waits for a processor.
const LATENCY_CONCURRENCY: usize = 8;

#[derive(Parser)]
struct Args {
    /// What to measure
    #[arg(value_enum, default_value_t = Scenario::Churn)]
    scenario: Scenario,
    /// Number of nodes [default: that of the scenario]
    #[arg(long, value_name = "N", value_parser = value_parser!(u16).range(3..))]
    nodes: Option<u16>,
    /// Operations of each kind [default: 1000 for rates and pair-rates, otherwise 300]
    #[arg(long, value_name = "N", value_parser = value_parser!(u16).range(1..))]
    ops: Option<u16>,
    /// Size of a value in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 1024, value_parser = value_parser!(u16).range(16..))]
    value_size: u16,
    /// Operations in flight, for churn, rates and pair-rates
    #[arg(long, value_name = "N", default_value_t = 32, value_parser = value_parser!(u16).range(1..))]
    concurrency: u16,
    /// Percentage of the nodes to kill [default: 25 for churn, otherwise 15]
    #[arg(long, value_name = "PERCENT", value_parser = value_parser!(u8).range(..=50))]
    kill: Option<u8>,
    /// Give each node its own /24 in 10.128.0.0/9, which must be local addresses; loopback skips
    /// the limits on dials
    #[arg(long)]
    own_subnets: bool,
    /// Print the figures as one JSON object
    #[arg(long)]
    json: bool,
    /// Ignored; `cargo bench` passes it
    #[arg(long)]
    bench: bool,
}

#[derive(Clone, Copy, ValueEnum)]
enum Scenario {
    /// 25 nodes with databases: latencies before and right after some nodes are killed
    Churn,
    /// 100 nodes: operations per second; a put waits for all holders
    Rates,
    /// 100 nodes: puts and gets of key-value pairs per second; a put waits for all holders
    PairRates,
    /// 500 nodes with 128 connections each, which join one at a time: handshakes and their cost
    Pool,
    /// 1000 nodes that join 16 at a time: failures, handshakes until a node is usable, and exact
    /// lookups
    Joins,
    /// 500 nodes: median puts and gets, one at a time, before and after some nodes are killed
    Dead,
    /// 300 young nodes: median and p99 of each operation, and of lookups after some nodes are
    /// killed; `tests/peers/speed.py` adds a round trip
    Latencies,
    /// 120 nodes: the puts and gets that `tests/peers/pairs.py` requests on standard input
    Commands,
}

impl Args {
    fn nodes(&self, default: usize) -> usize {
        self.nodes.map_or(default, usize::from)
    }

    fn ops(&self, default: usize) -> usize {
        self.ops.map_or(default, usize::from)
    }

    fn setup(&self) -> Setup {
        Setup {
            value_size: self.value_size.into(),
            has_databases: false,
            connections: None,
            has_own_subnets: self.own_subnets,
        }
    }
}

/// The figures of a scenario, in the order in which they were measured.
#[derive(Default)]
struct Report {
    figures: Vec<(String, f64)>,
    failed: usize,
}

impl Report {
    fn add(&mut self, name: impl Into<String>, figure: f64) {
        self.figures
            .push((name.into(), (figure * 100.0).round() / 100.0));
    }

    /// Counts the failures of some operations.
    fn check(&mut self, name: &str, summary: &Summary) {
        if summary.failed > 0 {
            eprintln!(
                "error: {} of {} {name} failed",
                summary.failed, summary.count
            );
        }
        self.failed += summary.failed;
    }

    fn add_latencies(&mut self, name: &str, suffix: &str, summary: &Summary) {
        self.check(&format!("{name}s{suffix}"), summary);
        self.add(format!("{name}_ms{suffix}"), millis(summary.p50));
        self.add(format!("{name}_p99_ms{suffix}"), millis(summary.p99));
    }

    fn add_rate(&mut self, name: &str, summary: &Summary) {
        let rate = summary.count as f64 / summary.elapsed.as_secs_f64();
        self.add(format!("{name}s_per_second"), rate);
        self.add_costs(name, summary);
    }

    fn add_costs(&mut self, name: &str, summary: &Summary) {
        self.check(&format!("{name}s"), summary);
        let count = summary.count as f64;
        let cost = &summary.cost;
        self.add(format!("requests_per_{name}"), cost.requests as f64 / count);
        self.add(
            format!("handshakes_per_{name}"),
            cost.handshakes as f64 / count,
        );
        self.add(format!("cpu_ms_per_{name}"), millis(cost.cpu) / count);
    }

    fn print(&self, is_json: bool) {
        if is_json {
            let figures = self.figures.iter().cloned();
            println!("{}", figures.collect::<serde_json::Value>());
        } else {
            for (name, figure) in &self.figures {
                println!("{name:<30} {figure:>10}");
            }
        }
    }
}

fn millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}

type Measured = Result<(), Box<dyn Error>>;

#[tokio::main]
async fn main() -> Measured {
    let args = Args::parse();
    let mut report = Report::default();
    match args.scenario {
        Scenario::Churn => churn(&args, &mut report).await,
        Scenario::Rates => rates(&args, &mut report).await,
        Scenario::PairRates => pair_rates(&args, &mut report).await,
        Scenario::Pool => pool(&args, &mut report).await,
        Scenario::Joins => joins(&args, &mut report).await,
        Scenario::Dead => dead(&args, &mut report).await,
        Scenario::Latencies => latencies(&args, &mut report).await,
        Scenario::Commands => return commands(&args).await,
    }?;
    report.print(args.json);
    match report.failed {
        0 => Ok(()),
        failed => Err(format!("failed operations: {failed}").into()),
    }
}

async fn churn(args: &Args, report: &mut Report) -> Measured {
    let setup = Setup {
        has_databases: true,
        ..args.setup()
    };
    let ops = args.ops(300);
    let concurrency = args.concurrency.into();
    let wait_for_all = false;
    let mut network = Network::start(setup).await?;
    report.check("joins", &network.join(args.nodes(25) - 1, 8).await);
    report.add_latencies("lookup", "", &network.lookups(0..ops, 1).await);
    report.add_latencies(
        "put",
        "",
        &network.puts(0..ops, concurrency, wait_for_all).await,
    );
    report.add_latencies("get", "", &network.gets(0..ops, concurrency).await);
    network.kill(args.kill.unwrap_or(25));
    // At the same time, so that both run into freshly killed nodes.
    let (puts, gets) = tokio::join!(
        network.puts(ops..2 * ops, concurrency.div_ceil(2), wait_for_all),
        network.gets(0..ops, concurrency.div_ceil(2))
    );
    report.add_latencies("put", "_with_dead", &puts);
    report.add_latencies("get", "_with_dead", &gets);
    network.stop().await;
    Ok(())
}

/// Starts a network and opens its connections, with keys that the first `ops` operations do not use.
async fn start_warm_network(
    args: &Args,
    ops: usize,
    report: &mut Report,
) -> Result<Network, Box<dyn Error>> {
    let mut network = Network::start(args.setup()).await?;
    report.check("joins", &network.join(args.nodes(100) - 1, 8).await);
    network.finish_joins().await?;

    let warm_up = network.lookups(ops..ops + WARM_UP_LOOKUPS, 1).await;
    report.check("lookups", &warm_up);
    Ok(network)
}

async fn rates(args: &Args, report: &mut Report) -> Measured {
    let ops = args.ops(1000);
    let concurrency = args.concurrency.into();
    let wait_for_all = true;
    let network = start_warm_network(args, ops, report).await?;

    report.add_rate("lookup", &network.lookups(0..ops, concurrency).await);
    report.add_rate(
        "put",
        &network.puts(0..ops, concurrency, wait_for_all).await,
    );
    report.add_rate("get", &network.gets(0..ops, concurrency).await);
    Ok(())
}

async fn pair_rates(args: &Args, report: &mut Report) -> Measured {
    let ops = args.ops(1000);
    let concurrency = args.concurrency.into();
    let network = start_warm_network(args, ops, report).await?;

    report.add_rate("put", &network.pair_puts(0..ops, concurrency).await);
    for (name, read) in [("first_get", Read::First), ("newest_get", Read::Newest)] {
        report.add_rate(name, &network.pair_gets(0..ops, concurrency, read).await);
    }
    Ok(())
}

async fn pool(args: &Args, report: &mut Report) -> Measured {
    let setup = Setup {
        connections: Some(SMALL_POOL),
        ..args.setup()
    };
    let joins = args.nodes(500) - 1;
    let ops = args.ops(300);
    let mut network = Network::start(setup).await?;
    let mut handshakes = 0;
    let mut most = 0.0_f64;
    for first in (0..joins).step_by(JOINS_PER_RUN) {
        let run = network.join(JOINS_PER_RUN.min(joins - first), 1).await;
        report.check("joins", &run);
        handshakes += run.cost.handshakes;
        most = most.max(run.cost.handshakes as f64 / run.count as f64);
    }
    report.add("handshakes_per_join", handshakes as f64 / joins as f64);
    report.add("max_handshakes_per_join", most);
    let per_handshake =
        |summary: &Summary| millis(summary.cost.cpu) / summary.cost.handshakes.max(1) as f64;
    let lookups = network.lookups(0..ops, 1).await;
    report.add_costs("lookup", &lookups);
    report.add(
        "message_bytes_per_lookup",
        lookups.cost.bytes as f64 / ops as f64,
    );
    report.add("cpu_ms_per_handshake", per_handshake(&lookups));
    let pings = network.pings(0..10 * ops).await;
    report.check("PINGs", &pings);
    report.add("cpu_ms_per_new_peer", per_handshake(&pings));
    Ok(())
}

async fn joins(args: &Args, report: &mut Report) -> Measured {
    let mut network = Network::start(args.setup()).await?;
    let joins = network.join(args.nodes(1000) - 1, 16).await;
    report.add("failed_joins", joins.failed as f64);
    report.add("seconds_for_all_joins", joins.elapsed.as_secs_f64());
    report.add("join_ms", millis(joins.p50));
    report.add("join_p99_ms", millis(joins.p99));
    report.add_costs("join", &joins);
    let handshakes = network.handshakes_until_usable();
    let mean = handshakes.iter().sum::<u64>() as f64 / handshakes.len().max(1) as f64;
    report.add("handshakes_until_usable", mean);
    let most = handshakes.iter().max().copied().unwrap_or_default();
    report.add("max_handshakes_until_usable", most as f64);
    let lookups = network.lookups(0..args.ops(300), 1).await;
    report.check("lookups", &lookups);
    let exact = (lookups.count - lookups.failed) as f64 / lookups.count as f64;
    report.add("exact_lookups_percent", 100.0 * exact);
    Ok(())
}

async fn dead(args: &Args, report: &mut Report) -> Measured {
    let ops = args.ops(300);
    let wait_for_all = false;
    let mut network = Network::start(args.setup()).await?;
    report.check("joins", &network.join(args.nodes(500) - 1, 8).await);
    report.add_latencies("put", "", &network.puts(0..ops, 1, wait_for_all).await);
    report.add_latencies("get", "", &network.gets(0..ops, 1).await);
    network.kill(args.kill.unwrap_or(15));
    // New values, so that the readers have no more connections to the holders than before.
    let values = ops..2 * ops;
    report.add_latencies(
        "put",
        "_with_dead",
        &network.puts(values.clone(), 1, wait_for_all).await,
    );
    report.add_latencies("get", "_with_dead", &network.gets(values, 1).await);
    Ok(())
}

async fn latencies(args: &Args, report: &mut Report) -> Measured {
    let ops = args.ops(300);
    let concurrency = LATENCY_CONCURRENCY;
    let wait_for_all = false;
    let mut network = Network::start(args.setup()).await?;
    let joins = network.join(args.nodes(300) - 1, 16).await;
    report.add_latencies("join", "", &joins);
    // Each kind of operation has keys of its own, so that it finds no connections to their holders.
    let keys = |kind: usize| kind * ops..(kind + 1) * ops;
    report.add_latencies("lookup", "", &network.lookups(keys(0), concurrency).await);
    report.add_latencies(
        "put",
        "",
        &network.puts(keys(1), concurrency, wait_for_all).await,
    );
    report.add_latencies("get", "", &network.gets(keys(1), concurrency).await);

    // Only one kind of operation follows, because it reveals the dead nodes to their peers.
    network.kill(args.kill.unwrap_or(15));
    let lookups = network.lookups(keys(2), concurrency).await;
    report.add_latencies("lookup", "_with_dead", &lookups);
    Ok(())
}

async fn commands(args: &Args) -> Measured {
    let mut network = Network::start(args.setup()).await?;
    let joins = network.join(args.nodes(120) - 1, 16).await;
    if joins.failed > 0 {
        return Err(format!("failed joins: {}", joins.failed).into());
    }
    network.finish_joins().await?;

    tokio::task::block_in_place(|| commands::serve(&network.nodes_by_address()))
}
