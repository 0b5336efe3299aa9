//! A node and its data directory list the same pins, and pins can be removed.

use std::time::Duration;

use kad_core::{Key, Keypair, Parameters, ReplicaClass, UnixTime};
use kad_node::files::pins::{OfflinePins, OfflinePinsError, PinKind};
use kad_node::files::{ErasureCode, PutFileOptions};
use kad_node::{DEFAULT_NETWORK, MutableOptions, Node, PutOptions};

fn now() -> UnixTime {
    let since = std::time::UNIX_EPOCH.elapsed().unwrap();
    UnixTime::from_secs(since.as_secs())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_kind_of_pin_is_listed_by_the_node_and_by_its_disk_and_removed_by_its_key() {
    let dir = tempfile::tempdir().unwrap();
    let open = || OfflinePins::open(dir.path(), DEFAULT_NETWORK, &Parameters::default());
    assert!(matches!(open(), Err(OfflinePinsError::NoRecords { .. })));
    let node = Node::builder()
        .listen("127.0.0.1:0".parse().unwrap())
        .data(dir.path());
    let node = node.spawn().await.unwrap();
    let (pin, owner) = (PutOptions::default().pin(true), Keypair::from_secret(&[3; 32]));
    let mut bytes = vec![0; 1_700_000];
    blake3::Hasher::new().finalize_xof().fill(&mut bytes);
    let options = PutFileOptions::default()
        .put(pin)
        .parity(ErasureCode::new(4, 2).unwrap());
    let file = node.files().put(&bytes[..], options, |_| ()).await.unwrap();
    let value = node.put("a value", pin).await.unwrap().key;
    let other = node.put("of others", PutOptions::default()).await.unwrap().key;
    let brief = node
        .put("brief", pin.ttl(Duration::from_secs(10)))
        .await
        .unwrap()
        .key;
    let mut version = MutableOptions::default();
    version.put = pin;
    // No peer can be asked which is the newest.
    version.seq = Some(1);
    let mutable = node.put_mutable(&owner, b"a", "one", version).await.unwrap().key;
    node.put_mutable(&owner, b"b", "one", version).await.unwrap();
    version.seq = Some(2);
    let deleted = node.delete_mutable(&owner, b"b", version).await.unwrap().key;
    node.provide(&owner, value, b"here", pin).await.unwrap();
    let pending = Key::from_limbs([7; 4]);

    let listing = node.files().pinned(vec![file.key, pending]).await.unwrap();
    assert!(matches!(open(), Err(OfflinePinsError::Running { .. })));
    node.shutdown().await.unwrap();
    let mut pins = open().unwrap();
    let later = now() + Duration::from_secs(11);
    let mut on_disk = pins.list(later).unwrap();
    assert_eq!((on_disk.omitted, on_disk.damaged), (0, 0));
    // Leave out the expired value, and the root that only the caller named.
    let remains = |key: &Key| *key != brief && *key != pending;
    let remaining: Vec<_> = listing
        .pins
        .iter()
        .filter(|pin| remains(&pin.key))
        .cloned()
        .collect();
    on_disk.pins.retain(|pin| pin.key != brief);
    assert_eq!(on_disk.pins, remaining);

    let kind = |key: Key| {
        let found = listing.pins.iter().find(|pin| pin.key == key);
        found.map(|pin| pin.kind)
    };
    let erasure_coded = on_disk.pins[0].clone();
    assert_eq!(
        (erasure_coded.key, erasure_coded.bytes, erasure_coded.missing),
        (file.key, 1_700_000, 0)
    );
    assert_eq!(erasure_coded.records, file.chunks + file.parity + file.indexes);
    assert!(
        erasure_coded.sample.len() as u64 == erasure_coded.records && erasure_coded.sample[0] == file.key
    );
    let code = ErasureCode::new(4, 2).ok();
    assert_eq!(
        erasure_coded.kind,
        PinKind::File {
            is_encrypted: false,
            code,
            replicas: ReplicaClass::Chunk
        }
    );
    assert_eq!((kind(pending), kind(other)), (Some(PinKind::Pending), None));
    assert_eq!(
        kind(mutable),
        Some(PinKind::Mutable {
            seq: 1,
            is_deleted: false
        })
    );
    assert_eq!(
        kind(deleted),
        Some(PinKind::Mutable {
            seq: 2,
            is_deleted: true
        })
    );
    let announced = on_disk.pins.last().unwrap();
    let provider = owner.node_id();
    assert_eq!(announced.key, value);
    assert_eq!(
        announced.kind,
        PinKind::Provider {
            provider,
            is_withdrawn: false
        }
    );

    let unpinned = pins.unpin(file.key, later).unwrap().unwrap();
    assert_eq!((unpinned.records, unpinned.shared), (erasure_coded.records, 0));
    assert_eq!(pins.unpin(mutable, later).unwrap().unwrap().records, 1);
    assert_eq!(pins.unpin(value, later).unwrap().unwrap().records, 1);
    for key in [file.key, other, pending] {
        assert_eq!(pins.unpin(key, later).unwrap(), None, "it is not the node's own");
    }
    let remaining: Vec<_> = pins
        .list(later)
        .unwrap()
        .pins
        .into_iter()
        .map(|remaining| remaining.key)
        .collect();
    assert_eq!(
        remaining,
        [brief, deleted, value],
        "pinned values do not expire; the deletion, and the announcement of the value"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_node_unpins_a_file_without_damage_to_another_with_the_same_chunks() {
    let node = Node::builder().listen("127.0.0.1:0".parse().unwrap());
    let node = node.spawn().await.unwrap();
    let pin = PutFileOptions::default().put(PutOptions::default().pin(true));
    let bytes: Vec<u8> = (0..1_700_000_u32)
        .map(|n| (n ^ (n >> 8) ^ (n >> 16)) as u8)
        .collect();
    let whole = node.files().put(&bytes[..], pin, |_| ()).await.unwrap().key;
    let beginning = node
        .files()
        .put(&bytes[..1_300_000], pin, |_| ())
        .await
        .unwrap()
        .key;

    let unpinned = node.files().unpin(whole, Vec::new()).await.unwrap().unwrap();
    assert!(unpinned.records > 0 && unpinned.shared > 0, "{unpinned:?}");
    let remaining = node.files().pinned(Vec::new()).await.unwrap().pins;
    assert_eq!(remaining.len(), 1);
    assert_eq!((remaining[0].key, remaining[0].missing), (beginning, 0));
    assert_eq!(node.files().unpin(whole, Vec::new()).await.unwrap(), None);
}
