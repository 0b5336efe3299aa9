//! `put-mutable`, `get-mutable` and `delete-mutable`: signed records that their owner can update (BEP 44).
//!
//! The key file only signs. The client has an identity of its own, since a node may be running with the key file.

use std::path::PathBuf;

use clap::Args;
use kad_core::{Keypair, MAX_SALT, PublicKey};
use kad_net::quic::QuicAddress;
use kad_node::{MutableOptions, PutOptions, Stored};
use serde_json::json;

use super::arguments::{ClientArgs, SignerArgs, StoreArgs};
use super::client::{with_node, with_writer};
use super::file_io::{Sink, Source, written_text};
use super::format::{stored_json, stored_text, with_expiry};
use super::output::{self, CommandResult, Failure, Output};
use super::parse::{parse_public_key, parse_short};

/// A record to write.
#[derive(Debug, Args)]
struct OwnerArgs {
    #[command(flatten)]
    signer: SignerArgs,
    /// Name of the record, at most 64 bytes
    #[arg(long, value_name = "NAME", value_parser = parse_salt)]
    salt: String,
    /// Write only if this is the current version; 0 if there is none
    #[arg(long, value_name = "N")]
    expected: Option<u64>,
    #[command(flatten)]
    client: ClientArgs,
}

/// A record to read.
#[derive(Debug, Args)]
pub(crate) struct RecordArgs {
    /// Public key of the owner, as 'kad-node key show' prints it
    #[arg(value_parser = parse_public_key)]
    pub(crate) public_key: PublicKey,
    /// Name of the record
    #[arg(long, value_name = "NAME", value_parser = parse_salt)]
    pub(crate) salt: String,
}

fn parse_salt(text: &str) -> Result<String, String> {
    parse_short(text, MAX_SALT)
}

#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kad-node put-mutable --sign-with owner.key --salt profile --bootstrap 192.0.2.7:4000 profile.json\n  \
                  echo hello | kad-node put-mutable --sign-with owner.key --salt status --expected 3 --bootstrap 192.0.2.7:4000 -"
)]
pub(crate) struct PutArgs {
    /// File with the new value; - is standard input
    #[arg(value_name = "FILE|-")]
    file: PathBuf,
    #[command(flatten)]
    own: OwnerArgs,
    /// Version to write [default: one more than the latest]
    #[arg(long, value_name = "N")]
    seq: Option<u64>,
    #[command(flatten)]
    store: StoreArgs,
}

pub(crate) async fn put(args: PutArgs) -> CommandResult {
    let PutArgs { own, file, .. } = args;
    let owner = own.signer.keypair()?;
    let mut source = Source::open(&file).await?;
    let mut options = MutableOptions::default();
    options.put = args.store.options();
    options.seq = args.seq;
    options.expected = own.expected;
    with_writer(&own.client, async |node| {
        let value = source
            .read_all(node.rules().max_value.min(kad_core::MAX_MUTABLE_VALUE))
            .await;
        let value = value.map_err(|failure| {
            failure.with_hint("store larger data with 'kad-node put', and its key in this record")
        })?;
        let stored = node.put_mutable(&owner, own.salt.as_bytes(), &value, options);
        Ok(stored_output(&owner, &own.salt, &stored.await?))
    })
    .await
}

#[derive(Debug, Args)]
#[command(
    after_help = "Example:\n  kad-node delete-mutable --sign-with owner.key --salt profile --bootstrap 192.0.2.7:4000"
)]
pub(crate) struct DeleteArgs {
    #[command(flatten)]
    own: OwnerArgs,
    /// Nodes that must acknowledge
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=32))]
    min_copies: u16,
}

pub(crate) async fn delete(args: DeleteArgs) -> CommandResult {
    let DeleteArgs { own, min_copies } = args;
    let owner = own.signer.keypair()?;
    let mut options = MutableOptions::default();
    options.put = PutOptions::default()
        .min_copies(usize::from(min_copies))
        .wait_for_all(true);
    options.expected = own.expected;
    with_writer(&own.client, async |node| {
        let stored = node.delete_mutable(&owner, own.salt.as_bytes(), options).await?;
        if stored.seq == 1 {
            output::eprint_line("there was no such record; check --salt and --sign-with");
        }
        Ok(stored_output(&owner, &own.salt, &stored))
    })
    .await
}

fn stored_output(owner: &Keypair, salt: &str, stored: &Stored<QuicAddress>) -> Output {
    let (owner, seq) = (owner.public(), stored.seq);
    let mut fields = stored_json(stored);
    fields["owner"] = json!(owner.to_string());
    fields["salt"] = json!(salt);
    fields["seq"] = json!(seq);
    let text = format!("owner    {owner}\nversion  {seq}\n{}", stored_text(stored));
    Output::of_write(fields, text, &stored.copies)
}

#[derive(Debug, Args)]
#[command(
    after_help = "Example:\n  kad-node get-mutable PUBLIC_KEY --salt profile --bootstrap 192.0.2.7:4000"
)]
pub(crate) struct GetArgs {
    #[command(flatten)]
    record: RecordArgs,
    /// File to write [default: standard output]
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    #[command(flatten)]
    client: ClientArgs,
}

pub(crate) async fn get(args: GetArgs) -> CommandResult {
    let (owner, salt) = (args.record.public_key, args.record.salt);
    let (client, output) = (&args.client, args.output.as_deref());
    let mut sink = Sink::open(output)?;
    with_node(client, async |node| {
        let Some(found) = node.get_mutable(&owner, salt.as_bytes()).await? else {
            return Err(Failure::new(format!(
                "{owner} has no record {salt:?}, or it has expired; if this is a node id, give the public key, which \
                 'kad-node key show' prints beside it"
            )));
        };
        sink.write(&found.value).await?;
        sink.finish().await?;
        let fields = json!({
            "owner": owner.to_string(),
            "salt": salt,
            "seq": found.seq,
            "bytes": found.value.len(),
            "holders": found.holders,
            "output": output.map(|path| path.display().to_string()),
        });
        let text = written_text(output, found.value.len() as u64);
        Ok(Output::new(with_expiry(fields, found.expires), text))
    })
    .await
}
