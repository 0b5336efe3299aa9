//! The migration from format 14, whose entries have neither a version nor a checksum.
//!
//! ```text
//! 14: expiry:8 due:8 flags:1 class:1 ttl:4 length:4 mark:12 zero:4    source:8
//! 15: expiry:8 due:8 flags:1 class:1 ttl:4 length:4 mark:12 version:8 source:8 checksum:4
//! ```

use std::ops::Range;

use bytes::Bytes;
use kad_core::record::RawRecord;
use kad_core::{Kind, UnixTime};

use crate::layout::{checksum, slot_from_bytes};
use crate::tables::{after, all_keys, read_bodies};
use crate::{Backend, Change, MAX_PAGE_RECORDS, Pair, StoreError, Table};

const OLD_BYTES: usize = 50;
const MARK: Range<usize> = 26..38;
const SOURCE: Range<usize> = 42..50;

/// The bodies that are in memory at a time: at most 4 MiB of pairs.
const BODIES_PER_READ: usize = 64;

/// Converts a page of entries. Rows of another length are damaged, and stay for the store to mend.
pub(super) fn convert_page(
    backend: &dyn Backend,
    position: &[u8],
) -> Result<(Vec<Change>, Option<Bytes>), StoreError> {
    let mut rows = backend.range(Table::Entries, position..&all_keys().end, MAX_PAGE_RECORDS)?;
    let last = rows.last().filter(|_| rows.len() == MAX_PAGE_RECORDS);
    let next = last.map(|(key, _)| after(key).into());
    rows.retain(|(_, entry)| entry.len() == OLD_BYTES);

    // Immutable values have no version, and are most of the bytes of a large store.
    let is_immutable =
        |(key, _): &Pair| slot_from_bytes(key).is_ok_and(|slot| slot.kind == Kind::Immutable);
    let (immutable, versioned): (Vec<Pair>, Vec<Pair>) = rows.into_iter().partition(is_immutable);

    let mut changes = Vec::from_iter(immutable.iter().map(|row| convert(row, None)));
    for rows in versioned.chunks(BODIES_PER_READ) {
        let keys = Vec::from_iter(rows.iter().map(|(key, _)| &key[..]));
        let bodies = read_bodies(backend, &keys)?;
        changes.extend(
            rows.iter()
                .zip(bodies)
                .map(|(row, body)| convert(row, body)),
        );
    }
    Ok((changes, next))
}

/// A record whose body is damaged gets version 0, so any replica may restore it.
fn convert((key, entry): &Pair, body: Option<Bytes>) -> Change {
    let record = body.and_then(|body| RawRecord::parse(body, UnixTime::default()).ok());
    let intact = record.filter(|record| record.mark().to_be_bytes().starts_with(&entry[MARK]));
    let version = intact.map_or(0, |record| record.version());

    let mut value = [&entry[..MARK.end], &version.to_be_bytes(), &entry[SOURCE]].concat();
    value.extend(checksum(key, &value));
    Change {
        table: Table::Entries,
        key: key.clone(),
        value: Some(value.into()),
    }
}
