//! Keeps deleted pairs from returning after their tombstones were dropped.
//!
//! A drop needs all voters, so no voter has such a pair. Any other store may have one: a backup, or
//! the store of a machine that was away. So each store saves the time of the latest drop that it has
//! *applied*, and messages spread the latest drop that is known. Voters apply a drop by taking part.
//! Any other node applies it by a *sweep* (`sweep.rs`). Until then it is not promoted, and takes
//! no part in repairs.

use super::Cluster;
use super::peers::Peer;
use super::sweep::Sweep;
use crate::protocol::{Responder, Stamp};
use crate::quorum::Machine;
use crate::{Address, Duration, Instant, UnixTime};

/// The pause after a sweep that has lacked a quorum, or whose store has failed.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The drops of tombstones, by their times. The time 0 stands for no drop.
#[derive(Debug, Default)]
pub(super) struct Drops {
    pub(super) applied: UnixTime,
    pub(super) latest: UnixTime,
    pub(super) sweep: Option<Sweep>,
    next_sweep: Instant,
}

impl<A: Address> Cluster<A> {
    /// Carries out [`Input::AnnounceDrop`](crate::Input::AnnounceDrop).
    pub(crate) fn announce_drop(&mut self) {
        self.drops.latest = self.drops.latest.max(self.now.unix) + Duration::from_secs(1);
        self.refresh();
    }

    /// A peer with this roster knows of a drop. If it has a later roster, this node may have lost its
    /// vote before that drop. It then learns of the drop together with that roster.
    pub(super) fn note_drop(&mut self, time: UnixTime, stamp: Option<Stamp>) {
        let is_current = stamp.is_some() && !self.is_foreign_stamp(stamp) && !self.is_behind(stamp);
        if is_current && time > self.drops.latest {
            self.drops.latest = time;
            self.is_dirty = true;
        }
    }

    pub(super) fn apply_drop(&mut self) {
        self.advance_sweep();
        let Drops {
            applied, latest, ..
        } = self.drops;
        let Some(roster) = self.participant.roster().filter(|_| applied < latest) else {
            return;
        };

        if roster.has_vote(self.participant.machine()) {
            // A restored store has a vote until its peers have noticed.
            if self.participant.is_confirmed() {
                self.drops.applied = latest;
            }
        } else if self.drops.sweep.is_none()
            && !self.is_gone()
            && self.is_due(self.drops.next_sweep)
        {
            self.start_sweep(latest);
        }
    }

    /// A sweep has ended. If it was complete, it has `applied` a drop.
    pub(super) fn on_swept(&mut self, applied: Option<UnixTime>) {
        self.drops.sweep = None;
        self.is_dirty = true;
        match applied {
            Some(applied) => {
                self.drops.applied = self.drops.applied.max(applied);
                self.refresh();
            }
            None => self.drops.next_sweep = self.now.monotonic + RETRY_DELAY,
        }
    }

    /// Whether the stores of this node and of a peer have applied the same drops, so that neither can
    /// bring a deleted pair back to the other.
    pub(crate) fn shares_drops_with(&self, responder: Responder) -> bool {
        responder.applied_drop == self.drops.applied
    }

    /// Whether a machine without a vote has `applied` an earlier drop than a voter that answers. A recovery
    /// leaves it out, so that it has to sweep its store.
    pub(super) fn has_missed_drop(&self, machine: Machine, applied: UnixTime) -> bool {
        let has_vote =
            |machine| (self.roster.as_ref()).is_some_and(|roster| roster.has_vote(machine));
        let peers = self.peers.0.values().filter_map(Peer::current);
        let peers = peers.filter(|latest| self.admits(latest.report.role));
        let peers = peers.map(|latest| (latest.machine, latest.report.applied_drop));
        let mut stores = peers.chain([(self.machine, self.drops.applied)]);
        !has_vote(machine) && stores.any(|(other, later)| has_vote(other) && later > applied)
    }

    /// [`has_missed_drop`](Self::has_missed_drop) for this machine.
    pub(super) fn is_outdated(&self) -> bool {
        self.has_missed_drop(self.machine, self.drops.applied)
    }

    /// The number of other voters that have not saved the latest drop, and this node if it is one.
    pub(super) fn count_unaware_voters(&self) -> usize {
        let voters = self.peers.0.values().filter(|peer| peer.has_vote);
        let applied = voters.map(|peer| {
            let latest = peer.latest.as_ref();
            latest.map_or_else(UnixTime::default, |latest| latest.report.applied_drop)
        });
        let local = self.has_vote().then(|| self.disk.saved_drop());
        let unaware = applied.chain(local);
        unaware.filter(|&time| time < self.drops.latest).count()
    }
}
