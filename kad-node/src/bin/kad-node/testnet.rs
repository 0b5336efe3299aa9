//! `testnet`: a demo that checks itself. Nodes in one process store a file, some nodes are killed
//! without warning, and a surviving node reads the file back.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Instant;

use futures::future::join_all;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use indicatif::DecimalBytes;
use kad_core::Key;
use kad_net::WireAddress as _;
use kad_node::api::types::Code;
use kad_node::files::{self, GetFileOptions, PutFileOptions};
use kad_node::{Builder, Node, PutOptions, QuicLimits};
use kad_store::{RedbBackend, RedbConfig};
use serde_json::json;

use crate::failure::Failure;
use crate::format::counted;
use crate::output::{self, CommandResult, Output};
use crate::progress::Progress;
use crate::signals::Signals;

/// Each node needs a socket, an open file, some tasks and up to 20 MB of memory.
const MAX_NODES: u64 = 1_000;

/// Nodes that join at a time, all through the first.
const MAX_JOINING: usize = 8;

/// Size of the file if none is given.
const DEFAULT_BYTES: usize = 5_000_000;

#[derive(Debug, Clone, clap::Args)]
#[command(
    after_help = "Examples:\n  kad-node testnet\n  kad-node testnet --file holiday.jpg --kill 0.5\n  \
                  kad-node testnet --keep\n\n\
                  Exit status 0: the file was read back unchanged after the nodes were killed. The nodes store their \
                  records in a temporary directory, which is removed when the command ends."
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
    /// Leave the network running, and print how to use it
    #[arg(long)]
    keep: bool,
}

fn share(text: &str) -> Result<f64, String> {
    let share = text
        .parse()
        .ok()
        .filter(|share| (0.0..=0.5).contains(share));
    share.ok_or_else(|| "give a number from 0 to 0.5".to_owned())
}

pub(crate) async fn execute(args: Args) -> CommandResult {
    let mut signals = Signals::new()?;
    // Dropping it removes the directory, also after an error or a signal.
    let directory = tempfile::tempdir().map_err(|error| {
        Failure::usage(format!("a temporary directory cannot be created: {error}"))
            .with_hint("name a writable directory with TMPDIR")
    })?;
    let (mut output, nodes, key) = signals.interruptible(run(&args, directory.path())).await?;
    if args.keep {
        signals
            .interruptible(std::mem::take(&mut output).print())
            .await?;
        // After `cargo run`, the program is not in the PATH.
        let program = std::env::args_os()
            .next()
            .unwrap_or_else(|| "kad-node".into());
        let program = program.display();
        let network = network_name();
        let peer = first_address(&nodes);
        let join = format!("--network {network} --bootstrap {peer}");
        output::eprint_line("The network is running. In another terminal:");
        output::eprint_line(&format!("  {program} put FILE {join}"));
        output::eprint_line(&format!("  {program} get {key} {join} -o copy"));
        output::eprint_line("Press Ctrl-C to stop it.");
        signals.recv().await;
    }
    join_all(nodes.iter().map(Node::shutdown)).await;
    Ok(output)
}

/// Returns the result, the surviving nodes, and the key of the file.
async fn run(args: &Args, directory: &Path) -> Result<(Output, Vec<Node>, Key), Failure> {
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
    let started_at = Instant::now();
    let mut nodes = start(args.nodes as usize, directory).await?;
    print_step(format!(
        "started {} nodes on this machine in {:.1} s",
        args.nodes,
        started_at.elapsed().as_secs_f64()
    ))
    .await?;

    let started_at = Instant::now();
    let total = Some(content.len() as u64);
    let bar = Progress::bytes("storing the file", total);
    let writer = nodes[nodes.len() - 1].files();
    let report = |done: files::Progress| bar.set_bytes(done.bytes, None);
    // No copy may still be on its way when the writer is killed.
    let options = PutFileOptions::default().put(PutOptions::default().wait_for_all(true));
    let put = writer.put(&content[..], options, report).await;
    let put = put.map_err(|error| {
        Failure::new(
            Code::Internal,
            format!("the file could not be stored: {error}"),
        )
    })?;
    drop(bar);
    print_step(format!(
        "stored a file of {} in {:.1} s: {}, each on at least {}",
        DecimalBytes(put.bytes),
        started_at.elapsed().as_secs_f64(),
        counted(put.chunks, "chunk"),
        counted(put.min_replicas as u64, "node")
    ))
    .await?;

    // The writer is the last node. The first node survives: it is the reader, and the bootstrap
    // node for `--keep`.
    let killed = (nodes.len() as f64 * args.kill).round() as usize;
    for node in nodes.split_off(nodes.len() - killed) {
        // The node stops sending before it is dropped, so that its peers are not notified. This
        // returns false only without QUIC.
        let _ = node.blackhole();
    }
    if killed > 0 {
        print_step(format!(
            "killed {killed} of the {} nodes without warning, including the node that uploaded the \
             file",
            args.nodes
        ))
        .await?;
    }

    let started_at = Instant::now();
    let bar = Progress::bytes("reading the file", total);
    let mut copy = Vec::new();
    let reader = nodes[0].files();
    let report = |done: files::Progress| bar.set_bytes(done.bytes, None);
    let get = reader
        .get(put.key, &mut copy, GetFileOptions::default(), report)
        .await;
    get.map_err(|error| {
        Failure::new(
            Code::Internal,
            format!("the file could not be read back: {error}"),
        )
    })?;
    drop(bar);
    if copy != content {
        return Err(Failure::new(
            Code::Internal,
            "the file that was read back differs from the original",
        ));
    }
    let text = format!(
        "read the file back at another node in {:.1} s: every byte matches",
        started_at.elapsed().as_secs_f64()
    );
    let fields = json!({
        "nodes": args.nodes,
        "killed": killed,
        "key": put.key.to_string(),
        "bytes": put.bytes,
        "chunks": put.chunks,
        "copies": put.min_replicas,
    });
    Ok((Output::new(fields, text), nodes, put.key))
}

/// Prints a step of the demo.
async fn print_step(text: String) -> Result<(), Failure> {
    if output::is_quiet() {
        Ok(())
    } else {
        Output::new((), text).print().await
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

/// A node on loopback, with its store in `directory`.
///
/// The node has no data directory: it would save its contacts there in the background, while the
/// directory is removed.
fn builder(number: usize, directory: &Path) -> Result<Builder, Failure> {
    let path = directory.join(format!("{number}.redb"));
    let store = RedbBackend::open(&path, &RedbConfig::default()).map_err(|error| {
        Failure::usage(format!("{} cannot be created: {error}", path.display()))
    })?;
    let listen = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    Ok(Node::builder()
        .network(network_name())
        .listen(listen)
        // All nodes share the memory of one machine.
        .quic_limits(QuicLimits::default())
        .store(store))
}

async fn start(count: usize, directory: &Path) -> Result<Vec<Node>, Failure> {
    let bar = Progress::items("starting nodes", count);
    let mut nodes = vec![builder(0, directory)?.spawn().await?];
    let peer = first_address(&nodes);
    let joining = (1..count).map(async |number| {
        let node = builder(number, directory)?.bootstrap(peer).spawn().await?;
        node.joined().await?;
        Ok::<_, Failure>(node)
    });
    let mut joining = stream::iter(joining).buffered(MAX_JOINING);
    while let Some(node) = joining.try_next().await? {
        nodes.push(node);
        bar.set_count(nodes.len(), count);
    }
    Ok(nodes)
}
