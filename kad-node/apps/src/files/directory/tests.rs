//! Tests of the public interface, and their fixtures.

mod file_system;
mod reading;

use std::io::Write;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use proptest::prelude::*;
use rawzip::{CompressionMethod, DataDescriptorOutput, ZipArchiveWriter};

use super::*;

const FILE: u32 = 0o100_644;
const LINK: u32 = 0o120_777;

/// An archive of another writer, from names, modes and contents. Names that end in `.z` are
/// deflated.
fn foreign(entries: &[(&str, u32, &[u8])]) -> Bytes {
    let mut archive = ZipArchiveWriter::new(Vec::new());
    for &(name, mode, content) in entries {
        let (method, data) = if name.ends_with(".z") {
            (
                CompressionMethod::DEFLATE,
                miniz_oxide::deflate::compress_to_vec(content, 1),
            )
        } else {
            (CompressionMethod::STORE, content.to_vec())
        };
        let file = archive.new_file(rawzip::path::EntryPath::verbatim(name.as_bytes()));
        let (mut file, _) = file
            .unix_permissions(mode)
            .compression_method(method)
            .start()
            .unwrap();
        file.write_all(&data).unwrap();
        file.finish(DataDescriptorOutput::new(
            rawzip::crc32(content),
            content.len() as u64,
        ))
        .unwrap();
    }
    archive.finish().unwrap().into()
}

/// A source that counts its reads, and answers in small pieces.
#[derive(Clone)]
struct Counting(Bytes, Arc<AtomicUsize>);

impl Counting {
    fn take_count(&self) -> usize {
        self.1.swap(0, Ordering::Relaxed)
    }
}

impl Source for Counting {
    fn size(&self) -> u64 {
        self.0.size()
    }

    fn read(&self, range: Range<u64>) -> BoxStream<'static, io::Result<Bytes>> {
        self.1.fetch_add(1, Ordering::Relaxed);
        let pieces = self.0[range.start as usize..range.end as usize].chunks(23);
        stream::iter(
            pieces
                .map(|piece| Ok(self.0.slice_ref(piece)))
                .collect::<Vec<_>>(),
        )
        .boxed()
    }
}

fn block_on<T>(future: impl Future<Output = T> + Send) -> T {
    tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap()
        .block_on(future)
}

fn list(source: &impl Source) -> Result<Directory, DirectoryError> {
    block_on(Directory::read(source))
}

fn content(
    entry: &DirectoryEntry,
    source: &impl Source,
    range: Range<u64>,
) -> Result<Vec<u8>, DirectoryError> {
    block_on(entry.read(source, range).map_ok(Vec::from).try_concat())
}

/// Extracts a tree, of which no entry may be left out.
fn extract(source: &impl Source, path: &[u8], target: &Path) -> Result<Totals, ExtractError> {
    let report = extract_some(source, path, target)?;
    assert!(report.problems.is_empty(), "{report:?}");
    Ok(report.totals)
}

fn extract_some(source: &impl Source, path: &[u8], target: &Path) -> Result<Report, ExtractError> {
    block_on(list(source)?.extract(source, path, target, |done, total| assert!(done <= total)))
}
