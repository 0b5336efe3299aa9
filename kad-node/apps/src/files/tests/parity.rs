//! Erasure-coded files are restored from parity, and repairs restore their replicas.

use std::collections::HashSet;

use proptest::prelude::*;
use proptest::sample::subsequence;

use super::super::ErasureCode;
use super::super::encryption::tests::secret;
use super::*;

/// Two stripes of ten chunks and six parity chunks per index node, so that trees have several
/// levels.
fn plan(parallel: usize) -> Plan {
    Plan {
        limits: limits(CHUNK, 32),
        parallel,
        retry_delay: Duration::ZERO,
    }
}

fn code() -> ErasureCode {
    ErasureCode::new(10, 6).unwrap()
}

async fn store(map: &Map, bytes: &[u8]) -> StoredFile {
    let options = plain().parity(code());
    let stored = put::store(map, plan(4), options, None, Pipe(bytes), |_| ()).await;
    stored.unwrap()
}

async fn fetch(map: &Map, file: &Reference) -> (Result<FetchedFile, GetFileError>, Vec<u8>) {
    let mut sink = Vec::new();
    let fetched = fetch_with(
        map,
        plan(4),
        GetFileOptions::default(),
        file,
        &mut sink,
        |_| (),
    )
    .await;
    (fetched, sink)
}

/// The keys in the only index node of a file: ten data chunks, six parity chunks, and so on.
fn keys(map: &Map, root: Key) -> Vec<Key> {
    let values = map.values.lock().unwrap();
    let (_, keys) = values[&root].1.split_at(14);
    keys.chunks(32)
        .map(|key| Key::from_bytes(key.try_into().unwrap()))
        .collect()
}

#[tokio::test]
async fn erasure_coded_files_of_every_length_are_stored_and_fetched() {
    for (length, chunks, parity, indexes) in [
        (0, 1, 0, 0),
        (1, 1, 0, 0),
        (CHUNK, 1, 0, 0),
        (CHUNK + 1, 2, 2, 1),
        (5 * CHUNK, 5, 5, 1),
        (5 * CHUNK + 1, 6, 6, 1),
        (10 * CHUNK, 10, 6, 1),
        (10 * CHUNK + 1, 11, 12, 1),
        (20 * CHUNK, 20, 12, 1),
        (20 * CHUNK + 1, 21, 18, 3),
        (57 * CHUNK, 57, 36, 4),
    ] {
        let map = Map::default();
        let bytes = contents(length);
        let stored = store(&map, &bytes).await;
        assert_eq!(
            (stored.bytes, stored.chunks, stored.parity, stored.indexes),
            (length, chunks, parity, indexes),
            "{length}"
        );
        assert_eq!(
            (map.holds(Content::CHUNK) + map.holds(Content::PLAIN)) as u64,
            chunks + parity,
            "all keys differ"
        );
        let (fetched, sink) = fetch(&map, &stored.key.into()).await;
        assert!(sink == bytes, "{length}");
        let fetched = fetched.unwrap();
        assert_eq!(fetched.restored, 0);
        assert_eq!(
            fetched.requests,
            chunks + indexes,
            "parity is fetched only if it is needed"
        );
    }
}

#[tokio::test]
async fn a_stripe_of_any_code_and_length_survives_the_loss_of_as_many_chunks_as_it_has_parity() {
    for (data, parity) in [(1, 1), (1, 3), (2, 1), (3, 7), (9, 2)] {
        // A last chunk of a few bytes may equal one of its parity chunks by chance.
        for length in (1..3 * CHUNK * u64::from(data)).filter(|length| length % CHUNK > 3) {
            let map = Map::default();
            let bytes = contents(length);
            let options = plain().parity(ErasureCode::new(data, parity).unwrap());
            let stored = put::store(&map, plan(3), options, None, &bytes[..], |_| ())
                .await
                .unwrap();
            let first = if stored.parity > 0 {
                data.min(parity)
            } else {
                0
            };
            for lost in bytes.chunks(CHUNK as usize).take(first.into()) {
                map.values
                    .lock()
                    .unwrap()
                    .remove(&immutable_key(Content::CHUNK, lost));
            }
            let mut sink = Vec::new();
            let file = stored.reference();
            let fetched = fetch_with(
                &map,
                plan(3),
                GetFileOptions::default(),
                &file,
                &mut sink,
                |_| (),
            )
            .await;
            fetched.unwrap();
            assert!(sink == bytes, "{length} bytes with {data}+{parity}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn a_10_plus_6_file_survives_the_loss_of_six_chunks_per_stripe_and_reports_seven(
        lost in subsequence((0..16).collect::<Vec<usize>>(), 0..=8),
        parallel in 1_usize..20,
        encrypted in any::<bool>(),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        runtime.block_on(async {
            let map = Map::default();
            let chunk = if encrypted { 32 } else { CHUNK };
            let plan = Plan { limits: limits(chunk, 34), ..plan(parallel) };
            let bytes = contents(if encrypted { 16 * 13 } else { chunk * 14 });
            let given = encrypted.then(|| secret(3));
            let options = plain().encrypt(encrypted).parity(code());
            let stored = put::store(&map, plan, options, given, &bytes[..], |_| ()).await.unwrap();
            prop_assert!(map.most_in_flight() <= parallel);
            prop_assert_eq!((stored.chunks, stored.parity, stored.indexes), (14, 12, 1));
            let at = if encrypted { 78 } else { 14 };
            let keys: Vec<Key> = {
                let values = map.values.lock().unwrap();
                let keys = &values[&stored.key].1[at..];
                keys.chunks(32).map(|key| Key::from_bytes(key.try_into().unwrap())).collect()
            };
            for position in &lost {
                map.values.lock().unwrap().remove(&keys[*position]);
            }
            map.calls.lock().unwrap().most_in_flight = 0;
            let mut sink = Vec::new();
            let file = stored.reference();
            let fetched = fetch_with(&map, plan, GetFileOptions::default(), &file, &mut sink, |_| ()).await;
            prop_assert!(map.most_in_flight() <= parallel);
            let lost_data = lost.iter().filter(|position| **position < 10).count() as u64;
            match fetched {
                Ok(fetched) => {
                    prop_assert!(lost.len() <= 6 || lost_data == 0);
                    prop_assert_eq!(fetched.restored, lost_data);
                    prop_assert!(sink == bytes);
                }
                Err(GetFileError::LostStripe { stripe: 0, offset: 0, found, needed: 10 }) => {
                    prop_assert_eq!(found, 16 - lost.len());
                    prop_assert!(lost.len() > 6);
                    let payload = if encrypted { 16 } else { CHUNK as usize };
                    prop_assert!(sink == bytes[..lost[0] * payload], "the chunks before the loss");
                }
                Err(other) => prop_assert!(false, "{}", other),
            }
            Ok(())
        })?;
    }

    #[test]
    fn a_repair_restores_exactly_the_records_that_were_stored(
        lost in subsequence((0..16).collect::<Vec<usize>>(), 0..=6),
        lacking in subsequence((0..16).collect::<Vec<usize>>(), 0..=16),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        runtime.block_on(async {
            let map = Map::default();
            let stored = store(&map, &contents(10 * CHUNK)).await;
            let whole = map.values.lock().unwrap().clone();
            let keys = keys(&map, stored.key);
            for position in &lost {
                map.values.lock().unwrap().remove(&keys[*position]);
            }
            map.lacking.lock().unwrap().extend(lacking.iter().map(|position| keys[*position]));
            map.lacking.lock().unwrap().insert(stored.key);
            let fetched = maintain(&map, plan(4), stored.key, REPAIR).await.unwrap();
            let incomplete: HashSet<_> = lost.iter().chain(&lacking).collect();
            prop_assert_eq!(fetched.repair.checked, 17);
            prop_assert_eq!(fetched.repair.stored, incomplete.len() as u64 + 1);
            prop_assert_eq!(fetched.repair.failed, 0);
            prop_assert!(*map.values.lock().unwrap() == whole);
            prop_assert!(map.lacking.lock().unwrap().is_empty());
            Ok(())
        })?;
    }
}

#[tokio::test]
async fn chunks_are_looked_up_again_only_if_parity_cannot_restore_them() {
    let map = Map::default();
    let bytes = contents(10 * CHUNK);
    let stored = store(&map, &bytes).await;
    let keys = keys(&map, stored.key);
    map.hidden.lock().unwrap().insert(keys[3], 1);
    let repaired = maintain(&map, plan(4), stored.key, REPAIR).await;
    assert_eq!(repaired.unwrap().restored, 1);
    assert_eq!(
        map.calls.lock().unwrap().gets,
        1 + 10 + 1,
        "the root, ten data chunks, one parity chunk"
    );

    for key in &keys[..7] {
        map.hidden.lock().unwrap().insert(*key, 2);
    }
    let repaired = maintain(&map, plan(4), stored.key, REPAIR).await;
    assert!(
        repaired.unwrap().restored >= 6,
        "the third lookup finds the seventh chunk"
    );
}

#[tokio::test]
async fn parity_also_replaces_chunks_whose_lookups_fail() {
    let map = Map::default();
    let bytes = contents(10 * CHUNK);
    let stored = store(&map, &bytes).await;
    let keys = keys(&map, stored.key);
    let silent = |count: usize| {
        let silent = keys.iter().take(count).map(|key| (*key, u32::MAX));
        *map.unanswered.lock().unwrap() = silent.collect();
    };
    silent(6);
    let (fetched, sink) = fetch(&map, &stored.key.into()).await;
    assert!(fetched.unwrap().restored == 6 && sink == bytes);
    silent(7);
    let error = fetch(&map, &stored.key.into()).await.0.unwrap_err();
    assert!(
        matches!(error, GetFileError::Lookup { offset: 0, .. }),
        "{error}"
    );
}

#[tokio::test]
async fn wrong_parity_is_reported_only_if_it_is_needed() {
    let map = Map::default();
    let bytes = contents(10 * CHUNK);
    let stored = store(&map, &bytes).await;
    let keys = keys(&map, stored.key);
    for wrong in [&[7; CHUNK as usize][..], &[7; 3]] {
        // An index node that names another value as its first parity chunk.
        let mut index = map.values.lock().unwrap()[&stored.key].1.to_vec();
        let other = immutable_key(Content::CHUNK, wrong);
        map.replace(other, Content::CHUNK, wrong.to_vec());
        let at = 14 + 10 * 32;
        index[at..at + 32].copy_from_slice(&other.to_bytes());
        let root = immutable_key(Content::Index, &index);
        map.replace(root, Content::Index, index);
        let (fetched, sink) = fetch(&map, &root.into()).await;
        assert!(
            fetched.is_ok() && sink == bytes,
            "all data chunks are there"
        );
        let held = map.holds(Content::CHUNK);
        let repaired = maintain(&map, plan(4), root, REPAIR).await.unwrap().repair;
        assert_eq!(
            (repaired.checked, repaired.stored, repaired.failed),
            (16, 0, 1),
            "wrong parity cannot be restored"
        );
        assert_eq!(map.holds(Content::CHUNK), held);
        map.hidden.lock().unwrap().insert(keys[0], CHUNK_ATTEMPTS);
        let (fetched, sink) = fetch(&map, &root.into()).await;
        assert!(
            matches!(
                fetched,
                Err(GetFileError::BadParity {
                    stripe: 0,
                    offset: 0
                })
            ),
            "{fetched:?}"
        );
        assert!(sink.is_empty());
        map.hidden.lock().unwrap().clear();
    }
}

#[tokio::test]
async fn files_without_parity_are_repaired_and_failed_repairs_are_counted() {
    let map = Map::default();
    let bytes = contents(12 * CHUNK);
    let stored = super::store(&map, &bytes).await.unwrap();
    let two = chunk_key(&bytes, 2);
    let three = chunk_key(&bytes, 3);
    map.lacking.lock().unwrap().extend([two, three, stored.key]);
    map.put_failures
        .lock()
        .unwrap()
        .insert(three, CHUNK_ATTEMPTS);
    let repair = maintain(&map, super::plan(4), stored.key, REPAIR)
        .await
        .unwrap()
        .repair;
    assert_eq!(
        (repair.checked, repair.stored, repair.failed),
        (12 + stored.indexes, 2, 1)
    );
    assert_eq!(*map.lacking.lock().unwrap(), [three].into());

    let small = super::store(&map, b"one").await.unwrap();
    map.lacking.lock().unwrap().insert(small.key);
    let repaired = maintain(&map, super::plan(4), small.key, REPAIR).await;
    assert_eq!(repaired.unwrap().repair.stored, 1);
}

#[tokio::test]
async fn a_code_too_wide_for_the_index_nodes_of_the_network_is_refused() {
    let options = plain().parity(ErasureCode::new(20, 20).unwrap());
    let map = Map::default();
    let stored = async |length| {
        put::store(
            &map,
            plan(4),
            options.clone(),
            None,
            &contents(length)[..],
            |_| (),
        )
        .await
    };
    let error = stored(CHUNK + 1).await.unwrap_err().to_string();
    assert!(
        error.ends_with(
            "too small for files with code 20+20; choose a code with fewer chunks, or none"
        ),
        "{error}"
    );
    assert!(map.values.lock().unwrap().is_empty());
    assert_eq!(
        stored(CHUNK).await.unwrap().parity,
        0,
        "a single chunk needs no index node"
    );
}
