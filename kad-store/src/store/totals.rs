//! Counts the records and bytes of a store: own ones, those of other nodes, and those from each sender.

use std::collections::BTreeMap;

use kad_core::summary::MAX_PREFIX_BITS;
use kad_core::{Key, NodeId, Prefix, Shares, Source};

use crate::{Entry, Usage};

/// The totals of a store. They take about 30 bytes of memory for each record of other nodes, and 250 for each sender.
#[derive(Debug, Default)]
pub(super) struct Totals {
    local_id: NodeId,
    own: Usage,
    /// Records of other nodes.
    records: Shares,
    /// Their bytes.
    bytes: Shares,
    /// The number of records from each sender at each distance, of which only the first 64 bits count.
    distances: BTreeMap<(Source, u64), u32>,
}

impl Totals {
    /// The totals of an empty store. `around` is [`Limits::local_id`](crate::Limits::local_id).
    pub(super) fn new(around: Option<NodeId>) -> Self {
        Self {
            local_id: around.unwrap_or_default(),
            ..Self::default()
        }
    }

    /// Counts a new record.
    pub(super) fn add(&mut self, key: Key, record: &Entry) {
        if record.own.is_some() {
            self.own.records += 1;
            self.own.bytes += record.length;
            return;
        }
        self.records.add(record.source, 1);
        self.bytes.add(record.source, record.length);
        let position = (record.source, self.distance(key));
        *self.distances.entry(position).or_default() += 1;
    }

    /// Counts a record in place of another one.
    pub(super) fn replace(&mut self, key: Key, before: Option<Entry>, after: Option<Entry>) {
        before.iter().for_each(|entry| self.take(key, entry));
        after.iter().for_each(|entry| self.add(key, entry));
    }

    /// Subtracts a record. Saturates, as the entries of a damaged database may be inconsistent.
    fn take(&mut self, key: Key, record: &Entry) {
        if record.own.is_some() {
            self.own.records = self.own.records.saturating_sub(1);
            self.own.bytes = self.own.bytes.saturating_sub(record.length);
            return;
        }
        self.records.take(record.source, 1);
        self.bytes.take(record.source, record.length);
        let position = (record.source, self.distance(key));
        if let Some(count) = self.distances.get_mut(&position) {
            *count -= 1;
            if *count == 0 {
                self.distances.remove(&position);
            }
        }
    }

    /// All records.
    pub(super) const fn usage(&self) -> Usage {
        let others = self.others();
        Usage {
            records: self.own.records + others.records,
            bytes: self.own.bytes + others.bytes,
        }
    }

    /// The node's own records.
    pub(super) const fn own(&self) -> Usage {
        self.own
    }

    /// The records of other nodes.
    pub(super) const fn others(&self) -> Usage {
        Usage {
            records: self.records.total(),
            bytes: self.bytes.total(),
        }
    }

    /// The records from one sender.
    pub(super) fn of(&self, source: Source) -> Usage {
        let [.., records] = self.records.of(source);
        let [.., bytes] = self.bytes.of(source);
        Usage { records, bytes }
    }

    /// The sender and the key prefix of the record to evict for a new one from `source`: the farthest record of the
    /// sender with the largest share. If that share is no larger than the one `source` would have, the evicted record
    /// must be farther than the new one. `more` is what does not fit: records, or else bytes.
    pub(super) fn next_evicted(&mut self, source: Source, key: Key, more: Usage) -> Option<(Source, Prefix)> {
        let (shares, more) = match more.records {
            0 => (&mut self.bytes, more.bytes),
            records => (&mut self.records, records),
        };
        shares.add(source, more);
        let victim = shares.victim_for(source);
        shares.take(source, more);
        let (victim, has_larger_share) = victim?;
        let mut distances = self.distances.range((victim, 0)..=(victim, u64::MAX));
        let (&(_, farthest), _) = distances.next_back()?;
        let prefix = Prefix::new(self.local_id.to_limbs()[0] ^ farthest, MAX_PREFIX_BITS);
        (has_larger_share || farthest > self.distance(key)).then_some((victim, prefix))
    }

    /// The first 64 bits of the distance of a key.
    const fn distance(&self, key: Key) -> u64 {
        self.local_id.to_limbs()[0] ^ key.to_limbs()[0]
    }
}
