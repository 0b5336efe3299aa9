//! Extends the TTLs of stored immutable values by sending only their keys.
//!
//! As in a bulk write (`many.rs`), the keys are grouped into regions that share a lookup.

use futures::stream::{self, StreamExt as _};
use kad_core::driver::MAX_BULK;
use kad_core::record::ReplicaClass;
use kad_core::replication::summary::Prefix;
use kad_core::{Command, Key, QueryError, UnixTime, outcome};

use super::{Node, PutOptions, ReplicaCount};
use crate::NodeError;

/// The result of a TTL extension.
#[derive(Debug, Default)]
pub struct Extended {
    /// The outcome for each distinct key, in any order.
    pub outcomes: Vec<(Key, Result<ReplicaCount, NodeError>)>,
    /// Requests sent to other nodes, excluding the requests of failed queries.
    pub requests: u64,
}

/// The number of regions that are extended concurrently. Each has up to `2 * k` OFFER requests in
/// flight.
const PARALLEL_REGIONS: usize = 4;

impl Node {
    /// Extends the TTLs of immutable values of one replica class. A holder that lacks a value
    /// fetches it from the other holders. Each key needs the same quorum as a put with `options`.
    pub(crate) async fn extend_ttl(
        &self,
        mut keys: Vec<Key>,
        replicas: ReplicaClass,
        expiry: UnixTime,
        options: PutOptions,
    ) -> Result<Extended, NodeError> {
        keys.sort_unstable();
        keys.dedup();

        let bits = self.region_bits().await?;
        let region = |key: &Key| Prefix::new(key.to_limbs()[0], bits);
        let regions = keys.chunk_by(|one, other| region(one) == region(other));
        let batches: Vec<Vec<Key>> = regions
            .flat_map(|keys| keys.chunks(MAX_BULK))
            .map(Vec::from)
            .collect();

        let mut batches = stream::iter(batches)
            .map(|batch| self.extend_batch(batch, replicas, expiry, options))
            .buffer_unordered(PARALLEL_REGIONS);

        let mut all = Extended::default();
        while let Some(extended) = batches.next().await {
            all.outcomes.extend(extended.outcomes);
            all.requests += extended.requests;
        }
        Ok(all)
    }

    /// Extends the TTLs of keys in one region, repeating the query for any keys that it skipped.
    async fn extend_batch(
        &self,
        mut keys: Vec<Key>,
        replicas: ReplicaClass,
        expiry: UnixTime,
        options: PutOptions,
    ) -> Extended {
        let mut extended = Extended::default();
        while !keys.is_empty() {
            let asked = std::mem::take(&mut keys);
            let command = Command::ExtendTtl {
                keys: asked.clone(),
                replicas,
                expiry,
                quorum: options.quorum,
            };
            let (outcome::StoredMany { placements }, stats) =
                match self.inner.engine.ask(command).await {
                    Ok(result) => result,
                    Err(error) => {
                        extended
                            .outcomes
                            .extend(asked.into_iter().map(|key| (key, Err(error.clone()))));
                        break;
                    }
                };
            extended.requests += u64::from(stats.requests);

            for (position, (key, placement)) in asked.into_iter().zip(placements).enumerate() {
                // Retry a skipped key in the next query. The first key is never retried, which
                // guarantees that the loop ends.
                if placement.needs_lookup && position > 0 {
                    keys.push(key);
                    continue;
                }

                let outcome = if placement.needs_lookup {
                    Err(QueryError::Unanswered.into())
                } else {
                    let limit = self.inner.config.replicas(options.replication_factor);
                    let count = placement.stored.count.limited_to(limit);
                    match count.check(options.quorum) {
                        Ok(()) => Ok(count),
                        Err(shortfall) => Err(NodeError::QuorumNotMet {
                            shortfall,
                            stale: None,
                            replicas: Some(Box::new(count)),
                        }),
                    }
                };
                extended.outcomes.push((key, outcome));
            }
        }
        extended
    }
}
