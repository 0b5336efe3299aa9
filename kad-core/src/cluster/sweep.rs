//! The *sweep* of a store that has missed a drop of tombstones (`drops.rs`).
//!
//! It reads each pair that is older than the drop, and sets aside those that a read quorum lacks. Such a
//! pair was deleted, or its write has never succeeded.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use super::{Action, Cluster};
use crate::interface::outcome::{Finished, Found};
use crate::record::Slot;
use crate::{Address, Event, QueryError, QueryId, StoreOp, StoreReply, UnixTime};

/// The reads that run concurrently. They count towards [`Config::max_queries`](crate::Config).
const MAX_READS: usize = 32;

/// A pair, and the mark of its record.
pub(crate) type Pair = (Slot, u128);

/// A running sweep, which handles one page of the store at a time.
#[derive(Debug, Default)]
pub(super) struct Sweep {
    /// The time of the drop.
    drop: UnixTime,
    /// The pairs of the page, by the state of their reads.
    unread: Vec<Pair>,
    reading: BTreeMap<QueryId, Pair>,
    absent: Vec<Pair>,
    /// Where the next page starts; `None` during the last page.
    next: Option<Slot>,
    is_store_busy: bool,
    has_failed: bool,
    set_aside: u64,
}

impl<A: Address> Cluster<A> {
    pub(super) fn start_sweep(&mut self, drop: UnixTime) {
        self.drops.sweep = Some(Sweep {
            drop,
            is_store_busy: true,
            ..Sweep::default()
        });
        self.actions.push_back(Action::Sweep(StoreOp::ListPairs {
            written_by: drop,
            after: None,
        }));
    }

    /// Takes the next step of the sweep, if there is one.
    pub(super) fn advance_sweep(&mut self) {
        let Some(sweep) = self
            .drops
            .sweep
            .as_mut()
            .filter(|sweep| !sweep.is_store_busy)
        else {
            return;
        };

        let may_read = !sweep.has_failed && sweep.reading.len() < MAX_READS;
        if let Some(pair) = sweep.unread.pop_if(|_| may_read) {
            return self.actions.push_back(Action::Read(pair));
        }
        if !sweep.reading.is_empty() {
            return;
        }

        let op = if !sweep.absent.is_empty() {
            let records = core::mem::take(&mut sweep.absent);
            StoreOp::SetAside { records }
        } else if let Some(after) = sweep.next.take().filter(|_| !sweep.has_failed) {
            StoreOp::ListPairs {
                written_by: sweep.drop,
                after: Some(after),
            }
        } else {
            if sweep.set_aside > 0 {
                let event = Event::PairsSetAside(sweep.set_aside);
                self.actions.push_back(Action::Emit(event));
            }
            let applied = (!sweep.has_failed).then_some(sweep.drop);
            return self.on_swept(applied);
        };
        sweep.is_store_busy = true;
        self.actions.push_back(Action::Sweep(op));
    }

    pub(crate) fn on_sweep_reply(&mut self, reply: StoreReply) {
        let Some(sweep) = &mut self.drops.sweep else {
            return;
        };
        sweep.is_store_busy = false;
        self.is_dirty = true;
        match reply {
            StoreReply::Pairs { pairs, next } => (sweep.unread, sweep.next) = (pairs, next),
            StoreReply::SetAside(records) => sweep.set_aside += records,
            _ => sweep.has_failed = true,
        }
    }

    /// The query with this id carries out an [`Action::Read`].
    pub(crate) fn on_read_started(&mut self, query: QueryId, pair: Pair) {
        if let Some(sweep) = &mut self.drops.sweep {
            sweep.reading.insert(query, pair);
            self.is_dirty = true;
        }
    }

    pub(crate) fn is_reading(&self, query: QueryId) -> bool {
        (self.drops.sweep.as_ref()).is_some_and(|sweep| sweep.reading.contains_key(&query))
    }

    pub(crate) fn on_read_ended(&mut self, read: Finished<Found<A>>) {
        let Some(sweep) = &mut self.drops.sweep else {
            return;
        };
        self.is_dirty = true;
        let pair = sweep.reading.remove(&read.query);
        match read.result {
            Ok(found) if found.is_confirmed() => {
                sweep
                    .absent
                    .extend(pair.filter(|_| found.holders.is_empty()));
            }
            // A node has the pair, but cannot show it.
            Err(QueryError::Damaged | QueryError::Undecided) => {}
            _ => sweep.has_failed = true,
        }
    }
}
