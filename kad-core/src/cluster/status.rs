//! The roster as applications see it, and what follows from it for the rest of the state machine.

use alloc::vec::Vec;

use super::Cluster;
use super::peers::{Peer, Reach};
use crate::protocol::{DeploymentId, MAX_MACHINES};
use crate::quorum::{Machine, VoterSet, majority};
use crate::record::ReplicaClass;
use crate::roster::{MIN_VOTERS, Role, Roster};
use crate::{Address, Contact, Duration, NodeId};

/// What a node knows about the roster of its cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
#[expect(clippy::struct_excessive_bools, reason = "the facts are independent")]
pub struct RosterStatus<A> {
    /// The id of the cluster; `None` until this node has founded or joined one.
    pub deployment: Option<DeploymentId>,
    /// The number of changes since the founding, or since the latest recovery.
    pub version: u64,
    /// The machines by their ids, which may include this node. A node that replaces its lost store is
    /// listed twice.
    pub machines: Vec<MachineStatus<A>>,
    /// The role of this node; `None` if the roster does not list it.
    pub role: Option<MachineRole>,
    /// Whether this node can be a voter: it is a server that stores records, has not left, and has a disk
    /// unless no voter has one.
    pub is_candidate: bool,
    /// Whether this node has left, or is leaving.
    pub has_left: bool,
    /// Whether this node has a roster, and neither waits for its vote nor copies its records.
    pub is_settled: bool,
    /// Whether a majority of the voters answers, and also of the holders of each key. Otherwise the
    /// roster cannot change.
    pub has_majority: bool,
    /// Whether the survivors of a recovery still copy each other's records.
    pub is_recovering: bool,
    /// The bootstrap nodes and former peers for whose answers the founding of a cluster waits.
    pub missing_founders: usize,
    /// The voters that have not saved the latest [drop of tombstones](crate::Input::AnnounceDrop) yet.
    pub unaware_of_drop: usize,
    /// Whether the store of this node has missed a drop of tombstones that a running voter has applied.
    /// This node cannot [recover](crate::Input::Recover) the cluster then.
    pub is_outdated: bool,
    /// The peers that belong to another cluster.
    pub other_clusters: Vec<Contact<A>>,
    roster: Option<Roster>,
    k: usize,
}

/// One machine of a roster.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct MachineStatus<A> {
    /// The id of its node.
    pub id: NodeId,
    /// Its address; `None` for this node, and if no peer has named the address.
    pub address: Option<A>,
    /// Its role.
    pub role: MachineRole,
    /// Whether it has answered its latest request, with the store that the roster lists.
    pub is_answering: bool,
    /// Whether its peers have confirmed since its start that its store is current.
    pub is_confirmed: bool,
    /// Whether it has asked to leave.
    pub is_leaving: bool,
    /// How long it has not answered, counted from the start of this node at most.
    pub absence: Duration,
    machine: Machine,
}

/// The role of a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum MachineRole {
    /// It holds records, and counts for quorums.
    Voter,
    /// It copies its records, and is a voter once the change of voters ends.
    IncomingVoter,
    /// It is a learner once the change of voters ends.
    OutgoingVoter,
    /// It has been a voter, and still has the records of that time.
    FormerVoter,
    /// It waits to become a voter.
    Learner,
}

impl MachineRole {
    /// Whether operations count its answers.
    #[must_use]
    pub const fn has_vote(self) -> bool {
        matches!(
            self,
            Self::Voter | Self::IncomingVoter | Self::OutgoingVoter
        )
    }

    fn of(machine: Machine, roster: &Roster) -> Self {
        let is_voter = roster.voters().contains(machine);
        let stays = roster.incoming().map(|voters| voters.contains(machine));
        match (is_voter, stays) {
            (true, None | Some(true)) => Self::Voter,
            (true, Some(false)) => Self::OutgoingVoter,
            (false, Some(true)) => Self::IncomingVoter,
            (false, _) if roster.was_voter(machine) => Self::FormerVoter,
            (false, _) => Self::Learner,
        }
    }
}

impl core::fmt::Display for MachineRole {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str(match self {
            Self::Voter => "voter",
            Self::IncomingVoter => "incoming voter",
            Self::OutgoingVoter => "outgoing voter",
            Self::FormerVoter => "former voter",
            Self::Learner => "learner",
        })
    }
}

impl<A> RosterStatus<A> {
    /// Whether a change of voters is in progress.
    #[must_use]
    pub fn is_changing(&self) -> bool {
        (self.roster.as_ref()).is_some_and(|roster| roster.incoming().is_some())
    }

    /// Whether the `chosen` nodes have each acknowledged record of a class between them. Only machines
    /// that answer and are confirmed count.
    pub fn is_covered_by(&self, class: ReplicaClass, chosen: impl Fn(NodeId) -> bool) -> bool {
        let counts = |machine: Machine| {
            let status = self
                .machines
                .binary_search_by_key(&machine, |status| status.machine);
            let status = status.ok().map(|index| &self.machines[index]);
            status.is_some_and(|status| status.is_answering && status.is_confirmed)
                && chosen(machine.id)
        };
        let roster = self.roster.as_ref();
        roster.is_some_and(|roster| roster.has_read_quorums(class, self.k, counts))
    }
}

#[cfg(test)]
impl RosterStatus<()> {
    /// A settled cluster whose voters all answer, as one of them sees it.
    pub(super) fn of_voters(count: usize) -> Self {
        let voter = |number: usize| crate::quorum::Voter {
            machine: Machine {
                id: NodeId::from_limbs([number as u64 + 1; 4]),
                incarnation: 0,
            },
            classes: [ReplicaClass::KeyValue].into(),
        };
        let voters = VoterSet::new((0..count).map(voter).collect()).unwrap();
        let status = |machine: Machine| MachineStatus {
            id: machine.id,
            address: None,
            role: MachineRole::Voter,
            is_answering: true,
            is_confirmed: true,
            is_leaving: false,
            absence: Duration::ZERO,
            machine,
        };
        Self {
            deployment: Some(DeploymentId(1)),
            version: 0,
            machines: voters.machines().map(status).collect(),
            role: Some(MachineRole::Voter),
            is_candidate: true,
            has_left: false,
            is_settled: true,
            has_majority: true,
            is_recovering: false,
            missing_founders: 0,
            unaware_of_drop: 0,
            is_outdated: false,
            other_clusters: Vec::new(),
            roster: Roster::first(DeploymentId(1), voters).ok(),
            k: 20,
        }
    }
}

impl<A: Address> Cluster<A> {
    pub(crate) fn status(&self) -> RosterStatus<A> {
        let roster = self.roster.as_ref();
        let machines = roster.into_iter().flat_map(|roster| {
            roster
                .machines()
                .map(move |machine| self.status_of(machine, roster))
        });
        let foreign = self.peers.0.iter().filter(|&(&id, _)| self.is_foreign(id));
        let is_founding = roster.is_none() && self.is_candidate();
        RosterStatus {
            deployment: self.deployment(),
            version: self.stamp().map_or(0, |stamp| stamp.version.changes),
            machines: machines.collect(),
            role: roster
                .filter(|roster| roster.lists(self.machine))
                .map(|roster| MachineRole::of(self.machine, roster)),
            is_candidate: self.is_candidate(),
            has_left: self.has_left,
            is_settled: self.is_settled(),
            has_majority: self.has_majority() && self.has_quorums(),
            is_recovering: roster.is_some_and(Roster::is_recovering),
            missing_founders: if is_founding {
                self.count_missing_founders()
            } else {
                0
            },
            unaware_of_drop: self.count_unaware_voters(),
            is_outdated: self.is_outdated(),
            other_clusters: foreign
                .filter_map(|(_, peer)| peer.contact.clone())
                .collect(),
            roster: roster.cloned(),
            k: self.config.k,
        }
    }

    fn status_of(&self, machine: Machine, roster: &Roster) -> MachineStatus<A> {
        let peer = self.peers.get(machine.id);
        let report = peer.and_then(Peer::current).map(|latest| &latest.report);
        let last_report = peer.and_then(|peer| Some(&peer.latest.as_ref()?.report));
        let is_local = machine == self.machine;
        let is_answering = self.answers(machine);
        let was_present = peer.map_or(self.started, |peer| peer.was_present);
        MachineStatus {
            id: machine.id,
            address: peer.and_then(|peer| Some(peer.contact.as_ref()?.address.clone())),
            role: MachineRole::of(machine, roster),
            is_answering,
            is_confirmed: report.map_or_else(
                || is_local && self.participant.is_confirmed(),
                |report| is_answering && report.is_confirmed,
            ),
            is_leaving: last_report.map_or(is_local && self.has_left, |report| {
                report.role == Role::Leaving
            }),
            absence: if is_answering {
                Duration::ZERO
            } else {
                self.now.monotonic.since(was_present)
            },
            machine,
        }
    }

    fn count_missing_founders(&self) -> usize {
        let too_few = self.config.founders.saturating_sub(self.founders().len());
        self.missing_nodes().len().max(too_few)
    }

    /// Whether a machine is this node, or has answered its latest request.
    fn answers(&self, machine: Machine) -> bool {
        if machine.id == self.id {
            return machine == self.machine && self.role() != Role::Client;
        }
        let peer = self.peers.get(machine.id);
        peer.is_some_and(|peer| peer.answers_as(machine)) && !self.is_foreign(machine.id)
    }

    /// Whether a majority of each set of voters answers.
    pub(crate) fn has_majority(&self) -> bool {
        let Some(roster) = &self.roster else {
            return false;
        };
        roster.voter_sets().all(|voters| {
            let present = voters
                .machines()
                .filter(|&voter| self.is_present(voter, voters));
            present.count() >= majority(voters.machines().count())
        })
    }

    /// Whether a quorum of the holders of each key answers.
    fn has_quorums(&self) -> bool {
        let mut sets = self.roster.iter().flat_map(Roster::voter_sets);
        sets.all(|voters| {
            let is_present = |voter| self.is_present(voter, voters);
            voters.has_quorums(ReplicaClass::All, self.config.k, is_present)
        })
    }

    /// A node asks only a few voters of a large cluster, and assumes that the others answer.
    fn is_present(&self, voter: Machine, voters: &VoterSet) -> bool {
        let is_large = voters.machines().count() > self.config.k;
        let peer = self.peers.get(voter.id);
        self.answers(voter) || is_large && peer.is_some_and(|peer| peer.reach == Reach::Unknown)
    }

    /// Whether this node has a roster, and its vote unless it is not due to have one.
    pub(crate) fn is_settled(&self) -> bool {
        let Some(roster) = &self.roster else {
            return false;
        };
        if self.role() == Role::Client {
            return true;
        }
        if roster.has_vote(self.machine) {
            return self.participant.is_confirmed()
                && roster.voters().contains(self.machine)
                && !roster.is_recovering();
        }

        // While a voter is absent, the next voter must not be stopped in the belief that this machine
        // stands in for it.
        let is_silent = |voter: Machine| {
            let peer = self.peers.get(voter.id);
            !self.answers(voter) && peer.is_none_or(|peer| peer.reach != Reach::Unknown)
        };
        let mut voters = roster.voters().machines();
        let is_due = voters.clone().count() < MIN_VOTERS
            || self.time_to_promotion().is_zero()
            || voters.any(is_silent);
        let is_listed = roster.lists(self.machine);
        let has_space = is_listed || roster.machines().count() < MAX_MACHINES;
        !self.is_candidate() || !has_space || !is_due
    }

    /// Whether the roster gives a peer a vote; `None` without a roster.
    pub(crate) fn is_voter(&self, id: NodeId) -> Option<bool> {
        let has_vote = self.peers.get(id).is_some_and(|peer| peer.has_vote);
        self.has_roster().then_some(has_vote)
    }

    /// Whether a peer has answered its latest request.
    pub(crate) fn is_answering(&self, id: NodeId) -> bool {
        let peer = self.peers.get(id);
        peer.is_some_and(|peer| peer.reach == Reach::Answering)
    }

    /// The address of a peer, and whether its latest request has failed.
    pub(crate) fn contact(&self, id: NodeId) -> Option<(&Contact<A>, bool)> {
        let peer = self.peers.get(id)?;
        Some((peer.contact.as_ref()?, peer.reach == Reach::Silent))
    }

    /// The other voters whose addresses are known; `None` without a roster.
    pub(crate) fn voters(&self) -> Option<impl Iterator<Item = &Contact<A>>> {
        let voters = self.peers.0.values().filter(|peer| peer.has_vote);
        self.has_roster()
            .then(|| voters.filter_map(|peer| peer.contact.as_ref()))
    }
}
