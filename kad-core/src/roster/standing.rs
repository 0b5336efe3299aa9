//! Whether a machine may vote, which it may not until its store is known to be current.
//!
//! After a start, the machine sends its status to the voters twice. The first round asks whether a
//! voter has seen a later generation than the store has. The machine then begins a new generation, and
//! the second round makes the voters save that generation before the machine casts a vote in it.
//!
//! The generation grows only after the first round. Otherwise a restored machine that restarts often
//! enough in isolation would catch up with the generation that it has lost.

use alloc::collections::BTreeMap;

use super::list::Roster;
use super::voters::Machine;
use crate::NodeId;
use crate::quorum::majority;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Standing {
    Checking,
    Announcing,
    Confirmed,
}

/// The peers that have answered the current status of this machine, or have failed to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct StatusRound {
    /// The machine that has answered for a node; `None` if the request has failed.
    peers: BTreeMap<NodeId, Option<Machine>>,
}

impl StatusRound {
    pub(super) fn on_answer(&mut self, peer: Machine) {
        self.peers.insert(peer.id, Some(peer));
    }

    pub(super) fn on_failure(&mut self, peer: NodeId) {
        self.peers.entry(peer).or_default();
    }

    pub(super) fn has_answered(&self, peer: NodeId) -> bool {
        self.peers.get(&peer).is_some_and(Option::is_some)
    }

    /// Whether each running voter has answered, and these are a majority together with `local`. A
    /// round that waited for all voters would make a restart fail while any voter is down.
    pub(super) fn is_complete(&self, roster: &Roster, local: Machine) -> bool {
        let has_ended = |voter: Machine| voter.id == local.id || self.peers.contains_key(&voter.id);
        let has_answered =
            |&voter: &Machine| voter == local || self.peers.get(&voter.id) == Some(&Some(voter));

        let voters = roster.voters().machines();
        roster.voter_sets().all(|set| set.machines().all(has_ended))
            && voters.clone().filter(has_answered).count() >= majority(voters.count())
    }
}
