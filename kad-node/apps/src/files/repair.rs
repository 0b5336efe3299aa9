//! Pins or repairs files without decrypting them.
//!
//! Index nodes are not encrypted, and parity is computed from encrypted chunks. So neither needs
//! the secret of an encrypted file, and a node that pins it learns no more than any holder.
//!
//! Pinned records count as this node's own, which it republishes periodically.

use std::collections::HashSet;
use std::time::Duration;

use kad_core::Key;
use kad_dht::DEFAULT_TTL;

use super::chunk_store::ChunkStore;
use super::download::{Download, Root};
use super::fetcher::{Fetcher, Maintenance};
use super::lease::Lease;
use super::tree::{MAX_CHUNK, Step};
use super::{Files, GetFileError, Plan, Progress, RepairStats, Totals};

/// Chunks in flight for a pin or a repair. The file then holds two stripes with their parity in
/// memory.
const PARALLEL_FOR_PIN: usize = 20;

/// Files up to this size in bytes, one stripe by default, do not wait for the downloads of larger
/// files.
const SMALL_PIN: u64 = 20 * MAX_CHUNK;

impl Lease<'_> {
    /// Pins the records of a file that are not pinned yet, and restores their missing replicas.
    /// Returns the bytes of its data chunks. A file that `is_new` is refused immediately if it does
    /// not fit into the store.
    pub(crate) async fn download(
        &self,
        key: Key,
        is_new: bool,
        progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<u64, GetFileError> {
        let state = self.node.files_state();
        let plan = self.node.files().plan(PARALLEL_FOR_PIN);
        let root = Root::fetch(self, plan, key).await?;
        let total = root.total();
        if is_new && !self.fits(plan, &root).await? {
            return Err(GetFileError::PinLimit { key });
        }
        let turns = if total > SMALL_PIN {
            &state.large_pins
        } else {
            &state.small_pins
        };
        let _guard = turns.acquire().await;
        self.set_progress(0, total);

        let pinned = Box::pin(maintain(
            self,
            plan,
            root,
            Maintenance::Pin(self.node.files().replica_ttl()),
            |done| {
                self.set_progress(done.bytes, total);
                progress(done);
            },
        ));
        match pinned.await?.repair.failed {
            0 => Ok(total),
            records => Err(GetFileError::NotPinned { records }),
        }
    }

    /// Whether the chunks that the store lacks fit into it. Fetches only index nodes, and none if
    /// space is ample.
    async fn fits(&self, plan: Plan, root: &Root) -> Result<bool, GetFileError> {
        let storage = self.node.internals().storage().stats();
        let Some(mut tree) = root.reader.clone() else {
            return Ok(true);
        };
        // This also limits the work for a tree that names one chunk again and again.
        if tree.total > storage.max_bytes {
            return Ok(false);
        }
        if tree
            .shape
            .children(1, tree.total)
            .saturating_mul(tree.shape.chunk)
            <= storage.free_bytes
        {
            return Ok(true);
        }
        let fetcher = Fetcher::new(self, plan, None);
        let mut missing = HashSet::new();
        let mut bytes = 0;
        while bytes <= storage.free_bytes {
            match tree.step() {
                Step::Stripe(stripe) => {
                    for (index, key) in stripe.keys().into_iter().enumerate() {
                        if !self.node.internals().reader().may_hold(key)
                            && missing.insert(key.to_limbs()[0])
                        {
                            bytes += stripe.data.get(index).unwrap_or(&stripe.data[0]).length;
                        }
                    }
                }
                Step::Index(at) => {
                    fetcher.open_index(&mut tree, at).await?;
                }
                Step::Done => return Ok(true),
            }
        }
        Ok(false)
    }
}

impl Files<'_> {
    /// Restores missing replicas of a file. The nodes closest to each record are asked whether they
    /// hold it. A record with less than three quarters of its replicas is stored again for
    /// [`DEFAULT_TTL`], from parity if necessary. An encrypted file needs no secret.
    ///
    /// # Errors
    /// [`GetFileError`]; records stored until then remain. Failures to repair a record are counted
    /// in [`RepairStats::failed`] and are not errors.
    ///
    /// # Cancel safety
    /// Dropping the future cancels requests in flight.
    pub async fn repair(
        self,
        key: Key,
        progress: impl FnMut(Progress) + Send,
    ) -> Result<RepairStats, GetFileError> {
        let plan = self.plan(PARALLEL_FOR_PIN);
        let root = Root::fetch(self.node, plan, key).await?;
        let maintenance = Maintenance::Repair(self.replica_ttl());
        let totals = maintain(self.node, plan, root, maintenance, progress).await?;
        Ok(totals.repair)
    }

    /// The time to live of restored replicas, and of the chunks that members pin. The default
    /// exceeds the maximum TTL of some networks.
    pub(super) fn replica_ttl(self) -> Duration {
        DEFAULT_TTL.min(self.node.rules().max_ttl)
    }
}

/// Fetches all records of a file, and maintains their replicas.
pub(super) async fn maintain(
    chunks: &impl ChunkStore,
    plan: Plan,
    root: Root,
    maintenance: Maintenance,
    mut progress: impl FnMut(Progress) + Send,
) -> Result<Totals, GetFileError> {
    let key = root.key;
    let total = root.total();
    let fetcher = Fetcher::new(chunks, plan, Some(maintenance));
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
