//! Pins or repairs files without decrypting them.
//!
//! Index nodes are not encrypted, and parity is computed from encrypted chunks. So neither needs the secret of an
//! encrypted file, and a node that pins it learns no more than any holder.
//!
//! The records of pinned files are this node's own, and the node's periodic republishing covers them.

use kad_core::{Key, UnixTime};
use kad_net::WireAddress;

use super::get::{Consumer, read_tree, root};
use super::stripe::{FetchStats, FetchedStripe, Fetcher, Upkeep};
use super::tree::Format;
use super::{FetchOptions, Files, GetFileError, Plan, Progress, Repaired};

/// Result of pinning or repairing a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct RepairedFile {
    /// The key of the file.
    pub key: Key,
    /// Bytes of its data chunks; for an encrypted file this is more than its size.
    pub bytes: u64,
    /// Number of data chunks, at least 1.
    pub chunks: u64,
    /// Number of parity chunks.
    pub parity: u64,
    /// Number of index nodes.
    pub indexes: u64,
    /// Data chunks that were not found and were restored from parity.
    pub restored: u64,
    /// What was repaired and pinned. If nothing failed, every record of the file was found or restored.
    pub repair: Repaired,
    /// When the first of the fetched records expires.
    pub expires: UnixTime,
    /// Requests sent to other nodes to fetch it.
    pub rpcs: u64,
}

impl<A: WireAddress> Files<'_, A> {
    /// Pins a file or any immutable value: fetches all of its records, adds them to this node's own, and restores
    /// missing replicas. From then on this node republishes them before they expire, while it runs and after a restart,
    /// if it has a data directory and restarts before they expire. The secret of an encrypted file is not needed.
    ///
    /// Records that are already pinned are skipped, so an interrupted call resumes when it is repeated.
    /// [`FetchOptions::repair`], or its default, sets the sufficient number of replicas and the initial time to live.
    /// The file counts in full towards the limits of the node's own records; set [`FetchOptions::max_bytes`] for keys
    /// from untrusted sources.
    ///
    /// # Errors
    /// [`GetFileError`]; records pinned until then stay pinned. The call ends with [`GetFileError::NoRoom`] once the
    /// node's own records have reached their limits. Other failures to pin a record are counted in [`Repaired::failed`]
    /// and are no error.
    ///
    /// # Cancel safety
    /// Dropping the future cancels requests in flight. Records pinned until then stay pinned.
    pub async fn pin(
        self,
        key: Key,
        options: FetchOptions,
        progress: impl FnMut(Progress) + Send,
    ) -> Result<RepairedFile, GetFileError> {
        let plan = Plan::new(self.node.rules().max_value, options.parallel);
        let upkeep = Upkeep::Pin(options.repair.unwrap_or_default());
        maintain(self.node, plan, key, options.max_bytes, upkeep, progress).await
    }

    /// Restores missing replicas of a file, as [`get`](Self::get) does with [`FetchOptions::repair`] or its
    /// default, but without writing or decrypting the file.
    ///
    /// # Errors
    /// [`GetFileError`]; records stored until then remain. Failures to repair a record are counted in
    /// [`Repaired::failed`] and are no error.
    ///
    /// # Cancel safety
    /// Dropping the future cancels requests in flight.
    pub async fn repair(
        self,
        key: Key,
        options: FetchOptions,
        progress: impl FnMut(Progress) + Send,
    ) -> Result<RepairedFile, GetFileError> {
        let plan = Plan::new(self.node.rules().max_value, options.parallel);
        let upkeep = Upkeep::Repair(options.repair.unwrap_or_default());
        maintain(self.node, plan, key, options.max_bytes, upkeep, progress).await
    }
}

pub(super) async fn maintain<C: super::chunks::Chunks>(
    chunks: &C,
    plan: Plan,
    key: Key,
    limit: u64,
    upkeep: Upkeep,
    progress: impl FnMut(Progress) + Send,
) -> Result<RepairedFile, GetFileError> {
    let (root, reader) = root(chunks, plan, key).await?;
    let mut stats = FetchStats::new();
    stats.count(&root);
    let (format, bytes) = match &reader {
        Some(reader) => (reader.shape().format(), reader.total()),
        None => (Format::default(), root.bytes.len() as u64),
    };
    if bytes > limit {
        return Err(GetFileError::TooLarge { bytes, limit });
    }
    let mut tracker = ProgressTracker {
        file: RepairedFile {
            key,
            bytes,
            chunks: 0,
            parity: 0,
            indexes: 0,
            restored: 0,
            repair: Repaired::default(),
            expires: root.expires,
            rpcs: 0,
        },
        stats,
        bytes_done: 0,
        progress,
    };
    let shape = plan.limits.shape(format).ok_or(GetFileError::TinyValues)?;
    let fetcher = Fetcher::new(chunks, plan, shape, Some(upkeep));
    fetcher
        .maintain(&mut tracker.stats.repair, root.content, &root.bytes, root.expires)
        .await;
    match reader {
        None => {
            tracker.file.chunks = 1;
            tracker.report(bytes);
        }
        Some(reader) => {
            tracker.file.indexes = 1;
            read_tree(&fetcher, plan, reader, &mut tracker).await?;
        }
    }
    tracker.check_limits()?;
    Ok(RepairedFile {
        restored: tracker.stats.restored,
        repair: tracker.stats.repair,
        expires: tracker.stats.expires,
        rpcs: tracker.stats.rpcs,
        ..tracker.file
    })
}

/// Counts pinned or repaired records and reports progress.
struct ProgressTracker<P> {
    file: RepairedFile,
    stats: FetchStats,
    /// Bytes of the data chunks processed so far.
    bytes_done: u64,
    progress: P,
}

impl<P: FnMut(Progress)> ProgressTracker<P> {
    /// Ends the operation when the node's own records have reached their limits, because retries would fail as well.
    const fn check_limits(&self) -> Result<(), GetFileError> {
        match self.stats.repair.no_room {
            0 => Ok(()),
            _ => Err(GetFileError::NoRoom { key: self.file.key }),
        }
    }

    fn report(&mut self, bytes: u64) {
        self.bytes_done += bytes;
        (self.progress)(Progress {
            bytes: self.bytes_done,
            chunks: self.file.chunks,
            rpcs: self.stats.rpcs,
            total: Some(self.file.bytes),
        });
    }
}

impl<P: FnMut(Progress) + Send> Consumer for ProgressTracker<P> {
    fn index(&mut self, stats: &FetchStats) {
        self.stats.add(stats);
        self.file.indexes += 1;
    }

    async fn stripe(&mut self, fetched: FetchedStripe) -> Result<(), GetFileError> {
        self.stats.add(&fetched.stats);
        self.file.chunks += fetched.stripe.data.len() as u64;
        self.file.parity += fetched.stripe.parity.len() as u64;
        self.report(fetched.stripe.data.iter().map(|position| position.length).sum());
        self.check_limits()
    }
}
