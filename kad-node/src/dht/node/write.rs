//! Writes of single records: their options, and when they count as successful.

use std::time::Duration;

use kad_core::outcome::Votes;
use kad_core::raw::{Command, MAX_RECORD, QueryStats, ReplicaClass, Slot};
use kad_core::record::MIN_PINNED_LIFETIME;
use kad_core::{Key, Kind, QueryError, QueryId, Record, UnixTime, Verdict, outcome};
use tokio::sync::oneshot;

use super::{CopyCount, DEFAULT_LIFETIME, Node, Stored};
use crate::NodeError;
use crate::dht::engine::driver::DriverCommand;
use crate::dht::storage::slot;

/// Options of a put.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct PutOptions {
    /// Lifetime of the record. Default 24 h; the maximum is set by the network, 7 days by default.
    ///
    /// With [`pin`](Self::pin), records are renewed with the same lifetime, immutable values with
    /// at least 24 h, so other nodes have them for half of it or more after this node has gone.
    pub ttl: Duration,
    /// Whether to pin the record: this node keeps a copy and republishes it before it expires.
    /// Default false. If it cannot, the put fails with [`NodeError::StoreFull`] or
    /// [`NodeError::NotPinned`], even if other nodes have stored the record. With a `ttl` below
    /// 10 s the put fails with [`NodeError::LifetimeTooShort`], and nothing is stored.
    pub pin: bool,
    /// The nodes that must acknowledge the record. Default `None`: the put needs more than half of
    /// the [wanted copies](CopyCount::wanted), and a deletion or a withdrawal needs one copy.
    pub min_copies: Option<usize>,
    /// Limit on the wanted copies. The record still gets all copies of its own class, but needs
    /// only these to count as complete. Default [`ReplicaClass::All`]; a put of a file sets it to
    /// the class of its chunks.
    pub wanted: ReplicaClass,
    /// Whether to wait for the answers of all k closest nodes. Default false: the put succeeds once
    /// three quarters of them ([`Config::write_quorum`](kad_core::raw::Config::write_quorum)), or
    /// `min_copies` if that is more, have acknowledged it, and continues in the background.
    pub wait_for_all: bool,
}

impl Default for PutOptions {
    fn default() -> Self {
        Self {
            ttl: DEFAULT_LIFETIME,
            pin: false,
            min_copies: None,
            wanted: ReplicaClass::All,
            wait_for_all: false,
        }
    }
}

impl PutOptions {
    /// Checks that a pinned record lives long enough to be renewed in time.
    pub(super) fn check(self) -> Result<(), NodeError> {
        let min = MIN_PINNED_LIFETIME;
        if self.pin && self.ttl < min {
            return Err(NodeError::LifetimeTooShort { min });
        }
        Ok(())
    }

    /// Sets `ttl`.
    #[must_use]
    pub fn ttl(self, ttl: Duration) -> Self {
        Self { ttl, ..self }
    }

    /// Sets `min_copies`.
    #[must_use]
    pub fn min_copies(self, min_copies: impl Into<Option<usize>>) -> Self {
        let min_copies = min_copies.into();
        Self { min_copies, ..self }
    }

    /// Sets `wanted`.
    #[must_use]
    pub fn wanted(self, wanted: ReplicaClass) -> Self {
        Self { wanted, ..self }
    }

    /// Sets `wait_for_all`.
    #[must_use]
    pub fn wait_for_all(self, wait_for_all: bool) -> Self {
        Self {
            wait_for_all,
            ..self
        }
    }

    /// Sets `pin`.
    #[must_use]
    pub fn pin(self, pin: bool) -> Self {
        Self { pin, ..self }
    }
}

impl<A: kad_net::WireAddress> Node<A> {
    /// Stores a complete record, for example a record that another program has signed. Its own
    /// expiry applies instead of [`PutOptions::ttl`], and only its signer can renew it.
    ///
    /// # Errors
    /// As for [`put_mutable`](Self::put_mutable).
    pub async fn store(&self, record: Record, options: PutOptions) -> Result<Stored<A>, NodeError> {
        self.write(&record, None, options).await?.check()
    }

    /// Sends a record to the closest nodes, and returns their verdicts unchecked.
    pub(super) async fn write(
        &self,
        record: &Record,
        expected: Option<u64>,
        options: PutOptions,
    ) -> Result<WriteOutcome<A>, NodeError> {
        options.check()?;
        self.inner.policy.admit(record)?;
        if options.min_copies.is_none() {
            for application in &self.inner.applications {
                application.before_write(self).await?;
            }
        }
        let config = &self.inner.config;
        let command = Command::Store {
            record: record.clone(),
            expected,
            pin: options.pin,
            // Any of the holders may have a concurrent version, so a conditional write needs all
            // answers.
            quorum: if options.wait_for_all || expected.is_some() {
                usize::MAX
            } else {
                config
                    .scale_to(record.replicas(), config.write_quorum())
                    .max(options.min_copies.unwrap_or(1))
            },
        };
        let (query, stored, stats) = match self.inner.engine.query(command).await {
            // A storing node needs no peer for a write while it has space.
            Err(NodeError::Query(QueryError::NoContacts))
                if self.is_storing()
                    && self.inner.storage.stats().free_bytes < MAX_RECORD as u64 =>
            {
                return Err(NodeError::StoreFull);
            }
            result => result?,
        };
        Ok(self.write_outcome(record, options, stored, query, stats))
    }

    pub(super) fn write_outcome(
        &self,
        record: &Record,
        options: PutOptions,
        outcome: outcome::Stored<A>,
        query: QueryId,
        stats: QueryStats,
    ) -> WriteOutcome<A> {
        WriteOutcome {
            votes: Votes::of(&outcome),
            stored: Stored {
                key: record.key(),
                copies: self.count_copies(&outcome, record.replicas(), options),
                holders: outcome.holders,
                local: outcome.local,
                refused: outcome.refused.len(),
                seq: record.seq(),
                expires: record.expiry(),
                stats,
                query,
            },
            // A removal must work when the network is in trouble, and repair spreads it.
            min_copies: options
                .min_copies
                .or_else(|| record.is_tombstone().then_some(1)),
            pinned: outcome.pinned,
        }
    }

    pub(super) fn count_copies(
        &self,
        outcome: &outcome::Stored<A>,
        replicas: ReplicaClass,
        options: PutOptions,
    ) -> CopyCount {
        let config = &self.inner.config;
        let configured = config
            .replicas(replicas)
            .min(config.replicas(options.wanted));
        let mut count = CopyCount::new(outcome, self.network_kind(), configured);
        // If copies are missing, all nodes were asked. The outcome has the refusals of the other
        // nodes only.
        if self.is_storing()
            && !outcome.local
            && count.subnets.is_none()
            && count.copies < count.wanted
        {
            count.unreachable = count.unreachable.saturating_sub(1);
            match self.store_error() {
                Some(_) => count.failing += 1,
                None => count.full += 1,
            }
        }
        count
    }

    /// Ends this node's pins under a key: of the value, of the mutable record, and of this node's
    /// own announcement. The records are no longer renewed, and stay until they expire. Returns
    /// their number. A record that a pinned file or a name needs stays pinned, and does not count.
    ///
    /// # Errors
    /// [`NodeError::Store`]; it works on a full disk.
    pub async fn unpin(&self, key: Key) -> Result<usize, NodeError> {
        let announcement = Slot {
            key,
            kind: Kind::Provider,
            provider: self.id(),
        };
        let slots = vec![
            slot(key, Kind::Immutable),
            slot(key, Kind::Mutable),
            announcement,
        ];
        self.inner.storage.unpin(slots).await
    }

    /// Pins a record without publishing it before `due`.
    #[cfg_attr(not(feature = "files"), allow(dead_code, reason = "a hook for files"))]
    pub(crate) async fn pin_record(&self, record: Record, due: UnixTime) -> Result<(), NodeError> {
        let (answer, verdict) = oneshot::channel();
        let command = DriverCommand::Pin {
            record,
            due,
            answer,
        };
        self.inner.engine.send(command).await?;
        check_pinned(verdict.await.unwrap_or(Verdict::Failed))
    }
}

/// The verdicts on a write, before they are checked.
pub(super) struct WriteOutcome<A> {
    pub(super) stored: Stored<A>,
    pub(super) votes: Votes,
    /// The acknowledgements that the write needs, if not more than half of the wanted copies.
    min_copies: Option<usize>,
    /// The verdict of this node's store, if the record was to be pinned.
    pinned: Option<Verdict>,
}

impl<A> WriteOutcome<A> {
    /// Fails if more holders report a newer version than have stored this one, or as
    /// [`Self::check_copies`] does.
    pub(super) fn check(self) -> Result<Stored<A>, NodeError> {
        match self.votes.outvoted_by() {
            Some(current) => Err(NodeError::Conflict { current }),
            None => self.check_copies(0),
        }
    }

    /// Fails if the record has too few copies or fewer than `quorum`, or if this node could not pin
    /// it.
    pub(super) fn check_copies(self, quorum: usize) -> Result<Stored<A>, NodeError> {
        if self.votes.is_rate_limited() {
            return Err(NodeError::RateLimited {
                acknowledged: self.votes.acknowledged,
                refused: self.votes.rate_limited,
            });
        }
        self.pinned.map_or(Ok(()), check_pinned)?;
        self.stored
            .copies
            .check(self.min_copies)?
            .check(Some(quorum))?;
        Ok(self.stored)
    }
}

/// Checks the verdict of this node's own store.
fn check_pinned(verdict: Verdict) -> Result<(), NodeError> {
    match verdict {
        Verdict::Stored | Verdict::Unchanged => Ok(()),
        Verdict::Full => Err(NodeError::StoreFull),
        Verdict::Stale { current } | Verdict::Conflict { current } => {
            Err(NodeError::Conflict { current })
        }
        Verdict::Refused(reason) => Err(NodeError::Record(reason)),
        // The other verdicts occur only for records of other nodes, or if the disk fails.
        _ => Err(NodeError::NotPinned),
    }
}
