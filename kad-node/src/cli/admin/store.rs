//! `admin store copy` and `admin store sweep`, which work on a store without its node.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use indicatif::DecimalBytes;
use kad_store::{Backend, RedbBackend, RedbConfig};
use serde_json::json;

use crate::api::types::Code;
use crate::cli::data_directory::DataDirectory;
use crate::cli::external_store::{self, ExternalStore, RECORDS_FILE};
use crate::cli::failure::Failure;
use crate::cli::format::counted;
use crate::cli::output::{CommandResult, Output};
use crate::cli::parse::parse_duration;
use crate::cli::progress::Progress;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Copy the records, pins and names of a stopped node into an empty store
    Copy(CopyArgs),
    /// Count or delete the objects of a store that its database does not name
    Sweep(SweepArgs),
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  kad-node admin store copy /var/lib/kad-node postgres://kad@db.example.com/kad --to-object-store s3://records

The key is not copied: start the node with --identity and its key file.")]
pub(crate) struct CopyArgs {
    /// Data directory or PostgreSQL URL to read
    from: String,
    /// Data directory or PostgreSQL URL to write
    to: String,
    /// Bucket with the large records of FROM
    #[arg(long, value_name = "URL")]
    from_object_store: Option<String>,
    /// Bucket for the large records of TO
    #[arg(long, value_name = "URL")]
    to_object_store: Option<String>,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  kad-node admin store sweep --store postgres://kad@db.example.com/kad --object-store s3://records

Failed writes and restored databases leave such objects. The objects of other stores in the bucket are never touched.")]
pub(crate) struct SweepArgs {
    /// PostgreSQL URL of the store
    #[arg(long, value_name = "URL")]
    store: String,
    /// Bucket of the store
    #[arg(long, value_name = "URL")]
    object_store: String,
    /// Ignore younger objects, which a running node may be writing; stop the node before you give
    /// less than 1h
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = parse_duration)]
    older_than: Duration,
    /// Delete the objects [default: only count them]
    #[arg(long)]
    delete: bool,
}

pub(crate) async fn execute(command: Command) -> CommandResult {
    match command {
        Command::Copy(args) => copy(args).await,
        Command::Sweep(args) => sweep(args).await,
    }
}

async fn copy(args: CopyArgs) -> CommandResult {
    if !is_url(&args.from) {
        check_source(Path::new(&args.from))?;
    }
    let destination = DataDirectory {
        path: args.to.clone().into(),
        is_default: false,
    };
    if !is_url(&args.to) && destination.is_reserved() {
        return Err(destination.refuse_foreign());
    }
    let from = open(&args.from, args.from_object_store.as_deref()).await?;
    let source = from.clone();
    let version = tokio::task::spawn_blocking(move || source.version()).await;
    if version.map_err(|error| Failure::new(Code::Internal, error))?? == 0 {
        return Err(Failure::usage("no node has used the source")
            .with_hint("check its path, or the schema in its URL"));
    }
    let to = open(&args.to, args.to_object_store.as_deref()).await?;
    let copying = tokio::task::spawn_blocking(move || {
        let progress = Progress::bytes("copying and verifying", None);
        kad_store::copy(from, to, |copied| {
            progress.set_bytes(copied.bytes + copied.verified_bytes, None);
        })
    });
    let copied = copying
        .await
        .map_err(|error| Failure::new(Code::Internal, error))??;
    let text = format!(
        "copied {}, {}",
        counted(copied.records, "record"),
        DecimalBytes(copied.bytes)
    );
    Ok(Output::new(
        json!({ "records": copied.records, "bytes": copied.bytes }),
        text,
    ))
}

/// Fails unless the embedded store of a data directory has the records of its node.
fn check_source(data: &Path) -> Result<(), Failure> {
    let remedy = "give its PostgreSQL URL; this command cannot read a custom storage backend";
    external_store::check_not_used_by(data, remedy)?;

    if !data.join(RECORDS_FILE).exists() {
        return Err(Failure::usage(
            "the source is neither a data directory with a store, nor a URL",
        ));
    }
    Ok(())
}

fn is_url(location: &str) -> bool {
    location.contains(":/")
}

/// Opens or creates the store at a URL or in a data directory.
async fn open(location: &str, bucket: Option<&str>) -> Result<Arc<dyn Backend>, Failure> {
    if is_url(location) {
        return ExternalStore {
            database: location,
            bucket,
        }
        .open(None)
        .await;
    }
    if bucket.is_some() {
        return Err(Failure::usage(
            "an object store needs a PostgreSQL URL, not a data directory",
        ));
    }
    let unwritable = |error| Failure::unwritable(location, error);
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(location)
        .map_err(unwritable)?;
    let backend = RedbBackend::open(
        Path::new(location).join(RECORDS_FILE),
        &RedbConfig::default(),
    )?;
    Ok(Arc::new(backend))
}

async fn sweep(args: SweepArgs) -> CommandResult {
    let _progress = Progress::waiting("sweeping");
    let found = external_store::sweep(
        &args.store,
        &args.object_store,
        args.older_than,
        args.delete,
    )
    .await?;
    let mut text = format!(
        "{} {} ({}) among {}",
        if found.deleted { "deleted" } else { "found" },
        counted(found.orphans, "orphan"),
        DecimalBytes(found.orphan_bytes),
        counted(found.objects, "object"),
    );
    if found.orphans > 0 && !found.deleted {
        text.push_str("; --delete deletes orphans");
    }
    Ok(Output::new(found, text))
}
