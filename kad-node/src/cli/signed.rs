//! The arguments and the result of signed writes, which pairs, records and announcements share.

use std::path::PathBuf;
use std::time::Duration;

use crate::UnixTime;
use crate::api::types::{Lifetime, WriteQuery, Written};
use crate::cli::arguments::{CopiesArgs, JoinArgs};
use crate::cli::client::{Client, Request};
use crate::cli::failure::Failure;
use crate::cli::format::{self, Columns, time_left, until};
use crate::cli::output::{CommandResult, Output, warn};
use crate::cli::parse::parse_duration;
use crate::cli::session::Session;

#[derive(Debug, clap::Args)]
pub(crate) struct SignerArgs {
    /// Sign with this key file from 'kad-node admin key new'; nothing is renewed then [default: the key
    /// of the running node]
    #[arg(long, value_name = "FILE")]
    sign_with: Option<PathBuf>,
    #[command(flatten)]
    join: JoinArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct LifetimeArgs {
    /// Let it expire after a time such as 90s, 10m, 24h or 7d [default: renewed, or 24h with
    /// --sign-with]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    ttl: Option<Duration>,
    /// Renew it despite --ttl, which then is the longest time for which it outlasts the node
    #[arg(long, conflicts_with = "sign_with")]
    renew: bool,
    #[command(flatten)]
    copies: CopiesArgs,
}

impl SignerArgs {
    pub(crate) async fn open(&self) -> Result<Session, Failure> {
        Session::open_signing(&self.join, self.sign_with.as_deref()).await
    }
}

impl LifetimeArgs {
    pub(crate) fn query(&self) -> WriteQuery {
        WriteQuery {
            ttl: self.ttl.map(Lifetime),
            renew: self.renew,
            min_copies: self.copies.min_copies,
        }
    }
}

/// Sends a write, and warns if copies are missing.
pub(crate) async fn write(
    session: Session,
    request: impl FnOnce(&Client) -> Request<'_>,
    describe: impl FnOnce(&Written) -> String,
) -> CommandResult {
    session
        .run(async |client| {
            let written: Written = request(client).json().await?;
            if let Some(warning) = &written.copies.warning {
                warn(warning);
            }
            Ok(Output::new(&written, describe(&written)))
        })
        .await
}

/// Describes a record or an announcement. `removal` is the command that ends its renewal.
pub(crate) fn describe(written: &Written, removal: &str) -> String {
    let mut text = Columns::new();
    match &written.name {
        Some(name) => {
            text.field("name", name);
            text.field("version", written.version);
        }
        None => text.field("provider", &written.owner),
    }
    text.field("key", &written.key);
    describe_copies(&mut text, written, &format!("'{removal}'"));
    text.to_string()
}

/// Adds the copies and the lifetime of a write. `end` is the event that ends its renewal.
pub(crate) fn describe_copies(text: &mut Columns, written: &Written, end: &str) {
    text.field("copies", format::copies(&written.copies));
    if written.renewed {
        text.field(
            "renewed",
            format!(
                "until {end}; it outlasts the node by at most {}",
                time_left(written.expires)
            ),
        );
    } else {
        if written.expires.0 <= UnixTime::system() {
            warn(
                "the lifetime has ended while the write waited for its copies; give a longer --ttl",
            );
        }
        text.field(
            "expires",
            format!("{}; it is not renewed", until(written.expires)),
        );
    }
}
