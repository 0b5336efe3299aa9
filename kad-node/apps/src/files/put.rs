//! Stores a file while it is read.

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use kad_core::record::{Content, ReplicaClass, immutable_key};
use kad_core::routing::ID_BYTES;
use kad_core::{Key, NetworkKind, QueryError, UnixTime};
use kad_dht::unstable::{Environment, PutOptions};
use kad_dht::{NodeError, ReplicaCount};
use kad_store::MIN_COUNTED_BYTES;
use tokio::io::{AsyncRead, AsyncReadExt};

use super::chunk_store::{ChunkStore, StoredChunk, put_with_retries};
use super::encryption::{Cipher, OVERHEAD_OF_LAST_CHUNK, SaltedSecret};
use super::lease::Lease;
use super::tree::{Format, IndexNode, Shape, SizeLimits, TreeBuilder};
use super::upload::{Tally, Upload};
use super::window::Window;
use super::{Files, Plan, Progress, PutFileError, PutFileOptions, Secret, StoredFile};

/// The bytes that a record adds to its immutable value: version, kind and content type.
const RECORD_OVERHEAD: u64 = 3;

/// A value that exists among members while the TTL of any unpinned file runs. A holder cannot
/// distinguish the chunks of such a file from equal chunks of a removed pin.
static TTL_MARK: Bytes = Bytes::from_static(b"nautilus-kad 2027-01 unpinned files");

impl<'a> Files<'a> {
    /// Stores all bytes of `reader` as one file. The length need not be known, so pipes work too.
    ///
    /// Each record needs [enough replicas](PutFileOptions::quorum) within
    /// [`CHUNK_ATTEMPTS`](super::CHUNK_ATTEMPTS) attempts; [`StoredFile::replicas`] says whether
    /// all replicas were made. The root is stored last, and gets its time to live last, so its key
    /// always names a complete file.
    ///
    /// Records get their time to live only when all of them are stored. Until then they live for an
    /// hour plus the duration of the upload so far, so that a put that fails gives its space back.
    /// Files of one chunk get their time to live immediately.
    ///
    /// With [`PutFileOptions::pin`], the complete file gets a [pin](crate::files::pins) without a
    /// label.
    ///
    /// `progress` is called after each record and must not block.
    ///
    /// Identical content gives the same key, unless it is encrypted: each call draws a new salt.
    ///
    /// # Errors
    /// [`PutFileError`], which names the chunk that failed. Chunks that were stored remain until
    /// they expire.
    ///
    /// # Cancel safety
    /// Dropping the future cancels requests in flight. Chunks that were stored remain without a
    /// root until they expire, and bytes that were read are lost.
    pub async fn put(
        self,
        mut reader: impl AsyncRead + Unpin + Send,
        options: PutFileOptions,
        mut progress: impl FnMut(Progress) + Send,
    ) -> Result<StoredFile, PutFileError> {
        if options.put.republish {
            let pins = self.node.pins().local(true);
            return Ok(pins.put("", reader, options, progress).await?);
        }
        // The first mark covers the upload, and the second mark covers the TTL of the file.
        let put = options.put;
        let is_member = self.node.is_member();
        if is_member {
            // If this write fails, the upload fails too, with an error that says more.
            let _ = Box::pin(self.mark_ttl(put)).await;
        }
        let stored = self
            .put_unpinned(&mut reader, options, &mut progress)
            .await?;
        if is_member {
            let key = stored.key;
            Box::pin(self.mark_ttl(put))
                .await
                .map_err(|source| PutFileError::Extension { key, source })?;
        }
        Ok(stored)
    }

    /// Stores [`TTL_MARK`] with the TTL of a put. Its holders keep the latest expiry.
    async fn mark_ttl(self, options: PutOptions) -> Result<(), NodeError> {
        let options = options.replication_factor(ReplicaClass::Chunk);
        ChunkStore::put(self.node, Content::PLAIN, &TTL_MARK, options)
            .await
            .map(drop)
    }

    /// Whether a member may have stored a file without a pin whose TTL has not ended.
    pub(crate) async fn may_have_running_ttl(self) -> bool {
        let key = immutable_key(Content::PLAIN, &TTL_MARK);
        !matches!(ChunkStore::get(self.node, key).await, Ok(None))
    }

    /// Stores a file that expires.
    pub(crate) async fn put_unpinned(
        self,
        reader: &mut (dyn AsyncRead + Unpin + Send),
        options: PutFileOptions,
        progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<StoredFile, PutFileError> {
        self.put_into(self.node, reader, options.pin(false), progress)
            .await
    }

    /// Stores a file, and pins its records under a new lease.
    pub(crate) async fn put_leased(
        self,
        reader: &mut (dyn AsyncRead + Unpin + Send),
        options: PutFileOptions,
        progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<(StoredFile, Lease<'a>), PutFileError> {
        let id = Key::from_bytes(self.node.internals().environment().random());
        let lease = Lease::lock(self.node, id, false).await;
        let stored = self
            .put_into(&lease, reader, options.pin(true), progress)
            .await?;
        Ok((stored, lease))
    }

    /// Takes trait objects, so that the upload is not compiled again for each caller.
    async fn put_into(
        self,
        chunks: &impl ChunkStore,
        reader: &mut (dyn AsyncRead + Unpin + Send),
        mut options: PutFileOptions,
        progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<StoredFile, PutFileError> {
        if options.put.ttl_or_default() > self.node.rules().max_ttl {
            return Err(PutFileError::TtlTooLong);
        }
        if self.node.diagnostics().network_kind() == NetworkKind::Cluster
            && !self.node.diagnostics().is_storing()
        {
            // If the node cannot join or has stopped, the first chunk reports that.
            let _ = self.node.joined().await;
            let _ = self.node.cluster().count_storing_nodes().await;
        }
        options
            .parity
            .get_or_insert_with(|| self.node.files_state().parity);
        let plan = self.plan(options.parallel);
        let secret = match options.secret.take() {
            None if options.encrypt => Some(Secret::random(chunks.environment())),
            given => given,
        };
        let secret = secret.map(|secret| SaltedSecret::new(secret, chunks.environment()));
        Box::pin(store(chunks, plan, options, secret, reader, progress)).await
    }
}

/// Splits the input into chunks, and stores the chunks and the index tree above them.
///
/// Reading and storing overlap. If a file has several chunks, its records may first get a short,
/// provisional TTL, so that a failed upload soon frees its space. The requested TTL is then applied
/// once the whole file is stored.
pub(super) async fn store<C: ChunkStore>(
    chunks: &C,
    plan: Plan,
    mut options: PutFileOptions,
    secret: Option<SaltedSecret>,
    mut reader: impl AsyncRead + Unpin + Send,
    mut progress: impl FnMut(Progress) + Send,
) -> Result<StoredFile, PutFileError> {
    options.put.replication_factor = ReplicaClass::Chunk;
    let mut chunker = Chunker::new(
        plan.limits,
        &options,
        secret.as_ref(),
        chunks.environment().clone(),
    )?;
    let mut file = StoredFile::empty(secret.map(|salted| salted.secret));
    let mut tally = Tally::default();
    let mut upload = Upload::new(chunks, plan, options.put);
    let window = &Window::new(plan.parallel);
    let mut in_flight = FuturesUnordered::new();
    let mut at_end = false;
    let mut unchecked_size = options.size;
    let mut shortage = None;

    loop {
        // If the size is known in advance, check once whether the file fits into the network.
        if let Some(first) = chunker.queue.front()
            && let Some(size) = unchecked_size.take()
            && chunker.is_long()
        {
            let capacity = chunks.capacity(first.content.replicas(), options.put).await;
            shortage = capacity
                .and_then(|available| Shortage::new(chunker.counted_bytes(size), available));
        }

        // Start puts for the queued records until the window is full.
        let is_provisional = chunker.is_long() && upload.is_provisional();
        while in_flight.len() < window.size() {
            // A file that seems too large can still fit if enough of its records already exist.
            // Once `excess` reaches zero, the rest fits, provided that the existence checks in
            // flight succeed. Wait for them before using any new space.
            if shortage.is_some_and(|shortage| shortage.excess == 0) {
                if !in_flight.is_empty() {
                    break;
                }
                shortage = None;
            }

            let Some(job) = chunker.queue.pop_front() else {
                break;
            };
            if let Some(shortage) = &mut shortage {
                shortage.excess = shortage
                    .excess
                    .saturating_sub(counted_bytes(job.bytes.len() as u64));
            }

            let put = if is_provisional {
                upload.provisional_options()
            } else {
                options.put
            };
            in_flight.push(async move {
                if let Some(shortage) = shortage {
                    shortage.check(chunks, job.key).await?;
                }
                window
                    .run(job.store(chunks, plan, put, options.put.ttl_or_default()))
                    .await
            });
        }

        if at_end && in_flight.is_empty() {
            break;
        }

        // A slow upload must extend the provisional TTL before it runs out. Only stored records can
        // be extended, so stop reading and let the puts in flight finish first.
        let is_due = is_provisional && upload.due <= tokio::time::Instant::now();
        if is_due && in_flight.is_empty() {
            upload
                .extend_ttl(
                    chunker.unindexed(),
                    upload.provisional_options().ttl_or_default(),
                )
                .await?;
            continue;
        }

        // Backpressure: read more input only when the queue is empty and the window has room.
        let may_read =
            !at_end && !is_due && in_flight.len() < window.size() && chunker.queue.is_empty();
        let free_bytes = chunker.free_bytes();
        let mut buffer = (&mut chunker.buffer).limit(free_bytes);
        tokio::select! {
            Some(stored) = in_flight.next() => {
                let (job, stored) = stored?;
                if let JobKind::Index { level } = job.kind {
                    upload.add_index(level, job.key);
                }
                tally.add(stored.replicas);
                progress(file.add(&job, stored));
            }
            read = reader.read_buf(&mut buffer), if may_read => {
                at_end = read.map_err(PutFileError::Read)? == 0;
                if at_end {
                    chunker.finish().await?;
                } else if chunker.free_bytes() == 0 {
                    chunker.end_chunk(false).await?;
                }
            }
            () = tokio::time::sleep_until(upload.due), if is_provisional && !is_due => {}
        }
    }

    let is_provisional = chunker.is_long() && upload.is_provisional();
    let put = if is_provisional {
        upload.provisional_options()
    } else {
        options.put
    };
    let unindexed = chunker.unindexed();
    let mut last_indexes = Vec::new();

    // Store the last index node of each level, ending with the root. All their children are stored
    // by now.
    for node in chunker.builder.finish() {
        let (job, stored) = Job::index(node)
            .store(chunks, plan, put, options.put.ttl_or_default())
            .await?;
        last_indexes.push(job.key);
        tally.add(stored.replicas);
        progress(file.add(&job, stored));
    }

    // The file is complete, so replace the provisional TTL with the requested TTL.
    if is_provisional {
        file.expires = chunks.environment().now() + options.put.ttl_or_default();
        tally = upload.finish(unindexed, last_indexes).await?;
        file.requests += upload.requests;
    }

    file.replicas = tally.weakest;
    file.fewest_replicas = tally.min;
    file.mean_replicas = tally.sum as f64 / tally.records as f64;
    Ok(file)
}

/// The lack of space for a file, if all of its records were new. Records that exist need no space,
/// so the put continues while its records exist, until the rest fits.
#[derive(Clone, Copy)]
struct Shortage {
    needed: u64,
    available: u64,
    /// The bytes of further records that must exist.
    excess: u64,
}

impl Shortage {
    /// `None` if the file fits.
    fn new(needed: u64, available: u64) -> Option<Self> {
        (needed > available).then(|| Self {
            needed,
            available,
            excess: needed - available,
        })
    }

    /// Fails if a record does not exist. If no peer answers, the put of the record decides.
    async fn check(self, chunks: &impl ChunkStore, key: Key) -> Result<(), PutFileError> {
        match chunks.get(key).await {
            Ok(None) | Err(NodeError::Query(QueryError::NoContacts)) => {
                Err(PutFileError::NoSpace {
                    needed: self.needed,
                    available: self.available,
                })
            }
            _ => Ok(()),
        }
    }
}

/// The bytes that a store counts for an immutable value of this length.
fn counted_bytes(length: u64) -> u64 {
    (length + RECORD_OVERHEAD).max(MIN_COUNTED_BYTES)
}

impl StoredFile {
    fn empty(secret: Option<Secret>) -> Self {
        Self {
            key: Key::default(),
            bytes: 0,
            secret,
            chunks: 0,
            parity: 0,
            indexes: 0,
            replicas: ReplicaCount::default(),
            fewest_replicas: 0,
            mean_replicas: 0.0,
            record_bytes: 0,
            stored_bytes: 0,
            expires: UnixTime::from_secs(u64::MAX),
            requests: 0,
            root_holders: Vec::new(),
        }
    }

    /// Counts a stored record. The last one is the root; an empty file has one empty chunk.
    fn add(&mut self, job: &Job, stored: StoredChunk) -> Progress {
        match job.kind {
            JobKind::Chunk { length, .. } => {
                self.chunks += 1;
                self.bytes += length;
            }
            JobKind::Parity { .. } => self.parity += 1,
            JobKind::Index { .. } => self.indexes += 1,
        }
        self.record_bytes += job.bytes.len() as u64;
        self.stored_bytes += (job.bytes.len() * stored.replicas.replicas) as u64;
        self.requests += u64::from(stored.stats.requests);
        self.expires = self.expires.min(stored.expires);
        self.key = stored.key;
        self.root_holders = stored.holders;
        Progress {
            bytes: self.bytes,
            chunks: self.chunks,
            requests: self.requests,
            total: None,
        }
    }
}

/// A record to store.
struct Job {
    kind: JobKind,
    content: Content,
    key: Key,
    bytes: Bytes,
}

/// What a record is to its file.
#[derive(Clone, Copy)]
enum JobKind {
    /// A data chunk with `length` bytes of the file, which begin at `offset`.
    Chunk {
        index: u64,
        offset: u64,
        length: u64,
    },
    Parity {
        stripe: u64,
        index: u64,
    },
    Index {
        level: u8,
    },
}

impl Job {
    fn new(kind: JobKind, content: Content, bytes: Bytes) -> Self {
        Self {
            kind,
            content,
            key: immutable_key(content, &bytes),
            bytes,
        }
    }

    fn index(node: IndexNode) -> Self {
        Self::new(
            JobKind::Index { level: node.level },
            Content::Index,
            node.bytes,
        )
    }

    /// Stores the record with the TTL of `options`. A TTL extension does not reach the nodes beyond
    /// a Sybil cluster, so near a Sybil cluster the record gets the TTL of the complete file
    /// immediately.
    async fn store<C: ChunkStore>(
        self,
        chunks: &C,
        plan: Plan,
        options: PutOptions,
        file_ttl: Duration,
    ) -> Result<(Self, StoredChunk), PutFileError> {
        let key = self.key;
        let put = |options| {
            put_with_retries(chunks, self.content, &self.bytes, options, plan.retry_delay)
        };
        let stored = match put(options).await {
            Ok(stored) if stored.stats.met_sybil_cluster && options.ttl_or_default() < file_ttl => {
                put(options.ttl(file_ttl)).await
            }
            stored => stored,
        };
        let stored = stored.map_err(|source| match self.kind {
            JobKind::Chunk { index, offset, .. } => PutFileError::Chunk {
                index,
                offset,
                key,
                source,
            },
            JobKind::Parity { stripe, index } => PutFileError::Parity {
                stripe,
                index,
                key,
                source,
            },
            JobKind::Index { level } => PutFileError::Index { level, key, source },
        })?;
        Ok((self, stored))
    }
}

/// Splits the input into chunks and queues the records of the file.
struct Chunker {
    limits: SizeLimits,
    shape: Shape,
    /// The shape of a file of one chunk: all replicas and no parity.
    short_shape: Shape,
    /// The error for a second chunk, if the values of the network are too small for the requested
    /// code.
    second_chunk_error: Option<PutFileError>,
    cipher: Option<Cipher>,
    builder: TreeBuilder,
    /// The chunk being read.
    buffer: BytesMut,
    /// Number of complete chunks.
    chunks: u64,
    /// The chunks of the current stripe. It ends when the next chunk is complete or the input ends.
    stripe: Vec<(Key, Bytes)>,
    /// The first chunk, held back until there is a second.
    held_back: Option<Job>,
    /// Records to store: at most two chunks, the parity of a stripe, and one index node per level.
    queue: VecDeque<Job>,
    environment: Environment,
}

impl Chunker {
    fn new(
        limits: SizeLimits,
        options: &PutFileOptions,
        secret: Option<&SaltedSecret>,
        environment: Environment,
    ) -> Result<Self, PutFileError> {
        let code = options.parity.unwrap_or_default().code();
        let replicas = ReplicaClass::Chunk;
        let commitment = secret.map(SaltedSecret::commitment);
        let short_shape = limits.shape(Format {
            commitment,
            ..Format::default()
        });
        let short_shape = short_shape.ok_or(PutFileError::MaxValueTooSmall { code: None })?;
        // In a network of small values, an index node may not hold a stripe of a wide code. A
        // single chunk needs neither.
        let long_shape = limits.shape(Format {
            code,
            commitment,
            replicas,
        });
        let shape = long_shape.unwrap_or(short_shape);
        Ok(Self {
            limits,
            shape,
            short_shape,
            second_chunk_error: long_shape
                .is_none()
                .then_some(PutFileError::MaxValueTooSmall { code }),
            cipher: secret.map(Cipher::new),
            builder: TreeBuilder::new(shape),
            buffer: BytesMut::with_capacity(shape.chunk as usize),
            chunks: 0,
            stripe: Vec::new(),
            held_back: None,
            queue: VecDeque::new(),
            environment,
        })
    }

    /// Whether the file has more than one chunk.
    const fn is_long(&self) -> bool {
        self.chunks > 1
    }

    /// The shape of the file, if it ends after this many chunks, from 2.
    fn final_shape(&self, chunks: u64) -> Shape {
        let mut format = self.shape.format;
        format.code = format.code.map(|code| code.for_file(chunks));
        self.limits.shape(format).unwrap_or(self.shape)
    }

    /// An upper bound of the bytes that stores count for all records of this long file, if it has
    /// `size` bytes.
    fn counted_bytes(&self, size: u64) -> u64 {
        let full = size / self.shape.payload();
        let rest = size % self.shape.payload();
        let last = match self.cipher {
            Some(_) => self.shape.padded(rest + OVERHEAD_OF_LAST_CHUNK),
            None => rest,
        };
        let short = u64::from(last > 0);
        let shape = self.final_shape(full + short);
        let total = full.saturating_mul(shape.chunk).saturating_add(last);
        let chunks = shape.children(1, total);
        let indexes = shape.index_nodes(total);
        [
            (chunks.saturating_sub(short), counted_bytes(shape.chunk)),
            (short, counted_bytes(last)),
            // The minimum covers the header of an index node, and its key in the parent.
            (indexes, MIN_COUNTED_BYTES),
            (chunks, ID_BYTES as u64),
        ]
        .into_iter()
        .fold(0, |sum, (count, bytes)| {
            sum.saturating_add(count.saturating_mul(bytes))
        })
    }

    /// The keys of the complete chunks that no complete index node lists.
    fn unindexed(&self) -> Vec<Key> {
        let stripe = self.stripe.iter().map(|(key, _)| *key);
        self.builder.unindexed().chain(stripe).collect()
    }

    /// Free bytes in the current chunk.
    fn free_bytes(&self) -> usize {
        self.shape.payload() as usize - self.buffer.len()
    }

    /// Completes the current chunk. `last` matters only for encryption.
    async fn end_chunk(&mut self, last: bool) -> Result<(), PutFileError> {
        let shape = self.shape;
        let index = self.chunks;
        if let Some(error) = self.second_chunk_error.take_if(|_| index > 0) {
            return Err(error);
        }
        if self.stripe.len() as u64 == shape.data {
            self.end_stripe().await?;
        }
        let mut bytes = std::mem::replace(
            &mut self.buffer,
            BytesMut::with_capacity(shape.chunk as usize),
        );
        let offset = index * shape.payload();
        let length = bytes.len() as u64;
        if let Some(cipher) = &self.cipher {
            let padded = shape.padded(length + OVERHEAD_OF_LAST_CHUNK);
            cipher.encrypt(index, last, padded as usize, &mut bytes);
        }
        let kind = JobKind::Chunk {
            index,
            offset,
            length,
        };
        let job = Job::new(kind, shape.format.chunks(), bytes.freeze());
        self.stripe.push((job.key, job.bytes.clone()));
        self.chunks += 1;
        if self.is_long() {
            self.queue
                .extend(self.held_back.take().into_iter().chain([job]));
        } else {
            self.held_back = Some(job);
        }
        Ok(())
    }

    /// Completes the current stripe: computes its parity, if the file has a code, and adds it to
    /// the tree.
    async fn end_stripe(&mut self) -> Result<(), PutFileError> {
        let format = self.shape.format;
        let stripe = (self.chunks - 1) / self.shape.data;
        let (data, chunks): (Vec<_>, Vec<_>) = (self.stripe.drain(..))
            .map(|(key, bytes)| ((key, bytes.len() as u64), bytes))
            .unzip();
        let mut parity = Vec::new();
        if let Some(code) = format.code {
            // This takes some milliseconds, which would block a thread of the runtime.
            let encoded = self
                .environment
                .blocking(move || code.encode(&chunks))
                .await;
            for (index, bytes) in
                (0..).zip(encoded.map_err(|error| PutFileError::Read(io::Error::other(error)))?)
            {
                let job = Job::new(JobKind::Parity { stripe, index }, format.chunks(), bytes);
                parity.push(job.key);
                self.queue.push_back(job);
            }
        }
        self.add_to_tree(&data, &parity)
    }

    fn add_to_tree(&mut self, data: &[(Key, u64)], parity: &[Key]) -> Result<(), PutFileError> {
        let complete = self.builder.push(data, parity);
        let complete = complete.map_err(|_| PutFileError::TooLarge)?;
        self.queue.extend(complete.into_iter().map(Job::index));
        Ok(())
    }

    /// Completes the last chunk and stripe at the end of the input.
    async fn finish(&mut self) -> Result<(), PutFileError> {
        // The last chunk of an encrypted file is never full, because it contains the end mark.
        let encrypted = self.cipher.is_some();
        if encrypted || self.chunks == 0 || !self.buffer.is_empty() {
            self.end_chunk(encrypted).await?;
        }
        let Some(only) = self.held_back.take() else {
            let shape = self.final_shape(self.chunks);
            // The shape differs only for a file of one stripe, so the tree is still empty.
            if shape != self.shape {
                self.shape = shape;
                self.builder = TreeBuilder::new(shape);
            }
            return self.end_stripe().await;
        };
        self.builder = TreeBuilder::new(self.short_shape);
        let job = Job::new(only.kind, self.short_shape.format.chunks(), only.bytes);
        self.add_to_tree(&[(job.key, job.bytes.len() as u64)], &[])?;
        self.queue.push_back(job);
        Ok(())
    }
}
