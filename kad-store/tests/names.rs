//! The index of pairs by name.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use kad_core::cluster::scan::Position;
use kad_core::record::{KeyValueVersion, Slot, chosen_key};
use kad_core::{Duration, Key, Keypair, Kind, NetworkId, Parameters, Record, Rules, UnixTime};
use kad_store::{Backend, Change, Limits, MemoryBackend, Put, Store, Table};
use kad_test_support::observed::{Call, Observed, damage, tamper};
use proptest::prelude::*;

const NOW: UnixTime = UnixTime::from_secs(1_800_000_000);
const HOUR: Duration = Duration::from_secs(3600);

fn pair(name: &[u8], version: u64, value: Option<&[u8]>) -> Record {
    let parameters = Parameters::default();
    let rules = Rules::new(NetworkId::new("names", &parameters), &parameters);
    let version = KeyValueVersion {
        key: name,
        version: NOW.as_secs() * 1_000_000 + version,
        issued: NOW,
        expiry: NOW + HOUR,
        end: NOW + HOUR,
        value,
    };
    Record::key_value(&Keypair::from_secret(&[1; 32]), &version, &rules, NOW).unwrap()
}

fn open(backend: impl Backend) -> Store {
    let mut store = Store::open(backend, Limits::default()).unwrap();
    store.set_time(NOW);
    store
}

fn list(store: &Store, prefix: &[u8], page_size: usize) -> Vec<Key> {
    let mut keys = Vec::new();
    let mut after = Position::START;
    while after != Position::END {
        let page = store.reader().names(prefix, &after, page_size).unwrap();
        after = page.last.clone();
        keys.extend(page.into_keys());
    }
    keys
}

/// Leaves a store as release 0.6 wrote it.
fn drop_index(backend: &MemoryBackend) {
    let rows = backend.range(Table::Meta, &[u8::MAX]..&[u8::MAX; 74], 1025);
    let removal = |(key, _)| Change {
        table: Table::Meta,
        key,
        value: None,
    };
    tamper(
        backend,
        &Vec::from_iter(rows.unwrap().into_iter().map(removal)),
    );
}

/// Names and prefixes that often share their first bytes, and that end around the head of a position.
fn name() -> impl Strategy<Value = Vec<u8>> {
    let shared = prop::sample::select(vec![0, 53, 300]);
    let rest = prop::collection::vec(prop::sample::select(vec![0, b'a', u8::MAX]), 1..4);
    (shared, rest).prop_map(|(shared, rest)| [vec![b'a'; shared], rest].concat())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn a_list_has_the_live_pairs_with_its_prefix_in_order(
        steps in prop::collection::vec((name(), 0..5_u8, any::<bool>()), 1..60),
        prefixes in prop::collection::vec(name(), 4),
        page_size in 1..5_usize,
    ) {
        let backend = Arc::new(MemoryBackend::default());
        let mut store = open(backend.clone());
        let mut live = BTreeMap::new();
        for (version, (name, action, flushes)) in (0..).zip(steps) {
            live.remove(&Position::of_name(&name));
            match action {
                0 => drop(store.remove(&Slot::new(chosen_key(&name), Kind::KeyValue))?),
                1 => drop(store.put(Put::new(&pair(&name, version, None)))?),
                _ => {
                    store.put(Put::new(&pair(&name, version, Some(b"value"))))?;
                    live.insert(Position::of_name(&name), name);
                }
            }
            if flushes {
                store.flush()?;
            }
        }
        store.flush()?;

        let check = |store: &Store| {
            for prefix in prefixes.iter().chain([&Vec::new()]) {
                let names = live.values().filter(|name| name.starts_with(prefix));
                assert_eq!(list(store, prefix, page_size), Vec::from_iter(names.map(|name| chosen_key(name))));
            }
        };
        check(&store);
        drop_index(&backend);
        let mut store = open(backend);
        check(&store);

        store.expire(NOW + 2 * HOUR, usize::MAX)?;
        store.flush()?;
        prop_assert_eq!(list(&store, b"", page_size), []);
    }
}

#[test]
fn a_list_takes_one_call_among_any_number_of_other_pairs() {
    let calls = Arc::new(AtomicUsize::new(0));
    let counted = calls.clone();
    let mut store = open(Observed {
        backend: Arc::new(MemoryBackend::default()),
        before: move |_: &MemoryBackend, _: Call<'_>| {
            counted.fetch_add(1, Ordering::Relaxed);
            Ok(())
        },
    });
    for number in 0..2000 {
        let record = pair(format!("{number:04}").as_bytes(), 0, Some(b"value"));
        store.put(Put::new(&record)).unwrap();
    }
    store.flush().unwrap();

    calls.store(0, Ordering::Relaxed);
    assert_eq!(list(&store, b"123", 256).len(), 10);
    assert_eq!(calls.load(Ordering::Relaxed), 1);
}

#[test]
fn a_pair_that_is_damaged_when_the_index_is_built_is_in_each_list_until_it_has_a_name() {
    let backend = Arc::new(MemoryBackend::default());
    let [damaged, intact] = [b"b", b"a"].map(|name| pair(name, 0, Some(b"value")));
    let mut store = open(backend.clone());
    for record in [&damaged, &intact] {
        store.put(Put::new(record)).unwrap();
    }
    store.flush().unwrap();
    drop_index(&backend);
    damage(&backend, damaged.key());

    let mut store = open(backend.clone());
    assert_eq!(list(&store, b"a", 1), [damaged.key(), intact.key()]);
    store.put(Put::new(&damaged)).unwrap();
    store.flush().unwrap();
    assert_eq!(list(&open(backend), b"a", 1), [intact.key()]);
}
