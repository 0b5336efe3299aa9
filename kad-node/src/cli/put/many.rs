//! `put` of several files. Small files share requests, and larger ones are stored one after another.

use std::path::{Path, PathBuf};

use kad_node::Node;
use kad_node::files::{FileOptions, tree::MAX_CHUNK};
use serde_json::{Value, json};

use crate::cli::lists::{self, ItemReporter, Line};
use crate::cli::progress::Progress;
use crate::cli::reply::{Failure, with_expiry};
use crate::cli::streams::Source;
use crate::cli::transfer;

/// Small files that are held in memory and stored together.
const MAX_SMALL: usize = 4096;

/// Limit on their total size in bytes: 250 files of the largest size.
const MAX_SMALL_BYTES: usize = 16 << 20;

/// The files to store: the arguments, or the lines of a list. Fails if one of them cannot be read.
pub(super) async fn files_to_store(
    names: Vec<PathBuf>,
    list: Option<&Path>,
) -> Result<Vec<PathBuf>, Failure> {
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
pub(super) async fn put_files(
    node: &Node,
    files: Vec<PathBuf>,
    options: FileOptions,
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
            Ok((source, _)) => match transfer::upload(node, source, options, &Progress::hidden()).await {
                Ok(stored) => {
                    let reference = stored.reference().reveal();
                    let fields = fields(&name, &reference, stored.bytes, stored.chunks, stored.copies_min);
                    reporter.success(
                        &with_expiry(fields, stored.expires),
                        lists::line(&reference, &name),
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
    options: FileOptions,
    reporter: &mut ItemReporter,
) -> Result<(), Failure> {
    let (names, values): (Vec<_>, Vec<_>) = small.into_iter().unzip();
    let sizes: Vec<usize> = values.iter().map(Vec::len).collect();
    let putting = node.put_many(values, options.put, |result| {
        let (name, size) = (&names[result.position as usize], sizes[result.position as usize]);
        match result.outcome {
            Ok(stored) => {
                let key = stored.key.to_string();
                let fields = fields(name, &key, size as u64, 1, stored.copies());
                reporter.success(&with_expiry(fields, stored.expires), lists::line(&key, name));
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

fn fields(name: &Path, reference: &str, bytes: u64, chunks: u64, copies: usize) -> Value {
    json!({
        "file": name.display().to_string(),
        "key": reference.split('#').next(),
        "reference": reference,
        "encrypted": reference.contains('#'),
        "bytes": bytes,
        "chunks": chunks,
        "copies": copies,
    })
}
