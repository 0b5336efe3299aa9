//! Reads the records of a store page by page in the order of their slots, all of them or only those
//! that are due.
//!
//! The position of a page is a slot, so it stays valid while the store is written. The index of due
//! records, however, is sorted by time. So `Scan::choose` reads the slots and the index
//! alternately, and stops as soon as either has the answer: the slots when enough of them were due,
//! the index at its end. If d of n records are due, spread evenly, a page of p records takes about
//! min(d, p·n/d) steps, which is at most √(p·n).

use std::collections::BTreeSet;
use std::ops::Bound;

use kad_core::record::Slot;
use kad_core::{Key, Kind, RecordTypeId, Subkey, UnixTime};

use crate::{Entry, StoreError, StoredRecord};

/// The most records of a page. Larger pages would hardly be faster, and delay other readers of the
/// database.
pub const MAX_PAGE_RECORDS: usize = 1024;

/// A page ends with the record that reaches this many bytes: 4 MiB.
pub const MAX_PAGE_BYTES: usize = 4 << 20;

/// Selects records from slot `first` to slot `last`, both included.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Scan {
    /// The first slot.
    pub first: Slot,
    /// The last slot. If it is before `first`, nothing matches.
    pub last: Slot,
    /// Start after this slot: [`Page::next`] of the previous page.
    pub after: Option<Slot>,
    /// Only leased records that are due at this time or earlier.
    pub due_by: Option<UnixTime>,
    /// With [`due_by`](Self::due_by): also records that are due at this time or later, because the
    /// clock was wrong when they were written.
    pub or_due_from: Option<UnixTime>,
    /// Only leased records.
    pub leased: bool,
    /// Only records that have not [expired](crate::Entry::has_expired) at this time.
    pub unexpired_at: Option<UnixTime>,
    /// The most records of the page, from 1 to [`MAX_PAGE_RECORDS`]; other values are clamped.
    pub limit: usize,
}

/// The result of a [`Scan`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Page {
    /// The records, in the order of their slots. May be empty even if there are more pages.
    pub records: Vec<StoredRecord>,
    /// The slots of [damaged](crate::Store::check_damage) records.
    pub damaged: Vec<Slot>,
    /// [`Scan::after`] for the next page; `None` after the last page.
    pub next: Option<Slot>,
}

const LAST_KIND: Kind = Kind::Application(RecordTypeId::MAX);

/// The greatest slot.
pub(crate) const LAST_SLOT: Slot = slot(Key::from_limbs([u64::MAX; 4]), LAST_KIND, Subkey::MAX);

impl Scan {
    /// All records.
    #[must_use]
    pub const fn all(limit: usize) -> Self {
        Self::keys(
            Key::from_limbs([0; 4]),
            Key::from_limbs([u64::MAX; 4]),
            limit,
        )
    }

    /// All records of the keys from `first` to `last`, both included.
    #[must_use]
    pub const fn keys(first: Key, last: Key, limit: usize) -> Self {
        Self {
            first: slot(first, Kind::Immutable, Subkey::NONE),
            last: slot(last, LAST_KIND, Subkey::MAX),
            after: None,
            due_by: None,
            or_due_from: None,
            leased: false,
            unexpired_at: None,
            limit,
        }
    }

    /// The records of one kind under one key: those after the subkey `after`, or all.
    #[must_use]
    pub fn slots_of(key: Key, kind: Kind, after: Option<Subkey>, limit: usize) -> Self {
        Self {
            first: slot(key, kind, Subkey::NONE),
            last: slot(key, kind, Subkey::MAX),
            after: after.map(|subkey| slot(key, kind, subkey)),
            ..Self::keys(key, key, limit)
        }
    }

    /// Sets [`due_by`](Self::due_by).
    #[must_use]
    pub const fn due_by(mut self, time: UnixTime) -> Self {
        self.due_by = Some(time);
        self
    }

    /// Sets [`or_due_from`](Self::or_due_from).
    #[must_use]
    pub const fn or_due_from(mut self, time: UnixTime) -> Self {
        self.or_due_from = Some(time);
        self
    }

    /// Selects only leased records.
    #[must_use]
    pub const fn leased(mut self) -> Self {
        self.leased = true;
        self
    }

    /// Sets [`unexpired_at`](Self::unexpired_at).
    #[must_use]
    pub const fn unexpired_at(mut self, time: UnixTime) -> Self {
        self.unexpired_at = Some(time);
        self
    }

    /// Whether a record in the range matches the other conditions.
    pub(crate) fn matches(&self, entry: &Entry) -> bool {
        let is_due = entry.lease_ttl.is_some() && self.is_due(entry.due);
        (is_due || self.due_by.is_none())
            && (entry.lease_ttl.is_some() || !self.leased)
            && self.unexpired_at.is_none_or(|now| !entry.has_expired(now))
    }

    fn is_due(&self, due: UnixTime) -> bool {
        self.due_by.is_some_and(|until| due <= until)
            || self.or_due_from.is_some_and(|from| due >= from)
    }

    /// Sets [`after`](Self::after).
    #[must_use]
    pub const fn after(mut self, slot: Slot) -> Self {
        self.after = Some(slot);
        self
    }

    /// The first slot of the page; `None` if nothing can match.
    pub(crate) fn start(&self) -> Option<Bound<&Slot>> {
        match &self.after {
            Some(after) if *after >= self.first => {
                (*after < self.last).then_some(Bound::Excluded(after))
            }
            _ => (self.first <= self.last).then_some(Bound::Included(&self.first)),
        }
    }

    /// The most records of the page.
    pub(crate) fn page_size(&self) -> usize {
        self.limit.clamp(1, MAX_PAGE_RECORDS)
    }

    /// Returns the slots of a page of due records, and the one after it if there are more.
    ///
    /// `by_slot` yields the slots of the range in order, each with whether it is due; `by_due`
    /// yields all due slots, in any order.
    pub(crate) fn choose(
        &self,
        mut by_slot: impl Iterator<Item = Result<(Slot, bool), StoreError>>,
        mut by_due: impl Iterator<Item = Result<Slot, StoreError>>,
    ) -> Result<Vec<Slot>, StoreError> {
        let enough = self.page_size() + 1;
        let is_within = |slot: &Slot| {
            self.first <= *slot
                && *slot <= self.last
                && self.after.is_none_or(|after| *slot > after)
        };
        let mut found_by_slot = Vec::new();
        let mut found_by_due = BTreeSet::new();
        loop {
            match by_due.next().transpose()? {
                Some(slot) if is_within(&slot) => {
                    found_by_due.insert(slot);
                    if found_by_due.len() > enough {
                        found_by_due.pop_last();
                    }
                }
                Some(_) => {}
                None => return Ok(found_by_due.into_iter().collect()),
            }
            match by_slot.next().transpose()? {
                Some((slot, true)) => found_by_slot.push(slot),
                Some(_) => {}
                None => return Ok(found_by_slot),
            }
            if found_by_slot.len() == enough {
                return Ok(found_by_slot);
            }
        }
    }
}

const fn slot(key: Key, kind: Kind, subkey: Subkey) -> Slot {
    Slot { key, kind, subkey }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn numbered(n: u64) -> Slot {
        slot(Key::from_limbs([n, 0, 0, 0]), Kind::Immutable, Subkey::NONE)
    }

    /// Chooses from the slots 0..n, of which `due` selects the due ones. Also returns the number of
    /// steps.
    fn chosen(n: u64, due: impl Fn(u64) -> bool + Copy, scan: Scan) -> (Vec<Slot>, usize) {
        let steps = std::cell::Cell::new(0);
        let count = || steps.set(steps.get() + 1);
        let all = (0..n).map(|i| (numbered(i), due(i)));
        let by_slot = all
            .filter(|(slot, _)| scan.after.is_none_or(|after| *slot > after))
            .map(Ok)
            .inspect(|_| count());
        let by_due = (0..n)
            .rev()
            .filter(|&i| due(i))
            .map(numbered)
            .map(Ok)
            .inspect(|_| count());
        let chosen = scan.choose(by_slot, by_due).unwrap();
        (chosen, steps.get())
    }

    #[test]
    fn a_page_of_due_records_takes_at_most_the_stated_number_of_steps() {
        let scan = Scan::all(10).due_by(UnixTime::from_secs(50));
        for spacing in [1, 10, 100, 1000, 10_000] {
            let (page, steps) = chosen(100_000, |i| i % spacing == 0, scan);
            assert_eq!(
                page[..10],
                (0..10).map(|i| numbered(i * spacing)).collect::<Vec<_>>()
            );
            // Twice √(11 · 100,000): a page of 10 records looks for one more.
            assert!(steps <= 2 * 1100, "{steps} steps with one due in {spacing}");
        }
        let (page, steps) = chosen(100_000, |_| false, scan);
        assert!(page.is_empty());
        assert!(steps <= 1, "{steps} steps although nothing is due");
    }

    #[test]
    fn both_ways_to_find_due_records_choose_the_same_slots() {
        for spacing in [1, 2, 3, 7, 50, 99, 100] {
            let due = |i| i % spacing == 0;
            let mut scan = Scan::all(4).due_by(UnixTime::from_secs(50));
            let mut seen = Vec::<Slot>::new();
            loop {
                let (page, _) = chosen(100, due, scan);
                seen.extend(page.iter().take(4));
                match page.len() {
                    5 => scan = scan.after(page[3]),
                    _ => break,
                }
            }
            assert_eq!(
                seen,
                (0..100)
                    .filter(|&i| due(i))
                    .map(numbered)
                    .collect::<Vec<_>>()
            );
        }
    }

    #[test]
    fn a_range_that_ends_before_its_start_matches_nothing() {
        let low = numbered(1).key;
        let high = numbered(2).key;
        assert_eq!(Scan::keys(high, low, 1).start(), None);
        let whole = Scan::keys(low, high, 1);
        assert_eq!(whole.after(whole.last).start(), None);
        assert_eq!(
            whole.after(numbered(0)).start(),
            whole.start(),
            "before the range"
        );
    }
}
