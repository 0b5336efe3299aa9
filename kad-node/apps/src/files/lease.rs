//! Pins the records of a file under a lease (`tables.rs`), and releases them.

use std::time::Duration;

use bytes::Bytes;
use kad_core::record::{Content, ReplicaClass, immutable_key};
use kad_core::{Key, UnixTime};
use kad_dht::NodeError;
use kad_dht::unstable::{Environment, Extended, PutOptions};
use kad_store::{Meta, Prefetch, Store, StoreError};

use super::chunk_store::{ChunkStore, FoundChunk, StoredChunk};
use crate::AppNode;
use crate::files::state::LeaseUse;
use crate::files::tables::PAGE_SIZE;
use crate::files::tables::leases::{self, LeaseId};

/// An exclusive lock on a lease. If the lease belongs to no file when the lock is dropped, the node
/// releases the lease in the background.
pub(crate) struct Lease<'a> {
    pub(super) node: &'a AppNode,
    pub(crate) id: LeaseId,
    /// The store's rebuild count when the lock was taken.
    rebuilds: u64,
}

impl<'a> Lease<'a> {
    /// Locks the lease, or returns `None` if another task holds the lock.
    pub(crate) fn try_lock(node: &'a AppNode, id: LeaseId) -> Option<Self> {
        let leases = &node.files_state().leases;
        let is_free = leases.send_if_modified(|used| {
            !used.contains_key(&id) && used.insert(id, LeaseUse::default()).is_none()
        });
        let rebuilds = node.internals().storage().stats().rebuilds;
        is_free.then(|| Self { node, id, rebuilds })
    }

    /// Returns a check that fails if the database has lost commits since the lock was taken. In
    /// that case acknowledged records may be missing, so the update that marks the file as complete
    /// must run this check first.
    pub(crate) fn loss_check(&self) -> impl Fn(&Meta<'_>) -> Result<(), StoreError> + Copy + use<> {
        let rebuilds = self.rebuilds;
        move |meta| {
            if meta.rebuilds() == rebuilds {
                Ok(())
            } else {
                Err(StoreError::Corrupt {
                    what: "its database has lost commits during the transfer; try again".to_owned(),
                })
            }
        }
    }

    /// Waits for the lock. If `cancel` is set, asks the task that holds it to stop its download.
    pub(crate) async fn lock(node: &'a AppNode, id: LeaseId, cancel: bool) -> Self {
        let leases = &node.files_state().leases;
        let mut changes = leases.subscribe();
        loop {
            if let Some(lease) = Self::try_lock(node, id) {
                return lease;
            }
            leases.send_if_modified(|used| {
                let other = used
                    .get_mut(&id)
                    .filter(|other| cancel && !other.is_cancelled);
                other.map(|other| other.is_cancelled = true).is_some()
            });
            // This cannot fail, because the node owns the sender.
            let _ = changes.changed().await;
        }
    }

    /// Waits until another task asks for the lock to be given up.
    pub(crate) async fn cancelled(&self) {
        let mut changes = self.node.files_state().leases.subscribe();
        let _ = changes.wait_for(|used| used[&self.id].is_cancelled).await;
    }

    pub(super) fn set_progress(&self, done: u64, total: u64) {
        self.node.files_state().leases.send_modify(|used| {
            used.entry(self.id).or_default().progress = Some((done, total));
        });
    }

    /// Unpins the records that no other lease pins. Does nothing if this lease belongs to a pinned
    /// file.
    pub(crate) async fn release(&self) -> Result<(), NodeError> {
        let node = self.node;
        let id = self.id;
        // This passes through the driver, so the writes of a cancelled transfer reach the store
        // before the release.
        let stats = node.diagnostics().stats().await?;
        // If this node is a holder of every chunk in the network, keep the records, because repair
        // would only fetch them again.
        let holds_all = node.diagnostics().is_storing()
            && (1..node.internals().config().chunk_replicas).contains(&stats.core.contacts);
        let keep = holds_all && !stats.storage.is_disk_full;
        let mut after = None;
        loop {
            let release = move |store: &mut Store| leases::release_page(store, id, after, keep);
            after = node.internals().storage().shrink(release).await?;
            if after.is_none() {
                return Ok(());
            }
        }
    }

    /// Extends the lease's stored records, including any that expired while the lease was set
    /// aside, so that a download finds them locally.
    pub(crate) async fn revive(&self) -> Result<(), NodeError> {
        let id = self.id;
        let expiry = self.node.now() + self.node.files().replica_ttl();
        let mut after = None;
        loop {
            let extend = move |store: &mut Store| leases::extend_page(store, id, after, expiry);
            after = self
                .node
                .internals()
                .storage()
                .enqueue(extend)
                .await
                .await?;
            if after.is_none() {
                return Ok(());
            }
        }
    }

    /// Adds a record to the lease, and then starts a write that pins the record. Both may share a
    /// commit.
    async fn add<T>(
        &self,
        key: Key,
        write: impl Future<Output = Result<T, NodeError>>,
    ) -> Result<T, NodeError> {
        let id = self.id;
        let added = self
            .node
            .internals()
            .storage()
            .enqueue(move |store| store.update_meta(|meta| leases::add(meta, id, key)))
            .await;
        let written = write.await?;
        added.await.map(|()| written)
    }
}

impl Drop for Lease<'_> {
    fn drop(&mut self) {
        let transfers = self.node.files_state();
        transfers
            .leases
            .send_if_modified(|used| used.remove(&self.id).is_some());
        transfers.pinner.notify_one();
    }
}

impl ChunkStore for Lease<'_> {
    fn environment(&self) -> &Environment {
        self.node.internals().environment()
    }

    async fn put(
        &self,
        content: Content,
        value: &Bytes,
        options: PutOptions,
    ) -> Result<StoredChunk, NodeError> {
        let record = self.node.chunk(content, value, options.ttl_or_default())?;
        self.add(record.key(), self.node.store_chunk(record, options))
            .await
    }

    async fn extend_ttl(
        &self,
        keys: Vec<Key>,
        replicas: ReplicaClass,
        expiry: UnixTime,
        options: PutOptions,
    ) -> Result<Extended, NodeError> {
        let extended = self
            .node
            .extend_ttl(keys, replicas, expiry, options)
            .await?;
        // Extend the local copies too, even of records for which this node is not a holder.
        let now = self.node.now();
        let due = now
            + (Duration::from_secs(expiry.secs_since(now)) / 2)
                .min(self.node.internals().config().republish_interval);
        for page in extended.outcomes.chunks(PAGE_SIZE) {
            let keys: Vec<Key> = page.iter().map(|(key, _)| *key).collect();
            let storage = self.node.internals().storage();
            let queued = storage.enqueue(move |store| {
                store.prefetch(&Prefetch::for_values(keys.iter().copied()))?;
                keys.into_iter()
                    .try_for_each(|key| store.reschedule(key, expiry, due).map(drop))
            });
            queued.await.await?;
        }
        Ok(extended)
    }

    async fn capacity(&self, replicas: ReplicaClass, options: PutOptions) -> Option<u64> {
        let local = self.node.internals().storage().stats().free_bytes;
        Some(
            self.node
                .capacity(replicas, options)
                .await
                .map_or(local, |network| network.min(local)),
        )
    }

    async fn get(&self, key: Key) -> Result<Option<FoundChunk>, NodeError> {
        ChunkStore::get(self.node, key).await
    }

    async fn is_under_replicated(
        &self,
        content: Content,
        value: &Bytes,
        threshold: usize,
    ) -> Result<bool, NodeError> {
        self.node
            .is_under_replicated(content, value, threshold)
            .await
    }

    /// Returns whether the record is pinned. If it is pinned for another file, also adds it to this
    /// lease.
    async fn is_pinned(&self, key: Key) -> bool {
        let node = self.node;
        let id = self.id;
        if !node.is_pinned(key).await {
            return false;
        }
        let leased = node
            .internals()
            .read_meta(move |meta| leases::RECORDS.get(meta, [id, key]))
            .await;
        let is_leased =
            matches!(leased, Ok(Some(()))) || self.add(key, async { Ok(()) }).await.is_ok();
        // The other file may have been released meanwhile.
        is_leased && node.is_pinned(key).await
    }

    async fn pin(
        &self,
        content: Content,
        value: &Bytes,
        ttl: Duration,
        expires: UnixTime,
    ) -> Result<(), NodeError> {
        self.add(
            immutable_key(content, value),
            self.node.pin(content, value, ttl, expires),
        )
        .await
    }
}
