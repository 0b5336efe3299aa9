//! Sizes and limits of a routing table.

use alloc::vec::Vec;

/// Sizes and limits of a routing table.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TableConfig {
    /// Contacts of each bucket that is not in [`wide`](Self::wide). Default k (paper, section 2.2).
    pub bucket_size: usize,
    /// Sizes of the first buckets, from the far half inwards: larger ones save hops and cost memory. Default none; see
    /// [`with_wide`](Self::with_wide).
    pub wide: Vec<u16>,
    /// The number of contacts nearest to this node's id that are kept even if their bucket is full: see
    /// `table/neighbourhood.rs`. Default k, so that a node knows the holders of keys near its id; 0 turns it off.
    /// Buckets grow up to this number.
    pub neighbourhood: usize,
    /// Percentage of a far bucket that is open to faster contacts and to those from regions without contacts: see
    /// `table/proximity.rs` and `table/gap_filling.rs`. Default 50, so that an attacker with fast machines or chosen
    /// ids gets at most half of a bucket; 0 turns both off.
    pub proximity_share: u8,
    /// Whether contacts from regions of a far bucket without contacts replace others: see `table/gap_filling.rs`.
    /// Default true: it saves a fifth of the hops.
    pub fill_gaps: bool,
    /// Size of the replacement cache of a bucket (paper, section 4.1).
    /// Default 4: a bucket rarely loses more between two refreshes.
    pub replacements: usize,
    /// Consecutive failed requests that remove a contact, at most 127. Default 2, which allows for a lost packet.
    pub failures: u8,
    /// Limits for the contacts of one address group, in global scope.
    pub groups: GroupLimits,
    /// Leading zero bits that the puzzle hash of an id must have. Default 0.
    pub puzzle_bits: u32,
}

/// Limits for contacts of one address group. Small networks whose nodes share a provider need [`GroupLimits::NONE`];
/// addresses outside of global scope are never limited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GroupLimits {
    /// Contacts of one IPv4 /24 or IPv6 /48 in a bucket. Default 2, as in Ethereum's discv4 and discv5.
    pub narrow_per_bucket: usize,
    /// Contacts of one IPv4 /24 or IPv6 /48 in the table. Default 10, as in Ethereum's discv4 and discv5.
    pub narrow_per_table: usize,
    /// Contacts of one IPv4 /16 or IPv6 /32 in a bucket. Default 5: a quarter of a bucket of 20.
    pub wide_per_bucket: usize,
    /// Contacts of one IPv4 /16 or IPv6 /32 in the table. Default 30: a tenth of the table in a network of 100,000
    /// nodes.
    pub wide_per_table: usize,
}

impl GroupLimits {
    const DEFAULT: Self = Self {
        narrow_per_bucket: 2,
        narrow_per_table: 10,
        wide_per_bucket: 5,
        wide_per_table: 30,
    };

    /// No limits.
    pub const NONE: Self = Self {
        narrow_per_bucket: usize::MAX,
        narrow_per_table: usize::MAX,
        wide_per_bucket: usize::MAX,
        wide_per_table: usize::MAX,
    };
}

impl Default for GroupLimits {
    fn default() -> Self {
        Self::DEFAULT
    }
}

impl TableConfig {
    /// The defaults for buckets of k.
    #[must_use]
    pub const fn new(k: usize, puzzle_bits: u32) -> Self {
        Self {
            bucket_size: k,
            wide: Vec::new(),
            neighbourhood: k,
            proximity_share: 50,
            fill_gaps: true,
            replacements: 4,
            failures: 2,
            groups: GroupLimits::DEFAULT,
            puzzle_bits,
        }
    }

    /// The same with other sizes of the first buckets, from the far half inwards.
    ///
    /// A lookup starts from the contacts nearest to its target: among eight times as many, the nearest one shares three
    /// bits more. It costs memory, more lookups to join, and a PING to each idle contact in a refresh interval.
    ///
    /// ```
    /// use kad_core::table::TableConfig;
    ///
    /// let config = TableConfig::new(20, 0).with_wide(&[160, 80, 40]);
    /// assert_eq!([0, 1, 2, 3].map(|bucket| config.bucket_size(bucket)), [160, 80, 40, 20]);
    /// ```
    #[must_use]
    pub fn with_wide(mut self, sizes: &[u16]) -> Self {
        self.wide = sizes.to_vec();
        self
    }

    /// The same for a full table, which has all nodes of a network of up to `max_contacts`, at most
    /// [`MAX_FULL_CONTACTS`], so that lookups take one hop.
    ///
    /// Ids are hashes, so bucket `i` of such a network has one of 2^(i + 1) nodes, within a few standard deviations. It
    /// gets that capacity, and no less than before. In a larger network each bucket has its share.
    ///
    /// Limits for address groups are shares of the table: one of 256 for a /24, one of 32 for a /16. They need not hold
    /// for each bucket, because no contact of a bucket that holds all of its nodes displaces another one.
    #[must_use]
    pub fn full(self, max_contacts: usize) -> Self {
        let max_contacts = max_contacts.min(MAX_FULL_CONTACTS);
        let mut wide = Vec::new();
        for bucket in 0.. {
            let share = max_contacts >> (bucket + 1);
            let size = share + SPARE_DEVIATIONS * share.isqrt();
            let ordinary = self.bucket_size(bucket);
            // From here on, ordinary buckets are large enough.
            if size <= ordinary && bucket as usize >= self.wide.len() {
                break;
            }
            wide.push(u16::try_from(size.max(ordinary)).unwrap_or(u16::MAX));
        }
        let (narrow_limit, wide_limit) = (max_contacts / 256, max_contacts / 32);
        let groups = GroupLimits {
            narrow_per_bucket: narrow_limit.max(self.groups.narrow_per_bucket),
            narrow_per_table: narrow_limit.max(self.groups.narrow_per_table),
            wide_per_bucket: wide_limit.max(self.groups.wide_per_bucket),
            wide_per_table: wide_limit.max(self.groups.wide_per_table),
        };
        Self { wide, groups, ..self }
    }

    /// The capacity of a bucket.
    #[must_use]
    pub fn bucket_size(&self, bucket: u32) -> usize {
        self.wide
            .get(bucket as usize)
            .map_or(self.bucket_size, |&size| size.into())
    }

    /// The number of contacts of a bucket that faster ones may not replace.
    pub(super) fn min_protected(&self, bucket: u32) -> usize {
        let size = self.bucket_size(bucket);
        size - size.saturating_mul(self.proximity_share.min(100).into()) / 100
    }
}

/// The default size of a full table: some 2 MB with the addresses, and more than most networks have servers.
pub const DEFAULT_FULL_CONTACTS: usize = 16_384;

/// The largest size of a full table: with the spare capacity of the buckets it stays below 65,536 contacts.
pub const MAX_FULL_CONTACTS: usize = 49_152;

/// Standard deviations above its mean that a bucket of a full table holds: one network in 30,000 needs more.
const SPARE_DEVIATIONS: usize = 4;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::Rng;
    use crate::table::{InsertResult, RoutingTable};
    use crate::{Contact, ID_BITS, Instant, MAX_CLOSER, NodeId};

    fn capacity(config: &TableConfig) -> usize {
        (0..ID_BITS).map(|bucket| config.bucket_size(bucket)).sum()
    }

    #[test]
    fn a_full_table_has_the_configured_capacity_within_the_maximum() {
        for max_contacts in [
            0,
            1,
            100,
            1000,
            DEFAULT_FULL_CONTACTS,
            MAX_FULL_CONTACTS,
            usize::MAX,
        ] {
            for k in [1, 20, MAX_CLOSER] {
                let ordinary = TableConfig::new(k, 0);
                let full = ordinary.clone().full(max_contacts);
                assert!(capacity(&full) >= max_contacts.min(MAX_FULL_CONTACTS));
                assert!(capacity(&full) <= usize::from(u16::MAX), "{}", capacity(&full));
                let (mut narrower, mut before) = (true, usize::MAX);
                for bucket in 0..ID_BITS {
                    let size = full.bucket_size(bucket);
                    narrower &= size <= before && size >= ordinary.bucket_size(bucket);
                    before = size;
                }
                assert!(narrower, "{max_contacts} contacts, k {k}");
            }
        }
    }

    #[test]
    fn buckets_that_were_wide_stay_wide_and_limits_that_were_lifted_stay_lifted() {
        let mut config = TableConfig::new(20, 0);
        config.wide = alloc::vec![10, 5000, 30, 30, 300];
        config.groups = GroupLimits::NONE;
        let full = config.full(1024);
        let sizes: Vec<usize> = (0..6).map(|bucket| full.bucket_size(bucket)).collect();
        assert_eq!(
            sizes,
            [512 + 4 * 22, 5000, 128 + 4 * 11, 64 + 4 * 8, 300, 20 + 12]
        );
        assert_eq!(full.groups, GroupLimits::NONE);
    }

    fn contact(rng: &mut Rng) -> Contact<u32> {
        let limbs = [rng.next_u64(), rng.next_u64(), rng.next_u64(), rng.next_u64()];
        Contact::new(NodeId::from_limbs(limbs), 1)
    }

    #[test]
    fn all_nodes_of_a_network_of_that_size_fit() {
        for (seed, members) in [(1, 64), (2, 500), (3, 2000), (4, 4096)] {
            let mut rng = Rng::new(seed);
            let config = TableConfig::new(20, 0).full(members);
            let mut table = RoutingTable::new(contact(&mut rng).id, config);
            for _ in 0..members {
                assert_eq!(
                    table.on_response(Instant::ZERO, &contact(&mut rng), None),
                    InsertResult::Added
                );
            }
        }
    }

    #[test]
    fn in_a_larger_network_newcomers_wait_and_neighbours_are_let_in_all_the_same() {
        let mut rng = Rng::new(5);
        let mut config = TableConfig::new(20, 0).full(512);
        // Neighbours and contacts from empty regions enter full buckets by separate rules.
        (config.neighbourhood, config.fill_gaps) = (0, false);
        let mut table = RoutingTable::new(contact(&mut rng).id, config.clone());
        let mut all = Vec::new();
        for _ in 0..6000 {
            let newcomer = contact(&mut rng);
            let index = table.local().distance(newcomer.id.to_key()).leading_zeros();
            let has_capacity = table.has_capacity(index);
            let admitted = table.on_response(Instant::ZERO, &newcomer, None);
            assert_eq!(admitted == InsertResult::Added, has_capacity);
            assert_eq!(!has_capacity, matches!(admitted, InsertResult::Waiting { .. }));
            all.push((index, newcomer.id));
        }
        assert!(table.len() <= capacity(&config) && table.len() >= 512);
        // A bucket in which there are no more than k has all of them, however many there are elsewhere.
        for bucket in 0..ID_BITS {
            let there = all.iter().filter(|(index, _)| *index == bucket).count();
            assert!(table.bucket_len(bucket) >= there.min(20));
        }
    }
}
