//! Failures specific to a file-backed store: access, files that are not stores, and damage.

mod from_10;
mod halves;

use std::path::Path;

use kad_core::replication::summary::Prefix;
use kad_core::{Duration, NetworkId, Parameters, Record, Rules, UnixTime};
use kad_store::{Limits, Put, Reader, RedbBackend, RedbConfig, Scan, Store, StoreError};
use kad_test_support::files::{copy_directory, files_below, flip_below};
use kad_test_support::observed::damage;
use redb::TableDefinition;

const NOW: UnixTime = UnixTime::from_secs(1_800_000_000);

fn open(path: &Path) -> Result<Store, StoreError> {
    let mut config = RedbConfig::default();
    config.cache_bytes = 1 << 20;
    open_with(path, &config)
}

fn open_with(path: &Path, config: &RedbConfig) -> Result<Store, StoreError> {
    Store::open(RedbBackend::open(path, config)?, Limits::default())
}

fn record(number: u64, size: usize) -> Record {
    let parameters = Parameters::default();
    let rules = Rules::new(NetworkId::new("redb", &parameters), &parameters);
    let mut value = vec![0; size.max(8)];
    value[..8].copy_from_slice(&number.to_be_bytes());
    Record::immutable(&value, NOW + Duration::from_secs(3600), &rules, NOW).unwrap()
}

fn put(record: &Record) -> Put<'_> {
    Put::leased(record, NOW)
}

/// Lets a store notice that its database was rebuilt, which fails its next commit.
fn settle(store: &mut Store) {
    store.check().or_else(|_| store.check()).unwrap();
}

/// The bytes of all files in a folder.
fn size_of(folder: &Path) -> u64 {
    let files = files_below(folder).into_iter();
    files.map(|file| file.metadata().unwrap().len()).sum()
}

#[test]
fn a_second_open_reports_that_the_store_is_in_use() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("records.redb");
    let first = open(&path).unwrap();
    let second = open(&path).unwrap_err();
    assert!(
        matches!(&second, StoreError::Locked { path: other } if *other == path),
        "{second:?}"
    );
    assert!(
        second.to_string().ends_with("is in use by another node"),
        "{second}"
    );
    drop(first);
    open(&path).unwrap();
}

#[test]
fn a_file_that_is_not_a_database_is_left_unchanged() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("thesis.txt");
    for text in ["x", "Chapter 1", &"Chapter 2. ".repeat(10_000)] {
        std::fs::write(&path, text).unwrap();
        let error = open(&path).unwrap_err();
        assert!(matches!(error, StoreError::Foreign { .. }), "{error:?}");
        assert_eq!(std::fs::read(&path).unwrap(), text.as_bytes());
    }
}

#[test]
fn a_database_of_another_application_is_left_unchanged() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("bookkeeping.redb");
    let database = redb::Database::create(&path).unwrap();
    let transaction = database.begin_write().unwrap();
    transaction
        .open_table(TableDefinition::<&str, u64>::new("accounts"))
        .unwrap()
        .insert("rent", 900)
        .unwrap();
    transaction.commit().unwrap();
    drop(database);
    let before = std::fs::read(&path).unwrap();
    let error = open(&path).unwrap_err();
    assert!(matches!(error, StoreError::Foreign { .. }), "{error:?}");
    assert!(
        std::fs::read(&path).unwrap() == before,
        "not one byte changed"
    );
}

#[test]
fn a_directory_of_another_application_is_left_unchanged() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("thesis.txt"), "Chapter 1").unwrap();
    let error = open(folder.path()).unwrap_err();
    assert!(matches!(error, StoreError::Foreign { .. }), "{error:?}");
    assert_eq!(files_below(folder.path()).len(), 1);
}

#[test]
fn an_empty_file_becomes_a_store_without_leaving_other_files() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("records.redb");
    std::fs::write(&path, "").unwrap();
    drop(open(&path).unwrap());
    let names: Vec<_> = std::fs::read_dir(&folder)
        .unwrap()
        .map(|entry| entry.unwrap().file_name())
        .collect();
    assert_eq!(names, ["records.redb"]);
    let nowhere = open(&folder.path().join("no such folder/records.redb")).unwrap_err();
    assert!(matches!(nowhere, StoreError::Io(_)), "{nowhere:?}");
}

#[test]
fn only_one_of_many_concurrent_opens_succeeds() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("records.redb");
    let stores: Vec<_> = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..8).map(|_| scope.spawn(|| open(&path))).collect();
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap())
            .collect()
    });
    let opened = stores.iter().filter(|store| store.is_ok()).count();
    assert_eq!(opened, 1, "{stores:?}");
    for error in stores.iter().filter_map(|store| store.as_ref().err()) {
        assert!(matches!(error, StoreError::Locked { .. }), "{error:?}");
    }
}

#[test]
fn a_check_on_opening_notices_a_damaged_block() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("records.redb");
    let record = record(7_777_777_777, 1000);
    let mut store = open(&path).unwrap();
    store.put(put(&record)).unwrap();
    store.flush().unwrap();
    drop(store);

    let mut check = RedbConfig::default();
    check.check_on_open = true;
    drop(open_with(&path, &check).unwrap());
    assert_eq!(flip_below(&path, &record.as_bytes()[..12]), 1);
    let error = open_with(&path, &check).unwrap_err();
    assert!(matches!(error, StoreError::Corrupt { .. }), "{error:?}");
}

/// An open store with three commits of one record each, and the bytes of these commits in its journal.
fn with_three_commits(path: &Path) -> (Store, [Vec<u8>; 3]) {
    let mut store = open(path).unwrap();
    let mut length = 0;
    let commits = [0, 1, 2].map(|number| {
        store.put(put(&record(number, 600))).unwrap();
        store.flush().unwrap();
        let journal = std::fs::read(path.join("0.jnl")).unwrap();
        journal[std::mem::replace(&mut length, journal.len())..].to_vec()
    });
    (store, commits)
}

/// Opens a copy of an open store with these journals. Returns the number of its records, or `None` if it
/// is refused. A refusal must not change a journal that has an intact commit.
fn open_after_crash(path: &Path, journals: &[&[u8]]) -> Option<u64> {
    let crashed = tempfile::tempdir().unwrap();
    let copy = crashed.path().join("records.redb");
    copy_directory(path, &copy);
    let file = |number: usize| copy.join(format!("{number}.jnl"));
    std::fs::remove_file(file(0)).unwrap();
    for (number, journal) in journals.iter().enumerate() {
        std::fs::write(file(number), journal).unwrap();
    }

    match open(&copy) {
        Ok(store) => return Some(store.usage().records),
        Err(error) => assert!(matches!(error, StoreError::Corrupt { .. }), "{error}"),
    }
    for (number, journal) in journals.iter().enumerate() {
        assert!(journal.len() < 1500 || std::fs::read(file(number)).unwrap() == *journal);
    }
    None
}

#[test]
fn damage_to_the_journal_of_a_crashed_store_is_refused_or_loses_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("records.redb");
    let (_store, commits) = with_three_commits(&path);
    let journal = commits.concat();
    assert_eq!(open_after_crash(&path, &[&journal]), Some(3));
    assert_eq!(open_after_crash(&path, &[]), None);

    for offset in (0..journal.len()).step_by(97) {
        assert_eq!(open_after_crash(&path, &[&journal[..offset]]), None);
        let mut flipped = journal.clone();
        flipped[offset] ^= 1 << (offset % 8);
        let records = open_after_crash(&path, &[&flipped]);
        assert!(matches!(records, None | Some(3)), "{offset}");
    }
}

#[test]
fn damage_to_an_earlier_journal_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("records.redb");
    let (_store, commits) = with_three_commits(&path);
    let earlier = commits[..2].concat();
    assert_eq!(open_after_crash(&path, &[&earlier, &commits[2]]), Some(3));

    assert_eq!(open_after_crash(&path, &[&commits[0], &commits[2]]), None);
    assert_eq!(open_after_crash(&path, &[&commits[2]]), None);
    let zeroed = vec![0; earlier.len()];
    assert_eq!(open_after_crash(&path, &[&zeroed, &commits[2]]), None);
    for offset in [0, commits[0].len()] {
        let mut flipped = earlier.clone();
        flipped[offset] ^= 1;
        assert_eq!(open_after_crash(&path, &[&flipped, &commits[2]]), None);
    }
}

#[test]
fn damage_before_the_last_commit_is_refused_although_the_header_lags() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("records.redb");
    drop(open(&path).unwrap());
    let header = std::fs::read(path.join("header")).unwrap();
    let (_store, commits) = with_three_commits(&path);
    std::fs::write(path.join("header"), header).unwrap();

    let journal = commits.concat();
    assert_eq!(open_after_crash(&path, &[&journal]), Some(3));
    for offset in (0..journal.len() - commits[2].len()).step_by(97) {
        let mut flipped = journal.clone();
        flipped[offset] ^= 1 << (offset % 8);
        let records = open_after_crash(&path, &[&flipped]);
        assert!(matches!(records, None | Some(3)), "{offset}");
    }
}

#[test]
fn a_commit_that_a_power_failure_has_torn_is_dropped() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("records.redb");
    let (_store, commits) = with_three_commits(&path);
    let mut with_hole = commits[2].clone();
    with_hole[400..500].fill(0xff);
    for torn in [&commits[2][..100], &with_hole] {
        let journal = [&commits.concat(), torn].concat();
        assert_eq!(open_after_crash(&path, &[&journal]), Some(3));
    }
}

#[test]
fn a_file_of_another_program_among_the_tables_is_named_and_costs_no_record() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("records.redb");
    drop(with_three_commits(&path));
    let stray = path.join("keyspaces/2/tables/.0.Xa3f9Q");
    std::fs::write(&stray, "").unwrap();
    assert!(matches!(open(&path), Err(StoreError::Foreign { path }) if path == stray));

    std::fs::remove_file(stray).unwrap();
    std::fs::remove_file(path.join("lock")).unwrap();
    let store = open(&path).unwrap();
    assert_eq!(store.reader().scan(&Scan::all(9)).unwrap().records.len(), 3);
}

#[test]
#[cfg(unix)]
fn a_database_behind_a_link_is_rebuilt_on_its_own_disk() {
    let folder = tempfile::tempdir().unwrap();
    let [link, disk] = ["records.redb", "disk"].map(|name| folder.path().join(name));
    std::fs::create_dir(&disk).unwrap();
    std::os::unix::fs::symlink("disk/records", &link).unwrap();
    drop(with_three_commits(&link));
    assert_eq!(flip_below(&disk, record(1, 600).as_bytes()), 1);

    let store = open(&link).unwrap();
    assert_eq!(store.reader().scan(&Scan::all(9)).unwrap().damaged.len(), 1);
    assert!(link.is_symlink() && disk.join("records.damaged-1").is_dir());
}

#[test]
fn a_damaged_record_is_reported_skipped_and_healed() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("records.redb");
    let damaged_record = record(1, 50);
    let well = record(2, 50);
    let mut store = open(&path).unwrap();
    store.put(put(&damaged_record)).unwrap();
    store.put(put(&well)).unwrap();
    store.flush().unwrap();
    let usage = store.usage();
    drop(store);
    let backend = RedbBackend::open(&path, &RedbConfig::default()).unwrap();
    damage(&backend, damaged_record.key());
    drop(backend);

    let mut store = open(&path).unwrap();
    let error = store.reader().get(&damaged_record.slot()).unwrap_err();
    assert!(matches!(error, StoreError::Corrupt { .. }), "{error:?}");
    let page = store.reader().scan(&Scan::all(10)).unwrap();
    assert_eq!((page.records.len(), page.next), (1, None));
    assert_eq!(page.damaged, [damaged_record.slot()]);
    assert_eq!(page.records[0].slot, well.slot());
    assert_eq!(
        store.put(put(&damaged_record)).unwrap(),
        kad_core::Verdict::Stored
    );
    store.flush().unwrap();
    assert_eq!(
        store
            .reader()
            .get(&damaged_record.slot())
            .unwrap()
            .unwrap()
            .raw,
        *damaged_record.as_raw()
    );
    assert_eq!(store.usage(), usage, "healing counts nothing twice");
}

#[test]
fn a_record_with_one_flipped_bit_can_be_removed_from_the_store_and_its_index() {
    for size in [50, 3000, 60_000] {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("records.redb");
        let damaged_record = record(7_777_777_777 + size as u64, size);
        let well = record(1, size);
        let mut store = open(&path).unwrap();
        store.put(put(&damaged_record)).unwrap();
        store.put(Put::new(&well)).unwrap();
        store.flush().unwrap();
        drop(store);
        assert!(
            flip_below(folder.path(), &damaged_record.as_bytes()[..12]) > 0,
            "its bytes lie in the file"
        );

        let mut store = open(&path).unwrap();
        let reader = store.reader();
        let of_key = Prefix::new(damaged_record.key().to_limbs()[0], 64);
        let indexed = |reader: &Reader| {
            let due = reader.scan(&Scan::all(1000).due_by(NOW)).unwrap();
            (
                reader.fingerprint(of_key.into()).unwrap().count,
                due.damaged.contains(&damaged_record.slot()),
            )
        };
        assert_eq!(
            indexed(&reader),
            (1, true),
            "the mark of a damaged record, {size} bytes"
        );
        assert!(matches!(
            reader.get(&damaged_record.slot()),
            Err(StoreError::Corrupt { .. })
        ));
        let before = store.usage();
        assert!(
            !store.remove_damaged(&well.slot()).unwrap(),
            "an intact record stays"
        );
        assert!(store.remove_damaged(&damaged_record.slot()).unwrap());
        assert!(
            !store.remove_damaged(&damaged_record.slot()).unwrap(),
            "it is gone"
        );
        store.flush().unwrap();
        assert_eq!(indexed(&reader), (0, false));
        assert!(reader.get(&damaged_record.slot()).unwrap().is_none());
        assert_eq!(store.usage().records, before.records - 1);
        assert_eq!(
            store.expire(damaged_record.expiry(), usize::MAX).unwrap() as u64,
            before.records - 1
        );
        store.flush().unwrap();
    }
}

#[test]
fn a_record_that_was_stored_again_meanwhile_is_not_discarded() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("records.redb");
    let record = record(8_888_888_888, 50);
    let mut store = open(&path).unwrap();
    store.put(put(&record)).unwrap();
    store.flush().unwrap();
    drop(store);
    assert!(flip_below(&path, &record.as_bytes()[..12]) > 0);
    let mut store = open(&path).unwrap();
    assert!(store.reader().get(&record.slot()).is_err());
    store.put(put(&record)).unwrap();
    assert!(
        !store.remove_damaged(&record.slot()).unwrap(),
        "not flushed yet"
    );
    store.flush().unwrap();
    assert!(!store.remove_damaged(&record.slot()).unwrap());
    assert!(store.reader().get(&record.slot()).unwrap().is_some());
}

#[test]
fn a_reader_that_outlives_its_store_gets_an_error() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("records.redb");
    let mut store = open(&path).unwrap();
    store.put(put(&record(1, 50))).unwrap();
    store.flush().unwrap();
    let reader = store.reader();
    drop(store);
    assert!(matches!(
        reader.get(&record(1, 50).slot()),
        Err(StoreError::Closed)
    ));
    assert!(matches!(
        reader.scan(&Scan::all(1)),
        Err(StoreError::Closed)
    ));
    let again = open(&path).unwrap();
    assert!(
        again.reader().get(&record(1, 50).slot()).unwrap().is_some(),
        "the old reader does not lock it"
    );
}

#[test]
fn a_new_due_time_does_not_write_the_value_again() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("records.redb");
    let mut store = open(&path).unwrap();
    let records: Vec<_> = (0..64).map(|number| record(number, 60_000)).collect();
    for record in &records {
        store.put(put(record)).unwrap();
    }
    store.flush().unwrap();
    let before = size_of(folder.path());
    for turn in 1..20 {
        for record in &records {
            store
                .put(Put::leased(record, NOW + Duration::from_secs(turn)))
                .unwrap();
        }
        store.flush().unwrap();
    }
    let after = size_of(folder.path());
    assert!(after < before + (1 << 20), "from {before} to {after} bytes");
}

#[test]
fn the_database_stays_small_while_records_come_and_go() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("records.redb");
    let mut store = open(&path).unwrap();
    let mut sizes = Vec::new();
    for turn in 0..24u64 {
        for number in 0..400 {
            store.put(put(&record(turn * 400 + number, 3900))).unwrap();
            if turn > 0 {
                assert!(
                    store
                        .remove(&record((turn - 1) * 400 + number, 3900).slot())
                        .unwrap()
                );
            }
            if number % 50 == 49 {
                store.flush().unwrap();
            }
        }
        while store.needs_maintenance() {
            store.maintain().unwrap();
        }
        sizes.push(store.disk_bytes());
    }
    // The records of all turns take 40 MB.
    assert!(sizes.iter().all(|size| *size < 12 << 20), "{sizes:?}");
}
