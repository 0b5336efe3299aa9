//! The calls that a store makes to its backend, and rows that are damaged or change between calls.

use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use kad_core::driver::{Due, Origin};
use kad_core::limits::Source;
use kad_core::record::Slot;
use kad_core::replication::summary::{Fingerprint, Prefix};
use kad_core::{
    Duration, Keypair, NetworkId, Parameters, Record, Rules, SignedVersion, StoreOp, StoreReply,
    UnixTime, Verdict,
};
use kad_store::{
    Backend, Change, Limits, MAX_PAGE_RECORDS, MemoryBackend, Put, Scan, Scrubbed, Store,
    StoreError, Table, answer,
};
use kad_test_support::observed::{Call, Observed, damage, tamper};

const NOW: UnixTime = UnixTime::from_secs(1_800_000_000);

fn record(number: u64, size: usize) -> Record {
    let parameters = Parameters::default();
    let rules = Rules::new(NetworkId::new("batch", &parameters), &parameters);
    let mut value = vec![0; size];
    value[..8].copy_from_slice(&number.to_be_bytes());
    Record::immutable(&value, NOW + Duration::from_secs(60), &rules, NOW).unwrap()
}

fn put(record: &Record) -> Put<'_> {
    Put::new(record)
}

#[test]
fn the_store_reads_which_changes_of_a_failed_commit_were_applied() {
    for is_committed in [false, true] {
        let is_connected = Arc::new(AtomicBool::new(true));
        let connection = is_connected.clone();
        let before = move |backend: &MemoryBackend, call: Call<'_>| {
            if connection.load(Ordering::Relaxed) {
                return Ok(());
            }
            if let (Call::Commit(commit), true) = (call, is_committed) {
                backend.commit(commit)?;
            }
            Err(StoreError::backend("no connection"))
        };
        let backend = Arc::default();
        let mut store = Store::open(Observed { backend, before }, Limits::default()).unwrap();
        let reader = store.reader();
        let [old, new, other] = [1, 2, 3].map(|number| record(number, 100));
        store.put(put(&old)).unwrap();
        store.flush().unwrap();
        let usage = store.usage();
        store.put(put(&new)).unwrap();
        store.remove(&old.slot()).unwrap();
        is_connected.store(false, Ordering::Relaxed);
        assert!(store.flush().is_err());
        assert_eq!(store.usage(), usage);
        assert!(
            store.put(put(&other)).is_err(),
            "the stored version is not known yet"
        );
        is_connected.store(true, Ordering::Relaxed);
        store.put(put(&other)).unwrap();
        store.flush().unwrap();
        assert_eq!(store.usage().records, 2);
        let held = [&old, &new, &other].map(|record| reader.get(&record.slot()).unwrap().is_some());
        assert_eq!(held, [!is_committed, is_committed, true]);
        assert_eq!(reader.fingerprint(Prefix::ALL.into()).unwrap().count, 2);
    }
}

#[test]
fn a_read_between_two_commits_is_repeated_and_not_taken_for_damage() {
    let parameters = Parameters::default();
    let rules = Rules::new(NetworkId::new("batch", &parameters), &parameters);
    let record_at = |version| {
        let draft = SignedVersion {
            salt: b"",
            version,
            issued: NOW,
            expiry: NOW + Duration::from_secs(60),
            value: Some(b"value"),
        };
        Record::signed(&Keypair::from_secret(&[1; 32]), &draft, &rules, NOW).unwrap()
    };
    // Commits that come between reading an entry and reading its body.
    let commits: Arc<Mutex<VecDeque<Vec<Change>>>> = Arc::default();
    let waiting = commits.clone();
    let is_delaying = Arc::new(AtomicBool::new(false));
    let delays = is_delaying.clone();
    let before = move |backend: &MemoryBackend, call: Call<'_>| match call {
        Call::Get(Table::Bodies, _) if !delays.load(Ordering::Relaxed) => {
            let changes = waiting.lock().unwrap().pop_front();
            tamper(backend, &changes.unwrap_or_default());
            Ok(())
        }
        Call::Commit(commit) if delays.load(Ordering::Relaxed) => {
            waiting.lock().unwrap().push_back(commit.changes.to_vec());
            Err(StoreError::Timeout)
        }
        _ => Ok(()),
    };
    let backend = Arc::default();
    let mut store = Store::open(Observed { backend, before }, Limits::default()).unwrap();
    let slot = record_at(1).slot();
    store.put(put(&record_at(1))).unwrap();
    store.flush().unwrap();

    is_delaying.store(true, Ordering::Relaxed);
    for version in [2, 3] {
        store.put(put(&record_at(version))).unwrap();
        store.flush().unwrap_err();
    }
    is_delaying.store(false, Ordering::Relaxed);
    assert_eq!(commits.lock().unwrap().len(), 2);
    assert_eq!(store.reader().get(&slot).unwrap().unwrap().raw.version(), 3);

    is_delaying.store(true, Ordering::Relaxed);
    store.remove(&slot).unwrap();
    store.flush().unwrap_err();
    is_delaying.store(false, Ordering::Relaxed);
    assert_eq!(commits.lock().unwrap().len(), 1);
    assert!(
        store.reader().get(&slot).unwrap().is_none(),
        "it was removed meanwhile"
    );
}

#[test]
fn opening_and_listing_read_no_record() {
    let backend = Arc::new(MemoryBackend::default());
    let mut store = Store::open(backend.clone(), Limits::default()).unwrap();
    for number in 0..3000 {
        store.put(put(&record(number, 50))).unwrap();
    }
    store.flush().unwrap();
    let before = |_: &MemoryBackend, call: Call<'_>| match call {
        Call::Get(Table::Bodies, _) | Call::Range(Table::Bodies) => panic!("a record was read"),
        _ => Ok(()),
    };
    let opened = Store::open(Observed { backend, before }, Limits::default()).unwrap();
    assert_eq!(opened.usage(), store.usage());
    let (entries, next) = opened.reader().entries(&Scan::all(5000)).unwrap();
    assert_eq!((entries.len(), next.is_some()), (MAX_PAGE_RECORDS, true));
}

#[test]
fn ttl_extension_rescheduling_expiry_and_removal_neither_read_nor_write_a_value() {
    let backend = Arc::new(MemoryBackend::default());
    let mut store = Store::open(backend.clone(), Limits::default()).unwrap();
    let [held, leased] = [1, 2].map(|number| record(number, 5000));
    store.put(put(&held)).unwrap();
    store.put(Put::leased(&leased, NOW)).unwrap();
    store.flush().unwrap();
    let plain = store.reader();
    let is_body = |change: &Change| change.table == Table::Bodies && change.value.is_some();
    let before = move |_: &MemoryBackend, call: Call<'_>| match call {
        Call::Get(Table::Bodies, _) | Call::Range(Table::Bodies) => panic!("a value was read"),
        Call::Commit(commit) if commit.changes.iter().any(is_body) => panic!("a value was written"),
        _ => Ok(()),
    };
    let mut observed = Store::open(Observed { backend, before }, Limits::default()).unwrap();
    let later = NOW + Duration::from_secs(600);
    let extended = observed.extend_ttl(held.key(), later, Source::UNKNOWN);
    assert_eq!(extended.unwrap(), Verdict::Stored);
    let republished = Put {
        record: &leased.with_expiry(later),
        expected: None,
        origin: Origin::Republished { due: later },
        latest_clock: UnixTime::NEVER,
    };
    assert_eq!(observed.put(republished).unwrap(), Verdict::Stored);
    observed.flush().unwrap();
    assert_eq!(
        observed
            .reader()
            .entry(&leased.slot())
            .unwrap()
            .unwrap()
            .due,
        later
    );
    for record in [&held, &leased] {
        let stored = plain.get(&record.slot()).unwrap().unwrap();
        assert_eq!(stored.raw, record.as_raw().with_expiry(later));
    }
    assert_eq!(observed.expire(later, 9).unwrap(), 1);
    assert!(observed.remove(&leased.slot()).unwrap());
    observed.flush().unwrap();
}

#[test]
fn a_damaged_entry_is_rebuilt_from_its_record() {
    let backend = Arc::new(MemoryBackend::default());
    let mut store = Store::open(backend.clone(), Limits::default()).unwrap();
    let [damaged, intact] = [1, 2].map(|number| record(number, 8));
    store.put(put(&damaged)).unwrap();
    store.put(put(&intact)).unwrap();
    store.flush().unwrap();
    let rot = |key: &[u8]| Change {
        table: Table::Entries,
        key: Bytes::copy_from_slice(key),
        value: Some("rot".into()),
    };
    // The key of an entry begins with the key of its record.
    let prefix = damaged.key().to_bytes();
    let entries = backend
        .range(Table::Entries, &prefix..&[u8::MAX; 33], 1)
        .unwrap();
    let (entry_key, _) = &entries[0];
    tamper(&backend, &[rot(entry_key), rot(b"no slot")]);
    let mut store = Store::open(backend, Limits::default()).unwrap();
    assert_eq!(store.reader().scan(&Scan::all(9)).unwrap().records.len(), 2);
    let repaired = damaged.with_expiry(NOW + Duration::from_secs(600));
    assert_eq!(store.put(put(&repaired)).unwrap(), Verdict::Stored);
    store.flush().unwrap();
    assert_eq!(
        store.expire(intact.expiry(), 9).unwrap(),
        1,
        "the old expiry of the repaired record does not count"
    );
    store.flush().unwrap();
    assert!(store.reader().get(&damaged.slot()).unwrap().is_some());
}

const DAY: Duration = Duration::from_secs(24 * 3600);

/// A backend with leased records of two sizes, and their slots in order.
fn scrubbed_backend(records: u64) -> (Arc<MemoryBackend>, Vec<Slot>) {
    let backend = Arc::new(MemoryBackend::default());
    let mut store = Store::open(backend.clone(), Limits::default()).unwrap();
    let records = Vec::from_iter((0..records).map(|number| record(number, 3000 << (number % 2))));
    store.set_time(NOW);
    for record in &records {
        store
            .put(Put::leased(&record.with_expiry(NOW + DAY), NOW))
            .unwrap();
    }
    store.flush().unwrap();
    let slots = BTreeSet::from_iter(records.iter().map(Record::slot));
    (backend, Vec::from_iter(slots))
}

#[test]
fn the_scrub_reads_each_record_once_in_30_days_and_at_most_a_25th_a_day_despite_restarts() {
    let (backend, slots) = scrubbed_backend(600);
    let read: Arc<Mutex<Vec<Vec<u8>>>> = Arc::default();
    for day in 0..31 {
        let read = read.clone();
        let before = move |_: &MemoryBackend, call: Call<'_>| {
            match call {
                Call::Get(Table::Bodies, keys) => read.lock().unwrap().push(keys[0].to_vec()),
                Call::Commit(commit) => {
                    assert!(
                        commit
                            .changes
                            .iter()
                            .all(|change| change.table == Table::Meta)
                    );
                }
                _ => {}
            }
            Ok(())
        };
        let backend = backend.clone();
        let mut store = Store::open(Observed { backend, before }, Limits::default()).unwrap();
        // The node is off for three hours a day.
        let step = |step: u32| {
            store.set_time(NOW + DAY * day + Duration::from_secs(600) * step);
            store.scrub().unwrap().bytes
        };
        let bytes: u64 = (0..21 * 6).map(step).sum();
        assert!(
            bytes <= store.stored_bytes() / 25,
            "{bytes} bytes on day {day}"
        );
    }
    let expected = slots.iter().cycle().map(|slot| slot.key.to_bytes());
    let read = read.lock().unwrap();
    assert!(read.len() > slots.len(), "{} records were read", read.len());
    assert!(
        expected
            .zip(&*read)
            .all(|(expected, read)| read.starts_with(&expected))
    );
}

#[test]
fn the_scrub_reports_damaged_records_and_is_not_hurried_or_stopped_by_a_wrong_clock() {
    let (backend, slots) = scrubbed_backend(600);
    damage(&backend, slots[10].key);
    let mut store = Store::open(backend, Limits::default()).unwrap();
    let mut scrub_at = |time| {
        store.set_time(time);
        store.scrub().unwrap()
    };
    assert_eq!(scrub_at(NOW), Scrubbed::default());
    let ahead = scrub_at(NOW + DAY * 1000);
    assert!((1..40_000).contains(&ahead.bytes), "{ahead:?}");
    let hours = (0..24).map(|hour| NOW + DAY / 24 * hour);
    let damaged = Vec::from_iter(hours.flat_map(|time| scrub_at(time).damaged));
    assert_eq!(damaged, [slots[10]]);
}

#[test]
fn a_comparison_and_the_list_of_due_values_read_no_value() {
    let (backend, slots) = scrubbed_backend(10);
    let before = |_: &MemoryBackend, call: Call<'_>| match call {
        Call::Get(Table::Bodies, _) | Call::Range(Table::Bodies) => panic!("a value was read"),
        _ => Ok(()),
    };
    let mut store = Store::open(Observed { backend, before }, Limits::default()).unwrap();
    let parameters = Parameters::default();
    let rules = Rules::new(NetworkId::new("batch", &parameters), &parameters);
    let mut execute = |op| answer::execute(&mut store, op, &rules, NOW).unwrap();
    let segment = Prefix::ALL.into();
    let marks = vec![1 << 64];
    execute(StoreOp::Compare {
        parts: vec![(segment, Fingerprint::default())],
    });
    assert!(
        matches!(execute(StoreOp::Missing { segment, marks }), StoreReply::Missing(marks) if marks.len() == 1)
    );
    let due = StoreOp::Due(Due {
        within: Prefix::ALL,
        after: None,
        due_by: NOW,
        or_due_from: NOW + DAY * 9,
        limit: 64,
    });
    assert!(matches!(execute(due.clone()), StoreReply::Due(due) if due.len() == 10));
    let values = slots.iter().map(|slot| (slot.key, NOW + DAY)).collect();
    execute(StoreOp::Reschedule {
        values,
        due: NOW + DAY,
    });
    assert!(matches!(execute(due), StoreReply::Due(due) if due.is_empty()));
}
