//! Fetches the records of a file: index nodes, and stripes of chunks, which it restores from parity
//! if necessary.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use kad_core::Key;
use kad_core::record::{Content, immutable_key};
use kad_dht::NodeError;
use kad_dht::unstable::Environment;

use super::chunk_store::{ChunkStore, FoundChunk, get_with_retries, is_transient};
use super::code::shard_length;
use super::tree::{Position, Shape, Stripe, TreeReader};
use super::window::Window;
use super::{ErasureCode, GetFileError, Plan, Totals};

/// Fetches the records of one file, with at most `plan.parallel` operations in flight.
pub(super) struct Fetcher<'a, C> {
    pub(super) chunks: &'a C,
    pub(super) plan: Plan,
    pub(super) maintenance: Option<Maintenance>,
    /// Limits the operations in flight. It is fair, so records come in the order of the file.
    pub(super) window: Arc<Window>,
}

/// What happens to records after they are fetched, with the time to live of new replicas.
#[derive(Debug, Clone, Copy)]
pub(super) enum Maintenance {
    /// Records with too few replicas are stored again.
    Repair(Duration),
    /// Records with too few replicas are stored again, and all records are pinned.
    Pin(Duration),
}

/// A stripe of which all data chunks were fetched or restored.
#[derive(Debug)]
pub(super) struct FetchedStripe {
    /// Its data chunks, verified against their keys. Empty if the stripe was skipped because it is
    /// already pinned.
    pub(super) chunks: Vec<(Key, Bytes)>,
    pub(super) totals: Totals,
}

/// The shards of a stripe that were found so far.
struct Shards<'s> {
    shape: Shape,
    stripe: &'s Stripe,
    /// Data chunks, then parity chunks.
    found: Vec<Option<Bytes>>,
    /// The last lookup that failed, as opposed to one that found nothing.
    last_error: Option<(Key, NodeError)>,
    totals: Totals,
}

impl<'a, C: ChunkStore> Fetcher<'a, C> {
    pub(super) fn new(chunks: &'a C, plan: Plan, maintenance: Option<Maintenance>) -> Self {
        Self {
            chunks,
            plan,
            maintenance,
            window: Arc::new(Window::new(plan.parallel)),
        }
    }

    /// Fetches an index node and maintains its replicas if requested.
    pub(super) async fn index(&self, at: Position) -> Result<(Key, Bytes, Totals), GetFileError> {
        let key = at.key;
        let offset = at.offset;
        let level = at.level;
        let value = (self.get(key, true).await)
            .map_err(|source| GetFileError::Lookup {
                offset,
                key,
                source,
            })?
            .ok_or(GetFileError::MissingIndex { level, offset, key })?;
        if value.content != Content::Index {
            return Err(GetFileError::NoIndex { level, offset, key });
        }
        let totals = self.finish_record(&value).await;
        Ok((key, value.bytes, totals))
    }

    /// Fetches the index node that a reader has requested, and passes it to the reader.
    pub(super) async fn open_index(
        &self,
        tree: &mut TreeReader,
        at: Position,
    ) -> Result<Totals, GetFileError> {
        let (key, bytes, totals) = self.index(at).await?;
        tree.open(&bytes)
            .map_err(|source| GetFileError::BadIndex { key, source })?;
        Ok(totals)
    }

    /// Counts a fetched index node, or the only chunk of a file, and maintains its replicas if
    /// requested.
    pub(super) async fn finish_record(&self, value: &FoundChunk) -> Totals {
        let mut totals = Totals::default();
        match value.content {
            Content::Index => totals.indexes = 1,
            Content::Plain(_) => (totals.chunks, totals.bytes) = (1, value.bytes.len() as u64),
        }
        totals.add_lookup(value);
        totals.repair = self
            .maintain(value.content, &value.bytes, value.expires)
            .await;
        totals
    }

    /// Fetches the chunks of a stripe, restores missing ones, and maintains their replicas if
    /// requested.
    pub(super) async fn stripe(
        &self,
        shape: Shape,
        stripe: Stripe,
    ) -> Result<FetchedStripe, GetFileError> {
        let mut totals = Totals {
            bytes: stripe.data.iter().map(|position| position.length).sum(),
            chunks: stripe.data.len() as u64,
            parity: stripe.parity.len() as u64,
            ..Totals::default()
        };
        if matches!(self.maintenance, Some(Maintenance::Pin(_))) && self.is_pinned(&stripe).await {
            totals.repair.checked = stripe.len() as u64;
            let chunks = Vec::new();
            return Ok(FetchedStripe { chunks, totals });
        }
        let mut shards = Shards {
            shape,
            stripe: &stripe,
            found: vec![None; stripe.len()],
            last_error: None,
            totals,
        };
        match shape.format.code {
            None => self.fetch(&mut shards, 0..1, true).await?,
            Some(code) => self.fetch_enough(&mut shards, code).await?,
        }
        let mut totals = shards.totals;
        let data: Option<Vec<Bytes>> = shards.found.into_iter().take(stripe.data.len()).collect();
        let Some(data) = data else {
            let Position { key, offset, .. } = stripe.data[0];
            let index = offset / shape.chunk;
            return Err(GetFileError::MissingChunk { index, offset, key });
        };
        if self.maintenance.is_some() {
            let maintaining =
                self.maintain_stripe(shape.format, &stripe, data.clone(), totals.expires);
            totals.repair = maintaining.await;
        }
        let chunks = stripe.keys().into_iter().zip(data).collect();
        Ok(FetchedStripe { chunks, totals })
    }

    /// Looks up the data chunks once, then as many parity chunks as are missing, then all missing
    /// shards with retries, until there are enough. Fetching existing parity is faster than
    /// retrying for a chunk that is lost.
    async fn fetch_enough(
        &self,
        shards: &mut Shards<'_>,
        code: ErasureCode,
    ) -> Result<(), GetFileError> {
        let stripe = shards.stripe;
        let data = stripe.data.len();
        self.fetch(shards, 0..data, false).await?;
        let mut asked = data;
        while shards.needed() > 0 && asked < stripe.len() {
            let next = stripe.len().min(asked + shards.needed());
            self.fetch(shards, asked..next, false).await?;
            asked = next;
        }
        if shards.needed() > 0 {
            shards.last_error = None;
            self.fetch(shards, 0..stripe.len(), true).await?;
        }
        if shards.needed() == 0 {
            return shards.restore(code, self.chunks.environment()).await;
        }
        let offset = stripe.data[0].offset;
        Err(match shards.last_error.take() {
            Some((key, source)) => GetFileError::Lookup {
                offset,
                key,
                source,
            },
            None => GetFileError::LostStripe {
                stripe: stripe.number,
                offset,
                found: data - shards.needed(),
                needed: data,
            },
        })
    }

    /// Looks up the missing shards of a range in parallel, until there are enough to restore the
    /// stripe.
    async fn fetch(
        &self,
        shards: &mut Shards<'_>,
        range: Range<usize>,
        retry: bool,
    ) -> Result<(), GetFileError> {
        let mut lookups = FuturesUnordered::new();
        for index in range {
            if shards.found[index].is_none() {
                let key = shards.position(index).key;
                lookups.push(async move { (index, self.get(key, retry).await) });
            }
        }
        while shards.needed() > 0
            && let Some((index, result)) = lookups.next().await
        {
            shards.insert(index, result)?;
        }
        Ok(())
    }

    async fn get(&self, key: Key, retry: bool) -> Result<Option<FoundChunk>, NodeError> {
        if retry {
            self.window
                .run(get_with_retries(
                    self.chunks,
                    key,
                    true,
                    self.plan.retry_delay,
                ))
                .await
        } else {
            self.window.run(self.chunks.get(key)).await
        }
    }
}

impl Shards<'_> {
    /// Number of shards still needed to restore the stripe.
    fn needed(&self) -> usize {
        let found = self.found.iter().flatten().count();
        self.stripe.data.len().saturating_sub(found)
    }

    /// Key, offset and length of a shard. Parity chunks have the offset of their stripe.
    fn position(&self, index: usize) -> Position {
        let Stripe { data, parity, .. } = self.stripe;
        data.get(index).copied().unwrap_or_else(|| Position {
            key: parity[index - data.len()],
            length: shard_length(data[0].length as usize) as u64,
            ..data[0]
        })
    }

    /// Takes the result of the lookup of a shard, and checks its type and length.
    fn insert(
        &mut self,
        index: usize,
        result: Result<Option<FoundChunk>, NodeError>,
    ) -> Result<(), GetFileError> {
        let at = self.position(index);
        let key = at.key;
        let offset = at.offset;
        let value = match result {
            Ok(Some(value)) => value,
            Ok(None) => return Ok(()),
            // Other shards may restore this one. Without peers, they are in the local store.
            Err(error) if !self.stripe.parity.is_empty() && spares_other_shards(&error) => {
                self.last_error = Some((key, error));
                return Ok(());
            }
            Err(source) => {
                return Err(GetFileError::Lookup {
                    offset,
                    key,
                    source,
                });
            }
        };
        let found = match value.content {
            Content::Plain(_) if value.bytes.len() as u64 == at.length => {
                self.totals.add_lookup(&value);
                self.found[index] = Some(value.bytes);
                return Ok(());
            }
            _ if index >= self.stripe.data.len() => return Err(self.bad_parity()),
            Content::Plain(_) => format!("{} bytes", value.bytes.len()),
            Content::Index => "an index".to_owned(),
        };
        Err(GetFileError::WrongChunk {
            index: offset / self.shape.chunk,
            offset,
            key,
            expected: at.length,
            found,
        })
    }

    /// Restores the missing data chunks from the shards found.
    async fn restore(
        &mut self,
        code: ErasureCode,
        environment: &Environment,
    ) -> Result<(), GetFileError> {
        let data = &self.stripe.data;
        let count = data.len();
        let length = shard_length(data[0].length as usize);
        if self.found[..count].iter().all(Option::is_some) {
            return Ok(());
        }
        let found = self.found.clone();
        // This takes some milliseconds, which would block a thread of the runtime.
        let restoring = move || code.restore(&found[..count], &found[count..], length);
        let restored = environment.blocking(restoring).await.ok().flatten();
        for (index, mut bytes) in restored.ok_or_else(|| self.bad_parity())? {
            bytes.truncate(data[index].length as usize);
            if immutable_key(self.shape.format.chunks(), &bytes) != data[index].key {
                return Err(self.bad_parity());
            }
            self.found[index] = Some(bytes);
            self.totals.restored += 1;
        }
        Ok(())
    }

    fn bad_parity(&self) -> GetFileError {
        GetFileError::BadParity {
            stripe: self.stripe.number,
            offset: self.stripe.data[0].offset,
        }
    }
}

/// Whether other shards may be readable after the read of one shard has failed with this error.
fn spares_other_shards(error: &NodeError) -> bool {
    let is_local = matches!(error, NodeError::Store(_) | NodeError::Panicked(_));
    is_local || error.is_cut_off() || is_transient(error)
}
