//! Tests for implementations of [`Backend`].
//!
//! ```
//! use kad_store::conformance::{self, Durability};
//! use kad_store::MemoryBackend;
//!
//! let rules = conformance::run(Durability::InMemory, |_name| MemoryBackend::default());
//! assert_eq!(rules.len(), 8);
//! ```
//!
//! Each rule is tested on a database of its own, within a few seconds in total. To simulate a crash, the suite drops a
//! backend and opens the same database again. It cannot test whether a commit has reached the disk, or only a cache of
//! the operating system, when it returns.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use bytes::Bytes;

use crate::backend::SLOT;
use crate::{Backend, Change, Order, Table};

/// Whether a database survives its backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// The database is lost when its backend is dropped. The suite skips the rules on crashes.
    InMemory,
    /// All commits are there when the database is opened again.
    Persistent,
}

/// Tests the rules, and returns them.
///
/// `open` opens the database with a name. For a new name it creates an empty database. For a known one it opens the
/// same database again, whose previous backend was dropped. Names consist of lowercase letters and underscores, so they
/// are valid for files and tables.
///
/// # Panics
/// If the backend breaks a rule or returns an error. The message has the rule.
pub fn run<B: Backend>(durability: Durability, mut open: impl FnMut(&str) -> B) -> Vec<&'static str> {
    let mut tested = Vec::new();
    for (name, rule, test) in rules::<B>() {
        if name.starts_with("reopened") && durability == Durability::InMemory {
            continue;
        }
        test(&mut || open(name));
        tested.push(rule);
    }
    tested
}

/// Opens the database of a rule, also repeatedly.
type Open<'a, B> = &'a mut dyn FnMut() -> B;

type Rule<B> = (&'static str, &'static str, fn(Open<'_, B>));

fn rules<B: Backend>() -> [Rule<B>; 10] {
    [
        (
            "values",
            "get returns the latest values, in the order of the keys",
            values,
        ),
        ("tables", "the tables do not share their keys", tables),
        (
            "order",
            "a range is in the order of its bytes, in both directions",
            order,
        ),
        (
            "bounds",
            "a range includes its start and excludes its end",
            bounds,
        ),
        (
            "limits",
            "a range returns at most as many pairs as its limit",
            limits,
        ),
        (
            "sizes",
            "values of up to a megabyte are returned unchanged",
            sizes,
        ),
        (
            "many",
            "a commit of 10,000 changes and a get of 2,000 keys work",
            many,
        ),
        (
            "threads",
            "readers on other threads see whole values while commits are made",
            threads,
        ),
        ("reopened", "commits survive a crash", reopened),
        (
            "reopened_often",
            "a commit is complete after a crash",
            reopened_often,
        ),
    ]
}

/// Panics with the rule unless both are the same.
#[track_caller]
fn same<T: PartialEq + Debug>(found: T, right: T, rule: &str) {
    assert!(
        found == right,
        "the backend breaks a rule: {rule}\n  found {found:?}\n  right {right:?}"
    );
}

/// A backend whose errors are panics.
struct Tested<B>(B);

impl<B: Backend> Tested<B> {
    #[track_caller]
    fn get(&self, table: Table, keys: &[&[u8]]) -> Vec<Option<Bytes>> {
        self.0.get(table, keys).expect("get answered an error")
    }

    /// The keys of a range.
    #[track_caller]
    fn range(&self, (start, end): (&[u8], &[u8]), order: Order, limit: usize) -> Vec<Bytes> {
        let pairs = self.0.range(Table::ByDue, start..end, order, limit);
        let pairs = pairs.expect("range answered an error");
        pairs.into_iter().map(|(key, _)| key).collect()
    }

    #[track_caller]
    fn commit(&self, changes: &[Change]) {
        self.0.commit(changes).expect("commit answered an error");
    }

    /// Commits keys without values.
    #[track_caller]
    fn insert(&self, keys: &[&[u8]]) {
        let changes: Vec<Change> = keys.iter().map(|key| set(Table::ByDue, key, b"")).collect();
        self.commit(&changes);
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
fn key(number: u64) -> [u8; SLOT] {
    let mut key = [0xff; SLOT];
    key[..8].copy_from_slice(&number.to_be_bytes());
    key[40] = 0;
    key
}

fn values<B: Backend>(open: Open<'_, B>) {
    let backend = Tested(open());
    let table = Table::Entries;
    same(
        backend.get(table, &[b"a"]),
        vec![None],
        "an empty table has no values",
    );
    backend.commit(&[
        set(table, b"a", b"1"),
        set(table, b"b", b"2"),
        set(table, b"c", b""),
    ]);
    let get = |keys: &[&[u8]]| -> Vec<Option<String>> {
        let text = |value: Bytes| String::from_utf8_lossy(&value).into_owned();
        let values = backend.get(table, keys).into_iter();
        values.map(|value| value.map(text)).collect()
    };
    let some = |value: &str| Some(value.to_owned());
    same(
        get(&[b"c", b"x", b"a", b"c"]),
        vec![some(""), None, some("1"), some("")],
        "get returns values in the order of the keys, and None for a missing key",
    );
    backend.commit(&[set(table, b"a", b"3"), remove(table, b"b"), remove(table, b"x")]);
    same(
        get(&[b"a", b"b", b"c"]),
        vec![some("3"), None, some("")],
        "a commit replaces and removes only the values that it names",
    );
}

fn tables<B: Backend>(open: Open<'_, B>) {
    let backend = Tested(open());
    let all = Table::ALL.map(|table| set(table, b"key", table.name().as_bytes()));
    backend.commit(&all);
    backend.commit(&[remove(Table::Bodies, b"key")]);
    for table in Table::ALL {
        let right = (table != Table::Bodies).then(|| Bytes::from_static(table.name().as_bytes()));
        same(
            backend.get(table, &[b"key"]),
            vec![right],
            "a key has a value in each table",
        );
    }
}

fn order<B: Backend>(open: Open<'_, B>) {
    let backend = Tested(open());
    // Ascending: a prefix comes before longer keys, and bytes are unsigned.
    let keys: [&[u8]; 8] = [b"\0", b"\0\0", b"\0\xff", b"A", b"a", b"a\0", b"\x7f", b"\x80\0"];
    let mixed = [5, 2, 7, 0, 3, 6, 1, 4].map(|place| keys[place]);
    backend.insert(&mixed);
    let all = (&b""[..], &b"\xff"[..]);
    let mut right: Vec<Bytes> = keys.into_iter().map(Bytes::copy_from_slice).collect();
    same(
        backend.range(all, Order::Ascending, 100),
        right.clone(),
        "keys ascend byte by byte",
    );
    right.reverse();
    same(
        backend.range(all, Order::Descending, 100),
        right,
        "keys descend byte by byte",
    );
}

fn bounds<B: Backend>(open: Open<'_, B>) {
    let backend = Tested(open());
    backend.insert(&[b"b", b"c", b"d"]);
    /// Start, end, and the keys between them.
    type Case<'a> = (&'a [u8], &'a [u8], &'a [&'a [u8]]);
    let cases: [Case<'_>; 6] = [
        (b"b", b"d", &[b"b", b"c"]),
        (b"a", b"c\0", &[b"b", b"c"]),
        (b"b\0", b"z", &[b"c", b"d"]),
        (b"c", b"c", &[]),
        (b"x", b"z", &[]),
        (b"", b"b", &[]),
    ];
    for (start, end, right) in cases {
        for order in [Order::Ascending, Order::Descending] {
            let mut found = backend.range((start, end), order, 100);
            found.sort_unstable();
            same(
                found,
                right.iter().copied().map(Bytes::copy_from_slice).collect(),
                "a range includes its start and excludes its end",
            );
        }
    }
}

fn limits<B: Backend>(open: Open<'_, B>) {
    let backend = Tested(open());
    let keys: Vec<_> = (0..50).map(key).collect();
    backend.insert(&keys.iter().map(|key| &key[..]).collect::<Vec<_>>());
    let numbers = |order, limit| -> Vec<u8> {
        let found = backend.range((&key(10), &key(20)), order, limit);
        found.iter().map(|key| key[7]).collect()
    };
    same(
        numbers(Order::Ascending, 3),
        vec![10, 11, 12],
        "an ascending range returns the first keys",
    );
    same(
        numbers(Order::Descending, 3),
        vec![19, 18, 17],
        "a descending range returns the last keys",
    );
    same(
        numbers(Order::Ascending, 1000).len(),
        10,
        "a range shorter than its limit is returned whole",
    );
}

fn sizes<B: Backend>(open: Open<'_, B>) {
    let backend = Tested(open());
    for size in [0, 1, 45, 4095, 4096, 65_724, 1_000_000] {
        let value: Vec<u8> = (0..size).map(|place| (place % 251) as u8).collect();
        backend.commit(&[set(Table::Bodies, &key(size as u64), &value)]);
        let found = backend.get(Table::Bodies, &[&key(size as u64)]).pop().flatten();
        same(
            found.as_deref() == Some(&value[..]),
            true,
            "a value is returned as it was written",
        );
    }
}

fn many<B: Backend>(open: Open<'_, B>) {
    let backend = Tested(open());
    let changes: Vec<Change> = (0..10_000)
        .map(|number| set(Table::Entries, &key(number), &number.to_be_bytes()))
        .collect();
    backend.commit(&changes);
    let keys: Vec<_> = (0..2000).map(|number| key(number * 7 % 10_001)).collect();
    let found = backend.get(
        Table::Entries,
        &keys.iter().map(|key| &key[..]).collect::<Vec<_>>(),
    );
    let right =
        (0..2000).map(|number| Some(Bytes::copy_from_slice(&(number * 7 % 10_001_u64).to_be_bytes())));
    same(
        found,
        right
            .map(|value| value.filter(|value| value[..] != 10_000_u64.to_be_bytes()))
            .collect(),
        "many keys have their values",
    );
}

fn threads<B: Backend>(open: Open<'_, B>) {
    let backend = Tested(open());
    let value = |number: u8| vec![number; 5000];
    let commit = |number| {
        backend.commit(&[
            set(Table::Bodies, &key(0), &value(number)),
            set(Table::ByDue, &key(number.into()), b""),
        ]);
    };
    commit(0);
    let is_over = AtomicBool::new(false);
    let read = || {
        let mut latest = 0;
        while !is_over.load(Ordering::Relaxed) {
            let found = backend.get(Table::Bodies, &[&key(0)]).pop().flatten();
            let found = found.expect("the backend breaks a rule: readers find a value while it is replaced");
            same(found[..] == value(found[0]), true, "a value is read as a whole");
            same(
                found[0] >= latest,
                true,
                "a reader never sees an earlier commit than before",
            );
            latest = found[0];
            let keys = backend.range((&key(0), &key(u64::MAX)), Order::Ascending, 1000);
            same(
                keys.len() > usize::from(latest),
                true,
                "a range contains all earlier commits",
            );
        }
    };
    thread::scope(|scope| {
        let readers = [0; 4].map(|_| scope.spawn(read));
        for number in 1..100 {
            commit(number);
            same(
                backend.get(Table::Bodies, &[&key(0)]),
                vec![Some(value(number).into())],
                "a commit can be read as soon as it returns",
            );
        }
        is_over.store(true, Ordering::Relaxed);
        for reader in readers {
            reader.join().expect("a reader panicked; its message is above");
        }
    });
}

fn reopened<B: Backend>(open: Open<'_, B>) {
    let backend = Tested(open());
    backend.commit(&[
        set(Table::Entries, b"stays", b"1"),
        set(Table::Entries, b"goes", b"1"),
    ]);
    backend.commit(&[
        set(Table::Entries, b"stays", b"2"),
        remove(Table::Entries, b"goes"),
    ]);
    drop(backend);
    same(
        Tested(open()).get(Table::Entries, &[b"stays", b"goes"]),
        vec![Some(Bytes::from_static(b"2")), None],
        "the values after a crash are those of the last commit",
    );
}

fn reopened_often<B: Backend>(open: Open<'_, B>) {
    let mut right = BTreeMap::new();
    for round in 0..5 {
        let backend = Tested(open());
        for number in 0..10 {
            let key = key(round * 7 + number);
            let changes = Table::ALL.map(|table| set(table, &key, &round.to_be_bytes()));
            backend.commit(&changes);
            right.insert(key, round);
        }
        drop(backend);
        let backend = Tested(open());
        for (key, round) in &right {
            let found = Table::ALL.map(|table| backend.get(table, &[key]).pop().flatten());
            let value = Some(Bytes::copy_from_slice(&round.to_be_bytes()));
            same(
                found,
                [0; 4].map(|_| value.clone()),
                "after a crash, a commit is complete in all tables",
            );
        }
    }
}
