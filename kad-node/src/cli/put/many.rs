//! `put` of several files. Small files share requests, and larger ones are stored one after another.

use std::path::{Path, PathBuf};

use kad_core::UnixTime;
use kad_node::Node;
use kad_node::files::{FileOptions, tree::MAX_CHUNK};
use serde_json::{Value, json};

use crate::cli::lists::{self, ItemReporter};
use crate::cli::progress::Progress;
use crate::cli::reply::{Failure, with_expiry};
use crate::cli::streams::Source;
use crate::cli::transfer;

/// Small files that are held in memory and stored together.
const MAX_SMALL: usize = 4096;

/// Their bytes: 250 files of the largest size.
const MAX_SMALL_BYTES: usize = 16 << 20;

/// The files to store: the arguments, or the lines of a list. Fails if one of them cannot be read.
pub(super) async fn files(names: Vec<PathBuf>, list: Option<&Path>) -> Result<Vec<PathBuf>, Failure> {
    let Some(list) = list else {
        for name in &names {
            check(name).await?;
        }
        return Ok(names);
    };
    let lines = lists::read(list, |line| Ok(lists::name(line))).await?;
    let mut files = Vec::with_capacity(lines.len());
    for line in lines {
        check(&line.item).await.map_err(|failure| {
            let (list, why) = (list.display(), failure.sentence());
            Failure::usage(format!("line {} of {list}: {why}", line.number))
        })?;
        files.push(line.item);
    }
    Ok(files)
}

/// Opens files, but no pipes, whose writers would lose their data.
async fn check(name: &Path) -> Result<(), Failure> {
    if name == Path::new("-") {
        return Err(Failure::usage(
            "standard input (-) can only be stored alone; give names of files",
        ));
    }
    match tokio::fs::metadata(name).await {
        Ok(about) if !about.is_file() && !about.is_dir() => Ok(()),
        _ => Source::open(name).await.map(drop),
    }
}

struct Small {
    name: PathBuf,
    value: Vec<u8>,
}

/// Stores files, and reports each. Sizes are known only after reading: pipes and files in `/proc` have none, and others
/// may grow.
pub(super) async fn put(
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
                small.push(Small { name, value });
            }
            Ok((source, _)) => match transfer::put(node, source, options, &Progress::hidden()).await {
                Ok(stored) => {
                    let reference = stored.reference().reveal();
                    let mut fields = fields(&name, &reference, stored.copies_min, stored.expires);
                    fields["bytes"] = json!(stored.bytes);
                    fields["chunks"] = json!(stored.chunks);
                    reporter.good(&fields, lists::line(&reference, &name));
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
    small: Vec<Small>,
    options: FileOptions,
    reporter: &mut ItemReporter,
) -> Result<(), Failure> {
    let (names, values): (Vec<_>, Vec<_>) = small.into_iter().map(|small| (small.name, small.value)).unzip();
    let sizes: Vec<usize> = values.iter().map(Vec::len).collect();
    let putting = node.put_many(values, options.put, |one| {
        let index = usize::try_from(one.position).unwrap_or(usize::MAX);
        let (Some(name), Some(size)) = (names.get(index), sizes.get(index)) else {
            return;
        };
        match one.outcome {
            Ok(stored) => {
                let key = stored.key.to_string();
                let mut fields = fields(name, &key, stored.copies(), stored.expires);
                fields["bytes"] = json!(size);
                fields["chunks"] = json!(1);
                reporter.good(&fields, lists::line(&key, name));
            }
            Err(error) => failed(reporter, name, &error.into()),
        }
    });
    putting.await?;
    Ok(())
}

fn failed(reporter: &mut ItemReporter, name: &Path, failure: &Failure) {
    let name = name.display().to_string();
    reporter.bad(json!({ "file": name }), &name, failure);
}

fn fields(name: &Path, reference: &str, copies: usize, expires: UnixTime) -> Value {
    let (key, secret) = match reference.split_once('#') {
        Some((key, secret)) => (key, Some(secret)),
        None => (reference, None),
    };
    let fields = json!({
        "file": name.display().to_string(),
        "key": key,
        "reference": reference,
        "encrypted": secret.is_some(),
        "copies": copies,
    });
    with_expiry(fields, expires)
}
