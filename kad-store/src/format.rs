//! The format of the rows of a store, and the migration from older formats.
//!
//! A migration is a series of ordinary commits, so it works on every backend. Each commit has a
//! page of converted rows, the new format, and the position of the next page. So the previous
//! release refuses the store from the first commit on, and a start after a crash converts no row
//! twice.

mod to_15;

use bytes::Bytes;

use crate::ownership::Ownership;
use crate::tables::all_keys;
use crate::{Backend, Change, StoreError, Table};

/// The oldest format that can be migrated, and the format of a store that has recorded no format.
const OLDEST_FORMAT: u64 = 14;

/// The migration at index `i` converts format `OLDEST_FORMAT + i` to the next format.
pub(crate) const MIGRATIONS: &[Migration] = &[to_15::convert_page];

/// The format that this release writes.
pub(crate) const FORMAT: u64 = OLDEST_FORMAT + MIGRATIONS.len() as u64;

/// The row with the format, as a decimal number.
pub(crate) const FORMAT_KEY: &str = "identity/format";

/// The row with the position of the next page, while the migration to the recorded format is
/// incomplete.
const POSITION_KEY: &str = "identity/migration";

/// Converts the page of rows at a position, which is empty for the first page. Returns the changes,
/// and the position of the next page if there is one.
///
/// A page must take far less than [`TAKEOVER_DELAY`](crate::TAKEOVER_DELAY), as only commits renew
/// the claim. Rows under `identity/` and `state/` must not change, as a node reads them before it
/// claims the store.
type Migration = fn(&dyn Backend, &[u8]) -> Result<(Vec<Change>, Option<Bytes>), StoreError>;

/// Parses the row with the format. Fails unless it is `newest`, or an older format that can be
/// migrated.
pub(crate) fn parse(row: Option<&[u8]>, newest: u64) -> Result<u64, StoreError> {
    let number = row.map_or(Ok(OLDEST_FORMAT), |row| {
        String::from_utf8_lossy(row).parse()
    });
    match number {
        Ok(found) if found < OLDEST_FORMAT => Err(StoreError::ObsoleteFormat),
        Ok(found) if found > newest => Err(StoreError::NewerFormat {
            found,
            supported: newest,
        }),
        Ok(found) => Ok(found),
        Err(_) => Err(StoreError::Corrupt {
            what: "its format is not a number".to_owned(),
        }),
    }
}

/// Whether a database has neither a format nor a record, so that there is nothing to migrate.
pub(crate) fn is_new(backend: &dyn Backend) -> Result<bool, StoreError> {
    let rows = backend.get(Table::Meta, &[FORMAT_KEY.as_bytes()])?;
    let all = all_keys();
    Ok(rows.iter().all(Option::is_none)
        && backend
            .range(Table::Entries, &all.start..&all.end, 1)?
            .is_empty())
}

/// Runs the migrations that a database lacks. Writes nothing if it has the newest format.
pub(crate) fn migrate(
    backend: &dyn Backend,
    ownership: &mut Ownership,
    migrations: &[Migration],
) -> Result<(), StoreError> {
    let mut rows = backend.get(Table::Meta, &[FORMAT_KEY, POSITION_KEY].map(str::as_bytes))?;
    let mut position = rows.pop().flatten();
    let found = parse(
        rows.pop().flatten().as_deref(),
        OLDEST_FORMAT + migrations.len() as u64,
    )?;
    for (format, migration) in (OLDEST_FORMAT + 1..)
        .zip(migrations)
        .skip_while(|(format, _)| *format < found)
    {
        if format > found {
            position = Some(Bytes::new());
        }
        while let Some(page) = &position {
            let (mut changes, next) = migration(backend, page)?;
            changes.extend([
                row(FORMAT_KEY, Some(format.to_string().into())),
                row(POSITION_KEY, next.clone()),
            ]);
            ownership.commit(&changes)?;
            position = next;
        }
    }
    Ok(())
}

fn row(key: impl Into<Bytes>, value: Option<Bytes>) -> Change {
    Change {
        table: Table::Meta,
        key: key.into(),
        value,
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::sync::Arc;

    use super::*;
    use crate::MemoryBackend;

    thread_local!(static PAGES_BEFORE_CRASH: Cell<u8> = const { Cell::new(0) });

    /// Appends a byte to the rows `a` to `c`, one row a page. A repeated page would show in the
    /// result.
    fn append<const BYTE: u8>(
        backend: &dyn Backend,
        position: &[u8],
    ) -> Result<(Vec<Change>, Option<Bytes>), StoreError> {
        PAGES_BEFORE_CRASH.set(
            PAGES_BEFORE_CRASH
                .get()
                .checked_sub(1)
                .ok_or(StoreError::Timeout)?,
        );
        let mut rows = backend
            .range(Table::Meta, position..&b"d"[..], 2)?
            .into_iter();
        let change = rows
            .next()
            .map(|(key, value)| row(key, Some([&value[..], &[BYTE]].concat().into())));
        Ok((Vec::from_iter(change), rows.next().map(|(key, _)| key)))
    }

    #[test]
    fn interrupted_migrations_convert_each_row_once_and_lock_the_previous_release_out() {
        const TWO: &[Migration] = &[append::<b'1'>, append::<b'2'>];
        for pages in 0..=6 {
            let backend = Arc::new(MemoryBackend::default());
            let ownership = || Ownership::unclaimed(backend.clone()).unwrap();
            let start = |migrations, pages| {
                PAGES_BEFORE_CRASH.set(pages);
                migrate(&backend, &mut ownership(), migrations)
            };
            ownership()
                .commit(&["a", "b", "c"].map(|key| row(key, Some(key.into()))))
                .unwrap();
            assert_eq!(start(TWO, pages).is_ok(), pages == 6);
            assert_eq!(
                matches!(start(&[], 0), Err(StoreError::NewerFormat { .. })),
                pages > 0
            );
            start(TWO, 6 - pages).unwrap();
            let rows = backend.range(Table::Meta, &b"a"[..]..&b"z"[..], 9).unwrap();
            let values = Vec::from_iter(rows.into_iter().map(|(_, value)| value));
            let format = (OLDEST_FORMAT + 2).to_string();
            assert_eq!(values, ["a12", "b12", "c12", &format]);
        }
    }

    #[test]
    fn a_format_without_a_migration_is_refused() {
        let obsolete = (OLDEST_FORMAT - 1).to_string();
        assert!(matches!(
            parse(Some(obsolete.as_bytes()), FORMAT),
            Err(StoreError::ObsoleteFormat)
        ));
    }
}
