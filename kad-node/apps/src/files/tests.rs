//! Files of every length are stored and fetched, also with faults of the network.

mod defaults;
mod encrypted;
mod parity;
mod pinned;
mod survival;
mod ttls;
mod vectors;

use std::io;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use kad_core::record::{Content, immutable_key};
use kad_core::{ErrorChain, Key};
use kad_dht::DEFAULT_TTL;
use proptest::prelude::*;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::download::Root;
use super::faulty::Map;
use super::fetcher::Maintenance;
use super::tree::shape::tests::limits;
use super::{
    CHUNK_ATTEMPTS, FetchedFile, GetFileError, GetFileOptions, OpenFile, Parity, Plan, Progress,
    PutFileError, PutFileOptions, Reference, ResumableFile, StoredFile, Totals, get, put, repair,
};

const REPAIR: Maintenance = Maintenance::Repair(DEFAULT_TTL);
const PIN: Maintenance = Maintenance::Pin(DEFAULT_TTL);

/// Bytes of a chunk. It is smaller than an index node with two keys, which should not matter.
const CHUNK: u64 = 8;

/// Three children per node, so that 82 chunks need more than four levels.
fn plan(parallel: usize) -> Plan {
    Plan {
        limits: limits(CHUNK, 3),
        parallel,
        retry_delay: Duration::ZERO,
    }
}

/// Returns at most three bytes per read, as pipes may.
struct Pipe<'a>(&'a [u8]);

impl AsyncRead for Pipe<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (now, later) = self.0.split_at(self.0.len().min(buffer.remaining()).min(3));
        buffer.put_slice(now);
        self.0 = later;
        Poll::Ready(Ok(()))
    }
}

/// Bytes of which no two chunks are equal and none is all zeros: equal chunks share one record,
/// whose loss would count twice.
fn contents(length: u64) -> Vec<u8> {
    let mut bytes = vec![0; length as usize];
    blake3::Hasher::new().finalize_xof().fill(&mut bytes);
    bytes
}

/// Options without parity.
fn plain() -> PutFileOptions {
    PutFileOptions::default().parity(Parity::None)
}

async fn store(map: &Map, bytes: &[u8]) -> Result<StoredFile, PutFileError> {
    put::store(map, plan(4), plain(), None, Pipe(bytes), |_| ()).await
}

async fn fetch_with(
    map: &Map,
    plan: Plan,
    options: GetFileOptions,
    file: &Reference,
    sink: impl AsyncWrite + Unpin + Send,
    progress: impl FnMut(Progress) + Send,
) -> Result<FetchedFile, GetFileError> {
    let file = OpenFile::open(map.clone(), plan, Arc::default(), file).await?;
    get::write(&file, sink, options, progress).await
}

async fn fetch_to(
    map: &Map,
    plan: Plan,
    file: &Reference,
    path: &Path,
) -> Result<FetchedFile, GetFileError> {
    let target = ResumableFile::open(path, file, b"").await?;
    let file = OpenFile::open(map.clone(), plan, Arc::default(), file).await?;
    get::resume(&file, target, GetFileOptions::default(), |_| ()).await
}

async fn maintain(
    map: &Map,
    plan: Plan,
    key: Key,
    maintenance: Maintenance,
) -> Result<Totals, GetFileError> {
    let root = Root::fetch(map, plan, key).await?;
    repair::maintain(map, plan, root, maintenance, |_| ()).await
}

async fn fetch(map: &Map, key: Key) -> (Result<FetchedFile, GetFileError>, Vec<u8>) {
    let mut sink = Vec::new();
    let fetched = fetch_with(
        map,
        plan(4),
        GetFileOptions::default(),
        &key.into(),
        &mut sink,
        |_| (),
    )
    .await;
    (fetched, sink)
}

fn chunk_key(bytes: &[u8], index: usize) -> Key {
    immutable_key(
        Content::CHUNK,
        bytes.chunks(CHUNK as usize).nth(index).unwrap(),
    )
}

#[tokio::test]
async fn files_of_every_tree_depth_are_stored_and_fetched() {
    for (length, chunks, indexes) in [
        (0, 1, 0),
        (1, 1, 0),
        (CHUNK, 1, 0),
        (CHUNK + 1, 2, 1),
        (3 * CHUNK, 3, 1),
        (3 * CHUNK + 1, 4, 3),
        (9 * CHUNK, 9, 4),
        (9 * CHUNK + 1, 10, 7),
        (81 * CHUNK, 81, 40),
    ] {
        let map = Map::default();
        let bytes = contents(length);
        let stored = store(&map, &bytes).await.unwrap();
        assert_eq!(
            (stored.bytes, stored.chunks, stored.indexes),
            (length, chunks, indexes)
        );
        let content = if chunks == 1 {
            Content::PLAIN
        } else {
            Content::CHUNK
        };
        assert_eq!(
            (map.holds(content), map.holds(Content::Index)),
            (chunks as usize, indexes as usize)
        );
        assert_eq!((stored.fewest_replicas, stored.mean_replicas), (1, 1.0));
        assert_eq!(stored.requests, 2 * (chunks + indexes));
        map.calls.lock().unwrap().gets = 0;
        let (fetched, sink) = fetch(&map, stored.key).await;
        assert!(sink == bytes, "{length}");
        let fetched = fetched.unwrap();
        assert_eq!(
            (fetched.bytes, fetched.requests),
            (length, chunks + indexes)
        );
        assert_eq!(map.calls.lock().unwrap().gets, chunks + indexes);
    }
    let error = store(&Map::default(), &contents(81 * CHUNK + 1))
        .await
        .unwrap_err();
    assert!(matches!(error, PutFileError::TooLarge), "{error}");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn stored_files_are_fetched_within_the_limit_of_parallel_operations(
        bytes in prop::collection::vec(any::<u8>(), 0..600),
        parallel in 1_usize..9,
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        runtime.block_on(async {
            let map = Map::default();
            let options = plain();
            let mut seen = Vec::new();
            let stored =
                put::store(&map, plan(parallel), options, None, Pipe(&bytes), |at| seen.push(at)).await.unwrap();
            prop_assert!(map.most_in_flight() <= parallel);
            let last_put = map.calls.lock().unwrap().put_in_order.last().copied();
            prop_assert_eq!(last_put, Some(stored.key));
            prop_assert!(seen.is_sorted_by_key(|at| (at.bytes, at.chunks, at.requests)));
            prop_assert_eq!(seen.last().unwrap().bytes, bytes.len() as u64);

            map.calls.lock().unwrap().most_in_flight = 0;
            let mut sink = Vec::new();
            let mut seen = Vec::new();
            fetch_with(&map, plan(parallel), GetFileOptions::default(), &stored.key.into(), &mut sink, |at| seen.push(at)).await.unwrap();
            prop_assert!(map.most_in_flight() <= parallel);
            prop_assert!(sink == bytes);
            let total = Some(bytes.len() as u64);
            let last: &Progress = seen.last().unwrap();
            prop_assert_eq!((last.bytes, last.chunks), (bytes.len() as u64, (bytes.len() as u64).div_ceil(CHUNK)));
            prop_assert!(seen.iter().all(|at| at.total == total));
            Ok(())
        })?;
    }
}

#[tokio::test]
async fn chunks_are_stored_and_fetched_in_parallel() {
    let map = Map::default();
    let key = store(&map, &contents(40 * CHUNK)).await.unwrap().key;
    assert_eq!(map.most_in_flight(), 4);
    map.calls.lock().unwrap().most_in_flight = 0;
    fetch(&map, key).await.0.unwrap();
    assert_eq!(map.most_in_flight(), 4);
}

#[tokio::test]
async fn a_missing_chunk_fails_the_fetch_with_its_number_after_the_chunks_before_it_are_written() {
    let map = Map::default();
    let bytes = contents(50 * CHUNK);
    let key = store(&map, &bytes).await.unwrap().key;
    let missing = chunk_key(&bytes, 33);
    map.values.lock().unwrap().remove(&missing);
    let (fetched, sink) = fetch(&map, key).await;
    let error = fetched.unwrap_err();
    assert_eq!(
        error.to_string(),
        format!("the file is incomplete: chunk 33 (at byte 264, key {missing}) was not found")
    );
    assert!(bytes[..33 * CHUNK as usize].starts_with(&sink));
}

#[tokio::test]
async fn a_chunk_that_only_the_last_attempt_finds_does_not_fail_the_fetch() {
    let map = Map::default();
    let bytes = contents(50 * CHUNK);
    let key = store(&map, &bytes).await.unwrap().key;
    // The attempts follow a first lookup.
    map.hidden
        .lock()
        .unwrap()
        .insert(chunk_key(&bytes, 5), CHUNK_ATTEMPTS);
    let (fetched, sink) = fetch(&map, key).await;
    fetched.unwrap();
    assert!(sink == bytes);
}

#[tokio::test]
async fn an_unknown_key_is_reported_as_not_found_after_one_lookup() {
    let map = Map::default();
    let error = fetch(&map, Key::default()).await.0.unwrap_err();
    assert!(matches!(error, GetFileError::NotFound { .. }), "{error}");
    assert_eq!(map.calls.lock().unwrap().gets, 1);
}

#[tokio::test]
async fn a_put_retries_a_chunk_and_then_fails_with_its_number() {
    let bytes = contents(20 * CHUNK);
    let map = Map::default();
    map.put_failures
        .lock()
        .unwrap()
        .insert(chunk_key(&bytes, 7), CHUNK_ATTEMPTS - 1);
    store(&map, &bytes).await.unwrap();

    let map = Map::default();
    let key = chunk_key(&bytes, 7);
    map.put_failures.lock().unwrap().insert(key, CHUNK_ATTEMPTS);
    let error = store(&map, &bytes).await.unwrap_err();
    assert_eq!(
        ErrorChain(&error).to_string(),
        format!(
            "chunk 7 (at byte 56, key {key}) could not be stored: quorum not met: 0 of 1 acknowledgement"
        )
    );
    assert_eq!(
        map.put_failures.lock().unwrap()[&key],
        0,
        "there is no further attempt"
    );
}

#[tokio::test]
async fn the_root_is_not_stored_if_a_chunk_could_not_be_stored() {
    let bytes = contents(20 * CHUNK);
    let root = store(&Map::default(), &bytes).await.unwrap().key;
    let map = Map::default();
    map.put_failures
        .lock()
        .unwrap()
        .insert(chunk_key(&bytes, 19), CHUNK_ATTEMPTS);
    store(&map, &bytes).await.unwrap_err();
    assert!(!map.values.lock().unwrap().contains_key(&root));
}

#[tokio::test]
async fn malformed_trees_are_refused_with_the_reason() {
    let bytes = contents(20 * CHUNK);
    let chunk = chunk_key(&bytes, 4);
    let corrupt = async |key: Option<Key>, content: Content, to: &[u8]| {
        let map = Map::default();
        let root = store(&map, &bytes).await.unwrap().key;
        map.replace(key.unwrap_or(root), content, to.to_vec());
        let error = fetch(&map, root).await.0.unwrap_err();
        ErrorChain(&error).to_string()
    };
    let error = corrupt(Some(chunk), Content::PLAIN, b"short").await;
    assert!(
        error.contains("should be 8 bytes, but is 5 bytes"),
        "{error}"
    );
    let error = corrupt(Some(chunk), Content::Index, b"12345678").await;
    assert!(
        error.contains("chunk 4 (at byte 32") && error.ends_with("is an index"),
        "{error}"
    );
    let error = corrupt(None, Content::Index, b"12345678").await;
    assert!(
        error.ends_with("an index node cannot have 8 bytes"),
        "{error}"
    );

    // The first index node below the root of 20 chunks has level 2 and contains nine of them.
    let map = Map::default();
    let root = store(&map, &bytes).await.unwrap().key;
    let first = {
        let values = map.values.lock().unwrap();
        let key: [u8; 32] = values[&root].1[14..46].try_into().unwrap();
        Key::from_bytes(key)
    };
    let error = corrupt(Some(first), Content::PLAIN, b"data").await;
    assert!(
        error.ends_with("should be an index node of level 2, but is data"),
        "{error}"
    );
    map.values.lock().unwrap().remove(&first);
    let error = fetch(&map, root).await.0.unwrap_err();
    assert!(
        matches!(
            error,
            GetFileError::MissingIndex {
                level: 2,
                offset: 0,
                ..
            }
        ),
        "{error}"
    );
}

#[tokio::test]
async fn a_file_above_the_size_limit_is_refused_after_only_its_root_is_fetched() {
    let map = Map::default();
    for length in [CHUNK, 20 * CHUNK] {
        let key = store(&map, &contents(length)).await.unwrap().key;
        map.calls.lock().unwrap().gets = 0;
        let mut sink = Vec::new();
        let error = fetch_with(
            &map,
            plan(4),
            GetFileOptions::default().max_bytes(length - 1),
            &key.into(),
            &mut sink,
            |_| (),
        )
        .await;
        let error = error.unwrap_err();
        assert!(matches!(error, GetFileError::TooLarge { bytes, .. } if bytes == length));
        assert!(sink.is_empty());
        assert_eq!(map.calls.lock().unwrap().gets, 1);
    }
}

#[tokio::test]
async fn read_errors_of_the_source_and_write_errors_of_the_sink_are_reported_as_such() {
    let broken = broken_reader();
    let error = put::store(&Map::default(), plan(4), plain(), None, broken, |_| ()).await;
    assert_eq!(
        ErrorChain(&error.unwrap_err()).to_string(),
        "the file cannot be read: unplugged"
    );

    let map = Map::default();
    let key = store(&map, &contents(20 * CHUNK)).await.unwrap().key;
    let (reader, writer) = tokio::io::duplex(16);
    drop(reader);
    let error = fetch_with(
        &map,
        plan(4),
        GetFileOptions::default(),
        &key.into(),
        writer,
        |_| (),
    )
    .await;
    assert!(matches!(error, Err(GetFileError::Write(_))));
}

/// Returns a chunk and a half, then fails.
fn broken_reader() -> impl AsyncRead + Unpin + Send {
    struct Broken;
    impl AsyncRead for Broken {
        fn poll_read(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
            _: &mut ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            Poll::Ready(Err(io::Error::other("unplugged")))
        }
    }
    tokio::io::AsyncReadExt::chain(&[1_u8; 12][..], Broken)
}

#[tokio::test(start_paused = true)]
async fn a_fetch_resumes_after_a_failed_or_interrupted_attempt() {
    // Chunk 9 of 11 is late, so the partial file has a checkpoint at 2 MiB.
    const LARGE: u64 = 1 << 18;
    let bytes = contents(10 * LARGE + 5);
    let plan = Plan {
        limits: limits(LARGE, 20),
        ..plan(4)
    };
    for secret in [None, Some(super::encryption::tests::secret(1))] {
        let mut map = Map::default();
        let header = if secret.is_some() { 78 } else { 14 };
        let options = plain().encrypt(secret.is_some());
        let stored = put::store(&map, plan, options, secret, &bytes[..], |_| ())
            .await
            .unwrap();
        let index = map.values.lock().unwrap()[&stored.key].1.slice(header..);
        let late = Key::from_bytes(index.as_chunks().0[9]);
        let file = stored.reference();
        let directory = tempfile::tempdir().unwrap();
        let target = directory.path().join("copy");
        let count = || std::fs::read_dir(directory.path()).unwrap().count();

        map.hidden.lock().unwrap().insert(late, 1 + CHUNK_ATTEMPTS);
        let failed = fetch_to(&map, plan, &file, &target).await;
        assert!(
            matches!(failed, Err(GetFileError::MissingChunk { index: 9, .. })),
            "{failed:?}"
        );
        assert_eq!((count(), target.exists()), (1, false), "the partial file");

        map.stuck.insert(late);
        let interrupted = fetch_to(&map, plan, &file, &target);
        let waited = tokio::time::timeout(Duration::from_secs(9), interrupted).await;
        assert!(waited.is_err(), "a chunk is stuck: {waited:?}");
        // Virtual time advances once the tasks of the chunks have ended.
        tokio::time::sleep(Duration::from_millis(1)).await;
        assert_eq!((count(), map.calls.lock().unwrap().in_flight), (1, 0));

        map.stuck.clear();
        map.calls.lock().unwrap().gets = 0;
        let fetched = fetch_to(&map, plan, &file, &target).await;
        assert_eq!(fetched.unwrap().bytes, bytes.len() as u64);
        // The root, and chunks 8 to 10.
        assert_eq!(map.calls.lock().unwrap().gets, 4);
        assert!(std::fs::read(&target).unwrap() == bytes);
        assert_eq!(count(), 1);
    }
}

/// Two keys are enough for 288 PB: an index may name one child again and again.
#[tokio::test]
async fn a_file_larger_than_the_disk_is_refused_before_anything_is_written() {
    let map = Map::default();
    let directory = tempfile::tempdir().unwrap();
    let total: u64 = 2 * 262_144 * 8191 * 8191 * 8191;
    let header = [&[3, 4][..], &total.to_be_bytes(), &[0; 4]].concat();
    let root = [&header[..], &[7; 64]].concat();
    let key = immutable_key(Content::Index, &root);
    map.replace(key, Content::Index, root);
    let plan = Plan {
        limits: super::tree::SizeLimits::of_network(1 << 18),
        ..plan(4)
    };
    let target = directory.path().join("film");
    let fetched = fetch_to(&map, plan, &key.into(), &target).await;
    assert!(
        matches!(fetched, Err(GetFileError::DiskFull { bytes, .. }) if bytes == total),
        "{fetched:?}"
    );
    assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0);
}
