//! `provide` and `providers`: announces and finds the nodes that provide a topic or a key.

use kad_core::record::{MAX_INSTANCE, MAX_PROVIDER_PAYLOAD};

use crate::api::types::{Code, ProvideQuery, Providers, ProvidersQuery, WithdrawQuery};
use crate::cli::arguments::{JoinArgs, ReadQuorumArgs, WriteQuorumArgs};
use crate::cli::client::events::Watch;
use crate::cli::client::{Client, PAGE_SIZE, segment};
use crate::cli::failure::Failure;
use crate::cli::format::{Columns, time_left};
use crate::cli::output::{CommandResult, Output, warn};
use crate::cli::parse::{parse_short, parse_topic};
use crate::cli::session::Session;
use crate::cli::signed::{self, SignerArgs, TtlArgs};
use crate::cli::untrusted::Untrusted;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  kad-node provide my-service --payload http://192.0.2.7:8080
  kad-node provide my-service --ttl 30s --republish
  kad-node provide my-service --instance 8081 --payload http://192.0.2.7:8081
  kad-node provide my-service --withdraw

A node has one announcement for each topic and instance, and republishes it until it is withdrawn. By default, a topic outlasts its node \
by at most 10 minutes, and a key by 24 hours.")]
pub(crate) struct ProvideArgs {
    /// Any text as a topic, or the key of a file
    #[arg(value_name = "TOPIC|KEY", value_parser = parse_topic)]
    topic: String,
    /// Text for readers, such as a URL: at most 1024 bytes
    #[arg(long, value_name = "TEXT", value_parser = |text: &str| parse_short(text, MAX_PROVIDER_PAYLOAD))]
    payload: Option<String>,
    /// Name of one of several instances behind this node, each with its own announcement: at most 64
    /// bytes
    #[arg(long, value_name = "NAME", value_parser = |text: &str| parse_short(text, MAX_INSTANCE))]
    instance: Option<String>,
    /// Withdraw the announcement
    #[arg(long, conflicts_with_all = ["payload", "ttl", "republish"])]
    withdraw: bool,
    #[command(flatten)]
    ttl: TtlArgs,
    #[command(flatten)]
    quorum: WriteQuorumArgs,
    #[command(flatten)]
    signer: SignerArgs,
}

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  kad-node providers my-service\n  kad-node providers my-service \
        --watch --json"
)]
pub(crate) struct ProvidersArgs {
    /// Any text as a topic, or the key of a file
    #[arg(value_name = "TOPIC|KEY", value_parser = parse_topic)]
    topic: String,
    /// Stop after N providers
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..=i64::from(PAGE_SIZE)))]
    count: u16,
    /// Print the list again whenever it changes
    #[arg(long, conflicts_with = "quorum")]
    watch: bool,
    #[command(flatten)]
    read: ReadQuorumArgs,
    #[command(flatten)]
    join: JoinArgs,
}

fn url(topic: &str) -> String {
    format!("/v1/providers/{}", segment(topic))
}

pub(crate) async fn provide(args: ProvideArgs) -> CommandResult {
    let session = args.signer.open().await?;
    let url = url(&args.topic);
    let write = args.ttl.query(&args.quorum);
    let instance = args.instance.filter(|name| !name.is_empty());
    if args.withdraw {
        let mut text = format!(
            "withdrew the announcement of {}",
            Untrusted(args.topic.as_bytes())
        );
        if let Some(instance) = &instance {
            text += &format!(" for the instance {}", Untrusted(instance.as_bytes()));
        }
        let query = WithdrawQuery {
            instance,
            quorum: write.quorum,
            wait_for_all: write.wait_for_all,
        };
        return signed::write(session, |client| client.delete(url).query(&query), |_| text).await;
    }

    let removal = match &instance {
        Some(name) => format!("kad-node provide --withdraw --instance {name}"),
        None => "kad-node provide --withdraw".to_owned(),
    };
    let query = ProvideQuery {
        instance,
        ttl: write.ttl,
        republish: write.republish,
        quorum: write.quorum,
        wait_for_all: write.wait_for_all,
    };
    let payload = args.payload.unwrap_or_default();
    signed::write(
        session,
        |client| client.put(url).query(&query).body(payload),
        |written| signed::describe(written, &removal),
    )
    .await
}

pub(crate) async fn providers(args: ProvidersArgs) -> CommandResult {
    let session = Session::open(&args.join).await?;
    session
        .run(async |client| {
            if args.watch {
                watch(client, &args).await
            } else {
                list(client, &args).await
            }
        })
        .await
}

async fn list(client: &Client, args: &ProvidersArgs) -> CommandResult {
    let ProvidersArgs { topic, count, .. } = args;
    let query = ProvidersQuery {
        limit: Some(*count),
        quorum: args.read.quorum,
        allow_stale: args.read.allow_stale,
    };
    let found: Providers = client.get(url(topic)).query(&query).json().await?;
    if found.providers.is_empty() {
        return Err(
            Failure::new(Code::NotFound, format!("no provider of {topic} was found"))
                .with_hint("a node announces itself with 'kad-node provide'"),
        );
    }
    warn_if_partial(&found, *count);
    Ok(Output::new(&found, table(&found)))
}

fn warn_if_partial(found: &Providers, count: u16) {
    if !found.confirmed {
        warn("read quorum not met: providers may be missing or outdated");
        return;
    }
    if found.complete {
        return;
    }
    if found.providers.len() < usize::from(count) {
        warn(
            "the list may be incomplete: the holders have refused providers, or too few have answered",
        );
    } else {
        warn(&format!(
            "there may be more than {count} providers; raise --count to list them"
        ));
    }
}

async fn watch(client: &Client, args: &ProvidersArgs) -> CommandResult {
    let ProvidersArgs { topic, count, .. } = args;
    let query = format!("limit={count}&allow_stale={}", args.read.allow_stale);
    let mut watch = Watch::open(client, format!("{}/watch?{query}", url(topic))).await?;
    loop {
        let found: Providers = watch.next("providers").await?;
        warn_if_partial(&found, *count);
        Output::new(&found, table(&found) + "\n").print().await?;
    }
}

fn table(found: &Providers) -> String {
    if found.providers.is_empty() {
        return "no providers".to_owned();
    }
    let has_instances = found
        .providers
        .iter()
        .any(|provider| provider.instance.is_some());
    let mut head = vec![
        if found.providers[0].name.is_some() {
            "member"
        } else {
            "node id"
        },
        "addresses",
        "expires in",
        "payload",
    ];
    if has_instances {
        head.insert(1, "instance");
    }

    let mut table = Columns::with_head(&head);
    for provider in &found.providers {
        let addresses = if provider.addresses.is_empty() {
            "-".to_owned()
        } else {
            provider.addresses.join(", ")
        };
        let payload = Untrusted(&provider.payload.to_bytes().unwrap_or_default()).to_string();
        let expires = time_left(provider.expires);
        let id = provider.name.as_ref().unwrap_or(&provider.id);
        let mut row = vec![id.as_str(), &addresses, &expires, &payload];
        if has_instances {
            row.insert(1, provider.instance.as_deref().unwrap_or("-"));
        }
        table.row(row);
    }
    table.to_string()
}
