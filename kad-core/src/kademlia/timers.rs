//! The deadlines of requests, of queries and of the maintenance: at most one for each.
//!
//! They can be moved and removed, or the deadlines of answered requests would wake the driver
//! thousands of times a second.

use alloc::collections::{BTreeMap, BTreeSet};

use crate::slab::Handle;
use crate::{Duration, Instant, QueryId};

/// What a deadline is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timer {
    Request(Handle),
    Query(Handle),
    Operation(QueryId),
    /// The retries of the cluster.
    Cluster,
    /// Bucket refreshes, PINGs, replication and expiry.
    Maintenance,
}

#[derive(Debug, Default)]
pub(super) struct Timers {
    queue: BTreeSet<(Instant, Timer)>,
    deadlines: BTreeMap<Timer, Instant>,
}

impl Timers {
    /// The earliest deadline.
    pub(super) fn first(&self) -> Option<Instant> {
        self.queue.first().map(|&(at, _)| at)
    }

    /// Sets or moves a deadline. `Instant::MAX` never comes.
    pub(super) fn set(&mut self, timer: Timer, at: Instant) {
        self.clear(timer);
        if at < Instant::MAX {
            self.queue.insert((at, timer));
            self.deadlines.insert(timer, at);
        }
    }

    /// Sets a deadline, unless the timer has an earlier deadline.
    pub(super) fn set_by(&mut self, timer: Timer, at: Instant) {
        if self
            .deadlines
            .get(&timer)
            .is_none_or(|&current| at < current)
        {
            self.set(timer, at);
        }
    }

    /// Removes a deadline.
    pub(super) fn clear(&mut self, timer: Timer) {
        if let Some(at) = self.deadlines.remove(&timer) {
            self.queue.remove(&(at, timer));
        }
    }

    /// Removes and returns the earliest deadline if it is not after `now`.
    pub(super) fn pop_due(&mut self, now: Instant) -> Option<Timer> {
        let &(at, timer) = self.queue.first()?;
        (at <= now).then(|| {
            self.clear(timer);
            timer
        })
    }

    /// Moves all deadlines that are not after `now` to just after it.
    pub(super) fn postpone(&mut self, now: Instant) {
        while let Some(&(at, timer)) = self.queue.first()
            && at <= now
        {
            self.set(timer, now.after(Duration::ZERO));
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn timers_postponed_to_the_maximum_instant_are_never_due() {
        let mut timers = Timers::default();
        timers.set(Timer::Maintenance, Instant::from_micros(5));
        timers.set(Timer::Request(Handle::from_u64(1)), Instant::MAX);
        timers.postpone(Instant::MAX);
        assert_eq!(timers.first(), None);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2_000))]

        #[test]
        fn behaves_like_a_sorted_map(actions in prop::collection::vec((0u8..3, 0u64..12, 0u64..50), 1..80)) {
            let mut timers = Timers::default();
            let mut model: BTreeMap<Timer, Instant> = BTreeMap::new();
            for (action, slot, at) in actions {
                let timer = match slot {
                    0 => Timer::Maintenance,
                    slot if slot % 2 == 0 => Timer::Request(Handle::from_u64(slot / 2)),
                    slot => Timer::Query(Handle::from_u64(slot / 2)),
                };
                let at = Instant::from_micros(at);
                match action {
                    0 => {
                        timers.set(timer, at);
                        model.insert(timer, at);
                    }
                    1 => {
                        timers.clear(timer);
                        model.remove(&timer);
                    }
                    _ => {
                        let due = model.iter().map(|(&timer, &due)| (due, timer)).min().filter(|&(due, _)| due <= at);
                        prop_assert_eq!(timers.pop_due(at), due.map(|(_, timer)| timer));
                        due.map(|(_, timer)| model.remove(&timer));
                    }
                }
                prop_assert_eq!(timers.first(), model.values().min().copied());
            }
        }
    }
}
