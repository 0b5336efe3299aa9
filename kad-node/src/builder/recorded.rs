//! The defaults that a data directory records, so that they do not change with the circumstances of a later start.

use std::{fs, io};

use kad_core::NetworkKind;
use serde::{Deserialize, Serialize};

use crate::storage::data_directory::DataDirectory;
use crate::{DiskSpace, SpawnError, atomic_file};

const FILE_NAME: &str = "node.json";

/// The default limit of the store in an open network, in bytes.
const OPEN_MAX_STORAGE: u64 = 5_000_000_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Kind {
    Own,
    Open,
}

/// The content of the file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Recorded {
    /// `None` until the node has been part of a network whose addresses are known.
    network_kind: Option<Kind>,
    /// The free space of the disk when the directory was first opened; `None` if the file system reports none.
    free_bytes: Option<u64>,
}

impl Recorded {
    /// Reads the file, or creates it. A damaged file is an error: a new default could make the node trust strangers.
    pub(super) fn open(files: &DataDirectory) -> Result<Self, SpawnError> {
        let path = files.path(FILE_NAME);
        let read = fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        match read {
            Ok(recorded) => Ok(recorded),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let free_bytes = DiskSpace::of(&files.path("")).map(|disk| disk.free);
                let recorded = Self {
                    network_kind: None,
                    free_bytes,
                };
                recorded.save(files);
                Ok(recorded)
            }
            Err(error) => Err(SpawnError::Data {
                path: files.path(""),
                source: io::Error::other(format!(
                    "{FILE_NAME}: {error}; delete this file, and give --network-kind at the next start"
                )),
            }),
        }
    }

    pub(super) fn network_kind(self) -> Option<NetworkKind> {
        self.network_kind.map(|kind| match kind {
            Kind::Own => NetworkKind::Own,
            Kind::Open => NetworkKind::Open,
        })
    }

    pub(super) fn record_network_kind(mut self, files: &DataDirectory, kind: NetworkKind) {
        if self.network_kind() != Some(kind) {
            self.network_kind = Some(match kind {
                NetworkKind::Own => Kind::Own,
                NetworkKind::Open => Kind::Open,
            });
            self.save(files);
        }
    }

    /// The default limit of the store in bytes; `None` if the size of the disk is unknown.
    pub(super) fn max_storage(self, kind: NetworkKind) -> Option<u64> {
        let half = self.free_bytes? / 2;
        Some(match kind {
            NetworkKind::Own => half,
            NetworkKind::Open => half.min(OPEN_MAX_STORAGE),
        })
    }

    /// A failure is only logged, as a node has to start on a full disk.
    fn save(self, files: &DataDirectory) {
        let path = files.path(FILE_NAME);
        if let Err(error) = atomic_file::write_json(&path, &self) {
            tracing::warn!(path = %path.display(), %error, "the kind of network and the default space could not be recorded");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_space_is_half_of_the_disk_and_at_most_5_gb_in_an_open_network() {
        let limits = |free: u64| {
            let recorded = Recorded {
                network_kind: None,
                free_bytes: Some(free),
            };
            [NetworkKind::Own, NetworkKind::Open].map(|kind| recorded.max_storage(kind).unwrap())
        };
        assert_eq!(limits(100_000_000_000), [50_000_000_000, 5_000_000_000]);
        assert_eq!(limits(4_000_000_000), [2_000_000_000; 2]);
    }

    #[test]
    fn the_defaults_are_those_of_the_first_start_and_a_damaged_file_is_an_error() {
        let directory = tempfile::tempdir().unwrap();
        let files = DataDirectory::open(directory.path()).unwrap();
        assert!(Recorded::open(&files).unwrap().free_bytes > Some(0));
        fs::write(files.path(FILE_NAME), r#"{"free_bytes": 1000}"#).unwrap();
        Recorded::open(&files)
            .unwrap()
            .record_network_kind(&files, NetworkKind::Open);
        let recorded = Recorded::open(&files).unwrap();
        assert_eq!(recorded.network_kind(), Some(NetworkKind::Open));
        assert_eq!(recorded.max_storage(NetworkKind::Own), Some(500));
        fs::write(files.path(FILE_NAME), "{").unwrap();
        assert!(
            Recorded::open(&files)
                .unwrap_err()
                .to_string()
                .contains("--network-kind")
        );
    }
}
