//! Copies a store from one backend to another.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use bytes::Bytes;

use crate::identity::{INCOMPLETE_KEY, check_format};
use crate::layout::TIMED_KEY_BYTES;
use crate::ownership::Ownership;
use crate::tables::after;
use crate::{Backend, Change, Deadlines, Pair, StoreError, TAKEOVER_DELAY, Table};

/// The rows of one read and one commit. A page of bodies has 4 MiB of chunks, and at most 64 MB.
const ROWS_PER_PAGE: usize = 1024;
const BODIES_PER_PAGE: usize = 64;

/// Greater than any key.
const END: &[u8] = &[u8::MAX; TIMED_KEY_BYTES + 1];

/// The progress of a [`copy()`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Copied {
    /// Records written to the target.
    pub records: u64,
    /// Bytes of the values written to the target, in all tables.
    pub bytes: u64,
    /// The part of `bytes` that was read back from the target.
    pub verified_bytes: u64,
}

/// Copies the records, the rows of applications and the identity of a store into an empty database,
/// and verifies the copy by reading it back. No row of the source changes. Blocks, and calls
/// `progress` after each page of at most 1,024 rows.
///
/// Both databases are [claimed](crate::Store::claim) meanwhile, so the copy waits for
/// [`TAKEOVER_DELAY`] if the node of the source was killed. Each call of a backend has a
/// [deadline](Deadlines).
///
/// # Errors
/// Before any row is written: [`StoreError::InUse`] if a node uses either database,
/// [`StoreError::NotEmpty`] if the target has rows, and the errors of
/// [`Store::open`](crate::Store::open) for the source.
///
/// Later: [`StoreError::Corrupt`] if the target returns other data than it was given, and errors of
/// either backend. After such an error or a crash, the target cannot be opened
/// ([`StoreError::IncompleteCopy`]): empty it, and copy again.
pub fn copy(
    from: impl Backend,
    to: impl Backend,
    mut progress: impl FnMut(Copied),
) -> Result<Copied, StoreError> {
    let from = Arc::new(Deadlines::new(from));
    let to = Arc::new(Deadlines::new(to));
    check_format(&from)?;
    check_empty(&to)?;

    let mut source = Database::claim(from)?;
    let mut target = Database::claim(to)?;
    // Check again, because a node may have written to the target while this function was waiting
    // for the claims.
    check_empty(&target.backend)?;
    target.set_incomplete(true)?;

    let mut copied = Copied::default();
    for table in Table::ALL {
        let written = source.read(table, |page| {
            copied.records += if table == Table::Bodies {
                page.len() as u64
            } else {
                0
            };
            copied.bytes += bytes_of(&page);
            let changes = page.into_iter().map(|(key, value)| Change {
                table,
                key,
                value: Some(value),
            });
            target.ownership.commit(&Vec::from_iter(changes))?;
            progress(copied);
            Ok(())
        })?;

        // Read the table back to verify it, keeping the claim on the source alive meanwhile.
        let found = target.read(table, |page| {
            copied.verified_bytes += bytes_of(&page);
            progress(copied);
            source.ownership.heartbeat()
        })?;
        if found != written {
            let what = format!(
                "the copy of the table {} differs from its source",
                table.name()
            );
            return Err(StoreError::Corrupt { what });
        }
    }

    // Release the source before marking the copy as complete, because the release fails if another
    // writer has changed the source.
    source.ownership.release()?;
    target.set_incomplete(false)?;
    Ok(copied)
}

/// A database that is claimed until this value is dropped.
struct Database {
    backend: Arc<Deadlines>,
    ownership: Ownership,
}

impl Database {
    fn claim(backend: Arc<Deadlines>) -> Result<Self, StoreError> {
        let ownership = Ownership::claim(backend.clone(), TAKEOVER_DELAY)?;
        Ok(Self { backend, ownership })
    }

    fn set_incomplete(&mut self, is_incomplete: bool) -> Result<(), StoreError> {
        let key = INCOMPLETE_KEY.into();
        let value = is_incomplete.then(Bytes::new);
        self.ownership.commit(&[Change {
            table: Table::Meta,
            key,
            value,
        }])
    }

    /// Passes each page of a table to `visit`, and returns a checksum of all rows.
    fn read(
        &mut self,
        table: Table,
        mut visit: impl FnMut(Vec<Pair>) -> Result<(), StoreError>,
    ) -> Result<u64, StoreError> {
        let limit = if table == Table::Bodies {
            BODIES_PER_PAGE
        } else {
            ROWS_PER_PAGE
        };
        let mut start = Vec::new();
        let mut checksum = DefaultHasher::new();
        loop {
            self.ownership.heartbeat()?;
            let mut page = self.backend.range(table, &start..END, limit)?;
            let Some((last, _)) = page.last() else {
                return Ok(checksum.finish());
            };
            start = after(last);
            page.retain(|(key, _)| key != INCOMPLETE_KEY);
            page.iter().for_each(|pair| pair.hash(&mut checksum));
            visit(page)?;
        }
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        // After a failure, the next writer waits for the takeover.
        let _ = self.ownership.release();
    }
}

fn check_empty(backend: &Deadlines) -> Result<(), StoreError> {
    for table in Table::ALL {
        if !backend.range(table, &[]..END, 1)?.is_empty() {
            return Err(StoreError::NotEmpty);
        }
    }
    Ok(())
}

fn bytes_of(page: &[Pair]) -> u64 {
    page.iter().map(|(_, value)| value.len() as u64).sum()
}
