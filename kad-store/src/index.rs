//! An index in memory of the marks of all records, as they are listed to peers at the current time.
//!
//! How a record is listed depends on its expiry ([`Clock::listing`]). When the time changes, in
//! either direction, only the records whose expiry lies between the old and the new boundaries
//! move. Each record takes about 90 bytes.

mod tree;

use std::collections::{BTreeMap, BTreeSet};

use kad_core::record::{ReplicaClass, Slot};
use kad_core::replication::summary::{
    EXPIRING_TTL, Fingerprint, Position, Prefix, Segment, covers, listed_mark,
};
use kad_core::{Duration, Kind, UnixTime};

use self::tree::Node;
use crate::Entry;

/// The marks of all records of a store.
#[derive(Debug, Default)]
pub(crate) struct Index {
    clock: Clock,
    by_expiry: BTreeSet<Indexed>,
    trees: Trees,
    /// The slots of the damaged records.
    pub(crate) damaged: BTreeSet<Slot>,
}

#[derive(Debug, Default)]
struct Trees {
    /// The records that this node serves, by the number of their replica class.
    listed: BTreeMap<u8, Node>,
    /// The leased records among `listed`.
    leased: BTreeMap<u8, Node>,
    /// The immutable values among `listed` that have k replicas. Signed records of that class can have
    /// the same keys.
    values: Node,
    /// All other records.
    expired: Node,
}

/// What the index needs of a record, in 32 bytes.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Indexed {
    expiry: UnixTime,
    key: u64,
    mark: [u32; 3],
    class: u8,
    is_immutable: bool,
    is_leased: bool,
    is_retained: bool,
}

/// The expiries at which the listing of a record changes. By default all records are lasting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Clock {
    now: UnixTime,
    expiring_until: UnixTime,
    /// A later expiry was recorded while the clock was wrong.
    valid_until: UnixTime,
}

impl Default for Clock {
    fn default() -> Self {
        Self {
            valid_until: UnixTime::from_secs(u64::MAX),
            ..Self::new(UnixTime::default(), Duration::ZERO)
        }
    }
}

impl Clock {
    pub(crate) fn new(now: UnixTime, max_ttl: Duration) -> Self {
        Self {
            now,
            expiring_until: now + EXPIRING_TTL,
            valid_until: now + max_ttl,
        }
    }

    const fn boundaries(self) -> [UnixTime; 3] {
        [self.now, self.expiring_until, self.valid_until]
    }

    /// Whether a record is listed as expiring; `None` if it is not listed. This follows the expiry
    /// with which it is served
    /// ([`StoredRecord::with_valid_expiry`](crate::StoredRecord::with_valid_expiry)). No peer
    /// accepts an expired signed record, so that is not listed even if it is leased.
    fn listing(self, record: &Indexed) -> Option<bool> {
        if record.is_retained {
            return Some(false);
        }
        let is_served = record.expiry > self.now || (record.is_immutable && record.is_leased);
        let is_expiring = record.expiry <= self.expiring_until || record.expiry > self.valid_until;
        is_served.then_some(record.is_immutable && is_expiring)
    }
}

impl Indexed {
    fn new(slot: &Slot, entry: &Entry) -> Self {
        // An unlisted record is indexed as if it had expired. So is a damaged record, which peers
        // must not count as a replica, whatever keeps it here.
        Self {
            expiry: if entry.is_unlisted || entry.is_damaged {
                UnixTime::default()
            } else {
                entry.expiry
            },
            key: slot.key.to_limbs()[0],
            mark: [96, 64, 32].map(|shift| (entry.mark >> shift) as u32),
            class: entry.replicas.to_u8(),
            is_immutable: slot.kind == Kind::Immutable,
            is_leased: entry.lease_ttl.is_some() && !entry.is_damaged,
            is_retained: entry.is_retained && !entry.is_damaged,
        }
    }

    fn position(&self, is_expiring: bool) -> Position {
        let mark = self
            .mark
            .iter()
            .fold(0, |mark, part| (mark | u128::from(*part)) << 32);
        Position::new(self.key, listed_mark(mark, is_expiring))
    }
}

impl Trees {
    /// Applies [`Node::insert`] or [`Node::remove`] to the trees in which a record belongs at this
    /// time.
    fn apply(&mut self, record: &Indexed, clock: Clock, change: fn(&mut Node, Position) -> bool) {
        let Some(is_expiring) = clock.listing(record) else {
            change(&mut self.expired, record.position(false));
            return;
        };
        let position = record.position(is_expiring);
        change(self.listed.entry(record.class).or_default(), position);
        if record.is_immutable && record.class == ReplicaClass::All.to_u8() {
            change(&mut self.values, position);
        }
        if record.is_leased {
            change(self.leased.entry(record.class).or_default(), position);
        }
    }
}

impl Index {
    /// Replaces the record of a slot.
    pub(crate) fn replace(&mut self, slot: &Slot, before: Option<Entry>, after: Option<Entry>) {
        // No node serves an expired record that is only protected from deletion, so none can restore
        // it. Its damage counts once it is needed again.
        if after.is_some_and(|entry| entry.is_damaged && !(entry.is_protected && entry.is_unlisted))
        {
            self.damaged.insert(*slot);
        } else {
            self.damaged.remove(slot);
        }

        let before = before.map(|entry| Indexed::new(slot, &entry));
        let after = after.map(|entry| Indexed::new(slot, &entry));
        if before == after {
            return;
        }
        if let Some(record) = before {
            self.by_expiry.remove(&record);
            self.trees.apply(&record, self.clock, Node::remove);
        }
        if let Some(record) = after {
            self.by_expiry.insert(record);
            self.trees.apply(&record, self.clock, Node::insert);
        }
    }

    pub(crate) const fn clock(&self) -> Clock {
        self.clock
    }

    pub(crate) fn set_clock(&mut self, clock: Clock) {
        let previous = std::mem::replace(&mut self.clock, clock);
        for (old, new) in previous.boundaries().into_iter().zip(clock.boundaries()) {
            let first = Indexed {
                expiry: old.min(new) + Duration::from_secs(1),
                ..Indexed::default()
            };
            let passed = self
                .by_expiry
                .range(first..)
                .take_while(|record| record.expiry <= old.max(new));
            // A record that passes several boundaries moves once: the later moves change nothing.
            for record in passed.filter(|record| previous.listing(record) != clock.listing(record))
            {
                self.trees.apply(record, previous, Node::remove);
                self.trees.apply(record, clock, Node::insert);
            }
        }
    }

    /// Whether there are records under a prefix, expired records included.
    pub(crate) fn has(&self, prefix: Prefix) -> bool {
        let mut trees = self.trees.listed.values().chain([&self.trees.expired]);
        trees.any(|tree| !tree.list(prefix.into(), 1).is_empty())
    }

    /// Whether a value or a chunk under a prefix is listed.
    pub(crate) fn has_value(&self, prefix: Prefix) -> bool {
        let chunks = self.trees.listed.get(&ReplicaClass::Chunk.to_u8());
        let mut trees = chunks.into_iter().chain([&self.trees.values]);
        trees.any(|tree| !tree.list(prefix.into(), 1).is_empty())
    }

    pub(crate) fn fingerprint(&self, segment: Segment) -> Fingerprint {
        let tree = self.trees.listed.get(&segment.replicas.to_u8());
        tree.map(|tree| tree.fingerprint_of(segment))
            .unwrap_or_default()
    }

    pub(crate) fn count(&self, segment: Segment) -> u32 {
        let tree = self.trees.listed.get(&segment.replicas.to_u8());
        tree.map_or(0, |tree| tree.count_of(segment) as u32)
    }

    pub(crate) fn list(&self, segment: Segment, leased_only: bool, limit: usize) -> Vec<Position> {
        let trees = if leased_only {
            &self.trees.leased
        } else {
            &self.trees.listed
        };
        let tree = trees.get(&segment.replicas.to_u8());
        tree.map(|tree| tree.list(segment, limit))
            .unwrap_or_default()
    }

    /// The marks that no record of a segment covers. The memory needed is that of `marks`, however
    /// large the segment is.
    pub(crate) fn missing(&self, segment: Segment, marks: &[u128]) -> Vec<u128> {
        let Some(tree) = self.trees.listed.get(&segment.replicas.to_u8()) else {
            return marks.to_vec();
        };
        let mut missing: BTreeSet<u128> = marks.iter().copied().collect();
        tree.visit(segment, |held| {
            for wanted in [false, true].map(|is_expiring| listed_mark(held.mark(), is_expiring)) {
                if covers(held.mark(), wanted) {
                    missing.remove(&wanted);
                }
            }
            !missing.is_empty()
        });
        marks
            .iter()
            .copied()
            .filter(|mark| missing.contains(mark))
            .collect()
    }
}
