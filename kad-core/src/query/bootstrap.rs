//! Joining: a lookup of this node's id, then one contact for each empty bucket.
//!
//! Lookups are exact if every node knows its neighbours and one node of each bucket (Kademlia
//! paper, section 3). Further contacts save hops, and each costs a handshake, so they follow in the
//! background (`routing/maintenance.rs`).
//!
//! In an open network, the first lookup begins in the order of holders. By distance alone, the ids of
//! one subnet could be all of its results, and this node would take that subnet for the network.

use crate::interface::outcome;
use crate::lookup::{Lookup, Step};
use crate::routing::table::RoutingTable;
use crate::task::{QueryAction, QueryEnd, QueryTask};
use crate::{Address, Event};

#[derive(Debug, Default)]
pub(crate) struct Bootstrap {
    /// The empty bucket for which a contact is looked up; `None` while this node's id is looked up.
    bucket: Option<u32>,
    /// Whether the application was notified that the neighbourhood knows this node.
    pub(crate) is_announced: bool,
}

impl Bootstrap {
    /// The next empty bucket before the `sparse` ones, which the lookup of this node's id has
    /// filled.
    pub(crate) fn next_bucket<A: Address>(
        &mut self,
        table: &RoutingTable<A>,
        sparse: u32,
    ) -> Option<u32> {
        let first = self.bucket.map_or(0, |bucket| bucket + 1);
        self.bucket = (first..sparse).find(|&bucket| table.bucket_len(bucket) == 0);
        self.bucket
    }

    /// Whether a node of the empty bucket has answered.
    fn has_found_contact<A: Address>(&self, lookup: &Lookup<A>) -> bool {
        self.bucket.is_some_and(|bucket| {
            let mut distances = lookup
                .results()
                .map(|result| result.id.distance(lookup.target()));
            distances.any(|distance| distance.leading_zeros() > bucket)
        })
    }
}

/// Whether only late peers are left, and their absence gives no subnet a quorum of its own.
fn can_skip_late_peers<A: Address>(lookup: &Lookup<A>) -> bool {
    lookup.waits_only_for_late_peers() && !lookup.may_be_dominated()
}

impl<A: Address> QueryTask<A> for Bootstrap {
    fn next(&mut self, lookup: Option<&mut Lookup<A>>, _: bool) -> QueryAction<A> {
        let Some(lookup) = lookup else {
            return QueryAction::Finish;
        };
        if self.has_found_contact(lookup) {
            return QueryAction::NextBucket;
        }

        let mut step = lookup.next();
        let has_met_subnets = step == Step::Done || can_skip_late_peers(lookup);
        if has_met_subnets && lookup.rank_by_distance() {
            step = lookup.next();
        }

        match step {
            Step::Ask(contact) => QueryAction::find_node(contact, lookup),
            // A peer that has just died must not delay a node that the others know by now.
            Step::Wait if !self.is_announced && can_skip_late_peers(lookup) => {
                QueryAction::AnnounceJoined
            }
            Step::Wait => QueryAction::Wait,
            Step::Done => QueryAction::NextBucket,
        }
    }

    fn event(&self, _: Option<&Lookup<A>>, end: &QueryEnd) -> Option<Event<A>> {
        let contacts = end.contacts;
        let outcome = (contacts > 0).then_some(outcome::Bootstrapped { contacts });
        Some(Event::Bootstrapped(end.with(outcome)))
    }
}
