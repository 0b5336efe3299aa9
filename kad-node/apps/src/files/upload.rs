//! The lifetime of a file's records while it is stored.
//!
//! Nodes delete nothing before it expires, so a put that fails or is killed must not leave records
//! with the full lifetime. Records therefore get [`UPLOAD_LIFETIME`] at first, and are renewed by
//! key once all of them are stored.
//!
//! A long upload adds its own duration to that lifetime, and renews its records when half of the
//! lifetime is left. So the intervals grow, and all renewals together send each key a few times.

use std::time::Duration;

use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use kad_core::record::ReplicaClass;
use kad_core::replication::summary::UPLOAD_LIFETIME;
use kad_core::{Key, UnixTime};
use kad_dht::{CopyCount, PutOptions};
use tokio::time::Instant;

use super::chunk_store::{ChunkStore, get_with_retries, is_transient};
use super::{CHUNK_ATTEMPTS, Plan, PutFileError, tree};

/// Index nodes whose chunks are renewed together: about 16,000 keys, which take 0.5 MiB.
const INDEXES_PER_BATCH: usize = 2;

/// The stored records of an incomplete file. Takes 32 bytes of memory for each index node, which
/// covers 1.7 GB.
pub(super) struct Upload<'a, C> {
    chunks: &'a C,
    plan: Plan,
    options: PutOptions,
    started: Instant,
    /// The keys of the stored index nodes. Those of level 1 list the chunks.
    indexes: Vec<(u8, Key)>,
    /// When the next renewal is due.
    pub(super) due: Instant,
    /// Requests that renewals have sent to other nodes.
    pub(super) requests: u64,
}

/// The copies of a number of records.
#[derive(Debug, Default)]
pub(super) struct Tally {
    /// The copies of an incomplete record if there is one, and of the record with the fewest copies
    /// among those.
    pub(super) weakest: CopyCount,
    pub(super) min: usize,
    pub(super) sum: usize,
    pub(super) records: usize,
}

impl Tally {
    pub(super) fn add(&mut self, copies: CopyCount) {
        let rank = |count: &CopyCount| (count.is_complete(), count.counted(), count.copies);
        let is_first = self.records == 0;
        if is_first || rank(&copies) < rank(&self.weakest) {
            self.weakest = copies;
        }
        if is_first || copies.copies < self.min {
            self.min = copies.copies;
        }
        self.sum += copies.copies;
        self.records += 1;
    }
}

impl<'a, C: ChunkStore> Upload<'a, C> {
    pub(super) fn new(chunks: &'a C, plan: Plan, options: PutOptions) -> Self {
        let started = Instant::now();
        Self {
            chunks,
            plan,
            options,
            started,
            indexes: Vec::new(),
            due: started + UPLOAD_LIFETIME / 2,
            requests: 0,
        }
    }

    /// Whether records get a shorter lifetime at first.
    pub(super) fn is_provisional(&self) -> bool {
        self.options.ttl > UPLOAD_LIFETIME
    }

    /// The options for a record of the incomplete file.
    pub(super) fn provisional_options(&self) -> PutOptions {
        let put = self.options;
        if self.is_provisional() {
            put.ttl(put.ttl.min(UPLOAD_LIFETIME + self.started.elapsed()))
        } else {
            put
        }
    }

    pub(super) fn add_index(&mut self, level: u8, key: Key) {
        self.indexes.push((level, key));
    }

    /// Renews the stored index nodes, their chunks, and the chunks that no stored index node lists
    /// yet.
    pub(super) async fn renew(
        &mut self,
        unindexed: Vec<Key>,
        ttl: Duration,
    ) -> Result<Tally, PutFileError> {
        let expiry = self.chunks.environment().now() + ttl;
        let replicas = ReplicaClass::Chunk;
        self.due = Instant::now() + ttl / 2;
        let mut tally = Tally::default();
        let indexes = self.indexes.iter().map(|&(_, key)| key).collect();
        self.renew_keys(indexes, ReplicaClass::All, expiry, &mut tally)
            .await?;
        let lowest = self.indexes.iter().filter(|(level, _)| *level == 1);
        let lowest: Vec<Key> = lowest.map(|&(_, key)| key).collect();
        for indexes in lowest.chunks(INDEXES_PER_BATCH) {
            let keys = stream::iter(indexes.to_vec()).map(|index| self.read_keys(index));
            let keys = keys
                .buffer_unordered(self.plan.parallel)
                .try_concat()
                .await?;
            self.renew_keys(keys, replicas, expiry, &mut tally).await?;
        }
        self.renew_keys(unindexed, replicas, expiry, &mut tally)
            .await?;
        Ok(tally)
    }

    /// Gives all records their full lifetime. `last_indexes` are the index nodes that the end of
    /// the file completed, children before parents, so the root lives long only if all other
    /// records do.
    pub(super) async fn finish(
        &mut self,
        unindexed: Vec<Key>,
        last_indexes: Vec<Key>,
    ) -> Result<Tally, PutFileError> {
        let ttl = self.options.ttl;
        let expiry = self.chunks.environment().now() + ttl;
        let mut tally = self.renew(unindexed, ttl).await?;
        for key in last_indexes {
            self.renew_keys(vec![key], ReplicaClass::All, expiry, &mut tally)
                .await?;
        }
        Ok(tally)
    }

    /// The keys that a stored index node lists.
    async fn read_keys(&self, index: Key) -> Result<Vec<Key>, PutFileError> {
        let found = get_with_retries(self.chunks, index, true, self.plan.retry_delay).await;
        let found = found.map_err(|source| PutFileError::Renewal { key: index, source })?;
        let keys = found.and_then(|value| tree::keys(&value.bytes, self.plan.limits));
        keys.ok_or(PutFileError::Lost { key: index })
    }

    /// Renews values, each with up to [`CHUNK_ATTEMPTS`] attempts.
    async fn renew_keys(
        &mut self,
        mut keys: Vec<Key>,
        replicas: ReplicaClass,
        expiry: UnixTime,
        tally: &mut Tally,
    ) -> Result<(), PutFileError> {
        let mut attempt = 1;
        let mut delay = self.plan.retry_delay;
        while let Some(&key) = keys.first() {
            let renewing =
                self.chunks
                    .renew(std::mem::take(&mut keys), replicas, expiry, self.options);
            let renewed = renewing
                .await
                .map_err(|source| PutFileError::Renewal { key, source })?;
            self.requests += renewed.requests;
            for (key, outcome) in renewed.outcomes {
                match outcome {
                    // A node that missed the value may have been too busy to fetch it.
                    Ok(copies)
                        if attempt < CHUNK_ATTEMPTS
                            && !copies.is_complete()
                            && copies.failing > 0 =>
                    {
                        keys.push(key);
                    }
                    Ok(copies) => tally.add(copies),
                    Err(error) if attempt < CHUNK_ATTEMPTS && is_transient(&error) => {
                        keys.push(key);
                    }
                    Err(source) => return Err(PutFileError::Renewal { key, source }),
                }
            }
            if !keys.is_empty() {
                tokio::time::sleep(delay).await;
            }
            attempt += 1;
            delay *= 2;
        }
        Ok(())
    }
}
