//! Pins or repairs files without decrypting them.
//!
//! Index nodes are not encrypted, and parity is computed from encrypted chunks. So neither needs the secret of an
//! encrypted file, and a node that pins it learns no more than any holder.
//!
//! Pinned records count as this node's own, which it republishes periodically.

use kad_core::Key;
use kad_net::WireAddress;

use super::chunk_store::ChunkStore;
use super::download::{Download, Root};
use super::fetcher::{Fetcher, Maintenance};
use super::{FetchedFile, Files, GetFileError, GetFileOptions, Plan, Progress};

impl<A: WireAddress> Files<'_, A> {
    /// Pins a file or any immutable value: fetches all of its records, adds them to this node's own, and restores
    /// missing replicas. From then on this node republishes them before they expire, while it runs and after a restart,
    /// if it has a data directory and restarts before they expire. The secret of an encrypted file is not needed.
    ///
    /// Records that are already pinned are skipped, so an interrupted call resumes when it is repeated.
    /// [`GetFileOptions::repair`], or its default, sets the sufficient number of replicas and the initial time to live.
    /// The file counts in full towards the limits of the node's own records; set [`GetFileOptions::max_bytes`] for keys
    /// from untrusted sources.
    ///
    /// # Errors
    /// [`GetFileError`]; records pinned until then stay pinned. The call ends with [`GetFileError::PinLimit`] once the
    /// node's own records have reached their limits. Other failures to pin a record are counted in
    /// [`RepairStats::failed`](super::RepairStats::failed) and are not errors.
    ///
    /// # Cancel safety
    /// Dropping the future cancels requests in flight. Records pinned until then stay pinned.
    pub async fn pin(
        self,
        key: Key,
        options: GetFileOptions,
        progress: impl FnMut(Progress) + Send,
    ) -> Result<FetchedFile, GetFileError> {
        let plan = self.plan(options.parallel);
        let repair = options.repair.unwrap_or_default();
        // The default exceeds the longest lifetime of some networks, and a pin is renewed anyway.
        let ttl = repair.put.ttl.min(self.node.rules().max_lifetime);
        let maintenance = Maintenance::Pin(repair.put(repair.put.ttl(ttl)));
        maintain(self.node, plan, key, options, maintenance, progress).await
    }

    /// Restores missing replicas of a file, as [`get`](Self::get) does with [`GetFileOptions::repair`] or its
    /// default, but without writing or decrypting the file.
    ///
    /// # Errors
    /// [`GetFileError`]; records stored until then remain. Failures to repair a record are counted in
    /// [`RepairStats::failed`](super::RepairStats::failed) and are not errors.
    ///
    /// # Cancel safety
    /// Dropping the future cancels requests in flight.
    pub async fn repair(
        self,
        key: Key,
        options: GetFileOptions,
        progress: impl FnMut(Progress) + Send,
    ) -> Result<FetchedFile, GetFileError> {
        let plan = self.plan(options.parallel);
        let maintenance = Maintenance::Repair(options.repair.unwrap_or_default());
        maintain(self.node, plan, key, options, maintenance, progress).await
    }
}

pub(super) async fn maintain(
    chunks: &impl ChunkStore,
    plan: Plan,
    key: Key,
    options: GetFileOptions,
    maintenance: Maintenance,
    mut progress: impl FnMut(Progress) + Send,
) -> Result<FetchedFile, GetFileError> {
    let root = Root::fetch(chunks, plan, key).await?;
    let total = root.total();
    options.check_size(total)?;
    let fetcher = Fetcher::new(chunks, plan, Some(maintenance), None);
    let mut download = Download::start(&fetcher, root).await;
    while download.next().await?.is_some() {
        let done = download.totals;
        progress(Progress {
            bytes: done.bytes,
            chunks: done.chunks,
            requests: done.requests,
            total: Some(total),
        });
        // Further records would not fit either.
        if done.repair.over_limit > 0 {
            return Err(GetFileError::PinLimit { key });
        }
    }
    Ok(download.totals)
}
