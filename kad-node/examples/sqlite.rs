//! A node that keeps its records in SQLite, as an example of a `Backend` for another database.
//!
//! `cargo run -p kad-node --example sqlite` tests the backend, and then stores a value on two
//! nodes.

#![allow(clippy::print_stdout)] // Examples print their results.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use bytes::Bytes;
use kad_net::WireAddress as _;
use kad_node::Node;
use kad_store::conformance::{self, Durability};
use kad_store::{Backend, Change, Commit, Pair, StoreError, Table};
use rusqlite::{Connection, OptionalExtension as _, TransactionBehavior, params};

/// Records in an SQLite file.
pub(crate) struct SqliteBackend {
    path: PathBuf,
    /// Unused connections. Each call takes one or opens another, so that readers and the writer do
    /// not wait for each other.
    idle: Mutex<Vec<Connection>>,
}

impl SqliteBackend {
    /// Opens a file, or creates it.
    pub(crate) fn open(path: impl AsRef<Path>) -> Result<Self, StoreError> {
        let path = path.as_ref().to_owned();
        let idle = Mutex::default();
        let backend = Self { path, idle };
        backend.run(|connection| {
            for table in Table::ALL.map(Table::name) {
                let columns = "key BLOB PRIMARY KEY, value BLOB NOT NULL";
                connection.execute(
                    &format!("CREATE TABLE IF NOT EXISTS {table} ({columns}) WITHOUT ROWID"),
                    [],
                )?;
            }
            connection.execute_batch(
                "CREATE TABLE IF NOT EXISTS version (number INTEGER NOT NULL);
                 INSERT INTO version SELECT 0 WHERE NOT EXISTS (SELECT * FROM version)",
            )
        })?;
        Ok(backend)
    }

    fn run<T>(
        &self,
        work: impl FnOnce(&mut Connection) -> rusqlite::Result<T>,
    ) -> Result<T, StoreError> {
        let idle = || self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        let taken = idle().pop();
        let mut connection = match taken {
            Some(connection) => connection,
            None => self.connect().map_err(StoreError::backend)?,
        };
        let done = work(&mut connection).map_err(StoreError::backend);
        idle().push(connection);
        done
    }

    fn connect(&self) -> rusqlite::Result<Connection> {
        let connection = Connection::open(&self.path)?;
        // WAL lets readers continue during a commit. FULL syncs each commit to the disk.
        connection.pragma_update(None, "journal_mode", "WAL")?;
        connection.pragma_update(None, "synchronous", "FULL")?;
        Ok(connection)
    }
}

impl Backend for SqliteBackend {
    fn get(&self, table: Table, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StoreError> {
        self.run(|connection| {
            let sql = format!("SELECT value FROM {} WHERE key = ?", table.name());
            let mut query = connection.prepare_cached(&sql)?;
            let value = |key| {
                query
                    .query_row([key], |row| row.get::<_, Vec<u8>>(0))
                    .optional()
            };
            keys.iter()
                .map(value)
                .map(|value| Ok(value?.map(Bytes::from)))
                .collect()
        })
    }

    fn range(
        &self,
        table: Table,
        range: Range<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Pair>, StoreError> {
        self.run(|connection| {
            let sql = format!(
                "SELECT key, value FROM {} WHERE key >= ? AND key < ? ORDER BY key LIMIT ?",
                table.name()
            );
            let limit = i64::try_from(limit).unwrap_or(i64::MAX);
            let pair = |row: &rusqlite::Row<'_>| {
                Ok((
                    row.get::<_, Vec<u8>>(0)?.into(),
                    row.get::<_, Vec<u8>>(1)?.into(),
                ))
            };
            let mut query = connection.prepare_cached(&sql)?;
            query
                .query_map(params![range.start, range.end, limit], pair)?
                .collect()
        })
    }

    fn version(&self) -> Result<u64, StoreError> {
        let read = |connection: &mut Connection| {
            connection.query_row("SELECT number FROM version", [], |row| row.get(0))
        };
        self.run(read).map(i64::cast_unsigned)
    }

    fn commit(&self, commit: Commit<'_>) -> Result<(), StoreError> {
        let is_applied = self.run(|connection| {
            let transaction =
                connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
            let versions = [commit.next, commit.expected].map(u64::cast_signed);
            if transaction.execute("UPDATE version SET number = ? WHERE number = ?", versions)? == 0
            {
                return Ok(false);
            }
            for Change { table, key, value } in commit.changes {
                let table = table.name();
                match value {
                    Some(value) => transaction
                        .prepare_cached(&format!("INSERT OR REPLACE INTO {table} VALUES (?, ?)"))?
                        .execute(params![&key[..], &value[..]])?,
                    None => transaction
                        .prepare_cached(&format!("DELETE FROM {table} WHERE key = ?"))?
                        .execute([&key[..]])?,
                };
            }
            transaction.commit().map(|()| true)
        })?;
        is_applied.then_some(()).ok_or(StoreError::Conflict)
    }
}

/// Tests the backend, and runs two nodes on it.
#[tokio::main]
pub(crate) async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let folder = tempfile::tempdir()?;
    let open = |name: &str| SqliteBackend::open(folder.path().join(name));
    for rule in conformance::run(Durability::Persistent, |name| {
        open(name).expect("the file can be created")
    }) {
        println!("tested: {rule}");
    }

    let first = Node::builder()
        .network("sqlite example")
        .listen("127.0.0.1:0".parse()?)
        .store(open("first")?)
        .spawn()
        .await?;
    let second = Node::builder()
        .network("sqlite example")
        .listen("127.0.0.1:0".parse()?)
        .bootstrap(first.local().address.sockets()[0])
        .store(open("second")?)
        .spawn()
        .await?;
    second.joined().await?;
    let stored = second.immutable().put("in a table").await?;
    println!("{} is in both databases", stored.key);
    second.shutdown().await?;
    first.shutdown().await?;
    Ok(())
}
