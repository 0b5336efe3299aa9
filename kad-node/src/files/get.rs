//! Fetches a file and verifies it while it is written.

use std::path::Path;

use kad_net::WireAddress;
use tokio::io::{AsyncWrite, AsyncWriteExt};

use super::chunk_store::ChunkStore;
use super::download::{Download, Root};
use super::encryption::{Cipher, Commitment};
use super::fetcher::{Fetcher, Maintenance};
use super::partial_file::{PartialContent, PartialFile};
use super::{FetchedFile, Files, GetFileError, GetFileOptions, Plan, Progress, Reference};

impl<A: WireAddress> Files<'_, A> {
    /// Fetches the file with this key, or any immutable value, and writes it to `sink` in order. An
    /// encrypted file is decrypted with the secret of its [`Reference`].
    ///
    /// Only verified bytes are written. A slow sink slows down fetching. `progress` is called after
    /// each chunk and must not block. At the end the sink is flushed, not shut down.
    ///
    /// # Errors
    /// [`GetFileError`], which names the chunk that failed. The bytes written before are the
    /// correct beginning of the file.
    ///
    /// # Cancel safety
    /// Dropping the future cancels requests in flight. The sink may have received a part of a
    /// chunk.
    pub async fn get(
        self,
        file: impl Into<Reference> + Send,
        sink: impl AsyncWrite + Unpin + Send,
        options: GetFileOptions,
        progress: impl FnMut(Progress) + Send,
    ) -> Result<FetchedFile, GetFileError> {
        let plan = self.plan(options.parallel);
        fetch(self.node, plan, options, &file.into(), None, sink, progress).await
    }

    /// Fetches the file with this key or [`Reference`] to a path. The file appears there once it is
    /// complete and flushed to disk, and atomically replaces an existing one.
    ///
    /// Until then it is `NAME.KEY.part` in the same directory, with the first 16 digits of its key.
    /// If an attempt fails or is interrupted, that file remains and the next attempt with the same
    /// key and path resumes it: it verifies chunks that are there instead of fetching them again. A
    /// file that replaces another also removes the partial files that interrupted attempts left for
    /// the same path under other keys. On Windows the next attempt fetches all chunks again,
    /// because the lock on the partial file also excludes readers.
    ///
    /// # Errors
    /// As for [`get`](Self::get), and [`GetFileError::Target`], if possible before anything is
    /// fetched. After any error an existing file at this path is unchanged.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the partial file, unless it is complete and already being
    /// renamed.
    pub async fn get_to(
        self,
        file: impl Into<Reference> + Send,
        path: impl AsRef<Path> + Send,
        options: GetFileOptions,
        progress: impl FnMut(Progress) + Send,
    ) -> Result<FetchedFile, GetFileError> {
        let plan = self.plan(options.parallel);
        fetch_to(
            self.node,
            plan,
            options,
            &file.into(),
            path.as_ref(),
            progress,
        )
        .await
    }

    /// Checks that a reference has the secret of its file, or that neither has a secret. Fetches
    /// only the root.
    pub(crate) async fn check_secret(self, file: &Reference) -> Result<(), GetFileError> {
        let root = Root::fetch(self.node, self.plan(1), file.key).await?;
        cipher(root.shape().and_then(|shape| shape.format.commitment), file).map(drop)
    }
}

pub(super) async fn fetch_to(
    chunks: &impl ChunkStore,
    plan: Plan,
    options: GetFileOptions,
    file: &Reference,
    path: &Path,
    progress: impl FnMut(Progress) + Send,
) -> Result<FetchedFile, GetFileError> {
    let mut partial = PartialFile::open(path, file).await?;
    let earlier = partial.earlier(file.secret.as_ref()).await?;
    let available = partial.max_size().await.unwrap_or(u64::MAX);
    let bounded = options.max_bytes(options.max_bytes.min(available));
    let fetched = fetch(
        chunks,
        plan,
        bounded,
        file,
        earlier,
        partial.file(),
        progress,
    )
    .await;
    let fetched = fetched.map_err(|error| match error {
        GetFileError::TooLarge { bytes, .. } if bytes <= options.max_bytes => {
            GetFileError::DiskFull { bytes, available }
        }
        other => other,
    })?;
    partial.finish(fetched.bytes).await?;
    Ok(fetched)
}

/// Writes the whole file to `sink`, and fetches only the chunks that `earlier` lacks.
pub(super) async fn fetch(
    chunks: &impl ChunkStore,
    plan: Plan,
    options: GetFileOptions,
    file: &Reference,
    earlier: Option<PartialContent>,
    mut sink: impl AsyncWrite + Unpin + Send,
    mut progress: impl FnMut(Progress) + Send,
) -> Result<FetchedFile, GetFileError> {
    let root = Root::fetch(chunks, plan, file.key).await?;
    let cipher = cipher(root.shape().and_then(|shape| shape.format.commitment), file)?;
    let mut min_size = root.total();
    let mut max_size = root.total();
    let mut last = 0;
    if let (Some(_), Some(shape)) = (&cipher, root.shape()) {
        // The last chunk is padded, so the exact size is unknown until it is decrypted.
        last = root.total().saturating_sub(1) / shape.chunk;
        (min_size, max_size) = shape.decrypted_size(root.total());
    }
    options.check_size(min_size)?;
    let mut done = Progress {
        total: Some(max_size),
        ..Progress::default()
    };
    progress(done);

    let fetcher = Fetcher::new(
        chunks,
        plan,
        options.repair.map(Maintenance::Repair),
        earlier,
    );
    let mut download = Download::start(&fetcher, root).await;
    while let Some(stripe) = download.next().await? {
        for (key, mut chunk) in stripe.chunks {
            if let Some(cipher) = &cipher {
                let index = done.chunks;
                let decrypted = cipher.decrypt(index, index == last, &chunk);
                chunk = decrypted.ok_or(GetFileError::Forged { index, key })?.into();
                if index == last {
                    let size = done.bytes + chunk.len() as u64;
                    options.check_size(size)?;
                    done.total = Some(size);
                }
            }
            sink.write_all(&chunk).await.map_err(GetFileError::Write)?;
            done.bytes += chunk.len() as u64;
            done.chunks += 1;
            done.requests = download.totals.requests;
            progress(done);
        }
    }
    sink.flush().await.map_err(GetFileError::Write)?;
    Ok(FetchedFile {
        bytes: done.bytes,
        ..download.totals
    })
}

/// The cipher of an encrypted file. The commitment in the root reveals a wrong secret before
/// anything else is fetched.
pub(super) fn cipher(
    commitment: Option<Commitment>,
    file: &Reference,
) -> Result<Option<Cipher>, GetFileError> {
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
