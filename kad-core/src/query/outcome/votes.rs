//! The rules by which refusals fail a write. All drivers share them.

use super::Stored;
use crate::Verdict;

/// The verdicts on one write, counted. A write also needs [enough replicas](Stored::is_success).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Votes {
    /// The nodes that have stored the record, including this node.
    pub acknowledged: usize,
    /// The holders at which the record has reached its write rate limit.
    pub rate_limited: usize,
    /// The newest version that a refusal reports. It is not verified.
    pub reported_version: Option<u64>,
    /// The refusals that report a version.
    pub reports: usize,
    /// All refusals, except by nodes that are full or decline the key, which count like unreachable
    /// nodes.
    objections: usize,
}

impl Votes {
    /// Counts the verdicts of a write.
    #[must_use]
    pub fn of<A>(stored: &Stored<A>) -> Self {
        let refusals = || stored.refusals();
        let versions = refusals().filter_map(|verdict| match verdict {
            Verdict::Stale { current } | Verdict::Conflict { current } => Some(current),
            _ => None,
        });
        Self {
            acknowledged: stored.holders.len() + usize::from(stored.local),
            rate_limited: refusals()
                .filter(|verdict| *verdict == Verdict::RateLimited)
                .count(),
            reported_version: versions.clone().max(),
            reports: versions.count(),
            objections: refusals()
                .filter(|verdict| !verdict.declines_key() && !verdict.is_full())
                .count(),
        }
    }

    /// The reported version, if more holders report a newer version than have stored the record. A
    /// single false report must not fail a write.
    #[must_use]
    pub fn outvoted_by(&self) -> Option<u64> {
        self.reported_version
            .filter(|_| self.reports > self.acknowledged)
    }

    /// Whether rate limits leave an older version on at least as many holders as have the new
    /// version.
    #[must_use]
    pub fn is_rate_limited(&self) -> bool {
        self.rate_limited >= self.acknowledged.max(1)
    }

    /// The acknowledgements that a compare-and-swap needs: three quarters of the holders that
    /// answered.
    #[must_use]
    pub const fn swap_quorum(&self) -> usize {
        (3 * (self.acknowledged + self.objections)).div_ceil(4)
    }
}
