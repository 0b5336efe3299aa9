//! Entries of format 14 get their versions and checksums.

use std::sync::atomic::AtomicUsize;

use super::*;

/// Rewrites a store as format 14 had it.
fn downgrade(backend: &MemoryBackend) {
    let rows = backend.range(Table::Entries, &[]..&[u8::MAX; 66], usize::MAX);
    let mut changes = Vec::from_iter(rows.unwrap().into_iter().map(|(key, entry)| Change {
        table: Table::Entries,
        key,
        value: Some([&entry[..38], &[0; 4], &entry[46..54]].concat().into()),
    }));
    changes.push(Change {
        table: Table::Meta,
        key: "identity/format".into(),
        value: Some("14".into()),
    });
    tamper(backend, &changes);
}

#[test]
fn an_interrupted_migration_ends_with_the_entries_of_a_new_store() {
    let backend = Arc::new(MemoryBackend::default());
    let mut store = open(backend.clone());
    for number in 0..1500_u64 {
        let record = if number % 10 == 0 {
            pair(1, &number.to_string(), number, Some(b"value"), HOUR)
        } else {
            Record::immutable(&number.to_be_bytes(), NOW + HOUR, &rules(), NOW).unwrap()
        };
        store.put(Put::sent_by(&record, PEER)).unwrap();
    }
    store.flush().unwrap();
    drop(store);
    let entries = || backend.range(Table::Entries, &[]..&[u8::MAX; 66], usize::MAX);
    let expected = entries().unwrap();
    downgrade(&backend);

    let commits = AtomicUsize::new(0);
    let before = move |_: &MemoryBackend, call: Call<'_>| match call {
        Call::Commit(_) if commits.fetch_add(1, Ordering::Relaxed) > 0 => Err(StoreError::Closed),
        _ => Ok(()),
    };
    let killed = Observed {
        backend: backend.clone(),
        before,
    };
    assert!(Store::open(killed, Limits::default()).is_err());
    drop(open(backend.clone()));
    assert!(entries().unwrap() == expected);
}

#[test]
fn a_record_that_was_damaged_before_its_migration_is_restored_with_its_lease() {
    let backend = Arc::new(MemoryBackend::default());
    let record = version(0);
    commit(&mut open(backend.clone()), Put::leased(&record, NOW));
    downgrade(&backend);
    damage(&backend, record.key());

    let mut store = open(backend);
    let verdict = commit(&mut store, Put::sent_by(&record, PEER));
    assert_eq!(verdict, Verdict::Stored);
    assert!(store.is_leased(&record.slot()).unwrap());
}
