//! Tests for implementations of [`Backend`].
//!
//! ```
//! use kad_store::conformance::{self, Durability};
//! use kad_store::MemoryBackend;
//!
//! let rules = conformance::run(Durability::InMemory, |_name| MemoryBackend::default());
//! assert_eq!(rules.len(), 14);
//! ```
//!
//! [`run`] tests each rule on a database of its own, with calls as large as those of a store. It
//! writes about 100 MB, and takes seconds. For a persistent backend, also call [`crash::run`],
//! which kills a writing process.
//!
//! No test shows whether a commit has reached the disk, or only a cache of the operating system,
//! when it returns. The tests of concurrent calls find a race only if it occurs.

mod concurrency;
pub mod crash;
mod volume;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;

use crate::backend::SLOT_BYTES;
use crate::{Backend, Change, Commit, StoreError, Table};

/// Whether a database survives its backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// The database is lost when its backend is dropped. The suite skips the rules on reopening.
    InMemory,
    /// All commits are there when the database is opened again.
    Persistent,
}

/// Tests the rules, and returns them.
///
/// `open` opens the database with a name. For a new name it creates an empty database. For a known
/// one it opens the same database again, whose previous backend was dropped. Names consist of
/// lowercase letters and underscores, so they are valid for files and tables.
///
/// This function blocks. With `Blocking`, call it in `tokio::task::spawn_blocking`, and connect
/// with `Handle::block_on`.
///
/// # Panics
/// If the backend breaks a rule or returns an error. The message has the rule.
pub fn run<B: Backend>(
    durability: Durability,
    mut open: impl FnMut(&str) -> B,
) -> Vec<&'static str> {
    let mut open = |name| Tested(Box::new(open(name)));
    let mut tested = Vec::new();
    let mut test = |rule, test: &mut dyn FnMut()| {
        if let Err(panic) = catch_unwind(AssertUnwindSafe(test)) {
            let cause = panic
                .downcast_ref::<String>()
                .map_or("the backend has panicked", String::as_str);
            panic!("the backend breaks the rule \"{rule}\": {cause}");
        }
        tested.push(rule);
    };
    for (name, body, rule) in RULES {
        test(rule, &mut || body(&open(name)));
    }
    if durability == Durability::Persistent {
        test("commits survive reopening", &mut || {
            reopened(|| open("reopened"));
        });
        test("all tables survive reopening", &mut || {
            reopened_often(|| open("reopened_often"));
        });
    }
    tested
}

/// The name of a database, the test that runs on it, and the rule that this tests.
type Rule = (&'static str, fn(&Tested), &'static str);

const RULES: [Rule; 14] = [
    ("values", values, "get returns the latest values, in order"),
    ("tables", tables, "the tables do not share their keys"),
    ("order", order, "a range is in the order of its bytes"),
    ("bounds", bounds, "a range includes its start, not its end"),
    ("limits", limits, "a range is no longer than its limit"),
    ("sizes", sizes, "values of all sizes stay unchanged"),
    (
        "replaced",
        replaced,
        "small and large bodies replace each other",
    ),
    (
        "versions",
        versions,
        "a commit compares and sets the version",
    ),
    (
        "threads",
        concurrency::whole_values,
        "concurrent readers see whole values",
    ),
    ("atomic", concurrency::atomic, "a commit is atomic"),
    (
        "racing",
        concurrency::racing,
        "one of concurrent commits succeeds",
    ),
    (
        "long_ranges",
        volume::long_ranges,
        "ranges of 1,025 pairs work",
    ),
    (
        "many_bytes",
        volume::many_bytes,
        "commits and gets of 64 MiB work",
    ),
    (
        "many_changes",
        volume::many_changes,
        "commits of 262,144 and gets of 65,536 keys work",
    ),
];

/// Panics with the rule unless the backend returned what was expected.
#[track_caller]
fn check<T: PartialEq<U> + Debug, U: Debug>(found: T, expected: U, rule: &str) {
    assert_eq!(found, expected, "{rule}");
}

/// The rows of each table that [`Tested::stamp`] writes: in all, more than the 1,000 at which
/// clients often split a batch.
const STAMPED_ROWS: u64 = 250;

/// A backend whose errors are panics.
struct Tested(Box<dyn Backend>);

impl Tested {
    #[track_caller]
    fn get(&self, table: Table, keys: &[&[u8]]) -> Vec<Option<Bytes>> {
        self.0.get(table, keys).expect("get returned an error")
    }

    /// The keys of a range.
    #[track_caller]
    fn range(&self, start: &[u8], end: &[u8], limit: usize) -> Vec<Bytes> {
        let pairs = self.0.range(Table::ByDue, start..end, limit);
        let pairs = pairs.expect("range returned an error");
        pairs.into_iter().map(|(key, _)| key).collect()
    }

    #[track_caller]
    fn commit(&self, changes: &[Change]) {
        let expected = self.version();
        let next = expected + 1;
        let committed = self.0.commit(Commit {
            expected,
            next,
            changes,
        });
        committed.expect("commit returned an error");
    }

    #[track_caller]
    fn version(&self) -> u64 {
        self.0.version().expect("version returned an error")
    }

    /// Commits the next version, and writes that version to rows of all tables.
    fn stamp(&self) {
        let version = (self.version() + 1).to_be_bytes();
        // The first value is large enough for a backend to keep it apart.
        let value = |row| version.repeat(if row == 0 { 1000 } else { 1 });
        let rows = (0..STAMPED_ROWS)
            .flat_map(|row| Table::ALL.map(|table| set(table, &key(row), &value(row))));
        self.commit(&Vec::from_iter(rows));
    }

    /// Reads the version, and then the first and the last stamped row of each table, one after the
    /// other.
    fn stamps(&self) -> Vec<u64> {
        let read = |table, row| {
            let value = self
                .get(table, &[&key(row)])
                .pop()
                .flatten()
                .unwrap_or_default();
            value.first_chunk().copied().map_or(0, u64::from_be_bytes)
        };
        let rows = Table::ALL
            .into_iter()
            .flat_map(|table| [read(table, 0), read(table, STAMPED_ROWS - 1)]);
        std::iter::once(self.version()).chain(rows).collect()
    }

    /// Commits keys with empty values.
    #[track_caller]
    fn insert(&self, keys: &[impl AsRef<[u8]>]) {
        let changes = keys.iter().map(|key| set(Table::ByDue, key.as_ref(), b""));
        self.commit(&changes.collect::<Vec<_>>());
    }
}

fn set(table: Table, key: &[u8], value: &[u8]) -> Change {
    Change {
        table,
        key: Bytes::copy_from_slice(key),
        value: Some(Bytes::copy_from_slice(value)),
    }
}

fn remove(table: Table, key: &[u8]) -> Change {
    Change {
        value: None,
        ..set(table, key, b"")
    }
}

/// A key with the length of those of a store, and bytes that are not valid UTF-8.
fn key(number: u64) -> [u8; SLOT_BYTES] {
    let mut key = [0xff; SLOT_BYTES];
    key[..8].copy_from_slice(&number.to_be_bytes());
    key[40] = 0;
    key
}

fn some(value: &[u8]) -> Option<Bytes> {
    Some(Bytes::copy_from_slice(value))
}

fn values(backend: &Tested) {
    let table = Table::Entries;
    check(backend.get(table, &[b"a"]), [None], "a new table is empty");

    let changes = [
        set(table, b"a", b"1"),
        set(table, b"b", b"2"),
        set(table, b"c", b""),
    ];
    backend.commit(&changes);
    let found = backend.get(table, &[b"c", b"x", b"a", b"c"]);
    let rule = "get returns values in the order of the keys, and None for a missing key";
    check(found, [some(b""), None, some(b"1"), some(b"")], rule);

    backend.commit(&[
        set(table, b"a", b"3"),
        remove(table, b"b"),
        remove(table, b"x"),
    ]);
    let found = backend.get(table, &[b"a", b"b", b"c"]);
    let rule = "a commit replaces and removes only the values that it names";
    check(found, [some(b"3"), None, some(b"")], rule);
}

fn tables(backend: &Tested) {
    backend.commit(&Table::ALL.map(|table| set(table, b"key", table.name().as_bytes())));
    backend.commit(&[remove(Table::Bodies, b"key")]);
    for table in Table::ALL {
        let expected = some(table.name().as_bytes()).filter(|_| table != Table::Bodies);
        let found = backend.get(table, &[b"key"]);
        check(found, [expected], "a key has a value in each table");
    }
}

fn order(backend: &Tested) {
    // Ascending: a prefix comes before longer keys, case matters, and bytes are unsigned.
    let keys: [&[u8]; 9] = [
        b"\0", b"\0\0", b"\0\xff", b"A", b"B", b"a", b"a\0", b"\x7f", b"\x80\0",
    ];
    backend.insert(&[5, 2, 7, 0, 8, 3, 6, 1, 4].map(|index| keys[index]));
    check(
        backend.range(b"", b"\xff", 100),
        keys,
        "keys ascend byte by byte",
    );
}

fn bounds(backend: &Tested) {
    backend.insert(&["b", "c", "d"]);
    for (start, end, expected) in [
        ("b", "d", &["b", "c"][..]),
        ("a", "c\0", &["b", "c"]),
        ("b\0", "z", &["c", "d"]),
        ("c", "c", &[]),
        ("x", "z", &[]),
        ("", "b", &[]),
    ] {
        let found = backend.range(start.as_bytes(), end.as_bytes(), 100);
        check(
            found,
            expected,
            "a range includes its start and excludes its end",
        );
    }
}

fn limits(backend: &Tested) {
    backend.insert(&(0..50).map(key).collect::<Vec<_>>());
    let numbers = |limit| -> Vec<u8> {
        let found = backend.range(&key(10), &key(20), limit);
        found.iter().map(|key| key[7]).collect()
    };
    check(numbers(3), [10, 11, 12], "a range returns the first keys");
    check(
        numbers(1000).len(),
        10,
        "a range within its limit is complete",
    );
}

fn sizes(backend: &Tested) {
    for size in [
        0,
        1,
        45,
        4095,
        4096,
        65_724,
        kad_core::record::MAX_RECORD as u64,
        1_000_000,
    ] {
        let value: Vec<u8> = (0..size).map(|index| (index % 251) as u8).collect();
        backend.commit(&[set(Table::Bodies, &key(size), &value)]);
        let is_intact = backend.get(Table::Bodies, &[&key(size)]) == [some(&value)];
        check(is_intact, true, "a value is returned as it was written");
    }
}

fn replaced(backend: &Tested) {
    let table = Table::Bodies;
    let small = vec![1; 10];
    let large = vec![2; 100_000];
    let other = vec![3; 100_000];
    backend.commit(&[set(table, &key(0), &other), set(table, &key(2), &small)]);
    for value in [
        Some(&small),
        Some(&large),
        Some(&other),
        Some(&small),
        Some(&large),
        None,
    ] {
        backend.commit(&[value.map_or_else(
            || remove(table, &key(1)),
            |value| set(table, &key(1), value),
        )]);
        backend.0.maintain().expect("maintain returned an error");
        let expected = [Some(&other), value, Some(&small)].map(|value| some(value?));
        let found = backend.get(table, &[&key(0), &key(1), &key(2)]);
        check(
            found == expected,
            true,
            "a body is replaced without harm to other bodies",
        );
        let pairs = backend
            .0
            .range(table, &key(0)..&key(3), 2)
            .expect("range returned an error");
        let is_listed = pairs
            .into_iter()
            .map(|(_, body)| body)
            .eq(expected.into_iter().flatten().take(2));
        check(
            is_listed,
            true,
            "a range has small and large bodies in order",
        );
    }
}

/// Checks that a commit is a compare-and-swap on the version of the database.
fn versions(backend: &Tested) {
    check(backend.version(), 0, "a new database has version 0");

    let commit = |expected, next, changes: &[Change]| {
        backend.0.commit(Commit {
            expected,
            next,
            changes,
        })
    };

    let largest = i64::MAX as u64;
    commit(0, largest, &[]).expect("commit returned an error");
    check(
        backend.version(),
        largest,
        "a commit without changes sets the version",
    );

    let changes = Table::ALL.map(|table| set(table, &key(0), &[7; 5000]));
    let is_refused = matches!(commit(0, 1, &changes), Err(StoreError::Conflict));
    check(
        is_refused,
        true,
        "a commit for another version is a conflict",
    );
    check(
        backend.version(),
        largest,
        "a conflict does not change the version",
    );
    for table in Table::ALL {
        check(
            backend.get(table, &[&key(0)]),
            [None],
            "a conflict changes no value",
        );
    }

    for (expected, next) in [(largest, 5), (5, 5)] {
        commit(expected, next, &changes).expect("commit returned an error");
        check(
            backend.version(),
            next,
            "a version may fall, or stay the same",
        );
    }

    for (expected, next) in [(6, 7), (4, 4)] {
        let is_refused = matches!(commit(expected, next, &[]), Err(StoreError::Conflict));
        check(
            is_refused,
            true,
            "a commit without changes compares the version too",
        );
    }
}

fn reopened(mut open: impl FnMut() -> Tested) {
    let backend = open();
    let table = Table::Entries;
    backend.commit(&[set(table, b"kept", b"1"), set(table, b"removed", b"1")]);
    backend.commit(&[set(table, b"kept", b"2"), remove(table, b"removed")]);
    drop(backend);
    let backend = open();
    let found = backend.get(table, &[b"kept", b"removed"]);
    check(
        found,
        [some(b"2"), None],
        "the last commit survives reopening",
    );
    check(backend.version(), 2, "the version survives reopening");
}

fn reopened_often(mut open: impl FnMut() -> Tested) {
    let mut rounds = BTreeMap::new();
    for round in 0..5 {
        let backend = open();
        for number in 0..10 {
            let key = key(round * 7 + number);
            backend.commit(&Table::ALL.map(|table| set(table, &key, &round.to_be_bytes())));
            rounds.insert(key, round);
        }
        drop(backend);
        let backend = open();
        for (key, round) in &rounds {
            for table in Table::ALL {
                let rule = "after reopening, a commit is complete in all tables";
                check(
                    backend.get(table, &[key]),
                    [some(&round.to_be_bytes())],
                    rule,
                );
            }
        }
    }
}
