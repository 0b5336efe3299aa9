//! A bounded set of connections.
//!
//! A connection returns to the pool only after a success. General-purpose pools also take back the
//! connection of a cancelled call, and the next call then waits behind the statement that hangs.

use std::error::Error as _;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Semaphore;
use tokio::task::AbortHandle;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Error, Row};

use super::PostgresConfig;
use crate::StoreError;

/// Commits rely on the isolation level and must be durable. The timeouts end the sessions that a
/// node has abandoned, which would otherwise use up the connections of the server.
const SESSION_SETTINGS: &str = "
    SET default_transaction_isolation = 'read committed';
    SELECT set_config('synchronous_commit', 'on', false) WHERE current_setting('synchronous_commit') = 'off';
    SET lock_timeout = '5s';
    SET tcp_keepalives_idle = 10;
    SET tcp_keepalives_interval = 2;
    SET tcp_keepalives_count = 5";

pub(super) type Parameter<'a> = (&'a (dyn ToSql + Sync), Type);

pub(super) struct Pool {
    config: PostgresConfig,
    permits: Semaphore,
    idle: Mutex<Vec<Connection>>,
}

impl Pool {
    pub(super) fn new(config: PostgresConfig, connections: usize) -> Self {
        Self {
            config,
            permits: Semaphore::new(connections),
            idle: Mutex::default(),
        }
    }

    /// Runs a statement in a transaction of its own, in one round trip.
    pub(super) async fn query(
        &self,
        statement: &str,
        parameters: &[Parameter<'_>],
    ) -> Result<Vec<Row>, StoreError> {
        let _permit = self
            .permits
            .acquire()
            .await
            .expect("the semaphore is never closed");
        let connection = match self.take_idle() {
            Some(connection) => connection,
            None => Connection::open(&self.config).await.map_err(describe)?,
        };
        let rows = connection
            .client
            .query_typed(statement, parameters)
            .await
            .map_err(describe)?;
        self.idle().push(connection);
        Ok(rows)
    }

    fn take_idle(&self) -> Option<Connection> {
        let mut idle = self.idle();
        idle.retain(|connection| !connection.client.is_closed());
        idle.pop()
    }

    fn idle(&self) -> MutexGuard<'_, Vec<Connection>> {
        self.idle.lock()
    }
}

struct Connection {
    client: Client,
    /// The task that owns the socket.
    task: AbortHandle,
}

impl Connection {
    async fn open(config: &PostgresConfig) -> Result<Self, Error> {
        let (client, socket) = config.client.connect(config.tls.clone()).await?;
        let connection = Self {
            client,
            task: tokio::spawn(socket).abort_handle(),
        };
        connection.client.batch_execute(SESSION_SETTINGS).await?;
        Ok(connection)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The text of a client's error has only its kind, such as "db error", so this adds the cause.
fn describe(error: Error) -> StoreError {
    StoreError::backend(match (error.as_db_error(), error.source()) {
        (Some(refusal), _) => format!("PostgreSQL: {}", refusal.message()),
        (None, Some(cause)) => format!("PostgreSQL: {error}: {cause}"),
        (None, None) => format!("PostgreSQL: {error}"),
    })
}
