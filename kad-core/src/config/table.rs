//! Sizes and limits of a routing table.

/// Sizes and limits of a routing table.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TableConfig {
    /// Contacts of each bucket. Default k (paper, section 2.2).
    pub bucket_size: usize,
    /// The number of contacts closest to this node's id that are kept even if their bucket is full:
    /// see `table/neighbourhood.rs`. Default k, so that a node knows the holders of keys near its
    /// id; 0 turns it off. Buckets grow up to this number.
    pub neighbourhood: usize,
    /// Percentage of a far bucket that is open to faster contacts and to those from subranges
    /// without contacts: see `table/proximity.rs` and `table/gap_filling.rs`. Default 50, so that
    /// an attacker with fast machines or chosen ids gets at most half of a bucket; 0 turns both
    /// off.
    pub proximity_share: u8,
    /// Whether contacts from subranges of a far bucket without contacts replace others: see
    /// `table/gap_filling.rs`. Default true: it saves a fifth of the hops.
    pub fill_gaps: bool,
    /// Size of the replacement cache of a bucket (paper, section 4.1).
    /// Default 4: a bucket rarely loses more between two refreshes.
    pub replacements: usize,
    /// Consecutive failed requests that remove a contact, at most 63. Default 2, which allows for
    /// a lost packet.
    pub failures: u8,
    /// Limits for the contacts of one subnet, in global scope.
    pub subnets: SubnetLimits,
}

/// Limits for contacts of one subnet. Further contacts are
/// [surplus contacts](crate::routing::table::RoutingTable::surplus). Addresses outside of global scope are never
/// limited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SubnetLimits {
    /// Contacts of one IPv4 /24 or IPv6 /48 in a bucket. Default 2, as in Ethereum's discv4 and
    /// discv5.
    pub narrow_per_bucket: usize,
    /// Contacts of one IPv4 /24 or IPv6 /48 in the table. Default 10, as in Ethereum's discv4 and
    /// discv5.
    pub narrow_per_table: usize,
    /// Contacts of one IPv4 /16 or IPv6 /32 in a bucket. Default 5: a quarter of a bucket of 20.
    pub wide_per_bucket: usize,
    /// Contacts of one IPv4 /16 or IPv6 /32 in the table. Default 30: a tenth of the table in a
    /// network of 100,000 nodes.
    pub wide_per_table: usize,
}

impl SubnetLimits {
    const DEFAULT: Self = Self {
        narrow_per_bucket: 2,
        narrow_per_table: 10,
        wide_per_bucket: 5,
        wide_per_table: 30,
    };

    /// The default limits in a kind of network. Trusted machines often share a subnet.
    #[must_use]
    pub const fn of(network: crate::NetworkKind) -> Self {
        if network.policy().trusts_peers {
            Self::NONE
        } else {
            Self::DEFAULT
        }
    }

    /// No limits.
    pub const NONE: Self = Self {
        narrow_per_bucket: usize::MAX,
        narrow_per_table: usize::MAX,
        wide_per_bucket: usize::MAX,
        wide_per_table: usize::MAX,
    };
}

impl Default for SubnetLimits {
    fn default() -> Self {
        Self::DEFAULT
    }
}

impl TableConfig {
    /// The defaults for buckets of k.
    #[must_use]
    pub const fn new(k: usize) -> Self {
        Self {
            bucket_size: k,
            neighbourhood: k,
            proximity_share: 50,
            fill_gaps: true,
            replacements: 4,
            failures: 2,
            subnets: SubnetLimits::DEFAULT,
        }
    }

    /// The number of contacts of a bucket that faster ones may not replace.
    pub(crate) fn min_protected(&self) -> usize {
        let size = self.bucket_size;
        size - size.saturating_mul(self.proximity_share.min(100).into()) / 100
    }
}
