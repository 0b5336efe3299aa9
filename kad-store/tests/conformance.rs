//! The backends of this crate keep the rules, and the suite notices when a backend breaks one.

#[cfg(feature = "redb")]
mod crash;

use std::collections::HashMap;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use bytes::Bytes;
use kad_store::conformance::{self, Durability};
use kad_store::{Backend, Change, Commit, MemoryBackend, Pair, StoreError, Table};

#[test]
fn memory_passes_the_conformance_suite() {
    let proven = conformance::run(Durability::InMemory, |_| MemoryBackend::default());
    assert!(!proven.contains(&"commits survive reopening"));
}

#[cfg(feature = "redb")]
#[test]
fn redb_passes_the_conformance_suite() {
    let folder = tempfile::tempdir().unwrap();
    let proven = conformance::run(Durability::Persistent, |name| {
        kad_store::RedbBackend::open(folder.path().join(name), &Default::default()).unwrap()
    });
    assert!(proven.contains(&"commits survive reopening"));
}

#[cfg(feature = "tokio")]
mod remote {
    use kad_store::{AsyncBackend, Blocking};

    use super::*;

    /// A database behind a socket, as an asynchronous client sees it: each call waits for the
    /// runtime.
    struct Remote {
        backend: MemoryBackend,
        socket: tokio::net::UdpSocket,
    }

    impl Remote {
        async fn new() -> Self {
            let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
            socket.connect(socket.local_addr().unwrap()).await.unwrap();
            let backend = MemoryBackend::default();
            Self { backend, socket }
        }

        /// A database that never answers, and the socket that receives its requests.
        async fn silent() -> (Self, std::net::UdpSocket) {
            let remote = Self::new().await;
            let server = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
            let address = server.local_addr().unwrap();
            remote.socket.connect(address).await.unwrap();
            (remote, server)
        }

        async fn round_trip(&self) -> Result<(), StoreError> {
            self.socket.send(b"?").await?;
            self.socket.recv(&mut [0]).await?;
            tokio::time::sleep(std::time::Duration::from_micros(1)).await;
            Ok(())
        }
    }

    impl AsyncBackend for Remote {
        async fn get(
            &self,
            table: Table,
            keys: &[&[u8]],
        ) -> Result<Vec<Option<Bytes>>, StoreError> {
            self.round_trip().await?;
            self.backend.get(table, keys)
        }

        async fn range(
            &self,
            table: Table,
            range: Range<&[u8]>,
            limit: usize,
        ) -> Result<Vec<Pair>, StoreError> {
            self.round_trip().await?;
            self.backend.range(table, range, limit)
        }

        async fn version(&self) -> Result<u64, StoreError> {
            self.round_trip().await?;
            self.backend.version()
        }

        async fn commit(&self, commit: Commit<'_>) -> Result<(), StoreError> {
            self.round_trip().await?;
            self.backend.commit(commit)
        }
    }

    #[tokio::test]
    async fn a_call_without_an_answer_is_cancelled_at_its_time_limit() {
        let (backend, _server) = Remote::silent().await;
        let backend = Blocking::new(backend);
        let version = tokio::task::spawn_blocking(move || backend.version());
        assert!(matches!(version.await.unwrap(), Err(StoreError::Timeout)));
    }

    #[test]
    fn a_call_that_outlives_its_runtime_fails_without_a_panic() {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let (backend, server) = runtime.block_on(Remote::silent());
        let backend = runtime.block_on(async { Blocking::new(backend) });
        let call = std::thread::spawn(move || (backend.version(), backend));
        server.recv(&mut [0]).unwrap();
        drop(runtime);
        let (version, backend) = call.join().unwrap();
        assert!(version.is_err());
        assert!(matches!(backend.version(), Err(StoreError::Closed)));
    }

    #[tokio::test]
    async fn an_asynchronous_backend_passes_the_conformance_suite() {
        let runtime = tokio::runtime::Handle::current();
        let run = move || {
            conformance::run(Durability::InMemory, |_| {
                let _entered = runtime.enter();
                Blocking::new(runtime.block_on(Remote::new()))
            })
        };
        tokio::task::spawn_blocking(run).await.unwrap();
    }
}

/// One rule that a backend breaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bug {
    LeavesOutMissingValues,
    SortsTheKeysOfAGet,
    NeverRemoves,
    HasOneTable,
    ComparesAsText,
    IncludesTheEnd,
    ExcludesTheStart,
    IgnoresLimits,
    CutsLargeValues,
    TakesFewChanges,
    TakesFewBytes,
    ReturnsShortRanges,
    GetsFewKeys,
    IsNotAtomic,
    ComparesBeforeItLocks,
    SkipsEmptyCommits,
    RemovesBeforeItReplaces,
    ForgetsTheLastCommit,
    ForgetsATable,
    IgnoresTheVersion,
}

/// Each bug, with words of the rule that it breaks.
const BUGS: [(Bug, &str); 20] = [
    (Bug::LeavesOutMissingValues, "latest values"),
    (Bug::SortsTheKeysOfAGet, "latest values"),
    (Bug::NeverRemoves, "latest values"),
    (Bug::HasOneTable, "share their keys"),
    (Bug::ComparesAsText, "order of its bytes"),
    (Bug::IncludesTheEnd, "includes its start"),
    (Bug::ExcludesTheStart, "includes its start"),
    (Bug::IgnoresLimits, "its limit"),
    (Bug::CutsLargeValues, "all sizes"),
    (Bug::TakesFewChanges, "262,144"),
    (Bug::TakesFewBytes, "64 MiB"),
    (Bug::ReturnsShortRanges, "1,025"),
    (Bug::GetsFewKeys, "65,536"),
    (Bug::IsNotAtomic, "atomic"),
    (Bug::ComparesBeforeItLocks, "concurrent commits"),
    (Bug::SkipsEmptyCommits, "sets the version"),
    (Bug::RemovesBeforeItReplaces, "whole values"),
    (Bug::ForgetsTheLastCommit, "reopening"),
    (Bug::ForgetsATable, "reopening"),
    (Bug::IgnoresTheVersion, "sets the version"),
];

/// A good backend with a bug.
struct Faulty {
    backend: Arc<MemoryBackend>,
    bug: Option<Bug>,
    /// What was not committed to the good one yet.
    last: std::sync::Mutex<Vec<Change>>,
}

impl Faulty {
    fn has(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    fn table(&self, table: Table) -> Table {
        if self.has(Bug::HasOneTable) {
            Table::Entries
        } else {
            table
        }
    }
}

impl Backend for Faulty {
    fn get(&self, table: Table, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, StoreError> {
        let mut keys = keys.to_vec();
        if self.has(Bug::SortsTheKeysOfAGet) {
            keys.sort_unstable();
        }
        let mut values = self.backend.get(self.table(table), &keys)?;
        if self.has(Bug::LeavesOutMissingValues) {
            values.retain(Option::is_some);
        }
        if self.has(Bug::GetsFewKeys) {
            values.iter_mut().skip(2000).for_each(|value| *value = None);
        }
        Ok(values)
    }

    fn range(
        &self,
        table: Table,
        range: Range<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Pair>, StoreError> {
        let next = |key: &[u8]| [key, &[0]].concat();
        let start = next(range.start);
        let end = next(range.end);
        let mut found = match self.bug {
            Some(Bug::IncludesTheEnd) => self.backend.range(table, range.start..&end, limit),
            Some(Bug::ExcludesTheStart) if start[..] < *range.end => {
                self.backend.range(table, &start..range.end, limit)
            }
            Some(Bug::ReturnsShortRanges) => self.backend.range(table, range, limit.min(1000)),
            Some(Bug::IgnoresLimits) => self.backend.range(table, range, usize::MAX),
            _ => self.backend.range(self.table(table), range, limit),
        }?;
        if self.has(Bug::ComparesAsText) {
            found.sort_by_key(|(key, _)| key.to_ascii_lowercase());
        }
        Ok(found)
    }

    fn version(&self) -> Result<u64, StoreError> {
        self.backend.version()
    }

    fn commit(&self, commit: Commit<'_>) -> Result<(), StoreError> {
        let mut changes = commit.changes.to_vec();
        let mut expected = commit.expected;
        match self.bug {
            Some(Bug::IgnoresTheVersion) => expected = self.version()?,
            Some(Bug::NeverRemoves) => changes.retain(|change| change.value.is_some()),
            Some(Bug::HasOneTable) => changes
                .iter_mut()
                .for_each(|change| change.table = Table::Entries),
            Some(Bug::CutsLargeValues) => {
                let values = changes
                    .iter_mut()
                    .filter_map(|change| change.value.as_mut());
                values.for_each(|value| value.truncate(65_535));
            }
            Some(Bug::TakesFewChanges) => changes.truncate(10_000),
            Some(Bug::TakesFewBytes) => {
                let values = changes.iter().filter_map(|change| change.value.as_ref());
                if values.map(Bytes::len).sum::<usize>() > 10_000_000 {
                    return Err(StoreError::backend("the transaction is too large"));
                }
            }
            Some(Bug::SkipsEmptyCommits) if changes.is_empty() => return Ok(()),
            Some(Bug::IsNotAtomic) => {
                for changes in changes.chunks(1000) {
                    self.backend.commit(Commit {
                        expected,
                        next: expected,
                        changes,
                    })?;
                    std::thread::sleep(std::time::Duration::from_millis(2));
                }
            }
            Some(Bug::ComparesBeforeItLocks) if self.version()? == expected => {
                std::thread::sleep(std::time::Duration::from_millis(2));
                expected = self.version()?;
            }
            Some(Bug::RemovesBeforeItReplaces) => {
                let removed = changes.iter().map(|change| Change {
                    value: None,
                    ..change.clone()
                });
                self.backend.commit(Commit {
                    expected,
                    next: expected,
                    changes: &removed.collect::<Vec<_>>(),
                })?;
                std::thread::sleep(std::time::Duration::from_millis(1));
            }
            _ => {}
        }
        *self.last.lock().unwrap() = changes.clone();
        self.backend.commit(Commit {
            expected,
            next: commit.next,
            changes: &changes,
        })
    }
}

impl Drop for Faulty {
    fn drop(&mut self) {
        let lost = std::mem::take(&mut *self.last.lock().unwrap());
        let is_lost = |change: &Change| match self.bug {
            Some(Bug::ForgetsTheLastCommit) => true,
            Some(Bug::ForgetsATable) => change.table == Table::ByExpiry,
            _ => false,
        };
        let lost = lost.into_iter().filter(is_lost);
        let lost: Vec<Change> = lost
            .map(|change| Change {
                value: None,
                ..change
            })
            .collect();
        let version = self.version().unwrap();
        self.backend
            .commit(Commit {
                expected: version,
                next: version,
                changes: &lost,
            })
            .unwrap();
    }
}

/// Runs the suite and gives what it panicked with.
fn panic_message(bug: Option<Bug>) -> Option<String> {
    let mut databases: HashMap<String, Arc<MemoryBackend>> = HashMap::new();
    let run = AssertUnwindSafe(|| {
        conformance::run(Durability::Persistent, |name| Faulty {
            backend: databases.entry(name.to_owned()).or_default().clone(),
            bug,
            last: Default::default(),
        })
    });
    let panic = catch_unwind(run).err()?;
    let sentence = panic.downcast_ref::<String>().cloned();
    sentence.or_else(|| {
        panic
            .downcast_ref::<&str>()
            .map(|sentence| (*sentence).to_owned())
    })
}

#[test]
fn the_suite_detects_each_injected_bug() {
    assert_eq!(
        panic_message(None),
        None,
        "the wrapper itself breaks nothing"
    );
    for (bug, rule) in BUGS {
        let panic_message =
            panic_message(Some(bug)).unwrap_or_else(|| panic!("{bug:?} was not noticed"));
        assert!(
            panic_message.contains(rule),
            "{bug:?} was noticed, but by another rule: {panic_message}"
        );
    }
}
