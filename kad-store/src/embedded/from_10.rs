//! Reads a database of container format 10, which is one file of the B-tree engine redb, for its migration.

use std::io;
use std::ops::Bound;
use std::path::Path;

use bytes::Bytes;
use redb::{
    AccessGuard, Builder, DatabaseError, ReadOnlyTable, ReadableDatabase, StorageError,
    TableDefinition, TableError,
};

use super::catch_panic;
use super::rows::{Body, Cursor, Rows, Section, VERSION};
use crate::StoreError;

const FORMAT: u64 = 10;
const ABOUT: TableDefinition<'_, &str, u64> = TableDefinition::new("nautilus-kad about");
const CACHE_BYTES: usize = 16 << 20;

/// The sections that the format has, with the names of their tables.
const TABLES: [(Section, &str); 6] = [
    (Section::Entries, "entries"),
    (Section::Bodies, "bodies"),
    (Section::ByExpiry, "by_expiry"),
    (Section::ByDue, "by_due"),
    (Section::Meta, "meta"),
    (Section::Extents, "extents"),
];

type Table = ReadOnlyTable<&'static [u8], &'static [u8]>;

/// An open file. Its lock excludes a node of the release that wrote it.
pub(super) struct OldDatabase {
    /// The id of the store.
    pub(super) id: u64,
    version: u64,
    tables: Vec<(Section, Table)>,
    _database: Box<dyn ReadableDatabase>,
}

impl OldDatabase {
    /// Opens a file without changing it, except that redb recovers it after a crash.
    pub(super) fn open(path: &Path) -> Result<Self, StoreError> {
        let mut builder = Builder::new();
        builder.set_cache_size(CACHE_BYTES);
        catch_panic(|| match builder.open_read_only(path) {
            Err(DatabaseError::RepairAborted) => Self::read(builder.open(path), path),
            database => Self::read(database, path),
        })
    }

    fn read(
        database: Result<impl ReadableDatabase + 'static, DatabaseError>,
        path: &Path,
    ) -> Result<Self, StoreError> {
        let path = path.to_owned();
        let database = match database {
            Err(DatabaseError::DatabaseAlreadyOpen) => return Err(StoreError::Locked { path }),
            Err(DatabaseError::Storage(StorageError::Io(error)))
                if error.kind() == io::ErrorKind::InvalidData =>
            {
                return Err(StoreError::Foreign { path });
            }
            database => database.map_err(store_error)?,
        };

        let transaction = database.begin_read().map_err(store_error)?;
        let about = match transaction.open_table(ABOUT) {
            Ok(about) => about,
            Err(TableError::Storage(error)) => return Err(store_error(error)),
            Err(_) => return Err(StoreError::Foreign { path }),
        };
        let number = |name| -> Result<Option<u64>, StoreError> {
            Ok(about.get(name).map_err(store_error)?.map(|it| it.value()))
        };
        let id = match (number("format")?, number("id")?) {
            (Some(FORMAT), Some(id)) => id,
            (Some(..FORMAT), _) => return Err(StoreError::ObsoleteFormat),
            _ => return Err(StoreError::Foreign { path }),
        };

        let mut tables = Vec::new();
        for (section, name) in TABLES {
            let table = transaction.open_table(TableDefinition::new(name));
            tables.push((section, table.map_err(store_error)?));
        }
        Ok(Self {
            id,
            version: number("version")?.unwrap_or_default(),
            tables,
            _database: Box::new(database),
        })
    }

    fn table(&self, section: Section) -> Option<&Table> {
        let mut tables = self.tables.iter();
        tables.find_map(|(its, table)| (*its == section).then_some(table))
    }
}

impl Rows for OldDatabase {
    fn get(&self, section: Section, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let Some(table) = self.table(section) else {
            return Ok(None);
        };
        let value = table.get(key).map_err(store_error)?;
        Ok(value.map(|value| convert(section, &value)))
    }

    fn range(
        &self,
        section: Section,
        start: &[u8],
        end: Bound<&[u8]>,
    ) -> Result<Cursor<'_>, StoreError> {
        let Some(table) = self.table(section) else {
            let version = Bytes::copy_from_slice(&self.version.to_be_bytes());
            let row = (section == Section::About).then_some(Ok((VERSION.into(), version)));
            return Ok(Box::new(row.into_iter()));
        };

        let rows = table.range::<&[u8]>((Bound::Included(start), end));
        Ok(Box::new(rows.map_err(store_error)?.map(move |row| {
            let (key, value) = row.map_err(store_error)?;
            let key = Bytes::copy_from_slice(key.value());
            Ok((key, convert(section, &value)))
        })))
    }
}

/// The table of bodies has only the small bodies, as they are.
fn convert(section: Section, value: &AccessGuard<'_, &'static [u8]>) -> Bytes {
    let value = Bytes::copy_from_slice(value.value());
    if section == Section::Bodies {
        Body::Inline(value).to_bytes().into()
    } else {
        value
    }
}

fn store_error(error: impl Into<redb::Error>) -> StoreError {
    match error.into() {
        redb::Error::Io(error) => StoreError::Io(error),
        redb::Error::Corrupted(what) => StoreError::Corrupt { what },
        other => StoreError::backend(other),
    }
}
