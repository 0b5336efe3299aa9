//! Writing, deleting and reading signed records.

use kad_core::outcome::{self, QueryStats};
use kad_core::record::{Slot, next_version, next_version_number, precedence, signed_key};
use kad_core::{Key, Keypair, Kind, NodeId, QueryError, Read, Record, UnixTime};
use kad_net::quic::NodeAddress;
use parking_lot::MutexGuard;
use tokio::time::Instant;

use super::{Node, SignedValue, Stored, VersionCache, WriteOptions};
use crate::{Decision, NodeError, RecordOrigin, Refusal};

/// Result of a read.
pub(super) struct NewestVersion {
    /// The newest version that a quorum or this node has, which may be a tombstone, or a key-value
    /// pair that has ended.
    pub(super) record: Option<Record>,
    /// Number of holders that answered.
    pub(super) holders: usize,
    pub(super) stats: QueryStats,
}

impl Node {
    pub(super) async fn write_signed(
        &self,
        owner: &Keypair,
        salt: &[u8],
        value: Option<&[u8]>,
        version: Option<u64>,
        expected: Option<u64>,
        options: WriteOptions,
    ) -> Result<Stored, NodeError> {
        let slot = Slot::new(signed_key(owner.node_id(), salt), Kind::Signed);
        // Two concurrent writes of the same value could sign the same record, and both would succeed.
        let _guard = self.begin_write(slot).await?;
        let version_of =
            |record: &Option<Record>| record.as_ref().map_or(0, |record| record.version());
        let mut before = self
            .newest_or_cached(slot, self.inner.config.read_quorum())
            .await?;
        if expected > Some(version_of(&before)) {
            // The expected version may have reached only a few holders.
            before = self.newest(slot, usize::MAX).await?.record;
        }
        let current = version_of(&before);
        if expected.is_some_and(|expected| expected != current) {
            return Err(NodeError::Conflict { current });
        }
        let rules = &self.inner.rules;
        let now = self.now();
        let mut draft = next_version(
            before.as_ref(),
            salt,
            value,
            options.ttl_or_default(),
            rules,
            now,
        );
        let clock = self.inner.environment.wall_clock();
        draft.version = version.unwrap_or_else(|| next_version_number(current, clock));
        let record = Record::signed(owner, &draft, rules, now)?;
        if before
            .as_ref()
            .is_some_and(|before| is_older(&record, before))
        {
            return Err(NodeError::Conflict { current });
        }
        // Lease a tombstone. Otherwise this node would republish an older leased version, which
        // would outlive the tombstone.
        let put = options.republish(options.republish || value.is_none());
        let pending = self.prepare_write(&record, put).await?;
        let written = self.send_version(&record, expected, put).await;
        let mut stored = pending.finish(written).await?;
        stored.previous = before
            .filter(|before| before.is_live(now))
            .map(|before| before.version());
        self.remember(slot, Some(record));
        Ok(stored)
    }

    /// Sends a version, and checks that no concurrent version has won.
    async fn send_version(
        &self,
        record: &Record,
        expected: Option<u64>,
        options: WriteOptions,
    ) -> Result<Stored, NodeError> {
        let written = self.send_write(record, expected, options).await?;
        let reported = written.votes.reported_version;
        if expected.is_some() || reported.is_some() {
            // Reported versions are not verified, and holders of a concurrent one may not have been
            // asked.
            let after = self.newest_or_cached(record.slot(), usize::MAX).await?;
            if let Some(after) = after.filter(|after| is_older(record, after)) {
                return Err(NodeError::Conflict {
                    current: after.version(),
                });
            }
        }
        let quorum = expected.map_or(0, |_| written.votes.swap_quorum());
        written
            .check_replicas(quorum)
            .map_err(|error| match (error, reported) {
                (NodeError::TooFewReplicas { .. }, Some(current)) => {
                    NodeError::Conflict { current }
                }
                (error, _) => error,
            })
    }

    /// The newest version that a quorum or this node has. Without contacts it is the one remembered
    /// here.
    pub(super) async fn newest_or_cached(
        &self,
        slot: Slot,
        quorum: usize,
    ) -> Result<Option<Record>, NodeError> {
        match self.newest(slot, quorum).await {
            Ok(newest) => Ok(newest.record),
            Err(NodeError::Query(QueryError::NoContacts)) => Ok(self.remember(slot, None)),
            Err(error) => Err(error),
        }
    }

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
        quorum: Option<usize>,
    ) -> Result<NewestVersion, NodeError> {
        let slot = Slot::new(key, Kind::Signed);
        self.newest(slot, self.read_quorum(quorum)).await
    }

    /// The newest version that this node or `quorum` holders have (all holders, if there are
    /// fewer).
    pub(super) async fn newest(
        &self,
        slot: Slot,
        quorum: usize,
    ) -> Result<NewestVersion, NodeError> {
        let found = self.find(slot.key, slot.kind, Read::Quorum(quorum)).await?;
        self.newest_of(slot, found).await
    }

    /// Like [`newest`](Self::newest), but a node that has no network to join knows that a record is
    /// absent.
    pub(super) async fn newest_or_alone(
        &self,
        slot: Slot,
        quorum: usize,
    ) -> Result<NewestVersion, NodeError> {
        let found = self
            .find_or_alone(slot.key, slot.kind, Read::Quorum(quorum))
            .await?;
        self.newest_of(slot, found).await
    }

    /// The newer one of the version that a read has found and the one remembered.
    async fn newest_of(
        &self,
        slot: Slot,
        (found, stats): (outcome::Found<NodeAddress>, QueryStats),
    ) -> Result<NewestVersion, NodeError> {
        let holders = found.holders.len();
        let found = found.records.into_iter().next();
        let mut record = self.remember(slot, found.clone());
        if let Some(cached) = record
            .clone()
            .filter(|newest| Some(newest) != found.as_ref())
        {
            match self.inner.policy.decide(&cached, RecordOrigin::Local).await {
                Decision::Accept => self.restore(cached),
                Decision::Refuse(_) => {
                    self.version_cache().forget(slot);
                    record = self.remember(slot, found);
                }
                Decision::Later => return Err(NodeError::Undecided),
            }
        }
        Ok(NewestVersion {
            record,
            holders,
            stats,
        })
    }

    /// Stores a version again in the background, as its holders lack it.
    fn restore(&self, record: Record) {
        if !self
            .version_cache()
            .try_start_repair(record.slot(), Instant::now())
        {
            return;
        }
        let node = self.clone();
        tokio::spawn(async move {
            let repair = node
                .send_write(&record, None, WriteOptions::default())
                .await;
            tracing::debug!(key = %record.key(), repaired = repair.is_ok(), "holders had an older version than this node");
        });
    }

    /// Remembers this version, and returns the newest one remembered.
    pub(super) fn remember(&self, slot: Slot, found: Option<Record>) -> Option<Record> {
        self.version_cache().newest(slot, found, self.now())
    }

    fn version_cache(&self) -> MutexGuard<'_, VersionCache> {
        self.inner.version_cache.lock()
    }
}

impl NewestVersion {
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
                holders: self.holders,
                stats: self.stats,
                is_confirmed: super::records::IS_CONFIRMED,
            })
    }
}

fn is_older(one: &Record, other: &Record) -> bool {
    precedence(one.as_raw(), other.as_raw()).is_lt()
}
