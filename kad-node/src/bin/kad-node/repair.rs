//! `repair`: restores missing replicas of a file, encrypted or not.

use std::time::Duration;

use clap::Args;
use kad_core::Key;
use kad_node::files::{self, DEFAULT_MIN_REPLICAS, GetFileOptions, RepairOptions};
use kad_node::{NodeError, PutOptions, RecordError};
use serde_json::json;

use super::arguments::ClientArgs;
use super::client::{DigitsKind, with_kind_hint, with_node};
use super::output::{CommandResult, Output};
use super::parse::{parse_bytes, parse_duration, parse_key};
use super::progress::Progress;

/// Default of `--max-bytes`: 100 GB take some hours at 10 MB/s.
const MAX_BYTES: u64 = 100_000_000_000;

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  kad-node repair KEY --bootstrap 192.0.2.7:4000\n\n\
                  The secret of an encrypted file is not needed.")]
pub(crate) struct RepairArgs {
    /// Key of the file
    #[arg(value_name = "KEY", value_parser = parse_key)]
    file: Key,
    /// Repair records that have fewer than N of 20 copies, and chunks that have fewer than the same share of theirs
    #[arg(long, value_name = "N", default_value_t = DEFAULT_MIN_REPLICAS as u16,
          value_parser = clap::value_parser!(u16).range(1..=32))]
    min_copies: u16,
    /// Lifetime of restored copies
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "24h")]
    ttl: Duration,
    /// Largest file to repair, in bytes: a malicious file of a few records can describe endless data
    #[arg(long, value_name = "N", default_value_t = MAX_BYTES, value_parser = parse_bytes)]
    max_bytes: u64,
    #[command(flatten)]
    client: ClientArgs,
}

pub(crate) async fn repair(args: RepairArgs) -> CommandResult {
    let (key, client) = (args.file, &args.client);
    let put = PutOptions::default().wait_for_all(true).ttl(args.ttl);
    let repair = RepairOptions::default()
        .min_replicas(usize::from(args.min_copies))
        .put(put);
    let options = GetFileOptions::default().repair(repair).max_bytes(args.max_bytes);
    with_node(client, async |node| {
        if args.ttl > node.rules().max_lifetime {
            return Err(NodeError::Record(RecordError::BadLifetime).into());
        }
        let progress = Progress::bytes("checking", None);
        let report = |done: files::Progress| progress.set_bytes(done.bytes, done.total);
        let result = node.files().repair(key, options, report).await;
        drop(progress);
        let file = match result {
            Ok(file) => file,
            Err(error) => {
                return Err(with_kind_hint(node, key.to_bytes(), DigitsKind::FileKey, error.into()).await);
            }
        };
        let (checked, stored, failed) = (file.repair.checked, file.repair.stored, file.repair.failed);
        let fields = json!({
            "key": key.to_string(),
            "bytes": file.bytes,
            "chunks": file.chunks,
            "parity": file.parity,
            "indexes": file.indexes,
            "restored": file.restored,
            "repair": { "checked": checked, "stored": stored, "failed": failed },
        });
        let mut text = match stored + failed {
            0 => format!("all records have enough replicas ({checked} checked); nothing to repair"),
            _ => format!("{stored} of {checked} records had too few replicas and were stored again"),
        };
        if file.restored > 0 {
            text += &format!(", {} restored from parity", file.restored);
        }
        if failed > 0 {
            text += &format!("; {failed} could not be repaired, try again");
        }
        Ok(Output::new(fields, text).failed_if(failed > 0))
    })
    .await
}
