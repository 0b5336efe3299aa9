//! Storage of chunks: the network, or in tests a map with faults.

use std::time::Duration;

use bytes::Bytes;
use kad_core::quorum::Reason;
use kad_core::record::{Content, ReplicaClass, Slot, immutable_key};
use kad_core::{ErrorChain, Key, Kind, QueryError, Record, UnixTime};
use kad_dht::diagnostics::QueryStats;
use kad_dht::unstable::{Check, Environment, Extended, HolderCounter, PutOptions, with_options};
use kad_dht::{Contact, NodeAddress, NodeError, ReplicaCount, Stored, Value};

use super::CHUNK_ATTEMPTS;
use crate::AppNode;

/// A chunk or an index node that was stored.
#[derive(Debug, Clone)]
pub(super) struct StoredChunk {
    pub(super) key: Key,
    pub(super) replicas: ReplicaCount,
    /// The peers that have acknowledged it.
    pub(super) holders: Vec<Contact<NodeAddress>>,
    pub(super) expires: UnixTime,
    pub(super) stats: QueryStats,
}

impl From<Stored> for StoredChunk {
    fn from(stored: Stored) -> Self {
        Self {
            key: stored.key,
            replicas: stored.replicas,
            holders: stored.holders,
            expires: stored.expires,
            stats: stored.stats,
        }
    }
}

/// A chunk or an index node that was found, and verified against its key.
#[derive(Debug, Clone)]
pub(super) struct FoundChunk {
    pub(super) bytes: Bytes,
    pub(super) content: Content,
    pub(super) expires: UnixTime,
    pub(super) stats: QueryStats,
}

impl From<Value> for FoundChunk {
    fn from(value: Value) -> Self {
        Self {
            bytes: value.bytes,
            content: value.content,
            expires: value.expires,
            stats: value.stats,
        }
    }
}

/// A store of immutable values.
pub(super) trait ChunkStore: Sync {
    /// The clock, the random numbers and the threads.
    fn environment(&self) -> &Environment;

    /// Stores a chunk or an index node as an immutable value.
    fn put(
        &self,
        content: Content,
        value: &Bytes,
        options: PutOptions,
    ) -> impl Future<Output = Result<StoredChunk, NodeError>> + Send;

    /// Extends the TTL of stored values of one class.
    fn extend_ttl(
        &self,
        keys: Vec<Key>,
        replicas: ReplicaClass,
        expiry: UnixTime,
        options: PutOptions,
    ) -> impl Future<Output = Result<Extended, NodeError>> + Send;

    /// The bytes of new values of a class that still fit; `None` if that is unknown.
    fn capacity(
        &self,
        replicas: ReplicaClass,
        options: PutOptions,
    ) -> impl Future<Output = Option<u64>> + Send;

    /// Finds an immutable value, and asks one node at a time.
    fn get(&self, key: Key) -> impl Future<Output = Result<Option<FoundChunk>, NodeError>> + Send;

    /// Whether a value has fewer than `threshold` of k replicas, scaled to its class, and fewer
    /// than the network could hold.
    fn is_under_replicated(
        &self,
        content: Content,
        value: &Bytes,
        threshold: usize,
    ) -> impl Future<Output = Result<bool, NodeError>> + Send;

    /// Whether this node has pinned the value with this key.
    fn is_pinned(&self, key: Key) -> impl Future<Output = bool> + Send;

    /// Pins a value whose replicas expire at `expires`, until then and at least for `ttl`. The node
    /// republishes it after half of `ttl` or of the time until `expires`, whichever is shorter.
    fn pin(
        &self,
        content: Content,
        value: &Bytes,
        ttl: Duration,
        expires: UnixTime,
    ) -> impl Future<Output = Result<(), NodeError>> + Send;
}

impl AppNode {
    pub(super) fn chunk(
        &self,
        content: Content,
        value: &[u8],
        ttl: Duration,
    ) -> Result<Record, NodeError> {
        let now = self.now();
        Ok(Record::with_content(
            content,
            value,
            now + ttl,
            self.rules(),
            now,
        )?)
    }

    pub(super) async fn store_chunk(
        &self,
        record: Record,
        options: PutOptions,
    ) -> Result<StoredChunk, NodeError> {
        let _permit = self.files_state().writes.acquire().await;
        let stored = with_options(self.put_record(record), options).await?;
        Ok(stored.into())
    }
}

impl ChunkStore for AppNode {
    fn environment(&self) -> &Environment {
        self.internals().environment()
    }

    async fn put(
        &self,
        content: Content,
        value: &Bytes,
        options: PutOptions,
    ) -> Result<StoredChunk, NodeError> {
        self.store_chunk(
            self.chunk(content, value, options.ttl_or_default())?,
            options,
        )
        .await
    }

    async fn extend_ttl(
        &self,
        keys: Vec<Key>,
        replicas: ReplicaClass,
        expiry: UnixTime,
        options: PutOptions,
    ) -> Result<Extended, NodeError> {
        self.internals()
            .extend_ttl(keys, replicas, expiry, options)
            .await
    }

    async fn capacity(&self, replicas: ReplicaClass, options: PutOptions) -> Option<u64> {
        self.internals().capacity(replicas, options).await
    }

    async fn get(&self, key: Key) -> Result<Option<FoundChunk>, NodeError> {
        match self.internals().get_large(key).await {
            // Parity replaces a damaged chunk like a missing one.
            Err(NodeError::Query(QueryError::Damaged)) => Ok(None),
            value => Ok(value?.map(FoundChunk::from)),
        }
    }

    async fn is_under_replicated(
        &self,
        content: Content,
        value: &Bytes,
        threshold: usize,
    ) -> Result<bool, NodeError> {
        if self.peers().contacts().await?.is_empty() {
            return Err(QueryError::NoContacts.into());
        }
        let wanted = self
            .internals()
            .config()
            .scale_to(content.replicas(), threshold);
        let counter = HolderCounter::new(self, Check::Index, wanted);
        let count = counter.count(&[immutable_key(content, value)]).await?[0];
        // A small network has no other nodes that could hold it.
        Ok(count.holders < wanted && count.lacking > 0)
    }

    async fn is_pinned(&self, key: Key) -> bool {
        let entry = self
            .internals()
            .read_store(move |reader| reader.entry(&Slot::new(key, Kind::Immutable)));
        match entry.await {
            Ok(entry) => entry.is_some_and(|entry| entry.lease_ttl.is_some() && !entry.is_damaged),
            Err(error) => {
                tracing::error!(%key, error = %ErrorChain(&error), "the store could not be read");
                false
            }
        }
    }

    async fn pin(
        &self,
        content: Content,
        value: &Bytes,
        ttl: Duration,
        expires: UnixTime,
    ) -> Result<(), NodeError> {
        let now = self.now();
        let record =
            Record::with_content(content, value, expires.max(now + ttl), self.rules(), now)?;
        let half = Duration::from_secs(expires.secs_since(now)).min(ttl) / 2;
        self.internals().republish_from(record, now + half).await
    }
}

/// [`ChunkStore::put`] with up to [`CHUNK_ATTEMPTS`] attempts, if the error is transient.
pub(super) async fn put_with_retries<C: ChunkStore>(
    chunks: &C,
    content: Content,
    value: &Bytes,
    options: PutOptions,
    retry_delay: Duration,
) -> Result<StoredChunk, NodeError> {
    retry(
        retry_delay,
        || chunks.put(content, value, options),
        |_| false,
    )
    .await
}

/// [`ChunkStore::get`] with up to [`CHUNK_ATTEMPTS`] attempts, if the error is transient. If
/// `must_exist`, as for a value that a tree names, `None` is retried too. So is a failed local read,
/// as a peer may answer the next attempt.
pub(super) async fn get_with_retries(
    chunks: &impl ChunkStore,
    key: Key,
    must_exist: bool,
    retry_delay: Duration,
) -> Result<Option<FoundChunk>, NodeError> {
    let is_unavailable = |result: &Result<Option<FoundChunk>, NodeError>| match result {
        Ok(found) => must_exist && found.is_none(),
        Err(error) => matches!(error, NodeError::Store(_)),
    };
    retry(retry_delay, || chunks.get(key), is_unavailable).await
}

async fn retry<T, F: Future<Output = Result<T, NodeError>>>(
    mut delay: Duration,
    attempt: impl Fn() -> F,
    is_unavailable: impl Fn(&Result<T, NodeError>) -> bool,
) -> Result<T, NodeError> {
    for _ in 1..CHUNK_ATTEMPTS {
        match attempt().await {
            result if is_unavailable(&result) => {
                tracing::debug!("a chunk is unavailable; retrying");
            }
            Err(error) if is_transient(&error) => {
                tracing::debug!(error = %ErrorChain(&error), "a chunk failed; retrying");
            }
            result => return result,
        }
        tokio::time::sleep(delay).await;
        delay *= 2;
    }
    attempt().await
}

/// Whether the same operation may succeed a moment later.
pub(super) fn is_transient(error: &NodeError) -> bool {
    match error {
        // A node without contacts has to join first.
        NodeError::QuorumNotMet { shortfall, .. } => shortfall
            .cause
            .is_none_or(|cause| !matches!(cause.reason, Reason::PeersLost | Reason::NotJoined)),
        NodeError::NotLeased | NodeError::RateLimited => true,
        NodeError::Undecided => true,
        NodeError::Unconfirmed(reason) => is_transient(reason),
        NodeError::Query(query) => !matches!(query, QueryError::NoContacts),
        _ => false,
    }
}
