//! Whether a machine may vote, which it may not until its store is known to be current.
//!
//! After a start, the machine sends its status to all other machines twice. The first round asks whether a
//! peer has seen a later generation than the store has. The machine then begins a new generation, and
//! the second round makes the peers save that generation before the machine casts a vote in it.
//!
//! The generation grows only after the first round. Otherwise a restored machine that restarts often
//! enough in isolation would catch up with the generation that it has lost.

use alloc::collections::BTreeSet;

use super::list::Roster;
use crate::NodeId;
use crate::quorum::{Machine, majority};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Standing {
    Checking,
    Announcing,
    Confirmed,
}

/// The peers that have answered the current status of this machine, or have failed to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct StatusRound {
    answered: BTreeSet<NodeId>,
    /// The peers that have failed since the latest new answer.
    failed: BTreeSet<NodeId>,
}

impl StatusRound {
    pub(super) fn on_answer(&mut self, peer: NodeId) {
        // This machine may have been cut off when the other requests failed.
        if self.answered.insert(peer) {
            self.failed.clear();
        }
    }

    pub(super) fn on_failure(&mut self, peer: NodeId) {
        self.failed.insert(peer);
    }

    pub(super) fn has_answered(&self, peer: NodeId) -> bool {
        self.answered.contains(&peer)
    }

    /// Whether each running machine has answered, and a majority of the voters is among them or is
    /// `local`. A round that waited for all voters would make a restart fail while any voter is down.
    pub(super) fn is_complete(&self, roster: &Roster, local: Machine) -> bool {
        let has_ended = |Machine { id, .. }| {
            id == local.id || self.has_answered(id) || self.failed.contains(&id)
        };
        let has_answered = |&voter: &Machine| voter == local || self.has_answered(voter.id);

        let voters = roster.voters().machines();
        roster.machines().all(has_ended)
            && voters.clone().filter(has_answered).count() >= majority(voters.count())
    }
}
