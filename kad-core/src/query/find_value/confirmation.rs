//! Which answers count for the quorum of a read.
//!
//! A read asks for ever weaker evidence. It ends early with a quorum of holders that have sent
//! records. Otherwise it asks the k closest nodes, and ends with a quorum of reliable answers.
//! Otherwise it asks the next nodes, and only then counts the answers of full and of joining nodes.

use super::{FindValueTask, peer_id};
use crate::lookup::Lookup;
use crate::protocol::message::Coverage;
use crate::quorum::{Reason, Shortfall, Tally, Vote};
use crate::{Address, NodeId, Read};

/// The answers that a tally accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Evidence {
    /// Reliable answers with records.
    Records,
    /// Answers of nodes that have no reason to lack a record.
    Reliable,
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
        let is_safe = !tally.may_be_dominated() || self.policy.quorum == Some(1);
        is_safe && tally.check_read(self.policy.quorum).is_ok()
    }

    pub(super) fn has_reliable_quorum(&self, lookup: &Lookup<A>) -> bool {
        let tally = self.tally(lookup, Evidence::Reliable);
        tally.check_read(self.policy.quorum).is_ok()
    }

    /// Why the read would not be confirmed if it ended now.
    pub(super) fn shortfall(&self, lookup: &Lookup<A>) -> Option<Shortfall> {
        let tally = self.tally(lookup, Evidence::Any);
        tally.check_read(self.policy.quorum).err()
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
            1 => self.policy.kind.is_trusted() || tally.check_read(self.policy.quorum).is_err(),
            _ => true,
        }
    }

    fn tally(&self, lookup: &Lookup<A>, evidence: Evidence) -> Tally {
        let has_ended = evidence != Evidence::Records;
        // Writes reach the closest nodes, so only these reliably have the newest version. The
        // lookups of the Sybil defence have other targets.
        let is_near = |id| lookup.is_among_closest(id) || has_ended && self.defence.is_probing();

        let mut poll = self.voters.poll(self.request.key, lookup.candidates());
        for (peer, coverage) in self.answers.values() {
            match self.vote(Some(peer.id), *coverage, evidence) {
                Vote::Yes if !is_near(peer.id) => {}
                vote => poll.cast(peer, vote),
            }
        }
        poll.local = self.policy.holder_id.map(|id| match self.local_answer {
            Some(coverage) if has_ended || is_near(id) => self.vote(None, coverage, evidence),
            Some(_) => Vote::Pending,
            None => Vote::No(Reason::Failing),
        });
        poll.tally(self.request.kind, self.policy.k, has_ended)
    }

    /// The vote of a node that has answered; `None` is this node.
    fn vote(&self, node: Option<NodeId>, coverage: Coverage, evidence: Evidence) -> Vote {
        let is_list = self.request.kind.has_subkeys();
        let has_records = self.holders.iter().any(|holder| peer_id(holder) == node);
        let is_reliable = match coverage {
            Coverage::StoresNothing => return Vote::No(Reason::StoresNothing),
            Coverage::UnknownKind => return Vote::No(Reason::UnknownKind),
            Coverage::Postponed if !is_list => return Vote::No(Reason::Undecided),
            // The result of a list says that it is not complete.
            Coverage::Partial | Coverage::Postponed => is_list,
            Coverage::Joining => has_records && !is_list,
            Coverage::Full => true,
        };

        let needs_pages = self.read == Read::Quorum && self.unfinished.contains(&node);
        let counts = match evidence {
            Evidence::Records => is_reliable && has_records && !needs_pages,
            Evidence::Reliable => is_reliable,
            Evidence::Any => true,
        };
        if counts { Vote::Yes } else { Vote::Pending }
    }
}
