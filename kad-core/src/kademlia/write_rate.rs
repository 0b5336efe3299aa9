//! Keeps this node's writes within the rate that the holders of an open network accept.
//!
//! A put that has reached the rate of its record waits, until its deadline at most. The puts that have
//! queued up behind it meanwhile are *merged* if they differ only in their values: the last of them is
//! sent, and all get its result. Trusted nodes have no rate.

use alloc::vec::Vec;

use super::Kademlia;
use super::operations::{Machine, Phase};
use super::timers::Timer;
use crate::interface::outcome::Written;
use crate::limits::write_limits::WRITER_BURST;
use crate::operation::{Put, PutError, PutErrorKind, Reply};
use crate::record::Slot;
use crate::{Address, QueryId};

/// The most puts that wait behind other puts, and that no later put replaces. One record could not write
/// as many within a deadline, and more would take the places of all other operations.
const MAX_WAITING_WRITES: usize = 80;

impl<A: Address> Kademlia<A> {
    /// Whether a new put would have to wait for the rate of its record, and too many puts do so already.
    pub(super) fn has_too_many_waiting(&self, put: &Put<A>) -> bool {
        let turns = &self.operations.turns;
        let queue = put.exclusive_slot().and_then(|slot| turns.get(&slot));
        let Some(queue) = queue.filter(|queue| queue.len() >= WRITER_BURST) else {
            return false;
        };
        let last = queue.back().and_then(|&id| self.put(id));
        if !self.config.policy().has_quotas || last.is_some_and(|last| put.replaces(last)) {
            return false;
        }

        let pairs = turns
            .values()
            .flat_map(|queue| queue.iter().zip(queue.iter().skip(1)));
        let waiting = pairs.filter(|&(&earlier, &later)| !self.is_replaced(earlier, later));
        waiting.count() >= MAX_WAITING_WRITES
    }

    fn is_replaced(&self, earlier: QueryId, later: QueryId) -> bool {
        let puts = self.put(earlier).zip(self.put(later));
        puts.is_some_and(|(earlier, later)| later.replaces(earlier))
    }

    /// Begins an operation that no other put precedes, or makes it wait for the rate of its record.
    pub(super) fn begin_within_rate(&mut self, id: QueryId) {
        let now = self.now.monotonic;
        let operations = &mut self.operations;
        let Some(operation) = operations.running.get_mut(&id) else {
            return;
        };

        if let Machine::Put(put) = &operation.machine
            && self.config.policy().has_quotas
        {
            let charge = put.charge();
            let available_at = operations.limits.available_at(&charge);
            if available_at > now.max(put.waits_until()) {
                let error = PutError {
                    kind: PutErrorKind::RateLimited,
                    may_spread: false,
                };
                return self.end_put(id, Err(error));
            }
            if available_at > now {
                operation.phase = Phase::AwaitingRate;
                if let Some(batch) = operation
                    .batch
                    .and_then(|id| operations.batches.get_mut(&id))
                {
                    batch.send_without(id);
                }
                return self.timers.set(Timer::Operation(id), available_at);
            }
            operations.limits.take(&charge, now);
        }

        operation.phase = Phase::Running;
        operations.replies.push_back((id, Reply::Ready));
    }

    /// The rate of a record allows the put `first`, or a later put that replaces it.
    pub(super) fn on_rate_available(&mut self, first: QueryId) {
        let Some(slot) = self.put(first).and_then(Put::exclusive_slot) else {
            return;
        };

        let queue = self.queue_of(slot);
        let replaces = |pair: &&[QueryId]| self.is_replaced(pair[0], pair[1]);
        let merged = queue.windows(2).take_while(replaces).count();

        // The put that runs has to be the first of its queue.
        for id in &queue[..merged] {
            if let Some(operation) = self.operations.running.get_mut(id) {
                operation.phase = Phase::Merged;
            }
        }
        if let Some(turns) = self.operations.turns.get_mut(&slot) {
            turns.make_contiguous()[..=merged].rotate_right(1);
        }
        self.begin_within_rate(queue[merged]);
    }

    /// Gives the result of a put to the puts that it has replaced. If it has failed before it sent
    /// anything, they get a turn of their own instead.
    pub(super) fn end_merged_puts(&mut self, id: QueryId, result: &Result<Written<A>, PutError>) {
        let is_sent = result.as_ref().err().is_none_or(|error| error.may_spread);
        let slot = self.put(id).and_then(Put::exclusive_slot);
        let Some(queue) = slot.filter(|_| is_sent).map(|slot| self.queue_of(slot)) else {
            return;
        };
        if queue.first() != Some(&id) {
            return;
        }

        for other in queue {
            let operation = self.operations.running.get(&other);
            if operation.is_some_and(|operation| operation.phase == Phase::Merged) {
                let superseded = result.clone().map(|written| Written {
                    is_superseded: true,
                    ..written
                });
                self.end_put(other, superseded);
            }
        }
    }

    fn queue_of(&self, slot: Slot) -> Vec<QueryId> {
        let turns = self.operations.turns.get(&slot);
        turns.into_iter().flatten().copied().collect()
    }

    fn put(&self, id: QueryId) -> Option<&Put<A>> {
        match &self.operations.running.get(&id)?.machine {
            Machine::Put(put) => Some(put),
            Machine::Get(_) => None,
        }
    }
}
