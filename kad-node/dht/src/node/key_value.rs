//! The key-value store: values under keys that their writers choose.

use std::time::Duration;

use bytes::Bytes;
use kad_core::record::{MAX_CLOCK_SKEW, Slot, next_key_value, next_version_number, precedence};
use kad_core::{Kind, NodeId, PublicKey, Record, RecordError, UnixTime};
use tokio::time::sleep;

use super::write::WriteOutcome;
use super::{Node, SignedValue, Stored, WriteOptions};
use crate::NodeError;

/// The versions that one write signs at most, if it has to outbid versions that are ahead of the
/// clock.
const MAX_ATTEMPTS: usize = 3;

/// Reads and writes key-value pairs.
#[derive(Clone, Copy)]
pub(super) struct KeyValueStore<'a> {
    node: &'a Node,
}

/// The value of a key, as returned by [`Node::get`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Pair {
    /// The bytes.
    pub value: Bytes,
    /// The version.
    pub version: u64,
    /// The id of the node that has written and signed this version.
    pub writer: NodeId,
    /// The public key of that node.
    pub public_key: PublicKey,
    /// When the value ends, unless its writer republishes it.
    pub expires: UnixTime,
    /// Whether a read quorum has answered. If not, a newer version may exist.
    pub is_confirmed: bool,
}

impl Pair {
    pub(super) fn new(signed: SignedValue) -> Self {
        Self {
            value: signed.value,
            version: signed.version,
            writer: NodeId::from_public_key(&signed.owner),
            public_key: signed.owner,
            expires: signed.expires,
            is_confirmed: signed.is_confirmed,
        }
    }
}

impl Node {
    pub(super) const fn kv(&self) -> KeyValueStore<'_> {
        KeyValueStore { node: self }
    }
}

/// How a write continues after the holders have answered.
enum Next {
    Done(Stored),
    /// Sign a version after this one. The error is the result if no attempt is left.
    Retry(u64, NodeError),
}

impl KeyValueStore<'_> {
    fn slot(self, key: &[u8]) -> Result<Slot, RecordError> {
        let key = self.node.checked_key(Kind::KeyValue, key)?;
        Ok(Slot::new(key, Kind::KeyValue))
    }

    pub(super) async fn read(
        self,
        key: &[u8],
        quorum: Option<usize>,
    ) -> Result<Option<Pair>, NodeError> {
        let quorum = self.node.read_quorum(quorum);
        let newest = self.node.newest_or_alone(self.slot(key)?, quorum).await?;
        Ok(newest.version(self.node.now()).map(Pair::new))
    }

    pub(super) async fn write(
        self,
        key: &[u8],
        value: Option<&[u8]>,
        options: WriteOptions,
    ) -> Result<Stored, NodeError> {
        let node = self.node;
        let slot = self.slot(key)?;
        let put = options
            .ttl(options.ttl.unwrap_or(node.inner.rules.max_ttl))
            .republish(options.republish || options.ttl.is_none());
        put.check()?;
        let _guard = node.begin_write(slot).await?;
        let before = node
            .newest_or_cached(slot, node.inner.config.read_quorum())
            .await?;
        let sign = |outbid| self.sign(key, value, before.as_ref(), outbid, put.ttl_or_default());
        let first = sign(0)?;
        let pending = node.prepare_write(&first, put).await?;
        let attempts = async {
            let mut record = first.clone();
            for _ in 1..MAX_ATTEMPTS {
                match self.attempt(&record, put).await? {
                    Next::Done(stored) => return Ok(stored),
                    Next::Retry(outbid, _) => record = sign(outbid)?,
                }
            }
            match self.attempt(&record, put).await? {
                Next::Done(stored) => Ok(stored),
                Next::Retry(_, error) => Err(error),
            }
        };
        let mut stored = pending.finish(attempts.await).await?;
        if !put.republish && node.is_leased(slot).await? {
            // Only a holder has seen the new version in its store, which ends the previous
            // republication.
            let unleased = node.inner.storage.stop_republishing(vec![slot]).await;
            unleased.map_err(NodeError::unconfirmed)?;
        }
        stored.previous = before
            .filter(|before| before.is_live(node.now()))
            .map(|before| before.version());
        Ok(stored)
    }

    /// Signs a version after `before`, and after the version `outbid`.
    fn sign(
        self,
        key: &[u8],
        value: Option<&[u8]>,
        before: Option<&Record>,
        outbid: u64,
        ttl: Duration,
    ) -> Result<Record, RecordError> {
        let node = &self.node.inner;
        let now = self.node.now();
        if ttl > node.rules.max_ttl {
            return Err(RecordError::BadTtl);
        }
        let mut draft = next_key_value(before, key, value, ttl, &node.rules, now);
        let newest = before.map_or(0, |before| before.version()).max(outbid);
        draft.version = next_version_number(newest, node.environment.wall_clock());
        // A hostile writer may have used the greatest version that the holders accept, and their
        // clocks may be ahead of this one.
        let holders_clock = (UnixTime::from_micros(draft.version) - MAX_CLOCK_SKEW)
            .clamp(now, now + MAX_CLOCK_SKEW);
        Record::key_value(&node.keypair, &draft, &node.rules, holders_clock)
    }

    /// Sends one version.
    async fn attempt(self, record: &Record, put: WriteOptions) -> Result<Next, NodeError> {
        let node = self.node;
        let written = node.send_write(record, None, put).await?;
        let clock = || next_version_number(0, node.inner.environment.wall_clock());
        if written.has_newer_version() {
            // Reported versions are not verified. This read also ends a lease that has lost.
            let newest = node.newest_or_cached(record.slot(), usize::MAX).await?;
            match newest.filter(|newest| precedence(record, newest).is_lt()) {
                // Only a write that began after this one has a greater version that is not ahead.
                Some(newest) if newest.version() <= clock().max(record.version()) => {
                    return Ok(Next::Done(written.superseded()));
                }
                Some(newest) => return Ok(Self::outbid(newest.version())),
                // The version is too far ahead of this node's clock to be read.
                None if let Some(current) = written.votes.outvoted_by() => {
                    return Ok(Self::outbid(current));
                }
                None => {}
            }
        }
        self.check(record, written).await
    }

    const fn outbid(current: u64) -> Next {
        Next::Retry(current, NodeError::Conflict { current })
    }

    /// Checks the replicas of a version that has not lost against another version.
    async fn check(self, record: &Record, written: WriteOutcome) -> Result<Next, NodeError> {
        let node = self.node;
        let is_ahead = UnixTime::from_micros(record.version()) > node.now();
        let is_premature = is_ahead && written.from_the_future >= written.votes.acknowledged.max(1);
        if is_premature || written.votes.is_rate_limited() {
            // Another writer has used up the versions or the rate of this second.
            sleep(Duration::from_secs(1)).await;
            return Ok(Next::Retry(record.version(), NodeError::RateLimited));
        }
        let stored = written.check_replicas(0)?;
        node.remember(record.slot(), Some(record.clone()));
        Ok(Next::Done(stored))
    }
}
