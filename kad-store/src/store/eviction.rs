//! Applies the limits of a store, and chooses the records to evict.
//!
//! Own records have separate limits and are never evicted. Records of other nodes are limited in total, for each
//! sender, and for the providers of each key. A full store evicts from the address group with the largest share
//! ([`Shares`](kad_core::Shares)) the record farthest from the node, which most likely has copies on other nodes. So an
//! attacker cannot push a group below its even share, whatever the number and the keys of its records.

use kad_core::{Key, Kind, NodeId, Slot, Source};

use super::Store;
use super::providers::{Provider, next_evicted};
use crate::record::LimitReached;
use crate::tables::Held;
use crate::{Entry, Put, Scan, StoreError, Usage};

/// The most records evicted by one put: enough for a value of the largest size among records of 100 bytes.
pub const MAX_EVICTED: usize = 1024;

/// The most records examined for each eviction: four times the providers of a key. Only keys made by an attacker have
/// more records with the same first 64 bits.
pub const MAX_LOOKED: usize = 1024;

/// The most records examined by one put, which takes about 10 ms in a file.
pub const MAX_LOOKED_IN_ALL: usize = 16 * MAX_LOOKED;

/// Records to evict.
pub(super) type Victims = Vec<(Slot, Entry)>;

impl Store {
    /// The records to evict for a new one, or the limit that refuses it. `own` is whether it will be an own record.
    pub(super) fn victims_for(
        &mut self,
        put: &Put<'_>,
        held: Option<&Held>,
        own: bool,
    ) -> Result<Result<Victims, LimitReached>, StoreError> {
        let (slot, bytes) = (put.record.slot(), put.record.as_bytes().len() as u64);
        let limits = self.limits;
        // A record that replaces one under the same limits adds only the difference in size.
        let more = match held
            .map(|held| held.entry)
            .filter(|held| held.own.is_some() == own)
        {
            Some(held) => Usage {
                records: 0,
                bytes: bytes.saturating_sub(held.length),
            },
            None => Usage { records: 1, bytes },
        };
        if own {
            let fits = fits(
                self.totals.own(),
                more,
                limits.max_own_records,
                limits.max_own_bytes,
            );
            return Ok(if fits {
                Ok(Vec::new())
            } else {
                Err(LimitReached::Own)
            });
        }
        let mut victims = Vec::new();
        if held.is_none() && slot.kind == Kind::Provider {
            match self.provider_next_evicted(put)? {
                Ok(provider) => victims.extend(provider),
                Err(limit) => return Ok(Err(limit)),
            }
        }
        let source = self.sender(put, held);
        let is_moved = held.is_some_and(|held| held.entry.source != source);
        if !is_moved && !self.may_send(source, more, &victims) {
            return Ok(Err(LimitReached::Sender));
        }
        self.evict(&slot, source, more, victims)
    }

    /// The sender that a record of another node counts for: its author if that sent it, otherwise the first sender of
    /// these bytes. If the limits of a new sender do not allow it, the previous one keeps it.
    pub(super) fn sender(&self, put: &Put<'_>, held: Option<&Held>) -> Source {
        let Some(held) = held.filter(|held| held.entry.own.is_none()) else {
            return put.source;
        };
        let bytes = held.raw.as_ref().map(kad_core::RawRecord::as_bytes);
        let is_same = bytes.is_some_and(|bytes| bytes == put.record.as_bytes());
        let more = Usage {
            records: 1,
            bytes: put.record.as_bytes().len() as u64,
        };
        let author = put.record.author().map(|author| NodeId::from_public_key(&author));
        let is_by_author = author.is_some() && author == put.sender;
        match (is_same && !is_by_author) || put.source.is_unknown() || !self.may_send(put.source, more, &[]) {
            true => held.entry.source,
            false => put.source,
        }
    }

    /// Whether the limits of a sender allow more records after these victims are evicted.
    fn may_send(&self, source: Source, more: Usage, victims: &[(Slot, Entry)]) -> bool {
        let victims = victims.iter().filter(|(_, entry)| entry.source == source);
        let usage = victims.fold(self.totals.of(source), |usage, (_, victim)| Usage {
            records: usage.records.saturating_sub(1),
            bytes: usage.bytes.saturating_sub(victim.length),
        });
        let limits = &self.limits;
        source.is_unknown()
            || fits(
                usage,
                more,
                limits.max_records_per_source,
                limits.max_bytes_per_source,
            )
    }

    /// Adds to `victims` until `more` fits.
    fn evict(
        &mut self,
        slot: &Slot,
        source: Source,
        more: Usage,
        mut victims: Victims,
    ) -> Result<Result<Victims, LimitReached>, StoreError> {
        let held = self.totals.others();
        // A store beyond lowered limits must not grow, but a put need not shrink it either.
        let most = Usage {
            records: self.limits.max_records.max(held.records),
            bytes: self.limits.max_bytes.max(held.bytes),
        };
        // Leave the victims out of the totals while others are searched. They are evicted only if enough are found.
        for (victim, entry) in &victims {
            self.totals.replace(victim.key, Some(*entry), None);
        }
        let fits = self.find_victims(slot, source, more, most, &mut victims);
        for (victim, entry) in &victims {
            self.totals.replace(victim.key, None, Some(*entry));
        }
        Ok(if fits? {
            Ok(victims)
        } else {
            Err(LimitReached::Store)
        })
    }

    /// Adds to `victims` until `more` fits into `most`, and subtracts them from the totals. Returns whether it fits.
    fn find_victims(
        &mut self,
        slot: &Slot,
        source: Source,
        more: Usage,
        most: Usage,
        victims: &mut Victims,
    ) -> Result<bool, StoreError> {
        let mut budget = MAX_LOOKED_IN_ALL;
        for _ in 0..=MAX_EVICTED {
            let left = self.totals.others();
            if fits(left, more, most.records, most.bytes) {
                return Ok(true);
            }
            let missing = match more.records > 0 && left.records + more.records > most.records {
                true => more,
                false => Usage { records: 0, ..more },
            };
            let victim =
                (self.limits.around).and_then(|_| self.totals.next_evicted(source, slot.key, missing));
            let Some((sender, distance)) = victim else {
                return Ok(false);
            };
            let Some((victim, entry)) = self.record_at(distance, sender, &mut budget, |held| {
                held != slot && victims.iter().all(|(victim, _)| victim != held)
            })?
            else {
                return Ok(false);
            };
            self.totals.replace(victim.key, Some(entry), None);
            victims.push((victim, entry));
        }
        Ok(false)
    }

    /// The record from this sender at this distance that expires first. If too many others have the same distance, it
    /// may be one of these. `budget` is the number of records that may still be examined.
    fn record_at(
        &self,
        distance: u64,
        sender: Source,
        budget: &mut usize,
        is_free: impl Fn(&Slot) -> bool,
    ) -> Result<Option<(Slot, Entry)>, StoreError> {
        let first = self.totals.distance(Key::from_limbs([distance, 0, 0, 0]));
        let keys = kad_core::Prefix::new(first, 64);
        let held = self.entries(Scan::keys(keys.first(), keys.last(), 1));
        let held: Vec<_> = held.take(MAX_LOOKED.min(*budget)).collect::<Result<_, _>>()?;
        *budget -= held.len();
        let has_removed = held.iter().any(|(_, entry)| entry.is_none());
        let held = held.into_iter().filter_map(|(slot, entry)| Some((slot, entry?)));
        let free = held.filter(|(slot, entry)| entry.own.is_none() && is_free(slot));
        match free.min_by_key(|(slot, entry)| (entry.source != sender, entry.expiry, *slot)) {
            // The records examined were removed since the last flush, and others may follow them.
            None if has_removed => Err(StoreError::BatchFull),
            found => Ok(found),
        }
    }

    /// The provider to evict for one more under the same key, if the key is full.
    fn provider_next_evicted(
        &self,
        put: &Put<'_>,
    ) -> Result<Result<Option<(Slot, Entry)>, LimitReached>, StoreError> {
        let slot = &put.record.slot();
        let full = self.limits.max_providers_per_key as usize;
        let held = self.providers(slot, full)?;
        if held.len() < full {
            return Ok(Ok(None));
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
        let victim = next_evicted(slot.key, new, held.iter().map(provider));
        let victim = victim.and_then(|victim| held.get(victim));
        Ok(victim.map(|victim| Some(*victim)).ok_or(LimitReached::Key))
    }

    /// The providers under the key of a slot that other nodes sent. There may be more than `expected` after limits were
    /// lowered.
    fn providers(&self, slot: &Slot, expected: usize) -> Result<Victims, StoreError> {
        let held = self.entries(Scan::slots_of(
            slot.key,
            slot.kind,
            None,
            expected.saturating_add(1),
        ));
        let others = held.filter_map(|item| match item {
            Ok((slot, entry)) => entry
                .filter(|entry| entry.own.is_none())
                .map(|entry| Ok((slot, entry))),
            Err(error) => Some(Err(error)),
        });
        others.collect()
    }
}

/// Whether `more` fits within limits. Nothing more always fits, even if `usage` exceeds lowered limits.
const fn fits(usage: Usage, more: Usage, max_records: u64, max_bytes: u64) -> bool {
    (more.records == 0 || usage.records + more.records <= max_records)
        && (more.bytes == 0 || usage.bytes + more.bytes <= max_bytes)
}
