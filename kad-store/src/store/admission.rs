//! Decides whether a store has space for a record. An admitted record stays until it expires.

use kad_core::limits::{Quotas, Source};
use kad_core::record::{MAX_RECORD, ReplicaClass, Slot};
use kad_core::{Kind, Subkey, Verdict};

use super::Store;
use crate::{Entry, MIN_COUNTED_BYTES, Scan, StoreError};

/// The limit that a record does not fit.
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

/// Records that are deleted for an admitted subkey: expired records of its key, and at most one
/// withdrawal.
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

    /// Bytes that are left for records which peers [pass on](Source::passed_on_by). With quotas, the
    /// last tenth of the store is for direct writes: each honest neighbour would otherwise pass on
    /// the records of one hostile subnet under a quota of its own.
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

    /// Decides about a new value of unknown size. It counts as the largest record, or as a
    /// sixteenth of a tiny store.
    pub(super) fn admit_large_value(&self, source: Source) -> Result<(), Full> {
        let bytes = (self.limits.max_bytes / 16).clamp(MIN_COUNTED_BYTES, MAX_RECORD as u64);
        self.admit_growth(Kind::Immutable, source, bytes, bytes)
    }

    /// Decides about a record that replaces `before`, the record of its slot, which may have expired.
    pub(super) fn admit(
        &mut self,
        slot: &Slot,
        before: Option<Entry>,
        new: &Entry,
    ) -> Result<Result<Obsolete, Full>, StoreError> {
        let old = before.filter(|before| !before.has_expired(self.totals.now()));
        // A removal is never refused: a tombstone counts as no more than the record that it
        // replaces.
        if old.is_some_and(|old| new.deletes(&old)) {
            return Ok(Ok(Vec::new()));
        }
        // The shared set must reach a full node too, because its entries may free space there.
        if new.replicas == ReplicaClass::Shared {
            return Ok(Ok(Vec::new()));
        }
        self.totals.replace(before, None);
        let growth = new
            .counted_bytes()
            .saturating_sub(before.map_or(0, |before| before.counted_bytes()));
        let admitted = match before {
            Some(before) if growth == 0 => {
                let source = self.share_of(new.source);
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
            _ => self.admit_growth(slot.kind, new.source, new.counted_bytes(), growth),
        };
        self.totals.replace(None, before);
        match admitted {
            Ok(()) if slot.subkey != Subkey::NONE && new.lease_ttl.is_none() => {
                self.admit_subkey(slot, old, new)
            }
            admitted => Ok(admitted.map(|()| Vec::new())),
        }
    }

    /// Decides about a record of `bytes`, which is `growth` larger than its previous version. The
    /// totals must not include that version.
    fn admit_growth(
        &self,
        kind: Kind,
        source: Source,
        bytes: u64,
        growth: u64,
    ) -> Result<(), Full> {
        let quotas = self.totals.quotas();
        let source = self.share_of(source);
        let (capacity, disk) = if kind != Kind::Immutable && bytes <= MIN_COUNTED_BYTES {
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

    /// Subnets share the subkeys of a key like the bytes of the store. Withdrawals do not
    /// count against an announcement: at a full key, the withdrawal that expires first is deleted
    /// for it.
    fn admit_subkey(
        &self,
        slot: &Slot,
        old: Option<Entry>,
        new: &Entry,
    ) -> Result<Result<Obsolete, Full>, StoreError> {
        let source = self.share_of(new.source);
        let max = self.limits.max_subkeys;
        let extended = old.filter(|old| old.is_tombstone == new.is_tombstone);
        if extended.is_some() && source.is_unknown() {
            return Ok(Ok(Vec::new()));
        }
        let mut quotas = Quotas::default();
        let mut others = Vec::new();
        let mut expired = Vec::new();
        for item in self.entries(Scan::slots_of(slot.key, slot.kind, None, max as usize)) {
            match item? {
                (other, Some(entry)) if other != *slot && entry.lease_ttl.is_none() => {
                    if entry.has_expired(self.totals.now()) {
                        expired.push((other, entry));
                    } else {
                        others.push((other, entry));
                    }
                }
                _ => {}
            }
        }
        for (_, entry) in others
            .iter()
            .filter(|(_, entry)| new.is_tombstone || !entry.is_tombstone)
        {
            quotas.add(entry.source, 1);
        }
        let is_admitted = match extended {
            Some(old) => quotas.admits_republication(source, old.source, 1, max.into()),
            None => quotas.admits(source, 1, max.into()),
        };
        if !is_admitted {
            return Ok(Err(Full::Key));
        }
        // Expired records wait for `Store::expire`, unless they would make this scan ever longer.
        let mut obsolete = if expired.len() > max as usize {
            expired
        } else {
            Vec::new()
        };
        if old.is_none() && others.len() >= max as usize {
            let withdrawals = others.into_iter().filter(|(_, entry)| entry.is_tombstone);
            obsolete.extend(withdrawals.min_by_key(|(slot, entry)| (entry.expiry, *slot)));
        }
        Ok(Ok(obsolete))
    }

    /// The subnet whose quota applies to a sender.
    const fn share_of(&self, source: Source) -> Source {
        if self.limits.has_quotas {
            source
        } else {
            Source::UNKNOWN
        }
    }
}
