//! Responsibility: the keys to which a node is one of the k closest, as prefixes.
//!
//! Of two nodes, the closer one to a key is the one that agrees with it in the first bit in which the two differ. So a
//! contact that first differs from this node in bit `j` is closer to the keys that have its bit `j`. For all keys with
//! one prefix of `b` bits this is known of every contact with `j < b`; for the others it depends on the rest of the
//! key. If fewer than k contacts are closer even with all of the others, this node is responsible for the whole prefix.
//! If k are certainly closer, it is responsible for no part of it. Else the prefix is halved.

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use super::RoutingTable;
use crate::summary::MAX_PREFIX_BITS;
use crate::{Address, Prefix};

/// The most prefixes that describe the responsibility of a node. Among a million nodes there are about five, rarely
/// twenty. Beyond, the smallest are included whole, although this node is responsible for a part of them only.
pub(crate) const MAX_RESPONSIBILITIES: usize = 48;

impl<A: Address> RoutingTable<A> {
    /// The disjoint parts of the key space to all of whose keys fewer than k contacts are closer than this node's id,
    /// the largest first.
    pub(crate) fn responsibilities(&self, k: usize) -> Vec<Prefix> {
        let own = self.local.to_key().to_limbs()[0];
        let mut found = Vec::new();
        // Each entry is a prefix and the number of contacts that are closer to all of its keys. That number is less
        // than k.
        let mut undecided = VecDeque::from([(Prefix::ALL, 0)]);
        while let Some((prefix, closer)) = undecided.pop_front() {
            let bit = prefix.len();
            let perhaps_closer = self.live.len() - self.live.range(bit.into()).start;
            let is_full = found.len() + undecided.len() + 1 >= MAX_RESPONSIBILITIES;
            match prefix
                .halves()
                .filter(|_| closer + perhaps_closer >= k && !is_full)
            {
                None => found.push(prefix),
                Some([zero, one]) => {
                    let own_bit = own >> (MAX_PREFIX_BITS - 1 - bit) & 1;
                    let (ours, theirs) = if own_bit == 0 { (zero, one) } else { (one, zero) };
                    let halves = [
                        (ours, closer),
                        (theirs, closer + self.live.bucket(bit.into()).len()),
                    ];
                    undecided.extend(halves.into_iter().filter(|&(_, closer)| closer < k));
                }
            }
        }
        found
    }
}
