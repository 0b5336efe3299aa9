//! The embedded store survives kills, and the suite notices a backend that does not.

use std::env;
use std::process::Command;
use std::sync::Mutex;

use kad_store::RedbBackend;
use kad_store::conformance::crash;

use super::*;

/// Acknowledges each commit, but writes some of its tables only with the next commit.
struct WritesBehind {
    backend: RedbBackend,
    late_tables: &'static [Table],
    pending: Mutex<Vec<Change>>,
}

impl Backend for WritesBehind {
    fn get(&self, table: Table, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StoreError> {
        self.backend.get(table, keys)
    }

    fn range(
        &self,
        table: Table,
        range: Range<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Pair>, StoreError> {
        self.backend.range(table, range, limit)
    }

    fn version(&self) -> Result<u64, StoreError> {
        self.backend.version()
    }

    fn commit(&self, commit: Commit<'_>) -> Result<(), StoreError> {
        let is_late = |change: &Change| self.late_tables.contains(&change.table);
        let (late, mut changes): (Vec<_>, Vec<_>) =
            commit.changes.iter().cloned().partition(is_late);
        changes.extend(std::mem::replace(&mut *self.pending.lock().unwrap(), late));
        self.backend.commit(Commit {
            changes: &changes,
            ..commit
        })
    }
}

/// `wrap` makes the backend of the killed process.
fn run<B: Backend>(test: &str, wrap: fn(RedbBackend) -> B) {
    let open = |path| RedbBackend::open(path, &Default::default()).unwrap();
    if let Some(path) = env::var_os("KAD_CRASH_PATH") {
        crash::write_until_killed(wrap(open(path)));
    }
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("records").into_os_string();
    let mut writer = Command::new(env::current_exe().unwrap());
    crash::run(writer.arg(test).env("KAD_CRASH_PATH", &path), || {
        open(path.clone())
    });
}

#[test]
fn redb_survives_kills() {
    run("redb_survives_kills", |backend| backend);
}

#[test]
#[should_panic = "a crash leaves no part of a commit"]
fn bodies_that_are_written_late_are_detected() {
    run("bodies_that_are_written_late", |backend| WritesBehind {
        backend,
        late_tables: &[Table::Bodies],
        pending: Mutex::default(),
    });
}

#[test]
#[should_panic = "a finished commit survives a crash"]
fn commits_that_stay_in_memory_are_detected() {
    run("commits_that_stay_in_memory", |_| MemoryBackend::default());
}
