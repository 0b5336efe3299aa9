//! The holders of a record in a cluster, and whose answers count as their votes.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use super::voter_set::{Machine, VoterSet};
use super::{Reason, Tally, Vote};
use crate::protocol::stamp::{Responder, Stamp};
use crate::record::Slot;
use crate::routing::holders::reach;
use crate::{Key, Kind, NodeId, Record, UnixTime};

/// The voters that one roster names for reads, or for writes.
#[derive(Debug, Clone)]
pub(crate) struct Electorate {
    /// An operation needs a quorum in each set. There are two sets during a change of voters, and
    /// none before a node has a roster.
    pub(crate) sets: Vec<VoterSet>,
    /// The holders of a record.
    pub(crate) k: usize,
    /// Whether each voter has to answer, because a record may be at only one of them.
    pub(crate) needs_all: bool,
}

impl Electorate {
    /// The node ids of all voters.
    pub(crate) fn ids(&self) -> BTreeSet<NodeId> {
        let machines = self.sets.iter().flat_map(VoterSet::machines);
        machines.map(|machine| machine.id).collect()
    }

    /// The nodes whose votes count for a record.
    ///
    /// An immutable value proves itself, so its quorums need not overlap. Any voter may hold it, and
    /// the next voter replaces a full holder.
    pub(crate) fn holders(&self, key: Key, kind: Kind) -> BTreeSet<NodeId> {
        if kind == Kind::Immutable {
            return self.ids();
        }
        let holders = self.replica_sets(key, kind).flatten();
        holders.map(|machine| machine.id).collect()
    }

    /// The nodes that a write of these records asks. An immutable value goes to no more than the 2 k
    /// closest voters.
    pub(crate) fn holders_of_all(&self, slots: impl Iterator<Item = Slot>) -> BTreeSet<NodeId> {
        let voters = self.ids();
        if voters.len() <= self.k {
            return voters;
        }

        let mut holders = BTreeSet::new();
        for Slot { key, kind, .. } in slots {
            let mut nodes = Vec::from_iter(self.holders(key, kind));
            nodes.sort_unstable_by_key(|id| id.distance(key));
            let count = if kind == Kind::Immutable {
                reach(self.k)
            } else {
                nodes.len()
            };
            holders.extend(nodes.into_iter().take(count));
        }
        if holders.is_empty() { voters } else { holders }
    }

    /// The holders in each set of voters that has the kind of record.
    fn replica_sets(&self, key: Key, kind: Kind) -> impl Iterator<Item = Vec<Machine>> {
        let replicas = if self.needs_all { usize::MAX } else { self.k };
        let sets = self.sets.iter();
        sets.map(move |voters| voters.holders(key, kind.replicas(), replicas))
            .filter(|holders| !holders.is_empty())
    }

    /// Counts the votes on a record that has `configured` replicas in a large cluster. Of two replica
    /// sets, the set that is farther from its quorum decides.
    pub(crate) fn tally(
        &self,
        key: Key,
        kind: Kind,
        configured: usize,
        vote: impl Fn(Machine) -> Vote,
    ) -> Tally {
        let tally = |votes| Tally::of_voters(kind, configured, votes);
        if self.sets.is_empty() {
            return tally(alloc::vec![Vote::No(Reason::NotJoined)]);
        }

        if kind == Kind::Immutable {
            // A node that replaces its former store is in the sets as two machines.
            let mut votes = BTreeMap::new();
            for machine in self.sets.iter().flat_map(VoterSet::machines) {
                let known = votes.entry(machine.id).or_insert(Vote::Pending);
                if *known != Vote::Yes {
                    *known = vote(machine);
                }
            }
            return tally(votes.into_values().collect());
        }

        let tallies = self.replica_sets(key, kind).map(|holders| {
            let tally = tally(holders.into_iter().map(&vote).collect());
            tally.needing_all_if(self.needs_all)
        });
        tallies
            .min_by_key(Tally::margin)
            .unwrap_or_else(|| tally(alloc::vec![Vote::No(Reason::UnknownKind)]))
    }
}

/// The voters of one query in a cluster, and what their responses have said about them.
#[derive(Debug, Clone)]
pub(crate) struct NamedVoters {
    pub(crate) electorate: Electorate,
    /// The roster of `electorate`.
    stamp: Option<Stamp>,
    pub(super) local: NodeId,
    /// The incarnation of this node, while it may vote.
    local_incarnation: Option<u64>,
    /// The incarnation of each voter that has answered; `None` once any of its responses has not counted.
    incarnations: BTreeMap<NodeId, Option<u64>>,
    /// The latest drop of tombstones that this node or any responder has applied.
    latest_drop: UnixTime,
}

impl NamedVoters {
    pub(crate) fn new(
        electorate: Electorate,
        stamp: Option<Stamp>,
        local: NodeId,
        responder: Option<Responder>,
    ) -> Self {
        Self {
            electorate,
            stamp,
            local,
            local_incarnation: incarnation_under(stamp, responder),
            incarnations: BTreeMap::new(),
            latest_drop: responder.map_or_else(UnixTime::default, |local| local.applied_drop),
        }
    }

    pub(crate) const fn has_roster(&self) -> bool {
        self.stamp.is_some()
    }

    pub(crate) fn on_response(&mut self, from: NodeId, responder: Option<Responder>) {
        let incarnation = incarnation_under(self.stamp, responder);
        let known = self.incarnations.entry(from).or_insert(incarnation);
        if *known != incarnation {
            *known = None;
        }
        if let Some(responder) = responder {
            self.latest_drop = self.latest_drop.max(responder.applied_drop);
        }
    }

    /// Whether the answer of a node counts; `None` is this node.
    pub(crate) fn has_vote(&self, node: Option<NodeId>) -> bool {
        let id = node.unwrap_or(self.local);
        let mut machines = self.electorate.sets.iter().flat_map(VoterSet::machines);
        machines.any(|machine| machine.id == id && self.vote_of(machine, Vote::Yes) == Vote::Yes)
    }

    /// Whether a record is older than a drop of tombstones.
    pub(crate) fn predates_drop(&self, record: &Record) -> bool {
        self.latest_drop > UnixTime::default()
            && UnixTime::from_micros(record.version()) <= self.latest_drop
    }

    /// This node has saved other voters, so it no longer votes under the roster of the query.
    pub(crate) const fn on_roster_replaced(&mut self) {
        self.local_incarnation = None;
    }

    /// Whether a peer has a later roster, or is about to be confirmed. Its vote may count soon.
    pub(crate) fn is_provisional(&self) -> bool {
        self.incarnations.values().any(Option::is_none)
    }

    /// The vote of a machine whose node has cast `vote`.
    pub(super) fn vote_of(&self, machine: Machine, vote: Vote) -> Vote {
        let incarnation = if machine.id == self.local {
            self.local_incarnation
        } else {
            self.incarnations.get(&machine.id).copied().flatten()
        };
        if vote == Vote::Yes && incarnation != Some(machine.incarnation) {
            Vote::No(Reason::CannotVote)
        } else {
            vote
        }
    }
}

fn incarnation_under(stamp: Option<Stamp>, responder: Option<Responder>) -> Option<u64> {
    let responder = responder?;
    responder
        .counts_under(stamp?)
        .then_some(responder.incarnation)
}
