//! Counts and verifies the replicas of all chunks of pinned files.
//!
//! A *survey* reads the chunk keys from the files' leases in batches, asks the holders about each
//! batch, and reports for each file the chunk with the fewest replicas. Because the leases list the
//! chunks, no index node has to be fetched, and files that share a chunk share its count.

use std::collections::{BTreeMap, HashMap};
use std::pin::pin;

use futures::stream::{self, Stream, TryStreamExt as _};
use kad_core::{ErrorChain, Key, NodeId};
use kad_dht::unstable::{Check, HolderCount, HolderCounter, PutOptions};
use kad_dht::{NetworkKind, NodeError};
use kad_store::{Meta, StoreError};

use super::{PinError, PinFilter, Pins};
use crate::AppNode;
use crate::files::chunk_store::ChunkStore;
use crate::files::tables::PAGE_SIZE;
use crate::files::tables::leases::{BY_RECORD, LeaseId, RECORDS};

/// The batch size when holders have to read their chunks, which amounts to 64 MiB of data.
const READ_BATCH: usize = 256;

/// The number of batches that are counted concurrently.
const PARALLEL_BATCHES: usize = 8;

/// The replicas of a pinned file on all reachable nodes, including this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct FileReplicas {
    /// The key of the file.
    pub key: Key,
    /// The lowest replica count of any chunk, capped at `replication_factor`.
    pub replicas: usize,
    /// The replicas that this chunk should have: the configured number, or the number of storing
    /// nodes if that is smaller. Full nodes count only up to two replicas.
    pub replication_factor: usize,
    /// The number of chunks without a replica. If it is not zero, the file is unreadable until the
    /// holders return or the chunks are rebuilt from parity.
    pub missing_chunks: u64,
    /// Whether a chunk has fewer than two replicas, or fewer than it should. In an open network, a
    /// majority of the replica set suffices.
    pub is_under_replicated: bool,
}

/// The result of [`Pins::verify`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Verified {
    /// The chunks whose replicas were read.
    pub chunks: u64,
    /// The replicas that were damaged. In an open network, they count as missing.
    pub damaged: u64,
    /// The replicas that were made in place of damaged and missing replicas.
    pub restored: u64,
    /// The good replicas of each file after the repair. Empty in a report of progress.
    pub files: Vec<FileReplicas>,
}

/// What a [`Survey`] does with each chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Task {
    Count,
    /// Counts only the chunks that this node does not hold.
    CountElsewhere,
    /// Asks all holders except the given node to read their replicas.
    ReadWithout(NodeId),
    /// Asks the holders to read their replicas, and restores the missing replicas.
    Repair,
}

/// One pass over the chunks of some pinned files.
struct Survey<'a> {
    node: &'a AppNode,
    task: Task,
    counter: HolderCounter<'a>,
    /// The files by their leases.
    files: HashMap<LeaseId, Key>,
    /// The storing machines that do not answer. They could hold any chunk.
    unreachable: usize,
}

/// The result for one batch of chunks.
#[derive(Default)]
struct Batch {
    /// For each chunk of each file, the file and the holders of the chunk.
    counts: Vec<(Key, HolderCount)>,
    totals: Verified,
}

impl Pins<'_> {
    /// Counts the replicas of all chunks of the selected files, in the order of the files' keys.
    /// Reads no chunk. A request of 32 KiB covers 4,096 chunks.
    ///
    /// Until the [state](super::Pin::state) of a file is `Pinned`, only the chunks that this node
    /// has discovered so far are counted. A file with no known chunks is omitted.
    ///
    /// # Errors
    /// [`NodeError::Store`], [`NodeError::Stopped`], or [`NodeError::Query`] if too many queries are
    /// running.
    pub async fn replicas(self, filter: PinFilter) -> Result<Vec<FileReplicas>, NodeError> {
        self.refresh().await?;
        self.wait_for_new_pins().await?;
        let files = self.files(filter).await?;
        Ok(self.survey(files, Task::Count, &mut |_| ()).await?.files)
    }

    /// Lets each holder read its replicas of the selected files, and replaces the damaged and the
    /// missing replicas. Chunks without a good replica are restored from parity, if the file has
    /// any. Only chunks that need a repair cross the network. `progress` must not block.
    ///
    /// Success does not mean that the files are intact: check [`Verified::files`].
    ///
    /// # Errors
    /// [`PinError::NotPinned`] if a key, label or name selects no file; [`PinError::Node`] as for
    /// [`replicas`](Self::replicas).
    ///
    /// # Cancel safety
    /// After dropping the future, repair replaces the damaged replicas that were found.
    pub async fn verify(
        self,
        filter: PinFilter,
        mut progress: impl FnMut(&Verified) + Send,
    ) -> Result<Verified, PinError> {
        self.refresh().await?;
        let is_all = filter == PinFilter::All;
        let files = self.files(filter).await?;
        if files.is_empty() && !is_all {
            return Err(PinError::NotPinned);
        }

        self.list_chunks(&files).await?;
        let mut verified = self.survey(files, Task::Repair, &mut progress).await?;

        // A chunk without a good replica cannot be copied, but completing its file may rebuild it
        // from parity. If that works, count the file again.
        for file in &mut verified.files {
            if file.missing_chunks > 0 && self.complete(file.key, &mut |_| ()).await.is_ok() {
                let restored = self.files(PinFilter::Key(file.key)).await?;
                let again = self.survey(restored, Task::Repair, &mut |_| ()).await?;
                *file = again.files.first().copied().unwrap_or(*file);
                verified.restored += again.restored + u64::from(file.missing_chunks == 0);
            }
        }
        Ok(verified)
    }

    /// Makes one attempt to complete each of these files that is incomplete, so that its lease has all
    /// chunks that can be found.
    pub(super) async fn list_chunks(self, files: &[(Key, LeaseId)]) -> Result<(), NodeError> {
        let incomplete = self.incomplete_files().await?;
        for (key, _) in files.iter().filter(|(key, _)| incomplete.contains_key(key)) {
            if let Err(PinError::Node(error)) = self.complete(*key, &mut |_| ()).await {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Runs `task` on the chunks of `files`. The result omits a file if none of its chunks was
    /// counted.
    pub(super) async fn survey(
        self,
        files: Vec<(Key, LeaseId)>,
        task: Task,
        progress: &mut (dyn FnMut(&Verified) + Send),
    ) -> Result<Verified, NodeError> {
        if files.is_empty() {
            return Ok(Verified::default());
        }

        let survey = Survey::new(
            self.node,
            files,
            task,
            self.node.internals().count_unreachable().await?,
        );
        let batches = survey.rows().map_ok(|rows| Box::pin(survey.count(rows)));
        let mut batches = pin!(batches.try_buffer_unordered(PARALLEL_BATCHES));

        let mut files = BTreeMap::new();
        let mut verified = Verified::default();
        while let Some(Batch { counts, totals }) = batches.try_next().await? {
            for (key, count) in counts {
                let chunk = survey.replicas_of(key, count);
                files
                    .entry(key)
                    .and_modify(|file: &mut FileReplicas| file.add(chunk))
                    .or_insert(chunk);
            }
            verified.chunks += totals.chunks;
            verified.damaged += totals.damaged;
            verified.restored += totals.restored;
            progress(&verified);
        }

        verified.files = files.into_values().collect();
        Ok(verified)
    }
}

impl FileReplicas {
    /// Merges the count of another chunk into the result for the file.
    fn add(&mut self, chunk: Self) {
        // Keep the chunk with the fewest replicas and, on a tie, the higher replication factor.
        if (chunk.replicas, self.replication_factor) < (self.replicas, chunk.replication_factor) {
            self.replicas = chunk.replicas;
            self.replication_factor = chunk.replication_factor;
        }
        self.missing_chunks += chunk.missing_chunks;
        self.is_under_replicated |= chunk.is_under_replicated;
    }
}

impl<'a> Survey<'a> {
    fn new(node: &'a AppNode, files: Vec<(Key, LeaseId)>, task: Task, unreachable: usize) -> Self {
        let counter = |check| {
            HolderCounter::new(node, check, node.internals().config().chunk_replicas.max(2))
        };
        Self {
            node,
            task,
            counter: match task {
                Task::Count | Task::CountElsewhere => counter(Check::Index),
                Task::ReadWithout(id) => counter(Check::Read).without(id),
                Task::Repair => counter(Check::Read),
            },
            files: files.into_iter().map(|(key, lease)| (lease, key)).collect(),
            unreachable,
        }
    }

    /// Streams batches of `[chunk, lease]` rows, sorted by chunk. A survey of several files scans
    /// all leases, so the caller must filter the rows.
    fn rows(&self) -> impl Stream<Item = Result<Vec<[Key; 2]>, NodeError>> + Send {
        let only = self
            .files
            .keys()
            .copied()
            .next()
            .filter(|_| self.files.len() == 1);
        let limit = match self.task {
            Task::Count | Task::CountElsewhere => Check::Index.max_keys(),
            Task::ReadWithout(_) | Task::Repair => READ_BATCH,
        };

        let node = self.node;
        stream::try_unfold(None, move |after| async move {
            let rows = node
                .internals()
                .read_meta(move |meta| read_rows(meta, only, after, limit));
            let rows = rows.await?;
            Ok(rows.last().copied().map(|last| (rows, Some(last))))
        })
    }

    async fn count(&self, mut rows: Vec<[Key; 2]>) -> Result<Batch, NodeError> {
        rows.retain(|[chunk, lease]| {
            let is_skipped = self.task == Task::CountElsewhere
                && self
                    .node
                    .internals()
                    .reader()
                    .has_value(chunk.to_limbs()[0]);
            !is_skipped && self.files.contains_key(lease)
        });

        // The rows are sorted by chunk. Group them, so that a shared chunk is queried only once.
        let by_chunk = Vec::from_iter(rows.chunk_by(|[one, _], [other, _]| one == other));
        let chunks = Vec::from_iter(by_chunk.iter().map(|rows| rows[0][0]));
        let mut batch = Batch::default();
        batch.totals.chunks = chunks.len() as u64;

        for (rows, mut count) in by_chunk.into_iter().zip(self.counter.count(&chunks).await?) {
            batch.totals.damaged += count.damaged as u64;
            if self.task == Task::Repair && self.needs_repair(count) {
                let repaired = Box::pin(self.store_again(rows[0][0])).await?;
                batch.totals.restored += repaired.holders.saturating_sub(count.holders) as u64;
                count = repaired;
            }
            let files = rows.iter().map(|[_, lease]| self.files[lease]);
            batch.counts.extend(files.map(|file| (file, count)));
        }
        Ok(batch)
    }

    fn needs_repair(&self, count: HolderCount) -> bool {
        let lacks_replicas =
            count.holders < self.node.internals().config().chunk_replicas || count.damaged > 0;
        count.holders > 0 && count.lacking > 0 && lacks_replicas
    }

    /// Sends a good replica of a chunk to its holders, and counts the replicas again. A failed get
    /// or put is not an error, because it shows up in the new count.
    async fn store_again(&self, key: Key) -> Result<HolderCount, NodeError> {
        let node = self.node;
        if let Ok(Some(value)) = ChunkStore::get(node, key).await {
            let options = PutOptions::default()
                .ttl(node.files().replica_ttl())
                .quorum(1)
                .wait_for_all(true);
            if let Err(error) = ChunkStore::put(node, value.content, &value.bytes, options).await {
                tracing::debug!(?key, error = %ErrorChain(&error), "a chunk could not be stored again");
            }
        }

        Ok(self.counter.count(&[key]).await?[0])
    }

    /// Converts the count of one chunk into a result for the file `key`, to be merged with
    /// `FileReplicas::add`.
    fn replicas_of(&self, key: Key, count: HolderCount) -> FileReplicas {
        let configured = self.node.internals().config().chunk_replicas;
        let least = if count.full > 0 { 2 } else { 1 };
        let replication_factor = (count.possible() + self.unreachable)
            .max(least)
            .min(configured);

        let needed = match self.node.diagnostics().network_kind() {
            NetworkKind::Cluster | NetworkKind::Private => replication_factor,
            NetworkKind::Open => replication_factor / 2 + 1,
        };
        FileReplicas {
            key,
            replicas: count.holders.min(replication_factor),
            replication_factor,
            missing_chunks: u64::from(count.holders == 0),
            is_under_replicated: count.holders < needed.max(2),
        }
    }
}

/// Reads up to `limit` `[chunk, lease]` rows that follow `after`, from the lease `only` or from all
/// leases.
fn read_rows(
    meta: &Meta<'_>,
    only: Option<LeaseId>,
    after: Option<[Key; 2]>,
    limit: usize,
) -> Result<Vec<[Key; 2]>, StoreError> {
    let swapped = |[first, second]: [Key; 2]| [second, first];
    let mut rows = Vec::new();
    while rows.len() < limit {
        let after = rows.last().copied().or(after);
        let size = PAGE_SIZE.min(limit);
        let before = rows.len();
        if let Some(lease) = only {
            let page = RECORDS.list(meta, &[lease], after.map(swapped), size)?;
            rows.extend(page.into_iter().map(|(row, ())| swapped(row)));
        } else {
            let page = BY_RECORD.list(meta, &[], after, size)?;
            rows.extend(page.into_iter().map(|(row, ())| row));
        }

        if rows.len() < before + size {
            break;
        }
    }
    Ok(rows)
}
