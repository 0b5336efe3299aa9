//! A database without its directory of packs, and a directory without its database.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use kad_store::{RedbBackend, StoreError};
use kad_test_support::files::{self, copy_directory};
use tempfile::TempDir;

use super::{open, put, record};

const LARGE: usize = 60_000;

/// A closed store with one small record.
struct Halves {
    folder: TempDir,
    database: PathBuf,
    directory: PathBuf,
}

impl Halves {
    fn without_packs() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let halves = Self {
            database: folder.path().join("records.redb"),
            directory: folder.path().join("records.redb.bodies"),
            folder,
        };
        halves.add(50);
        halves
    }

    fn with_pack() -> Self {
        let halves = Self::without_packs();
        halves.add(LARGE);
        halves
    }

    fn add(&self, size: usize) {
        let mut store = open(&self.database).unwrap();
        store.put(put(&record(1, size))).unwrap();
        store.flush().unwrap();
    }

    fn marker(&self) -> Option<PathBuf> {
        let mut paths = files_below(self.folder.path()).into_keys();
        paths.find(|path| {
            path.file_name()
                .unwrap()
                .to_str()
                .unwrap()
                .starts_with("store-")
        })
    }

    fn take_directory_of(&self, other: &Self) {
        if self.directory.exists() {
            fs::remove_dir_all(&self.directory).unwrap();
        }
        fs::rename(&other.directory, &self.directory).unwrap();
    }

    /// The error of an opening, which must change no pack.
    #[track_caller]
    fn refusal(&self) -> StoreError {
        let before = files_below(&self.directory);
        let early = RedbBackend::precheck(&self.database).unwrap_err();
        let error = open(&self.database).unwrap_err();
        assert_eq!(early.to_string(), error.to_string());
        assert!(files_below(&self.directory) == before, "files changed");
        error
    }

    #[track_caller]
    fn assert_intact(&self) {
        RedbBackend::precheck(&self.database).unwrap();
        let store = open(&self.database).unwrap();
        for size in [50, LARGE] {
            let found = store.reader().get(&record(1, size).slot());
            assert!(found.unwrap().is_some(), "{size} bytes");
        }
    }
}

/// The content of each file.
fn files_below(folder: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = files::files_below(folder).into_iter();
    paths
        .map(|path| (path.clone(), fs::read(path).unwrap()))
        .collect()
}

#[test]
fn packs_without_their_database_are_refused_until_it_is_back() {
    let halves = Halves::with_pack();
    let away = halves.folder.path().join("away");
    fs::rename(&halves.database, &away).unwrap();
    assert!(matches!(
        halves.refusal(),
        StoreError::MissingDatabase { .. }
    ));
    fs::write(&halves.database, "").unwrap();
    assert!(matches!(
        halves.refusal(),
        StoreError::MissingDatabase { .. }
    ));
    fs::remove_file(&halves.database).unwrap();
    fs::rename(&away, &halves.database).unwrap();
    halves.assert_intact();
}

#[test]
fn a_database_without_its_packs_is_refused_until_they_are_back() {
    let halves = Halves::with_pack();
    let away = halves.folder.path().join("away");
    fs::rename(&halves.directory, &away).unwrap();
    assert!(matches!(halves.refusal(), StoreError::MissingBodies { .. }));
    // An unused mount point.
    fs::create_dir(&halves.directory).unwrap();
    assert!(matches!(halves.refusal(), StoreError::MissingBodies { .. }));
    fs::remove_dir(&halves.directory).unwrap();
    fs::rename(&away, &halves.directory).unwrap();
    halves.assert_intact();
}

#[test]
fn a_database_that_was_not_closed_is_refused_without_its_packs() {
    let halves = Halves::without_packs();
    let crashed = halves.folder.path().join("crashed.redb");
    let mut store = open(&halves.database).unwrap();
    store.put(put(&record(1, LARGE))).unwrap();
    store.flush().unwrap();
    copy_directory(&halves.database, &crashed);
    drop(store);
    let error = open(&crashed).unwrap_err();
    assert!(matches!(error, StoreError::MissingBodies { .. }), "{error}");
    fs::remove_dir_all(&halves.database).unwrap();
    fs::rename(&crashed, &halves.database).unwrap();
    halves.assert_intact();
}

#[test]
fn the_packs_of_another_store_are_refused() {
    for halves in [Halves::with_pack(), Halves::without_packs()] {
        halves.take_directory_of(&Halves::with_pack());
        assert!(matches!(halves.refusal(), StoreError::ForeignBodies { .. }));
        // Packs without a marker may belong to any store.
        fs::remove_file(halves.marker().unwrap()).unwrap();
        assert!(matches!(halves.refusal(), StoreError::ForeignBodies { .. }));
    }
}

#[test]
fn creating_the_marker_named_in_the_error_discards_only_large_records() {
    let halves = Halves::with_pack();
    fs::remove_dir_all(&halves.directory).unwrap();
    let StoreError::MissingBodies { marker, .. } = halves.refusal() else {
        panic!("another error");
    };
    fs::create_dir(&halves.directory).unwrap();
    fs::write(marker, "").unwrap();
    let mut store = open(&halves.database).unwrap();
    assert_eq!(store.scrub().unwrap().damaged, [record(1, LARGE).slot()]);
    assert!(store.reader().get(&record(1, 50).slot()).unwrap().is_some());
}

#[test]
fn a_crash_before_the_first_large_record_is_committed_leaves_a_store_that_opens() {
    // The directory, the marker and the pack are created in this order.
    for steps in 1..=3 {
        let halves = Halves::without_packs();
        let before_commit = halves.folder.path().join("before");
        copy_directory(&halves.database, &before_commit);
        halves.add(LARGE);
        fs::remove_dir_all(&halves.database).unwrap();
        fs::rename(before_commit, &halves.database).unwrap();
        if steps < 3 {
            fs::remove_file(halves.directory.join("00000000")).unwrap();
        }
        if steps < 2 {
            fs::remove_file(halves.marker().unwrap()).unwrap();
        }
        halves.add(LARGE);
        halves.assert_intact();
    }
}
