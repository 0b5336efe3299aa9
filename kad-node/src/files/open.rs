//! Reads any range of a file, and fetches only the chunks of that range.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use futures::future::RemoteHandle;
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use kad_core::Key;
use kad_core::raw::Content;
use kad_net::WireAddress;
use kad_net::quic::QuicAddress;
use tokio::sync::{OnceCell, OwnedSemaphorePermit};
use tokio::time::Instant;

use super::chunk_store::ChunkStore;
use super::download::Root;
use super::encryption::Cipher;
use super::fetcher::{FetchedStripe, Fetcher};
use super::tree::{Position, Shape, Step, Stripe, TreeReader};
use super::window::Window;
use super::{DEFAULT_PARALLEL, Files, GetFileError, Reference, get};
use crate::Node;
use crate::files::directory;

/// A consumer that takes longer for a chunk halves its read-ahead, which leaves the memory to
/// faster consumers.
const SLOW_CONSUMER: Duration = Duration::from_millis(250);

/// The initial and the least read-ahead, in chunks.
const MIN_READ_AHEAD: usize = 4;

/// A file whose root was fetched; see [`Files::open`]. Cheap to clone. It keeps its node running.
#[derive(Clone)]
pub struct OpenFile<A = QuicAddress> {
    key: Key,
    size: u64,
    /// `None` for an unencrypted file of one chunk.
    tree: Option<(Arc<Chunks<A>>, TreeReader)>,
    /// The end of the file, as far as it was fetched to learn the size.
    tail: Bytes,
}

impl<A: WireAddress> Files<'_, A> {
    /// Opens a file for reads of any range. Fetches its root, and the last chunk of an encrypted
    /// file, which has the size. Records in this node's store need no peer.
    ///
    /// # Errors
    /// [`GetFileError`], as for [`get`](Self::get).
    ///
    /// # Cancel safety
    /// Dropping the future cancels requests in flight.
    pub async fn open(
        self,
        file: impl Into<Reference> + Send,
    ) -> Result<OpenFile<A>, GetFileError> {
        let file = file.into();
        let turn = self.node.inner.transfers.reads.acquire().await;
        let root = Root::fetch(self.node, self.plan(DEFAULT_PARALLEL), file.key).await?;
        drop(turn);
        let cipher = get::cipher(
            root.shape().and_then(|shape| shape.format.commitment),
            &file,
        )?;
        let key = file.key;
        let mut size = root.total();
        let Some(reader) = root.reader else {
            return Ok(OpenFile {
                key,
                size,
                tree: None,
                tail: root.value.bytes,
            });
        };
        let shape = reader.shape;
        let last = (size - 1) / reader.shape.chunk;
        let chunks = Arc::new(Chunks {
            node: self.node.clone(),
            shape,
            last,
            cipher,
            window: Window::new(DEFAULT_PARALLEL),
        });
        let mut tail = Bytes::new();
        if chunks.cipher.is_some() {
            let mut end = Reading::new(chunks.clone(), reader.clone(), last..last + 1);
            tail = end.next().await?.unwrap_or_default();
            size = last * shape.payload() + tail.len() as u64;
        }
        Ok(OpenFile {
            key,
            size,
            tree: Some((chunks, reader)),
            tail,
        })
    }
}

impl<A: WireAddress> OpenFile<A> {
    /// The key of the file.
    #[must_use]
    pub const fn key(&self) -> Key {
        self.key
    }

    /// The size in bytes. The publisher chooses it, and a few records can describe an enormous
    /// file.
    #[must_use]
    pub const fn size(&self) -> u64 {
        self.size
    }

    /// The verified bytes of a range, in pieces of at most 256 KiB. A range beyond the end of the
    /// file is shortened. The stream ends after its first error, and dropping it cancels its
    /// requests.
    ///
    /// It fetches the chunks of the range and the index nodes above them, and further chunks only
    /// to restore a lost chunk. It reads up to 12 MiB ahead, and all streams of a node together up
    /// to 48 MiB.
    pub fn read(&self, range: Range<u64>) -> BoxStream<'static, Result<Bytes, GetFileError>> {
        let tail_offset = self.size - self.tail.len() as u64;
        let tail = Some(part_of(&self.tail, tail_offset, &range)).filter(|tail| !tail.is_empty());
        let range = range.start..range.end.min(tail_offset);
        let Some((chunks, reader)) = self.tree.clone().filter(|_| !range.is_empty()) else {
            return stream::iter(tail.map(Ok)).boxed();
        };
        let payload = chunks.shape.payload();
        let first = range.start / payload;
        let end = range.end.div_ceil(payload);
        let start = (
            Reading::new(chunks, reader, first..end),
            first * payload,
            range,
            tail,
        );
        let pieces = stream::try_unfold(
            start,
            move |(mut reading, offset, range, mut tail)| async move {
                let piece = reading
                    .next()
                    .await?
                    .map(|chunk| part_of(&chunk, offset, &range));
                let piece = piece.or_else(|| tail.take());
                Ok(piece.map(|piece| {
                    (
                        piece,
                        (reading, offset.saturating_add(payload), range, tail),
                    )
                }))
            },
        );
        pieces.boxed()
    }
}

/// An error contains a [`GetFileError`].
impl<A: WireAddress> directory::Source for OpenFile<A> {
    fn size(&self) -> u64 {
        self.size
    }

    fn read(&self, range: Range<u64>) -> BoxStream<'static, io::Result<Bytes>> {
        Self::read(self, range).map_err(io::Error::other).boxed()
    }
}

impl<A> fmt::Debug for OpenFile<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OpenFile")
            .field("key", &self.key)
            .field("size", &self.size)
            .finish_non_exhaustive()
    }
}

/// The bytes within a range of the file, of a chunk that begins at `offset`.
fn part_of(chunk: &Bytes, offset: u64, range: &Range<u64>) -> Bytes {
    let [start, end] = [range.start, range.end]
        .map(|at| at.saturating_sub(offset).min(chunk.len() as u64) as usize);
    chunk.slice(start.min(end)..end)
}

/// Fetches and decrypts single chunks of one file.
struct Chunks<A> {
    node: Node<A>,
    shape: Shape,
    /// The number of the last chunk.
    last: u64,
    cipher: Option<Cipher>,
    window: Window,
}

/// A stripe that is restored once for the chunks that are fetched together.
type Restored = OnceCell<FetchedStripe>;

impl<A: WireAddress> Chunks<A> {
    fn fetcher(&self) -> Fetcher<'_, Node<A>> {
        Fetcher::new(
            &self.node,
            self.node.files().plan(DEFAULT_PARALLEL),
            None,
            None,
        )
    }

    async fn fetch(
        self: Arc<Self>,
        index: u64,
        stripe: Arc<Stripe>,
        restored: Arc<Restored>,
    ) -> Result<Bytes, GetFileError> {
        let transfers = &self.node.inner.transfers;
        let position = (index % self.shape.data) as usize;
        let Position { key, length, .. } = stripe.data[position];
        let lookup = self.window.run(async {
            let _turn = transfers.reads.acquire().await;
            ChunkStore::get(&self.node, key).await
        });
        let chunk = match lookup.await {
            Ok(Some(value))
                if value.content != Content::FileIndex && value.bytes.len() as u64 == length =>
            {
                value.bytes
            }
            // The fetcher retries, uses the parity, and explains a failure.
            _ => {
                let restoring = restored.get_or_try_init(|| async {
                    let _turn = transfers.restores.acquire().await;
                    self.fetcher()
                        .stripe(self.shape, Stripe::clone(&stripe))
                        .await
                });
                restoring.await?.chunks[position].1.clone()
            }
        };
        let Some(cipher) = &self.cipher else {
            return Ok(chunk);
        };
        let decrypted = cipher.decrypt(index, index == self.last, &chunk);
        Ok(decrypted.ok_or(GetFileError::Forged { index, key })?.into())
    }
}

/// Returns consecutive chunks. Each chunk has a task, so a consumer that pauses holds no turn of
/// the node.
struct Reading<A> {
    chunks: Arc<Chunks<A>>,
    tree: TreeReader,
    /// The numbers of the chunks that were not requested yet.
    left: Range<u64>,
    stripe: Option<Arc<Stripe>>,
    restored: Weak<Restored>,
    requested: VecDeque<Requested>,
    read_ahead: usize,
    returned_at: Instant,
}

struct Requested {
    chunk: RemoteHandle<Result<Bytes, GetFileError>>,
    _memory: Option<OwnedSemaphorePermit>,
}

impl<A: WireAddress> Reading<A> {
    fn new(chunks: Arc<Chunks<A>>, tree: TreeReader, left: Range<u64>) -> Self {
        Self {
            chunks,
            tree,
            left,
            stripe: None,
            restored: Weak::new(),
            requested: VecDeque::new(),
            read_ahead: MIN_READ_AHEAD,
            returned_at: Instant::now(),
        }
    }

    async fn next(&mut self) -> Result<Option<Bytes>, GetFileError> {
        while self.requested.len() < self.read_ahead && !self.left.is_empty() {
            let budget = self.chunks.node.inner.transfers.read_ahead.clone();
            let memory = budget.try_acquire_owned().ok();
            if memory.is_none() && !self.requested.is_empty() {
                break;
            }
            let stripe = self.seek().await?;
            let restored = self.restored.upgrade().unwrap_or_default();
            self.restored = Arc::downgrade(&restored);
            let (task, chunk) = self
                .chunks
                .clone()
                .fetch(self.left.start, stripe, restored)
                .remote_handle();
            tokio::spawn(task);
            self.requested.push_back(Requested {
                chunk,
                _memory: memory,
            });
            self.left.start += 1;
        }
        self.read_ahead = if self.returned_at.elapsed() < SLOW_CONSUMER {
            DEFAULT_PARALLEL.min(self.read_ahead + 1)
        } else {
            MIN_READ_AHEAD.max(self.read_ahead / 2)
        };
        let Some(first) = self.requested.pop_front() else {
            return Ok(None);
        };
        let chunk = first.chunk.await?;
        self.returned_at = Instant::now();
        Ok(Some(chunk))
    }

    /// Advances to the stripe of the first chunk that is left.
    async fn seek(&mut self) -> Result<Arc<Stripe>, GetFileError> {
        let shape = self.chunks.shape;
        let index = self.left.start;
        loop {
            if let Some(stripe) = self
                .stripe
                .as_ref()
                .filter(|stripe| stripe.number == index / shape.data)
            {
                return Ok(stripe.clone());
            }
            match self.tree.step() {
                Step::Stripe(stripe) => {
                    self.stripe = Some(Arc::new(stripe));
                    self.restored = Weak::new();
                }
                Step::Index(at) if at.offset + at.length <= index * shape.chunk => self.tree.skip(),
                Step::Index(at) => self.chunks.fetcher().open_index(&mut self.tree, at).await?,
                Step::Done => {
                    unreachable!("valid index nodes list a chunk for each offset below their total")
                }
            }
        }
    }
}
