//! Keeps the in-memory index and totals consistent with the database.
//!
//! Both are loaded when the store opens. A commit that returns an error may still have been
//! applied, so `recover` reads the affected slots back before the next operation. If the database
//! has *diverged*, by losing commits or rows or by applying an abandoned commit late, any slot may
//! differ, and the index and totals are rebuilt from scratch.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use kad_core::Duration;
use kad_core::record::Slot;

use super::Store;
use super::mend::Audit;
use super::totals::Totals;
use crate::identity::check_format;
use crate::index::Index;
use crate::ownership::Ownership;
use crate::tables::all_keys;
use crate::{Backend, Change, Limits, MAX_PAGE_RECORDS, StoreError, Table};

impl Store {
    /// Like [`open`](Self::open), but first claims the database, so that no second node starts on
    /// it. Keep the claim with [`heartbeat`](Self::heartbeat), and end it with
    /// [`release`](Self::release).
    ///
    /// If the previous store has not released its claim, this blocks until the database has had no
    /// commit for `takeover_delay`, usually [`TAKEOVER_DELAY`](crate::TAKEOVER_DELAY), and at most
    /// twice as long. Any delay is safe for the data, as all further commits of the previous store
    /// fail with [`StoreError::Fenced`].
    ///
    /// An [exclusive](Backend::is_exclusive) backend needs no claim: none of the three methods
    /// waits or writes.
    ///
    /// # Errors
    /// [`StoreError::InUse`] if another store keeps committing, and the errors of
    /// [`open`](Self::open).
    pub fn claim(
        backend: impl Backend,
        limits: Limits,
        takeover_delay: Duration,
    ) -> Result<Self, StoreError> {
        check_format(&backend)?;
        let backend = Arc::new(backend);
        let ownership = Ownership::claim(backend.clone(), takeover_delay)?;
        Self::with_ownership(backend, ownership, limits)
    }

    /// Renews the claim with an empty commit, unless the store has no claim or has committed within
    /// 500 ms. Call it once a second, so that an idle store also notices a takeover and lost
    /// commits.
    ///
    /// # Errors
    /// As for [`flush`](Self::flush), but no change is dropped.
    pub fn heartbeat(&mut self) -> Result<(), StoreError> {
        if self.ownership.is_heartbeat_due() {
            self.commit(&[])?;
        }
        Ok(())
    }

    /// Closes the store without a flush, and ends its claim, so that the next store need not wait.
    ///
    /// # Errors
    /// [`StoreError::Fenced`], and errors of the backend. The claim then ends after the takeover
    /// delay.
    pub fn release(mut self) -> Result<(), StoreError> {
        self.ownership.release()
    }

    /// How often the store has read all entries again after a [`StoreError::Conflict`] or after
    /// damage to its metadata. Acknowledged records may be missing then, so start a repair when the number grows.
    #[must_use]
    pub const fn rebuilds(&self) -> u64 {
        self.rebuilds
    }

    /// Drops all changes since the last flush.
    pub fn roll_back(&mut self) {
        for changed in self.take_batch().into_values() {
            self.totals.replace(changed.after, changed.before);
        }
    }

    /// Commits changes with the next version.
    pub(super) fn commit(&mut self, changes: &[Change]) -> Result<(), StoreError> {
        self.recover()?;

        let committed = self.ownership.commit(changes);
        match committed {
            Ok(()) => self.rows.on_commit(changes),
            Err(_) => self.rows.clear(),
        }

        if matches!(committed, Err(StoreError::Conflict)) {
            self.has_diverged = true;
            self.ownership.resolve()?;
        }
        committed
    }

    /// Brings the in-memory state in line with the database after a failed commit. Does nothing
    /// after a successful commit.
    pub(super) fn recover(&mut self) -> Result<(), StoreError> {
        self.has_diverged |= self.ownership.resolve()?;
        let findings = &self.tables.findings;
        self.has_diverged |= findings.has_damaged_rows.swap(false, Ordering::Relaxed);
        if self.has_diverged {
            return self.rebuild();
        }
        if self.uncertain.is_empty() {
            return Ok(());
        }

        let slots: Vec<Slot> = self.uncertain.keys().copied().collect();
        let entries = self.tables.entries(&slots)?;
        let mut index = self.shared.index_mut();
        for ((slot, before), after) in std::mem::take(&mut self.uncertain).into_iter().zip(entries)
        {
            self.totals.replace(before, after);
            index.replace(&slot, before, after);
        }
        Ok(())
    }

    fn rebuild(&mut self) -> Result<(), StoreError> {
        // Unflushed changes were based on the old state, so they must not be committed. Keep
        // failing until a flush or rollback has dropped them.
        if self.has_changes() {
            return Err(StoreError::Conflict);
        }

        // An empty commit changes the version, so that no abandoned commit can still take effect
        // during or after the reload.
        self.ownership.commit(&[])?;
        self.load()?;

        self.uncertain.clear();
        self.prefetched = Default::default();
        self.has_diverged = false;
        self.rebuilds += 1;
        Ok(())
    }

    /// Builds the index and the totals from the entries, after mending damaged rows. Readers use the
    /// old index meanwhile.
    pub(super) fn load(&mut self) -> Result<(), StoreError> {
        let (mut index, mut totals, audit) = self.read_entries()?;
        if self.needs_mending(&audit)? {
            self.mend(&audit)?;
            (index, totals, _) = self.read_entries()?;
        }
        self.complete_names()?;

        let findings = &self.tables.findings;
        findings.has_damaged_rows.store(false, Ordering::Relaxed);

        index.set_clock(self.shared.index_mut().clock());
        // Swap instead of assigning, so that the old index is freed after the lock is released.
        std::mem::swap(&mut *self.shared.index_mut(), &mut index);
        self.totals = totals;
        self.suspect_lost_bodies();
        Ok(())
    }

    fn read_entries(&mut self) -> Result<(Index, Totals, Audit), StoreError> {
        let mut index = Index::default();
        let mut totals = Totals::default();
        totals.set_time(self.totals.now());
        let mut audit = Audit::default();

        let rows = self.tables.pairs(Table::Entries, all_keys(), usize::MAX);
        for (number, row) in rows.enumerate() {
            if let Some((slot, entry)) = audit.add(row?) {
                index.replace(&slot, None, Some(entry));
                totals.replace(None, Some(entry));
            }
            if number.is_multiple_of(MAX_PAGE_RECORDS) {
                self.ownership.heartbeat()?;
            }
        }
        Ok((index, totals, audit))
    }
}
