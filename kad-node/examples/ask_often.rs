//! Sends repeated requests to one node and prints its response times, as a peer with that node in its table sees them.
//!
//! `cargo run -p kad-node --example ask_often -- --count 100 --every 20 ID@HOST:PORT`
//!
//! Prints one line of JSON: the number of answers, and their median and 99th percentile in milliseconds. The NAT tests
//! run it against a node that relays at the same time.

#![allow(clippy::print_stdout)] // Examples print their results.

use std::error::Error;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use clap::Parser;
use kad_core::Key;
use kad_node::{ModePolicy, Node, Peer};
use serde_json::json;

/// Sends repeated FIND_NODE requests to one node.
#[derive(Debug, Parser)]
struct Args {
    /// The name of the network.
    #[arg(long, default_value = "public")]
    network: String,
    /// Number of requests.
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    count: u32,
    /// Interval between requests in milliseconds; a slow answer delays the next request.
    #[arg(long, default_value_t = 20)]
    every: u64,
    /// The node to ask.
    #[arg(value_name = "ID@HOST:PORT")]
    peer: Peer,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let args = Args::parse();
    let node = Node::builder()
        .network(&args.network)
        .mode(ModePolicy::Client)
        .listen(SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)))
        .bootstrap(args.peer.clone())
        .spawn()
        .await?;
    node.joined().await?;
    let contact = node.identify(&args.peer).await?;
    let mut ticks = tokio::time::interval(Duration::from_millis(args.every.max(1)));
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut latencies = Vec::new();
    let mut failed = 0_u32;
    for number in 0..args.count {
        ticks.tick().await;
        // Targets from the whole id space, so that answers come from different buckets.
        let target = Key::from_bytes(*blake3::hash(&number.to_be_bytes()).as_bytes());
        let began = Instant::now();
        match node.ask_closest(contact.clone(), target).await {
            Ok(_) => latencies.push(began.elapsed()),
            Err(_) => failed += 1,
        }
    }
    latencies.sort_unstable();
    let at = |percent: usize| {
        let rank = (latencies.len() * percent).div_ceil(100).saturating_sub(1);
        latencies.get(rank).map(|latency| latency.as_secs_f64() * 1000.0)
    };
    let (p50, p99) = (at(50), at(99));
    println!(
        "{}",
        json!({ "answers": latencies.len(), "failed": failed, "p50_ms": p50, "p99_ms": p99 })
    );
    node.shutdown().await?;
    Ok(())
}
