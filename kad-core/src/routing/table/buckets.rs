//! The entries of all buckets in one array.

use alloc::vec::Vec;
use core::ops::Range;

use super::entry::TableEntry;
use crate::NodeId;
use crate::id::ID_BITS;

/// The non-empty buckets among 0 to 255, one after another in one array.
///
/// A bitmap says which exist; the number of bits set below that of a bucket is its index in `ends`.
/// An empty bucket takes no memory, and the arrays grow by [`GROWTH_STEP`] items instead of
/// doubling.
#[derive(Debug, Clone)]
pub(super) struct Buckets<A> {
    exists: [u64; 4],
    /// Where each existing bucket ends, in the order of their indexes.
    ends: Vec<u16>,
    items: Vec<TableEntry<A>>,
}

/// Items by which a full array grows.
const GROWTH_STEP: usize = 8;

/// The most items of all buckets together, whose positions have 16 bits. A network of a million
/// nodes fills 1/200 of that with buckets of 20.
pub(super) const MAX_ITEMS: usize = 65_535;

impl<A> Buckets<A> {
    pub(super) const fn new() -> Self {
        Self {
            exists: [0; 4],
            ends: Vec::new(),
            items: Vec::new(),
        }
    }

    pub(super) const fn len(&self) -> usize {
        self.items.len()
    }

    /// Whether nothing can be inserted any more.
    pub(super) const fn is_full(&self) -> bool {
        self.items.len() >= MAX_ITEMS
    }

    /// The items of all buckets.
    pub(super) fn all(&self) -> &[TableEntry<A>] {
        &self.items
    }

    pub(super) const fn exists(&self, index: u32) -> bool {
        self.exists[(index / 64) as usize] >> (index % 64) & 1 == 1
    }

    /// Bit `i % 64` of word `i / 64` says whether bucket `i` exists.
    pub(super) const fn bitmap(&self) -> [u64; 4] {
        self.exists
    }

    pub(super) fn closest_bucket(&self) -> Option<u32> {
        let word = self.exists.iter().rposition(|&bits| bits != 0)?;
        Some(64 * word as u32 + 63 - self.exists[word].leading_zeros())
    }

    pub(super) fn bucket(&self, index: u32) -> &[TableEntry<A>] {
        &self.items[self.range(index)]
    }

    pub(super) fn bucket_mut(&mut self, index: u32) -> &mut [TableEntry<A>] {
        let range = self.range(index);
        &mut self.items[range]
    }

    /// The positions of the items of a bucket; an empty range for one that does not exist.
    pub(super) fn range(&self, index: u32) -> Range<usize> {
        let rank = self.rank(index);
        let start = rank
            .checked_sub(1)
            .map_or(0, |before| usize::from(self.ends[before]));
        if self.exists(index) {
            start..usize::from(self.ends[rank])
        } else {
            start..start
        }
    }

    pub(super) fn push(&mut self, index: u32, item: TableEntry<A>) {
        self.insert_at(index, self.range(index).end, item);
    }

    /// Inserts an entry after those that were seen no later.
    pub(super) fn insert_sorted(&mut self, index: u32, item: TableEntry<A>) {
        let before = self
            .bucket(index)
            .partition_point(|other| other.last_seen <= item.last_seen);
        self.insert_at(index, self.range(index).start + before, item);
    }

    /// The position of a contact in its bucket.
    pub(super) fn position(&self, index: u32, id: NodeId) -> Option<usize> {
        self.bucket(index)
            .iter()
            .position(|item| item.contact.id == id)
    }

    pub(super) fn get(&self, index: u32, id: NodeId) -> Option<&TableEntry<A>> {
        self.bucket(index).iter().find(|item| item.contact.id == id)
    }

    pub(super) fn remove(&mut self, index: u32, id: NodeId) -> Option<TableEntry<A>> {
        let rank = self.rank(index);
        let position = self.position(index, id)?;
        let item = self.items.remove(self.range(index).start + position);
        self.ends[rank..].iter_mut().for_each(|end| *end -= 1);
        if self.range(index).is_empty() {
            self.ends.remove(rank);
            self.exists[(index / 64) as usize] &= !(1 << (index % 64));
        }
        Some(item)
    }

    fn insert_at(&mut self, index: u32, position: usize, item: TableEntry<A>) {
        assert!(index < ID_BITS, "callers pass the bucket of another id");
        let rank = self.rank(index);
        if !self.exists(index) {
            let end = self.range(index).end as u16;
            if self.ends.len() == self.ends.capacity() {
                self.ends.reserve_exact(GROWTH_STEP);
            }
            self.ends.insert(rank, end);
            self.exists[(index / 64) as usize] |= 1 << (index % 64);
        }
        if self.items.len() == self.items.capacity() {
            self.items.reserve_exact(GROWTH_STEP);
        }
        self.items.insert(position, item);
        self.ends[rank..].iter_mut().for_each(|end| *end += 1);
    }

    /// How many buckets exist before this one.
    fn rank(&self, index: u32) -> usize {
        let word = (index / 64) as usize;
        let below = (1u64 << (index % 64)) - 1;
        let before: u32 = self.exists[..word]
            .iter()
            .map(|bits| bits.count_ones())
            .sum();
        (before + (self.exists[word] & below).count_ones()) as usize
    }
}
