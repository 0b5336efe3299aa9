//! The default backend: a file of the embedded database [redb](https://docs.rs/redb).
//!
//! - **Commits** are transactions with `quick_repair`, so that a file of any size opens within milliseconds after a
//!   kill. Each commit therefore syncs the file twice, first the pages and then the header.
//! - **Readers** share the tables of the last commit, and never wait for a writer.
//! - **The file** is locked while it is open. Files of other programs or formats are not changed. A new file is created
//!   under another name and then linked, so that a crash leaves no incomplete file behind.
//! - **Sizes**: a record that does not fit into a page of 4 KiB takes pages of its own, rounded up to a power of two.
//!   One of 60 KiB takes 64 KiB, and one slightly larger than 64 KiB takes 128 KiB.
//! - **I/O errors**: redb refuses all operations after one until the file is opened again. The next call does that, so
//!   records can be read while the disk is full.

use std::fmt;
use std::io;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use ::redb::{
    AccessGuard, Builder, Database, DatabaseError, Error as RedbError, ReadOnlyTable, ReadableDatabase,
    StorageError, TableDefinition, TableError, WriteTransaction,
};
use bytes::Bytes;

use crate::{Backend, Change, Pair, StoreError, Table};

/// The version of the file format. Files of other versions are not opened.
pub const FORMAT: u64 = 6;

const METADATA: TableDefinition<'_, &str, u64> = TableDefinition::new("nautilus-kad about");

/// How to open a [`RedbBackend`].
#[derive(Debug, Clone)]
pub struct RedbConfig {
    /// Size of the page cache in bytes. Default 16 MiB, which holds the upper levels of all trees at the default
    /// limits.
    pub cache_bytes: usize,
    /// Verify the checksums of all pages on opening. Default false, as it reads the whole file, which takes seconds at
    /// the default limits.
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

/// Records in a file.
pub struct RedbBackend {
    open: Open,
    /// `None` while the file cannot be opened.
    database: Mutex<Option<Database>>,
    /// The tables as of the last commit.
    committed: RwLock<Option<Arc<Tables>>>,
    /// Whether an I/O error occurred since the file was opened.
    has_failed: AtomicBool,
}

/// Opens the file; called again after each I/O error.
type Open = Box<dyn Fn() -> Result<Database, StoreError> + Send + Sync>;

/// In the order of [`Table::ALL`].
type Tables = [ReadOnlyTable<&'static [u8], &'static [u8]>; Table::ALL.len()];

impl RedbBackend {
    /// Opens a file of records, or creates it in an existing directory.
    ///
    /// # Errors
    /// [`StoreError::Locked`], [`StoreError::Foreign`], [`StoreError::Format`], [`StoreError::Corrupt`] and
    /// [`StoreError::Io`].
    pub fn open(path: impl AsRef<Path>, config: &RedbConfig) -> Result<Self, StoreError> {
        /// Serializes calls in this process: the check of the format below locks the file for a moment.
        static OPENING: Mutex<()> = Mutex::new(());
        let _opening = OPENING.lock().unwrap_or_else(PoisonError::into_inner);
        let path = path.as_ref().to_owned();
        if is_absent(&path) {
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
        // Opening a database for writing changes it, so check the format first. This fails for a database that was not
        // closed, which is repaired below even if another program made it.
        catch_panic(|| match builder().open_read_only(&path) {
            Ok(database) => check_format(&database, &path),
            Err(_) => Ok(()),
        })?;
        Self::with_opener(Box::new(move || {
            let database = builder().open(&path).map_err(|error| open_error(&path, error))?;
            check_format(&database, &path)?;
            Ok(database)
        }))
    }

    fn with_opener(open: Open) -> Result<Self, StoreError> {
        let (database, committed) = catch_panic(|| {
            let database = open()?;
            let committed = tables_of(&database)?;
            Ok((database, committed))
        })?;
        Ok(Self {
            open,
            database: Mutex::new(Some(database)),
            committed: RwLock::new(Some(committed)),
            has_failed: AtomicBool::new(false),
        })
    }

    /// Opens the file again after an I/O error, while readers wait. Takes milliseconds for a file of any size.
    fn reopen(&self) -> Result<(), StoreError> {
        let mut database = self.database.lock().unwrap_or_else(PoisonError::into_inner);
        let mut committed = self.committed.write().unwrap_or_else(PoisonError::into_inner);
        if self.has_failed.load(Ordering::Relaxed) {
            // Close it first, as it is locked while it is open.
            (*committed, *database) = (None, None);
            let opened = catch_panic(|| (self.open)())?;
            *committed = Some(catch_panic(|| tables_of(&opened))?);
            *database = Some(opened);
            self.has_failed.store(false, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Runs an operation. After an I/O error, the next call opens the file again.
    fn attempt<T>(&self, work: impl FnOnce() -> Result<T, StoreError>) -> Result<T, StoreError> {
        if self.has_failed.load(Ordering::Relaxed) {
            self.reopen()?;
        }
        let done = catch_panic(work);
        if let Err(StoreError::Io(_)) = &done {
            self.has_failed.store(true, Ordering::Relaxed);
        }
        done
    }

    fn read<T>(
        &self,
        table: Table,
        work: impl Fn(&ReadOnlyTable<&[u8], &[u8]>) -> Result<T, RedbError>,
    ) -> Result<T, StoreError> {
        let read = || {
            let committed = self
                .committed
                .read()
                .unwrap_or_else(PoisonError::into_inner)
                .clone();
            work(&committed.ok_or(StoreError::Closed)?[table as usize]).map_err(store_error)
        };
        match self.attempt(read) {
            // Another call failed, or opened the file again meanwhile.
            Err(StoreError::Io(_) | StoreError::Closed) => self.attempt(read),
            done => done,
        }
    }
}

impl Backend for RedbBackend {
    fn get(&self, table: Table, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StoreError> {
        self.read(table, |table| {
            let values = keys.iter().map(|key| Ok(table.get(key)?.map(to_bytes)));
            values.collect()
        })
    }

    fn range(&self, table: Table, range: Range<&[u8]>, limit: usize) -> Result<Vec<Pair>, StoreError> {
        self.read(table, |table| {
            let pairs = table.range::<&[u8]>(range.clone())?.take(limit);
            let pairs = pairs.map(|pair| pair.map(|(key, value)| (to_bytes(key), to_bytes(value))));
            Ok(pairs.collect::<Result<_, _>>()?)
        })
    }

    fn commit(&self, changes: &[Change]) -> Result<(), StoreError> {
        self.attempt(|| {
            let database = self.database.lock().unwrap_or_else(PoisonError::into_inner);
            let database = database.as_ref().ok_or(StoreError::Closed)?;
            write(database, changes).map_err(store_error)?;
            let committed = Some(tables_of(database)?);
            *self.committed.write().unwrap_or_else(PoisonError::into_inner) = committed;
            Ok(())
        })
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
    let open = |table| transaction.open_table(definition(table)).map_err(store_error);
    let [entries, bodies, by_expiry, by_due] = Table::ALL.map(open);
    Ok(Arc::new([entries?, bodies?, by_expiry?, by_due?]))
}

fn to_bytes(guard: AccessGuard<'_, &'static [u8]>) -> Bytes {
    Bytes::copy_from_slice(guard.value())
}

fn write(database: &Database, changes: &[Change]) -> Result<(), RedbError> {
    let transaction = begin(database)?;
    for table in Table::ALL {
        let mut rows = transaction.open_table(definition(table))?;
        for change in changes.iter().filter(|change| change.table == table) {
            match &change.value {
                Some(value) => rows.insert(&change.key[..], &value[..])?,
                None => rows.remove(&change.key[..])?,
            };
        }
    }
    Ok(transaction.commit()?)
}

fn begin(database: &Database) -> Result<WriteTransaction, RedbError> {
    let mut transaction = database.begin_write()?;
    transaction.set_quick_repair(true);
    Ok(transaction)
}

/// Creates empty tables.
fn initialise(database: &Database) -> Result<(), RedbError> {
    let transaction = begin(database)?;
    let mut metadata = transaction.open_table(METADATA)?;
    metadata.insert("format", FORMAT)?;
    drop(metadata);
    for table in Table::ALL {
        transaction.open_table(definition(table))?;
    }
    Ok(transaction.commit()?)
}

/// Fails unless the database is a record store of this format.
fn check_format(database: &impl ReadableDatabase, path: &Path) -> Result<(), StoreError> {
    let path = path.to_owned();
    match format_of(database).map_err(store_error)? {
        Some(FORMAT) => Ok(()),
        Some(found) => Err(StoreError::Format {
            path,
            found,
            supported: FORMAT,
        }),
        None => Err(StoreError::Foreign { path }),
    }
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

/// Creates an empty store under a temporary name, and moves it to `path` unless another process has created one there.
fn create(path: &Path) -> Result<(), StoreError> {
    static CREATED: AtomicU64 = AtomicU64::new(0);
    let mut unfinished = path.as_os_str().to_owned();
    let number = CREATED.fetch_add(1, Ordering::Relaxed);
    unfinished.push(format!(".{}-{number}.new", std::process::id()));
    let unfinished = PathBuf::from(unfinished);
    match std::fs::remove_file(&unfinished) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error.into()),
        _ => {}
    }
    let database = Builder::new()
        .set_cache_size(1 << 20)
        .create(&unfinished)
        .map_err(|error| open_error(&unfinished, error))?;
    initialise(&database).map_err(store_error)?;
    drop(database);
    // Unlike a rename, a hard link never replaces an existing file. Some file systems have no hard links.
    match std::fs::hard_link(&unfinished, path) {
        Err(_) if is_absent(path) => std::fs::rename(&unfinished, path)?,
        _ => std::fs::remove_file(&unfinished)?,
    }
    sync_directory_of(path)
}

fn is_absent(path: &Path) -> bool {
    match std::fs::metadata(path) {
        Ok(file) => file.len() == 0,
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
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
        DatabaseError::Storage(StorageError::Io(error)) if error.kind() == io::ErrorKind::InvalidData => {
            StoreError::Foreign { path }
        }
        other => store_error(other),
    }
}

/// Turns a panic of redb, which some damaged pages cause, into an error, so that a damaged file does not stop the node.
///
/// This is unwind-safe: the state of this module changes only after redb has returned, and redb refuses operations on
/// locks that a panic has poisoned.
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
mod tests {
    use ::redb::StorageBackend;
    use ::redb::backends::InMemoryBackend;
    use kad_core::{Duration, NetworkId, Parameters, Prefix, Record, Rules, UnixTime, Verdict};

    use super::*;
    use crate::{Limits, Put, Scan, Store};

    const NOW: UnixTime = UnixTime::from_secs(1_800_000_000);

    /// A disk that can fail, and survives the databases on it.
    #[derive(Debug, Clone, Default)]
    struct Disk {
        blocks: Arc<InMemoryBackend>,
        is_broken: Arc<AtomicBool>,
        /// Refuses new pages, but allows to overwrite the header.
        is_full: Arc<AtomicBool>,
        is_unreadable: Arc<AtomicBool>,
    }

    impl Disk {
        fn check(&self) -> io::Result<()> {
            match self.is_broken.load(Ordering::SeqCst) {
                true => Err(io::Error::other("the disk is broken")),
                false => Ok(()),
            }
        }

        fn store(&self) -> Store {
            self.is_broken.store(false, Ordering::SeqCst);
            let disk = self.clone();
            let open = move || {
                // Without a cache, every read reaches the disk.
                let database = Builder::new().set_cache_size(0).create_with_backend(disk.clone());
                let database = database.map_err(store_error)?;
                if format_of(&database).map_err(store_error)?.is_none() {
                    initialise(&database).map_err(store_error)?;
                }
                Ok(database)
            };
            let backend = RedbBackend::with_opener(Box::new(open)).unwrap();
            Store::open(backend, Limits::default()).unwrap()
        }
    }

    impl StorageBackend for Disk {
        fn len(&self) -> io::Result<u64> {
            self.blocks.len()
        }

        fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
            if self.is_unreadable.load(Ordering::SeqCst) {
                return Err(io::Error::other("the disk cannot be read"));
            }
            self.blocks.read(offset, out)
        }

        fn set_len(&self, len: u64) -> io::Result<()> {
            self.check()?;
            self.blocks.set_len(len)
        }

        fn sync_data(&self) -> io::Result<()> {
            self.check()?;
            self.blocks.sync_data()
        }

        fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
            self.check()?;
            if self.is_full.load(Ordering::SeqCst) && offset > 0 {
                return Err(io::ErrorKind::StorageFull.into());
            }
            self.blocks.write(offset, data)
        }
    }

    fn record(number: u64) -> Record {
        let parameters = Parameters::default();
        let rules = Rules::new(NetworkId::new("unit", &parameters), &parameters);
        Record::immutable(&number.to_be_bytes(), NOW + Duration::from_secs(60), &rules, NOW).unwrap()
    }

    fn put(store: &mut Store, number: u64) -> Result<Verdict, StoreError> {
        let record = record(number);
        store.put(Put::new(&record))
    }

    fn holds(store: &Store, number: u64) -> bool {
        store.reader().get(&record(number).slot()).unwrap().is_some()
    }

    #[test]
    fn a_full_disk_can_be_read_and_is_written_again_once_it_has_space() {
        let disk = Disk::default();
        let mut store = disk.store();
        let reader = store.reader();
        put(&mut store, 1).unwrap();
        store.flush().unwrap();
        for number in 2..5 {
            disk.is_full.store(true, Ordering::SeqCst);
            put(&mut store, number).unwrap();
            let error = store.flush().unwrap_err();
            assert!(matches!(error, StoreError::Io(_)), "{error:?}");
            assert!(store.check().is_err(), "the disk is still full");
            assert!(reader.get(&record(1).slot()).unwrap().is_some(), "{number}");
            assert!(
                reader.get(&record(number).slot()).unwrap().is_none(),
                "it was refused"
            );
            disk.is_full.store(false, Ordering::SeqCst);
            store.check().unwrap();
            put(&mut store, 100 + number).unwrap();
            store.flush().unwrap();
        }
        assert_eq!(store.usage().records, 4);
        assert_eq!(reader.scan(&Scan::all(100)).unwrap().records.len(), 4);
        assert_eq!(reader.fingerprint(Prefix::ALL.into()).unwrap().count, 4);
    }

    #[test]
    fn a_store_works_again_after_a_failed_read() {
        let disk = Disk::default();
        let mut store = disk.store();
        for number in 0..100 {
            put(&mut store, number).unwrap();
        }
        store.flush().unwrap();
        let reader = store.reader();
        put(&mut store, 200).unwrap();
        disk.is_unreadable.store(true, Ordering::SeqCst);
        let failed = (0..100).filter(|&number| reader.get(&record(number).slot()).is_err());
        assert!(failed.count() > 0);
        disk.is_unreadable.store(false, Ordering::SeqCst);
        // Changes that wait for a flush survive the reopening of the file.
        store.flush().unwrap();
        assert!(holds(&store, 200) && holds(&store, 7));
        assert_eq!(store.usage().records, 101);
    }

    #[test]
    fn a_failed_flush_drops_its_changes_and_keeps_earlier_ones() {
        let disk = Disk::default();
        let mut store = disk.store();
        put(&mut store, 1).unwrap();
        store.flush().unwrap();
        let usage = store.usage();
        put(&mut store, 2).unwrap();
        store.remove(&record(1).slot()).unwrap();
        disk.is_broken.store(true, Ordering::SeqCst);
        assert!(store.flush().is_err());
        assert_eq!(store.usage(), usage, "dropped changes are not counted");
        assert!(store.flush().is_err(), "the file cannot be opened again");
        disk.is_broken.store(false, Ordering::SeqCst);
        store.flush().unwrap();
        assert!(holds(&store, 1) && !holds(&store, 2));
        drop(store);
        let mut store = disk.store();
        assert!(holds(&store, 1) && !holds(&store, 2));
        assert_eq!(store.usage(), usage);
        put(&mut store, 3).unwrap();
        store.flush().unwrap();
        assert!(holds(&store, 3), "a repaired disk can be written");
    }
}
