//! The key-value store: values under keys that their writers choose.

use std::time::Duration;

use bytes::Bytes;
use kad_core::record::{MAX_CLOCK_SKEW, Slot, next_key_value, next_version_number, precedence};
use kad_core::{Kind, NodeId, PublicKey, Record, RecordError, UnixTime};
use tokio::time::sleep;

use super::write::WriteOutcome;
use super::{Change, MutableValue, Node, PutOptions, Stored, Watch, WatchOptions};
use crate::NodeError;

/// The versions that one write signs at most, if it has to outbid versions that are ahead of the
/// clock.
const MAX_ATTEMPTS: usize = 3;

/// The key-value store of a network, as returned by [`Node::kv`].
///
/// A key has 1 to 1,024 bytes, and a value at most 64 KiB. **Any peer may write or delete any key,
/// and the last write wins.** A reader learns which node has written the value. Where that is not
/// enough, use [signed records](Node::put_mutable), which only their owner can change, a
/// [`Validator`](crate::Validator) with a list of writers, or a [`RecordType`](crate::RecordType).
///
/// The version of a write is the writer's clock in microseconds, or one more than the newest
/// version if that is greater. Holders refuse a version that is more than ten minutes ahead of
/// their clock. So once a hostile writer stops, the next write wins.
///
/// ```
/// # use kad_dht as kad_node;
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// use kad_node::{KvOptions, Node};
///
/// let node = Node::builder().listen("127.0.0.1:0".parse()?).spawn().await?;
/// node.kv().put("city", "Paris", KvOptions::default()).await?;
///
/// let pair = node.kv().get("city").await?.ok_or("not found")?;
/// assert_eq!(pair.value, "Paris");
/// assert_eq!(pair.writer, node.id());
///
/// node.kv().delete("city").await?;
/// assert!(node.kv().get("city").await?.is_none());
/// # node.shutdown().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct KeyValueStore<'a> {
    node: &'a Node,
}

impl Clone for KeyValueStore<'_> {
    fn clone(&self) -> Self {
        *self
    }
}

impl Copy for KeyValueStore<'_> {}

/// Options of [`KeyValueStore::put`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct KvOptions {
    /// The time after which the value ends; at most the maximum TTL of the network, 7 days by
    /// default. Default `None`: this node republishes the value until it sees a newer version, and
    /// the value outlasts the node by at most the maximum TTL.
    ///
    /// A writer that was off for longer than that TTL may not see a newer version any more, and
    /// then revives its value.
    pub ttl: Option<Duration>,
    /// Whether this node republishes the value despite `ttl`, which then is the longest time for
    /// which the value outlasts the node: at least 10 s. Default false.
    pub republish: bool,
    /// As [`PutOptions::min_replicas`].
    pub min_replicas: Option<usize>,
    /// As [`PutOptions::wait_for_all`].
    pub wait_for_all: bool,
}

impl KvOptions {
    /// Sets `ttl`.
    #[must_use]
    pub fn ttl(self, ttl: impl Into<Option<Duration>>) -> Self {
        let ttl = ttl.into();
        Self { ttl, ..self }
    }

    /// Sets `republish`.
    #[must_use]
    pub fn republish(self, republish: bool) -> Self {
        Self { republish, ..self }
    }

    /// Sets `min_replicas`.
    #[must_use]
    pub fn min_replicas(self, min_replicas: impl Into<Option<usize>>) -> Self {
        let min_replicas = min_replicas.into();
        Self {
            min_replicas,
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
}

/// The value under a key of the [`KeyValueStore`].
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
}

impl Pair {
    fn new(signed: MutableValue) -> Self {
        Self {
            value: signed.value,
            version: signed.version,
            writer: NodeId::from_public_key(&signed.owner),
            public_key: signed.owner,
            expires: signed.expires,
        }
    }
}

impl Change<Pair> {
    /// The version.
    #[must_use]
    pub const fn version(&self) -> u64 {
        match self {
            Self::Written(pair) => pair.version,
            Self::Deleted { version } | Self::Expired { version } => *version,
        }
    }
}

impl Node {
    /// Reads, writes and watches values under keys of your choice.
    #[must_use]
    pub const fn kv(&self) -> KeyValueStore<'_> {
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
    /// Stores a value under a key, in place of any earlier value.
    ///
    /// If a concurrent write has won, this write succeeds as the earlier of the two, with
    /// [`Stored::is_superseded`]. Holders keep each version for the maximum TTL of the network,
    /// also after its `ttl`, so that no earlier value returns.
    ///
    /// # Errors
    /// [`NodeError::Unconfirmed`] if the value was sent to too few nodes, and may still spread. After
    /// any other error nothing was written: [`NodeError::Record`] for a key, a value or a `ttl` that
    /// is too long, or if this node has [no key-value store](crate::Builder::key_value);
    /// [`NodeError::RateLimited`], [`NodeError::Denied`], [`NodeError::Undecided`] or
    /// [`NodeError::Query`].
    pub async fn put(
        self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        options: KvOptions,
    ) -> Result<Stored, NodeError> {
        self.write(key.as_ref(), Some(value.as_ref()), options)
            .await
    }

    /// Deletes the value under a key, whichever node has written it. [`Stored::previous`] says whether
    /// there was a value.
    ///
    /// # Errors
    /// As for [`put`](Self::put).
    pub async fn delete(self, key: impl AsRef<[u8]>) -> Result<Stored, NodeError> {
        self.write(key.as_ref(), None, KvOptions::default().wait_for_all(true))
            .await
    }

    /// The newest value that a quorum of the holders has; `None` if there is none, or if it was
    /// deleted or has ended. Reads through one node [never go back](Node::get_mutable).
    ///
    /// # Errors
    /// [`NodeError::Record`] as for [`put`](Self::put), [`NodeError::Query`] if no node answered,
    /// [`NodeError::Denied`] or [`NodeError::Undecided`].
    pub async fn get(self, key: impl AsRef<[u8]>) -> Result<Option<Pair>, NodeError> {
        let slot = self.slot(key.as_ref())?;
        let newest = self
            .node
            .newest_or_alone(slot, self.node.inner.config.read_quorum())
            .await?;
        Ok(newest.version(self.node.now()).map(Pair::new))
    }

    /// Reports the current value of a key, and then each new value, deletion and expiry, as
    /// [`Node::watch`] does for a signed record.
    ///
    /// # Errors
    /// [`NodeError::Record`] as for [`put`](Self::put).
    pub fn watch(
        self,
        key: impl AsRef<[u8]>,
        options: WatchOptions,
    ) -> Result<Watch<Pair>, NodeError> {
        Ok(self
            .node
            .watch_slot(self.slot(key.as_ref())?, options, Pair::new))
    }

    fn slot(self, key: &[u8]) -> Result<Slot, RecordError> {
        let key = self.node.checked_key(Kind::KeyValue, key)?;
        Ok(Slot::new(key, Kind::KeyValue))
    }

    async fn write(
        self,
        key: &[u8],
        value: Option<&[u8]>,
        options: KvOptions,
    ) -> Result<Stored, NodeError> {
        let node = self.node;
        let slot = self.slot(key)?;
        let put = PutOptions::default()
            .ttl(options.ttl.unwrap_or(node.inner.rules.max_ttl))
            .republish(options.republish || options.ttl.is_none())
            .min_replicas(options.min_replicas)
            .wait_for_all(options.wait_for_all);
        put.check()?;
        let _guard = node.begin_write(slot).await?;
        let before = node
            .newest_or_cached(slot, node.inner.config.read_quorum())
            .await?;
        let sign = |outbid| self.sign(key, value, before.as_ref(), outbid, put.ttl);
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
    async fn attempt(self, record: &Record, put: PutOptions) -> Result<Next, NodeError> {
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
