//! `provide` and `providers`: announces and finds the nodes that can provide the content of a key.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use kad_core::record::MAX_PROVIDER_PAYLOAD;
use kad_core::{Key, Keypair};
use kad_net::quic::QuicAddress;
use kad_node::{KeyOutcome, Node, PutOptions, Stored};
use serde_json::json;
use tokio::time::{Instant, sleep_until};

use super::arguments::{ClientArgs, SignerArgs, StoreArgs};
use super::client::{dht_client, with_node, with_own_node, with_writer};
use super::format::{addresses, hex, stored_json, stored_text, table, until, with_expiry};
use super::lists::{ItemReporter, KeysArgs};
use super::output::{CommandResult, Failure, Output};
use super::parse::{parse_key, parse_short};
use super::signals::Signals;
use super::untrusted::Untrusted;

/// Delay until failed announcements are repeated.
const RETRY_DELAY: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kad-node provide KEY --sign-with mine.key --payload https://example.org/it --bootstrap 192.0.2.7:4000\n  \
                  kad-node provide KEY --sign-with mine.key --withdraw --bootstrap 192.0.2.7:4000\n  \
                  kad-node provide --list keys --sign-with mine.key --stay --bootstrap 192.0.2.7:4000\n\n\
                  For several keys, the output has one line for each. With --stay, SIGINT or SIGTERM withdraws the \
                  announcements, and a second signal ends the command at once."
)]
pub(crate) struct ProvideArgs {
    #[command(flatten)]
    keys: KeysArgs,
    #[command(flatten)]
    signer: SignerArgs,
    /// Text for readers, such as a URL: at most 1024 bytes
    #[arg(long, value_name = "TEXT", default_value = "", value_parser = parse_payload)]
    payload: String,
    /// Withdraw the announcement
    #[arg(long, conflicts_with_all = ["payload", "stay"])]
    withdraw: bool,
    /// Keep running, renew the announcement, and withdraw it at the end
    #[arg(long)]
    pub(crate) stay: bool,
    #[command(flatten)]
    store: StoreArgs,
    #[command(flatten)]
    client: ClientArgs,
}

fn parse_payload(text: &str) -> Result<String, String> {
    parse_short(text, MAX_PROVIDER_PAYLOAD)
}

/// The announcement of one or more keys.
struct Announcement {
    provider: Keypair,
    keys: Vec<Key>,
    payload: String,
    options: PutOptions,
}

impl ProvideArgs {
    /// Reads the files that the arguments name.
    async fn read(self) -> Result<(Announcement, ClientArgs), Failure> {
        let announcement = Announcement {
            provider: self.signer.keypair()?,
            keys: self.keys.read().await?,
            payload: self.payload,
            options: self.store.options(),
        };
        Ok((announcement, self.client))
    }
}

pub(crate) async fn provide(args: ProvideArgs) -> CommandResult {
    let withdraw = args.withdraw;
    let (announcement, client) = args.read().await?;
    with_writer(&client, async |node| {
        if let [key] = announcement.keys[..] {
            return announcement.store_one(node, key, withdraw).await;
        }
        let (what, verb) = match withdraw {
            true => ("withdrawing", "withdrawn"),
            false => ("announcing", "announced"),
        };
        let mut reporter = ItemReporter::new(what, announcement.keys.len());
        let report = |result| report(&mut reporter, result);
        let keys = announcement.keys.clone();
        match withdraw {
            true => announcement.withdraw(node, report).await,
            false => announcement.announce(node, keys, report).await,
        }?;
        reporter.finish(json!({ "withdrawn": withdraw }), "keys", verb)
    })
    .await
}

impl Announcement {
    async fn store_one(&self, node: &Node, key: Key, withdraw: bool) -> CommandResult {
        let (provider, payload) = (&self.provider, self.payload.as_bytes());
        let stored = match withdraw {
            true => node.stop_providing(provider, key).await?,
            false => node.provide(provider, key, payload, self.options).await?,
        };
        let mut fields = stored_json(&stored);
        fields["provider"] = json!(provider.node_id().to_string());
        fields["public_key"] = json!(provider.public().to_string());
        fields["withdrawn"] = json!(withdraw);
        let verb = if withdraw { "withdrew" } else { "provides" };
        let text = format!("{verb} {}\n{}", stored.key, stored_text(&stored));
        Ok(Output::of_write(fields, text, &stored.copies))
    }

    async fn announce(
        &self,
        node: &Node,
        keys: Vec<Key>,
        report: impl FnMut(KeyOutcome<Stored<QuicAddress>>) + Send,
    ) -> Result<(), Failure> {
        let payload = self.payload.as_bytes();
        let announcing = node.provide_many(&self.provider, keys, payload, self.options, report);
        Ok(announcing.await.map(drop)?)
    }

    async fn withdraw(
        &self,
        node: &Node,
        report: impl FnMut(KeyOutcome<Stored<QuicAddress>>) + Send,
    ) -> Result<(), Failure> {
        let withdrawing = node.stop_providing_many(&self.provider, self.keys.iter().copied(), report);
        Ok(withdrawing.await.map(drop)?)
    }
}

fn report(reporter: &mut ItemReporter, result: KeyOutcome<Stored<QuicAddress>>) {
    let key = result.key.to_string();
    let fields = json!({ "key": key });
    match result.outcome {
        Ok(stored) => reporter.stored(with_expiry(fields, stored.expires), &key, &stored.copies),
        Err(error) => reporter.failure(fields, &key, &error.into()),
    }
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  kad-node providers KEY --count 5 --bootstrap 192.0.2.7:4000")]
pub(crate) struct ProvidersArgs {
    /// Key of the content
    #[arg(value_name = "KEY", value_parser = parse_key)]
    key: Key,
    /// Stop after N providers
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..))]
    count: u16,
    #[command(flatten)]
    client: ClientArgs,
}

pub(crate) async fn providers(args: ProvidersArgs) -> CommandResult {
    let (key, client) = (args.key, &args.client);
    with_node(client, async |node| {
        let found = node.providers(key, usize::from(args.count)).await?;
        if found.is_empty() {
            let failure = Failure::new(format!("no provider of {key} was found"));
            return Err(failure.with_hint("a node becomes one with 'kad-node provide KEY'"));
        }
        let mut table = table(&["node id", "public key", "address", "expires", "payload"]);
        let mut all = Vec::new();
        for provider in &found {
            let text = std::str::from_utf8(&provider.payload).ok();
            let (id, public_key) = (provider.id.to_string(), provider.public_key.to_string());
            let sockets = provider.address.as_ref().map_or_else(Vec::new, addresses);
            let shown = text.map_or_else(
                || hex(&provider.payload),
                |text| Untrusted(text.as_bytes()).to_string(),
            );
            let expires = until(provider.expires);
            table.add_row([&id, &public_key, &sockets.join(", "), &expires, &shown]);
            let fields = json!({
                "id": id,
                "public_key": public_key,
                "addresses": sockets,
                "payload": text,
                "payload_hex": hex(&provider.payload),
            });
            all.push(with_expiry(fields, provider.expires));
        }
        let fields = json!({ "key": key.to_string(), "providers": all });
        Ok(Output::new(fields, table.trim_fmt()))
    })
    .await
}

/// `provide --stay`: renews the announcements until a signal, and then withdraws them.
pub(crate) async fn stay(args: ProvideArgs) -> CommandResult {
    let mut signals = Signals::new()?;
    let (announcement, client) = args.read().await?;
    with_own_node(dht_client(&client.settings().await?)?, async |node| {
        tokio::select! {
            failed = renew(node, &announcement) => return Err(failed),
            _ = signals.recv() => {}
        }
        let mut reporter = ItemReporter::new("withdrawing", announcement.keys.len());
        reporter.only_failures = true;
        let withdrawing = announcement.withdraw(node, |result| report(&mut reporter, result));
        signals.interruptible(withdrawing).await?;
        reporter.finish(json!({ "withdrawn": true }), "keys", "withdrawn")
    })
    .await
}

/// Announces all keys twice per lifetime, and failed ones more often. Returns only if the node stops.
async fn renew(node: &Node, announcement: &Announcement) -> Failure {
    let interval = announcement.options.ttl / 2;
    let mut next = Instant::now();
    let mut failed: BTreeSet<Key> = BTreeSet::new();
    let mut is_first = true;
    loop {
        if let Err(error) = node.count_storing_nodes().await {
            return error.into();
        }
        let now = Instant::now();
        let mut keys = Vec::from_iter(std::mem::take(&mut failed));
        if now >= next {
            next = now + interval;
            keys.clone_from(&announcement.keys);
        }
        let mut reporter = ItemReporter::new("announcing", keys.len());
        reporter.only_failures = !is_first;
        is_first = false;
        let announcing = announcement.announce(node, keys, |result| {
            if result.outcome.is_err() {
                failed.insert(result.key);
            }
            report(&mut reporter, result);
        });
        if let Err(failure) = announcing.await {
            return failure;
        }
        tracing::info!(keys = announcement.keys.len(), failed = failed.len(), "announced");
        drop(reporter);
        let retry = (!failed.is_empty()).then(|| Instant::now() + RETRY_DELAY);
        sleep_until(retry.map_or(next, |retry| retry.min(next))).await;
    }
}
