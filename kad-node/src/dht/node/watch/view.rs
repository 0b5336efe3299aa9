//! The newest records that a watch has seen under its key.
//!
//! Reads and holders only add to a view, and the greater version wins. So the order of arrival does
//! not matter, and a holder cannot bring back an old version or a provider that has withdrawn.

use std::collections::BTreeMap;
use std::time::Duration;

use kad_core::raw::QueryStats;
use kad_core::record::precedence;
use kad_core::{Key, Kind, NodeId, Record, UnixTime};

/// Providers that one holder may add to a view: four times what it stores by default.
const MAX_PER_HOLDER: usize = 1024;

/// Providers in a view. At either limit, expired and withdrawn providers give way; then new
/// providers are ignored.
const MAX_PROVIDERS: usize = 4 * MAX_PER_HOLDER;

pub(super) struct View {
    pub(super) key: Key,
    pub(super) kind: Kind,
    max_lifetime: Duration,
    /// By provider, with the holder that has added the provider; `None` for a read. A mutable
    /// record has one entry.
    records: BTreeMap<NodeId, (Record, Option<NodeId>)>,
    /// The number of changes so far.
    pub(super) revision: u64,
    /// The holders and the cost of the latest read. The view is incomplete before the first read.
    pub(super) read: Option<(usize, QueryStats)>,
    has_warned: bool,
}

impl View {
    pub(super) const fn new(key: Key, kind: Kind, max_lifetime: Duration) -> Self {
        Self {
            key,
            kind,
            max_lifetime,
            records: BTreeMap::new(),
            revision: 0,
            read: None,
            has_warned: false,
        }
    }

    /// Includes tombstones and expired records.
    pub(super) fn records(&self) -> impl Iterator<Item = &Record> {
        self.records.values().map(|(record, _)| record)
    }

    /// Returns whether the view has changed.
    pub(super) fn merge(&mut self, record: &Record, holder: Option<NodeId>, now: UnixTime) -> bool {
        let slot = record.slot();
        if (slot.key, slot.kind) != (self.key, self.kind) {
            return false;
        }
        if let Some((held, added_by)) = self.records.get(&slot.provider) {
            if !self.is_obsolete(held, now) && precedence(record.as_raw(), held.as_raw()).is_le() {
                return false;
            }
            self.records
                .insert(slot.provider, (record.clone(), *added_by));
        } else if self.make_space(holder, now) {
            self.records.insert(slot.provider, (record.clone(), holder));
        } else {
            return false;
        }
        self.revision += 1;
        true
    }

    /// Whether neither this version nor an older version can be valid any more. The owner may then
    /// begin again at 1.
    pub(super) fn is_obsolete(&self, record: &Record, now: UnixTime) -> bool {
        record
            .issued()
            .is_some_and(|issued| issued + self.max_lifetime <= now)
    }

    fn make_space(&mut self, holder: Option<NodeId>, now: UnixTime) -> bool {
        if self.has_space(holder) {
            return true;
        }
        // A holder must not be able to displace the withdrawals that other holders have reported.
        let is_full = self.records.len() >= MAX_PROVIDERS;
        self.records.retain(|_, (record, added_by)| {
            is_live(record, now) || !is_full && *added_by != holder
        });
        let has_space = self.has_space(holder);
        if !has_space && !std::mem::replace(&mut self.has_warned, true) {
            tracing::warn!(key = %self.key, providers = self.records.len(), "a watched key has too many providers; further providers are ignored");
        }
        has_space
    }

    fn has_space(&self, holder: Option<NodeId>) -> bool {
        let added = self
            .records
            .values()
            .filter(|(_, added_by)| *added_by == holder);
        self.records.len() < MAX_PROVIDERS && (holder.is_none() || added.count() < MAX_PER_HOLDER)
    }
}

pub(super) fn is_live(record: &Record, now: UnixTime) -> bool {
    !record.is_tombstone() && record.expiry() > now
}
