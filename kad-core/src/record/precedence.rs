//! The order of the versions of a record, and the verdicts of a store.

use core::cmp::Ordering;

use super::{Kind, RawRecord, Record, RecordError};
use crate::{PublicKey, UnixTime};

/// Compares two records of one slot. The greater one wins on each node, whatever the order of
/// arrival.
///
/// The order is by version, then tombstones after values, then by value, author and dates. So
/// concurrent writers end with the same value on all nodes, and a republication changes no winner.
/// Replicas of one record are equal whatever their expiries, unless it is an immutable value.
///
/// A signed record that was issued after the end of a marker wins against it, even with a smaller version.
#[must_use]
pub fn precedence(a: &RawRecord, b: &RawRecord) -> Ordering {
    (starts_again(a, b).cmp(&starts_again(b, a)))
        .then_with(|| version_order(a, b))
        .then_with(|| a.valid_until().cmp(&b.valid_until()))
        .then_with(|| a.end().cmp(&b.end()))
        .then_with(|| a.has_horizon().cmp(&b.has_horizon()))
}

/// Whether `later` was signed after `ended` had ceased to be valid. Any stranger can store an ended version as a
/// marker, which must not hide what its owner has written since. Only trusted nodes have markers that never expire.
fn starts_again(later: &RawRecord, ended: &RawRecord) -> bool {
    later.kind() == Kind::Signed
        && ended.expiry() > ended.valid_until()
        && later.issued() >= Some(ended.valid_until())
        && ended.expiry() != UnixTime::NEVER
}

/// Compares two records of one slot like [`precedence`], but regardless of their dates. A record is
/// equal to its republications.
#[must_use]
pub fn version_order(a: &RawRecord, b: &RawRecord) -> Ordering {
    fn rank(record: &RawRecord) -> (u64, bool, &[u8], Option<PublicKey>) {
        (
            record.version(),
            record.is_tombstone(),
            record.value(),
            record.author(),
        )
    }
    rank(a).cmp(&rank(b))
}

/// Whether `rival` is a version that the signed [condition](RawRecord::condition) of `swap` rules out, and
/// that `swap` would replace without this condition.
#[must_use]
pub fn breaks_condition(rival: &RawRecord, swap: &RawRecord) -> bool {
    let is_broken = |expected| is_unexpected(rival, swap, expected);
    swap.condition().is_some_and(is_broken) && version_order(rival, swap).is_lt()
}

/// A swap that expects no record may follow a marker, which its writer cannot read.
fn is_unexpected(held: &RawRecord, swap: &RawRecord, expected: u64) -> bool {
    let had_expired = Some(held.valid_until()) <= swap.issued();
    held.version() > expected && !(expected == 0 && had_expired)
}

/// The verdict of a store on an incoming record, given the record in its slot. A store applies it
/// within the same transaction as the write.
///
/// A compare-and-swap fails only where a later version than the `expected` one is held. An earlier
/// version does not indicate another writer: the holder has missed a write, or has joined since.
///
/// The writer of a key-value pair sets `expected` in place of a read. That write also fails where
/// the held version expires later, as the held version could return after its successor.
#[must_use]
pub fn put_status(stored: Option<&RawRecord>, incoming: &Record, expected: Option<u64>) -> Verdict {
    let current = stored.map_or(0, RawRecord::version);
    let order = stored.map(|stored| precedence(incoming.as_raw(), stored));
    let is_pair = incoming.kind() == Kind::KeyValue;

    // A repair, or another gateway of the same client, may have delivered the record first.
    let is_repeated = order == Some(Ordering::Equal)
        || incoming.condition().is_some()
            && stored.is_some_and(|stored| version_order(incoming, stored).is_eq());
    if let Some((expected, stored)) = expected.zip(stored)
        && !is_repeated
    {
        if is_unexpected(stored, incoming, expected) {
            return Verdict::Conflict { current };
        }
        if is_pair && stored.valid_until() > incoming.valid_until() {
            return Verdict::Outlived {
                expiry: stored.valid_until(),
            };
        }
    }

    match order {
        None | Some(Ordering::Greater) => Verdict::Stored,
        Some(Ordering::Equal) => Verdict::Unchanged,
        Some(Ordering::Less) if incoming.kind() == Kind::Immutable => Verdict::Unchanged,
        // Another writer has stored the same value, for longer.
        Some(Ordering::Less)
            if matches!(incoming.kind(), Kind::Application(_))
                && stored.is_some_and(|stored| version_order(incoming, stored).is_eq()) =>
        {
            Verdict::Unchanged
        }
        Some(Ordering::Less) if stored.is_some_and(|stored| breaks_condition(incoming, stored)) => {
            Verdict::Conflict { current }
        }
        Some(Ordering::Less) => Verdict::Stale { current },
    }
}

/// The result of storing one record. Only `Stored`, `Unchanged` and `Unchecked` are
/// acknowledgements.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Verdict {
    /// The record is on disk.
    Stored,
    /// The node already has the same record, and keeps it for at least as long as was asked.
    Unchanged,
    /// The node has a newer version.
    Stale {
        /// The current version.
        current: u64,
    },
    /// The node has a later version than the expected one, or a swap that has not expected this version.
    Conflict {
        /// The current version.
        current: u64,
    },
    /// A limit of the store is reached.
    Full,
    /// The key has as many subkeys as the node holds for one key, or for the writer's subnet.
    KeyFull,
    /// The record is invalid or denied.
    Refused(RecordError),
    /// The store failed; a later attempt may succeed.
    Failed,
    /// The node is not near the key. Its response has closer ones.
    NotNear,
    /// The write rate limit of the record is reached.
    RateLimited,
    /// The node stores nothing for others.
    StoresNothing,
    /// The node lacks the offered value and could not fetch it: it needs the bytes.
    Wanted,
    /// The node has an older version of a key-value pair that expires later. Only a write with an
    /// expected version gets this verdict.
    Outlived {
        /// The expiry of the held version.
        expiry: UnixTime,
    },
    /// A key-value pair with an expected version is on disk. But the node has not finished its
    /// first repair, so a later version may exist.
    Unchecked,
}

impl Verdict {
    /// Whether the node has this version now, or the same immutable value with a later expiry.
    #[must_use]
    pub const fn is_acknowledgement(&self) -> bool {
        matches!(self, Self::Stored | Self::Unchanged | Self::Unchecked)
    }

    /// Whether the next node in the order of holders gets the record instead: this one has neither
    /// the record nor a recent version of it.
    #[must_use]
    pub const fn needs_other_holder(&self) -> bool {
        !self.is_acknowledgement()
            && !matches!(
                self,
                Self::Stale { .. }
                    | Self::Conflict { .. }
                    | Self::Outlived { .. }
                    | Self::RateLimited
            )
    }

    /// Whether the node holds no such records at all, so that it does not count as a storing node
    /// for this record.
    #[must_use]
    pub const fn declines_key(&self) -> bool {
        matches!(
            self,
            Self::NotNear | Self::StoresNothing | Self::Refused(RecordError::UnknownKind)
        )
    }

    /// Whether the node has no space for the record.
    #[must_use]
    pub const fn is_full(&self) -> bool {
        matches!(self, Self::Full | Self::KeyFull)
    }
}
