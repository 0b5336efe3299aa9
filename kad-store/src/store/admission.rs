//! Admission control: decides whether the store has space for a record.
//!
//! A record has to fit within the store's size limit, the disk budget and the quota of its sender's
//! subnet. A record with a subkey also has to fit within the subkey limit of its key. A full store
//! refuses new records instead of evicting live records.

use std::sync::atomic::Ordering;

use kad_core::limits::{Quotas, Source};
use kad_core::record::{MAX_RECORD, MAX_RECORD_OVERHEAD, MAX_SIGNED_VALUE, ReplicaClass, Slot};
use kad_core::{Kind, Subkey, Verdict};

use super::Store;
use crate::{Entry, MIN_COUNTED_BYTES, Scan, StoreError};

/// A key with fewer subkeys than this is scanned for each new subkey, which also finds its expired records.
const MIN_UNSCANNED: usize = 256;

/// The limit that a record would exceed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Full {
    Store,
    Disk,
    Quota,
    Key,
}

impl Full {
    pub(super) const fn verdict(self) -> Verdict {
        match self {
            Self::Store | Self::Disk | Self::Quota => Verdict::Full,
            Self::Key => Verdict::KeyFull,
        }
    }
}

/// The records to delete when a subkey is admitted: expired records under the same key, and at most
/// one withdrawal that hides nothing any more.
pub(super) type Obsolete = Vec<(Slot, Entry)>;

impl Store {
    /// Bytes of new data that the store would admit from a subnet now. [`Source::UNKNOWN`]
    /// is this node.
    #[must_use]
    pub fn space(&self, source: Source) -> u64 {
        let quotas = self.totals.quotas();
        let capacity = self.limits.max_bytes - self.limits.reserve();
        let source = self.share_of(source);

        let first_record = (MAX_RECORD as u64).min(capacity.saturating_sub(quotas.total()));
        let available = if quotas.admits(source, first_record, capacity) {
            quotas.available(source, capacity).max(first_record)
        } else {
            quotas.available(source, capacity)
        };

        let space = available.min(self.disk.data);
        if space < MIN_COUNTED_BYTES { 0 } else { space }
    }

    /// The bytes left for records that peers [pass on](Source::passed_on_by) during repairs.
    ///
    /// With quotas, the last tenth of the store is reserved for direct writes. A hostile subnet
    /// could otherwise fill the store indirectly, because each honest neighbour would pass that
    /// subnet's records on under the neighbour's own quota.
    #[must_use]
    pub fn space_for_repair(&self) -> u64 {
        if !self.limits.has_quotas {
            return self.space(Source::UNKNOWN);
        }
        let ceiling = self.limits.max_bytes - self.limits.max_bytes / 10;
        ceiling.saturating_sub(self.totals.quotas().total())
    }

    /// The counted bytes of each sender, without the records of this node.
    pub fn senders(&self) -> impl Iterator<Item = (Source, u64)> {
        self.totals.quotas().iter()
    }

    /// Checks whether a new value of unknown size would fit. The value is assumed to have the
    /// maximum record size, or a sixteenth of the capacity if the store is tiny.
    pub(super) fn admit_large_value(&self, source: Source) -> Result<(), Full> {
        let bytes = (self.limits.max_bytes / 16).clamp(MIN_COUNTED_BYTES, MAX_RECORD as u64);
        self.admit_growth(false, source, bytes, bytes)
    }

    /// Notifies the readers whether the store is full, which they report in their coverage.
    pub(super) fn publish_fullness(&self) {
        // For a tiny store, a "large" value is smaller than the largest pair.
        let largest = (MAX_SIGNED_VALUE + MAX_RECORD_OVERHEAD) as u64;
        let is_full = self.admit_large_value(Source::UNKNOWN).is_err()
            || self.space(Source::UNKNOWN) < largest;
        self.shared.is_full.store(is_full, Ordering::Relaxed);
    }

    /// Checks whether `new` fits in place of `before`, the slot's current and possibly expired
    /// entry. The outer error is a storage failure, and the inner error is the limit that was
    /// reached.
    pub(super) fn admit(
        &mut self,
        slot: &Slot,
        before: Option<Entry>,
        new: &Entry,
    ) -> Result<Result<Obsolete, Full>, StoreError> {
        let old = before.filter(|before| !before.has_expired(self.totals.now()));

        // A deletion is never refused, because a tombstone is charged no more than the record that
        // it replaces.
        if old.is_some_and(|old| new.deletes(&old)) {
            return Ok(Ok(Vec::new()));
        }
        // Nor is a subnet refused a new version, or a later expiry of a version, in the space that it has been given.
        let takes_no_more = |old: Entry| {
            let is_same_subnet = old.source == new.source;
            let is_same_form = old.is_tombstone == new.is_tombstone;
            is_same_subnet && is_same_form && new.counted_bytes() <= old.counted_bytes()
        };
        if slot.kind != Kind::Immutable && old.is_some_and(takes_no_more) {
            return Ok(Ok(Vec::new()));
        }
        // The shared set must reach a full node too, because its entries may free space there.
        if new.replicas == ReplicaClass::Shared {
            return Ok(Ok(Vec::new()));
        }

        // The records that are kept for clients have a limit of their own.
        let source = new.lease_ttl.map_or(new.source, |_| Source::UNKNOWN);

        // The reserve is for small signed records, and for the successors that a keeper has to follow.
        let is_small = slot.kind != Kind::Immutable && new.counted_bytes() <= MIN_COUNTED_BYTES;
        let may_use_reserve = is_small || old.is_some_and(|old| old.is_kept);

        // Take the old version out of the totals during the check, so that the slot is not counted
        // twice. Nothing may return early until it has been put back.
        self.totals.replace(before, None);
        let growth = new
            .counted_bytes()
            .saturating_sub(before.map_or(0, |before| before.counted_bytes()));
        let admitted = match before {
            Some(before) if growth == 0 => {
                let source = self.share_of(source);
                let bytes = new.counted_bytes();
                let is_admitted = self.totals.quotas().admits_republication(
                    source,
                    before.source,
                    bytes,
                    self.limits.max_bytes,
                );
                if is_admitted {
                    Ok(())
                } else {
                    Err(Full::Quota)
                }
            }
            _ => self.admit_growth(may_use_reserve, source, new.counted_bytes(), growth),
        };
        self.totals.replace(None, before);

        match admitted {
            Ok(()) if slot.subkey != Subkey::NONE && new.lease_ttl.is_none() => {
                self.admit_subkey(slot, old, new)
            }
            admitted => Ok(admitted.map(|()| Vec::new())),
        }
    }

    /// Checks whether a record of size `bytes` fits, where `growth` is the increase over its
    /// previous version. The totals must not include that version.
    fn admit_growth(
        &self,
        may_use_reserve: bool,
        source: Source,
        bytes: u64,
        growth: u64,
    ) -> Result<(), Full> {
        let quotas = self.totals.quotas();
        let source = self.share_of(source);
        let (capacity, disk) = if may_use_reserve {
            (self.limits.max_bytes, self.disk.small_signed)
        } else {
            (
                self.limits.max_bytes - self.limits.reserve(),
                self.disk.data,
            )
        };

        if !quotas.admits(Source::UNKNOWN, bytes, capacity) {
            Err(Full::Store)
        } else if growth > disk {
            Err(Full::Disk)
        } else if !quotas.admits(source, bytes, capacity)
            || source.is_passed_on() && bytes > self.space_for_repair()
        {
            Err(Full::Quota)
        } else {
            Ok(())
        }
    }

    /// Checks the limit on subkeys per key, and returns the records to delete if `new` is admitted.
    ///
    /// The subkeys of a key are divided among subnets by the same quota rules as the bytes of the
    /// store. Tombstones have as many further subkeys, so that a deletion makes space for a live record.
    fn admit_subkey(
        &self,
        slot: &Slot,
        old: Option<Entry>,
        new: &Entry,
    ) -> Result<Result<Obsolete, Full>, StoreError> {
        let source = self.share_of(new.source);
        let max = self.limits.max_subkeys;

        // Updating an existing subkey takes no additional slot, so only a quota could prevent it.
        let extended = old.filter(|old| old.is_tombstone == new.is_tombstone);
        if extended.is_some() && source.is_unknown() {
            return Ok(Ok(Vec::new()));
        }

        // The index may count more records than the key has, so this check errs towards the scan below.
        let most = self.shared.count_listed(slot.key, slot.kind) as usize + self.changes.len();
        let mut worst = Quotas::default();
        worst.add(source, most as u64);
        if most >= MIN_UNSCANNED && most < max as usize && worst.admits(source, 1, max.into()) {
            return Ok(Ok(Vec::new()));
        }

        // Count the key's other subkeys by subnet. Leased records are exempt from the limit.
        let now = self.totals.now();
        let mut others = Vec::new();
        let mut expired = Vec::new();
        for item in self.entries(Scan::slots_of(slot.key, slot.kind, None, max as usize)) {
            match item? {
                (other, Some(entry)) if other != *slot && entry.lease_ttl.is_none() => {
                    if entry.has_expired(now) {
                        expired.push((other, entry));
                    } else {
                        others.push((other, entry));
                    }
                }
                _ => {}
            }
        }

        let admits = |counts: &dyn Fn(&Entry) -> bool, capacity: u64| {
            let mut quotas = Quotas::default();
            for (_, entry) in others.iter().filter(|(_, entry)| counts(entry)) {
                quotas.add(entry.source, 1);
            }
            match extended {
                Some(old) => quotas.admits_republication(source, old.source, 1, capacity),
                None => quotas.admits(source, 1, capacity),
            }
        };

        // A withdrawal is spent once the announcement that it has replaced would have expired.
        let is_spent = |entry: &Entry| {
            slot.kind == Kind::Provider
                && entry.is_tombstone
                && entry.has_replaced()
                && entry.hides_until <= now
        };
        let is_alike = |entry: &Entry| entry.is_tombstone == new.is_tombstone && !is_spent(entry);
        if !admits(&is_alike, max.into()) || !admits(&|entry| !is_spent(entry), 2 * u64::from(max))
        {
            return Ok(Err(Full::Key));
        }

        // Expired records are normally left to `Store::expire`. Delete them here if they pile up,
        // because they would make the scan above slower and slower.
        let mut obsolete = if expired.len() > max as usize {
            expired
        } else {
            Vec::new()
        };
        if old.is_none() && others.len() >= max as usize {
            let spent = others.into_iter().filter(|(_, entry)| is_spent(entry));
            obsolete.extend(spent.min_by_key(|(slot, entry)| (entry.expiry, *slot)));
        }
        Ok(Ok(obsolete))
    }

    /// The source to use in quota checks. With quotas disabled this is `Source::UNKNOWN`, which has
    /// no quota.
    const fn share_of(&self, source: Source) -> Source {
        if self.limits.has_quotas {
            source
        } else {
            Source::UNKNOWN
        }
    }
}
