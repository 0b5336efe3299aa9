//! `testnet`: a demo of Kademlia that checks itself. Nodes in one process join, store a value, look
//! it up, lose a quarter of their number, read the value, and restore its replicas.

mod content;
mod keep;
mod network;
mod route;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Instant;
use std::{fs, io};

use kad_core::{Key, NodeId};
use nix::sys::resource::{Resource, getrlimit, rlim_t};
use serde::Serialize;
use tempfile::TempDir;

use self::content::Content;
use self::network::{Holders, Network};
use self::route::Route;
use crate::AppNode;
use crate::cli::failure::Failure;
use crate::cli::format::counted;
use crate::cli::output::{self, CommandResult, Output};
use crate::cli::run::raise_file_limit;
use crate::cli::signals::Signals;

/// Each node needs a socket, some tasks and up to 20 MB of memory.
const MAX_NODES: i64 = 1_000;

/// Open files of the runtime, and of the commands of `--keep`.
const SPARE_FILES: rlim_t = 64;

#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "\
Examples:
  kad-node testnet
  kad-node testnet color blue --keep
  kad-node testnet --file holiday.jpg --kill 0.5

The nodes have the default settings, and use QUIC on loopback. Nothing stays on the disk when the command ends.
Exit status 0: the data was read back unchanged after the nodes were killed, and its replicas have returned.")]
pub(crate) struct Args {
    /// Key to store, of 1 to 1024 bytes; it needs a VALUE [default: city, with the value Paris]
    #[arg(requires = "value")]
    key: Option<String>,
    /// Its value, of at most 64 KiB
    #[arg(allow_negative_numbers = true)]
    value: Option<String>,
    /// Store this file, of at most 1 GB, instead of a key and a value
    #[arg(long, value_name = "FILE", conflicts_with = "key")]
    file: Option<PathBuf>,
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u16).range(4..=MAX_NODES))]
    nodes: u16,
    /// Share of the nodes to kill, from 0 to 0.5
    #[arg(long, value_name = "SHARE", default_value_t = 0.25, value_parser = share)]
    kill: f64,
    /// Leave the network running, and print commands that use it
    #[arg(long)]
    keep: bool,
}

/// The result for `--json`. Replicas are summed over all records of a file.
#[derive(Serialize)]
struct Report {
    network: String,
    bootstrap: SocketAddr,
    /// With `--keep`, the data directory through which commands reach the first node.
    data: Option<String>,
    nodes: u16,
    killed: usize,
    /// The key in the DHT.
    key: Key,
    bytes: usize,
    records: usize,
    hops: usize,
    replicas_stored: usize,
    replicas_after_kill: usize,
    replicas_after_repair: usize,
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
    let content = signals.interruptible(Content::of(&args)).await?;
    check_file_limit(&args)?;
    let directory = Directory::create().map_err(|error| {
        Failure::usage(format!("a temporary directory cannot be created: {error}"))
            .with_hint("name a writable directory with TMPDIR")
    })?;
    let demo = demonstrate(&args, &content, &directory.path);
    let (report, network) = signals.interruptible(demo).await?;
    let output = Output::json_only(&report);
    signals.interruptible(output.print()).await?;
    if args.keep {
        keep::serve_commands(
            &network,
            &content,
            report.key,
            &directory.path,
            &mut signals,
        )
        .await?;
    }
    // The nodes have nothing to save, and an orderly shutdown would publish a record for each.
    drop(network);
    Ok(Output::default())
}

/// A temporary directory, which is removed also after an error or a signal.
struct Directory {
    path: PathBuf,
    parent: TempDir,
}

impl Directory {
    fn create() -> io::Result<Self> {
        let parent = tempfile::tempdir()?;
        let path = parent.path().join("data");
        fs::create_dir(&path)?;
        Ok(Self { path, parent })
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        // The stores may still be closing, and would write their deleted files again.
        let _ = fs::rename(&self.path, self.parent.path().join("deleted"));
    }
}

/// Raises the limit on open files as far as it can, and fails if that is too low.
fn check_file_limit(args: &Args) -> Result<(), Failure> {
    // The limit that is in effect afterwards decides.
    let _ = raise_file_limit();
    // A node has a socket. With a store on disk, it also has the files of that store.
    let per_node = if args.file.is_some() { 4 } else { 1 };
    let needed = rlim_t::from(args.nodes) * per_node + SPARE_FILES;
    match getrlimit(Resource::RLIMIT_NOFILE) {
        Ok((limit, _)) if limit < needed => Err(Failure::usage(format!(
            "{} nodes need {needed} open files, and the limit is {limit}",
            args.nodes
        ))
        .with_hint("give fewer --nodes, or raise the limit with 'ulimit -n'")),
        _ => Ok(()),
    }
}

/// Runs all steps. Returns their result, and the surviving nodes.
async fn demonstrate(
    args: &Args,
    content: &Content,
    directory: &Path,
) -> Result<(Report, Network), Failure> {
    // A file may be too large for the memory, as the network stores it six times.
    let stores = args.file.is_some().then_some(directory);
    let mut network = join(args.nodes.into(), stores).await?;

    let key = store(&network, content).await?;
    let killed = (f64::from(args.nodes) * args.kill).round() as usize;
    let victims = network.choose_victims(key, killed);
    let reader = network.choose_reader(key, &victims).await?;
    let hops = look_up(&reader, key).await?;

    let (stored, surviving) = kill(&mut network, &victims).await?;
    read(&reader, content, key).await?;
    let repaired = repair(&network, &stored, &surviving).await?;

    let report = Report {
        network: network::name(),
        bootstrap: network::address(&network.nodes()[0]),
        data: args.keep.then(|| directory.display().to_string()),
        nodes: args.nodes,
        killed,
        key,
        bytes: content.bytes().len(),
        records: stored.records(),
        hops,
        replicas_stored: stored.replicas(),
        replicas_after_kill: surviving.replicas(),
        replicas_after_repair: repaired.replicas(),
    };
    Ok((report, network))
}

async fn join(count: usize, stores: Option<&Path>) -> Result<Network, Failure> {
    let step = Step::begin("1. Nodes join").await?;
    let network = Network::start(count, stores).await?;
    step.end(format!(
        "{count} nodes have joined through one bootstrap node, over QUIC on this machine.\n\
         A routing table has {} on average so far.",
        counted(network.mean_contacts().await? as u64, "contact")
    ))
    .await?;
    Ok(network)
}

async fn store(network: &Network, content: &Content) -> Result<Key, Failure> {
    let step = Step::begin("2. A value is stored (STORE)").await?;
    let writer = network.writer();
    let (key, placement) = content.store(writer).await?;
    step.end(format!(
        "Node {} has stored {content}.\n{placement}",
        short_id(writer.id())
    ))
    .await?;
    Ok(key)
}

/// Returns the number of hops to the closest node.
async fn look_up(reader: &AppNode, key: Key) -> Result<usize, Failure> {
    let step = Step::begin("3. A lookup closes in on the key (FIND_NODE)").await?;
    let route = Route::trace(reader, key).await?;
    step.end(route.to_string()).await?;
    Ok(route.hops())
}

/// Returns the holders before the failure, and the holders that are left.
async fn kill(
    network: &mut Network,
    victims: &BTreeSet<NodeId>,
) -> Result<(Holders, Holders), Failure> {
    let step = Step::begin("4. Nodes fail").await?;
    // Both results come from one count. New nodes are still running their first repair, and the
    // replicas that they fetch between two counts would hide the loss.
    let stored = network.holders().await?;
    network.kill(victims);
    let surviving = stored.without(victims);
    let text = if victims.is_empty() {
        "No node was killed.".to_owned()
    } else {
        format!(
            "Killed {} without warning, including the writer.\nReplicas left: {} of {}.",
            counted(victims.len() as u64, "node"),
            surviving.replicas(),
            stored.replicas()
        )
    };
    step.end(text).await?;
    Ok((stored, surviving))
}

async fn read(reader: &AppNode, content: &Content, key: Key) -> Result<(), Failure> {
    let step = Step::begin("5. The value is read (FIND_VALUE)").await?;
    content.verify(reader, key).await?;
    step.end(format!(
        "Node {} has read {content}. Every byte matches.",
        short_id(reader.id())
    ))
    .await
}

/// Returns the holders after the repair.
async fn repair(
    network: &Network,
    stored: &Holders,
    surviving: &Holders,
) -> Result<Holders, Failure> {
    let step = Step::begin("6. The replicas return").await?;
    let repaired = network.repair().await?;
    let mut text = if repaired.replicas() == surviving.replicas() {
        "The remaining nodes have all replicas that they should have.".to_owned()
    } else {
        format!(
            "Nodes ping their contacts and repair their records once an hour. The demo has started \
             that now.\nReplicas: {} before, {} after the repair. No further replica is needed.",
            surviving.replicas(),
            repaired.replicas()
        )
    };
    let lost = stored.records().saturating_sub(repaired.records());
    if lost > 0 {
        text += &format!(
            "\n{} lost all replicas. Readers compute such chunks from the file's parity.",
            counted(lost as u64, "chunk")
        );
    }
    step.end(text).await?;
    Ok(repaired)
}

/// A running step of the demo, whose title has been printed.
struct Step {
    began: Instant,
}

impl Step {
    async fn begin(title: &str) -> Result<Self, Failure> {
        print(title.to_owned()).await?;
        Ok(Self {
            began: Instant::now(),
        })
    }

    /// Prints the result of the step, and its duration.
    async fn end(self, result: String) -> Result<(), Failure> {
        let seconds = self.began.elapsed().as_secs_f64();
        let result = format!("{result} ({seconds:.1} s)");
        let lines = result.lines().map(|line| format!("   {line}\n"));
        print(lines.collect()).await
    }
}

async fn print(text: String) -> Result<(), Failure> {
    if output::is_quiet() {
        return Ok(());
    }
    Output::new((), text).print().await
}

/// The first 8 hexadecimal digits of an id or a key.
fn short_id(id: impl ToString) -> String {
    format!("{:.8}", id.to_string())
}
