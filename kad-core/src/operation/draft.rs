//! What a put writes, its options, and how a record is made of both.

use alloc::sync::Arc;

use bytes::Bytes;

use crate::record::{
    Content, KeyValueVersion, MAX_CLOCK_SKEW, ReplicaClass, Slot, chosen_key, immutable_key,
    next_version, signed_key,
};
use crate::{Announcement, Duration, Key, Keypair, Kind, Record, RecordError, Rules, UnixTime};

/// The default TTL of records, 24 hours (Kademlia paper, section 2.5).
pub const DEFAULT_TTL: Duration = Duration::from_secs(24 * 3600);

/// What a put writes. The put chooses the version and the dates, and signs the record.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum Draft {
    /// An immutable value of at most 256 KiB, whose key is its hash.
    Immutable(Bytes),
    /// A key-value pair. The last write wins.
    Pair {
        /// The key pair that signs this version.
        writer: Arc<Keypair>,
        /// The key, with 1 to 1,024 bytes.
        key: Bytes,
        /// The value, of at most 64 KiB; `None` deletes the pair.
        value: Option<Bytes>,
    },
    /// A signed record, which only its owner can write.
    Signed {
        /// The owner.
        owner: Arc<Keypair>,
        /// The name among the records of the owner, of at most 64 bytes.
        salt: Bytes,
        /// The value, of at most 64 KiB; `None` deletes the record.
        value: Option<Bytes>,
        /// The version; by default the clock in microseconds, or one more than the newest version.
        version: Option<u64>,
    },
    /// The announcement of a provider.
    Provider {
        /// The provider.
        provider: Arc<Keypair>,
        /// The key of what it provides.
        key: Key,
        /// The payload, of at most 1 KiB; `None` withdraws the announcement.
        payload: Option<Bytes>,
    },
    /// A finished record, such as a [typed](Record::typed) record or a record that another program
    /// has signed. It keeps its own expiry.
    Record(Record),
}

impl Draft {
    /// The kind of the record.
    #[must_use]
    pub fn kind(&self) -> Kind {
        match self {
            Self::Immutable(_) => Kind::Immutable,
            Self::Pair { .. } => Kind::KeyValue,
            Self::Signed { .. } => Kind::Signed,
            Self::Provider { .. } => Kind::Provider,
            Self::Record(record) => record.kind(),
        }
    }

    /// The slot of the record. For an immutable value, this hashes the value.
    #[must_use]
    pub fn slot(&self) -> Slot {
        match self {
            Self::Immutable(value) => {
                Slot::new(immutable_key(Content::PLAIN, value), Kind::Immutable)
            }
            Self::Pair { key, .. } => Slot::new(chosen_key(key), Kind::KeyValue),
            Self::Signed { owner, salt, .. } => {
                Slot::new(signed_key(owner.node_id(), salt), Kind::Signed)
            }
            Self::Provider { provider, key, .. } => Slot {
                key: *key,
                kind: Kind::Provider,
                subkey: provider.node_id().into(),
            },
            Self::Record(record) => record.slot(),
        }
    }

    /// The value or the payload; `None` for a deletion.
    #[must_use]
    pub fn value(&self) -> Option<&[u8]> {
        match self {
            Self::Immutable(value) => Some(value),
            Self::Pair { value, .. } | Self::Signed { value, .. } => value.as_deref(),
            Self::Provider { payload, .. } => payload.as_deref(),
            Self::Record(record) if record.is_tombstone() => None,
            Self::Record(record) => Some(record.as_raw().value()),
        }
    }

    /// Makes the record that follows `previous`. It gets `version`, unless the draft has its own.
    /// A key-value pair expires at `outlives`, or at its end if that is later.
    pub(super) fn sign(
        &self,
        previous: Option<&Record>,
        version: u64,
        outlives: UnixTime,
        ttl: Duration,
        rules: &Rules,
        now: UnixTime,
    ) -> Result<Record, RecordError> {
        match self {
            Self::Immutable(value) => Record::immutable(value, now + ttl, rules, now),
            Self::Pair { writer, key, .. } => {
                let pair = KeyValueVersion {
                    key,
                    version,
                    issued: now,
                    expiry: outlives.max(now + ttl),
                    end: now + ttl,
                    value: self.value(),
                };

                // A hostile writer may have used the greatest version that the holders accept, and
                // their clocks may be ahead of this clock.
                let mut latest = UnixTime::from_micros(version);
                if pair.expiry != UnixTime::NEVER {
                    latest = latest.max(pair.expiry - rules.max_ttl);
                }
                let holders_clock = (latest - MAX_CLOCK_SKEW).clamp(now, now + MAX_CLOCK_SKEW);
                Record::key_value(writer, &pair, rules, holders_clock)
            }
            Self::Signed {
                owner,
                salt,
                version: chosen,
                ..
            } => {
                let mut signed = next_version(previous, salt, self.value(), ttl, rules, now);
                signed.version = chosen.unwrap_or(version);
                Record::signed(owner, &signed, rules, now)
            }
            Self::Provider { provider, key, .. } => {
                let announcement = Announcement {
                    key: *key,
                    version,
                    issued: now,
                    expiry: now + ttl,
                    payload: self.value(),
                };
                Record::provider(provider, &announcement, rules, now)
            }
            Self::Record(record) => Ok(record.clone()),
        }
    }
}

impl From<Record> for Draft {
    fn from(record: Record) -> Self {
        Self::Record(record)
    }
}

/// The options of a put.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
#[must_use]
pub struct PutOptions {
    /// The TTL, from 1 s to the maximum of the network. By default a key-value pair
    /// [stays](super::Retention) until it is overwritten, and other records last for
    /// [`DEFAULT_TTL`]. A deletion ignores this option.
    pub ttl: Option<Duration>,
    /// Whether this node takes a *lease*: it keeps a replica, and stores the record again before it
    /// expires. The TTL must then be at least 10 s. Default false.
    ///
    /// A new version of a leased record stays leased, also without this option. Only a key-value
    /// pair that is not a lease ends the lease of its predecessor.
    pub republish: bool,
    /// The number of acknowledgements after which the put returns, and without which it fails.
    /// Default: the [quorum rule](crate::quorum). With this option, a put also proceeds after a
    /// read that is not confirmed. The put of a key-value pair still waits for a read quorum of
    /// acknowledgements while it can get them, as only these show that its version is the newest.
    pub quorum: Option<usize>,
    /// Whether the put returns only when all holders have answered or failed. It needs no more
    /// acknowledgements for that. Default false.
    pub wait_for_all: bool,
    /// Compare-and-swap: writes a signed record only if this is its newest version; 0 if it has no
    /// version.
    ///
    /// The put asks all holders, and succeeds if it has a quorum and no holder has a newer version
    /// afterwards. That detects concurrent writers, but elects no winner: all writers may get a
    /// conflict, and the value of such a writer may prevail.
    pub expected: Option<u64>,
    /// A limit on the replication factor by which the put is judged. The record still gets all
    /// replicas of its own class. Default [`ReplicaClass::All`].
    pub replication_factor: ReplicaClass,
}

impl PutOptions {
    /// The TTL, or else [`DEFAULT_TTL`].
    #[must_use]
    pub fn ttl_or_default(self) -> Duration {
        self.ttl.unwrap_or(DEFAULT_TTL)
    }

    /// Sets `ttl`.
    pub fn ttl(self, ttl: impl Into<Option<Duration>>) -> Self {
        Self {
            ttl: ttl.into(),
            ..self
        }
    }

    /// Sets `republish`.
    pub const fn republish(self, republish: bool) -> Self {
        Self { republish, ..self }
    }

    /// Sets `quorum`.
    pub fn quorum(self, quorum: impl Into<Option<usize>>) -> Self {
        Self {
            quorum: quorum.into(),
            ..self
        }
    }

    /// Sets `wait_for_all`.
    pub const fn wait_for_all(self, wait_for_all: bool) -> Self {
        Self {
            wait_for_all,
            ..self
        }
    }

    /// Sets `expected`.
    pub fn expected(self, version: impl Into<Option<u64>>) -> Self {
        Self {
            expected: version.into(),
            ..self
        }
    }

    /// Sets `replication_factor`.
    pub const fn replication_factor(self, replication_factor: ReplicaClass) -> Self {
        Self {
            replication_factor,
            ..self
        }
    }
}

/// What a put needs from its driver in order to make a record. Clones are cheap.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Writer {
    /// The rules of the network.
    pub rules: Rules,
    /// The keys with which the driver's store [reissues](crate::record::reissue) leased records.
    pub signers: Arc<[Keypair]>,
    /// The time since the Unix epoch at the start of the put, from which it derives versions in
    /// microseconds. Default: [`Now::unix`](crate::Now::unix), which has whole seconds.
    pub clock: Option<Duration>,
}

impl Writer {
    /// A writer with the default clock.
    #[must_use]
    pub fn new(rules: Rules, signers: impl Into<Arc<[Keypair]>>) -> Self {
        Self {
            rules,
            signers: signers.into(),
            clock: None,
        }
    }
}
