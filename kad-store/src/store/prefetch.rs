//! Reads what a batch of writes needs in one call for each table, instead of one call for each
//! record.

use std::collections::{BTreeMap, BTreeSet};

use kad_core::driver::Origin;
use kad_core::protocol::StoreEntry;
use kad_core::record::{RawRecord, Slot};
use kad_core::{Key, Kind};

use super::{MAX_BATCH_BYTES, MAX_BATCH_SLOTS, Store};
use crate::{Entry, StoreError};

/// The slots that a batch of writes is going to read; see [`Store::prefetch`].
#[derive(Debug, Clone, Default)]
pub struct Prefetch {
    entries: BTreeSet<Slot>,
    /// A subset of `entries`.
    records: BTreeSet<Slot>,
}

impl Prefetch {
    /// The slots that [`Store::put`] reads for these records. Their bodies are included, because a
    /// put checks the stored replica for damage.
    #[must_use]
    pub fn for_puts(puts: &[StoreEntry], origin: Origin) -> Self {
        let slots = puts
            .iter()
            .filter_map(|put| Some(put.record.as_ref().ok()?.slot()));
        // A republished immutable value is only rescheduled.
        let is_read = |slot: &Slot| {
            !matches!(
                (slot.kind, origin),
                (Kind::Immutable, Origin::Republished { .. })
            )
        };
        Self {
            entries: slots.clone().collect(),
            records: slots.filter(is_read).collect(),
        }
    }

    /// The slots that [`Store::extend_ttl`], [`Store::reschedule`] and [`Store::stop_republishing`]
    /// read for these immutable values. No bodies are needed.
    #[must_use]
    pub fn for_values(keys: impl IntoIterator<Item = Key>) -> Self {
        let entries = keys
            .into_iter()
            .map(|key| Slot::new(key, Kind::Immutable))
            .collect();
        Self {
            entries,
            records: BTreeSet::new(),
        }
    }

    /// Adds the slots of another write.
    pub fn merge(&mut self, other: &Self) {
        self.entries.extend(&other.entries);
        self.records.extend(&other.records);
    }
}

/// Contents of the database as of the last flush. `None` is an absent entry or a damaged record.
#[derive(Debug, Default)]
pub(super) struct Prefetched {
    pub(super) entries: BTreeMap<Slot, Option<Entry>>,
    pub(super) records: BTreeMap<Slot, Option<RawRecord>>,
}

impl Store {
    /// Reads slots with at most two calls of the backend, so that writes to them need no further
    /// read until the next flush or prefetch. Keys that the store does not hold cost no call. Slots
    /// beyond [`MAX_BATCH_SLOTS`] and records beyond [`MAX_BATCH_BYTES`] are left to their writes.
    ///
    /// # Errors
    /// Errors of the backend. Writes work without a prefetch.
    pub fn prefetch(&mut self, wanted: &Prefetch) -> Result<(), StoreError> {
        self.recover()?;

        let held = wanted
            .entries
            .iter()
            .filter(|slot| self.shared.may_hold(slot.key));
        let slots: Vec<Slot> = held.copied().take(MAX_BATCH_SLOTS).collect();
        let entries: BTreeMap<_, _> = slots
            .iter()
            .copied()
            .zip(self.tables.entries(&slots)?)
            .collect();

        let mut stored = Vec::new();
        let mut bytes = 0;
        for slot in &wanted.records {
            if let Some(Some(entry)) = entries.get(slot)
                && bytes + entry.length <= MAX_BATCH_BYTES as u64
            {
                bytes += entry.length;
                stored.push((*slot, *entry));
            }
        }

        let contents = stored.iter().zip(self.tables.bodies(&stored)?);
        let records = contents
            .filter_map(|((slot, _), content)| Some((*slot, content?.raw)))
            .collect();
        self.prefetched = Prefetched { entries, records };
        Ok(())
    }
}
