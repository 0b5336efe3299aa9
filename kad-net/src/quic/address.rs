//! The address of a node: up to four socket addresses, which are dialled in parallel.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::str::FromStr;
use std::sync::Arc;

use kad_core::Address;
use kad_core::routing::{MAX_HOSTS, Subnets};

use crate::nat::prefix::Family;
pub(crate) use crate::nat::prefix::canonical;
use crate::transport::WireAddress;
use crate::wire::body::{BodyReader, BodyWriter};
use crate::wire::{DecodeError, EncodeAddress, EncodeError, Scope, read_sockets, write_sockets};

/// One to four socket addresses of one node, cheap to clone.
///
/// Always in canonical form, so that equal addresses compare equal: sorted (IPv4 first), without
/// repetitions, IPv4-mapped IPv6 addresses as IPv4, flow labels and scope ids zero. So link-local
/// IPv6 addresses cannot be dialled. Port zero and unspecified addresses are dropped.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct NodeAddress(Sockets);

/// The sockets of an address. A lookup decodes hundreds of contacts, and most have one socket,
/// which needs no allocation.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
enum Sockets {
    One(SocketAddr),
    /// At least two sockets.
    Many(Arc<[SocketAddr]>),
}

impl NodeAddress {
    /// Creates an address from any number of socket addresses; `None` if none of them is usable. It
    /// keeps the first four in canonical order.
    #[must_use]
    pub fn new(sockets: &[SocketAddr]) -> Option<Self> {
        // Bounds the sorting, whatever the caller passes.
        Self::collect(sockets.iter().take(4 * Self::MAX_SOCKETS).copied())
    }

    fn collect(sockets: impl Iterator<Item = SocketAddr>) -> Option<Self> {
        let mut sockets = sockets.filter(usable).map(canonical);
        let first = sockets.next()?;
        let mut list: Vec<_> = sockets.filter(|socket| *socket != first).collect();
        if list.is_empty() {
            return Some(Self(Sockets::One(first)));
        }
        list.push(first);
        list.sort_unstable();
        list.dedup();
        list.truncate(Self::MAX_SOCKETS);
        Some(Self(Sockets::Many(list.into())))
    }

    /// The placeholder for a linked peer that is known only through a relay.
    pub(crate) fn relayed() -> Self {
        SocketAddr::from((Ipv6Addr::from_bits(VIRTUAL_PREFIX), 1)).into()
    }

    /// Whether this is the placeholder for a linked peer that is known only through a relay.
    /// Requests to such a contact reach the peer by its id, but the address cannot be dialled.
    #[must_use]
    pub fn is_relayed(&self) -> bool {
        self.sockets().iter().all(|socket| is_virtual(socket.ip()))
    }

    /// The order in which they are dialled: address families alternate (RFC 8305, section 4),
    /// beginning with `first`.
    pub(crate) fn dial_order(&self, first: Family) -> Vec<SocketAddr> {
        let is_first = |socket: &SocketAddr| Family::of(socket.ip()) == first;
        let (first, second): (Vec<_>, Vec<_>) = self.sockets().iter().copied().partition(is_first);
        let pairs = (0..self.sockets().len()).flat_map(|i| [first.get(i), second.get(i)]);
        pairs.flatten().copied().collect()
    }

    /// The first socket address of this family.
    pub(crate) fn socket_of(&self, family: Family) -> Option<SocketAddr> {
        self.sockets()
            .iter()
            .copied()
            .find(|address| Family::of(address.ip()) == family)
    }
}

impl Address for NodeAddress {
    /// The subnets of the first socket address.
    fn subnets(&self) -> Option<Subnets> {
        Subnets::of_ip(self.sockets().first()?.ip())
    }

    /// The subnets of all socket addresses, as all are dialled.
    fn all_subnets(&self) -> [Option<Subnets>; MAX_HOSTS] {
        std::array::from_fn(|i| Subnets::of_ip(self.sockets().get(i)?.ip()))
    }

    fn hosts(&self) -> impl Iterator<Item = IpAddr> {
        self.sockets().iter().map(SocketAddr::ip)
    }

    fn overlaps(&self, other: &Self) -> bool {
        self.sockets()
            .iter()
            .any(|socket| other.sockets().contains(socket))
    }
}

impl EncodeAddress for NodeAddress {
    fn encode(&self, body: &mut BodyWriter) -> Result<(), EncodeError> {
        write_sockets(body, self.sockets())
    }

    fn decode(body: &mut BodyReader<'_>, scope: Scope) -> Result<Option<Self>, DecodeError> {
        read_sockets(body, scope).map(Self::collect)
    }
}

impl WireAddress for NodeAddress {
    fn from_sockets(sockets: &[SocketAddr]) -> Option<Self> {
        Self::new(sockets)
    }

    fn sockets(&self) -> &[SocketAddr] {
        match &self.0 {
            Sockets::One(socket) => std::slice::from_ref(socket),
            Sockets::Many(sockets) => sockets,
        }
    }
}

impl From<SocketAddr> for NodeAddress {
    /// Does not check the address, only brings it into canonical form.
    fn from(socket: SocketAddr) -> Self {
        Self(Sockets::One(canonical(socket)))
    }
}

/// The socket addresses, separated by commas, unless the address
/// [is relayed](NodeAddress::is_relayed).
impl fmt::Display for NodeAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_relayed() {
            return f.write_str("a relayed address");
        }
        for (i, socket) in self.sockets().iter().enumerate() {
            if i > 0 {
                f.write_str(",")?;
            }
            socket.fmt(f)?;
        }
        Ok(())
    }
}

impl fmt::Debug for NodeAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The text was not one to four usable socket addresses, separated by commas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected one to four IP:PORT, separated by commas, such as 192.0.2.7:4001")]
#[non_exhaustive]
pub struct ParseNodeAddressError;

impl FromStr for NodeAddress {
    type Err = ParseNodeAddressError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut sockets = Vec::new();
        for part in text.split(',') {
            let socket: SocketAddr = part.trim().parse().map_err(|_| ParseNodeAddressError)?;
            if sockets.len() == Self::MAX_SOCKETS || !usable(&socket) {
                return Err(ParseNodeAddressError);
            }
            sockets.push(socket);
        }
        Self::new(&sockets).ok_or(ParseNodeAddressError)
    }
}

/// The /64 of virtual addresses: unique local (RFC 4193) and randomly generated, so that it is in
/// no network.
pub(crate) const VIRTUAL_PREFIX: u128 = 0xfd37_c2a8_91e5_0001 << 64;

/// Whether an address exists only inside of this node, where it stands for a path that is not one
/// UDP address.
pub(crate) fn is_virtual(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(ip) if ip.to_bits() >> 64 == VIRTUAL_PREFIX >> 64)
}

fn usable(socket: &SocketAddr) -> bool {
    Scope::Any.admits(*socket)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equivalent_socket_lists_are_equal_addresses() {
        let one: NodeAddress = "[::1]:2,127.0.0.1:1".parse().unwrap();
        let other: NodeAddress = "127.0.0.1:1, [::ffff:127.0.0.1]:1, [::1]:2"
            .parse()
            .unwrap();
        assert_eq!(one, other);
        assert_eq!(one.to_string(), "127.0.0.1:1,[::1]:2");
        assert_eq!(one.to_string().parse(), Ok(one.clone()));
        assert_eq!(NodeAddress::from_sockets(one.sockets()), Some(one));
        assert_eq!(size_of::<NodeAddress>(), size_of::<SocketAddr>());
    }

    #[test]
    fn undialable_addresses_are_rejected() {
        for bad in [
            "",
            "1.2.3.4",
            "1.2.3.4:0",
            "0.0.0.0:1",
            "[::]:1",
            "224.0.0.1:5",
            "255.255.255.255:5",
            "1.1.1.1:1,",
            "localhost:1",
        ] {
            assert_eq!(
                bad.parse::<NodeAddress>(),
                Err(ParseNodeAddressError),
                "{bad}"
            );
        }
        assert_eq!(
            "1.1.1.1:1,1.1.1.1:2,1.1.1.1:3,1.1.1.1:4,1.1.1.1:5".parse::<NodeAddress>(),
            Err(ParseNodeAddressError)
        );
        assert_eq!(NodeAddress::from_sockets(&[]), None);
        assert_eq!(
            NodeAddress::from_sockets(&["0.0.0.0:1".parse().unwrap()]),
            None
        );
    }

    #[test]
    fn a_received_address_is_truncated_to_four_sockets() {
        let many: Vec<SocketAddr> = (1..=9)
            .map(|port| SocketAddr::from(([192, 0, 2, 1], port)))
            .collect();
        assert_eq!(
            NodeAddress::from_sockets(&many).unwrap().sockets(),
            &many[..4]
        );
    }

    #[test]
    fn families_alternate_when_dialling() {
        let address: NodeAddress = "1.1.1.1:1,1.1.1.1:2,[::2]:1".parse().unwrap();
        let order = |first| -> Vec<String> {
            let order = address.dial_order(first);
            order.iter().map(ToString::to_string).collect()
        };
        assert_eq!(order(Family::V6), ["[::2]:1", "1.1.1.1:1", "1.1.1.1:2"]);
        assert_eq!(order(Family::V4), ["1.1.1.1:1", "[::2]:1", "1.1.1.1:2"]);
    }

    #[test]
    fn the_subnets_of_an_address_come_from_its_first_socket() {
        let address: NodeAddress = "8.8.8.8:1,[2001:db8::1]:1".parse().unwrap();
        assert_eq!(
            address.subnets(),
            Subnets::of_ip("8.8.8.8".parse().unwrap())
        );
        let both = ["8.8.8.8", "2001:db8::1"].map(|ip| Subnets::of_ip(ip.parse().unwrap()));
        assert_eq!(address.all_subnets(), [both[0], both[1], None, None]);
        assert_eq!(
            NodeAddress::from(SocketAddr::from(([127, 0, 0, 1], 1))).subnets(),
            None
        );
    }
}
