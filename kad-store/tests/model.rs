//! Random operations against a model that is too simple to be wrong: two maps, one for the last
//! flush and one for now.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};

use kad_core::driver::Origin;
use kad_core::limits::Source;
use kad_core::record::{Slot, put_status, version_order};
use kad_core::replication::summary::{EXPIRING_TTL, Position, Prefix, listed_mark};
use kad_core::{
    Announcement, Duration, Key, Keypair, Kind, NetworkId, Parameters, Record, Rules,
    SignedVersion, UnixTime, Verdict,
};
use kad_store::{Limits, MemoryBackend, Put, Reader, Scan, Store, StoredRecord, Usage};
use proptest::prelude::*;
use proptest::sample::Index;

const NOW: UnixTime = UnixTime::from_secs(1_800_000_000);
const LONGEST: Duration = Duration::from_secs(7 * 24 * 3600);

fn limits(has_quotas: bool) -> Limits {
    Limits::default()
        .with_max_bytes(14 * 2048)
        .with_max_subkeys(3)
        .with_quotas(has_quotas)
}

/// Few slots and many versions, so that operations meet. Signed once.
static RECORDS: LazyLock<Vec<Record>> = LazyLock::new(|| {
    let parameters = Parameters::default();
    let rules = Rules::new(NetworkId::new("model", &parameters), &parameters);
    let keys = [1u8, 2, 3, 4, 5].map(|number| Keypair::from_secret(&[number; 32]));
    let longest = parameters.max_ttl;
    let mut records = Vec::new();
    for number in 0..8u64 {
        for end in [100, 200, 4400] {
            let value = vec![number as u8; 500 * number as usize];
            records.push(
                Record::immutable(&value, NOW + Duration::from_secs(end), &rules, NOW).unwrap(),
            );
        }
        for version in 0..4u64 {
            let value = vec![0; 1500 * (version as usize ^ number as usize) % 3500];
            let value = (version != 2).then_some(value.as_slice());
            let expiry = NOW + longest;
            let draft = SignedVersion {
                salt: &[1, (number % 4) as u8],
                version,
                issued: NOW,
                expiry,
                value,
            };
            records.push(Record::signed(&keys[0], &draft, &rules, NOW).unwrap());
        }
        for provider in &keys {
            let issued = NOW + Duration::from_secs(number / 2);
            let payload = (number != 5).then_some(b"here".as_slice());
            let key = Key::from_limbs([number % 2, 0, 0, 0]);
            let announcement = Announcement {
                version: issued.as_secs(),
                key,
                issued,
                expiry: issued + longest,
                payload,
            };
            records.push(Record::provider(provider, &announcement, &rules, NOW).unwrap());
        }
    }
    records
});

#[derive(Debug, Clone)]
enum Operation {
    Put {
        record: Index,
        expected: Option<u64>,
        origin: Origin,
    },
    SetTime(u64),
    Remove(Index),
    Expire {
        limit: usize,
    },
    Flush,
    Stop,
    Scan {
        range: Option<(Index, Index)>,
        due_by: Option<u64>,
        limit: usize,
    },
    SlotsOf {
        of: Index,
        after: Option<Index>,
    },
}

fn operation() -> impl Strategy<Value = Operation> {
    let index = any::<Index>;
    let due = || (0..60u64).prop_map(|secs| NOW + Duration::from_secs(secs));
    let origin = prop_oneof![
        8 => (0..4u64).prop_map(|source| Origin::Peer(Source::new(source))),
        1 => due().prop_map(|due| Origin::Lease { due }),
        1 => due().prop_map(|due| Origin::Republished { due }),
    ];
    let expected = proptest::option::weighted(0.2, 0..4u64);
    let due_by = proptest::option::of(0..60u64);
    let after = prop_oneof![5 => 50..350u64, 1 => Just(7 * 24 * 3600)];
    prop_oneof![
        24 => (index(), expected, origin).prop_map(|(record, expected, origin)| Operation::Put { record, expected, origin }),
        2 => after.prop_map(Operation::SetTime),
        2 => index().prop_map(Operation::Remove),
        2 => (0..6usize).prop_map(|limit| Operation::Expire { limit }),
        3 => Just(Operation::Flush),
        1 => Just(Operation::Stop),
        3 => (proptest::option::of((index(), index())), due_by, 0..9usize)
            .prop_map(|(range, due_by, limit)| Operation::Scan { range, due_by, limit }),
        1 => (index(), proptest::option::of(index())).prop_map(|(of, after)| Operation::SlotsOf { of, after }),
    ]
}

type Held = BTreeMap<Slot, StoredRecord>;

struct Model {
    limits: Limits,
    time: UnixTime,
    now: Held,
    flushed: Held,
    /// Until when the versions that a record has replaced are valid, now and at the last flush.
    hidden: BTreeMap<Slot, UnixTime>,
    flushed_hidden: BTreeMap<Slot, UnixTime>,
}

fn counted(record: &StoredRecord) -> u64 {
    (record.raw.as_bytes().len() as u64).max(2048)
}

fn has_expired(record: &StoredRecord, time: UnixTime) -> bool {
    record.raw.expiry() <= time && (record.lease_ttl.is_none() || record.raw.is_tombstone())
}

impl Model {
    fn unexpired(&self) -> impl Iterator<Item = &StoredRecord> {
        self.now
            .values()
            .filter(|record| !has_expired(record, self.time))
    }

    fn usage(&self) -> Usage {
        Usage {
            unlisted_bytes: 0,
            records: self.unexpired().count() as u64,
            bytes: self
                .unexpired()
                .map(|record| record.raw.as_bytes().len() as u64)
                .sum(),
            counted_bytes: self.unexpired().map(counted).sum(),
            tombstone_bytes: 0,
            leased_bytes: self
                .unexpired()
                .filter(|record| record.lease_ttl.is_some())
                .map(counted)
                .sum(),
        }
    }

    fn put(&mut self, put: Put<'_>) -> Verdict {
        let slot = put.record.slot();
        let held = self.unexpired().find(|held| held.slot == slot).cloned();
        let lease = held.as_ref().filter(|held| held.lease_ttl.is_some());
        let is_local = matches!(
            put.origin,
            Origin::Lease { .. } | Origin::Peer(Source::UNKNOWN)
        );
        let is_visible = |held: &&StoredRecord| {
            !is_local || slot.kind == Kind::Immutable || held.raw.expiry() > self.time
        };
        let verdict = put_status(
            held.as_ref().filter(is_visible).map(|held| &held.raw),
            put.record,
            put.expected,
        );
        let ttl = Duration::from_secs(put.record.expiry().secs_since(self.time));
        if matches!(put.origin, Origin::Republished { .. }) && lease.is_none() {
            return Verdict::Unchanged;
        }
        let lease = lease.filter(|lease| !lease.raw.is_tombstone() || put.record.is_tombstone());
        let (lease_ttl, due, source) = match (put.origin, lease) {
            (Origin::Peer(_), _) if verdict == Verdict::Unchanged => return verdict,
            (Origin::ReadRepair(_) | Origin::Keep { .. }, _) => {
                unreachable!("no operation has this origin")
            }
            (Origin::Peer(source), None) => (None, UnixTime::default(), source),
            (Origin::Peer(_), Some(lease)) if put.record.expiry() < lease.raw.expiry() => (
                lease.lease_ttl,
                lease.due.min(self.time + ttl / 2),
                Source::UNKNOWN,
            ),
            (Origin::Peer(_), Some(lease)) => (lease.lease_ttl, lease.due, Source::UNKNOWN),
            (Origin::Lease { due } | Origin::Republished { due }, _) => (
                lease.and_then(|lease| lease.lease_ttl).max(Some(ttl)),
                due,
                Source::UNKNOWN,
            ),
        };
        let raw = match (verdict, &held) {
            (Verdict::Stored, _) => put.record.as_raw().clone(),
            (Verdict::Unchanged, Some(held)) => held.raw.clone(),
            _ => {
                let is_older = |held: &&StoredRecord| version_order(put.record, &held.raw).is_lt();
                if matches!(put.origin, Origin::Peer(_))
                    && put.expected.is_none()
                    && held.as_ref().filter(is_visible).filter(is_older).is_some()
                    && let Some(hidden) = self.hidden.get_mut(&slot)
                {
                    *hidden = put.record.expiry().max(*hidden);
                }
                return verdict;
            }
        };
        let mut new = StoredRecord {
            is_retained: false,
            is_kept: false,
            slot,
            raw,
            due,
            lease_ttl,
            source,
        };
        let is_removal =
            new.raw.is_tombstone() && held.as_ref().is_some_and(|held| !held.raw.is_tombstone());
        if is_removal && lease_ttl.is_none() {
            new.source = self.now[&slot].source;
        }
        let replaced = held.as_ref().filter(is_visible);
        let outdated = replaced.filter(|held| version_order(&held.raw, &new.raw).is_ne());
        let is_own_overwrite = held.as_ref().is_some_and(|held| {
            slot.kind != Kind::Immutable
                && (held.source, held.raw.is_tombstone()) == (new.source, new.raw.is_tombstone())
                && counted(&new) <= counted(held)
        });
        let needs_space = self.now.get(&slot) != Some(&new) && !is_removal && !is_own_overwrite;
        if needs_space && !self.has_space(&new, self.now.get(&slot)) {
            return Verdict::Full;
        }
        if needs_space && !self.admit_provider(&new, held.as_ref()) {
            return Verdict::KeyFull;
        }
        let before = self.hidden.remove(&slot).filter(|_| replaced.is_some());
        let valid_until = outdated
            .map(|held| held.raw.expiry())
            .filter(|time| *time > self.time);
        self.hidden
            .extend(before.max(valid_until).map(|time| (slot, time)));
        self.now.insert(slot, new);
        verdict
    }

    /// The rules of quotas, over a list of what the other records take.
    fn is_within_quota(
        &self,
        others: &[(Source, u64)],
        (source, amount): (Source, u64),
        capacity: u64,
        extended: Option<&StoredRecord>,
    ) -> bool {
        let used: u64 = others.iter().map(|(_, amount)| amount).sum();
        let held: u64 = others
            .iter()
            .filter(|(of, _)| *of == source)
            .map(|(_, amount)| amount)
            .sum();
        let subnets = others
            .iter()
            .map(|(of, _)| *of)
            .chain([source])
            .filter(|of| !of.is_unknown());
        let subnets = subnets.collect::<BTreeSet<_>>().len() as u64;
        let has_no_quota = source.is_unknown() || !self.limits.has_quotas;
        let is_admitted = capacity.checked_sub(used + amount).is_some_and(|free| {
            has_no_quota || held == 0 || (held + amount) * capacity <= free * free
        });
        let is_within_equal_quota = |old: &StoredRecord| {
            held + amount <= capacity / (subnets + u64::from(old.source != source))
        };
        is_admitted || extended.is_some_and(|old| has_no_quota || is_within_equal_quota(old))
    }

    /// Expired records count until they are deleted.
    fn has_space(&self, new: &StoredRecord, held: Option<&StoredRecord>) -> bool {
        let others = self.now.values().filter(|other| other.slot != new.slot);
        let others: Vec<_> = others.map(|other| (other.source, counted(other))).collect();
        let is_republication = held.is_some_and(|held| counted(new) <= counted(held));
        let capacity =
            if is_republication || new.slot.kind != Kind::Immutable && counted(new) == 2048 {
                self.limits.max_bytes
            } else {
                self.limits.max_bytes - self.limits.max_bytes / 100
            };
        self.is_within_quota(
            &others,
            (new.source, counted(new)),
            capacity,
            held.filter(|_| is_republication),
        )
    }

    /// Also deletes what gives way to an admitted provider.
    fn admit_provider(&mut self, new: &StoredRecord, held: Option<&StoredRecord>) -> bool {
        let is_republication =
            held.is_some_and(|held| held.raw.is_tombstone() == new.raw.is_tombstone());
        let has_no_quota = new.source.is_unknown() || !self.limits.has_quotas;
        if new.slot.kind != Kind::Provider
            || new.lease_ttl.is_some()
            || is_republication && has_no_quota
        {
            return true;
        }
        let is_sibling = |other: &&StoredRecord| {
            other.slot.key == new.slot.key && other.slot != new.slot && other.lease_ttl.is_none()
        };
        let siblings = self.now.values().filter(is_sibling).cloned();
        let (expired, others): (Vec<_>, Vec<_>) =
            siblings.partition(|other| has_expired(other, self.time));
        let (spent, rivals): (Vec<_>, Vec<_>) = others.iter().partition(|other| {
            let hidden = self.hidden.get(&other.slot);
            other.raw.is_tombstone() && hidden.is_some_and(|time| *time <= self.time)
        });
        let alike =
            (rivals.iter()).filter(|other| other.raw.is_tombstone() == new.raw.is_tombstone());
        let alike = Vec::from_iter(alike.map(|other| (other.source, 1)));
        let all = Vec::from_iter(rivals.iter().map(|other| (other.source, 1)));
        let extended = held.filter(|_| is_republication);
        if !self.is_within_quota(&alike, (new.source, 1), 3, extended)
            || !self.is_within_quota(&all, (new.source, 1), 6, extended)
        {
            return false;
        }
        let withdrawals = spent
            .into_iter()
            .filter(|_| held.is_none() && others.len() >= 3);
        let withdrawal = withdrawals.min_by_key(|other| (other.raw.expiry(), other.slot));
        for obsolete in expired
            .iter()
            .filter(|_| expired.len() > 3)
            .chain(withdrawal)
        {
            self.now.remove(&obsolete.slot);
        }
        true
    }

    fn expire(&mut self, limit: usize) -> usize {
        let ended = self
            .now
            .values()
            .filter(|record| has_expired(record, self.time));
        let mut ended: Vec<_> = ended
            .map(|record| (record.raw.expiry(), record.slot))
            .collect();
        ended.sort_unstable();
        ended.truncate(limit);
        ended
            .iter()
            .for_each(|(_, slot)| drop(self.now.remove(slot)));
        ended.len()
    }

    fn list(&self, leased_only: bool) -> Vec<Position> {
        let position = |record: &StoredRecord| {
            let served = record.clone().with_valid_expiry(LONGEST, self.time);
            let is_expiring =
                record.slot.kind == Kind::Immutable && served.expiry() <= self.time + EXPIRING_TTL;
            let is_listed =
                served.expiry() > self.time && (record.lease_ttl.is_some() || !leased_only);
            is_listed.then(|| {
                Position::new(
                    record.slot.key.to_limbs()[0],
                    listed_mark(served.mark(), is_expiring),
                )
            })
        };
        let positions: BTreeSet<_> = self.flushed.values().filter_map(position).collect();
        positions.into_iter().collect()
    }

    fn scan(&self, scan: &Scan) -> Vec<StoredRecord> {
        let matches = |slot: &Slot, record: &StoredRecord| {
            *slot >= scan.first
                && *slot <= scan.last
                && scan.after.is_none_or(|after| *slot > after)
                && scan
                    .due_by
                    .is_none_or(|due_by| record.lease_ttl.is_some() && record.due <= due_by)
        };
        self.flushed
            .iter()
            .filter(|(slot, record)| matches(slot, record))
            .map(|(_, record)| record.clone())
            .collect()
    }
}

fn scan_all(reader: &Reader, mut scan: Scan) -> Vec<StoredRecord> {
    let mut records = Vec::new();
    loop {
        let page = reader.scan(&scan).unwrap();
        assert!(page.records.len() <= scan.limit.max(1));
        records.extend(page.records);
        match page.next {
            Some(next) => scan.after = Some(next),
            None => return records,
        }
    }
}

/// `reopen` stops the store uncleanly and gives what the last flush left.
fn compare(
    operations: &[Operation],
    limits: Limits,
    mut store: Store,
    reopen: impl Fn(Store) -> Store,
) {
    let mut model = Model {
        limits,
        time: NOW,
        now: Held::new(),
        flushed: Held::new(),
        hidden: BTreeMap::new(),
        flushed_hidden: BTreeMap::new(),
    };
    let record = |index: &Index| index.get(RECORDS.as_slice());
    for operation in operations {
        store.set_time(model.time);
        match operation {
            Operation::SetTime(secs) => model.time = NOW + Duration::from_secs(*secs),
            Operation::Put {
                record: index,
                expected,
                origin,
            } => {
                let put = Put {
                    record: record(index),
                    expected: *expected,
                    origin: *origin,
                    latest_clock: UnixTime::NEVER,
                };
                assert_eq!(store.put(put).unwrap(), model.put(put), "{operation:?}");
            }
            Operation::Remove(index) => {
                let slot = record(index).slot();
                assert_eq!(
                    store.remove(&slot).unwrap(),
                    model.now.remove(&slot).is_some()
                );
            }
            Operation::Expire { limit } => {
                assert_eq!(
                    store.expire(model.time, *limit).unwrap(),
                    model.expire(*limit)
                );
            }
            Operation::Flush => {
                store.flush().unwrap();
                model.flushed = model.now.clone();
                model.flushed_hidden = model.hidden.clone();
            }
            Operation::Stop => {
                store = reopen(store);
                model.now = model.flushed.clone();
                model.hidden = model.flushed_hidden.clone();
            }
            Operation::Scan {
                range,
                due_by,
                limit,
            } => {
                let mut scan = Scan::all(*limit);
                if let Some((first, last)) = range {
                    scan = Scan::keys(record(first).key(), record(last).key(), *limit);
                }
                scan.due_by = due_by.map(|due_by| NOW + Duration::from_secs(due_by));
                assert_eq!(scan_all(&store.reader(), scan), model.scan(&scan));
            }
            Operation::SlotsOf { of, after } => {
                let Slot { key, kind, .. } = record(of).slot();
                let after = after.map(|after| record(&after).slot().subkey);
                let scan = Scan::slots_of(key, kind, after, 2);
                assert_eq!(scan_all(&store.reader(), scan), model.scan(&scan));
            }
        }
        store.set_time(model.time);
        assert_eq!(store.usage(), model.usage(), "after {operation:?}");
        store.reader().set_time(model.time, LONGEST);
        if !matches!(operation, Operation::Put { .. }) {
            for leased_only in [false, true] {
                let listed = store
                    .reader()
                    .list(Prefix::ALL.into(), leased_only, usize::MAX);
                assert_eq!(
                    listed.unwrap(),
                    model.list(leased_only),
                    "after {operation:?}"
                );
            }
        }
    }
    let reader = store.reader();
    for record in RECORDS.iter() {
        assert_eq!(
            reader.get(&record.slot()).unwrap().as_ref(),
            model.flushed.get(&record.slot())
        );
    }
    let everything: Vec<_> = model.flushed.values().cloned().collect();
    assert_eq!(scan_all(&reader, Scan::all(5)), everything);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn memory_matches_the_model(
        has_quotas in any::<bool>(),
        operations in proptest::collection::vec(operation(), 1..120),
    ) {
        let limits = limits(has_quotas);
        let backend = Arc::new(MemoryBackend::default());
        let open = || Store::open(backend.clone(), limits).unwrap();
        compare(&operations, limits, open(), |old| {
            drop(old);
            open()
        });
    }
}

#[cfg(feature = "redb")]
proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn redb_matches_the_model(
        has_quotas in any::<bool>(),
        operations in proptest::collection::vec(operation(), 1..120),
    ) {
        let folder = tempfile::tempdir().unwrap();
        let limits = limits(has_quotas);
        let mut config = kad_store::RedbConfig::default();
        config.cache_bytes = 1 << 20;
        let open = || {
            let backend = kad_store::RedbBackend::open(folder.path().join("records.redb"), &config).unwrap();
            Store::open(backend, limits).unwrap()
        };
        compare(&operations, limits, open(), |old| {
            drop(old);
            open()
        });
    }
}
