//! Stores a source and fetches into a sink, with progress.

use std::path::Path;

use kad_net::quic::QuicAddress;
use kad_node::files::{
    FetchOptions, FetchedFile, FileOptions, GetFileError, PutFileError, Reference, StoredFile,
};
use kad_node::{Node, NodeError, RecordError};

use super::progress::Progress;
use super::reply::Failure;
use super::streams::{Sink, Source};

/// Stores the content of a source.
pub(crate) async fn upload(
    node: &Node,
    mut source: Source,
    options: FileOptions,
    progress: &Progress,
) -> Result<StoredFile<QuicAddress>, Failure> {
    let report = |done: kad_node::files::Progress| progress.set_bytes(done.bytes, None);
    let stored = node.files().put(source.reader(), options, report).await;
    let stored = stored.inspect(|stored| source.warn_if_changed(stored.bytes));
    stored.map_err(|error| match error {
        PutFileError::Read(error) => source.failed(&error),
        // The fault is in the options, not in this chunk.
        PutFileError::Chunk {
            source: source @ NodeError::Record(RecordError::BadLifetime),
            ..
        } => source.into(),
        PutFileError::Chunk { ref source, .. }
        | PutFileError::Parity { ref source, .. }
        | PutFileError::Index { ref source, .. } => Failure::from(source.clone()).with_description(&error),
        other => Failure::usage(other),
    })
}

/// Fetches a file. A download to a regular file continues where the last attempt was interrupted.
pub(crate) async fn download(
    node: &Node,
    file: &Reference,
    options: FetchOptions,
    mut sink: Sink,
) -> Result<FetchedFile, Failure> {
    let progress = Progress::bytes("fetching", None);
    let report = |done: kad_node::files::Progress| progress.set_bytes(done.bytes, done.total);
    if let Some(path) = sink.path().map(Path::to_owned) {
        // `Files::get_to` makes its own partial file.
        drop(sink);
        return Ok(node.files().get_to(file, path, options, report).await?);
    }
    let free = sink.free_space().unwrap_or(u64::MAX);
    let bounded = options.max_bytes(options.max_bytes.min(free));
    let fetched = node.files().get(file, &mut sink.writer, bounded, report).await;
    let fetched = fetched.map_err(|error| match error {
        GetFileError::TooLarge { bytes, .. } if bytes <= options.max_bytes => {
            GetFileError::DiskFull { bytes, room: free }.into()
        }
        GetFileError::Write(error) => sink.failed(&error),
        other => other.into(),
    })?;
    sink.finish().await?;
    Ok(fetched)
}

/// Reports data that was written to a file; empty for standard output.
pub(crate) fn written_text(output: Option<&Path>, bytes: u64) -> String {
    let output = output.filter(|path| *path != Path::new("-"));
    output.map_or_else(String::new, |path| {
        format!("{bytes} bytes written to {}", path.display())
    })
}
