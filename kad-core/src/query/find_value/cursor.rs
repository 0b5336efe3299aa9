//! Where a page of a list ends.
//!
//! Holders may have different subkeys, so their pages end at different places. The page of the reader ends
//! where the shortest of them ends, as only that part was seen by a quorum. A holder has to fill its page
//! before it can end the page of the reader, or one holder could keep all readers from making progress.

use alloc::collections::BTreeMap;

use super::LARGE_PAGE_BYTES;
use crate::protocol::message::MAX_RECORDS;
use crate::{NodeId, Subkey};

/// The progress of each holder that has answered; the key `None` is this node.
#[derive(Debug, Default)]
pub(super) struct Cursor(BTreeMap<Option<NodeId>, Progress>);

#[derive(Debug, Default)]
struct Progress {
    records: usize,
    bytes: usize,
    /// The greatest subkey that was counted.
    last: Option<Subkey>,
    /// The subkey after which the holder has more; `None` if it has sent all.
    next: Option<Subkey>,
}

impl Progress {
    const fn is_full(&self) -> bool {
        self.records >= MAX_RECORDS || self.bytes >= LARGE_PAGE_BYTES
    }
}

impl Cursor {
    /// Counts a record of a holder, unless it repeats or precedes an earlier record.
    pub(super) fn count(&mut self, holder: Option<NodeId>, subkey: Subkey, bytes: usize) {
        let progress = self.0.entry(holder).or_default();
        if progress.last < Some(subkey) {
            progress.last = Some(subkey);
            progress.records += 1;
            progress.bytes += bytes;
        }
    }

    /// Notes where a response of a holder ends. Returns the start of a further request, if the holder has
    /// more records and has not filled its page.
    pub(super) fn advance(
        &mut self,
        holder: Option<NodeId>,
        next: Option<Subkey>,
    ) -> Option<Subkey> {
        let progress = self.0.entry(holder).or_default();
        progress.next = next;
        next.filter(|_| !progress.is_full())
    }

    /// The last subkey of the page; `None` if it reaches the end of the list. Unless the read `is_complete`
    /// without them, the holders that have not filled their pages count too.
    pub(super) fn end(&self, is_complete: bool) -> Option<Subkey> {
        let holders = self.0.values();
        holders
            .filter(|progress| progress.is_full() || !is_complete)
            .filter_map(|progress| progress.next)
            .min()
    }
}
