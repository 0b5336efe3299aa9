//! The header, a small file in the directory of the database. It names the format, has the lock of the
//! store, and counts the commits.
//!
//! The count tells a damaged end of the journal from the torn end of a crash. It is written after each
//! commit and is not synced, so it is never ahead of the journal, and lags only after a power failure.

use std::fs::{File, TryLockError};
use std::io::{self, Read as _, Seek as _, Write as _};
use std::path::Path;

use bytes::{Buf as _, BufMut as _};

use super::FORMAT;
use crate::StoreError;
use crate::layout::checksum;

pub(super) const FILE_NAME: &str = "header";

const MAGIC: &[u8] = b"nautilus-kad\0\0\0\0";

/// magic:16 format:8 id:8 commits:8 checksum:4
const HEADER_BYTES: usize = 44;

/// What a header says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Fields {
    /// The id of the store.
    pub(super) id: u64,
    /// The database has at least this number of commits.
    pub(super) commits: u64,
}

/// An open header, which is locked until it is dropped.
#[derive(Debug)]
pub(super) struct Header(File);

impl Header {
    /// Opens the header in the directory of a database.
    pub(super) fn open(directory: &Path) -> Result<Self, StoreError> {
        Self::lock(directory, false)
    }

    /// Like [`open`](Self::open), but creates an empty header if there is none.
    pub(super) fn create(directory: &Path) -> Result<Self, StoreError> {
        Self::lock(directory, true)
    }

    fn lock(directory: &Path, may_create: bool) -> Result<Self, StoreError> {
        let path = directory.to_owned();
        let mut options = File::options();
        options.read(true).write(true).create(may_create);
        let file = match options.open(directory.join(FILE_NAME)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && !may_create => {
                return Err(StoreError::Foreign { path });
            }
            file => file?,
        };

        match file.try_lock() {
            Ok(()) => Ok(Self(file)),
            Err(TryLockError::WouldBlock) => Err(StoreError::Locked { path }),
            Err(TryLockError::Error(error)) => Err(error.into()),
        }
    }

    /// Fails unless the header is intact, and has the format of this release.
    pub(super) fn read(&self) -> Result<Fields, StoreError> {
        let mut file = &self.0;
        let mut bytes = Vec::new();
        file.rewind()?;
        file.take(HEADER_BYTES as u64).read_to_end(&mut bytes)?;

        let intact = bytes
            .split_last_chunk()
            .filter(|(fields, sum)| bytes.len() == HEADER_BYTES && checksum(&[], fields) == **sum);
        let Some(mut fields) = intact.and_then(|(fields, _)| fields.strip_prefix(MAGIC)) else {
            return Err(StoreError::Corrupt {
                what: "the header of its database differs from what was written".to_owned(),
            });
        };
        match fields.get_u64() {
            FORMAT => Ok(Fields {
                id: fields.get_u64(),
                commits: fields.get_u64(),
            }),
            ..FORMAT => Err(StoreError::ObsoleteFormat),
            found => Err(StoreError::NewerFormat {
                found,
                supported: FORMAT,
            }),
        }
    }

    pub(super) fn write(&self, fields: Fields) -> io::Result<()> {
        let mut file = &self.0;
        file.rewind()?;
        file.write_all(&encode(FORMAT, fields))
    }

    pub(super) const fn file(&self) -> &File {
        &self.0
    }
}

impl Drop for Header {
    fn drop(&mut self) {
        // A child process that another thread is starting has a copy of the handle, and of its lock.
        let _ = self.0.unlock();
    }
}

fn encode(format: u64, fields: Fields) -> Vec<u8> {
    let mut bytes = MAGIC.to_vec();
    for number in [format, fields.id, fields.commits] {
        bytes.put_u64(number);
    }
    bytes.extend(checksum(&[], &bytes));
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIELDS: Fields = Fields { id: 7, commits: 9 };

    fn read(bytes: &[u8]) -> Result<Fields, StoreError> {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join(FILE_NAME), bytes).unwrap();
        Header::open(folder.path())?.read()
    }

    #[test]
    fn a_header_that_is_cut_or_has_a_flipped_bit_is_damaged() {
        let intact = encode(FORMAT, FIELDS);
        assert_eq!(read(&intact).unwrap(), FIELDS);
        for index in 0..HEADER_BYTES {
            let mut flipped = intact.clone();
            flipped[index] ^= 1 << (index % 8);
            for bytes in [&flipped[..], &intact[..index]] {
                assert!(matches!(read(bytes), Err(StoreError::Corrupt { .. })));
            }
        }
    }

    #[test]
    fn the_header_of_a_later_release_is_refused() {
        let mut longer = encode(FORMAT + 1, FIELDS);
        longer.extend(b"further fields");
        assert!(matches!(read(&longer), Err(StoreError::NewerFormat { .. })));
    }
}
