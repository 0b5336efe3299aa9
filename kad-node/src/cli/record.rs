//! `record`: small signed values that their owner can update (BEP 44).

use std::fmt::{self, Display};
use std::str::FromStr;

use axum::http::header::IF_MATCH;

use crate::api::types::{Code, Written};
use crate::cli::arguments::{JoinArgs, ReadQuorumArgs, WriteQuorumArgs};
use crate::cli::client::Client;
use crate::cli::file::resolve::check_owner;
use crate::cli::input::ValueArg;
use crate::cli::location::Target;
use crate::cli::output::{CommandResult, warn};
use crate::cli::session::Session;
use crate::cli::signed::{self, SignerArgs, TtlArgs};
use crate::cli::versions::{self, WatchArgs};
use crate::files::Name;
use crate::members::NameOrId;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Write a new version of a record, which stays until it is deleted
    #[command(after_help = "\
Examples:
  kad-node record put state idle --expected 0
  kad-node record put profile - < profile.json

Trusted nodes keep a record for good, and in an open network the running node republishes it. --ttl cannot \
shorten the TTL that an earlier version has.")]
    Put {
        #[command(flatten)]
        ttl: TtlArgs,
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
        Command::Put { ttl, record, value } => record.put(value, &ttl).await,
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
    }
}

impl WriteArgs {
    async fn put(&self, value: ValueArg, ttl: &TtlArgs) -> CommandResult {
        let session = self.signer.open().await?;
        let writing = async {
            let value = value.read().await?;
            signed::write(
                session,
                |client| {
                    client
                        .put(self.url())
                        .query(&ttl.query(&self.quorum))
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
            format!("deleted {} in version {}", self.name, written.version)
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
            Some(Code::NotFound) => failure.with_hint(
                "a record of another node is NAME@MEMBER, or NAME@OWNER_ID with its node id and \
                 not its public key",
            ),
            _ => failure,
        })?;
    versions::print(response).await
}
