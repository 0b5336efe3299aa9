//! What the verdicts on one record amount to: when its write returns, stops waiting, or has failed.
//!
//! A single write and a bulk write differ only in how they find the holders. Both ask these functions.

use super::Replicas;
use crate::lookup::Lookup;
use crate::quorum::{Decision, Goal, Poll, Tally, Vote, Voters, Wait, WriteGoal, decide};
use crate::{Address, NodeId};

/// What the application expects of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct WriteOptions {
    /// Whether the record becomes a lease.
    pub(crate) republish: bool,
    /// When the application gets its result.
    pub(crate) goal: WriteGoal,
    /// The caller's explicit quorum. Separate from `goal`, because [`Wait::All`] carries no number.
    pub(crate) quorum: Option<usize>,
}

impl WriteOptions {
    /// An unconditional write that waits for all holders.
    pub(crate) const fn to_all(republish: bool) -> Self {
        Self {
            republish,
            goal: WriteGoal::new(Wait::All),
            quorum: None,
        }
    }

    pub(crate) const fn waits_for_all(self) -> bool {
        matches!(self.goal.wait, Wait::All)
    }
}

impl<A: Address> Replicas<A> {
    /// Whether the write returns to the application now. An acknowledgement of a peer counts only if
    /// `is_holder` accepts the peer.
    pub(crate) fn decide(
        &self,
        voters: &Voters,
        lookup: &Lookup<A>,
        is_holder: impl Fn(NodeId) -> bool,
    ) -> Decision {
        let poll = self.poll(voters, Some(lookup), is_holder);
        let tally = poll.tally(self.kind, self.target, false);
        decide(&tally, Goal::Return(self.options.goal))
    }

    /// Whether the write can stop waiting for slow holders: a majority has acknowledged it, and any
    /// explicit quorum. With `counts_local`, assumes that the outstanding local write succeeds.
    pub(crate) fn has_majority(
        &self,
        voters: &Voters,
        lookup: &Lookup<A>,
        counts_local: bool,
    ) -> bool {
        let mut poll = self.poll(voters, Some(lookup), |_| true);
        if counts_local {
            poll.local = Some(Vote::Yes);
        }
        let tally = poll.tally(self.kind, self.target, true);
        let replicas = self.options.quorum;
        decide(&tally, Goal::Majority { replicas }).is_met()
    }

    /// Whether the write would fail if it ended now.
    pub(crate) fn misses_quorum(&self, voters: &Voters, lookup: &Lookup<A>) -> bool {
        let count = self.tally(voters, Some(lookup), true).replica_count();
        count.check(self.options.quorum).is_err()
    }

    #[cfg(feature = "tracing")]
    pub(crate) fn summarize(
        &self,
        voters: &Voters,
        lookup: &Lookup<A>,
        has_ended: bool,
    ) -> crate::quorum::Summary {
        self.tally(voters, Some(lookup), has_ended)
            .summarize_write(self.options.quorum)
    }

    /// Counts all verdicts.
    pub(crate) fn tally(
        &self,
        voters: &Voters,
        lookup: Option<&Lookup<A>>,
        has_ended: bool,
    ) -> Tally {
        self.poll(voters, lookup, |_| true)
            .tally(self.kind, self.target, has_ended)
    }

    fn poll<'a>(
        &self,
        voters: &'a Voters,
        lookup: Option<&Lookup<A>>,
        is_holder: impl Fn(NodeId) -> bool,
    ) -> Poll<'a> {
        let candidates = lookup.into_iter().flat_map(Lookup::candidates);
        let mut poll = voters.poll(self.key, candidates);
        for (node, verdict) in self.verdicts() {
            if !verdict.is_acknowledgement() || is_holder(node.id) {
                poll.cast(node, verdict.into());
            }
        }

        if self.is_storing {
            let verdict = self.local_verdict.filter(|_| self.is_local_holder);
            poll.local = Some(verdict.map_or(Vote::Pending, Vote::from));
        }
        poll
    }
}
