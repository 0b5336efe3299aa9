//! Storing and reading values and provider announcements.

mod announcer;

use std::time::Duration;

use kad_core::record::immutable_key;
use kad_core::{
    Command, Contact, Content, Holder, Key, Keypair, Kind, NodeId, QueryStats, Read, Record, UnixTime,
    Verdict, outcome,
};
use kad_net::wire::announcement::announced;

pub(super) use self::announcer::Announcer;
use super::pinning::pin_error;
use super::{DEFAULT_LIFETIME, Node, Provider, Stored, Value};
use crate::clock::unix_now;
use crate::{NodeError, Refusal};

/// The key of a topic, to [announce](Node::provide) a service and to find its [providers](Node::providers) by name. It
/// is the key that [`put`](Node::put) returns for the name as a value.
#[must_use]
pub fn topic_key(name: impl AsRef<[u8]>) -> Key {
    immutable_key(Content::PLAIN, name.as_ref())
}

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
    /// cannot, the put fails with [`NodeError::NoRoom`] or [`NodeError::NotPinned`], even if other nodes have stored the
    /// record. With a `ttl` below 10 s the put fails with [`NodeError::TooShort`], and nothing is stored.
    pub pin: bool,
    /// Acknowledgements that the put needs. Default 1, as small networks have few nodes; the result has their number.
    pub quorum: usize,
    /// Whether to wait for the answers of all k nearest nodes. Default false: the put succeeds once three quarters of
    /// them ([`Config::write_quorum`](kad_core::Config::write_quorum)), or `quorum` if that is more, have acknowledged
    /// it, and goes on in the background.
    pub settle: bool,
}

impl Default for PutOptions {
    fn default() -> Self {
        Self {
            ttl: DEFAULT_LIFETIME,
            pin: false,
            quorum: 1,
            settle: false,
        }
    }
}

/// The shortest lifetime of a pinned record: it is renewed after half of it, which takes a lookup and its STOREs.
const MIN_PINNED_LIFETIME: Duration = Duration::from_secs(10);

impl PutOptions {
    /// Checks that a pinned record lives long enough to be renewed in time.
    pub(super) fn check(self) -> Result<(), NodeError> {
        match self.pin && self.ttl < MIN_PINNED_LIFETIME {
            true => Err(NodeError::TooShort {
                least: MIN_PINNED_LIFETIME,
            }),
            false => Ok(()),
        }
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

    /// Sets `settle`.
    #[must_use]
    pub fn settle(self, settle: bool) -> Self {
        Self { settle, ..self }
    }

    /// Sets `pin`.
    #[must_use]
    pub fn pin(self, pin: bool) -> Self {
        Self { pin, ..self }
    }
}

impl<A: kad_net::WireAddress> Node<A> {
    /// Stores a value of at most 64 KiB at the nodes nearest to its hash.
    ///
    /// # Errors
    /// [`NodeError::Record`] if the value is too large or the lifetime too long, [`NodeError::Denied`] if the deny-list
    /// or the validator of this node refuses it, [`NodeError::QuorumNotMet`], [`NodeError::Query`].
    pub async fn put(&self, value: impl AsRef<[u8]>, options: PutOptions) -> Result<Stored<A>, NodeError> {
        let now = unix_now();
        let record = Record::immutable(value.as_ref(), now + options.ttl, &self.inner.rules, now)?;
        self.store(record, options).await
    }

    /// Stores a part of a file; see [`crate::files`]. The quorum is limited to the number of its replicas.
    pub(crate) async fn put_content(
        &self,
        content: Content,
        value: &[u8],
        options: PutOptions,
    ) -> Result<Stored<A>, NodeError> {
        let now = unix_now();
        let options = options.quorum(options.quorum.min(content.replicas().of(self.inner.k)));
        let record = Record::with_content(content, value, now + options.ttl, &self.inner.rules, now)?;
        self.store(record, options).await
    }

    /// The value with this hash, or `None` if none of the nearest nodes has it.
    ///
    /// # Errors
    /// [`NodeError::Query`] if no node is known or none answered, [`NodeError::Denied`] if the key is on this node's
    /// deny-list.
    pub async fn get(&self, key: Key) -> Result<Option<Value>, NodeError> {
        let (records, _, effort) = self.find(key, Kind::Immutable, Read::First).await?;
        Ok(records
            .into_iter()
            .next()
            .map(|record| Value::of(&record, effort)))
    }

    /// Announces that `provider` has the content that `key` names, with a payload of at most 1 KiB.
    ///
    /// If `provider` is this node, in server mode, the announcement includes its address, as seen by a few contacts. It
    /// has no address if none is known, or if it does not fit beside the payload. Renewals do not update the address:
    /// announce again when it changes.
    ///
    /// # Errors
    /// As for [`put`](Self::put).
    pub async fn provide(
        &self,
        provider: &Keypair,
        key: Key,
        payload: &[u8],
        options: PutOptions,
    ) -> Result<Stored<A>, NodeError> {
        let announcer = Announcer::new(self, provider, payload, options.ttl).await;
        self.store(announcer.record(key)?, options).await
    }

    /// Withdraws an announcement.
    ///
    /// # Errors
    /// As for [`put`](Self::put).
    pub async fn stop_providing(&self, provider: &Keypair, key: Key) -> Result<Stored<A>, NodeError> {
        let record = Announcer::withdrawing(self, provider).record(key)?;
        // Pin the withdrawal, so that it replaces a pinned announcement, which would be renewed otherwise.
        self.store(record, PutOptions::default().pin(true)).await
    }

    /// Providers of the content that a key names: at least `wanted` different ones if there are enough, chosen at
    /// random.
    ///
    /// # Errors
    /// [`NodeError::Query`] if no node is known or none answered.
    pub async fn providers(&self, key: Key, wanted: usize) -> Result<Vec<Provider<A>>, NodeError> {
        let (records, ..) = self.find(key, Kind::Provider, Read::Gather(wanted)).await?;
        let provider = |record: Record| {
            let public_key = record.author()?;
            let (address, payload) = announced(&record.value(), self.inner.scope);
            Some(Provider {
                id: NodeId::from_public_key(&public_key),
                address,
                public_key,
                payload,
                expires: record.expiry(),
            })
        };
        Ok(records.into_iter().filter_map(provider).collect())
    }

    /// The replicas of a record, with their versions. Asks all k nearest nodes.
    ///
    /// # Errors
    /// [`NodeError::Query`] if no node is known or none answered.
    pub async fn census(&self, key: Key, kind: Kind) -> Result<Vec<Holder<A>>, NodeError> {
        Ok(self.find(key, kind, Read::Census).await?.1)
    }

    pub(super) async fn find(
        &self,
        key: Key,
        kind: Kind,
        read: Read,
    ) -> Result<(Vec<Record>, Vec<Holder<A>>, QueryStats), NodeError> {
        if self.inner.policy.denies_key(key) {
            return Err(NodeError::Denied(Refusal::new(
                "the key is on the deny-list of this node",
            )));
        }
        let command = Command::FindValue { key, kind, read };
        let (outcome::Found { records, holders }, effort) = self.inner.engine.ask(command).await?;
        Ok((records, holders, effort))
    }

    pub(super) async fn store(&self, record: Record, options: PutOptions) -> Result<Stored<A>, NodeError> {
        let (stored, refused) = self.send_store(record, None, options).await?;
        check_stored(stored, &refused, options)
    }

    /// Stores a record, and returns the refusals without judging them.
    pub(super) async fn send_store(
        &self,
        record: Record,
        expected: Option<u64>,
        options: PutOptions,
    ) -> Result<(Stored<A>, Vec<(Contact<A>, Verdict)>), NodeError> {
        options.check()?;
        self.inner.policy.admit(&record)?;
        let (key, seq, expires): (Key, u64, UnixTime) = (record.key(), record.seq(), record.expiry());
        let replicas = record.replicas();
        let command = Command::Store {
            record,
            expected,
            pin: options.pin,
            // Any of the holders may have a concurrent version, so a conditional write needs all answers.
            enough: match options.settle || expected.is_some() {
                true => usize::MAX,
                false => replicas.of(self.inner.write_quorum).max(options.quorum),
            },
        };
        let (query, stored, effort) = self.inner.engine.query(command).await?;
        let outcome::Stored {
            holders,
            local,
            pinned,
            refused,
        } = stored;
        let stored = Stored {
            key,
            holders,
            local,
            refused: refused.len(),
            pinned,
            seq,
            expires,
            effort,
            query,
        };
        Ok((stored, refused))
    }
}

/// Fails if more holders report a newer version than have stored this one, or if the quorum was not met.
pub(super) fn check_stored<A>(
    stored: Stored<A>,
    refused: &[(Contact<A>, Verdict)],
    options: PutOptions,
) -> Result<Stored<A>, NodeError> {
    match reported(refused).max() {
        // A single false report must not fail the put.
        Some(current) if reported(refused).count() > stored.copies() => Err(NodeError::Conflict { current }),
        _ => check_quorum(stored, refused, options.quorum),
    }
}

/// Fails if fewer than `quorum` nodes have stored the record, or if this node could not pin it.
pub(super) fn check_quorum<A>(
    stored: Stored<A>,
    refused: &[(Contact<A>, Verdict)],
    quorum: usize,
) -> Result<Stored<A>, NodeError> {
    let count = |why| refused.iter().filter(|(_, verdict)| *verdict == why).count();
    let too_often = count(Verdict::RateLimited);
    match stored.copies() {
        // A read would more likely find an older version than this one.
        acknowledged if too_often > acknowledged => Err(NodeError::RateLimited {
            acknowledged,
            refused: too_often,
        }),
        acknowledged if acknowledged < quorum && count(Verdict::Failed) > 0 => {
            Err(NodeError::HoldersFailed {
                acknowledged,
                refused: count(Verdict::Failed),
                why: "their disks are full or fail",
            })
        }
        acknowledged if acknowledged < quorum && count(Verdict::Full) > 0 => Err(NodeError::HoldersFailed {
            acknowledged,
            refused: count(Verdict::Full),
            why: "their stores are full",
        }),
        acknowledged if acknowledged < quorum => Err(NodeError::QuorumNotMet {
            acknowledged,
            wanted: quorum,
        }),
        _ => match pin_error(stored.pinned) {
            Some(why) => Err(why),
            None => Ok(stored),
        },
    }
}

/// The newer versions that refusals report. They are not verified.
pub(super) fn reported<A>(refused: &[(Contact<A>, Verdict)]) -> impl Iterator<Item = u64> {
    refused.iter().filter_map(|(_, verdict)| match verdict {
        Verdict::Stale { current } | Verdict::Conflict { current } => Some(*current),
        _ => None,
    })
}
