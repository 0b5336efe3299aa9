//! Fetches the stripes of a file in order, several at a time. Repairing and pinning a file use it,
//! as they compute the parity of whole stripes.

use bytes::Bytes;
use futures::future::{BoxFuture, OptionFuture, ready};
use futures::stream::FuturesOrdered;
use futures::{FutureExt as _, StreamExt as _};
use kad_core::Key;
use kad_core::record::Content;

use super::chunk_store::{ChunkStore, FoundChunk, get_with_retries};
use super::fetcher::{FetchedStripe, Fetcher};
use super::tree::{IndexError, Shape, Step, TreeReader};
use super::{GetFileError, Plan, Totals};

/// The record with the key of a file: its topmost index node, or its only chunk.
pub(super) struct Root {
    pub(super) key: Key,
    pub(super) value: FoundChunk,
    /// `None` for a file of one chunk.
    pub(super) reader: Option<TreeReader>,
}

impl Root {
    pub(super) async fn fetch(
        chunks: &impl ChunkStore,
        plan: Plan,
        key: Key,
    ) -> Result<Self, GetFileError> {
        let offset = 0;
        let value = get_with_retries(chunks, key, false, plan.retry_delay)
            .await
            .map_err(|source| GetFileError::Lookup {
                offset,
                key,
                source,
            })?
            .ok_or(GetFileError::NotFound { key })?;
        let reader = match value.content {
            Content::Plain(_) => None,
            Content::Index => match TreeReader::new(&value.bytes, plan.limits) {
                Ok(reader) => Some(reader),
                Err(IndexError::MaxValueTooSmall) => return Err(GetFileError::MaxValueTooSmall),
                Err(source) => return Err(GetFileError::BadIndex { key, source }),
            },
        };
        Ok(Self { key, value, reader })
    }

    /// `None` for a file of one chunk.
    pub(super) fn shape(&self) -> Option<Shape> {
        self.reader.as_ref().map(|reader| reader.shape)
    }

    /// Bytes of all data chunks; for an encrypted file this is more than its size.
    pub(super) fn total(&self) -> u64 {
        let reader = self.reader.as_ref();
        reader.map_or(self.value.bytes.len() as u64, |reader| reader.total)
    }
}

/// Reads ahead of its caller. At most [`Plan::parallel`] chunks are held or in flight, rounded up
/// to whole stripes at both ends.
pub(super) struct Download<'a, C> {
    fetcher: &'a Fetcher<'a, C>,
    reader: Option<TreeReader>,
    stripes: FuturesOrdered<Fetching<'a, FetchedStripe>>,
    /// The index node that `reader` needs before it can name further stripes.
    index: Option<Fetching<'a, (Key, Bytes, Totals)>>,
    /// Sums over the index nodes fetched and the stripes returned so far.
    pub(super) totals: Totals,
}

type Fetching<'a, T> = BoxFuture<'a, Result<T, GetFileError>>;

impl<'a, C: ChunkStore> Download<'a, C> {
    /// Maintains the replicas of the root if requested.
    pub(super) async fn start(fetcher: &'a Fetcher<'a, C>, root: Root) -> Self {
        let Root { key, value, reader } = root;
        let totals = fetcher.finish_record(&value).await;
        let mut stripes = FuturesOrdered::new();
        if reader.is_none() {
            let only_chunk = FetchedStripe {
                chunks: vec![(key, value.bytes)],
                totals: Totals::default(),
            };
            stripes.push_back(ready(Ok(only_chunk)).boxed());
        }
        Self {
            fetcher,
            reader,
            stripes,
            index: None,
            totals,
        }
    }

    /// The next stripe; `None` at the end of the file.
    pub(super) async fn next(&mut self) -> Result<Option<FetchedStripe>, GetFileError> {
        loop {
            self.read_ahead();
            tokio::select! {
                Some(fetched) = OptionFuture::from(self.index.as_mut()) => {
                    self.index = None;
                    let (key, bytes, totals) = fetched?;
                    self.totals.add(&totals);
                    if let Some(reader) = &mut self.reader {
                        reader.open(&bytes).map_err(|source| GetFileError::BadIndex { key, source })?;
                    }
                }
                Some(fetched) = self.stripes.next() => {
                    let stripe = fetched?;
                    self.totals.add(&stripe.totals);
                    return Ok(Some(stripe));
                }
                else => return Ok(None),
            }
        }
    }

    fn read_ahead(&mut self) {
        let Some(reader) = &mut self.reader else {
            return;
        };
        let fetcher = self.fetcher;
        let shape = reader.shape;
        let width = shape.data as usize;
        while self.index.is_none() && self.stripes.len() * width < fetcher.plan.parallel + width - 1
        {
            match reader.step() {
                Step::Stripe(stripe) => self
                    .stripes
                    .push_back(fetcher.stripe(shape, stripe).boxed()),
                Step::Index(position) => self.index = Some(fetcher.index(position).boxed()),
                Step::Done => return,
            }
        }
    }
}
