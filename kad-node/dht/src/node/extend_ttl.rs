//! Extends the TTLs of stored values by their keys, region by region.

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
    /// Requests sent to other nodes, without those of failed queries.
    pub requests: u64,
}

/// Regions that are extended in parallel. Each has up to 2 k OFFERs in flight.
const PARALLEL_REGIONS: usize = 4;

impl Node {
    /// Extends the TTL of immutable values of one class. Holders that lack a value fetch it
    /// from the others. A key succeeds by the same rule as a put with `options`.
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

    /// Repeats the query for keys that it has not tried. Each query settles at least its first key.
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
