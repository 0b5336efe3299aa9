//! A storage backend that fails, panics or waits where a test wants it to, and damage to records.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use kad_core::Key;
use kad_store::{Backend, Change, Commit, MemoryBackend, Pair, StoreError, Table};

/// A call of a backend.
pub enum Call<'a> {
    /// [`Backend::get`] with its table and keys.
    Get(Table, &'a [&'a [u8]]),
    /// [`Backend::range`] with its table.
    Range(Table),
    /// [`Backend::commit`].
    Commit(Commit<'a>),
}

/// A backend in memory with a hook that runs before each call.
pub struct Observed<F> {
    /// The backend that executes the calls.
    pub backend: Arc<MemoryBackend>,
    /// The hook. If it returns an error, the call fails and does not reach the backend.
    pub before: F,
}

impl<F> Backend for Observed<F>
where
    F: Fn(&MemoryBackend, Call<'_>) -> Result<(), StoreError> + Send + Sync + 'static,
{
    fn get(&self, table: Table, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StoreError> {
        (self.before)(&self.backend, Call::Get(table, keys))?;
        self.backend.get(table, keys)
    }

    fn range(
        &self,
        table: Table,
        range: Range<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Pair>, StoreError> {
        (self.before)(&self.backend, Call::Range(table))?;
        self.backend.range(table, range, limit)
    }

    fn version(&self) -> Result<u64, StoreError> {
        self.backend.version()
    }

    fn needs_maintenance(&self) -> bool {
        self.backend.needs_maintenance()
    }

    fn commit(&self, commit: Commit<'_>) -> Result<(), StoreError> {
        (self.before)(&self.backend, Call::Commit(commit))?;
        self.backend.commit(commit)
    }
}

/// Damages all records under a key.
pub fn damage(backend: &impl Backend, key: Key) {
    let first = key.to_bytes();
    let last = [&first[..], &[u8::MAX]].concat();
    let bodies = backend.range(Table::Bodies, &first..&last, usize::MAX);
    let changes = bodies.unwrap().into_iter().map(|(key, _)| Change {
        table: Table::Bodies,
        key,
        value: Some("rot".into()),
    });
    tamper(backend, &changes.collect::<Vec<_>>());
}

/// Changes a database and keeps its version, so that its store does not notice.
pub fn tamper(backend: &impl Backend, changes: &[Change]) {
    loop {
        let version = backend.version().unwrap();
        // A conflict means that the store has committed meanwhile.
        if backend
            .commit(Commit {
                expected: version,
                next: version,
                changes,
            })
            .is_ok()
        {
            return;
        }
    }
}
