//! The store of a simulated node: `kad-store` in memory, with faults that a test can turn on.

use std::collections::BTreeSet;

use kad_core::driver::Origin;
use kad_core::record::Slot;
use kad_core::replication::summary::{Difference, Segment};
use kad_core::{Keypair, RecordError, RecordStore as _, StoreOp, StoreReply, UnixTime, Verdict};
use kad_store::{DiskBudget, Limits, MAX_PAGE_RECORDS, Scan, Store, StoredRecord, answer};

use crate::network::records::rules;

/// Segments with more records are compared part by part. `kad-store` begins with that above 64
/// records, which small networks would never reach.
const MAX_LISTED_RECORDS: usize = 4;

const FULL_DISK: DiskBudget = DiskBudget {
    data: 0,
    small_signed: 0,
};

pub(crate) struct TestStore {
    store: Store,
    /// Slots in which the application refuses all writes of peers.
    pub(crate) settled: BTreeSet<Slot>,
    /// Whether each write fails as a whole.
    pub(crate) broken: bool,
    /// Whether each record of a write fails.
    pub(crate) refuses: bool,
    /// Whether the disk has no space for further records.
    pub(crate) full: bool,
    /// The key with which the store signs the node's due announcements again.
    pub(crate) owner: Option<Keypair>,
    /// The number of requests for due records.
    pub(crate) scans: u64,
    /// The number of requests for the record under a key.
    pub(crate) reads: u64,
}

impl Default for TestStore {
    fn default() -> Self {
        Self {
            store: Store::in_memory(Limits::default()),
            settled: BTreeSet::new(),
            broken: false,
            refuses: false,
            full: false,
            owner: None,
            scans: 0,
            reads: 0,
        }
    }
}

impl TestStore {
    /// All records, including expired records that wait for their deletion.
    pub(crate) fn all(&self) -> impl Iterator<Item = StoredRecord> {
        let slots = self.slots().into_iter();
        slots.map(|slot| self.get(&slot).expect("the slot was listed"))
    }

    /// The number of [all](Self::all) records.
    pub(crate) fn len(&self) -> usize {
        self.slots().len()
    }

    fn slots(&self) -> Vec<Slot> {
        let mut slots = Vec::new();
        let mut scan = Scan::all(MAX_PAGE_RECORDS);
        loop {
            let (entries, next) = self.store.reader().entries(&scan).unwrap();
            slots.extend(entries.into_iter().map(|(slot, _)| slot));
            let Some(next) = next else { return slots };
            scan = scan.after(next);
        }
    }

    /// The record in a slot, even if it has expired.
    pub(crate) fn get(&self, slot: &Slot) -> Option<StoredRecord> {
        self.store.reader().get(slot).unwrap()
    }

    /// Removes a record, as `file pin rm` does.
    pub(crate) fn remove(&mut self, slot: &Slot) {
        self.store.remove(slot).unwrap();
        self.store.flush().unwrap();
    }

    /// Carries out one operation.
    pub(crate) fn carry_out(&mut self, mut op: StoreOp, now: UnixTime) -> StoreReply {
        if let Some(failure) = self.failure(&op) {
            return failure;
        }
        let mut compared = Vec::new();
        match &mut op {
            StoreOp::Get { .. } => self.reads += 1,
            StoreOp::Due(_) => self.scans += 1,
            StoreOp::Compare { parts } => compared.extend(parts.iter().map(|part| part.0)),
            StoreOp::Put {
                entries,
                origin: Origin::Peer(_) | Origin::ReadRepair(_),
                ..
            } => {
                for entry in entries {
                    if let Ok(record) = &entry.record
                        && self.settled.contains(&record.slot())
                    {
                        entry.record = Err(RecordError::Denied);
                    }
                }
            }
            _ => {}
        }
        self.store.set_disk_budget(if self.full {
            FULL_DISK
        } else {
            DiskBudget::UNLIMITED
        });
        let mut reply = match &self.owner {
            Some(owner) => self
                .store
                .execute(op, std::slice::from_ref(owner), &rules(), now),
            None => answer::execute(&mut self.store, op, &rules(), now).unwrap(),
        };
        if let StoreReply::Compared(differences) = &mut reply {
            for (difference, segment) in differences.iter_mut().zip(compared) {
                self.split_long_list(difference, segment);
            }
        }
        reply
    }

    /// The reply of a store that is `broken` or `refuses`; `None` if the operation is not affected.
    fn failure(&self, op: &StoreOp) -> Option<StoreReply> {
        if !self.broken && !self.refuses {
            return None;
        }
        let records = match op {
            StoreOp::Put { entries, .. } => entries.len(),
            StoreOp::ExtendTtl { values, .. } | StoreOp::Reschedule { values, .. } => values.len(),
            StoreOp::Space { .. } => return Some(StoreReply::Space(0)),
            _ => return None,
        };
        Some(if self.broken {
            StoreReply::Failed
        } else {
            StoreReply::Put(vec![Verdict::Failed; records])
        })
    }

    /// Replaces a list of more than [`MAX_LISTED_RECORDS`] by the fingerprints of the parts.
    fn split_long_list(&self, difference: &mut Difference, segment: Segment) {
        if let Difference::Listed(marks) = difference
            && marks.len() > MAX_LISTED_RECORDS
            && let Some(parts) = segment.parts()
        {
            let reader = self.store.reader();
            let fingerprints = parts.map(|part| reader.fingerprint(part).unwrap());
            *difference = Difference::Parts(Box::new(fingerprints));
        }
    }
}
