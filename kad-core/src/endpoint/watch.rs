//! Watches of an endpoint. Datagram peers hold no request open, so a watch reads at an interval.

use alloc::vec::Vec;

use crate::record::{precedence, version_order};
use crate::{Duration, Instant, Key, Kind, Listing, QueryId, Record, UnixTime};

/// The most watches of one endpoint: half of its queries.
pub(super) const MAX_WATCHES: usize = 128;

/// The shortest interval between the reads of a watch.
const MIN_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Watch {
    pub(super) key: Key,
    pub(super) kind: Kind,
    interval: Duration,
    /// The running read.
    pub(super) read: Option<QueryId>,
    /// When the next read starts; [`Instant::MAX`] while a read is running.
    pub(super) due: Instant,
    /// The newest unexpired version of each subkey, in the order of the subkeys.
    known: Vec<Record>,
    /// The list of the last event.
    reported: Option<Listing<Record>>,
}

impl Watch {
    pub(super) fn new(key: Key, kind: Kind, interval: Duration, read: QueryId) -> Self {
        Self {
            key,
            kind,
            interval: interval.max(MIN_INTERVAL),
            read: Some(read),
            due: Instant::MAX,
            known: Vec::new(),
            reported: None,
        }
    }

    /// A read has ended; the next read follows after the interval.
    pub(super) fn schedule(&mut self, now: Instant) {
        self.read = None;
        self.due = now + self.interval;
    }

    /// A read has failed. The next list is reported in any case, which shows the recovery.
    pub(super) fn on_error(&mut self) {
        self.reported = None;
    }

    /// Takes the records of a read. Returns the live records if they, or the completeness of the
    /// list, have changed.
    pub(super) fn update(
        &mut self,
        read: Listing<Record>,
        now: UnixTime,
    ) -> Option<Listing<Record>> {
        let mut found = read.items;
        found.sort_by_cached_key(|record| record.subkey());
        // The holders of this read may have missed a version that an earlier read has found. A
        // subkey that no holder has is dropped, which bounds the list by the size of one read.
        for known in self.known.drain(..).filter(|known| known.expiry() > now) {
            match found.binary_search_by_key(&known.subkey(), |record| record.subkey()) {
                Ok(index) if precedence(&known, &found[index]).is_gt() => found[index] = known,
                Err(_) if !self.kind.has_subkeys() => found.push(known),
                _ => {}
            }
        }
        self.known = found;
        let live = self.known.iter().filter(|record| record.is_live(now));
        let live = Listing {
            items: live.cloned().collect(),
            is_complete: read.is_complete,
            is_confirmed: read.is_confirmed,
        };
        let is_same = |(one, other): (&Record, &Record)| {
            one.subkey() == other.subkey() && version_order(one, other).is_eq()
        };
        let is_reported = self.reported.as_ref().is_some_and(|reported| {
            reported.is_complete == live.is_complete
                && reported.is_confirmed == live.is_confirmed
                && reported.len() == live.len()
                && reported.iter().zip(live.iter()).all(is_same)
        });
        if is_reported {
            return None;
        }
        self.reported = Some(live.clone());
        Some(live)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_is_reported_again_when_only_its_completeness_changes() {
        let mut watch = Watch::new(Key::default(), Kind::Provider, MIN_INTERVAL, QueryId(1));
        let reported = [false, false, true, true, false].map(|is_complete| {
            let items = Vec::new();
            let change = watch.update(
                Listing {
                    items,
                    is_complete,
                    is_confirmed: true,
                },
                UnixTime::from_secs(1),
            );
            change.map(|list| list.is_complete)
        });
        assert_eq!(reported, [Some(false), None, Some(true), None, Some(false)]);
    }
}
