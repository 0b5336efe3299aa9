//! The embedded store of one node, whose files a test can change between two runs.

use std::fs;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, RwLock};

use kad_node::Node;
use kad_node::testing::Network;
use kad_store::{Backend, Bytes, Change, Commit, Pair, RedbBackend, RedbConfig, StoreError, Table};
use kad_test_support::files::{copy_directory, files_below, flip_below};
use tempfile::TempDir;

pub(super) const DATABASE: &str = "records.redb";
pub(super) const PAGE_BYTES: usize = 4096;
const PACKS: &str = "records.redb.bodies";

/// An error that changes no byte.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outage {
    /// Each call fails.
    Disk,
    /// Each body reads like a bad sector.
    Bodies,
}

/// A bug that the generator has to detect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Bug {
    /// A record that cannot be read is deleted.
    DeletesUnreadable,
    /// No commit changes the entry of a record without its body, so damage is never flagged.
    ForgetsDamage,
}

pub(super) struct Disk {
    folder: TempDir,
    /// `None` while the node is stopped.
    backend: RwLock<Option<RedbBackend>>,
    outage: Mutex<Option<Outage>>,
    bug: Option<Bug>,
}

/// A copy of the files of a store.
pub(super) struct Backup(TempDir);

impl Disk {
    pub(super) fn new(bug: Option<Bug>) -> Arc<Self> {
        // In memory, a sync takes no time.
        let folder = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
        let disk = Self {
            folder: folder.unwrap(),
            backend: RwLock::default(),
            outage: Mutex::default(),
            bug,
        };
        disk.open().unwrap();
        Arc::new(disk)
    }

    fn open(&self) -> Result<(), StoreError> {
        let backend = RedbBackend::open(self.path(DATABASE), &RedbConfig::default())?;
        *self.backend.write().unwrap() = Some(backend);
        Ok(())
    }

    /// Crashes the node, and closes its files.
    pub(super) async fn stop(&self, network: &Network, node: &Node) {
        network.crash(node).await;
        *self.backend.write().unwrap() = None;
    }

    /// Starts the node again; `None` if it refuses its store.
    pub(super) async fn start(&self, network: &Network, node: &Node) -> Option<Node> {
        let node = match self.open() {
            Ok(()) => network.restart(node).await.ok(),
            Err(_) => None,
        };
        self.backend.write().unwrap().take_if(|_| node.is_none());
        node
    }

    pub(super) fn set_outage(&self, outage: Option<Outage>) {
        *self.outage.lock().unwrap() = outage;
    }

    pub(super) fn path(&self, name: impl AsRef<Path>) -> PathBuf {
        self.folder.path().join(name)
    }

    /// The packs, in the order of their numbers.
    pub(super) fn packs(&self) -> Vec<PathBuf> {
        let mut files = files_in(&self.path(PACKS));
        files.retain(|file| !file.to_string_lossy().contains("store-"));
        files
    }

    /// The files of a stopped database that have these bytes, each with the offsets of the bytes.
    pub(super) fn find(&self, bytes: &[u8]) -> Vec<(PathBuf, Vec<usize>)> {
        let search = |path: PathBuf| {
            let file = fs::read(&path).unwrap();
            let offsets = Vec::from_iter(memchr::memmem::find_iter(&file, bytes));
            (!offsets.is_empty()).then_some((path, offsets))
        };
        let files = files_below(&self.path(DATABASE)).into_iter();
        files.filter_map(search).collect()
    }

    /// Flips a bit in each copy of these bytes.
    pub(super) fn flip(&self, bytes: &[u8]) {
        for half in [DATABASE, PACKS] {
            flip_below(&self.path(half), bytes);
        }
    }

    pub(super) fn backup(&self) -> Backup {
        let backup = tempfile::tempdir().unwrap();
        copy_directory(self.folder.path(), backup.path());
        Backup(backup)
    }

    pub(super) fn wipe(&self) {
        fs::remove_dir_all(self.folder.path()).unwrap();
        fs::create_dir(self.folder.path()).unwrap();
    }

    pub(super) fn restore(&self, backup: &Backup) {
        self.wipe();
        copy_directory(backup.0.path(), self.folder.path());
    }

    /// Deletes the damaged databases that the store has set aside, as its log advises.
    pub(super) fn delete_set_aside(&self) {
        for file in files_in(self.folder.path()) {
            if file.to_string_lossy().contains(".damaged-") {
                fs::remove_dir_all(file).unwrap();
            }
        }
    }

    fn call<T>(
        &self,
        call: impl FnOnce(&RedbBackend) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        if *self.outage.lock().unwrap() == Some(Outage::Disk) {
            return Err(io::Error::other("the disk does not answer").into());
        }
        let backend = self.backend.read().unwrap();
        call(backend.as_ref().ok_or(StoreError::Closed)?)
    }

    fn delete(backend: &RedbBackend, key: &[u8]) -> Result<(), StoreError> {
        let changes = &[Table::Entries, Table::Bodies].map(|table| Change {
            table,
            key: Bytes::copy_from_slice(key),
            value: None,
        });
        let next = backend.version()?;
        backend.commit(Commit {
            expected: next,
            next,
            changes,
        })
    }
}

impl Backend for Disk {
    fn get(&self, table: Table, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StoreError> {
        self.call(|backend| {
            if table != Table::Bodies || *self.outage.lock().unwrap() != Some(Outage::Bodies) {
                return backend.get(table, keys);
            }
            if self.bug == Some(Bug::DeletesUnreadable) {
                keys.iter().try_for_each(|key| Self::delete(backend, key))?;
            }
            let what = "a bad sector".to_owned();
            Err(StoreError::Corrupt { what })
        })
    }

    fn range(
        &self,
        table: Table,
        range: Range<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Pair>, StoreError> {
        self.call(|backend| backend.range(table, range, limit))
    }

    fn version(&self) -> Result<u64, StoreError> {
        self.call(Backend::version)
    }

    fn commit(&self, mut commit: Commit<'_>) -> Result<(), StoreError> {
        let is_entry = |change: &Change| change.table == Table::Entries;
        if self.bug == Some(Bug::ForgetsDamage) && commit.changes.iter().all(is_entry) {
            commit.changes = &[];
        }
        self.call(|backend| backend.commit(commit))
    }

    fn maintain(&self) -> Result<(), StoreError> {
        self.call(Backend::maintain)
    }

    fn needs_maintenance(&self) -> bool {
        self.call(|backend| Ok(backend.needs_maintenance()))
            .unwrap_or(true)
    }

    fn take_lost_bodies(&self) -> Vec<Bytes> {
        self.call(|backend| Ok(backend.take_lost_bodies()))
            .unwrap_or_default()
    }
}

fn files_in(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten();
    let mut files = Vec::from_iter(entries.map(|entry| entry.unwrap().path()));
    files.sort();
    files
}
