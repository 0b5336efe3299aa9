//! The write of many records, for batches and imports alike.

use std::collections::BTreeMap;
use std::mem;
use std::time::Duration;

use futures::future::join_all;
use futures::stream::{self, StreamExt as _};
use kad_core::driver::MAX_BULK;
use kad_core::operation::Draft;
use kad_core::outcome::{QueryStats, WrittenMany};
use kad_core::protocol::MAX_RECORDS;
use kad_core::replication::summary::MAX_PREFIX_BITS;
use kad_core::{Command, Kademlia, Key, QueryId, RecordError, UnixTime};
use kad_net::quic::NodeAddress;
use tokio::sync::Semaphore;

use super::backpressure::Backpressure;
use super::batches::batches;
use super::duplicates::remove_replaced;
use super::{BatchReport, Item, KeyOutcome};
use crate::NodeError;
use crate::node::{Node, PutOptions, Stored};

/// Records that a call holds in memory at a time.
const MAX_BUFFERED: usize = 16_384;

/// Bytes of records that a call holds in memory at a time: 500 of the largest values. Exceeded by
/// at most one record.
const MAX_BUFFERED_BYTES: usize = 32 << 20;

/// A small input is written with one query per record, if that takes at most this many rounds of
/// concurrent queries. A region lookup would save requests, but would be no faster.
const SINGLE_ROUNDS: usize = 2;

/// The maximum number of bytes that a call has in flight, including [`RECORD_OVERHEAD`] for each
/// record.
const MAX_BYTES_IN_FLIGHT: usize = 4 << 20;

/// The fixed cost of a record (signature checks and index entries), expressed in bytes.
const RECORD_OVERHEAD: usize = 1024;

/// Records that are hashed or checked between two yields to the runtime.
const CREATED_PER_YIELD: u64 = 32;

/// A running write of many records.
///
/// Each record of a full buffer has its outcome before the next record is taken. So a later value
/// of a key is either merged with an earlier value, or written after it.
pub(in crate::node) struct BulkWrite<'a> {
    node: &'a Node,
    options: PutOptions,
    buffered: Vec<Item>,
    buffered_bytes: usize,
    /// The positions of the pairs that a later pair of the same buffer replaces, by key.
    replaced: BTreeMap<Key, Vec<u64>>,
    backpressure: Backpressure,
    report: BatchReport,
}

/// The result of sending each of some records once.
#[derive(Default)]
struct Attempt {
    has_stored: bool,
    failed: Vec<(Item, NodeError)>,
}

impl<'a> BulkWrite<'a> {
    pub(in crate::node) async fn begin(
        node: &'a Node,
        options: PutOptions,
    ) -> Result<Self, NodeError> {
        // Wait for the join, because the size of a region depends on the size of the network. If
        // the join fails, the writes report the error.
        let _ = node.joined().await;
        node.before_write(options).await?;
        let has_majority = node.inner.engine.inspect(Kademlia::has_majority).await?;

        Ok(Self {
            node,
            options,
            buffered: Vec::new(),
            buffered_bytes: 0,
            replaced: BTreeMap::new(),
            backpressure: Backpressure::new(has_majority),
            report: BatchReport::default(),
        })
    }

    /// Adds a record, and writes the buffer if it is full. `expires` replaces the TTL of the
    /// options. `done` gets the outcomes of this record and of earlier records.
    pub(in crate::node) async fn push(
        &mut self,
        position: u64,
        key: Key,
        draft: Result<Draft, RecordError>,
        expires: Option<UnixTime>,
        done: &mut (impl FnMut(KeyOutcome<Stored>) + Send),
    ) -> Result<(), NodeError> {
        match draft {
            Ok(draft) => {
                let item = Item {
                    position,
                    key,
                    draft,
                    expires,
                    may_spread: false,
                };
                self.buffered_bytes += item.bytes();
                self.buffered.push(item);
            }
            Err(error) => {
                let outcome = Err(error.into());
                self.report.add(
                    KeyOutcome {
                        position,
                        key,
                        outcome,
                    },
                    done,
                )?;
            }
        }

        if self.buffered.len() == MAX_BUFFERED || self.buffered_bytes >= MAX_BUFFERED_BYTES {
            self.flush(done).await?;
        } else if position.is_multiple_of(CREATED_PER_YIELD) {
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// Runs the reads that records depend on, and returns their results in order. They wait for busy
    /// nodes as the writes do.
    pub(in crate::node) async fn read_first<T, F: Future<Output = Result<T, NodeError>>>(
        &mut self,
        count: usize,
        read: impl Fn(usize) -> F,
    ) -> Vec<Result<T, NodeError>> {
        let mut results = BTreeMap::new();
        let mut due = Vec::from_iter(0..count);
        while !due.is_empty() {
            let attempt = join_all(due.iter().map(|&index| read(index))).await;
            let has_read = attempt.iter().any(Result::is_ok);
            self.backpressure.on_attempt(has_read);
            results.extend(due.iter().copied().zip(attempt));

            let should_retry = |error| self.backpressure.should_retry(self.node, error);
            due.retain(|index| results[index].as_ref().is_err_and(should_retry));
            if !due.is_empty() {
                self.backpressure.pause().await;
            }
        }
        results.into_values().collect()
    }

    /// Writes the remaining records.
    pub(in crate::node) async fn finish(
        mut self,
        done: &mut (impl FnMut(KeyOutcome<Stored>) + Send),
    ) -> Result<BatchReport, NodeError> {
        self.flush(done).await?;
        Ok(self.report)
    }

    /// Sends the buffered records until each of them is stored, or has failed for good.
    async fn flush(
        &mut self,
        done: &mut (impl FnMut(KeyOutcome<Stored>) + Send),
    ) -> Result<(), NodeError> {
        let mut items = mem::take(&mut self.buffered);
        self.buffered_bytes = 0;
        self.replaced = remove_replaced(&mut items);

        loop {
            let attempt = self.send(mem::take(&mut items), done).await?;
            self.backpressure.on_attempt(attempt.has_stored);

            for (mut item, error) in attempt.failed {
                item.may_spread |= matches!(error, NodeError::Unconfirmed(_));
                if self.backpressure.should_retry(self.node, &error) {
                    items.push(item);
                } else if item.may_spread {
                    self.end(&item, Err(error.unconfirmed()), done)?;
                } else {
                    self.end(&item, Err(error), done)?;
                }
            }

            if items.is_empty() {
                return Ok(());
            }
            tracing::debug!(records = items.len(), "a bulk write waits for busy nodes");
            self.backpressure.pause().await;
        }
    }

    /// Groups records into batches by region, and writes the batches concurrently. Reports the
    /// records that are stored.
    async fn send(
        &mut self,
        items: Vec<Item>,
        done: &mut (impl FnMut(KeyOutcome<Stored>) + Send),
    ) -> Result<Attempt, NodeError> {
        let node = self.node;
        let options = self.options;
        let parallel = node.inner.config.max_queries.max(1);
        let region_bits = node.region_bits().await?;
        let batches = if items.len() <= SINGLE_ROUNDS * parallel {
            // With the longest prefix, each key gets a query of its own.
            batches(items, MAX_PREFIX_BITS, MAX_BULK)
        } else if region_bits == 0 {
            // The whole network is one region, so every node gets every record. A batch sends each
            // node one STORE at a time, so use batches that fit into a single STORE.
            batches(items, region_bits, MAX_RECORDS)
        } else {
            batches(items, region_bits, MAX_BULK)
        };

        let window = &Semaphore::new(MAX_BYTES_IN_FLIGHT);
        let mut writes = stream::iter(batches)
            .map(|batch| async move {
                let written = write_batch(node, &batch, options, window).await;
                (batch, written)
            })
            .buffer_unordered(parallel);

        let mut attempt = Attempt::default();
        while let Some((batch, written)) = writes.next().await {
            let (query, written, stats) = written?;
            self.report.count_queries(written.queries, stats.requests);

            for (item, result) in batch.into_iter().zip(written.results) {
                match result {
                    Ok(written) => {
                        attempt.has_stored = true;
                        self.end(&item, Ok(Stored::new(written, query, stats)), done)?;
                    }
                    Err(error) => {
                        let error = node.write_error(error.into(), item.draft.kind());
                        attempt.failed.push((item, error));
                    }
                }
            }
        }
        Ok(attempt)
    }

    /// Reports the outcome of a record. The pairs that it has replaced get the same outcome, marked
    /// as superseded.
    fn end(
        &mut self,
        item: &Item,
        outcome: Result<Stored, NodeError>,
        done: &mut impl FnMut(KeyOutcome<Stored>),
    ) -> Result<(), NodeError> {
        let last = KeyOutcome {
            position: item.position,
            key: item.key,
            outcome,
        };
        for position in self.replaced.remove(&item.key).unwrap_or_default() {
            let mut earlier = last.clone();
            earlier.position = position;
            if let Ok(stored) = &mut earlier.outcome {
                stored.is_superseded = true;
            }
            self.report.add(earlier, done)?;
        }
        self.report.add(last, done)
    }
}

/// Runs the query of one batch, once the window of bytes in flight has space for it.
async fn write_batch(
    node: &Node,
    batch: &[Item],
    mut options: PutOptions,
    window: &Semaphore,
) -> Result<(QueryId, WrittenMany<NodeAddress>, QueryStats), NodeError> {
    let bytes: usize = batch
        .iter()
        .map(|item| item.bytes() + RECORD_OVERHEAD)
        .sum();

    // Cap the request at the window size, or an oversized batch would wait forever. Acquiring
    // cannot fail, because the semaphore is never closed.
    let _permit = window
        .acquire_many(bytes.min(MAX_BYTES_IN_FLIGHT) as u32)
        .await;

    // A record that has expired while it waited still has to replace the earlier values of its
    // key, so it gets the shortest TTL.
    if let Some(expires) = batch.first().and_then(|item| item.expires) {
        options.ttl = Some(Duration::from_secs(expires.secs_since(node.now()).max(1)));
    }

    let command = Command::PutMany {
        drafts: batch.iter().map(|item| item.draft.clone()).collect(),
        options,
        writer: node.writer(),
    };
    node.inner.engine.query(command).await
}
