//! The TTL of a file's records while it is stored.
//!
//! Nodes delete nothing before it expires, so a put that fails or is killed must not leave records
//! with the full TTL. Records therefore get [`UPLOAD_TTL`] at first, and are extended by
//! key once all of them are stored.
//!
//! A long upload adds its own duration to that TTL, and extends its records when half of the
//! TTL is left. So the intervals grow, and all TTL extensions together send each key a few times.

use std::time::Duration;

use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use kad_core::record::ReplicaClass;
use kad_core::replication::summary::UPLOAD_TTL;
use kad_core::{Key, UnixTime};
use kad_dht::ReplicaCount;
use kad_dht::unstable::PutOptions;
use tokio::time::Instant;

use super::chunk_store::{ChunkStore, get_with_retries, is_transient};
use super::{CHUNK_ATTEMPTS, Plan, PutFileError, tree};

/// Index nodes whose chunks are extended together: about 16,000 keys, which take 0.5 MiB.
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
    /// When the next TTL extension is due.
    pub(super) due: Instant,
    /// Requests that TTL extensions have sent to other nodes.
    pub(super) requests: u64,
}

/// The replicas of a number of records.
#[derive(Debug, Default)]
pub(super) struct Tally {
    /// The replicas of an incomplete record if there is one, and of the record with the fewest
    /// replicas among those.
    pub(super) weakest: ReplicaCount,
    pub(super) min: usize,
    pub(super) sum: usize,
    pub(super) records: usize,
}

impl Tally {
    pub(super) fn add(&mut self, replicas: ReplicaCount) {
        let rank = |count: &ReplicaCount| (count.is_complete(), count.counted(), count.replicas);
        let is_first = self.records == 0;
        if is_first || rank(&replicas) < rank(&self.weakest) {
            self.weakest = replicas;
        }
        if is_first || replicas.replicas < self.min {
            self.min = replicas.replicas;
        }
        self.sum += replicas.replicas;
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
            due: started + UPLOAD_TTL / 2,
            requests: 0,
        }
    }

    /// Whether records get a shorter TTL at first.
    pub(super) fn is_provisional(&self) -> bool {
        self.options.ttl_or_default() > UPLOAD_TTL
    }

    /// The options for a record of the incomplete file.
    pub(super) fn provisional_options(&self) -> PutOptions {
        let put = self.options;
        if self.is_provisional() {
            put.ttl(
                put.ttl_or_default()
                    .min(UPLOAD_TTL + self.started.elapsed()),
            )
        } else {
            put
        }
    }

    pub(super) fn add_index(&mut self, level: u8, key: Key) {
        self.indexes.push((level, key));
    }

    /// Extends the stored index nodes, their chunks, and the chunks that no stored index node lists
    /// yet.
    pub(super) async fn extend_ttl(
        &mut self,
        unindexed: Vec<Key>,
        ttl: Duration,
    ) -> Result<Tally, PutFileError> {
        let expiry = self.chunks.environment().now() + ttl;
        let replicas = ReplicaClass::Chunk;
        self.due = Instant::now() + ttl / 2;
        let mut tally = Tally::default();
        let indexes = self.indexes.iter().map(|&(_, key)| key).collect();
        self.extend_keys(indexes, ReplicaClass::All, expiry, &mut tally)
            .await?;
        let lowest = self.indexes.iter().filter(|(level, _)| *level == 1);
        let lowest: Vec<Key> = lowest.map(|&(_, key)| key).collect();
        for indexes in lowest.chunks(INDEXES_PER_BATCH) {
            let keys = stream::iter(indexes.to_vec()).map(|index| self.read_keys(index));
            let keys = keys
                .buffer_unordered(self.plan.parallel)
                .try_concat()
                .await?;
            self.extend_keys(keys, replicas, expiry, &mut tally).await?;
        }
        self.extend_keys(unindexed, replicas, expiry, &mut tally)
            .await?;
        Ok(tally)
    }

    /// Gives all records their full TTL. `last_indexes` are the index nodes that the end of
    /// the file completed, children before parents, so the root lives long only if all other
    /// records do.
    pub(super) async fn finish(
        &mut self,
        unindexed: Vec<Key>,
        last_indexes: Vec<Key>,
    ) -> Result<Tally, PutFileError> {
        let ttl = self.options.ttl_or_default();
        let expiry = self.chunks.environment().now() + ttl;
        let mut tally = self.extend_ttl(unindexed, ttl).await?;
        for key in last_indexes {
            self.extend_keys(vec![key], ReplicaClass::All, expiry, &mut tally)
                .await?;
        }
        Ok(tally)
    }

    /// The keys that a stored index node lists.
    async fn read_keys(&self, index: Key) -> Result<Vec<Key>, PutFileError> {
        let found = get_with_retries(self.chunks, index, true, self.plan.retry_delay).await;
        let found = found.map_err(|source| PutFileError::Extension { key: index, source })?;
        let keys = found.and_then(|value| tree::keys(&value.bytes, self.plan.limits));
        keys.ok_or(PutFileError::Lost { key: index })
    }

    /// Extends values, each with up to [`CHUNK_ATTEMPTS`] attempts.
    async fn extend_keys(
        &mut self,
        mut keys: Vec<Key>,
        replicas: ReplicaClass,
        expiry: UnixTime,
        tally: &mut Tally,
    ) -> Result<(), PutFileError> {
        let mut attempt = 1;
        let mut delay = self.plan.retry_delay;
        while let Some(&key) = keys.first() {
            let extending =
                self.chunks
                    .extend_ttl(std::mem::take(&mut keys), replicas, expiry, self.options);
            let extended = extending
                .await
                .map_err(|source| PutFileError::Extension { key, source })?;
            self.requests += extended.requests;
            for (key, outcome) in extended.outcomes {
                match outcome {
                    // A node that missed the value may have been too busy to fetch it.
                    Ok(replicas)
                        if attempt < CHUNK_ATTEMPTS
                            && !replicas.is_complete()
                            && replicas.failing > 0 =>
                    {
                        keys.push(key);
                    }
                    Ok(replicas) => tally.add(replicas),
                    Err(error) if attempt < CHUNK_ATTEMPTS && is_transient(&error) => {
                        keys.push(key);
                    }
                    Err(source) => return Err(PutFileError::Extension { key, source }),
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
