//! The open database file, which is opened again after an I/O error, and written again after damage
//! or its deletion.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use ::redb::{Database, Error as RedbError};
use bytes::Bytes;
use kad_core::ErrorChain;
use parking_lot::{Mutex, RwLock};

use super::{
    Tables, begin, catch_panic, expected_by, marker, remove_if_present, salvage, store_error,
    sync_directory_of, tables_of, with_suffix,
};
use crate::StoreError;

/// The damaged files that may lie beside a store. After so many, the disk is likely to damage the
/// next file too, and the store fails until the operator removes them.
const MAX_SET_ASIDE: usize = 3;

/// The pause after a failed attempt to write the file again. An attempt reads the whole file.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// Opens the database in a file; called again after each I/O error.
pub(super) type Open = Box<dyn Fn(File) -> Result<Database, StoreError> + Send + Sync>;

pub(super) struct DatabaseFile {
    pub(super) path: PathBuf,
    /// The id of the store.
    pub(super) id: u64,
    /// The keys of the bodies that were found missing.
    pub(super) lost_bodies: Mutex<Vec<Bytes>>,
    open: Open,
    /// `None` while the file cannot be opened.
    database: Mutex<Option<Database>>,
    /// The file of `database`, under whichever name it has now.
    handle: Mutex<File>,
    /// The length at which the database has left that file.
    length: AtomicU64,
    /// The tables as of the last commit.
    committed: RwLock<Option<Arc<Tables>>>,
    /// Whether an I/O error occurred since the file was opened.
    has_failed: AtomicBool,
    /// Whether a damaged page was met since the file was written.
    is_damaged: AtomicBool,
    /// Whether rows were dropped, and no commit has reported that yet.
    has_loss: AtomicBool,
    /// How often the file was written again.
    generation: AtomicU64,
    /// When and why the last attempt to write the file again has failed.
    failed_rewrite: Mutex<Option<(Instant, String)>>,
}

/// What has become of the name of the open file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Location {
    InPlace,
    /// The file is in place, but another process has shortened it.
    Truncated,
    /// The file has no name any more, and no other file has taken its name.
    Deleted,
    /// The file was moved or replaced, or its directory is away.
    Elsewhere,
}

impl DatabaseFile {
    /// Opens the database, unless the directory of packs beside it belongs to another store.
    pub(super) fn open(path: PathBuf, open: Open) -> Result<Self, StoreError> {
        let file = open_file(&path)?;
        let (database, committed, id) = catch_panic(|| {
            let database = open(file.try_clone()?)?;
            let expected = expected_by(&database).map_err(store_error)?;
            marker::check(&path, expected)?;
            let committed = tables_of(&database)?;
            Ok((database, committed, expected.id))
        })?;
        Ok(Self {
            id,
            lost_bodies: Mutex::default(),
            open,
            database: Mutex::new(Some(database)),
            length: AtomicU64::new(file.metadata().map_or(0, |file| file.len())),
            handle: Mutex::new(file),
            committed: RwLock::new(Some(committed)),
            has_failed: AtomicBool::new(false),
            is_damaged: AtomicBool::new(false),
            has_loss: AtomicBool::new(false),
            generation: AtomicU64::new(0),
            failed_rewrite: Mutex::default(),
            path,
        })
    }

    /// Reads the tables of the last commit.
    pub(super) fn read<T>(
        &self,
        work: impl Fn(&Tables) -> Result<T, RedbError>,
    ) -> Result<T, StoreError> {
        let read = || work(&*self.tables()?).map_err(store_error);
        let generation = self.generation.load(Ordering::Relaxed);
        match self.attempt(read) {
            // Another call failed, or opened the file again meanwhile.
            Err(StoreError::Io(_) | StoreError::Closed) => self.attempt(read),
            Err(StoreError::Corrupt { .. }) => {
                self.salvage(generation)?;
                self.attempt(read)
            }
            done => done,
        }
    }

    /// Runs a write transaction, and shows its result to the readers.
    pub(super) fn write(
        &self,
        work: impl FnOnce(&Database) -> Result<(), RedbError>,
    ) -> Result<(), StoreError> {
        let generation = self.generation.load(Ordering::Relaxed);
        let written = self.attempt(|| {
            let database = self.database.lock();
            let database = database.as_ref().ok_or(StoreError::Closed)?;
            self.resizing(|| work(database).map_err(store_error))?;
            let committed = Some(tables_of(database)?);
            *self.committed.write() = committed;
            Ok(())
        });

        // After an error, the tables of the readers may be older than the file.
        self.has_failed
            .fetch_or(written.is_err(), Ordering::Relaxed);
        if let Err(StoreError::Corrupt { .. }) = written {
            self.salvage(generation)?;
        }
        written
    }

    /// Shrinks the file while readers wait; `None` during a read, as pages cannot move then.
    pub(super) fn compact(&self) -> Option<Result<(), StoreError>> {
        let mut database = self.database.lock();
        let mut committed = self.committed.write();
        let database = database.as_mut()?;
        committed.take_if(|tables| Arc::strong_count(tables) == 1)?;

        let shrink = || {
            database.compact().map_err(store_error)?;
            // The transactions of the compaction have no `quick_repair`.
            begin(database)
                .map_err(store_error)?
                .commit()
                .map_err(store_error)?;
            *committed = Some(tables_of(database)?);
            Ok(())
        };
        let shrunk = catch_panic(|| self.resizing(shrink));
        self.has_failed.fetch_or(shrunk.is_err(), Ordering::Relaxed);
        Some(shrunk)
    }

    /// Makes sure that the next start will find what is committed now. Writes the file again if it
    /// was deleted or is damaged.
    pub(super) fn check(&self) -> Result<(), StoreError> {
        match self.location() {
            Location::InPlace if !self.is_damaged.load(Ordering::Relaxed) => Ok(()),
            Location::InPlace => self.salvage(self.generation.load(Ordering::Relaxed)),
            Location::Deleted => self.rewrite(&mut self.database.lock()),
            Location::Truncated => Err(self.is_truncated()),
            Location::Elsewhere => Err(self.is_away()),
        }
    }

    /// Whether [`check`](Self::check) has work, or [`take_loss`](Self::take_loss) has news.
    pub(super) fn needs_check(&self) -> bool {
        self.has_loss()
            || self.is_damaged.load(Ordering::Relaxed)
            || self.location() != Location::InPlace
    }

    pub(super) fn has_loss(&self) -> bool {
        self.has_loss.load(Ordering::Relaxed)
    }

    /// Whether rows were dropped since the last call.
    pub(super) fn take_loss(&self) -> bool {
        self.has_loss.swap(false, Ordering::Relaxed)
    }

    fn tables(&self) -> Result<Arc<Tables>, StoreError> {
        self.committed.read().clone().ok_or(StoreError::Closed)
    }

    /// Runs an operation. After an I/O error, the next call opens the file again.
    fn attempt<T>(&self, work: impl FnOnce() -> Result<T, StoreError>) -> Result<T, StoreError> {
        if self.has_failed.load(Ordering::Relaxed) {
            self.reopen_if_failed(&mut self.database.lock())?;
        }
        let done = catch_panic(work);
        if let Err(StoreError::Io(_)) = &done {
            self.has_failed.store(true, Ordering::Relaxed);
        }
        done
    }

    fn reopen_if_failed(&self, database: &mut Option<Database>) -> Result<(), StoreError> {
        // The open file may be the only access to the records, and its name may mean another file.
        if self.has_failed.load(Ordering::Relaxed) && self.location() == Location::InPlace {
            self.reopen(database, open_file(&self.path)?)?;
        }
        Ok(())
    }

    /// Opens the database again in `file`, which may have lost its name by now. Readers wait, for
    /// milliseconds with a file of any size.
    fn reopen(&self, database: &mut Option<Database>, file: File) -> Result<(), StoreError> {
        let handle = file.try_clone()?;
        let mut committed = self.committed.write();
        self.has_failed.store(true, Ordering::Relaxed);

        // Close it first, as it is locked while it is open.
        *committed = None;
        let opened = self.resizing(|| {
            close(database);
            *self.handle.lock() = handle;
            catch_panic(|| (self.open)(file))
        })?;
        *committed = Some(catch_panic(|| tables_of(&opened))?);
        *database = Some(opened);

        self.has_failed.store(false, Ordering::Relaxed);
        Ok(())
    }

    /// Runs a call of the database that may shorten the file.
    fn resizing<T>(&self, call: impl FnOnce() -> T) -> T {
        self.length.store(0, Ordering::Relaxed);
        let result = call();
        let length = self.handle.lock().metadata().map_or(0, |file| file.len());
        self.length.store(length, Ordering::Relaxed);
        result
    }

    /// Handles a damaged page in the file of this generation.
    fn salvage(&self, generation: u64) -> Result<(), StoreError> {
        let mut database = self.database.lock();
        if self.generation.load(Ordering::Relaxed) != generation {
            return Ok(());
        }
        self.is_damaged.store(true, Ordering::Relaxed);
        self.rewrite(&mut database)
    }

    /// Replaces the file by a copy of its readable rows. Commits wait meanwhile.
    fn rewrite(&self, database: &mut Option<Database>) -> Result<(), StoreError> {
        let mut failed = self.failed_rewrite.lock();
        let recent = failed.take().filter(|(at, _)| at.elapsed() < RETRY_DELAY);
        *failed = recent.or_else(|| {
            let error = self.replace_by_copy(database).err()?;
            Some((Instant::now(), ErrorChain(&error).to_string()))
        });

        failed.as_ref().map_or(Ok(()), |(_, cause)| {
            let path = self.path.display();
            let what = format!("{path} is damaged or deleted, and cannot be rebuilt: {cause}");
            Err(StoreError::Corrupt { what })
        })
    }

    fn replace_by_copy(&self, database: &mut Option<Database>) -> Result<(), StoreError> {
        self.reopen_if_failed(database)?;
        let aside = match self.location() {
            Location::InPlace => Some(self.name_for_damaged_file()?),
            Location::Deleted => None,
            Location::Truncated => return Err(self.is_truncated()),
            Location::Elsewhere => return Err(self.is_away()),
        };

        let copy = with_suffix(&self.path, ".new");
        remove_if_present(&copy)?;
        let lost = catch_panic(|| salvage::copy(&*self.tables()?, self.id, &copy))
            .inspect_err(|_| drop(remove_if_present(&copy)))?;
        let file = open_file(&copy)?;

        // With a link, the store is never without a file. Some file systems have no links.
        if let Some(aside) = &aside {
            fs::hard_link(&self.path, aside).or_else(|_| fs::rename(&self.path, aside))?;
        }
        fs::rename(&copy, &self.path)?;
        self.generation.fetch_add(1, Ordering::Relaxed);
        let was_damaged = self.is_damaged.swap(false, Ordering::Relaxed);
        self.has_loss
            .fetch_or(was_damaged || lost.has_unreadable_rows, Ordering::Relaxed);
        self.lost_bodies.lock().extend(lost.bodies);
        self.reopen(database, file)?;
        sync_directory_of(&self.path)?;

        let path = self.path.display();
        match aside {
            Some(aside) => tracing::error!(
                %path,
                old_file = %aside.display(),
                "the database was damaged, and was rebuilt; check the disk, and then delete the old file"
            ),
            None => tracing::error!(
                %path,
                "the database was deleted while it was open, and was written again"
            ),
        }
        Ok(())
    }

    fn name_for_damaged_file(&self) -> Result<PathBuf, StoreError> {
        let mut names = (1..=MAX_SET_ASIDE)
            .map(|number| with_suffix(&self.path, &format!(".damaged-{number}")));
        names.find(|name| !name.exists()).ok_or_else(|| {
            StoreError::backend(format!(
                "{MAX_SET_ASIDE} damaged files lie beside it already; replace the disk, or delete them"
            ))
        })
    }

    fn is_truncated(&self) -> StoreError {
        let path = self.path.display();
        io::Error::other(format!(
            "{path} was truncated while it was open; export what can be read before you stop the node"
        ))
        .into()
    }

    fn is_away(&self) -> StoreError {
        let path = self.path.display();
        io::Error::other(format!(
            "{path} was moved or replaced while it was open; put it back, or restart the node"
        ))
        .into()
    }

    #[cfg(unix)]
    fn location(&self) -> Location {
        use std::os::unix::fs::MetadataExt as _;

        let length = self.length.load(Ordering::Relaxed);
        let Ok(open) = self.handle.lock().metadata() else {
            return Location::InPlace;
        };
        match fs::metadata(&self.path) {
            Ok(named) if (named.dev(), named.ino()) == (open.dev(), open.ino()) => {
                // The database may have shortened the file itself since `length` was read.
                if open.len() < length.min(self.length.load(Ordering::Relaxed)) {
                    Location::Truncated
                } else {
                    Location::InPlace
                }
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound && open.nlink() == 0 => {
                Location::Deleted
            }
            _ => Location::Elsewhere,
        }
    }

    /// Other systems have no stable way to compare two files.
    #[cfg(not(unix))]
    fn location(&self) -> Location {
        let length = self.length.load(Ordering::Relaxed);
        match fs::metadata(&self.path) {
            Ok(named) if named.len() < length.min(self.length.load(Ordering::Relaxed)) => {
                Location::Truncated
            }
            Ok(_) => Location::InPlace,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Location::Deleted,
            Err(_) => Location::Elsewhere,
        }
    }
}

impl Drop for DatabaseFile {
    fn drop(&mut self) {
        // The records of a deleted file end with its last handle. A deleted directory is deliberate.
        if self.location() == Location::Deleted
            && self.path.with_file_name(".").exists()
            && let Err(error) = self.check()
        {
            tracing::error!(error = %ErrorChain(&error), "the records of the store are lost");
        }

        *self.committed.get_mut() = None;
        close(self.database.get_mut());
    }
}

fn open_file(path: &Path) -> io::Result<File> {
    File::options().read(true).write(true).open(path)
}

/// Closes a database. That writes to it, which may panic on a damaged page.
fn close(database: &mut Option<Database>) {
    let database = database.take();
    let _ = catch_panic(|| {
        drop(database);
        Ok(())
    });
}
