//! `provide --stay`: renews announcements until a signal, and then withdraws them.

use std::collections::BTreeSet;
use std::time::Duration;

use kad_core::Key;
use kad_node::Node;
use serde_json::json;
use tokio::time::{Instant, sleep_until};

use super::client::{dht_client, with_own_node};
use super::lists::ItemReporter;
use super::provide::{Announcement, ProvideArgs, report};
use super::reply::{CommandResult, Failure};
use super::signals::Signals;

/// Delay until failed announcements are repeated.
const RETRY_DELAY: Duration = Duration::from_secs(60);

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
