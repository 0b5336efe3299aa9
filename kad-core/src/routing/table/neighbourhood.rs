//! The neighbourhood: the contacts closest to this node's id, without gaps.
//!
//! A node returns the holders of keys near its id, is one of them, and compares its records with
//! the others. So it must know all of its k closest nodes. Plain buckets do not ensure that: the k
//! closest fill the deepest buckets and a part of one that may be full of farther nodes that came
//! first. Of the nodes of IPFS, 61 % knew all of their 20 closest in 2022.
//!
//! The paper keeps "all valid contacts in a subtree of size at least k nodes" and splits further
//! buckets for it (section 2.4); S/Kademlia keeps a list of siblings beside the buckets. Here, a
//! contact that is one of the [`neighbourhood`](super::TableConfig::neighbourhood) closest in the
//! table is a *neighbour*, and a new neighbour enters even if its bucket is full:
//!
//! - It replaces the farthest contact of the bucket that is not a neighbour, preferably one that
//!   failed lately.
//! - If the bucket has neighbours only, it grows. So no bucket is larger than its configured size
//!   or the neighbourhood, whichever is larger. With the defaults, both are k and no bucket grows.
//!
//! While no node leaves, the table has exactly the closest of all nodes that ever answered. When a
//! neighbour leaves, the next closest node may be unknown until it sends a request or a refresh
//! finds it; a neighbourhood larger than k has it already. The limits of subnets apply to
//! neighbours too.

use super::RoutingTable;
use crate::{Address, Distance, NodeId};

impl<A: Address> RoutingTable<A> {
    /// Whether a contact of this bucket is a neighbour, or would be one if it were in the table.
    pub(super) fn is_neighbour(&self, index: u32, id: NodeId) -> bool {
        let neighbourhood = self.config.neighbourhood;
        self.in_closer_buckets(index) < neighbourhood
            && self.closer(index, self.distance(id)) < neighbourhood
    }

    /// The position in its bucket of the contact that a new neighbour replaces; `None` if all
    /// contacts there remain neighbours.
    pub(super) fn replaced_by_neighbour(&self, index: u32, newcomer: NodeId) -> Option<usize> {
        let newcomer = self.distance(newcomer);
        let farthest = |flagged: bool| {
            let positions = self.live.bucket(index).iter().enumerate();
            positions
                .filter(|(_, entry)| !flagged || entry.failures() > 0)
                .map(|(position, entry)| (self.distance(entry.contact.id), position))
                .max()
                .filter(|&(distance, _)| {
                    let closer = self.closer(index, distance) + usize::from(newcomer < distance);
                    closer >= self.config.neighbourhood
                })
        };
        let (_, position) = farthest(true).or_else(|| farthest(false))?;
        Some(position)
    }

    /// Contacts that are closer than all of a bucket.
    pub(super) fn in_closer_buckets(&self, index: u32) -> usize {
        self.live.len() - self.live.range(index).end
    }

    /// Contacts that are closer than this distance, which lies in this bucket.
    fn closer(&self, index: u32, distance: Distance) -> usize {
        let bucket = self.live.bucket(index).iter();
        let closer = bucket.filter(|entry| self.distance(entry.contact.id) < distance);
        self.in_closer_buckets(index) + closer.count()
    }
}
