//! The writer's part in handling damaged records: it flags them, and tells the node and its
//! applications. `node/damage.rs` restores them.

use std::sync::Arc;

use kad_core::record::Slot;
use kad_store::StoreError;

use super::Writer;

/// The damaged records of one step whose keys are logged. A lost pack damages hundreds.
const MAX_LOGGED: usize = 8;

impl Writer {
    /// Flags the records that reads have found damaged. Call it after a flush.
    pub(super) fn check_damage(&mut self) {
        if self.retry.is_some() {
            return;
        }
        let flagged = self.store.check_damage();
        if let Err(error) = flagged.and_then(|slots| self.on_damaged(&slots)) {
            // The damage stays known, and is flagged once the store works again.
            self.on_failure(&Arc::new(error));
        }
    }

    /// Reports the records that the store has just flagged, and what else its check has changed.
    pub(super) fn on_damaged(&mut self, slots: &[Slot]) -> Result<(), StoreError> {
        let stats = self.health.stats();
        let has_changed = stats.damaged != self.reader.count_damaged() as u64
            || stats.rebuilds != self.store.rebuilds();
        if slots.is_empty() && !has_changed {
            return Ok(());
        }

        for slot in slots.iter().take(MAX_LOGGED) {
            tracing::error!(
                key = %slot.key,
                records = slots.len(),
                "a stored record cannot be read, and is fetched again; check the disk"
            );
        }
        self.health
            .count(|stats| stats.damage_found += slots.len() as u64);
        self.health.damage.send_replace(());

        for slot in slots {
            self.on_lost(slot, false)?;
        }
        self.store.flush()?;
        self.update_stats();
        self.report_rows();
        Ok(())
    }

    /// Removes records that are still damaged, and returns how many were removed.
    pub(in crate::storage) fn remove_damaged(&mut self, slots: &[Slot]) -> Result<u64, StoreError> {
        let mut removed = 0;
        for slot in slots {
            let was_leased = self.store.is_leased(slot)?;
            if self.store.remove_damaged(slot)? {
                self.on_lost(slot, was_leased)?;
                removed += 1;
            }
        }
        Ok(removed)
    }
}
