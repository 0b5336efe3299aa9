//! Keeps large records in object storage, and everything else in another backend.
//!
//! Each body of more than [`MAX_INLINE_BYTES`] is one object, `STORE/NAME`. `STORE` is a random id
//! that the database records, so a new database never touches the objects of an earlier database.
//! `NAME` is random and never reused, so a late or repeated request cannot damage a newer record.
//! Only the database decides which commits take effect: the object storage needs no conditional
//! writes, but an object must be readable once it is written.
//!
//! An object is written before its row. The commit that removes the row adds the object to a
//! deletion queue, and [`maintain`](AsyncBackend::maintain) deletes it after the
//! [retention](ObjectBackend::retention). A failed commit or a restored database leaves *orphans*,
//! objects without a row, which only [`ObjectBackend::sweep`] deletes.
//!
//! ```no_run
//! use kad_store::objects::{Bucket, ObjectBackend};
//! use kad_store::{AsyncBackend, Blocking, StoreError};
//!
//! # async fn open(database: impl AsyncBackend) -> Result<(), StoreError> {
//! let bucket = Bucket::from_url("s3://records/kad")?;
//! let backend = Blocking::new(ObjectBackend::open(database, bucket).await?);
//! # Ok(())
//! # }
//! ```

mod bucket;
mod deletion;
mod rows;

use std::ops::Range;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures::future::try_join_all;

pub use self::bucket::Bucket;
pub use self::deletion::{Sweep, Swept};
use self::rows::{Body, Id, RESERVED, queue_key};
use crate::backend::OBJECT_STORE_KEY;
use crate::{AsyncBackend, Change, Commit, Pair, StoreError, Table};

/// The largest body that stays in the database, in bytes. For smaller bodies, a request costs more
/// than their space.
pub const MAX_INLINE_BYTES: usize = 4096;

/// The default of [`ObjectBackend::retention`]: one day.
pub const DEFAULT_RETENTION: Duration = Duration::from_secs(24 * 3600);

/// Versions are counted modulo 2^63. The version of the database is one ahead of the version of the
/// backend, because the first commit records the id of the store.
const VERSION_MASK: u64 = u64::MAX >> 1;

/// A backend whose large bodies are in a [`Bucket`].
///
/// It reserves the keys of [`Table::Meta`] that begin with `objects/`, and hides their rows. A
/// missing object is reported as [`StoreError::Corrupt`], so that the node fetches the record from
/// its peers. Such an object is never queued for deletion.
#[derive(Debug)]
pub struct ObjectBackend<B> {
    database: B,
    /// Limited to the objects of this store.
    bucket: Bucket,
    retention: Duration,
}

impl<B: AsyncBackend> ObjectBackend<B> {
    /// Opens a store. A new database gets an id, and the bucket gets the small object
    /// `STORE/marker`. Deletes nothing.
    ///
    /// # Errors
    /// [`StoreError::Backend`] if the database was used without object storage, if the bucket lacks
    /// the marker of the database, or if either fails. [`StoreError::Conflict`] if another process
    /// creates the store at the same time.
    pub async fn open(database: B, bucket: Bucket) -> Result<Self, StoreError> {
        if database.version().await? == 0 {
            let id = Id::random()?;
            bucket.of_store(id).write_marker().await?;
            let changes = &[Change {
                table: Table::Meta,
                key: OBJECT_STORE_KEY.into(),
                value: Some(id.to_bytes().to_vec().into()),
            }];
            database
                .commit(Commit {
                    expected: 0,
                    next: 1,
                    changes,
                })
                .await?;
        }
        let Some(id) = database
            .get(Table::Meta, &[OBJECT_STORE_KEY.as_bytes()])
            .await?
            .pop()
            .flatten()
        else {
            return Err(StoreError::backend(
                "the store was created without object storage; copy it into a new store to add a \
                 bucket",
            ));
        };
        let bucket = bucket.of_store(Id::from_bytes(&id)?);
        bucket.check_marker().await?;
        Ok(Self {
            database,
            bucket,
            retention: DEFAULT_RETENTION,
        })
    }

    /// How long an object outlasts its row, in whole seconds. A backup of the database finds all of
    /// its objects for this long. It must exceed the duration of a read. Default
    /// [`DEFAULT_RETENTION`].
    #[must_use]
    pub fn retention(mut self, retention: Duration) -> Self {
        self.retention = retention;
        self
    }

    /// The body that a row contains or names.
    async fn load(&self, row: Bytes) -> Result<Bytes, StoreError> {
        match Body::decode(&row)? {
            Body::Inline(body) => Ok(body),
            Body::Object(name) => self.bucket.get(name).await,
        }
    }

    /// The rows of the deletion queue for the objects that these changes replace or remove.
    async fn queue_replaced(&self, changes: &[Change]) -> Result<Vec<Change>, StoreError> {
        let bodies = changes
            .iter()
            .filter(|change| change.table == Table::Bodies);
        let keys: Vec<&[u8]> = bodies.map(|change| &change.key[..]).collect();
        let now = SystemTime::now();
        let mut queued = Vec::new();
        for keys in keys.chunks(rows::PAGE_ROWS) {
            let rows = self.database.get(Table::Bodies, keys).await?;
            let names = rows.iter().flatten().filter_map(Body::object_of);
            // A missing object may return while its bucket is restored. It is then an orphan that a
            // backup can use.
            let names = names.filter(|name| !self.bucket.take_missing(*name));
            queued.extend(names.map(|name| Change {
                table: Table::Meta,
                key: queue_key(now, name),
                value: Some(Bytes::new()),
            }));
        }
        Ok(queued)
    }

    /// A range of [`Table::Meta`] without the reserved keys.
    async fn visible_meta(
        &self,
        range: Range<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Pair>, StoreError> {
        let mut pairs = Vec::new();
        for part in [
            range.start..range.end.min(RESERVED.start),
            range.start.max(RESERVED.end)..range.end,
        ] {
            if !part.is_empty() && pairs.len() < limit {
                pairs.extend(
                    self.database
                        .range(Table::Meta, part, limit - pairs.len())
                        .await?,
                );
            }
        }
        Ok(pairs)
    }
}

impl<B: AsyncBackend> AsyncBackend for ObjectBackend<B> {
    async fn get(&self, table: Table, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StoreError> {
        let rows = self.database.get(table, keys).await?;
        match table {
            Table::Bodies => {
                let load = |row| async move {
                    match row {
                        Some(row) => self.load(row).await.map(Some),
                        None => Ok(None),
                    }
                };
                try_join_all(rows.into_iter().map(load)).await
            }
            Table::Meta => Ok(rows
                .into_iter()
                .zip(keys)
                .map(|(row, key)| row.filter(|_| !RESERVED.contains(key)))
                .collect()),
            _ => Ok(rows),
        }
    }

    async fn range(
        &self,
        table: Table,
        range: Range<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Pair>, StoreError> {
        match table {
            Table::Bodies => {
                let rows = self.database.range(table, range, limit).await?;
                let load = |(key, row)| async move { Ok((key, self.load(row).await?)) };
                try_join_all(rows.into_iter().map(load)).await
            }
            Table::Meta => self.visible_meta(range, limit).await,
            _ => self.database.range(table, range, limit).await,
        }
    }

    async fn version(&self) -> Result<u64, StoreError> {
        Ok(self.database.version().await?.wrapping_sub(1) & VERSION_MASK)
    }

    async fn commit(&self, commit: Commit<'_>) -> Result<(), StoreError> {
        let mut changes = commit.changes.to_vec();
        let mut uploads = Vec::new();
        for change in &mut changes {
            let (Table::Bodies, Some(value)) = (change.table, &mut change.value) else {
                continue;
            };
            let body = if value.len() > MAX_INLINE_BYTES {
                let name = Id::random()?;
                uploads.push(self.bucket.put(name, value.clone()));
                Body::Object(name)
            } else {
                Body::Inline(value.clone())
            };
            *value = body.encode();
        }
        // The database is read first, so that no orphans are written while it is down.
        changes.extend(self.queue_replaced(commit.changes).await?);
        try_join_all(uploads).await?;
        let expected = (commit.expected + 1) & VERSION_MASK;
        let next = (commit.next + 1) & VERSION_MASK;
        self.database
            .commit(Commit {
                expected,
                next,
                changes: &changes,
            })
            .await
    }

    /// Deletes up to 256 objects whose retention has ended.
    async fn maintain(&self) -> Result<(), StoreError> {
        self.database.maintain().await?;
        self.delete_due().await
    }
}
