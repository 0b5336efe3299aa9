//! Which peers a node admits: the verdict of a rule, and bans of ids and subnets.

use alloc::collections::{BTreeMap, BTreeSet};
use core::fmt;
use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use core::str::FromStr;

use crate::{Address, Contact, Instant, NodeId};

/// Most timed bans of a node, which take about 1 MiB.
pub const MAX_BANS: usize = 16_384;

/// What a node grants a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Access {
    /// The peer gets no answer to any request.
    Refused,
    /// The peer may read and write, but is in no routing table, result or set of holders.
    Client,
    /// The peer may also route lookups and hold records.
    Full,
}

/// The IP addresses with a common prefix, written as in `203.0.113.0/24` (RFC 4632, section 3.1).
/// A single address is a subnet too.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Subnet {
    first: IpAddr,
    prefix_length: u8,
}

impl Subnet {
    /// The addresses that share their first `prefix_length` bits with `ip`; `None` if the address has
    /// fewer bits. An IPv4-mapped IPv6 address counts as IPv4.
    #[must_use]
    pub fn new(ip: IpAddr, prefix_length: u8) -> Option<Self> {
        let first = match ip.to_canonical() {
            IpAddr::V4(ip) => {
                let host_bits = Ipv4Addr::BITS.checked_sub(prefix_length.into())?;
                let mask = u32::MAX.checked_shl(host_bits).unwrap_or(0);
                Ipv4Addr::from_bits(ip.to_bits() & mask).into()
            }
            IpAddr::V6(ip) => {
                let host_bits = Ipv6Addr::BITS.checked_sub(prefix_length.into())?;
                let mask = u128::MAX.checked_shl(host_bits).unwrap_or(0);
                Ipv6Addr::from_bits(ip.to_bits() & mask).into()
            }
        };
        Some(Self {
            first,
            prefix_length,
        })
    }

    /// Whether an address is in this subnet.
    #[must_use]
    pub fn contains(&self, ip: IpAddr) -> bool {
        Self::new(ip, self.prefix_length) == Some(*self)
    }
}

impl From<IpAddr> for Subnet {
    fn from(ip: IpAddr) -> Self {
        let first = ip.to_canonical();
        Self {
            first,
            prefix_length: if first.is_ipv4() { 32 } else { 128 },
        }
    }
}

impl FromStr for Subnet {
    type Err = ParseBanTargetError;

    fn from_str(text: &str) -> Result<Self, ParseBanTargetError> {
        let parse = || match text.split_once('/') {
            Some((ip, length)) => Self::new(ip.parse().ok()?, length.parse().ok()?),
            None => text.parse::<IpAddr>().ok().map(Self::from),
        };
        parse().ok_or(ParseBanTargetError)
    }
}

impl fmt::Display for Subnet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.first, self.prefix_length)
    }
}

/// The peers that a ban applies to. As text, it is a node id, an IP address or a [`Subnet`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum BanTarget {
    /// One node, at any address.
    Node(NodeId),
    /// All nodes at the addresses of a subnet.
    Subnet(Subnet),
}

impl From<NodeId> for BanTarget {
    fn from(id: NodeId) -> Self {
        Self::Node(id)
    }
}

impl From<Subnet> for BanTarget {
    fn from(subnet: Subnet) -> Self {
        Self::Subnet(subnet)
    }
}

impl From<IpAddr> for BanTarget {
    fn from(ip: IpAddr) -> Self {
        Self::Subnet(ip.into())
    }
}

impl FromStr for BanTarget {
    type Err = ParseBanTargetError;

    fn from_str(text: &str) -> Result<Self, ParseBanTargetError> {
        match text.parse() {
            Ok(id) => Ok(Self::Node(id)),
            Err(_) => text.parse().map(Self::Subnet),
        }
    }
}

impl fmt::Display for BanTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(id) => id.fmt(f),
            Self::Subnet(subnet) => subnet.fmt(f),
        }
    }
}

/// A text is not a valid [`BanTarget`] or [`Subnet`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct ParseBanTargetError;

impl fmt::Display for ParseBanTargetError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("expected a node id, an IP address, or a subnet such as 203.0.113.0/24")
    }
}

impl core::error::Error for ParseBanTargetError {}

/// A node has [`MAX_BANS`] bans. The new ban does not apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct TooManyBans;

impl fmt::Display for TooManyBans {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "ban limit reached ({MAX_BANS}); lift a ban, or ban subnets in place of ids"
        )
    }
}

impl core::error::Error for TooManyBans {}

/// A list of bans, each with its end. Collecting targets makes a list of bans without end.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Bans {
    ends: BTreeMap<BanTarget, Instant>,
    /// The prefix lengths that a search has to try: at most 129.
    prefix_lengths: BTreeSet<u8>,
}

impl Bans {
    /// Bans a target until `end`, which replaces the end of an earlier ban.
    ///
    /// # Errors
    /// If [`MAX_BANS`] other bans have not ended by `now`.
    pub fn insert(
        &mut self,
        now: Instant,
        target: BanTarget,
        end: Instant,
    ) -> Result<(), TooManyBans> {
        if self.ends.len() >= MAX_BANS && !self.ends.contains_key(&target) {
            self.ends.retain(|_, end| now < *end);
            if self.ends.len() >= MAX_BANS {
                return Err(TooManyBans);
            }
        }
        self.add(target, end);
        Ok(())
    }

    fn add(&mut self, target: BanTarget, end: Instant) {
        if let BanTarget::Subnet(subnet) = target {
            self.prefix_lengths.insert(subnet.prefix_length);
        }
        self.ends.insert(target, end);
    }

    /// Lifts the ban of exactly this target. Returns whether it was in force.
    pub fn remove(&mut self, now: Instant, target: BanTarget) -> bool {
        self.ends.remove(&target).is_some_and(|end| now < end)
    }

    /// The bans in force with their ends, ids before subnets.
    pub fn iter(&self, now: Instant) -> impl Iterator<Item = (BanTarget, Instant)> {
        let all = self.ends.iter().map(|(target, end)| (*target, *end));
        all.filter(move |(_, end)| now < *end)
    }

    /// Whether an id is banned.
    #[must_use]
    pub fn has_id(&self, now: Instant, id: NodeId) -> bool {
        self.has(now, id.into())
    }

    /// Whether an address is in a banned subnet.
    #[must_use]
    pub fn has_host(&self, now: Instant, ip: IpAddr) -> bool {
        let lengths = self.prefix_lengths.iter();
        let mut subnets = lengths.filter_map(|length| Subnet::new(ip, *length));
        subnets.any(|subnet| self.has(now, subnet.into()))
    }

    /// Whether the id of a contact is banned, or any host of its address.
    #[must_use]
    pub fn has_contact(&self, now: Instant, contact: &Contact<impl Address>) -> bool {
        self.has_id(now, contact.id) || contact.address.hosts().any(|ip| self.has_host(now, ip))
    }

    fn has(&self, now: Instant, target: BanTarget) -> bool {
        self.ends.get(&target).is_some_and(|end| now < *end)
    }
}

impl FromIterator<BanTarget> for Bans {
    fn from_iter<I: IntoIterator<Item = BanTarget>>(targets: I) -> Self {
        let mut bans = Self::default();
        for target in targets {
            bans.add(target, Instant::MAX);
        }
        bans
    }
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString as _;
    use alloc::vec::Vec;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn ban_targets_parse_from_all_forms_and_print_in_canonical_form() {
        let id = "ab".repeat(32);
        for (text, printed) in [
            (id.as_str(), id.as_str()),
            ("203.0.113.7", "203.0.113.7/32"),
            ("203.0.113.7/24", "203.0.113.0/24"),
            ("::ffff:203.0.113.7", "203.0.113.7/32"),
            ("2001:db8:1:2::7/48", "2001:db8:1::/48"),
            ("1.2.3.4/0", "0.0.0.0/0"),
        ] {
            assert_eq!(text.parse::<BanTarget>().unwrap().to_string(), printed);
        }
        for text in ["", "ab", "1.2.3.4/33", "::/129", "1.2.3.4/", "1.2.3.4:80"] {
            assert_eq!(text.parse::<BanTarget>(), Err(ParseBanTargetError));
        }
    }

    #[test]
    fn a_full_ban_list_accepts_a_new_ban_once_another_has_expired() {
        let at = Instant::from_micros;
        let id = |n: usize| NodeId::from_limbs([n as u64, 0, 0, 0]);
        let mut bans = Bans::default();
        for n in 0..MAX_BANS {
            bans.insert(at(0), id(n).into(), at(10 + n as u64)).unwrap();
        }
        let new = id(MAX_BANS);
        assert_eq!(bans.insert(at(9), new.into(), at(99)), Err(TooManyBans));
        assert_eq!(bans.insert(at(9), id(1).into(), at(99)), Ok(()));
        assert!(bans.has_id(at(9), id(0)) && !bans.has_id(at(10), id(0)));
        assert_eq!(bans.insert(at(10), new.into(), at(99)), Ok(()));
    }

    proptest! {
        #[test]
        fn a_host_is_banned_if_it_shares_the_prefix_of_a_subnet(
            subnets in prop::collection::vec((0..64u32, 0..=32u8), 0..6),
            host in 0..64u32,
        ) {
            // The bits are spread, so that prefixes of all lengths match sometimes.
            let spread = |bits: u32| (0..6).map(|n| (bits >> n & 1) << (6 * n + 1)).sum::<u32>();
            let ip = |bits| IpAddr::from(Ipv4Addr::from_bits(spread(bits)));
            let targets: Vec<_> = subnets.iter().map(|&(bits, length)| Subnet::new(ip(bits), length).unwrap().into()).collect();
            let oracle = subnets.iter().any(|&(bits, length)| (spread(bits) ^ spread(host)).leading_zeros() >= length.into());
            let bans = Bans::from_iter(targets);
            prop_assert_eq!(bans.has_host(Instant::ZERO, ip(host)), oracle);
            prop_assert!(!bans.has_host(Instant::ZERO, Ipv6Addr::LOCALHOST.into()));
        }
    }
}
