//! The embedded backend: a directory with an LSM database, and a directory beside it for large bodies,
//! whose name has `.bodies` appended.
//!
//! - **Commits** are appended to a journal, which takes one sync. A thread of the database sorts the
//!   rows into table files later, so the bytes written for a record hardly grow with the store.
//! - **Bodies** of more than 4,000 bytes are appended to pack files, and synced before their commit. The
//!   database has only their locations, so each body is written once, and takes its size rounded up to
//!   4 KiB. Opening frees bodies without a commit.
//! - **Space** of a removed large body returns as a hole in its pack: immediately, or in
//!   [`maintain`](Backend::maintain) if there are many. On file systems without holes, and on other
//!   systems than Linux, `maintain` compacts packs that are more than half garbage.
//! - **A full disk** has no space for the commit of a removal. The removed bodies are erased first then.
//! - **Readers** see the last commit, and never wait for a writer.
//! - **The store** is locked while it is open. Files of other programs or formats are not changed. A
//!   store of release 0.6 is one file, which is replaced by a directory with the same rows.
//! - **Both halves** are needed. The directory of the packs has an empty file with the id of its
//!   database, and neither half is used if the other is missing or belongs to another store.
//! - **After a failed commit**, the next call opens the database again, so records can be read while
//!   the disk is full. No error deletes a body.
//! - **A damaged table file** cannot be merged, so the readable rows are copied into a new database.
//!   The old database stays beside it, with `.damaged-1` appended to its name. If metadata is lost, the
//!   next commit fails with [`StoreError::Conflict`], which makes the store read its rows again. A damaged journal, which
//!   only a crash leaves, is refused.
//! - **A database that is deleted** while it is open is written again. While it is moved or replaced,
//!   commits fail.

mod database;
mod directory;
mod from_10;
mod header;
mod journal;
mod location;
mod marker;
mod opening;
mod packs;
mod rows;
mod salvage;
mod staging;
mod table_files;

use std::fmt;
use std::io;
use std::ops::{Bound, Range};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

use self::database::Batch;
use self::directory::Directory;
use self::packs::{Extent, Packs, loss_detector};
use self::rows::{Body, Rows, Section, VERSION};
use crate::{Backend, Change, Commit, Pair, StoreError, Table};

/// The version of the layout of the database and the packs. The rows have a format of their own, which
/// [`Store`](crate::Store) migrates.
const FORMAT: u64 = 11;

/// The largest body in the database. A pack needs a block of 4 KiB for each body.
const MAX_INLINE_BYTES: usize = 4000;

/// Holes that one step of the maintenance punches.
const HOLES_PER_STEP: usize = 256;

/// Bytes of bodies that one step of a compaction moves, which takes a tenth of a second.
const COMPACTION_BYTES: u64 = 16 << 20;

/// An idle database is shrunk if it takes more than 8 MiB, and 8 KiB for each record: twice the largest
/// rows.
const MIN_SHRUNK_BYTES: u64 = 8 << 20;
const MAX_BYTES_PER_RECORD: u64 = 8 << 10;

/// A database with more records is not shrunk, as commits would wait for many seconds. The merges of its
/// table files drop the garbage.
const MAX_SHRUNK_RECORDS: usize = 65_536;

/// The rows that have to change before the records are counted again.
const CHANGES_BETWEEN_COUNTS: usize = 1024;

/// How to open a [`RedbBackend`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct RedbConfig {
    /// Size of the block cache in bytes. Default 16 MiB.
    pub cache_bytes: usize,
    /// Verify the checksums of all rows on opening. Default false, as it reads the whole database,
    /// which takes seconds at the default limits.
    pub check_on_open: bool,
}

impl Default for RedbConfig {
    fn default() -> Self {
        Self {
            cache_bytes: 16 << 20,
            check_on_open: false,
        }
    }
}

/// The embedded store: a database in a directory, and large records in a directory beside it.
///
/// Its engine is [fjall](https://docs.rs/fjall). It reads the format of [redb](https://docs.rs/redb), after
/// which it is named, only to migrate a store.
pub struct RedbBackend {
    database: Directory,
    /// The directory of the packs.
    directory: PathBuf,
    writer: Mutex<Writer>,
}

/// The state that only commits and maintenance use.
struct Writer {
    packs: Packs,
    /// The old and the new extents of recent commits, with their keys. The database decides which
    /// of them are garbage, as a failed commit may have been applied.
    unsettled: Vec<(Bytes, Extent)>,
    /// The bytes of the database on its disk, as of the last maintenance.
    database_bytes: u64,
    /// The rows that were changed since the records were last counted.
    changes: usize,
    /// Whether nothing was committed since the last maintenance.
    is_idle: bool,
    /// Whether the last maintenance has left no work, and nothing was committed since.
    is_maintained: bool,
}

impl RedbBackend {
    /// Opens the store at a path, or creates it there. The parent directory must exist. The first opening
    /// of a store of release 0.6 needs disk space for a copy of its file.
    ///
    /// # Errors
    /// [`StoreError::Locked`], [`StoreError::Foreign`], [`StoreError::ObsoleteFormat`],
    /// [`StoreError::NewerFormat`], [`StoreError::Corrupt`] and [`StoreError::Io`]. For one half of
    /// a store: [`StoreError::MissingDatabase`], [`StoreError::MissingBodies`] and
    /// [`StoreError::ForeignBodies`].
    pub fn open(path: impl AsRef<Path>, config: &RedbConfig) -> Result<Self, StoreError> {
        let path = path.as_ref();
        let directory = directory_of(path);
        let database = Directory::open(path.to_owned(), config)?;

        let (extents, lost) = database.read(|rows| {
            let mut extents = Vec::new();
            let mut lost = Vec::new();
            let mut is_lost = loss_detector(&directory);
            for pair in rows.extents()? {
                let (key, extent) = pair?;
                lost.extend(is_lost(extent).then_some(key));
                extents.push(extent);
            }
            Ok((extents, lost))
        })?;
        database.lost_bodies.lock().extend(lost);

        let writer = Writer {
            packs: Packs::open(directory.clone(), database.id, extents)?,
            unsettled: Vec::new(),
            database_bytes: allocated_bytes(path),
            changes: CHANGES_BETWEEN_COUNTS,
            is_idle: true,
            is_maintained: false,
        };
        Ok(Self {
            database,
            directory,
            writer: Mutex::new(writer),
        })
    }

    /// Checks that a store is not from an incompatible release, and has both its halves, for
    /// callers that write other files before they [`open`](Self::open) it. Blocks. It recovers the
    /// store after a crash, but changes no row, and does not migrate the store.
    ///
    /// # Errors
    /// [`StoreError::ObsoleteFormat`], [`StoreError::NewerFormat`],
    /// [`StoreError::MissingDatabase`], [`StoreError::MissingBodies`] and
    /// [`StoreError::ForeignBodies`]. Only `open` reports other faults.
    pub fn precheck(path: &Path) -> Result<(), StoreError> {
        let checked = opening::check(path);
        match checked {
            Err(
                StoreError::ObsoleteFormat
                | StoreError::NewerFormat { .. }
                | StoreError::MissingDatabase { .. }
                | StoreError::MissingBodies { .. }
                | StoreError::ForeignBodies { .. },
            ) => checked,
            _ => Ok(()),
        }
    }

    fn body(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        loop {
            let extent = match self.database.read(|rows| rows.body(key))? {
                Some(Body::Packed(extent)) => extent,
                Some(Body::Inline(body)) => return Ok(Some(body)),
                None => return Ok(None),
            };
            let body = extent.read(&self.directory, self.database.id);
            // A commit may have replaced the body meanwhile, and freed its blocks.
            if self.database.read(|rows| rows.body(key))? == Some(Body::Packed(extent)) {
                return body.map(Some);
            }
        }
    }

    fn writer(&self) -> MutexGuard<'_, Writer> {
        self.writer.lock()
    }

    /// The keys and extents of the bodies in packs that these changes replace or remove.
    fn replaced<'a>(
        &self,
        changes: impl Iterator<Item = &'a Change> + Clone,
    ) -> Result<Vec<(Bytes, Extent)>, StoreError> {
        self.database.read(|rows| {
            let bodies = changes
                .clone()
                .filter(|change| change.table == Table::Bodies);
            let extents = bodies
                .map(|Change { key, .. }| Ok(rows.extent(key)?.map(|old| (key.clone(), old))));
            extents.filter_map(Result::transpose).collect()
        })
    }

    /// Writes the large bodies of a commit and then its rows, and frees the bodies that are
    /// garbage afterwards.
    fn apply(&self, writer: &mut Writer, commit: Commit<'_>) -> Result<(), StoreError> {
        if self.version()? != commit.expected {
            return Err(StoreError::Conflict);
        }
        let replaced = self.replaced(commit.changes.iter())?;
        let large = commit
            .changes
            .iter()
            .filter_map(|change| Some((&change.key, large_body(change)?)));
        let (keys, bodies): (Vec<&Bytes>, Vec<&Bytes>) = large.unzip();
        let extents = writer.packs.append(&bodies)?;
        let written = (self.database).write(|batch| fill(batch, commit, &replaced, &extents));

        writer.changes += commit.changes.len();
        writer.unsettled.extend(replaced);
        let appended = keys.into_iter().cloned().zip(extents);
        writer.unsettled.extend(appended);
        self.settle(writer);
        written
    }

    /// Frees the unsettled extents to which the database does not refer. They stay unsettled while
    /// it cannot be read.
    fn settle(&self, writer: &mut Writer) {
        if writer.unsettled.is_empty() {
            return;
        }
        let garbage = self.database.read(|rows| {
            let mut garbage = Vec::new();
            for (key, extent) in &writer.unsettled {
                if rows.extent(key)? != Some(*extent) {
                    garbage.push(*extent);
                }
            }
            // A repeated commit lists its old extents again.
            garbage.sort_unstable();
            garbage.dedup();
            Ok(garbage)
        });
        match garbage {
            Ok(garbage) => writer.packs.release(&garbage),
            Err(StoreError::Corrupt { .. }) => {}
            Err(_) => return,
        }
        writer.unsettled = Vec::new();
    }

    /// Performs one step of compaction: moves some live bodies from a pack file that is mostly
    /// garbage to the current pack. The old file is deleted once its last body has moved.
    fn compact_pack(&self, writer: &mut Writer) -> Result<(), StoreError> {
        let Some(pack) = writer.packs.choose_for_compaction() else {
            return Ok(());
        };
        writer.is_maintained = false;

        let moved = self.database.read(|rows| {
            let mut moved = Vec::new();
            let mut bytes = 0;
            for pair in rows.extents()? {
                let (key, extent) = pair?;
                if extent.pack == pack {
                    moved.push((key, extent));
                    bytes += extent.size();
                }
                if bytes >= COMPACTION_BYTES {
                    break;
                }
            }
            Ok(moved)
        })?;
        if moved.is_empty() {
            // No readable extent points into this pack, so the extents of its remaining bodies must
            // be damaged. There is nothing to move.
            writer.packs.suspend_compaction(pack);
            return Ok(());
        }

        let mut changes = Vec::with_capacity(moved.len());
        for (key, extent) in moved {
            match extent.read(&self.directory, self.database.id) {
                // The body stays where it is, as the error may pass.
                Err(StoreError::Corrupt { .. }) => writer.packs.suspend_compaction(pack),
                body => changes.push(Change {
                    table: Table::Bodies,
                    key,
                    value: Some(body?),
                }),
            }
        }

        // Writing the bodies again moves them to the current pack. Keep the version unchanged, so
        // that the store's next commit does not conflict.
        let version = self.version()?;
        self.apply(
            writer,
            Commit {
                expected: version,
                next: version,
                changes: &changes,
            },
        )
    }

    /// Shrinks an idle database that is mostly garbage.
    fn shrink_database(&self, writer: &mut Writer) -> Result<(), StoreError> {
        let is_idle = std::mem::replace(&mut writer.is_idle, true);
        writer.database_bytes = allocated_bytes(&self.database.path);
        if writer.changes < CHANGES_BETWEEN_COUNTS || writer.database_bytes <= MIN_SHRUNK_BYTES {
            return Ok(());
        }
        if !is_idle {
            writer.is_maintained = false;
            return Ok(());
        }

        writer.changes = 0;
        let records = self.database.read(|rows| {
            let mut entries = rows.all(Section::Entries)?.take(MAX_SHRUNK_RECORDS + 1);
            entries.try_fold(0, |count, entry| entry.map(|_| count + 1))
        })?;
        let limit = MIN_SHRUNK_BYTES + records as u64 * MAX_BYTES_PER_RECORD;
        if records <= MAX_SHRUNK_RECORDS && writer.database_bytes > limit {
            self.database.shrink()?;
            writer.database_bytes = allocated_bytes(&self.database.path);
        }
        Ok(())
    }
}

impl Backend for RedbBackend {
    fn get(&self, table: Table, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StoreError> {
        if table == Table::Bodies {
            return keys.iter().map(|key| self.body(key)).collect();
        }
        self.database.read(|rows| {
            let get = |key: &&[u8]| rows.get(Section::of(table, key), key);
            keys.iter().map(get).collect()
        })
    }

    fn range(
        &self,
        table: Table,
        range: Range<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Pair>, StoreError> {
        let mut sections = vec![
            Section::of(table, range.start),
            Section::of(table, range.end),
        ];
        sections.dedup();
        let pairs = self.database.read(|rows| {
            let cursor =
                |section: &Section| rows.range(*section, range.start, Bound::Excluded(range.end));
            let cursors = sections.iter().map(cursor).collect::<Result<Vec<_>, _>>()?;
            cursors
                .into_iter()
                .flatten()
                .take(limit)
                .collect::<Result<Vec<Pair>, _>>()
        })?;
        if table != Table::Bodies {
            return Ok(pairs);
        }

        let read = |(key, row): Pair| match Body::from_bytes(&row) {
            Some(Body::Inline(body)) => Ok(Some((key, body))),
            _ => Ok(self.body(&key)?.map(|body| (key, body))),
        };
        pairs
            .into_iter()
            .map(read)
            .filter_map(Result::transpose)
            .collect()
    }

    fn version(&self) -> Result<u64, StoreError> {
        self.database.read(|rows| rows.number(VERSION))
    }

    fn commit(&self, commit: Commit<'_>) -> Result<(), StoreError> {
        let writer = &mut *self.writer();
        writer.is_idle = false;
        writer.is_maintained = false;
        self.database.check()?;
        if self.database.take_loss() {
            return Err(StoreError::Conflict);
        }

        let error = match self.apply(writer, commit) {
            // The commit is not durable if the database was deleted meanwhile.
            Ok(()) => return self.database.check(),
            Err(StoreError::Io(error)) if is_full(&error) => error,
            Err(_) if self.database.take_loss() => return Err(StoreError::Conflict),
            Err(error) => return Err(error),
        };
        // After a crash at this point, the removed records are damaged until they are removed again.
        let removed = self.replaced(
            commit
                .changes
                .iter()
                .filter(|change| change.value.is_none()),
        )?;
        if removed.is_empty() || self.version()? != commit.expected {
            return Err(error.into());
        }
        writer
            .packs
            .erase(removed.into_iter().map(|(_, extent)| extent));
        self.apply(writer, commit)
    }

    fn maintain(&self) -> Result<(), StoreError> {
        let writer = &mut *self.writer();
        self.database.check()?;
        writer.packs.check()?;
        if self.database.has_loss() {
            return Err(StoreError::Conflict);
        }

        self.settle(writer);
        writer.packs.punch(HOLES_PER_STEP);
        // The following steps reset this if they leave work.
        writer.is_maintained = writer.unsettled.is_empty() && !writer.packs.has_garbage();
        let result = self
            .compact_pack(writer)
            .and_then(|()| self.shrink_database(writer));
        writer.is_maintained &= result.is_ok();
        result
    }

    fn needs_maintenance(&self) -> bool {
        let writer = self.writer();
        !writer.is_maintained || self.database.needs_check() || writer.packs.check().is_err()
    }

    fn is_exclusive(&self) -> bool {
        true
    }

    fn take_lost_bodies(&self) -> Vec<Bytes> {
        std::mem::take(&mut self.database.lost_bodies.lock())
    }

    fn disk_bytes(&self) -> u64 {
        let writer = self.writer();
        writer.database_bytes + writer.packs.allocated_bytes()
    }
}

impl fmt::Debug for RedbBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedbBackend").finish_non_exhaustive()
    }
}

/// The value of a change, if it belongs into a pack.
fn large_body(change: &Change) -> Option<&Bytes> {
    let is_large = |body: &&Bytes| change.table == Table::Bodies && body.len() > MAX_INLINE_BYTES;
    change.value.as_ref().filter(is_large)
}

/// Adds the rows of a commit to a batch. `replaced` are the large bodies that it replaces or removes, and
/// `extents` the locations of its own large bodies, both in the order of the changes.
fn fill(
    batch: &mut Batch<'_>,
    commit: Commit<'_>,
    replaced: &[(Bytes, Extent)],
    extents: &[Extent],
) {
    batch.set_number(VERSION, commit.next);
    let mut replaced = replaced.iter().peekable();
    let mut extents = extents.iter();
    for change in commit.changes {
        let Change { table, key, value } = change;
        if *table != Table::Bodies {
            batch.set(Section::of(*table, key), key, value.as_deref());
            continue;
        }

        let had_extent = replaced.next_if(|(old, _)| old == key).is_some();
        let extent = large_body(change).and_then(|_| extents.next());
        if had_extent && extent.is_none() {
            batch.set(Section::Extents, key, None);
        }
        match (extent, value) {
            (Some(extent), _) => batch.insert_body(key, &Body::Packed(*extent)),
            (None, Some(body)) => batch.insert_body(key, &Body::Inline(body.clone())),
            (None, None) => batch.set(Section::Bodies, key, None),
        }
    }
}

/// The directory of the packs of a database.
fn directory_of(database: &Path) -> PathBuf {
    with_suffix(database, ".bodies")
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut path = path.as_os_str().to_owned();
    path.push(suffix);
    path.into()
}

/// Removes a file, or a directory with its content.
fn remove_if_present(path: &Path) -> io::Result<()> {
    let removed = if path.is_dir() {
        std::fs::remove_dir_all(path)
    } else {
        std::fs::remove_file(path)
    };
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Creates a directory that only this user can open, unless it exists. Its parent must exist.
fn create_private_directory(path: &Path) -> io::Result<()> {
    let mut builder = std::fs::DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    match builder.create(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        created => created,
    }
}

/// The names in a directory, which need not exist.
fn file_names(directory: &Path) -> io::Result<Vec<String>> {
    let files = match std::fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        files => files?,
    };
    files
        .map(|file| Ok(file?.file_name().to_string_lossy().into_owned()))
        .collect()
}

/// The number of the pack with this file name; `None` for another file.
fn pack_number(name: &str) -> Option<u64> {
    name.parse().ok().filter(|&number| number < u64::MAX / 2)
}

fn is_absent(path: &Path) -> bool {
    match std::fs::metadata(path) {
        Ok(file) => file.is_file() && file.len() == 0,
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}

fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// The bytes that a sparse file, or the files below a directory, take on their disk. Unreadable files count as 0.
fn allocated_bytes(path: &Path) -> u64 {
    if let Ok(files) = std::fs::read_dir(path) {
        return files.flatten().map(|it| allocated_bytes(&it.path())).sum();
    }
    std::fs::metadata(path).map_or(0, |metadata| {
        #[cfg(unix)]
        return std::os::unix::fs::MetadataExt::blocks(&metadata) * 512;
        #[cfg(not(unix))]
        return metadata.len();
    })
}

/// Makes the name of a new file durable.
fn sync_directory_of(path: &Path) -> Result<(), StoreError> {
    let directory = match path.parent() {
        Some(directory) if !directory.as_os_str().is_empty() => directory,
        _ => Path::new("."),
    };
    if cfg!(unix) {
        std::fs::File::open(directory)?.sync_all()?;
    }
    Ok(())
}

/// Turns a panic of an engine, which some damaged files cause, into an error, so that the damage does not
/// stop the node.
///
/// This is unwind-safe: the state of this module changes only after the engine has returned, and the
/// engine refuses operations on locks that a panic has poisoned.
fn catch_panic<T>(work: impl FnOnce() -> Result<T, StoreError>) -> Result<T, StoreError> {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|_| {
        Err(StoreError::Corrupt {
            what: "its database cannot read its files".to_owned(),
        })
    })
}

#[cfg(test)]
mod tests;
