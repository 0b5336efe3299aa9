//! The slots of the records with versions that were stored last, in memory, for watches.

use std::collections::VecDeque;

use kad_core::record::Slot;

use crate::environment::Environment;

/// Slots in the log: 520 KiB. A watcher that falls further behind has to read its records again.
const MAX_SLOTS: usize = 8192;

/// A cursor is a position between two slots of the log.
#[derive(Debug)]
pub(crate) struct ChangeLog {
    slots: VecDeque<Slot>,
    end: u64,
}

impl ChangeLog {
    /// The first cursor is random, so that the cursors of an earlier run are invalid.
    pub(super) fn new(environment: &Environment) -> Self {
        Self {
            slots: VecDeque::new(),
            end: u64::from_le_bytes(environment.random()) >> 1,
        }
    }

    pub(super) fn push(&mut self, slot: Slot) {
        if self.slots.len() == MAX_SLOTS {
            self.slots.pop_front();
        }
        self.slots.push_back(slot);
        self.end += 1;
    }

    /// The cursor after the last slot.
    pub(crate) const fn end(&self) -> u64 {
        self.end
    }

    /// The slots after a cursor, each with the cursor before it. `None` if the cursor is not in the
    /// log.
    pub(crate) fn since(&self, cursor: u64) -> Option<impl Iterator<Item = (u64, Slot)>> {
        let count = usize::try_from(self.end.checked_sub(cursor)?).ok()?;
        let first = self.slots.len().checked_sub(count)?;
        Some((cursor..).zip(self.slots.range(first..).copied()))
    }
}

#[cfg(test)]
mod tests {
    use kad_core::{Key, Kind};

    use super::*;

    #[test]
    fn a_cursor_is_valid_only_while_the_log_has_all_later_slots() {
        let mut log = ChangeLog::new(&Environment::default());
        let first = log.end();
        (0..=MAX_SLOTS).for_each(|_| log.push(Slot::new(Key::default(), Kind::Signed)));
        let counts = [
            first,
            first + 1,
            log.end(),
            log.end() + 1,
            ChangeLog::new(&Environment::default()).end(),
        ]
        .map(|cursor| log.since(cursor).map(Iterator::count));
        assert_eq!(counts, [None, Some(MAX_SLOTS), Some(0), None, None]);
    }
}
