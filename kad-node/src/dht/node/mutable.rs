//! Writing, deleting and reading mutable records.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use kad_core::raw::{QueryStats, Read};
use kad_core::record::{mutable_key, next_version, precedence};
use kad_core::{Key, Keypair, Kind, NodeId, PublicKey, QueryError, Record, UnixTime};
use parking_lot::MutexGuard;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};
use tokio::time::Instant;

use super::{MutableValue, Node, PutOptions, Stored, VersionCache};
use crate::{NodeError, Refusal};

/// How to write a mutable record.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct MutableOptions {
    /// Options as for any record. A version expires no earlier than the one that it replaces, or
    /// holders that missed it would bring the old version back. [`Node::delete_mutable`] ends both
    /// at once.
    pub put: PutOptions,
    /// The version number to write. Default: one more than the newest version that a quorum or this
    /// node has.
    pub seq: Option<u64>,
    /// Write only if this is the newest version, 0 if there is none or it has expired. Detects a
    /// concurrent writer, but elects no winner.
    pub expected: Option<u64>,
}

impl MutableOptions {
    /// Sets `put`.
    #[must_use]
    pub fn put(self, put: PutOptions) -> Self {
        Self { put, ..self }
    }

    /// Sets `seq`.
    #[must_use]
    pub fn seq(self, seq: impl Into<Option<u64>>) -> Self {
        Self {
            seq: seq.into(),
            ..self
        }
    }

    /// Sets `expected`.
    #[must_use]
    pub fn expected(self, expected: impl Into<Option<u64>>) -> Self {
        Self {
            expected: expected.into(),
            ..self
        }
    }

    /// Sets [`PutOptions::ttl`].
    #[must_use]
    pub fn ttl(self, ttl: Duration) -> Self {
        self.put(self.put.ttl(ttl))
    }

    /// Sets [`PutOptions::pin`].
    #[must_use]
    pub fn pin(self, pin: bool) -> Self {
        self.put(self.put.pin(pin))
    }
}

/// Result of a read.
pub(super) struct NewestVersion {
    /// The newest version that a quorum or this node has, which may be a tombstone. If it has
    /// expired, there is no value, and older versions do not count.
    pub(super) record: Option<Record>,
    /// Number of holders that answered.
    pub(super) holders: usize,
    pub(super) stats: QueryStats,
}

/// A lock for each mutable record that is being written.
#[derive(Default)]
pub(in crate::dht) struct RecordLocks(AsyncMutex<HashMap<Key, Weak<AsyncMutex<()>>>>);

impl RecordLocks {
    /// Waits until no other task writes this record.
    async fn lock(&self, key: Key) -> OwnedMutexGuard<()> {
        let mut locks = self.0.lock().await;
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = locks.get(&key).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(key, Arc::downgrade(&lock));
        drop(locks);
        lock.lock_owned().await
    }
}

impl<A: kad_net::WireAddress> Node<A> {
    /// Writes a version of the record of `owner` under `salt`.
    ///
    /// With [`expected`](MutableOptions::expected), the write succeeds if three quarters of the
    /// closest nodes that answered have stored it, and none of them reports a concurrent version
    /// afterwards. A conflict does not mean that another version has won: read again. The writes of
    /// one record through one node take turns.
    ///
    /// # Errors
    /// As for [`put`](Self::put); [`NodeError::Conflict`] if there is a newer version, another
    /// version than expected, or another value with the same version; [`NodeError::RateLimited`] if
    /// it is written faster than holders accept.
    pub async fn put_mutable(
        &self,
        owner: &Keypair,
        salt: &[u8],
        value: impl AsRef<[u8]>,
        options: MutableOptions,
    ) -> Result<Stored<A>, NodeError> {
        self.write_mutable(owner, salt, Some(value.as_ref()), options)
            .await
    }

    /// Deletes the record of `owner` under `salt`, with a signed tombstone that outlives every
    /// older version.
    ///
    /// # Errors
    /// As for [`put_mutable`](Self::put_mutable).
    pub async fn delete_mutable(
        &self,
        owner: &Keypair,
        salt: &[u8],
        options: MutableOptions,
    ) -> Result<Stored<A>, NodeError> {
        self.write_mutable(owner, salt, None, options).await
    }

    async fn write_mutable(
        &self,
        owner: &Keypair,
        salt: &[u8],
        value: Option<&[u8]>,
        options: MutableOptions,
    ) -> Result<Stored<A>, NodeError> {
        let key = mutable_key(owner.node_id(), salt);
        // Two concurrent writes of the same value would sign the same record, and both would
        // succeed.
        let _guard = self.inner.record_locks.lock(key).await;
        let seq_of = |record: &Option<Record>| record.as_ref().map_or(0, |record| record.seq());
        let mut before = self
            .newest_or_cached(key, self.inner.config.read_quorum())
            .await?;
        if options.expected > Some(seq_of(&before)) {
            // The expected version may have reached only a few holders.
            before = self.newest(key, usize::MAX).await?.record;
        }
        let current = seq_of(&before);
        // Only this node remembers a version that has expired. Another writer may have begun again
        // at version 1.
        let live = seq_of(&before.clone().filter(|record| record.expiry() > self.now()));
        if options.expected.is_some_and(|expected| expected != live) {
            return Err(NodeError::Conflict { current: live });
        }
        let rules = &self.inner.rules;
        let now = self.now();
        let mut version = next_version(before.as_ref(), salt, value, options.put.ttl, rules, now);
        version.seq = options.seq.unwrap_or(version.seq);
        let record = Record::mutable(owner, &version, rules, now)?;
        if before.is_some_and(|before| is_older(&record, &before)) {
            return Err(NodeError::Conflict { current });
        }
        // Pin a tombstone. Otherwise this node would renew an older pinned version, which would
        // outlive the tombstone.
        let put = options.put.pin(options.put.pin || value.is_none());
        let written = self.write(&record, options.expected, put).await?;
        let reported = written.votes.reported_version;
        if options.expected.is_some() || reported.is_some() {
            // Reported versions are not verified, and holders of a concurrent one may not have been
            // asked.
            let after = self.newest_or_cached(key, usize::MAX).await?;
            if let Some(after) = after.filter(|after| is_older(&record, after)) {
                return Err(NodeError::Conflict {
                    current: after.seq(),
                });
            }
        }
        let quorum = options.expected.map_or(0, |_| written.votes.swap_quorum());
        let stored = written
            .check_copies(quorum)
            .map_err(|error| match (error, reported) {
                (NodeError::TooFewCopies { .. }, Some(current)) => NodeError::Conflict { current },
                (error, _) => error,
            })?;
        self.remember(key, Some(record));
        Ok(stored)
    }

    /// The newest version that a quorum or this node has. Without contacts it is the one remembered
    /// here.
    async fn newest_or_cached(&self, key: Key, quorum: usize) -> Result<Option<Record>, NodeError> {
        match self.newest(key, quorum).await {
            Ok(newest) => Ok(newest.record),
            Err(NodeError::Query(QueryError::NoContacts)) => Ok(self.remember(key, None)),
            Err(error) => Err(error),
        }
    }

    /// The newest version of the record of `owner` under `salt` that a quorum of its holders has;
    /// `None` if there is none or it was deleted. Holders of older versions are repaired.
    ///
    /// Reads through one node never go back: if the quorum has an older version than this node has
    /// seen, the newer one is returned, and stored again at most once a minute. This holds for the
    /// 1,024 records (4 MiB) read or written last, until the node stops.
    ///
    /// # Errors
    /// [`NodeError::Query`] if no node is known or none answered, [`NodeError::Denied`] if the key
    /// or the owner is on this node's deny list.
    pub async fn get_mutable(
        &self,
        owner: &PublicKey,
        salt: &[u8],
    ) -> Result<Option<MutableValue>, NodeError> {
        if self
            .inner
            .policy
            .denied()
            .contains_publisher(NodeId::from_public_key(owner))
        {
            return Err(Refusal::new("the publisher is on the deny list of this node").into());
        }
        Ok(self
            .newest(
                mutable_key(kad_core::NodeId::from_public_key(owner), salt),
                self.inner.config.read_quorum(),
            )
            .await?
            .version(self.now()))
    }

    /// The newest version that this node or `quorum` holders have (all holders, if there are
    /// fewer).
    pub(super) async fn newest(&self, key: Key, quorum: usize) -> Result<NewestVersion, NodeError> {
        let (found, stats) = self.find(key, Kind::Mutable, Read::Quorum(quorum)).await?;
        let holders = found.holders.len();
        let found = found.records.into_iter().next();
        let record = self.remember(key, found.clone());
        // The remembered version may be on the deny list by now.
        let record = record.filter(|record| self.inner.policy.admit(record).is_ok());
        if let Some(newest) = record
            .as_ref()
            .filter(|newest| newest.expiry() > self.now())
            && found.is_none_or(|found| is_older(&found, newest))
            && self.version_cache().try_start_repair(key, Instant::now())
        {
            // The holders lack the newest version. The read does not wait for the repair.
            let node = self.clone();
            let newest = newest.clone();
            tokio::spawn(async move {
                let repair = node.write(&newest, None, PutOptions::default()).await;
                tracing::debug!(%key, repaired = repair.is_ok(), "holders had an older version than this node");
            });
        }
        Ok(NewestVersion {
            record,
            holders,
            stats,
        })
    }

    /// Remembers this version, and returns the newest one remembered.
    pub(super) fn remember(&self, key: Key, found: Option<Record>) -> Option<Record> {
        let max_lifetime = self.inner.rules.max_lifetime;
        self.version_cache()
            .newest(key, found, max_lifetime, self.now())
    }

    fn version_cache(&self) -> MutexGuard<'_, VersionCache> {
        self.inner.version_cache.lock()
    }
}

impl NewestVersion {
    /// The version, unless it is a tombstone or has expired.
    pub(super) fn version(&self, now: UnixTime) -> Option<MutableValue> {
        let record = self.record.as_ref()?;
        let live = !record.is_tombstone() && record.expiry() > now;
        record.author().filter(|_| live).map(|owner| MutableValue {
            value: record.value(),
            seq: record.seq(),
            owner,
            expires: record.expiry(),
            holders: self.holders,
            stats: self.stats,
        })
    }
}

fn is_older(one: &Record, other: &Record) -> bool {
    precedence(one.as_raw(), other.as_raw()).is_lt()
}
