//! Prefixes whose addresses belong to one host, one customer or one subnet.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use crate::wire::Scope;

/// An IP address family.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Family {
    /// IPv4, mapped addresses included.
    V4,
    /// IPv6.
    V6,
}

impl Family {
    /// The family of an address.
    #[must_use]
    pub const fn of(ip: IpAddr) -> Self {
        match ip.to_canonical() {
            IpAddr::V4(_) => Self::V4,
            IpAddr::V6(_) => Self::V6,
        }
    }

    pub(crate) const fn other(self) -> Self {
        match self {
            Self::V4 => Self::V6,
            Self::V6 => Self::V4,
        }
    }
}

/// The form in which socket addresses are compared, dialled and sent to others: IPv4-mapped IPv6
/// addresses as IPv4.
pub(crate) const fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

fn masked(ip: IpAddr, v4_bits: u32, v6_bits: u32) -> IpAddr {
    match ip.to_canonical() {
        IpAddr::V4(ip) => Ipv4Addr::from_bits(ip.to_bits() & u32::MAX << (32 - v4_bits)).into(),
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() & u128::MAX << (128 - v6_bits)).into(),
    }
}

/// One host: an IPv4 address or an IPv6 /64, in which a host can choose any address.
pub(crate) fn host(ip: IpAddr) -> IpAddr {
    masked(ip, 32, 64)
}

/// One customer of a provider: an IPv4 address or an IPv6 /56.
pub(crate) fn customer_prefix(ip: IpAddr) -> IpAddr {
    masked(ip, 32, 56)
}

/// One subnet: an IPv4 /24 or an IPv6 /48. In [`Scope::Any`] each host is one, as private networks
/// share a prefix.
pub(crate) fn subnet(ip: IpAddr, scope: Scope) -> IpAddr {
    match scope {
        Scope::Global => masked(ip, 24, 48),
        Scope::Any => host(ip),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_of_one_group_have_one_prefix() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        assert_eq!(host(ip("2001:db8:1:2::1")), host(ip("2001:db8:1:2:ffff::")));
        assert_ne!(host(ip("8.8.8.8")), host(ip("8.8.8.9")));
        assert_eq!(host(ip("::ffff:8.8.8.8")), ip("8.8.8.8"));
        assert_eq!(
            customer_prefix(ip("2001:db8:1:20ff::1")),
            customer_prefix(ip("2001:db8:1:2000::"))
        );
        assert_ne!(
            customer_prefix(ip("2001:db8:1:2100::")),
            customer_prefix(ip("2001:db8:1:2000::"))
        );
        assert_eq!(
            subnet(ip("8.8.8.8"), Scope::Global),
            subnet(ip("8.8.8.9"), Scope::Global)
        );
        assert_ne!(
            subnet(ip("8.8.8.8"), Scope::Any),
            subnet(ip("8.8.8.9"), Scope::Any)
        );
        assert_eq!(
            subnet(ip("2001:db8:1::"), Scope::Global),
            subnet(ip("2001:db8:1:f::"), Scope::Global)
        );
        assert_eq!(Family::of(ip("::ffff:8.8.8.8")), Family::V4);
        assert_eq!(Family::of(ip("2001:db8::1")), Family::V6);
    }
}
