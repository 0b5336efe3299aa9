//! `put`: stores files.

mod many;

use std::fmt;
use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::str::FromStr;

use clap::Args;
use indicatif::DecimalBytes;
use kad_core::{ReplicaClass, UnixTime};
use kad_net::quic::QuicAddress;
use kad_node::files::{Code, CodeError, DEFAULT_CODE, FileOptions, StoredFile};
use serde_json::json;

use super::arguments::{ClientArgs, StoreArgs};
use super::client::with_node;
use super::lists::ItemReporter;
use super::parse::until;
use super::progress::Progress;
use super::reply::{self, CommandResult, Output, with_expiry};
use super::stored::{contact_json, replicas};
use super::streams::Source;
use super::transfer;

#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kad-node put --bootstrap 192.0.2.7:4000 notes.txt\n  \
                  date | kad-node put --bootstrap 192.0.2.7:4000 --ttl 1h --json -\n  \
                  kad-node put --bootstrap 192.0.2.7:4000 --encrypt --copies 10 film.mkv\n  \
                  kad-node put --bootstrap 192.0.2.7:4000 *.jpg > keys\n  \
                  find photos -type f | kad-node put --bootstrap 192.0.2.7:4000 --list - > keys\n\n\
                  For several files, the output has one line with key and name for each, which 'get --list' and \
                  'pin add --list' read.\n\n\
                  The key of an encrypted file is KEY#SECRET. Any user with the secret can read the file; without it, the \
                  file is lost. Nodes that store the file can see its approximate size."
)]
pub(crate) struct PutArgs {
    /// Files to store; - is standard input
    #[arg(value_name = "FILE|-", required_unless_present = "list")]
    files: Vec<PathBuf>,
    /// Store the files that this list names, one on each line; - is standard input
    #[arg(long, value_name = "FILE|-", conflicts_with = "files")]
    list: Option<PathBuf>,
    /// Encrypt the file; the printed key then contains the secret
    #[arg(long)]
    encrypt: bool,
    /// Replicas of each chunk; files of up to 240 KiB always have 20
    #[arg(long, value_name = "N", value_parser = ["20", "10", "5"], default_value = "5")]
    copies: String,
    /// Add parity for lost chunks: 20+5 adds 5 parity chunks to every 20, and any 20 of the 25 restore the data; or
    /// none
    #[arg(long, value_name = "DATA+PARITY", default_value_t = Parity(Some(DEFAULT_CODE)))]
    code: Parity,
    #[command(flatten)]
    store: StoreArgs,
    #[command(flatten)]
    client: ClientArgs,
}

/// An erasure code, or `none`.
#[derive(Debug, Clone, Copy)]
struct Parity(Option<Code>);

impl FromStr for Parity {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let code = (text != "none").then(|| text.parse()).transpose();
        code.map(Self)
            .map_err(|error: CodeError| format!("{error}; or none"))
    }
}

impl fmt::Display for Parity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            None => f.write_str("none"),
            Some(code) => code.fmt(f),
        }
    }
}

const UNENCRYPTED_NOTICE: &str = "not encrypted, any node can read it; 'put --encrypt' keeps it secret";

pub(crate) async fn put(args: PutArgs) -> CommandResult {
    let replicas = match args.copies.as_str() {
        "20" => ReplicaClass::All,
        "10" => ReplicaClass::Half,
        _ => ReplicaClass::Quarter,
    };
    let options = FileOptions::default()
        .replicas(replicas)
        .code(args.code.0)
        .put(args.store.options())
        .encrypt(args.encrypt);
    if let ([file], None) = (&args.files[..], &args.list) {
        let source = Source::open(file).await?;
        return with_node(&args.client, async |node| {
            let progress = Progress::bytes("storing", source.size());
            Ok(stored_output(
                &transfer::upload(node, source, options, &progress).await?,
            ))
        })
        .await;
    }
    let files = many::files_to_store(args.files, args.list.as_deref()).await?;
    with_node(&args.client, async |node| {
        let mut reporter = ItemReporter::new("storing", files.len());
        let expires = until(UnixTime::system() + options.put.ttl);
        many::put_files(node, files, options, &mut reporter).await?;
        let summary = reporter.finish(json!({}), "files", "stored")?;
        // Standard output is a list for other commands.
        if std::io::stderr().is_terminal() {
            if !options.encrypt {
                reply::notice(UNENCRYPTED_NOTICE);
            }
            reply::notice(&format!(
                "the files expire {expires}; 'kad-node pin add --list' has a node renew them"
            ));
        }
        Ok(summary)
    })
    .await
}

fn stored_output(stored: &StoredFile<QuicAddress>) -> Output {
    let reference = stored.reference().reveal();
    let fields = json!({
        "key": stored.key.to_string(),
        "reference": reference.as_str(),
        "encrypted": stored.secret.is_some(),
        "bytes": stored.bytes,
        "chunks": stored.chunks,
        "parity": stored.parity,
        "indexes": stored.indexes,
        "copies": stored.copies_min,
        "copies_mean": stored.copies_mean,
        "record_bytes": stored.record_bytes,
        "stored_bytes": stored.stored_bytes,
        "stored_at": stored.holders_of_root.iter().map(contact_json).collect::<Vec<_>>(),
        "requests": stored.rpcs,
    });
    let mut lines = vec![format!("key      {}", reference.as_str())];
    if stored.secret.is_none() {
        lines.push(format!("public   {UNENCRYPTED_NOTICE}"));
    }
    lines.push(format!("bytes    {}\nchunks   {}", stored.bytes, stored.chunks));
    if stored.parity > 0 {
        lines.push(format!("parity   {}", stored.parity));
    }
    lines.push(format!(
        "cost     {} sent, {} stored across the network",
        DecimalBytes(stored.record_bytes),
        DecimalBytes(stored.stored_bytes)
    ));
    let holders = &stored.holders_of_root;
    let copies = match (stored.indexes, stored.copies_min) {
        (0, copies) => copies.to_string(),
        (_, copies) => format!("{copies} of each chunk, {} of the index", holders.len()),
    };
    lines.push(replicas(stored.expires, &copies, holders));
    Output::new(with_expiry(fields, stored.expires), lines.join("\n"))
}
