//! Writes of single records: their options, and when they count as successful.

use std::time::Duration;

use kad_core::{Command, QueryId, QueryStats, Record, UnixTime, Verdict, outcome};
use tokio::sync::oneshot;

use super::{DEFAULT_LIFETIME, Node, Stored};
use crate::NodeError;
use crate::engine::driver::DriverCommand;

/// Options of a put.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct PutOptions {
    /// Lifetime of the record. Default 24 h; the maximum is set by the network, 7 days by default.
    ///
    /// With [`pin`](Self::pin), records are renewed with the same lifetime, immutable values with at least 24 h, so
    /// other nodes have them for half of it or more after this node has gone.
    pub ttl: Duration,
    /// Whether to pin the record: this node keeps a copy and republishes it before it expires. Default false. If it
    /// cannot, the put fails with [`NodeError::StoreFull`] or [`NodeError::NotPinned`], even if other nodes have stored
    /// the record. With a `ttl` below 10 s the put fails with [`NodeError::LifetimeTooShort`], and nothing is stored.
    pub pin: bool,
    /// Acknowledgements that the put needs. Default 1, as small networks have few nodes; the result has their number.
    pub quorum: usize,
    /// Whether to wait for the answers of all k closest nodes. Default false: the put succeeds once three quarters of
    /// them ([`Config::write_quorum`](kad_core::Config::write_quorum)), or `quorum` if that is more, have acknowledged
    /// it, and continues in the background.
    pub wait_for_all: bool,
}

impl Default for PutOptions {
    fn default() -> Self {
        Self {
            ttl: DEFAULT_LIFETIME,
            pin: false,
            quorum: 1,
            wait_for_all: false,
        }
    }
}

/// The shortest lifetime of a pinned record: it is renewed after half of it, which takes a lookup and its STOREs.
const MIN_PINNED_LIFETIME: Duration = Duration::from_secs(10);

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

    /// Sets `quorum`.
    #[must_use]
    pub fn quorum(self, quorum: usize) -> Self {
        Self { quorum, ..self }
    }

    /// Sets `wait_for_all`.
    #[must_use]
    pub fn wait_for_all(self, wait_for_all: bool) -> Self {
        Self { wait_for_all, ..self }
    }

    /// Sets `pin`.
    #[must_use]
    pub fn pin(self, pin: bool) -> Self {
        Self { pin, ..self }
    }
}

impl<A: kad_net::WireAddress> Node<A> {
    pub(crate) async fn store(&self, record: Record, options: PutOptions) -> Result<Stored<A>, NodeError> {
        self.write(&record, None, options).await?.check(options.quorum)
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
        let command = Command::Store {
            record: record.clone(),
            expected,
            pin: options.pin,
            // Any of the holders may have a concurrent version, so a conditional write needs all answers.
            quorum: match options.wait_for_all || expected.is_some() {
                true => usize::MAX,
                false => record.replicas().of(self.inner.write_quorum).max(options.quorum),
            },
        };
        let (query, stored, stats) = self.inner.engine.query(command).await?;
        Ok(WriteOutcome::new(record, stored, query, stats))
    }

    /// Pins a record without publishing it before `due`.
    pub(crate) async fn pin_record(&self, record: Record, due: UnixTime) -> Result<(), NodeError> {
        let (answer, verdict) = oneshot::channel();
        let command = DriverCommand::Pin { record, due, answer };
        self.inner.engine.send(command).await?;
        check_pinned(verdict.await.unwrap_or(Verdict::Failed))
    }
}

/// The verdicts on a write, before they are checked.
pub(super) struct WriteOutcome<A> {
    pub(super) stored: Stored<A>,
    pub(super) refusals: Vec<Verdict>,
    /// The verdict of this node's store, if the record was to be pinned.
    pinned: Option<Verdict>,
}

impl<A> WriteOutcome<A> {
    pub(super) fn new(
        record: &Record,
        outcome: outcome::Stored<A>,
        query: QueryId,
        stats: QueryStats,
    ) -> Self {
        Self {
            stored: Stored {
                key: record.key(),
                holders: outcome.holders,
                local: outcome.local,
                refused: outcome.refused.len(),
                seq: record.seq(),
                expires: record.expiry(),
                stats,
                query,
            },
            refusals: outcome.refused.into_iter().map(|(_, verdict)| verdict).collect(),
            pinned: outcome.pinned,
        }
    }

    /// The newer versions that refusals report. They are not verified.
    pub(super) fn reported_versions(&self) -> impl Iterator<Item = u64> {
        self.refusals.iter().filter_map(|verdict| match verdict {
            Verdict::Stale { current } | Verdict::Conflict { current } => Some(*current),
            _ => None,
        })
    }

    /// Fails if more holders report a newer version than have stored this one, or as [`Self::check_quorum`] does.
    pub(super) fn check(self, quorum: usize) -> Result<Stored<A>, NodeError> {
        // A single false report must not fail the put.
        let is_outvoted = self.reported_versions().count() > self.stored.replicas();
        match self.reported_versions().max() {
            Some(current) if is_outvoted => Err(NodeError::Conflict { current }),
            _ => self.check_quorum(quorum),
        }
    }

    /// Fails if fewer than `quorum` nodes have stored the record, or if this node could not pin it.
    pub(super) fn check_quorum(self, quorum: usize) -> Result<Stored<A>, NodeError> {
        let count = |verdict| self.refusals.iter().filter(|other| **other == verdict).count();
        let (acknowledged, refused) = (self.stored.replicas(), count(Verdict::RateLimited));
        // A read would more likely find an older version than this one.
        if refused > acknowledged {
            return Err(NodeError::RateLimited {
                acknowledged,
                refused,
            });
        }
        if acknowledged >= quorum {
            self.pinned.map_or(Ok(()), check_pinned)?;
            return Ok(self.stored);
        }
        let (refused, reason) = match (count(Verdict::Failed), count(Verdict::Full)) {
            (0, 0) => {
                return Err(NodeError::QuorumNotMet { acknowledged, quorum });
            }
            (0, full) => (full, "their stores are full"),
            (failed, _) => (failed, "their disks are full or fail"),
        };
        Err(NodeError::HoldersFailed {
            acknowledged,
            refused,
            reason,
        })
    }
}

/// Checks the verdict of this node's own store.
fn check_pinned(verdict: Verdict) -> Result<(), NodeError> {
    match verdict {
        Verdict::Stored | Verdict::Unchanged => Ok(()),
        Verdict::Full => Err(NodeError::StoreFull),
        Verdict::Stale { current } | Verdict::Conflict { current } => Err(NodeError::Conflict { current }),
        Verdict::Refused(reason) => Err(NodeError::Record(reason)),
        // The other verdicts occur only for records of other nodes, or if the disk fails.
        _ => Err(NodeError::NotPinned),
    }
}
