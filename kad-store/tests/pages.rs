//! Pages of providers, as a store answers them: wrapping around from any id, and a fair sample of
//! all.

use std::collections::BTreeMap;
use std::sync::Arc;

use kad_core::protocol::{FindValue, Found, Want};
use kad_core::{
    Announcement, Key, Keypair, Kind, NetworkId, Parameters, Record, Rules, StoreOp, StoreReply,
    Subkey, UnixTime,
};
use kad_store::answer::{self, Damage};
use kad_store::{Backend as _, Change, Limits, MemoryBackend, Put, Reader, Scan, Store, Table};

const NOW: UnixTime = UnixTime::from_secs(1_800_000_000);
const KEY: Key = Key::from_limbs([7, 7, 7, 7]);

fn rules() -> Rules {
    let parameters = Parameters::default();
    Rules::new(NetworkId::new("pages", &parameters), &parameters)
}

/// A store with the given number of providers of the key, with payloads of the given size.
fn filled(count: u64, payload: usize) -> Store {
    filled_in(&Arc::default(), count, payload)
}

/// A store in `backend` with `count` providers of the key, each with a payload of `payload` bytes.
fn filled_in(backend: &Arc<MemoryBackend>, count: u64, payload: usize) -> Store {
    let limits = Limits::default().with_max_subkeys(u32::MAX);
    let mut store = Store::open(backend.clone(), limits).unwrap();
    for n in 0..count {
        let mut secret = [1; 32];
        secret[..8].copy_from_slice(&n.to_be_bytes());
        let announcement = Announcement {
            version: NOW.as_secs(),
            key: KEY,
            issued: NOW,
            expiry: NOW + rules().max_ttl,
            payload: Some(&vec![0; payload]),
        };
        let record =
            Record::provider(&Keypair::from_secret(&secret), &announcement, &rules(), NOW).unwrap();
        let put = Put::new(&record);
        store.put(put).unwrap();
    }
    store.flush().unwrap();
    store
}

/// A page, as ids and where to go on.
fn page(store: &Store, after: Option<Subkey>) -> (Vec<Subkey>, Option<Subkey>) {
    page_of(&store.reader(), after, NOW)
}

/// A page of a reader at a time.
fn page_of(reader: &Reader, after: Option<Subkey>, now: UnixTime) -> (Vec<Subkey>, Option<Subkey>) {
    let ask = FindValue {
        key: KEY,
        kind: Kind::Provider,
        min_version: 0,
        after,
        until: None,
        want: Want::Record,
    };
    let reply = answer::read(
        reader,
        &StoreOp::Get {
            operation: None,
            query: ask,
        },
        &[],
        &rules(),
        now,
        |_, damage| {
            assert_eq!(damage, Damage::Unreadable);
        },
    );
    let StoreReply::Found { found, next, .. } = reply.unwrap() else {
        panic!("another reply");
    };
    let id = |found: Found| match found {
        Found::Record(record) => record.subkey(),
        Found::Digest { .. } => panic!("records were wanted"),
    };
    (found.into_iter().map(id).collect(), next)
}

/// Pseudorandom numbers.
fn random() -> impl FnMut() -> u64 {
    let mut state = 1u64;
    move || {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        state.rotate_left(31)
    }
}

#[test]
fn a_page_wraps_around_wherever_it_begins_and_reports_whether_there_are_more() {
    // Pages that end by their number, and by their bytes.
    for (count, payload, most) in [
        (0, 4, 64),
        (1, 4, 64),
        (63, 4, 64),
        (64, 4, 64),
        (65, 4, 64),
        (150, 4, 64),
        (150, 1024, 64),
    ] {
        let store = filled(count, payload);
        let mut all = Vec::new();
        let mut after = None;
        loop {
            let (ids, next) = page(&store, after);
            assert!(ids.len() <= most);
            all.extend(ids);
            match next {
                Some(next) if all.len() < count as usize => after = Some(next),
                _ => break,
            }
        }
        all.truncate(count as usize);
        assert!(all.is_sorted(), "from the smallest on");
        let starts = all
            .iter()
            .copied()
            .chain([Subkey::NONE, Subkey::from_limbs([u64::MAX; 4])]);
        for start in starts.collect::<Vec<_>>() {
            let behind = all.partition_point(|id| *id <= start);
            let round = [&all[behind..], &all[..behind]].concat();
            let (ids, next) = page(&store, Some(start));
            assert_eq!(ids, round[..ids.len()]);
            let whole = ids.len() == count as usize;
            assert_eq!(
                next,
                ids.last().copied().filter(|_| !whole),
                "{count} providers"
            );
        }
    }
}

/// Damages the records of the providers up to one.
fn damage(backend: &MemoryBackend, up_to: Subkey) {
    let bodies = backend.range(Table::Bodies, b""..&[u8::MAX; 66], usize::MAX);
    let keys = bodies.unwrap().into_iter().map(|(key, _)| key);
    let damaged = keys.filter(|key| key[33..] <= up_to.to_bytes()[..]);
    let changes = damaged.map(|key| Change {
        table: Table::Bodies,
        key,
        value: Some("rot".into()),
    });
    let version = backend.version().unwrap();
    let changes = &changes.collect::<Vec<_>>();
    backend
        .commit(kad_store::Commit {
            expected: version,
            next: version,
            changes,
        })
        .unwrap();
}

#[test]
fn a_page_without_valid_records_still_points_to_the_next_page() {
    let backend = Arc::default();
    let store = filled_in(&backend, 100, 4);
    let mut ids: Vec<_> = store
        .reader()
        .scan(&Scan::all(100))
        .unwrap()
        .records
        .iter()
        .map(|record| record.slot.subkey)
        .collect();
    ids.sort_unstable();
    // All have expired.
    let end = NOW + rules().max_ttl;
    assert_eq!(page_of(&store.reader(), None, end), (vec![], None));
    assert_eq!(page_of(&store.reader(), Some(ids[63]), end), (vec![], None));
    // The first seventy are damaged.
    damage(&backend, ids[69]);
    assert_eq!(page(&store, None), (vec![], Some(ids[63])));
    let (found, next) = page(&store, Some(ids[63]));
    assert_eq!((found, next), (ids[70..].to_vec(), Some(ids[27])));
}

#[test]
fn each_of_a_thousand_providers_is_returned_about_equally_often() {
    let store = filled(1000, 4);
    let mut random = random();
    let mut seen: BTreeMap<Subkey, usize> = BTreeMap::new();
    for _ in 0..1000 {
        let start = Subkey::from_limbs([random(), random(), 0, 0]);
        for id in page(&store, Some(start)).0 {
            *seen.entry(id).or_default() += 1;
        }
    }
    assert_eq!(seen.len(), 1000);
    let least = seen.values().min().unwrap();
    let most = seen.values().max().unwrap();
    // 64 times on average. Chance, and how far the 64 ids before it are spread, make the
    // difference: a fifth as a rule.
    assert!(*least > 16 && *most < 140, "from {least} to {most} times");
}
