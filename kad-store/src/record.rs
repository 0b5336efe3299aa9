//! Input and output of a store, and its limits.

use kad_core::{Duration, Kind, NodeId, RawRecord, Record, ReplicaClass, Slot, Source, UnixTime};

/// A record to store.
#[derive(Debug, Clone, Copy)]
pub struct Put<'a> {
    /// The verified record.
    pub record: &'a Record,
    /// Store the record only if the store has no later version than this; 0 stands for none.
    pub expected: Option<u64>,
    /// When an own record has to be republished, or another one compared with the copies of its closest nodes.
    pub due: UnixTime,
    /// The lifetime of a record that this node publishes; an immutable value is renewed with it. `None` for records of
    /// other nodes. A slot stays own, with the longest lifetime it was given, until the record is removed.
    pub own: Option<Duration>,
    /// The address group that sent the record; [`Source::UNKNOWN`] for own records.
    pub source: Source,
    /// The node that sent the record, if any. A record that its author sends counts towards the author's limits, even
    /// if another peer sent the same bytes before.
    pub sender: Option<NodeId>,
}

impl<'a> Put<'a> {
    /// A record of another node without a known sender.
    #[must_use]
    pub const fn new(record: &'a Record, due: UnixTime) -> Self {
        Self {
            record,
            expected: None,
            due,
            own: None,
            source: Source::UNKNOWN,
            sender: None,
        }
    }
}

/// A record as it was read from a store. Verify it with [`Record::verify`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredRecord {
    /// The slot where it was found. Compare it with that of the verified record.
    pub slot: Slot,
    /// Its bytes and its expiry.
    pub raw: RawRecord,
    /// When it is due; see [`Put::due`].
    pub due: UnixTime,
    /// The lifetime of a record that this node publishes; `None` for records of other nodes.
    pub own: Option<Duration>,
    /// The address group that sent it; [`Source::UNKNOWN`] for own records.
    pub source: Source,
}

impl StoredRecord {
    /// The record with an expiry that is valid at `now`.
    ///
    /// The bytes of immutable values have no dates, so the expiry is the one that this node recorded. It may be in the
    /// past, as own values never expire, or further ahead than `max_lifetime` if the clock was wrong. In both cases it
    /// becomes an hour from now, which lasts until the value is republished.
    #[must_use]
    pub fn with_valid_expiry(self, max_lifetime: Duration, now: UnixTime) -> RawRecord {
        let Self { slot, raw, own, .. } = self;
        let has_ended = is_pinned(slot.kind, own) && raw.expiry() <= now;
        let is_ahead = slot.kind == Kind::Immutable && raw.expiry() > now + max_lifetime;
        match has_ended || is_ahead {
            true => raw.with_expiry(now + FALLBACK_LIFETIME.min(max_lifetime)),
            false => raw,
        }
    }
}

/// The metadata of a stored record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry {
    /// When it expires.
    pub expiry: UnixTime,
    /// When it is due; see [`Put::due`].
    pub due: UnixTime,
    /// The lifetime of a record that this node publishes, in whole seconds; `None` for records of other nodes.
    pub own: Option<Duration>,
    /// Whether it is a deletion or a withdrawal.
    pub is_tombstone: bool,
    /// How many nodes should hold it.
    pub replicas: ReplicaClass,
    /// Its length in bytes.
    pub length: u64,
    /// Its [`mark`](RawRecord::mark), a hash that reveals damage to the record.
    pub mark: u128,
    /// The address group that sent it; [`Source::UNKNOWN`] for own records.
    pub source: Source,
}

/// The remaining lifetime of an immutable value whose recorded expiry is invalid.
const FALLBACK_LIFETIME: Duration = Duration::from_secs(3600);

/// Whether a record stays until it is removed, whatever its expiry: own immutable values do.
pub(crate) const fn is_pinned(kind: Kind, own: Option<Duration>) -> bool {
    own.is_some() && matches!(kind, Kind::Immutable)
}

/// How much a store may hold. Lowered limits remove nothing at once: records beyond them stay until they expire or are
/// evicted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Records of other nodes, tombstones included. Default 1,000,000, which with 1 KiB each is the default of
    /// `max_bytes`. Besides its bytes, a record takes about 700 bytes of memory in the memory backend, and in redb 2
    /// KiB of the file and 70 bytes of memory.
    pub max_records: u64,
    /// Bytes of the records of other nodes. Default 1 GiB, which a leaving node hands off in minutes. The file of
    /// redb is up to three times as large, because it rounds record sizes up to powers of two and reuses pages late.
    pub max_bytes: u64,
    /// Records from one sender. Default 500,000, half of `max_records`, so that no sender fills the store alone. Does
    /// not apply to [`Source::UNKNOWN`].
    pub max_records_per_source: u64,
    /// Bytes of the records from one sender. Default 512 MiB, half of `max_bytes`.
    pub max_bytes_per_source: u64,
    /// Provider records of other nodes under one key. Default 256: readers need fewer, and a popular key must not fill
    /// the store.
    pub max_providers_per_key: u32,
    /// Own records. Default 1,000,000, as `max_records`.
    pub max_own_records: u64,
    /// Bytes of own records. Default 1 GiB, as `max_bytes`.
    pub max_own_bytes: u64,
    /// The id of this node: a full store evicts the records farthest from it. Default `None`: a full store evicts
    /// nothing and refuses new records.
    pub local_id: Option<NodeId>,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            max_records: 1_000_000,
            max_bytes: 1 << 30,
            max_records_per_source: 500_000,
            max_bytes_per_source: 1 << 29,
            max_providers_per_key: 256,
            max_own_records: 1_000_000,
            max_own_bytes: 1 << 30,
            local_id: None,
        }
    }
}

/// Number and size of stored records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Usage {
    /// Records of all kinds, tombstones included.
    pub records: u64,
    /// Their bytes.
    pub bytes: u64,
}

/// Records that a store refused or evicted because of its [`Limits`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct EvictionStats {
    /// Records evicted because the store was full.
    pub evicted: u64,
    /// Provider records evicted because their key was full.
    pub displaced: u64,
    /// Records refused because the store was full and could evict nothing for them.
    pub full_store: u64,
    /// Records refused because their sender had reached its limit.
    pub full_source: u64,
    /// Provider records refused because their key was full.
    pub full_key: u64,
    /// Own records refused because they had reached their limit.
    pub full_own: u64,
}
