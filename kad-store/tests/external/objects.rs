//! `ObjectBackend` on a database and a bucket in memory.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt as _;
use kad_store::conformance::Durability;
use kad_store::objects::{Bucket, DEFAULT_RETENTION, MAX_INLINE_BYTES, ObjectBackend, Sweep};
use kad_store::{
    AsyncBackend, Backend as _, Change, Commit, Limits, MemoryBackend, Pair, Store, StoreError,
    Table,
};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{ObjectStore as _, ObjectStoreExt as _};

const LARGE: usize = MAX_INLINE_BYTES + 1;

#[derive(Clone, Default)]
struct Database(Arc<MemoryBackend>);

impl AsyncBackend for Database {
    async fn get(&self, table: Table, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StoreError> {
        self.0.get(table, keys)
    }

    async fn range(
        &self,
        table: Table,
        range: Range<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Pair>, StoreError> {
        self.0.range(table, range, limit)
    }

    async fn version(&self) -> Result<u64, StoreError> {
        self.0.version()
    }

    async fn commit(&self, commit: Commit<'_>) -> Result<(), StoreError> {
        self.0.commit(commit)
    }
}

#[derive(Default)]
struct Servers {
    database: Database,
    bucket: Arc<InMemory>,
}

impl Servers {
    async fn open(&self) -> Result<ObjectBackend<Database>, StoreError> {
        ObjectBackend::open(
            self.database.clone(),
            Bucket::new(self.bucket.clone(), "kad"),
        )
        .await
    }

    /// All objects in the order of their names; the marker of a store is its last object.
    async fn objects(&self) -> Vec<Path> {
        self.bucket
            .list(None)
            .map_ok(|object| object.location)
            .try_collect()
            .await
            .unwrap()
    }
}

/// Replaces the only body.
async fn write(backend: &impl AsyncBackend, expected: u64, bytes: usize) -> Result<(), StoreError> {
    let changes = &[Change {
        table: Table::Bodies,
        key: "key".into(),
        value: Some(vec![7; bytes].into()),
    }];
    backend
        .commit(Commit {
            expected,
            next: expected + 1,
            changes,
        })
        .await
}

async fn read(backend: &impl AsyncBackend) -> Result<usize, StoreError> {
    Ok(backend
        .get(Table::Bodies, &[b"key"])
        .await?
        .remove(0)
        .unwrap()
        .len())
}

#[test]
fn objects_in_memory_pass_the_conformance_suite() {
    crate::check_conformance(Durability::InMemory, async |_| {
        Servers::default().open().await.unwrap()
    });
}

#[tokio::test]
async fn a_replaced_object_is_deleted_only_after_its_retention() -> Result<(), StoreError> {
    let servers = Servers::default();
    let backend = servers.open().await?;
    for (version, bytes) in (0..).zip([LARGE, MAX_INLINE_BYTES, LARGE]) {
        write(&backend, version, bytes).await?;
    }
    backend.maintain().await?;
    assert_eq!(servers.objects().await.len(), 3);
    let all = b"a".as_slice()..b"z".as_slice();
    assert_eq!(backend.range(Table::Meta, all.clone(), 9).await?, []);

    let backend = servers.open().await?.retention(Duration::ZERO);
    backend.maintain().await?;
    assert_eq!(servers.objects().await.len(), 2);
    assert_eq!(
        (read(&backend).await?, backend.version().await?),
        (LARGE, 3)
    );
    assert_eq!(
        servers.database.range(Table::Meta, all, 9).await?.len(),
        1,
        "only the id is left"
    );
    Ok(())
}

#[tokio::test]
async fn a_sweep_deletes_only_old_orphans_of_its_own_store() -> Result<(), StoreError> {
    let servers = Servers::default();
    let neighbour = Servers {
        bucket: servers.bucket.clone(),
        ..Servers::default()
    };
    let backend = servers.open().await?;
    let neighbour = neighbour.open().await?;
    write(&neighbour, 0, LARGE).await?;
    write(&backend, 0, LARGE).await?;
    write(&backend, 1, LARGE).await?;
    assert!(matches!(
        write(&backend, 1, 9000).await,
        Err(StoreError::Conflict)
    ));
    tokio::time::sleep(Duration::from_millis(20)).await;

    for (action, min_age, expected) in [
        (Sweep::Delete, DEFAULT_RETENTION, (3, 0)),
        (Sweep::Count, Duration::ZERO, (3, 9000)),
        (Sweep::Delete, Duration::ZERO, (3, 9000)),
        (Sweep::Count, Duration::ZERO, (2, 0)),
    ] {
        let swept = backend.sweep(action, min_age).await?;
        assert_eq!((swept.objects, swept.orphan_bytes), expected);
    }
    assert_eq!(
        (read(&backend).await?, read(&neighbour).await?),
        (LARGE, LARGE)
    );
    Ok(())
}

#[tokio::test]
async fn a_missing_object_is_damage_but_a_missing_bucket_is_a_failure() -> Result<(), StoreError> {
    let servers = Servers::default();
    let backend = servers.open().await?;
    write(&backend, 0, LARGE).await?;
    let [object, marker] = servers.objects().await.try_into().unwrap();
    servers.bucket.delete(&object).await.unwrap();
    assert!(matches!(
        read(&backend).await,
        Err(StoreError::Corrupt { .. })
    ));
    servers.bucket.delete(&marker).await.unwrap();
    assert!(matches!(read(&backend).await, Err(StoreError::Backend(_))));
    assert!(servers.open().await.is_err());
    Ok(())
}

#[tokio::test]
async fn a_store_cannot_gain_or_lose_its_bucket() -> Result<(), StoreError> {
    let plain = Servers::default();
    let with_bucket = Servers::default();
    write(&plain.database, 0, LARGE).await?;
    assert!(plain.open().await.is_err());
    with_bucket.open().await?;
    assert!(matches!(
        Store::open(with_bucket.database.0, Limits::default()),
        Err(StoreError::NeedsBucket)
    ));
    Ok(())
}

#[tokio::test]
async fn an_object_that_was_missing_for_a_while_is_not_deleted() -> Result<(), StoreError> {
    let servers = Servers::default();
    let backend = servers.open().await?.retention(Duration::ZERO);
    write(&backend, 0, LARGE).await?;
    let object = servers.objects().await.remove(0);
    let away = Path::from("away");
    servers.bucket.rename(&object, &away).await.unwrap();
    assert!(matches!(
        read(&backend).await,
        Err(StoreError::Corrupt { .. })
    ));
    write(&backend, 1, 0).await?;

    servers.bucket.rename(&away, &object).await.unwrap();
    backend.maintain().await?;
    assert!(servers.objects().await.contains(&object));
    Ok(())
}
