//! Counters of a node.

use crate::routing::density::NetworkSize;
use crate::{Duration, NetworkKind, RecordError, Verdict};

/// Counters since the node was created, and current values where the text says "now".
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stats {
    /// Contacts in the table now.
    pub contacts: usize,
    /// Queries running now, the node's own included.
    pub queries: usize,
    /// Requests in flight now.
    pub in_flight: usize,
    /// Requests of peers that wait for the store now.
    pub pending: usize,
    /// Whether the node has lost all contacts.
    pub isolated: bool,
    /// Estimated size of the network now; `None` without contacts.
    pub network_size: Option<NetworkSize>,
    /// Median difference in seconds between the wall clocks of recently pinged contacts and that of
    /// this node; negative if theirs are behind, `None` with too few samples. For information only,
    /// as peers may lie.
    pub clock_offset: Option<i64>,
    /// Another kind of network that a recently pinged contact is set up for. In an open network,
    /// most of these contacts must name another kind.
    pub other_network_kind: Option<NetworkKind>,
    /// Requests sent.
    pub requests_sent: u64,
    /// Valid responses.
    pub responses_received: u64,
    /// Requests that failed for any reason.
    pub failures: u64,
    /// Failed requests that timed out.
    pub timeouts: u64,
    /// Requests that were late, so that another contact was asked as well.
    pub hedges: u64,
    /// Contacts from peers that were not asked because of dial limits.
    pub dials_limited: u64,
    /// Writes and reads that asked more than the k closest nodes, as these looked like a Sybil
    /// cluster.
    pub sybil_defences: u64,
    /// Requests of peers.
    pub requests_received: u64,
    /// Requests of peers that were refused.
    pub rejected: u64,
    /// Records sent to peers, from the store.
    pub records_sent: u64,
    /// Responses that were late, repeated or not requested.
    pub unexpected_responses: u64,
    /// Responses that do not match their request: another kind, another key, or too many elements.
    pub invalid_responses: u64,
    /// Records that peers stored here.
    pub records_stored: u64,
    /// Records of peers that were refused, by reason.
    pub refused: Refused,
    /// Contacts that entered the table.
    pub contacts_added: u64,
    /// Contacts that left the table: dead, in client mode, or replaced.
    pub contacts_removed: u64,
    /// Removed contacts that a faster contact replaced.
    pub proximity_swaps: u64,
    /// Removed contacts that were replaced to fill a gap in their bucket.
    pub gap_swaps: u64,
    /// Leased records that were republished one by one, as their closest nodes looked like a Sybil
    /// cluster.
    pub replications: u64,
    /// Regions of the key space in which leased records were republished.
    pub regions_republished: u64,
    /// Leased records that were republished in these.
    pub records_republished: u64,
    /// Delay of the most overdue record in the last of these.
    pub republish_lag: Duration,
    /// An estimate of the records that repair has yet to fetch now, or that the store has refused.
    pub left_to_fetch: u64,
    /// Repairs that have begun.
    pub repairs: u64,
    /// Missing records that the node fetched in these.
    pub records_pulled: u64,
    /// Missing records that the node sent in these.
    pub records_pushed: u64,
    /// Buckets refreshed.
    pub refreshes: u64,
}

/// Refused records of peers, by reason.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Refused {
    /// Malformed, or of an unknown version or kind.
    pub malformed: u64,
    /// Records larger than the network allows.
    pub too_large: u64,
    /// Under a wrong key.
    pub wrong_key: u64,
    /// Records without a valid signature of the owner for this network and key, or that fail the
    /// check of their type.
    pub forged: u64,
    /// Expired.
    pub expired: u64,
    /// A TTL longer than the network allows, or a tombstone with a shorter one than the
    /// longest.
    pub bad_ttl: u64,
    /// Issued more than [`MAX_CLOCK_SKEW`](crate::record::MAX_CLOCK_SKEW) ahead of this node's
    /// clock.
    pub future: u64,
    /// Denied by the operator or the application.
    pub denied: u64,
    /// Records about which the application could not decide yet.
    pub postponed: u64,
    /// Older than the stored version.
    pub stale: u64,
    /// The stored version is later than the expected one.
    pub conflict: u64,
    /// The store is full.
    pub full: u64,
    /// The store failed.
    pub failed: u64,
    /// The node is not near the key.
    pub not_near: u64,
    /// Above the write rate limit.
    pub rate_limited: u64,
    /// The node stores nothing for others.
    pub stores_nothing: u64,
}

impl Refused {
    /// The counters with their names, in the order of the fields.
    #[must_use]
    pub const fn by_name(&self) -> [(&'static str, u64); 16] {
        [
            ("malformed", self.malformed),
            ("too_large", self.too_large),
            ("wrong_key", self.wrong_key),
            ("forged", self.forged),
            ("expired", self.expired),
            ("bad_ttl", self.bad_ttl),
            ("future", self.future),
            ("denied", self.denied),
            ("postponed", self.postponed),
            ("stale", self.stale),
            ("conflict", self.conflict),
            ("full", self.full),
            ("failed", self.failed),
            ("not_near", self.not_near),
            ("rate_limited", self.rate_limited),
            ("stores_nothing", self.stores_nothing),
        ]
    }

    /// Counts a verdict, if it is a refusal.
    pub(crate) const fn count(&mut self, verdict: Verdict) {
        let reason = match verdict {
            Verdict::Stored | Verdict::Unchecked | Verdict::Unchanged | Verdict::Wanted => return,
            Verdict::Refused(error) => match error {
                RecordError::Malformed
                | RecordError::UnknownVersion
                | RecordError::UnknownKind
                | RecordError::BadKeyLength => &mut self.malformed,
                RecordError::TooLarge | RecordError::SaltTooLong | RecordError::InstanceTooLong => {
                    &mut self.too_large
                }
                RecordError::WrongKey => &mut self.wrong_key,
                RecordError::BadSignature | RecordError::Invalid(_) => &mut self.forged,
                RecordError::Expired => &mut self.expired,
                RecordError::BadTtl | RecordError::BadHorizon | RecordError::NotACluster => {
                    &mut self.bad_ttl
                }
                RecordError::FromTheFuture => &mut self.future,
                RecordError::Denied => &mut self.denied,
                RecordError::Postponed => &mut self.postponed,
            },
            Verdict::Stale { .. } => &mut self.stale,
            Verdict::Conflict { .. } | Verdict::Outlived { .. } => &mut self.conflict,
            Verdict::Full | Verdict::KeyFull => &mut self.full,
            Verdict::Failed => &mut self.failed,
            Verdict::NotNear => &mut self.not_near,
            Verdict::RateLimited => &mut self.rate_limited,
            Verdict::StoresNothing => &mut self.stores_nothing,
        };
        *reason += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reason_is_counted_under_its_name() {
        let verdicts = [
            Verdict::Refused(RecordError::Malformed),
            Verdict::Refused(RecordError::TooLarge),
            Verdict::Refused(RecordError::WrongKey),
            Verdict::Refused(RecordError::BadSignature),
            Verdict::Refused(RecordError::Expired),
            Verdict::Refused(RecordError::BadTtl),
            Verdict::Refused(RecordError::FromTheFuture),
            Verdict::Refused(RecordError::Denied),
            Verdict::Refused(RecordError::Postponed),
            Verdict::Stale { current: 1 },
            Verdict::Conflict { current: 1 },
            Verdict::Full,
            Verdict::Failed,
            Verdict::NotNear,
            Verdict::RateLimited,
            Verdict::StoresNothing,
        ];
        let mut refused = Refused::default();
        for (n, verdict) in (1..).zip(verdicts) {
            (0..n).for_each(|_| refused.count(verdict));
        }
        assert!(
            refused
                .by_name()
                .into_iter()
                .map(|(_, count)| count)
                .eq(1..=16)
        );
        for verdict in [RecordError::UnknownVersion, RecordError::UnknownKind].map(Verdict::Refused)
        {
            refused.count(verdict);
        }
        for verdict in [Verdict::Stored, Verdict::Unchanged] {
            refused.count(verdict);
        }
        assert_eq!(refused.malformed, 3);
        assert_eq!(
            refused
                .by_name()
                .into_iter()
                .map(|(_, count)| count)
                .sum::<u64>(),
            138
        );
        // The names are those of the fields.
        let fields = alloc::format!("{refused:?}");
        let named = refused
            .by_name()
            .map(|(name, count)| alloc::format!("{name}: {count}"));
        assert_eq!(fields, alloc::format!("Refused {{ {} }}", named.join(", ")));
    }
}
