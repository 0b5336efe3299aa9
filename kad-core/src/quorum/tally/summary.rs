//! A tally as the log shows it.

use alloc::vec::Vec;

use super::{Reason, Tally, Vote};
use crate::{Key, NodeId};

/// The quorum of one read or write, and the nodes that have not contributed to it.
#[derive(Debug)]
pub(crate) struct Summary {
    pub(crate) is_write: bool,
    /// N.
    pub(crate) replication_factor: usize,
    /// W or R, or the quorum that the caller has set.
    pub(crate) quorum: usize,
    pub(crate) votes: usize,
    /// The nodes that have failed or refused, closest first; `None` is this node.
    pub(crate) missing: Vec<(Option<NodeId>, Reason)>,
}

impl Summary {
    /// The votes beyond the quorum; negative if the quorum is not met.
    pub(crate) const fn margin(&self) -> isize {
        self.votes.cast_signed() - self.quorum.cast_signed()
    }
}

impl Tally {
    pub(crate) fn summarize_write(&self, quorum: Option<usize>) -> Summary {
        Summary {
            is_write: true,
            ..self.summarize_read(Some(quorum.unwrap_or_else(|| self.quorums().write)))
        }
    }

    pub(crate) fn summarize_read(&self, quorum: Option<usize>) -> Summary {
        let peers = self.peers.iter().map(|(distance, &(_, vote))| {
            // XOR is its own inverse.
            let id = self.key.distance(Key::from_limbs(distance.to_limbs()));
            (Some(NodeId::from_limbs(id.to_limbs())), vote)
        });
        let nodes = self.local.map(|vote| (None, vote)).into_iter().chain(peers);
        let missing = nodes.filter_map(|(node, vote)| match vote {
            Vote::No(reason) => Some((node, reason)),
            Vote::Yes | Vote::Pending => None,
        });

        Summary {
            is_write: false,
            replication_factor: self.quorums().holders,
            quorum: quorum.unwrap_or_else(|| self.quorums().read),
            votes: self.votes(Vote::Yes),
            missing: missing.collect(),
        }
    }
}
