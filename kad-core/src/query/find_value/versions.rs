//! The newest version of each subkey that a read has found, and the holders of older versions.

use alloc::collections::BTreeMap;
use alloc::collections::btree_map::Entry;

use crate::Subkey;
use crate::protocol::message::MAX_RECORDS;
use crate::record::{Record, precedence};

/// The most subkeys after which a read asks for further pages.
const MAX_PAGED: usize = super::MAX_PAGES * MAX_RECORDS;

/// The most subkeys that a read collects: the first pages of a few more holders fit as well.
const MAX_SUBKEYS: usize = MAX_PAGED + 3 * MAX_RECORDS;

/// The most bytes of records that a read collects: 16 MiB.
const MAX_BYTES: usize = 16 << 20;

/// The position of a subkey in the pages of a read.
pub(super) type Position = (bool, Subkey);

/// A set of holders, by their indexes in the read.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct HolderSet(u128);

impl HolderSet {
    /// The number of holders that a set can distinguish.
    pub(super) const CAPACITY: usize = u128::BITS as usize;

    /// The set with one holder, or the empty set.
    fn of(holder: Option<usize>) -> Self {
        Self(holder.map_or(0, |index| 1 << index))
    }

    /// The smallest index; [`CAPACITY`](Self::CAPACITY) if the set is empty.
    const fn first(self) -> usize {
        self.0.trailing_zeros() as usize
    }

    pub(super) const fn contains(self, holder: usize) -> bool {
        self.0 >> holder & 1 == 1
    }
}

#[derive(Debug)]
struct Newest {
    record: Record,
    /// The holders that have sent this version.
    current: HolderSet,
    /// The holders that have sent an older version.
    stale: HolderSet,
}

#[derive(Debug, Default)]
pub(super) struct Versions {
    newest: BTreeMap<Position, Newest>,
    bytes: usize,
    /// Whether a record was dropped at a limit.
    has_dropped: bool,
}

impl Versions {
    /// Adds a record that the holder with this index has sent.
    pub(super) fn add(&mut self, position: Position, record: Record, holder: Option<usize>) {
        let sender = HolderSet::of(holder);
        let length = record.as_bytes().len();
        let has_space = self.newest.len() < MAX_SUBKEYS;
        let has_bytes = self.bytes + length <= MAX_BYTES;
        match self.newest.entry(position) {
            Entry::Vacant(vacant) if has_space && has_bytes => {
                self.bytes += length;
                vacant.insert(Newest {
                    record,
                    current: sender,
                    stale: HolderSet::default(),
                });
            }
            Entry::Vacant(_) => self.has_dropped = true,
            Entry::Occupied(occupied) => {
                let newest = occupied.into_mut();
                let order = precedence(&record, &newest.record);
                if order.is_lt() {
                    newest.stale.0 |= sender.0;
                } else if order.is_eq() {
                    newest.current.0 |= sender.0;
                } else if has_bytes || length <= newest.record.as_bytes().len() {
                    self.bytes = self.bytes + length - newest.record.as_bytes().len();
                    newest.stale.0 |= newest.current.0;
                    newest.current = sender;
                    newest.record = record;
                } else {
                    self.has_dropped = true;
                }
            }
        }
    }

    /// A holder has sent the digest of an older version of the only record.
    pub(super) fn add_outdated(&mut self, holder: Option<usize>) {
        if let Some(newest) = self.newest.values_mut().next() {
            newest.stale.0 |= HolderSet::of(holder).0;
        }
    }

    /// The newest versions in the order of the pages.
    pub(super) fn records(&self) -> impl Iterator<Item = &Record> {
        self.newest.values().map(|newest| &newest.record)
    }

    /// The newest versions of which a holder has sent an older version. Each comes with the index
    /// of its first sender, and with the outdated holders.
    pub(super) fn outdated(&self) -> impl Iterator<Item = (&Record, usize, HolderSet)> {
        let outdated = self.newest.values().filter(|newest| newest.stale.0 != 0);
        outdated.map(|newest| (&newest.record, newest.current.first(), newest.stale))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.newest.is_empty()
    }

    /// Whether further pages are of no use, as their records might not fit.
    pub(super) fn is_full(&self) -> bool {
        self.has_dropped || self.newest.len() >= MAX_PAGED
    }
}
