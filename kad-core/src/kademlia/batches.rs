//! Runs many puts as one command.
//!
//! Each record gets its own put, with the same steps and result as a standalone put. The batch
//! collects the first write of each put and sends them together in one *shared query*
//! (`replication/publish.rs`). Reads, retries and writes that cannot be shared run as *single
//! queries*, a limited number at a time.

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec::Vec;
use core::mem;

use super::Kademlia;
use crate::interface::input::MAX_BULK;
use crate::interface::outcome::{Finished, QueryStats, StoredMany, Written, WrittenMany};
use crate::operation::{Action, Draft, PutError, PutOptions, Reply, Writer};
use crate::replication::replicas::Payload;
use crate::replication::{Write, WriteOptions};
use crate::{Address, Event, Instant, QueryId};

/// The maximum number of concurrent single queries in a batch.
const MAX_SINGLE_QUERIES: usize = 16;

/// The minimum number of records for a shared query. Looking up a region of the key space takes as
/// many requests as two single writes, and more round trips.
const MIN_SHARED: usize = 4;

#[derive(Debug)]
pub(super) struct Batch<A> {
    started: Instant,
    /// The puts, whose ids ascend in the order of the drafts.
    puts: Vec<QueryId>,
    results: BTreeMap<QueryId, Result<Written<A>, PutError>>,
    /// The puts that have yet to produce their first write. The shared query waits for them.
    preparing: BTreeSet<QueryId>,
    /// The writes for the shared query.
    shared: Vec<(QueryId, Write)>,
    is_sent: bool,
    queued: VecDeque<(QueryId, Action)>,
    single_queries: usize,
    stats: QueryStats,
    /// The number of queries so far.
    queries: usize,
}

impl<A> Batch<A> {
    pub(super) fn puts(&self) -> impl Iterator<Item = QueryId> {
        self.puts.iter().copied()
    }

    /// Adds a put's next query to the shared query if possible, and queues it separately otherwise.
    pub(super) fn queue(&mut self, put: QueryId, query: Action) {
        let Action::Send(write) = query else {
            return self.queued.push_back((put, query));
        };

        // The shared query does not support compare-and-swap, and uses one set of options for all
        // of its records.
        let is_first = self.preparing.remove(&put);
        let is_like = |(_, other): &(QueryId, Write)| other.options == write.options;
        if is_first && write.expected.is_none() && self.shared.first().is_none_or(is_like) {
            self.shared.push((put, write));
        } else {
            self.queued.push_back((put, Action::Send(write)));
        }
    }

    /// Lets the shared query begin without a put that has to wait.
    pub(super) fn send_without(&mut self, put: QueryId) {
        self.preparing.remove(&put);
    }

    pub(super) const fn on_query_ended(&mut self) {
        self.single_queries -= 1;
    }

    pub(super) fn on_put_ended(&mut self, put: Finished<Written<A>, PutError>) {
        self.preparing.remove(&put.query);
        self.results.insert(put.query, put.result);
        self.stats.requests += put.stats.requests;
        self.stats.failures += put.stats.failures;
    }

    fn next(&mut self) -> Option<BatchStep> {
        if self.results.len() == self.puts.len() {
            return Some(BatchStep::Finish);
        }

        // With too few records, single writes are cheaper than a shared query.
        if self.preparing.is_empty() && self.shared.len() < MIN_SHARED {
            let writes = self.shared.drain(..);
            self.queued
                .extend(writes.map(|(put, write)| (put, Action::Send(write))));
        }

        if !self.is_sent
            && self.preparing.is_empty()
            && let Some((_, first)) = self.shared.first()
        {
            self.is_sent = true;
            self.queries += 1;
            let records = self.shared.iter().map(|(_, write)| write.record.clone());
            return Some(BatchStep::SendShared {
                payloads: records.map(Payload::Record).collect(),
                write: first.options,
            });
        }

        if self.single_queries == MAX_SINGLE_QUERIES {
            return None;
        }
        let (put, query) = self.queued.pop_front()?;
        self.single_queries += 1;
        self.queries += 1;
        Some(BatchStep::Single(put, query))
    }
}

enum BatchStep {
    SendShared {
        payloads: Vec<Payload>,
        write: WriteOptions,
    },
    Single(QueryId, Action),
    Finish,
}

impl<A: Address> Kademlia<A> {
    pub(super) fn start_batch(
        &mut self,
        id: QueryId,
        drafts: Vec<Draft>,
        options: PutOptions,
        writer: &Writer,
    ) {
        let puts: Vec<QueryId> = drafts
            .iter()
            .take(MAX_BULK)
            .map(|_| self.next_query_id())
            .collect();
        let batch = Batch {
            started: self.now.monotonic,
            puts: puts.clone(),
            results: BTreeMap::new(),
            preparing: puts.iter().copied().collect(),
            shared: Vec::new(),
            is_sent: false,
            queued: VecDeque::new(),
            single_queries: 0,
            stats: QueryStats::default(),
            queries: 0,
        };
        self.operations.batches.insert(id, batch);

        for (put, draft) in puts.into_iter().zip(drafts) {
            self.start_put(put, draft, options, writer.clone(), Some(id));

            // If this put is queued behind another put of the same batch, making the shared query
            // wait for it would deadlock.
            if self.operations.is_behind_another(put)
                && let Some(batch) = self.operations.batches.get_mut(&id)
            {
                batch.send_without(put);
            }
        }
    }

    /// The running queries of single puts in all batches.
    pub(crate) fn queries_of_batches(&self) -> usize {
        self.operations
            .batches
            .values()
            .map(|batch| batch.single_queries)
            .sum()
    }

    /// Carries out the next step of one batch. Returns false if all batches wait.
    pub(super) fn advance_a_batch(&mut self) -> bool {
        let mut batches = self.operations.batches.iter_mut();
        let Some((id, step)) = batches.find_map(|(&id, batch)| Some((id, batch.next()?))) else {
            return false;
        };

        match step {
            BatchStep::SendShared { payloads, write } => {
                self.start_bulk_write(id, payloads.into_iter(), write);
            }
            BatchStep::Single(put, query) => self.perform(put, query),
            BatchStep::Finish => self.end_batch(id),
        }
        true
    }

    /// Passes the verdicts of the shared query to the puts.
    pub(super) fn on_batch_sent(&mut self, sent: Finished<StoredMany<A>>) {
        let Some(batch) = self.operations.batches.get_mut(&sent.query) else {
            return;
        };
        batch.stats.add(sent.stats);

        let writes = mem::take(&mut batch.shared).into_iter();
        let replies = &mut self.operations.replies;

        let placements = match sent.result {
            Ok(stored) => stored.placements,
            Err(error) => {
                return replies.extend(writes.map(|(put, _)| (put, Reply::Sent(Err(error)))));
            }
        };

        for ((put, write), placement) in writes.zip(placements) {
            if placement.needs_lookup {
                batch.queued.push_back((put, Action::Send(write)));
            } else {
                replies.push_back((put, Reply::Sent(Ok(placement.stored))));
            }
        }
    }

    fn end_batch(&mut self, id: QueryId) {
        let Some(mut batch) = self.operations.batches.remove(&id) else {
            return;
        };

        batch.stats.elapsed = self.now.monotonic.since(batch.started);
        self.emit(Event::WrittenMany(Finished {
            query: id,
            result: Ok(WrittenMany {
                results: batch.results.into_values().collect(),
                queries: batch.queries,
            }),
            stats: batch.stats,
        }));
    }
}
