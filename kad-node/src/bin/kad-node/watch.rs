//! `watch`: prints each new version of a mutable record.

use std::time::Duration;

use clap::Args;
use kad_core::NodeId;
use kad_core::record::mutable_key;
use kad_node::{Change, Node, WatchOptions};
use serde_json::{Value, json};

use super::arguments::ClientArgs;
use super::client::{dht_client, with_own_node};
use super::format::{date, hex, until};
use super::mutable::RecordArgs;
use super::output::{self, CommandResult, Failure, Output};
use super::parse::{parse_count, parse_duration};
use super::untrusted::Untrusted;

/// Characters of a value that are printed without `--json`.
const SHOWN_CHARS: usize = 120;

#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kad-node watch PUBLIC_KEY --salt profile --bootstrap 192.0.2.7:4000\n  \
                  kad-node watch PUBLIC_KEY --salt profile --after 7 --count 1 --json --bootstrap 192.0.2.7:4000"
)]
pub(crate) struct WatchArgs {
    #[command(flatten)]
    record: RecordArgs,
    /// Print only versions after this one
    #[arg(long, value_name = "N", default_value_t = 0)]
    after: u64,
    /// Stop after this many changes [default: run until interrupted]
    #[arg(long, value_name = "N", value_parser = parse_count)]
    count: Option<usize>,
    /// Longest interval between two reads, while the record does not change
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "60s")]
    every: Duration,
    #[command(flatten)]
    client: ClientArgs,
}

pub(crate) async fn watch(args: WatchArgs) -> CommandResult {
    with_own_node(dht_client(&args.client.settings().await?)?, async |node| {
        let digits = NodeId::from_bytes(*args.record.public_key.as_bytes());
        tokio::select! {
            output = print_changes(node, &args) => output,
            Ok(Some(_)) = node.find_node(digits) => Err(Failure::usage(
                "this is the id of a node; give its public key, which 'kad-node key show' prints beside it",
            )),
        }
    })
    .await
}

async fn print_changes(node: &Node, args: &WatchArgs) -> CommandResult {
    let key = mutable_key(
        kad_core::NodeId::from_public_key(&args.record.public_key),
        args.record.salt.as_bytes(),
    );
    let options = WatchOptions::default().after(args.after);
    let options = options.intervals(options.min_interval.min(args.every), args.every);
    let mut watch = node.watch(key, options);
    let (mut changes, mut is_failing) = (0, false);
    while args.count.is_none_or(|count| changes < count) {
        match watch.next().await {
            Some(Ok(change)) => {
                is_failing = false;
                changes += 1;
                output::try_print_line(match output::is_json() {
                    true => fields(&change).to_string(),
                    false => text(&change),
                })?;
            }
            // Only the first of several errors in a row is printed.
            Some(Err(error)) => {
                if !std::mem::replace(&mut is_failing, true) {
                    output::eprint_line(&format!("{error}; trying again"));
                }
            }
            None => break,
        }
    }
    Ok(Output::json_only(json!({ "changes": changes })))
}

fn fields(change: &Change) -> Value {
    let Change::Written(version) = change else {
        return json!({ "seq": change.seq(), "deleted": true });
    };
    let mut fields = json!({
        "seq": version.seq,
        "deleted": false,
        "bytes": version.value.len(),
        "holders": version.holders,
        "expires": date(version.expires),
    });
    match std::str::from_utf8(&version.value) {
        Ok(text) => fields["value"] = json!(text),
        Err(_) => fields["value_hex"] = json!(hex(&version.value)),
    }
    fields
}

fn text(change: &Change) -> String {
    let Change::Written(version) = change else {
        return format!("version {} deleted", change.seq());
    };
    let text = String::from_utf8_lossy(&version.value);
    let mut shown: String = text.chars().take(SHOWN_CHARS).collect();
    if text.chars().nth(SHOWN_CHARS).is_some() {
        shown.push('…');
    }
    let (seq, bytes, expires) = (version.seq, version.value.len(), until(version.expires));
    let shown = Untrusted(shown.as_bytes());
    format!("version {seq} \"{shown}\", {bytes} bytes, expires {expires}")
}
