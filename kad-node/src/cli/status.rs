//! `status` and `peers`: the health of a running node, and the contacts in its routing table.

mod addresses;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use indicatif::DecimalBytes;
use kad_node::{DiskSpace, JoinError, JoinState, Mode, Node, NodeError};
use serde_json::json;

pub(crate) use self::addresses::{AddressSettings, STANDALONE_HINT};
use super::format::{addresses, contact_list};
use super::output::Output;

/// Free space below which a disk counts as nearly full: this, or a twentieth of a smaller disk.
const MIN_FREE_BYTES: u64 = 1_000_000_000;

/// Clocks that differ by more seconds get a warning. Records of a clock ten minutes ahead are refused.
const CLOCK_WARNING_SECS: u64 = 60;

pub(crate) const STATUS_HELP: &str = "Examples:\n  kad-node status\n  kad-node status --data /var/lib/kad-node --json\n\n\
    Exit status 0: the node is healthy. Exit status 1: it is not running, has no peers, cannot store records, or its disk is \
    nearly full.";

pub(crate) const PEERS_HELP: &str = "Example:\n  kad-node peers --data /var/lib/kad-node";

/// A running node, and how it was started.
#[derive(Debug, Clone)]
pub(crate) struct RunningNode {
    pub(crate) node: Node,
    pub(crate) addresses: AddressSettings,
    pub(crate) data: Option<PathBuf>,
    pub(crate) started: Instant,
}

impl RunningNode {
    /// The answer to `status`.
    pub(crate) async fn status(&self) -> Result<Output, NodeError> {
        let node = &self.node;
        let stats = node.stats().await?;
        let (core, transport, storage) = (&stats.core, &stats.transport, &stats.storage);
        let reachability = node.reachability().unwrap_or_default();
        let disk = self.data.as_deref().and_then(DiskSpace::of);
        let problems = problems(node, core.contacts, disk);
        let is_healthy = problems.is_empty();
        let health = if is_healthy { "healthy" } else { "unhealthy" };
        let skew = core
            .clock_offset
            .filter(|offset| offset.unsigned_abs() > CLOCK_WARNING_SECS);
        let clock_warning = skew.map(|offset| {
            format!("the peers' clocks differ from the local clock by {offset:+} s; set the clock, for instance with NTP")
        });
        let key_warning = transport.has_duplicate_key.then(|| {
            "another node has used this node's key; stop the copy, then restart the original".to_owned()
        });
        let network = self.addresses.status(node).await?;
        let mut warnings: Vec<String> = clock_warning.into_iter().chain(key_warning).collect();
        warnings.extend(network.warnings);
        let (candidates, relays) = (reachability.candidates.iter(), reachability.relays.iter());
        let mut at = addresses(&node.local().address);
        at.extend(candidates.map(|candidate| candidate.address.to_string()));
        at.sort_unstable();
        at.dedup();
        let relays: Vec<_> = relays.map(|relay| relay.id.to_string()).collect();
        let (mode, reason) = (mode_name(node), network.mode_reason);
        let size = core.network_size.map(|size| size.nodes);
        let uptime = Duration::from_secs(self.started.elapsed().as_secs());
        let version = env!("CARGO_PKG_VERSION");

        let mut lines = Vec::new();
        let mut row = |name: &str, value: String| lines.push(format!("{name:<10} {value}"));
        row("health", health.to_owned());
        for problem in &problems {
            row("problem", problem.clone());
        }
        for warning in &warnings {
            row("warning", warning.clone());
        }
        row("mode", format!("{mode}: {reason}"));
        row("network", network.network);
        row("node id", node.id().to_string());
        row("addresses", at.join(", "));
        if !relays.is_empty() {
            row("relays", relays.join(", "));
        }
        let mut peers = format!("{}, {} connections", core.contacts, transport.connections);
        peers.extend(size.map(|size| format!(", in a network of about {size} nodes")));
        row("peers", peers);
        let (records, bytes) = (storage.records, DecimalBytes(storage.bytes));
        row("records", format!("{records}, {bytes}"));
        if let Some(disk) = disk {
            row("disk", format!("{} free", DecimalBytes(disk.free)));
        }
        let [sent, received] = [transport.bytes_sent, transport.bytes_received].map(DecimalBytes);
        row("traffic", format!("{sent} sent, {received} received"));
        if let Some(offset) = core.clock_offset {
            row("clock", format!("offset {offset:+} s"));
        }
        let duration = humantime::format_duration(uptime);
        row("uptime", format!("{duration}, version {version}"));

        let fields = json!({
            "health": health,
            "problems": problems,
            "warnings": warnings,
            "id": node.id().to_string(),
            "mode": mode,
            "mode_reason": reason,
            "network_kind": network.network_kind,
            "standalone": node.is_standalone(),
            "addresses": at,
            "ignored_addresses": network.ignored,
            "relays": relays,
            "contacts": core.contacts,
            "connections": transport.connections,
            "network_size": size,
            "records": storage.records,
            "record_bytes": storage.bytes,
            "free_bytes": disk.map(|disk| disk.free),
            "bytes_sent": transport.bytes_sent,
            "bytes_received": transport.bytes_received,
            "repair_bytes": stats.repair_bytes,
            "clock_offset": core.clock_offset,
            "uptime_s": uptime.as_secs(),
            "version": version,
        });
        Ok(Output::new(fields, lines.join("\n")).failed_if(!is_healthy))
    }

    /// The answer to `peers`.
    pub(crate) async fn peers(&self) -> Result<Output, NodeError> {
        let (peers, table) = contact_list(self.node.contacts().await?);
        let text = match peers.is_empty() {
            true => "the node has no peers; 'kad-node status' says what to do".to_owned(),
            false => table,
        };
        Ok(Output::new(json!({ "peers": peers }), text))
    }
}

fn is_nearly_full(disk: &DiskSpace) -> bool {
    disk.free < MIN_FREE_BYTES.min(disk.size / 20)
}

/// The reasons why a node is unhealthy, each with a hint.
pub(crate) fn problems(node: &Node, contacts: usize, disk: Option<DiskSpace>) -> Vec<String> {
    let mut problems = Vec::new();
    if let Some(error) = node.store_error() {
        problems.push(format!(
            "the store refuses records: {error}; make space on its disk, or replace the disk"
        ));
    } else if let Some(disk) = disk.filter(is_nearly_full) {
        let free = DecimalBytes(disk.free);
        problems.push(format!(
            "the disk is nearly full, {free} are free; make space, or lower --max-storage"
        ));
    }
    if contacts == 0 {
        problems.push(match node.join_state() {
            _ if node.is_standalone() => STANDALONE_HINT.to_owned(),
            JoinState::Failed(error @ (JoinError::NoMemberFound | JoinError::MainlineUnreachable(_))) => {
                format!("the node has no peers: {error}")
            }
            JoinState::Failed(error) => {
                format!("the node has no peers: {error}; check that its bootstrap nodes run, and that no firewall blocks UDP")
            }
            _ => "the node has no peers; start others with --bootstrap and an address of this one, or restart this one with \
                  --bootstrap"
                .to_owned(),
        });
    }
    problems
}

pub(crate) fn mode_name(node: &Node) -> &'static str {
    match *node.mode().borrow() {
        Mode::Client => "client",
        Mode::Server => "server",
    }
}
