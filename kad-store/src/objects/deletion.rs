//! The two ways in which objects are deleted: the queue, and the sweep for orphans.

use std::ops::Range;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::StreamExt as _;
use futures::future::try_join_all;

use super::ObjectBackend;
use super::rows::{Body, Id, PAGE_ROWS, QUEUE, queue_key, queued_object};
use crate::backend::SLOT_BYTES;
use crate::tables::after;
use crate::{AsyncBackend, Change, Commit, Pair, StoreError, Table};

/// Objects that one step deletes. The writer of the store waits meanwhile.
const MAX_DELETIONS: usize = 256;

/// The time for each read of the database during a sweep, which does not run in a `Blocking`.
const PAGE_TIMEOUT: Duration = Duration::from_secs(30);

/// What [`ObjectBackend::sweep`] does with orphans.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sweep {
    /// Only counts them.
    Count,
    /// Counts and deletes them.
    Delete,
}

/// The result of [`ObjectBackend::sweep`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Swept {
    /// The objects of the store before the sweep, without its marker.
    pub objects: u64,
    /// The orphans that were old enough.
    pub orphans: u64,
    /// The size of these orphans in bytes.
    pub orphan_bytes: u64,
}

impl<B: AsyncBackend> ObjectBackend<B> {
    /// Finds the objects of this store that have no row, are not in the deletion queue, and are
    /// older than `min_age`. Needs 16 to 32 bytes of memory for each object. It can be cancelled
    /// and repeated at any time.
    ///
    /// A node may use the store meanwhile if `min_age` exceeds the duration of a commit plus the
    /// difference between the clocks of this machine and the object storage. Otherwise the sweep
    /// may delete an object just before it gets its row.
    ///
    /// # Errors
    /// If a request fails, or takes more than 30 s. Some orphans may have been deleted then.
    pub async fn sweep(&self, action: Sweep, min_age: Duration) -> Result<Swept, StoreError> {
        let cutoff = ago(min_age);
        // Names move from the bodies to the queue, so this order misses no name.
        let all_slots = [].as_slice()..[u8::MAX; SLOT_BYTES + 1].as_slice();
        let mut known = self
            .names(Table::Bodies, all_slots, |(_, row)| Body::object_of(row))
            .await?;
        known.extend(
            self.names(Table::Meta, QUEUE, |(key, _)| queued_object(key))
                .await?,
        );
        known.sort_unstable();

        let mut swept = Swept::default();
        let mut pages = self.bucket.list().chunks(MAX_DELETIONS);
        while let Some(page) = pages.next().await {
            let mut objects = page.into_iter().collect::<Result<Vec<_>, _>>()?;
            swept.objects += objects.len() as u64;
            objects.retain(|object| {
                object.written < cutoff && known.binary_search(&object.name).is_err()
            });
            swept.orphans += objects.len() as u64;
            swept.orphan_bytes += objects.iter().map(|object| object.bytes).sum::<u64>();
            if action == Sweep::Delete {
                try_join_all(objects.iter().map(|object| self.bucket.delete(object.name))).await?;
            }
        }
        Ok(swept)
    }

    /// The names of objects in a range of rows.
    async fn names(
        &self,
        table: Table,
        range: Range<&[u8]>,
        name_in: fn(&Pair) -> Option<Id>,
    ) -> Result<Vec<Id>, StoreError> {
        let mut start = range.start.to_vec();
        let mut names = Vec::new();
        loop {
            let page = tokio::time::timeout(
                PAGE_TIMEOUT,
                self.database.range(table, &start[..]..range.end, PAGE_ROWS),
            );
            let page = page
                .await
                .map_err(|_| StoreError::backend("the database does not answer"))??;
            names.extend(page.iter().filter_map(name_in));
            match page.last() {
                Some((last, _)) => start = after(last),
                None => return Ok(names),
            }
        }
    }

    /// Deletes the first objects of the queue whose retention has ended, and then their rows. A
    /// queued name never gets a row again, so this is safe even in a node that has lost its store.
    pub(super) async fn delete_due(&self) -> Result<(), StoreError> {
        let end = queue_key(ago(self.retention), Id::MAX);
        let due = self
            .database
            .range(Table::Meta, QUEUE.start..&end[..], MAX_DELETIONS)
            .await?;
        if due.is_empty() {
            return Ok(());
        }
        let names: Vec<_> = due
            .iter()
            .filter_map(|(key, _)| queued_object(key))
            .collect();
        try_join_all(names.into_iter().map(|name| self.bucket.delete(name))).await?;
        let changes: Vec<_> = due
            .into_iter()
            .map(|(key, _)| Change {
                table: Table::Meta,
                key,
                value: None,
            })
            .collect();
        let version = self.database.version().await?;
        match self
            .database
            .commit(Commit {
                expected: version,
                next: version,
                changes: &changes,
            })
            .await
        {
            // The next call repeats the step.
            Err(StoreError::Conflict) => Ok(()),
            committed => committed,
        }
    }
}

fn ago(duration: Duration) -> SystemTime {
    SystemTime::now()
        .checked_sub(duration)
        .unwrap_or(UNIX_EPOCH)
}
