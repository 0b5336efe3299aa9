//! Files stored with the default options: five parity chunks per 20 data chunks.

use super::super::DEFAULT_CODE;
use super::*;

/// Three stripes of 25 chunks per index node.
fn plan() -> Plan {
    Plan {
        limits: limits(CHUNK, 80),
        parallel: 4,
        retry_delay: Duration::ZERO,
    }
}

async fn store(map: &Map, bytes: &[u8]) -> StoredFile {
    let options = PutFileOptions::default();
    let stored = put::store(map, plan(), options, None, Pipe(bytes), |_| ()).await;
    stored.unwrap()
}

async fn fetch(map: &Map, file: &Reference) -> (Result<FetchedFile, GetFileError>, Vec<u8>) {
    let mut sink = Vec::new();
    let fetched = fetch_with(
        map,
        plan(),
        GetFileOptions::default(),
        file,
        &mut sink,
        |_| (),
    )
    .await;
    (fetched, sink)
}

/// Numbers of chunks of longer files, of chunks with all replicas, and of index nodes.
fn held(map: &Map) -> (usize, usize, usize) {
    (
        map.holds(Content::CHUNK),
        map.holds(Content::PLAIN),
        map.holds(Content::Index),
    )
}

#[tokio::test]
async fn a_file_of_one_chunk_has_all_replicas_and_no_parity() {
    for length in [0, 1, CHUNK - 1, CHUNK] {
        let map = Map::default();
        let bytes = contents(length);
        let stored = store(&map, &bytes).await;
        assert_eq!((stored.chunks, stored.parity, stored.indexes), (1, 0, 0));
        assert_eq!(held(&map), (0, 1, 0), "{length} bytes");
        assert_eq!(stored.key, immutable_key(Content::PLAIN, &bytes));
        assert_eq!((stored.record_bytes, stored.stored_bytes), (length, length));
        let (fetched, sink) = fetch(&map, &stored.key.into()).await;
        assert!(fetched.is_ok() && sink == bytes);
    }

    let map = Map::default();
    let secret = super::super::encryption::tests::secret(1);
    let plan = Plan {
        limits: limits(32, 80),
        ..plan()
    };
    let options = PutFileOptions::default().encrypt(true);
    let stored = put::store(&map, plan, options, Some(secret), &b"one"[..], |_| ())
        .await
        .unwrap();
    assert_eq!((stored.chunks, stored.parity, stored.indexes), (1, 0, 1));
    assert_eq!(held(&map), (0, 1, 1), "encrypted");
}

#[tokio::test]
async fn a_short_file_has_no_more_parity_chunks_than_data_chunks() {
    for chunks in 2..DEFAULT_CODE.parity().into() {
        let map = Map::default();
        let bytes = contents(chunks * CHUNK - 1);
        let stored = store(&map, &bytes).await;
        assert_eq!(
            (stored.chunks, stored.parity, stored.indexes),
            (chunks, chunks, 1)
        );
        assert_eq!(held(&map), (2 * chunks as usize, 0, 1));
        for chunk in bytes.chunks(CHUNK as usize) {
            let key = immutable_key(Content::CHUNK, chunk);
            assert!(map.values.lock().unwrap().remove(&key).is_some());
        }
        let (fetched, sink) = fetch(&map, &stored.key.into()).await;
        assert!(fetched.is_ok() && sink == bytes);
    }
}

#[tokio::test]
async fn larger_files_survive_the_loss_of_a_fifth_of_their_chunks() {
    let map = Map::default();
    let bytes = contents(4 * CHUNK + 1);
    let stored = store(&map, &bytes).await;
    assert_eq!((stored.chunks, stored.parity, stored.indexes), (5, 5, 1));
    assert_eq!(held(&map), (10, 0, 1));

    let map = Map::default();
    let bytes = contents(100 * CHUNK);
    let stored = store(&map, &bytes).await;
    assert_eq!((stored.chunks, stored.parity, stored.indexes), (100, 25, 3));
    assert_eq!(held(&map), (125, 0, 3));
    let bytes_of_records: usize = map
        .values
        .lock()
        .unwrap()
        .values()
        .map(|(_, bytes)| bytes.len())
        .sum();
    assert_eq!(stored.record_bytes, bytes_of_records as u64);

    let data = DEFAULT_CODE.data() as usize;
    let parity = DEFAULT_CODE.parity() as usize;
    assert_eq!((data, parity), (20, 5));
    let stripes = bytes.chunks(data * CHUNK as usize);
    let lost: Vec<Key> = stripes
        .flat_map(|stripe| stripe.chunks(CHUNK as usize).step_by(4).take(parity))
        .map(|chunk| immutable_key(Content::CHUNK, chunk))
        .collect();
    assert_eq!(lost.len(), 25);
    for key in &lost {
        assert!(map.values.lock().unwrap().remove(key).is_some());
    }
    let (fetched, sink) = fetch(&map, &stored.key.into()).await;
    assert_eq!(fetched.unwrap().restored, lost.len() as u64);
    assert!(sink == bytes);

    let sixth = immutable_key(Content::CHUNK, bytes.chunks(CHUNK as usize).nth(1).unwrap());
    map.values.lock().unwrap().remove(&sixth);
    let (fetched, sink) = fetch(&map, &stored.key.into()).await;
    assert!(matches!(
        fetched,
        Err(GetFileError::LostStripe {
            stripe: 0,
            found: 19,
            needed: 20,
            ..
        })
    ));
    assert!(sink.is_empty());
}
