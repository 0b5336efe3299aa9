//! Random operations against a model that is too simple to be wrong: two maps, one for the last flush and one for now.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use kad_core::record::put_status;
use kad_core::{
    Announcement, Duration, Key, Keypair, Kind, MutableVersion, NetworkId, NodeId, Parameters, Record, Rules,
    Slot, Source, UnixTime, Verdict,
};
use kad_store::{Limits, MemoryBackend, Put, Reader, Scan, Store, StoredRecord, Usage};
use proptest::prelude::*;
use proptest::sample::Index;

const NOW: UnixTime = UnixTime::from_secs(1_800_000_000);
/// Keys of the providers are at one end of the key space and the node is at the other, so others go first.
const LOCAL_ID: NodeId = NodeId::from_limbs([u64::MAX, 0, 0, 0]);
/// `None` for a node that evicts nothing, which the tests of a full store begin with.
const fn limits(local_id: Option<NodeId>) -> Limits {
    Limits {
        max_records: 12,
        max_bytes: 3000,
        max_records_per_source: 7,
        max_bytes_per_source: 2000,
        max_providers_per_key: 3,
        max_own_records: 5,
        max_own_bytes: 2500,
        local_id,
    }
}

/// Few slots and many versions, so that operations meet. Signed once.
static RECORDS: LazyLock<Vec<Record>> = LazyLock::new(|| {
    let parameters = Parameters::default();
    let rules = Rules::new(NetworkId::new("model", &parameters), &parameters);
    let keys = [1u8, 2, 3, 4, 5].map(|number| Keypair::from_secret(&[number; 32]));
    let longest = parameters.max_lifetime;
    let mut records = Vec::new();
    for number in 0..8u64 {
        for end in [100, 200, 300] {
            let value = vec![number as u8; 40 * number as usize];
            records.push(Record::immutable(&value, NOW + Duration::from_secs(end), &rules, NOW).unwrap());
        }
        for seq in 0..4u64 {
            let value = vec![0; 300 * (seq as usize ^ number as usize) % 700];
            let value = (seq != 2).then_some(value.as_slice());
            let expiry = NOW + longest;
            let version = MutableVersion {
                salt: &[1, (number % 4) as u8],
                seq,
                issued: NOW,
                expiry,
                value,
            };
            records.push(Record::mutable(&keys[0], &version, &rules, NOW).unwrap());
        }
        for provider in &keys {
            let issued = NOW + Duration::from_secs(number / 2);
            let payload = (number != 5).then_some(b"here".as_slice());
            let key = Key::from_limbs([number % 2, 0, 0, 0]);
            let announcement = Announcement {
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
        due: u64,
        own: Option<Duration>,
        source: u64,
        by_author: bool,
    },
    Remove(Index),
    Expire {
        after: u64,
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
    let own = proptest::option::weighted(0.2, (1..4u64).prop_map(Duration::from_secs));
    let expected = proptest::option::weighted(0.2, 0..4u64);
    let due_by = proptest::option::of(0..60u64);
    let after = prop_oneof![5 => 50..350u64, 1 => Just(7 * 24 * 3600)];
    prop_oneof![
        24 => (index(), expected, 0..60u64, own, 0..4u64, any::<bool>())
            .prop_map(|(record, expected, due, own, source, by_author)| {
                Operation::Put { record, expected, due, own, source, by_author }
            }),
        2 => index().prop_map(Operation::Remove),
        2 => (after, 0..6usize).prop_map(|(after, limit)| Operation::Expire { after, limit }),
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
    now: Held,
    flushed: Held,
}

const fn bytes(record: &StoredRecord) -> u64 {
    record.raw.as_bytes().len() as u64
}

/// Records and bytes.
fn sum<'a>(records: impl IntoIterator<Item = &'a StoredRecord>) -> (u64, u64) {
    let add = |(count, sum): (u64, u64), record| (count + 1, sum + bytes(record));
    records.into_iter().fold((0, 0), add)
}

impl Model {
    fn usage(&self) -> Usage {
        let (records, bytes) = sum(self.now.values());
        Usage { records, bytes }
    }

    fn put(&mut self, put: Put<'_>) -> Verdict {
        let slot = put.record.slot();
        let held = self.now.get(&slot).cloned();
        let verdict = put_status(held.as_ref().map(|held| &held.raw), put.record, put.expected);
        let own = put.own.max(held.as_ref().and_then(|held| held.own));
        let due = match &held {
            Some(held) if held.own.is_some() && put.own.is_none() => held.due.min(put.due),
            _ => put.due,
        };
        let source = match &held {
            _ if own.is_some() => Source::UNKNOWN,
            Some(held) if put.source.is_unknown() => held.source,
            Some(held) if held.raw.as_bytes() == put.record.as_bytes() && put.sender.is_none() => held.source,
            Some(held) => {
                let (records, sent) = sum(self.now.values().filter(|record| record.source == put.source));
                let sent = sent + put.record.as_bytes().len() as u64;
                let limits = &self.limits;
                match records < limits.max_records_per_source && sent <= limits.max_bytes_per_source {
                    true => put.source,
                    false => held.source,
                }
            }
            None => put.source,
        };
        let raw = match (verdict, &held) {
            (Verdict::Stored, _) => put.record.as_raw().clone(),
            (Verdict::Unchanged, Some(held)) => held.raw.clone(),
            _ => return verdict,
        };
        let new = StoredRecord {
            slot,
            raw,
            due,
            own,
            source,
        };
        let is_smaller = held
            .as_ref()
            .is_some_and(|held| held.own.is_some() == own.is_some() && bytes(&new) <= bytes(held));
        let mut after = self.now.clone();
        after.insert(slot, new);
        let fits = is_smaller || self.evict(&mut after, slot, held.is_none());
        if !fits {
            return Verdict::Full;
        }
        self.now = after;
        verdict
    }

    /// Evicts records for a new one, from a map that already contains it.
    fn evict(&self, after: &mut Held, slot: Slot, is_new: bool) -> bool {
        let limits = &self.limits;
        let new = after[&slot].clone();
        if new.own.is_some() {
            let (records, bytes) = sum(after.values().filter(|record| record.own.is_some()));
            return records <= limits.max_own_records && bytes <= limits.max_own_bytes;
        }
        let siblings = || {
            let of_key = |record: &&StoredRecord| record.slot.key == slot.key && record.own.is_none();
            let providers = after.values().filter(|record| record.slot.kind == Kind::Provider);
            providers.filter(of_key).cloned().collect::<Vec<_>>()
        };
        if is_new && slot.kind == Kind::Provider {
            let siblings = siblings();
            if siblings.len() > limits.max_providers_per_key as usize {
                // Withdrawals first.
                let any_is_tombstone = siblings.iter().any(|record| record.raw.is_tombstone());
                let candidates = siblings
                    .iter()
                    .filter(|record| record.raw.is_tombstone() == any_is_tombstone);
                let candidates: Vec<_> = candidates.collect();
                let of = |source| candidates.iter().filter(|record| record.source == source).count();
                let size = |record: &StoredRecord| match of(record.source) {
                    unknown if record.source.is_unknown() && 2 * unknown <= candidates.len() => 0,
                    count => count,
                };
                let victim = candidates
                    .iter()
                    .max_by_key(|record| (size(record), record.slot.provider.distance(slot.key)));
                let victim = victim.expect("the newcomer is one").slot;
                if victim == slot {
                    return false;
                }
                after.remove(&victim);
            }
        }
        let of_source = |record: &&StoredRecord| record.own.is_none() && record.source == new.source;
        let (records, sent) = sum(after.values().filter(of_source));
        let is_over = records > limits.max_records_per_source || sent > limits.max_bytes_per_source;
        if !new.source.is_unknown() && is_over {
            return false;
        }
        while let Some(is_short_of_records) = self.shortage(after, is_new) {
            match limits
                .local_id
                .and_then(|local_id| self.victim(after, &new, local_id, is_short_of_records))
            {
                Some(victim) => drop(after.remove(&victim)),
                None => return false,
            }
        }
        true
    }

    /// Whether records are missing, or else bytes; `None` if everything fits.
    fn shortage(&self, after: &Held, is_new: bool) -> Option<bool> {
        let (records, bytes) = sum(after.values().filter(|record| record.own.is_none()));
        let is_short_of_records = is_new && records > self.limits.max_records;
        (is_short_of_records || bytes > self.limits.max_bytes).then_some(is_short_of_records)
    }

    /// The farthest record of the sender that holds most.
    fn victim(&self, after: &Held, new: &StoredRecord, local_id: NodeId, by_records: bool) -> Option<Slot> {
        let size = |record: &StoredRecord| if by_records { 1 } else { bytes(record) };
        let distance = |slot: &Slot| local_id.distance(slot.key).to_limbs()[0];
        // The version before counts for its sender, and what is more for the newcomer's.
        let before = self.now.get(&new.slot);
        let others = after
            .values()
            .filter(|record| record.own.is_none() && record.slot != new.slot);
        let mut held: BTreeMap<Source, u64> = BTreeMap::new();
        for record in others.clone().chain(before) {
            *held.entry(record.source).or_default() += size(record);
        }
        *held.entry(new.source).or_default() += size(new) - before.map_or(0, size);
        let total: u64 = held.values().sum();
        let unknown = held.remove(&Source::UNKNOWN);
        let largest = held.iter().map(|(source, held)| (*held, *source)).max();
        let has_a_share = new.source.is_unknown() && unknown >= largest.map(|(held, _)| held);
        let unknown = unknown.filter(|unknown| *unknown > total / 2 || has_a_share);
        let (most, sender) = unknown.map(|unknown| (unknown, Source::UNKNOWN)).or(largest)?;
        let of_newcomer = match new.source.is_unknown() {
            true => unknown.unwrap_or_default(),
            false => held[&new.source],
        };
        let of_sender = others
            .clone()
            .chain(before)
            .filter(|record| record.source == sender);
        let farthest = of_sender.map(|record| distance(&record.slot)).max()?;
        let victim = others
            .filter(|record| distance(&record.slot) == farthest)
            .min_by_key(|record| (record.source != sender, record.raw.expiry(), record.slot))?;
        (most > of_newcomer || farthest > distance(&new.slot)).then_some(victim.slot)
    }

    fn expire(&mut self, now: UnixTime, limit: usize) -> usize {
        let ends = |record: &&StoredRecord| record.own.is_none() || record.slot.kind != Kind::Immutable;
        let ended = self.now.values().filter(ends);
        let ended = ended.map(|record| (record.raw.expiry(), record.slot));
        let mut ended: Vec<_> = ended.filter(|(expiry, _)| *expiry <= now).collect();
        ended.sort_unstable();
        ended.truncate(limit);
        ended.iter().for_each(|(_, slot)| drop(self.now.remove(slot)));
        ended.len()
    }

    fn scan(&self, scan: &Scan) -> Vec<StoredRecord> {
        let matches = |slot: &Slot, record: &StoredRecord| {
            *slot >= scan.first
                && *slot <= scan.last
                && scan.after.is_none_or(|after| *slot > after)
                && scan.due_by.is_none_or(|due_by| record.due <= due_by)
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
fn compare(operations: &[Operation], limits: Limits, mut store: Store, reopen: impl Fn(Store) -> Store) {
    let mut model = Model {
        limits,
        now: Held::new(),
        flushed: Held::new(),
    };
    let record = |index: &Index| index.get(RECORDS.as_slice());
    for operation in operations {
        match operation {
            Operation::Put {
                record: index,
                expected,
                due,
                own,
                source,
                by_author,
            } => {
                let due = NOW + Duration::from_secs(*due);
                let put = Put {
                    record: record(index),
                    expected: *expected,
                    due,
                    own: *own,
                    source: Source::new(*source),
                    sender: record(index)
                        .author()
                        .map(|author| NodeId::from_public_key(&author))
                        .filter(|_| *by_author),
                };
                assert_eq!(store.put(put).unwrap(), model.put(put), "{operation:?}");
            }
            Operation::Remove(index) => {
                let slot = record(index).slot();
                assert_eq!(store.remove(&slot).unwrap(), model.now.remove(&slot).is_some());
            }
            Operation::Expire { after, limit } => {
                let now = NOW + Duration::from_secs(*after);
                assert_eq!(store.expire(now, *limit).unwrap(), model.expire(now, *limit));
            }
            Operation::Flush => {
                store.flush().unwrap();
                model.flushed = model.now.clone();
            }
            Operation::Stop => {
                store = reopen(store);
                model.now = model.flushed.clone();
            }
            Operation::Scan { range, due_by, limit } => {
                let mut scan = Scan::all(*limit);
                if let Some((first, last)) = range {
                    scan = Scan::keys(record(first).key(), record(last).key(), *limit);
                }
                scan.due_by = due_by.map(|due_by| NOW + Duration::from_secs(due_by));
                assert_eq!(scan_all(&store.reader(), scan), model.scan(&scan));
            }
            Operation::SlotsOf { of, after } => {
                let Slot { key, kind, .. } = record(of).slot();
                let after = after.map(|after| record(&after).slot().provider);
                let scan = Scan::slots_of(key, kind, after, 2);
                assert_eq!(scan_all(&store.reader(), scan), model.scan(&scan));
            }
        }
        assert_eq!(store.usage(), model.usage(), "after {operation:?}");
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

fn local_id() -> impl Strategy<Value = Option<NodeId>> {
    prop_oneof![1 => Just(None), 3 => Just(Some(LOCAL_ID)), 3 => Just(Some(NodeId::default()))]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn memory_does_what_the_model_does(
        local_id in local_id(),
        operations in proptest::collection::vec(operation(), 1..120),
    ) {
        let limits = limits(local_id);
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
    fn redb_does_what_the_model_does(
        local_id in local_id(),
        operations in proptest::collection::vec(operation(), 1..120),
    ) {
        let folder = tempfile::tempdir().unwrap();
        let limits = limits(local_id);
        let config = kad_store::RedbConfig { cache_bytes: 1 << 20, check_on_open: false };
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
