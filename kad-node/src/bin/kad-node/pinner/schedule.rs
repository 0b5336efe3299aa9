//! When each pinned file is checked next.
//!
//! Each file has its own time, so that retries of one do not cause checks of the others.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use kad_core::Key;
use kad_node::files::pin_list::PinnedFile;

/// Interval between two checks of a complete file. A check only reads the node's own disk, from which records may have
/// expired while the node was stopped. Files without space are retried at the same interval.
const CHECK_INTERVAL: Duration = Duration::from_secs(6 * 3600);

/// The retry delay after the first failure; it doubles up to [`BACKOFF_LIMIT`].
const INITIAL_BACKOFF: Duration = Duration::from_secs(5);

const BACKOFF_LIMIT: Duration = Duration::from_secs(600);

/// The result of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    /// All records are here.
    Complete,
    /// Records are missing, and may be found later.
    Failed,
    /// The file does not fit into this node's store.
    NoSpace,
}

/// The next check of each file that was checked before.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    files: BTreeMap<Key, Entry>,
}

#[derive(Debug)]
struct Entry {
    at: Instant,
    /// The retry delay after the next failure.
    backoff: Duration,
    last: Outcome,
}

impl Schedule {
    /// The files that are due, new ones included. Entries of other files are dropped.
    pub(super) fn due(&mut self, files: &[PinnedFile], now: Instant) -> Vec<PinnedFile> {
        let keys: BTreeSet<Key> = files.iter().map(|file| file.key).collect();
        self.files.retain(|key, _| keys.contains(key));
        let is_due = |file: &&PinnedFile| {
            let entry = self.files.get(&file.key);
            // A complete file that is marked as incomplete in the list was unpinned and pinned again.
            entry.is_none_or(|entry| entry.at <= now || entry.last == Outcome::Complete && !file.is_complete)
        };
        files.iter().filter(is_due).copied().collect()
    }

    /// Records the result of a check. Returns whether it differs from the last one.
    pub(super) fn record(&mut self, key: Key, outcome: Outcome, now: Instant) -> bool {
        let before = self.files.remove(&key);
        let is_new = before.as_ref().is_none_or(|before| before.last != outcome);
        let backoff = before.map_or(INITIAL_BACKOFF, |before| before.backoff);
        let (wait, backoff) = match outcome {
            Outcome::Failed => (backoff, (backoff * 2).min(BACKOFF_LIMIT)),
            Outcome::Complete | Outcome::NoSpace => (CHECK_INTERVAL, INITIAL_BACKOFF),
        };
        let entry = Entry {
            at: now + wait,
            backoff,
            last: outcome,
        };
        self.files.insert(key, entry);
        is_new
    }

    /// The time until the next check.
    pub(super) fn wait(&self, now: Instant) -> Duration {
        let next = self.files.values().map(|entry| entry.at).min();
        next.map_or(CHECK_INTERVAL, |next| next.saturating_duration_since(now))
    }
}

#[cfg(test)]
mod tests {
    use kad_core::{NetworkId, Parameters, UnixTime};
    use kad_node::files::pin_list::PinList;

    use super::*;

    fn key(number: u64) -> Key {
        Key::from_limbs([number, 0, 0, 0])
    }

    fn files(count: u64) -> Vec<PinnedFile> {
        let dir = tempfile::tempdir().unwrap();
        let network = NetworkId::new("test", &Parameters::default());
        let mut list = PinList::open(dir.path(), network).unwrap();
        list.add((0..count).map(key), UnixTime::from_secs(1)).unwrap();
        (0..count).for_each(|number| list.set_complete(key(number), true).unwrap());
        list.files().to_vec()
    }

    fn keys(due: &[PinnedFile]) -> Vec<Key> {
        due.iter().map(|file| file.key).collect()
    }

    #[test]
    fn failed_files_are_retried_with_growing_pauses_and_delay_no_other() {
        let (mut schedule, files, start) = (Schedule::default(), files(2), Instant::now());
        assert_eq!(keys(&schedule.due(&files, start)), [key(0), key(1)]);
        assert!(schedule.record(key(0), Outcome::Complete, start));
        assert!(schedule.record(key(1), Outcome::Failed, start));
        let (mut now, mut tries) = (start, 1);
        while now < start + CHECK_INTERVAL - BACKOFF_LIMIT {
            now += schedule.wait(now);
            assert_eq!(keys(&schedule.due(&files, now)), [key(1)]);
            assert!(
                !schedule.record(key(1), Outcome::Failed, now),
                "the failure was reported before"
            );
            tries += 1;
        }
        // Eight retries with pauses of 5, 10, 20 … 600 seconds, then one every ten minutes.
        assert!((40..44).contains(&tries), "{tries} times in six hours");
        assert!(schedule.record(key(1), Outcome::Complete, now));
        assert!(schedule.record(key(1), Outcome::Failed, now));
        assert_eq!(
            schedule.wait(now).min(INITIAL_BACKOFF),
            schedule.wait(now),
            "pauses start at the shortest again"
        );
    }

    #[test]
    fn a_file_without_space_is_reported_once_and_retried_after_six_hours() {
        let (mut schedule, files, start) = (Schedule::default(), files(1), Instant::now());
        assert!(schedule.record(key(0), Outcome::NoSpace, start));
        assert!(schedule.due(&files, start + CHECK_INTERVAL / 2).is_empty());
        assert_eq!(schedule.wait(start), CHECK_INTERVAL);
        assert_eq!(schedule.due(&files, start + CHECK_INTERVAL).len(), 1);
        assert!(!schedule.record(key(0), Outcome::NoSpace, start + CHECK_INTERVAL));
    }

    #[test]
    fn a_file_that_was_unpinned_and_pinned_again_is_due_at_once() {
        let (mut schedule, mut files, start) = (Schedule::default(), files(1), Instant::now());
        schedule.record(key(0), Outcome::Complete, start);
        assert!(schedule.due(&files, start).is_empty());
        files[0].is_complete = false;
        assert_eq!(keys(&schedule.due(&files, start)), [key(0)]);
    }

    #[test]
    fn new_files_are_due_at_once_and_unpinned_ones_are_dropped() {
        let (mut schedule, all, start) = (Schedule::default(), files(3), Instant::now());
        for file in &all[..2] {
            schedule.record(file.key, Outcome::Failed, start);
        }
        assert_eq!(keys(&schedule.due(&all[1..], start)), [key(2)]);
        assert_eq!(schedule.files.len(), 1);
        assert_eq!(keys(&schedule.due(&all[..2], start)), [key(0)]);
    }
}
