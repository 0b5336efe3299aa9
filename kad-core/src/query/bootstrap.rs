//! Joining: a lookup of this node's id, then lookups that fill the buckets, from the far half of the key space inwards.

use crate::lookup::{Lookup, Step};
use crate::table::RoutingTable;
use crate::task::{QueryAction, QueryEnd, QueryTask};
use crate::{Address, Event, outcome};

#[derive(Debug, Default)]
pub(crate) struct Bootstrap {
    /// The bucket that is being filled; `None` while this node's id is looked up.
    pub(crate) bucket: Option<u32>,
    /// Contacts that this bucket had when its lookup began.
    contacts_before: usize,
    /// Consecutive lookups of this bucket that brought few contacts.
    unproductive: usize,
    /// Whether the application was notified that the neighbourhood knows this node.
    pub(crate) is_announced: bool,
}

/// A joining node looks up random points of a bucket larger than k until it is full, or 4 in a row brought few contacts:
/// points fall near to each other by chance, and a third of the bucket may be known.
const UNPRODUCTIVE_LOOKUPS: usize = 4;

impl Bootstrap {
    /// The bucket to look up next: one that is not full, before the `sparse` ones, which the lookup of this node's id
    /// has filled. A bucket that takes more contacts than the k that one lookup finds gets further lookups.
    pub(crate) fn next_bucket<A: Address>(
        &mut self,
        table: &RoutingTable<A>,
        sparse: u32,
        k: usize,
    ) -> Option<u32> {
        let first = self.bucket.map_or(0, |bucket| {
            let added = table.bucket_len(bucket).saturating_sub(self.contacts_before);
            self.unproductive = if added > k / 4 { 0 } else { self.unproductive + 1 };
            bucket + u32::from(table.bucket_capacity() <= k || self.unproductive >= UNPRODUCTIVE_LOOKUPS)
        });
        let bucket = (first..sparse).find(|&bucket| table.has_capacity(bucket))?;
        if self.bucket.replace(bucket) != Some(bucket) {
            self.unproductive = 0;
        }
        self.contacts_before = table.bucket_len(bucket);
        Some(bucket)
    }
}

impl<A: Address> QueryTask<A> for Bootstrap {
    fn next(&mut self, lookup: Option<&mut Lookup<A>>, _: bool) -> QueryAction<A> {
        let Some(lookup) = lookup else {
            return QueryAction::Finish;
        };
        match lookup.next() {
            Step::Ask(contact) => QueryAction::find_node(contact, lookup),
            // A peer that has just died must not delay a node that the others know by now.
            Step::Wait if !self.is_announced && lookup.waits_only_for_late_peers() => {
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
