//! Copies the readable rows of a database into a new file.
//!
//! redb can neither read nor replace a damaged page, and ends an iteration there. The copy searches
//! for the next key that can be read, and walks back from that key to the other side of the damage.

use std::fs::File;
use std::path::Path;

use ::redb::backends::FileBackend;
use ::redb::{
    Builder, Error as RedbError, ReadableTable, ReadableTableMetadata as _, TableDefinition,
    WriteTransaction,
};
use bytes::Bytes;

use super::{
    EXTENTS, Guard, METADATA, Rows, Tables, begin, catch_panic, create_tables, definition,
    store_error, to_bytes,
};
use crate::layout::TIMED_KEY_BYTES;
use crate::{Pair, StoreError, Table};

/// The memory for pages of the new file that are not written yet.
const CACHE_BYTES: usize = 16 << 20;

type Definition = TableDefinition<'static, &'static [u8], &'static [u8]>;
type NewRows<'a> = ::redb::Table<'a, &'static [u8], &'static [u8]>;

/// What a copy lacks.
#[derive(Debug, Default)]
pub(super) struct Lost {
    pub(super) has_unreadable_rows: bool,
    /// The keys of the entries that have no body.
    pub(super) bodies: Vec<Bytes>,
}

/// Writes a database with this id to a new file, and syncs it.
///
/// A body without an entry gets an empty entry, which the store recognises as damaged and rebuilds.
/// Nothing could rebuild a row of [`Table::Meta`], so the copy fails if that table is damaged.
/// It also fails if a record has lost both its entry and its body, as nothing would show that loss.
pub(super) fn copy(from: &Tables, id: u64, path: &Path) -> Result<Lost, StoreError> {
    let mut options = File::options();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let file = options.read(true).write(true).create_new(true).open(path)?;
    let database = Builder::new()
        .set_cache_size(CACHE_BYTES)
        .create_with_backend(FileBackend::new(file).map_err(store_error)?)
        .map_err(store_error)?;

    let transaction = begin(&database).map_err(store_error)?;
    create_tables(&transaction, id).map_err(store_error)?;
    let mut metadata = transaction.open_table(METADATA).map_err(store_error)?;
    metadata
        .insert("version", from.version)
        .map_err(store_error)?;
    drop(metadata);

    let mut is_complete = copy_table(&from.extents, &transaction, EXTENTS)?;
    for table in Table::ALL {
        let has_all_rows = copy_table(from.rows(table), &transaction, definition(table))?;
        if !has_all_rows && table == Table::Meta {
            return Err(StoreError::backend(
                "the damage is in the node's own state, such as its pins",
            ));
        }
        is_complete &= has_all_rows;
    }

    let bodies = pair_entries_with_bodies(from, &transaction)?;
    transaction.commit().map_err(store_error)?;
    Ok(Lost {
        has_unreadable_rows: !is_complete,
        bodies,
    })
}

/// Copies the readable rows of a table. Returns whether these were all rows.
fn copy_table(
    from: &Rows,
    transaction: &WriteTransaction,
    table: Definition,
) -> Result<bool, StoreError> {
    let mut to = transaction.open_table(table).map_err(store_error)?;
    let mut start = Vec::new();
    let mut is_complete = true;
    loop {
        let mut last = start.clone();
        let forward = || from.range::<&[u8]>(&start[..]..);
        if copy_rows(forward, &mut to, |key| last = key.max(&last).to_vec())? {
            return Ok(is_complete);
        }
        is_complete = false;

        let next = next_readable(from, &last)?;
        let end = next
            .clone()
            .unwrap_or_else(|| vec![u8::MAX; TIMED_KEY_BYTES + 1]);
        let backward = || from.range::<&[u8]>(..&end[..]).map(Iterator::rev);
        copy_rows(backward, &mut to, |_| {})?;

        match next {
            Some(next) => start = next,
            None => return Ok(false),
        }
    }
}

/// Copies the rows of an iterator up to its first damaged page. Returns whether it has none.
fn copy_rows<'a, I>(
    iterate: impl FnOnce() -> Result<I, ::redb::StorageError>,
    to: &mut NewRows<'_>,
    mut on_key: impl FnMut(&[u8]),
) -> Result<bool, StoreError>
where
    I: Iterator<Item = Result<(Guard<'a>, Guard<'a>), ::redb::StorageError>>,
{
    let Some(mut rows) = unless_damaged(|| Ok(iterate()?))? else {
        return Ok(false);
    };
    loop {
        let next = || -> Result<Option<Pair>, RedbError> {
            let row = rows.next().transpose()?;
            Ok(row.map(|(key, value)| (to_bytes(key), to_bytes(value))))
        };
        match unless_damaged(next)? {
            Some(Some((key, value))) => {
                to.insert(&key[..], &value[..]).map_err(store_error)?;
                on_key(&key);
            }
            Some(None) => return Ok(true),
            None => return Ok(false),
        }
    }
}

/// A key after `last` from which a table can be read.
fn next_readable(rows: &Rows, last: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
    let mut last = last.to_vec();
    last.resize(TIMED_KEY_BYTES, 0);

    // `last`, rounded up at each of its bits: ascending keys whose distances double.
    let mut candidates = Vec::new();
    for (index, byte) in last.iter().enumerate().rev() {
        let rounded_up = (0..8).filter_map(|bits| (byte | ((1 << bits) - 1)).checked_add(1));
        candidates.extend(rounded_up.map(|byte| [&last[..index], &[byte]].concat()));
    }

    let mut error = None;
    let unreadable = candidates.partition_point(|key| {
        let read = || {
            let first = rows.range::<&[u8]>(&key[..]..)?.next().transpose()?;
            match first.map(|(key, value)| (to_bytes(key), to_bytes(value))) {
                // A damaged key must not lead the copy back to where it has been.
                Some((first, _)) if first < key => Err(RedbError::Corrupted(String::new())),
                _ => Ok(()),
            }
        };
        let first = unless_damaged(read).map_err(|failure| error = Some(failure));
        matches!(first, Ok(None))
    });
    error.map_or_else(|| Ok(candidates.into_iter().nth(unreadable)), Err)
}

/// Makes each copied entry have its body, and each body an entry, as far as that is possible.
/// Returns the keys of the bodies that are missing.
///
/// A lookup also finds the rows between two damaged pages, which the search has skipped.
fn pair_entries_with_bodies(
    from: &Tables,
    transaction: &WriteTransaction,
) -> Result<Vec<Bytes>, StoreError> {
    let open = |table| transaction.open_table(table).map_err(store_error);
    let mut entries = open(definition(Table::Entries))?;
    let mut inline = open(definition(Table::Bodies))?;
    let mut extents = open(EXTENTS)?;

    for bodies in [&inline, &extents] {
        for key in keys_absent_from(bodies, &[&entries]).map_err(store_error)? {
            let entry = lookup(from.rows(Table::Entries), &key)?.unwrap_or_default();
            entries.insert(&key[..], &entry[..]).map_err(store_error)?;
        }
    }

    let mut lost = Vec::new();
    for key in keys_absent_from(&entries, &[&inline, &extents]).map_err(store_error)? {
        if let Some(extent) = lookup(&from.extents, &key)? {
            extents.insert(&key[..], &extent[..]).map_err(store_error)?;
        } else if let Some(body) = lookup(from.rows(Table::Bodies), &key)? {
            inline.insert(&key[..], &body[..]).map_err(store_error)?;
        } else {
            lost.push(key);
        }
    }

    let expected = from.rows(Table::Entries).len().map_err(store_error)?;
    match expected.saturating_sub(entries.len().map_err(store_error)?) {
        0 => Ok(lost),
        vanished => Err(StoreError::backend(format!(
            "{vanished} of its {expected} records are lost without a trace"
        ))),
    }
}

/// The keys of a table that none of the other tables has.
fn keys_absent_from(rows: &NewRows<'_>, others: &[&NewRows<'_>]) -> Result<Vec<Bytes>, RedbError> {
    let mut absent = Vec::new();
    for row in rows.iter()? {
        let key = to_bytes(row?.0);
        let mut is_present = false;
        for other in others {
            is_present |= other.get(&key[..])?.is_some();
        }
        if !is_present {
            absent.push(key);
        }
    }
    Ok(absent)
}

fn lookup(rows: &Rows, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
    Ok(unless_damaged(|| Ok(rows.get(key)?.map(to_bytes)))?.flatten())
}

/// `None` if a read meets a damaged page. An I/O error may pass, so it ends the copy.
fn unless_damaged<T>(read: impl FnOnce() -> Result<T, RedbError>) -> Result<Option<T>, StoreError> {
    match catch_panic(|| read().map_err(store_error)) {
        Err(StoreError::Corrupt { .. }) => Ok(None),
        read => read.map(Some),
    }
}
