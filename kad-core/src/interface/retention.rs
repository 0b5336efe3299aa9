//! How long the network keeps a record, and which node is responsible for keeping it.
//!
//! Each version of a key-value pair has two deadlines. Readers see its value until its *end*.
//! Holders keep the version until its *expiry*, which can be later, so that older versions cannot
//! reappear.
//!
//! | pair | among trusted nodes | in an open network |
//! |---|---|---|
//! | without a TTL | never ends | a lease with the maximum TTL |
//! | deletion | never expires | expires after the maximum TTL |
//! | with a TTL | expires at its end, or with its predecessor | expires after the maximum TTL |
//! | with a TTL, republished | never expires, as its writer may return at any time | expires after the maximum TTL |
//!
//! Among trusted nodes, the first two rows apply to signed records too. A record with a horizon
//! expires then, or in an open network after the maximum TTL. The holders of any kind keep a version for as
//! long as the versions that it has replaced.

use crate::{Duration, Kind};

/// What keeps a record in the network after a put.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retention {
    /// The holders keep and repair the pair, the signed record or the tombstone indefinitely, even if
    /// the writer goes away. Only [trusted](crate::NetworkKind::is_trusted) nodes do this.
    Permanent,
    /// The writer republishes the record (Kademlia paper, section 2.5).
    Lease {
        /// The minimum time that the record survives after its writer stops or is disconnected: 2
        /// days for a key-value pair with default settings, and at least 40 % of the TTL for other
        /// kinds.
        outlasts_writer: Duration,
    },
    /// The holders keep the record until its TTL ends. The put has taken no lease.
    Expiring,
}

impl Retention {
    /// A lease on a node that republishes its records at least once in each `interval`.
    pub(crate) fn lease(kind: Kind, ttl: Duration, max_ttl: Duration, interval: Duration) -> Self {
        // `reissue` limits a republished pair to half of the maximum TTL.
        let ttl = match kind {
            Kind::KeyValue => ttl.min(max_ttl / 2),
            _ => ttl,
        };
        let left_when_due = ttl.saturating_sub(interval.min(ttl / 2));

        // In the worst case, the writer stops just as the record is due. Deduct a fifth of the TTL
        // that is left by then, because republishing itself takes time.
        Self::Lease {
            outlasts_writer: left_when_due * 4 / 5,
        }
    }
}
