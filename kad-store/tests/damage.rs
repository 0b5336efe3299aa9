//! Damaged records: an error deletes nothing, and a replica restores the record with its lease.

mod files;
mod migration;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kad_core::limits::Source;
use kad_core::protocol::{Coverage, FindValue, Want};
use kad_core::record::{KeyValueVersion, ReplicaClass};
use kad_core::replication::summary::{Prefix, Segment};
use kad_core::{
    Duration, Keypair, NetworkId, Parameters, Record, Rules, StoreOp, StoreReply, UnixTime, Verdict,
};
use kad_store::{
    Backend as _, Change, Limits, MemoryBackend, Put, Scan, Store, StoreError, Table, answer,
};
use kad_test_support::observed::{Call, Observed, damage, tamper};

const NOW: UnixTime = UnixTime::from_secs(1_800_000_000);
const HOUR: Duration = Duration::from_secs(3600);
const PEER: Source = Source::new(7);

fn rules() -> Rules {
    let parameters = Parameters::default();
    Rules::new(NetworkId::new("damage", &parameters), &parameters)
}

fn author(number: u8) -> Keypair {
    Keypair::from_secret(&[number; 32])
}

/// The version of a pair that an author has written this many seconds after `NOW`.
fn pair(writer: u8, key: &str, second: u64, value: Option<&[u8]>, ttl: Duration) -> Record {
    let now = NOW + Duration::from_secs(second);
    let version = KeyValueVersion {
        key: key.as_bytes(),
        version: now.as_secs() * 1_000_000,
        issued: now,
        expiry: now + rules().max_ttl,
        end: now + ttl,
        value,
    };
    Record::key_value(&author(writer), &version, &rules(), now).unwrap()
}

fn version(second: u64) -> Record {
    pair(1, "key", second, Some(b"value"), HOUR)
}

fn open(backend: impl kad_store::Backend) -> Store {
    let mut store = Store::open(backend, Limits::default()).unwrap();
    store.set_time(NOW);
    store.set_rules(rules());
    store.set_authors([author(1).node_id()]);
    store
}

fn commit(store: &mut Store, put: Put<'_>) -> Verdict {
    let verdict = store.put(put).unwrap();
    store.flush().unwrap();
    verdict
}

fn listed(store: &Store, replicas: ReplicaClass) -> u32 {
    let prefix = Prefix::ALL;
    let fingerprint = store.reader().fingerprint(Segment::new(replicas, prefix));
    fingerprint.unwrap().count
}

/// A store with a leased record whose body is flagged as damaged.
fn with_damaged(record: &Record) -> (Store, Arc<MemoryBackend>) {
    let backend = Arc::new(MemoryBackend::default());
    let mut store = open(backend.clone());
    commit(&mut store, Put::leased(record, NOW + HOUR / 2));
    damage(&backend, record.key());

    assert_eq!(store.reader().count_damaged(), 0, "it was not read yet");
    assert!(store.reader().get(&record.slot()).is_err());
    assert_eq!(store.reader().count_damaged(), 1);
    assert_eq!(store.check_damage().unwrap(), [record.slot()]);
    (store, backend)
}

#[test]
fn a_damaged_record_is_unlisted_also_after_a_restart_until_a_replica_restores_its_lease() {
    let value = Record::immutable(b"value", NOW + HOUR, &rules(), NOW).unwrap();
    for record in [version(0), value] {
        let (store, backend) = with_damaged(&record);
        drop(store);
        let mut store = open(backend);
        assert_eq!(store.reader().damaged(None, 9), [record.slot()]);
        assert_eq!(listed(&store, record.replicas()), 0);

        let verdict = commit(&mut store, Put::sent_by(&record, PEER));
        assert_eq!(verdict, Verdict::Stored);
        assert_eq!(store.reader().count_damaged(), 1, "it was not read yet");
        assert_eq!(store.check_damage().unwrap(), []);
        assert_eq!(store.reader().count_damaged(), 0);
        assert_eq!(listed(&store, record.replicas()), 1);
        let stored = store.reader().get(&record.slot()).unwrap().unwrap();
        assert_eq!((stored.lease_ttl, stored.due), (Some(HOUR), NOW + HOUR / 2));
    }
}

#[test]
fn an_older_version_does_not_replace_a_damaged_record() {
    let (mut store, _) = with_damaged(&version(5));
    let current = version(5).version();
    let verdict = commit(&mut store, Put::sent_by(&version(4), PEER));
    assert_eq!(verdict, Verdict::Stale { current });
    assert_eq!(store.reader().count_damaged(), 1);
}

#[test]
fn the_lease_of_a_pair_passes_only_to_a_version_that_this_node_has_leased() {
    let value = Some(&b"new"[..]);
    let longest = rules().max_ttl;
    // The successor; whether it keeps the lease of an intact pair, and of a damaged pair.
    for (successor, keeps_intact, keeps_damaged) in [
        (pair(1, "key", 9, value, HOUR), true, true),
        (pair(1, "key", 9, value, longest), true, true),
        (pair(1, "key", 9, value, 2 * HOUR), false, true),
        (pair(1, "key", 9, None, longest), false, false),
        (pair(2, "key", 9, value, HOUR), false, false),
    ] {
        let mut intact = open(MemoryBackend::default());
        commit(&mut intact, Put::leased(&version(0), NOW));
        let (damaged, _) = with_damaged(&version(0));
        for (mut store, keeps_lease) in [(intact, keeps_intact), (damaged, keeps_damaged)] {
            let verdict = commit(&mut store, Put::sent_by(&successor, PEER));
            assert_eq!(verdict, Verdict::Stored);
            assert_eq!(store.is_leased(&successor.slot()).unwrap(), keeps_lease);
        }
    }
}

#[test]
fn a_peer_learns_that_a_record_is_damaged() {
    let record = version(0);
    let (mut store, _) = with_damaged(&record);
    let query = FindValue {
        key: record.key(),
        kind: record.kind(),
        min_version: 0,
        after: None,
        until: None,
        want: Want::Record,
    };
    let operation = None;
    let reply = answer::execute(&mut store, StoreOp::Get { operation, query }, &rules(), NOW);
    assert!(matches!(
        reply.unwrap(),
        StoreReply::Found { found, coverage: Coverage::Damaged, .. } if found.is_empty()
    ));
}

#[test]
fn a_passing_error_changes_no_body_and_its_flag_is_cleared() {
    let is_failing = Arc::new(AtomicBool::new(false));
    let fails = is_failing.clone();
    let before = move |_: &MemoryBackend, call: Call<'_>| match call {
        Call::Get(Table::Bodies, _) if fails.load(Ordering::Relaxed) => Err(StoreError::Corrupt {
            what: "a sector".to_owned(),
        }),
        Call::Commit(commit) if fails.load(Ordering::Relaxed) => {
            assert!(commit.changes.iter().all(|it| it.table != Table::Bodies));
            Ok(())
        }
        _ => Ok(()),
    };
    let backend = Arc::default();
    let mut store = open(Observed { backend, before });
    let record = version(0);
    commit(&mut store, Put::new(&record));

    is_failing.store(true, Ordering::Relaxed);
    assert_eq!(store.reader().scan(&Scan::all(9)).unwrap().damaged.len(), 1);
    for hours in 0..48 {
        store.set_time(NOW + hours * HOUR);
        store.scrub().unwrap();
        assert_eq!(store.reader().count_damaged(), 1);
    }

    is_failing.store(false, Ordering::Relaxed);
    assert!(store.reader().get(&record.slot()).unwrap().is_some());
    store.set_time(store.next_scrub().unwrap());
    store.scrub().unwrap();
    assert_eq!(store.reader().count_damaged(), 0);
    assert_eq!(listed(&store, record.replicas()), 1);
}

#[test]
fn an_entry_that_is_damaged_under_an_open_store_is_an_error_until_it_is_rebuilt() {
    let backend = Arc::new(MemoryBackend::default());
    let mut store = open(backend.clone());
    let record = version(0);
    commit(&mut store, Put::leased(&record, NOW + HOUR / 2));
    let mut rows = backend
        .range(Table::Entries, &[]..&[u8::MAX; 66], 1)
        .unwrap();
    let change = Change {
        table: Table::Entries,
        key: rows.remove(0).0,
        value: Some(vec![0; 58].into()),
    };
    tamper(&backend, &[change]);

    let error = store.reader().get(&record.slot()).unwrap_err();
    assert!(matches!(error, StoreError::Corrupt { .. }), "{error:?}");
    store.check_damage().unwrap();
    let stored = store.reader().get(&record.slot()).unwrap().unwrap();
    assert_eq!(stored.raw, *record.as_raw());
    assert_eq!(store.first_due(), Some(NOW + HOUR / 2));
}
