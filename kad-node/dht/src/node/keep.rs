//! Keeps the signed and typed records of other owners alive.
//!
//! To keep a record is to lease its newest version with `PutOptions::keep`. The rest is republishing: the
//! store returns the record with a new expiry when it is due, and holders that report a later version make
//! this node fetch it.

use std::future::ready;
use std::ops::RangeBounds;

use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use kad_core::limits::Source;
use kad_core::operation::{Draft, Keeper, PutOptions};
use kad_core::record::Slot;
use kad_core::{Key, Kind, Read, Record, UnixTime};

use super::{LocalStore, Node, ReadOptions};
use crate::{Entry, NodeError, Refusal};

/// How often the newest version is read, if its owner replaces it each time before it is kept.
const MAX_ATTEMPTS: usize = 3;

/// A record that this node keeps alive.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Kept {
    /// The newest version that this node has seen. It may be a deletion, or may have ended.
    pub entry: Entry,
    /// When the keeping ends, unless a later version follows: the latest time at which this version, or a
    /// version that it has replaced, is valid.
    pub until: UnixTime,
    /// Whether a client of this node's gateway has asked for it.
    pub is_for_client: bool,
}

impl Node {
    pub(crate) async fn keep(&self, slot: Slot, keeper: Keeper) -> Result<Kept, NodeError> {
        let mut options = PutOptions::default();
        options.keep = Some(keeper);

        let mut attempts = 1;
        let record = loop {
            let record = self.newest_version(slot).await?;
            match self.put_draft(Draft::Record(record.clone()), options).await {
                Ok(_) => break record,
                Err(error)
                    if matches!(error.reason(), NodeError::Conflict { .. })
                        && attempts < MAX_ATTEMPTS =>
                {
                    attempts += 1;
                }
                // The put has changed no value, so there is no doubt about its effect.
                Err(error) => return Err(error.reason().clone()),
            }
        };

        let entry = self.read_store(move |reader| reader.entry(&slot)).await?;
        let hides_until = entry.map(|entry| entry.hides_until).unwrap_or_default();
        let source = entry.map_or(Source::UNKNOWN, |entry| entry.source);
        Ok(self.to_kept(&record, hides_until, source))
    }

    /// The newest version in a slot, which may be a tombstone or a marker.
    async fn newest_version(&self, slot: Slot) -> Result<Record, NodeError> {
        let read = if slot.kind.has_subkeys() {
            Read::Page(slot.subkey.predecessor())
        } else {
            Read::Quorum
        };
        let (found, _) = self
            .find(slot.key, slot.kind, read, ReadOptions::default())
            .await?;

        let mut versions = found.records.into_iter().chain(found.withdrawals);
        let record = versions.find(|record| record.slot() == slot);
        let record = record.ok_or(NodeError::NothingToKeep)?;
        if self.inner.policy.is_own(&record) {
            return Err(Refusal::new("only its node republishes a peer record").into());
        }
        Ok(record)
    }

    fn to_kept(&self, record: &Record, hides_until: UnixTime, source: Source) -> Kept {
        Kept {
            entry: self.inner.policy.entry(record),
            until: record.valid_until().max(hides_until),
            is_for_client: !source.is_unknown(),
        }
    }
}

impl LocalStore<'_> {
    /// The records of one kind that this node [keeps](crate::operations::SignedRecords::keep) alive, in the order
    /// of their keys. The stream reads as [`leases`](Self::leases) does.
    pub fn kept(
        self,
        kind: Kind,
        keys: impl RangeBounds<Key>,
    ) -> BoxStream<'static, Result<Kept, NodeError>> {
        let node = self.node.clone();
        self.leased_pages(keys, move |found| found == kind)
            .map_ok(|page| stream::iter(page).map(Ok))
            .try_flatten()
            .try_filter(|(_, entry)| ready(entry.is_kept))
            .map_ok(move |(record, entry)| node.to_kept(&record, entry.hides_until, entry.source))
            .boxed()
    }

    /// Stops signing a record again. That ends its lease, unless this node keeps the record.
    ///
    /// # Errors
    /// [`NodeError::Store`] if the store fails. A full disk does not prevent the call.
    pub async fn stop_reissuing(self, slot: Slot) -> Result<(), NodeError> {
        let storage = &self.node.inner.storage;
        storage
            .shrink(move |store| store.stop_reissuing(&slot))
            .await
    }

    /// Stops keeping a record, which stays until its holders drop it. Returns whether it was kept.
    ///
    /// # Errors
    /// [`NodeError::Store`] if the store fails. A full disk does not prevent the call.
    pub async fn stop_keeping(self, slot: Slot) -> Result<bool, NodeError> {
        let entry = self
            .node
            .read_store(move |reader| reader.entry(&slot))
            .await?;
        if !entry.is_some_and(|entry| entry.is_kept) {
            return Ok(false);
        }
        self.end_lease(slot).await
    }
}
