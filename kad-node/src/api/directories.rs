//! The parsed directories of recent requests. Without them, each file of a tree would cost the
//! whole list of entries.

use std::collections::VecDeque;
use std::sync::Arc;

use kad_core::Key;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Semaphore;

use crate::files::OpenFile;
use crate::files::directory::{Directory, DirectoryError};

/// The least recently used directories are dropped beyond this number, or beyond these bytes
/// besides the largest directory.
const MAX_DIRECTORIES: usize = 64;
const MAX_BYTES: usize = 16 << 20;

/// Directories that are read at a time. Further directories wait.
const MAX_READING: usize = 2;

type Recent = VecDeque<(Key, Arc<Directory>)>;

pub(super) struct Directories {
    /// The most recently used directory is last.
    recent: Mutex<Recent>,
    reading: Semaphore,
}

impl Default for Directories {
    fn default() -> Self {
        Self {
            recent: Mutex::default(),
            reading: Semaphore::new(MAX_READING),
        }
    }
}

impl Directories {
    /// The directory in a file. That the file is open proves that the caller has its secret.
    pub(super) async fn read(&self, file: &OpenFile) -> Result<Arc<Directory>, DirectoryError> {
        if let Some(directory) = self.find(file.key()) {
            return Ok(directory);
        }
        let _turn = self.reading.acquire().await;
        if let Some(directory) = self.find(file.key()) {
            return Ok(directory);
        }
        let directory = Arc::new(Directory::read(file).await?);
        let mut recent = self.recent();
        recent.retain(|(key, _)| *key != file.key());
        recent.push_back((file.key(), directory.clone()));
        while is_too_large(&recent) {
            recent.pop_front();
        }
        Ok(directory)
    }

    fn find(&self, key: Key) -> Option<Arc<Directory>> {
        let mut recent = self.recent();
        let position = recent.iter().position(|(known, _)| *known == key)?;
        let (_, directory) = recent.remove(position)?;
        recent.push_back((key, directory.clone()));
        Some(directory)
    }

    fn recent(&self) -> MutexGuard<'_, Recent> {
        self.recent.lock()
    }
}

fn is_too_large(recent: &Recent) -> bool {
    let sizes = || recent.iter().map(|(_, directory)| directory.memory());
    recent.len() > MAX_DIRECTORIES
        || sizes().sum::<usize>() > MAX_BYTES + sizes().max().unwrap_or(0)
}
