//! Stores a file while it is read.

use std::collections::VecDeque;

use bytes::{BufMut, Bytes, BytesMut};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use kad_core::record::{Content, immutable_key};
use kad_core::{Key, UnixTime};
use kad_net::WireAddress;
use tokio::io::{AsyncRead, AsyncReadExt};

use super::chunks::{Chunks, put_with_retries};
use super::encryption::Cipher;
use super::tree::{BuildError, Format, Node as IndexNode, Root, Shape, TreeBuilder};
use super::{Code, FileOptions, Files, Plan, Progress, PutFileError, Secret, StoredFile};
use crate::{PutOptions, Stored};

impl<A: WireAddress> Files<'_, A> {
    /// Stores all bytes of `reader` as one file. The length need not be known, so pipes work too.
    ///
    /// [`PutOptions::quorum`] holders must acknowledge each record, within [`ATTEMPTS`](super::ATTEMPTS) attempts. The
    /// root is stored last, so a returned key always names a complete file. `progress` is called after each record and
    /// must not block.
    ///
    /// The same content gives the same key, unless it is encrypted: each call generates a new secret.
    ///
    /// # Errors
    /// [`PutFileError`], which names the chunk that failed. Chunks that were stored remain until they expire.
    ///
    /// # Cancel safety
    /// Dropping the future cancels requests in flight. Chunks that were stored remain without a root until they expire,
    /// and bytes that were read are lost.
    pub async fn put(
        self,
        reader: impl AsyncRead + Unpin + Send,
        options: FileOptions,
        progress: impl FnMut(Progress) + Send,
    ) -> Result<StoredFile<A>, PutFileError> {
        let plan = Plan::new(self.node.rules().max_value, options.parallel);
        let secret = match options.encrypt {
            true => Some(Secret::generate().map_err(PutFileError::Entropy)?),
            false => None,
        };
        store(self.node, plan, options, secret, reader, progress).await
    }
}

/// A record to store.
#[derive(Debug)]
struct Job {
    part: Part,
    content: Content,
    key: Key,
    bytes: Bytes,
}

#[derive(Debug, Clone, Copy)]
enum Part {
    /// A data chunk with `content` bytes of the file, which begin at `offset`.
    Chunk {
        index: u64,
        offset: u64,
        content: u64,
    },
    Parity {
        stripe: u64,
        index: u64,
    },
    Index {
        level: u8,
    },
}

/// Counts of stored records.
#[derive(Debug)]
struct Tally {
    done: Progress,
    parity: u64,
    indexes: u64,
    copies: u64,
    copies_min: usize,
    record_bytes: u64,
    stored_bytes: u64,
    expires: Option<UnixTime>,
}

/// Splits the input into chunks and queues the records of the file.
#[derive(Debug)]
struct Chunker {
    shape: Shape,
    /// The shape of a short file: all replicas and no parity.
    short_shape: Shape,
    /// The most chunks of a short file, at least 1.
    max_short_chunks: u64,
    /// The error for a second chunk, if the values of the network are too small for the requested code.
    second_chunk_error: Option<PutFileError>,
    cipher: Option<Cipher>,
    builder: TreeBuilder,
    /// The chunk being read.
    buffer: BytesMut,
    /// Bytes of the file in complete chunks.
    offset: u64,
    chunks: u64,
    /// The chunks of the current stripe. It ends when the next chunk is complete or the input ends.
    stripe: Vec<(Key, Bytes)>,
    stripes: u64,
    /// The first chunks, held back until the file is longer than a short one.
    first: Vec<Job>,
    /// Records to store: at most the chunks of a short file and one more, the parity of a stripe, and one index node
    /// per level.
    queue: VecDeque<Job>,
}

pub(super) async fn store<C: Chunks>(
    chunks: &C,
    plan: Plan,
    options: FileOptions,
    secret: Option<Secret>,
    mut reader: impl AsyncRead + Unpin + Send,
    mut progress: impl FnMut(Progress) + Send,
) -> Result<StoredFile<C::Address>, PutFileError> {
    let FileOptions {
        put: options,
        code,
        replicas,
        ..
    } = options;
    let commitment = secret.as_ref().map(Secret::commitment);
    let shape = |format: Format| {
        let Format { code, .. } = format;
        plan.limits.shape(format).ok_or(PutFileError::TinyValues { code })
    };
    let short_shape = shape(Format {
        commitment,
        ..Format::default()
    })?;
    // In a network of small values, an index node may not hold a stripe of a wide code. A single chunk needs neither.
    let long_shape = shape(Format {
        code,
        commitment,
        replicas,
    });
    let mut chunker = Chunker::new(long_shape, short_shape, secret.as_ref().map(Cipher::new));
    let mut in_flight = FuturesUnordered::new();
    let mut tally = Tally::new();
    let mut last = None;
    let mut at_end = false;
    let root = loop {
        while in_flight.len() < plan.parallel
            && let Some(job) = chunker.queue.pop_front()
        {
            in_flight.push(store_one(chunks, plan, options, job));
        }
        let may_read = !at_end && in_flight.len() < plan.parallel;
        if at_end && in_flight.is_empty() {
            break chunker.builder.finish();
        }
        let missing = chunker.missing();
        let mut free = (&mut chunker.buffer).limit(missing);
        tokio::select! {
            Some(stored) = in_flight.next(), if !in_flight.is_empty() => {
                let (done, stored) = stored?;
                tally.count(&done, &stored);
                progress(tally.done);
                last = Some(stored);
            }
            read = reader.read_buf(&mut free), if may_read => {
                match read.map_err(PutFileError::Read)? {
                    0 => {
                        at_end = true;
                        chunker.finish().await?;
                    }
                    _ if chunker.missing() == 0 => chunker.end_chunk(false).await?,
                    _ => {}
                }
            }
        }
    };
    // The last index nodes remain, one per level. All of their children are stored.
    let (rest, root) = root.ok_or(PutFileError::TooLarge)?;
    let root = match root {
        Root::Chunk(_) => None,
        Root::Index(root) => Some(root),
    };
    for node in rest.into_iter().chain(root) {
        let (done, stored) = store_one(chunks, plan, options, Job::index(node)).await?;
        tally.count(&done, &stored);
        progress(tally.done);
        last = Some(stored);
    }
    // At least one record was stored: an empty file has one empty chunk.
    let root = last.ok_or(PutFileError::TooLarge)?;
    Ok(tally.report(root, secret))
}

async fn store_one<C: Chunks>(
    chunks: &C,
    plan: Plan,
    options: PutOptions,
    job: Job,
) -> Result<(Job, Stored<C::Address>), PutFileError> {
    match put_with_retries(chunks, job.content, &job.bytes, options, plan.first_pause).await {
        Ok(stored) => Ok((job, stored)),
        Err(source) => Err(match job.part {
            Part::Chunk { index, offset, .. } => PutFileError::Chunk {
                index,
                offset,
                key: job.key,
                source,
            },
            Part::Parity { stripe, index } => PutFileError::Parity {
                stripe,
                index,
                key: job.key,
                source,
            },
            Part::Index { level } => PutFileError::Index {
                level,
                key: job.key,
                source,
            },
        }),
    }
}

impl Job {
    fn index(node: IndexNode) -> Self {
        Self {
            part: Part::Index { level: node.level },
            content: Content::FileIndex,
            key: node.key,
            bytes: node.bytes,
        }
    }
}

impl Chunker {
    fn new(long_shape: Result<Shape, PutFileError>, short_shape: Shape, cipher: Option<Cipher>) -> Self {
        let (shape, second_chunk_error) = match long_shape {
            Ok(shape) => (shape, None),
            Err(error) => (short_shape, Some(error)),
        };
        let max_short_chunks = Code::max_short_chunks(shape.format().code);
        Self {
            shape,
            short_shape,
            max_short_chunks,
            second_chunk_error,
            cipher,
            builder: TreeBuilder::new(shape),
            buffer: BytesMut::with_capacity(shape.chunk() as usize),
            offset: 0,
            chunks: 0,
            stripe: Vec::new(),
            stripes: 0,
            first: Vec::new(),
            queue: VecDeque::new(),
        }
    }

    /// Free bytes in the current chunk.
    fn missing(&self) -> usize {
        self.shape.payload() as usize - self.buffer.len()
    }

    /// Completes the current chunk. `last` matters only for encryption.
    async fn end_chunk(&mut self, last: bool) -> Result<(), PutFileError> {
        if self.chunks > 0
            && let Some(error) = self.second_chunk_error.take()
        {
            return Err(error);
        }
        if self.stripe.len() as u64 == self.shape.data() {
            self.end_stripe().await?;
        }
        let empty = BytesMut::with_capacity(self.shape.chunk() as usize);
        let mut bytes = std::mem::replace(&mut self.buffer, empty);
        let content = bytes.len() as u64;
        if let Some(cipher) = &self.cipher {
            cipher.encrypt(self.chunks, last, self.shape.payload() as usize, &mut bytes);
        }
        let bytes = bytes.freeze();
        let of_chunks = self.shape.format().chunks();
        let key = immutable_key(of_chunks, &bytes);
        self.stripe.push((key, bytes.clone()));
        let part = Part::Chunk {
            index: self.chunks,
            offset: self.offset,
            content,
        };
        let job = Job {
            part,
            content: of_chunks,
            key,
            bytes,
        };
        self.first.push(job);
        if self.chunks >= self.max_short_chunks {
            self.queue.extend(self.first.drain(..));
        }
        self.chunks += 1;
        self.offset += content;
        Ok(())
    }

    /// Completes the current stripe: computes its parity, if the file has a code, and adds it to the tree.
    async fn end_stripe(&mut self) -> Result<(), PutFileError> {
        let stripe = std::mem::take(&mut self.stripe);
        let data: Vec<(Key, u64)> = stripe
            .iter()
            .map(|(key, bytes)| (*key, bytes.len() as u64))
            .collect();
        let mut parity = Vec::new();
        if let Some(code) = self.shape.format().code {
            let chunks: Vec<Bytes> = stripe.into_iter().map(|(_, bytes)| bytes).collect();
            // This takes some milliseconds, which would block a thread of the runtime.
            let made = tokio::task::spawn_blocking(move || code.encode(&chunks)).await;
            for (bytes, index) in made
                .map_err(|stopped| PutFileError::Read(stopped.into()))?
                .into_iter()
                .zip(0..)
            {
                let content = self.shape.format().chunks();
                let key = immutable_key(content, &bytes);
                let part = Part::Parity {
                    stripe: self.stripes,
                    index,
                };
                parity.push(key);
                self.queue.push_back(Job {
                    part,
                    content,
                    key,
                    bytes,
                });
            }
        }
        self.stripes += 1;
        self.add_to_tree(&data, &parity)
    }

    /// Adds a stripe to the tree.
    fn add_to_tree(&mut self, data: &[(Key, u64)], parity: &[Key]) -> Result<(), PutFileError> {
        match self.builder.push(data, parity) {
            Ok(complete) => {
                self.queue.extend(complete.into_iter().map(Job::index));
                Ok(())
            }
            Err(BuildError::Full | BuildError::Length) => Err(PutFileError::TooLarge),
        }
    }

    /// Completes the last chunk and stripe at the end of the input.
    async fn finish(&mut self) -> Result<(), PutFileError> {
        // The last chunk of an encrypted file is never full, because it contains the end mark.
        let encrypted = self.cipher.is_some();
        if encrypted || self.chunks == 0 || !self.buffer.is_empty() {
            self.end_chunk(encrypted).await?;
        }
        if self.first.is_empty() {
            return self.end_stripe().await;
        }
        self.shape = self.short_shape;
        self.builder = TreeBuilder::new(self.short_shape);
        for mut job in std::mem::take(&mut self.first) {
            job.content = self.short_shape.format().chunks();
            job.key = immutable_key(job.content, &job.bytes);
            self.add_to_tree(&[(job.key, job.bytes.len() as u64)], &[])?;
            self.queue.push_back(job);
        }
        Ok(())
    }
}

impl Tally {
    fn new() -> Self {
        Self {
            done: Progress::default(),
            parity: 0,
            indexes: 0,
            copies: 0,
            copies_min: usize::MAX,
            record_bytes: 0,
            stored_bytes: 0,
            expires: None,
        }
    }

    fn count<A>(&mut self, done: &Job, stored: &Stored<A>) {
        let bytes = done.bytes.len() as u64;
        self.record_bytes += bytes;
        self.stored_bytes += bytes * stored.copies() as u64;
        match done.part {
            Part::Chunk { content, .. } => {
                self.done.chunks += 1;
                self.done.bytes += content;
            }
            Part::Parity { .. } => self.parity += 1,
            Part::Index { .. } => self.indexes += 1,
        }
        self.done.rpcs += u64::from(stored.effort.requests);
        self.copies += stored.copies() as u64;
        self.copies_min = self.copies_min.min(stored.copies());
        self.expires = Some(
            self.expires
                .map_or(stored.expires, |first| first.min(stored.expires)),
        );
    }

    fn report<A>(self, root: Stored<A>, secret: Option<Secret>) -> StoredFile<A> {
        let records = self.done.chunks + self.parity + self.indexes;
        StoredFile {
            key: root.key,
            bytes: self.done.bytes,
            secret,
            chunks: self.done.chunks,
            parity: self.parity,
            indexes: self.indexes,
            copies_min: self.copies_min,
            copies_mean: self.copies as f64 / records as f64,
            record_bytes: self.record_bytes,
            stored_bytes: self.stored_bytes,
            expires: self.expires.unwrap_or(root.expires),
            rpcs: self.done.rpcs,
            holders_of_root: root.holders,
        }
    }
}
