//! The running writes that lease a record.
//!
//! A failed first write must leave nothing to republish. But writes of one slot can overlap, as
//! those of a batch or of an immutable value take no lock, and they share one lease. So the lease
//! ends only with the last of these writes, and only if all of them have failed.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use kad_core::record::Slot;
use parking_lot::Mutex;

/// Has an entry for each slot with a running write.
#[derive(Default)]
pub(crate) struct LeasingWrites(Mutex<HashMap<Slot, Writes>>);

#[derive(Default)]
struct Writes {
    running: usize,
    keeps_lease: bool,
}

impl LeasingWrites {
    /// Adds a write. Returns whether no other write of the slot is running.
    pub(super) fn begin(&self, slot: Slot) -> bool {
        let mut slots = self.0.lock();
        let writes = slots.entry(slot).or_default();
        writes.running += 1;
        writes.running == 1
    }

    /// Lets the lease stay, even if the running writes of the slot fail.
    pub(super) fn keep_lease(&self, slot: Slot) {
        if let Some(writes) = self.0.lock().get_mut(&slot) {
            writes.keeps_lease = true;
        }
    }

    /// Removes a write. Returns whether the caller has to end the lease.
    pub(super) fn end(&self, slot: Slot, has_failed: bool) -> bool {
        let mut slots = self.0.lock();
        let Entry::Occupied(mut entry) = slots.entry(slot) else {
            return false;
        };
        let writes = entry.get_mut();
        writes.running -= 1;
        writes.keeps_lease |= !has_failed;
        if writes.running > 0 {
            return false;
        }
        !entry.remove().keeps_lease
    }
}
