//! Storing and reading many keys in one call.
//!
//! Keys that share a long enough prefix have the same replica set, and form a *region*. A bulk
//! write buffers records up to a memory limit, sorts them by key, and stores them region by region,
//! with one lookup followed by batched STORE requests. The more keys fall into one region, the more
//! requests this saves: 1,200 small values in a network of 150 nodes take 0.7 requests each,
//! instead of 24.

mod backpressure;
mod batches;
mod duplicates;
mod reads;
mod writes;

use kad_core::operation::Draft;
use kad_core::{Key, RecordError, UnixTime};

pub(super) use self::reads::ReadKind;
pub(super) use self::writes::BulkWrite;
use super::{Node, PutOptions, Stored};
use crate::NodeError;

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
    /// When the record ends. It replaces the TTL in the options of the write.
    expires: Option<UnixTime>,
    /// Whether an earlier attempt has failed after the record was sent.
    may_spread: bool,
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

impl BatchReport {
    const fn count_queries(&mut self, queries: usize, requests: u32) {
        self.queries += queries as u64;
        self.requests += requests as u64;
    }

    /// Counts the outcome for one key, and passes it to `done`. Fails if the node has stopped,
    /// which aborts the whole call.
    fn add<T>(
        &mut self,
        one: KeyOutcome<T>,
        done: &mut impl FnMut(KeyOutcome<T>),
    ) -> Result<(), NodeError> {
        if let Err(error) = &one.outcome
            && matches!(error.reason(), NodeError::Stopped)
        {
            return Err(NodeError::Stopped);
        }

        self.keys += 1;
        self.failed += u64::from(one.outcome.is_err());
        done(one);
        Ok(())
    }
}

impl Node {
    /// Writes many records, and calls `done` with each outcome.
    pub(super) async fn put_drafts(
        &self,
        drafts: impl Iterator<Item = (Key, Result<Draft, RecordError>)> + Send,
        options: PutOptions,
        mut done: impl FnMut(KeyOutcome<Stored>) + Send,
    ) -> Result<BatchReport, NodeError> {
        let mut write = BulkWrite::begin(self, options).await?;
        for (position, (key, draft)) in (0..).zip(drafts) {
            write.push(position, key, draft, None, &mut done).await?;
        }
        write.finish(&mut done).await
    }

    /// The length of the prefix that the keys of a region share.
    pub(super) async fn region_bits(&self) -> Result<u8, NodeError> {
        self.inner
            .engine
            .inspect(|machine| machine.region_of(Key::default()).len())
            .await
    }
}
