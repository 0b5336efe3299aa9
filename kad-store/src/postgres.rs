//! A backend that keeps its tables in one schema of a PostgreSQL database.
//!
//! ```no_run
//! use kad_store::Blocking;
//! use kad_store::postgres::{PostgresBackend, PostgresConfig};
//!
//! # async fn open() -> Result<(), Box<dyn std::error::Error>> {
//! let config = PostgresConfig::from_url("postgres://kad@db.example.com/kad?schema=node_1")?;
//! let backend = Blocking::new(PostgresBackend::open(config).await?);
//! # Ok(())
//! # }
//! ```

mod config;
mod pool;

use std::collections::HashMap;
use std::fmt::{self, Write as _};
use std::ops::Range;

use bytes::Bytes;
use tokio_postgres::Row;
use tokio_postgres::types::Type;

pub use self::config::{ConfigError, PostgresConfig};
use self::pool::{Parameter, Pool};
use crate::{AsyncBackend, Change, Commit, Pair, StoreError, Table};

/// Connections for reads. Further reads wait in the order of their arrival.
const READ_CONNECTIONS: usize = 7;

/// The tables of one node in PostgreSQL.
///
/// The backend opens up to 8 connections on demand, and replaces broken connections. Each call is
/// one SQL statement, so a paused node keeps no transaction open. Calls have no deadline of their
/// own: [`Blocking`](crate::Blocking) adds it. A cancelled call closes its connection; a cancelled
/// commit may still take effect.
pub struct PostgresBackend {
    /// The name of the schema, quoted for SQL.
    schema: String,
    readers: Pool,
    /// Commits have their own connection, so that they never wait for reads.
    writer: Pool,
}

impl PostgresBackend {
    /// Connects, and creates the schema and its tables if they are missing. Wrap the call in a
    /// timeout: it waits as long as a server that has accepted the connection does not answer.
    ///
    /// # Errors
    /// [`StoreError::Backend`] if no host is a reachable primary, its certificate is invalid, the
    /// password is wrong, or the user may not create the tables.
    pub async fn open(config: PostgresConfig) -> Result<Self, StoreError> {
        let backend = Self {
            schema: format!("\"{}\"", config.schema),
            readers: Pool::new(config.clone(), READ_CONNECTIONS),
            writer: Pool::new(config, 1),
        };
        if !backend.has_tables().await?
            && let Err(error) = backend.create_tables().await
            // Another process may have created the tables at the same time.
            && !backend.has_tables().await?
        {
            return Err(error);
        }
        Ok(backend)
    }

    async fn has_tables(&self) -> Result<bool, StoreError> {
        let table = format!("{}.version", self.schema);
        let statement = "SELECT WHERE to_regclass($1) IS NOT NULL";
        Ok(!self
            .writer
            .query(statement, &[(&table, Type::TEXT)])
            .await?
            .is_empty())
    }

    async fn create_tables(&self) -> Result<(), StoreError> {
        let schema = &self.schema;
        let tables = Table::ALL.map(|table| {
            format!(
                "CREATE TABLE {} (key bytea PRIMARY KEY, value bytea NOT NULL);",
                self.name(table)
            )
        });
        // CREATE SCHEMA IF NOT EXISTS needs a privilege even if the schema exists. EXTERNAL turns
        // compression off.
        let statement = format!(
            "DO $$ BEGIN
                IF to_regnamespace('{schema}') IS NULL THEN CREATE SCHEMA {schema}; END IF;
                CREATE TABLE {schema}.version (version bigint NOT NULL);
                INSERT INTO {schema}.version VALUES (0);
                {tables}
                ALTER TABLE {bodies} ALTER value SET STORAGE EXTERNAL;
            END $$",
            tables = tables.concat(),
            bodies = self.name(Table::Bodies),
        );
        self.writer.query(&statement, &[]).await.map(drop)
    }

    fn name(&self, table: Table) -> String {
        format!("{}.{}", self.schema, table.name())
    }
}

impl AsyncBackend for PostgresBackend {
    async fn get(&self, table: Table, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StoreError> {
        let statement = format!(
            "SELECT key, value FROM {} WHERE key = ANY($1)",
            self.name(table)
        );
        let rows = self
            .readers
            .query(&statement, &[(&keys, Type::BYTEA_ARRAY)])
            .await?;
        let found: HashMap<_, _> = rows.iter().map(pair).collect::<Result<_, _>>()?;
        Ok(keys.iter().map(|key| found.get(*key).cloned()).collect())
    }

    async fn range(
        &self,
        table: Table,
        range: Range<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Pair>, StoreError> {
        let table = self.name(table);
        let limit = i64::try_from(limit).unwrap_or(i64::MAX);
        let statement = format!(
            "SELECT key, value FROM {table} WHERE key >= $1 AND key < $2 ORDER BY key LIMIT {limit}"
        );
        let bounds: [Parameter<'_>; 2] = [(&range.start, Type::BYTEA), (&range.end, Type::BYTEA)];
        self.readers
            .query(&statement, &bounds)
            .await?
            .iter()
            .map(pair)
            .collect()
    }

    async fn version(&self) -> Result<u64, StoreError> {
        let statement = format!("SELECT version FROM {}.version", self.schema);
        match &self.readers.query(&statement, &[]).await?[..] {
            [row] => row
                .try_get(0)
                .map(i64::cast_unsigned)
                .map_err(StoreError::backend),
            rows => Err(StoreError::Corrupt {
                what: format!("the table of the version has {} rows", rows.len()),
            }),
        }
    }

    async fn commit(&self, commit: Commit<'_>) -> Result<(), StoreError> {
        let expected = commit.expected.cast_signed();
        let next = commit.next.cast_signed();
        let tables = Table::ALL.map(|table| (table, Columns::of(table, commit.changes)));
        // The update locks the row of the version. A concurrent commit waits, and then compares
        // with the new version.
        let mut statement = format!(
            "WITH matched AS (UPDATE {}.version SET version = $2 WHERE version = $1 RETURNING 1)",
            self.schema
        );
        let mut parameters: Vec<Parameter<'_>> = vec![(&expected, Type::INT8), (&next, Type::INT8)];
        for (table, columns) in tables.iter().filter(|(_, columns)| !columns.is_empty()) {
            let table = self.name(*table);
            let [keys, values, removed] =
                [&columns.keys, &columns.values, &columns.removed].map(|array| {
                    parameters.push((array, Type::BYTEA_ARRAY));
                    parameters.len()
                });
            let _ = write!(
                statement,
                ", write_{keys} AS (
                    INSERT INTO {table} SELECT unnest(${keys}), unnest(${values}) FROM matched
                    ON CONFLICT (key) DO UPDATE SET value = excluded.value
                ), remove_{removed} AS (
                    DELETE FROM {table} WHERE key = ANY(${removed}) AND EXISTS (SELECT FROM matched)
                )"
            );
        }
        statement.push_str(" SELECT FROM matched");
        if self.writer.query(&statement, &parameters).await?.is_empty() {
            Err(StoreError::Conflict)
        } else {
            Ok(())
        }
    }
}

impl fmt::Debug for PostgresBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PostgresBackend")
            .field("schema", &self.schema)
            .finish_non_exhaustive()
    }
}

/// The changes of one table, as arrays for SQL.
#[derive(Default)]
struct Columns<'a> {
    keys: Vec<&'a [u8]>,
    values: Vec<&'a [u8]>,
    removed: Vec<&'a [u8]>,
}

impl<'a> Columns<'a> {
    fn of(table: Table, changes: &'a [Change]) -> Self {
        let mut columns = Self::default();
        for change in changes.iter().filter(|change| change.table == table) {
            if let Some(value) = &change.value {
                columns.keys.push(&change.key);
                columns.values.push(value);
            } else {
                columns.removed.push(&change.key);
            }
        }
        columns
    }

    fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.removed.is_empty()
    }
}

fn pair(row: &Row) -> Result<Pair, StoreError> {
    let column = |index: usize| {
        row.try_get(index)
            .map(Bytes::copy_from_slice)
            .map_err(StoreError::backend)
    };
    Ok((column(0)?, column(1)?))
}
