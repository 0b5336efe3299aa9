//! Extends the lifetimes of stored values by their keys, region by region.

use futures::stream::{self, StreamExt as _};
use kad_core::driver::MAX_BULK;
use kad_core::record::ReplicaClass;
use kad_core::replication::summary::Prefix;
use kad_core::{Command, Key, QueryError, UnixTime, outcome};

use super::many::PARALLEL_REGIONS;
use super::{CopyCount, Node, PutOptions};
use crate::NodeError;

/// The result of a renewal.
#[derive(Debug, Default)]
pub struct Renewed {
    /// The outcome for each distinct key, in any order.
    pub outcomes: Vec<(Key, Result<CopyCount, NodeError>)>,
    /// Requests sent to other nodes, without those of failed queries.
    pub requests: u64,
}

impl Node {
    /// Extends the lifetime of immutable values of one class. Holders that lack a value fetch it
    /// from the others. A key succeeds by the same rule as a put with `options`.
    pub(crate) async fn renew(
        &self,
        mut keys: Vec<Key>,
        replicas: ReplicaClass,
        expiry: UnixTime,
        options: PutOptions,
    ) -> Result<Renewed, NodeError> {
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
            .map(|batch| self.renew_batch(batch, replicas, expiry, options))
            .buffer_unordered(PARALLEL_REGIONS);
        let mut all = Renewed::default();
        while let Some(renewed) = batches.next().await {
            all.outcomes.extend(renewed.outcomes);
            all.requests += renewed.requests;
        }
        Ok(all)
    }

    /// Repeats the query for keys that it has not tried. Each query settles at least its first key.
    async fn renew_batch(
        &self,
        mut keys: Vec<Key>,
        replicas: ReplicaClass,
        expiry: UnixTime,
        options: PutOptions,
    ) -> Renewed {
        let mut renewed = Renewed::default();
        while !keys.is_empty() {
            let asked = std::mem::take(&mut keys);
            let command = Command::Renew {
                keys: asked.clone(),
                replicas,
                expiry,
            };
            let (outcome::StoredMany { placements }, stats) =
                match self.inner.engine.ask(command).await {
                    Ok(result) => result,
                    Err(error) => {
                        renewed
                            .outcomes
                            .extend(asked.into_iter().map(|key| (key, Err(error.clone()))));
                        break;
                    }
                };
            renewed.requests += u64::from(stats.requests);
            for (position, (key, placement)) in asked.into_iter().zip(placements).enumerate() {
                if placement.needs_lookup && position > 0 {
                    keys.push(key);
                    continue;
                }
                let outcome = if placement.needs_lookup {
                    Err(QueryError::Unanswered.into())
                } else {
                    self.count_copies(&placement.stored, replicas, options)
                        .check(options.min_copies)
                };
                renewed.outcomes.push((key, outcome));
            }
        }
        renewed
    }
}
