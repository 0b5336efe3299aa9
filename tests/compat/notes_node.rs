//! An application with a record type, which writes and reads the stored data of releases.
//!
//! `notes_node library OPTIONS` embeds a node. It answers each line of its standard input, `write`,
//! `read` or `list`, with a line of JSON. With other arguments it is a custom daemon, whose store is
//! the file in `NOTES_STORE` if that variable is set.

#![allow(clippy::print_stdout)] // The output is the result.

use std::env;
use std::error::Error;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use futures::TryStreamExt as _;
use kad_node::cli::Daemon;
use kad_node::kad_store::{RedbBackend, RedbConfig};
use kad_node::members::JoinFile;
use kad_node::{
    AppNode, Apps, Checked, Kind, ModePolicy, Node, NodeId, RecordType, RecordTypeId, Subkey,
    UnixTime, identity, topic_key,
};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, BufReader, stdin};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const TTL: Duration = Duration::from_secs(3 * 24 * 3600);

/// A set of texts under a key. A value is its expiry in 8 bytes, and then the text.
struct Notes;

impl RecordType for Notes {
    const ID: RecordTypeId = RecordTypeId::new(16);

    fn check(
        &self,
        _key: &[u8],
        value: &[u8],
        _now: UnixTime,
    ) -> std::result::Result<Checked, &'static str> {
        let (expiry, text) = value.split_first_chunk().ok_or("no expiry")?;
        let expiry = u64::from_be_bytes(*expiry);
        Ok(Checked::until(UnixTime::from_secs(expiry))
            .subkey(Subkey::of(text))
            .version(expiry))
    }

    fn republish(&self, _key: &[u8], value: &[u8], now: UnixTime) -> Option<Vec<u8>> {
        Some(note(value.get(8..)?, now))
    }
}

fn note(text: &[u8], now: UnixTime) -> Vec<u8> {
    [&(now + TTL).as_secs().to_be_bytes(), text].concat()
}

#[derive(Parser)]
struct Options {
    #[arg(long)]
    data: PathBuf,
    #[arg(long, default_value = "127.0.0.1:0")]
    listen: SocketAddr,
    #[arg(long)]
    network: Option<String>,
    #[arg(long)]
    identity: Option<PathBuf>,
    #[arg(long)]
    join: Option<PathBuf>,
    /// Joins this node as a client.
    #[arg(long)]
    bootstrap: Option<SocketAddr>,
    /// The key file of a second owner of signed records.
    #[arg(long)]
    owner: Option<PathBuf>,
    /// In seconds.
    #[arg(long)]
    republish_interval: Option<u64>,
}

fn main() -> Result<ExitCode> {
    if env::args().nth(1).is_some_and(|word| word == "library") {
        return serve(Options::parse_from(env::args().skip(1)));
    }

    let mut daemon = Daemon::new("notes_node", env!("CARGO_PKG_VERSION")).record_type(Notes);
    if let Some(file) = env::var_os("NOTES_STORE") {
        daemon = daemon.store(move |_| RedbBackend::open(&file, &RedbConfig::default()));
    }
    Ok(daemon.run())
}

#[tokio::main]
async fn serve(options: Options) -> Result<ExitCode> {
    let node = start(&options).await?;

    let mut lines = BufReader::new(stdin()).lines();
    while let Some(line) = lines.next_line().await? {
        let answer = match (line.as_str(), &options.owner) {
            ("write", Some(owner)) => write(&node, owner).await?,
            ("read", _) => read(&node).await,
            ("list", _) => list(&node).await?,
            _ => return Err(format!("cannot answer {line:?}").into()),
        };
        println!("{answer}");
    }

    node.shutdown().await?;
    Ok(ExitCode::SUCCESS)
}

async fn start(options: &Options) -> Result<AppNode> {
    let mut builder = Node::builder()
        .record_type(Notes)
        .data(&options.data)
        .listen(options.listen);
    if let Some(name) = &options.network {
        builder = builder.network(name);
    }
    if let Some(file) = &options.identity {
        builder = builder.keypair(identity::read(file)?);
    }
    if let Some(address) = options.bootstrap {
        builder = builder.mode(ModePolicy::Client).bootstrap(address);
    }
    if let Some(file) = &options.owner {
        builder = builder.signer(identity::read(file)?);
    }
    if let Some(interval) = options.republish_interval.map(Duration::from_secs) {
        builder = builder.tune(move |config| config.republish_interval = interval);
    }

    let mut apps = Apps::new();
    if let Some(file) = &options.join {
        apps = apps.membership(JoinFile::read(file)?);
    }
    Ok(apps.spawn(builder).await?)
}

/// Writes the records that a daemon cannot write. Returns the keys that the HTTP API needs for them.
async fn write(node: &Node, owner: &Path) -> Result<Value> {
    node.joined().await?;

    let notes = node.records::<Notes>();
    let leased_note = note(b"leased", node.now());
    notes.put("board", leased_note).republish().await?;
    notes.put("board", note(b"expires", node.now())).await?;

    let values = node.immutable();
    let expiring = values.put("expires").ttl(TTL).await?;
    let leased = values.put("leased").ttl(TTL).republish().await?;
    let large = "large ".repeat(5000);
    let large = values.put(large).ttl(TTL).republish().await?;

    let owner = identity::read(owner)?;
    let profile = node.signed().put("ttl-profile", "Ada").owner(&owner);
    profile.ttl(TTL).republish().await?;
    let announcement = node.providers().announce(topic_key("printers"));
    announcement.payload("app").ttl(TTL).republish().await?;

    Ok(json!({
        "expiring": expiring.key.to_string(),
        "leased": leased.key.to_string(),
        "large": large.key.to_string(),
        "owner": owner.node_id().to_string(),
    }))
}

/// The texts of the typed records in the network, or the error of the read.
async fn read(node: &Node) -> Value {
    match node.records::<Notes>().get("board").await {
        Ok(notes) => {
            let texts = notes.iter().map(|note| show(&note.value[8..]));
            let mut texts = Vec::from_iter(texts);
            texts.sort();
            json!(texts)
        }
        Err(error) => json!(error.to_string()),
    }
}

/// Every record in the store of this node.
async fn list(node: &Node) -> Result<Value> {
    let mut listed = Vec::new();
    let mut records = node.local_store().records(None);
    while let Some(record) = records.try_next().await? {
        let entry = record.entry;
        let kind = match entry.kind {
            Kind::Immutable => "immutable",
            Kind::Signed => "signed",
            Kind::Provider => "provider",
            Kind::KeyValue => "pair",
            Kind::Application(_) => "typed",
        };
        let author = entry.author.as_ref().map(NodeId::from_public_key);
        listed.push(json!({
            "slot": format!("{kind} {} {}", entry.key, entry.subkey),
            "name": show(&entry.name),
            "value": show(&entry.value),
            "version": entry.version,
            "author": author.map(|id| id.to_string()),
            "deleted": entry.is_deletion,
            "expires": (entry.expires != UnixTime::NEVER).then(|| entry.expires.as_secs()),
            "leased": record.is_leased,
        }));
    }
    Ok(listed.into())
}

/// Short bytes as text, and long bytes as their length and hash.
fn show(bytes: &[u8]) -> String {
    if bytes.len() <= 32 {
        return bytes.escape_ascii().to_string();
    }
    let hash = blake3::hash(bytes).to_hex();
    format!("{} bytes, {}", bytes.len(), &hash[..16])
}
