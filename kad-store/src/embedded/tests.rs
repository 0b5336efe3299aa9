//! Disks that fail, are full, or cannot punch holes.

use std::sync::Arc;

use kad_core::replication::summary::Prefix;
use kad_core::{Duration, NetworkId, Parameters, Record, Rules, UnixTime, Verdict};

use super::header::Fields;
use super::staging::Staging;
use super::*;
use crate::{Limits, Put, Scan, Store};

const NOW: UnixTime = UnixTime::from_secs(1_800_000_000);

fn open(path: &Path) -> Arc<RedbBackend> {
    Arc::new(RedbBackend::open(path, &RedbConfig::default()).unwrap())
}

/// Fails each commit of the database while `is_full` returns true.
fn fill_disk(backend: &RedbBackend, is_full: impl Fn() -> bool + Send + 'static) {
    let fault = move || {
        if is_full() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    };
    *backend.database.fault.lock() = Some(Box::new(fault));
}

fn record(number: u64) -> Record {
    record_of(&number.to_be_bytes())
}

/// A record that takes 15 blocks.
fn large(number: u64) -> Record {
    record_of(&number.to_be_bytes().repeat(7500))
}

const LARGE_BYTES: u64 = 15 * 4096;

fn record_of(value: &[u8]) -> Record {
    let parameters = Parameters::default();
    let rules = Rules::new(NetworkId::new("unit", &parameters), &parameters);
    Record::immutable(value, NOW + Duration::from_secs(60), &rules, NOW).unwrap()
}

fn put(store: &mut Store, number: u64) -> Result<Verdict, StoreError> {
    let record = record(number);
    store.put(Put::new(&record))
}

fn holds(store: &Store, number: u64) -> bool {
    store
        .reader()
        .get(&record(number).slot())
        .unwrap()
        .is_some()
}

#[test]
fn a_full_disk_can_be_read_and_is_written_again_once_it_has_space() {
    let folder = tempfile::tempdir().unwrap();
    let backend = open(&folder.path().join("records"));
    let mut store = filled(backend.clone(), 0);
    let reader = store.reader();
    put(&mut store, 1).unwrap();
    store.flush().unwrap();
    for number in 2..5 {
        fill_disk(&backend, || true);
        put(&mut store, number).unwrap();
        let error = store.flush().unwrap_err();
        assert!(matches!(error, StoreError::Io(_)), "{error:?}");
        assert!(store.check().is_err(), "the disk is still full");
        assert!(reader.get(&record(1).slot()).unwrap().is_some(), "{number}");
        assert!(
            reader.get(&record(number).slot()).unwrap().is_none(),
            "it was refused"
        );
        fill_disk(&backend, || false);
        store.check().unwrap();
        put(&mut store, 100 + number).unwrap();
        store.flush().unwrap();
    }
    assert_eq!(store.usage().records, 4);
    assert_eq!(reader.scan(&Scan::all(100)).unwrap().records.len(), 4);
    assert_eq!(reader.fingerprint(Prefix::ALL.into()).unwrap().count, 4);
}

#[test]
fn a_failed_flush_drops_its_changes_and_keeps_earlier_ones() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("records");
    let backend = open(&path);
    let mut store = filled(backend.clone(), 0);
    put(&mut store, 1).unwrap();
    store.flush().unwrap();
    let usage = store.usage();
    put(&mut store, 2).unwrap();
    store.remove(&record(1).slot()).unwrap();
    fill_disk(&backend, || true);
    assert!(store.flush().is_err());
    assert_eq!(store.usage(), usage, "dropped changes are not counted");
    fill_disk(&backend, || false);
    store.flush().unwrap();
    assert!(holds(&store, 1) && !holds(&store, 2));
    drop((store, backend));

    let mut store = filled(open(&path), 0);
    assert!(holds(&store, 1) && !holds(&store, 2));
    assert_eq!(store.usage(), usage);
    put(&mut store, 3).unwrap();
    store.flush().unwrap();
    assert!(holds(&store, 3), "a repaired disk can be written");
}

#[test]
fn commits_go_on_after_the_engine_has_failed_to_write_a_table_file() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("records");
    let mut store = filled(open(&path), 0);
    let next_table = path.join("keyspaces/2/tables/1");
    std::fs::File::create_new(&next_table).unwrap();

    // Four times the size of a memtable. The opening after the failure deletes the file that is in the way.
    let records = (0..8000_u64).map(|number| record_of(&number.to_be_bytes().repeat(490)));
    for batch in Vec::from_iter(records).chunks(200) {
        for record in batch {
            store.put(Put::new(record)).unwrap();
        }
        store.flush().unwrap();
    }
    assert!(
        std::fs::read(&next_table)
            .ok()
            .is_none_or(|bytes| !bytes.is_empty())
    );
    drop(store);
    assert_eq!(filled(open(&path), 0).usage().records, 8000);
}

/// A store with the large records from 0 to `records`.
fn filled(backend: impl Backend, records: u64) -> Store {
    let mut store = Store::open(backend, Limits::default()).unwrap();
    for number in 0..records {
        store.put(Put::new(&large(number))).unwrap();
    }
    store.flush().unwrap();
    store
}

fn remove_large(store: &mut Store, numbers: impl Iterator<Item = u64>) -> Result<(), StoreError> {
    for number in numbers {
        assert!(store.remove(&large(number).slot())?);
    }
    store.flush()
}

fn assert_holds_large(store: &Store, numbers: impl Iterator<Item = u64>) {
    for record in numbers.map(large) {
        assert_eq!(
            store.reader().get(&record.slot()).unwrap().unwrap().raw,
            *record.as_raw()
        );
    }
}

/// The number of large records that the packs beside `path` have blocks for.
fn allocated_records(path: &Path) -> u64 {
    let files = std::fs::read_dir(path.with_extension("bodies")).unwrap();
    files
        .map(|file| allocated_bytes(&file.unwrap().path()))
        .sum::<u64>()
        / LARGE_BYTES
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: holes in files")]
fn removed_bodies_return_their_space_immediately() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("records");
    let backend = open(&path);
    let mut store = filled(backend.clone(), 40);
    let before = store.disk_bytes() - backend.writer().database_bytes;
    assert_eq!((allocated_records(&path), before / LARGE_BYTES), (40, 40));
    remove_large(&mut store, (0..40).step_by(2)).unwrap();
    let after = store.disk_bytes() - backend.writer().database_bytes;
    assert_eq!((allocated_records(&path), after / LARGE_BYTES), (20, 20));
    assert_holds_large(&store, (1..40).step_by(2));
    remove_large(&mut store, (1..40).step_by(2)).unwrap();
    let names = file_names(&directory_of(&path)).unwrap();
    assert!(
        matches!(&names[..], [marker] if marker.starts_with("store-")),
        "{names:?}"
    );
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: holes in files")]
fn a_large_scattered_removal_defers_freeing_to_maintenance_and_rewrites_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("records");
    let mut store = Store::open(
        RedbBackend::open(&path, &RedbConfig::default()).unwrap(),
        Limits::default(),
    )
    .unwrap();
    // A commit writes its bodies in the order of their slots.
    let mut numbers = Vec::from_iter(0..300);
    numbers.sort_by_cached_key(|&number| large(number).slot());
    for &number in &numbers {
        store.put(Put::new(&large(number))).unwrap();
    }
    store.flush().unwrap();
    let runs = numbers.chunks(3);
    remove_large(&mut store, runs.clone().flat_map(|run| [run[0], run[1]])).unwrap();
    assert_eq!(allocated_records(&path), 300 - 2 * 64);
    store.maintain().unwrap();
    assert_eq!(allocated_records(&path), 100);
    assert!(path.with_extension("bodies").join("00000000").exists());
    assert_holds_large(&store, runs.map(|run| run[2]));
}

#[test]
fn without_holes_a_pack_is_compacted_once_it_is_mostly_garbage() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("records");
    let backend = RedbBackend::open(&path, &RedbConfig::default()).unwrap();
    backend.writer().packs.has_holes = false;
    let mut store = filled(backend, 60);
    remove_large(&mut store, 0..25).unwrap();
    store.maintain().unwrap();
    assert_eq!(
        allocated_records(&path),
        60,
        "no body is rewritten for little gain"
    );
    remove_large(&mut store, 25..50).unwrap();
    store.maintain().unwrap();
    assert_eq!(allocated_records(&path), 10);
    assert_holds_large(&store, 50..60);
    remove_large(&mut store, 50..60).unwrap();
    assert_eq!(allocated_records(&path), 0);
}

#[test]
fn a_compaction_leaves_the_bodies_that_it_cannot_read() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("records");
    let backend = RedbBackend::open(&path, &RedbConfig::default()).unwrap();
    backend.writer().packs.has_holes = false;
    let mut store = filled(backend, 60);
    remove_large(&mut store, 0..50).unwrap();

    // For a moment the pack ends early, as during a restore.
    let pack = path.with_extension("bodies").join("00000000");
    let bytes = std::fs::read(&pack).unwrap();
    std::fs::write(&pack, &bytes[..bytes.len() / 2]).unwrap();
    for _ in 0..3 {
        store.maintain().unwrap();
    }
    assert!(!store.needs_maintenance(), "it does not try forever");
    std::fs::write(&pack, bytes).unwrap();
    assert_holds_large(&store, 50..60);
}

#[test]
#[cfg(unix)]
fn a_deleted_pack_is_not_appended_to_and_its_records_are_reported_as_damaged() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("records");
    let open = || RedbBackend::open(&path, &RedbConfig::default()).unwrap();
    let mut store = filled(open(), 5);
    std::fs::remove_file(path.with_extension("bodies").join("00000000")).unwrap();
    store.put(Put::new(&large(5))).unwrap();
    store.flush().unwrap();
    drop(store);

    let mut store = filled(open(), 0);
    let mut lost: Vec<_> = (0..5).map(|number| large(number).slot()).collect();
    let mut damaged = store.scrub().unwrap().damaged;
    lost.sort();
    damaged.sort();
    assert_eq!(damaged, lost);
    assert!(store.reader().get(&large(5).slot()).unwrap().is_some());
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: holes in files")]
fn opening_frees_the_garbage_of_a_crash() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("records");
    let open = || RedbBackend::open(&path, &RedbConfig::default()).unwrap();
    let backend = Arc::new(open());
    // The process ends before it has punched holes, and after it has written bodies without their
    // transaction.
    backend.writer().packs.has_holes = false;
    let mut store = filled(backend.clone(), 20);
    remove_large(&mut store, 5..15).unwrap();
    backend
        .writer()
        .packs
        .append(&[large(99).as_bytes(); 3])
        .unwrap();
    std::fs::write(
        path.with_extension("bodies").join("00000007"),
        large(99).as_bytes(),
    )
    .unwrap();
    drop((store, backend));
    assert_eq!(allocated_records(&path), 24);
    let store = filled(open(), 0);
    assert_eq!(allocated_records(&path), 10);
    assert_holds_large(&store, (0..5).chain(15..20));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: holes in files")]
fn on_a_full_disk_a_failed_put_leaves_no_garbage_and_a_removal_succeeds() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("records");
    let backend = open(&path);
    let mut store = filled(backend.clone(), 10);
    let pack = path.with_extension("bodies").join("00000000");
    fill_disk(&backend, move || allocated_bytes(&pack) >= 10 * LARGE_BYTES);
    store.put(Put::new(&large(10))).unwrap();
    assert!(matches!(store.flush(), Err(StoreError::Io(error)) if is_full(&error)));
    assert_eq!(allocated_records(&path), 10);
    remove_large(&mut store, 0..4).unwrap();
    assert_eq!((allocated_records(&path), store.usage().records), (6, 6));
    assert_holds_large(&store, 4..10);
}

#[test]
fn a_missing_or_truncated_pack_damages_only_its_own_records() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("records");
    let open = || RedbBackend::open(&path, &RedbConfig::default()).unwrap();
    // Each run appends to a pack of its own.
    for records in 1..=3 {
        filled(open(), records);
    }
    let pack = |name| path.with_extension("bodies").join(name);
    std::fs::write(pack("00000000"), "cut").unwrap();
    std::fs::remove_file(pack("00000002")).unwrap();
    let mut store = filled(open(), 0);
    assert_eq!(store.reader().scan(&Scan::all(9)).unwrap().damaged.len(), 2);
    assert!(store.remove_damaged(&large(0).slot()).unwrap());
    assert_eq!(store.put(Put::new(&large(2))).unwrap(), Verdict::Stored);
    store.flush().unwrap();
    assert_holds_large(&store, 1..3);
}

#[test]
fn an_idle_database_shrinks_after_its_small_records_were_removed() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("records");
    let mut store = filled(RedbBackend::open(&path, &RedbConfig::default()).unwrap(), 1);
    let records =
        Vec::from_iter((0..3000_u64).map(|number| record_of(&number.to_be_bytes().repeat(450))));
    for record in &records {
        store.put(Put::new(record)).unwrap();
    }
    store.flush().unwrap();
    store.maintain().unwrap();
    let full = store.disk_bytes();
    for record in &records[10..] {
        store.remove(&record.slot()).unwrap();
    }
    store.flush().unwrap();
    while store.needs_maintenance() {
        store.maintain().unwrap();
    }
    assert!(
        store.disk_bytes() < full / 10,
        "{} of {full} bytes",
        store.disk_bytes()
    );
    assert_eq!(
        store.reader().scan(&Scan::all(99)).unwrap().records.len(),
        11
    );
    remove_large(&mut store, 0..1).unwrap();
}

#[test]
fn a_crash_at_any_step_of_a_replacement_leaves_a_whole_database() {
    for steps in 0..4 {
        let folder = tempfile::tempdir().unwrap();
        let [path, new, old] =
            ["records", "records.new", "records.old"].map(|name| folder.path().join(name));
        filled(open(&path), 3);

        // A finished copy is put back to where it was built.
        let backend = open(&path);
        let id = backend.database.id;
        let fields = Fields { id, commits: 0 };
        let staging = Staging::new(&folder.path().join("copy")).unwrap();
        let copy =
            |rows: &database::Snapshot<'_>| staging.build(fields, |to| salvage::copy(rows, to));
        backend.database.read(copy).unwrap();
        staging.install(None, None).unwrap();
        drop(backend);
        std::fs::rename(folder.path().join("copy"), &new).unwrap();
        match steps {
            0 => std::fs::write(new.join("header"), "").unwrap(),
            1 => {}
            _ => std::fs::rename(&path, &old).unwrap(),
        }
        if steps == 3 {
            std::fs::rename(&new, &path).unwrap();
        }

        RedbBackend::precheck(&path).unwrap();
        assert_holds_large(&filled(open(&path), 0), 0..3);
        assert!(!new.exists() && !old.exists(), "{steps}");
    }
}
