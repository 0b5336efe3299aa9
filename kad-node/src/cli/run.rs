//! `run`: a node that runs until a signal stops it.

mod announce;
mod control;
mod metrics;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use kad_core::{Key, NetworkId, UnixTime};
use kad_node::files::pinned::{PinError, PinnedFiles};
use kad_node::{DenyList, JoinError, Mdns, Node, RoleChoice};
use serde_json::{Map, json};
use tokio::signal::unix::{Signal, SignalKind};
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use self::control::Control;
use super::arguments::{JoinArgs, read_key};
use super::config::{Role, Table};
use super::control::named;
use super::forward::serve::ForwardArgs;
use super::log::{Log, LogFormat};
use super::parse::{parse_duration, parse_listen};
use super::pinner::{Pinner, Pins};
use super::reply::{self, Answer, Failure};
use super::signals::{Stop, listen_to};
use super::status::Running;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  kad-node run --listen 0.0.0.0:4000 --data /var/lib/kad-node\n  \
                  kad-node run --listen 0.0.0.0:0 --bootstrap 192.0.2.7:4000\n  \
                  kad-node run --mainline --network NAME --data /var/lib/kad-node\n  \
                  kad-node run --config /etc/kad-node.toml --log-format json\n\n\
                  SIGINT or SIGTERM stops the node, which saves its data and hands its records over; a second signal ends it \
                  at once. SIGHUP reloads the deny list. With --json, the first line of standard output has the id, the \
                  addresses and the network, and the last line has what was saved, and which records were refused."
)]
pub(crate) struct Args {
    /// Address to listen on, at most one IPv4 and one IPv6; port 0 is any free port [default: 0.0.0.0:0 and [::]:0]
    #[arg(long, value_name = "ADDR", value_parser = parse_listen)]
    listen: Vec<SocketAddr>,
    /// Directory for identity, records and contacts; created if it does not exist [default: KAD_DATA, or that of the
    /// config file; without one, nothing is saved]
    #[arg(long, value_name = "DIR")]
    pub(crate) data: Option<PathBuf>,
    /// Key file to use as this node's identity [default: the one in the data directory, or a new one]
    #[arg(long = "identity", alias = "key", value_name = "FILE")]
    key: Option<PathBuf>,
    /// Server or client mode; `auto` becomes a server once other nodes can reach this one [default: that of the config
    /// file, or auto]
    #[arg(long, value_enum, value_name = "ROLE")]
    role: Option<Role>,
    /// Routing table size: `kademlia`, or `full` to know every node and look up in one hop [default: that of the config
    /// file, or kademlia]
    #[arg(long, value_enum, value_name = "MODE")]
    table: Option<Table>,
    /// Do not store records for other nodes; routing continues
    #[arg(long, alias = "store-nothing")]
    no_store: bool,
    /// Deny list: a file of keys and publishers that this node does not serve; reloaded on SIGHUP
    #[arg(long, value_name = "FILE")]
    deny: Option<PathBuf>,
    /// Print the status at this interval, for example 60s
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    report: Option<Duration>,
    /// Serve metrics for Prometheus at http://ADDR/metrics; anyone who reaches the address can read them [default: that of
    /// the config file]
    #[arg(long, value_name = "ADDR", value_parser = parse_listen)]
    metrics: Option<SocketAddr>,
    /// Format of the log on standard error
    #[arg(long, value_enum, default_value_t = LogFormat::Text)]
    log_format: LogFormat,
    /// Do not publish this node's addresses; it can then be found only in server mode
    #[arg(long, alias = "no-card")]
    no_peer_record: bool,
    /// Do not relay traffic for nodes behind NATs
    #[arg(long)]
    no_relay: bool,
    /// Do not ask the router for a port mapping
    #[arg(long)]
    no_port_mapping: bool,
    #[command(flatten)]
    forward: ForwardArgs,
    #[command(flatten)]
    pub(crate) join: JoinArgs,
    /// Use mDNS on loopback too [default: only if other machines can reach this node]
    #[arg(long, conflicts_with = "no_mdns")]
    mdns: bool,
}

impl Args {
    /// Whether an option says how the node itself runs.
    pub(crate) fn has_node_options(&self) -> bool {
        let has_switch =
            self.no_store || self.no_peer_record || self.no_relay || self.no_port_mapping || self.mdns;
        let has_file = self.key.is_some() || self.deny.is_some();
        let has_address = !self.listen.is_empty() || self.metrics.is_some();
        has_switch
            || self.forward.is_given()
            || has_file
            || has_address
            || self.role.is_some()
            || self.table.is_some()
            || self.report.is_some()
    }
}

/// The signal to a process that writes beyond its limit on file sizes. It is 25 on all systems but MIPS.
const SIGXFSZ: i32 = 25;

/// Runs a node that pins these files, and those that its data directory pins already.
pub(crate) async fn execute(args: Args, pin: Vec<Key>) -> Result<Answer, Failure> {
    let file = args.join.network.config()?;
    let _log = Log::of_daemon(args.log_format, &file.log)?;
    // Signals are caught from here on.
    let mut stop = Stop::of_daemon()?;
    let hangup = listen_to(SignalKind::hangup())?;
    // The write fails, and the process goes on.
    let _too_large = listen_to(SignalKind::from_raw(SIGXFSZ))?;

    let network = args.join.network.name(&file);
    let data = named(args.data.as_ref()).or_else(|| file.data.clone());
    if !pin.is_empty() {
        let data = data.as_ref().ok_or_else(|| {
            Failure::usage("pinned files are stored in a data directory; give one with --data DIR")
        })?;
        // A list that does not fit is refused before the node starts.
        let network = NetworkId::new(&network, &file.parameters);
        PinnedFiles::open(data, network)?.new_of(pin.iter().copied())?;
    }
    let listen = if args.listen.is_empty() {
        file.listen.clone()
    } else {
        args.listen
    };
    let forward = args.forward.or(&file);
    forward.check()?;
    let role = args.role.unwrap_or(file.role).into();
    let membership = args.join.network.membership(&file);
    let mdns = if args.mdns { Mdns::Always } else { Mdns::Auto };
    let peer_record = file.peer_record && !args.no_peer_record;
    let is_in_mainline = peer_record && role != RoleChoice::Client && args.join.mainline(&file);
    let mut builder = (args.join.builder(&file)?)
        .role(role)
        .table(file.table(args.table.unwrap_or(file.table)))
        .stores(!args.no_store)
        .peer_record(peer_record)
        .relay(file.relay && !args.no_relay)
        .port_mapping(file.port_mapping && !args.no_port_mapping)
        .mdns(args.join.mdns(&file, mdns));
    for address in &listen {
        builder = builder.listen(*address);
    }
    if let Some(path) = args.key.as_ref().or(file.key.as_ref()) {
        builder = builder.keypair(read_key(path)?);
    }
    let deny = args.deny.or_else(|| file.deny.clone());
    if let Some(path) = &deny {
        builder = builder.deny(DenyList::read(path)?);
    }
    match &data {
        Some(directory) => builder = builder.data(directory),
        None => tracing::info!("no data directory is given: identity, records and contacts are not saved"),
    }
    // A port in use is reported before the node starts.
    let metrics = match args.metrics.or(file.metrics) {
        Some(address) => Some(metrics::listen(address).await?),
        None => None,
    };
    let node = tokio::select! {
        spawned = builder.spawn() => spawned?,
        signal = stop.signal() => return Err(Failure::ended_by(signal)),
    };
    let mut tasks = JoinSet::new();
    let started = async {
        forward.serve(&node)?;
        announce::announce(&node, &network, &listen, is_in_mainline);
        tasks.spawn(watch_joining(node.clone()));
        tasks.spawn(reload(node.clone(), deny, hangup));
        let running = Running {
            node: node.clone(),
            role,
            data: data.clone(),
            started: Instant::now(),
        };
        if let Some(listener) = metrics {
            tasks.spawn(metrics::serve(listener, running.clone()));
        }
        if let Some(every) = args.report {
            tasks.spawn(report(running.clone(), every));
        }
        if let Some(data) = &data {
            let pins = open_pins(&node, data, pin)?;
            let control = Control {
                running,
                membership,
                k: usize::from(file.parameters.k),
                pins: pins.clone(),
            };
            tasks.spawn(control.serve(data.clone()));
            if let Some(pins) = pins {
                let pinner = Pinner {
                    node: node.clone(),
                    pins,
                    max_bytes: file.limits().max_own_bytes,
                };
                tasks.spawn(pinner.run());
            }
        }
        wait_for_stop(&node, stop.wait()).await
    };
    let outcome = started.await;
    // No other line may follow the last one, which reports the end.
    tasks.shutdown().await;
    if let Err(failure) = outcome {
        // This saves what can be saved.
        let _ = node.shutdown().await;
        return Err(failure);
    }
    tracing::info!("stopping; a second signal ends the process at once");
    tokio::select! {
        stopped = shut_down(&node, file.hand_off(), data.as_deref()) => stopped,
        signal = stop.signal() => Err(Failure::ended_by(signal)),
    }
}

/// Prints the status at an interval, until the node stops.
async fn report(running: Running, every: Duration) {
    let mut ticks = tokio::time::interval(every);
    // Counters are totals since the start, so no report needs to be made up for.
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let Ok(status) = running.status().await else {
            return;
        };
        status.print_report();
    }
}

async fn shut_down(node: &Node, hand_off: Duration, data: Option<&Path>) -> Result<Answer, Failure> {
    let handed_off = node.hand_off(hand_off).await.unwrap_or_default();
    let stats = node.stats().await?.core;
    let refused: Map<_, _> = (stats.refused.by_name().into_iter())
        .map(|(reason, count)| (reason.to_owned(), count.into()))
        .collect();
    let report = node.shutdown().await?;
    let (contacts, records) = (report.contacts, report.records);
    let text = match data {
        Some(data) => format!(
            "stopped; {contacts} contacts and {records} records are saved in {}",
            data.display()
        ),
        None => "stopped; nothing was saved (no --data directory)".to_owned(),
    };
    let fields = json!({
        "stopped": true,
        "contacts": contacts,
        "records": records,
        "handed_off": handed_off,
        "stored": stats.records_stored,
        "refused": refused,
        "invalid_responses": stats.invalid_responses,
        "clock_offset": stats.clock_offset,
    });
    Ok(Answer::new(fields, text))
}

/// Waits for a signal. If the node stops without one, the command fails, so that a service manager restarts it.
async fn wait_for_stop(node: &Node, signal: impl Future<Output = ()>) -> Result<(), Failure> {
    tokio::select! {
        () = signal => Ok(()),
        () = node.ended() => Err(Failure::negative("the node has stopped unexpectedly; see its log, and restart it")),
    }
}

impl From<PinError> for Failure {
    fn from(error: PinError) -> Self {
        Self::usage(error.to_string())
    }
}

/// Opens the list of pinned files and adds these. If the list is damaged and nothing is to be added, the node runs
/// without it.
fn open_pins(node: &Node, data: &Path, pin: Vec<Key>) -> Result<Option<Arc<Pins>>, Failure> {
    let is_needed = !pin.is_empty();
    let opened = PinnedFiles::open(data, node.network()).and_then(|mut files| {
        files.add(pin, UnixTime::system())?;
        Ok(files)
    });
    match opened {
        Ok(files) => Ok(Some(Arc::new(Pins::new(files)))),
        Err(error) if is_needed => Err(error.into()),
        Err(error) => {
            tracing::error!(%error, "pinned files are not checked");
            Ok(None)
        }
    }
}

/// Logs once if there is no node to join. The node logs everything else itself.
async fn watch_joining(node: Node) {
    if node.joined().await == Err(JoinError::NoBootstrapNodes) {
        tracing::info!("no other node is known yet: waiting for connections");
    }
}

/// Reloads the deny list on SIGHUP. An invalid file changes nothing.
async fn reload(node: Node, deny: Option<PathBuf>, mut hangup: Signal) {
    while hangup.recv().await.is_some() {
        let Some(path) = &deny else {
            tracing::info!(
                "SIGHUP: there is no deny list to reload; restart the node to change other settings"
            );
            continue;
        };
        let list = match DenyList::read(path) {
            Ok(list) => list,
            Err(error) => {
                tracing::warn!("{}; the previous list stays in effect", reply::chain(&error));
                continue;
            }
        };
        let entries = list.len();
        match node.deny(list).await {
            Ok(removed) => tracing::info!(entries, removed, "the deny list was reloaded"),
            Err(error) => {
                tracing::error!(entries, %error, "the deny list is in effect, but denied records may still be on the disk");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[tokio::test]
    async fn an_unexpected_stop_fails_the_process() {
        let builder = Node::builder().listen(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)));
        let node = builder.port_mapping(false).mdns(Mdns::Off).spawn().await.unwrap();
        wait_for_stop(&node, std::future::ready(())).await.unwrap();
        node.shutdown().await.unwrap();
        let failure = wait_for_stop(&node, tokio::time::sleep(Duration::from_secs(60)))
            .await
            .unwrap_err();
        assert_eq!(failure.code, reply::NEGATIVE);
    }
}
