//! The inputs of a put (a draft and its options), and how a draft becomes a signed record.

use alloc::sync::Arc;

use bytes::Bytes;

use crate::limits::source::Source;
use crate::record::{
    Content, KeyValueVersion, MAX_CLOCK_SKEW, MAX_HORIZON, ReplicaClass, Slot, Terms, chosen_key,
    immutable_key, next_version, provider_subkey, signed_key,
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
        /// The key, 1 to 1,024 bytes long.
        key: Bytes,
        /// The value, of at most 64 KiB; `None` deletes the pair.
        value: Option<Bytes>,
    },
    /// A signed record, which only its owner can write.
    Signed {
        /// The owner.
        owner: Arc<Keypair>,
        /// A name of up to 64 bytes that distinguishes this record from the owner's other records.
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
        /// The key of the provided content.
        key: Key,
        /// A name of up to 64 bytes that distinguishes the announcements of the provider under this key.
        instance: Bytes,
        /// The payload, of at most 1 KiB; `None` withdraws the announcement.
        payload: Option<Bytes>,
    },
    /// A finished record, such as a [typed](Record::typed) record or a record that another program
    /// has signed. It keeps its own dates.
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
            Self::Provider {
                provider,
                key,
                instance,
                ..
            } => Slot {
                key: *key,
                kind: Kind::Provider,
                subkey: provider_subkey(provider.node_id(), instance),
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

    /// Builds and signs the record that follows `previous`.
    pub(crate) fn sign(
        &self,
        previous: Option<&Record>,
        next: NextVersion,
        rules: &Rules,
    ) -> Result<Record, RecordError> {
        let NextVersion {
            version,
            issued: now,
            ttl,
            outlives,
            mut terms,
        } = next;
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

                // A hostile writer may have used the highest version or the latest expiry that the
                // holders accept, and their clocks may be ahead of the local clock. To be able to
                // outbid that writer, validate the new record against a clock that is just far
                // enough ahead, by at most `MAX_CLOCK_SKEW`.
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
                if ttl == Duration::MAX || terms.has_horizon {
                    signed.expiry = (now + ttl).max(signed.issued);
                } else if signed.value.is_none()
                    && let Some(previous) = previous.filter(|previous| previous.has_horizon())
                    && previous.end() > signed.expiry
                {
                    // A keeper that has never seen the value must know how long to keep its deletion.
                    signed.expiry = previous.end().min(signed.issued + MAX_HORIZON);
                    terms.has_horizon = true;
                }

                // The put fails with a conflict if the caller's version is not a successor.
                terms
                    .condition
                    .take_if(|expected| *expected >= signed.version);
                Record::signed_with(owner, &signed, terms, rules, now)
            }
            Self::Provider {
                provider,
                key,
                instance,
                ..
            } => {
                let announcement = Announcement {
                    key: *key,
                    version,
                    issued: now,
                    expiry: now + ttl,
                    payload: self.value(),
                };
                Record::provider_instance(provider, instance, &announcement, rules, now)
            }
            Self::Record(record) => Ok(record.clone()),
        }
    }
}

/// What a put has chosen for the record that it signs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct NextVersion {
    /// The version, unless the draft specifies one.
    pub(crate) version: u64,
    pub(crate) issued: UnixTime,
    /// The time for which the record is readable; [`Duration::MAX`] if it is permanent.
    pub(crate) ttl: Duration,
    /// The time until which a key-value pair has to be valid.
    pub(crate) outlives: UnixTime,
    pub(crate) terms: Terms,
}

impl From<Record> for Draft {
    fn from(record: Record) -> Self {
        Self::Record(record)
    }
}

/// On whose behalf a node [keeps](PutOptions::keep) a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Keeper {
    /// Its own application.
    Application,
    /// The client of a gateway.
    Client {
        /// The subnet of the client, which gets a [quota](crate::limits::Quotas) of the limit.
        source: Source,
        /// The most records that the node keeps for all clients together.
        limit: u32,
    },
}

/// The options of a put.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
#[must_use]
pub struct PutOptions {
    /// The TTL, from 1 s to the maximum of the network. By default a key-value pair
    /// [stays](crate::operation::Retention) until it is overwritten, and so does a signed record among
    /// trusted nodes. Other records last for [`DEFAULT_TTL`]. A deletion ignores this option.
    pub ttl: Option<Duration>,
    /// In place of a TTL, the time for which a signed record is valid: up to [`MAX_HORIZON`].
    ///
    /// Trusted nodes store the record for that long. The holders of an open network store it for the
    /// maximum TTL at a time, and any node can [`republish`](Self::republish) it without its key.
    pub horizon: Option<Duration>,
    /// Whether this node takes a *lease*: it keeps a replica, and stores the record again before it
    /// expires. The TTL must then be at least 10 s. Default false.
    ///
    /// A new version of a leased record stays leased even without this option. Key-value pairs and
    /// permanent records are the exception: a version that is not republished ends the previous lease. A deletion
    /// ends the lease of any kind.
    pub republish: bool,
    /// Takes a lease on a [`Draft::Record`] that *keeps* its slot alive without a key: the lease passes to
    /// each later version, also to a tombstone, and ends when no version that it has seen is valid. Bulk
    /// writes do not support this option. Default `None`.
    pub keep: Option<Keeper>,
    /// The number of acknowledgements that the put needs to succeed. Defaults to the [quorum
    /// rule](crate::quorum).
    ///
    /// With an explicit quorum, the put proceeds even if its initial read misses the read quorum.
    /// The put of a key-value pair still waits for a read quorum of acknowledgements as long as it
    /// can get them, because fewer would not show that its version is the newest.
    pub quorum: Option<usize>,
    /// Whether the put returns only after every holder has answered or failed. This does not change
    /// the number of acknowledgements needed to succeed. Default false.
    pub wait_for_all: bool,
    /// Compare-and-swap: writes a signed record only if this is its current version. Use 0 for a
    /// record that must not exist yet.
    ///
    /// The put asks all holders, and succeeds if it reaches a quorum and no holder has a newer
    /// version afterwards. This detects concurrent writers but does not elect a winner: every
    /// writer may get a conflict, and a value may prevail even though its put reported a conflict.
    ///
    /// In an open network, the put [signs](crate::record::RawRecord::condition) the condition. A finished
    /// record with a signed condition is always a compare-and-swap.
    pub expected: Option<u64>,
    /// Caps the replication factor that is used to decide whether the put has succeeded. The record
    /// is still replicated according to its own class. Default [`ReplicaClass::All`].
    pub replication_factor: ReplicaClass,
    /// The client on whose behalf a gateway writes a [`Draft::Record`]. The record is charged to
    /// this client's quota in the local store, takes space for at most the maximum TTL, and neither
    /// begins nor ends a lease. Bulk writes do not support this option. Default: this node writes for itself.
    pub client: Option<Source>,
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

    /// Sets `horizon`.
    pub fn horizon(self, horizon: impl Into<Option<Duration>>) -> Self {
        Self {
            horizon: horizon.into(),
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
    /// The time since the Unix epoch at the start of the put. Version numbers are derived from it
    /// in microseconds. Defaults to [`Now::unix`](crate::Now::unix), which only has whole seconds.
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
