//! What a multiaddress says about the hosts that a dial reaches.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use kad_net::adapter::Path;
use kad_net::wire::{FIRST_USER_PORT, Scope};
use libp2p::multiaddr::Protocol;
use libp2p::{Multiaddr, PeerId};

/// Stands for the peers of a transport that does not leave this machine.
const THIS_MACHINE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 1);

/// The system ports of WebSocket servers.
const WEB_PORTS: [u16; 2] = [80, 443];

/// The first hop of a multiaddress: the peer, or its relay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Hop {
    Socket(SocketAddr),
    /// A DNS name or an overlay network, where only the transport sees the host.
    Named,
    /// A name of the local network.
    LocalName,
}

impl Hop {
    /// `None` if the address names several hosts or ports, as the transport may then dial any of them.
    pub(crate) fn of(address: &Multiaddr) -> Option<Self> {
        let mut protocols = address.iter();
        let hop = match protocols.next()? {
            Protocol::Ip4(ip) => Self::Socket((ip, port_of(address)?).into()),
            Protocol::Ip6(ip) => Self::Socket((ip.to_canonical(), port_of(address)?).into()),
            Protocol::Memory(_) | Protocol::Unix(_) => Self::Socket(THIS_MACHINE),
            Protocol::Dns(name)
            | Protocol::Dns4(name)
            | Protocol::Dns6(name)
            | Protocol::Dnsaddr(name) => Self::of_name(&name),
            _ => Self::Named,
        };
        (!protocols.any(|protocol| is_host(&protocol))).then_some(hop)
    }

    fn of_name(name: &str) -> Self {
        let top = name
            .trim_end_matches('.')
            .rsplit_once('.')
            .map(|(_, top)| top.to_ascii_lowercase());
        // A resolver reads a name that ends in a number as an IP address.
        let is_public = |top: &String| {
            !["localhost", "local"].contains(&top.as_str())
                && top.starts_with(|first: char| first.is_ascii_alphabetic())
        };
        if top.as_ref().is_some_and(is_public) && !name.contains(':') {
            Self::Named
        } else {
            Self::LocalName
        }
    }

    pub(crate) fn is_public(self) -> bool {
        match self {
            Self::Socket(socket) => Scope::Global.admits_host(socket.ip()),
            Self::Named => true,
            Self::LocalName => false,
        }
    }

    pub(crate) const fn socket(self) -> Option<SocketAddr> {
        match self {
            Self::Socket(socket) => Some(socket),
            Self::Named | Self::LocalName => None,
        }
    }
}

/// Whether a public peer may direct this node at an address. `/dnsaddr` stands for any other addresses.
pub(crate) fn is_in_global_scope(address: &Multiaddr) -> bool {
    let is_harmless = |protocol| match protocol {
        Protocol::Tcp(port) | Protocol::Udp(port) => {
            port >= FIRST_USER_PORT || WEB_PORTS.contains(&port)
        }
        Protocol::Dnsaddr(_) => false,
        _ => true,
    };
    Hop::of(address).is_some_and(Hop::is_public) && address.iter().all(is_harmless)
}

/// The path of a connection with this remote address, or through this relay.
pub(crate) fn path_of(address: &Multiaddr) -> Path {
    match Hop::of(address) {
        Some(Hop::Socket(socket)) if !is_relayed(address) => Path::Direct(socket),
        Some(hop) if !hop.is_public() => Path::Relayed(Scope::Any),
        _ => Path::Relayed(Scope::Global),
    }
}

pub(crate) fn is_relayed(address: &Multiaddr) -> bool {
    address
        .iter()
        .any(|protocol| protocol == Protocol::P2pCircuit)
}

/// The id and the address of the relay of a circuit.
pub(crate) fn relay_of(circuit: &Multiaddr) -> Option<(PeerId, Multiaddr)> {
    let length = circuit
        .iter()
        .position(|protocol| protocol == Protocol::P2pCircuit)?;
    let mut address = Multiaddr::from_iter(circuit.iter().take(length));
    match address.pop()? {
        Protocol::P2p(relay) => Some((relay, address)),
        _ => None,
    }
}

pub(crate) fn is_websocket(address: &Multiaddr) -> bool {
    address
        .iter()
        .any(|protocol| matches!(protocol, Protocol::Ws(_) | Protocol::Wss(_)))
}

/// Removes the `/p2p/ID` of the peer from the end of an address.
pub(crate) fn without_peer(mut address: Multiaddr) -> Multiaddr {
    if matches!(address.iter().last(), Some(Protocol::P2p(_))) {
        address.pop();
    }
    address
}

/// Replaces the first host of an address.
pub(crate) fn at_host(address: &Multiaddr, ip: IpAddr) -> Multiaddr {
    std::iter::once(ip.into())
        .chain(address.iter().skip(1))
        .collect()
}

/// The only port of an address.
fn port_of(address: &Multiaddr) -> Option<u16> {
    let mut ports = address.iter().filter_map(|protocol| match protocol {
        Protocol::Tcp(port) | Protocol::Udp(port) => Some(port),
        _ => None,
    });
    ports.next().filter(|_| ports.next().is_none())
}

const fn is_host(protocol: &Protocol<'_>) -> bool {
    matches!(
        protocol,
        Protocol::Ip4(_)
            | Protocol::Ip6(_)
            | Protocol::Memory(_)
            | Protocol::Unix(_)
            | Protocol::Dns(_)
            | Protocol::Dns4(_)
            | Protocol::Dns6(_)
            | Protocol::Dnsaddr(_)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_single_ip_address_without_a_relay_is_a_direct_path() {
        let direct = |socket: &str| Path::Direct(socket.parse().unwrap());
        for (address, path) in [
            ("/ip4/8.8.8.8/tcp/4001", direct("8.8.8.8:4001")),
            (
                "/ip6/::ffff:8.8.8.8/udp/4001/quic-v1",
                direct("8.8.8.8:4001"),
            ),
            ("/memory/7", direct("127.0.0.1:1")),
            (
                "/ip4/8.8.8.8/tcp/4001/p2p-circuit",
                Path::Relayed(Scope::Global),
            ),
            (
                "/ip4/10.0.0.1/tcp/4001/p2p-circuit",
                Path::Relayed(Scope::Any),
            ),
            (
                "/dns4/example.org/tcp/443/wss",
                Path::Relayed(Scope::Global),
            ),
            (
                "/ip4/8.8.8.8/ip4/9.9.9.9/tcp/4001",
                Path::Relayed(Scope::Global),
            ),
            (
                "/ip4/10.0.0.1/tcp/1/dns4/example.org/tcp/4001",
                Path::Relayed(Scope::Global),
            ),
        ] {
            assert_eq!(path_of(&address.parse().unwrap()), path, "{address}");
        }
    }
}
