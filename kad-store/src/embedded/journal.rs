//! Checks the journals of a database before the engine replays them.
//!
//! The engine cuts a journal at the first bytes that it cannot parse, and goes on with the next journal.
//! That is right only for the torn end of a crash. Any other damage must leave the files as they are, and
//! keep the store from opening.
//!
//! ```text
//! batch:  1 count:4 sequence:8  row…  3 checksum:8 magic:4      integers are little-endian
//! row:    2 type:1 compression:1 keyspace:8 key length:2 length:4 stored length:4 key value
//! ```

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use bytes::Buf as _;
use xxhash_rust::xxh3::xxh3_64;

use super::file_names;
use super::rows::{COMMITS, Section};
use crate::StoreError;

const START: u8 = 1;
const ROW: u8 = 2;
const END: u8 = 3;
const MAGIC: &[u8] = b"FJL\x03";

/// No commit is smaller, as it has its number four times.
const MIN_BATCH_BYTES: usize = 128;

/// The numbers of an intact batch.
#[derive(Debug, Clone, Copy)]
struct Batch {
    /// The engine's sequence number, which no checksum covers.
    sequence: u64,
    /// The value of its last row, [`COMMITS`].
    commit: u64,
}

/// The numbers of the journals of a database, ascending. Commits are appended to the last journal.
pub(super) fn numbers(database: &Path) -> io::Result<Vec<u64>> {
    let number = |name: &String| name.strip_suffix(".jnl")?.parse().ok();
    let mut numbers = Vec::from_iter(file_names(database)?.iter().filter_map(number));
    numbers.sort_unstable();
    Ok(numbers)
}

pub(super) fn path(database: &Path, number: u64) -> PathBuf {
    database.join(format!("{number}.jnl"))
}

pub(super) fn truncate(journal: &Path, length: u64) -> io::Result<()> {
    let file = File::options().write(true).open(journal)?;
    file.set_len(length)?;
    file.sync_all()
}

/// Fails unless the journals have consecutive commits, which include all those after `flushed` and up to
/// `acknowledged`. Cuts off a torn commit after those.
pub(super) fn check(database: &Path, flushed: u64, acknowledged: u64) -> Result<(), StoreError> {
    let damaged = || StoreError::Corrupt {
        what: "the journal of its database is missing, or differs from what was written".to_owned(),
    };
    let numbers = numbers(database)?;
    if numbers.is_empty() {
        return Err(damaged());
    }

    let mut last: Option<Batch> = None;
    let mut torn = Vec::new();
    for journal in numbers.into_iter().map(|number| path(database, number)) {
        let bytes = fs::read(&journal)?;
        let mut rest = &bytes[..];
        while let Some((batch, after)) = parse(rest) {
            let follows = match last {
                Some(last) => batch.commit == last.commit + 1 && batch.sequence > last.sequence,
                None => torn.is_empty() && batch.commit <= flushed + 1,
            };
            if !follows {
                return Err(damaged());
            }
            last = Some(batch);
            rest = after;
        }

        // A new journal is filled with zeros. A commit begins when the previous one is on disk, so only the
        // last one can be torn.
        if rest.iter().any(|byte| *byte != 0) {
            if has_later_commit(rest, last.map_or(flushed, |last| last.commit)) {
                return Err(damaged());
            }
            torn.push((journal, bytes.len() - rest.len()));
        }
    }
    if last.map_or(0, |last| last.commit).max(flushed) < acknowledged {
        return Err(damaged());
    }

    for (journal, length) in torn {
        truncate(&journal, length as u64)?;
    }
    Ok(())
}

/// Whether an intact commit follows the damaged commit after `last`. Its number has to fit its offset, as a
/// value within a torn commit may look like a commit.
fn has_later_commit(damaged: &[u8], last: u64) -> bool {
    (1..damaged.len()).any(|offset| {
        let plausible = last + 2..=last + 1 + (offset / MIN_BATCH_BYTES) as u64;
        parse(&damaged[offset..]).is_some_and(|(batch, _)| plausible.contains(&batch.commit))
    })
}

/// The intact batch at the start of these bytes, and the bytes after it.
fn parse(bytes: &[u8]) -> Option<(Batch, &[u8])> {
    let mut bytes = bytes.strip_prefix(&[START])?;
    let count = bytes.try_get_u32_le().ok()?;
    let sequence = bytes.try_get_u64_le().ok()?;

    let rows = bytes;
    let mut last_row = None;
    for _ in 0..count {
        bytes = bytes.strip_prefix(&[ROW])?.get(1 + 1 + 8..)?;
        let key_length = bytes.try_get_u16_le().ok()?;
        bytes.try_get_u32_le().ok()?;
        let value_length = bytes.try_get_u32_le().ok()?;
        let key = bytes.split_off(..usize::from(key_length))?;
        last_row = Some((key, bytes.split_off(..value_length as usize)?));
    }
    let rows = &rows[..rows.len() - bytes.len()];

    bytes = bytes.strip_prefix(&[END])?;
    let checksum = bytes.try_get_u64_le().ok()?;
    let after = bytes.strip_prefix(MAGIC)?;
    let (key, value) = last_row?;
    if key.strip_prefix(&[Section::About as u8]) != Some(COMMITS) || xxh3_64(rows) != checksum {
        return None;
    }
    let commit = u64::from_be_bytes(value.try_into().ok()?);
    Some((Batch { sequence, commit }, after))
}
