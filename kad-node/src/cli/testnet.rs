//! `testnet`: a demo that checks itself. Nodes in one process store values and a file, some of them are killed without
//! notice, and the others read everything back.

mod load;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::ValueEnum;
use futures::future::join_all;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use indicatif::DecimalBytes;
use kad_net::WireAddress as _;
use kad_node::Node;
use kad_node::files::{self, GetFileOptions, PutFileOptions};
use serde_json::json;

use self::load::Summary;
use super::format::millis;
use super::output::{self, CommandResult, Failure, Output};
use super::progress::Progress;
use super::signals::Signals;

/// Each node needs a socket, some tasks and up to 20 MB of memory.
const MAX_NODES: u64 = 1_000;

/// Nodes that join at a time, all through the first.
const MAX_JOINING: usize = 8;

/// Interval between two checks whether a node is idle.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Longest wait for a node to become idle.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Size of the file if none is given.
const DEFAULT_BYTES: usize = 5_000_000;

#[derive(Debug, Clone, clap::Args)]
#[command(
    after_help = "Examples:\n  kad-node testnet\n  kad-node testnet --file holiday.jpg --kill 0.5\n  \
                  kad-node testnet --keep\n\n\
                  Exit status 0: every lookup found the true k closest nodes, and all values and the file were read back \
                  unchanged. Nothing is left on the disk."
)]
pub(crate) struct Args {
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 25, value_parser = clap::value_parser!(u64).range(4..=MAX_NODES))]
    nodes: u64,
    /// File to store [default: 5 MB of random data]
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Share of the nodes to kill, from 0 to 0.5
    #[arg(long, value_name = "SHARE", default_value_t = 0.25, value_parser = share)]
    kill: f64,
    /// Where the nodes store records
    #[arg(long, value_enum, default_value_t = Store::Memory)]
    store: Store,
    /// Number of lookups before the kill
    #[arg(long, value_name = "N", default_value_t = 500, value_parser = clap::value_parser!(u16).range(1..))]
    lookups: u16,
    /// Number of values of 1 KiB to put and get, 32 at a time, before the kill and again right after it
    #[arg(long, value_name = "N", default_value_t = 200, value_parser = clap::value_parser!(u16).range(1..))]
    values: u16,
    /// Leave the network running, and print how to use it
    #[arg(long)]
    keep: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Store {
    /// In memory
    Memory,
    /// In one database for each node, in a temporary directory
    Redb,
}

fn share(text: &str) -> Result<f64, String> {
    let share = text.parse().ok().filter(|share| (0.0..=0.5).contains(share));
    share.ok_or_else(|| "give a number from 0 to 0.5".to_owned())
}

pub(crate) async fn execute(args: Args) -> CommandResult {
    let mut signals = Signals::new()?;
    let data = (args.store == Store::Redb).then(tempfile::tempdir).transpose();
    let data =
        data.map_err(|error| Failure::usage(error).with_hint("name a writable directory with TMPDIR"))?;
    let demo = run(&args, data.as_ref().map(AsRef::as_ref));
    let (mut output, nodes, key) = signals.interruptible(demo).await?;
    if args.keep {
        output.print();
        let (network, peer) = (network_name(), first_address(&nodes));
        let join = format!("--network {network} --bootstrap {peer}");
        output::eprint_line("The network is running. In another terminal:");
        output::eprint_line(&format!("  kad-node put FILE {join}"));
        output::eprint_line(&format!("  kad-node get {key} {join} -o copy"));
        output::eprint_line("Press Ctrl-C to stop it.");
        signals.recv().await;
    }
    join_all(nodes.iter().map(Node::shutdown)).await;
    Ok(output)
}

/// Returns the result, the nodes that run, and the key of the file.
async fn run(args: &Args, data: Option<&Path>) -> Result<(Output, Vec<Node>, String), Failure> {
    let content = match &args.file {
        Some(path) => tokio::fs::read(path).await.map_err(|error| {
            let name = path.display();
            Failure::usage(format!("{name} cannot be read: {error}; give another file"))
        })?,
        None => {
            let mut random = vec![0; DEFAULT_BYTES];
            getrandom::fill(&mut random).map_err(Failure::usage)?;
            random
        }
    };
    if cfg!(debug_assertions) {
        print_step("this build is not optimised; 'cargo run --release -- testnet' shows the real speed");
    }
    let started_at = Instant::now();
    let mut nodes = start(args.nodes as usize, data).await?;
    let join_ms = millis(started_at.elapsed());
    print_step(&format!("{} nodes have joined in {join_ms:.0} ms", nodes.len()));

    let mut errors = Vec::new();
    let mut check = |what: &str, summary: &Summary| {
        print_step(&format!("  {what:<8}{summary}"));
        if summary.failed > 0 {
            errors.push(format!("{} {what} failed", summary.failed));
        }
    };
    let lookups = load::lookups(&nodes, args.lookups.into()).await;
    check("lookups", &lookups);
    let (puts, gets) = load::puts_then_gets(&nodes, args.values.into()).await;
    check("puts", &puts);
    check("gets", &gets);

    let (started_at, total) = (Instant::now(), Some(content.len() as u64));
    let bar = Progress::bytes("storing the file", total);
    let writer = nodes[nodes.len() - 1].files();
    let report = |done: files::Progress| bar.set_bytes(done.bytes, None);
    let put = writer.put(&content[..], PutFileOptions::default(), report);
    let put = put.await.map_err(Failure::new)?;
    let put_ms = millis(started_at.elapsed());
    drop(bar);
    print_step(&format!(
        "{} were stored in {put_ms:.0} ms: {} chunks, each at {} nodes or more",
        DecimalBytes(put.bytes),
        put.chunks,
        put.min_replicas
    ));

    // The first node stays, since it is the bootstrap node of the others.
    let killed = (nodes.len() as f64 * args.kill).round() as usize;
    for node in nodes.drain(1..=killed) {
        // The node stops sending before it is dropped, so that its peers are not notified. This returns false only
        // without QUIC.
        let _ = node.blackhole();
    }
    print_step(&format!("{killed} nodes were killed without notice"));
    let (puts_after_kill, gets_after_kill) = load::puts_among_gets(&nodes, args.values.into()).await;
    check("puts", &puts_after_kill);
    check("gets", &gets_after_kill);

    let started_at = Instant::now();
    let bar = Progress::bytes("reading the file", total);
    let (mut copy, reader) = (Vec::new(), nodes[nodes.len() / 2].files());
    let report = |done: files::Progress| bar.set_bytes(done.bytes, None);
    match reader
        .get(put.key, &mut copy, GetFileOptions::default(), report)
        .await
    {
        Err(error) => errors.push(format!("the file could not be read back: {error}")),
        Ok(_) if copy != content => errors.push("the file that was read back differs".to_owned()),
        Ok(_) => {}
    }
    let error = (!errors.is_empty()).then(|| errors.join("; "));
    let get_ms = millis(started_at.elapsed());
    drop(bar);
    let text = match &error {
        None => format!("the others returned the file unchanged in {get_ms:.0} ms"),
        Some(error) => format!("FAILED: {error}"),
    };
    let key = put.key.to_string();
    let fields = json!({
        "ok": error.is_none(),
        "error": error,
        "nodes": args.nodes,
        "killed": killed,
        "join_ms": join_ms,
        "lookups": lookups,
        "puts": puts,
        "gets": gets,
        "puts_after_kill": puts_after_kill,
        "gets_after_kill": gets_after_kill,
        "key": key,
        "bytes": put.bytes,
        "chunks": put.chunks,
        "copies": put.min_replicas,
        "put_ms": put_ms,
        "get_ms": get_ms,
    });
    Ok((Output::new(fields, text).failed_if(error.is_some()), nodes, key))
}

/// Prints a step of the demo.
fn print_step(text: &str) {
    if !output::is_quiet() {
        output::print_line(text);
    }
}

/// The name of the network, which differs between test networks on one machine.
fn network_name() -> String {
    format!("testnet-{}", std::process::id())
}

/// The address of the first node.
fn first_address(nodes: &[Node]) -> SocketAddr {
    nodes[0].local().address.sockets()[0]
}

async fn start(count: usize, data: Option<&Path>) -> Result<Vec<Node>, Failure> {
    let bar = Progress::items("starting nodes", count);
    let builder = |number: usize| {
        let listen = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let builder = Node::builder().network(network_name()).listen(listen);
        match data {
            Some(data) => builder.data(data.join(number.to_string())),
            None => builder,
        }
    };
    let mut nodes = vec![builder(0).spawn().await?];
    let peer = first_address(&nodes);
    let joining = (1..count).map(|number| {
        let builder = builder(number).bootstrap(peer);
        async move {
            let node = builder.spawn().await?;
            node.joined().await?;
            // Its far buckets are still filling. Without this wait the handshakes of ever more nodes pile up, until
            // PINGs time out and lookups skip living peers: with 100 nodes on two cores, in 3 of 8 runs.
            wait_until_idle(&node).await?;
            Ok::<_, Failure>(node)
        }
    });
    let mut joining = stream::iter(joining).buffered(MAX_JOINING);
    while let Some(node) = joining.try_next().await? {
        nodes.push(node);
        bar.set_count(nodes.len(), count);
    }
    // A new node enters routing tables only after it has answered their PINGs.
    for node in &nodes {
        wait_until_idle(node).await?;
    }
    Ok(nodes)
}

/// Waits until a node has no queries and no requests in flight.
async fn wait_until_idle(node: &Node) -> Result<(), Failure> {
    let started_at = Instant::now();
    loop {
        let stats = node.stats().await?.core;
        if stats.queries + stats.in_flight == 0 || started_at.elapsed() >= IDLE_TIMEOUT {
            return Ok(());
        }
        tokio::time::sleep(IDLE_POLL_INTERVAL).await;
    }
}
