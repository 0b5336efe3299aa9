//! Gap filling: a far bucket has contacts from all over its part of the key space.
//!
//! A far bucket helps a lookup by how near its closest contact is to the target. Among k random ids
//! of a part of the key space that is `m_k` bits on average beyond those of the bucket itself (4.7
//! for k = 20). But a joining node fills a bucket by looking up one random point, which finds
//! twenty nodes close together that are worth little more than one. In simulations (`hop-law`) such
//! buckets had contacts in 3 of 16 subranges, and a lookup among 10,000 nodes took 3.1 hops instead
//! of 2.5.
//!
//! So a bucket is divided into *subranges*, by the bits of the distance that follow the bucket's
//! own: as many as its capacity, rounded down to a power of two. A contact from a subrange without
//! contacts replaces one from a subrange that has several. Such contacts appear while the network
//! is used, and each replacement fills a subrange and empties none.
//!
//! # Limits
//!
//! An attacker who chooses ids for empty subranges enters although the bucket is full. So this rule
//! has the limits of `proximity.rs` and shares its budget: it replaces only contacts that are not
//! protected, at most [`proximity_share`](super::TableConfig::proximity_share) of a bucket, and its
//! contacts are not protected. In a bucket without gaps it replaces none. It replaces contacts that
//! failed lately first, then the slowest, then those of the subrange with the most contacts, and of
//! these the last that answered, so that frequent requests are no advantage. Limits of subnets
//! apply before, and the neighbourhood is not changed.

use super::{RoutingTable, TableEntry};
use crate::{Address, Distance, NodeId};

/// A bucket has at most 2^6 subranges: buckets of more than 64 contacts gain little from more.
const MAX_SUBRANGE_BITS: u32 = 6;

impl<A: Address> RoutingTable<A> {
    /// The position in its full bucket of the contact that a new one from an empty subrange
    /// replaces.
    pub(super) fn replaced_by_gap_filler(&self, index: u32, newcomer: NodeId) -> Option<usize> {
        if !self.config.fill_gaps || !self.is_open(index) {
            return None;
        }
        let counts = self.counts(index);
        if counts[self.subrange(index, newcomer)] > 0 {
            return None;
        }
        let is_replaceable = self.is_replaceable(index);
        let open = self.live.bucket(index).iter().enumerate();
        let subrange_size = |entry: &TableEntry<A>| counts[self.subrange(index, entry.contact.id)];
        open.filter(|(_, entry)| is_replaceable(entry) && subrange_size(entry) > 1)
            .max_by_key(|&(position, entry)| {
                (
                    entry.failures() > 0,
                    entry.rtt(),
                    subrange_size(entry),
                    position,
                )
            })
            .map(|(position, _)| position)
    }

    /// Whether a subrange would lose its only contact if a new one replaced this contact.
    pub(super) fn leaves_a_gap(&self, index: u32, entry: &TableEntry<A>, newcomer: NodeId) -> bool {
        if !self.config.fill_gaps {
            return false;
        }
        let subrange = self.subrange(index, entry.contact.id);
        subrange != self.subrange(index, newcomer) && self.counts(index)[subrange] < 2
    }

    /// Contacts of each subrange of a bucket.
    fn counts(&self, index: u32) -> [u16; 1 << MAX_SUBRANGE_BITS] {
        let mut counts = [0; 1 << MAX_SUBRANGE_BITS];
        for entry in self.live.bucket(index) {
            counts[self.subrange(index, entry.contact.id)] += 1;
        }
        counts
    }

    fn subrange(&self, index: u32, id: NodeId) -> usize {
        let capacity = self.config.bucket_size.max(1);
        bits(
            self.distance(id),
            index + 1,
            capacity.ilog2().min(MAX_SUBRANGE_BITS),
        )
    }
}

/// `count` bits of a distance, beginning with bit `from`; zeros beyond the last.
fn bits(distance: Distance, from: u32, count: u32) -> usize {
    (from..from + count).fold(0, |bits, index| {
        bits << 1 | usize::from(index < crate::id::ID_BITS && distance.bit(index))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Key;

    #[test]
    fn bits_are_taken_across_limbs_and_beyond_the_end() {
        let distance = Key::default().distance(Key::from_limbs([0b1011, 0b101 << 61, 0, 1]));
        assert_eq!(bits(distance, 60, 4), 0b1011);
        assert_eq!(bits(distance, 62, 5), 0b11101);
        assert_eq!(bits(distance, 254, 4), 0b0100);
        assert_eq!(bits(distance, 256, 6), 0);
        assert_eq!(bits(distance, 0, 0), 0);
    }
}
