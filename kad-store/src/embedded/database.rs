//! A database of the LSM engine [fjall](https://docs.rs/fjall).
//!
//! Only this module, `journal.rs` and `table_files.rs` know the engine, and its files:
//!
//! ```text
//! 0.jnl, 1.jnl, …        journals: the commits that are not in a table file yet
//! keyspaces/N/current    names the manifest `vM`, which lists the table files of a keyspace
//! keyspaces/N/tables/    table files, which never change
//! ```

use std::fs::{self, File};
use std::io;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use fjall::compaction::Leveled;
use fjall::config::{
    BlockSizePolicy, BloomConstructionPolicy, FilterPolicy, FilterPolicyEntry, PartitioningPolicy,
    PinningPolicy,
};
use fjall::{
    AbstractTree as _, Keyspace, KeyspaceCreateOptions, LsmError, OwnedWriteBatch, PersistMode,
    Readable as _,
};
use parking_lot::RwLock;
use xxhash_rust::xxh3::xxh3_128;

use super::rows::{Body, COMMITS, Cursor, Rows, Section};
use super::table_files::{IntactFiles, flushed_row};
use super::{catch_panic, file_names, journal};
use crate::StoreError;

/// The writes that a keyspace collects in memory before it writes a table file.
const MEMTABLE_BYTES: u64 = 8 << 20;

/// The full memtables of a keyspace at which commits wait, which bounds the memory.
const MAX_FULL_MEMTABLES: usize = 2;
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The table files that are merged into the next level together. Each merge rewrites that level.
const MERGED_FILES: u8 = 12;
const TABLE_FILE_BYTES: u64 = 32 << 20;

/// The journals that a start after a crash reads. This is the engine's minimum.
const JOURNAL_BYTES: u64 = 64 << 20;

/// A keyspace. Each has files of its own, so damage to one file leaves the rows from which the lost
/// rows are rebuilt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Tree {
    Entries,
    Bodies,
    /// All that can be derived from the entries and the bodies.
    Indexes,
    /// All that has no copy.
    State,
}

impl Tree {
    /// In the order of their creation, by which the engine numbers their directories from 1.
    const ALL: [Self; 4] = [Self::Entries, Self::Bodies, Self::Indexes, Self::State];

    const fn of(section: Section) -> Self {
        match section {
            Section::Entries => Self::Entries,
            Section::Bodies => Self::Bodies,
            Section::ByExpiry | Section::ByDue | Section::Names | Section::Extents => Self::Indexes,
            Section::Meta | Section::About => Self::State,
        }
    }

    const fn name(self) -> &'static str {
        match self {
            Self::Entries => "entries",
            Self::Bodies => "bodies",
            Self::Indexes => "indexes",
            Self::State => "state",
        }
    }

    fn directory(self, database: &Path) -> PathBuf {
        database.join(format!("keyspaces/{}", self as usize + 1))
    }

    fn options(self) -> KeyspaceCreateOptions {
        // A flipped bit costs its whole block, so each body is a block of its own.
        let block_bytes = if self == Self::Bodies { 1 } else { 4096 };
        let filter = FilterPolicyEntry::Bloom(BloomConstructionPolicy::BitsPerKey(12.0));
        let compaction = Leveled::default()
            .with_l0_threshold(MERGED_FILES)
            .with_table_target_size(TABLE_FILE_BYTES);

        // The engine would seal a full memtable through the queue of its worker. That queue can fill up
        // during a merge, and then blocks the worker itself. So `Database::make_space` seals memtables.
        // Indexes and filters are read in parts, through the cache, so that memory does not grow with them.
        KeyspaceCreateOptions::default()
            .max_memtable_size(u64::MAX)
            .compaction_strategy(Arc::new(compaction))
            .data_block_size_policy(BlockSizePolicy::all(block_bytes))
            .filter_policy(FilterPolicy::all(filter))
            .filter_block_pinning_policy(PinningPolicy::new([true, false]))
            .filter_block_partitioning_policy(PartitioningPolicy::new([false, true]))
            .index_block_partitioning_policy(PartitioningPolicy::all(true))
    }
}

pub(super) struct Database {
    /// The rows as of the last commit. A new snapshot could see a part of a running commit.
    committed: RwLock<Arc<fjall::Snapshot>>,
    /// The number of journals at the last commit.
    journals: AtomicUsize,
    /// In the order of [`Tree::ALL`]; `None` for a tree that was [left out](Self::open_without).
    keyspaces: Vec<Option<Keyspace>>,
    /// What remains of the bodies, if their tree was left out.
    remaining_bodies: Option<IntactFiles>,
    engine: fjall::Database,
    path: PathBuf,
}

/// Why a commit has failed. The database then refuses all commits until it is opened again.
#[derive(Debug)]
pub(super) enum CommitError {
    /// The commit may or may not be in the journal.
    Failed(StoreError),
    /// An earlier flush or merge has failed, for a reason that the engine does not keep. Nothing was written.
    Halted,
}

impl From<CommitError> for StoreError {
    fn from(error: CommitError) -> Self {
        match error {
            CommitError::Failed(error) => error,
            CommitError::Halted => io::Error::other("the database cannot write its tables").into(),
        }
    }
}

impl Database {
    /// Creates an empty database in an existing directory.
    pub(super) fn create(path: &Path, cache_bytes: usize) -> Result<Self, StoreError> {
        Self::start(path, cache_bytes, None)
    }

    /// Opens a database that has acknowledged this number of commits, and replays its journals.
    pub(super) fn open(path: &Path, commits: u64, cache_bytes: usize) -> Result<Self, StoreError> {
        prepare(path, commits, None)?;
        Self::start(path, cache_bytes, None)
    }

    /// Opens a copy of a database in the new directory `copy`, without one tree. The engine opens no
    /// database that has a table file with a damaged end. Small bodies can still be looked up in the other
    /// files of their tree, but may be outdated.
    pub(super) fn open_without(
        path: &Path,
        tree: Tree,
        copy: &Path,
        commits: u64,
        cache_bytes: usize,
    ) -> Result<Self, StoreError> {
        copy_directory(path, copy, &tree.directory(path))?;
        prepare(copy, commits, Some(tree))?;
        let mut database = Self::start(copy, cache_bytes, Some(tree))?;
        if tree == Tree::Bodies {
            database.remaining_bodies = Some(IntactFiles::open(&tree.directory(path))?);
        }
        Ok(database)
    }

    fn start(path: &Path, cache_bytes: usize, omitted: Option<Tree>) -> Result<Self, StoreError> {
        // All files stay open, so that the rows of a deleted database can still be read. The engine's
        // own backpressure would wait forever after a failed flush.
        let builder = fjall::Database::builder(path)
            .cache_size(cache_bytes as u64)
            .max_cached_files(None)
            .max_journaling_size(JOURNAL_BYTES)
            .disable_write_stalls(true)
            .worker_threads(1);

        catch_panic(|| {
            let engine = builder.open().map_err(store_error)?;
            let open = |tree: Tree| engine.keyspace(tree.name(), || tree.options());
            let keyspaces = Tree::ALL.map(|tree| (Some(tree) != omitted).then(|| open(tree)));
            let keyspaces = keyspaces.into_iter().map(Option::transpose);
            let keyspaces = keyspaces.collect::<Result<_, _>>().map_err(store_error)?;
            Ok(Self {
                committed: RwLock::new(Arc::new(engine.snapshot())),
                journals: AtomicUsize::new(1),
                keyspaces,
                remaining_bodies: None,
                engine,
                path: path.to_owned(),
            })
        })
    }

    pub(super) fn snapshot(&self) -> Snapshot<'_> {
        Snapshot {
            database: self,
            snapshot: self.committed.read().clone(),
        }
    }

    pub(super) fn batch(&self) -> Batch<'_> {
        Batch {
            database: self,
            batch: self.engine.batch(),
        }
    }

    /// Reads all rows, which checks each block against its checksum.
    pub(super) fn verify(&self) -> Result<(), StoreError> {
        let mut rows = self.keyspaces.iter().flatten().flat_map(Keyspace::iter);
        catch_panic(|| rows.try_for_each(|row| row.key().map(drop).map_err(store_error)))
    }

    /// Closes the database with all rows in table files, and empties the journals. Unlike a table file,
    /// a journal cannot be read beyond a damaged byte. Dropping a database leaves the journals as they are.
    pub(super) fn close(self) -> Result<(), StoreError> {
        let newest = self.engine.seqno();
        for keyspace in self.keyspaces.iter().flatten() {
            let flushed = keyspace.tree.flush_active_memtable(newest);
            flushed.map_err(|error| store_error(error.into()))?;
        }

        let path = self.path.clone();
        drop(self);
        for number in journal::numbers(&path)? {
            journal::truncate(&journal::path(&path, number), 0)?;
        }
        Ok(())
    }

    fn keyspace(&self, section: Section) -> Result<&Keyspace, StoreError> {
        let tree = Tree::of(section);
        let keyspace = self.keyspaces[tree as usize].as_ref();
        keyspace.ok_or_else(|| StoreError::Corrupt {
            what: format!("the files of its {} cannot be read", tree.name()),
        })
    }

    /// Hands full memtables to the engine's worker, and waits while it is behind. After the engine has
    /// begun a new journal, it gets all memtables, so that it can delete the old journal.
    fn make_space(&self) -> Result<(), CommitError> {
        let journals = self.engine.journal_count();
        let has_new_journal = self.journals.swap(journals, Ordering::Relaxed) < journals;
        for keyspace in self.keyspaces.iter().flatten() {
            if !has_new_journal && keyspace.tree.active_memtable().size() < MEMTABLE_BYTES {
                continue;
            }
            while keyspace.sealed_memtable_count() >= MAX_FULL_MEMTABLES {
                if self.engine.persist(PersistMode::Buffer).is_err() {
                    return Err(CommitError::Halted);
                }
                std::thread::sleep(FLUSH_POLL_INTERVAL);
            }
            keyspace
                .rotate_memtable()
                .map_err(|_| CommitError::Halted)?;
        }
        Ok(())
    }
}

pub(super) struct Snapshot<'a> {
    database: &'a Database,
    snapshot: Arc<fjall::Snapshot>,
}

impl Rows for Snapshot<'_> {
    fn get(&self, section: Section, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        if let (Section::Bodies, Some(files)) = (section, &self.database.remaining_bodies) {
            // The space of an outdated extent may have been freed.
            let is_inline = |row: &Bytes| matches!(Body::from_bytes(row), Some(Body::Inline(_)));
            return Ok(files.get(&key_in(section, key)).filter(is_inline));
        }

        let keyspace = self.database.keyspace(section)?;
        let value = self.snapshot.get(keyspace, key_in(section, key));
        let value = value.map_err(store_error)?;
        Ok(value.as_deref().map(Bytes::copy_from_slice))
    }

    fn range(
        &self,
        section: Section,
        start: &[u8],
        end: Bound<&[u8]>,
    ) -> Result<Cursor<'_>, StoreError> {
        let start = Bound::Included(key_in(section, start));
        let end = match end {
            Bound::Unbounded => Bound::Excluded(vec![section as u8 + 1]),
            end => end.map(|end| key_in(section, end)),
        };

        let keyspace = self.database.keyspace(section)?;
        let rows = self.snapshot.range(keyspace, (start, end)).map(|row| {
            let (key, value) = row.into_inner().map_err(store_error)?;
            let key = Bytes::copy_from_slice(&key[1..]);
            Ok((key, Bytes::copy_from_slice(&value)))
        });
        Ok(Box::new(rows))
    }
}

/// Changes that are applied atomically. No row may be changed twice.
pub(super) struct Batch<'a> {
    database: &'a Database,
    batch: OwnedWriteBatch,
}

impl Batch<'_> {
    /// Writes a row; `None` removes it.
    pub(super) fn set(&mut self, section: Section, key: &[u8], value: Option<&[u8]>) {
        let keyspace = self.database.keyspace(section);
        let keyspace = keyspace.expect("a database without a tree is only read");
        match value {
            Some(value) => self.batch.insert(keyspace, key_in(section, key), value),
            None => self.batch.remove(keyspace, key_in(section, key)),
        }
    }

    pub(super) fn set_number(&mut self, key: &[u8], number: u64) {
        self.set(Section::About, key, Some(&number.to_be_bytes()));
    }

    /// Ends the batch with its number. Each tree gets that row, so its table files show which commits they have.
    pub(super) fn set_commit(&mut self, commit: u64) {
        for keyspace in self.database.keyspaces.iter().flatten() {
            let key = key_in(Section::About, COMMITS);
            self.batch.insert(keyspace, key, commit.to_be_bytes());
        }
    }

    /// Writes a body, and its extent if it has one.
    pub(super) fn insert_body(&mut self, key: &[u8], body: &Body) {
        self.set(Section::Bodies, key, Some(&body.to_bytes()));
        if let Body::Packed(extent) = body {
            self.set(Section::Extents, key, Some(&extent.to_bytes()));
        }
    }

    pub(super) fn len(&self) -> usize {
        self.batch.len()
    }

    /// Applies the changes once they are on disk, which takes one sync.
    pub(super) fn commit(self) -> Result<(), CommitError> {
        self.apply(PersistMode::SyncData)
    }

    /// Applies the changes. They are on disk once the database is [closed](Database::close).
    pub(super) fn commit_without_sync(self) -> Result<(), CommitError> {
        self.apply(PersistMode::Buffer)
    }

    fn apply(self, mode: PersistMode) -> Result<(), CommitError> {
        let database = self.database;
        database.make_space()?;
        match self.batch.durability(Some(mode)).commit() {
            Ok(()) => {}
            Err(fjall::Error::Poisoned) => return Err(CommitError::Halted),
            Err(error) => return Err(CommitError::Failed(store_error(error))),
        }
        *database.committed.write() = Arc::new(database.engine.snapshot());
        Ok(())
    }
}

/// Checks what the engine does not check. It would open a database with a damaged journal or a damaged list
/// of table files, and delete what it no longer knows.
fn prepare(database: &Path, commits: u64, omitted: Option<Tree>) -> Result<(), StoreError> {
    if !database.join("version").try_exists()? {
        let what = "the version of its database is missing".to_owned();
        return Err(StoreError::Corrupt { what });
    }

    let trees = Tree::ALL.into_iter().filter(|tree| Some(*tree) != omitted);
    let keyspaces = Vec::from_iter(trees.map(|tree| tree.directory(database)));
    // The engine lists the other keyspaces in keyspace 0.
    for keyspace in keyspaces.iter().chain([&database.join("keyspaces/0")]) {
        check_names(&keyspace.join("tables"))?;
        if !has_intact_manifest(keyspace).map_err(|error| store_error(error.into()))? {
            let what = format!("the list of the files of {} is damaged", keyspace.display());
            return Err(StoreError::Corrupt { what });
        }
    }

    let flushed_commits = keyspaces.iter().filter_map(|keyspace| {
        let row = flushed_row(keyspace, &key_in(Section::About, COMMITS))?;
        Some(u64::from_be_bytes(row[..].try_into().ok()?))
    });
    let flushed_commits = Vec::from_iter(flushed_commits);
    let acknowledged = flushed_commits.iter().copied().fold(commits, u64::max);
    let flushed = flushed_commits.into_iter().min().unwrap_or(acknowledged);
    journal::check(database, flushed, acknowledged)?;

    // The engine needs its lock file, which users may take for a leftover.
    let mut options = File::options();
    options
        .create(true)
        .append(true)
        .open(database.join("lock"))?;
    Ok(())
}

/// Fails if another program has left a file among the table files. The engine takes that for damage,
/// except for the files of macOS.
fn check_names(tables: &Path) -> Result<(), StoreError> {
    let is_known = |name: &String| {
        name.parse::<u64>().is_ok() || name == ".DS_Store" || name.starts_with("._")
    };
    match file_names(tables)?.into_iter().find(|name| !is_known(name)) {
        Some(name) => Err(StoreError::Foreign {
            path: tables.join(name),
        }),
        None => Ok(()),
    }
}

/// The engine writes the checksum of each manifest, but does not check it.
fn has_intact_manifest(keyspace: &Path) -> io::Result<bool> {
    // number:8 checksum:16, little-endian.
    let current = fs::read(keyspace.join("current"))?;
    let mut fields = &current[..];
    let (Ok(number), Ok(checksum)) = (fields.try_get_u64_le(), fields.try_get_u128_le()) else {
        return Ok(false);
    };
    let manifest = fs::read(keyspace.join(format!("v{number}")))?;
    Ok(xxh3_128(&manifest) == checksum)
}

/// Copies a directory without the subdirectory `omitted`. Table files are linked if that is possible.
fn copy_directory(from: &Path, to: &Path, omitted: &Path) -> io::Result<()> {
    super::create_private_directory(to)?;
    for name in file_names(from)? {
        let source = from.join(&name);
        let target = to.join(&name);
        if source == omitted || name == super::header::FILE_NAME {
            continue;
        }

        if source.is_dir() {
            copy_directory(&source, &target, omitted)?;
        } else if !from.ends_with("tables") || fs::hard_link(&source, &target).is_err() {
            fs::copy(&source, &target)?;
        }
    }
    Ok(())
}

fn key_in(section: Section, key: &[u8]) -> Vec<u8> {
    [&[section as u8], key].concat()
}

fn store_error(error: fjall::Error) -> StoreError {
    // A file that is missing, too short, or points beyond its end is damaged. Other I/O errors may pass.
    let is_damage = |error: &io::Error| {
        use io::ErrorKind::{InvalidData, InvalidInput, NotFound, UnexpectedEof};
        matches!(
            error.kind(),
            NotFound | UnexpectedEof | InvalidData | InvalidInput
        )
    };
    match error {
        fjall::Error::Io(error) | fjall::Error::Storage(LsmError::Io(error))
            if !is_damage(&error) =>
        {
            StoreError::Io(error)
        }
        fjall::Error::Poisoned => CommitError::Halted.into(),
        fjall::Error::Locked | fjall::Error::KeyspaceDeleted => StoreError::backend(error),
        fjall::Error::JournalRecovery(_) => StoreError::Corrupt {
            what: "the journal of its database differs from what was written".to_owned(),
        },
        _ => StoreError::Corrupt {
            what: "a file of its database is missing, or differs from what was written".to_owned(),
        },
    }
}
