//! `provide --stay`: renews announcements until a signal, and then withdraws them.

use std::collections::BTreeSet;
use std::time::Duration;

use kad_core::Key;
use kad_node::Node;
use serde_json::json;
use tokio::time::{Instant, sleep_until};

use super::client::join_and;
use super::lists::ItemReporter;
use super::provide::{Announcement, ProvideArgs, report};
use super::reply::{Answer, Failure};
use super::signals::Stop;

/// Until failed announcements are repeated.
const RETRY: Duration = Duration::from_secs(60);

pub(crate) async fn stay(args: ProvideArgs) -> Result<Answer, Failure> {
    // Signals are caught from here on.
    let mut stop = Stop::new()?;
    let (announcement, client) = args.read().await?;
    join_and(&client.join().await?, async |node| {
        tokio::select! {
            failed = renew(node, &announcement) => return Err(failed),
            () = stop.wait() => {}
        }
        let mut reporter = ItemReporter::of_failures("withdrawing", announcement.keys.len());
        tokio::select! {
            withdrawn = announcement.withdraw(node, |one| report(&mut reporter, one)) => withdrawn?,
            signal = stop.signal() => return Err(Failure::ended_by(signal)),
        }
        reporter.end(json!({ "withdrawn": true }), "keys", "withdrawn")
    })
    .await
}

/// Announces all keys twice per lifetime, and failed ones more often. Returns only if the node stops.
async fn renew(node: &Node, announcement: &Announcement) -> Failure {
    let every = announcement.options.ttl / 2;
    let mut next = Instant::now();
    let mut failed: BTreeSet<Key> = BTreeSet::new();
    let mut is_first = true;
    loop {
        let now = Instant::now();
        let keys: Vec<Key> = match now >= next {
            true => {
                next = now + every;
                announcement.keys.clone()
            }
            false => failed.iter().copied().collect(),
        };
        // Later rounds report failures only.
        let reporter = if is_first {
            ItemReporter::new
        } else {
            ItemReporter::of_failures
        };
        let mut reporter = reporter("announcing", keys.len());
        is_first = false;
        failed.clear();
        let announcing = announcement.announce(node, keys, |one| {
            if one.outcome.is_err() {
                failed.insert(one.key);
            }
            report(&mut reporter, one);
        });
        if let Err(failure) = announcing.await {
            return failure;
        }
        tracing::info!(keys = announcement.keys.len(), failed = failed.len(), "announced");
        drop(reporter);
        let retry = (!failed.is_empty()).then(|| Instant::now() + RETRY);
        sleep_until(retry.map_or(next, |retry| retry.min(next))).await;
    }
}
