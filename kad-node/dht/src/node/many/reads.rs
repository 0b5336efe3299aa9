//! Reading many keys in one call.
//!
//! Reads only run concurrently, and share no lookups. The read of an immutable value takes two to
//! four requests, while a lookup of a whole region takes forty. In simulations of 150 and 1,000
//! nodes, reads in the order of the keys took 3.3 and 2.3 requests each, and 3.6 and 2.2 in random
//! order.

use kad_core::outcome::{Found, QueryStats};
use kad_core::{Key, Kind, Read, RecordError};
use kad_net::quic::NodeAddress;
use tokio::task::{JoinError, JoinSet};
use tracing::Instrument as _;

use super::{BatchReport, KeyOutcome};
use crate::NodeError;
use crate::node::{Node, ReadOptions};

/// How the records of one kind are read, and converted into the result `T` of a single read.
pub(in crate::node) struct ReadKind<T> {
    pub(in crate::node) kind: Kind,
    pub(in crate::node) read: Read,
    pub(in crate::node) convert: fn(&Node, Found<NodeAddress>, QueryStats) -> T,
}

impl Node {
    /// Reads many keys, and calls `done` with each outcome as it arrives. Each key comes with the
    /// result of its validation.
    pub(in crate::node) async fn read_many<T>(
        &self,
        keys: impl Iterator<Item = (Key, Result<(), RecordError>)> + Send,
        ReadKind {
            kind,
            read,
            convert,
        }: ReadKind<T>,
        options: ReadOptions,
        mut done: impl FnMut(KeyOutcome<T>) + Send,
    ) -> Result<BatchReport, NodeError> {
        let window = self.inner.config.max_queries.max(1);
        let mut keys = (0..).zip(keys).fuse();
        let mut report = BatchReport::default();

        // Each read is a task, so a call that is not polled keeps no permits from other calls.
        let mut reads = JoinSet::new();
        loop {
            for (position, (key, validity)) in keys.by_ref().take(window - reads.len()) {
                let node = self.clone();
                let reading = async move {
                    if let Err(error) = validity {
                        return (position, key, Err(error.into()));
                    }
                    let _permit = node.inner.bulk_reads.acquire().await;
                    (position, key, node.find(key, kind, read, options).await)
                };
                reads.spawn(reading.in_current_span());
            }

            let Some(ended) = reads.join_next().await else {
                return Ok(report);
            };
            let (position, key, found) = ended.map_err(task_error)?;
            report.count_queries(1, found.as_ref().map_or(0, |(_, stats)| stats.requests));
            let outcome = found.map(|(found, stats)| convert(self, found, stats));
            report.add(
                KeyOutcome {
                    position,
                    key,
                    outcome,
                },
                &mut done,
            )?;
        }
    }
}

fn task_error(error: JoinError) -> NodeError {
    if error.is_panic() {
        NodeError::Panicked(error.to_string())
    } else {
        NodeError::Stopped
    }
}
