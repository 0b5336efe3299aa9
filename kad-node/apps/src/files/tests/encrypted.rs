//! Encrypted files can be neither read nor forged without their secret.

use kad_dht::unstable::Environment;
use proptest::prelude::*;

use super::super::Secret;
use super::super::encryption::SaltedSecret;
use super::super::encryption::tests::secret;
use super::*;

/// Bytes of an encrypted chunk, half of them its authentication tag.
const CHUNK_BYTES: u64 = 32;
/// Bytes of file content in a chunk.
const PAYLOAD: u64 = 16;

fn plan(parallel: usize) -> Plan {
    Plan {
        // Three children per node, and the commitment.
        limits: limits(CHUNK_BYTES, 5),
        parallel,
        retry_delay: Duration::ZERO,
    }
}

async fn store(map: &Map, bytes: &[u8], secret: &SaltedSecret) -> StoredFile {
    let options = plain().encrypt(true);
    let secret = Some(secret.clone());
    let stored = put::store(map, plan(4), options, secret, Pipe(bytes), |_| ()).await;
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

/// The keys of the chunks of a file with a single index node.
fn chunk_keys(map: &Map, root: Key) -> Vec<Key> {
    let values = map.values.lock().unwrap();
    let (_, keys) = values[&root].1.split_at(78);
    keys.chunks(32)
        .map(|key| Key::from_bytes(key.try_into().unwrap()))
        .collect()
}

/// A file assembled from these chunks without the secret.
fn assemble(map: &Map, root: Key, chunks: &[Key]) -> Key {
    let header = map.values.lock().unwrap()[&root].1.slice(..78);
    let mut index = header.to_vec();
    index[2..10].copy_from_slice(&(chunks.len() as u64 * CHUNK_BYTES).to_be_bytes());
    index.extend(chunks.iter().flat_map(|key| key.to_bytes()));
    let key = immutable_key(Content::Index, &index);
    map.replace(key, Content::Index, index);
    key
}

#[tokio::test]
async fn encrypted_files_of_every_length_are_fetched_and_all_their_chunks_are_full() {
    for (length, chunks, indexes) in [
        (0, 1, 1),
        (1, 1, 1),
        (PAYLOAD - 1, 1, 1),
        (PAYLOAD, 2, 1),
        (3 * PAYLOAD - 1, 3, 1),
        (3 * PAYLOAD, 4, 3),
        (27 * PAYLOAD, 28, 17),
    ] {
        let map = Map::default();
        let bytes = contents(length);
        let stored = store(&map, &bytes, &secret(1)).await;
        assert_eq!(
            (stored.bytes, stored.chunks, stored.parity, stored.indexes),
            (length, chunks, 0, indexes),
            "{length}"
        );
        for (content, value) in map.values.lock().unwrap().values() {
            assert!(*content == Content::Index || value.len() as u64 == CHUNK_BYTES);
        }
        let (fetched, sink) = fetch(&map, &stored.reference()).await;
        assert!(sink == bytes, "{length}");
        assert_eq!(fetched.unwrap().bytes, length);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]
    #[test]
    fn records_of_an_encrypted_file_contain_neither_its_content_nor_its_secret(
        bytes in prop::collection::vec(any::<u8>(), 8..400),
        parallel in 1_usize..9,
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        runtime.block_on(async {
            let map = Map::default();
            let secret = Secret::generate();
            let options = plain().encrypt(true);
            let given = Some(SaltedSecret::new(secret.clone(), &Environment::default()));
            let stored = put::store(&map, plan(parallel), options, given, &bytes[..], |_| ()).await.unwrap();
            for (_, value) in map.values.lock().unwrap().values() {
                for part in bytes.windows(8).chain(secret.bytes().windows(8)) {
                    prop_assert!(!value.windows(8).any(|held| held == part));
                }
            }
            let mut sink = Vec::new();
            let mut seen = Vec::new();
            let options = GetFileOptions::default();
            let file = stored.reference();
            fetch_with(&map, plan(parallel), options, &file, &mut sink, |at| seen.push(at)).await.unwrap();
            prop_assert!(sink == bytes);
            let last: &Progress = seen.last().unwrap();
            prop_assert_eq!((last.bytes, last.total), (bytes.len() as u64, Some(bytes.len() as u64)));
            prop_assert!(seen.iter().all(|at| at.total == last.total));
            Ok(())
        })?;
    }
}

#[tokio::test]
async fn wrong_missing_and_unexpected_secrets_are_reported_after_only_the_root_is_fetched() {
    let map = Map::default();
    let stored = store(&map, &contents(100), &secret(1)).await;
    let plain = super::store(&map, &contents(5)).await.unwrap().key;
    let with = |key: Key, secret: Option<Secret>| {
        let mut file = Reference::from(key);
        file.secret = secret;
        file
    };
    for (file, expected) in [
        (with(stored.key, None), "its secret is missing"),
        (
            with(stored.key, Some(secret(2).secret)),
            "does not belong to this file",
        ),
        (
            with(plain, Some(secret(1).secret)),
            "this file is not encrypted",
        ),
    ] {
        map.calls.lock().unwrap().gets = 0;
        let (fetched, sink) = fetch(&map, &file).await;
        let error = fetched.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
        assert_eq!((sink.len(), map.calls.lock().unwrap().gets), (0, 1));
    }
}

#[tokio::test]
async fn swapped_missing_repeated_and_foreign_chunks_are_reported_as_forged() {
    let map = Map::default();
    let bytes = contents(2 * PAYLOAD + 5);
    let stored = store(&map, &bytes, &secret(1)).await;
    // Another version: the same secret and content, with another salt.
    let other = store(
        &map,
        &bytes,
        &SaltedSecret::new(secret(1).secret, &Environment::default()),
    )
    .await;
    let genuine = chunk_keys(&map, stored.key);
    let invalid = chunk_keys(&map, other.key);
    let [first, second, last] = genuine[..] else {
        panic!("{genuine:?}")
    };
    // The last chunk is decrypted first, because it has the size.
    for (chunks, forged, written) in [
        (vec![second, first, last], 0, 0),
        (vec![first, second], 1, 0),
        (vec![first], 0, 0),
        (vec![second, last], 1, 0),
        (vec![first, second, second], 2, 0),
        (vec![first, last, last], 1, PAYLOAD),
        (vec![first, invalid[1], last], 1, PAYLOAD),
        (vec![first, second, invalid[2]], 2, 0),
    ] {
        let mut file = Reference::from(assemble(&map, stored.key, &chunks));
        file.secret.clone_from(&stored.secret);
        let (fetched, sink) = fetch(&map, &file).await;
        let error = fetched.unwrap_err();
        assert!(
            matches!(error, GetFileError::Forged { index, .. } if index == forged),
            "{error}"
        );
        assert!(
            sink == bytes[..written as usize],
            "only genuine chunks are written"
        );
    }
}

#[tokio::test]
async fn every_flipped_bit_of_an_encrypted_chunk_is_detected_even_if_the_index_names_its_new_key() {
    let map = Map::default();
    let bytes = contents(PAYLOAD + 3);
    let stored = store(&map, &bytes, &secret(1)).await;
    let chunks = chunk_keys(&map, stored.key);
    for chunk in 0..2 {
        let whole = map.values.lock().unwrap()[&chunks[chunk]].1.to_vec();
        for bit in 0..whole.len() * 8 {
            let mut flipped = whole.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            let key = immutable_key(Content::CHUNK, &flipped);
            map.replace(key, Content::CHUNK, flipped);
            let mut chunks = chunks.clone();
            chunks[chunk] = key;
            let mut file = Reference::from(assemble(&map, stored.key, &chunks));
            file.secret.clone_from(&stored.secret);
            let error = fetch(&map, &file).await.0.unwrap_err();
            assert!(
                matches!(error, GetFileError::Forged { index, .. } if index == chunk as u64),
                "{error}"
            );
        }
    }
}

#[tokio::test]
async fn an_encrypted_file_above_the_size_limit_is_refused_after_only_its_last_chunk_is_fetched() {
    let map = Map::default();
    let file = store(&map, &contents(5 * PAYLOAD + 7), &secret(1))
        .await
        .reference();
    let limited = async |most: u64| {
        let options = GetFileOptions::default().max_bytes(most);
        map.calls.lock().unwrap().gets = 0;
        let mut sink = Vec::new();
        let fetched = fetch_with(&map, plan(4), options, &file, &mut sink, |_| ()).await;
        (fetched, sink)
    };
    for most in [0, 5 * PAYLOAD + 6] {
        let (refused, sink) = limited(most).await;
        assert!(matches!(
            refused,
            Err(GetFileError::TooLarge { bytes: 87, .. })
        ));
        assert!(sink.is_empty());
        // The root, an index node, and the last chunk.
        assert_eq!(map.calls.lock().unwrap().gets, 3);
    }
    assert_eq!(limited(5 * PAYLOAD + 7).await.0.unwrap().bytes, 87);
}
