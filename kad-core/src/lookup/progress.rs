//! The progress of a lookup: its results so far, and the responses that are still missing. Reads
//! and writes use it to end before their lookup does.

use alloc::vec::Vec;

use super::shortlist::{Candidate, State};
use super::{Lookup, MIN_LATE_PEERS};
use crate::id::prefix::Prefix;
use crate::network::FaultDomain;
use crate::routing::holders;
use crate::{Address, Contact, Distance, NodeId};

impl<A: Address> Lookup<A> {
    /// The closest peers that have answered, closest first, at most [`LookupConfig::results`].
    pub(crate) fn results(&self) -> impl Iterator<Item = Contact<A>> + '_ {
        self.answered()
            .filter_map(|candidate| self.shortlist.contact(candidate))
    }

    pub(super) fn answered(&self) -> impl Iterator<Item = &Candidate<A>> {
        let answered = self
            .shortlist
            .live()
            .filter(|candidate| candidate.state == State::Answered);
        answered.take(self.config.results)
    }

    /// The known peers that have neither failed nor refused, whether they were asked or not. A late
    /// peer that only slow subnets have named is likely made up, and must not raise a quorum.
    pub(crate) fn candidates(&self) -> impl Iterator<Item = Contact<A>> + '_ {
        let may_exist = |candidate: &&Candidate<A>| {
            candidate.state != State::Late
                || candidate
                    .address()
                    .is_some_and(|&(_, referrers)| !self.shortlist.slow.contains_all(referrers))
        };
        self.shortlist
            .live()
            .filter(may_exist)
            .filter_map(|candidate| self.shortlist.contact(candidate))
    }

    /// The peers that have answered, and those that are not late and need no stranger's word.
    pub(crate) fn known_peers(&self) -> impl Iterator<Item = Contact<A>> + '_ {
        let is_known = |candidate: &&Candidate<A>| match candidate.state {
            State::Answered => true,
            State::Late => false,
            _ => (candidate.address()).is_some_and(|(_, referrers)| referrers.is_empty()),
        };
        let known = self.shortlist.live().filter(is_known);
        known.filter_map(|candidate| self.shortlist.contact(candidate))
    }

    /// The distances of all known peers that have not failed, closest first, whether they were
    /// asked or not.
    pub(crate) fn closest(&self) -> impl Iterator<Item = Distance> + '_ {
        self.shortlist.live().map(|candidate| candidate.distance)
    }

    /// The distance of the first live candidate of each subnet. Further candidates of a subnet come
    /// after all other subnets, so they cannot hide a node.
    pub(crate) fn candidate_subnets(&self) -> impl Iterator<Item = Distance> {
        self.one_for_each_subnet(self.shortlist.live())
    }

    /// Whether another candidate is in the subnet of this candidate, in an open network.
    pub(crate) fn shares_subnet(&self, peer: &Contact<A>) -> bool {
        let subnet = peer
            .subnet()
            .filter(|_| self.config.fault_domain == FaultDomain::Subnet);
        let mut others = self
            .shortlist
            .iter()
            .filter_map(|candidate| self.shortlist.contact(candidate));
        subnet.is_some() && others.any(|other| other.id != peer.id && other.subnet() == subnet)
    }

    /// Whether the results are too few subnets for votes by subnet, so that the ids of one subnet could
    /// be a quorum.
    pub(crate) fn may_be_dominated(&self) -> bool {
        let subnets = self.result_subnets().count();
        subnets < holders::MIN_VOTING_SUBNETS && subnets < self.answered().count()
    }

    /// The distance of the first result of each subnet.
    pub(crate) fn result_subnets(&self) -> impl Iterator<Item = Distance> {
        self.one_for_each_subnet(self.answered())
    }

    /// Outside an open network, each candidate is a subnet of its own.
    fn one_for_each_subnet<'a>(
        &'a self,
        candidates: impl Iterator<Item = &'a Candidate<A>>,
    ) -> impl Iterator<Item = Distance> {
        let mut seen = Vec::new();
        candidates.filter_map(move |candidate| {
            if self.config.fault_domain == FaultDomain::Subnet
                && let Some(subnets) = candidate
                    .address()
                    .and_then(|(address, _)| address.subnets())
            {
                if seen.contains(&subnets.narrow) {
                    return None;
                }
                seen.push(subnets.narrow);
            }
            Some(candidate.distance)
        })
    }

    /// The candidates that have neither failed nor refused, including abandoned candidates.
    pub(super) fn possible_results(&self) -> impl Iterator<Item = &Candidate<A>> {
        let candidates = self.shortlist.iter();
        candidates.filter(|candidate| {
            !matches!(
                candidate.state,
                State::Suspended | State::Refused | State::Failed
            )
        })
    }

    /// The closest peers whose responses are late, and not abandoned.
    pub(crate) fn late_peers(&self) -> impl Iterator<Item = Contact<A>> {
        let closest = self.shortlist.live().take(self.config.results);
        closest
            .filter(|candidate| candidate.state == State::Late)
            .filter_map(|candidate| self.shortlist.contact(candidate))
    }

    /// The part of a region whose holders are known from a lookup of `results` nodes around one of
    /// its keys.
    ///
    /// If the network has grown, the region may have more nodes than expected. If even the farthest
    /// node found is in the region, only the holders of the part up to that node are known. The
    /// last result need not be the farthest: ids next to a key take late turns of their subnet.
    pub(crate) fn known_part(&self, region: Prefix, results: usize) -> Prefix {
        let is_found =
            |candidate: &&Candidate<A>| matches!(candidate.state, State::Answered | State::Late);
        let distances = || {
            self.shortlist
                .live()
                .filter(is_found)
                .take(results)
                .map(|result| result.distance)
        };
        let farthest = distances().max().filter(|_| distances().count() == results);
        match farthest.map(|farthest| farthest.leading_zeros()) {
            Some(in_common) if in_common >= u32::from(region.len()) => {
                let bits = u8::try_from(in_common + 1).unwrap_or(u8::MAX);
                Prefix::new(self.target().to_limbs()[0], bits)
            }
            _ => region,
        }
    }

    /// Whether a peer is one of the k closest that are known and have not failed.
    pub(crate) fn is_among_closest(&self, id: NodeId) -> bool {
        self.closer(id).count() < self.config.results
    }

    /// Whether a node is among the closest, not counting peers whose responses are late.
    pub(crate) fn is_among_closest_in_time(&self, id: NodeId) -> bool {
        let in_time = self
            .closer(id)
            .filter(|candidate| candidate.state != State::Late);
        in_time.count() < self.config.results
    }

    /// The live candidates that come before a peer, or are closer than another node.
    fn closer(&self, id: NodeId) -> impl Iterator<Item = &Candidate<A>> {
        let distance = id.distance(self.target());
        let is_listed = self
            .shortlist
            .get(id)
            .is_some_and(|listed| listed.state == State::Answered);
        self.shortlist.live().take_while(move |candidate| {
            if is_listed {
                candidate.distance != distance
            } else {
                candidate.distance < distance
            }
        })
    }

    /// Whether a node with this id is likely one of the results, by the estimated size of the
    /// network.
    pub(crate) fn is_within_result_radius(&self, id: NodeId) -> bool {
        id.distance(self.target()) <= self.config.result_radius
    }

    /// Whether the candidates are enough to fill the results. Only then can a Sybil cluster displace
    /// other nodes.
    pub(crate) fn may_hide_nodes(&self) -> bool {
        self.shortlist.iter().len() >= self.config.results
    }

    /// Whether the lookup has `count` candidates that are neither late nor out, if it does without
    /// this peer.
    pub(crate) fn can_replace(&self, peer: NodeId, count: usize) -> bool {
        let distance = peer.distance(self.target());
        let punctual = self
            .shortlist
            .live()
            .filter(|candidate| candidate.state != State::Late && candidate.distance != distance);
        let Some(peer) = self.contact(peer) else {
            return punctual.count() >= count;
        };

        let others =
            Vec::from_iter(punctual.filter_map(|candidate| self.shortlist.contact(candidate)));
        holders::can_replace(&peer, others.iter(), count, self.config.fault_domain)
    }

    /// Whether the peer has answered.
    pub(crate) fn has_answered(&self, id: NodeId) -> bool {
        self.shortlist.get(id).map(|candidate| candidate.state) == Some(State::Answered)
    }

    /// Whether responses return no closer nodes any more, so that the closest known ones are likely
    /// the closest of all.
    pub(crate) fn has_converged(&self) -> bool {
        self.paths
            .iter()
            .all(|path| path.idle >= self.config.parallelism)
    }

    /// The number of requests to the closest candidates that are in flight, and not late.
    pub(crate) fn pending_among_closest(&self) -> usize {
        let closest = self.shortlist.live().take(self.config.results);
        closest
            .filter(|candidate| candidate.state == State::Waiting)
            .count()
    }

    /// The peers without an answer among the `count` closest. Beyond the results, only peers near
    /// the target count.
    fn unanswered(&self, count: usize) -> impl Iterator<Item = &Candidate<A>> {
        let count = self.near_target(count).max(self.config.results);
        let closest = self.possible_results().take(count);
        closest.filter(|candidate| candidate.state != State::Answered)
    }

    /// The number of subnets that have an [unanswered](Self::unanswered) peer.
    pub(crate) fn unanswered_subnets(&self, count: usize) -> usize {
        self.one_for_each_subnet(self.unanswered(count)).count()
    }

    /// Whether each of the closest peers has answered or is late, and the results need no further
    /// paths. Only slow or dead peers can then change the results.
    pub(crate) fn is_settled(&self) -> bool {
        let is_answered_or_late = |candidate: &Candidate<A>| {
            matches!(
                candidate.state,
                State::Answered | State::Late | State::Abandoned
            )
        };
        self.possible_results()
            .take(self.config.results)
            .all(is_answered_or_late)
            && self.has_plausible_results()
    }

    /// Whether the results are at least as many as the closest peers without an answer. This node
    /// is then not the cause of the missing responses.
    pub(crate) fn has_mostly_answers(&self) -> bool {
        self.unanswered(self.config.results).count() <= self.answered().count()
    }

    /// Whether at least as many peers have answered as are late. Fewer than four late peers do not
    /// count.
    pub(crate) fn is_mostly_answered(&self) -> bool {
        let late = self.shortlist.count(&[State::Late, State::Abandoned]);
        late < MIN_LATE_PEERS || late <= self.shortlist.count(&[State::Answered])
    }

    /// Whether a peer has answered and all missing responses are late: further results could only
    /// come from peers that are slow or dead.
    pub(crate) fn waits_only_for_late_peers(&self) -> bool {
        self.paths.iter().all(|path| path.pending == 0) && self.results().next().is_some()
    }

    /// Whether the response of one of the closest is overdue and may still come.
    pub(crate) fn is_response_overdue(&self) -> bool {
        let mut closest = self.possible_results().take(self.config.results);
        closest.any(|candidate| candidate.state == State::Abandoned)
    }
}
