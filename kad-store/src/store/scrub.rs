//! The scrub, which reads all records slowly to find those that the disk has damaged.
//!
//! Each record takes the part of [`SCRUB_PERIOD`] that it has of the stored bytes, and is read when
//! that time has passed. The position is saved in the store, so a restart neither repeats nor skips
//! more than a few minutes of the work.

use bytes::{Buf as _, Bytes};
use kad_core::record::Slot;
use kad_core::{Duration, UnixTime};

use super::Store;
use crate::layout::{slot_from_bytes, slot_to_bytes};
use crate::tables::Tables;
use crate::{Change, Entry, MAX_PAGE_BYTES, Scan, StoreError, Table};

/// The time in which [`Store::scrub`] reads all records once: 30 days.
pub const SCRUB_PERIOD: Duration = Duration::from_secs(30 * 24 * 3600);

/// The downtime that the scrub makes up for. With 4 hours it reads less than 1/25 of the store on
/// any day.
const MAX_BACKLOG: Duration = Duration::from_secs(4 * 3600);

/// The progress after which the position is saved.
const SAVE_INTERVAL: Duration = Duration::from_secs(600);

/// The longest pause. A store that has grown meanwhile has less time for each record.
const MAX_PAUSE: Duration = Duration::from_secs(60);

/// The most records of one step.
const MAX_STEP_RECORDS: usize = 256;

/// The key of the position in [`Table::Meta`].
const KEY: &[u8] = b"scrub";

/// The result of [`Store::scrub`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Scrubbed {
    /// Bytes of the records that were read.
    pub bytes: u64,
    /// The slots of the records that this call has [flagged](Store::check_damage) as damaged.
    pub damaged: Vec<Slot>,
}

/// The state of the scrub. Times are durations since the Unix epoch.
#[derive(Debug, Default)]
pub(super) struct Scrub {
    /// The last slot that was read.
    after: Option<Slot>,
    /// The time that the records read so far have used up; `None` until the store has a record.
    done_until: Option<Duration>,
    /// `done_until` as it is saved.
    saved: Option<Duration>,
    /// No record is due before this time.
    pause_until: Duration,
    /// When the next record is due, unless the store no longer has `paused_bytes`.
    due: Duration,
    paused_bytes: u64,
}

impl Scrub {
    /// Reads the saved position, `seconds:8 slot:65` or `seconds:8`. A damaged position starts the
    /// scrub anew.
    pub(super) fn load(tables: &Tables) -> Result<Self, StoreError> {
        let saved = match tables.backend.get(Table::Meta, &[KEY]) {
            Err(StoreError::Corrupt { .. }) => None,
            saved => saved?.pop().flatten(),
        };
        let mut bytes = saved.unwrap_or_default();
        let done_until = bytes.try_get_u64().ok().map(Duration::from_secs);
        Ok(Self {
            after: slot_from_bytes(&bytes).ok(),
            done_until,
            saved: done_until,
            ..Self::default()
        })
    }
}

impl Store {
    /// Checks the next records against their hashes, at a pace set by the store's
    /// [time](Self::set_time). Call it when it is [due](Self::next_scrub), but no more than about
    /// once a second. Each call reads up to 256 records or [`MAX_PAGE_BYTES`], and ends with
    /// [`check_damage`](Self::check_damage).
    ///
    /// # Errors
    /// Errors of the backend. The next call continues after the record that has failed.
    pub fn scrub(&mut self) -> Result<Scrubbed, StoreError> {
        self.recover()?;
        let bytes = self.read_due_records()?;
        let damaged = self.check_damage()?;
        Ok(Scrubbed { bytes, damaged })
    }

    /// Reads the records whose time has come, and returns their bytes.
    fn read_due_records(&mut self) -> Result<u64, StoreError> {
        let now = Duration::from_secs(self.totals.now().as_secs());

        // A pause that ends more than `MAX_PAUSE` from now is ignored: the clock has gone back.
        let is_paused = now < self.scrub.pause_until && self.scrub.pause_until <= now + MAX_PAUSE;
        if is_paused || self.stored_bytes() == 0 {
            return Ok(0);
        }

        // Each record uses up a part of `SCRUB_PERIOD` in proportion to its size, and `done_until`
        // is the time used up so far. Cap it at `now`, in case it was saved while the clock was
        // ahead.
        let mut done_until = self.scrub.done_until.map_or(now, |time| time.min(now));
        let mut bytes = 0;
        let mut first_damaged = None;
        for _ in 0..MAX_STEP_RECORDS {
            let Some((slot, entry)) = self.next_to_scrub()? else {
                break;
            };

            let share = entry.counted_bytes() as f64 / self.stored_bytes() as f64;
            let due = done_until + SCRUB_PERIOD.mul_f64(share.min(1.0));
            if due > now {
                self.scrub.pause_until = due.min(now + MAX_PAUSE);
                self.scrub.due = due;
                self.scrub.paused_bytes = self.stored_bytes();
                break;
            }

            // Advance before reading, so that a read error cannot stall the scrub at this record.
            self.scrub.after = Some(slot);
            // New damage does not advance `done_until`, so that widespread damage is found quickly.
            if entry.is_damaged || self.tables.record(&slot, &entry)?.is_some() {
                done_until = due.max(now.saturating_sub(MAX_BACKLOG));
            } else if first_damaged == Some(slot) {
                // The scrub has wrapped around.
                break;
            } else {
                first_damaged.get_or_insert(slot);
            }

            self.scrub.done_until = Some(done_until);
            bytes += entry.length;
            if bytes >= MAX_PAGE_BYTES as u64 {
                break;
            }
        }
        self.scrub.done_until = Some(done_until);

        // The position must not pass damage that is not flagged yet, or a restart would skip it.
        if first_damaged.is_none() {
            self.save_scrub(done_until)?;
        }
        Ok(bytes)
    }

    /// When [`scrub`](Self::scrub) has work, which may be in the past. `None` for an empty store.
    /// Each flush can change the time.
    #[must_use]
    pub fn next_scrub(&self) -> Option<UnixTime> {
        let due = match self.stored_bytes() {
            0 => return None,
            bytes if bytes == self.scrub.paused_bytes => self.scrub.due,
            _ => self.scrub.pause_until,
        };
        let rounded_up = due.as_secs() + u64::from(due.subsec_nanos() > 0);
        let due = UnixTime::from_secs(rounded_up);
        Some(self.next_damage_check().map_or(due, |check| check.min(due)))
    }

    /// The slot after the position, or the first slot of the store.
    fn next_to_scrub(&self) -> Result<Option<(Slot, Entry)>, StoreError> {
        let first_after = |after| {
            self.tables
                .entries_in(
                    &Scan {
                        after,
                        ..Scan::all(1)
                    },
                    1,
                )
                .next()
        };
        first_after(self.scrub.after)
            .or_else(|| first_after(None))
            .transpose()
    }

    fn save_scrub(&mut self, done_until: Duration) -> Result<(), StoreError> {
        if self
            .scrub
            .saved
            .is_some_and(|saved| saved.abs_diff(done_until) < SAVE_INTERVAL)
        {
            return Ok(());
        }
        let mut value = done_until.as_secs().to_be_bytes().to_vec();
        value.extend(self.scrub.after.iter().flat_map(slot_to_bytes));
        self.commit(&[Change {
            table: Table::Meta,
            key: Bytes::from_static(KEY),
            value: Some(value.into()),
        }])?;
        self.scrub.saved = Some(done_until);
        Ok(())
    }
}
