//! Which answers count for the quorum of a read.
//!
//! A read asks for ever weaker evidence. It ends early with a quorum of holders that have sent
//! records. Otherwise it asks the k closest nodes, and ends with a quorum of reliable answers.
//! Otherwise it asks the next nodes, and only then counts the answers of full nodes. Those of joining
//! nodes count too, unless the earlier holders are silent.
//!
//! A read does not wait for late nodes if they are too few to hide a successful write.
//!
//! In a cluster, each majority of the holders has each acknowledged write, whatever their coverage.
//!
//! In an open network, a compare-and-swap that its holders have refused must not win because one stranger
//! serves it. So it loses against a version that breaks its condition, if a quorum has that version.

use alloc::vec::Vec;

use super::versions::HolderSet;
use super::{FindValueTask, peer_id};
use crate::lookup::Lookup;
use crate::protocol::message::Coverage;
use crate::quorum::{Decision, Goal, Reason, Shortfall, Tally, Vote, decide};
use crate::routing::holders;
use crate::{Address, Kind, NodeId, Read, Subkey};

/// Requests that a read sends beyond its quorum, so that slow and dead holders rarely delay it.
const SPARE_REQUESTS: usize = 2;

/// The answers that a tally accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Evidence {
    /// Reliable answers with records.
    Records,
    /// Answers of nodes that have no reason to lack a record.
    Reliable,
    /// Answers of all nodes but the newcomers that have no record.
    Earlier,
    /// Answers of all nodes that store this kind of record.
    Any,
}

impl<A: Address> FindValueTask<A> {
    /// Whether the read can end before its lookup.
    pub(super) fn has_quorum_of_holders(&self, lookup: &Lookup<A>) -> bool {
        if self.holders.is_empty() {
            return false;
        }
        let tally = self.tally(lookup, Evidence::Records);
        let answers = self.policy.quorum;
        decide(&tally, Goal::ConfirmEarly { answers }).is_met()
    }

    /// Whether further answers may overrule the newest version. The read that verifies a swap asks all
    /// holders, and has to see each rival that may still prevail.
    pub(super) fn is_disputed(&self) -> bool {
        let may_overrule = !self.policy.network.trusts_peers && self.read != Read::All;
        may_overrule && !self.versions.rivals().is_empty()
    }

    /// Overrules the newest version if a quorum has one of its rivals.
    pub(super) fn settle_dispute(&mut self, lookup: &Lookup<A>) {
        if !self.is_disputed() {
            return;
        }
        let mut rivals = self.versions.rivals().iter();
        if let Some(rival) = rivals.position(|(_, holders)| self.is_quorum(*holders, lookup)) {
            self.versions.overrule(rival);
        }
    }

    fn is_quorum(&self, holders: HolderSet, lookup: &Lookup<A>) -> bool {
        let is_among_them = |node| {
            let mut all = self.holders.iter();
            all.position(|holder| peer_id(holder) == node)
                .is_some_and(|index| holders.contains(index))
        };
        let tally = self.tally_of(lookup, Evidence::Records, is_among_them);
        decide(&tally, Goal::Confirm { answers: None }).is_met()
    }

    /// The last subkey of a page; `None` if the read has no cursor, or has reached the end of the list.
    pub(super) fn end_of_page(&self, lookup: &Lookup<A>) -> Option<Subkey> {
        let cursor = self.cursor.as_ref()?;
        let ends = cursor.ends();
        let is_confirmed = |end: &Option<Subkey>| {
            let tally = self.tally_of(lookup, Evidence::Reliable, |node| cursor.covers(node, *end));
            self.confirm(&tally).is_met()
        };

        let mut candidates = [None]
            .into_iter()
            .chain(ends.iter().rev().copied().map(Some));
        let confirmed = candidates.find(is_confirmed);
        confirmed.unwrap_or_else(|| ends.first().copied())
    }

    /// Whether further answers could make a page longer, because a stranger may have cut it short.
    pub(super) fn is_page_cut_short(&self, lookup: &Lookup<A>) -> bool {
        let Some(cursor) = self
            .cursor
            .as_ref()
            .filter(|_| !self.policy.network.trusts_peers)
        else {
            return false;
        };
        let Some(end) = self.end_of_page(lookup) else {
            return false;
        };
        let has_gone_further = |holder| cursor.covers(peer_id(holder), None);
        cursor.ends().last() > Some(&end) || self.holders.iter().any(has_gone_further)
    }

    /// Whether the requests in flight are likely to complete the quorum.
    pub(super) fn has_asked_enough(&self, lookup: &Lookup<A>) -> bool {
        if self.read != Read::Quorum
            || self.has_overflow()
            || self.is_disputed()
            || self.is_page_cut_short(lookup)
            || self.defence.is_probing()
        {
            return false;
        }
        // A cluster asks all holders concurrently, so that no read waits for a dead minority. A read that
        // has the record needs only confirmations, which prompt voters give.
        let is_of_cluster = self.voters.named.is_some() && self.policy.quorum.is_none();
        if is_of_cluster && (self.prompt_voters.is_empty() || self.holders.is_empty()) {
            return false;
        }
        let spare = if is_of_cluster { 0 } else { SPARE_REQUESTS };
        let pending = lookup.pending_among_closest();
        let claims = self.digests.timely_claims();
        let claims = claims.filter(|&peer| lookup.is_among_closest(peer)).count();

        // This saves the tally for most requests of the first round.
        let quorum = self
            .policy
            .quorum
            .unwrap_or_else(|| self.policy.quorums().read);
        let is_too_few = !is_of_cluster && pending + claims + self.holders.len() < quorum;
        if pending + claims == 0 || is_too_few {
            return false;
        }

        let tally = self.tally(lookup, Evidence::Records);
        let Decision::Failed(shortfall) = self.confirm(&tally) else {
            return false;
        };
        // A read that needs more than its usual quorum has to expect that all other nodes are down.
        if tally.may_be_dominated() || shortfall.needed > quorum.max(1) {
            return false;
        }
        let missing = (shortfall.needed - shortfall.received).saturating_sub(claims);
        missing == 0 || pending >= missing.saturating_add(spare)
    }

    /// Whether nodes that should hold the key have answered, and no node has any record.
    pub(super) fn seems_absent(&self, lookup: &Lookup<A>) -> bool {
        // Most of the k closest nodes lack a chunk, and a large value must not arrive twice.
        let may_look_further = !matches!(self.read, Read::Large | Read::CountReplicas)
            && self.policy.operation.is_some()
            && !self.defence.is_probing();
        if !may_look_further
            || !self.holders.is_empty()
            || self.digests.timely_claims().next().is_some()
        {
            return false;
        }

        // A single node may have missed a write, or may just not be among the closest.
        let near = self
            .answers
            .keys()
            .filter(|&&peer| lookup.is_within_result_radius(peer) && lookup.is_among_closest(peer));
        near.count() > 1
    }

    /// Whether each of the k closest nodes has answered or is late, the answers are a quorum, and
    /// the silent nodes are fewer than the majority that a successful write has reached.
    pub(super) fn can_do_without_late_peers(&self, lookup: &Lookup<A>) -> bool {
        let lacks_records = self.is_partial
            || !self.unfinished.is_empty()
            || self.digests.timely_claims().next().is_some();
        // The writes of immutable values and of announcements do not count late holders, so the
        // quorums need not overlap. Any node may then have the only record.
        let needs_all = match self.read {
            Read::First | Read::Large | Read::All | Read::CountReplicas => true,
            Read::Quorum | Read::Page(_) | Read::AtLeast(_) | Read::Providers(_) => {
                matches!(self.request.kind, Kind::Immutable | Kind::Provider)
                    && self.holders.is_empty()
            }
        };
        if needs_all
            || self.defence.is_probing()
            || lacks_records
            || !lookup.is_settled()
            || !self.is_widened
                && lookup.may_hide_nodes()
                && self.defence.has_clustered_results(lookup)
        {
            return false;
        }

        // If the first k nodes have refused a record, later nodes hold it.
        let k = self.policy.k;
        let reach = if self.holders.is_empty() {
            holders::reach(k)
        } else {
            k
        };
        let silent = lookup.unanswered_subnets(reach) + self.failed.len() + self.digests.claims();

        let tally = self.tally(lookup, Evidence::Reliable);
        let answers = self.policy.quorum;
        decide(&tally, Goal::ConfirmWithout { answers, silent }).is_met()
    }

    pub(super) fn has_reliable_quorum(&self, lookup: &Lookup<A>) -> bool {
        let tally = self.tally(lookup, Evidence::Reliable);
        self.confirm(&tally).is_met()
    }

    /// Why the read would not be confirmed if it ended now.
    pub(super) fn shortfall(&self, lookup: &Lookup<A>) -> Option<Shortfall> {
        let tally = self.final_tally(lookup);
        let shortfall = self.confirm(&tally).shortfall();
        shortfall.or_else(|| decide(&tally, self.goal_for_absent_value()?).shortfall())
    }

    /// What a cluster needs to deny an immutable value, whose holders the roster does not name.
    fn goal_for_absent_value(&self) -> Option<Goal> {
        let named = self.voters.named.as_ref()?;
        if self.request.kind != Kind::Immutable
            || !self.holders.is_empty()
            || self.policy.quorum.is_some()
        {
            return None;
        }

        let mut closest = Vec::from_iter(named.electorate.ids());
        closest.sort_unstable_by_key(|id| id.distance(self.request.key));
        closest.truncate(self.policy.k);
        let has_answered = |&&id: &&NodeId| {
            self.answers.contains_key(&id)
                || self.policy.holder_id == Some(id) && self.local_answer.is_some()
        };
        Some(Goal::ConfirmAbsence {
            closest: closest.len(),
            answered: closest.iter().filter(has_answered).count(),
            replicas: self.policy.chunk_replicas,
        })
    }

    /// The tally with the weakest evidence that may confirm this read.
    fn final_tally(&self, lookup: &Lookup<A>) -> Tally {
        let all = self.tally(lookup, Evidence::Any);
        let mut coverages = self.answers.values().map(|&(_, coverage)| coverage);
        let has_newcomers = self.local_answer == Some(Coverage::Joining)
            || coverages.any(|coverage| coverage == Coverage::Joining);
        if !has_newcomers || !self.confirm(&all).is_met() {
            return all;
        }

        let earlier = self.tally(lookup, Evidence::Earlier);
        let late = lookup.unanswered_subnets(holders::reach(self.policy.k)) + self.voters.awaited;
        if decide(&earlier, Goal::CountNewcomers { late }).is_met() {
            all
        } else {
            earlier
        }
    }

    /// Whether the newest version that was found may be at fewer holders than a quorum.
    pub(super) fn is_spreading(&self, lookup: &Lookup<A>) -> bool {
        let tally = || self.tally(lookup, Evidence::Records);
        !self.versions.is_empty()
            && (self.versions.outdated().next().is_some()
                || !decide(&tally(), Goal::Confirm { answers: None }).is_met())
    }

    fn confirm(&self, tally: &Tally) -> Decision {
        let answers = self.policy.quorum;
        decide(tally, Goal::Confirm { answers })
    }

    #[cfg(feature = "tracing")]
    pub(crate) fn summarize(&self, lookup: &Lookup<A>) -> crate::quorum::Summary {
        self.final_tally(lookup).summarize_read(self.policy.quorum)
    }

    pub(super) fn are_most_joining(&self) -> bool {
        let answers = self.answers.values();
        let joining = answers.filter(|(_, coverage)| *coverage == Coverage::Joining);
        2 * joining.count() > self.answers.len()
    }

    /// Whether the key has a version that the driver cannot validate yet. In an open network, any
    /// stranger can make up such a version, so one vote does not outweigh a quorum.
    pub(super) fn is_undecided(&self, lookup: &Lookup<A>) -> bool {
        if !self.is_partial || self.request.kind.has_subkeys() {
            return false;
        }
        if self.local_answer == Some(Coverage::Postponed) {
            return true;
        }

        let tally = self.tally(lookup, Evidence::Any);
        match tally.votes(Vote::No(Reason::Undecided)) {
            0 => false,
            1 => self.policy.network.trusts_peers || !self.confirm(&tally).is_met(),
            _ => true,
        }
    }

    /// Whether a damaged replica shows that the key has a record. Any stranger can claim one, so in an
    /// open network its answer is only left out of the quorum.
    pub(super) fn is_damaged(&self) -> bool {
        let mut of_peers = self.answers.values().map(|(_, coverage)| *coverage);
        self.local_answer == Some(Coverage::Damaged)
            || self.policy.network.trusts_peers
                && of_peers.any(|coverage| coverage == Coverage::Damaged)
    }

    fn tally(&self, lookup: &Lookup<A>, evidence: Evidence) -> Tally {
        self.tally_of(lookup, evidence, |_| true)
    }

    /// A tally in which only the nodes that `counts` selects can vote yes; `None` is this node.
    fn tally_of(
        &self,
        lookup: &Lookup<A>,
        evidence: Evidence,
        counts: impl Fn(Option<NodeId>) -> bool,
    ) -> Tally {
        let has_ended = evidence != Evidence::Records;
        // Writes reach the closest nodes, so only these reliably have the newest version. The
        // lookups of the Sybil defence have other targets.
        let is_near = |id| lookup.is_among_closest(id) || has_ended && self.defence.is_probing();

        let mut poll = self.voters.poll(self.request.key, lookup.candidates());
        for (peer, coverage) in self.answers.values() {
            match self.vote(Some(peer.id), *coverage, evidence) {
                Vote::Yes if !is_near(peer.id) || !counts(Some(peer.id)) => {}
                vote => poll.cast(peer, vote),
            }
        }
        poll.local = self
            .policy
            .holder_id
            .map(|id| match self.local_vote(id, lookup, evidence) {
                Vote::Yes if !counts(None) => Vote::Pending,
                vote => vote,
            });
        poll.tally(self.request.kind, self.policy.k, has_ended)
    }

    /// The vote of the local store. Its records end a read early only if this node is a holder.
    fn local_vote(&self, id: NodeId, lookup: &Lookup<A>, evidence: Evidence) -> Vote {
        let Some(coverage) = self.local_answer else {
            return Vote::No(Reason::Failing);
        };
        let vote = self.vote(None, coverage, evidence);
        if vote == Vote::Pending || evidence != Evidence::Records {
            return vote;
        }

        let rank = holders::local_rank(
            id,
            lookup.target(),
            lookup.candidates(),
            self.policy.network.fault_domain,
            self.voters.subnets(),
        );
        if rank < self.policy.k {
            vote
        } else {
            Vote::Pending
        }
    }

    /// The vote of a node that has answered; `None` is this node.
    fn vote(&self, node: Option<NodeId>, coverage: Coverage, evidence: Evidence) -> Vote {
        let is_list = self.request.kind.has_subkeys();
        let has_records = self.holders.iter().any(|holder| peer_id(holder) == node);
        let is_reliable = match coverage {
            Coverage::StoresNothing => return Vote::No(Reason::StoresNothing),
            Coverage::UnknownKind => return Vote::No(Reason::UnknownKind),
            // An immutable value has no version that the damage could hide.
            Coverage::Damaged if self.request.kind == Kind::Immutable => false,
            Coverage::Damaged => return Vote::No(Reason::Damaged),
            // Like an invalid record, a record with a wrong date does not void the rest of a list.
            Coverage::WrongClock if is_list && has_records => true,
            // A store has only one version of a record, so the clock has hidden no newer version.
            // The node may also be full or joining, though, which its answer cannot say.
            Coverage::ClockAhead if has_records && !is_list => false,
            Coverage::WrongClock | Coverage::ClockAhead => return Vote::No(Reason::Clock),
            Coverage::Postponed if !is_list => return Vote::No(Reason::Undecided),
            // The result of a list says that it is not complete.
            Coverage::Partial | Coverage::Postponed => is_list,
            Coverage::Joining if self.policy.network.has_roster => true,
            // A joining node accepts any version, also the blind write that this read checks.
            Coverage::Joining if matches!(self.read, Read::AtLeast(_)) => false,
            // A node that has lost its disk may have fetched an old version from a stale holder.
            Coverage::Joining => has_records && !is_list,
            Coverage::Full => true,
        };

        let needs_pages = self.read == Read::Quorum && self.unfinished.contains(&node);
        let counts = match evidence {
            Evidence::Records => is_reliable && has_records && !needs_pages,
            Evidence::Reliable => is_reliable,
            Evidence::Earlier if coverage == Coverage::Joining && !is_reliable && !has_records => {
                return Vote::No(Reason::Joining);
            }
            Evidence::Earlier | Evidence::Any => true,
        };
        if counts { Vote::Yes } else { Vote::Pending }
    }
}
