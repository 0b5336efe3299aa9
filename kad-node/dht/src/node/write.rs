//! Writes of single records: their options, and when they count as successful.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use kad_core::limits::Source;
use kad_core::outcome::{self, QueryStats, Votes};
use kad_core::record::{MAX_RECORD, MIN_REPUBLISH_TTL, ReplicaClass, Slot, is_republishable};
use kad_core::{
    Command, ErrorChain, Kind, QueryError, QueryId, Record, RecordError, UnixTime, Verdict,
};
use kad_net::quic::NodeAddress;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard, oneshot};

use super::{DEFAULT_TTL, Node, ReplicaCount, Stored};
use crate::NodeError;
use crate::engine::driver::DriverCommand;

/// Records that a call holds in memory at a time. Small ones take about 8 MiB with their keys and
/// signatures.
pub(super) const MAX_BUFFERED: usize = 16_384;

/// The options of a write of any kind, as the methods of [`Put`](crate::Put) set them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct WriteOptions {
    /// The [TTL](crate::Put::ttl); `None` for the default of the kind.
    pub ttl: Option<Duration>,
    /// Whether this node [republishes](crate::Put::republish) the record.
    pub republish: bool,
    /// The [acknowledgements](crate::Put::quorum) that the write needs; `None` for the default.
    pub quorum: Option<usize>,
    /// Limit on the replication factor. The record still gets all replicas of its own class, but
    /// needs only these to count as complete. Default [`ReplicaClass::All`]. For a record that
    /// refers to chunks, [`ReplicaClass::Chunk`] asks for no more replicas than the chunks have.
    pub replication_factor: ReplicaClass,
    /// Whether the write [waits](crate::Put::wait_for_all) for the whole replica set.
    pub wait_for_all: bool,
}

impl Default for WriteOptions {
    fn default() -> Self {
        Self {
            ttl: None,
            republish: false,
            quorum: None,
            replication_factor: ReplicaClass::All,
            wait_for_all: false,
        }
    }
}

impl WriteOptions {
    /// Checks that a leased record lives long enough to be republished in time.
    pub(super) fn check(self) -> Result<(), NodeError> {
        let min = MIN_REPUBLISH_TTL;
        if self.republish && self.ttl_or_default() < min {
            return Err(NodeError::TtlTooShort { min });
        }
        Ok(())
    }

    /// The TTL, or else [`DEFAULT_TTL`].
    #[must_use]
    pub fn ttl_or_default(self) -> Duration {
        self.ttl.unwrap_or(DEFAULT_TTL)
    }

    /// Sets `ttl`.
    #[must_use]
    pub fn ttl(self, ttl: Duration) -> Self {
        let ttl = Some(ttl);
        Self { ttl, ..self }
    }

    /// Sets `quorum`.
    #[must_use]
    pub fn quorum(self, quorum: impl Into<Option<usize>>) -> Self {
        let quorum = quorum.into();
        Self { quorum, ..self }
    }

    /// Sets `replication_factor`.
    #[must_use]
    pub fn replication_factor(self, replication_factor: ReplicaClass) -> Self {
        Self {
            replication_factor,
            ..self
        }
    }

    /// Sets `wait_for_all`.
    #[must_use]
    pub fn wait_for_all(self, wait_for_all: bool) -> Self {
        Self {
            wait_for_all,
            ..self
        }
    }

    /// Sets `republish`.
    #[must_use]
    pub fn republish(self, republish: bool) -> Self {
        Self { republish, ..self }
    }
}

/// A lock for each record with versions that is being written.
#[derive(Default)]
pub(crate) struct RecordLocks(AsyncMutex<HashMap<Slot, Weak<AsyncMutex<()>>>>);

impl RecordLocks {
    /// Waits until no other task writes this record.
    pub(super) async fn lock(&self, slot: Slot) -> OwnedMutexGuard<()> {
        let mut locks = self.0.lock().await;
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = locks.get(&slot).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(slot, Arc::downgrade(&lock));
        drop(locks);
        lock.lock_owned().await
    }
}

/// A write that has passed this node's checks, and whose record is sent next.
pub(super) struct PendingWrite<'a> {
    node: &'a Node,
    slot: Slot,
    /// Whether the write counts among the node's [`LeasingWrites`](super::LeasingWrites).
    is_leasing: bool,
}

impl Drop for PendingWrite<'_> {
    /// A write that has succeeded, or was cancelled, keeps its lease.
    fn drop(&mut self) {
        if self.is_leasing {
            self.node.inner.leasing_writes.end(self.slot, false);
        }
    }
}

impl PendingWrite<'_> {
    /// Takes the result of the write. After a failure, it ends the lease that the write has added,
    /// and marks the error of a record with versions as unconfirmed.
    pub(super) async fn finish<T>(mut self, result: Result<T, NodeError>) -> Result<T, NodeError> {
        let Err(error) = result else {
            return result;
        };
        let was_leasing = std::mem::take(&mut self.is_leasing);
        let ends_lease = was_leasing && self.node.inner.leasing_writes.end(self.slot, true);
        if ends_lease
            && let Err(error) = self
                .node
                .inner
                .storage
                .stop_republishing(vec![self.slot])
                .await
        {
            tracing::debug!(key = %self.slot.key, error = %ErrorChain(&error), "the lease of a failed write could not be ended");
        }
        match self.slot.kind {
            Kind::Immutable => Err(error),
            _ => Err(error.unconfirmed()),
        }
    }
}

impl Node {
    /// Stores a complete record, which has its own expiry.
    pub(super) async fn store(
        &self,
        record: Record,
        options: WriteOptions,
    ) -> Result<Stored, NodeError> {
        let _guard = match record.kind() {
            Kind::Immutable => None,
            _ => Some(self.begin_write(record.slot()).await?),
        };
        self.publish(&record, options).await
    }

    /// Waits until no other task writes a record with versions, and counts a version unless holders
    /// would refuse it for its rate. So the caller signs no version that only some holders store.
    pub(super) async fn begin_write(&self, slot: Slot) -> Result<OwnedMutexGuard<()>, NodeError> {
        let guard = self.inner.record_locks.lock(slot).await;
        let now = kad_core::Instant::ZERO + self.inner.started.elapsed();
        let mut limits = self.inner.write_limits.lock();
        if limits.available(&slot, Source::UNKNOWN, now) == 0 {
            return Err(NodeError::RateLimited);
        }
        limits.record(slot, Source::UNKNOWN, now);
        Ok(guard)
    }

    /// Checks, sends and judges the write of one record.
    pub(super) async fn publish(
        &self,
        record: &Record,
        options: WriteOptions,
    ) -> Result<Stored, NodeError> {
        let pending = self.prepare_write(record, options).await?;
        let written = self.send_write(record, None, options).await;
        pending.finish(written.and_then(WriteOutcome::check)).await
    }

    /// Runs the checks of this node. After an error, nothing was written.
    pub(super) async fn prepare_write(
        &self,
        record: &Record,
        options: WriteOptions,
    ) -> Result<PendingWrite<'_>, NodeError> {
        let pending = self.check_record(record, options).await?;
        if options.quorum.is_none() {
            for application in &self.inner.applications {
                application.before_write(self).await?;
            }
        }
        Ok(pending)
    }

    /// The checks of [`prepare_write`](Self::prepare_write) that depend on the record.
    pub(super) async fn check_record(
        &self,
        record: &Record,
        options: WriteOptions,
    ) -> Result<PendingWrite<'_>, NodeError> {
        options.check()?;
        let slot = record.slot();
        let republishes = options.republish && !record.is_tombstone();
        if republishes {
            let now = self.now();
            let start = record.issued().map_or(now, |issued| issued.min(now));
            if record.kind() != Kind::Immutable {
                options
                    .ttl(Duration::from_secs(record.end().secs_since(start)))
                    .check()?;
            }
            if !is_republishable(record, &self.inner.signers, &self.inner.rules, now) {
                return Err(NodeError::NotRepublishable);
            }
        }
        self.inner.policy.check_write(record).await?;
        let is_first = republishes && self.inner.leasing_writes.begin(slot);
        let pending = PendingWrite {
            node: self,
            slot,
            is_leasing: republishes,
        };
        // If the store fails, the put of the leased replica reports that.
        if is_first && self.is_leased(slot).await.unwrap_or(true) {
            self.inner.leasing_writes.keep_lease(slot);
        }
        Ok(pending)
    }

    /// Whether this node republishes the record in a slot.
    pub(super) async fn is_leased(&self, slot: Slot) -> Result<bool, NodeError> {
        if !self.inner.reader.may_hold(slot.key) {
            return Ok(false);
        }
        let entry = self.read_store(move |reader| reader.entry(&slot)).await?;
        Ok(entry.is_some_and(|entry| entry.is_leased()))
    }

    /// Sends a record to the closest nodes, and returns their verdicts unchecked.
    pub(super) async fn send_write(
        &self,
        record: &Record,
        expected: Option<u64>,
        options: WriteOptions,
    ) -> Result<WriteOutcome, NodeError> {
        let config = &self.inner.config;
        let command = Command::Store {
            record: record.clone(),
            expected,
            republish: options.republish,
            // Any of the holders may have a concurrent version, so a conditional write needs all
            // answers.
            quorum: if options.wait_for_all || expected.is_some() {
                usize::MAX
            } else {
                config
                    .scale_to(record.replicas(), config.write_quorum())
                    .max(options.quorum.unwrap_or(1))
            },
        };
        let written = self.inner.engine.query(command).await;
        let (query, stored, stats) = written.map_err(|error| self.write_error(error))?;
        Ok(self.write_outcome(record, options, stored, query, stats))
    }

    /// The cause of a failed write. A storing node needs no peer, unless its store fails or is full.
    pub(super) fn write_error(&self, error: NodeError) -> NodeError {
        if !matches!(error, NodeError::Query(QueryError::NoContacts)) || !self.is_storing() {
            return error;
        }
        let storage = &self.inner.storage;
        if storage.stats().free_bytes < MAX_RECORD as u64 {
            return NodeError::StoreFull;
        }
        storage.error().map_or(error, NodeError::Store)
    }

    pub(super) fn write_outcome(
        &self,
        record: &Record,
        options: WriteOptions,
        outcome: outcome::Stored<NodeAddress>,
        query: QueryId,
        stats: QueryStats,
    ) -> WriteOutcome {
        let is_from_the_future =
            |(_, verdict): &&(_, Verdict)| *verdict == Verdict::Refused(RecordError::FromTheFuture);
        WriteOutcome {
            votes: Votes::of(&outcome),
            from_the_future: outcome.refused.iter().filter(is_from_the_future).count(),
            stored: Stored {
                key: record.key(),
                replicas: self.count_replicas(&outcome, record.replicas(), options),
                holders: outcome.holders,
                local: outcome.local,

                version: record.version(),
                previous: None,
                is_superseded: false,
                expires: record.end(),
                stats,
                query,
            },
            // A removal must work when the network is in trouble, and repair spreads it.
            quorum: options
                .quorum
                .or_else(|| record.is_tombstone().then_some(1)),
            leased: outcome.leased,
        }
    }

    pub(super) fn count_replicas(
        &self,
        outcome: &outcome::Stored<NodeAddress>,
        replicas: ReplicaClass,
        options: WriteOptions,
    ) -> ReplicaCount {
        let config = &self.inner.config;
        let configured = config
            .replicas(replicas)
            .min(config.replicas(options.replication_factor));
        ReplicaCount::new(outcome, self.network_kind(), configured)
    }

    /// Leases a record without publishing it before `due`.
    pub(crate) async fn lease_record(
        &self,
        record: Record,
        due: UnixTime,
    ) -> Result<(), NodeError> {
        let (answer, verdict) = oneshot::channel();
        let command = DriverCommand::Lease {
            record,
            due,
            answer,
        };
        self.inner.engine.send(command).await?;
        check_leased(verdict.await.unwrap_or(Verdict::Failed))
    }
}

/// The verdicts on a write, before they are checked.
pub(super) struct WriteOutcome {
    pub(super) stored: Stored,
    pub(super) votes: Votes,
    /// The nodes for whose clocks the record is too far ahead.
    pub(super) from_the_future: usize,
    /// The acknowledgements that the write needs, if not a majority of the replica set.
    quorum: Option<usize>,
    /// The verdict of this node's store, if the record was to be leased.
    leased: Option<Verdict>,
}

impl WriteOutcome {
    /// Fails if more holders report a newer version than have stored this one, or as
    /// [`Self::check_replicas`] does.
    pub(super) fn check(self) -> Result<Stored, NodeError> {
        match self.votes.outvoted_by() {
            Some(current) => Err(NodeError::Conflict { current }),
            None => self.check_replicas(0),
        }
    }

    /// Whether a holder, or the store of this node, has reported a newer version.
    pub(super) fn has_newer_version(&self) -> bool {
        self.votes.reported_version.is_some() || matches!(self.leased, Some(Verdict::Stale { .. }))
    }

    /// The result of a write that a concurrent write has replaced. The holders of that write count as
    /// replicas.
    pub(super) fn superseded(mut self) -> Stored {
        self.stored.replicas.add_superseded(self.votes.reports);
        self.stored.is_superseded = true;
        self.stored
    }

    /// Fails if the record has too few replicas or fewer than `quorum`, or if this node could not
    /// lease it.
    pub(super) fn check_replicas(self, quorum: usize) -> Result<Stored, NodeError> {
        if self.votes.is_rate_limited() {
            return Err(NodeError::RateLimited);
        }
        self.leased.map_or(Ok(()), check_leased)?;
        self.stored
            .replicas
            .check(self.quorum)?
            .check(Some(quorum))?;
        Ok(self.stored)
    }
}

/// Checks the verdict of this node's own store.
fn check_leased(verdict: Verdict) -> Result<(), NodeError> {
    match verdict {
        Verdict::Stored | Verdict::Unchanged => Ok(()),
        Verdict::Full | Verdict::KeyFull => Err(NodeError::StoreFull),
        Verdict::Stale { current } | Verdict::Conflict { current } => {
            Err(NodeError::Conflict { current })
        }
        Verdict::Refused(reason) => Err(NodeError::Record(reason)),
        // The other verdicts occur only for records of other nodes, or if the disk fails.
        _ => Err(NodeError::NotLeased),
    }
}
