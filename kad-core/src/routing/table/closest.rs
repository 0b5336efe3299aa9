//! The contacts closest to a key, without sorting the table.
//!
//! Seen from the target, the buckets of a table lie in a fixed order. Bucket `i` holds ids that
//! differ from the local one first in bit `i`, so its distance from the target has the bits above
//! `i` in common with `local XOR target` and bit `i` flipped. Where that bit of `local XOR target`
//! is set, the bucket lies closer to the target than the local id does, and the lower `i` is the
//! closer; where it is clear, it lies farther, and the higher `i` is the closer. So two scans over
//! the bitmap give all buckets closest first, and only contacts of one bucket have to be sorted.

use alloc::vec::Vec;

use super::{Buckets, Entry, RoutingTable, TableEntry};
use crate::{Address, Key, NodeId};

/// A reusable buffer for [`RoutingTable::closest`].
#[derive(Debug, Default, Clone)]
pub struct ClosestScratch {
    /// The upper 32 bits of a distance, which nearly always decide, and the position of the contact
    /// in the table.
    found: Vec<(u32, u16)>,
}

impl<A: Address> RoutingTable<A> {
    /// The contacts closest to a key, closest first, at most `n`. Allocates nothing once `scratch`
    /// has grown.
    pub fn closest<'t, 's>(
        &'t self,
        target: Key,
        n: usize,
        scratch: &'s mut ClosestScratch,
    ) -> impl Iterator<Item = Entry<'t, A>> + use<'t, 's, A> {
        self.live
            .sort_closest(self.local, target, n, |_| true, scratch);
        scratch.entries(self.live.all())
    }

    /// Like [`closest`](Self::closest), among the contacts that store records.
    pub(crate) fn closest_storing<'t, 's>(
        &'t self,
        target: Key,
        n: usize,
        scratch: &'s mut ClosestScratch,
    ) -> impl Iterator<Item = Entry<'t, A>> + use<'t, 's, A> {
        self.live
            .sort_closest(self.local, target, n, TableEntry::stores, scratch);
        scratch.entries(self.live.all())
    }

    /// Like [`closest`](Self::closest), among the [surplus contacts](Self::surplus).
    pub(crate) fn closest_surplus<'t, 's>(
        &'t self,
        target: Key,
        n: usize,
        scratch: &'s mut ClosestScratch,
    ) -> impl Iterator<Item = Entry<'t, A>> + use<'t, 's, A> {
        match &self.surplus {
            Some(surplus) => surplus.sort_closest(self.local, target, n, |_| true, scratch),
            None => scratch.found.clear(),
        }
        scratch.entries(self.all_surplus())
    }
}

impl ClosestScratch {
    fn entries<'t, A: Address>(
        &self,
        all: &'t [TableEntry<A>],
    ) -> impl Iterator<Item = Entry<'t, A>> {
        let positions = self.found.iter();
        positions.map(|&(_, position)| all[usize::from(position)].entry())
    }
}

impl<A: Address> Buckets<A> {
    /// Leaves the positions of the `n` closest selected entries in `scratch`.
    fn sort_closest(
        &self,
        local: NodeId,
        target: Key,
        n: usize,
        is_selected: impl Fn(&TableEntry<A>) -> bool + Copy,
        scratch: &mut ClosestScratch,
    ) {
        let found = &mut scratch.found;
        found.clear();
        // A limb of a distance counts its bits from the top, the bitmap from the bottom.
        let apart = local.distance(target).to_limbs().map(u64::reverse_bits);
        let exists = self.bitmap();
        for word in 0..4 {
            let mut closer = exists[word] & apart[word];
            while closer != 0 && found.len() < n {
                self.append_sorted(
                    found,
                    64 * word as u32 + closer.trailing_zeros(),
                    target,
                    n,
                    is_selected,
                );
                closer &= closer - 1;
            }
        }
        for word in (0..4).rev() {
            let mut farther = exists[word] & !apart[word];
            while farther != 0 && found.len() < n {
                self.append_sorted(
                    found,
                    64 * word as u32 + farther.ilog2(),
                    target,
                    n,
                    is_selected,
                );
                farther &= !(1 << farther.ilog2());
            }
        }
    }

    /// Appends the contacts of one bucket, closest first, up to a total of `n`.
    fn append_sorted(
        &self,
        found: &mut Vec<(u32, u16)>,
        index: u32,
        target: Key,
        n: usize,
        is_selected: impl Fn(&TableEntry<A>) -> bool,
    ) {
        let sorted = found.len();
        let distance = |position: u16| {
            self.all()[usize::from(position)]
                .contact
                .id
                .distance(target)
        };
        let positions = self
            .range(index)
            .filter(|&position| is_selected(&self.all()[position]))
            .map(|position| position as u16);
        found.extend(
            positions.map(|position| ((distance(position).to_limbs()[0] >> 32) as u32, position)),
        );
        let closer = |a: &(u32, u16), b: &(u32, u16)| {
            a.0.cmp(&b.0)
                .then_with(|| distance(a.1).cmp(&distance(b.1)))
        };
        if found.len() > n {
            found[sorted..].select_nth_unstable_by(n - sorted, closer);
            found.truncate(n);
        }
        found[sorted..].sort_unstable_by(closer);
    }
}
