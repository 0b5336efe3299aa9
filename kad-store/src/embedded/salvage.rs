//! Copies the readable rows of a database into a new database.
//!
//! An iteration ends at a damaged block. The copy searches for the next key that can be read, and walks
//! back from that key to the other side of the damage.

use std::ops::{Bound, Range};

use bytes::Bytes;

use super::catch_panic;
use super::database::{Batch, Database};
use super::packs::Extent;
use super::rows::{Body, Cursor, Rows, Section};
use crate::layout::TIMED_KEY_BYTES;
use crate::names::COMPLETE_KEY;
use crate::tables::all_keys;
use crate::{Entry, Pair, StoreError};

/// The rows of one commit of the copy: at most 4 MB of bodies.
const BATCH_ROWS: usize = 1024;

/// The keys between the rows on both sides of a damaged block.
type Gap = Range<Vec<u8>>;

/// What a copy lacks.
#[derive(Debug, Default)]
pub(super) struct Lost {
    pub(super) has_unreadable_rows: bool,
    /// Whether entries or rows of an index are among them, so that the store has to read its rows again.
    pub(super) has_unreadable_metadata: bool,
    /// The keys of the entries that have no body.
    pub(super) bodies: Vec<Bytes>,
}

/// Copies rows into an empty database.
///
/// A body without an entry gets an empty entry, which the store recognises as damaged and rebuilds.
/// Nothing could rebuild a row of [`Section::Meta`], so the copy fails if that section is damaged.
/// It also fails if a record may have lost both its entry and its body, as nothing would show that loss.
pub(super) fn copy(from: &impl Rows, to: &Database) -> Result<Lost, StoreError> {
    let mut output = Output::new(to);
    let mut copy = |section| copy_section(from, section, &mut output);
    if !copy(Section::About)?.is_empty() || !copy(Section::Meta)?.is_empty() {
        return Err(StoreError::backend(
            "the damage is in the node's own state, such as its pins",
        ));
    }

    let entries = copy(Section::Entries)?;
    let bodies = [copy(Section::Bodies)?, copy(Section::Extents)?].concat();
    let overlaps = |one: &Gap, other: &Gap| one.start < other.end && other.start < one.end;
    if (entries.iter()).any(|gap| bodies.iter().any(|other| overlaps(gap, other))) {
        return Err(StoreError::backend(
            "some records may be lost without a trace",
        ));
    }

    let times = [copy(Section::ByExpiry)?, copy(Section::ByDue)?].concat();
    let names = copy(Section::Names)?;
    output.flush()?;
    if !names.is_empty() {
        output.batch()?.set(Section::Names, COMPLETE_KEY, None);
    }

    restore_packed_bodies(&mut output)?;
    give_bodies_entries(from, &mut output)?;
    let has_unreadable_metadata = [entries, times, names].iter().any(|gaps| !gaps.is_empty());
    Ok(Lost {
        bodies: give_entries_bodies(from, &mut output)?,
        has_unreadable_rows: has_unreadable_metadata || !bodies.is_empty(),
        has_unreadable_metadata,
    })
}

/// Writes to a database in batches.
struct Output<'a> {
    database: &'a Database,
    batch: Batch<'a>,
}

impl<'a> Output<'a> {
    fn new(database: &'a Database) -> Self {
        let batch = database.batch();
        Self { database, batch }
    }

    /// A batch with space for a row.
    fn batch(&mut self) -> Result<&mut Batch<'a>, StoreError> {
        if self.batch.len() >= BATCH_ROWS {
            self.flush()?;
        }
        Ok(&mut self.batch)
    }

    fn flush(&mut self) -> Result<(), StoreError> {
        let batch = std::mem::replace(&mut self.batch, self.database.batch());
        Ok(batch.commit_without_sync()?)
    }
}

/// Copies the readable rows of a section, and returns the gaps between them.
fn copy_section(
    from: &impl Rows,
    section: Section,
    output: &mut Output<'_>,
) -> Result<Vec<Gap>, StoreError> {
    let mut gaps = Vec::new();
    let mut start = Vec::new();
    loop {
        let mut last = start.clone();
        let forward = || from.range(section, &start, Bound::Unbounded);
        let on_key = |key: &[u8]| last = key.max(&last).to_vec();
        if copy_rows(forward, section, output, on_key)? {
            return Ok(gaps);
        }

        let next = next_readable(from, section, &last)?;
        let end = next.clone().unwrap_or_else(|| all_keys().end);
        let mut first = end.clone();
        let backward = || {
            let rows = from.range(section, &last, Bound::Excluded(&end))?;
            Ok(Box::new(rows.rev()) as Cursor<'_>)
        };
        // The walk may reach a row of the current batch again.
        output.flush()?;
        copy_rows(backward, section, output, |key| first = key.to_vec())?;
        gaps.push(last..first);

        match next {
            Some(next) => start = next,
            None => return Ok(gaps),
        }
    }
}

/// Copies the rows of a cursor up to its first damaged block. Returns whether it has none.
fn copy_rows<'a>(
    open: impl FnOnce() -> Result<Cursor<'a>, StoreError>,
    section: Section,
    output: &mut Output<'_>,
    mut on_key: impl FnMut(&[u8]),
) -> Result<bool, StoreError> {
    let Some(mut rows) = unless_damaged(open)? else {
        return Ok(false);
    };
    loop {
        match unless_damaged(|| rows.next().transpose())? {
            Some(Some((key, value))) => {
                output.batch()?.set(section, &key, Some(&value));
                on_key(&key);
            }
            Some(None) => return Ok(true),
            None => return Ok(false),
        }
    }
}

/// A key after `last` from which a section can be read.
fn next_readable(
    rows: &impl Rows,
    section: Section,
    last: &[u8],
) -> Result<Option<Vec<u8>>, StoreError> {
    let mut last = last.to_vec();
    last.resize(TIMED_KEY_BYTES, 0);

    // `last`, rounded up at each of its bits: ascending keys whose distances double.
    let mut candidates = Vec::new();
    for (index, byte) in last.iter().enumerate().rev() {
        let rounded_up = (0..8).filter_map(|bits| (byte | ((1 << bits) - 1)).checked_add(1));
        candidates.extend(rounded_up.map(|byte| [&last[..index], &[byte]].concat()));
    }

    let mut error = None;
    let unreadable = candidates.partition_point(|key| {
        let read = || {
            rows.range(section, key, Bound::Unbounded)?
                .next()
                .transpose()
        };
        match unless_damaged(read) {
            // A damaged key must not lead the copy back to where it has been.
            Ok(Some(first)) => first.is_some_and(|(first, _)| first < key),
            Ok(None) => true,
            Err(failure) => {
                error = Some(failure);
                false
            }
        }
    });
    error.map_or_else(|| Ok(candidates.into_iter().nth(unreadable)), Err)
}

/// Gives each copied extent its row of [`Section::Bodies`].
fn restore_packed_bodies(output: &mut Output<'_>) -> Result<(), StoreError> {
    let copied = output.database.snapshot();
    for row in copied.extents()? {
        let (key, extent) = row?;
        if copied.body(&key)?.is_none() {
            output.batch()?.insert_body(&key, &Body::Packed(extent));
        }
    }
    output.flush()
}

/// Gives each copied body its extent and an entry. A lookup also finds rows within a gap.
fn give_bodies_entries(from: &impl Rows, output: &mut Output<'_>) -> Result<(), StoreError> {
    let copied = output.database.snapshot();
    for row in copied.all(Section::Bodies)? {
        let (key, body): Pair = row?;
        if let Some(packed @ Body::Packed(_)) = Body::from_bytes(&body)
            && copied.extent(&key)?.is_none()
        {
            output.batch()?.insert_body(&key, &packed);
        }
        if copied.get(Section::Entries, &key)?.is_none() {
            let entry = lookup(from, Section::Entries, &key)?.unwrap_or_default();
            output.batch()?.set(Section::Entries, &key, Some(&entry));
        }
    }
    output.flush()
}

/// Looks up the body of each copied entry that lacks it. Returns the keys of the bodies that are lost.
fn give_entries_bodies(
    from: &impl Rows,
    output: &mut Output<'_>,
) -> Result<Vec<Bytes>, StoreError> {
    let copied = output.database.snapshot();
    let mut lost = Vec::new();
    for row in copied.all(Section::Entries)? {
        let (key, entry) = row?;
        if copied.body(&key)?.is_some() {
            continue;
        }

        let extent = lookup(from, Section::Extents, &key)?;
        let extent = extent.as_deref().and_then(Extent::from_bytes);
        let body = lookup(from, Section::Bodies, &key)?;
        let body = body.as_ref().and_then(Body::from_bytes);
        let body = body.filter(|body| !is_outdated(body, &key, &entry));
        match body.or_else(|| extent.map(Body::Packed)) {
            Some(body) => output.batch()?.insert_body(&key, &body),
            None => lost.push(key),
        }
    }
    output.flush()?;
    Ok(lost)
}

/// Whether a small body is another version than that of its entry.
fn is_outdated(body: &Body, key: &[u8], entry: &[u8]) -> bool {
    match (body, Entry::from_bytes(key, entry)) {
        (Body::Inline(body), Ok(entry)) => entry.parse(body.clone()).is_none(),
        _ => false,
    }
}

fn lookup(rows: &impl Rows, section: Section, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
    Ok(unless_damaged(|| rows.get(section, key))?.flatten())
}

/// `None` if a read meets a damaged block. An I/O error may pass, so it ends the copy.
fn unless_damaged<T>(
    read: impl FnOnce() -> Result<T, StoreError>,
) -> Result<Option<T>, StoreError> {
    match catch_panic(read) {
        Err(StoreError::Corrupt { .. }) => Ok(None),
        read => read.map(Some),
    }
}
