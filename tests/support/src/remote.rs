//! A database in memory with the faults of a server: it hangs, applies commits late, and loses
//! commits.

use std::ops::Range;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use kad_store::{Backend, Change, Commit, MemoryBackend, Pair, StoreError, Table};

/// A fault of the connection to the database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// Calls fail immediately.
    Refuses,
    /// Calls wait until the fault ends.
    Hangs,
    /// Commits fail, and take effect with [`Remote::deliver`].
    DelaysCommits,
    /// Each call takes this long.
    Slow(Duration),
}

/// One node's connection to a database. Clones share it.
#[derive(Clone, Default)]
pub struct Remote(Arc<(Mutex<State>, Condvar)>);

/// The state of one connection.
#[derive(Default)]
pub struct State {
    /// The database that the connection reaches.
    pub database: Arc<MemoryBackend>,
    /// The result of [`Backend::is_exclusive`].
    pub is_exclusive: bool,
    /// The table of each read, and `None` for each commit.
    pub calls: Vec<Option<Table>>,
    /// The time that the next commit with a body takes.
    pub slow_commit: Option<Duration>,
    fault: Option<Fault>,
    delayed: Vec<(u64, u64, Vec<Change>)>,
}

impl Remote {
    /// Locks the state of the connection.
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.0.0.lock().unwrap()
    }

    /// Another connection to the same database.
    pub fn connect(&self) -> Self {
        let other = Self::default();
        other.state().database = self.state().database.clone();
        other
    }

    /// Starts a fault, or ends it with `None`.
    pub fn set_fault(&self, fault: Option<Fault>) {
        self.state().fault = fault;
        self.0.1.notify_all();
    }

    /// Returns [`State::calls`], and clears it.
    pub fn take_calls(&self) -> Vec<Option<Table>> {
        std::mem::take(&mut self.state().calls)
    }

    /// Passes the delayed commits to the database, and returns how many of them it has applied.
    pub fn deliver(&self) -> usize {
        let state = &mut *self.state();
        let is_applied = |&(expected, next, ref changes): &(_, _, Vec<_>)| {
            state
                .database
                .commit(Commit {
                    expected,
                    next,
                    changes,
                })
                .is_ok()
        };
        state.delayed.drain(..).filter(is_applied).count()
    }

    /// A standby that gets no further commits. Assign it to [`State::database`] for a failover.
    pub fn standby(&self) -> Arc<MemoryBackend> {
        let state = self.state();
        let standby = Arc::new(MemoryBackend::default());
        let next = state.database.version().unwrap();
        let changes = &rows(&*state.database);
        standby
            .commit(Commit {
                expected: 0,
                next,
                changes,
            })
            .unwrap();
        standby
    }

    fn reach(&self) -> Result<MutexGuard<'_, State>, StoreError> {
        let fault = self.state().fault;
        match fault {
            Some(Fault::Refuses) => return Err(StoreError::backend("connection refused")),
            Some(Fault::Slow(delay)) => std::thread::sleep(delay),
            _ => {}
        }
        Ok(self
            .0
            .1
            .wait_while(self.state(), |state| state.fault == Some(Fault::Hangs))
            .unwrap())
    }
}

impl Backend for Remote {
    fn get(&self, table: Table, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StoreError> {
        self.state().calls.push(Some(table));
        self.reach()?.database.get(table, keys)
    }

    fn range(
        &self,
        table: Table,
        range: Range<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Pair>, StoreError> {
        self.state().calls.push(Some(table));
        self.reach()?.database.range(table, range, limit)
    }

    fn version(&self) -> Result<u64, StoreError> {
        self.reach()?.database.version()
    }

    fn commit(&self, commit: Commit<'_>) -> Result<(), StoreError> {
        self.state().calls.push(None);
        if commit
            .changes
            .iter()
            .any(|change| change.table == Table::Bodies)
        {
            let delay = self.state().slow_commit.take();
            std::thread::sleep(delay.unwrap_or_default());
        }
        let mut state = self.reach()?;
        if state.fault == Some(Fault::DelaysCommits) {
            state
                .delayed
                .push((commit.expected, commit.next, commit.changes.to_vec()));
            return Err(StoreError::Timeout);
        }
        state.database.commit(commit)
    }

    fn is_exclusive(&self) -> bool {
        self.state().is_exclusive
    }
}

/// All rows of a database.
pub fn rows(backend: &dyn Backend) -> Vec<Change> {
    let rows_of = |table| {
        let pairs = backend
            .range(table, &[]..&[u8::MAX; 74], usize::MAX)
            .unwrap();
        pairs.into_iter().map(move |(key, value)| Change {
            table,
            key,
            value: Some(value),
        })
    };
    Table::ALL.into_iter().flat_map(rows_of).collect()
}
