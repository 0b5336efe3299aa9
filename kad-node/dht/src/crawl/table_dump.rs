//! Reads the routing table of one node, bucket by bucket.
//!
//! FIND_NODE returns the contacts closest to a target. A target that differs from the node's id
//! only in bit `i` lies in its bucket `i`. So the answer has the contacts of this bucket first,
//! then those that share more bits with the node, and finally those that share fewer. An answer
//! that contains the latter has all contacts that share more bits, so no further request is needed.
//! An answer without new contacts proves nothing, as full buckets may follow an empty one.
//!
//! A bucket may have more contacts than an answer. The answer then covers a part of the bucket, and the
//! next target lies in the following part.

use std::collections::BTreeSet;

use kad_core::{Contact, Key, NodeId};

/// The most requests to one node. With random ids, the last bucket of a routing table is about
/// log2(nodes / k), which is 16 in a network of a million, and each takes about two requests; a node
/// with many more contacts has invented them.
pub(super) const MAX_REQUESTS: u32 = 40;

/// The known part of the routing table of one node.
#[derive(Debug)]
#[must_use]
pub(super) struct TableDump<A> {
    pub(super) contact: Contact<A>,
    /// The bucket for the next request.
    bucket: u32,
    /// The part of that bucket for the next request, as the first 64 bits of its distance from the bucket's start.
    offset: u64,
    requests: u32,
    /// Ids in its answers, at most those of [`MAX_REQUESTS`] answers.
    named: BTreeSet<NodeId>,
    /// Consecutive requests without an answer.
    pub(super) unanswered: u8,
    /// Whether no other request is left, so a request that cannot be sent now is dropped.
    pub(super) is_last: bool,
    /// Whether no further request is needed.
    pub(super) is_complete: bool,
}

impl<A> TableDump<A> {
    pub(super) const fn new(contact: Contact<A>) -> Self {
        Self {
            contact,
            bucket: 0,
            offset: 0,
            requests: 0,
            named: BTreeSet::new(),
            unanswered: 0,
            is_last: false,
            is_complete: false,
        }
    }

    /// The target of the next request: the node's id with the bit of the bucket flipped, and then the offset.
    pub(super) fn target(&self) -> Key {
        let mut limbs = self.contact.id.to_limbs();
        limbs[0] ^= self.bucket_width() | self.offset;
        Key::from_limbs(limbs)
    }

    /// The size of the bucket's range of ids, in their first 64 bits.
    const fn bucket_width(&self) -> u64 {
        1 << (63 - self.bucket)
    }

    /// Handles an answer with at most [`MAX_CLOSER`](kad_core::protocol::MAX_CLOSER) contacts.
    /// Returns those that were in no earlier answer, each with its bucket in the node's table.
    pub(super) fn on_contacts(&mut self, closer: Vec<Contact<A>>) -> Vec<(u8, Contact<A>)> {
        self.unanswered = 0;
        // An empty answer means that the routing table is empty.
        self.is_complete = closer.is_empty();
        let distances = closer
            .iter()
            .map(|contact| contact.id.distance(self.target()));
        let reach = distances
            .max()
            .map_or(0, |farthest| farthest.leading_zeros());

        let mut contacts = Vec::new();
        for contact in closer {
            let shared = contact
                .id
                .distance(self.contact.id.to_key())
                .leading_zeros();
            let Ok(bucket) = u8::try_from(shared) else {
                continue; // It shares all bits: the node itself.
            };
            self.is_complete |= shared < self.bucket;
            if self.named.insert(contact.id) {
                contacts.push((bucket, contact));
            }
        }

        // The answer has all contacts that share more bits with the target than its farthest contact.
        let covered = 1 << (63 - reach.clamp(self.bucket, 63));
        self.offset = (self.offset | (covered - 1)) + 1;
        if self.offset == self.bucket_width() {
            self.bucket += 1;
            self.offset = 0;
        }
        self.requests += 1;
        self.is_complete |= self.requests >= MAX_REQUESTS;
        contacts
    }
}

#[cfg(test)]
mod tests {
    use kad_core::Instant;
    use kad_core::routing::table::{ClosestScratch, RoutingTable, TableConfig};
    use proptest::prelude::*;

    use super::*;

    /// Queries a table until its dump is complete. Returns the ids received and the number of
    /// requests.
    fn dump_table(table: &RoutingTable<u32>, k: usize) -> (BTreeSet<NodeId>, u32) {
        let mut dump = TableDump::new(Contact::new(table.local(), 0));
        let mut scratch = ClosestScratch::default();
        let mut named = BTreeSet::new();
        for requests in 1.. {
            let closest = table.closest(dump.target(), k + k / 4, &mut scratch);
            let contacts = dump.on_contacts(closest.map(|entry| *entry.contact).collect());
            for (bucket, contact) in contacts {
                let shared = contact.id.distance(table.local().to_key()).leading_zeros();
                assert_eq!(u32::from(bucket), shared);
                assert!(named.insert(contact.id), "named twice");
            }
            if dump.is_complete {
                return (named, requests);
            }
        }
        unreachable!("the range has no end");
    }

    proptest! {
        #[test]
        fn an_honest_table_is_dumped_completely(
            local in any::<[u8; 32]>(),
            ids in prop::collection::vec(any::<[u8; 32]>(), 0..400),
            // Few bits of the ids, so that there are gaps between the buckets.
            shift in 0..8u32,
            k in 4..24usize,
        ) {
            let mut table = RoutingTable::new(NodeId::from_bytes(local), TableConfig::new(k));
            for id in ids {
                let mut limbs = NodeId::from_bytes(id).to_limbs();
                limbs[0] = table.local().to_limbs()[0] ^ limbs[0] & (limbs[1] >> shift) & (limbs[2] >> shift);
                let _ = table.on_response(Instant::ZERO, &Contact::new(NodeId::from_limbs(limbs), 1), None);
            }
            let buckets = table.closest_bucket().map_or(0, |deepest| deepest + 1);
            prop_assume!(buckets < MAX_REQUESTS);
            let all: BTreeSet<NodeId> = table.contacts().map(|entry| entry.contact.id).collect();
            let (named, requests) = dump_table(&table, k);
            prop_assert_eq!(named, all);
            prop_assert!(requests <= buckets + 1 || table.len() <= k, "{} requests for {} buckets", requests, buckets);
        }

        #[test]
        fn buckets_that_exceed_an_answer_are_dumped_completely(
            local in any::<[u8; 32]>(),
            ids in prop::collection::vec(any::<[u8; 32]>(), 0..1000),
        ) {
            let mut table = RoutingTable::new(NodeId::from_bytes(local), TableConfig::new(40));
            for id in ids {
                let _ = table.on_response(Instant::ZERO, &Contact::new(NodeId::from_bytes(id), 1), None);
            }
            let (named, requests) = dump_table(&table, 20);
            prop_assert_eq!(named, table.contacts().map(|entry| entry.contact.id).collect());
            prop_assert!(requests <= 24, "{} requests", requests);
        }

        #[test]
        fn a_dump_ends_whatever_the_answers(answers in prop::collection::vec(any::<[u8; 32]>(), 50..60)) {
            let mut dump = TableDump::new(Contact::new(NodeId::default(), 0));
            let mut answers = answers.into_iter();
            for request in 1..=MAX_REQUESTS {
                // A new id in every answer, as near as a malicious node chooses.
                let mut id = answers.next().expect("more answers than requests");
                id[..5].fill(0);
                dump.on_contacts(vec![Contact::new(NodeId::from_bytes(id), 1)]);
                prop_assert_eq!(dump.is_complete, request == MAX_REQUESTS);
            }
        }
    }

    #[test]
    fn a_node_that_returns_no_contacts_is_asked_once_and_its_own_id_is_ignored() {
        let itself = Contact::new(NodeId::from_bytes([7; 32]), 1);
        let mut dump = TableDump::new(itself);
        assert!(dump.on_contacts(Vec::new()).is_empty() && dump.is_complete);
        let mut dump = TableDump::new(itself);
        assert!(dump.on_contacts(vec![itself; 32]).is_empty() && !dump.is_complete);
    }
}
