//! The result of a crawl.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use kad_core::routing::Subnets;
use kad_net::WireAddress as _;
use kad_net::quic::NodeAddress;

use super::bucket_counts::BucketCount;
use super::crawler::{Crawler, KnownNode, State};

/// The number of subnets that are listed, largest first.
pub const MAX_SUBNETS: usize = 20;

/// The result of a crawl.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct CrawlReport {
    /// Number of servers: the reachable nodes, and this node if it is in server mode.
    pub size: usize,
    /// Number of known nodes, without this one.
    pub discovered: usize,
    /// Known nodes that have answered or refused.
    pub reachable: usize,
    /// Reachable nodes that refused to return contacts, or sent an invalid answer.
    pub refused: usize,
    /// Known nodes that did not answer at any known address.
    pub dead: usize,
    /// Known nodes that were not asked: the dial limits of their subnet were reached, only a
    /// node that names too many dead ones named them, or the crawl was stopped.
    pub unknown: usize,
    /// How often answers had nodes beyond `CrawlOptions::max_nodes`. If it is above 0, the crawl
    /// does not cover the whole network.
    pub skipped: u64,
    /// Whether the crawl was stopped early.
    pub stopped: bool,
    /// Requests sent.
    pub requests: u64,
    /// Requests without an answer.
    pub unanswered: u64,
    /// Duration of the crawl.
    pub elapsed: Duration,
    /// Round-trip times to the nodes that answered.
    pub latency: Latency,
    /// Subnets of the reachable nodes.
    pub subnets: SubnetStats,
    /// Buckets of all routing tables, the most distant first, without empty ones.
    pub buckets: Vec<BucketStats>,
}

impl CrawlReport {
    /// Whether the state of all known nodes was determined.
    #[must_use]
    pub const fn is_complete(&self) -> bool {
        !self.stopped && self.skipped == 0 && self.unknown == 0
    }
}

/// One bucket of all routing tables.
#[derive(Debug, Clone, Copy, PartialEq)]
#[non_exhaustive]
pub struct BucketStats {
    /// Length in bits of the prefix that its contacts share with the node.
    pub bucket: u32,
    /// Mean number of contacts over all nodes that answered. They leave out the crawling node.
    pub contacts: f64,
    /// Contacts that were found to be alive or dead.
    pub known: u64,
    /// Dead contacts.
    pub dead: u64,
}

impl BucketStats {
    /// The share of dead contacts among the known ones, from 0 to 1.
    #[must_use]
    pub fn dead_share(&self) -> f64 {
        self.dead as f64 / self.known.max(1) as f64
    }
}

/// The shortest round-trip time to each node, without dialling.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Latency {
    /// Microseconds in ascending order.
    sorted: Vec<u32>,
}

impl Latency {
    fn new(times: impl Iterator<Item = Duration>) -> Self {
        let micros = |time: Duration| u32::try_from(time.as_micros()).unwrap_or(u32::MAX);
        let mut sorted: Vec<u32> = times.map(micros).collect();
        sorted.sort_unstable();
        Self { sorted }
    }

    /// Number of measured nodes.
    #[must_use]
    pub const fn nodes(&self) -> usize {
        self.sorted.len()
    }

    /// The quantile by nearest rank: 0.5 is the median. `None` without measurements.
    #[must_use]
    pub fn quantile(&self, share: f64) -> Option<Duration> {
        let rank = (share * self.sorted.len() as f64).ceil() as usize;
        let index = rank.clamp(1, self.sorted.len().max(1)) - 1;
        let micros = self.sorted.get(index)?;
        Some(Duration::from_micros(u64::from(*micros)))
    }

    /// A histogram: the upper bound of each class, and its number of nodes. The bounds are powers
    /// of two in microseconds, at most 33.
    #[must_use]
    pub fn histogram(&self) -> Vec<(Duration, usize)> {
        let class = |micros: u32| u32::BITS - micros.leading_zeros();
        let (Some(&first), Some(&last)) = (self.sorted.first(), self.sorted.last()) else {
            return Vec::new();
        };
        let classes = class(first)..=class(last);
        let bar = |this: u32| {
            let nodes = self.sorted.iter().filter(|&&micros| class(micros) == this);
            (Duration::from_micros(1 << this), nodes.count())
        };
        classes.map(bar).collect()
    }
}

/// Subnets of the nodes, by the first socket address of each.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct SubnetStats {
    /// Nodes with loopback, private or link-local addresses, which belong to no subnet.
    pub private: usize,
    /// IPv4 /16 and IPv6 /32, typical for one organisation.
    pub wide: SubnetSizes,
    /// IPv4 /24 and IPv6 /48, typical for one location.
    pub narrow: SubnetSizes,
}

/// The distribution of nodes over subnets with one prefix length.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct SubnetSizes {
    /// Number of subnets.
    pub distinct: usize,
    /// The [`MAX_SUBNETS`] largest subnets with their numbers of nodes, largest first.
    pub largest: Vec<(String, usize)>,
}

impl SubnetStats {
    fn new(ips: impl Iterator<Item = IpAddr>) -> Self {
        let mut wide = HashMap::new();
        let mut narrow = HashMap::new();
        let mut private = 0;
        for ip in ips {
            let Some(subnets) = Subnets::of_ip(ip) else {
                private += 1;
                continue;
            };
            wide.entry(subnets.wide).or_insert((ip, 0)).1 += 1;
            narrow.entry(subnets.narrow).or_insert((ip, 0)).1 += 1;
        }
        Self {
            private,
            wide: SubnetSizes::new(wide.into_values(), 16, 32),
            narrow: SubnetSizes::new(narrow.into_values(), 24, 48),
        }
    }
}

impl SubnetSizes {
    fn new(subnets: impl ExactSizeIterator<Item = (IpAddr, usize)>, v4: u32, v6: u32) -> Self {
        let distinct = subnets.len();
        let named = subnets.map(|(ip, nodes)| (prefix(ip, v4, v6), nodes));
        let mut largest: Vec<(String, usize)> = named.collect();
        largest.sort_unstable_by(|(a, a_nodes), (b, b_nodes)| {
            b_nodes.cmp(a_nodes).then_with(|| a.cmp(b))
        });
        largest.truncate(MAX_SUBNETS);
        Self { distinct, largest }
    }
}

/// The network of an address in CIDR notation.
fn prefix(ip: IpAddr, v4: u32, v6: u32) -> String {
    match ip.to_canonical() {
        IpAddr::V4(ip) => {
            let network = ip.to_bits() & (u32::MAX << (u32::BITS - v4));
            format!("{}/{v4}", std::net::Ipv4Addr::from_bits(network))
        }
        IpAddr::V6(ip) => {
            let network = ip.to_bits() & (u128::MAX << (u128::BITS - v6));
            format!("{}/{v6}", std::net::Ipv6Addr::from_bits(network))
        }
    }
}

impl Crawler<NodeAddress> {
    /// The result so far. `is_server` is the mode of the crawling node.
    pub(super) fn report(&self, is_server: bool, stopped: bool, elapsed: Duration) -> CrawlReport {
        let count = |state| {
            self.nodes
                .values()
                .filter(|node| node.state == state)
                .count()
        };
        let answered = count(State::Answered);
        let refused = count(State::Refused);
        let reachable = answered + refused;
        let alive = self.nodes.values().filter(|node| node.state.is_alive());
        let ips =
            alive.filter_map(|node| node.address.sockets().first().map(std::net::SocketAddr::ip));
        let bucket_stats = |(bucket, BucketCount { named, alive, dead })| BucketStats {
            bucket,
            contacts: named as f64 / answered.max(1) as f64,
            known: alive + dead,
            dead,
        };
        CrawlReport {
            size: reachable + usize::from(is_server),
            discovered: self.nodes.len(),
            reachable,
            refused,
            dead: count(State::Dead),
            unknown: count(State::Unknown),
            skipped: self.skipped,
            stopped,
            requests: self.requests,
            unanswered: self.unanswered,
            elapsed,
            latency: Latency::new(self.nodes.values().filter_map(KnownNode::min_rtt)),
            subnets: SubnetStats::new(ips),
            buckets: self.bucket_counts.buckets().map(bucket_stats).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_use_the_closest_rank_and_histograms_powers_of_two() {
        let ms = Duration::from_millis;
        let none = Latency::default();
        assert_eq!((none.quantile(0.5), none.histogram()), (None, Vec::new()));
        let latency = Latency::new((1..=100).rev().map(ms));
        for (share, expected) in [(0.0, 1), (0.1, 10), (0.5, 50), (0.99, 99), (1.0, 100)] {
            assert_eq!(latency.quantile(share), Some(ms(expected)));
        }
        let histogram = latency.histogram();
        assert_eq!(histogram.first(), Some(&(Duration::from_micros(1024), 1)));
        assert_eq!(
            histogram.last(),
            Some(&(Duration::from_micros(131_072), 35))
        );
        assert_eq!(histogram.iter().map(|(_, nodes)| nodes).sum::<usize>(), 100);
        let one = Latency::new([Duration::ZERO, Duration::MAX].into_iter());
        assert_eq!(one.histogram().len(), 33);
    }

    #[test]
    fn addresses_are_grouped_by_network() {
        let at = |ip: &str| -> IpAddr { ip.parse().unwrap() };
        let ips = [
            "127.0.0.1",
            "10.1.2.3",
            "203.0.113.9",
            "203.0.113.77",
            "203.0.114.1",
            "::ffff:203.0.113.1",
            "2001:db8:1::7",
        ];
        let subnets = SubnetStats::new(ips.into_iter().map(at));
        assert_eq!(subnets.private, 2);
        let named = |name: &str, nodes| (name.to_owned(), nodes);
        assert_eq!(
            subnets.wide.largest,
            [named("203.0.0.0/16", 4), named("2001:db8::/32", 1)]
        );
        assert_eq!(subnets.narrow.distinct, 3);
        assert_eq!(subnets.narrow.largest[0], named("203.0.113.0/24", 3));
        assert_eq!(subnets.narrow.largest[1], named("2001:db8:1::/48", 1));
    }

    #[test]
    fn only_the_largest_subnets_are_listed() {
        let ip = |n: u32| IpAddr::from([44, (n % 100) as u8, (n / 100) as u8, 1]);
        let subnets = SubnetStats::new((0..250).map(ip));
        assert_eq!((subnets.wide.distinct, subnets.narrow.distinct), (100, 250));
        assert_eq!(subnets.wide.largest.len(), MAX_SUBNETS);
        assert_eq!(subnets.wide.largest[0], ("44.0.0.0/16".to_owned(), 3));
    }
}
