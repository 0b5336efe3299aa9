//! Quotas of subnets in a limited resource: space in a store, the providers of a key,
//! connections, permits.

use alloc::collections::BTreeMap;
use core::array;

use crate::limits::source::Source;

/// What each subnet (IPv4 /24, IPv6 /48) holds of a resource that is never taken back, and
/// how much more it may get.
///
/// A subnet gets more while it stays within `capacity × (free / capacity)²` (dynamic thresholds,
/// Choudhury and Hahne 1998). So one subnet gets 38 % at most, and n subnets leave about 1/n free,
/// in whatever order they come. The subnets of one IPv6 /32 get half at most, and a quarter for the
/// records that they [pass on](Source::passed_on_by). [`Source::UNKNOWN`] has no quota, and may use
/// all that is free.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Quotas {
    total: u64,
    subnets: BTreeMap<u64, u64>,
    /// The amounts of IPv6 /32 prefixes.
    blocks: BTreeMap<u64, u64>,
}

impl Quotas {
    /// Adds to what a subnet holds.
    pub fn add(&mut self, source: Source, amount: u64) {
        self.change(source, |held| held.saturating_add(amount));
    }

    /// Subtracts from what a subnet holds.
    pub fn subtract(&mut self, source: Source, amount: u64) {
        self.change(source, |held| held.saturating_sub(amount));
    }

    /// The amount in use, including that of [`Source::UNKNOWN`].
    #[must_use]
    pub const fn total(&self) -> u64 {
        self.total
    }

    /// Each sender that holds anything, with its amount.
    pub fn iter(&self) -> impl Iterator<Item = (Source, u64)> {
        self.subnets
            .iter()
            .map(|(&source, &amount)| (Source::new(source), amount))
    }

    /// Whether a subnet gets `amount` for a new record. The first record of a subnet only has to
    /// fit.
    #[must_use]
    pub fn admits(&self, source: Source, amount: u64, capacity: u64) -> bool {
        self.fits(source, amount, capacity)
            && (self.held_by(source) == 0 || self.is_within_threshold(source, amount, capacity))
    }

    /// Whether a subnet may republish a record of `amount`, which the caller has subtracted from
    /// its `previous` subnet. A subnet that stays within an equal quota always may, however full
    /// the resource is.
    ///
    /// For the record of another subnet, the equal quota leaves space for one more subnet.
    /// Otherwise two subnets could fill the resource for ever: one stores its first record again
    /// and again, and the other takes it over.
    #[must_use]
    pub fn admits_republication(
        &self,
        source: Source,
        previous: Source,
        amount: u64,
        capacity: u64,
    ) -> bool {
        let held = self.held_by(source);
        // What a subnet has passed on must not shrink the equal quota of its own records. But it
        // counts if the subnet moves a record between its two sources.
        let ignores_counterpart =
            self.held_by(source.counterpart()) > 0 && previous != source.counterpart();
        let others = self.subnets.len() as u64 - u64::from(ignores_counterpart);
        let subnets = others + u64::from(held == 0) + u64::from(source != previous);
        source.is_unknown()
            || held.saturating_add(amount) <= capacity / subnets
            || self.admits(source, amount, capacity)
    }

    /// The amount that a subnet would get for new records, one after another.
    #[must_use]
    pub fn available(&self, source: Source, capacity: u64) -> u64 {
        let mut admitted = 0;
        let mut most = capacity;
        while admitted < most {
            let amount = admitted + (most - admitted).div_ceil(2);
            if self.fits(source, amount, capacity)
                && self.is_within_threshold(source, amount, capacity)
            {
                admitted = amount;
            } else {
                most = amount - 1;
            }
        }
        admitted
    }

    fn held_by(&self, source: Source) -> u64 {
        self.subnets
            .get(&source.to_u64())
            .copied()
            .unwrap_or_default()
    }

    fn fits(&self, source: Source, amount: u64, capacity: u64) -> bool {
        let held = |block| self.blocks.get(&block).copied().unwrap_or_default();
        amount <= capacity.saturating_sub(self.total)
            && source.ipv6_block().is_none_or(|(block, divisor)| {
                held(block).saturating_add(amount) <= capacity.div_ceil(divisor)
            })
    }

    fn is_within_threshold(&self, source: Source, amount: u64, capacity: u64) -> bool {
        let held = u128::from(self.held_by(source).saturating_add(amount));
        let free = u128::from(capacity.saturating_sub(self.total).saturating_sub(amount));
        source.is_unknown() || held * u128::from(capacity) <= free * free
    }

    fn change(&mut self, source: Source, change: impl Fn(u64) -> u64) {
        self.total = change(self.total);
        let subnet = (!source.is_unknown()).then_some(source.to_u64());
        for (amounts, key) in [
            (&mut self.subnets, subnet),
            (
                &mut self.blocks,
                source.ipv6_block().map(|(block, _)| block),
            ),
        ] {
            let Some(key) = key else { continue };
            match change(amounts.get(&key).copied().unwrap_or_default()) {
                0 => amounts.remove(&key),
                amount => amounts.insert(key, amount),
            };
        }
    }
}

/// The entry to evict from a full list, such as that of connections. `all` has its entries and the
/// new entry, each with its sender and a rank, such as its idle time. Within the subnet with the
/// most entries, and among subnets with equally many, the greatest rank is evicted.
///
/// Subnets are compared from wide to narrow: IPv4 /16, /24 and /32, IPv6 /32, /48, /56 and /64. So
/// an attacker with a whole prefix has the quota of one subnet. Entries without a sender count only
/// if they are more than half of all.
pub fn eviction_victim<T, R: Ord>(all: impl Iterator<Item = (T, Source, R)> + Clone) -> Option<T> {
    let mut total = 0;
    let mut counts = BTreeMap::<u64, u64>::new();
    for (_, source, _) in all.clone() {
        total += 1;
        source
            .subnets()
            .for_each(|subnet| *counts.entry(subnet).or_default() += 1);
    }
    let counts_of = |source: Source| -> [u64; 4] {
        let mut subnets = source.subnets();
        let mut count = 0;
        array::from_fn(|_| {
            count = subnets.next().map_or(count, |subnet| counts[&subnet]);
            let is_small = source.is_unknown() && count <= total / 2;
            if is_small { 0 } else { count }
        })
    };
    let ranked = all.map(|(entry, source, rank)| (entry, (counts_of(source), rank)));
    ranked
        .max_by(|(_, one), (_, other)| one.cmp(other))
        .map(|(entry, _)| entry)
}

/// Whether a sender gets one of `capacity` permits, for work that cannot be interrupted. `held` has
/// the sender of each permit in use.
///
/// A sender may hold as many as are free, and its widest subnet twice as many (dynamic
/// thresholds, Choudhury and Hahne 1998). The last quarter is for subnets that hold none. So one
/// sender gets half at most, and using up all permits takes more than `capacity / 4` subnets.
pub fn is_within_quota(
    held: impl Iterator<Item = Source>,
    newcomer: Source,
    capacity: usize,
) -> bool {
    let mut free = capacity;
    let mut of_subnet = 0;
    let mut of_sender = 0;
    for source in held {
        free = free.saturating_sub(1);
        of_subnet += usize::from(source.subnets().next() == newcomer.subnets().next());
        of_sender += usize::from(source == newcomer);
    }
    of_sender < free && of_subnet < 2 * free && (of_subnet == 0 || free > capacity / 4)
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;
    use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};

    use proptest::prelude::*;

    use super::*;

    /// Hosts of few subnets, so that these are shared.
    fn ip() -> impl Strategy<Value = IpAddr> {
        let few = || 0..3u8;
        prop_oneof![
            (few(), few(), few()).prop_map(|(a, b, c)| Ipv4Addr::new(8, a, b, c).into()),
            (few(), few(), few(), few()).prop_map(|(a, b, c, d)| {
                let [a, b, c, d] = [a, b, c, d].map(u16::from);
                Ipv6Addr::new(0x2001, a, b, c << 8 | d, 0, 0, 0, 1).into()
            }),
        ]
    }

    /// How many of these hosts share a prefix of this length with one of them.
    fn sharing(all: &[IpAddr], one: IpAddr, v4: u32, v6: u32) -> u64 {
        let prefix = |ip: &IpAddr| match ip {
            IpAddr::V4(ip) => (4, u128::from(ip.to_bits() >> (32 - v4))),
            IpAddr::V6(ip) => (6, ip.to_bits() >> (128 - v6)),
        };
        all.iter()
            .filter(|other| prefix(other) == prefix(&one))
            .count() as u64
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(15), ..ProptestConfig::default() })]

        #[test]
        fn the_largest_subnet_by_prefix_is_evicted_first(all in prop::collection::vec(ip(), 1..60)) {
            let held = |ip: IpAddr| [(16, 32), (24, 48), (32, 56), (32, 64)].map(|(v4, v6)| sharing(&all, ip, v4, v6));
            let most = all.iter().map(|ip| held(*ip)).max();
            let oldest = eviction_victim(all.iter().enumerate().map(|(n, ip)| (n, Source::of_host(*ip), all.len() - n)));
            let oracle = (0..all.len()).filter(|n| Some(held(all[*n])) == most).min();
            prop_assert_eq!(oldest, oracle);
        }

        #[test]
        fn n_subnets_in_any_order_leave_about_one_part_in_n_free(order in prop::collection::vec(1..=60u64, 0..3000)) {
            let mut quotas = Quotas::default();
            let capacity = 1_000_000;
            for subnet in order.into_iter().chain(1..=60).map(Source::new) {
                let amount = quotas.available(subnet, capacity).min(if quotas.total() % 2 == 0 { 777 } else { capacity });
                prop_assert!(amount == 0 || quotas.admits(subnet, amount, capacity));
                quotas.add(subnet, amount);
            }
            prop_assert!(capacity - quotas.total() >= capacity / 70, "{} are used", quotas.total());
            prop_assert!(quotas.available(Source::new(61), capacity) > 0);
        }
    }

    #[test]
    fn one_subnet_gets_38_percent_of_the_capacity_and_the_local_node_gets_all() {
        let mut quotas = Quotas::default();
        assert_eq!(quotas.available(Source::new(1), 1000), 381);
        assert_eq!(quotas.available(Source::UNKNOWN, 1000), 1000);
        quotas.add(Source::new(1), 381);
        assert!(!quotas.admits(Source::new(1), 1, 1000));
        assert!(
            quotas.admits(Source::new(2), 619, 1000),
            "a first record only has to fit"
        );
        assert!(!quotas.admits(Source::new(2), 620, 1000));
        quotas.subtract(Source::new(1), 381);
        assert_eq!(quotas, Quotas::default());
    }

    #[test]
    fn a_subnet_within_an_equal_quota_may_republish_although_nothing_is_free() {
        let mut quotas = Quotas::default();
        for (subnet, amount) in [(1, 700), (2, 200), (3, 50), (4, 40)] {
            quotas.add(Source::new(subnet), amount);
        }
        let may_republish = |subnet, amount| {
            quotas.admits_republication(Source::new(subnet), Source::new(subnet), amount, 1000)
        };
        assert!(may_republish(2, 50) && may_republish(5, 200) && may_republish(0, 900));
        assert!(!may_republish(1, 10) && !may_republish(2, 51) && !may_republish(5, 201));
    }

    #[test]
    fn the_subnets_of_one_ipv6_provider_share_half_of_the_capacity() {
        let subnet = |provider, site| {
            let address = core::net::SocketAddr::from((
                Ipv6Addr::new(0x2a00, provider, site, 0, 0, 0, 0, 1),
                1,
            ));
            Source::of(&crate::Contact::new(crate::NodeId::default(), address))
        };
        let mut quotas = Quotas::default();
        for source in (0..2000).map(|site| subnet(1, site)).collect::<Vec<_>>() {
            if quotas.admits(source, 1, 1000) {
                quotas.add(source, 1);
            }
        }
        assert_eq!(quotas.total(), 500);
        assert!(quotas.available(subnet(2, 0), 1000) > 100);
    }

    #[test]
    fn entries_from_unknown_sources_are_evicted_once_they_are_the_majority() {
        let victim = |unknown| {
            let sources =
                core::iter::repeat_n(Source::UNKNOWN, unknown).chain((1..=10).map(Source::new));
            eviction_victim(sources.map(|source| (source, source, ())))
        };
        assert_ne!(victim(10), Some(Source::UNKNOWN));
        assert_eq!(victim(11), Some(Source::UNKNOWN));
    }
}
