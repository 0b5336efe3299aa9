//! A put takes space only if it can succeed, and gives it back if it fails.

use std::time::Duration;

use kad_core::replication::summary::UPLOAD_TTL;
use kad_store::MIN_COUNTED_BYTES;
use tokio::io::AsyncWriteExt as _;
use tokio::time::{Instant, sleep};

use super::{CHUNK, Pipe, chunk_key, contents, plain, plan, store};
use crate::files::faulty::Map;
use crate::files::tree::shape::tests::limits;
use crate::files::{CHUNK_ATTEMPTS, ErasureCode, Plan, PutFileError, PutFileOptions, put};

const DAY: Duration = Duration::from_secs(86_400);

/// A plan and options for stripes of two chunks and one parity chunk, two of them in an index node.
fn with_parity() -> (Plan, PutFileOptions) {
    let plan = Plan {
        limits: limits(CHUNK, 6),
        ..plan(4)
    };
    (
        plan,
        PutFileOptions::default().parity(ErasureCode::new(2, 1).unwrap()),
    )
}

/// The shortest and the longest TTL that a value has left.
fn ttls(map: &Map) -> (Duration, Duration) {
    let expiries = map.expiries.lock().unwrap();
    let left = || expiries.values().map(|expiry| *expiry - Instant::now());
    (left().min().unwrap(), left().max().unwrap())
}

#[tokio::test(start_paused = true)]
async fn records_live_an_hour_after_a_failed_put_and_their_ttl_after_success() {
    let map = Map::default();
    let bytes = contents(40 * CHUNK);
    map.put_failures
        .lock()
        .unwrap()
        .insert(chunk_key(&bytes, 39), CHUNK_ATTEMPTS);
    store(&map, &bytes).await.unwrap_err();
    assert!(ttls(&map).1 < UPLOAD_TTL + Duration::from_secs(60));

    map.extension_failures
        .lock()
        .unwrap()
        .insert(chunk_key(&bytes, 3), CHUNK_ATTEMPTS - 1);
    store(&map, &bytes).await.unwrap();
    assert!(ttls(&map).0 > DAY - Duration::from_secs(60));
}

#[tokio::test(start_paused = true)]
async fn a_chunk_near_a_sybil_cluster_gets_its_ttl_without_an_extension() {
    let bytes = contents(40 * CHUNK);
    let near = chunk_key(&bytes, 3);
    let other = chunk_key(&bytes, 4);
    let last = chunk_key(&bytes, 39);
    let map = Map {
        clustered: [near].into(),
        ..Map::default()
    };
    map.put_failures
        .lock()
        .unwrap()
        .insert(last, CHUNK_ATTEMPTS);
    store(&map, &bytes).await.unwrap_err();
    let left = |key| map.expiries.lock().unwrap()[&key] - Instant::now();
    assert!(left(near) > DAY - Duration::from_secs(60));
    assert!(left(other) < 2 * UPLOAD_TTL);
}

#[tokio::test]
async fn a_lost_chunk_fails_the_put_before_the_ttl_of_the_root_is_extended() {
    let bytes = contents(20 * CHUNK);
    let root = store(&Map::default(), &bytes).await.unwrap().key;
    let map = Map::default();
    let lost = chunk_key(&bytes, 3);
    map.extension_failures
        .lock()
        .unwrap()
        .insert(lost, CHUNK_ATTEMPTS);
    let error = store(&map, &bytes).await.unwrap_err();
    assert!(
        matches!(error, PutFileError::Extension { key, .. } if key == lost),
        "{error}"
    );
    assert!(
        map.expiries.lock().unwrap()[&root] < Instant::now() + UPLOAD_TTL + Duration::from_secs(60)
    );
}

#[tokio::test]
async fn records_live_only_an_hour_if_the_root_is_refused() {
    let bytes = contents(20 * CHUNK);
    let root = store(&Map::default(), &bytes).await.unwrap().key;
    let map = Map::default();
    map.put_failures
        .lock()
        .unwrap()
        .insert(root, CHUNK_ATTEMPTS);
    let error = store(&map, &bytes).await.unwrap_err();
    assert!(
        matches!(error, PutFileError::Index { key, .. } if key == root),
        "{error}"
    );
    assert!(ttls(&map).1 < UPLOAD_TTL + Duration::from_secs(60));
}

#[tokio::test(start_paused = true)]
async fn no_record_expires_during_a_two_day_upload_with_a_one_day_stall() {
    let map = Map::default();
    let bytes = contents(48 * CHUNK);
    let (mut writer, reader) = tokio::io::duplex(CHUNK as usize);
    let writing = async {
        for (number, chunk) in bytes.chunks(CHUNK as usize).enumerate() {
            writer.write_all(chunk).await.unwrap();
            sleep(if number == 20 { DAY } else { DAY / 48 }).await;
        }
        drop(writer);
    };
    let (plan, options) = with_parity();
    let (stored, ()) = tokio::join!(
        put::store(&map, plan, options, None, reader, |_| ()),
        writing
    );
    assert_eq!(stored.unwrap().parity, 24);
    assert!(ttls(&map).0 > DAY - Duration::from_secs(60));
}

#[tokio::test]
async fn a_file_too_large_with_its_parity_stores_nothing_unless_it_is_already_stored() {
    let bytes = contents(20 * CHUNK);
    let (plan, options) = with_parity();
    let put = async |map: &Map| {
        put::store(
            map,
            plan,
            options.clone().size(20 * CHUNK),
            None,
            Pipe(&bytes),
            |_| (),
        )
        .await
    };
    // 20 chunks, 10 parity chunks and 6 index nodes, which list the keys of the chunks.
    let space = 36 * MIN_COUNTED_BYTES + 30 * 32;
    let mut map = Map {
        space: Some(space - 1),
        ..Map::default()
    };
    let error = put(&map).await.unwrap_err();
    assert!(
        matches!(error, PutFileError::NoSpace { needed, .. } if needed == space),
        "{error}"
    );
    assert!(map.values.lock().unwrap().is_empty());

    map.space = Some(space);
    put(&map).await.unwrap();
    map.space = Some(0);
    put(&map).await.unwrap();
}

#[tokio::test]
async fn a_grown_file_is_stored_only_if_its_new_part_fits() {
    let bytes = contents(40 * CHUNK);
    let (plan, options) = with_parity();
    let put = async |map: &Map, size: u64| {
        let reader = Pipe(&bytes[..size as usize]);
        put::store(map, plan, options.clone().size(size), None, reader, |_| ()).await
    };
    let mut map = Map::default();
    put(&map, 20 * CHUNK).await.unwrap();
    let records = map.values.lock().unwrap().len();
    // The new part has 30 chunks with its parity, and at least 6 index nodes.
    for space in [0, 20, 35] {
        map.space = Some(space * MIN_COUNTED_BYTES);
        let error = put(&map, 40 * CHUNK).await.unwrap_err();
        assert!(matches!(error, PutFileError::NoSpace { .. }), "{error}");
        assert_eq!(map.values.lock().unwrap().len(), records);
    }
    map.space = Some(45 * MIN_COUNTED_BYTES);
    assert_eq!(put(&map, 40 * CHUNK).await.unwrap().chunks, 40);
}

#[tokio::test(start_paused = true)]
async fn a_pinned_put_that_fails_leaves_no_replica_with_the_full_ttl() {
    let map = Map::default();
    let bytes = contents(9 * CHUNK);
    map.put_failures
        .lock()
        .unwrap()
        .insert(chunk_key(&bytes, 8), CHUNK_ATTEMPTS);
    put::store(&map, plan(4), plain().pin(true), None, Pipe(&bytes), |_| ())
        .await
        .unwrap_err();
    assert!(ttls(&map).1 < DAY / 12);
}
