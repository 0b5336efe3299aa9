//! `repair`: restores missing replicas of a file, encrypted or not.

use std::time::Duration;

use clap::Args;
use kad_core::Key;
use kad_node::files::{self, DEFAULT_COPIES, FetchOptions, Repair, Repaired};
use kad_node::{NodeError, PutOptions, RecordError};
use serde_json::json;

use super::arguments::ClientArgs;
use super::client::{named_instead, with_node};
use super::parse::{parse_bytes, parse_duration, parse_key};
use super::progress::Progress;
use super::reply::{Answer, Failure, NEGATIVE};
use super::transfer::unfetched;

/// 100 GB take some hours at 10 MB/s.
const MAX_BYTES: u64 = 100_000_000_000;

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  kad-node repair KEY --bootstrap 192.0.2.7:4000\n\n\
                  The secret of an encrypted file is not needed.")]
pub(crate) struct RepairArgs {
    /// Key of the file
    #[arg(value_name = "KEY", value_parser = parse_key)]
    file: Key,
    /// Number of replicas of each chunk that is enough
    #[arg(long, value_name = "N", default_value_t = DEFAULT_COPIES as u16,
          value_parser = clap::value_parser!(u16).range(1..=32))]
    copies: u16,
    /// Lifetime of restored replicas
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "24h")]
    ttl: Duration,
    /// Largest file to repair, in bytes: a malicious file of a few records can describe endless data
    #[arg(long, value_name = "N", default_value_t = MAX_BYTES, value_parser = parse_bytes)]
    max_bytes: u64,
    #[command(flatten)]
    client: ClientArgs,
}

pub(crate) async fn repair(args: RepairArgs) -> Result<Answer, Failure> {
    let (key, client) = (args.file, &args.client);
    let put = PutOptions::default().settle(true).ttl(args.ttl);
    let repair = Repair::default().copies(usize::from(args.copies)).put(put);
    let options = FetchOptions::default().repair(repair).max_bytes(args.max_bytes);
    with_node(client, async |node| {
        if args.ttl > node.rules().max_lifetime {
            return Err(NodeError::Record(RecordError::BadLifetime).into());
        }
        let progress = Progress::bytes("checking", None);
        let report = |done: files::Progress| progress.reach(done.bytes, done.total);
        let tended = node.files().repair(key, options, report).await;
        drop(progress);
        let tended = match tended.map_err(unfetched) {
            Err(failure) if failure.code == NEGATIVE => {
                return Err(failure.and_if_any(named_instead(node, key.to_bytes()).await));
            }
            tended => tended?,
        };
        let Repaired {
            checked,
            stored,
            failed,
            ..
        } = tended.repair;
        let fields = json!({
            "key": key.to_string(),
            "bytes": tended.bytes,
            "chunks": tended.chunks,
            "parity": tended.parity,
            "indexes": tended.indexes,
            "restored": tended.restored,
            "repair": { "checked": checked, "stored": stored, "failed": failed },
        });
        let answer = Answer::new(fields, text(&tended.repair, tended.restored));
        Ok(answer.negative_if(failed > 0))
    })
    .await
}

/// `restored`: chunks that were computed from parity.
fn text(repair: &Repaired, restored: u64) -> String {
    let Repaired {
        checked,
        stored,
        failed,
        ..
    } = repair;
    let mut text = match stored + failed {
        0 => format!("all records have enough replicas ({checked} checked); nothing to repair"),
        _ => format!("{stored} of {checked} records had too few replicas and were stored again"),
    };
    if restored > 0 {
        text = format!("{text}, {restored} restored from parity");
    }
    if *failed > 0 {
        text = format!("{text}; {failed} could not be repaired, try again");
    }
    text
}
