//! The senders of records, grouped by address.

use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::contact::Subnets;
use crate::limits::access::Subnet;
use crate::{Address, Contact, NodeId};

/// Marks a sender without wider subnets: that of a node id or of a private address.
const UNGROUPED: u64 = 1 << 63;

/// Distinguishes the records that a subnet passes on from those that it writes.
const PASSED_ON: u64 = 1 << 60;

/// The sender of a record, as a number that all nodes of one subnet share. A store limits
/// the quota of each. Two senders may have the same number by chance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Source(u64);

impl Source {
    /// No sender: this node has stored the record itself.
    pub const UNKNOWN: Self = Self(0);

    /// The sender with this number.
    #[must_use]
    pub const fn new(number: u64) -> Self {
        Self(number)
    }

    /// The number, to be stored; 0 for no sender.
    #[must_use]
    pub const fn to_u64(self) -> u64 {
        self.0
    }

    /// A peer as a sender: the /24 or /48 of its address
    /// ([`Subnets::narrow`](crate::routing::Subnets)), as ids cost nothing. Where
    /// addresses have no subnets, as on loopback and in private networks, each peer has its own.
    #[must_use]
    pub fn of<A: Address>(peer: &Contact<A>) -> Self {
        Self::of_subnet(&peer.address).unwrap_or_else(|| Self::of_id(peer.id))
    }

    pub(crate) fn of_subnet<A: Address>(address: &A) -> Option<Self> {
        Some(Self(address.subnets()?.narrow & !PASSED_ON))
    }

    /// A peer whose address has no subnets, as a sender.
    #[must_use]
    pub const fn of_id(peer: NodeId) -> Self {
        let [a, b, c, d] = peer.to_key().to_limbs();
        Self(UNGROUPED | (a ^ b ^ c ^ d) & !PASSED_ON)
    }

    /// A host as a sender: its IPv4 address or its IPv6 /64.
    #[must_use]
    pub fn of_host(ip: IpAddr) -> Self {
        let local = || match ip.to_canonical() {
            IpAddr::V4(ip) => UNGROUPED | u64::from(ip.to_bits()),
            IpAddr::V6(ip) => UNGROUPED | (ip.to_bits() >> 64) as u64,
        };
        Self(Subnets::of_ip(ip).map_or_else(local, |subnets| subnets.host))
    }

    /// A client without a node id as a sender: its /24 or /48, or else its private address.
    #[must_use]
    pub fn of_client(ip: IpAddr) -> Self {
        // 6to4 (RFC 3056) gives each IPv4 address a /48, so a /24 would count as 256 subnets.
        let ip = match ip {
            IpAddr::V6(ip) if ip.segments()[0] == 0x2002 => {
                Ipv4Addr::from_bits((ip.to_bits() >> 80) as u32).into()
            }
            ip => ip,
        };
        let sender =
            Subnets::of_ip(ip).map_or_else(|| Self::of_host(ip).0, |subnets| subnets.narrow);
        Self(sender & !PASSED_ON)
    }

    /// The sender of the records that a peer passes on in a repair. Any node may have written them,
    /// so they have a quota of their own, and leave the peer's quota to its own writes.
    #[must_use]
    pub fn passed_on_by<A: Address>(peer: &Contact<A>) -> Self {
        Self::of(peer).counterpart()
    }

    /// Whether the sender of a record has [passed it on](Self::passed_on_by).
    #[must_use]
    pub const fn is_passed_on(self) -> bool {
        self.0 & PASSED_ON != 0
    }

    /// The IPv4 /24 or IPv6 /48 of the sender of a record; `None` if it has no public address.
    #[must_use]
    pub fn to_subnet(self) -> Option<Subnet> {
        // The top byte is the marker of `Subnets`.
        match (self.0 & !PASSED_ON) >> 56 {
            0x05 => Subnet::new(Ipv4Addr::from_bits((self.0 << 8) as u32).into(), 24),
            0x07 => Subnet::new(Ipv6Addr::from_bits(u128::from(self.0) << 80).into(), 48),
            _ => None,
        }
    }

    /// The other of the two senders of a subnet.
    pub(crate) const fn counterpart(self) -> Self {
        Self(self.0 ^ PASSED_ON)
    }

    /// Its subnets, widest first.
    pub(crate) fn subnets(self) -> impl Iterator<Item = u64> {
        // The top byte is the marker of `Subnets`.
        let narrower_by: &[u32] = match self.0 >> 56 {
            0x05 => &[8, 0],
            0x07 => &[16, 0],
            0x08 => &[16, 8, 0],
            0x20..=0x3f => &[32, 16, 8, 0],
            _ => &[0],
        };
        narrower_by.iter().map(move |bits| self.0 >> bits)
    }

    /// The /32 of a sender that is an IPv6 /48, and the divisor of the capacity that limits it.
    pub(crate) const fn ipv6_block(self) -> Option<(u64, u64)> {
        match self.0 >> 56 {
            0x07 => Some((self.0 >> 16, 2)),
            // Passed on.
            0x17 => Some((self.0 >> 16, 4)),
            _ => None,
        }
    }

    /// Whether there is no sender.
    #[must_use]
    pub const fn is_unknown(self) -> bool {
        self.0 == Self::UNKNOWN.0
    }
}

#[cfg(test)]
mod tests {
    use core::net::SocketAddr;

    use super::*;
    use crate::NodeId;

    fn source(id: u64, address: &str) -> Source {
        let address: SocketAddr = address.parse().unwrap();
        Source::of(&Contact::new(NodeId::from_limbs([id, 0, 0, 0]), address))
    }

    #[test]
    fn nodes_in_one_subnet_are_one_source_regardless_of_their_ids() {
        assert_eq!(source(1, "8.8.8.8:1"), source(2, "8.8.8.9:2"));
        assert_ne!(source(1, "8.8.8.8:1"), source(1, "8.8.9.8:1"));
        assert_eq!(
            source(1, "[2001:db8:1::1]:1"),
            source(2, "[2001:db8:1:2::1]:1")
        );
    }

    #[test]
    fn both_sources_of_a_public_peer_name_its_subnet() {
        for (address, subnet) in [
            ("8.8.9.8:1", "8.8.9.0/24"),
            ("[2a00:db8:1:2::1]:1", "2a00:db8:1::/48"),
            ("10.0.0.1:1", "none"),
        ] {
            let direct = source(u64::MAX, address);
            assert!(!direct.is_passed_on() && direct.counterpart().is_passed_on());
            assert_eq!(direct.to_subnet(), subnet.parse().ok());
            assert_eq!(direct.counterpart().to_subnet(), subnet.parse().ok());
        }
    }

    #[test]
    fn nodes_without_a_subnet_are_distinguished_by_their_ids() {
        assert_ne!(source(1, "127.0.0.1:1"), source(2, "127.0.0.1:1"));
        assert_eq!(source(1, "127.0.0.1:1"), source(1, "10.0.0.1:7"));
        assert!(!source(0, "127.0.0.1:1").is_unknown());
        assert!(!source(0, "8.8.8.8:1").is_unknown());
    }
}
