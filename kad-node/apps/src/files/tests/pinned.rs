//! Nodes that cannot read a file pin and repair it.

use std::collections::HashSet;

use super::super::ErasureCode;
use super::super::encryption::tests::secret;
use super::*;

/// Chunks of 32 bytes in stripes of four data and two parity chunks, two stripes per index node.
fn plan() -> Plan {
    Plan {
        limits: limits(32, 14),
        parallel: 4,
        retry_delay: Duration::ZERO,
    }
}

async fn store(map: &Map, encrypted: bool, code: Option<ErasureCode>, length: u64) -> StoredFile {
    let options = plain()
        .encrypt(encrypted)
        .parity(code.map_or(Parity::None, Parity::Code));
    let secret = encrypted.then(|| secret(1));
    let stored = put::store(
        map,
        plan(),
        options,
        secret,
        Pipe(&contents(length)),
        |_| (),
    )
    .await;
    stored.unwrap()
}

async fn pin(map: &Map, key: Key) -> Result<Totals, GetFileError> {
    maintain(map, plan(), key, PIN).await
}

fn all(map: &Map) -> HashSet<Key> {
    map.values.lock().unwrap().keys().copied().collect()
}

#[tokio::test]
async fn all_records_of_any_file_are_pinned_without_its_secret() {
    let code = ErasureCode::new(4, 2).ok();
    for (encrypted, code) in [(false, None), (true, None), (false, code), (true, code)] {
        for length in [0, 1, 32, 33, 100, 1000] {
            let map = Map::default();
            let stored = store(&map, encrypted, code, length).await;
            let mut seen = Vec::new();
            let root = Root::fetch(&map, plan(), stored.key).await.unwrap();
            let pinned = repair::maintain(&map, plan(), root, PIN, |at| seen.push(at)).await;
            let pinned = pinned.unwrap();
            assert_eq!(*map.pinned.lock().unwrap(), all(&map));
            assert_eq!(
                (pinned.chunks, pinned.parity, pinned.indexes),
                (stored.chunks, stored.parity, stored.indexes)
            );
            let records = stored.chunks + stored.parity + stored.indexes;
            let repair = pinned.repair;
            assert_eq!(
                (repair.checked, repair.pinned, repair.stored, repair.failed),
                (records, records, 0, 0)
            );
            let last: &Progress = seen.last().unwrap();
            assert_eq!(
                (last.bytes, last.total, last.chunks),
                (pinned.bytes, Some(pinned.bytes), pinned.chunks)
            );
        }
    }
}

#[tokio::test]
async fn pinning_a_file_restores_its_missing_chunks_and_replicas() {
    let map = Map::default();
    let stored = store(&map, true, ErasureCode::new(4, 2).ok(), 28 * 8).await;
    let whole = all(&map);
    let chunks: Vec<Key> = {
        let values = map.values.lock().unwrap();
        let plain = values
            .iter()
            .filter(|(_, (content, _))| *content == Content::CHUNK);
        plain.map(|(key, _)| *key).collect()
    };
    map.values.lock().unwrap().remove(&chunks[0]);
    map.lacking.lock().unwrap().extend([chunks[1], stored.key]);
    let pinned = pin(&map, stored.key).await.unwrap();
    assert_eq!((pinned.repair.stored, pinned.repair.failed), (3, 0));
    assert_eq!(
        (all(&map), map.pinned.lock().unwrap().clone()),
        (whole.clone(), whole)
    );
    assert!(map.lacking.lock().unwrap().is_empty());
}

#[tokio::test]
async fn repeated_pinning_fetches_only_the_records_that_failed_before() {
    let map = Map::default();
    let stored = store(&map, true, None, 1000).await;
    let missing: Vec<Key> = {
        let values = map.values.lock().unwrap();
        let plain = values
            .iter()
            .filter(|(_, (content, _))| *content == Content::CHUNK);
        plain.map(|(key, _)| *key).take(3).collect()
    };
    map.pin_failures
        .lock()
        .unwrap()
        .extend(missing.iter().map(|key| (*key, 1)));
    assert_eq!(pin(&map, stored.key).await.unwrap().repair.failed, 3);
    map.calls.lock().unwrap().gets = 0;
    let pinned = pin(&map, stored.key).await.unwrap();
    assert_eq!((pinned.repair.pinned, pinned.repair.failed), (3, 0));
    // Index nodes are always fetched, because they name the other records.
    assert_eq!(map.calls.lock().unwrap().gets, pinned.indexes + 3);
    map.calls.lock().unwrap().gets = 0;
    assert_eq!(pin(&map, stored.key).await.unwrap().repair.pinned, 0);
    assert_eq!(map.calls.lock().unwrap().gets, pinned.indexes);
}

#[tokio::test]
async fn an_encrypted_file_is_repaired_without_its_secret_and_not_pinned() {
    let map = Map::default();
    let stored = store(&map, true, ErasureCode::new(4, 2).ok(), 500).await;
    let whole = all(&map);
    let lost = *whole
        .iter()
        .find(|key| **key != stored.key && is_chunk(&map, key))
        .unwrap();
    map.values.lock().unwrap().remove(&lost);
    let repaired = maintain(&map, plan(), stored.key, REPAIR).await.unwrap();
    assert_eq!(
        (
            repaired.repair.stored,
            repaired.repair.pinned,
            repaired.repair.failed
        ),
        (1, 0, 0)
    );
    assert_eq!(
        repaired.repair.checked,
        stored.chunks + stored.parity + stored.indexes
    );
    assert!(all(&map) == whole && map.pinned.lock().unwrap().is_empty());
}

fn is_chunk(map: &Map, key: &Key) -> bool {
    map.values.lock().unwrap()[key].0 == Content::CHUNK
}

#[tokio::test]
async fn a_missing_file_is_reported() {
    let map = Map::default();
    let error = pin(&map, Key::default()).await.unwrap_err();
    assert!(matches!(error, GetFileError::NotFound { .. }), "{error}");
}

#[tokio::test]
async fn pinning_stops_once_the_leased_records_have_reached_their_limit() {
    let map = Map::default();
    let stored = store(&map, false, None, 32 * 200).await;
    *map.capacity.lock().unwrap() = Some(20);
    map.calls.lock().unwrap().gets = 0;
    for tries in 1..4 {
        let error = pin(&map, stored.key).await.unwrap_err();
        assert!(
            matches!(error, GetFileError::PinLimit { key } if key == stored.key),
            "{error}"
        );
        assert_eq!(map.pinned.lock().unwrap().len(), 20);
        let gets = map.calls.lock().unwrap().gets;
        assert!(
            gets < 60 + 40 * (tries - 1),
            "{gets} of 200 were fetched in {tries} attempts"
        );
    }
    *map.capacity.lock().unwrap() = None;
    assert_eq!(pin(&map, stored.key).await.unwrap().repair.failed, 0);
    assert_eq!(*map.pinned.lock().unwrap(), all(&map));
}

#[tokio::test]
async fn records_that_are_stored_but_not_pinned_count_as_failed() {
    let map = Map::default();
    let stored = store(&map, false, None, 100).await;
    let lacking: Vec<Key> = all(&map).into_iter().collect();
    map.lacking.lock().unwrap().extend(lacking.iter().copied());
    // In every attempt.
    map.pin_failures
        .lock()
        .unwrap()
        .extend(lacking.iter().map(|key| (*key, CHUNK_ATTEMPTS)));
    let repair = pin(&map, stored.key).await.unwrap().repair;
    assert_eq!(
        (repair.checked, repair.pinned, repair.failed),
        (lacking.len() as u64, 0, lacking.len() as u64)
    );
    assert!(map.pinned.lock().unwrap().is_empty());
}
