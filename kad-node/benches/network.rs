//! Latencies of lookups, puts and gets among nodes on loopback, before and right after some nodes are killed. Each
//! operation is checked against the known result, and a wrong result fails the benchmark.
//!
//! ```text
//! cargo bench -p kad-node --bench network
//! cargo bench -p kad-node --bench network -- --nodes 100 --store memory
//! ```
#![expect(clippy::print_stdout, reason = "the benchmark prints a report")]

use std::error::Error;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

use clap::{Parser, ValueEnum, value_parser};
use futures::future::{LocalBoxFuture, join_all};
use futures::stream::{self, StreamExt as _};
use kad_core::record::{Content, immutable_key};
use kad_core::{Key, NodeId, Parameters, ReplicaClass};
use kad_node::{Node, PutOptions, WireAddress as _};
use kad_store::{RedbBackend, RedbConfig};

/// Puts and gets in flight.
const CONCURRENCY: usize = 32;

/// Size of a value.
const VALUE_BYTES: usize = 1024;

/// Longest wait for a node to become idle.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Parser)]
struct Args {
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 25, value_parser = value_parser!(u16).range(4..))]
    nodes: u16,
    /// Percentage of the nodes to kill
    #[arg(long, value_name = "PERCENT", default_value_t = 25, value_parser = value_parser!(u8).range(..=50))]
    kill: u8,
    /// Where the nodes store records
    #[arg(long, value_enum, default_value_t = Store::Redb)]
    store: Store,
    /// Number of lookups before the kill
    #[arg(long, value_name = "N", default_value_t = 500, value_parser = value_parser!(u16).range(1..))]
    lookups: u16,
    /// Number of values of 1 KiB to put and get, 32 at a time, before the kill and again right after it
    #[arg(long, value_name = "N", default_value_t = 200, value_parser = value_parser!(u16).range(1..))]
    values: u16,
    /// Ignored; `cargo bench` passes it
    #[arg(long)]
    bench: bool,
}

#[derive(Clone, Copy, ValueEnum)]
enum Store {
    /// In memory
    Memory,
    /// In one database for each node, in a temporary directory
    Redb,
}

/// The results of operations of one kind.
struct Summary {
    count: usize,
    failed: usize,
    p50: Duration,
    p99: Duration,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let args = Args::parse();
    let directory = tempfile::tempdir()?;
    let mut nodes = start(&args, directory.path()).await?;
    let mut failures = 0;
    let mut report = |what: &str, summary: Summary| {
        let Summary {
            count,
            failed,
            p50,
            p99,
        } = summary;
        println!(
            "{what:<8} {} of {count} correct, p50 {p50:.1?}, p99 {p99:.1?}",
            count - failed
        );
        failures += failed;
    };

    println!("{} nodes", nodes.len());
    report("lookups", lookups(&nodes, args.lookups.into()).await);
    let (puts, gets) = puts_then_gets(&nodes, args.values.into()).await;
    report("puts", puts);
    report("gets", gets);

    let killed = nodes.len() * usize::from(args.kill) / 100;
    for node in nodes.split_off(nodes.len() - killed) {
        assert!(node.blackhole(), "QUIC can drop all packets");
    }
    println!("{killed} killed without warning");
    let (puts, gets) = puts_among_gets(&nodes, args.values.into()).await;
    report("puts", puts);
    report("gets", gets);

    join_all(nodes.iter().map(Node::shutdown)).await;
    if failures > 0 {
        return Err(format!("failed operations: {failures}").into());
    }
    Ok(())
}

/// Starts the nodes one after another, and waits until their routing tables are complete.
async fn start(args: &Args, directory: &Path) -> Result<Vec<Node>, Box<dyn Error>> {
    let mut nodes: Vec<Node> = Vec::new();
    for number in 0..args.nodes {
        let listen = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let mut builder = Node::builder().network("bench").listen(listen);
        if let Store::Redb = args.store {
            let path = directory.join(format!("{number}.redb"));
            builder = builder.store(RedbBackend::open(path, &RedbConfig::default())?);
        }
        let node = match nodes.first() {
            None => builder.spawn().await?,
            Some(first) => {
                let node = builder
                    .bootstrap(first.local().address.sockets()[0])
                    .spawn()
                    .await?;
                node.joined().await?;
                wait_until_idle(&node).await?;
                node
            }
        };
        nodes.push(node);
    }
    // A new node enters routing tables only after it has answered their PINGs.
    for node in &nodes {
        wait_until_idle(node).await?;
    }
    Ok(nodes)
}

/// Waits until a node has no queries and no requests in flight.
async fn wait_until_idle(node: &Node) -> Result<(), Box<dyn Error>> {
    let started_at = Instant::now();
    while started_at.elapsed() < IDLE_TIMEOUT {
        let stats = node.stats().await?.core;
        if stats.queries + stats.in_flight == 0 {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Err(format!("a node is still busy after {IDLE_TIMEOUT:?}").into())
}

/// Lookups, one at a time. Each has to return exactly the k closest of the other nodes.
async fn lookups(nodes: &[Node], count: usize) -> Summary {
    let lookup = async |number: usize| {
        let (node, target) = (&nodes[number % nodes.len()], key(number));
        let mut closest: Vec<NodeId> = nodes.iter().map(Node::id).filter(|id| *id != node.id()).collect();
        closest.sort_unstable_by_key(|id| id.distance(target));
        closest.truncate(Parameters::default().k.into());
        let found = node.closest(target).await;
        found.is_ok_and(|found| found.contacts.iter().map(|contact| contact.id).eq(closest))
    };
    measure(count, 1, &|number| Box::pin(lookup(number))).await
}

/// Stores `count` values, and then reads them at other nodes.
async fn puts_then_gets(nodes: &[Node], count: usize) -> (Summary, Summary) {
    let puts = measure(count, CONCURRENCY, &|number| put(nodes, number)).await;
    let gets = measure(count, CONCURRENCY, &|number| get(nodes, number)).await;
    (puts, gets)
}

/// Stores `count` new values while it reads the values of [`puts_then_gets`], so that both run into freshly killed nodes.
async fn puts_among_gets(nodes: &[Node], count: usize) -> (Summary, Summary) {
    let (put, get) = (|number| put(nodes, count + number), |number| get(nodes, number));
    tokio::join!(
        measure(count, CONCURRENCY / 2, &put),
        measure(count, CONCURRENCY / 2, &get)
    )
}

/// Resolves to whether the result was correct.
type Operation<'a> = LocalBoxFuture<'a, bool>;

fn put(nodes: &[Node], number: usize) -> Operation<'_> {
    let node = &nodes[number % nodes.len()];
    Box::pin(async move { node.put(value(number), PutOptions::default()).await.is_ok() })
}

fn get(nodes: &[Node], number: usize) -> Operation<'_> {
    let node = &nodes[(number + nodes.len() / 2) % nodes.len()];
    Box::pin(
        async move { matches!(node.get(key(number)).await, Ok(Some(found)) if found.bytes == value(number)) },
    )
}

fn value(number: usize) -> Vec<u8> {
    format!("{number:VALUE_BYTES$}").into_bytes()
}

fn key(number: usize) -> Key {
    immutable_key(Content::Plain(ReplicaClass::All), &value(number))
}

/// Runs operations number 0 to `count`, which is at least 1.
async fn measure<'a>(count: usize, concurrency: usize, start: &dyn Fn(usize) -> Operation<'a>) -> Summary {
    let timed = stream::iter(0..count).map(async |number| {
        let started_at = Instant::now();
        let is_correct = start(number).await;
        (started_at.elapsed(), is_correct)
    });
    let mut results: Vec<_> = timed.buffer_unordered(concurrency).collect().await;
    results.sort_unstable();
    let percentile = |percent: usize| results[(count * percent).div_ceil(100) - 1].0;
    Summary {
        count,
        failed: results.iter().filter(|(_, is_correct)| !is_correct).count(),
        p50: percentile(50),
        p99: percentile(99),
    }
}
