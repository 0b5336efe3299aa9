//! `record`: small signed values that their owner can update (BEP 44).

pub(crate) mod keep;

use std::fmt::{self, Display};
use std::str::FromStr;
use std::time::Duration;

use axum::http::header::IF_MATCH;

use crate::api::types::{Code, PutRecordQuery, Ttl, Written};
use crate::cli::arguments::{JoinArgs, NodeArgs, ReadQuorumArgs, WriteQuorumArgs};
use crate::cli::client::Client;
use crate::cli::file::resolve::check_owner;
use crate::cli::format::{date, until};
use crate::cli::input::ValueArg;
use crate::cli::location::Target;
use crate::cli::output::{CommandResult, warn};
use crate::cli::parse::parse_horizon;
use crate::cli::session::{Session, running_node};
use crate::cli::signed::{self, SignerArgs, TtlArgs};
use crate::cli::versions::{self, WatchArgs};
use crate::files::Name;
use crate::members::NameOrId;

const OWNER_HINT: &str = "a record of another node is NAME@MEMBER, or NAME@OWNER_ID with its node id and \
                          not its public key";

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Write a new version of a record, which stays until it is deleted
    #[command(after_help = "\
Examples:
  kad-node record put state idle --expected 0
  kad-node record put profile - < profile.json
  kad-node record put profile - --horizon 1y --sign-with owner.key < profile.json

Trusted nodes keep a record for good, and in an open network the running node republishes it. --ttl cannot \
shorten the TTL that an earlier version has.

With --horizon, the record does not depend on its owner. Trusted nodes store it until the horizon. In an open \
network it lasts while any node keeps it: the running node that has signed it, or a node that runs 'kad-node record keep'.")]
    Put {
        #[command(flatten)]
        ttl: TtlArgs,
        /// Sign that this version is valid for a time such as 90d or 1y, at most 10y; any node can
        /// then keep it alive
        #[arg(long, value_name = "DURATION", value_parser = parse_horizon, conflicts_with = "ttl")]
        horizon: Option<Duration>,
        #[command(flatten)]
        record: WriteArgs,
        #[command(flatten)]
        value: ValueArg,
    },
    /// Print the latest value of a record
    #[command(
        after_help = "Examples:\n  kad-node record get profile\n  kad-node record get \
            profile@OWNER_ID --json"
    )]
    Get {
        #[command(flatten)]
        quorum: ReadQuorumArgs,
        #[command(flatten)]
        record: ReadArgs,
    },
    /// Print each new version of a record, and its expiry
    #[command(after_help = "Example:\n  kad-node record watch state@OWNER_ID --count 1 --json")]
    Watch {
        #[command(flatten)]
        watch: WatchArgs,
        #[command(flatten)]
        record: ReadArgs,
    },
    /// Delete a record
    #[command(after_help = "Example:\n  kad-node record rm profile")]
    Rm(WriteArgs),
    /// Keep a record of any owner alive until its horizon, without its key
    #[command(after_help = "\
Example:
  kad-node record keep profile@OWNER_ID

The running node stores the newest version and republishes it, also after a restart. It follows later versions, and \
keeps a deletion for as long as an older version could return. A version without a horizon still ends with its TTL.")]
    Keep(KeepArgs),
    /// List the records that the running node keeps alive
    #[command(after_help = "Example:\n  kad-node record kept")]
    Kept(NodeArgs),
    /// Stop keeping a record, which stays until its holders drop it
    #[command(after_help = "Example:\n  kad-node record unkeep profile@OWNER_ID")]
    Unkeep(KeepArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct KeepArgs {
    /// Name or key of the record; a record of another node is NAME@MEMBER or NAME@OWNER_ID
    #[arg(value_name = "NAME|KEY")]
    target: WithOwner<Target>,
    #[command(flatten)]
    node: NodeArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct WriteArgs {
    /// Name of the record
    name: WithOwner<Name>,
    /// Write only if N is the current version, which may be a deletion; 0 if there is none
    #[arg(long, value_name = "N")]
    expected: Option<u64>,
    #[command(flatten)]
    quorum: WriteQuorumArgs,
    #[command(flatten)]
    signer: SignerArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ReadArgs {
    /// Name or key of the record; a record of another node is NAME@MEMBER or NAME@OWNER_ID
    #[arg(value_name = "NAME|KEY")]
    target: WithOwner<Target>,
    #[command(flatten)]
    join: JoinArgs,
}

/// A record, and the owner after its `@`. The node resolves the name of a member.
#[derive(Debug, Clone)]
struct WithOwner<T> {
    record: T,
    owner: Option<NameOrId>,
}

impl<T: FromStr<Err: Display>> FromStr for WithOwner<T> {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (record, owner) = text
            .split_once('@')
            .map_or((text, None), |(record, owner)| (record, Some(owner)));
        Ok(Self {
            record: record.parse().map_err(|error: T::Err| error.to_string())?,
            owner: owner
                .map(str::parse)
                .transpose()
                .map_err(|error| format!("after the @: {error}"))?,
        })
    }
}

impl<T: Display> Display for WithOwner<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.record.fmt(f)?;
        self.owner
            .iter()
            .try_for_each(|owner| write!(f, "@{owner}"))
    }
}

pub(crate) async fn execute(command: Command) -> CommandResult {
    match command {
        Command::Put {
            ttl,
            horizon,
            record,
            value,
        } => record.put(value, &ttl, horizon).await,
        Command::Get { quorum, record } => {
            record
                .with_url(async |client, url| get(client, url, &quorum).await)
                .await
        }
        Command::Watch { watch, record } => {
            record
                .with_url(async |client, url| watch.run(client, url + "/watch").await)
                .await
        }
        Command::Rm(record) => record.remove().await,
        Command::Keep(KeepArgs { target, node }) => {
            keep::start(&running_node(&node)?, &target.to_string()).await
        }
        Command::Kept(node) => keep::list(&running_node(&node)?).await,
        Command::Unkeep(KeepArgs { target, node }) => {
            keep::stop(&running_node(&node)?, &target.to_string()).await
        }
    }
}

impl WriteArgs {
    async fn put(
        &self,
        value: ValueArg,
        ttl: &TtlArgs,
        horizon: Option<Duration>,
    ) -> CommandResult {
        let write = ttl.query(&self.quorum);
        let query = PutRecordQuery {
            ttl: write.ttl,
            horizon: horizon.map(Ttl),
            republish: write.republish,
            quorum: write.quorum,
            wait_for_all: write.wait_for_all,
        };

        let session = self.signer.open().await?;
        let writing = async {
            let value = value.read().await?;
            signed::write(
                session,
                |client| {
                    client
                        .put(self.url())
                        .query(&query)
                        .header(IF_MATCH, self.etag())
                        .body(value)
                },
                |written| signed::describe(written, "kad-node record rm"),
            )
            .await
        };
        writing.await.map_err(|failure| match failure.code() {
            Some(Code::TooLarge) => {
                failure.with_hint("store larger data with 'kad-node file put --name NAME'")
            }
            _ => failure,
        })
    }

    async fn remove(&self) -> CommandResult {
        let describe = |written: &Written| {
            if written.previous.is_none() {
                warn("there was no such record; check the name and --sign-with");
            }
            let deleted = format!("deleted {} in version {}", self.name, written.version);
            match (written.horizon, signed::end_without_keeper(written)) {
                (_, Some(expires)) => {
                    warn(&format!(
                        "the deleted version can return after {}, unless a node keeps the deletion; {}",
                        date(expires),
                        signed::keep_remedy(written)
                    ));
                    deleted
                }
                (Some(horizon), None) if written.kept => {
                    format!(
                        "{deleted}; this node keeps the deletion until {}",
                        until(horizon)
                    )
                }
                _ => deleted,
            }
        };
        signed::write(
            self.signer.open().await?,
            |client| {
                client
                    .delete(self.url())
                    .query(&self.quorum.query())
                    .header(IF_MATCH, self.etag())
            },
            describe,
        )
        .await
    }

    fn url(&self) -> String {
        format!("/v1/records/{}", self.name)
    }

    fn etag(&self) -> Option<String> {
        self.expected.map(|version| format!("\"{version}\""))
    }
}

impl ReadArgs {
    async fn with_url(
        &self,
        work: impl AsyncFnOnce(&Client, String) -> CommandResult,
    ) -> CommandResult {
        let session = Session::open(&self.join).await?;
        if let Some(owner) = &self.target.owner {
            session.check_resolves(owner)?;
        }
        session
            .run(async |client| {
                if self.target.owner.is_none() {
                    check_owner(client, &self.target.record)?;
                }
                work(client, format!("/v1/records/{}", self.target)).await
            })
            .await
    }
}

async fn get(client: &Client, url: String, quorum: &ReadQuorumArgs) -> CommandResult {
    let response = client
        .get(url)
        .query(&quorum.query())
        .send()
        .await
        .map_err(|failure| match failure.code() {
            Some(Code::NotFound) => failure.with_hint(OWNER_HINT),
            _ => failure,
        })?;
    versions::print(response).await
}
