//! The newest records that a watch has seen under its key.
//!
//! Reads and holders only add to a view, and the greater version wins until it expires. So the order
//! of arrival does not matter, and a holder cannot bring back an old version or a provider that has
//! withdrawn. After an expiry, only a read can return to a smaller version. In a cluster, a confirmed
//! read overrules the view, because the cluster may have been restored from a backup.
//!
//! A view that is half full shrinks to the size of its latest read, as made-up subkeys would otherwise
//! fill it for as long as their TTL.

use std::collections::{BTreeMap, BTreeSet};

use kad_core::limits::Source;
use kad_core::outcome::{Found, QueryStats};
use kad_core::record::{breaks_condition, precedence};
use kad_core::{Key, Kind, NodeId, Record, Subkey, UnixTime};
use kad_net::quic::NodeAddress;

use crate::NodeError;

/// Subkeys in a view. At any limit, expired records and withdrawals give way; then new subkeys are
/// ignored.
const MAX_SUBKEYS: usize = 4096;

/// One holder may use a quarter of the subkeys and of the bytes of a list. Reads fetch its further
/// records.
const HOLDER_QUOTA_DIVISOR: usize = 4;

/// Bytes of the records in a view: 32 MiB, twice what a read collects.
const MAX_BYTES: usize = 32 << 20;

/// Bytes of the records in a view for the clients of a gateway: 256 KiB.
const MAX_CLIENT_BYTES: usize = 256 << 10;

pub(super) struct View {
    pub(super) key: Key,
    pub(super) kind: Kind,
    /// The client of a gateway that has started the watch; `None` for the application.
    pub(super) client: Option<Source>,
    /// By subkey, with the holder whose quota this version uses; `None` after a read or a second
    /// holder has returned it.
    records: BTreeMap<Subkey, (Record, Option<NodeId>)>,
    bytes: usize,
    /// The expiry with which the latest record has arrived. The view keeps a record until its horizon.
    pub(super) received_expiry: UnixTime,
    /// The number of changes so far.
    pub(super) revision: u64,
    /// The holders and the cost of the latest read; `None` before the first read.
    pub(super) read: Option<(usize, QueryStats)>,
    /// Whether the latest read was complete, and no record was missed since.
    pub(super) is_complete: bool,
    /// The error of the latest read, if it has failed.
    pub(super) failure: Option<NodeError>,
    /// The number of failed reads so far.
    pub(super) failures: u64,
    /// Whether the latest read has had each acknowledged write.
    pub(super) is_authoritative: bool,
    has_warned: bool,
}

impl View {
    pub(super) const fn new(key: Key, kind: Kind) -> Self {
        Self {
            key,
            kind,
            client: None,
            records: BTreeMap::new(),
            bytes: 0,
            received_expiry: UnixTime::NEVER,
            revision: 0,
            read: None,
            is_complete: false,
            failure: None,
            failures: 0,
            is_authoritative: false,
            has_warned: false,
        }
    }

    pub(super) fn for_client(key: Key, kind: Kind, client: Source) -> Self {
        Self {
            client: Some(client),
            // The client learns that its list is incomplete, and must not fill the log.
            has_warned: true,
            ..Self::new(key, kind)
        }
    }

    /// In the order of their subkeys. Includes tombstones and expired records.
    pub(super) fn records(&self) -> impl Iterator<Item = &Record> {
        self.records.values().map(|(record, _)| record)
    }

    /// Whether the list should be read again soon. The client of a gateway polls an incomplete list
    /// itself, and is charged for that.
    pub(super) const fn needs_completion(&self) -> bool {
        !self.is_complete && self.client.is_none()
    }

    pub(super) fn on_read(&mut self, found: &Found<NodeAddress>, stats: QueryStats, now: UnixTime) {
        self.read = Some((found.holders.len(), stats));
        self.is_complete = found.is_complete || !self.kind.has_subkeys();

        let read = Vec::from_iter(found.records.iter().chain(&found.withdrawals));
        self.merge_read(&read, now);
    }

    /// Removes the records that the view had `before` a read with each acknowledged write, and that
    /// this read lacks.
    pub(super) fn overrule(&mut self, before: &[Record], found: &Found<NodeAddress>) {
        let read = found.records.iter().chain(&found.withdrawals);
        let read = BTreeMap::from_iter(read.map(|record| (record.subkey(), record)));
        for record in before {
            let found = read.get(&record.subkey());
            if found.is_none_or(|found| precedence(record, found).is_gt()) {
                self.remove_unchanged(record);
            }
        }
    }

    /// Removes the records with a horizon that the view had `before` a complete read, and that no holder has.
    pub(super) fn remove_lapsed(&mut self, before: &[Record], found: &Found<NodeAddress>) {
        let read = found.records.iter().chain(&found.withdrawals);
        let read = BTreeSet::from_iter(read.map(|record| record.subkey()));
        for record in before {
            if record.has_horizon() && !read.contains(&record.subkey()) {
                self.remove_unchanged(record);
            }
        }
    }

    fn merge_read(&mut self, read: &[&Record], now: UnixTime) {
        let mut outdated = BTreeSet::new();
        if self.kind.has_subkeys() && self.would_be_half_full(read) {
            outdated = self.shrink_to(read);
        }
        for record in read {
            if !outdated.contains(&record.subkey()) {
                self.merge(record, None, now);
            }
        }
    }

    fn would_be_half_full(&self, read: &[&Record]) -> bool {
        let is_new = |record: &&&Record| !self.records.contains_key(&record.subkey());
        let added = read.iter().filter(is_new);
        let added_bytes: usize = added.clone().map(|record| record.as_bytes().len()).sum();

        self.records.len() + added.count() > MAX_SUBKEYS / 2
            || self.bytes + added_bytes > self.max_bytes() / 2
    }

    /// Drops the records that a read lacks, or has in a shorter version. A holder may have reported
    /// such a record during the read, so the list is then incomplete until the next read.
    ///
    /// Returns the subkeys whose dropped version was newer than the version of the read.
    fn shrink_to(&mut self, read: &[&Record]) -> BTreeSet<Subkey> {
        let read = BTreeMap::from_iter(read.iter().map(|&record| (record.subkey(), record)));
        let mut outdated = BTreeSet::new();
        let before = self.records.len();
        self.records.retain(|subkey, (held, _)| {
            let Some(found) = read.get(subkey) else {
                return false;
            };
            let is_longer = held.as_bytes().len() > found.as_bytes().len();
            if is_longer && precedence(held, found).is_gt() {
                outdated.insert(*subkey);
            }
            !is_longer
        });

        if self.records.len() < before {
            self.bytes = self.records().map(|record| record.as_bytes().len()).sum();
            self.is_complete = false;
            self.revision += 1;
        }
        outdated
    }

    fn max_bytes(&self) -> usize {
        self.client.map_or(MAX_BYTES, |_| MAX_CLIENT_BYTES)
    }

    /// Whether the record would replace a greater version that has expired. A single holder must not
    /// cause that, as it may have made up that version to make the view forget a deletion.
    /// Likewise, only a read can decide between a swap and a version that breaks its condition.
    pub(super) fn would_go_back(&self, record: &Record, now: UnixTime) -> bool {
        let held = self.records.get(&record.subkey());
        let needs_read = |(held, _): &(Record, _)| {
            held.expiry() <= now && precedence(record, held).is_lt()
                || breaks_condition(held, record)
                || breaks_condition(record, held)
        };
        record.key() == self.key && held.is_some_and(needs_read)
    }

    /// Returns whether the view has changed.
    pub(super) fn merge(&mut self, record: &Record, holder: Option<NodeId>, now: UnixTime) -> bool {
        let slot = record.slot();
        if (slot.key, slot.kind) != (self.key, self.kind) {
            return false;
        }

        // A keeper extends a record with a horizon without a notification, so only a read shows that it has lapsed.
        let received_expiry = record.expiry();
        let record = &record.with_expiry(received_expiry.max(record.valid_until()));
        if let Some((held, sender)) = self.records.get_mut(&slot.subkey)
            && held.expiry() > now
            && precedence(record, held).is_le()
            && !breaks_condition(record, held)
        {
            if held.as_bytes() == record.as_bytes() && *sender != holder {
                *sender = None;
            }
            return false;
        }
        if !self.has_space(record, holder) {
            self.remove_ended(holder, now);
        }
        if !self.has_space(record, holder) {
            if !std::mem::replace(&mut self.has_warned, true) {
                tracing::warn!(key = %self.key, records = self.records.len(), "a watched key has too many records; further records are ignored");
            }
            return std::mem::replace(&mut self.is_complete, false);
        }
        self.remove(slot.subkey);
        self.bytes += record.as_bytes().len();
        self.records.insert(slot.subkey, (record.clone(), holder));
        self.received_expiry = received_expiry;
        self.revision += 1;
        true
    }

    /// Removes a record, unless it was replaced meanwhile.
    pub(super) fn remove_unchanged(&mut self, record: &Record) {
        let subkey = record.subkey();
        if self
            .records
            .get(&subkey)
            .is_some_and(|(held, _)| held.as_bytes() == record.as_bytes())
        {
            self.remove(subkey);
        }
    }

    fn remove(&mut self, subkey: Subkey) {
        if let Some((record, _)) = self.records.remove(&subkey) {
            self.bytes -= record.as_bytes().len();
        }
    }

    fn remove_ended(&mut self, holder: Option<NodeId>, now: UnixTime) {
        // A holder must not be able to displace the withdrawals that other holders have reported.
        let is_full = self.records.len() >= MAX_SUBKEYS;
        self.records.retain(|_, (record, sender)| {
            record.is_live(now) || record.is_tombstone() && !is_full && *sender != holder
        });
        self.bytes = self.records().map(|record| record.as_bytes().len()).sum();
    }

    fn has_space(&self, record: &Record, holder: Option<NodeId>) -> bool {
        let replaced = self.records.get(&record.subkey());
        let replaced_bytes = replaced.map_or(0, |(held, _)| held.as_bytes().len());
        let bytes = self.bytes - replaced_bytes + record.as_bytes().len();

        bytes <= self.max_bytes()
            && (replaced.is_some() || self.records.len() < MAX_SUBKEYS)
            && holder.is_none_or(|holder| self.is_within_quota(record, holder))
    }

    fn is_within_quota(&self, record: &Record, holder: NodeId) -> bool {
        let subkey = record.subkey();
        let mut subkeys = 1;
        let mut bytes = record.as_bytes().len();
        for (other_subkey, (other, sender)) in &self.records {
            if *sender == Some(holder) && *other_subkey != subkey {
                subkeys += 1;
                bytes += other.as_bytes().len();
            }
        }

        // The largest record exceeds the quota of a gateway's client, and must still arrive.
        let max_bytes = self.max_bytes() / HOLDER_QUOTA_DIVISOR;
        subkeys <= MAX_SUBKEYS / HOLDER_QUOTA_DIVISOR && (subkeys == 1 || bytes <= max_bytes)
    }
}

#[cfg(test)]
mod tests {
    use kad_core::record::MAX_PROVIDER_PAYLOAD;
    use kad_core::{Announcement, Keypair, NetworkId, Parameters, Rules};

    use super::*;

    const NOW: UnixTime = UnixTime::from_secs(1_000_000);

    fn provider(number: usize) -> Record {
        announcement(number, 1, Some(b""))
    }

    fn announcement(number: usize, version: u64, payload: Option<&[u8]>) -> Record {
        let parameters = Parameters::default();
        let rules = Rules::new(NetworkId::new("test", &parameters), &parameters);
        let keypair = Keypair::from_secret(blake3::hash(&number.to_be_bytes()).as_bytes());
        let announcement = Announcement {
            key: Key::default(),
            version,
            issued: NOW,
            expiry: NOW + parameters.max_ttl,
            payload,
        };
        Record::provider(&keypair, &announcement, &rules, NOW).unwrap()
    }

    #[test]
    fn reads_of_made_up_providers_leave_space_for_the_changes_of_a_holder() {
        let mut view = View::new(Key::default(), Kind::Provider);
        let made_up = Vec::from_iter((0..MAX_SUBKEYS).map(provider));
        for read in made_up.chunks(1024) {
            view.merge_read(&Vec::from_iter(read), NOW);
        }

        let holder = Some(NodeId::default());
        assert!(view.merge(&provider(MAX_SUBKEYS), holder, NOW));
        assert!(
            view.records()
                .any(|record| *record == provider(MAX_SUBKEYS))
        );
    }

    #[test]
    fn one_holder_cannot_use_up_the_bytes_of_a_list() {
        let payload = [0; MAX_PROVIDER_PAYLOAD];
        let hostile = Some(NodeId::default());
        let honest = Some(NodeId::from_limbs([1; 4]));

        // The hostile holder adds large entries, or enlarges the entries of a read.
        for read in [0, 500] {
            let mut view = View::for_client(Key::default(), Kind::Provider, Source::UNKNOWN);
            let small = Vec::from_iter((0..read).map(provider));
            view.merge_read(&Vec::from_iter(&small), NOW);
            for number in 0..1000 {
                view.merge(&announcement(number, 2, Some(&payload)), hostile, NOW);
            }

            assert!(view.merge(&announcement(1000, 1, Some(&payload)), honest, NOW));
        }
    }

    #[test]
    fn a_holder_cannot_displace_a_withdrawal_that_a_second_holder_has_sent() {
        let hostile = Some(NodeId::default());
        let honest = Some(NodeId::from_limbs([1; 4]));
        let mut view = View::new(Key::default(), Kind::Provider);
        let withdrawal = announcement(0, 2, None);
        view.merge(&withdrawal, hostile, NOW);
        view.merge(&withdrawal, honest, NOW);

        for number in 1..=MAX_SUBKEYS / HOLDER_QUOTA_DIVISOR + 1 {
            view.merge(&provider(number), hostile, NOW);
        }
        view.merge(&provider(0), hostile, NOW);
        assert!(view.records().any(|record| *record == withdrawal));
    }

    #[test]
    fn short_old_versions_in_a_read_keep_no_long_versions_in_a_full_view() {
        let payload = [0; MAX_PROVIDER_PAYLOAD];
        let long = Vec::from_iter((0..300).map(|number| announcement(number, 2, Some(&payload))));
        let mut view = View::for_client(Key::default(), Kind::Provider, Source::UNKNOWN);
        view.merge_read(&Vec::from_iter(&long), NOW);
        let oldest = provider(0);

        let honest = announcement(300, 1, Some(&payload));
        let short = Vec::from_iter((0..300).map(provider));
        view.merge_read(&Vec::from_iter(short.iter().chain([&honest])), NOW);
        assert!(view.records().any(|record| *record == honest));
        assert!(!view.records().any(|record| *record == oldest));
    }
}
