//! The defaults that a node records, so that they do not change with the circumstances of a later
//! start.

use std::io;

use kad_core::NetworkKind;
use serde::{Deserialize, Serialize};

use crate::SpawnError;
use crate::local_store::{DiskSpace, StoreError};
use crate::storage::saved_state::{Document, SavedState};

/// The default limit of the store in an open network, in bytes.
const OPEN_MAX_STORAGE: u64 = 5_000_000_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Kind {
    Cluster,
    Private,
    Open,
}

impl From<NetworkKind> for Kind {
    fn from(kind: NetworkKind) -> Self {
        match kind {
            NetworkKind::Cluster => Self::Cluster,
            NetworkKind::Private => Self::Private,
            NetworkKind::Open => Self::Open,
        }
    }
}

/// The content of the file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Recorded {
    /// `None` until the node has been part of a network whose addresses are known.
    network_kind: Option<Kind>,
    /// The free space of the disk when the directory was first opened; `None` if the file system
    /// reports none.
    free_bytes: Option<u64>,
    /// Whether a store has recorded the identity of this node.
    #[serde(default)]
    has_store: bool,
}

impl Recorded {
    /// Reads the file, or creates it. A damaged file is an error: a new default could make the node
    /// trust strangers.
    pub(super) fn open(saved: &SavedState) -> Result<Self, SpawnError> {
        let name = Document::Defaults.name();
        match (saved.read(Document::Defaults), &saved.files) {
            (Ok(Some(recorded)), _) => Ok(recorded),
            (Ok(None), files) => {
                let disk = files
                    .as_ref()
                    .and_then(|files| DiskSpace::of(&files.path("")));
                let recorded = Self {
                    free_bytes: disk.map(|disk| disk.free),
                    ..Self::default()
                };
                saved.write_file(Document::Defaults, &recorded);
                Ok(recorded)
            }
            (Err(error), None) => Err(StoreError::Corrupt {
                what: format!("{name}: {error}"),
            }
            .into()),
            (Err(error), Some(files)) => Err(SpawnError::Data {
                path: files.path(""),
                source: io::Error::other(format!(
                    "{name}: {error}; delete this file, and set the kind of network at the next \
                     start"
                )),
            }),
        }
    }

    pub(super) fn network_kind(self) -> Option<NetworkKind> {
        self.network_kind.map(|kind| match kind {
            Kind::Cluster => NetworkKind::Cluster,
            Kind::Private => NetworkKind::Private,
            Kind::Open => NetworkKind::Open,
        })
    }

    pub(super) fn set_network_kind(&mut self, kind: NetworkKind) {
        self.network_kind = Some(kind.into());
    }

    /// Whether a start has come as far as to open a store.
    pub(super) const fn has_started(self) -> bool {
        self.has_store || self.network_kind.is_some()
    }

    /// Records a successful start, with the kind of network if that is final.
    pub(super) fn record_start(
        &mut self,
        saved: &SavedState,
        kind: Option<NetworkKind>,
        has_store: bool,
    ) {
        let before = *self;
        self.network_kind = kind.map(Kind::from);
        self.has_store |= has_store;
        if *self != before {
            saved.write_file(Document::Defaults, self);
        }
    }

    /// The default limit of the store in bytes; `None` if the size of the disk is unknown.
    pub(super) fn max_storage(self, kind: NetworkKind) -> Option<u64> {
        let half = self.free_bytes? / 2;
        Some(if kind.is_trusted() {
            half
        } else {
            half.min(OPEN_MAX_STORAGE)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::storage::data_directory::DataDirectory;

    #[test]
    fn the_default_space_is_half_of_the_disk_and_at_most_5_gb_in_an_open_network() {
        let limits = |free: u64| {
            let recorded = Recorded {
                free_bytes: Some(free),
                ..Recorded::default()
            };
            [NetworkKind::Cluster, NetworkKind::Open]
                .map(|kind| recorded.max_storage(kind).unwrap())
        };
        assert_eq!(limits(100_000_000_000), [50_000_000_000, 5_000_000_000]);
        assert_eq!(limits(4_000_000_000), [2_000_000_000; 2]);
    }

    #[test]
    fn defaults_are_recorded_at_the_first_start_and_a_damaged_file_is_an_error() {
        let directory = tempfile::tempdir().unwrap();
        let saved = SavedState::new(Some(DataDirectory::open(directory.path()).unwrap()));
        let file = directory.path().join("node.json");
        assert!(Recorded::open(&saved).unwrap().free_bytes > Some(0));
        fs::write(&file, r#"{"free_bytes": 1000}"#).unwrap();
        Recorded::open(&saved)
            .unwrap()
            .record_start(&saved, Some(NetworkKind::Open), true);
        let recorded = Recorded::open(&saved).unwrap();
        assert_eq!(recorded.network_kind(), Some(NetworkKind::Open));
        assert_eq!(recorded.max_storage(NetworkKind::Cluster), Some(500));
        fs::write(&file, "{").unwrap();
        let error = kad_core::ErrorChain(&Recorded::open(&saved).unwrap_err()).to_string();
        assert!(error.contains("kind of network"), "{error}");
    }
}
