//! The default backend: a file of the embedded database [redb](https://docs.rs/redb), and a
//! directory beside it for large bodies, whose name is that of the file with `.bodies` appended.
//!
//! - **Bodies** of more than 4,000 bytes are appended to pack files in that directory. The database
//!   has only their locations, so each body is written once, and takes its size rounded up to
//!   4 KiB.
//! - **Commits** first sync their large bodies, and then write a transaction with `quick_repair`,
//!   so that a file of any size opens within milliseconds after a kill. That takes three syncs.
//!   Opening frees bodies without a transaction.
//! - **Space** of a removed body returns as a hole in its pack: immediately, or in
//!   [`maintain`](Backend::maintain) if there are many. On file systems without holes, and on other
//!   systems than Linux, `maintain` compacts packs that are more than half garbage.
//! - **A full disk** has no space for the transaction of a removal. The removed bodies are erased
//!   first then.
//! - **Readers** share the tables of the last commit, and never wait for a writer.
//! - **The file** is locked while it is open. Files of other programs or formats are not changed. A
//!   new file is created under another name and then linked, so that a crash leaves no incomplete
//!   file behind.
//! - **Both halves** are needed. The directory has an empty file with the id of its database, and
//!   neither half is opened or changed if the other is missing or belongs to another store.
//! - **I/O errors**: redb refuses all operations after one until the file is opened again. The next
//!   call does that, so records can be read while the disk is full. No error deletes a body.
//! - **A damaged page** cannot be written either, so the readable rows are copied into a new file.
//!   The old file stays beside it, with `.damaged-1` appended to its name. The next commit fails
//!   with [`StoreError::Conflict`], which makes the store read its rows again.
//! - **A file that is deleted** while it is open is written again. While it is moved or replaced,
//!   commits fail.

mod file;
mod marker;
mod packs;
mod salvage;

use std::fmt;
use std::io;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ::redb::backends::FileBackend;
use ::redb::{
    AccessGuard, Builder, Database, DatabaseError, Error as RedbError, ReadOnlyTable,
    ReadableDatabase, ReadableTable as _, ReadableTableMetadata as _, StorageError,
    TableDefinition, TableError, WriteTransaction,
};
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

use self::file::{DatabaseFile, Open};
use self::marker::Expected;
use self::packs::{Extent, Packs, loss_detector};
use crate::{Backend, Change, Commit, Pair, StoreError, Table, format};

/// The version of the layout of tables and packs. The rows have a format of their own, which
/// [`Store`](crate::Store) migrates.
pub const FORMAT: u64 = 10;

/// Serializes openings in this process: a check of the format locks the file for a moment.
static OPENING: Mutex<()> = Mutex::new(());

const METADATA: TableDefinition<'_, &str, u64> = TableDefinition::new("nautilus-kad about");

/// The locations of the values of [`Table::Bodies`] that are in packs. No key is in both tables.
const EXTENTS: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("extents");

/// The largest body in the database. It fits into a page of 4 KiB with its key.
const MAX_INLINE_BYTES: usize = 4000;

/// Holes that one step of the maintenance punches.
const HOLES_PER_STEP: usize = 256;

/// Bytes of bodies that one step of a compaction moves, which takes a tenth of a second.
const COMPACTION_BYTES: u64 = 16 << 20;

/// The database file is shrunk if it takes more than 8 MiB, and 8 KiB for each record: four times a
/// typical size.
const MIN_SHRUNK_BYTES: u64 = 8 << 20;
const MAX_BYTES_PER_RECORD: u64 = 8 << 10;

/// A database file with more records is not shrunk, as readers would wait for many seconds. It
/// reuses its free pages.
const MAX_SHRUNK_RECORDS: u64 = 65_536;

/// How to open a [`RedbBackend`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct RedbConfig {
    /// Size of the page cache in bytes. Default 16 MiB, which holds the upper levels of all trees
    /// at the default limits.
    pub cache_bytes: usize,
    /// Verify the checksums of all pages on opening. Default false, as it reads the whole file,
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

/// Records in a file, and in a directory beside it.
pub struct RedbBackend {
    file: DatabaseFile,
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
    /// The database file is shrunk only above this size, after an attempt that did not help.
    shrink_above: u64,
    /// Whether the last maintenance has left no work, and nothing was committed since.
    is_maintained: bool,
}

/// The database as of one commit.
struct Tables {
    /// The tables in the order of [`Table::ALL`].
    rows: Vec<Rows>,
    extents: Rows,
    version: u64,
}

type Rows = ReadOnlyTable<&'static [u8], &'static [u8]>;
type Guard<'a> = AccessGuard<'a, &'static [u8]>;

impl RedbBackend {
    /// Opens a file of records, or creates it in an existing directory.
    ///
    /// # Errors
    /// [`StoreError::Locked`], [`StoreError::Foreign`], [`StoreError::ObsoleteFormat`],
    /// [`StoreError::NewerFormat`], [`StoreError::Corrupt`] and [`StoreError::Io`]. For one half of
    /// a store: [`StoreError::MissingDatabase`], [`StoreError::MissingBodies`] and
    /// [`StoreError::ForeignBodies`].
    pub fn open(path: impl AsRef<Path>, config: &RedbConfig) -> Result<Self, StoreError> {
        let _opening = OPENING.lock();
        let path = path.as_ref().to_owned();
        if is_absent(&path) {
            marker::check_unused(&path)?;
            create(&path)?;
        }
        let config = config.clone();
        let builder = move || {
            let mut builder = Builder::new();
            builder
                .set_cache_size(config.cache_bytes)
                .set_check_integrity_on_open(config.check_on_open);
            builder
        };
        // Opening a database for writing changes it, so check it first. This fails for a
        // database that was not closed, which is repaired below even if another program made it.
        catch_panic(|| match builder().open_read_only(&path) {
            Ok(database) => check_store(&database, &path),
            Err(_) => Ok(()),
        })?;
        Self::with_opener(
            path.clone(),
            Box::new(move |file| {
                let database = FileBackend::new(file)
                    .and_then(|backend| builder().create_with_backend(backend))
                    .map_err(|error| open_error(&path, error))?;
                check_format(&database, &path)?;
                Ok(database)
            }),
        )
    }

    /// Checks that a store is not from an incompatible release, and has both its halves, for
    /// callers that write other files before they [`open`](Self::open) it. Blocks. The file does
    /// not change, except that redb recovers it after a crash.
    ///
    /// # Errors
    /// [`StoreError::ObsoleteFormat`], [`StoreError::NewerFormat`],
    /// [`StoreError::MissingDatabase`], [`StoreError::MissingBodies`] and
    /// [`StoreError::ForeignBodies`]. Only `open` reports other faults.
    pub fn precheck(path: &Path) -> Result<(), StoreError> {
        let _opening = OPENING.lock();
        let checked = catch_panic(|| {
            if is_absent(path) {
                return marker::check_unused(path);
            }
            match Builder::new().open_read_only(path) {
                Ok(database) => check_store(&database, path),
                Err(DatabaseError::RepairAborted) => {
                    check_store(&Database::open(path).map_err(store_error)?, path)
                }
                Err(_) => Ok(()),
            }
        });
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

    fn with_opener(path: PathBuf, open: Open) -> Result<Self, StoreError> {
        let directory = directory_of(&path);
        let file = DatabaseFile::open(path, open)?;
        let (extents, lost) = file.read(|tables| {
            let mut extents = Vec::new();
            let mut lost = Vec::new();
            let mut is_lost = loss_detector(&directory);
            for pair in tables.all_extents()? {
                let (key, extent) = pair?;
                lost.extend(is_lost(extent).then(|| to_bytes(key)));
                extents.push(extent);
            }
            Ok((extents, lost))
        })?;
        file.lost_bodies.lock().extend(lost);

        let writer = Writer {
            packs: Packs::open(directory.clone(), file.id, extents)?,
            unsettled: Vec::new(),
            shrink_above: 0,
            is_maintained: false,
        };
        Ok(Self {
            file,
            directory,
            writer: Mutex::new(writer),
        })
    }

    fn body(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        loop {
            let found = self.file.read(|tables| match tables.extent(key)? {
                Some(extent) => Ok((Some(extent), None)),
                None => Ok((None, tables.rows(Table::Bodies).get(key)?.map(to_bytes))),
            })?;
            let (Some(extent), _) = found else {
                return Ok(found.1);
            };
            let body = extent.read(&self.directory, self.file.id);
            // A commit may have replaced the body meanwhile, and freed its blocks.
            if self.file.read(|tables| tables.extent(key))? == Some(extent) {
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
        self.file.read(|tables| {
            let bodies = changes
                .clone()
                .filter(|change| change.table == Table::Bodies);
            let extents = bodies
                .map(|Change { key, .. }| Ok(tables.extent(key)?.map(|old| (key.clone(), old))));
            extents.filter_map(Result::transpose).collect()
        })
    }

    /// Writes the large bodies of a commit and then its transaction, and frees the bodies that are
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
        writer.unsettled.extend(replaced);
        writer
            .unsettled
            .extend(keys.into_iter().cloned().zip(extents.iter().copied()));
        let written = self
            .file
            .write(|database| write(database, commit, &extents));
        self.settle(writer);
        written
    }

    /// Frees the unsettled extents to which the database does not refer. They stay unsettled while
    /// it cannot be read.
    fn settle(&self, writer: &mut Writer) {
        if writer.unsettled.is_empty() {
            return;
        }
        let garbage = self.file.read(|tables| {
            let mut garbage = Vec::new();
            for (key, extent) in &writer.unsettled {
                if tables.extent(key)? != Some(*extent) {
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

        let moved = self.file.read(|tables| {
            let mut moved = Vec::new();
            let mut bytes = 0;
            for pair in tables.all_extents()? {
                let (key, extent) = pair?;
                if extent.pack == pack {
                    moved.push((to_bytes(key), extent));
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
            match extent.read(&self.directory, self.file.id) {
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

    /// Shrinks the database file after most of its records were removed. Readers wait meanwhile.
    fn shrink_database(&self, writer: &mut Writer) -> Result<(), StoreError> {
        let records = self
            .file
            .read(|tables| Ok(tables.rows(Table::Entries).len()?))?;
        let limit = MIN_SHRUNK_BYTES + records.min(MAX_SHRUNK_RECORDS) * MAX_BYTES_PER_RECORD;
        if records > MAX_SHRUNK_RECORDS
            || allocated_bytes(&self.file.path) <= limit.max(writer.shrink_above)
        {
            return Ok(());
        }
        let Some(shrunk) = self.file.compact() else {
            writer.is_maintained = false;
            return Ok(());
        };
        let bytes = allocated_bytes(&self.file.path);
        writer.shrink_above = if bytes > limit { 2 * bytes } else { 0 };
        shrunk
    }
}

impl Backend for RedbBackend {
    fn get(&self, table: Table, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StoreError> {
        if table == Table::Bodies {
            return keys.iter().map(|key| self.body(key)).collect();
        }
        self.file.read(|tables| {
            let values = keys
                .iter()
                .map(|key| Ok(tables.rows(table).get(key)?.map(to_bytes)));
            values.collect()
        })
    }

    fn range(
        &self,
        table: Table,
        range: Range<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Pair>, StoreError> {
        let pairs_of = |rows: &Rows| -> Result<Vec<Pair>, RedbError> {
            // The caller continues after the last key, so a damaged key would make it skip or repeat
            // rows. One more row shows whether that key is in order too.
            let pairs = rows.range::<&[u8]>(range.clone())?;
            let pairs = pairs.take(limit.saturating_add(1));
            let pairs = pairs.map(|pair| pair.map(|(key, value)| (to_bytes(key), to_bytes(value))));
            let mut pairs: Vec<Pair> = pairs.collect::<Result<_, _>>()?;
            let starts_in_range = pairs.first().is_none_or(|(key, _)| key[..] >= *range.start);
            if !starts_in_range || !pairs.is_sorted_by(|(one, _), (next, _)| one < next) {
                return Err(RedbError::Corrupted("its keys are out of order".to_owned()));
            }
            pairs.truncate(limit);
            Ok(pairs)
        };
        if table != Table::Bodies {
            return self.file.read(|tables| pairs_of(tables.rows(table)));
        }
        let mut pairs = self.file.read(|tables| {
            Ok([pairs_of(tables.rows(table))?, pairs_of(&tables.extents)?].concat())
        })?;
        pairs.sort_unstable();
        let bodies = pairs
            .into_iter()
            .map(|(key, _)| Ok(self.body(&key)?.map(|body| (key, body))));
        bodies.filter_map(Result::transpose).take(limit).collect()
    }

    fn version(&self) -> Result<u64, StoreError> {
        self.file.read(|tables| Ok(tables.version))
    }

    fn commit(&self, commit: Commit<'_>) -> Result<(), StoreError> {
        let writer = &mut *self.writer();
        writer.is_maintained = false;
        self.file.check()?;
        if self.file.take_loss() {
            return Err(StoreError::Conflict);
        }

        let error = match self.apply(writer, commit) {
            // The commit is not durable if the file was deleted meanwhile.
            Ok(()) => return self.file.check(),
            Err(StoreError::Io(error)) if is_full(&error) => error,
            Err(_) if self.file.take_loss() => return Err(StoreError::Conflict),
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
        self.file.check()?;
        writer.packs.check()?;
        if self.file.has_loss() {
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
        !writer.is_maintained || self.file.needs_check() || writer.packs.check().is_err()
    }

    fn is_exclusive(&self) -> bool {
        true
    }

    fn take_lost_bodies(&self) -> Vec<Bytes> {
        std::mem::take(&mut self.file.lost_bodies.lock())
    }

    fn disk_bytes(&self) -> u64 {
        allocated_bytes(&self.file.path) + self.writer().packs.allocated_bytes()
    }
}

impl Tables {
    fn rows(&self, table: Table) -> &Rows {
        &self.rows[table as usize]
    }

    /// The location of a body in a pack. A body with a damaged extent is absent.
    fn extent(&self, key: &[u8]) -> Result<Option<Extent>, RedbError> {
        Ok(self
            .extents
            .get(key)?
            .and_then(|extent| Extent::from_bytes(extent.value())))
    }

    /// The keys and locations of all bodies in packs.
    fn all_extents(
        &self,
    ) -> Result<impl Iterator<Item = Result<(Guard<'_>, Extent), RedbError>>, RedbError> {
        let parse =
            |(key, extent): (_, Guard<'_>)| Some((key, Extent::from_bytes(extent.value())?));
        let pairs = self.extents.iter()?;
        Ok(pairs.filter_map(move |pair| pair.map(parse).map_err(RedbError::from).transpose()))
    }
}

impl fmt::Debug for RedbBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedbBackend").finish_non_exhaustive()
    }
}

const fn definition(table: Table) -> TableDefinition<'static, &'static [u8], &'static [u8]> {
    TableDefinition::new(table.name())
}

fn tables_of(database: &Database) -> Result<Arc<Tables>, StoreError> {
    let transaction = database.begin_read().map_err(store_error)?;
    let open = |definition| transaction.open_table(definition).map_err(store_error);
    let metadata = transaction.open_table(METADATA).map_err(store_error)?;
    let version = metadata.get("version").map_err(store_error)?;
    Ok(Arc::new(Tables {
        rows: Table::ALL
            .map(definition)
            .into_iter()
            .map(open)
            .collect::<Result<_, _>>()?,
        extents: open(EXTENTS)?,
        version: version.map_or(0, |version| version.value()),
    }))
}

fn to_bytes(guard: Guard<'_>) -> Bytes {
    Bytes::copy_from_slice(guard.value())
}

/// The value of a change, if it belongs into a pack.
fn large_body(change: &Change) -> Option<&Bytes> {
    let is_large = |body: &&Bytes| change.table == Table::Bodies && body.len() > MAX_INLINE_BYTES;
    change.value.as_ref().filter(is_large)
}

/// Writes the transaction of a commit. `extents` are the locations of its large bodies, in order.
fn write(database: &Database, commit: Commit<'_>, extents: &[Extent]) -> Result<(), RedbError> {
    let transaction = begin(database)?;
    transaction
        .open_table(METADATA)?
        .insert("version", commit.next)?;
    let mut extents = extents.iter();
    let mut located = transaction.open_table(EXTENTS)?;
    for table in Table::ALL {
        let mut rows = transaction.open_table(definition(table))?;
        for change in commit.changes.iter().filter(|change| change.table == table) {
            let key = &change.key[..];
            let extent = large_body(change).and_then(|_| extents.next());
            match change.value.as_ref().filter(|_| extent.is_none()) {
                Some(value) => rows.insert(key, &value[..])?,
                None => rows.remove(key)?,
            };
            match extent {
                Some(extent) => located.insert(key, &extent.to_bytes()[..])?,
                None if table == Table::Bodies => located.remove(key)?,
                None => None,
            };
        }
    }
    drop(located);
    Ok(transaction.commit()?)
}

fn begin(database: &Database) -> Result<WriteTransaction, RedbError> {
    let mut transaction = database.begin_write()?;
    transaction.set_quick_repair(true);
    Ok(transaction)
}

/// Makes an empty database a new store.
fn initialise(database: &Database) -> Result<(), RedbError> {
    let transaction = begin(database)?;
    create_tables(&transaction, marker::random_id())?;
    Ok(transaction.commit()?)
}

fn create_tables(transaction: &WriteTransaction, id: u64) -> Result<(), RedbError> {
    let mut metadata = transaction.open_table(METADATA)?;
    metadata.insert("format", FORMAT)?;
    metadata.insert("id", id)?;
    transaction.open_table(EXTENTS)?;
    for table in Table::ALL {
        transaction.open_table(definition(table))?;
    }
    Ok(())
}

fn expected_by(database: &impl ReadableDatabase) -> Result<Expected, RedbError> {
    let transaction = database.begin_read()?;
    let id = transaction.open_table(METADATA)?.get("id")?;
    let id = id.ok_or_else(|| RedbError::Corrupted("the database has no id".to_owned()))?;
    Ok(Expected {
        id: id.value(),
        has_packs: !transaction.open_table(EXTENTS)?.is_empty()?,
    })
}

/// Fails unless the database is a record store of this format, and has its own packs beside it.
fn check_store(database: &impl ReadableDatabase, path: &Path) -> Result<(), StoreError> {
    check_format(database, path)?;
    marker::check(path, expected_by(database).map_err(store_error)?)
}

/// Fails unless the database is a record store of this format.
fn check_format(database: &impl ReadableDatabase, path: &Path) -> Result<(), StoreError> {
    let path = path.to_owned();
    match format_of(database).map_err(store_error)? {
        Some(FORMAT) => format::parse(
            row_format_of(database).map_err(store_error)?.as_deref(),
            format::FORMAT,
        )
        .map(drop),
        Some(..FORMAT) => Err(StoreError::ObsoleteFormat),
        Some(found) => Err(StoreError::NewerFormat {
            found,
            supported: FORMAT,
        }),
        None => Err(StoreError::Foreign { path }),
    }
}

fn row_format_of(database: &impl ReadableDatabase) -> Result<Option<Bytes>, RedbError> {
    let rows = database.begin_read()?.open_table(definition(Table::Meta))?;
    Ok(rows.get(format::FORMAT_KEY.as_bytes())?.map(to_bytes))
}

/// The format version of a record store; `None` for another database.
fn format_of(database: &impl ReadableDatabase) -> Result<Option<u64>, RedbError> {
    let transaction = database.begin_read()?;
    match transaction.open_table(METADATA) {
        Ok(metadata) => Ok(metadata.get("format")?.map(|format| format.value())),
        Err(TableError::Storage(error)) => Err(error.into()),
        Err(_) => Ok(None),
    }
}

/// Creates an empty store under a temporary name, and moves it to `path` unless another process has
/// created one there.
fn create(path: &Path) -> Result<(), StoreError> {
    static CREATED: AtomicU64 = AtomicU64::new(0);
    let number = CREATED.fetch_add(1, Ordering::Relaxed);
    let unfinished = with_suffix(path, &format!(".{}-{number}.new", std::process::id()));
    remove_if_present(&unfinished)?;
    let database = Builder::new()
        .set_cache_size(1 << 20)
        .create(&unfinished)
        .map_err(|error| open_error(&unfinished, error))?;
    initialise(&database).map_err(store_error)?;
    drop(database);
    // Unlike a rename, a hard link never replaces an existing file. Some file systems have no hard
    // links.
    match std::fs::hard_link(&unfinished, path) {
        Err(_) if is_absent(path) => std::fs::rename(&unfinished, path)?,
        _ => std::fs::remove_file(&unfinished)?,
    }
    sync_directory_of(path)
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

fn remove_if_present(path: &Path) -> io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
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
        Ok(file) => file.len() == 0,
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}

fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// The bytes that a sparse file takes on its disk; 0 if it cannot be read.
fn allocated_bytes(path: &Path) -> u64 {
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

fn open_error(path: &Path, error: DatabaseError) -> StoreError {
    let path = path.to_owned();
    match error {
        DatabaseError::DatabaseAlreadyOpen => StoreError::Locked { path },
        DatabaseError::Storage(StorageError::Io(error))
            if error.kind() == io::ErrorKind::InvalidData =>
        {
            StoreError::Foreign { path }
        }
        other => store_error(other),
    }
}

/// Turns a panic of redb, which some damaged pages cause, into an error, so that a damaged file
/// does not stop the node.
///
/// This is unwind-safe: the state of this module changes only after redb has returned, and redb
/// refuses operations on locks that a panic has poisoned.
fn catch_panic<T>(work: impl FnOnce() -> Result<T, StoreError>) -> Result<T, StoreError> {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|_| {
        Err(StoreError::Corrupt {
            what: "redb cannot read its pages".to_owned(),
        })
    })
}

/// Converts an error of redb.
fn store_error(error: impl Into<RedbError>) -> StoreError {
    match error.into() {
        RedbError::Io(error) => StoreError::Io(error),
        error @ RedbError::PreviousIo => StoreError::Io(io::Error::other(error.to_string())),
        RedbError::Corrupted(what) => StoreError::Corrupt { what },
        RedbError::DatabaseClosed => StoreError::Closed,
        other => StoreError::backend(other),
    }
}

#[cfg(test)]
mod tests;
