//! Storing and reading many keys in one call.
//!
//! Keys that share a long enough prefix have the same replica set, and form a *region*. A bulk
//! write buffers records up to a memory limit, sorts them by key, and stores them region by region,
//! with one lookup followed by batched STORE requests. The more keys fall into one region, the more
//! requests this saves: 1,200 small values in a network of 150 nodes take 0.7 requests each,
//! instead of 24.

mod batches;
mod duplicates;
mod reads;

use futures::stream::{self, StreamExt as _};
use kad_core::driver::MAX_BULK;
use kad_core::operation::Draft;
use kad_core::outcome::WrittenMany;
use kad_core::protocol::MAX_RECORDS;
use kad_core::replication::summary::MAX_PREFIX_BITS;
use kad_core::{Command, Key, RecordError};
use tokio::sync::Semaphore;

use self::batches::batches;
pub(super) use self::reads::ReadKind;
use super::{Node, PutOptions, Stored};
use crate::NodeError;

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

/// The outcome for one of many keys.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct KeyOutcome<T> {
    /// The index of the key in the input, from 0.
    pub position: u64,
    /// The key in the DHT. For a pair or a typed record, it is the hash of the given key.
    pub key: Key,
    /// The outcome, as for a single key.
    pub outcome: Result<T, NodeError>,
}

/// Totals over many keys.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct BatchReport {
    /// Number of keys in the input.
    pub keys: u64,
    /// Keys whose outcome was an error.
    pub failed: u64,
    /// Requests sent to other nodes, excluding the requests of failed queries.
    pub requests: u64,
    /// The number of queries. Each query covers a region, part of a region, or a single key.
    pub queries: u64,
}

/// A record of the input.
#[derive(Debug)]
struct Item {
    position: u64,
    key: Key,
    draft: Draft,
}

impl Item {
    fn bytes(&self) -> usize {
        let value_bytes = self.draft.value().map_or(0, <[u8]>::len);
        match &self.draft {
            Draft::Pair { key, .. } => key.len() + value_bytes,
            _ => value_bytes,
        }
    }
}

/// Counts outcomes, and passes them to the caller.
struct Reporter<F> {
    report: BatchReport,
    done: F,
}

impl<F> Reporter<F> {
    fn new(done: F) -> Self {
        let report = BatchReport::default();
        Self { report, done }
    }

    fn count_queries(&mut self, queries: usize, requests: u32) {
        self.report.queries += queries as u64;
        self.report.requests += u64::from(requests);
    }

    /// Reports the outcome for one key. Fails if the node has stopped, which aborts the whole call.
    fn add<T>(
        &mut self,
        position: u64,
        key: Key,
        outcome: Result<T, NodeError>,
    ) -> Result<(), NodeError>
    where
        F: FnMut(KeyOutcome<T>),
    {
        if outcome
            .as_ref()
            .is_err_and(|error| matches!(error.reason(), NodeError::Stopped))
        {
            return Err(NodeError::Stopped);
        }

        self.pass_on(KeyOutcome {
            position,
            key,
            outcome,
        });
        Ok(())
    }

    fn pass_on<T>(&mut self, one: KeyOutcome<T>)
    where
        F: FnMut(KeyOutcome<T>),
    {
        self.report.keys += 1;
        self.report.failed += u64::from(one.outcome.is_err());
        (self.done)(one);
    }
}

impl Node {
    /// Writes many records, one buffer at a time, and calls `done` with each outcome.
    pub(super) async fn put_drafts(
        &self,
        drafts: impl Iterator<Item = (Key, Result<Draft, RecordError>)> + Send,
        options: PutOptions,
        done: impl FnMut(KeyOutcome<Stored>) + Send,
    ) -> Result<BatchReport, NodeError> {
        // Wait for the join, because the size of a region depends on the size of the network. If
        // the join fails, the writes report the error.
        let _ = self.joined().await;
        self.before_write(options).await?;

        let mut reporter = Reporter::new(done);
        let mut buffered = Vec::new();
        let mut bytes = 0;
        for (position, (key, draft)) in (0..).zip(drafts) {
            match draft {
                Ok(draft) => {
                    let item = Item {
                        position,
                        key,
                        draft,
                    };
                    bytes += item.bytes();
                    buffered.push(item);
                }
                Err(error) => reporter.add(position, key, Err(error.into()))?,
            }

            if buffered.len() == MAX_BUFFERED || bytes >= MAX_BUFFERED_BYTES {
                self.put_distinct(std::mem::take(&mut buffered), options, &mut reporter)
                    .await?;
                bytes = 0;
            } else if position.is_multiple_of(CREATED_PER_YIELD) {
                tokio::task::yield_now().await;
            }
        }

        self.put_distinct(buffered, options, &mut reporter).await?;
        Ok(reporter.report)
    }

    /// The length of the prefix that the keys of a region share.
    pub(super) async fn region_bits(&self) -> Result<u8, NodeError> {
        self.inner
            .engine
            .inspect(|machine| machine.region_of(Key::default()).len())
            .await
    }

    /// Groups records into batches by region, and writes the batches concurrently.
    async fn put_by_region(
        &self,
        items: Vec<Item>,
        options: PutOptions,
        reporter: &mut Reporter<impl FnMut(KeyOutcome<Stored>) + Send>,
    ) -> Result<(), NodeError> {
        let parallel = self.inner.config.max_queries.max(1);
        let region_bits = self.region_bits().await?;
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
                let bytes: usize = batch
                    .iter()
                    .map(|item| item.bytes() + RECORD_OVERHEAD)
                    .sum();

                // Cap the request at the window size, or an oversized batch would wait forever.
                // Acquiring cannot fail, because the semaphore is never closed.
                let _permit = window
                    .acquire_many(bytes.min(MAX_BYTES_IN_FLIGHT) as u32)
                    .await;

                let command = Command::PutMany {
                    drafts: batch.iter().map(|item| item.draft.clone()).collect(),
                    options,
                    writer: self.writer(),
                };
                (batch, self.inner.engine.query(command).await)
            })
            .buffer_unordered(parallel);

        while let Some((batch, written)) = writes.next().await {
            let (
                query,
                WrittenMany {
                    results, queries, ..
                },
                stats,
            ) = written?;
            reporter.count_queries(queries, stats.requests);

            for (item, result) in batch.into_iter().zip(results) {
                let outcome = match result {
                    Ok(written) => Ok(Stored::new(written, query, stats)),
                    Err(error) => Err(self.write_error(error.into(), item.draft.kind())),
                };
                reporter.add(item.position, item.key, outcome)?;
            }
        }
        Ok(())
    }
}
