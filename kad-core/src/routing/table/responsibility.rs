//! Responsibility: the keys to which a node is one of the k closest, as prefixes.
//!
//! Of two nodes, the closer one to a key is the one that agrees with it in the first bit in which
//! the two differ. So a contact that first differs from this node in bit `j` is closer to the keys
//! that have its bit `j`. For all keys with one prefix of `b` bits this is known of every contact
//! with `j < b`; for the others it depends on the rest of the key. If fewer than k contacts are
//! closer even with all of the others, this node is responsible for the whole prefix. If k are
//! certainly closer, it is responsible for no part of it. Else the prefix is halved.
//!
//! In an open network replicas are spread across subnets (`routing/holders.rs`), so only
//! the first few nodes of a subnet count.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;

use super::RoutingTable;
use crate::contact::{NARROW, WIDE};
use crate::id::prefix::{MAX_PREFIX_BITS, Prefix};
use crate::network::FaultDomain;
use crate::routing::holders;
use crate::{Address, NodeId};

/// The most prefixes that describe the responsibility of a node. Among a million nodes there are
/// about five, rarely twenty. Beyond, the smallest are included whole, although this node is
/// responsible for a part of them only.
pub(crate) const MAX_RESPONSIBILITIES: usize = 48;

/// A bucket for each bit of a prefix, and one for all closer contacts.
const BUCKETS: usize = MAX_PREFIX_BITS as usize + 1;

impl<A: Address> RoutingTable<A> {
    /// The disjoint prefixes that this node is responsible for, largest first. A node is
    /// responsible for a key if fewer than k storing contacts precede it in the order of holders.
    pub(crate) fn responsibilities(&self, k: usize, domain: FaultDomain) -> Vec<Prefix> {
        let own = self.local.to_key().to_limbs()[0];
        let (large_subnets, turns) = self.large_subnets(k, domain);

        // Only the first `turns` contacts of a subnet can precede this node. `later` counts the
        // contacts beyond that limit, among those that are closer than this node to every key of
        // the prefix or, with `to_any`, to at least one key.
        let later = |prefix: Prefix, to_any: bool| -> usize {
            let is_closer = |bucket: &&u32| {
                // A contact in bucket `j` is closer to the keys that differ from the local id in
                // bit `j`. If the prefix does not fix that bit, this is true of only some of its
                // keys.
                if **bucket < u32::from(prefix.len()) {
                    (prefix.bits() ^ own) << **bucket >> 63 == 1
                } else {
                    to_any
                }
            };
            let closer = large_subnets
                .iter()
                .map(|buckets| buckets.iter().filter(is_closer).count());
            closer.map(|closer| closer.saturating_sub(turns)).sum()
        };

        let mut buckets = [0; BUCKETS];
        for entry in self.contacts().filter(|entry| entry.stores) {
            buckets[bucket_of(self.local, entry.contact.id)] += 1;
        }
        cover(own, k, &buckets, later)
    }

    /// The subnets with more contacts than turns, each as the buckets of its contacts, and
    /// the number of turns that it takes to place k replicas.
    fn large_subnets(&self, k: usize, domain: FaultDomain) -> (Vec<Vec<u32>>, usize) {
        // With k wide subnets, none of them gets a second replica.
        let storing = self.contacts().filter(|entry| entry.stores);
        let width = if holders::count_wide(storing.map(|entry| entry.contact), domain) >= k {
            WIDE
        } else {
            NARROW
        };

        let mut subnets = BTreeMap::<u64, Vec<u32>>::new();
        let mut ungrouped = 0;
        for entry in self.contacts().filter(|entry| entry.stores) {
            let bucket = self.distance(entry.contact.id).leading_zeros();
            match entry
                .contact
                .address
                .subnets()
                .filter(|_| domain == FaultDomain::Subnet)
            {
                Some(subnet) => subnets.entry(width(&subnet)).or_default().push(bucket),
                None => ungrouped += 1,
            }
        }
        let placed = |turns: usize| {
            ungrouped
                + subnets
                    .values()
                    .map(|subnet| subnet.len().min(turns))
                    .sum::<usize>()
        };
        let turns = (1..k).find(|&turns| placed(turns) >= k).unwrap_or(k);
        let large = subnets.into_values().filter(|subnet| subnet.len() > turns);
        (large.collect(), turns)
    }
}

/// The prefixes under which `local` is one of the k closest of these nodes.
pub(crate) fn responsibilities_among(local: NodeId, nodes: &[NodeId], k: usize) -> Vec<Prefix> {
    let mut buckets = [0; BUCKETS];
    for &id in nodes.iter().filter(|&&id| id != local) {
        buckets[bucket_of(local, id)] += 1;
    }
    cover(local.to_key().to_limbs()[0], k, &buckets, |_, _| 0)
}

fn bucket_of(local: NodeId, id: NodeId) -> usize {
    (id.distance(local.to_key()).leading_zeros() as usize).min(BUCKETS - 1)
}

/// Finds the prefixes from the number of storing contacts in each bucket. `own` is the start of the local
/// id, and `later` counts the closer contacts that do not precede this node.
fn cover(
    own: u64,
    k: usize,
    buckets: &[usize; BUCKETS],
    later: impl Fn(Prefix, bool) -> usize,
) -> Vec<Prefix> {
    let mut found = Vec::new();
    // Split prefixes breadth-first. Each entry is a prefix and the number of contacts that are
    // closer to all of its keys. Invariant: fewer than k of those contacts precede this node.
    let mut undecided = VecDeque::from([(Prefix::ALL, 0)]);
    while let Some((prefix, closer)) = undecided.pop_front() {
        let bit = prefix.len();
        let perhaps_closer = buckets[usize::from(bit)..].iter().sum::<usize>();
        let is_full = found.len() + undecided.len() + 1 >= MAX_RESPONSIBILITIES;

        // Keep the prefix whole if fewer than k contacts can precede this node, or if there is
        // no capacity for more prefixes.
        match prefix
            .halves()
            .filter(|_| closer + perhaps_closer - later(prefix, true) >= k && !is_full)
        {
            None => found.push(prefix),
            Some([zero, one]) => {
                let own_bit = own >> (MAX_PREFIX_BITS - 1 - bit) & 1;
                let (ours, theirs) = if own_bit == 0 {
                    (zero, one)
                } else {
                    (one, zero)
                };

                // The contacts in bucket `bit` are closer to every key in the half whose new
                // bit differs from the local id.
                let halves = [(ours, closer), (theirs, closer + buckets[usize::from(bit)])];
                undecided.extend(
                    halves
                        .into_iter()
                        .filter(|&(half, closer)| closer - later(half, false) < k),
                );
            }
        }
    }

    found
}
