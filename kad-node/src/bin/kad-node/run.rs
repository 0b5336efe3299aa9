//! `run`: a node that runs until a signal stops it.

mod announce;
mod control;
mod metrics;

use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::TryFutureExt as _;
use kad_core::{Key, NetworkId};
use kad_node::files::pin_list::{PinList, PinListError};
use kad_node::{Builder, DenyList, JoinError, Mdns, NetworkSecret, Node};
use serde_json::{Map, json};
use tokio::signal::unix::{Signal, SignalKind};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use self::control::Control;
use super::arguments::JoinArgs;
use super::config::{ModeSetting, Settings, given_or};
use super::control::given_directory;
use super::format::counted;
use super::forward::serve::ForwardPolicy;
use super::key::{client_key, read_key};
use super::log::{Log, LogFormat};
use super::output::{self, CommandResult, Failure, Output};
use super::parse::{parse_duration, parse_external_address, parse_listen, parse_max_storage, parse_rate};
use super::pinner::Pinner;
use super::signals::{Signals, catch_signal};
use super::status::{AddressSettings, HealthCache, RunningNode, STANDALONE_HINT};

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  kad-node run --listen 0.0.0.0:4000 --data /var/lib/kad-node\n  \
                  kad-node run --listen 0.0.0.0:0 --bootstrap 192.0.2.7:4000\n  \
                  kad-node run --mainline --network NAME --data /var/lib/kad-node\n  \
                  kad-node run --config /etc/kad-node.toml --log-format json\n\n\
                  Without --listen, --bootstrap, --network or a secret, a new node serves only the commands of this \
                  machine.\n\n\
                  SIGINT or SIGTERM stops the node, which saves its data and says how many chunks no other node holds; a second \
                  signal ends it at once. To retire the node, run 'kad-node leave'. SIGHUP reloads the deny list. With --json, the first line of standard output has the id, the \
                  addresses and the network, and the last line has what was saved, and which records were refused."
)]
pub(crate) struct Args {
    /// Address to listen on, at most one IPv4 and one IPv6; port 0 is any free port [default: 0.0.0.0:0 and [::]:0]
    #[arg(long, value_name = "ADDR", value_parser = parse_listen)]
    listen: Vec<SocketAddr>,
    /// Address at which peers reach this node, if a router or a container host forwards it to the listening address;
    /// implies server mode [default: the address that peers see]
    #[arg(long, value_name = "ADDR", value_parser = parse_external_address)]
    external_address: Option<SocketAddr>,
    /// Space for all records and pins, such as 500GB [default: half of the disk that was free when the data directory
    /// was created, at most 5GB in an open network; 1GB without a directory]
    #[arg(long, value_name = "SIZE", value_parser = parse_max_storage)]
    max_storage: Option<u64>,
    /// Limit on the rate at which this node sends chunks and other large records, such as 2MB/s or 10Mbit/s [default:
    /// none]
    #[arg(long, value_name = "RATE", value_parser = parse_rate)]
    max_upload: Option<NonZeroU64>,
    /// Limit on the average rate at which this node receives chunks and other large records [default: none]
    #[arg(long, value_name = "RATE", value_parser = parse_rate)]
    max_download: Option<NonZeroU64>,
    /// Directory for identity, records and contacts; created if it does not exist [default: KAD_DATA; without a
    /// directory, nothing is saved]
    #[arg(long, value_name = "DIR")]
    pub(crate) data: Option<PathBuf>,
    /// Key file to use as this node's identity [default: the one in the data directory, or a new one]
    #[arg(long = "identity", value_name = "FILE")]
    key: Option<PathBuf>,
    /// Server or client mode; `auto` becomes a server once other nodes can reach this one [default: auto]
    #[arg(long, value_enum, value_name = "MODE")]
    mode: Option<ModeSetting>,
    /// Do not store records for other nodes; routing continues
    #[arg(long)]
    no_store: bool,
    /// Deny list: a file of keys and publishers that this node does not serve; reloaded on SIGHUP
    #[arg(long, value_name = "FILE")]
    deny: Option<PathBuf>,
    /// Print the status at this interval, for example 60s
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    report: Option<Duration>,
    /// Serve metrics for Prometheus at http://ADDR/metrics; anyone who reaches the address can read them
    #[arg(long, value_name = "ADDR", value_parser = parse_listen)]
    metrics: Option<SocketAddr>,
    /// Format of the log on standard error
    #[arg(long, value_enum, default_value_t = LogFormat::Text)]
    log_format: LogFormat,
    /// Do not publish this node's addresses; it can then be found only in server mode
    #[arg(long)]
    no_peer_record: bool,
    /// Do not relay traffic for nodes behind NATs
    #[arg(long)]
    no_relay: bool,
    /// Do not ask the router for a port mapping
    #[arg(long)]
    no_port_mapping: bool,
    #[command(flatten)]
    forward: ForwardPolicy,
    #[command(flatten)]
    pub(crate) join: JoinArgs,
    /// Use mDNS on loopback too [default: only if other machines can reach this node]
    #[arg(long, conflicts_with = "no_mdns")]
    mdns: bool,
}

impl Args {
    /// Whether a flag configures the node itself.
    pub(crate) fn has_node_options(&self) -> bool {
        let has_switch =
            self.no_store || self.no_peer_record || self.no_relay || self.no_port_mapping || self.mdns;
        let has_file = self.key.is_some() || self.deny.is_some();
        let has_address =
            !self.listen.is_empty() || self.external_address.is_some() || self.metrics.is_some();
        let has_value = self.mode.is_some() || self.report.is_some() || self.max_storage.is_some();
        let has_rate = self.max_upload.is_some() || self.max_download.is_some();
        has_switch || has_file || has_address || has_value || has_rate || self.forward.is_given()
    }

    /// The config file, or the defaults, overridden by these flags.
    fn settings(&self) -> Result<Settings, Failure> {
        let mut settings = self.join.settings()?;
        settings.listen = given_or(&self.listen, &settings.listen);
        settings.external_address = self.external_address.or(settings.external_address);
        settings.max_storage = self.max_storage.or(settings.max_storage);
        settings.max_upload = self.max_upload.or(settings.max_upload);
        settings.max_download = self.max_download.or(settings.max_download);
        settings.data = given_directory(self.data.as_ref()).or(settings.data);
        settings.key = self.key.clone().or(settings.key);
        settings.deny = self.deny.clone().or(settings.deny);
        settings.metrics = self.metrics.or(settings.metrics);
        settings.mode = self.mode.unwrap_or(settings.mode);
        settings.peer_record &= !self.no_peer_record;
        settings.relay &= !self.no_relay;
        settings.port_mapping &= !self.no_port_mapping;
        Ok(settings)
    }

    fn builder(&self, settings: &Settings) -> Result<Builder, Failure> {
        let mut builder = settings
            .builder(if self.mdns { Mdns::Always } else { Mdns::Auto })?
            .mode(settings.mode.into())
            .stores(!self.no_store)
            .peer_record(settings.peer_record)
            .relay(settings.relay)
            .port_mapping(settings.port_mapping);
        builder = settings.listen.iter().copied().fold(builder, Builder::listen);
        builder = settings
            .external_address
            .into_iter()
            .fold(builder, Builder::external_address);
        builder = settings
            .max_storage
            .into_iter()
            .fold(builder, Builder::max_storage);
        if let Some(path) = &settings.key {
            builder = builder.keypair(read_key(path)?);
        }
        if let Some(path) = &settings.deny {
            builder = builder.deny_list(DenyList::read(path)?);
        }
        match &settings.data {
            Some(directory) => builder = builder.data(directory),
            None => {
                tracing::info!("no data directory is given: identity, records and contacts are not saved");
            }
        }
        Ok(builder)
    }
}

/// How long a node that stops counts the chunks that only it holds. Docker kills a process 10 s after SIGTERM.
const COUNT_TIMEOUT: Duration = Duration::from_secs(3);

/// The signal to a process that writes beyond its limit on file sizes. It is 25 on all systems but MIPS.
const SIGXFSZ: i32 = 25;

/// Runs a node that pins these files, and those that its data directory pins already.
pub(crate) async fn execute(args: Args, pin: Vec<Key>) -> CommandResult {
    let settings = args.settings()?;
    let _log = Log::for_daemon(args.log_format, &settings.log)?;
    let mut signals = Signals::for_daemon()?;
    let hangup = catch_signal(SignalKind::hangup())?;
    // With the signal caught, such a write fails instead of ending the process.
    let _too_large = catch_signal(SignalKind::from_raw(SIGXFSZ))?;

    let data = settings.data.as_deref();
    if !pin.is_empty() {
        let missing = "pinned files are stored in a data directory; give one with --data DIR";
        let data = data.ok_or_else(|| Failure::usage(missing))?;
        // A list that does not fit is refused before the node starts.
        let network = NetworkId::new(&settings.network, &settings.parameters);
        PinList::open(data, network)?.new_keys(pin.iter().copied())?;
    }
    let forward = args.forward.or(&settings);
    forward.check()?;
    let secret = client_key(None)?.secret();
    let builder = args
        .builder(&settings)?
        .standalone_by_default(NetworkSecret::new(secret));
    // A port in use is reported before the node starts.
    let metrics = match settings.metrics {
        Some(address) => Some(metrics::listen(address).await?),
        None => None,
    };
    let node = signals.interruptible(builder.spawn().err_into()).await?;
    let mut tasks = JoinSet::new();
    let (left, mut leave_commands) = mpsc::channel(1);
    let mut leave_command = None;
    let started = async {
        forward.serve(&node)?;
        announce::announce(&node, &settings);
        tasks.spawn(watch_joining(node.clone()));
        tasks.spawn(reload(node.clone(), settings.deny.clone(), hangup));
        let running = RunningNode {
            node: node.clone(),
            addresses: AddressSettings::of(&settings),
            data: settings.data.clone(),
            started: Instant::now(),
            pinner: data
                .map(|data| open_pins(&node, data, pin))
                .transpose()?
                .flatten(),
            health: HealthCache::default(),
        };
        if let Some(listener) = metrics {
            tasks.spawn(metrics::serve(listener, running.clone()));
        }
        if let Some(every) = args.report {
            tasks.spawn(report(running.clone(), every));
        }
        if let Some(data) = data {
            let (pinner, network) = (
                running.pinner.clone(),
                args.join.network.resolved(&settings, &node, secret),
            );
            let control = Control::new(running, network, settings.core(), left);
            tasks.spawn(control.serve(data.to_owned()));
            if let Some(pinner) = pinner {
                tasks.spawn(pinner.run(node.stats().await?.storage.max_bytes));
            }
        }
        let stop = async {
            tokio::select! {
                _ = signals.recv() => {}
                Some(command) = leave_commands.recv() => leave_command = Some(command),
            }
        };
        wait_for_stop(&node, stop).await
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
    // The `leave` command ends when its connection closes, after the shutdown.
    signals
        .interruptible(shut_down(&node, leave_command.is_some(), data))
        .await
}

/// Prints the status at an interval, until the node stops.
async fn report(running: RunningNode, every: Duration) {
    let mut ticks = tokio::time::interval(every);
    // Counters are totals since the start, so missed reports can be skipped.
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let Some(health) = running.recent_assessment().await else {
            continue;
        };
        let Ok(status) = running.status(&health).await else {
            return;
        };
        output::print_item(&json!({ "report": status.json }), status.text);
    }
}

async fn shut_down(node: &Node, has_left: bool, data: Option<&Path>) -> CommandResult {
    let only_here = match has_left {
        true => Some(0),
        false => {
            let counted = tokio::time::timeout(COUNT_TIMEOUT, node.copies()).await;
            counted.ok().and_then(Result::ok).map(|copies| copies.only_here)
        }
    };
    let stats = node.stats().await?.core;
    let refused: Map<_, _> = (stats.refused.by_name().into_iter())
        .map(|(reason, count)| (reason.to_owned(), count.into()))
        .collect();
    let report = node.shutdown().await?;
    let (contacts, records) = (report.contacts, report.records);
    let mut text = match data.map(Path::display) {
        Some(data) => format!(
            "stopped; {} and {} are saved in {data}",
            counted(contacts as u64, "contact"),
            counted(records, "chunk")
        ),
        None => "stopped; nothing was saved (no --data directory)".to_owned(),
    };
    text += &match only_here {
        Some(0) if has_left => "\nthe node has left its network".to_owned(),
        Some(0) => "\nother nodes hold all of its chunks".to_owned(),
        Some(chunks) => format!(
            "\nno other node holds {} of this node; 'kad-node leave' hands chunks over before a node stops",
            counted(chunks, "chunk")
        ),
        None => "\nit is not known whether other nodes hold all of its chunks: not all answered in time"
            .to_owned(),
    };
    let fields = json!({
        "stopped": true,
        "contacts": contacts,
        "records": records,
        "left": has_left,
        "only_here": only_here,
        "stored": stats.records_stored,
        "refused": refused,
        "invalid_responses": stats.invalid_responses,
        "clock_offset": stats.clock_offset,
    });
    Ok(Output::new(fields, text))
}

/// Waits for a signal, or until the node has left. If the node stops before, the command fails, so that a service manager restarts it.
async fn wait_for_stop(node: &Node, signal: impl Future) -> Result<(), Failure> {
    tokio::select! {
        _ = signal => Ok(()),
        () = node.stopped() => Err(Failure::new("the node has stopped unexpectedly; see its log, and restart it")),
    }
}

impl From<PinListError> for Failure {
    fn from(error: PinListError) -> Self {
        Self::usage(error)
    }
}

/// Opens the list of pinned files and adds these. If the list is damaged and nothing is to be added, the node runs
/// without it.
fn open_pins(node: &Node, data: &Path, pin: Vec<Key>) -> Result<Option<Arc<Pinner>>, Failure> {
    let is_needed = !pin.is_empty();
    match Pinner::open(node.clone(), data, pin) {
        Ok(pinner) => Ok(Some(Arc::new(pinner))),
        Err(error) if is_needed => Err(error.into()),
        Err(error) => {
            tracing::error!(%error, "pinned files are not checked");
            Ok(None)
        }
    }
}

/// Logs once if there is no node to join. The node logs everything else itself.
async fn watch_joining(node: Node) {
    if node.is_standalone() {
        tracing::info!("{STANDALONE_HINT}");
    } else if node.joined().await == Err(JoinError::NoBootstrapNodes) {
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
                tracing::warn!(
                    "{}; the previous list stays in effect",
                    output::error_chain(&error)
                );
                continue;
            }
        };
        let entries = list.len();
        match node.set_deny_list(list).await {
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
        assert_eq!(failure.code, output::EXIT_FAILURE);
    }
}
