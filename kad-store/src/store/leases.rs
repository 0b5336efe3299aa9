//! Ends leases, and updates the `Meta` rows that are stored alongside the records.

use kad_core::UnixTime;
use kad_core::record::Slot;

use super::{MAX_BATCH_SLOTS, Store};
use crate::meta::MetaChanges;
use crate::{Entry, Meta, StoreError};

/// Limit on the rows waiting for a flush. It is checked before each update, so the last update can
/// exceed it.
const MAX_BATCH_ROWS: usize = 4 * MAX_BATCH_SLOTS;

impl Store {
    /// Reads and changes the rows of [`Meta`]. If `update` succeeds, the next flush commits its
    /// changes together with the records. Otherwise no row changes.
    ///
    /// # Errors
    /// The error of `update`, or [`StoreError::BatchFull`], which requires a flush first.
    pub fn update_meta<T>(
        &mut self,
        update: impl FnOnce(&mut Meta<'_>) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        self.recover()?;
        if self.meta.len() >= MAX_BATCH_ROWS {
            return Err(StoreError::BatchFull);
        }

        let mut meta = Meta {
            tables: &self.tables,
            unflushed: &self.meta,
            cache: Some(&self.rows),
            rebuilds: self.rebuilds,
            now: self.totals.now(),
            changes: MetaChanges::new(),
        };
        let result = update(&mut meta)?;

        let changes = meta.changes;
        self.meta_updates += u64::from(!changes.is_empty());
        self.meta.extend(changes);
        Ok(result)
    }

    /// The number of calls of [`update_meta`](Self::update_meta) that have changed a row.
    #[must_use]
    pub const fn meta_updates(&self) -> u64 {
        self.meta_updates
    }

    /// Whether this node has leased the record in a slot, with the changes since the last flush. A
    /// leased tombstone does not count.
    ///
    /// # Errors
    /// Errors of the backend.
    pub fn is_leased(&mut self, slot: &Slot) -> Result<bool, StoreError> {
        Ok(self.entry_of(slot)?.is_some_and(|entry| entry.is_leased()))
    }

    /// Ends the lease of a record.
    ///
    /// The record stays until its expiry if `keep` is set, or if it
    /// [was also stored without a lease](Entry::is_held). Otherwise it is removed, or expires
    /// immediately if it is [protected](Self::protect). A record that is not leased does not
    /// change.
    ///
    /// # Errors
    /// As for [`put`](Self::put).
    pub fn stop_republishing(&mut self, slot: &Slot, keep: bool) -> Result<(), StoreError> {
        let Some(old) = self.entry_of(slot)?.filter(|old| old.lease_ttl.is_some()) else {
            return Ok(());
        };
        self.check_batch([slot], 0)?;

        let unleased = Entry {
            lease_ttl: None,
            due: UnixTime::default(),
            is_held: keep || old.is_held,
            ..old
        };
        let new = if unleased.is_held {
            Some(unleased)
        } else if old.is_protected {
            Some(Entry {
                expiry: old.expiry.min(self.totals.now()),
                ..unleased
            })
        } else {
            None
        };
        self.change(*slot, Some(old), new, None);
        Ok(())
    }

    /// Marks a stored record as an ordinary replica, after a write without a lease found it already
    /// present. That write is acknowledged, so the record has to stay even if its lease ends.
    pub(super) fn hold(&mut self, slot: Slot) -> Result<(), StoreError> {
        if let Some(old) = self
            .entry_of(&slot)?
            .filter(|old| !old.is_held || old.is_unlisted)
        {
            self.check_batch([&slot], 0)?;
            self.change(
                slot,
                Some(old),
                Some(Entry {
                    is_held: true,
                    is_unlisted: false,
                    ..old
                }),
                None,
            );
        }
        Ok(())
    }
}
