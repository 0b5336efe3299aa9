//! Writes a whole [`OpenFile`] to a sink or to a path.

use std::path::Path;

use futures::TryStreamExt as _;
use tokio::io::{AsyncWrite, AsyncWriteExt};

use super::{
    FetchedFile, Files, GetFileError, GetFileOptions, OpenFile, Progress, Reference, ResumableFile,
};

impl Files<'_> {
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
        let file = self.open_with(&file.into(), options.parallel).await?;
        write(&file, sink, options, progress).await
    }

    /// Fetches the file with this key or [`Reference`] to a path. The file appears there once it is
    /// complete and flushed to disk, and atomically replaces an existing one.
    ///
    /// Until then it is `NAME.KEY.part` in the same directory, with the first 16 digits of its key.
    /// If an attempt fails or is interrupted, that file remains and the next attempt with the same
    /// key and path resumes it, as a [`ResumableFile`]. A file that replaces another also removes
    /// the partial files that interrupted attempts left for the same path under other keys.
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
        let reference = file.into();
        let target = ResumableFile::open(path.as_ref(), &reference, b"").await?;
        let file = self.open_with(&reference, options.parallel).await?;
        resume(&file, target, options, progress).await
    }
}

/// Writes the whole file to `sink`.
pub(super) async fn write(
    file: &OpenFile,
    mut sink: impl AsyncWrite + Unpin + Send,
    options: GetFileOptions,
    mut progress: impl FnMut(Progress) + Send,
) -> Result<FetchedFile, GetFileError> {
    options.check_size(file.size())?;
    let mut done = progress_at(file, 0, 0);
    progress(done);
    let mut pieces = file.read(0..file.size());
    while let Some(piece) = pieces.try_next().await? {
        sink.write_all(&piece).await.map_err(GetFileError::Write)?;
        done = progress_at(file, done.bytes + piece.len() as u64, done.chunks + 1);
        progress(done);
    }
    sink.flush().await.map_err(GetFileError::Write)?;
    Ok(file.fetched())
}

/// Writes the part of the file that `target` lacks, and finishes `target`.
pub(super) async fn resume(
    file: &OpenFile,
    mut target: ResumableFile,
    options: GetFileOptions,
    mut progress: impl FnMut(Progress) + Send,
) -> Result<FetchedFile, GetFileError> {
    let bytes = file.size();
    options.check_size(bytes)?;
    if let Some(available) = target.max_size().await
        && bytes > available
    {
        return Err(GetFileError::DiskFull { bytes, available });
    }
    let mut done = progress_at(file, target.position(), 0);
    progress(done);
    let mut pieces = file.read(done.bytes..bytes);
    let copy = async {
        while let Some(piece) = pieces.try_next().await? {
            target.write(&piece).await?;
            done = progress_at(file, target.position(), done.chunks + 1);
            progress(done);
        }
        Ok(())
    };
    if let Err(error) = copy.await {
        target.close().await;
        return Err(error);
    }
    target.finish().await?;
    Ok(file.fetched())
}

fn progress_at(file: &OpenFile, bytes: u64, chunks: u64) -> Progress {
    Progress {
        bytes,
        chunks,
        requests: file.fetched().requests,
        total: Some(file.size()),
    }
}
