//! Stores in container format 10, which is one file of redb.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kad_store::{Backend, Limits, MemoryBackend, RedbBackend, Store, StoreError, Table};
use redb::{Database, TableDefinition};

use super::{open, put, record, settle};

const RECORDS: u64 = 300;
const PAGE_BYTES: usize = 4096;

fn rows(backend: &impl Backend, table: Table) -> Vec<kad_store::Pair> {
    backend.range(table, &[]..&[u8::MAX; 74], 1025).unwrap()
}

/// Writes a file with small records. Returns its rows, and the open database.
fn write(path: &Path, format: u64) -> (Arc<MemoryBackend>, Database) {
    let memory = Arc::new(MemoryBackend::default());
    let mut store = Store::open(memory.clone(), Limits::default()).unwrap();
    for number in 0..RECORDS {
        store.put(put(&record(number, 100))).unwrap();
    }
    store.flush().unwrap();

    let database = Database::create(path).unwrap();
    let transaction = database.begin_write().unwrap();
    let about = TableDefinition::<&str, u64>::new("nautilus-kad about");
    for (name, number) in [("format", format), ("id", 7), ("version", 9)] {
        let mut about = transaction.open_table(about).unwrap();
        about.insert(name, number).unwrap();
    }
    let table = |name| transaction.open_table(TableDefinition::<&[u8], &[u8]>::new(name));
    table("extents").unwrap();
    for name in Table::ALL {
        let mut table = table(name.name()).unwrap();
        for (key, value) in rows(&memory, name) {
            if name != Table::Meta || key.is_ascii() {
                table.insert(&key[..], &value[..]).unwrap();
            }
        }
    }
    transaction.commit().unwrap();
    (memory, database)
}

/// A closed file, a copy of it that was not closed, and their rows.
fn closed_and_crashed(folder: &Path, format: u64) -> ([PathBuf; 2], Arc<MemoryBackend>) {
    let paths = ["closed", "crashed"].map(|name| folder.join(name));
    let (memory, _database) = write(&paths[0], format);
    fs::copy(&paths[0], &paths[1]).unwrap();
    (paths, memory)
}

#[test]
fn a_file_becomes_a_directory_with_the_same_rows_also_after_a_crash() {
    let folder = tempfile::tempdir().unwrap();
    let (paths, memory) = closed_and_crashed(folder.path(), 10);
    for path in paths {
        RedbBackend::precheck(&path).unwrap();
        assert!(path.is_file());
        drop(open(&path).unwrap());
        assert!(path.is_dir());

        let backend = RedbBackend::open(&path, &Default::default()).unwrap();
        for table in Table::ALL {
            assert!(rows(&backend, table) == rows(&memory, table), "{table:?}");
        }
    }
    assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 2);
}

#[test]
fn a_file_that_its_node_still_uses_is_not_migrated() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("records");
    let _running = write(&path, 10);
    assert!(matches!(open(&path), Err(StoreError::Locked { .. })));
}

#[test]
fn an_obsolete_format_is_refused_also_after_a_crash() {
    let folder = tempfile::tempdir().unwrap();
    let ([closed, crashed], _) = closed_and_crashed(folder.path(), 9);
    let before = fs::read(&closed).unwrap();
    for path in [&closed, &crashed] {
        for refused in [RedbBackend::precheck(path), open(path).map(drop)] {
            assert!(matches!(refused, Err(StoreError::ObsoleteFormat)));
        }
    }
    assert!(fs::read(&closed).unwrap() == before, "not one byte changed");
}

#[test]
fn a_file_with_a_zeroed_page_is_kept_and_all_its_records_are_known() {
    let folder = tempfile::tempdir().unwrap();
    let ([path, _], _) = closed_and_crashed(folder.path(), 10);
    let intact = fs::read(path).unwrap();
    let key = record(5, 100).key().to_bytes();
    let has_key = |page: &[u8]| page.windows(key.len()).any(|bytes| bytes == key);
    let pages = intact.chunks(PAGE_BYTES).enumerate();
    let pages = Vec::from_iter(pages.filter_map(|(number, page)| has_key(page).then_some(number)));
    assert!(pages.len() >= 3, "an entry, a body and a due time");

    for page in pages {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("records");
        let mut bytes = intact.clone();
        bytes[page * PAGE_BYTES..][..PAGE_BYTES].fill(0);
        fs::write(&path, &bytes).unwrap();

        let mut store = open(&path).unwrap();
        settle(&mut store);
        for number in 0..RECORDS {
            assert!(store.is_leased(&record(number, 100).slot()).unwrap());
        }
        assert!(fs::read(path.with_extension("damaged-1")).unwrap() == bytes);
    }
}
