//! The operations by which a node of a cluster sets aside the pairs that may have been deleted.

use kad_core::record::Slot;
use kad_core::{Kind, StoreReply, UnixTime};

use super::Store;
use crate::{Entry, Reader, Scan, StoreError};

/// The records of any kind that one page examines. Those that are set aside fit into one batch.
const PAGE_SIZE: usize = 128;

impl Reader {
    /// Answers [`StoreOp::ListPairs`](kad_core::StoreOp::ListPairs).
    pub(crate) fn list_pairs(
        &self,
        written_by: UnixTime,
        after: Option<Slot>,
    ) -> Result<StoreReply, StoreError> {
        let scan = Scan::all(PAGE_SIZE);
        let (entries, next) = self.entries(&after.map_or(scan, |slot| scan.after(slot)))?;

        let is_listed = |(slot, entry): &(Slot, Entry)| {
            slot.kind == Kind::KeyValue
                && !entry.is_tombstone
                && !entry.is_leased()
                && UnixTime::from_micros(entry.version) <= written_by
        };
        let pairs = entries.into_iter().filter(is_listed);
        Ok(StoreReply::Pairs {
            pairs: pairs.map(|(slot, entry)| (slot, entry.mark)).collect(),
            next,
        })
    }
}

impl Store {
    /// Carries out [`StoreOp::SetAside`](kad_core::StoreOp::SetAside). The next
    /// [`flush`](Self::flush) makes the result durable. A damaged record stays.
    ///
    /// # Errors
    /// As for [`put`](Self::put).
    pub fn set_aside_all(&mut self, records: &[(Slot, u128)]) -> Result<StoreReply, StoreError> {
        let mut count = 0;
        for (slot, mark) in records {
            let Some(stored) = self.content_of(slot)? else {
                continue;
            };
            if let Some(raw) = stored.raw.filter(|_| stored.entry.mark == *mark) {
                // If the removal fails, the record is in both places, and not in neither.
                self.set_aside(&raw, stored.entry)?;
                count += u64::from(self.remove_unleased(slot, *mark)?);
            }
        }
        Ok(StoreReply::SetAside(count))
    }
}
