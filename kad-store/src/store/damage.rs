//! Damaged records: those whose bodies are missing, unreadable, or not what was written.
//!
//! The store cannot tell a lasting fault from a passing error, so it deletes nothing. It *flags* the
//! entry instead, which keeps its lease and its version:
//!
//! ```text
//!                 a read fails                  the next read fails too
//!   intact ─────────────────────► suspect ───────────────────────────────► flagged
//!     ▲                                                                       │
//!     └─────────────────────────── a read succeeds ───────────────────────────┘
//! ```
//!
//! A flagged record is left out of the fingerprints, so repair fetches it like a missing record.
//! A version that is not older replaces its bytes, which the next check reads.

use std::cmp::Ordering;

use kad_core::record::Slot;
use kad_core::{Duration, Kind, UnixTime, Verdict};

use super::Store;
use crate::layout::slot_from_bytes;
use crate::tables::SlotContent;
use crate::{Entry, MAX_PAGE_BYTES, MAX_PAGE_RECORDS, Put, StoreError};

/// The pause between two rounds over the flagged records. It doubles after each round, as a read of
/// a bad sector can take seconds.
const FIRST_PAUSE: Duration = Duration::from_secs(2);
const LONGEST_PAUSE: Duration = Duration::from_secs(600);

/// The progress of reading the flagged records again.
#[derive(Debug, Default)]
pub(super) struct Recheck {
    /// The last slot that this round has read.
    after: Option<Slot>,
    /// When the previous round has ended, and how long the next round waits.
    paused_at: UnixTime,
    pause: Duration,
}

impl Store {
    /// Flags the records that reads have found damaged, and returns their slots. At growing
    /// intervals, it also reads the flagged records again, and clears the flag of those that are
    /// intact. Reads up to [`MAX_PAGE_RECORDS`] records or [`MAX_PAGE_BYTES`], and flushes if it has
    /// read any. Costs nothing in a store without damage.
    ///
    /// A flagged record keeps its bytes, its lease and its space. Peers see it as missing, and any
    /// version that is not older replaces it; the next call then clears the flag.
    /// [`Reader::damaged`](crate::Reader::damaged) lists such records.
    ///
    /// # Errors
    /// As for [`flush`](Self::flush). The next call checks the same records.
    pub fn check_damage(&mut self) -> Result<Vec<Slot>, StoreError> {
        self.recover()?;
        self.suspect_lost_bodies();
        let now = self.totals.now();
        if self.next_damage_check().is_none_or(|due| due > now) {
            return Ok(Vec::new());
        }

        let suspects = self.tables.findings.suspects.lock();
        let mut slots = Vec::from_iter(suspects.iter().take(MAX_PAGE_RECORDS).copied());
        drop(suspects);
        let is_recheck = slots.is_empty();
        if is_recheck {
            slots = self.reader().damaged(self.recheck.after, MAX_PAGE_RECORDS);
        }

        self.flush()?;
        let (count, flagged) = self
            .update_flags(&slots)
            .inspect_err(|_| self.roll_back())?;
        self.flush()?;

        let checked = &slots[..count];
        let mut suspects = self.tables.findings.suspects.lock();
        for slot in checked {
            suspects.remove(slot);
        }
        drop(suspects);

        if is_recheck {
            let last = checked.last().copied();
            self.recheck.after = last.filter(|_| !self.reader().damaged(last, 1).is_empty());
            if self.recheck.after.is_none() {
                self.pause_recheck(2 * self.recheck.pause);
            }
        } else if !flagged.is_empty() {
            self.pause_recheck(FIRST_PAUSE);
        }
        Ok(flagged)
    }

    /// Takes the records whose bodies the backend has found missing for suspects.
    pub(super) fn suspect_lost_bodies(&self) {
        let lost = self.tables.backend.take_lost_bodies();
        let mut lost = Vec::from_iter(lost.iter().filter_map(|key| slot_from_bytes(key).ok()));
        lost.retain(|slot| !self.shared.index().damaged.contains(slot));
        self.tables.findings.suspects.lock().extend(lost);
    }

    /// Reads the first of these records, and flags those that are damaged. Returns the number of
    /// records read, and the slots that were not flagged before.
    fn update_flags(&mut self, slots: &[Slot]) -> Result<(usize, Vec<Slot>), StoreError> {
        let mut count = 0;
        let mut bytes = 0;
        let mut flagged = Vec::new();
        for slot in slots {
            count += 1;
            let Some(SlotContent { raw, entry }) = self.content_of(slot)? else {
                continue;
            };

            let is_damaged = raw.is_none();
            if is_damaged != entry.is_damaged {
                let new = Entry {
                    is_damaged,
                    ..entry
                };
                self.change(*slot, Some(entry), Some(new), None);
                flagged.extend(is_damaged.then_some(*slot));
            }

            bytes += raw.map_or(0, |raw| raw.as_bytes().len());
            if bytes >= MAX_PAGE_BYTES {
                break;
            }
        }
        Ok((count, flagged))
    }

    fn pause_recheck(&mut self, pause: Duration) {
        self.recheck.paused_at = self.totals.now();
        self.recheck.pause = pause.clamp(FIRST_PAUSE, LONGEST_PAUSE);
    }

    /// When [`check_damage`](Self::check_damage) has work, which may be in the past.
    pub(super) fn next_damage_check(&self) -> Option<UnixTime> {
        let now = self.totals.now();
        if !self.tables.findings.suspects.lock().is_empty() {
            return Some(now);
        }
        if self.shared.index().damaged.is_empty() {
            return None;
        }

        // The clock may have gone back.
        if now < self.recheck.paused_at {
            return Some(now);
        }
        Some(self.recheck.paused_at + self.recheck.pause)
    }

    /// Gives up a damaged record: removes it with its lease, unless it can be read again. Returns
    /// whether it was removed. Older versions can be stored again afterwards.
    ///
    /// # Errors
    /// As for [`put`](Self::put).
    pub fn remove_damaged(&mut self, slot: &Slot) -> Result<bool, StoreError> {
        match self.content_of(slot)? {
            Some(SlotContent { raw: None, .. }) => self.remove(slot),
            _ => Ok(false),
        }
    }
}

/// Decides whether a put replaces a damaged record, of which only the entry is known.
///
/// An older version must not: the store would answer with a stale value, and the damaged bytes, which
/// may become readable again, would be gone.
pub(super) fn judge_against_damaged(old: &Entry, put: Put<'_>) -> Verdict {
    let new = put.record;
    let current = old.version;
    if new.kind() == Kind::Immutable || new.mark() == old.mark {
        return Verdict::Stored;
    }

    if let Some(expected) = put.expected {
        if expected < current {
            return Verdict::Conflict { current };
        }
        if new.kind() == Kind::KeyValue && old.expiry > new.expiry() {
            return Verdict::Outlived { expiry: old.expiry };
        }
    }

    match (new.version(), new.is_tombstone()).cmp(&(current, old.is_tombstone)) {
        Ordering::Greater => Verdict::Stored,
        // An earlier republication is enough for a lease, which this node signs again.
        Ordering::Equal if old.is_leased() || new.expiry() >= old.expiry => Verdict::Stored,
        Ordering::Equal | Ordering::Less => Verdict::Stale { current },
    }
}
