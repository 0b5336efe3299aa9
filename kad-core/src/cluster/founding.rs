//! The first roster of a cluster.
//!
//! A node adopts the roster of any peer that has one. It founds a cluster only once all its bootstrap
//! nodes have answered without a roster. Otherwise empty machines that start before a machine with the
//! records would found a second cluster, and deny every key.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use super::Cluster;
use super::disk::{ORIGINAL_INCARNATION, original_machine};
use super::exchange::is_status;
use super::peers::{Latest, Peer};
use crate::crypto::{Domain, hash};
use crate::protocol::DeploymentId;
use crate::quorum::{Voter, VoterSet};
use crate::replication::MAX_STORING_NODES;
use crate::roster::{Founding, Participant, Report, Request, Role, Saved};
use crate::{Address, Key, NodeId};

impl<A: Address> Cluster<A> {
    /// Which first roster this node accepts now.
    pub(super) fn founding(&self) -> Founding {
        if self.participant.roster().is_some() || !self.is_candidate() {
            return Founding::Refused;
        }
        if self.participant.machine().incarnation == ORIGINAL_INCARNATION {
            return self.original_ids().map_or(Founding::Refused, |ids| {
                let bytes = Vec::from_iter(ids.iter().flat_map(|id| id.to_bytes()));
                Founding::Listed(Key::from_bytes(hash(Domain::Roster, &[&bytes])).to_limbs()[0])
            });
        }

        // A peer that has not sent its first status may have a roster.
        let may_have_roster = |peer: &Peer<A>| match peer.current() {
            Some(latest) => !is_empty(latest),
            None => peer.is_awaited(),
        };
        let is_ready = self.join.has_ended
            && self.missing_nodes().is_empty()
            && !self.peers.0.values().any(may_have_roster)
            && self.founders().len() >= self.config.founders;
        if is_ready {
            Founding::Empty
        } else {
            Founding::Refused
        }
    }

    /// Whether this node answers a request. It votes on a first roster only together with nodes that
    /// would found the same kind of roster.
    pub(super) fn allows(&self, request: &Request, report: &Report) -> bool {
        if is_status(request) || request.stamp.is_some() {
            return true;
        }
        let founding = self.founding();
        founding != Founding::Refused && founding == report.founding
    }

    pub(super) fn propose_founding(&mut self) {
        let founding = self.founding();
        if founding == Founding::Refused {
            return self.participant.withdraw();
        }
        if !self.may_propose() {
            return;
        }

        let deployment = DeploymentId(self.rng.next_u64());
        let proposed = if founding == Founding::Empty {
            VoterSet::new(self.founders()).map(|voters| self.participant.found(deployment, voters))
        } else {
            // The first change corrects the classes of the other machines.
            let as_voter = |id| Voter {
                machine: original_machine(id),
                ..self.local_voter()
            };
            let ids = self.original_ids().unwrap_or_default();
            VoterSet::new(ids.into_iter().map(as_voter).collect())
                .map(|voters| self.participant.migrate(deployment, voters))
        };
        if proposed.is_some_and(|proposed| proposed.is_ok()) {
            self.on_proposed();
        }
    }

    /// A write at any machine binds all nodes to their cluster.
    pub(super) fn note_writes_of_peers(&mut self) {
        let knows_of_write = |latest: &Latest| {
            let is_machine = latest.stamp.is_some() && latest.report.role != Role::Client;
            is_machine && !latest.report.is_pristine && !self.is_foreign_stamp(latest.stamp)
        };
        let mut messages = self.peers.0.values().flat_map(|peer| &peer.latest);
        if self.is_pristine && self.participant.roster().is_some() && messages.any(knows_of_write) {
            self.is_pristine = false;
        }
    }

    /// Gives up a cluster without any write for the cluster of a peer. Of two such clusters, that with the
    /// smaller id stays. Returns whether this node has yielded.
    pub(super) fn yield_to(&mut self, peer: &Latest) -> bool {
        self.note_writes_of_peers();
        let is_first = peer.stamp.map(|stamp| stamp.deployment) < self.deployment();
        let is_machine = peer.report.role != Role::Client;
        if !self.is_pristine || !is_machine || peer.report.is_pristine && !is_first {
            return false;
        }

        let saved = Saved::new(self.new_machine());
        self.participant = Participant::start(saved, self.config.k, self.rng.next_u64());
        true
    }

    /// The nodes without whose answers this node founds no cluster: its bootstrap nodes, and the storing
    /// nodes of its previous run. `None` is a node whose id is unknown.
    pub(super) fn awaited_nodes(&self) -> Vec<Option<NodeId>> {
        let earlier = self.earlier_nodes.iter().map(|node| Some(node.contact.id));
        let bootstrap = self.join.bootstrap_nodes.iter().copied();
        let mut nodes = Vec::from_iter(bootstrap.chain(earlier));
        nodes.sort_unstable();
        nodes.dedup_by(|one, other| one.is_some() && one == other);
        nodes
    }

    /// The [awaited nodes](Self::awaited_nodes) that have not answered as nodes of a cluster.
    pub(super) fn missing_nodes(&self) -> Vec<Option<NodeId>> {
        let mut nodes = self.awaited_nodes();
        nodes.retain(|id| id.and_then(|id| self.peers.get(id)?.current()).is_none());
        nodes
    }

    /// This machine and the awaited nodes that can vote. If these are too few, or store nothing, all
    /// peers that can vote.
    pub(super) fn founders(&self) -> Vec<Voter> {
        let awaited = self.awaited_nodes();
        let peers = self.peers.0.values().filter_map(Peer::current);
        let voters = peers.filter(|latest| is_empty(latest) && self.admits(latest.report.role));
        let mut founders = Vec::from_iter(voters.map(Latest::as_voter));

        let is_awaited = |voter: &Voter| awaited.contains(&Some(voter.machine.id));
        let listed = founders.iter().filter(|voter| is_awaited(voter)).count();
        if listed + 1 >= self.config.founders && (listed > 0 || awaited.is_empty()) {
            founders.retain(is_awaited);
        }
        founders.push(self.local_voter());
        founders
    }

    /// The machines of a cluster from before there were rosters; `None` if the saved list may lack any.
    fn original_ids(&self) -> Option<BTreeSet<NodeId>> {
        let nodes = &self.earlier_nodes;
        let is_complete = (1..MAX_STORING_NODES).contains(&nodes.len())
            && nodes
                .iter()
                .all(|node| usize::from(node.reported) <= nodes.len());
        let ids = nodes.iter().map(|node| node.contact.id).chain([self.id]);
        is_complete.then(|| ids.collect())
    }
}

/// Whether a peer has neither a roster nor the records of a cluster.
fn is_empty(peer: &Latest) -> bool {
    let has_records =
        peer.machine.incarnation == ORIGINAL_INCARNATION && peer.report.role != Role::Client;
    peer.stamp.is_none() && !has_records
}
