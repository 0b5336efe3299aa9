//! Ends leases, and updates the `Meta` rows that are stored alongside the records.

use kad_core::driver::Origin;
use kad_core::limits::Source;
use kad_core::operation::Keeper;
use kad_core::record::{REDATED_VERSION, RawRecord, Slot, version_order};
use kad_core::{Duration, NodeId, Rules, UnixTime};

use super::{MAX_BATCH_SLOTS, Store};
use crate::meta::MetaChanges;
use crate::tables::SlotContent;
use crate::{Entry, Meta, Put, StoreError};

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
    /// leased tombstone does not count, unless it is kept.
    ///
    /// # Errors
    /// Errors of the backend.
    pub fn is_leased(&mut self, slot: &Slot) -> Result<bool, StoreError> {
        Ok(self.entry_of(slot)?.is_some_and(|entry| entry.is_leased()))
    }

    /// Whether a slot may be kept as `new`, within the limit for the clients of a gateway.
    pub(super) fn may_keep(&self, keeper: Keeper, old: Option<Entry>) -> bool {
        let Keeper::Client { source, limit } = keeper else {
            return true;
        };
        old.is_some_and(|old| old.is_kept)
            || self
                .totals
                .kept_for_clients()
                .admits(source, 1, limit.into())
    }

    /// Carries out [`StoreOp::Release`](kad_core::StoreOp::Release).
    ///
    /// # Errors
    /// As for [`put`](Self::put).
    pub fn release_lease(&mut self, slot: &Slot, ended_by: UnixTime) -> Result<(), StoreError> {
        let Some(SlotContent {
            raw: Some(raw),
            entry,
        }) = self.content_of(slot)?
        else {
            return Ok(());
        };
        let is_done = if entry.is_kept {
            raw.valid_until().max(entry.hides_until) <= ended_by
        } else {
            raw.end() == UnixTime::NEVER
        };
        if is_done {
            self.stop_republishing(slot, true)?;
        }
        Ok(())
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
            is_kept: false,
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

    /// Ends the lease of a record, unless the record is kept. A kept record is then no longer signed again.
    ///
    /// # Errors
    /// As for [`put`](Self::put).
    pub fn stop_reissuing(&mut self, slot: &Slot) -> Result<(), StoreError> {
        let Some(old) = self.entry_of(slot)?.filter(|old| old.is_kept) else {
            return self.stop_republishing(slot, true);
        };
        let only_kept = Entry {
            lease_ttl: Some(Duration::ZERO),
            ..old
        };
        if only_kept != old {
            self.check_batch([slot], 0)?;
            self.change(*slot, Some(old), Some(only_kept), None);
        }
        Ok(())
    }

    /// Whether storing a key-value pair without a lease ends the lease on `old`.
    ///
    /// Another version does, with two exceptions:
    /// - Both have the same author, and either was redated (signed again to correct a date in the
    ///   future). The lease thus passes from a postdated pair to its redated replacement, and from
    ///   there back to the author's earlier version.
    /// - A peer has a version that this node has leased and forgotten, as its store is from a backup.
    pub(super) fn ends_lease(&self, old: &SlotContent, put: Put<'_>) -> bool {
        let new = put.record.as_raw();
        let is_own = new
            .author()
            .is_some_and(|key| self.authors.contains(&NodeId::from_public_key(&key)));
        let may_be_forgotten =
            is_own && !new.is_tombstone() && put.origin != Origin::Peer(Source::UNKNOWN);
        let Some(old) = &old.raw else {
            let is_same_version = new.version() == old.entry.version && !new.is_tombstone();
            return !is_same_version && !may_be_forgotten;
        };

        let is_redated = old.version() == REDATED_VERSION || new.version() == REDATED_VERSION;
        let keeps_lease = version_order(old, new).is_eq()
            || is_redated && old.author() == new.author()
            || may_be_forgotten && self.is_written_as_lease(old, new);
        !keeps_lease
    }

    /// Whether the successor of a leased pair was leased too. A record does not say so, but a
    /// writer that ends a lease gives the pair a TTL of its own.
    fn is_written_as_lease(&self, old: &RawRecord, new: &RawRecord) -> bool {
        let ttl_of = |pair: &RawRecord| pair.end().secs_since(pair.issued().unwrap_or_default());
        // A version is the time of its put, in microseconds.
        let written = UnixTime::from_secs(Duration::from_micros(new.version()).as_secs());
        let was_republished = new.issued() > Some(written);
        let has_default_ttl = |rules: &Rules| ttl_of(new) == rules.max_ttl.as_secs();

        new.end() != UnixTime::NEVER
            && (was_republished
                || ttl_of(new) == ttl_of(old)
                || self.rules.as_ref().is_some_and(has_default_ttl))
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
