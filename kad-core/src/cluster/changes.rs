//! Observes the machines, and proposes the changes that `roster/plan.rs` derives from that.
//!
//! Any voter may propose. To avoid rival proposals, only the first voter that answers does.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use super::Cluster;
use super::peers::{Latest, Peer, Reach};
use crate::quorum::{Machine, Voter, VoterSet};
use crate::roster::{Observation, Presence, Role, Roster, SETTLING_TIME, plan};
use crate::{Address, Duration, NodeId};

/// A proposer that a rival has outbid waits for a random time below this limit.
const MAX_BACKOFF: Duration = Duration::from_millis(500);

/// The time after which a proposal without a majority is planned again.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(10);

impl Latest {
    pub(super) fn as_voter(&self) -> Voter {
        Voter {
            machine: self.machine,
            classes: self.report.classes.clone(),
        }
    }
}

impl<A: Address> Cluster<A> {
    /// A peer is gone for good, unless it answers again.
    pub(crate) fn forget(&mut self, id: NodeId) {
        if let Some(peer) = self.peers.0.get_mut(&id) {
            peer.is_forgotten = true;
            peer.reach = Reach::Silent;
            self.is_dirty = true;
        }
    }

    /// Starts a new epoch whose voters are this machine and the nodes of the voters that answer. Without
    /// a roster, these are all peers that answer and can vote.
    pub(crate) fn recover(&mut self) {
        if !self.disk.is_loaded() || !self.admits(self.role()) || self.is_outdated() {
            return;
        }

        let has_roster = self.has_roster();
        let peers = self.peers.0.values();
        let peers = peers.filter(|peer| peer.has_vote || !has_roster);
        let survivors = peers.filter_map(Peer::current).filter(|latest| {
            self.admits(latest.report.role)
                && !self.is_foreign_stamp(latest.stamp)
                && !self.has_missed_drop(latest.machine, latest.report.applied_drop)
        });
        let survivors = survivors.map(Latest::as_voter).chain([self.local_voter()]);

        if let Some(survivors) = VoterSet::new(survivors.collect())
            && self.participant.recover(survivors, self.now.unix).is_ok()
        {
            self.on_chosen_alone();
        }
    }

    pub(super) fn propose_change(&mut self) {
        self.note_present_machines();
        let Some(roster) = self.participant.roster() else {
            return;
        };
        if !self.is_proposer(roster) {
            return self.participant.withdraw();
        }
        let roster = roster.clone();
        if !self.may_propose() {
            return;
        }

        let Some(change) = plan(&roster, self.config.k, &self.observe(&roster)) else {
            return self.participant.withdraw();
        };
        if self.participant.propose(change).is_ok() {
            self.on_proposed();
            if self.participant.roster() != Some(&roster) {
                self.on_chosen_alone();
            }
        }
    }

    /// Whether the previous proposal has ended or is overdue, and its backoff has passed.
    pub(super) fn may_propose(&mut self) -> bool {
        if self.participant.is_proposing() {
            return self.is_due(self.proposal_expiry);
        }
        !self.disk.has_unsaved_choice && self.is_due(self.next_proposal)
    }

    pub(super) fn on_proposed(&mut self) {
        let now = self.now.monotonic;
        self.next_proposal = now.after(self.rng.duration_below(MAX_BACKOFF));
        self.proposal_expiry = now + PROPOSAL_TIMEOUT;
    }

    fn on_chosen_alone(&mut self) {
        self.disk.has_unsaved_choice = true;
        self.is_dirty = true;
        self.spread_roster();
    }

    fn is_proposer(&self, roster: &Roster) -> bool {
        let can_propose = |&voter: &Machine| {
            if voter.id == self.id {
                return voter == self.participant.machine() && self.role() != Role::Client;
            }
            let peer = self
                .peers
                .get(voter.id)
                .filter(|peer| peer.answers_as(voter));
            peer.and_then(Peer::current)
                .is_some_and(|latest| latest.report.is_confirmed)
        };
        let first = roster.voters().machines().find(can_propose);
        self.participant.is_confirmed() && first == Some(self.participant.machine())
    }

    /// Whether a node with this role can be a machine. A store in memory can be one only in a cluster
    /// that has no voter with a disk.
    pub(super) fn admits(&self, role: Role) -> bool {
        let is_durable = |peer: &Peer<A>| {
            let latest = peer.latest.as_ref();
            peer.has_vote && latest.is_some_and(|latest| latest.report.role == Role::Durable)
        };
        match role {
            Role::Durable => true,
            Role::Volatile => !self.disk.is_durable && !self.peers.0.values().any(is_durable),
            Role::Client | Role::Leaving => false,
        }
    }

    /// Whether this node wants to be a voter, and can be one.
    pub(super) fn is_candidate(&self) -> bool {
        self.admits(self.role())
    }

    pub(super) fn time_to_promotion(&self) -> Duration {
        let uptime = self.now.monotonic.since(self.started);
        let wait = self.config.promotion_delay.saturating_sub(uptime);
        // Messages have whole seconds.
        Duration::from_secs(wait.as_secs() + u64::from(wait.subsec_nanos() > 0))
    }

    pub(super) fn local_voter(&self) -> Voter {
        Voter {
            machine: self.participant.machine(),
            classes: self.config.optional_classes.iter().copied().collect(),
        }
    }

    fn note_present_machines(&mut self) {
        let machines = self.roster.iter().flat_map(Roster::machines);
        for machine in machines {
            if let Some(peer) = self.peers.0.get_mut(&machine.id)
                && peer.answers_as(machine)
            {
                peer.was_present = self.now.monotonic;
            }
        }
    }

    /// The machines of the roster, and the machines that wait for their admission.
    fn observe(&self, roster: &Roster) -> BTreeMap<Machine, Observation> {
        let observation = |voter: Voter, presence, cannot_copy| {
            let observation = Observation {
                presence,
                classes: voter.classes,
                has_copied: self.participant.has_copied(voter.machine),
                cannot_copy,
            };
            (voter.machine, observation)
        };
        let presence = |role, wait| match role {
            Role::Leaving => Presence::Leaving,
            _ => Presence::Up(SETTLING_TIME.saturating_sub(wait)),
        };

        let admits_volatile = self.admits(Role::Volatile);
        let peers = self.peers.0.values().filter_map(Peer::current);
        let running = peers.filter(|latest| {
            let can_vote = match latest.report.role {
                Role::Client => false,
                Role::Volatile => admits_volatile || roster.has_vote(latest.machine),
                Role::Durable | Role::Leaving => true,
            };
            let is_swept =
                latest.report.applied_drop >= self.drops.latest || roster.has_vote(latest.machine);
            can_vote && is_swept && !self.is_foreign_stamp(latest.stamp)
        });
        let mut observed = BTreeMap::from_iter(running.map(|latest| {
            let presence = presence(latest.report.role, latest.report.wait);
            observation(latest.as_voter(), presence, latest.report.cannot_copy)
        }));
        observed.extend([observation(
            self.local_voter(),
            presence(self.role(), self.time_to_promotion()),
            self.copying.is_stuck(self.now.monotonic),
        )]);

        let running = Vec::from_iter(observed.keys().copied());
        for machine in roster.machines() {
            observed.entry(machine).or_insert_with(|| Observation {
                presence: self.absence(machine, roster, &running),
                classes: Default::default(),
                has_copied: self.participant.has_copied(machine),
                cannot_copy: false,
            });
        }
        observed
    }

    /// How long a machine has been absent, or whether one of the `running` machines replaces it.
    fn absence(&self, machine: Machine, roster: &Roster, running: &[Machine]) -> Presence {
        if running.iter().any(|other| other.id == machine.id) {
            return Presence::Gone;
        }
        let Some(peer) = self.peers.get(machine.id) else {
            return Presence::Absent(Duration::ZERO);
        };

        // Voters may just have swapped their addresses, so a voter that has moved replaces no machine.
        let address_of = |machine: &Machine| {
            if machine.id == self.id {
                return self.address.as_ref().filter(|_| self.disk.is_new);
            }
            let other = self.peers.get(machine.id)?;
            let is_swapped = other.has_moved && roster.has_vote(*machine);
            Some(&other.contact.as_ref().filter(|_| !is_swapped)?.address)
        };
        let has_its_address = |machine: &Machine| {
            let addresses = peer.contact.as_ref().zip(address_of(machine));
            addresses.is_some_and(|(own, other)| own.address.overlaps(other))
        };
        let is_replaced = peer.reach == Reach::Silent
            && !self.shares_addresses
            && running.iter().any(has_its_address);
        if peer.is_forgotten || is_replaced {
            Presence::Gone
        } else {
            Presence::Absent(self.now.monotonic.since(peer.was_present))
        }
    }
}
