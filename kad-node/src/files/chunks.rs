//! Storage of chunks: the network, or in tests a map with faults.

use std::future::Future;
use std::time::Duration;

use bytes::Bytes;
use kad_core::record::Content;
use kad_core::{Key, Kind, QueryError, Record, RecordError, UnixTime};
use kad_net::WireAddress;

use super::ATTEMPTS;
use crate::clock::unix_now;
use crate::{Node, NodeError, PutOptions, Stored, Value};

/// A store of immutable values.
pub(super) trait Chunks: Sync {
    /// Address of a holder.
    type Address: Send;

    /// Stores a chunk or an index node, as [`Node::put`] stores a value.
    fn put(
        &self,
        content: Content,
        value: &Bytes,
        options: PutOptions,
    ) -> impl Future<Output = Result<Stored<Self::Address>, NodeError>> + Send;

    /// Finds a value, as [`Node::get`] does.
    fn get(&self, key: Key) -> impl Future<Output = Result<Option<Value>, NodeError>> + Send;

    /// Whether a value has fewer than `wanted` replicas, and fewer than the network could hold.
    fn lacks_copies(
        &self,
        content: Content,
        value: &Bytes,
        wanted: usize,
    ) -> impl Future<Output = Result<bool, NodeError>> + Send;

    /// Whether the value with this key is among this node's own records.
    fn is_pinned(&self, key: Key) -> impl Future<Output = bool> + Send;

    /// Adds a value with enough replicas, which expire at `expires`, to this node's own records, until then and at
    /// least for `ttl`. The node republishes it after half of `ttl` or of the time until `expires`, whichever is
    /// shorter.
    fn pin(
        &self,
        content: Content,
        value: &Bytes,
        ttl: Duration,
        expires: UnixTime,
    ) -> impl Future<Output = Result<(), NodeError>> + Send;
}

impl<A: WireAddress> Chunks for Node<A> {
    type Address = A;

    async fn put(
        &self,
        content: Content,
        value: &Bytes,
        options: PutOptions,
    ) -> Result<Stored<A>, NodeError> {
        self.put_content(content, value, options).await
    }

    async fn get(&self, key: Key) -> Result<Option<Value>, NodeError> {
        Self::get(self, key).await
    }

    async fn lacks_copies(&self, content: Content, value: &Bytes, wanted: usize) -> Result<bool, NodeError> {
        let soon = unix_now() + Duration::from_secs(1);
        let (key, digest) =
            record(self, content, value, soon).map(|record| (record.key(), record.digest()))?;
        let holders = self.census(key, Kind::Immutable).await?;
        // A holder of another record under this key is not a holder of the value.
        let held = holders.iter().filter(|holder| holder.digest == digest).count();
        if held >= wanted {
            return Ok(false);
        }
        // A small network has no other nodes that could hold it.
        let nearest = self.closest(key).await?.contacts.len();
        Ok(held < nearest + usize::from(self.stores()))
    }

    async fn is_pinned(&self, key: Key) -> bool {
        self.has_own(key).await
    }

    async fn pin(
        &self,
        content: Content,
        value: &Bytes,
        ttl: Duration,
        expires: UnixTime,
    ) -> Result<(), NodeError> {
        let now = unix_now();
        let record = record(self, content, value, expires.max(now + ttl))?;
        let half = Duration::from_secs(expires.secs_since(now)).min(ttl) / 2;
        self.pin_record(record, now + half).await
    }
}

fn record<A: WireAddress>(
    node: &Node<A>,
    content: Content,
    value: &Bytes,
    expiry: UnixTime,
) -> Result<Record, RecordError> {
    Record::with_content(content, value, expiry, node.rules(), unix_now())
}

/// [`Chunks::put`] with up to [`ATTEMPTS`] attempts, if the error is transient.
pub(super) async fn put_with_retries<C: Chunks>(
    chunks: &C,
    content: Content,
    value: &Bytes,
    options: PutOptions,
    first_pause: Duration,
) -> Result<Stored<C::Address>, NodeError> {
    let mut pause = first_pause;
    for _ in 1..ATTEMPTS {
        match chunks.put(content, value, options).await {
            Err(error) if is_transient(&error) => tracing::debug!(%error, "retrying to store a chunk"),
            decided => return decided,
        }
        tokio::time::sleep(pause).await;
        pause *= 2;
    }
    chunks.put(content, value, options).await
}

/// [`Chunks::get`] with up to [`ATTEMPTS`] attempts, if the error is transient. If `must_be_there`, as for a value that
/// a tree names, `None` is retried too.
pub(super) async fn get_with_retries<C: Chunks>(
    chunks: &C,
    key: Key,
    must_be_there: bool,
    first_pause: Duration,
) -> Result<Option<Value>, NodeError> {
    let mut pause = first_pause;
    for _ in 1..ATTEMPTS {
        match chunks.get(key).await {
            Ok(None) if must_be_there => tracing::debug!(%key, "retrying to find a chunk"),
            Err(error) if is_transient(&error) => tracing::debug!(%error, %key, "retrying to find a chunk"),
            decided => return decided,
        }
        tokio::time::sleep(pause).await;
        pause *= 2;
    }
    chunks.get(key).await
}

/// Whether the same operation may succeed a moment later.
pub(super) fn is_transient(error: &NodeError) -> bool {
    match error {
        NodeError::QuorumNotMet { .. }
        | NodeError::HoldersFailed { .. }
        | NodeError::NotPinned
        | NodeError::RateLimited { .. } => true,
        NodeError::Query(query) => !matches!(query, QueryError::NoContacts),
        NodeError::Record(_)
        | NodeError::Denied(_)
        | NodeError::NoRoom
        | NodeError::TooShort { .. }
        | NodeError::Conflict { .. }
        | NodeError::Store(_)
        | NodeError::Stopped
        | NodeError::Peer(_) => false,
    }
}
