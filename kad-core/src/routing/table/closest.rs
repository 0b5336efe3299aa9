//! The contacts closest to a key, without sorting the table.
//!
//! Seen from the target, the buckets of a table lie in a fixed order. Bucket `i` holds ids that
//! differ from the local one first in bit `i`, so its distance from the target has the bits above
//! `i` in common with `local XOR target` and bit `i` flipped. Where that bit of `local XOR target`
//! is set, the bucket lies closer to the target than the local id does, and the lower `i` is the
//! closer; where it is clear, it lies farther, and the higher `i` is the closer. So two scans over
//! the bitmap give all buckets closest first, and only contacts of one bucket have to be sorted.

use alloc::vec::Vec;

use super::{Entry, RoutingTable};
use crate::{Address, Key};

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
    pub fn closest<'t>(
        &'t self,
        target: Key,
        n: usize,
        scratch: &'t mut ClosestScratch,
    ) -> impl Iterator<Item = Entry<'t, A>> {
        let found = &mut scratch.found;
        found.clear();
        // A limb of a distance counts its bits from the top, the bitmap from the bottom.
        let apart = self
            .local
            .distance(target)
            .to_limbs()
            .map(u64::reverse_bits);
        let exists = self.live.bitmap();
        for word in 0..4 {
            let mut closer = exists[word] & apart[word];
            while closer != 0 && found.len() < n {
                self.append_sorted(found, 64 * word as u32 + closer.trailing_zeros(), target, n);
                closer &= closer - 1;
            }
        }
        for word in (0..4).rev() {
            let mut farther = exists[word] & !apart[word];
            while farther != 0 && found.len() < n {
                self.append_sorted(found, 64 * word as u32 + farther.ilog2(), target, n);
                farther &= !(1 << farther.ilog2());
            }
        }
        found
            .iter()
            .map(|&(_, position)| self.live.all()[usize::from(position)].entry())
    }

    /// Appends the contacts of one bucket, closest first, up to a total of `n`.
    fn append_sorted(&self, found: &mut Vec<(u32, u16)>, index: u32, target: Key, n: usize) {
        let sorted = found.len();
        let distance = |position: u16| {
            self.live.all()[usize::from(position)]
                .contact
                .id
                .distance(target)
        };
        let positions = self.live.range(index).map(|position| position as u16);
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
