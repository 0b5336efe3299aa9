//! Applies the limits of a store, and chooses the records to evict.
//!
//! Own records have separate limits and are never evicted. Records of other nodes are limited in total, for each
//! sender, and for the providers of each key. A full store evicts from the address group with the largest share
//! ([`Shares`](kad_core::Shares)) the record farthest from the node, which most likely has copies on other nodes. So an
//! attacker cannot push a group below its even share, whatever the number and the keys of its records.

use kad_core::{Kind, NodeId, Prefix, Slot, Source, Verdict};

use super::Store;
use super::providers::{Provider, next_evicted};
use crate::tables::SlotContent;
use crate::{Entry, Put, Scan, StoreError, Usage};

/// The most records evicted by one put: enough for a value of the largest size among records of 100 bytes.
pub const MAX_EVICTED: usize = 1024;

/// The most records examined for each eviction: four times the providers of a key. Only keys made by an attacker have
/// more records with the same first 64 bits.
pub const MAX_EXAMINED: usize = 1024;

/// The most records examined by one put, which takes about 10 ms in a file.
pub const MAX_EXAMINED_PER_PUT: usize = 16 * MAX_EXAMINED;

/// Records to evict.
type Victims = Vec<(Slot, Entry)>;

/// Why a record cannot be stored: the limit that is reached, or an error.
pub(super) enum Refusal {
    OwnLimit,
    SenderLimit,
    KeyLimit,
    StoreLimit,
    Error(StoreError),
}

impl From<StoreError> for Refusal {
    fn from(error: StoreError) -> Self {
        Self::Error(error)
    }
}

impl Store {
    /// The records to evict for a new one. `own` is whether it will be an own record.
    pub(super) fn victims_for(
        &mut self,
        put: &Put<'_>,
        old: Option<&SlotContent>,
        own: bool,
    ) -> Result<Victims, Refusal> {
        let (slot, bytes) = (put.record.slot(), put.record.as_bytes().len() as u64);
        // A record that replaces one under the same limits adds only the difference in size.
        let replaced = old.filter(|old| old.entry.own.is_some() == own);
        let more = Usage {
            records: replaced.is_none().into(),
            bytes: bytes.saturating_sub(replaced.map_or(0, |old| old.entry.length)),
        };
        if own {
            let (max_records, max_bytes) = (self.limits.max_own_records, self.limits.max_own_bytes);
            let fits = fits(self.totals.own(), more, max_records, max_bytes);
            return fits.then(Vec::new).ok_or(Refusal::OwnLimit);
        }
        let mut victims = Vec::new();
        if old.is_none() && slot.kind == Kind::Provider {
            victims.extend(self.provider_to_evict(put)?);
        }
        let source = self.source_for(put, old);
        let is_moved = old.is_some_and(|old| old.entry.source != source);
        if !is_moved && !self.is_within_quota(source, more, &victims) {
            return Err(Refusal::SenderLimit);
        }
        let found = self.find_victims(&slot, source, more, &mut victims);
        // They are evicted later, and only if enough were found.
        for (victim, entry) in &victims {
            self.totals.replace(victim.key, None, Some(*entry));
        }
        found.map(|()| victims)
    }

    /// Counts a refusal, and returns the result of its put.
    pub(super) fn refuse(&mut self, refusal: Refusal) -> Result<Verdict, StoreError> {
        match refusal {
            Refusal::OwnLimit => self.eviction_stats.full_own += 1,
            Refusal::SenderLimit => self.eviction_stats.full_source += 1,
            Refusal::KeyLimit => self.eviction_stats.full_key += 1,
            Refusal::StoreLimit => self.eviction_stats.full_store += 1,
            Refusal::Error(error) => return Err(error),
        }
        Ok(Verdict::Full)
    }

    /// The sender that a record of another node counts for: its author if that sent it, otherwise the first sender of
    /// these bytes. If the limits of a new sender do not allow it, the previous one keeps it.
    pub(super) fn source_for(&self, put: &Put<'_>, old: Option<&SlotContent>) -> Source {
        let Some(old) = old.filter(|old| old.entry.own.is_none()) else {
            return put.source;
        };
        let bytes = old.raw.as_ref().map(kad_core::RawRecord::as_bytes);
        let is_same = bytes.is_some_and(|bytes| bytes == put.record.as_bytes());
        let more = Usage {
            records: 1,
            bytes: put.record.as_bytes().len() as u64,
        };
        let author = put.record.author().map(|author| NodeId::from_public_key(&author));
        let is_by_author = author.is_some() && author == put.sender;
        match (is_same && !is_by_author)
            || put.source.is_unknown()
            || !self.is_within_quota(put.source, more, &[])
        {
            true => old.entry.source,
            false => put.source,
        }
    }

    /// Whether the limits of a sender allow more records after these victims are evicted.
    fn is_within_quota(&self, source: Source, more: Usage, victims: &[(Slot, Entry)]) -> bool {
        let victims = victims.iter().filter(|(_, entry)| entry.source == source);
        let usage = victims.fold(self.totals.of(source), |usage, (_, victim)| Usage {
            records: usage.records.saturating_sub(1),
            bytes: usage.bytes.saturating_sub(victim.length),
        });
        let (max_records, max_bytes) = (
            self.limits.max_records_per_source,
            self.limits.max_bytes_per_source,
        );
        source.is_unknown() || fits(usage, more, max_records, max_bytes)
    }

    /// Adds to `victims` until `more` fits into the store. Subtracts all victims from the totals, also if it fails.
    fn find_victims(
        &mut self,
        slot: &Slot,
        source: Source,
        more: Usage,
        victims: &mut Victims,
    ) -> Result<(), Refusal> {
        // A store beyond lowered limits must not grow, but a put need not shrink it either.
        let max_records = self.limits.max_records.max(self.totals.others().records);
        let max_bytes = self.limits.max_bytes.max(self.totals.others().bytes);
        for (victim, entry) in victims.iter() {
            self.totals.replace(victim.key, Some(*entry), None);
        }
        let mut budget = MAX_EXAMINED_PER_PUT;
        for _ in 0..=MAX_EVICTED {
            let usage = self.totals.others();
            if fits(usage, more, max_records, max_bytes) {
                return Ok(());
            }
            let missing = match more.records > 0 && usage.records + more.records > max_records {
                true => more,
                false => Usage { records: 0, ..more },
            };
            let next =
                (self.limits.local_id).and_then(|_| self.totals.next_evicted(source, slot.key, missing));
            let (sender, prefix) = next.ok_or(Refusal::StoreLimit)?;
            let is_free = |other: &Slot| other != slot && victims.iter().all(|(victim, _)| victim != other);
            let (victim, entry) = self.record_to_evict(prefix, sender, &mut budget, is_free)?;
            self.totals.replace(victim.key, Some(entry), None);
            victims.push((victim, entry));
        }
        Err(Refusal::StoreLimit)
    }

    /// The record from this sender under this prefix that expires first. If too many others have the same prefix, it
    /// may be one of these. `budget` is the number of records that may still be examined.
    fn record_to_evict(
        &self,
        prefix: Prefix,
        sender: Source,
        budget: &mut usize,
        is_free: impl Fn(&Slot) -> bool,
    ) -> Result<(Slot, Entry), Refusal> {
        let entries = self.entries(Scan::keys(prefix.first(), prefix.last(), 1));
        let entries: Vec<_> = entries
            .take(MAX_EXAMINED.min(*budget))
            .collect::<Result<_, _>>()?;
        *budget -= entries.len();
        let has_removed = entries.iter().any(|(_, entry)| entry.is_none());
        let free = of_other_nodes(entries).filter(|(slot, _)| is_free(slot));
        match free.min_by_key(|(slot, entry)| (entry.source != sender, entry.expiry, *slot)) {
            // The records examined were removed since the last flush, and others may follow them.
            None if has_removed => Err(StoreError::BatchFull.into()),
            found => found.ok_or(Refusal::StoreLimit),
        }
    }

    /// The provider to evict for one more under the same key, if the key is full.
    fn provider_to_evict(&self, put: &Put<'_>) -> Result<Option<(Slot, Entry)>, Refusal> {
        let (slot, max) = (put.record.slot(), self.limits.max_providers_per_key as usize);
        // There may be more than `max` after the limit was lowered.
        let entries = self.entries(Scan::slots_of(slot.key, slot.kind, None, max.saturating_add(1)));
        let stored: Victims = of_other_nodes(entries.collect::<Result<_, _>>()?).collect();
        if stored.len() < max {
            return Ok(None);
        }
        let provider = |(slot, entry): &(Slot, Entry)| Provider {
            id: slot.provider,
            source: entry.source,
            has_withdrawn: entry.is_tombstone,
        };
        let new = Provider {
            id: slot.provider,
            source: put.source,
            has_withdrawn: put.record.is_tombstone(),
        };
        let victim = next_evicted(slot.key, new, stored.iter().map(provider));
        Ok(Some(stored[victim.ok_or(Refusal::KeyLimit)?]))
    }
}

/// Leaves out removed and own records.
fn of_other_nodes(entries: Vec<(Slot, Option<Entry>)>) -> impl Iterator<Item = (Slot, Entry)> {
    let present = entries
        .into_iter()
        .filter_map(|(slot, entry)| Some((slot, entry?)));
    present.filter(|(_, entry)| entry.own.is_none())
}

/// Whether `more` fits within the limits. An increase of zero always fits, even if `usage` exceeds lowered limits.
const fn fits(usage: Usage, more: Usage, max_records: u64, max_bytes: u64) -> bool {
    (more.records == 0 || usage.records + more.records <= max_records)
        && (more.bytes == 0 || usage.bytes + more.bytes <= max_bytes)
}
