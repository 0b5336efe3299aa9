//! Fetches a file and verifies it while it is written.

use std::future::Future;
use std::path::Path;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::OptionFuture;
use futures::stream::FuturesOrdered;
use kad_core::Key;
use kad_core::record::Content;
use kad_net::WireAddress;
use tokio::io::{AsyncWrite, AsyncWriteExt};

use super::chunks::{Chunks, get_with_retries};
use super::encryption::Cipher;
use super::part::{PartFile, PartialContent};
use super::stripe::{FetchStats, FetchedStripe, Fetcher, Upkeep};
use super::tree::{Format, IndexError, Position, Shape, Step, TreeReader};
use super::{FetchOptions, FetchedFile, Files, GetFileError, Plan, Progress, Reference};
use crate::Value;

impl<A: WireAddress> Files<'_, A> {
    /// Fetches the file with this key, or any immutable value, and writes it to `sink` in order. An encrypted file is
    /// decrypted with the secret of its [`Reference`].
    ///
    /// Only verified bytes are written. A slow sink slows down fetching. `progress` is called after each chunk and must
    /// not block. At the end the sink is flushed, not shut down.
    ///
    /// # Errors
    /// [`GetFileError`], which names the chunk that failed. The bytes written before are the correct beginning of the
    /// file.
    ///
    /// # Cancel safety
    /// Dropping the future cancels requests in flight. The sink may have received a part of a chunk.
    pub async fn get(
        self,
        file: impl Into<Reference> + Send,
        sink: impl AsyncWrite + Unpin + Send,
        options: FetchOptions,
        progress: impl FnMut(Progress) + Send,
    ) -> Result<FetchedFile, GetFileError> {
        let plan = Plan::new(self.node.rules().max_value, options.parallel);
        fetch(self.node, plan, options, &file.into(), sink, progress).await
    }

    /// Fetches the file with this key or [`Reference`] to a path. The file appears there once it is complete and
    /// flushed to disk, and atomically replaces an existing one.
    ///
    /// Until then it is `NAME.KEY.part` in the same directory, with the first 16 digits of its key. If an attempt fails
    /// or is interrupted, that file remains and the next attempt with the same key and path resumes it: it verifies
    /// chunks that are there instead of fetching them again. A file that replaces another also removes the partial
    /// files that interrupted attempts left for the same path under other keys.
    ///
    /// # Errors
    /// As for [`get`](Self::get), and [`GetFileError::Target`], if possible before anything is fetched. After
    /// any error an existing file at this path is unchanged.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the partial file, unless it is complete and already being renamed.
    pub async fn get_to(
        self,
        file: impl Into<Reference> + Send,
        path: impl AsRef<Path> + Send,
        options: FetchOptions,
        progress: impl FnMut(Progress) + Send,
    ) -> Result<FetchedFile, GetFileError> {
        let plan = Plan::new(self.node.rules().max_value, options.parallel);
        fetch_to(self.node, plan, options, &file.into(), path.as_ref(), progress).await
    }
}

pub(super) async fn fetch_to<C: Chunks>(
    chunks: &C,
    plan: Plan,
    options: FetchOptions,
    file: &Reference,
    path: &Path,
    progress: impl FnMut(Progress) + Send,
) -> Result<FetchedFile, GetFileError> {
    let mut part = PartFile::open(path, file).await?;
    let earlier = part.earlier().await?;
    let room = part.room().await.unwrap_or(u64::MAX);
    let bounded = options.max_bytes(options.max_bytes.min(room));
    let fetched = resume(chunks, plan, bounded, file, earlier, part.file(), progress).await;
    let fetched = fetched.map_err(|error| match error {
        GetFileError::TooLarge { bytes, .. } if bytes <= options.max_bytes => {
            GetFileError::DiskFull { bytes, room }
        }
        other => other,
    })?;
    part.finish(fetched.bytes).await?;
    Ok(fetched)
}

pub(super) async fn fetch<C: Chunks>(
    chunks: &C,
    plan: Plan,
    options: FetchOptions,
    file: &Reference,
    sink: impl AsyncWrite + Unpin + Send,
    progress: impl FnMut(Progress) + Send,
) -> Result<FetchedFile, GetFileError> {
    resume(chunks, plan, options, file, None, sink, progress).await
}

/// Writes the whole file to `sink`, and fetches only the chunks that `earlier` lacks.
async fn resume<C: Chunks>(
    chunks: &C,
    plan: Plan,
    options: FetchOptions,
    file: &Reference,
    earlier: Option<PartialContent>,
    sink: impl AsyncWrite + Unpin + Send,
    progress: impl FnMut(Progress) + Send,
) -> Result<FetchedFile, GetFileError> {
    let key = file.key;
    let (root, reader) = root(chunks, plan, key).await?;
    let mut stats = FetchStats::new();
    stats.count(&root);
    let format = reader
        .as_ref()
        .map_or_else(Format::default, |reader| reader.shape().format());
    let mut writer = Writer {
        cipher: cipher(format, file)?,
        limit: options.max_bytes,
        sink,
        progress,
        done: Progress::default(),
        last: 0,
        payload: 0,
        indexes: 0,
        stats,
    };
    match reader {
        None => {
            writer.begin(root.bytes.len() as u64, None)?;
            writer.write(key, &root.bytes).await?;
            if let Some(shape) = plan.limits.shape(format) {
                let fetcher = Fetcher::new(chunks, plan, shape, options.repair.map(Upkeep::Repair));
                let repaired = &mut writer.stats.repair;
                fetcher
                    .maintain(repaired, root.content, &root.bytes, root.expires)
                    .await;
            }
        }
        Some(reader) => {
            let shape = reader.shape();
            writer.indexes = 1;
            writer.begin(reader.total(), Some(shape))?;
            let mut fetcher = Fetcher::new(chunks, plan, shape, options.repair.map(Upkeep::Repair));
            if let Some(earlier) = earlier {
                fetcher.earlier = Some((earlier, cipher(format, file)?));
            }
            let repaired = &mut writer.stats.repair;
            fetcher
                .maintain(repaired, root.content, &root.bytes, root.expires)
                .await;
            drop(root);
            read_tree(&fetcher, plan, reader, &mut writer).await?;
        }
    }
    writer.sink.flush().await.map_err(GetFileError::Write)?;
    Ok(writer.report())
}

/// Fetches the value with the key of a file, and returns a [`TreeReader`] too if it is the root of a tree.
pub(super) async fn root<C: Chunks>(
    chunks: &C,
    plan: Plan,
    key: Key,
) -> Result<(Value, Option<TreeReader>), GetFileError> {
    let root = get_with_retries(chunks, key, false, plan.first_pause)
        .await
        .map_err(|source| GetFileError::Lookup {
            offset: 0,
            key,
            source,
        })?
        .ok_or(GetFileError::NotFound { key })?;
    let reader = match root.content {
        Content::Plain(_) => None,
        Content::FileIndex => {
            let reader = TreeReader::new(&root.bytes, plan.limits);
            Some(reader.map_err(|source| match source {
                IndexError::NoRoom => GetFileError::TinyValues,
                source => GetFileError::BadIndex { key, source },
            })?)
        }
    };
    Ok((root, reader))
}

/// The cipher of an encrypted file. The commitment in the root reveals a wrong secret before anything else is fetched.
fn cipher(format: Format, file: &Reference) -> Result<Option<Cipher>, GetFileError> {
    match (format.commitment, &file.secret) {
        (None, None) => Ok(None),
        (None, Some(_)) => Err(GetFileError::NotEncrypted),
        (Some(_), None) => Err(GetFileError::Encrypted),
        (Some(commitment), Some(secret)) if secret.commitment() == commitment => {
            Ok(Some(Cipher::new(secret)))
        }
        (Some(_), Some(_)) => Err(GetFileError::WrongSecret),
    }
}

/// Receives the records of a file in its order.
pub(super) trait Consumer: Send {
    /// An index node was fetched.
    fn index(&mut self, stats: &FetchStats);

    /// A stripe was fetched or restored.
    fn stripe(&mut self, fetched: FetchedStripe) -> impl Future<Output = Result<(), GetFileError>> + Send;
}

/// Fetches all records below a root, ahead of the consumer. At most `plan.parallel` chunks are held or in flight,
/// rounded up to whole stripes at both ends.
pub(super) async fn read_tree<C: Chunks>(
    fetcher: &Fetcher<'_, C>,
    plan: Plan,
    mut reader: TreeReader,
    consumer: &mut impl Consumer,
) -> Result<(), GetFileError> {
    let stripe = reader.shape().data() as usize;
    let mut ahead = FuturesOrdered::new();
    let mut index = std::pin::pin!(OptionFuture::from(None));
    let mut opening: Option<Position> = None;
    let mut at_end = false;
    loop {
        while !at_end && opening.is_none() && (ahead.len() * stripe) < plan.parallel + stripe - 1 {
            match reader.step() {
                Step::Stripe(stripe) => ahead.push_back(fetcher.stripe(stripe)),
                Step::Index(position) => {
                    index.set(Some(fetcher.index(position)).into());
                    opening = Some(position);
                }
                Step::Done => at_end = true,
            }
        }
        tokio::select! {
            Some(found) = index.as_mut(), if opening.is_some() => {
                let (value, stats) = found?;
                consumer.index(&stats);
                if let Some(Position { key, .. }) = opening.take() {
                    let opened = reader.open(&value.bytes);
                    opened.map_err(|source| GetFileError::BadIndex { key, source })?;
                }
                index.set(None.into());
            }
            Some(fetched) = ahead.next(), if !ahead.is_empty() => {
                consumer.stripe(fetched?).await?;
            }
            else => return Ok(()),
        }
    }
}

/// Decrypts chunks and writes them to the sink.
struct Writer<W, P> {
    cipher: Option<Cipher>,
    limit: u64,
    sink: W,
    progress: P,
    done: Progress,
    /// Number of the last chunk of an encrypted file.
    last: u64,
    /// Bytes of the file in each chunk of an encrypted file but the last.
    payload: u64,
    indexes: u64,
    stats: FetchStats,
}

impl<W: AsyncWrite + Unpin + Send, P: FnMut(Progress) + Send> Consumer for Writer<W, P> {
    fn index(&mut self, stats: &FetchStats) {
        self.stats.add(stats);
        self.indexes += 1;
    }

    async fn stripe(&mut self, fetched: FetchedStripe) -> Result<(), GetFileError> {
        self.stats.add(&fetched.stats);
        for (key, chunk) in &fetched.chunks {
            self.write(*key, chunk).await?;
        }
        Ok(())
    }
}

impl<W: AsyncWrite + Unpin, P: FnMut(Progress)> Writer<W, P> {
    /// Checks the size of the file against the limit before anything else is fetched.
    fn begin(&mut self, total: u64, shape: Option<Shape>) -> Result<(), GetFileError> {
        let sure = match (&self.cipher, shape) {
            (Some(_), Some(shape)) => {
                self.last = (total / shape.chunk()).saturating_sub(1);
                self.payload = shape.payload();
                self.done.total = Some((self.last + 1) * self.payload - 1);
                self.last * self.payload
            }
            _ => {
                self.done.total = Some(total);
                total
            }
        };
        self.allow(sure)?;
        (self.progress)(self.done);
        Ok(())
    }

    fn allow(&self, bytes: u64) -> Result<(), GetFileError> {
        match bytes > self.limit {
            true => Err(GetFileError::TooLarge {
                bytes,
                limit: self.limit,
            }),
            false => Ok(()),
        }
    }

    async fn write(&mut self, key: Key, chunk: &Bytes) -> Result<(), GetFileError> {
        match &self.cipher {
            None => self.write_content(chunk).await?,
            Some(cipher) => {
                let index = self.done.chunks;
                let decrypted = cipher.decrypt(index, index == self.last, chunk);
                let content = decrypted.ok_or(GetFileError::Forged { index, key })?;
                if index == self.last {
                    let bytes = self.done.bytes + content.len() as u64;
                    self.allow(bytes)?;
                    self.done.total = Some(bytes);
                }
                self.write_content(&content).await?;
            }
        }
        self.done.chunks += 1;
        self.done.rpcs = self.stats.rpcs;
        (self.progress)(self.done);
        Ok(())
    }

    async fn write_content(&mut self, content: &[u8]) -> Result<(), GetFileError> {
        self.sink.write_all(content).await.map_err(GetFileError::Write)?;
        self.done.bytes += content.len() as u64;
        Ok(())
    }

    fn report(&self) -> FetchedFile {
        FetchedFile {
            bytes: self.done.bytes,
            chunks: self.done.chunks,
            restored: self.stats.restored,
            indexes: self.indexes,
            repair: self.stats.repair,
            expires: self.stats.expires,
            rpcs: self.stats.rpcs,
        }
    }
}
