//! Reads of the kinds with one record for each key: signed records and key-value pairs.

use kad_core::outcome::{Found, QueryStats};
use kad_core::{Key, Kind, NodeId, Read, Record, UnixTime};
use kad_net::quic::NodeAddress;

use super::{Node, Pair, ReadOptions, SignedValue};
use crate::{NodeError, Refusal};

/// Result of a read.
pub(super) struct NewestVersion {
    /// The newest version that a quorum or this node has, which may be a tombstone, or a key-value
    /// pair that has ended.
    pub(super) record: Option<Record>,
    /// Number of holders that answered.
    pub(super) holders: usize,
    pub(super) stats: QueryStats,
    pub(super) is_confirmed: bool,
}

impl Node {
    /// Fails if the owner of a record is on the deny list.
    pub(super) fn check_publisher(&self, owner: NodeId) -> Result<(), NodeError> {
        if self.inner.policy.denied().contains_publisher(owner) {
            return Err(Refusal::new("the publisher is on the deny list").into());
        }
        Ok(())
    }

    pub(super) async fn read_signed(
        &self,
        key: Key,
        options: ReadOptions,
    ) -> Result<NewestVersion, NodeError> {
        self.newest(key, Kind::Signed, options).await
    }

    pub(super) async fn read_pair(
        &self,
        key: &[u8],
        options: ReadOptions,
    ) -> Result<Option<Pair>, NodeError> {
        let key = self.checked_key(Kind::KeyValue, key)?;
        let newest = self.newest(key, Kind::KeyValue, options).await?;
        Ok(newest.version(self.now()).map(Pair::new))
    }

    async fn newest(
        &self,
        key: Key,
        kind: Kind,
        options: ReadOptions,
    ) -> Result<NewestVersion, NodeError> {
        let (found, stats) = self.find(key, kind, Read::Quorum, options).await?;
        Ok(NewestVersion::new(found, stats))
    }
}

impl NewestVersion {
    pub(super) fn new(mut found: Found<NodeAddress>, stats: QueryStats) -> Self {
        Self {
            record: found.records.pop(),
            holders: found.holders.len(),
            stats,
            is_confirmed: found.is_confirmed(),
        }
    }

    /// The version, unless it is a tombstone or has expired.
    pub(super) fn version(&self, now: UnixTime) -> Option<SignedValue> {
        let record = self.record.as_ref()?;
        record
            .author()
            .filter(|_| record.is_live(now))
            .map(|owner| SignedValue {
                value: record.value(),
                version: record.version(),
                owner,
                expires: record.end(),
                has_horizon: record.has_horizon(),
                holders: self.holders,
                stats: self.stats,
                is_confirmed: self.is_confirmed,
            })
    }
}
