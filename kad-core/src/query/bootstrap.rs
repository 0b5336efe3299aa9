//! Joining: a lookup of this node's id, then lookups that fill the buckets, from the far half of the key space inwards.

use crate::lookup::{Lookup, Step};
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

/// A joining node looks up random points of a wide bucket until it is full, or 4 in a row brought few contacts: points
/// fall near to each other by chance, and a third of the bucket may be known.
const UNPRODUCTIVE_LOOKUPS: usize = 4;

impl Bootstrap {
    /// The first bucket that may be looked at next, now that the one before has this number of contacts. A bucket that
    /// takes more contacts than the k that one lookup finds gets further lookups.
    pub(crate) fn next_bucket(&mut self, contacts: usize, capacity: usize, k: usize) -> u32 {
        let Some(bucket) = self.bucket else { return 0 };
        let brought = contacts.saturating_sub(self.contacts_before);
        self.unproductive = if brought > k / 4 { 0 } else { self.unproductive + 1 };
        bucket + u32::from(capacity <= k || self.unproductive >= UNPRODUCTIVE_LOOKUPS)
    }

    /// Starts a lookup of a bucket that has this number of contacts.
    pub(crate) fn begin(&mut self, bucket: u32, contacts: usize) {
        if self.bucket != Some(bucket) {
            self.unproductive = 0;
        }
        (self.bucket, self.contacts_before) = (Some(bucket), contacts);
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
            Step::Wait if !self.is_announced && lookup.waits_for_slow_peers_only() => {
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
