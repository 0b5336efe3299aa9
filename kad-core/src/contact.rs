//! Contacts: nodes with their addresses.

use core::fmt;
use core::net::{IpAddr, SocketAddr};

use crate::NodeId;

/// The address of a node in some transport.
///
/// The core stores, compares and returns addresses, and limits contacts by the subnets of their
/// addresses. It clones them often, so use an `Arc` for more than 16 bytes.
pub trait Address: Clone + PartialEq + fmt::Debug {
    /// The subnets by which the table limits the contacts of one operator; `None` for no limit, as
    /// on loopback and in private networks. An address that is dialled by a key, and has no proven IP
    /// address, returns [`Subnets::UNKNOWN_HOST`].
    fn subnets(&self) -> Option<Subnets> {
        None
    }

    /// The subnets of each host that this address names, at most [`MAX_HOSTS`]; the first are those
    /// of [`subnets`](Self::subnets). They limit how many requests go to one host.
    fn all_subnets(&self) -> [Option<Subnets>; MAX_HOSTS] {
        let mut all = [None; MAX_HOSTS];
        all[0] = self.subnets();
        all
    }

    /// The IP addresses that this address names, for bans of subnets. Default none.
    fn hosts(&self) -> impl Iterator<Item = IpAddr> {
        core::iter::empty()
    }

    /// Whether two addresses have an endpoint in common, so that only one node can answer at both.
    fn overlaps(&self, other: &Self) -> bool {
        self == other
    }
}

/// Most hosts of one address: two of each IP family.
pub const MAX_HOSTS: usize = 4;

/// The subnets of an address by prefix: /16, /24 and /32 of IPv4, /32, /48 and /64 of IPv6.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Subnets {
    /// The prefix of one organisation: IPv4 /16, IPv6 /32.
    pub wide: u64,
    /// The narrow prefix: IPv4 /24, IPv6 /48.
    pub narrow: u64,
    /// One host: the IPv4 address, or the IPv6 /64.
    pub host: u64,
}

/// Selects one of the subnets of an address.
pub(crate) type Width = fn(&Subnets) -> u64;
pub(crate) const WIDE: Width = |subnets| subnets.wide;
pub(crate) const NARROW: Width = |subnets| subnets.narrow;
pub(crate) const HOST: Width = |subnets| subnets.host;

impl Subnets {
    /// The subnets that all peers without a proven IP address share, as their keys cost nothing. They
    /// have one quota, and an open network treats them as clients.
    pub const UNKNOWN_HOST: Self = Self {
        wide: 9 << 56,
        narrow: 9 << 56,
        host: 9 << 56,
    };

    /// The subnets of an IP address in global scope, `None` for loopback, private, link-local and
    /// unspecified ones.
    #[must_use]
    pub fn of_ip(ip: IpAddr) -> Option<Self> {
        match ip.to_canonical() {
            IpAddr::V4(v4) => {
                let local = v4.is_loopback()
                    || v4.is_private()
                    || v4.is_link_local()
                    || v4.is_unspecified();
                let bits = u64::from(v4.to_bits());
                // A marker in the top byte keeps the families and the widths apart.
                (!local).then_some(Self {
                    wide: 4 << 56 | bits >> 16,
                    narrow: 5 << 56 | bits >> 8,
                    host: 8 << 56 | bits,
                })
            }
            IpAddr::V6(v6) => {
                let local = v6.is_loopback()
                    || v6.is_unspecified()
                    || v6.is_unique_local()
                    || v6.is_unicast_link_local();
                let top = (v6.to_bits() >> 64) as u64;
                (!local).then_some(Self {
                    wide: 6 << 56 | top >> 32,
                    narrow: 7 << 56 | top >> 16,
                    host: top,
                })
            }
        }
    }
}

impl Address for SocketAddr {
    fn subnets(&self) -> Option<Subnets> {
        Subnets::of_ip(self.ip())
    }

    fn hosts(&self) -> impl Iterator<Item = IpAddr> {
        core::iter::once(self.ip())
    }
}

/// A number as an address, for tests and simulators.
impl Address for u32 {}

/// A node with its address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Contact<A> {
    /// The id of the node.
    pub id: NodeId,
    /// Its address.
    pub address: A,
}

impl<A: Address> Contact<A> {
    /// The [narrow](Subnets::narrow) subnet of its address; `None` outside of global scope.
    pub(crate) fn subnet(&self) -> Option<u64> {
        Some(self.address.subnets()?.narrow)
    }
}

impl<A> Contact<A> {
    /// Creates a contact.
    pub const fn new(id: NodeId, address: A) -> Self {
        Self { id, address }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_global_addresses_have_subnets() {
        for local in [
            "127.0.0.1",
            "10.1.2.3",
            "192.168.0.1",
            "169.254.1.1",
            "::1",
            "fe80::1",
            "fd00::1",
            "::",
        ] {
            assert_eq!(Subnets::of_ip(local.parse().unwrap()), None, "{local}");
        }
        let of = |ip: &str| Subnets::of_ip(ip.parse().unwrap()).unwrap();
        assert_eq!(of("8.8.8.8").narrow, of("8.8.8.9").narrow);
        assert_eq!(of("8.8.8.8").wide, of("8.8.9.9").wide);
        assert_ne!(of("8.8.8.8").narrow, of("8.8.9.9").narrow);
        assert_ne!(of("8.8.8.8").host, of("8.8.8.9").host);
        assert_eq!(of("2001:db8:1:2::1").host, of("2001:db8:1:2::9").host);
        assert_eq!(of("2001:db8:1::1").narrow, of("2001:db8:1:ffff::1").narrow);
        assert_ne!(of("2001:db8:1::1").narrow, of("2001:db8:2::1").narrow);
        assert_eq!(of("::ffff:8.8.8.8"), of("8.8.8.8"));
    }
}
