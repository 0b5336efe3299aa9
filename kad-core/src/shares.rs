//! Fair shares of a limited resource: when it is full, the address group with the largest share is evicted first.

use alloc::collections::{BTreeMap, BTreeSet};
use core::array;

use crate::Source;

/// The shares of address groups in a limited resource, such as connections, circuits or records.
///
/// Groups are compared from wide to narrow: IPv4 /16, /24 and /32, IPv6 /32, /48, /56 and /64. So an attacker with a
/// whole prefix has the share of one group, and within a group the largest part is evicted first.
///
/// The share without a sender ([`Source::UNKNOWN`]) counts only if it is more than half of the total.
#[derive(Debug, Default)]
pub struct Shares {
    total: u64,
    amounts: BTreeMap<u64, u64>,
    /// `(wider group, amount, group)`, so that the largest part of a group is the last one in its range.
    ranking: BTreeSet<(u64, u64, u64)>,
}

/// The parent of the widest groups.
const ROOT: u64 = u64::MAX;

impl Shares {
    /// Adds to the share of a sender.
    pub fn add(&mut self, source: Source, amount: u64) {
        self.change(source, |held| held.saturating_add(amount));
    }

    /// Subtracts from the share of a sender.
    pub fn take(&mut self, source: Source, amount: u64) {
        self.change(source, |held| held.saturating_sub(amount));
    }

    /// The sum of all shares.
    #[must_use]
    pub const fn total(&self) -> u64 {
        self.total
    }

    /// The shares of the groups of a sender, widest first. The sender with the greatest value is evicted first.
    #[must_use]
    pub fn of(&self, source: Source) -> [u64; 4] {
        let mut groups = source.groups();
        let mut held = 0;
        array::from_fn(|_| {
            if let Some(group) = groups.next() {
                held = self.amounts.get(&group).copied().unwrap_or_default();
            }
            let is_small = source.is_unknown() && held <= self.total / 2;
            if is_small { 0 } else { held }
        })
    }

    /// The sender to evict for a new one, whose amount is already added, and whether it has the larger share.
    ///
    /// [`Source::UNKNOWN`] displaces others only up to the share of one sender. Otherwise records that a hostile
    /// neighbour offers for repair would halve the share of every group.
    #[must_use]
    pub fn victim_for(&self, newcomer: Source) -> Option<(Source, bool)> {
        let largest = self.largest()?;
        let amount = |source: Source| self.amounts.get(&source.to_u64());
        if newcomer.is_unknown() && amount(newcomer) >= amount(largest) {
            return Some((newcomer, false));
        }
        Some((largest, self.of(largest) > self.of(newcomer)))
    }

    /// The sender to evict first: the largest one of the largest group.
    #[must_use]
    pub fn largest(&self) -> Option<Source> {
        if self.of(Source::UNKNOWN)[0] > 0 {
            return Some(Source::UNKNOWN);
        }
        let mut group = ROOT;
        let largest_part = |group| {
            self.ranking
                .range((group, 0, 0)..(group, u64::MAX, 0))
                .next_back()
        };
        while let Some(&(_, _, part)) = largest_part(group) {
            group = part;
        }
        (group != ROOT).then_some(Source::new(group))
    }

    fn change(&mut self, source: Source, change: impl Fn(u64) -> u64) {
        self.total = change(self.total);
        let mut parent = ROOT;
        for group in source.groups() {
            let before = self.amounts.remove(&group).unwrap_or_default();
            let after = change(before);
            self.ranking.remove(&(parent, before, group));
            if after > 0 {
                self.amounts.insert(group, after);
                if !source.is_unknown() {
                    self.ranking.insert((parent, after, group));
                }
            }
            parent = group;
        }
    }
}

/// The member to evict from a full list. `all` has its members and the new one, each with its sender and a rank, such
/// as its idle time. Within the group with the largest share, and among groups with equal shares, the greatest rank is
/// evicted.
pub fn eviction_victim<T, R: Ord>(all: impl Iterator<Item = (T, Source, R)> + Clone) -> Option<T> {
    // A list that is searched once needs no ranking.
    let mut shares = Shares::default();
    for (_, source, _) in all.clone() {
        shares.total += 1;
        source
            .groups()
            .for_each(|group| *shares.amounts.entry(group).or_default() += 1);
    }
    let ranked = all.map(|(member, source, rank)| (member, (shares.of(source), rank)));
    ranked
        .max_by(|(_, one), (_, other)| one.cmp(other))
        .map(|(member, _)| member)
}

/// Whether a sender gets one of `capacity` permits, for work that cannot be interrupted. `held` has the sender of each
/// permit in use.
///
/// A sender may hold as many as are free, and its widest address group twice as many (dynamic thresholds, Choudhury and
/// Hahne 1998). The last quarter is for groups that hold none. So one sender gets half at most, and using up all
/// permits takes more than `capacity / 4` groups.
pub fn is_within_share(held: impl Iterator<Item = Source>, newcomer: Source, capacity: usize) -> bool {
    let (mut free, mut of_group, mut of_sender) = (capacity, 0, 0);
    for source in held {
        free = free.saturating_sub(1);
        of_group += usize::from(source.groups().next() == newcomer.groups().next());
        of_sender += usize::from(source == newcomer);
    }
    of_sender < free && of_group < 2 * free && (of_group == 0 || free > capacity / 4)
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;
    use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};

    use proptest::prelude::*;

    use super::*;

    /// Hosts of few groups, so that these are shared.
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
        all.iter().filter(|other| prefix(other) == prefix(&one)).count() as u64
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(15), ..ProptestConfig::default() })]

        #[test]
        fn the_largest_group_by_prefix_is_evicted_first(all in prop::collection::vec(ip(), 1..60), gone in 0..60usize) {
            let gone = gone.min(all.len() - 1);
            let mut shares = Shares::default();
            all.iter().for_each(|ip| shares.add(Source::of_host(*ip), 3));
            all[..gone].iter().for_each(|ip| shares.take(Source::of_host(*ip), 3));
            let all = &all[gone..];
            let held = |ip: IpAddr| [(16, 32), (24, 48), (32, 56), (32, 64)].map(|(v4, v6)| 3 * sharing(all, ip, v4, v6));
            let most = all.iter().map(|ip| held(*ip)).max();
            for ip in all {
                prop_assert_eq!(shares.of(Source::of_host(*ip)), held(*ip));
            }
            prop_assert_eq!(shares.total(), 3 * all.len() as u64);
            // Of groups that hold the same, the one that is chosen may differ.
            let largest = shares.largest().map(|source| shares.of(source)[0]);
            prop_assert_eq!(largest, most.map(|most| most[0]));
            let oldest = eviction_victim(all.iter().enumerate().map(|(n, ip)| (n, Source::of_host(*ip), all.len() - n)));
            let oracle = (0..all.len()).filter(|n| Some(held(all[*n])) == most).min();
            prop_assert_eq!(oldest, oracle);
            all.iter().for_each(|ip| shares.take(Source::of_host(*ip), 3));
            prop_assert!(shares.amounts.is_empty() && shares.ranking.is_empty(), "no entries are left");
        }
    }

    #[test]
    fn sixty_sites_of_one_provider_have_the_share_of_one() {
        let mut shares = Shares::default();
        let honest: Vec<_> = (0..30).map(|n| Source::of_host([45, n, 0, 1].into())).collect();
        honest.iter().for_each(|source| shares.add(*source, 20));
        (0..60u16).for_each(|n| {
            let ip = Ipv6Addr::new(0x2a00, 1, n, 0, 0, 0, 0, 1);
            shares.add(Source::of_host(ip.into()), 1);
        });
        let largest = shares.largest().unwrap();
        assert!(!honest.contains(&largest), "60 of one provider are more than 20");
    }

    #[test]
    fn the_share_without_a_sender_is_evicted_once_it_is_more_than_half() {
        let mut shares = Shares::default();
        shares.add(Source::UNKNOWN, 10);
        assert_eq!(shares.largest(), Some(Source::UNKNOWN));
        (1..=10).for_each(|n| shares.add(Source::new(n), 1));
        assert_ne!(shares.largest(), Some(Source::UNKNOWN));
        shares.add(Source::UNKNOWN, 1);
        assert_eq!(shares.largest(), Some(Source::UNKNOWN));
    }
}
