//! The arguments and the result of signed writes, which pairs, records and announcements share.

use std::path::PathBuf;
use std::time::Duration;

use crate::UnixTime;
use crate::api::types::{Timestamp, Ttl, WriteQuery, Written};
use crate::cli::arguments::{JoinArgs, WriteQuorumArgs};
use crate::cli::client::{Client, Request};
use crate::cli::daemon;
use crate::cli::failure::Failure;
use crate::cli::format::{self, Columns, until};
use crate::cli::output::{CommandResult, Output, warn};
use crate::cli::parse::parse_duration;
use crate::cli::session::Session;

#[derive(Debug, clap::Args)]
pub(crate) struct SignerArgs {
    /// Sign with this key file from 'kad-node admin key new'; nothing is republished then [default:
    /// the key of the running node]
    #[arg(long, value_name = "FILE")]
    sign_with: Option<PathBuf>,
    #[command(flatten)]
    join: JoinArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct TtlArgs {
    /// Let it expire after a time such as 90s, 10m, 24h or 7d [default: never for a record among
    /// trusted nodes; else republished, or 24h with --sign-with]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    ttl: Option<Duration>,
    /// Republish it despite --ttl, which then is the longest time for which it outlasts the node
    #[arg(long, conflicts_with = "sign_with")]
    republish: bool,
}

impl SignerArgs {
    pub(crate) async fn open(&self) -> Result<Session, Failure> {
        Session::open_signing(&self.join, self.sign_with.as_deref()).await
    }
}

impl TtlArgs {
    pub(crate) fn query(&self, quorum: &WriteQuorumArgs) -> WriteQuery {
        WriteQuery {
            ttl: self.ttl.map(Ttl),
            republish: self.republish.then_some(true),
            ..quorum.query().into()
        }
    }
}

/// Sends a write, and warns if replicas are missing.
pub(crate) async fn write(
    session: Session,
    request: impl FnOnce(&Client) -> Request<'_>,
    describe: impl FnOnce(&Written) -> String,
) -> CommandResult {
    session
        .run(async |client| {
            let written: Written = request(client).json().await?;
            if let Some(warning) = &written.replicas.warning {
                warn(warning);
            }
            Ok(Output::new(&written, describe(&written)))
        })
        .await
}

/// Describes a record or an announcement. `removal` is the command that ends its republication.
pub(crate) fn describe(written: &Written, removal: &str) -> String {
    let mut text = Columns::new();
    match &written.name {
        Some(name) => {
            text.field("name", name);
            text.field("version", written.version);
        }
        None => text.field("provider", &written.writer),
    }
    text.field("key", &written.key);
    let end = daemon::rename_commands(&format!("'{removal}'"));
    let Some(horizon) = written.horizon else {
        describe_replicas(&mut text, written, &end);
        return text.to_string();
    };

    text.field("replicas", format::replicas(&written.replicas));
    text.field("horizon", until(horizon));
    if let Some(expires) = end_without_keeper(written) {
        text.field(
            "expires",
            format!("{}, unless a node keeps it", until(expires)),
        );
        text.field("keeper", format!("none here; {}", keep_remedy(written)));
    } else if !written.kept {
        text.field(
            "keeper",
            "not needed; its holders store it until the horizon",
        );
    } else if let Some(seconds) = written
        .outlasts_writer_s
        .filter(|_| written.expires != written.horizon)
    {
        let outlasts = format::duration(seconds);
        text.field(
            "keeper",
            format!("this node; without a keeper, the record lasts at least {outlasts}"),
        );
    } else {
        text.field("keeper", "this node");
    }
    text.to_string()
}

/// When the holders drop a record before its horizon, if this node does not keep it.
pub(crate) fn end_without_keeper(written: &Written) -> Option<Timestamp> {
    let horizon = written.horizon?;
    written
        .expires
        .filter(|expires| !written.kept && expires.0 < horizon.0)
}

/// Says how a record gets a keeper.
pub(crate) fn keep_remedy(written: &Written) -> String {
    let record = written.name.as_ref().unwrap_or(&written.key);
    format!(
        "on a running node, run '{} record keep {record}'",
        daemon::name()
    )
}

/// Adds the replicas and the TTL of a write. `end` is the event that ends its republication.
pub(crate) fn describe_replicas(text: &mut Columns, written: &Written, end: &str) {
    text.field("replicas", format::replicas(&written.replicas));
    match (written.expires, written.outlasts_writer_s) {
        (None, _) => text.field("expires", format!("never; its holders keep it until {end}")),
        (Some(_), Some(seconds)) => text.field(
            "republished",
            format!(
                "until {end}; it outlasts the node by at least {}",
                format::duration(seconds)
            ),
        ),
        (Some(expires), None) => {
            if expires.0 <= UnixTime::system() {
                warn(
                    "the TTL has ended while the write waited for its replicas; give a longer --ttl",
                );
            }
            text.field(
                "expires",
                format!("{}; it is not republished", until(expires)),
            );
        }
    }
}
