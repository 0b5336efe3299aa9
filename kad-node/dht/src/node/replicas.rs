//! The replicas that a write has made, and why others are missing.

use std::fmt;

use kad_core::{NetworkKind, RecordError, Verdict, outcome};
use kad_net::quic::NodeAddress;

use crate::NodeError;

/// The replicas that a write has made of one record, and the nodes that took none.
///
/// Without [`Put::wait_for_all`](crate::Put::wait_for_all), a write may succeed
/// before all nodes have answered. These nodes then count as `unreachable`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReplicaCount {
    /// Nodes that acknowledged the record.
    pub replicas: usize,
    /// The subnets of these nodes. `None` in a cluster, where addresses do not matter.
    pub subnets: Option<usize>,
    /// The replicas that the record has in a large network.
    pub configured: usize,
    /// `configured`, or the number of storing nodes if that is smaller. In a cluster,
    /// full and unreachable nodes count too. In an open network this is a number of subnets.
    pub replication_factor: usize,
    /// Nodes that have no space for the record.
    pub full: u16,
    /// Nodes that have as many subkeys of the key as they keep.
    pub key_full: u16,
    /// Nodes whose disk fails, that are overloaded, that cannot validate the record yet, or that
    /// could not fetch it from another holder.
    pub failing: u16,
    /// Nodes that refused the record for another reason, such as their deny list.
    pub refusing: u16,
    /// Further nodes that should have a replica, and did not answer.
    pub unreachable: u16,
}

impl ReplicaCount {
    pub(super) fn new(
        outcome: &outcome::Stored<NodeAddress>,
        kind: NetworkKind,
        configured: usize,
    ) -> Self {
        let verdicts = || outcome.refusals();
        let count = |replication_factor| {
            verdicts()
                .filter(|verdict| *verdict == replication_factor)
                .count()
        };
        let refusals = verdicts().filter(|verdict| !verdict.declines_key()).count();
        let full = count(Verdict::Full);
        let key_full = count(Verdict::KeyFull);
        let postponed = count(Verdict::Refused(RecordError::Postponed));
        let failing = count(Verdict::Failed) + count(Verdict::Wanted) + postponed;
        Self {
            replicas: outcome.holders.len() + usize::from(outcome.local),
            subnets: (kind == NetworkKind::Open).then_some(outcome.counted),
            configured,
            replication_factor: outcome.replication_factor.min(configured),
            full: full as u16,
            key_full: key_full as u16,
            failing: failing as u16,
            refusing: (refusals - full - key_full - failing) as u16,
            unreachable: outcome
                .replication_factor
                .saturating_sub(outcome.counted + refusals) as u16,
        }
    }

    /// Counts the nodes that have refused a key-value pair because they hold its successor.
    pub(super) fn add_superseded(&mut self, nodes: usize) {
        self.replicas += nodes;
        self.subnets = self
            .subnets
            .map(|subnets| (subnets + nodes).min(self.replication_factor));
        self.refusing = self.refusing.saturating_sub(nodes as u16);
    }

    /// The number that is compared with [`replication_factor`](Self::replication_factor): `subnets`
    /// in an open network, else `replicas`.
    #[must_use]
    pub fn counted(&self) -> usize {
        self.subnets.unwrap_or(self.replicas)
    }

    /// Whether the record has all its replicas, and no refusal has left it with fewer than the
    /// configured replicas.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        let has_refusals = self.full + self.key_full + self.failing + self.refusing > 0;
        self.counted() >= self.replication_factor
            && (self.replicas >= self.configured || !has_refusals)
    }

    /// Fails unless the write has succeeded; see
    /// [`WriteOptions::quorum`](super::WriteOptions::quorum).
    pub(super) fn check(self, quorum: Option<usize>) -> Result<Self, NodeError> {
        let is_enough = match quorum {
            Some(min) => self.replicas >= min,
            None => outcome::is_majority(self.counted(), self.replication_factor),
        };
        is_enough
            .then_some(self)
            .ok_or_else(|| NodeError::TooFewReplicas {
                replicas: self,
                needed: quorum.unwrap_or(self.replication_factor / 2 + 1),
            })
    }
}

/// For example `2 of 3 replicas (1 node is full)`.
impl fmt::Display for ReplicaCount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let replicas = self.replicas;
        let replication_factor = self.replication_factor;
        match self.subnets {
            None if replicas < replication_factor => {
                write!(
                    f,
                    "{replicas} of {replication_factor} {}",
                    plural(replication_factor, "replica", "replicas")
                )?;
            }
            _ => write!(f, "{replicas} {}", plural(replicas, "replica", "replicas"))?,
        }
        if let Some(subnets) = self
            .subnets
            .filter(|subnets| (1..replication_factor).contains(subnets))
        {
            write!(f, " in {subnets} of {replication_factor} subnets")?;
        }
        f.write_str(&self.reasons())
    }
}

const fn plural(count: usize, one: &'static str, many: &'static str) -> &'static str {
    if count == 1 { one } else { many }
}

impl ReplicaCount {
    /// The text of the error for a write that needed more replicas.
    pub(crate) fn shortfall(&self, needed: usize) -> String {
        match self.replicas {
            0 => format!("no node took a replica{}", self.reasons()),
            _ => format!("too few replicas: {self}, but the minimum is {needed}"),
        }
    }

    /// Why replicas are missing, in parentheses after a space. Empty if no reason is known.
    fn reasons(&self) -> String {
        let reasons = [
            (self.full, "node is full", "nodes are full"),
            (
                self.key_full,
                "node has too many entries under this key",
                "nodes have too many entries under this key",
            ),
            (
                self.failing,
                "node fails or is overloaded",
                "nodes fail or are overloaded",
            ),
            (self.refusing, "node refuses it", "nodes refuse it"),
            (
                self.unreachable,
                "node is unreachable",
                "nodes are unreachable",
            ),
        ];
        let reasons: Vec<String> = (reasons.into_iter())
            .filter(|(count, ..)| *count > 0)
            .map(|(count, one, many)| format!("{count} {}", plural(count.into(), one, many)))
            .collect();
        if reasons.is_empty() {
            String::new()
        } else {
            format!(" ({})", reasons.join(", "))
        }
    }
}

#[cfg(test)]
mod tests {
    use kad_core::{Contact, NodeId};

    use super::*;

    fn count(
        kind: NetworkKind,
        replicas: usize,
        refusals: &[Verdict],
        (counted, replication_factor): (usize, usize),
    ) -> ReplicaCount {
        let node = Contact::new(NodeId::default(), "192.0.2.7:4001".parse().unwrap());
        let outcome = outcome::Stored {
            holders: vec![node.clone(); replicas],
            local: false,
            local_refusal: None,
            leased: None,
            refused: refusals
                .iter()
                .map(|verdict| (node.clone(), *verdict))
                .collect(),
            counted,
            replication_factor,
        };
        ReplicaCount::new(&outcome, kind, 5)
    }

    #[test]
    fn a_write_needs_a_majority_of_the_replication_factor_and_reports_missing_replicas() {
        let two = count(
            NetworkKind::Cluster,
            2,
            &[Verdict::Full, Verdict::StoresNothing],
            (2, 3),
        );
        assert!(two.check(None).is_ok() && two.check(Some(3)).is_err() && !two.is_complete());
        assert_eq!(two.to_string(), "2 of 3 replicas (1 node is full)");

        let half = count(NetworkKind::Cluster, 2, &[Verdict::Failed], (2, 4));
        assert!(half.check(None).is_err() && half.check(Some(2)).is_ok());
        assert_eq!(
            half.to_string(),
            "2 of 4 replicas (1 node fails or is overloaded, 1 node is unreachable)"
        );
    }

    #[test]
    fn the_replication_factor_is_at_most_the_configured_one() {
        let six = count(NetworkKind::Cluster, 6, &[Verdict::Full; 6], (6, 12));
        assert!(six.replication_factor == 5 && six.check(None).is_ok() && six.is_complete());
    }

    #[test]
    fn subnets_count_in_an_open_network_and_refusals_make_a_write_incomplete() {
        let one_subnet = count(NetworkKind::Open, 3, &[], (1, 3));
        assert!(one_subnet.check(None).is_err() && one_subnet.check(Some(3)).is_ok());
        assert_eq!(
            one_subnet.to_string(),
            "3 replicas in 1 of 3 subnets (2 nodes are unreachable)"
        );

        let refused = count(NetworkKind::Open, 2, &[Verdict::Full; 3], (2, 2));
        assert!(refused.check(None).is_ok() && !refused.is_complete());
        assert!(count(NetworkKind::Open, 2, &[], (2, 2)).is_complete());
    }
}
