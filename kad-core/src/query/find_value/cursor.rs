//! Where a page of a list ends.
//!
//! Holders may have different subkeys, so their pages end at different places. The page of the reader ends
//! at the greatest subkey up to which a quorum has sent everything. So no holder can make the reader skip
//! an entry, or hold it back with subkeys that it has made up.

use alloc::collections::{BTreeMap, BTreeSet};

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

    /// The subkeys at which the pages of holders with further records end, ascending.
    pub(super) fn ends(&self) -> BTreeSet<Subkey> {
        self.0
            .values()
            .filter_map(|progress| progress.next)
            .collect()
    }

    /// Whether a node that has answered has sent all its records up to `end`, which is `None` for the whole list.
    pub(super) fn covers(&self, node: Option<NodeId>, end: Option<Subkey>) -> bool {
        let next = self.0.get(&node).and_then(|progress| progress.next);
        next.is_none_or(|next| end.is_some_and(|end| end <= next))
    }
}
