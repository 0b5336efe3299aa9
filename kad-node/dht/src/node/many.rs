//! Storing and reading many keys in one call.
//!
//! Keys with the same prefix have the same holders. So records are collected up to a memory limit,
//! sorted by key, and stored region by region: one lookup for a region, then batches of STORE. The
//! more keys fall into one region, the more requests this saves: 1,200 small values in a network of
//! 150 nodes take 0.7 requests each, instead of 24.
//!
//! Reads only run in parallel. A read ends at the first holder, after two to four requests, while a
//! lookup of a whole region takes forty. In simulations of 150 and 1,000 nodes, reads in the order
//! of the keys took 3.3 and 2.3 requests each, and 3.6 and 2.2 in random order.

mod batches;

use std::collections::BTreeMap;

use futures::future::join_all;
use futures::stream::{self, StreamExt as _};
use kad_core::{Command, Key, Kind, Read, Record, RecordError, outcome};

use self::batches::batches;
use super::write::{MAX_BUFFERED, PendingWrite};
use super::{Node, Stored, Value, WriteOptions};
use crate::NodeError;

/// Bytes of records that a call holds in memory at a time: 500 of the largest values. Exceeded by
/// at most 32 records.
const MAX_BUFFERED_BYTES: usize = 32 << 20;

/// Regions that are stored in parallel. Each has up to 2 k STOREs in flight.
pub(super) const PARALLEL_REGIONS: usize = 4;

/// Writes and reads of single keys that run in parallel: a sixteenth of the queries that an
/// application can run.
const PARALLEL_KEYS: usize = 16;

/// Records that are created between two yields to the runtime, and validated concurrently. Signing
/// them takes a millisecond.
const CREATED_PER_YIELD: usize = 32;

/// The outcome for one of many keys.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct KeyOutcome<T> {
    /// The index of the key in the input, from 0.
    pub position: u64,
    /// The key.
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
    /// Requests sent to other nodes, without those of failed queries.
    pub requests: u64,
    /// Queries: regions, or parts of them, and keys that were stored or read alone.
    pub queries: u64,
}

/// A record with its index in the input.
type Numbered = (u64, Record);

/// The checked writes of the buffered records, by their indexes in the input.
type Pending<'a> = BTreeMap<u64, PendingWrite<'a>>;

/// Removes the write of a buffered record.
fn take<'a>(pending: &mut Pending<'a>, position: u64) -> PendingWrite<'a> {
    pending
        .remove(&position)
        .expect("each buffered record has a write, which is finished once")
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

    fn count_query(&mut self, requests: u32) {
        self.report.queries += 1;
        self.report.requests += u64::from(requests);
    }

    /// Fails if the node has stopped, which ends the whole call.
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
        self.report.keys += 1;
        self.report.failed += u64::from(outcome.is_err());
        (self.done)(KeyOutcome {
            position,
            key,
            outcome,
        });
        Ok(())
    }
}

impl Node {
    /// Reads many values by their hashes, and calls `done` for each as it arrives.
    pub(super) async fn read_many(
        &self,
        keys: impl IntoIterator<Item = Key, IntoIter: Send> + Send,
        done: impl FnMut(KeyOutcome<Option<Value>>) + Send,
    ) -> Result<BatchReport, NodeError> {
        let mut reads = stream::iter((0..).zip(keys))
            .map(|(position, key)| async move {
                (
                    position,
                    key,
                    self.find(key, Kind::Immutable, Read::First).await,
                )
            })
            .buffer_unordered(PARALLEL_KEYS);
        let mut reporter = Reporter::new(done);
        while let Some((position, key, found)) = reads.next().await {
            reporter.count_query(found.as_ref().map_or(0, |(_, stats)| stats.requests));
            let value = found.map(|(found, stats)| Value::of(&found.records, stats));
            reporter.add(position, key, value)?;
        }
        Ok(reporter.report)
    }

    pub(super) async fn store_many(
        &self,
        records: impl Iterator<Item = (Key, Result<Record, RecordError>)> + Send,
        options: WriteOptions,
        done: impl FnMut(KeyOutcome<Stored>) + Send,
    ) -> Result<BatchReport, NodeError> {
        options.check()?;
        // Regions depend on the size of the network. If joining fails, so do the queries.
        let _ = self.joined().await;
        let mut records = (0..).zip(records);
        let mut reporter = Reporter::new(done);
        loop {
            let mut buffered = Vec::new();
            let mut pending = Pending::new();
            let mut bytes = 0;
            while buffered.len() < MAX_BUFFERED && bytes < MAX_BUFFERED_BYTES {
                let limit = CREATED_PER_YIELD.min(MAX_BUFFERED - buffered.len());
                let created = Vec::from_iter(records.by_ref().take(limit));
                if created.is_empty() {
                    break;
                }
                let check = |(position, (key, record)): (
                    u64,
                    (Key, Result<Record, RecordError>),
                )| async move {
                    let checked = async {
                        let record = record?;
                        Ok((self.check_record(&record, options).await?, record))
                    };
                    (position, key, checked.await)
                };
                for (position, key, checked) in join_all(created.into_iter().map(check)).await {
                    match checked {
                        Ok((write, record)) => {
                            bytes += record.as_bytes().len();
                            buffered.push((position, record));
                            pending.insert(position, write);
                        }
                        Err(error) => reporter.add(position, key, Err(error))?,
                    }
                }
                tokio::task::yield_now().await;
            }
            if buffered.is_empty() {
                return Ok(reporter.report);
            }
            let rest = self
                .store_by_region(buffered, &mut pending, options, &mut reporter)
                .await?;
            self.store_singly(rest, &mut pending, options, &mut reporter)
                .await?;
        }
    }

    /// The length of the prefix that the keys of a region share.
    pub(super) async fn region_bits(&self) -> Result<u8, NodeError> {
        self.inner
            .engine
            .inspect(|machine| machine.region_of(Key::default()).len())
            .await
    }

    /// Stores records in batches, some in parallel. Returns those that need lookups of their own.
    async fn store_by_region(
        &self,
        records: Vec<Numbered>,
        pending: &mut Pending<'_>,
        options: WriteOptions,
        reporter: &mut Reporter<impl FnMut(KeyOutcome<Stored>) + Send>,
    ) -> Result<Vec<Numbered>, NodeError> {
        let mut queries = stream::iter(batches(records, self.region_bits().await?))
            .map(|batch| async move {
                let records = batch.iter().map(|(_, record)| record.clone()).collect();
                let republish = options.republish;
                (
                    batch,
                    self.inner
                        .engine
                        .query(Command::StoreMany { records, republish })
                        .await,
                )
            })
            .buffer_unordered(PARALLEL_REGIONS);
        let mut rest = Vec::new();
        while let Some((batch, result)) = queries.next().await {
            reporter.count_query(result.as_ref().map_or(0, |(.., stats)| stats.requests));
            let (query, outcome::StoredMany { placements }, stats) = match result {
                Ok(result) => result,
                Err(error) => {
                    let error = self.write_error(error);
                    for (position, record) in batch {
                        let failed = take(pending, position).finish(Err(error.clone())).await;
                        reporter.add(position, record.key(), failed)?;
                    }
                    continue;
                }
            };
            for ((position, record), placement) in batch.into_iter().zip(placements) {
                if placement.needs_lookup {
                    rest.push((position, record));
                } else {
                    let written =
                        self.write_outcome(&record, options, placement.stored, query, stats);
                    let stored = take(pending, position).finish(written.check()).await;
                    reporter.add(position, record.key(), stored)?;
                }
            }
        }
        Ok(rest)
    }

    async fn store_singly(
        &self,
        records: Vec<Numbered>,
        pending: &mut Pending<'_>,
        options: WriteOptions,
        reporter: &mut Reporter<impl FnMut(KeyOutcome<Stored>) + Send>,
    ) -> Result<(), NodeError> {
        let options = options.wait_for_all(true);
        let mut writes = stream::iter(records)
            .map(|(position, record)| {
                let write = take(pending, position);
                async move {
                    let written = self.send_write(&record, None, options).await;
                    let stored = written.and_then(|written| written.check());
                    (position, record.key(), write.finish(stored).await)
                }
            })
            .buffer_unordered(PARALLEL_KEYS);
        while let Some((position, key, stored)) = writes.next().await {
            reporter.count_query(stored.as_ref().map_or(0, |stored| stored.stats.requests));
            reporter.add(position, key, stored)?;
        }
        Ok(())
    }
}
