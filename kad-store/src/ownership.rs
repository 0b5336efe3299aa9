//! Ensures that a database has only one writer, and detects late and lost commits.
//!
//! Every commit is a compare-and-swap on the database's version. After a failed commit, the writer
//! reads the version to find out what happened. If another writer set it, this writer is *fenced*
//! and can never commit again.
//!
//! A version consists of the bit fields `is_claimed:1 writer:30 sequence:32`. Each writer has a
//! random id and uses each sequence number once. A version therefore identifies the commit that set
//! it, even if two writers start from the same backup.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::{Backend, Change, Commit, StoreError};

/// The time without a commit after which a node takes over a claimed database: 15 s.
pub const TAKEOVER_DELAY: Duration = Duration::from_secs(15);

/// A commit makes heartbeats unnecessary for this time.
const MIN_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);

/// The interval at which a waiting writer reads the version.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

const IS_CLAIMED: u64 = 1 << 62;
const WRITER_MASK: u64 = IS_CLAIMED - (1 << u32::BITS);

/// The right to commit to a database.
pub(crate) struct Ownership {
    backend: Arc<dyn Backend>,
    /// The id of this writer, within [`WRITER_MASK`].
    writer: u64,
    /// The version that the database should have.
    version: u64,
    /// The version that the latest commit tried to set.
    attempted: u64,
    state: State,
    /// The time of the latest commit; `None` without a claim.
    renewed: Option<Instant>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Current,
    /// The latest commit has failed, and the version was not read since.
    Uncertain,
    /// Another writer has committed. This state is final.
    Fenced,
}

impl Ownership {
    /// Reads the version. The first commit fences any other writer.
    pub(crate) fn unclaimed(backend: Arc<dyn Backend>) -> Result<Self, StoreError> {
        let version = backend.version()?;
        Ok(Self::at(backend, version))
    }

    /// Claims a database that is released, or has had no commit for `takeover_delay`.
    pub(crate) fn claim(
        backend: Arc<dyn Backend>,
        takeover_delay: Duration,
    ) -> Result<Self, StoreError> {
        if backend.is_exclusive() {
            return Self::unclaimed(backend);
        }

        let version = wait_until_unused(&*backend, takeover_delay)?;
        let mut ownership = Self::at(backend, version);
        ownership.renewed = Some(Instant::now());
        match ownership.commit(&[]) {
            Err(StoreError::Conflict) => Err(StoreError::InUse),
            claimed => claimed.map(|()| ownership),
        }
    }

    fn at(backend: Arc<dyn Backend>, version: u64) -> Self {
        let mut writer = 0;
        while writer == 0 || writer == version & WRITER_MASK {
            writer = RandomState::new().hash_one(version) & WRITER_MASK;
        }

        Self {
            backend,
            writer,
            version,
            attempted: version,
            state: State::Current,
            renewed: None,
        }
    }

    /// Commits changes with a new version. After an error, call [`resolve`](Self::resolve).
    pub(crate) fn commit(&mut self, changes: &[Change]) -> Result<(), StoreError> {
        if self.state == State::Fenced {
            return Err(StoreError::Fenced);
        }

        // Count from the last attempt rather than the last success. A failed commit may still be
        // applied, so its sequence number must not be reused.
        let sequence = (self.attempted as u32).wrapping_add(1);
        self.attempted = self.renewed.map_or(0, |_| IS_CLAIMED) | self.writer | u64::from(sequence);

        self.state = State::Uncertain;
        self.backend.commit(Commit {
            expected: self.version,
            next: self.attempted,
            changes,
        })?;

        self.version = self.attempted;
        self.state = State::Current;
        self.renewed = self.renewed.map(|_| Instant::now());
        Ok(())
    }

    /// Reads the version after a failed commit. Returns whether the database has diverged, meaning
    /// that it has lost some of this writer's commits or applied an earlier, abandoned commit.
    pub(crate) fn resolve(&mut self) -> Result<bool, StoreError> {
        let found = match self.state {
            State::Current => return Ok(false),
            State::Fenced => return Err(StoreError::Fenced),
            State::Uncertain => self.backend.version()?,
        };

        let has_diverged = found != self.version && found != self.attempted;
        if has_diverged && found & WRITER_MASK != self.writer {
            self.state = State::Fenced;
            return Err(StoreError::Fenced);
        }

        self.version = found;
        self.state = State::Current;
        Ok(has_diverged)
    }

    pub(crate) fn is_heartbeat_due(&self) -> bool {
        self.renewed
            .is_some_and(|renewed| renewed.elapsed() >= MIN_HEARTBEAT_INTERVAL)
    }

    /// Renews the claim during a long read.
    pub(crate) fn heartbeat(&mut self) -> Result<(), StoreError> {
        if self.is_heartbeat_due() {
            self.commit(&[])?;
        }
        Ok(())
    }

    /// Ends the claim, so that the next writer need not wait.
    pub(crate) fn release(&mut self) -> Result<(), StoreError> {
        if self.renewed.take().is_some() {
            self.resolve()?;
            self.commit(&[])?;
        }
        Ok(())
    }
}

/// Returns a version that is not claimed, or has not changed for `delay`.
fn wait_until_unused(backend: &dyn Backend, delay: Duration) -> Result<u64, StoreError> {
    let mut version = backend.version()?;
    let mut since = Instant::now();
    let mut has_changed = false;
    while version & IS_CLAIMED != 0 && since.elapsed() < delay {
        sleep(POLL_INTERVAL.min(delay));
        let found = backend.version()?;
        if found != version {
            // Tolerate one change, which may be the last commit of a killed node. A second change
            // shows that the writer is alive.
            if has_changed && found & IS_CLAIMED != 0 {
                return Err(StoreError::InUse);
            }
            version = found;
            since = Instant::now();
            has_changed = true;
        }
    }
    Ok(version)
}
