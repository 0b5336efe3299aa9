//! `status` and `peers`: the health of a running node, and the contacts in its routing table.

mod addresses;
mod command;
mod health;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use indicatif::DecimalBytes;
use kad_core::MAX_RECORD;
use kad_node::{DiskSpace, HealthState, Mode, Node, NodeError, StorageStats};
use serde_json::{Value, json};

pub(crate) use self::addresses::{AddressSettings, STANDALONE_HINT};
pub(crate) use self::command::{StatusArgs, status};
pub(crate) use self::health::{Assessment, HealthCache};
use super::format::{addresses, contact_list, counted};
use super::output::{CommandResult, EXIT_UNHEALTHY, Failure, Output};
use super::pinner::Pinner;

/// Clocks that differ by more seconds get a warning. Records of a clock ten minutes ahead are refused.
const CLOCK_WARNING_SECS: u64 = 60;

pub(crate) const PEERS_HELP: &str = "Example:\n  kad-node peers --data /var/lib/kad-node";

/// A running node, and how it was started.
#[derive(Clone)]
pub(crate) struct RunningNode {
    pub(crate) node: Node,
    pub(crate) addresses: AddressSettings,
    pub(crate) data: Option<PathBuf>,
    pub(crate) started: Instant,
    /// `None` without a data directory, or if the list of pinned files is damaged.
    pub(crate) pinner: Option<Arc<Pinner>>,
    pub(crate) health: HealthCache,
}

impl RunningNode {
    /// The answer to `status`.
    pub(crate) async fn status(&self, health: &Assessment) -> Result<Output, NodeError> {
        let node = &self.node;
        let stats = node.stats().await?;
        let (core, transport, storage) = (&stats.core, &stats.transport, &stats.storage);
        let reachability = node.reachability().unwrap_or_default();
        let disk = self.data.as_deref().and_then(DiskSpace::of);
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
        let is_first = core.contacts == 0 && health.state == HealthState::Healthy;
        let alone_warning = is_first.then(|| format!("the node has no peers; {}", self.second_node_hint()));
        let short_of_space = health.copies.short_of_space;
        let full_warning = (short_of_space > 0).then(|| short_of_space_warning(short_of_space));
        let warnings = [
            space_warning(storage),
            full_warning,
            alone_warning,
            clock_warning,
            key_warning,
        ];
        let mut warnings: Vec<String> = warnings.into_iter().flatten().collect();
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
        row("health", health.verdict());
        for problem in &health.problems {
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
        row("storage", storage_text(storage));
        if let Some(disk) = disk {
            row("disk", format!("{} free", DecimalBytes(disk.free)));
        }
        let (too_few, left) = (health.copies.under_replicated, health.left_to_fetch);
        row(
            "copies",
            format!("{} with too few, {left} left to fetch", counted(too_few, "chunk")),
        );
        let [sent, received] = [transport.bytes_sent, transport.bytes_received].map(DecimalBytes);
        row("traffic", format!("{sent} sent, {received} received"));
        if let Some(offset) = core.clock_offset {
            row("clock", format!("offset {offset:+} s"));
        }
        let duration = humantime::format_duration(uptime);
        row("uptime", format!("{duration}, version {version}"));

        let fields = json!({
            "health": health.state.to_string(),
            "problems": health.problems,
            "under_replicated": too_few,
            "short_of_space": short_of_space,
            "only_here": health.copies.only_here,
            "left_to_fetch": left,
            "unreachable": health.unreachable,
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
            "free_bytes": disk.map(|disk| disk.free),
            "bytes_sent": transport.bytes_sent,
            "bytes_received": transport.bytes_received,
            "repaired_chunks": core.records_pulled + core.records_pushed,
            "repair_bytes": stats.repair_bytes,
            "clock_offset": core.clock_offset,
            "uptime_s": uptime.as_secs(),
            "version": version,
        });
        Ok(Output::new(with_storage(fields, storage), lines.join("\n")).with_status(health.exit_status()))
    }

    /// The answer to `status --alive`, which sends no request.
    pub(crate) async fn alive(&self) -> CommandResult {
        if let Some(error) = self.node.store_error() {
            let failure = Failure::new(format!("the store fails: {error}"));
            return Err(failure
                .with_hint(health::STORE_REMEDY)
                .with_status(EXIT_UNHEALTHY));
        }
        let storage = self.node.stats().await?.storage;
        Ok(Output::new(
            with_storage(json!({ "alive": true }), &storage),
            "alive".to_owned(),
        ))
    }

    /// How a node without peers gets one.
    fn second_node_hint(&self) -> &'static str {
        match self.node.is_standalone() {
            true => STANDALONE_HINT,
            false => {
                "start a second node with --bootstrap and an address of this one; it must be a server, which this \
                      node can reach"
            }
        }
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

/// The warning for chunks whose missing copies no node has space for.
pub(crate) fn short_of_space_warning(chunks: u64) -> String {
    format!(
        "nodes are full, so there are fewer copies than wanted of {}; raise --max-storage on those nodes, or add a node",
        counted(chunks, "chunk")
    )
}

fn storage_text(storage: &StorageStats) -> String {
    let [used, limit, pinned, on_disk] = [
        storage.counted_bytes,
        storage.max_bytes,
        storage.pinned_bytes,
        storage.disk_bytes,
    ]
    .map(DecimalBytes);
    let mut text = format!("{used} of {limit} used by {}", counted(storage.records, "chunk"));
    text.extend((pinned.0 > 0).then(|| format!(", {pinned} pinned")));
    text.extend((on_disk.0 > 0).then(|| format!(", {on_disk} on disk")));
    text
}

fn with_storage(mut fields: Value, storage: &StorageStats) -> Value {
    fields["records"] = storage.records.into();
    fields["record_bytes"] = storage.bytes.into();
    fields["storage_used_bytes"] = storage.counted_bytes.into();
    fields["storage_limit_bytes"] = storage.max_bytes.into();
    fields["storage_free_bytes"] = storage.free_bytes.into();
    fields["storage_pinned_bytes"] = storage.pinned_bytes.into();
    fields["storage_disk_bytes"] = storage.disk_bytes.into();
    fields
}

/// A full store is not a problem of health, because other nodes take its copies.
fn space_warning(storage: &StorageStats) -> Option<String> {
    let warning = if storage.is_disk_full {
        "the disk is nearly full, so the node refuses new data; make space on it"
    } else if storage.free_bytes < MAX_RECORD as u64 {
        "the store is full, so the node refuses new data; restart it with a larger --max-storage, or add a node"
    } else if storage.counted_bytes > storage.max_bytes / 10 * 9 {
        "over 90 % of the space is used; restart the node with a larger --max-storage, or add a node"
    } else {
        return None;
    };
    Some(warning.to_owned())
}

pub(crate) fn mode_name(node: &Node) -> &'static str {
    match *node.mode().borrow() {
        Mode::Client => "client",
        Mode::Server => "server",
    }
}
