//! The files of the embedded store are damaged, deleted, or away for a while.

use std::fs;
use std::path::{Path, PathBuf};

#[cfg(unix)]
use kad_core::ErrorChain;
use kad_core::cluster::scan::Position;
use kad_store::{RedbBackend, RedbConfig};
use kad_test_support::files::{copy_directory, files_below, flip_below, remove_directory};
use kad_test_support::noise;
use tempfile::TempDir;

use super::*;

const PAGE_BYTES: usize = 4096;

/// A closed store with leased and unleased records, small and large.
struct Files {
    folder: TempDir,
    records: Vec<Record>,
}

impl Files {
    fn with_records(count: u64) -> Self {
        let record = |number: u64| {
            let value = noise(number, if number.is_multiple_of(9) { 5000 } else { 100 });
            if number.is_multiple_of(3) {
                Record::immutable(&value, NOW + HOUR, &rules(), NOW).unwrap()
            } else {
                pair(1, &number.to_string(), 0, Some(&value), HOUR)
            }
        };
        let files = Self {
            folder: new_folder(),
            records: (0..count).map(record).collect(),
        };
        let mut store = files.open().unwrap();
        for (number, record) in files.records.iter().enumerate() {
            let put = if is_leased(number) {
                Put::leased(record, NOW)
            } else {
                Put::sent_by(record, PEER)
            };
            store.put(put).unwrap();
        }
        store.flush().unwrap();
        files
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn open(&self) -> Result<Store, StoreError> {
        let backend = RedbBackend::open(self.path("records"), &RedbConfig::default())?;
        let mut store = Store::open(backend, Limits::default())?;
        store.set_time(NOW);
        Ok(store)
    }

    /// The files of the database, relative to the folder, with their bytes.
    fn database(&self) -> Vec<(PathBuf, Vec<u8>)> {
        let read = |file: PathBuf| {
            let name = file.strip_prefix(self.folder.path()).unwrap().to_owned();
            (name, fs::read(file).unwrap())
        };
        files_below(&self.path("records"))
            .into_iter()
            .map(read)
            .collect()
    }

    fn copy(&self) -> Self {
        let copy = Self {
            folder: new_folder(),
            records: self.records.clone(),
        };
        copy_directory(self.folder.path(), copy.folder.path());
        copy
    }

    /// A copy in which one file has these bytes, or is missing.
    fn with_file(&self, name: &Path, bytes: Option<&[u8]>) -> Self {
        let copy = self.copy();
        let file = copy.folder.path().join(name);
        match bytes {
            Some(bytes) => fs::write(file, bytes).unwrap(),
            None => fs::remove_file(file).unwrap(),
        }
        copy
    }

    fn count_unreadable(&self, store: &Store) -> usize {
        let is_readable = |record: &&Record| match store.reader().get(&record.slot()) {
            Ok(stored) => {
                assert_eq!(stored.unwrap().raw.as_bytes(), record.as_bytes());
                true
            }
            Err(_) => false,
        };
        self.records.len() - self.records.iter().filter(is_readable).count()
    }

    /// Reads all records as a node does, restores those that the store has flagged, and checks that
    /// all records and leases are there. Returns the number of restored records.
    fn assert_heals(&self, mut store: Store) -> usize {
        self.count_unreadable(&store);
        // A commit that conflicts makes the store read its rows again.
        let mut settle = || {
            store.check_damage()?;
            store.expire(NOW, 1)?;
            store.check()
        };
        settle().or_else(|_| settle()).unwrap();
        let unreadable = self.count_unreadable(&store);
        store.check_damage().unwrap();

        let damaged = store.reader().damaged(None, usize::MAX);
        assert_eq!(damaged.len(), unreadable);
        for record in &self.records {
            if damaged.contains(&record.slot()) {
                assert_eq!(
                    store.put(Put::sent_by(record, PEER)).unwrap(),
                    Verdict::Stored
                );
            }
        }
        store.flush().unwrap();
        drop(store);

        let mut store = self.open().unwrap();
        assert_eq!(self.count_unreadable(&store), 0);
        assert_eq!(store.usage().records, self.records.len() as u64);
        for (number, record) in self.records.iter().enumerate() {
            assert_eq!(store.is_leased(&record.slot()).unwrap(), is_leased(number));
        }
        let due = store.reader().scan(&Scan::all(1024).due_by(NOW)).unwrap();
        assert_eq!(due.records.len(), self.records.len() / 2);
        let listed = store.reader().names(b"", &Position::START, 1024).unwrap();
        let pairs = self
            .records
            .iter()
            .filter(|it| it.kind() == kad_core::Kind::KeyValue);
        assert_eq!(listed.pairs.len(), pairs.count());
        unreadable
    }
}

/// In memory, the syncs of many copies take no time.
fn new_folder() -> TempDir {
    tempfile::tempdir_in("/dev/shm")
        .or_else(|_| tempfile::tempdir())
        .unwrap()
}

/// Whether a file has no copy: it has the node's own state, or describes the whole database.
fn is_essential(name: &Path) -> bool {
    !(1..=3).any(|tree| name.starts_with(format!("records/keyspaces/{tree}")))
}

const fn is_leased(number: usize) -> bool {
    number.is_multiple_of(2)
}

/// The offsets at which a file has the key of a record, which begins each of its rows. Neighbouring rows
/// may share its first bytes.
fn rows_of(record: &Record, file: &[u8]) -> Vec<usize> {
    let key = &record.key().to_bytes()[2..];
    let offsets = file.windows(key.len()).enumerate();
    Vec::from_iter(offsets.filter_map(|(offset, bytes)| (bytes == key).then_some(offset)))
}

#[test]
fn a_zeroed_page_costs_only_the_bodies_on_it_or_the_store_is_refused() {
    let files = Files::with_records(160);
    let mut salvaged = 0;
    for (name, intact) in files.database() {
        for start in (0..intact.len()).step_by(PAGE_BYTES) {
            let mut bytes = intact.clone();
            let end = intact.len().min(start + PAGE_BYTES);
            bytes[start..end].fill(0);
            let copy = files.with_file(&name, Some(&bytes));
            eprintln!("{} at {start}", name.display());

            let Ok(store) = copy.open() else {
                assert!(is_essential(&name));
                continue;
            };
            let restored = copy.assert_heals(store);
            // The end of a table file describes all its blocks.
            let is_among_rows = end + 4 * PAGE_BYTES < intact.len();
            assert!(!is_among_rows || restored <= 30, "{restored}");
            salvaged += usize::from(copy.path("records.damaged-1").exists());
        }
    }
    assert!(salvaged >= 20, "{salvaged}");
}

#[test]
fn a_missing_or_changed_file_loses_no_lease_and_no_other_file() {
    let files = Files::with_records(20);
    let tables = |folder: &Path| {
        let mut files = files_below(folder);
        files.retain(|file| file.parent().unwrap().ends_with("tables"));
        Vec::from_iter(files.iter().map(|file| fs::read(file).unwrap()))
    };
    for (name, intact) in files.database() {
        let is_table = name.parent().unwrap().ends_with("tables");
        let flips = (0..intact.len())
            .step_by(11)
            .filter(|_| !is_table)
            .map(|offset| {
                let mut bytes = intact.clone();
                bytes[offset] ^= 1;
                Some(bytes)
            });
        for bytes in flips.take(4).chain([None]) {
            let copy = files.with_file(&name, bytes.as_deref());
            eprintln!("{}: {bytes:?}", name.display());
            let before = tables(copy.folder.path());
            let opened = copy.open();
            let after = tables(copy.folder.path());
            assert!(before.iter().all(|table| after.contains(table)));
            match opened {
                Ok(store) => drop(copy.assert_heals(store)),
                Err(_) => assert!(is_essential(&name)),
            }
        }
    }
}

#[test]
fn a_lost_table_file_costs_only_its_own_bodies_and_brings_back_no_earlier_version() {
    let mut files = Files::with_records(20);
    let tables = |files: &Files| files_below(&files.path("records/keyspaces/2/tables"));
    let earlier = tables(&files);

    let changed = [
        pair(1, "1", 1, Some(b"newer"), HOUR),
        pair(1, "added", 0, Some(b"value"), HOUR),
    ];
    let mut store = files.open().unwrap();
    for record in &changed {
        commit(&mut store, Put::sent_by(record, PEER));
    }
    drop(store);
    let later = tables(&files)
        .into_iter()
        .find(|file| !earlier.contains(file));
    fs::remove_file(later.unwrap()).unwrap();

    files.records[1] = changed[0].clone();
    files.records.push(changed[1].clone());
    let mut store = files.open().unwrap();
    store.check_damage().unwrap();
    assert_eq!(store.reader().count_damaged(), 2);
    assert_eq!(files.count_unreadable(&store), 2);
}

#[test]
fn a_flipped_bit_in_the_key_of_any_row_loses_no_lease() {
    let files = Files::with_records(80);
    let mut flips = 0;
    for (name, intact) in files.database() {
        for (number, record) in files.records.iter().enumerate().take(10) {
            for offset in rows_of(record, &intact) {
                let mut bytes = intact.clone();
                bytes[offset + [0, 1, 7, 20, 29][number % 5]] ^= 0x80 >> (number % 3);
                let copy = files.with_file(&name, Some(&bytes));
                eprintln!("record {number} in {} at {offset}", name.display());
                copy.assert_heals(copy.open().unwrap());
                flips += 1;
            }
        }
    }
    assert!(flips >= 30, "{flips}");
}

#[test]
fn a_flipped_bit_in_a_value_costs_only_its_record() {
    let files = Files::with_records(80);
    for record in &files.records[1..9] {
        let copy = files.copy();
        assert_eq!(flip_below(copy.folder.path(), &record.value()), 1);
        assert_eq!(copy.assert_heals(copy.open().unwrap()), 1);
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc")]
#[cfg(unix)]
fn a_pack_that_fails_with_eio_or_is_absent_for_a_while_loses_nothing() {
    for has_eio in [true, false] {
        let files = Files::with_records(20);
        let pack = files.path("records.bodies/00000000");
        let mut store = files.open().unwrap();
        fs::rename(&pack, files.path("away")).unwrap();
        if has_eio {
            // No process maps its first pages, so they cannot be read.
            std::os::unix::fs::symlink("/proc/self/mem", &pack).unwrap();
        }
        assert_eq!(files.count_unreadable(&store), 3);
        assert_eq!(store.check_damage().unwrap().len(), 3);
        store.maintain().unwrap();
        drop(store);

        fs::rename(files.path("away"), &pack).unwrap();
        let mut store = files.open().unwrap();
        assert_eq!(files.count_unreadable(&store), 0);
        store.check_damage().unwrap();
        assert_eq!(store.reader().count_damaged(), 0);
    }
}

#[test]
fn a_store_fails_while_the_directory_of_its_packs_is_away() {
    let files = Files::with_records(20);
    let mut store = files.open().unwrap();
    store.maintain().unwrap();
    fs::rename(files.path("records.bodies"), files.path("away")).unwrap();

    let error = store.reader().get(&files.records[0].slot()).unwrap_err();
    assert!(matches!(error, StoreError::Io(_)), "{error:?}");
    assert!(store.needs_maintenance() && store.maintain().is_err());
    assert!(store.check().is_err());
    assert!(!files.path("records.bodies").exists());

    fs::rename(files.path("away"), files.path("records.bodies")).unwrap();
    assert_eq!(files.assert_heals(store), 0);
}

#[test]
#[cfg(unix)]
fn a_database_that_is_deleted_while_it_is_open_is_written_again() {
    let triggers: [fn(&mut Store); 3] = [
        |store| store.maintain().unwrap(),
        |store| store.check().unwrap(),
        |_| {},
    ];
    for (number, trigger) in triggers.into_iter().enumerate() {
        let files = Files::with_records(20);
        let mut store = files.open().unwrap();
        store.maintain().unwrap();
        remove_directory(&files.path("records"));

        assert!(store.needs_maintenance());
        trigger(&mut store);
        assert_eq!(files.path("records").exists(), number < 2);
        drop(store);
        assert_eq!(files.assert_heals(files.open().unwrap()), 0);
    }
}

#[test]
#[cfg(unix)]
fn a_journal_that_is_deleted_or_truncated_while_it_is_open_loses_nothing_in_a_crash() {
    for is_deleted in [true, false] {
        let files = Files::with_records(20);
        let mut store = files.open().unwrap();
        let added = ["one", "two"].map(|key| pair(1, key, 0, Some(b"value"), HOUR));
        commit(&mut store, Put::sent_by(&added[0], PEER));
        if is_deleted {
            fs::remove_file(files.path("records/0.jnl")).unwrap();
        } else {
            fs::write(files.path("records/0.jnl"), "").unwrap();
        }
        commit(&mut store, Put::sent_by(&added[1], PEER));

        let mut crashed = files.copy();
        crashed.records.extend(added);
        assert_eq!(crashed.count_unreadable(&crashed.open().unwrap()), 0);
    }
}

#[test]
#[cfg(unix)]
fn nothing_is_acknowledged_while_another_file_has_the_name_of_the_database() {
    let files = Files::with_records(20);
    let mut store = files.open().unwrap();
    fs::rename(files.path("records"), files.path("away")).unwrap();
    fs::write(files.path("records"), "a backup").unwrap();

    store.put(Put::new(&version(0))).unwrap();
    let error = ErrorChain(&store.flush().unwrap_err()).to_string();
    assert!(error.contains("was moved or replaced"), "{error}");
    assert_eq!(files.count_unreadable(&store), 0);
    assert_eq!(fs::read(files.path("records")).unwrap(), b"a backup");

    fs::remove_file(files.path("records")).unwrap();
    fs::rename(files.path("away"), files.path("records")).unwrap();
    assert_eq!(files.assert_heals(store), 0);
}
