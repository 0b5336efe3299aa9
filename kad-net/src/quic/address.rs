//! The address of a node: up to four socket addresses, which are dialled in parallel, or a locator
//! with up to three.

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
use crate::wire::{
    DecodeError, EncodeAddress, EncodeError, Scope, read_located, write_located, write_sockets,
};
use crate::{LOCATOR_SIGN, Locator};

/// One to four socket addresses of one node, cheap to clone. The address of a node on an
/// [adapter](crate::adapter) has a [`Locator`], and zero to three socket addresses.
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
    Located(Arc<Located>),
}

#[derive(PartialEq, Eq, Hash, PartialOrd, Ord)]
struct Located {
    /// Empty if no IP address is known.
    sockets: Box<[SocketAddr]>,
    locator: Locator,
}

impl NodeAddress {
    /// Creates an address from any number of socket addresses; `None` if none of them is usable. It
    /// keeps the first four in canonical order.
    #[must_use]
    pub fn new(sockets: &[SocketAddr]) -> Option<Self> {
        // Bounds the sorting, whatever the caller passes.
        Self::collect(sockets.iter().take(4 * Self::MAX_SOCKETS).copied())
    }

    /// Creates an address from a locator, and from the first three usable socket addresses.
    #[must_use]
    pub fn located(locator: Locator, sockets: impl IntoIterator<Item = SocketAddr>) -> Self {
        let sockets = sockets.into_iter().filter(usable).map(canonical);
        let mut sockets = Vec::from_iter(sockets.take(Self::MAX_SOCKETS - 1));
        sockets.sort_unstable();
        sockets.dedup();
        let sockets = sockets.into();
        Self(Sockets::Located(Arc::new(Located { sockets, locator })))
    }

    /// Removes what is outside of a scope; `None` if nothing is left.
    #[must_use]
    pub fn within(&self, scope: Scope) -> Option<Self> {
        let sockets = self.ip_sockets().iter().copied();
        let sockets = sockets.filter(|socket| scope.admits(*socket));
        let locator = self.locator().map(|locator| locator.clone().within(scope));
        Self::of_parts(sockets, locator)
    }

    /// The socket addresses, without the placeholder of a locator that has none.
    #[must_use]
    pub fn ip_sockets(&self) -> &[SocketAddr] {
        match &self.0 {
            Sockets::One(socket) => std::slice::from_ref(socket),
            Sockets::Many(sockets) => sockets,
            Sockets::Located(located) => &located.sockets,
        }
    }

    /// Creates an address from what it has; `None` if it has neither a locator nor a usable socket.
    #[must_use]
    pub fn of_parts(
        sockets: impl IntoIterator<Item = SocketAddr>,
        locator: Option<Locator>,
    ) -> Option<Self> {
        match locator {
            Some(locator) => Some(Self::located(locator, sockets)),
            None => Self::collect(sockets.into_iter()),
        }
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
        PLACEHOLDER.into()
    }

    /// Whether the peer is known only through a relay, so that its [socket](WireAddress::sockets) is a
    /// placeholder. Requests reach it by its id or by its locator.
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
        match self.ip_sockets().first() {
            Some(socket) => Subnets::of_ip(socket.ip()),
            None => Some(Subnets::UNKNOWN_HOST),
        }
    }

    /// The subnets of all socket addresses, as all are dialled.
    fn all_subnets(&self) -> [Option<Subnets>; MAX_HOSTS] {
        std::array::from_fn(|i| Subnets::of_ip(self.ip_sockets().get(i)?.ip()))
    }

    fn hosts(&self) -> impl Iterator<Item = IpAddr> {
        self.ip_sockets().iter().map(SocketAddr::ip)
    }

    /// A name belongs to one key, whereas the nodes behind one NAT or proxy may have the same socket.
    fn overlaps(&self, other: &Self) -> bool {
        if let (Some(own), Some(other)) = (self.locator(), other.locator()) {
            return own.name() == other.name();
        }
        self.sockets()
            .iter()
            .any(|socket| other.sockets().contains(socket))
    }
}

impl EncodeAddress for NodeAddress {
    fn encode(&self, body: &mut BodyWriter) -> Result<(), EncodeError> {
        match self.locator() {
            Some(locator) => write_located(body, self.ip_sockets(), locator.as_bytes()),
            None => write_sockets(body, self.sockets()),
        }
    }

    fn decode(body: &mut BodyReader<'_>, scope: Scope) -> Result<Option<Self>, DecodeError> {
        let (sockets, locator) = read_located(body, scope)?;
        let locator = locator.and_then(Locator::from_bytes);
        Ok(Self::of_parts(
            sockets,
            locator.map(|locator| locator.within(scope)),
        ))
    }
}

impl WireAddress for NodeAddress {
    fn from_sockets(sockets: &[SocketAddr]) -> Option<Self> {
        Self::new(sockets)
    }

    fn sockets(&self) -> &[SocketAddr] {
        match self.ip_sockets() {
            [] => &[PLACEHOLDER],
            sockets => sockets,
        }
    }

    fn locator(&self) -> Option<&Locator> {
        match &self.0 {
            Sockets::Located(located) => Some(&located.locator),
            Sockets::One(_) | Sockets::Many(_) => None,
        }
    }

    fn with_locator(self, locator: Locator) -> Self {
        Self::located(locator, self.ip_sockets().iter().copied())
    }
}

impl From<SocketAddr> for NodeAddress {
    /// Does not check the address, only brings it into canonical form.
    fn from(socket: SocketAddr) -> Self {
        Self(Sockets::One(canonical(socket)))
    }
}

/// The socket addresses and the locator, separated by commas.
impl fmt::Display for NodeAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(locator) = self.locator() {
            for socket in self.ip_sockets() {
                write!(f, "{socket},")?;
            }
            return locator.fmt(f);
        }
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
        let mut locator = None;
        for part in text.split(',').map(str::trim) {
            if sockets.len() == Self::MAX_SOCKETS || locator.is_some() {
                return Err(ParseNodeAddressError);
            }
            if part.starts_with(LOCATOR_SIGN) {
                locator = Some(part.parse().map_err(|_| ParseNodeAddressError)?);
            } else {
                let socket = part.parse().ok().filter(usable);
                sockets.push(socket.ok_or(ParseNodeAddressError)?);
            }
        }
        Self::of_parts(sockets, locator).ok_or(ParseNodeAddressError)
    }
}

/// The /64 of virtual addresses: unique local (RFC 4193) and randomly generated, so that it is in
/// no network.
pub(crate) const VIRTUAL_PREFIX: u128 = 0xfd37_c2a8_91e5_0001 << 64;

/// The socket of a peer that is known only through a relay.
const PLACEHOLDER: SocketAddr = SocketAddr::new(IpAddr::V6(Ipv6Addr::from_bits(VIRTUAL_PREFIX)), 1);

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

    fn decoded(address: &NodeAddress, scope: Scope) -> Option<NodeAddress> {
        let mut body = BodyWriter::part();
        address.encode(&mut body).unwrap();
        let bytes = body.into_part();
        assert!(bytes.len() <= crate::wire::MAX_ADDRESS_BYTES);
        NodeAddress::decode(&mut BodyReader::new(&bytes).with_locators(), scope).unwrap()
    }

    #[test]
    fn the_largest_locator_survives_messages_and_text_beside_any_sockets() {
        let locator = Locator::new(&[7; 32], &[8; Locator::MAX_BYTES - 32]).unwrap();
        for count in 0..=4 {
            let sockets =
                (0..count).map(|n| SocketAddr::from(([0x2001, 0, 0, 0, 0, 0, 0, n], 4000)));
            let address = NodeAddress::located(locator.clone(), sockets);
            assert_eq!(address.ip_sockets().len(), usize::from(count).min(3));
            assert_eq!(decoded(&address, Scope::Any).as_ref(), Some(&address));
            assert_eq!(address.to_string().parse(), Ok(address));
        }
    }

    #[test]
    fn the_global_scope_keeps_a_locator_but_not_its_private_hosts() {
        let locator = Locator::new(b"key", b"relay").unwrap();
        let address = NodeAddress::located(locator, ["10.0.0.1:4000".parse().unwrap()]);
        let global = address.within(Scope::Global).unwrap();

        assert_eq!(decoded(&address, Scope::Global).as_ref(), Some(&global));
        assert_eq!(global.locator().unwrap().scope(), Scope::Global);
        assert!(global.is_relayed() && global.overlaps(&address));
        assert_eq!(global.subnets(), Some(Subnets::UNKNOWN_HOST));
    }

    #[test]
    fn a_node_that_dials_sockets_skips_locators() {
        for (sent, read) in [
            ("8.8.8.8:4000,~AQNrZXk", Some("8.8.8.8:4000")),
            ("~AQNrZXk", None),
        ] {
            let mut body = BodyWriter::part();
            sent.parse::<NodeAddress>()
                .unwrap()
                .encode(&mut body)
                .unwrap();
            let decoded = NodeAddress::decode(&mut BodyReader::new(&body.into_part()), Scope::Any);
            assert_eq!(decoded, Ok(read.map(|text| text.parse().unwrap())));
        }
    }

    #[test]
    fn addresses_with_different_names_never_overlap() {
        for sockets in [None, "8.8.8.8:4000".parse().ok()] {
            let at = |name| NodeAddress::located(Locator::new(name, b"").unwrap(), sockets);
            assert!(!at(b"one").overlaps(&at(b"two")));
        }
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
