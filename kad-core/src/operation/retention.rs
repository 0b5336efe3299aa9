//! How long the network keeps a record, and which node sees to that.
//!
//! A version of a key-value pair has two times. Readers get its value until its *end*. Holders
//! remember it until its *expiry*, so that it hides its predecessors.
//!
//! | pair | in a cluster | elsewhere |
//! |---|---|---|
//! | without a TTL | never ends | a lease with the maximum TTL |
//! | deletion | never expires | expires after the maximum TTL |
//! | with a TTL | expires at its end, or with its predecessor | expires after the maximum TTL |
//! | with a TTL, republished | never expires, as its writer may return at any time | expires after the maximum TTL |

use crate::{Duration, Kind};

/// What keeps a record in the network after a put.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retention {
    /// The holders keep and repair the key-value pair or its tombstone for good, whatever becomes
    /// of its writer. Only a [cluster](crate::NetworkKind::Cluster) does that.
    Permanent,
    /// The writer republishes the record (Kademlia paper, section 2.5).
    Lease {
        /// The least time for which the record stays after its writer has stopped or is cut off:
        /// 2 days for a key-value pair with default settings, and at least 40 % of the TTL for the
        /// other kinds.
        outlasts_writer: Duration,
    },
    /// The holders keep the record until its TTL ends. The put has taken no lease.
    Expiring,
}

impl Retention {
    /// A lease on a node that republishes its records at least once in each `interval`.
    pub(super) fn lease(kind: Kind, ttl: Duration, max_ttl: Duration, interval: Duration) -> Self {
        // See `reissue` for the limit of a pair.
        let ttl = match kind {
            Kind::KeyValue => ttl.min(max_ttl / 2),
            _ => ttl,
        };
        let left_when_due = ttl.saturating_sub(interval.min(ttl / 2));

        // A fifth of that time is the margin for the republication itself.
        Self::Lease {
            outlasts_writer: left_when_due * 4 / 5,
        }
    }
}
