//! The open database, which is opened again after a failed commit, and written again after damage or
//! its deletion.

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kad_core::ErrorChain;
use parking_lot::{Mutex, RwLock};

use super::database::{Batch, CommitError, Database, Snapshot};
use super::header::{Fields, Header};
use super::location::{Files, Location};
use super::opening::{self, name_for_damaged, open_database, report_salvage};
use super::rows::{COMMITS, Rows as _};
use super::staging::{self, Staging};
use super::{RedbConfig, catch_panic, salvage};
use crate::StoreError;

/// The pause after a failed attempt to write the database again. An attempt reads all of it.
const REWRITE_DELAY: Duration = Duration::from_secs(60);

/// The least time between two searches for the damage that has halted the engine. A search reads the
/// whole database, and finds nothing if the cause is a full disk.
const SEARCH_INTERVAL: Duration = Duration::from_secs(600);

#[cfg(test)]
type Fault = Box<dyn Fn() -> io::Result<()> + Send>;

pub(super) struct Directory {
    pub(super) path: PathBuf,
    /// The id of the store.
    pub(super) id: u64,
    /// The keys of the bodies that were found missing.
    pub(super) lost_bodies: Mutex<Vec<Bytes>>,
    config: RedbConfig,
    /// `None` while the database cannot be opened. Only the holder of `writer` replaces it.
    database: RwLock<Option<Database>>,
    writer: Mutex<Writer>,
    /// Whether a commit has failed since the database was opened.
    has_failed: AtomicBool,
    /// Whether a damaged block was met since the database was written.
    is_damaged: AtomicBool,
    /// Whether entries or rows of an index were dropped, and no commit has reported that yet.
    has_loss: AtomicBool,
    /// How often the database was written again.
    generation: AtomicU64,
    /// Fails commits as a disk would.
    #[cfg(test)]
    pub(super) fault: Mutex<Option<Fault>>,
}

/// The state of the thread that changes the database.
struct Writer {
    files: Files,
    commits: u64,
    /// When and why the last attempt to write the database again has failed.
    failed_rewrite: Option<(Instant, String)>,
    last_search: Option<Instant>,
}

impl Directory {
    /// Opens the database, unless the directory of packs beside it belongs to another store.
    pub(super) fn open(path: PathBuf, config: &RedbConfig) -> Result<Self, StoreError> {
        let opened = opening::open(&path, config)?;
        let writer = Writer {
            files: Files::new(opened.header, &path),
            commits: opened.fields.commits,
            failed_rewrite: None,
            last_search: None,
        };
        Ok(Self {
            id: opened.fields.id,
            lost_bodies: Mutex::new(opened.lost.bodies),
            config: config.clone(),
            database: RwLock::new(Some(opened.database)),
            writer: Mutex::new(writer),
            has_failed: AtomicBool::new(false),
            is_damaged: AtomicBool::new(false),
            has_loss: AtomicBool::new(opened.lost.has_unreadable_metadata),
            generation: AtomicU64::new(0),
            #[cfg(test)]
            fault: Mutex::default(),
            path,
        })
    }

    /// Reads the rows of the last commit.
    pub(super) fn read<T>(
        &self,
        work: impl Fn(&Snapshot<'_>) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        // A failed commit may be in the journal, and then appears at the next opening.
        if self.has_failed.load(Ordering::Relaxed) {
            self.reopen_if_failed(&mut self.writer.lock())?;
        }

        let read = || self.with_database(|database| work(&database.snapshot()));
        let generation = self.generation.load(Ordering::Relaxed);
        match read() {
            Err(StoreError::Corrupt { .. }) => {
                self.salvage(generation)?;
                read()
            }
            done => done,
        }
    }

    /// Commits the changes that `fill` adds to a batch.
    pub(super) fn write(&self, fill: impl Fn(&mut Batch<'_>)) -> Result<(), StoreError> {
        let writer = &mut *self.writer.lock();
        self.reopen_if_failed(writer)?;

        let mut committed = self.commit(writer, &fill);
        if matches!(committed, Err(CommitError::Halted)) {
            self.restart_engine(writer)?;
            // The changes were based on the rows that a salvage has dropped.
            if self.has_loss() {
                return Err(StoreError::Conflict);
            }
            committed = self.commit(writer, &fill);
        }
        self.has_failed.store(committed.is_err(), Ordering::Relaxed);
        Ok(committed?)
    }

    fn commit(
        &self,
        writer: &mut Writer,
        fill: &impl Fn(&mut Batch<'_>),
    ) -> Result<(), CommitError> {
        #[cfg(test)]
        if let Some(fault) = &*self.fault.lock() {
            fault().map_err(|error| CommitError::Failed(error.into()))?;
        }

        let commits = writer.commits + 1;
        let committed = self.with_database(|database| {
            let mut batch = database.batch();
            fill(&mut batch);
            batch.set_commit(commits);
            Ok(batch.commit())
        });
        committed.map_err(CommitError::Failed)??;

        writer.commits = commits;
        if let Some(header) = &writer.files.header {
            // The header may lag.
            let _ = header.write(self.fields(writer));
        }
        Ok(())
    }

    /// Replaces the database by a copy without the garbage. Commits wait meanwhile.
    pub(super) fn shrink(&self) -> Result<(), StoreError> {
        self.replace_by_copy(&mut self.writer.lock())
    }

    /// Makes sure that the next start will find what is committed now. Writes the database again if it
    /// was deleted or is damaged.
    pub(super) fn check(&self) -> Result<(), StoreError> {
        let writer = &mut *self.writer.lock();
        match writer.files.locate(&self.path) {
            Location::InPlace if !self.is_damaged.load(Ordering::Relaxed) => Ok(()),
            Location::InPlace | Location::Deleted => self.rewrite(writer),
            Location::Elsewhere => Err(self.is_away()),
        }
    }

    /// Whether [`check`](Self::check) has work, or [`take_loss`](Self::take_loss) has news.
    pub(super) fn needs_check(&self) -> bool {
        // The lock is taken only for a long time while there is such work.
        let is_in_place =
            |writer: &mut Writer| writer.files.locate(&self.path) == Location::InPlace;
        self.has_loss()
            || self.is_damaged.load(Ordering::Relaxed)
            || !self
                .writer
                .try_lock()
                .is_some_and(|mut it| is_in_place(&mut it))
    }

    pub(super) fn has_loss(&self) -> bool {
        self.has_loss.load(Ordering::Relaxed)
    }

    /// Whether metadata was dropped since the last call.
    pub(super) fn take_loss(&self) -> bool {
        self.has_loss.swap(false, Ordering::Relaxed)
    }

    fn with_database<T>(
        &self,
        work: impl FnOnce(&Database) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let database = self.database.read();
        let database = database.as_ref().ok_or(StoreError::Closed)?;
        catch_panic(|| work(database))
    }

    const fn fields(&self, writer: &Writer) -> Fields {
        Fields {
            id: self.id,
            commits: writer.commits,
        }
    }

    /// Handles a failed flush or merge. A merge that has met a damaged block would fail again.
    fn restart_engine(&self, writer: &mut Writer) -> Result<(), StoreError> {
        let is_recent = |search: Instant| search.elapsed() < SEARCH_INTERVAL;
        if !writer.last_search.is_some_and(is_recent) {
            writer.last_search = Some(Instant::now());
            if let Err(StoreError::Corrupt { .. }) = self.with_database(Database::verify) {
                self.is_damaged.store(true, Ordering::Relaxed);
                return self.rewrite(writer);
            }
        }

        tracing::warn!(
            "the database has failed to write its tables, and is opened again; check the free space of its disk"
        );
        self.has_failed.store(true, Ordering::Relaxed);
        self.reopen_if_failed(writer)
    }

    fn reopen_if_failed(&self, writer: &mut Writer) -> Result<(), StoreError> {
        // The open files may be the only access to the records, and their names may mean other files.
        if self.has_failed.load(Ordering::Relaxed)
            && writer.files.locate(&self.path) == Location::InPlace
        {
            let mut database = self.database.write();
            *database = None;
            *database = Some(self.reopen(writer)?);
        }
        Ok(())
    }

    fn reopen(&self, writer: &mut Writer) -> Result<Database, StoreError> {
        let opened = open_database(&self.path, self.fields(writer), &self.config);
        writer.files.on_opened(&self.path);
        self.has_failed.store(opened.is_err(), Ordering::Relaxed);

        let database = opened?;
        writer.commits = database.snapshot().number(COMMITS)?;
        Ok(database)
    }

    /// Handles a damaged block in the database of this generation.
    fn salvage(&self, generation: u64) -> Result<(), StoreError> {
        let writer = &mut *self.writer.lock();
        if self.generation.load(Ordering::Relaxed) != generation {
            return Ok(());
        }
        self.is_damaged.store(true, Ordering::Relaxed);
        self.rewrite(writer)
    }

    /// Replaces the database by a copy of its readable rows, unless that has failed recently.
    fn rewrite(&self, writer: &mut Writer) -> Result<(), StoreError> {
        let failed = writer.failed_rewrite.take();
        let recent = failed.filter(|(at, _)| at.elapsed() < REWRITE_DELAY);
        writer.failed_rewrite = recent.or_else(|| {
            let error = self.replace_by_copy(writer).err()?;
            Some((Instant::now(), ErrorChain(&error).to_string()))
        });

        writer.failed_rewrite.as_ref().map_or(Ok(()), |(_, cause)| {
            let path = self.path.display();
            let what = format!("{path} is damaged or deleted, and cannot be rebuilt: {cause}");
            Err(StoreError::Corrupt { what })
        })
    }

    fn replace_by_copy(&self, writer: &mut Writer) -> Result<(), StoreError> {
        self.reopen_if_failed(writer)?;
        let location = writer.files.locate(&self.path);
        if location == Location::Elsewhere {
            return Err(self.is_away());
        }
        let was_damaged = self.is_damaged.load(Ordering::Relaxed);
        if was_damaged {
            // Fail before the work if there is no name.
            name_for_damaged(&self.path)?;
        }

        let staging = Staging::new(&self.path)?;
        let copy = |old: &Database| {
            staging.build(self.fields(writer), |new| {
                salvage::copy(&old.snapshot(), new)
            })
        };
        let lost = self.with_database(copy)?;
        let is_kept = was_damaged || lost.has_unreadable_rows;
        let aside = is_kept.then(|| name_for_damaged(&self.path)).transpose()?;

        // The engine finds its files by their paths, so it must end before they mean other files.
        let mut database = self.database.write();
        *database = None;
        self.has_failed.store(true, Ordering::Relaxed);
        self.has_loss
            .fetch_or(lost.has_unreadable_metadata, Ordering::Relaxed);
        self.lost_bodies.lock().extend(lost.bodies);
        match staging.install(writer.files.header.take(), aside.as_deref()) {
            Ok(header) => writer.files.header = Some(header),
            Err(error) => {
                // The next call opens whichever database has the name.
                let header = staging::resume(&self.path).and_then(|()| Header::open(&self.path));
                writer.files = Files::new(header?, &self.path);
                return Err(error);
            }
        }
        self.generation.fetch_add(1, Ordering::Relaxed);
        self.is_damaged.store(false, Ordering::Relaxed);
        *database = Some(self.reopen(writer)?);

        if let Some(aside) = aside {
            report_salvage(&self.path, &aside);
        } else if location == Location::Deleted {
            tracing::error!(
                path = %self.path.display(),
                "the database was deleted while it was open, and was written again"
            );
        }
        Ok(())
    }

    fn is_away(&self) -> StoreError {
        let path = self.path.display();
        io::Error::other(format!(
            "{path} was moved or replaced while it was open; put it back, or restart the node"
        ))
        .into()
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        // The records of deleted files end with their last handle. A deleted parent is deliberate.
        if self.writer.get_mut().files.locate(&self.path) == Location::Deleted
            && self.path.with_file_name(".").exists()
            && let Err(error) = self.check()
        {
            tracing::error!(error = %ErrorChain(&error), "the records of the store are lost");
        }

        let is_in_place = self.writer.get_mut().files.locate(&self.path) == Location::InPlace;
        if let Some(database) = self.database.get_mut().take()
            && is_in_place
            && !*self.has_failed.get_mut()
        {
            // After an error, the journal still has the commits.
            let _ = catch_panic(|| database.close());
        }
    }
}
