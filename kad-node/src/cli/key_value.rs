//! `put`, `get`, `rm` and `watch`: values under keys that their writers choose.

use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;

use clap::builder::{OsStringValueParser, TypedValueParser as _};
use kad_core::record::MAX_KEY;

use crate::api::types::{Code, Ttl, WriteQuery, Written};
use crate::cli::arguments::{JoinArgs, ReadQuorumArgs, WriteQuorumArgs};
use crate::cli::client::segment;
use crate::cli::format::Columns;
use crate::cli::input::ValueArg;
use crate::cli::location::{Location, Target};
use crate::cli::output::{CommandResult, warn};
use crate::cli::parse::parse_duration;
use crate::cli::session::Session;
use crate::cli::untrusted::Untrusted;
use crate::cli::versions::{self, WatchArgs};
use crate::cli::{pairs, signed};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Store a value under a key (STORE)
    #[command(after_help = "\
Examples:
  kad-node put city Paris
  kad-node put session/42 - --ttl 1h < session.json

Without --ttl, the value stays until a node overwrites or deletes it: trusted nodes keep it for good, and \
in an open network the running node republishes it.

Any node may write or delete any key, and the last write wins. For a value that only its owner can change, use \
'kad-node record put'. For a file, use 'kad-node file put'.")]
    Put(PutArgs),
    /// Print the value of a key (FIND_VALUE)
    #[command(after_help = "Example:\n  kad-node get city")]
    Get {
        #[command(flatten)]
        quorum: ReadQuorumArgs,
        #[command(flatten)]
        pair: KeyArgs,
    },
    /// Delete the value of a key
    #[command(after_help = "Example:\n  kad-node rm city")]
    Rm {
        #[command(flatten)]
        quorum: WriteQuorumArgs,
        #[command(flatten)]
        pair: KeyArgs,
    },
    /// Print the value of a key, and then each change, deletion and expiry
    #[command(after_help = "Example:\n  kad-node watch city")]
    Watch {
        #[command(flatten)]
        watch: WatchArgs,
        #[command(flatten)]
        pair: KeyArgs,
    },
    /// List the keys of the network, or in an open network the keys on the running node
    #[command(
        after_help = "Examples:\n  kad-node ls\n  kad-node ls session/ | sort\n\nFor the entries of a stored directory, use 'kad-node file ls'."
    )]
    Ls(pairs::PrefixArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct KeyArgs {
    /// Any text of 1 to 1024 bytes
    #[arg(value_parser = OsStringValueParser::new().try_map(check_key))]
    key: OsString,
    #[command(flatten)]
    join: JoinArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct PutArgs {
    /// Let it expire after a time such as 90s, 10m, 24h or 7d [default: never, but 24h with a
    /// temporary node in an open network]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    ttl: Option<Duration>,
    /// Republish it despite --ttl, which then is the longest time for which it outlasts the node:
    /// at least 10s
    #[arg(long)]
    republish: bool,
    #[command(flatten)]
    quorum: WriteQuorumArgs,
    #[command(flatten)]
    pair: KeyArgs,
    #[command(flatten)]
    value: ValueArg,
}

fn check_key(key: OsString) -> Result<OsString, String> {
    match key.len() {
        1..=MAX_KEY => Ok(key),
        length => Err(format!(
            "it has {length} bytes, and a key has 1 to {MAX_KEY}"
        )),
    }
}

pub(crate) async fn execute(command: Command) -> CommandResult {
    match command {
        Command::Put(args) => put(args).await.map_err(|failure| match failure.code() {
            Some(Code::TooLarge) => failure
                .with_hint("store larger data with 'kad-node file put', and its key as the value"),
            _ => failure,
        }),
        Command::Get { quorum, pair } => get(&pair, &quorum).await,
        Command::Watch { watch, pair } => {
            let url = format!("/v1/watch/kv/{}", segment(pair.key.as_encoded_bytes()));
            let session = Session::open(&pair.join).await?;
            session
                .run(async |client| watch.run(client, url).await)
                .await
        }
        Command::Rm { quorum, pair } => remove(&pair, &quorum).await,
        Command::Ls(args) => pairs::list(args).await,
    }
}

async fn put(args: PutArgs) -> CommandResult {
    let session = Session::open(&args.pair.join).await?;
    let value = args.value.read().await?;
    let query = WriteQuery {
        ttl: args.ttl.map(Ttl),
        republish: args.republish.then_some(true),
        ..args.quorum.query().into()
    };
    let describe = |written: &Written| {
        if written.superseded {
            warn("a concurrent write has already replaced the value");
        }
        let mut text = Columns::new();
        text.field("key", args.pair.shown());
        text.field("version", written.version);
        signed::describe_replicas(&mut text, written, "it is overwritten or deleted");
        text.to_string()
    };
    signed::write(
        session,
        |client| client.put(args.pair.url()).query(&query).body(value),
        describe,
    )
    .await
}

async fn get(pair: &KeyArgs, quorum: &ReadQuorumArgs) -> CommandResult {
    let session = Session::open(&pair.join).await?;
    let printed = session
        .run(async |client| {
            let request = client.get(pair.url()).query(&quorum.query());
            versions::print(request.send().await?).await
        })
        .await;
    printed.map_err(|failure| match failure.code() {
        Some(Code::NotFound) if pair.looks_like_file() => {
            failure.with_hint("to fetch a file, use 'kad-node file get'")
        }
        _ => failure,
    })
}

async fn remove(pair: &KeyArgs, quorum: &WriteQuorumArgs) -> CommandResult {
    let describe = |written: &Written| {
        if written.previous.is_some() {
            return format!("deleted {} in version {}", pair.shown(), written.version);
        }

        if pair.looks_like_file() || Path::new(&pair.key).exists() {
            warn("the key had no value; to remove a stored file, use 'kad-node file pin rm'");
        } else {
            warn("the key had no value");
        }
        format!(
            "stored a tombstone for {} in version {}",
            pair.shown(),
            written.version
        )
    };
    let session = Session::open(&pair.join).await?;
    signed::write(
        session,
        |client| client.delete(pair.url()).query(&quorum.query()),
        describe,
    )
    .await
}

impl KeyArgs {
    fn url(&self) -> String {
        format!("/v1/kv/{}", segment(self.key.as_encoded_bytes()))
    }

    /// Whether the key has the form of a file reference: 64 hexadecimal digits, or a name
    /// with its owner.
    fn looks_like_file(&self) -> bool {
        Location::parse(self.key.as_encoded_bytes()).is_ok_and(|location| match location.target {
            Target::Key(_) => true,
            Target::Name(name) => name.owner().is_some(),
        })
    }

    fn shown(&self) -> Untrusted<'_> {
        Untrusted(self.key.as_encoded_bytes())
    }
}
