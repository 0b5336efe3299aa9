//! Input and output of a store, and its limits.

use kad_core::driver::Origin;
use kad_core::limits::Source;
use kad_core::record::{Content, MAX_CLOCK_SKEW, RawRecord, ReplicaClass, Slot};
use kad_core::{Duration, Kind, Record, RecordError, Rules, UnixTime};

use crate::layout::ROW_BYTES;

/// A record to store.
#[derive(Debug, Clone, Copy)]
pub struct Put<'a> {
    /// The verified record.
    pub record: &'a Record,
    /// Store the record only if the store has no later version than this; 0 stands for none.
    pub expected: Option<u64>,
    /// Where it comes from. A slot stays leased until its record is removed, and an immutable value
    /// is republished with the longest TTL that it was leased with.
    pub origin: Origin,
    /// The latest known clock, for [`corrects_date`](kad_core::record::corrects_date). With
    /// [`UnixTime::NEVER`], no record gives way to a smaller version.
    pub latest_clock: UnixTime,
}

impl<'a> Put<'a> {
    /// A record that this node stores without leasing it.
    #[must_use]
    pub const fn new(record: &'a Record) -> Self {
        Self::sent_by(record, Source::UNKNOWN)
    }

    /// A record from a subnet.
    #[must_use]
    pub const fn sent_by(record: &'a Record, source: Source) -> Self {
        Self {
            record,
            expected: None,
            origin: Origin::Peer(source),
            latest_clock: UnixTime::NEVER,
        }
    }

    /// A record that this node leases, and republishes at `due`.
    #[must_use]
    pub const fn leased(record: &'a Record, due: UnixTime) -> Self {
        Self {
            record,
            expected: None,
            origin: Origin::Lease { due },
            latest_clock: UnixTime::NEVER,
        }
    }
}

/// A record as it was read from a store. Disks fail, so [verify](Self::verify) it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredRecord {
    /// The slot where it was found. Compare it with that of the verified record.
    pub slot: Slot,
    /// Its bytes and its expiry.
    pub raw: RawRecord,
    /// When a leased record has to be republished; 0 for other records.
    pub due: UnixTime,
    /// The TTL of a record that this node publishes; `None` for records of other nodes.
    pub lease_ttl: Option<Duration>,
    /// Whether it is [retained](crate::Store::retain).
    pub is_retained: bool,
    /// Whether this node [keeps](Origin::Keep) it alive.
    pub is_kept: bool,
    /// The subnet that stored or last republished it. For a leased record, that is [`Source::UNKNOWN`], or the
    /// client for which it is kept.
    pub source: Source,
}

impl StoredRecord {
    /// Verifies the record for the [time at which it is valid](Self::valid_at). A typed record that
    /// this node has written before its clock went back is verified for its last second.
    ///
    /// # Errors
    /// As for [`Record::verify`].
    pub fn verify(self, rules: &Rules, now: UnixTime) -> Result<Record, RecordError> {
        let time = self.valid_at(now);
        let is_local = self.source == Source::UNKNOWN;
        let raw = self.with_valid_expiry(rules.max_ttl, now);
        let last_second = raw.valid_until() - Duration::from_secs(1);

        match Record::verify(raw.clone(), rules, time) {
            Err(_) if is_local && rules.is_postdated(&raw, time) => {
                Record::verify(raw, rules, last_second)
            }
            result => result,
        }
    }

    /// The time for which to verify the record. That is `now`, but the last valid second of a lease
    /// that has expired, and the date of a record that the store has accepted before the clock went
    /// back.
    #[must_use]
    pub fn valid_at(&self, now: UnixTime) -> UnixTime {
        let date = self.raw.date().filter(|&date| date > now + MAX_CLOCK_SKEW);
        let time = match (date, self.raw.issued()) {
            (Some(date), Some(issued)) => issued.max(date - MAX_CLOCK_SKEW),
            _ => now,
        };
        let is_leased = self.is_kept || self.lease_ttl.is_some() && !self.raw.is_tombstone();
        if is_leased && self.slot.kind != Kind::Immutable {
            time.min(self.raw.expiry() - Duration::from_secs(1))
        } else {
            time
        }
    }

    /// The record with an expiry that is valid at `now`.
    ///
    /// The bytes of immutable values have no dates, so the expiry is the one that this node
    /// recorded. It may be in the past, as leased values never expire, or further ahead than
    /// `max_ttl` if the clock was wrong. In both cases it becomes an hour from now, which
    /// lasts until the value is republished. A retained value has at least [`RETAINED_TTL`]
    /// left, and a kept record that has expired gets that hour too.
    #[must_use]
    pub fn with_valid_expiry(self, max_ttl: Duration, now: UnixTime) -> RawRecord {
        let Self {
            slot,
            raw,
            lease_ttl,
            is_kept,
            ..
        } = self;
        if self.is_retained {
            return raw.with_expiry(raw.expiry().max(now + RETAINED_TTL).min(now + max_ttl));
        }
        let is_extensible = is_kept || lease_ttl.is_some() && slot.kind == Kind::Immutable;
        let has_ended = is_extensible && raw.expiry() <= now;
        let is_ahead = slot.kind == Kind::Immutable && raw.expiry() > now + max_ttl;
        if has_ended || is_ahead {
            raw.with_expiry(now + FALLBACK_TTL.min(max_ttl))
        } else {
            raw
        }
    }
}

/// The metadata of a stored record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry {
    /// When it expires.
    pub expiry: UnixTime,
    /// When a leased record has to be republished; 0 for other records.
    pub due: UnixTime,
    /// The TTL of a record that this node publishes, in whole seconds; `None` for records of
    /// other nodes. It is zero if this node keeps the record alive, and does not sign it again.
    pub lease_ttl: Option<Duration>,
    /// Whether its lease [keeps](Origin::Keep) each version of the slot alive.
    pub is_kept: bool,
    /// The time until which a version that it has replaced is valid; 0 if there is none. Pairs have this
    /// time in their bytes.
    pub hides_until: UnixTime,
    /// Whether a write without a lease was acknowledged for it. It then stays until its expiry,
    /// also if a lease ends.
    pub is_held: bool,
    /// Whether it is [retained](crate::Store::retain).
    pub is_retained: bool,
    /// Whether it is [protected](crate::Store::protect), so that its bytes outlast its expiry.
    pub is_protected: bool,
    /// Whether it is [unlisted](crate::Store::unlist), so that repair does not spread it.
    pub is_unlisted: bool,
    /// Whether its bytes [could not be read](crate::Store::check_damage) at the last attempt.
    pub is_damaged: bool,
    /// Whether it is a deletion or a withdrawal.
    pub is_tombstone: bool,
    /// Whether it is an [index](kad_core::record::Content::Index).
    pub is_index: bool,
    /// How many nodes should hold it.
    pub replicas: ReplicaClass,
    /// Its length in bytes.
    pub length: u64,
    /// Its [`mark`](RawRecord::mark), a hash that reveals damage to the record.
    pub mark: u128,
    /// Its [`version`](RawRecord::version), which keeps older versions out while it is damaged.
    pub version: u64,
    /// The subnet that stored or last republished it. For a leased record, that is [`Source::UNKNOWN`], or the
    /// client for which it is kept.
    pub source: Source,
}

/// The remaining TTL of a leased record whose recorded expiry is invalid or has passed.
pub(crate) const FALLBACK_TTL: Duration = Duration::from_secs(3600);

/// The TTL with which a [retained](crate::Store::retain) value is served: 24 h, or the maximum
/// TTL of the network if that is shorter.
pub const RETAINED_TTL: Duration = Duration::from_secs(24 * 3600);

impl Entry {
    /// The entry of an ordinary replica that this node has stored.
    pub(crate) fn of(raw: &RawRecord) -> Self {
        Self {
            expiry: raw.expiry(),
            due: UnixTime::default(),
            lease_ttl: None,
            is_kept: false,
            hides_until: UnixTime::default(),
            is_held: true,
            is_retained: raw.content() == Content::SHARED,
            is_protected: false,
            is_unlisted: false,
            is_damaged: false,
            is_tombstone: raw.is_tombstone(),
            is_index: raw.content() == Content::Index,
            replicas: raw.replicas(),
            length: raw.as_bytes().len() as u64,
            mark: raw.mark(),
            version: raw.version(),
            source: Source::UNKNOWN,
        }
    }

    /// Whether the record stays until it is removed, whatever its expiry.
    pub(crate) const fn is_permanent(&self) -> bool {
        self.is_retained || self.is_leased() || self.never_expires()
    }

    /// Whether the record is a version that trusted nodes remember for good.
    #[must_use]
    pub const fn never_expires(&self) -> bool {
        self.expiry.as_secs() == UnixTime::NEVER.as_secs()
    }

    /// Whether [`Store::expire`](crate::Store::expire) deletes the record after its expiry.
    pub(crate) const fn is_deletable(&self) -> bool {
        !self.is_permanent() && !self.is_protected
    }

    /// Whether this node republishes the record: it is leased, and is kept or is not a tombstone.
    #[must_use]
    pub const fn is_leased(&self) -> bool {
        self.lease_ttl.is_some() && (self.is_kept || !self.is_tombstone)
    }

    /// Whether this node [signs the record again](kad_core::record::reissue) when it is due.
    #[must_use]
    pub fn is_reissued(&self) -> bool {
        let is_only_kept = self.is_kept && self.lease_ttl == Some(Duration::ZERO);
        self.is_leased() && !is_only_kept
    }

    /// Whether [`hides_until`](Self::hides_until) is set.
    pub(crate) fn has_replaced(&self) -> bool {
        self.hides_until != UnixTime::default()
    }

    /// Whether the record counts as absent at this time.
    #[must_use]
    pub fn has_expired(&self, now: UnixTime) -> bool {
        self.expiry <= now && !self.is_permanent()
    }

    /// Whether this version is a tombstone in place of a value, and takes no more space. The tombstone of a
    /// typed record has a value too.
    pub(crate) fn deletes(&self, previous: &Self) -> bool {
        self.is_tombstone
            && !previous.is_tombstone
            && self.counted_bytes() <= previous.counted_bytes()
    }

    /// The bytes that count towards [`Limits::max_bytes`].
    pub(crate) fn counted_bytes(&self) -> u64 {
        if self.is_tombstone && self.never_expires() {
            self.length + ROW_BYTES
        } else {
            self.length.max(MIN_COUNTED_BYTES)
        }
    }
}

/// Each record counts as at least 2 KiB, so that [`Limits::max_bytes`] also bounds the number of records,
/// and the memory of their index. Only the tombstones of a cluster, which
/// are kept for good, count with the size of their rows: 321 bytes and the key.
pub const MIN_COUNTED_BYTES: u64 = 2048;

/// The largest reserve: 64 MB, or 31,000 small signed records.
const MAX_RESERVE: u64 = 64_000_000;

/// How much a store may hold. A store at a limit refuses new records, and a lowered limit removes
/// no record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Limits {
    /// Bytes of all records, each counted as at least [`MIN_COUNTED_BYTES`]. Leased records count,
    /// and so do expired records until they are deleted. Default 1 GB. On disk, records of a few kB
    /// can take twice their size, and large values a few percent more.
    pub max_bytes: u64,
    /// Unleased records of one kind under one key: providers, or the subkeys of an application's
    /// type. Default 256: readers need fewer, and a popular key must not fill the store.
    pub max_subkeys: u32,
    /// Whether each subnet gets only its [quota](kad_core::limits::Quotas) of both limits,
    /// as an open network requires. Default false: a sender may use the whole store.
    pub has_quotas: bool,
}

impl Limits {
    /// Sets [`max_bytes`](Self::max_bytes).
    #[must_use]
    pub const fn with_max_bytes(mut self, max_bytes: u64) -> Self {
        self.max_bytes = max_bytes;
        self
    }

    /// Sets [`max_subkeys`](Self::max_subkeys).
    #[must_use]
    pub const fn with_max_subkeys(mut self, max_subkeys: u32) -> Self {
        self.max_subkeys = max_subkeys;
        self
    }

    /// Sets [`has_quotas`](Self::has_quotas).
    #[must_use]
    pub const fn with_quotas(mut self, has_quotas: bool) -> Self {
        self.has_quotas = has_quotas;
        self
    }

    /// The part of `max_bytes` that only signed records of at most [`MIN_COUNTED_BYTES`] may use:
    /// 1 %, at most 64 MB. So peer records and provider records still work when large values have
    /// filled the store.
    #[must_use]
    pub fn reserve(&self) -> u64 {
        (self.max_bytes / 100).min(MAX_RESERVE)
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            max_bytes: 1_000_000_000,
            max_subkeys: 256,
            has_quotas: false,
        }
    }
}

/// Bytes by which a store may grow before its disk is nearly full.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskBudget {
    /// The budget for any record.
    pub data: u64,
    /// The budget for signed records of at most [`MIN_COUNTED_BYTES`]; at least `data`.
    pub small_signed: u64,
}

impl DiskBudget {
    /// The budget of a store without a disk.
    pub const UNLIMITED: Self = Self {
        data: u64::MAX,
        small_signed: u64::MAX,
    };
}

/// Number and size of the records that have not expired.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Usage {
    /// Records of all kinds, tombstones included, without the entries of the shared set.
    pub records: u64,
    /// Their bytes.
    pub bytes: u64,
    /// Their bytes as they count towards [`Limits::max_bytes`].
    pub counted_bytes: u64,
    /// The part of `counted_bytes` that is leased or retained.
    pub leased_bytes: u64,
    /// The part of `counted_bytes` that is [unlisted](crate::Store::unlist).
    pub unlisted_bytes: u64,
    /// The part of `counted_bytes` that is tombstones which never expire.
    pub tombstone_bytes: u64,
}

/// Records that a store has refused with a [full](kad_core::Verdict::is_full) verdict, by reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Refusals {
    /// [`Limits::max_bytes`] was reached.
    pub full_store: u64,
    /// The disk was nearly full.
    pub full_disk: u64,
    /// The subnet had used its quota.
    pub full_source: u64,
    /// The key had the most subkeys that it may have from this subnet.
    pub full_key: u64,
}
