//! The copies that a write has made, and why others are missing.

use std::fmt;

use kad_core::{NetworkKind, RecordError, Verdict, outcome};
use kad_net::quic::NodeAddress;

use crate::NodeError;

/// The copies that a write has made of one record, and the nodes that took none.
///
/// Without [`PutOptions::wait_for_all`](super::PutOptions::wait_for_all), a write may succeed
/// before all nodes have answered. These nodes then count as `unreachable`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CopyCount {
    /// Nodes that acknowledged the record.
    pub copies: usize,
    /// The subnets of these nodes. `None` among one's own machines, where addresses do not matter.
    pub subnets: Option<usize>,
    /// The copies that the record has in a large network.
    pub configured: usize,
    /// `configured`, or the number of storing nodes if that is smaller. Among one's own machines,
    /// full and unreachable nodes count too. In an open network this is a number of subnets.
    pub wanted: usize,
    /// Nodes that have no space for the record.
    pub full: u16,
    /// Nodes that have as many subkeys of the key as they keep.
    pub key_full: u16,
    /// Nodes whose disk fails, that are overloaded, that cannot validate the record yet, or that
    /// could not fetch it from another holder.
    pub failing: u16,
    /// Nodes that refused the record for another reason, such as their deny list.
    pub refusing: u16,
    /// Further nodes that should have a copy, and did not answer.
    pub unreachable: u16,
}

impl CopyCount {
    pub(super) fn new(
        outcome: &outcome::Stored<NodeAddress>,
        kind: NetworkKind,
        configured: usize,
    ) -> Self {
        let verdicts = || outcome.refusals();
        let count = |wanted| verdicts().filter(|verdict| *verdict == wanted).count();
        let refusals = verdicts().filter(|verdict| !verdict.declines_key()).count();
        let full = count(Verdict::Full);
        let key_full = count(Verdict::KeyFull);
        let postponed = count(Verdict::Refused(RecordError::Postponed));
        let failing = count(Verdict::Failed) + count(Verdict::Wanted) + postponed;
        Self {
            copies: outcome.holders.len() + usize::from(outcome.local),
            subnets: (kind == NetworkKind::Open).then_some(outcome.counted),
            configured,
            wanted: outcome.wanted.min(configured),
            full: full as u16,
            key_full: key_full as u16,
            failing: failing as u16,
            refusing: (refusals - full - key_full - failing) as u16,
            unreachable: outcome.wanted.saturating_sub(outcome.counted + refusals) as u16,
        }
    }

    /// Counts the nodes that have refused a key-value pair because they hold its successor.
    pub(super) fn add_superseded(&mut self, nodes: usize) {
        self.copies += nodes;
        self.subnets = self
            .subnets
            .map(|subnets| (subnets + nodes).min(self.wanted));
        self.refusing = self.refusing.saturating_sub(nodes as u16);
    }

    /// The number that is compared with [`wanted`](Self::wanted): `subnets` in an open network,
    /// else `copies`.
    #[must_use]
    pub fn counted(&self) -> usize {
        self.subnets.unwrap_or(self.copies)
    }

    /// Whether the record has all wanted copies, and no refusal has left it with fewer than the
    /// configured copies.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        let has_refusals = self.full + self.key_full + self.failing + self.refusing > 0;
        self.counted() >= self.wanted && (self.copies >= self.configured || !has_refusals)
    }

    /// Fails unless the write has succeeded; see
    /// [`PutOptions::min_copies`](super::PutOptions::min_copies).
    pub(super) fn check(self, min_copies: Option<usize>) -> Result<Self, NodeError> {
        let is_enough = match min_copies {
            Some(min) => self.copies >= min,
            None => outcome::is_majority(self.counted(), self.wanted),
        };
        is_enough
            .then_some(self)
            .ok_or_else(|| NodeError::TooFewCopies {
                copies: self,
                needed: min_copies.unwrap_or(self.wanted / 2 + 1),
            })
    }
}

/// For example `2 of 3 copies (1 node is full)`.
impl fmt::Display for CopyCount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let copies = self.copies;
        let wanted = self.wanted;
        match self.subnets {
            None if copies < wanted => {
                write!(
                    f,
                    "{copies} of {wanted} {}",
                    plural(wanted, "copy", "copies")
                )?;
            }
            _ => write!(f, "{copies} {}", plural(copies, "copy", "copies"))?,
        }
        if let Some(subnets) = self.subnets.filter(|subnets| (1..wanted).contains(subnets)) {
            write!(f, " in {subnets} of {wanted} subnets")?;
        }
        f.write_str(&self.reasons())
    }
}

const fn plural(count: usize, one: &'static str, many: &'static str) -> &'static str {
    if count == 1 { one } else { many }
}

impl CopyCount {
    /// The text of the error for a write that needed more copies.
    pub(crate) fn shortfall(&self, needed: usize) -> String {
        match self.copies {
            0 => format!("no node took a copy{}", self.reasons()),
            _ => format!("too few copies: {self}, but the minimum is {needed}"),
        }
    }

    /// Why copies are missing, in parentheses after a space. Empty if no reason is known.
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
        copies: usize,
        refusals: &[Verdict],
        (counted, wanted): (usize, usize),
    ) -> CopyCount {
        let node = Contact::new(NodeId::default(), "192.0.2.7:4001".parse().unwrap());
        let outcome = outcome::Stored {
            holders: vec![node.clone(); copies],
            local: false,
            local_refusal: None,
            pinned: None,
            refused: refusals
                .iter()
                .map(|verdict| (node.clone(), *verdict))
                .collect(),
            counted,
            wanted,
        };
        CopyCount::new(&outcome, kind, 5)
    }

    #[test]
    fn a_write_needs_a_majority_of_the_wanted_copies_and_reports_missing_copies() {
        let two = count(
            NetworkKind::Own,
            2,
            &[Verdict::Full, Verdict::StoresNothing],
            (2, 3),
        );
        assert!(two.check(None).is_ok() && two.check(Some(3)).is_err() && !two.is_complete());
        assert_eq!(two.to_string(), "2 of 3 copies (1 node is full)");

        let half = count(NetworkKind::Own, 2, &[Verdict::Failed], (2, 4));
        assert!(half.check(None).is_err() && half.check(Some(2)).is_ok());
        assert_eq!(
            half.to_string(),
            "2 of 4 copies (1 node fails or is overloaded, 1 node is unreachable)"
        );
    }

    #[test]
    fn no_more_than_the_configured_copies_are_wanted() {
        let six = count(NetworkKind::Own, 6, &[Verdict::Full; 6], (6, 12));
        assert!(six.wanted == 5 && six.check(None).is_ok() && six.is_complete());
    }

    #[test]
    fn subnets_count_in_an_open_network_and_refusals_make_a_write_incomplete() {
        let one_subnet = count(NetworkKind::Open, 3, &[], (1, 3));
        assert!(one_subnet.check(None).is_err() && one_subnet.check(Some(3)).is_ok());
        assert_eq!(
            one_subnet.to_string(),
            "3 copies in 1 of 3 subnets (2 nodes are unreachable)"
        );

        let refused = count(NetworkKind::Open, 2, &[Verdict::Full; 3], (2, 2));
        assert!(refused.check(None).is_ok() && !refused.is_complete());
        assert!(count(NetworkKind::Open, 2, &[], (2, 2)).is_complete());
    }
}
