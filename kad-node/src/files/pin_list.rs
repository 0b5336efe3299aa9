//! The list of pinned files, stored next to the node's records.
//!
//! The records of pinned files are among the node's own, which it republishes. This list names whole files, so that the
//! node can resume an interrupted download and fetch lost records again. It contains keys and no secrets, which pinning
//! does not need.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use kad_core::{Key, NetworkId, UnixTime};
use serde::{Deserialize, Serialize};

use crate::atomic_file;

/// The most files that a node pins. It checks them one after another, several times a day.
pub const MAX_PINNED: usize = 4096;

/// A larger list cannot be valid: the longest takes half of this.
const MAX_BYTES: u64 = 2 << 20;

/// Existing data directories have the list under this name.
const FILE_NAME: &str = "kept.json";
const VERSION: u32 = 1;

/// A pinned file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct PinnedFile {
    /// Its key.
    pub key: Key,
    /// When it was pinned.
    pub since: UnixTime,
    /// Whether all of its records were here at the last check.
    pub is_complete: bool,
}

/// The list of pinned files in a data directory.
#[derive(Debug)]
pub struct PinList {
    path: PathBuf,
    network: NetworkId,
    files: Vec<PinnedFile>,
}

/// Why the list cannot be used. Its file is unchanged.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PinListError {
    /// The list cannot be read or written.
    #[error("the list of pinned files {path} cannot be read or written: {source}", path = .path.display())]
    Io {
        /// Path of the list.
        path: PathBuf,
        /// Error of the operating system.
        source: io::Error,
    },
    /// The file is not a valid list for this network.
    #[error("{path} is not a valid pin list: {reason}; move it away and pin the files again with 'kad-node pin add'", path = .path.display())]
    Invalid {
        /// Path of the list.
        path: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
    /// The list would have more than [`MAX_PINNED`] files.
    #[error(
        "pin limit reached ({MAX_PINNED} files), so no file was added; remove pins with 'kad-node pin rm', \
         or use another node"
    )]
    Full,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Saved {
    version: u32,
    network: String,
    files: Vec<SavedFile>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct SavedFile {
    key: String,
    since: u64,
    whole: bool,
}

impl PinList {
    /// Reads the list of a data directory, which is empty if the file does not exist. Only the process that has locked
    /// the directory may change the list.
    ///
    /// # Errors
    /// [`PinListError`], also for a list of another network or version.
    pub fn open(data: &Path, network: NetworkId) -> Result<Self, PinListError> {
        let path = data.join(FILE_NAME);
        let files = read(&path, network)?;
        Ok(Self { path, network, files })
    }

    /// The files in the order in which they were added.
    #[must_use]
    pub fn files(&self) -> &[PinnedFile] {
        &self.files
    }

    /// Their keys.
    #[must_use]
    pub fn keys(&self) -> Vec<Key> {
        self.files.iter().map(|file| file.key).collect()
    }

    /// Adds files that are not on the list yet, and returns how many those were. The list is flushed to disk.
    ///
    /// # Errors
    /// [`PinListError::Full`] or [`PinListError::Io`]; the list is unchanged.
    pub fn add(
        &mut self,
        keys: impl IntoIterator<Item = Key>,
        since: UnixTime,
    ) -> Result<usize, PinListError> {
        let new = self.new_keys(keys)?;
        if !new.is_empty() {
            let added = new.iter().map(|&key| PinnedFile {
                key,
                since,
                is_complete: false,
            });
            self.replace(self.files.iter().copied().chain(added).collect())?;
        }
        Ok(new.len())
    }

    /// The distinct keys that are not on the list yet, if all of them fit.
    ///
    /// # Errors
    /// [`PinListError::Full`].
    pub fn new_keys(&self, keys: impl IntoIterator<Item = Key>) -> Result<Vec<Key>, PinListError> {
        let mut known = BTreeSet::from_iter(self.keys());
        let mut new = Vec::new();
        for key in keys {
            if known.insert(key) {
                new.push(key);
            }
            if known.len() > MAX_PINNED {
                return Err(PinListError::Full);
            }
        }
        Ok(new)
    }

    /// Records whether all records of a file are here. Ignores files that are not on the list.
    ///
    /// # Errors
    /// [`PinListError::Io`]; the change is not on disk then.
    pub fn set_complete(&mut self, key: Key, is_complete: bool) -> Result<(), PinListError> {
        match self.files.iter_mut().find(|file| file.key == key) {
            Some(file) if file.is_complete != is_complete => {
                file.is_complete = is_complete;
                self.save(&self.files)
            }
            _ => Ok(()),
        }
    }

    /// Removes a file from the list. Returns whether it was on the list.
    ///
    /// # Errors
    /// [`PinListError::Io`]; the list is unchanged.
    pub fn remove(&mut self, key: Key) -> Result<bool, PinListError> {
        let Some(position) = self.files.iter().position(|file| file.key == key) else {
            return Ok(false);
        };
        self.replace([&self.files[..position], &self.files[position + 1..]].concat())?;
        Ok(true)
    }

    /// Changes the list only if it can be saved.
    fn replace(&mut self, files: Vec<PinnedFile>) -> Result<(), PinListError> {
        self.save(&files)?;
        self.files = files;
        Ok(())
    }

    fn save(&self, files: &[PinnedFile]) -> Result<(), PinListError> {
        let saved = |file: &PinnedFile| SavedFile {
            key: file.key.to_string(),
            since: file.since.as_secs(),
            whole: file.is_complete,
        };
        let list = Saved {
            version: VERSION,
            network: self.network.to_string(),
            files: files.iter().map(saved).collect(),
        };
        atomic_file::write_json(&self.path, &list).map_err(|source| PinListError::Io {
            path: self.path.clone(),
            source,
        })
    }
}

fn read(path: &Path, network: NetworkId) -> Result<Vec<PinnedFile>, PinListError> {
    let failed = |source| PinListError::Io {
        path: path.to_owned(),
        source,
    };
    let invalid = |reason: String| PinListError::Invalid {
        path: path.to_owned(),
        reason,
    };
    match fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(failed(error)),
        Ok(metadata) if metadata.len() > MAX_BYTES => return Err(invalid("it is too large".to_owned())),
        Ok(_) => {}
    }
    let bytes = fs::read(path).map_err(failed)?;
    let saved: Saved = serde_json::from_slice(&bytes).map_err(|error| invalid(error.to_string()))?;
    if saved.version != VERSION {
        return Err(invalid(format!(
            "it has version {}, but this program reads version {VERSION}",
            saved.version
        )));
    }
    if saved.network != network.to_string() {
        return Err(invalid("it was written for another network".to_owned()));
    }
    if saved.files.len() > MAX_PINNED {
        return Err(invalid(format!("it has more than {MAX_PINNED} files")));
    }
    let file = |saved: SavedFile| {
        let key = saved.key.parse();
        Ok(PinnedFile {
            key: key.map_err(|error: kad_core::ParseIdError| invalid(error.to_string()))?,
            since: UnixTime::from_secs(saved.since),
            is_complete: saved.whole,
        })
    };
    saved.files.into_iter().map(file).collect()
}

#[cfg(test)]
mod tests {
    use kad_core::Parameters;

    use super::*;

    fn network(name: &str) -> NetworkId {
        NetworkId::new(name, &Parameters::default())
    }

    fn key(number: u64) -> Key {
        Key::from_limbs([number, 0, 0, 0])
    }

    #[test]
    fn changes_of_the_list_survive_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let mut list = PinList::open(dir.path(), network("test")).unwrap();
        assert!(list.files().is_empty());
        let since = UnixTime::from_secs(7);
        assert_eq!(list.add([key(1), key(2), key(1)], since).unwrap(), 2);
        assert_eq!(list.add([key(1)], UnixTime::from_secs(9)).unwrap(), 0);
        list.set_complete(key(2), true).unwrap();
        list.set_complete(key(3), true).unwrap();
        assert!(list.remove(key(1)).unwrap() && !list.remove(key(1)).unwrap());
        let again = PinList::open(dir.path(), network("test")).unwrap();
        let pinned = PinnedFile {
            key: key(2),
            since,
            is_complete: true,
        };
        assert_eq!((again.files(), list.files()), (&[pinned][..], &[pinned][..]));
    }

    #[test]
    fn invalid_lists_are_refused_with_the_reason_and_left_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE_NAME);
        let mut list = PinList::open(dir.path(), network("test")).unwrap();
        list.add([key(1)], UnixTime::from_secs(7)).unwrap();
        let good = fs::read_to_string(&path).unwrap();
        let refusal = |text: &str, network: NetworkId| {
            fs::write(&path, text).unwrap();
            let refusal = PinList::open(dir.path(), network).unwrap_err().to_string();
            assert_eq!(fs::read_to_string(&path).unwrap(), text);
            refusal
        };
        assert!(refusal(&good, network("other")).contains("another network"));
        let newer = good.replace("\"version\": 1", "\"version\": 2");
        assert!(refusal(&newer, network("test")).contains("version 2"));
        assert!(refusal(&good[..40], network("test")).contains("not a valid pin list"));
        assert!(refusal(&good.replace("0001", "zz"), network("test")).contains("not a valid pin list"));
        let long = " ".repeat(MAX_BYTES as usize + 1);
        assert!(refusal(&long, network("test")).contains("too large"));
    }

    #[test]
    fn a_full_list_refuses_further_files_and_can_be_read_back() {
        let dir = tempfile::tempdir().unwrap();
        let files = (0..MAX_PINNED as u64).map(|number| PinnedFile {
            key: key(number),
            since: UnixTime::from_secs(1),
            is_complete: true,
        });
        let mut list = PinList {
            path: dir.path().join(FILE_NAME),
            network: network("test"),
            files: files.collect(),
        };
        list.save(&list.files).unwrap();
        assert!(fs::metadata(dir.path().join(FILE_NAME)).unwrap().len() < MAX_BYTES);
        assert!(matches!(
            list.add([key(1), key(1 << 40)], UnixTime::from_secs(1)),
            Err(PinListError::Full)
        ));
        let again = PinList::open(dir.path(), network("test")).unwrap();
        assert_eq!(again.files().len(), MAX_PINNED);
        // Either all files are added or none.
        assert!(list.remove(key(7)).unwrap());
        let two = [key(1 << 40), key(1), key(1 << 41)];
        assert!(matches!(list.new_keys(two), Err(PinListError::Full)));
        assert!(matches!(
            list.add(two, UnixTime::from_secs(1)),
            Err(PinListError::Full)
        ));
        assert_eq!(list.new_keys(two[..2].iter().copied()).unwrap(), [key(1 << 40)]);
        let again = PinList::open(dir.path(), network("test")).unwrap();
        assert_eq!(
            (again.files(), again.files().len()),
            (list.files(), MAX_PINNED - 1)
        );
    }
}
