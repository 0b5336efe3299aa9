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
use kad_core::record::Content;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OnceCell, OwnedSemaphorePermit};
use tokio::time::Instant;

use super::chunk_store::ChunkStore;
use super::download::Root;
use super::encryption::Cipher;
use super::fetcher::{FetchedStripe, Fetcher};
use super::state::ReadLimits;
use super::tree::{Position, Step, Stripe, TreeReader};
use super::window::Window;
use super::{DEFAULT_PARALLEL, FetchedFile, Files, GetFileError, Plan, Reference, Totals};
use crate::files::directory;

/// A consumer that takes longer for a chunk halves its read-ahead, which leaves the memory to
/// faster consumers.
const SLOW_CONSUMER: Duration = Duration::from_millis(250);

/// The initial and the least read-ahead, in chunks.
const MIN_READ_AHEAD: usize = 4;

/// A file whose root was fetched; see [`Files::open`]. Cheap to clone. It keeps its node running.
#[derive(Clone)]
pub struct OpenFile {
    key: Key,
    size: u64,
    /// `None` for an unencrypted file of one chunk.
    tree: Option<Arc<dyn Tree>>,
    /// The end of the file, as far as it was fetched to learn the size.
    tail: Bytes,
    totals: SharedTotals,
}

impl Files<'_> {
    /// Opens a file for reads of any range. Fetches its root, and the last chunk of an encrypted
    /// file, which has the size. Records in this node's store need no peer.
    ///
    /// # Errors
    /// [`GetFileError`], as for [`get`](Self::get).
    ///
    /// # Cancel safety
    /// Dropping the future cancels requests in flight.
    pub async fn open(self, file: impl Into<Reference> + Send) -> Result<OpenFile, GetFileError> {
        self.open_with(&file.into(), DEFAULT_PARALLEL).await
    }

    /// Opens a file whose reads have at most `parallel` chunks in flight.
    pub(super) async fn open_with(
        self,
        file: &Reference,
        parallel: usize,
    ) -> Result<OpenFile, GetFileError> {
        let limits = self.node.files_state().read_limits.clone();
        OpenFile::open(self.node.clone(), self.plan(parallel), limits, file).await
    }

    /// Checks that a reference has the secret of its file, or that neither has a secret. Fetches
    /// only the root.
    pub(crate) async fn check_secret(self, file: &Reference) -> Result<(), GetFileError> {
        let root = Root::fetch(self.node, self.plan(1), file.key).await?;
        cipher(&root, file).map(drop)
    }
}

impl OpenFile {
    pub(super) async fn open(
        store: impl ChunkStore + Send + 'static,
        plan: Plan,
        limits: Arc<ReadLimits>,
        file: &Reference,
    ) -> Result<Self, GetFileError> {
        let permit = limits.in_flight.acquire().await;
        let root = Root::fetch(&store, plan, file.key).await?;
        drop(permit);
        let cipher = cipher(&root, file)?;
        let mut opened = Self {
            key: file.key,
            size: root.total(),
            tree: None,
            tail: Bytes::new(),
            totals: SharedTotals::default(),
        };
        opened.totals.lock().add_lookup(&root.value);
        let Some(reader) = root.reader else {
            opened.tail = root.value.bytes;
            return Ok(opened);
        };
        let shape = reader.shape;
        let last = (opened.size - 1) / shape.chunk;
        let chunks = Arc::new(Chunks {
            store,
            plan,
            limits,
            root: reader,
            last,
            cipher,
            window: Arc::new(Window::new(plan.parallel)),
            totals: opened.totals.clone(),
        });
        if chunks.cipher.is_some() {
            let mut end = Reading::new(chunks.clone(), last..last + 1);
            opened.tail = end.next().await?.unwrap_or_default();
            opened.size = last * shape.payload() + opened.tail.len() as u64;
        }
        opened.tree = Some(chunks);
        Ok(opened)
    }

    /// What was fetched since the file was opened.
    pub(super) fn fetched(&self) -> FetchedFile {
        let totals = self.totals.lock();
        FetchedFile {
            key: self.key,
            bytes: self.size,
            restored: totals.restored,
            expires: totals.expires,
            requests: totals.requests,
        }
    }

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
        match self.tree.clone().filter(|_| !range.is_empty()) {
            Some(tree) => tree.read(range, tail),
            None => stream::iter(tail.map(Ok)).boxed(),
        }
    }
}

/// An error contains a [`GetFileError`].
impl directory::Source for OpenFile {
    fn size(&self) -> u64 {
        self.size
    }

    fn read(&self, range: Range<u64>) -> BoxStream<'static, io::Result<Bytes>> {
        Self::read(self, range).map_err(io::Error::other).boxed()
    }
}

impl fmt::Debug for OpenFile {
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

/// The cipher of an encrypted file. The commitment in the root reveals a wrong secret before
/// anything else is fetched.
fn cipher(root: &Root, file: &Reference) -> Result<Option<Cipher>, GetFileError> {
    let commitment = root.shape().and_then(|shape| shape.format.commitment);
    match (commitment, &file.secret) {
        (None, None) => Ok(None),
        (None, Some(_)) => Err(GetFileError::NotEncrypted),
        (Some(_), None) => Err(GetFileError::Encrypted),
        (Some(commitment), Some(secret)) => commitment
            .open(secret)
            .map(Some)
            .ok_or(GetFileError::WrongSecret),
    }
}

/// The sums over the lookups of all reads of one open file.
#[derive(Clone, Default)]
struct SharedTotals(Arc<Mutex<Totals>>);

impl SharedTotals {
    fn lock(&self) -> MutexGuard<'_, Totals> {
        self.0.lock()
    }
}

/// [`Chunks`] without the type of their store, so that an [`OpenFile`] has no type parameter.
trait Tree: Send + Sync {
    /// The bytes of a range that is not empty, and then `tail`.
    fn read(
        self: Arc<Self>,
        range: Range<u64>,
        tail: Option<Bytes>,
    ) -> BoxStream<'static, Result<Bytes, GetFileError>>;
}

/// Fetches and decrypts single chunks of one file.
struct Chunks<C> {
    store: C,
    plan: Plan,
    limits: Arc<ReadLimits>,
    /// A reader at the beginning of the file.
    root: TreeReader,
    /// The number of the last chunk.
    last: u64,
    cipher: Option<Cipher>,
    window: Arc<Window>,
    totals: SharedTotals,
}

/// A stripe that is restored once for the chunks that are fetched together.
type Restored = OnceCell<FetchedStripe>;

impl<C: ChunkStore + Send + 'static> Tree for Chunks<C> {
    fn read(
        self: Arc<Self>,
        range: Range<u64>,
        tail: Option<Bytes>,
    ) -> BoxStream<'static, Result<Bytes, GetFileError>> {
        let payload = self.root.shape.payload();
        let first = range.start / payload;
        let end = range.end.div_ceil(payload);
        let start = (Reading::new(self, first..end), first * payload, range, tail);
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

impl<C: ChunkStore> Chunks<C> {
    fn fetcher(&self) -> Fetcher<'_, C> {
        Fetcher {
            window: self.window.clone(),
            ..Fetcher::new(&self.store, self.plan, None)
        }
    }

    async fn fetch(
        self: Arc<Self>,
        index: u64,
        stripe: Arc<Stripe>,
        restored: Arc<Restored>,
    ) -> Result<Bytes, GetFileError> {
        let position = (index % self.root.shape.data) as usize;
        let Position { key, length, .. } = stripe.data[position];
        let lookup = self.window.run(async {
            let _permit = self.limits.in_flight.acquire().await;
            self.store.get(key).await
        });
        let chunk = match lookup.await {
            Ok(Some(value))
                if value.content != Content::Index && value.bytes.len() as u64 == length =>
            {
                self.totals.lock().add_lookup(&value);
                value.bytes
            }
            _ => {
                let restored = restored.get_or_try_init(|| self.restore(&stripe)).await?;
                self.totals.lock().restored += u64::from(restored.totals.restored > 0);
                restored.chunks[position].1.clone()
            }
        };
        let Some(cipher) = &self.cipher else {
            return Ok(chunk);
        };
        let decrypted = cipher.decrypt(index, index == self.last, &chunk);
        Ok(decrypted.ok_or(GetFileError::Forged { index, key })?.into())
    }

    /// Fetches the stripe of a missing chunk. The fetcher retries, uses the parity, and explains a
    /// failure.
    async fn restore(&self, stripe: &Stripe) -> Result<FetchedStripe, GetFileError> {
        let _permit = self.limits.restores.acquire().await;
        let fetched = self
            .fetcher()
            .stripe(self.root.shape, stripe.clone())
            .await?;
        // Each chunk counts as restored when it is read, as a stripe may be restored twice.
        self.totals.lock().add(&Totals {
            restored: 0,
            ..fetched.totals
        });
        Ok(fetched)
    }
}

/// Returns consecutive chunks. Each chunk has a task, so a consumer that pauses holds no turn of
/// the node.
struct Reading<C> {
    chunks: Arc<Chunks<C>>,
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

impl<C: ChunkStore + Send + 'static> Reading<C> {
    fn new(chunks: Arc<Chunks<C>>, left: Range<u64>) -> Self {
        Self {
            tree: chunks.root.clone(),
            chunks,
            left,
            stripe: None,
            restored: Weak::new(),
            requested: VecDeque::new(),
            read_ahead: MIN_READ_AHEAD,
            returned_at: Instant::now(),
        }
    }

    async fn next(&mut self) -> Result<Option<Bytes>, GetFileError> {
        let parallel = self.chunks.plan.parallel;
        while self.requested.len() < self.read_ahead.min(parallel) && !self.left.is_empty() {
            let budget = self.chunks.limits.read_ahead.clone();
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
            tokio::spawn(tracing::Instrument::in_current_span(task));
            self.requested.push_back(Requested {
                chunk,
                _memory: memory,
            });
            self.left.start += 1;
        }
        self.read_ahead = if self.returned_at.elapsed() < SLOW_CONSUMER {
            parallel.min(self.read_ahead + 1)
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
        let shape = self.tree.shape;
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
                Step::Index(at) => {
                    let totals = self.chunks.fetcher().open_index(&mut self.tree, at).await?;
                    self.chunks.totals.lock().add(&totals);
                }
                Step::Done => {
                    unreachable!("valid index nodes list a chunk for each offset below their total")
                }
            }
        }
    }
}
