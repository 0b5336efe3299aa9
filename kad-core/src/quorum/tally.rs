//! Counts the votes on one read or write.
//!
//! A query tracks the nodes that count for its quorum in [`Voters`]. To check its progress, it
//! opens a [`Poll`], casts the votes received so far, and turns the poll into a [`Tally`]. This is
//! the only place that reduces the nodes of a subnet to one vote.

#[cfg(feature = "tracing")]
pub(super) mod summary;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use super::{Cause, NamedVoters, Quorums, Reason, ReplicaCount};
use crate::limits::source::Source;
use crate::network::NetworkPolicy;
use crate::routing::holders::{self, MIN_VOTING_SUBNETS};
use crate::{Address, Contact, Distance, Key, Kind, NodeId, Verdict};

/// The maximum number of peers that a query remembers, well above the number of lookup candidates.
/// Any additional peer counts only while it is a candidate.
const MAX_PEERS: usize = 512;

/// The reasons of nodes that have not answered.
const SILENCE: [Reason; 3] = [Reason::Unreachable, Reason::NotJoined, Reason::PeersLost];

/// What one node contributes to a quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Vote {
    Yes,
    /// The node has not answered yet, was not asked, or is not among the closest nodes.
    Pending,
    No(Reason),
}

impl Vote {
    /// Whether the node is not one of the storing nodes for this kind of record.
    const fn abstains(self) -> bool {
        matches!(self, Self::No(Reason::StoresNothing | Reason::UnknownKind))
    }

    /// The priority of this vote within its subnet. The lowest rank wins, and ties go to the node
    /// closest to the key. Writers and readers therefore rely on the same node in each subnet,
    /// unless that node is absent or refuses.
    const fn rank(self, has_ended: bool) -> u8 {
        match self {
            Self::Yes | Self::No(Reason::NewerVersion | Reason::RateLimited) => 0,
            Self::Pending if !has_ended => 0,
            Self::No(_) if !self.abstains() => 1,
            Self::No(_) => 2,
            Self::Pending => 3,
        }
    }
}

impl From<Verdict> for Vote {
    fn from(verdict: Verdict) -> Self {
        Reason::of(verdict).map_or(Self::Yes, Self::No)
    }
}

/// The nodes that count for a query: the contacts near its key when it began, and the peers that
/// have answered since. No node is ever removed, so failures do not lower the quorum.
#[derive(Debug, Clone)]
pub(crate) struct Voters {
    network: NetworkPolicy,
    k: usize,
    peers: BTreeMap<NodeId, (Source, Vote)>,
    /// Up to [`MIN_VOTING_SUBNETS`] subnets of peers that did not answer. These peers may not
    /// exist, so they don't vote, but their subnets count when deciding whether to vote by subnet.
    silent_subnets: BTreeSet<Source>,
    /// The number of storing nodes that the peers of a client report in a private network.
    pub(crate) reported_size: usize,
    /// The reason to believe that other storing nodes exist, even if none of `peers` stores
    /// records.
    pub(crate) absence: Option<Reason>,
    /// The silent bootstrap nodes for which a new node still waits.
    pub(crate) awaited: usize,
    /// The voters in a cluster, where no other node counts.
    pub(crate) named: Option<NamedVoters>,
}

impl Voters {
    pub(crate) const fn new(network: NetworkPolicy, k: usize) -> Self {
        Self {
            network,
            k,
            peers: BTreeMap::new(),
            silent_subnets: BTreeSet::new(),
            reported_size: 0,
            absence: None,
            awaited: 0,
            named: None,
        }
    }

    /// Sets the vote of a peer that is known to exist.
    pub(crate) fn insert<A: Address>(&mut self, peer: &Contact<A>, vote: Vote) {
        if self.peers.len() < MAX_PEERS || self.peers.contains_key(&peer.id) {
            self.peers.insert(peer.id, (Source::of(peer), vote));
        }
    }

    /// Records a failed request. A peer known only from referrals may not exist, so it is ignored.
    pub(crate) fn on_failure(&mut self, id: NodeId, reason: Reason) {
        if let Some((_, vote)) = self.peers.get_mut(&id) {
            *vote = Vote::No(reason);
        }
    }

    /// A peer at this address has not answered in time, in this query or shortly before.
    pub(crate) fn on_silence<A: Address>(&mut self, address: &A) {
        if self.network.counts_subnets() && self.silent_subnets.len() < MIN_VOTING_SUBNETS {
            self.silent_subnets.extend(Source::of_subnet(address));
        }
    }

    /// The number of subnets of the peers.
    pub(crate) fn subnets(&self) -> usize {
        BTreeSet::from_iter(self.peers.values().map(|&(subnet, _)| subnet)).len()
    }

    /// Opens a poll for a key. Lookup candidates count as pending voters until they fail, so that a
    /// node with few contacts does not underestimate the size of the network.
    pub(crate) fn poll<A: Address>(
        &self,
        key: Key,
        candidates: impl IntoIterator<Item = Contact<A>>,
    ) -> Poll<'_> {
        let candidates = candidates
            .into_iter()
            .map(|peer| (peer.id, (Source::of(&peer), Vote::Pending)));
        let mut peers = BTreeMap::new();
        for (id, ballot) in candidates.chain(self.peers.iter().map(|(&id, &known)| (id, known))) {
            peers.insert(id.distance(key), ballot);
        }

        Poll {
            voters: self,
            key,
            peers,
            local: None,
        }
    }
}

/// The votes on one key, while they are collected.
pub(crate) struct Poll<'a> {
    voters: &'a Voters,
    key: Key,
    peers: BTreeMap<Distance, (Source, Vote)>,
    /// The vote of this node, if it stores records for others.
    pub(crate) local: Option<Vote>,
}

impl Poll<'_> {
    pub(crate) fn cast<A: Address>(&mut self, peer: &Contact<A>, vote: Vote) {
        let distance = peer.id.distance(self.key);
        self.peers.insert(distance, (Source::of(peer), vote));
    }

    /// Counts the votes on a record that has `configured` replicas in a large network.
    pub(crate) fn tally(self, kind: Kind, configured: usize, has_ended: bool) -> Tally {
        if let Some(named) = &self.voters.named {
            return self.tally_of_cluster(named, kind, configured, has_ended);
        }

        // `nodes` has one entry per node and is used for reporting. `votes`, which decides the
        // quorum, has one entry per subnet if there are enough subnets.
        let voters = self.voters;
        let is_open = voters.network.counts_subnets();
        let mut nodes: Vec<Vote> = self.peers.values().map(|&(_, vote)| vote).collect();
        let subnets = if is_open {
            self.one_for_each_subnet(has_ended)
        } else {
            nodes.clone()
        };
        let has_shared_subnets = subnets.len() < nodes.len();

        // Silent subnets count towards the threshold for voting by subnet. Otherwise a subnet could
        // get one vote per node just by answering faster than the other subnets.
        let silent = if has_shared_subnets {
            self.further_silent_subnets()
        } else {
            0
        };
        let counts_subnets =
            is_open && subnets.len() + silent + self.local.iter().len() >= MIN_VOTING_SUBNETS;
        let mut votes = if counts_subnets {
            subnets
        } else {
            nodes.clone()
        };

        // A lookup asks at most 2 k storing nodes. Once that many are known, the record may be on
        // nodes that the lookup does not reach, so the network counts as large.
        let non_storing = count(&votes, Vote::No(Reason::StoresNothing));
        let is_exhaustive = votes.len() - non_storing < holders::reach(voters.k);

        // These properties describe the peers only, so compute them before adding the local vote.
        let mut answers = nodes.iter().filter(|&&vote| vote != Vote::Pending);
        let first_answer = answers.next();
        let are_peers_unanimous = answers.all(|vote| Some(vote) == first_answer);
        let has_storing_peer = nodes
            .iter()
            .any(|&vote| vote != Vote::No(Reason::StoresNothing));
        nodes.extend(self.local);
        votes.extend(self.local);

        // Add negative votes for nodes that the query has not seen, so that a partition does not
        // lower N: one for each node that peers have reported, or one for the rest of the network if this
        // node is cut off.
        let present = nodes.len() - count(&nodes, Vote::No(Reason::StoresNothing));
        let mut absent = alloc::vec![
            Vote::No(Reason::Unreachable);
            voters.reported_size.saturating_sub(present)
        ];
        if !has_storing_peer && absent.is_empty() {
            absent.extend(voters.absence.map(Vote::No));
        }

        // If only one subnet is present while others are silent, it must not be a quorum by itself.
        let present_votes = votes.iter().filter(|vote| !vote.abstains()).count();
        if counts_subnets && silent > 0 && has_storing_peer && present_votes == 1 {
            absent.push(Vote::No(Reason::Unreachable));
        }

        if is_exhaustive {
            nodes.extend(&absent);
            votes.extend(&absent);
        }

        // Count the storing voters, from which N is derived.
        let mut storing = votes.iter().filter(|vote| !vote.abstains()).count();
        if !is_exhaustive {
            storing = usize::MAX;
        } else if has_storing_peer && self.local.is_some() {
            // The local store is not a quorum, even if no peer knows this kind of record.
            storing = storing.max(2);
        }

        Tally {
            kind,
            configured,
            storing,
            has_ended,
            counts_subnets,
            has_shared_subnets,
            are_peers_unanimous,
            needs_all: false,
            uncounted: 0,
            nodes,
            votes,
            #[cfg(feature = "tracing")]
            key: self.key,
            #[cfg(feature = "tracing")]
            peers: self.peers,
            #[cfg(feature = "tracing")]
            local: self.local,
        }
    }

    /// Counts the votes of the holders that a roster names.
    fn tally_of_cluster(
        self,
        named: &NamedVoters,
        kind: Kind,
        configured: usize,
        has_ended: bool,
    ) -> Tally {
        let tally = named
            .electorate
            .tally(self.key, kind, configured, |machine| {
                let vote = if machine.id == named.local {
                    self.local
                } else {
                    let peer = self.peers.get(&machine.id.distance(self.key));
                    peer.map(|&(_, vote)| vote)
                };
                named.vote_of(machine, vote.unwrap_or(Vote::No(Reason::Unreachable)))
            });

        let of_peers = self.peers.values().map(|&(_, vote)| vote);
        let mut answers = of_peers.clone().filter(|&vote| vote != Vote::Pending);
        let first_answer = answers.next();
        let acknowledgements = of_peers.chain(self.local).filter(|&vote| vote == Vote::Yes);
        Tally {
            has_ended,
            are_peers_unanimous: answers.all(|vote| Some(vote) == first_answer),
            uncounted: acknowledgements.count() - tally.votes(Vote::Yes),
            #[cfg(feature = "tracing")]
            key: self.key,
            #[cfg(feature = "tracing")]
            peers: self.peers,
            #[cfg(feature = "tracing")]
            local: self.local,
            ..tally
        }
    }

    /// The number of silent subnets that have no voter.
    fn further_silent_subnets(&self) -> usize {
        let has_voter = |silent| self.peers.values().any(|(subnet, _)| subnet == silent);
        self.voters
            .silent_subnets
            .iter()
            .filter(|&silent| !has_voter(silent))
            .count()
    }

    /// Picks the vote of each subnet by [`Vote::rank`]. `peers` is ordered by distance, so the
    /// closest node wins a tie.
    fn one_for_each_subnet(&self, has_ended: bool) -> Vec<Vote> {
        let mut subnets = BTreeMap::new();
        for &(subnet, vote) in self.peers.values() {
            let chosen: &mut Vote = subnets.entry(subnet).or_insert(vote);
            if vote.rank(has_ended) < chosen.rank(has_ended) {
                *chosen = vote;
            }
        }
        subnets.into_values().collect()
    }
}

fn count(votes: &[Vote], wanted: Vote) -> usize {
    votes.iter().filter(|&&vote| vote == wanted).count()
}

/// The counted votes on one read or write.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the facts are independent")]
pub(crate) struct Tally {
    kind: Kind,
    configured: usize,
    /// The voters that store this kind of record; `usize::MAX` if the lookup cannot reach them all.
    storing: usize,
    has_ended: bool,
    counts_subnets: bool,
    has_shared_subnets: bool,
    are_peers_unanimous: bool,
    /// Whether a read needs the answers of all voters.
    needs_all: bool,
    /// [`ReplicaCount::uncounted`].
    uncounted: usize,
    /// The answer of each node, for reports.
    nodes: Vec<Vote>,
    /// The votes that decide: one for each subnet if `counts_subnets`, else one for each node.
    votes: Vec<Vote>,
    /// The fields of the [`Poll`], with which the log names the nodes that have failed.
    #[cfg(feature = "tracing")]
    key: Key,
    #[cfg(feature = "tracing")]
    peers: BTreeMap<Distance, (Source, Vote)>,
    #[cfg(feature = "tracing")]
    local: Option<Vote>,
}

impl Tally {
    /// Counts one vote for each voter of a cluster that may hold a record.
    pub(super) fn of_voters(kind: Kind, configured: usize, votes: Vec<Vote>) -> Self {
        Self {
            kind,
            configured,
            needs_all: false,
            uncounted: 0,
            storing: votes.len(),
            has_ended: false,
            counts_subnets: false,
            has_shared_subnets: false,
            are_peers_unanimous: false,
            nodes: votes.clone(),
            votes,
            #[cfg(feature = "tracing")]
            key: Key::default(),
            #[cfg(feature = "tracing")]
            peers: BTreeMap::new(),
            #[cfg(feature = "tracing")]
            local: None,
        }
    }

    pub(super) fn needing_all_if(self, needs_all: bool) -> Self {
        Self { needs_all, ..self }
    }

    /// The votes beyond the write quorum; negative if that is not met.
    pub(super) fn margin(&self) -> isize {
        self.votes(Vote::Yes).cast_signed() - self.quorums().write.cast_signed()
    }

    /// The number of votes with this value.
    pub(crate) fn votes(&self, vote: Vote) -> usize {
        count(&self.votes, vote)
    }

    /// The number of voters that have failed to answer.
    pub(super) fn silent_votes(&self) -> usize {
        let counts = SILENCE.map(|reason| self.votes(Vote::No(reason)));
        counts.into_iter().sum()
    }

    /// The number of nodes that have acknowledged a write, whether or not each has a vote.
    pub(super) fn acknowledgements(&self) -> usize {
        count(&self.nodes, Vote::Yes) + self.uncounted
    }

    pub(crate) fn quorums(&self) -> Quorums {
        if self.needs_all {
            return Quorums::of_all(self.storing);
        }
        let quorums = Quorums::new(self.storing.min(self.configured).max(1));
        if self.counts_subnets && self.kind != Kind::Immutable {
            quorums.with_second_overlap()
        } else {
            quorums
        }
    }

    /// Whether a single subnet of an open network has several votes, and so may be a quorum.
    pub(crate) const fn may_be_dominated(&self) -> bool {
        self.has_shared_subnets && !self.counts_subnets
    }

    /// Summarizes the votes for the application.
    pub(crate) fn replica_count(&self) -> ReplicaCount {
        let nodes = |reasons: &[Reason]| -> usize {
            let counts = reasons
                .iter()
                .map(|&reason| count(&self.nodes, Vote::No(reason)));
            counts.sum()
        };
        let full = nodes(&[Reason::Full]);
        let key_full = nodes(&[Reason::KeyFull]);
        let failing = nodes(&[
            Reason::Failing,
            Reason::Postponed,
            Reason::CannotVote,
            Reason::Joining,
        ]);
        let refusing = nodes(&[
            Reason::NewerVersion,
            Reason::RateLimited,
            Reason::TtlTooLong,
            Reason::Clock,
            Reason::NotACluster,
            Reason::Invalid,
            Reason::Denied,
            Reason::NotAdmitted,
        ]);
        let silent = nodes(&SILENCE);

        // There can be more voters than replicas, so report pending and unreachable nodes only up
        // to the number of missing replicas.
        let quorums = self.quorums();
        let counted = self.votes(Vote::Yes);
        let missing = quorums.holders.saturating_sub(counted);
        let pending = if self.has_ended {
            0
        } else {
            self.votes(Vote::Pending).min(missing)
        };

        ReplicaCount {
            replicas: count(&self.nodes, Vote::Yes),
            subnets: self.counts_subnets.then_some(counted),
            configured: self.configured,
            replication_factor: quorums.holders,
            pending: saturate(pending),
            full: saturate(full),
            key_full: saturate(key_full),
            failing: saturate(failing),
            refusing: saturate(refusing),
            unreachable: saturate(silent.min(missing - pending)),
            cause: self.cause(),
            uncounted: saturate(self.uncounted),
            newer: saturate(self.votes(Vote::No(Reason::NewerVersion))),
        }
    }

    fn cause(&self) -> Option<Cause> {
        let mut frequencies: BTreeMap<Reason, usize> = BTreeMap::new();
        for vote in &self.votes {
            if let Vote::No(reason) = *vote {
                *frequencies.entry(reason).or_default() += 1;
            }
        }

        // Abstentions that have lowered N are reported only if there is no other reason. Ties go to
        // the reason declared first, which is the most specific; `rev` is needed because
        // `max_by_key` returns the last maximum.
        let weight = |&(reason, frequency): &(Reason, usize)| {
            let has_lowered = Vote::No(reason).abstains() && self.storing != usize::MAX;
            (!has_lowered, frequency)
        };
        let (reason, _) = frequencies.into_iter().rev().max_by_key(weight)?;

        Some(Cause {
            reason,
            nodes: saturate(count(&self.nodes, Vote::No(reason))),
            kind: self.kind,
            is_unanimous: self.are_peers_unanimous,
        })
    }
}

fn saturate(count: usize) -> u16 {
    u16::try_from(count).unwrap_or(u16::MAX)
}

#[cfg(test)]
mod tests;
