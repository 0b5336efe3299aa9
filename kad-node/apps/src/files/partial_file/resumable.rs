//! A partial file that verifies its own content, so that a download from any source can resume it.
//!
//! Before each block, the hash of all earlier bytes is written behind the space of that block. So
//! the file ends with a checkpoint whenever the process is killed:
//!
//! ```text
//! | complete blocks | the block that is being written | hash of the complete blocks |
//! ```

use std::io::{self, SeekFrom};
use std::path::Path;

use blake3::{Hasher, OUT_LEN};
use tokio::io::{AsyncReadExt as _, AsyncSeekExt as _, AsyncWriteExt as _};

use super::{PartialFile, failed};
use crate::files::{GetFileError, Reference};

/// The bytes between two checkpoints, and so the most that an interruption loses.
const BLOCK: u64 = 1 << 20;

/// Writes verified bytes to a path: atomically, and through a partial file that the next attempt
/// resumes. A damaged partial file is discarded.
///
/// After an error or a cancelled call, drop the value and open the file again.
#[derive(Debug)]
pub struct ResumableFile {
    partial: PartialFile,
    /// Covers the bytes so far. Its key identifies the content.
    hasher: Hasher,
}

impl ResumableFile {
    /// Opens and locks the partial file for `target`. `entry` is a path within a stored directory,
    /// or empty.
    ///
    /// # Errors
    /// [`GetFileError::Target`].
    pub async fn open(target: &Path, file: &Reference, entry: &[u8]) -> Result<Self, GetFileError> {
        let mut opened = Self {
            partial: PartialFile::open(target, file).await?,
            hasher: Hasher::new_keyed(blake3::keyed_hash(&file.key.to_bytes(), entry).as_bytes()),
        };
        opened
            .resume()
            .await
            .map_err(|source| failed(target, source))?;
        Ok(opened)
    }

    /// The offset of the next byte. After opening, it is 0 or less than the size of the content.
    #[must_use]
    pub fn position(&self) -> u64 {
        self.hasher.count()
    }

    /// The size in bytes that the file can reach on its disk; `None` if that is unknown.
    pub async fn max_size(&self) -> Option<u64> {
        self.partial.max_size().await
    }

    /// Appends bytes.
    ///
    /// # Errors
    /// [`GetFileError::Target`].
    pub async fn write(&mut self, bytes: &[u8]) -> Result<(), GetFileError> {
        self.append(bytes)
            .await
            .map_err(|source| failed(&self.partial.target, source))
    }

    /// Flushes the file to disk, and renames it to its target.
    ///
    /// # Errors
    /// [`GetFileError::Write`] or [`GetFileError::Target`]. The target has its old content, or all
    /// of the new content.
    pub async fn finish(mut self) -> Result<(), GetFileError> {
        self.partial
            .file
            .flush()
            .await
            .map_err(GetFileError::Write)?;
        self.partial.finish(self.hasher.count()).await
    }

    /// Leaves the partial file for the next attempt. Unlike a drop, this waits for the last write,
    /// which holds the lock of the file.
    pub(in crate::files) async fn close(mut self) {
        // The next attempt discards a damaged file.
        let _ = self.partial.file.flush().await;
    }

    /// Moves to the checkpoint, or empties a file that does not match its checkpoint.
    async fn resume(&mut self) -> io::Result<()> {
        let file = &mut self.partial.file;
        let mut checkpoint = [0; OUT_LEN];
        let blocks = file.metadata().await?.len() / BLOCK;
        if blocks > 1 {
            let mut block = vec![0; BLOCK as usize];
            for _ in 1..blocks {
                file.read_exact(&mut block).await?;
                self.hasher.update(&block);
            }
            file.seek(SeekFrom::End(-(OUT_LEN as i64))).await?;
            file.read_exact(&mut checkpoint).await?;
        }
        if self.hasher.finalize() != checkpoint {
            self.hasher.reset();
            file.set_len(0).await?;
        }
        file.seek(SeekFrom::Start(self.hasher.count()))
            .await
            .map(drop)
    }

    async fn append(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        let file = &mut self.partial.file;
        while !bytes.is_empty() {
            let position = self.hasher.count();
            if position > 0 && position.is_multiple_of(BLOCK) {
                file.seek(SeekFrom::Start(position + BLOCK)).await?;
                file.write_all(self.hasher.finalize().as_bytes()).await?;
                file.seek(SeekFrom::Start(position)).await?;
            }
            let (piece, rest) =
                bytes.split_at(bytes.len().min((BLOCK - position % BLOCK) as usize));
            file.write_all(piece).await?;
            self.hasher.update(piece);
            bytes = rest;
        }
        Ok(())
    }
}
