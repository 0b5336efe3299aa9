//! `put`: stores files. Of several files, the small ones share requests, and the others are stored one after another.

use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};

use clap::Args;
use indicatif::DecimalBytes;
use kad_core::{ReplicaClass, UnixTime};
use kad_net::quic::QuicAddress;
use kad_node::files::{PutFileError, PutFileOptions, StoredFile, tree::MAX_CHUNK};
use kad_node::{Node, NodeError, RecordError};
use serde_json::{Value, json};

use super::arguments::{ClientArgs, StoreArgs};
use super::client::with_writer;
use super::file_io::Source;
use super::format::{contact_json, replicas, until, with_expiry};
use super::lists::{self, ItemReporter, Line};
use super::output::{self, CommandResult, Failure, Output};
use super::progress::Progress;

/// Small files that are held in memory and stored together.
const MAX_SMALL: usize = 4096;

/// Limit on their total size in bytes: 64 files of the largest size.
const MAX_SMALL_BYTES: usize = 16 << 20;

const UNENCRYPTED_NOTICE: &str = "not encrypted, any node can read it; 'put --encrypt' keeps it secret";

#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kad-node put --bootstrap 192.0.2.7:4000 notes.txt\n  \
                  date | kad-node put --bootstrap 192.0.2.7:4000 --ttl 1h --json -\n  \
                  kad-node put --bootstrap 192.0.2.7:4000 --encrypt film.mkv\n  \
                  kad-node put --bootstrap 192.0.2.7:4000 *.jpg > keys\n  \
                  find photos -type f | kad-node put --bootstrap 192.0.2.7:4000 --list - > keys\n\n\
                  For several files, the output has one line with key and name for each, which 'get --list' and \
                  'pin add --list' read.\n\n\
                  Exit status 0 needs more than half of the wanted copies of every chunk; fewer than all is a warning. \
                  A put that fails or is interrupted gives its space back after about an hour.\n\n\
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
    #[command(flatten)]
    store: StoreArgs,
    #[command(flatten)]
    client: ClientArgs,
}

pub(crate) async fn put(args: PutArgs) -> CommandResult {
    let options = PutFileOptions::default()
        .put(args.store.options().wanted(ReplicaClass::Chunk))
        .encrypt(args.encrypt);
    if let ([file], None) = (&args.files[..], &args.list) {
        let source = Source::open(file).await?;
        return with_writer(&args.client, async |node| {
            let progress = Progress::bytes("storing", source.size());
            Ok(stored_output(&upload(node, source, options, &progress).await?))
        })
        .await;
    }
    let files = files_to_store(args.files, args.list.as_deref()).await?;
    with_writer(&args.client, async |node| {
        let mut reporter = ItemReporter::new("storing", files.len());
        let expires = until(UnixTime::system() + options.put.ttl);
        put_files(node, files, options, &mut reporter).await?;
        let summary = reporter.finish(json!({}), "files", "stored")?;
        // Standard output is a list for other commands.
        if std::io::stderr().is_terminal() {
            if !options.encrypt {
                output::notice(UNENCRYPTED_NOTICE);
            }
            output::notice(&format!(
                "the files expire {expires}; pin them with 'kad-node pin add --list' to keep them"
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
        "copies_mean": stored.mean_replicas,
        "record_bytes": stored.record_bytes,
        "stored_bytes": stored.stored_bytes,
        "stored_at": stored.root_holders.iter().map(contact_json).collect::<Vec<_>>(),
        "requests": stored.requests,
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
    let holders = &stored.root_holders;
    let copies = match (stored.indexes, stored.copies.copies) {
        (0, copies) => copies.to_string(),
        (_, copies) => format!("{copies} of each chunk, {} of the index", holders.len()),
    };
    lines.push(replicas(stored.expires, &copies, holders));
    Output::of_write(
        with_expiry(fields, stored.expires),
        lines.join("\n"),
        &stored.copies,
    )
}

/// Stores the content of a source.
async fn upload(
    node: &Node,
    mut source: Source,
    options: PutFileOptions,
    progress: &Progress,
) -> Result<StoredFile<QuicAddress>, Failure> {
    let report = |done: kad_node::files::Progress| progress.set_bytes(done.bytes, None);
    let options = options.size(source.size());
    let stored = node.files().put(source.reader(), options, report).await;
    let stored = stored.inspect(|stored| source.warn_if_changed(stored.bytes));
    stored.map_err(|error| match error {
        PutFileError::Read(error) => source.failed(&error),
        PutFileError::LifetimeTooLong => NodeError::Record(RecordError::BadLifetime).into(),
        PutFileError::NoSpace { needed, available } => Failure::new(format!(
            "not enough space: {} takes {} with its parity, and the nodes have space for {}, so nothing was stored; \
             raise --max-storage on the nodes, make space on their disks, add a node, or wait until other files expire",
            source.name,
            DecimalBytes(needed),
            DecimalBytes(available)
        )).with_hint_lines(),
        PutFileError::Lost { .. } => Failure::new(error).with_hint("store the file again"),
        PutFileError::Chunk { ref source, .. }
        | PutFileError::Parity { ref source, .. }
        | PutFileError::Renewal { ref source, .. }
        | PutFileError::Index { ref source, .. } => Failure::from(source.clone()).with_description(&error).with_hint_lines(),
        other => Failure::usage(other),
    })
}

/// The files to store: the arguments, or the lines of a list. Fails if one of them cannot be read.
async fn files_to_store(names: Vec<PathBuf>, list: Option<&Path>) -> Result<Vec<PathBuf>, Failure> {
    let Some(list) = list else {
        for name in &names {
            check(name).await?;
        }
        return Ok(names);
    };
    let lines = lists::read(list, |line| Ok(lists::name(line))).await?;
    for Line { number, item } in &lines {
        let located = |reason| Failure::usage(format!("line {number} of {}: {reason}", list.display()));
        check(item).await.map_err(|failure| located(failure.message))?;
    }
    Ok(lines.into_iter().map(|line| line.item).collect())
}

/// Checks that a file can be opened. Pipes are not opened, because their writers would lose data.
async fn check(name: &Path) -> Result<(), Failure> {
    if name == Path::new("-") {
        return Err(Failure::usage(
            "standard input (-) can only be stored alone; give names of files",
        ));
    }
    match tokio::fs::metadata(name).await {
        Ok(metadata) if !metadata.is_file() && !metadata.is_dir() => Ok(()),
        _ => Source::open(name).await.map(drop),
    }
}

/// Stores files, and reports each. Sizes are known only after reading: pipes and files in `/proc` have none, and others
/// may grow.
async fn put_files(
    node: &Node,
    files: Vec<PathBuf>,
    options: PutFileOptions,
    reporter: &mut ItemReporter,
) -> Result<(), Failure> {
    // An encrypted file has an index node, so that it is never a single record.
    let limit = match options.encrypt {
        true => 0,
        false => (MAX_CHUNK as usize).min(node.rules().max_value),
    };
    let (mut small, mut bytes) = (Vec::new(), 0);
    for name in files {
        let read = match Source::open(&name).await {
            Ok(mut source) => source.read_small(limit).await.map(|value| (source, value)),
            Err(failure) => Err(failure),
        };
        match read {
            Ok((source, Some(value))) if !options.encrypt => {
                source.warn_if_changed(value.len() as u64);
                bytes += value.len();
                small.push((name, value));
            }
            Ok((source, _)) => match upload(node, source, options, &Progress::hidden()).await {
                Ok(stored) => {
                    let reference = stored.reference().reveal();
                    let fields = fields(&name, &reference, stored.bytes, stored.chunks);
                    reporter.stored(
                        with_expiry(fields, stored.expires),
                        lists::line(&reference, &name),
                        &stored.copies,
                    );
                }
                Err(failure) => failed(reporter, &name, &failure),
            },
            Err(failure) => failed(reporter, &name, &failure),
        }
        if small.len() == MAX_SMALL || bytes > MAX_SMALL_BYTES {
            put_small(node, std::mem::take(&mut small), options, reporter).await?;
            bytes = 0;
        }
    }
    put_small(node, small, options, reporter).await
}

/// Stores files of one record each.
async fn put_small(
    node: &Node,
    small: Vec<(PathBuf, Vec<u8>)>,
    options: PutFileOptions,
    reporter: &mut ItemReporter,
) -> Result<(), Failure> {
    let (names, values): (Vec<_>, Vec<_>) = small.into_iter().unzip();
    let sizes: Vec<usize> = values.iter().map(Vec::len).collect();
    let putting = node.put_many(values, options.put, |result| {
        let (name, size) = (&names[result.position as usize], sizes[result.position as usize]);
        match result.outcome {
            Ok(stored) => {
                let key = stored.key.to_string();
                let fields = fields(name, &key, size as u64, 1);
                reporter.stored(
                    with_expiry(fields, stored.expires),
                    lists::line(&key, name),
                    &stored.copies,
                );
            }
            Err(error) => failed(reporter, name, &error.into()),
        }
    });
    putting.await?;
    Ok(())
}

fn failed(reporter: &mut ItemReporter, name: &Path, failure: &Failure) {
    let name = name.display().to_string();
    reporter.failure(json!({ "file": name }), &name, failure);
}

fn fields(name: &Path, reference: &str, bytes: u64, chunks: u64) -> Value {
    json!({
        "file": name.display().to_string(),
        "key": reference.split('#').next(),
        "reference": reference,
        "encrypted": reference.contains('#'),
        "bytes": bytes,
        "chunks": chunks,
    })
}
