//! Rules on the largest calls that a store makes.

use bytes::Bytes;

use super::{Tested, check, key, remove, set, some};
use crate::{MAX_BATCH_BYTES, MAX_BATCH_SLOTS, MAX_PAGE_RECORDS, Table};

pub(super) fn long_ranges(backend: &Tested) {
    let limit = MAX_PAGE_RECORDS + 1;
    // The longest keys, which differ only at their end.
    let long_key = |number: u64| Bytes::from([&key(0)[..], &number.to_be_bytes()].concat());
    let pairs = Vec::from_iter(
        (0..=limit as u64).map(|number| (long_key(number), Bytes::from(number.to_string()))),
    );
    for table in Table::ALL {
        backend.commit(&Vec::from_iter(
            pairs.iter().map(|(key, value)| set(table, key, value)),
        ));
        let found = backend
            .0
            .range(table, &[]..&[u8::MAX; 100], limit)
            .expect("range returned an error");
        check(
            found == pairs[..limit],
            true,
            "a range returns as many pairs as its limit",
        );
    }
}

pub(super) fn many_changes(backend: &Tested) {
    let tables = [Table::Entries, Table::Bodies, Table::ByExpiry, Table::Meta];
    let keys = Vec::from_iter((0..MAX_BATCH_SLOTS as u64).map(key));
    let changes = keys
        .iter()
        .flat_map(|key| tables.map(|table| set(table, key, &key[..8])));
    backend.commit(&Vec::from_iter(changes));
    let keys = Vec::from_iter(keys.iter().rev().map(|key| &key[..]));
    let expected = Vec::from_iter(keys.iter().map(|key| some(&key[..8])));
    for table in tables {
        check(
            backend.get(table, &keys) == expected,
            true,
            "many keys have their values",
        );
    }
    backend.commit(&Vec::from_iter(
        keys.iter().map(|key| remove(Table::Entries, key)),
    ));
    let left = backend
        .get(Table::Entries, &keys)
        .into_iter()
        .flatten()
        .count();
    check(left, 0, "many keys are removed at a time");
}

pub(super) fn many_bytes(backend: &Tested) {
    const CHUNK_BYTES: usize = 64 << 10;
    let chunk = |number: u64| {
        set(
            Table::Bodies,
            &key(number),
            &number.to_be_bytes().repeat(CHUNK_BYTES / 8),
        )
    };
    let changes = Vec::from_iter((0..(MAX_BATCH_BYTES / CHUNK_BYTES) as u64).map(chunk));
    backend.commit(&changes);
    let found = backend.get(
        Table::Bodies,
        &Vec::from_iter(changes.iter().map(|change| &change.key[..])),
    );
    let is_intact = found.iter().eq(changes.iter().map(|change| &change.value));
    check(is_intact, true, "all bodies of a large commit are returned");
}
