//! `status` and `peers`: the health of a running node, and the contacts in its routing table.

use std::time::{Duration, Instant};

use indicatif::DecimalBytes;
use serde::de::DeserializeOwned;
use tokio::time::{sleep, timeout};

use crate::api::types::{
    Alive, Code, HealthState, Machine, NetworkKind, Peers, Status, Storage, SubnetFigure,
    TopSubnets,
};
use crate::cli::arguments::NodeArgs;
use crate::cli::client::Client;
use crate::cli::failure::{EXIT_FAILURE, Failure};
use crate::cli::format::{self, Columns, counted};
use crate::cli::member;
use crate::cli::output::{CommandResult, Output, notice};
use crate::cli::progress::NOTICE_INTERVAL;
use crate::cli::session::running_node;

/// A running node answers `--alive` from memory.
const ALIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// A health check compares the store with those of peers, which takes minutes on a slow disk.
const STATUS_TIMEOUT: Duration = Duration::from_secs(300);

/// The first and the longest pause between two checks of `--wait`.
const MIN_POLL_DELAY: Duration = Duration::from_millis(100);
const MAX_POLL_DELAY: Duration = Duration::from_secs(2);

pub(crate) const PEERS_HELP: &str = "Example:\n  kad-node peers --data /var/lib/kad-node";

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  kad-node status
  kad-node status --data /var/lib/kad-node --json
  timeout 1h kad-node status --wait

Exit status:
  0  healthy: the records have their replicas, all pinned files can be read, and any one machine may now be lost
  1  degraded: records lack replicas or are left to fetch, a pinned file is incomplete, a machine does not answer, or the network has no other node
  3  unhealthy: the node is not running, its store fails, or it cannot join its network")]
pub(crate) struct Args {
    /// Wait until the node is running and healthy
    #[arg(long)]
    wait: bool,
    /// Check only that the node is running and its store works, as for the health check of a
    /// container
    #[arg(long, conflicts_with = "wait")]
    alive: bool,
    #[command(flatten)]
    node: NodeArgs,
}

pub(crate) async fn execute(args: Args) -> CommandResult {
    // A node that is not running, or does not answer, is unhealthy.
    check(&args).await.map_err(|failure| {
        if failure.status == EXIT_FAILURE || failure.code() == Some(Code::NotRunning) {
            failure.with_status(HealthState::Unhealthy.exit_status())
        } else {
            failure
        }
    })
}

async fn check(args: &Args) -> CommandResult {
    let client = running_node(&args.node)?;
    if args.alive {
        let alive: Alive = ask(&client, "/v1/alive", ALIVE_TIMEOUT).await?;
        return Ok(Output::new(alive, "alive".to_owned()));
    }
    let mut delay = MIN_POLL_DELAY;
    let mut shown = String::new();
    let mut next_notice = Instant::now();
    loop {
        let reason = match ask(&client, "/v1/status", STATUS_TIMEOUT).await {
            Ok(Status { health, .. }) if args.wait && health.health != HealthState::Healthy => {
                health.problems.into_iter().next().unwrap_or_default()
            }
            Ok(status) => {
                let text = describe(&status);
                return Ok(Output::with_commands(&status, &text)
                    .with_status(status.health.health.exit_status()));
            }
            Err(failure) if args.wait && failure.status == EXIT_FAILURE => failure.to_string(),
            Err(failure) => return Err(failure),
        };
        if reason != shown && Instant::now() >= next_notice {
            notice(&format!("waiting: {reason}"));
            shown = reason;
            next_notice = Instant::now() + NOTICE_INTERVAL;
        }
        sleep(delay).await;
        delay = MAX_POLL_DELAY.min(delay * 2);
    }
}

async fn ask<T: DeserializeOwned>(
    client: &Client,
    path: &str,
    limit: Duration,
) -> Result<T, Failure> {
    let silent =
        |_| Failure::new(Code::Unavailable, "the node does not answer").with_hint("restart it");
    timeout(limit, client.get(path).json())
        .await
        .map_err(silent)?
}

fn describe(status: &Status) -> String {
    let mut text = Columns::new();
    let health = &status.health;
    text.field(
        "health",
        match health.health {
            HealthState::Healthy if status.network_kind == NetworkKind::Open => {
                "healthy: this node lacks no records; the replicas at strangers are not counted"
            }
            HealthState::Healthy => "healthy",
            HealthState::Degraded if health.unreadable_pins > 0 => "degraded: unreadable files",
            HealthState::Degraded if health.only_here > 0 => "degraded: one replica",
            HealthState::Degraded => "degraded",
            HealthState::Unhealthy => "unhealthy",
        },
    );
    text.fields("problem", &health.problems);
    text.fields("warning", &status.warnings);

    text.field(
        "mode",
        format!("{}: {}", format::mode(status.mode), status.mode_reason),
    );
    text.field(
        "network",
        match status.network_kind {
            _ if status.membership.is_some() => {
                "cluster: only members are admitted, and may use all the space"
            }
            _ if status.standalone => {
                "cluster: standalone, so only the commands of this machine use it"
            }
            NetworkKind::Cluster => {
                "cluster: the voters of its roster hold the records, and peers may use all the space"
            }
            NetworkKind::Private => "private: peers come and go, and may use all the space",
            NetworkKind::Open => {
                "open: peers are strangers, and each subnet gets a quota of the space"
            }
        },
    );
    text.fields(
        "member",
        status
            .membership
            .iter()
            .map(|own| format!("{} of {}", own.member, own.network)),
    );

    text.field("node id", &status.id);
    text.field("addresses", status.addresses.join(", "));
    text.fields("relay", &status.relays);

    let mut peers = format!(
        "{}, {}",
        status.contacts,
        counted(status.connections, "connection")
    );
    peers.extend(
        status
            .network_size
            .map(|size| format!(", in a network of about {}", counted(size, "node"))),
    );
    text.field("peers", peers);

    text.fields("store", &status.external_store);
    text.field("storage", describe_storage(&status.storage));
    text.fields(
        "disk",
        status
            .free_bytes
            .map(|free| format!("{} free", DecimalBytes(free))),
    );
    text.field(
        "replicas",
        format!(
            "{} with too few, {} left to fetch",
            counted(health.under_replicated, "record"),
            health.left_to_fetch
        ),
    );

    if let Some(roster) = status.roster.as_ref().filter(|_| !status.standalone) {
        text.fields(
            "roster",
            roster
                .machines
                .iter()
                .map(|machine| describe_machine(machine, &status.id)),
        );
    }

    let [sent, received] = [status.bytes_sent, status.bytes_received].map(DecimalBytes);
    text.field("traffic", format!("{sent} sent, {received} received"));
    if status.network_kind == NetworkKind::Open {
        text.fields("subnets", describe_subnets(&status.top_subnets));
    }

    text.fields(
        "clock",
        status
            .clock_offset
            .map(|offset| format!("offset {offset:+} s")),
    );
    text.field(
        "uptime",
        format!(
            "{}, version {}",
            format::duration(status.uptime_s),
            status.version
        ),
    );

    text.to_string()
}

fn describe_machine(machine: &Machine, own_id: &str) -> String {
    let place = match &machine.address {
        Some(address) => format!(" at {address}"),
        None if machine.id == own_id => " (this node)".to_owned(),
        None => String::new(),
    };
    let absence = machine.absent_s.map_or_else(String::new, |seconds| {
        format!(", absent for {}", format::duration(seconds))
    });
    let name = machine.name.as_ref().unwrap_or(&machine.id);
    format!("{name}{place}: {}{absence}", machine.role)
}

/// One line for each list that has a subnet.
fn describe_subnets(top: &TopSubnets) -> impl Iterator<Item = String> {
    let line = |title: &str, list: &[SubnetFigure], unit: fn(u64) -> String| {
        let describe =
            |figure: &SubnetFigure| format!("{} ({})", figure.subnet, unit(figure.value));
        let figures = Vec::from_iter(list.iter().map(describe));
        (!figures.is_empty()).then(|| format!("{title}: {}", figures.join(", ")))
    };
    let lines = [
        line("most stored", &top.stored_bytes, |bytes| {
            DecimalBytes(bytes).to_string()
        }),
        line("most passed on by repair", &top.passed_on_bytes, |bytes| {
            DecimalBytes(bytes).to_string()
        }),
        line("most invalid records", &top.invalid_records, |count| {
            count.to_string()
        }),
        line("most objections", &top.objections, |count| {
            count.to_string()
        }),
        line("slowest answers", &top.response_time_ms, |millis| {
            format!("{millis} ms")
        }),
    ];
    lines.into_iter().flatten()
}

fn describe_storage(storage: &Storage) -> String {
    let [used, limit, leased, waiting, on_disk] = [
        storage.storage_used_bytes,
        storage.storage_limit_bytes,
        storage.storage_leased_bytes,
        storage.storage_waiting_bytes,
        storage.storage_disk_bytes,
    ]
    .map(DecimalBytes);
    let mut text = format!(
        "{used} of {limit} used by {}",
        counted(storage.records, "record")
    );
    if leased.0 > 0 {
        text += &format!(", {leased} leased");
    }
    if storage.storage_tombstone_bytes > 0 {
        text += &format!(
            ", {} of tombstones",
            DecimalBytes(storage.storage_tombstone_bytes)
        );
    }
    if waiting.0 > 0 {
        text += &format!(", {waiting} waiting for deletion");
    }
    if on_disk.0 > 0 {
        text += &format!(", {on_disk} on disk");
    }
    text
}

pub(crate) async fn peers(args: NodeArgs) -> CommandResult {
    let found: Peers = ask(&running_node(&args)?, "/v1/peers", STATUS_TIMEOUT).await?;
    if !found.members.is_empty() {
        return Ok(Output::new(&found, member::table(&found.members)));
    }
    if found.peers.is_empty() {
        return Ok(Output::with_commands(
            found,
            "the node has no peers; 'kad-node status' says what to do",
        ));
    }
    let metadata = format::metadata_head(found.peers.iter().map(|peer| &peer.contact));
    let mut table = Columns::with_head(&[
        "node id",
        "shared bits",
        "round trip",
        "addresses",
        metadata,
    ]);
    for peer in &found.peers {
        let round_trip = match peer.round_trip_ms {
            _ if peer.failures > 0 => "no answer".to_owned(),
            Some(time) => format!("{time:.1} ms"),
            None => "-".to_owned(),
        };
        table.row([
            &peer.contact.id,
            &peer.prefix_bits.to_string(),
            &round_trip,
            &peer.contact.addresses.join(", "),
            &format::metadata(&peer.contact),
        ]);
    }
    Ok(Output::new(found, table.to_string()))
}
