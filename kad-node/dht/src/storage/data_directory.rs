//! The data directory of a node, locked while it is in use.

use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};

use kad_store::RedbBackend;

use crate::error::SpawnError;
use crate::unstable::private;

pub(crate) const RECORDS_FILE: &str = "records.redb";

/// A directory, locked for one node until this value is dropped.
pub(crate) struct DataDirectory {
    path: PathBuf,
    lock: File,
}

impl DataDirectory {
    pub(crate) fn open(path: &Path) -> Result<Self, SpawnError> {
        let failed = |source| SpawnError::Data {
            path: path.to_owned(),
            source,
        };
        private::create_dir(path).map_err(failed)?;
        if private::is_listable(path) {
            tracing::warn!(
                "other users of this machine can see the names of files in {0}; 'chmod 700 {0}' \
                 keeps them out",
                path.display()
            );
        }
        let mut options = File::options();
        options.create(true).truncate(false).write(true);
        let lock = private::open(&mut options, &path.join("lock")).map_err(failed)?;
        match lock.try_lock() {
            Ok(()) => {
                let directory = Self {
                    path: path.to_owned(),
                    lock,
                };
                RedbBackend::precheck(&directory.path(RECORDS_FILE))?;
                Ok(directory)
            }
            Err(TryLockError::WouldBlock) => Err(SpawnError::InUse {
                path: path.to_owned(),
            }),
            Err(TryLockError::Error(source)) => Err(failed(source)),
        }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }
}

impl Drop for DataDirectory {
    fn drop(&mut self) {
        // Closing is not enough: a child process that another thread is starting shares the lock
        // until it calls exec. After a failure, the lock ends with the last descriptor.
        let _ = self.lock.unlock();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_released_although_a_child_process_has_inherited_the_lock() {
        let path = tempfile::tempdir().unwrap();
        let directory = DataDirectory::open(path.path()).unwrap();
        let _inherited = directory.lock.try_clone().unwrap();
        assert!(matches!(
            DataDirectory::open(path.path()),
            Err(SpawnError::InUse { .. })
        ));
        drop(directory);
        DataDirectory::open(path.path()).unwrap();
    }
}
