//! The files of the embedded store are damaged, deleted, or away for a while.

use std::fs;
use std::path::PathBuf;

#[cfg(unix)]
use kad_core::ErrorChain;
use kad_store::{RedbBackend, RedbConfig};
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
            folder: tempfile::tempdir().unwrap(),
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

    /// A copy whose database has these bytes.
    fn with_database(&self, bytes: &[u8]) -> Self {
        let copy = Self {
            folder: tempfile::tempdir().unwrap(),
            records: self.records.clone(),
        };
        fs::write(copy.path("records"), bytes).unwrap();
        fs::create_dir(copy.path("records.bodies")).unwrap();
        for file in fs::read_dir(self.path("records.bodies")).unwrap() {
            let file = file.unwrap();
            fs::copy(
                file.path(),
                copy.path("records.bodies").join(file.file_name()),
            )
            .unwrap();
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
        unreadable
    }
}

const fn is_leased(number: usize) -> bool {
    number.is_multiple_of(2)
}

/// The offsets at which a file has the key of a record, which begins each of its rows.
fn rows_of(record: &Record, file: &[u8]) -> Vec<usize> {
    let key = record.key().to_bytes();
    let offsets = file.windows(key.len()).enumerate();
    Vec::from_iter(offsets.filter_map(|(offset, bytes)| (bytes == key).then_some(offset)))
}

#[test]
fn a_zeroed_page_costs_only_the_bodies_on_it_or_the_store_is_refused() {
    let files = Files::with_records(160);
    let intact = fs::read(files.path("records")).unwrap();
    let mut salvaged = 0;
    let mut refused = 0;
    for (number, page) in intact.chunks(PAGE_BYTES).enumerate() {
        if page.iter().all(|byte| *byte == 0) {
            continue;
        }
        let mut bytes = intact.clone();
        bytes[number * PAGE_BYTES..][..PAGE_BYTES].fill(0);
        let copy = files.with_database(&bytes);
        eprintln!("page {number}");

        let Ok(store) = copy.open() else {
            refused += 1;
            continue;
        };
        copy.assert_heals(store);
        salvaged += usize::from(copy.path("records.damaged-1").exists());
    }
    // Only the header, the lists of tables and of free pages, and the node's own state have no copy.
    assert!(salvaged >= 20 && refused <= 8, "{salvaged}, {refused}");
}

#[test]
fn a_flipped_bit_in_the_key_of_any_row_loses_no_lease() {
    let files = Files::with_records(80);
    let intact = fs::read(files.path("records")).unwrap();
    for (number, record) in files.records.iter().enumerate().take(10) {
        for offset in rows_of(record, &intact) {
            // The first bytes break the order of the rows, and the others do not.
            let mut bytes = intact.clone();
            bytes[offset + [0, 1, 7, 20, 32][number % 5]] ^= 0x80 >> (number % 3);
            let copy = files.with_database(&bytes);
            eprintln!("record {number} at {offset}");
            copy.assert_heals(copy.open().unwrap());
        }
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
        fs::remove_file(files.path("records")).unwrap();

        assert!(store.needs_maintenance());
        trigger(&mut store);
        assert_eq!(files.path("records").exists(), number < 2);
        drop(store);
        assert_eq!(files.assert_heals(files.open().unwrap()), 0);
    }
}

#[test]
#[cfg(unix)]
fn a_database_that_is_truncated_while_it_is_open_acknowledges_nothing_and_hides_no_loss() {
    for tenths in [0, 3, 9] {
        let files = Files::with_records(600);
        let mut store = files.open().unwrap();
        store.maintain().unwrap();
        let file = fs::File::options().write(true).open(files.path("records"));
        let file = file.unwrap();
        let length = file.metadata().unwrap().len();
        file.set_len(length * tenths / 10).unwrap();

        assert!(store.needs_maintenance());
        let record = pair(1, "new", 0, Some(b"value"), HOUR);
        let put = store.put(Put::sent_by(&record, PEER));
        let error = put.and_then(|_| store.flush()).unwrap_err();
        assert!(ErrorChain(&error).to_string().contains("truncated"));
        drop(store);
        if let Ok(store) = files.open() {
            files.assert_heals(store);
        }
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

    fs::rename(files.path("away"), files.path("records")).unwrap();
    assert_eq!(files.assert_heals(store), 0);
}
