//! The result of a tally, as applications see it.

use core::fmt;

use super::{Cause, Reason, majority};

/// How many replicas of a record a write has stored, and why any are missing.
///
/// It displays as `2 of 3 replicas (1 node is full)`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReplicaCount {
    /// Nodes that have acknowledged the record, which may include this node.
    pub replicas: usize,
    /// The subnets that have acknowledged the record, if [subnets vote](super#one-subnet-one-vote).
    pub subnets: Option<usize>,
    /// The number of replicas that the record would have in a large network.
    pub configured: usize,
    /// N: `configured`, or the number of storing nodes if that is smaller. Full and unreachable
    /// nodes count too. If subnets vote, this is a number of subnets.
    pub replication_factor: usize,
    /// Missing replicas whose nodes have not answered yet. The write continues in the background.
    pub pending: u16,
    /// Nodes that have no space for the record.
    pub full: u16,
    /// Nodes that have reached their limit of subkeys for this key.
    pub key_full: u16,
    /// Nodes whose disk fails, that are overloaded, that cannot validate the record yet, or that
    /// could not fetch it from another holder.
    pub failing: u16,
    /// Nodes that have refused the record for another reason, such as their deny list.
    pub refusing: u16,
    /// Nodes that should have a replica but do not answer.
    pub unreachable: u16,
    /// The most frequent reason for which nodes have no replica.
    pub cause: Option<Cause>,
    /// The votes among `refusing` that report a newer version.
    pub(crate) newer: u16,
    /// Acknowledgements in a cluster that `replicas` leaves out: of nodes that cannot vote, and of the
    /// second replica set during a change of voters.
    pub(crate) uncounted: u16,
}

impl ReplicaCount {
    /// The number that is compared with the [replication factor](Self::replication_factor):
    /// `subnets` if subnets vote, else `replicas`.
    #[must_use]
    pub fn counted(&self) -> usize {
        self.subnets.unwrap_or(self.replicas)
    }

    /// Whether the record has all its replicas, and no refusal has left it with fewer than the
    /// configured replicas.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.counted() >= self.replication_factor && !self.is_degraded()
    }

    /// Whether the record will lack replicas even if all [pending](Self::pending) nodes store it.
    #[must_use]
    pub fn is_degraded(&self) -> bool {
        let pending = usize::from(self.pending);
        // If there are refusals but no cause, the refusing nodes are in subnets whose vote is still
        // pending, so they don't count yet.
        let has_refusals = self.full + self.key_full + self.failing + self.refusing > 0
            && (pending == 0 || self.cause.is_some());
        self.counted() + pending < self.replication_factor
            || has_refusals && self.replicas + pending < self.configured
    }

    /// Checks whether the write has succeeded: it has `quorum` replicas, or by default a majority
    /// of the replication factor.
    ///
    /// # Errors
    /// The missing acknowledgements, and their cause.
    pub fn check(&self, quorum: Option<usize>) -> Result<(), Shortfall> {
        self.check_against(quorum, majority(self.replication_factor))
    }

    /// Checks that `quorum` nodes have acknowledged or, without an explicit quorum, that there are
    /// `default` votes.
    ///
    /// An explicit quorum also needs `min(quorum, default)` votes, so that a single subnet cannot
    /// meet it by running many nodes.
    pub(super) fn check_against(
        &self,
        quorum: Option<usize>,
        default: usize,
    ) -> Result<(), Shortfall> {
        let nodes = quorum.unwrap_or(0);
        let votes = quorum.unwrap_or(default).clamp(1, default);
        let shortfall = |received, needed, counts_subnets| Shortfall {
            received,
            needed,
            counts_subnets,
            is_read: false,
            cause: self.cause,
        };

        // A quorum below the default promises no overlap, so any replica will do.
        let uncounted = usize::from(self.uncounted);
        let spare = if votes < default { uncounted } else { 0 };

        if self.replicas + uncounted < nodes {
            Err(shortfall(self.replicas + uncounted, nodes, false))
        } else if self.counted() + spare < votes {
            let counts_subnets = self.counted() < self.replicas;
            Err(shortfall(self.counted(), votes, counts_subnets))
        } else {
            Ok(())
        }
    }

    /// Lowers the replication factor, for a record that needs no more replicas than `limit`.
    #[must_use]
    pub fn limited_to(mut self, limit: usize) -> Self {
        self.configured = self.configured.min(limit);
        self.replication_factor = self.replication_factor.min(limit);
        self
    }

    /// Counts reports of a newer version as acknowledgements, for a write that a concurrent write
    /// has superseded.
    pub(crate) fn add_newer_versions(&mut self) {
        let newer = core::mem::take(&mut self.newer);
        self.replicas += usize::from(newer);
        self.subnets = self.subnets.map(|subnets| subnets + usize::from(newer));
        self.refusing -= newer;
        self.cause
            .take_if(|cause| cause.reason == Reason::NewerVersion);
    }

    /// Whether the write has missed its majority and some nodes were unreachable.
    pub(crate) fn is_partitioned(&self) -> bool {
        self.unreachable > 0 && self.check(None).is_err()
    }
}

impl fmt::Display for ReplicaCount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let replicas = self.replicas;
        let wanted = self.replication_factor;
        let counted = self.counted();
        let plural = |count| if count == 1 { "" } else { "s" };

        if counted >= wanted {
            write!(f, "{replicas} replica{}", plural(replicas))?;
        } else if counted == replicas {
            write!(f, "{replicas} of {wanted} replica{}", plural(wanted))?;
        } else {
            let s = plural(replicas);
            write!(f, "{replicas} replica{s} in {counted} of {wanted} subnets")?;
        }

        match self.cause {
            Some(cause) if self.is_degraded() && self.pending > 0 => {
                write!(f, " ({} pending, {cause})", self.pending)
            }
            Some(cause) if self.is_degraded() => write!(f, " ({cause})"),
            _ if self.pending > 0 => write!(f, " ({} pending)", self.pending),
            _ => Ok(()),
        }
    }
}

/// A quorum that was not met.
///
/// It displays as `quorum not met: 1 of 3 acknowledgements (3 nodes are full)`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Shortfall {
    /// The acknowledgements of a write, or the answers to a read.
    pub received: usize,
    /// The quorum.
    pub needed: usize,
    /// Whether several nodes of one subnet have counted as one.
    pub counts_subnets: bool,
    /// Whether a read quorum was missed. This can happen in a put too: writing a signed record or
    /// deleting a key-value pair begins with a read, and so does writing a pair on a node that has
    /// lost most of its peers.
    pub is_read: bool,
    /// The most frequent cause; `None` if no node has failed or refused, as when the caller asks
    /// for more replicas than the network has.
    pub cause: Option<Cause>,
}

impl Shortfall {
    pub(crate) fn is_caused_by(&self, reason: Reason) -> bool {
        self.cause.is_some_and(|cause| cause.reason == reason)
    }
}

impl fmt::Display for Shortfall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let unit = match (self.counts_subnets, self.is_read) {
            (true, _) => "subnet",
            (false, true) => "answer",
            (false, false) => "acknowledgement",
        };
        let s = if self.needed == 1 { "" } else { "s" };
        write!(
            f,
            "quorum not met: {} of {} {unit}{s}",
            self.received, self.needed
        )?;

        match self.cause {
            Some(cause) => write!(f, " ({cause})"),
            None => Ok(()),
        }
    }
}

impl core::error::Error for Shortfall {}
